//! What each API needs, as Kafka checks it. A request meets its handler only through [`Guarded`], so that a new API does
//! not compile without a decision; Produce and Fetch, which have a form of their own, ask in [`records`].
//!
//! **Invariant:** the check stands before the lookup: what is denied looks the same whether it is there or not.

/// APIs that need one thing, and say so by the code of the whole answer.
macro_rules! whole {
    ($(|$access:ident, $request:pat_param| $check:expr => $($api:ty),+;)*) => {$($(
        impl Guarded for $api {
            fn guard(&mut self, $access: Access) -> Verdict<Self> {
                let $request = self;
                $check.map_err(|error| Self::Response { error_code: error.code(), ..Default::default() })?;
                Ok(None)
            }
        }
    )+)*};
}

mod cluster;
mod groups;
mod records;
mod share;
mod streams;
mod topics;
mod transactions;

use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::wire::{Request, WireStr};

use crate::security::access::Access;
pub(crate) use records::{fetched_partitions, transactional_batches};

/// The whole answer to a request that is refused; else what is to be done to its handler's.
pub(crate) type Verdict<R> = Result<Option<Amendment<<R as Request>::Response>>, <R as Request>::Response>;

/// Adds to an answer what was denied, and takes out what is hidden.
type Amendment<R> = Box<dyn FnOnce(&mut R) + Send>;

/// A request with a decision about rights.
pub(crate) trait Guarded: Request<Response: 'static> + Sized {
    /// Takes out of the request what its sender may not ask.
    fn guard(&mut self, access: Access) -> Verdict<Self>;
}

fn amend<R>(change: impl FnOnce(&mut R) + Send + 'static) -> Result<Option<Amendment<R>>, R> {
    Ok(Some(Box::new(change)))
}

/// Takes what `check` denies out of `asked`, and gives what `refuse` makes of each with its error code.
fn take_denied<T, A>(
    asked: &mut Vec<T>,
    check: impl Fn(&T) -> Result<(), ErrorCode>,
    refuse: impl Fn(T, i16) -> A,
) -> Vec<A> {
    let mut denied = Vec::new();
    for one in std::mem::take(asked) {
        match check(&one) {
            Ok(()) => asked.push(one),
            Err(error) => denied.push(refuse(one, error.code())),
        }
    }
    denied
}

/// Kafka's text for a denial, which its tools print.
fn message(error_code: i16) -> Option<WireStr> {
    Some(WireStr::from(match ErrorCode::of(error_code) {
        ErrorCode::TopicAuthorizationFailed => "Topic authorization failed.",
        ErrorCode::GroupAuthorizationFailed => "Group authorization failed.",
        ErrorCode::TransactionalIdAuthorizationFailed => "Transactional Id authorization failed.",
        ErrorCode::ClusterAuthorizationFailed => "Cluster authorization failed.",
        _ => return None,
    }))
}
