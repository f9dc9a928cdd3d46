//! Typed requests to a state machine, which pair a command with the type of its response.
//!
//! A state machine has one type for all commands and one for all replies, so that its host can pass them
//! around without interpreting them. A typed request lets the caller extract the specific response to its
//! command.

/// A command together with the type of its response.
#[must_use]
pub struct TypedRequest<C, R, A> {
    /// The command for the state machine.
    pub command: C,
    /// Extracts the response from the state machine's reply.
    pub extract_response: fn(R) -> A,
}

/// Defines one constructor function for each typed request. An entry gives the command to send and the
/// patterns that extract the response from the reply.
///
/// The calling module must define a `TypedRequest<A>` alias for its own command and reply types.
#[macro_export]
macro_rules! typed_requests {
    ($($(#[$doc:meta])* $name:ident($($argument:ident: $argument_type:ty),*) -> $response_type:ty {
        $command:expr; $($reply:pat => $response:expr),+
    })*) => {$(
        $(#[$doc])*
        pub fn $name($($argument: $argument_type),*) -> TypedRequest<$response_type> {
            let extract = |reply| match reply {
                $($reply => $response,)+
                other => unreachable!("{other:?} is the reply to a different command"),
            };
            TypedRequest { command: $command, extract_response: extract }
        }
    )*};
}

pub use typed_requests;
