//! The producer's state machines.
//!
//! - `partitioner` chooses a record's partition.
//! - `queue` holds a partition's batches, and the record is appended to its open `batch`.
//! - `memory` accounts for the buffers of all batches.
//! - `sender` combines batches into requests.
//! - `transaction` manages the producer ID and the transaction state.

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

pub(crate) use self::settings::ProducerSettings;
