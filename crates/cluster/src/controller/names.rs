//! Validation of topic names.

use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::topics::{self, InvalidTopicName, TOPIC_NAME_BYTES_MAX};
use klamm_protocol::topics::{OFFSETS_TOPIC, SHARE_STATE_TOPIC, TRANSACTION_TOPIC};

use super::ApiError;

/// The topics in which the coordinators store their state.
pub(super) const INTERNAL_TOPICS: [&str; 3] = [OFFSETS_TOPIC, TRANSACTION_TOPIC, SHARE_STATE_TOPIC];

/// Returns whether `name` is an internal topic, which belongs to the brokers rather than to clients.
#[must_use]
pub fn is_internal(name: &str) -> bool {
    INTERNAL_TOPICS.contains(&name)
}

/// Validates a topic name, and words the error as Kafka does.
pub(super) fn check_topic_name(name: &str) -> Result<(), ApiError> {
    let Err(broken_rule) = topics::check_topic_name(name) else { return Ok(()) };
    let problem = match broken_rule {
        InvalidTopicName::Empty => "the empty string is not allowed".to_owned(),
        InvalidTopicName::OnlyDots => format!("'{name}' is not allowed"),
        InvalidTopicName::TooLong => {
            format!("the length of '{name}' is longer than the max allowed length {TOPIC_NAME_BYTES_MAX}")
        }
        InvalidTopicName::IllegalCharacter => format!(
            "'{name}' contains one or more characters other than ASCII alphanumerics, '.', '_' and '-'"
        ),
    };
    Err(ApiError::new(ErrorCode::InvalidTopicException, format!("Topic name is invalid: {problem}")))
}

/// Returns a key that is equal for topics whose metric names would collide. Metric names treat `.` and `_` as
/// the same character.
#[must_use]
pub fn collision_key(name: &str) -> String {
    name.replace('.', "_")
}

/// Returns whether `name` can collide with any other name.
#[must_use]
pub fn may_collide(name: &str) -> bool {
    name.contains(['.', '_'])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn topic_name_validation_matches_kafka() {
        for good in ["a", "a.b_c-D9", &"x".repeat(249), "..."] {
            assert_eq!(check_topic_name(good), Ok(()), "{good}");
        }
        for bad in ["", ".", "..", "a b", "ä", "a/b", &"x".repeat(250)] {
            assert!(check_topic_name(bad).is_err(), "{bad}");
        }
        let message = "Topic name is invalid: '.' is not allowed";
        assert_eq!(check_topic_name("."), Err(ApiError::new(ErrorCode::InvalidTopicException, message)));
    }
}
