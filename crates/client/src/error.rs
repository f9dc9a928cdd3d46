//! The client's error types, and how they are classified.

use std::fmt;

use klamm_protocol::error_code::ErrorCode as Code;

use crate::partition::TopicPartition;

/// The kind of an [`Error`], which tells you how to respond to it. [`Error::class`] returns it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Class {
    /// The failure is temporary. The client has retried for as long as its settings allow, but the same call
    /// may succeed later.
    Retriable,
    /// The current transaction has failed, but the producer is still usable. Abort the transaction and begin
    /// a new one.
    Abortable,
    /// Retrying will not help. Create a new client, or grant the missing permission.
    Fatal,
    /// The caller's input is invalid, for example a record, a name, a property or a position.
    Caller,
}

/// The error returned by the client's operations.
///
/// Use [`Error::class`] to decide how to respond, and [`Error::code`] to check for a specific Kafka error.
///
/// The message is self-contained. An error that wraps another includes that error's text, and also returns it
/// from `source`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Error {
    /// A broker responded with an error code.
    Refused {
        /// The Kafka error code.
        code: ErrorCode,
        /// The topic, partition, group or other resource that the error applies to.
        about: String,
        /// The broker's error message, if it sent one.
        message: Option<String>,
    },
    /// A connection could not be established, or it was closed.
    Network {
        /// The peer's address, as `host:port`.
        address: String,
        /// A description of the failure, with advice on what to check.
        reason: String,
    },
    /// The security handshake failed: the port uses another protocol, a certificate was rejected, or
    /// authentication failed. [`Error::is_authentication_failure`] tests for it.
    NotLetIn {
        /// The peer's address, as `host:port`.
        address: String,
        /// A description of the failure, including the property to change.
        reason: String,
    },
    /// The peer sent a response that violates the Kafka protocol. The client has closed the connection.
    Malformed {
        /// The peer's address, as `host:port`.
        address: String,
        /// A description of the violation.
        reason: String,
    },
    /// The broker is too old for this operation.
    Unsupported {
        /// The name of the Kafka API.
        api: &'static str,
        /// The version or field that the broker lacks, or the Kafka release that introduced the API.
        reason: String,
    },
    /// The operation did not complete within its time limit.
    TimedOut {
        /// The property that sets the limit.
        property: &'static str,
        /// The limit, in milliseconds.
        after_ms: u64,
        /// The last error that occurred before the timeout, if any.
        last: Option<Box<Error>>,
    },
    /// The producer's buffer (`buffer.memory`) is full of records that are not yet acknowledged.
    BufferFull,
    /// A single record is larger than the request size limit or the producer's buffer.
    RecordTooLarge {
        /// The size of the record, including its key, its headers and the batch header.
        size_bytes: usize,
        /// The property that sets the limit.
        property: &'static str,
        /// The limit, in bytes.
        limit_bytes: usize,
    },
    /// A property is unknown or has an invalid value.
    Config {
        /// The location of the property as `file:line`, if it was read from a file.
        origin: Option<String>,
        /// The name of the property.
        key: String,
        /// What is wrong with the value, and which values are allowed.
        problem: String,
    },
    /// The arguments of a call are invalid, or a key or value cannot be encoded.
    Invalid(String),
    /// A single record could not be decoded or processed. Other records are not affected.
    Record {
        /// The record's partition.
        partition: TopicPartition,
        /// The record's offset.
        offset: i64,
        /// The error message from the decoder or the handler.
        reason: String,
    },
    /// A record batch cannot be read. Its partition returns no more records until you call `seek`. Other
    /// partitions are not affected.
    Corrupt {
        /// The partition that contains the batch.
        partition: TopicPartition,
        /// The first offset that was not returned to the application.
        offset: i64,
        /// The first offset after the batch. Seek to it to skip the batch.
        next_offset: i64,
        /// A description of the corruption.
        reason: String,
    },
    /// The log was truncated, so records that the consumer has already read no longer exist (KIP-320), and
    /// `auto.offset.reset` is `none`. The partition returns no more records until you call `seek`.
    Truncated {
        /// The partition that was truncated.
        partition: TopicPartition,
        /// The first offset at which the log differs from the records that were read.
        offset: i64,
    },
    /// The partition has no committed offset, and `auto.offset.reset` is `none`. The partition returns no
    /// records until you call `seek`.
    NoOffset(TopicPartition),
    /// The consumer is no longer a current member of its group, or the partition or record now belongs to
    /// another member. Poll again to continue.
    NotAssigned(String),
    /// The transaction can no longer be committed. The inner error is the cause.
    TransactionLost(Box<Error>),
    /// The client has hit an unrecoverable error and cannot be used any more. The inner error is the cause.
    Failed(Box<Error>),
    /// The client has been closed.
    Closed,
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Refused { code, about, message } => write!(f, "{about}: {code}{}", prefixed(": ", message)),
            Self::Network { address, reason } | Self::NotLetIn { address, reason } => {
                write!(f, "{address}: {reason}")
            }
            Self::Malformed { address, reason } => write!(f, "{address} sent a malformed response: {reason}"),
            Self::Unsupported { api, reason } => write!(f, "the broker does not support {api}{reason}"),
            Self::TimedOut { property, after_ms, last } => {
                write!(f, "timed out after {after_ms} ms ({property}){}", prefixed(": ", last))
            }
            Self::BufferFull => f.write_str("buffer.memory is full"),
            Self::RecordTooLarge { size_bytes, property, limit_bytes } => {
                write!(f, "the record is {size_bytes} bytes, but {property} allows at most {limit_bytes}")
            }
            Self::Config { origin: Some(origin), key, problem } => write!(f, "{origin}: {key}: {problem}"),
            Self::Config { origin: None, key, problem } => write!(f, "{key}: {problem}"),
            Self::Invalid(message) => f.write_str(message),
            Self::Record { partition, offset, reason } => write!(f, "{partition}, offset {offset}: {reason}"),
            Self::Corrupt { partition, offset, next_offset, reason } => {
                write!(
                    f,
                    "{partition}, offset {offset}: {reason}; the next batch starts at offset {next_offset}"
                )
            }
            Self::Truncated { partition, offset } => {
                write!(
                    f,
                    "{partition} was truncated: from offset {offset} onwards, the log differs from \
                     the records already read"
                )
            }
            Self::NoOffset(partition) => {
                write!(f, "{partition} has no committed offset, and auto.offset.reset is none")
            }
            Self::NotAssigned(message) => write!(f, "{message}; poll again"),
            Self::TransactionLost(cause) => write!(f, "the transaction cannot be committed: {cause}"),
            Self::Failed(cause) => write!(f, "{cause}"),
            Self::Closed => f.write_str("the client is closed"),
        }
    }
}

/// Implemented manually because a derived `source` would return the `Box`, which does not downcast to
/// `Error`.
impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            Self::TimedOut { last: Some(cause), .. } | Self::TransactionLost(cause) | Self::Failed(cause) => {
                Some(&**cause)
            }
            _ => None,
        }
    }
}

fn prefixed(separator: &str, text: &Option<impl fmt::Display>) -> String {
    text.as_ref().map_or(String::new(), |text| format!("{separator}{text}"))
}

impl Error {
    /// Returns the class of this error, which tells you how to respond to it.
    ///
    /// | Error | Class |
    /// |---|---|
    /// | `Network`, `Malformed`, `TimedOut`, `BufferFull`, `NotAssigned` | [`Class::Retriable`] |
    /// | `TransactionLost` | [`Class::Abortable`] |
    /// | `NotLetIn`, `Unsupported`, `Failed`, `Closed` | [`Class::Fatal`] |
    /// | `Refused` | Depends on the error code. |
    /// | All others | [`Class::Caller`] |
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use klamm_client::*;
    /// # async fn example(consumer: Consumer) -> Result<(), Box<dyn std::error::Error>> {
    /// match consumer.commit().await {
    ///     Err(error) if error.class() == Class::Retriable => eprintln!("the commit has failed: {error}"),
    ///     result => result?,
    /// }
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn class(&self) -> Class {
        match self {
            Self::Refused { code, .. } => code.class(),
            Self::Network { .. }
            | Self::Malformed { .. }
            | Self::TimedOut { .. }
            | Self::BufferFull
            | Self::NotAssigned(_) => Class::Retriable,
            Self::TransactionLost(_) => Class::Abortable,
            Self::NotLetIn { .. } | Self::Unsupported { .. } | Self::Failed(_) | Self::Closed => Class::Fatal,
            Self::RecordTooLarge { .. }
            | Self::Config { .. }
            | Self::Invalid(_)
            | Self::Record { .. }
            | Self::Corrupt { .. }
            | Self::Truncated { .. }
            | Self::NoOffset(_) => Class::Caller,
        }
    }

    /// Returns the underlying cause of a timeout, a failed transaction or a failed client. For any other
    /// error, returns the error itself.
    #[must_use]
    pub fn root_cause(&self) -> &Self {
        match self {
            Self::TimedOut { last: Some(cause), .. } | Self::TransactionLost(cause) | Self::Failed(cause) => {
                cause.root_cause()
            }
            _ => self,
        }
    }

    /// Returns the Kafka error code if the [root cause](Self::root_cause) is an error response from a broker.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use klamm_client::*;
    /// # async fn example(admin: Admin) -> Result<(), Box<dyn std::error::Error>> {
    /// match admin.delete_topics(["orders"]).await?.one() {
    ///     Err(error) if error.code() == Some(ErrorCode::UNKNOWN_TOPIC_OR_PARTITION) => {}
    ///     result => result?,
    /// }
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn code(&self) -> Option<ErrorCode> {
        match self.root_cause() {
            Self::Refused { code, .. } => Some(*code),
            _ => None,
        }
    }

    /// Returns whether the [root cause](Self::root_cause) is [`Error::NotLetIn`]: the client and the server could not
    /// authenticate each other, or do not use the same security protocol.
    ///
    /// A missing ACL is a different error, which has a [code](Self::code).
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use klamm_client::*;
    /// # fn example(error: Error) {
    /// if error.is_authentication_failure() {
    ///     eprintln!("check the credentials and security.protocol: {error}");
    /// }
    /// # }
    /// ```
    #[must_use]
    pub fn is_authentication_failure(&self) -> bool {
        matches!(self.root_cause(), Self::NotLetIn { .. })
    }

    pub(crate) fn refused(code: impl Into<i16>, about: impl fmt::Display, message: Option<&str>) -> Self {
        let message = message.filter(|text| !text.is_empty()).map(str::to_owned);
        Self::Refused { code: ErrorCode(code.into()), about: about.to_string(), message }
    }

    pub(crate) fn check(code: i16, about: impl fmt::Display, message: Option<&str>) -> Result<(), Self> {
        if code == 0 { Ok(()) } else { Err(Self::refused(code, about, message)) }
    }

    /// Returns the error for an item that was in the request but is missing from the response.
    pub(crate) fn missing_from_response(about: impl fmt::Display) -> Self {
        Self::refused(Code::NetworkException, about, Some("missing from the response"))
    }

    /// Returns the error for a connection that ended. `advice` is appended if the peer simply closed the
    /// connection.
    pub(crate) fn connection_ended(address: &str, error: &std::io::Error, advice: &str) -> Self {
        use std::io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
        let reason = match error.kind() {
            UnexpectedEof | ConnectionReset | BrokenPipe => format!("closed the connection{advice}"),
            _ => error.to_string(),
        };
        Self::Network { address: address.to_owned(), reason }
    }

    pub(crate) fn timed_out(property: &'static str, after_ms: u64, last: Option<Self>) -> Self {
        Self::TimedOut { property, after_ms, last: last.map(Box::new) }
    }

    pub(crate) fn is_retriable(&self) -> bool {
        self.class() == Class::Retriable
    }

    const ABANDONED: &str = "stopped waiting for a response that may be lost";

    /// The error of a request whose connection the client has closed as a precaution. The broker may be healthy.
    pub(crate) fn abandoned(address: String) -> Self {
        Self::Network { address, reason: Self::ABANDONED.to_owned() }
    }

    pub(crate) fn is_abandoned(&self) -> bool {
        matches!(self, Self::Network { reason, .. } if reason == Self::ABANDONED)
    }

    /// Returns the protocol's error code for use in a `match`, or `Code::None` if the error did not come from
    /// a broker.
    pub(crate) fn wire_code(&self) -> Code {
        self.code().map_or(Code::None, |code| Code::of(code.0))
    }
}

/// A Kafka error code.
///
/// It is displayed under its Kafka name, such as `UNKNOWN_TOPIC_OR_PARTITION`. The codes that applications
/// commonly handle are available as constants.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct ErrorCode(pub i16);

macro_rules! constants {
    ($($name:ident = $code:ident,)*) => {
        $(#[doc = concat!("Kafka's `", stringify!($name), "`.")] pub const $name: Self = Self(Code::$code.code());)*
    };
}

impl ErrorCode {
    constants! {
        OFFSET_OUT_OF_RANGE = OffsetOutOfRange,
        UNKNOWN_TOPIC_OR_PARTITION = UnknownTopicOrPartition,
        MESSAGE_TOO_LARGE = MessageTooLarge,
        OFFSET_METADATA_TOO_LARGE = OffsetMetadataTooLarge,
        TOPIC_AUTHORIZATION_FAILED = TopicAuthorizationFailed,
        GROUP_AUTHORIZATION_FAILED = GroupAuthorizationFailed,
        CLUSTER_AUTHORIZATION_FAILED = ClusterAuthorizationFailed,
        TOPIC_ALREADY_EXISTS = TopicAlreadyExists,
        INVALID_REPLICATION_FACTOR = InvalidReplicationFactor,
        NON_EMPTY_GROUP = NonEmptyGroup,
        GROUP_ID_NOT_FOUND = GroupIdNotFound,
        FENCED_INSTANCE_ID = FencedInstanceId,
        ELECTION_NOT_NEEDED = ElectionNotNeeded,
        INVALID_RECORD = InvalidRecord,
        PRODUCER_FENCED = ProducerFenced,
        RESOURCE_NOT_FOUND = ResourceNotFound,
        TRANSACTIONAL_ID_NOT_FOUND = TransactionalIdNotFound,
        INVALID_RECORD_STATE = InvalidRecordState,
    }

    /// Classifies the code in the same way for all APIs. If an API gives a code a special meaning, its state
    /// machine checks for that code first.
    fn class(self) -> Class {
        match Code::of(self.0) {
            Code::CorruptMessage
            | Code::UnknownTopicOrPartition
            | Code::LeaderNotAvailable
            | Code::NotLeaderOrFollower
            | Code::RequestTimedOut
            | Code::BrokerNotAvailable
            | Code::ReplicaNotAvailable
            | Code::NetworkException
            | Code::CoordinatorLoadInProgress
            | Code::CoordinatorNotAvailable
            | Code::NotCoordinator
            | Code::NotEnoughReplicas
            | Code::NotEnoughReplicasAfterAppend
            | Code::RebalanceInProgress
            | Code::NotController
            | Code::ConcurrentTransactions
            | Code::KafkaStorageError
            | Code::FetchSessionIdNotFound
            | Code::InvalidFetchSessionEpoch
            | Code::ListenerNotFound
            | Code::FencedLeaderEpoch
            | Code::UnknownLeaderEpoch
            | Code::OffsetNotAvailable
            | Code::UnstableOffsetCommit
            | Code::ThrottlingQuotaExceeded
            | Code::UnknownTopicId
            | Code::InconsistentTopicId
            | Code::FetchSessionTopicIdError
            | Code::StaleMemberEpoch
            | Code::ShareSessionNotFound
            | Code::InvalidShareSessionEpoch
            | Code::ShareSessionLimitReached
            | Code::RebootstrapRequired => Class::Retriable,
            Code::TransactionAbortable | Code::OutOfOrderSequenceNumber | Code::UnknownProducerId => {
                Class::Abortable
            }
            Code::UnknownServerError
            | Code::TopicAuthorizationFailed
            | Code::GroupAuthorizationFailed
            | Code::ClusterAuthorizationFailed
            | Code::TransactionalIdAuthorizationFailed
            | Code::UnsupportedVersion
            | Code::InvalidProducerEpoch
            | Code::InvalidTxnState
            | Code::InvalidProducerIdMapping
            | Code::ProducerFenced
            | Code::FencedInstanceId
            | Code::UnreleasedInstanceId => Class::Fatal,
            _ => Class::Caller,
        }
    }
}

impl fmt::Display for ErrorCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match Code::from_code(self.0) {
            Some(code) => f.pad(code.name()),
            None => write!(f, "error {}", self.0),
        }
    }
}

impl fmt::Debug for ErrorCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The error for a record that the broker did not acknowledge.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{cause}")]
#[non_exhaustive]
pub struct DeliveryError {
    /// The reason for the failure.
    #[source]
    pub cause: Error,
    /// Whether the record may have been written despite the error.
    ///
    /// This is `false` only if the record was never sent, or if the broker rejected every attempt. In that
    /// case, sending the record again cannot create a duplicate.
    pub may_be_written: bool,
}

impl From<Error> for DeliveryError {
    fn from(cause: Error) -> Self {
        Self { cause, may_be_written: false }
    }
}

/// The error for records that have failed since the last flush, and whose [`Delivery`](crate::Delivery) has
/// not reported the failure.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{count} of the records failed; the first failure was for {partition}: {cause}")]
#[non_exhaustive]
pub struct FlushError {
    /// The number of records that failed.
    pub count: usize,
    /// The destination of the first record that failed.
    pub partition: TopicPartition,
    /// The reason why the first record failed.
    #[source]
    pub cause: Error,
}
