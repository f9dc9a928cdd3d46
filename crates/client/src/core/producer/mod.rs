//! The producer: a record goes by the `partitioner` into the open `batch` of a `queue`, in `memory` that is counted; the
//! `sender` makes requests of batches, and `transaction` has the producer's id.

pub(crate) mod batch;
mod memory;
pub(crate) mod partitioner;
mod queue;
pub(crate) mod receipt;
pub(crate) mod sender;
mod settings;
#[cfg(test)]
mod tests;
pub(crate) mod transaction;

pub(crate) use self::settings::Settings;
