//! The reasons for which a worker leaves its normal loop.

use klamm_client::Class;
use klamm_protocol::error_code::ErrorCode as Code;

use crate::error::Error;

#[derive(Clone, Debug)]
pub(super) enum Interrupt {
    /// The uncommitted work is lost, but can be repeated.
    Retry(Error),
    Fatal(Error),
}

impl From<Error> for Interrupt {
    fn from(error: Error) -> Self {
        if error.damaged_directory().is_some() { Self::Retry(error) } else { Self::Fatal(error) }
    }
}

impl From<klamm_client::Error> for Interrupt {
    fn from(error: klamm_client::Error) -> Self {
        if is_temporary(&error) { Self::Retry(error.into()) } else { Self::Fatal(error.into()) }
    }
}

/// Returns whether an operation may succeed with a new producer or after a rebalance.
pub(super) fn is_temporary(error: &klamm_client::Error) -> bool {
    // A transaction that has timed out ends with one of the first four, and a missed rebalance with one of the others.
    let is_fenced = error.code().is_some_and(|code| {
        matches!(
            Code::of(code.0),
            Code::ProducerFenced
                | Code::InvalidProducerEpoch
                | Code::InvalidTxnState
                | Code::InvalidProducerIdMapping
                | Code::IllegalGeneration
                | Code::UnknownMemberId
                | Code::GroupIdNotFound
        )
    });
    is_fenced || matches!(error.root_cause().class(), Class::Retriable | Class::Abortable)
}
