//! The permissions that each API requires, checked as Kafka checks them.
//!
//! A request reaches its handler only through [`Guarded`], so a new API does not compile until its
//! authorization is defined. Produce and Fetch have their own request paths, and use the functions in
//! [`records`].
//!
//! **Invariant:** authorization comes before any lookup, so a denial looks the same whether or not the
//! resource exists.

/// Implements [`Guarded`] for APIs that need a single check and report a denial in the top-level error code.
macro_rules! top_level_check {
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
pub(crate) use records::{check_transactional_batches, denied_fetch_partitions};

/// The result of authorizing a request. `Err` is the complete response to a denied request. `Ok` may contain
/// a change to apply to the handler's response.
pub(crate) type Verdict<R> = Result<Option<Amendment<<R as Request>::Response>>, <R as Request>::Response>;

/// Adds the denied entries to a response, and removes entries that the principal may not see.
type Amendment<R> = Box<dyn FnOnce(&mut R) + Send>;

/// A request whose authorization is defined.
pub(crate) trait Guarded: Request<Response: 'static> + Sized {
    /// Authorizes the request, and removes the entries that its principal may not access.
    fn guard(&mut self, access: Access) -> Verdict<Self>;
}

fn amend<R>(change: impl FnOnce(&mut R) + Send + 'static) -> Result<Option<Amendment<R>>, R> {
    Ok(Some(Box::new(change)))
}

/// Removes the entries that `check` denies from `entries`, and returns the result of calling `reject` on each
/// with its error code.
fn take_denied<T, A>(
    entries: &mut Vec<T>,
    check: impl Fn(&T) -> Result<(), ErrorCode>,
    reject: impl Fn(T, i16) -> A,
) -> Vec<A> {
    let mut denied = Vec::new();
    for entry in std::mem::take(entries) {
        match check(&entry) {
            Ok(()) => entries.push(entry),
            Err(error) => denied.push(reject(entry, error.code())),
        }
    }
    denied
}

/// Returns Kafka's message for a denial, which its tools print.
fn message(error_code: i16) -> Option<WireStr> {
    Some(WireStr::from(match ErrorCode::of(error_code) {
        ErrorCode::TopicAuthorizationFailed => "Topic authorization failed.",
        ErrorCode::GroupAuthorizationFailed => "Group authorization failed.",
        ErrorCode::TransactionalIdAuthorizationFailed => "Transactional Id authorization failed.",
        ErrorCode::ClusterAuthorizationFailed => "Cluster authorization failed.",
        _ => return None,
    }))
}
