//! What can go wrong, and what to do then.

use std::fmt;

use klamm_protocol::error_code::ErrorCode as Code;

use crate::partition::TopicPartition;

/// What to do about an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Class {
    /// The client has tried for as long as it may; the same call can succeed later.
    Retriable,
    /// This transaction is lost, the producer is not: abort, and begin the next.
    Abortable,
    /// Make a new client, or grant what is missing.
    Fatal,
    /// The input is wrong: a record, a name, a property, a position.
    Caller,
}

/// Why a call failed; [`Error::class`] says what to do.
///
/// The message is complete by itself. An error that wraps another includes its text, and also returns it as its `source`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Error {
    /// A broker said no.
    Refused {
        /// Kafka's code.
        code: ErrorCode,
        /// The topic, partition, group or whatever else was asked about.
        about: String,
        /// The broker's own words.
        message: Option<String>,
    },
    /// No connection could be made, or it ended.
    Network {
        /// `host:port`.
        address: String,
        /// What happened, and what to look at.
        reason: String,
    },
    /// The port speaks another protocol, its certificate is not accepted, or the login is not.
    NotLetIn {
        /// `host:port`.
        address: String,
        /// Which of them, and the property to set.
        reason: String,
    },
    /// An answer that no broker gives; its connection was closed.
    Malformed {
        /// `host:port`.
        address: String,
        /// What was wrong with it.
        reason: String,
    },
    /// The broker is too old for this.
    Unsupported {
        /// Kafka's name of the request.
        api: &'static str,
        /// What of it is missing, and since when Kafka has it.
        reason: String,
    },
    /// A time limit has passed.
    TimedOut {
        /// What sets the limit.
        property: &'static str,
        /// Its value.
        after_ms: u64,
        /// What stood in the way last.
        last: Option<Box<Error>>,
    },
    /// `buffer.memory` is taken by records that are not yet acknowledged.
    BufferFull,
    /// One record is larger than a request or the buffer may be.
    RecordTooLarge {
        /// With key, headers and the head of a batch.
        size_bytes: usize,
        /// What sets the limit.
        property: &'static str,
        /// Its value.
        limit_bytes: usize,
    },
    /// A property is unknown, or its value impossible.
    Config {
        /// `file:line`, if it came from a file.
        origin: Option<String>,
        /// The property.
        key: String,
        /// The value, and what is allowed.
        problem: String,
    },
    /// A call that makes no sense as it is, or a key or value that cannot be encoded.
    Invalid(String),
    /// One record could not be decoded or handled; its neighbours are not affected.
    Record {
        /// Where it is.
        partition: TopicPartition,
        /// Its offset.
        offset: i64,
        /// What the decoder or the handler said.
        reason: String,
    },
    /// A batch cannot be read. Its partition stands still until `seek`; the others go on.
    Corrupt {
        /// Where it is.
        partition: TopicPartition,
        /// The first offset that was not handed out.
        offset: i64,
        /// The first one behind the batch.
        next_offset: i64,
        /// What is wrong.
        reason: String,
    },
    /// Records that were read are gone (KIP-320), and `auto.offset.reset` is `none`. The partition waits for `seek`.
    Truncated {
        /// Which one.
        partition: TopicPartition,
        /// Where the logs part.
        offset: i64,
    },
    /// Nothing is committed, and `auto.offset.reset` is `none`. The partition waits for `seek`.
    NoOffset(TopicPartition),
    /// The group has gone on without this consumer, or has given the partition or the record to another. Poll again.
    NotAssigned(String),
    /// The transaction cannot be committed any more.
    TransactionLost(Box<Error>),
    /// The client has met an error that it cannot go on from.
    Failed(Box<Error>),
    /// The client was closed.
    Closed,
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Refused { code, about, message } => write!(f, "{about}: {code}{}", after(": ", message)),
            Self::Network { address, reason } | Self::NotLetIn { address, reason } => {
                write!(f, "{address}: {reason}")
            }
            Self::Malformed { address, reason } => write!(f, "{address} sent a malformed answer: {reason}"),
            Self::Unsupported { api, reason } => write!(f, "the broker does not serve {api}{reason}"),
            Self::TimedOut { property, after_ms, last } => {
                write!(f, "gave up after {after_ms} ms ({property}){}", after(": ", last))
            }
            Self::BufferFull => f.write_str("buffer.memory is full"),
            Self::RecordTooLarge { size_bytes, property, limit_bytes } => {
                write!(f, "the record takes {size_bytes} bytes, {property} allows {limit_bytes}")
            }
            Self::Config { origin: Some(origin), key, problem } => write!(f, "{origin}: {key}: {problem}"),
            Self::Config { origin: None, key, problem } => write!(f, "{key}: {problem}"),
            Self::Invalid(message) => f.write_str(message),
            Self::Record { partition, offset, reason } => write!(f, "{partition}, offset {offset}: {reason}"),
            Self::Corrupt { partition, offset, next_offset, reason } => {
                write!(f, "{partition}, offset {offset}: {reason}; reading can go on at offset {next_offset}")
            }
            Self::Truncated { partition, offset } => {
                write!(
                    f,
                    "{partition} was cut: from offset {offset} on it holds other records than were read"
                )
            }
            Self::NoOffset(partition) => {
                write!(f, "{partition} has no committed offset, and auto.offset.reset is none")
            }
            Self::NotAssigned(message) => write!(f, "{message}; poll again"),
            Self::TransactionLost(cause) => write!(f, "the transaction is lost: {cause}"),
            Self::Failed(cause) => write!(f, "{cause}"),
            Self::Closed => f.write_str("the client is closed"),
        }
    }
}

/// Written by hand because a derived `source` would return the `Box`, which does not downcast to `Error`.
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

fn after(separator: &str, text: &Option<impl fmt::Display>) -> String {
    text.as_ref().map_or(String::new(), |text| format!("{separator}{text}"))
}

impl Error {
    /// What to do. Retriable are timeouts, the network, a full buffer and `NotAssigned`; fatal are `NotLetIn`, `Unsupported`,
    /// `Failed` and `Closed`; a refusal goes by its code; `TransactionLost` is abortable; the rest is the caller's.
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

    /// What lies behind a timeout, a lost transaction or a failed client; else this error.
    #[must_use]
    pub fn root(&self) -> &Self {
        match self {
            Self::TimedOut { last: Some(cause), .. } | Self::TransactionLost(cause) | Self::Failed(cause) => {
                cause.root()
            }
            _ => self,
        }
    }

    /// Kafka's code, where a broker's refusal is at the root.
    #[must_use]
    pub fn code(&self) -> Option<ErrorCode> {
        match self.root() {
            Self::Refused { code, .. } => Some(*code),
            _ => None,
        }
    }

    pub(crate) fn refused(code: impl Into<i16>, about: impl fmt::Display, message: Option<&str>) -> Self {
        let message = message.filter(|text| !text.is_empty()).map(str::to_owned);
        Self::Refused { code: ErrorCode(code.into()), about: about.to_string(), message }
    }

    pub(crate) fn check(code: i16, about: impl fmt::Display, message: Option<&str>) -> Result<(), Self> {
        if code == 0 { Ok(()) } else { Err(Self::refused(code, about, message)) }
    }

    /// For what was asked about and is missing in the answer.
    pub(crate) fn left_out(about: impl fmt::Display) -> Self {
        Self::refused(Code::NetworkException, about, Some("the answer leaves it out"))
    }

    /// `advice` is added if the peer simply closed the connection.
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

    /// To match on; `None` for what no broker said.
    pub(crate) fn wire_code(&self) -> Code {
        self.code().map_or(Code::None, |code| Code::of(code.0))
    }
}

/// One of Kafka's error codes; prints as Kafka names it. Those that programs act on have constants.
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

    /// One table for all APIs; where an API gives a code a meaning of its own, its core looks for that first.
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

/// A record that was not acknowledged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{cause}")]
#[non_exhaustive]
pub struct DeliveryError {
    /// Why not.
    #[source]
    pub cause: Error,
    /// False only if it was never sent, or refused each time: then sending it again makes no duplicate.
    pub may_be_written: bool,
}

impl From<Error> for DeliveryError {
    fn from(cause: Error) -> Self {
        Self { cause, may_be_written: false }
    }
}

/// Records that failed since the last flush, and whose [`Delivery`](crate::Delivery) has not told so.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{count} of the records failed, the first for {partition}: {cause}")]
#[non_exhaustive]
pub struct FlushError {
    /// How many.
    pub count: usize,
    /// Where the first of them was to go.
    pub partition: TopicPartition,
    /// Why it did not.
    #[source]
    pub cause: Error,
}
