//! The three ways in which a task's work can fail.

use klamm_client::Class;
use klamm_client::schema_registry::RegistryError;
use klamm_protocol::error_code::ErrorCode as Code;

pub type TaskResult<T> = Result<T, TaskError>;

/// The reason why a task, or the start of a worker, has failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TaskError {
    /// The cause may go away. The task starts again from its committed offsets, any number of times.
    #[error("{message}")]
    Transient {
        /// The cause, for people.
        message: String,
        /// The delay that the target has requested, or 0.
        retry_after_ms: u64,
    },
    /// A record cannot be converted or written. `errors.tolerance` decides whether the task continues.
    #[error("{0}")]
    BadRecord(String),
    /// A person must act. The task fails until it is restarted.
    #[error("{0}")]
    Fatal(String),
}

impl TaskError {
    pub(crate) fn bad_record(message: impl ToString) -> Self {
        Self::BadRecord(message.to_string())
    }

    pub(crate) fn fatal(message: impl ToString) -> Self {
        Self::Fatal(message.to_string())
    }

    pub(crate) fn transient(message: impl ToString) -> Self {
        Self::Transient { message: message.to_string(), retry_after_ms: 0 }
    }
}

impl From<klamm_client::Error> for TaskError {
    fn from(error: klamm_client::Error) -> Self {
        Self::in_operation("Write", error)
    }
}

impl TaskError {
    /// `operation` is the right that the failed call needs on its topic.
    pub(crate) fn in_operation(operation: &str, error: klamm_client::Error) -> Self {
        use klamm_client::Error::{
            Config, Corrupt, Invalid, NoOffset, NotLetIn, RecordTooLarge, Unsupported,
        };

        let needs_operator = matches!(
            error.root_cause(),
            Config { .. }
                | Corrupt { .. }
                | NoOffset(_)
                | NotLetIn { .. }
                | RecordTooLarge { .. }
                | Unsupported { .. }
        ) || matches!(error, Invalid(_))
            || matches!(
                error.code().map(|code| Code::of(code.0)),
                Some(
                    Code::TopicAuthorizationFailed
                        | Code::GroupAuthorizationFailed
                        | Code::ClusterAuthorizationFailed
                        | Code::TransactionalIdAuthorizationFailed
                        | Code::MessageTooLarge
                        | Code::RecordListTooLarge
                        | Code::InvalidRecord
                        | Code::InvalidTimestamp
                        | Code::InvalidTopicException
                        | Code::InvalidConfig
                        | Code::InvalidPartitions
                        | Code::InvalidTransactionTimeout
                        | Code::PolicyViolation
                )
            );

        // Fencing is transient too. A worker that was suspended can fence the task's current owner before it
        // learns that it has lost the task, and the owner must then take the task back.
        if needs_operator && error.class() != Class::Retriable {
            let right = match error.code().map(|code| Code::of(code.0)) {
                Some(Code::TopicAuthorizationFailed) => format!("{operation} on that topic"),
                Some(Code::GroupAuthorizationFailed) => "Read on that group".to_owned(),
                Some(Code::TransactionalIdAuthorizationFailed) => "Write on that transactional ID".to_owned(),
                _ => return Self::Fatal(format!("Kafka: {error}")),
            };
            Self::Fatal(format!(
                "Kafka: {error}. The worker's user needs {right}; allow that with klamm acl add"
            ))
        } else {
            Self::transient(format!("Kafka: {error}"))
        }
    }
}

impl From<RegistryError> for TaskError {
    fn from(error: RegistryError) -> Self {
        let status = error.code().map(|code| if code >= 1_000 { code / 100 } else { code });
        let message = format!("schema registry: {error}");
        match (&error, status) {
            (RegistryError::Unreachable(_), _) | (_, Some(408 | 429 | 500..)) => Self::transient(message),
            (RegistryError::Data(_), _) => Self::BadRecord(message),
            _ if error.code() == Some(UNKNOWN_SCHEMA_ID) => Self::BadRecord(message),
            (_, Some(409)) => Self::Fatal(format!(
                "{message}. If the new schema is intended, set the subject's compatibility to NONE and restart the connector"
            )),
            _ => Self::Fatal(message),
        }
    }
}

const UNKNOWN_SCHEMA_ID: u32 = 40403;
