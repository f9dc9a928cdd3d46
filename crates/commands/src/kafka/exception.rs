//! Maps errors to the names of Java exceptions, because scripts search the output for those names.

use klamm_client::{Error, ErrorCode};
use klamm_protocol::error_code::ErrorCode as Code;

use super::print::capitalized;
use crate::support::exit::format_error;

/// A Java exception. It is displayed as Java's `toString` would print it.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{class}: {message}")]
pub(super) struct Exception {
    pub(super) class: String,
    pub(super) message: String,
}

impl Exception {
    /// Creates an exception. `class` is relative to `org.apache.kafka` and has no `Exception` suffix.
    pub(super) fn new(class: &str, message: impl ToString) -> Self {
        Self { class: format!("org.apache.kafka.{class}Exception"), message: message.to_string() }
    }

    pub(super) fn from_client_error(error: &Error) -> Self {
        let name = match (error, error.root_cause()) {
            (Error::TimedOut { .. }, _) | (_, Error::Network { .. } | Error::TimedOut { .. }) => {
                "errors.Timeout"
            }
            (_, Error::Refused { code, message, .. }) => {
                let message = message.as_deref().or(default_message(*code)).map(str::to_owned);
                let package = if *code == ErrorCode::INVALID_RECORD { "common" } else { "common.errors" };
                return Self::new(
                    &format!("{package}.{}", class_name(*code)),
                    message.unwrap_or_else(|| error.to_string()),
                );
            }
            (_, Error::NotLetIn { .. }) => "errors.Authentication",
            (_, Error::Unsupported { .. }) => "errors.UnsupportedVersion",
            (_, Error::RecordTooLarge { .. }) => "errors.RecordTooLarge",
            (_, Error::Config { .. }) => "config.Config",
            _ => "Kafka",
        };
        Self::new(&format!("common.{name}"), error)
    }

    /// Wraps a client error in an `ExecutionException`, as Java's `Future.get` does. Other errors are
    /// returned unchanged.
    pub(super) fn wrap_execution(error: anyhow::Error) -> anyhow::Error {
        let Some(cause) = error.downcast_ref().map(Self::from_client_error) else { return error };
        Self { class: "java.util.concurrent.ExecutionException".to_owned(), message: cause.to_string() }
            .into()
    }

    /// Converts any error. An error that does not come from the client means that the tool rejected its
    /// input, so it becomes an `IllegalArgumentException`.
    pub(super) fn from_error(error: &anyhow::Error) -> Self {
        let known =
            error.downcast_ref().cloned().or_else(|| error.downcast_ref().map(Self::from_client_error));
        known.unwrap_or_else(|| Self {
            class: "java.lang.IllegalArgumentException".to_owned(),
            message: format_error(error),
        })
    }
}

fn class_name(code: ErrorCode) -> String {
    let irregular = match Code::of(code.0) {
        Code::CorruptMessage => "CorruptRecord",
        Code::RequestTimedOut => "Timeout",
        Code::MessageTooLarge => "RecordTooLarge",
        Code::RecordListTooLarge => "RecordBatchTooLarge",
        Code::TopicAlreadyExists => "TopicExists",
        Code::InvalidConfig => "InvalidConfiguration",
        Code::OutOfOrderSequenceNumber => "OutOfOrderSequence",
        Code::InvalidProducerIdMapping => "InvalidPidMapping",
        Code::InvalidTransactionTimeout => "InvalidTxnTimeout",
        Code::NonEmptyGroup => "GroupNotEmpty",
        code => {
            let name = code.name().replace("TION_FAILED", "TION").to_lowercase();
            return name
                .split('_')
                .filter(|word| !["error", "exception"].contains(word))
                .map(capitalized)
                .collect();
        }
    };
    irregular.to_owned()
}

/// Returns Kafka's standard message for the error codes that brokers send without a message.
fn default_message(code: ErrorCode) -> Option<&'static str> {
    Some(match Code::of(code.0) {
        Code::OffsetOutOfRange => {
            "The requested offset is not within the range of offsets maintained by the server."
        }
        Code::UnknownTopicOrPartition => "This server does not host this topic-partition.",
        Code::MessageTooLarge => {
            "The request included a message larger than the max message size the server will accept."
        }
        Code::TopicAuthorizationFailed => "Topic authorization failed.",
        Code::GroupAuthorizationFailed => "Group authorization failed.",
        Code::ClusterAuthorizationFailed => "Cluster authorization failed.",
        Code::NonEmptyGroup => "The group is not empty.",
        Code::GroupIdNotFound => "The group id does not exist.",
        Code::GroupSubscribedToTopic => {
            "Deleting offsets of a topic is forbidden while the consumer group is actively subscribed to it."
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn class_names_match_java() {
        assert_eq!(
            [-1, 17, 29, 36, 54, 96].map(|code| class_name(ErrorCode(code))).join(" "),
            "UnknownServer InvalidTopic TopicAuthorization TopicExists SecurityDisabled FeatureUpdateFailed"
        );
    }
}
