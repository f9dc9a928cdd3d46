//! Encoding and decoding of the records in internal topics.
//!
//! Keys and values both start with a two-byte version. The key's version identifies the record type. A null
//! value is a tombstone.

use std::fmt::Debug;

use bytes::Bytes;
use klamm_protocol::wire::{DecodeError, EncodeError};

/// The reason why a record cannot be decoded.
#[derive(Debug, thiserror::Error)]
pub enum RecordError {
    /// The key is missing or shorter than two bytes.
    #[error("record has no key")]
    NoKey,
    /// The key does not match the schema of its record type.
    #[error("cannot decode the key of a record of type {kind}: {source}")]
    Key {
        /// The key's version.
        kind: i16,
        /// The decoding error.
        source: DecodeError,
    },
    /// The value does not match the schema of its record type.
    #[error("cannot decode the value of a record of type {kind}: {source}")]
    Value {
        /// The key's version.
        kind: i16,
        /// The decoding error.
        source: DecodeError,
    },
    /// A transaction record has an unknown status.
    #[error("unknown transaction status {0}")]
    TransactionStatus(i8),
}

/// A record that can be stored in an internal topic.
pub trait Codec: Sized + Debug {
    /// Decodes a record. Returns `None` for a record type that this version does not know. Such a record
    /// stays in the log and is ignored.
    ///
    /// # Errors
    /// Fails if the bytes do not match the schema of the record type.
    fn decode(key: Option<Bytes>, value: Option<Bytes>) -> Result<Option<Self>, RecordError>;

    /// Encodes the key and the value. A missing value is a tombstone.
    ///
    /// # Errors
    /// Fails if a field cannot be represented in the record's version.
    fn encode(&self) -> Result<(Bytes, Option<Bytes>), EncodeError>;

    /// Returns the keys whose earlier records are superseded by a record with `key`.
    #[must_use]
    fn replaced_keys(key: &[u8]) -> Vec<Vec<u8>> {
        vec![key.to_vec()]
    }
}
