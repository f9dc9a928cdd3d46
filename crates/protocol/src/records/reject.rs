//! The reasons for rejecting a produced batch, and their Kafka error codes.

use crate::error_code::ErrorCode;

/// The reason that a batch was rejected, grouped by Kafka's error codes.
///
/// Kafka reports an unknown codec number and a payload that fails to decompress as `UNKNOWN_SERVER_ERROR`.
/// Klamm returns a code that names the cause. Clients retry neither code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ProduceRejectKind {
    /// The checksum does not match, or the bytes are not a batch (`CORRUPT_MESSAGE`).
    CorruptMessage,
    /// A batch or record violates the rules of the format or the topic (`INVALID_RECORD`).
    InvalidRecord,
    /// A timestamp is outside the topic's limits or has a type that clients may not set
    /// (`INVALID_TIMESTAMP`).
    InvalidTimestamp,
    /// The batch is larger than `max.message.bytes` (`MESSAGE_TOO_LARGE`).
    MessageTooLarge,
    /// The records decompress to more than the broker's limit (`MESSAGE_TOO_LARGE`). A producer responds to
    /// this code by splitting the batch.
    DecompressedTooLarge,
    /// The codec is unknown or not allowed in this request version (`UNSUPPORTED_COMPRESSION_TYPE`).
    UnsupportedCompressionType,
}

impl ProduceRejectKind {
    /// Returns the error code for the response.
    #[must_use]
    pub fn error_code(self) -> ErrorCode {
        match self {
            Self::CorruptMessage => ErrorCode::CorruptMessage,
            Self::InvalidRecord => ErrorCode::InvalidRecord,
            Self::InvalidTimestamp => ErrorCode::InvalidTimestamp,
            Self::MessageTooLarge | Self::DecompressedTooLarge => ErrorCode::MessageTooLarge,
            Self::UnsupportedCompressionType => ErrorCode::UnsupportedCompressionType,
        }
    }
}

/// The error for a rejected batch.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct ProduceReject {
    /// The reason for the rejection.
    pub kind: ProduceRejectKind,
    /// A human-readable description of the reason.
    pub message: String,
    /// The index in the batch and the error message of each invalid record, if individual records are at
    /// fault (KIP-467). The entries are in order, and there are at most [`ProduceReject::RECORD_ERRORS_MAX`].
    pub record_errors: Vec<(i32, String)>,
}

impl ProduceReject {
    /// The maximum number of record errors reported for one batch. A batch may hold millions of small
    /// records, and each error is longer than such a record.
    pub const RECORD_ERRORS_MAX: usize = 500;

    /// Returns the error code for the response.
    #[must_use]
    pub fn error_code(&self) -> ErrorCode {
        self.kind.error_code()
    }

    pub(crate) fn new(kind: ProduceRejectKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into(), record_errors: Vec::new() }
    }
}
