//! The rules for topic names, the names of topics that have a special meaning, and lists of them in messages.

use std::fmt;

/// The number of topics that a [`PartitionNames`] shows.
const TOPICS_SHOWN_MAX: usize = 10;

/// The topic of the metadata log. It has only partition 0, and clients cannot create a topic with this name.
pub const METADATA_TOPIC: &str = "__cluster_metadata";

/// The topic of the group coordinator.
pub const OFFSETS_TOPIC: &str = "__consumer_offsets";
/// The topic of the transaction coordinator.
pub const TRANSACTION_TOPIC: &str = "__transaction_state";
/// The topic of the share coordinator.
pub const SHARE_STATE_TOPIC: &str = "__share_group_state";
/// The usual topic of a schema registry.
pub const SCHEMAS_TOPIC: &str = "_schemas";

/// The topic that describes a cluster's remote segments (KIP-405). Kafka does not mark it as internal, and its brokers
/// write it as ordinary producers.
pub const REMOTE_LOG_METADATA_TOPIC: &str = "__remote_log_metadata";
/// The settings with which that topic keeps its records. Its brokers delete those that no segment needs.
pub const REMOTE_LOG_METADATA_RETENTION: [(&str, &str); 3] =
    [("retention.ms", "-1"), ("retention.bytes", "-1"), ("cleanup.policy", "delete")];
/// The setting of a topic that is being restored from remote storage.
pub const RESTORE_FROM_SETTING: &str = "klamm.remote.restore.from";
/// Says whether an operator has set the cluster's default `min.insync.replicas`. It is described only on request.
pub const MIN_INSYNC_CHOSEN_SETTING: &str = "klamm.min.insync.replicas.chosen";
/// The setting of all brokers in which the schema registry repeats its highest ID, as `TOPIC:TOPIC_ID:ID`.
pub const HIGHEST_SCHEMA_SETTING: &str = "klamm.schemas.highest.id";

/// The longest topic name. Kafka's limit keeps the name of a partition's directory within 255 bytes.
pub const TOPIC_NAME_BYTES_MAX: usize = 249;

/// The rule that a topic name breaks. The message does not include the name, so the caller should add it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a topic name must have 1 to 249 characters from a-z, A-Z, 0-9, '.', '_' and '-'")]
pub enum InvalidTopicName {
    /// The name is empty.
    Empty,
    /// The name is `.` or `..`.
    #[error("a topic cannot be named '.' or '..'")]
    OnlyDots,
    /// The name is longer than [`TOPIC_NAME_BYTES_MAX`].
    TooLong,
    /// The name has a character other than ASCII letters, digits, `.`, `_` and `-`.
    IllegalCharacter,
}

/// Names any number of partitions in a few words: `orders-3`, or `200 partitions of orders, payments`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PartitionNames(Vec<(String, Vec<i32>)>);

impl PartitionNames {
    /// Adds a partition, unless it is there already.
    pub fn add(&mut self, topic: &str, index: i32) {
        let position =
            self.0.binary_search_by(|(known, _)| known.as_str().cmp(topic)).unwrap_or_else(|position| {
                self.0.insert(position, (topic.to_owned(), Vec::new()));
                position
            });
        let indexes = &mut self.0[position].1;
        if let Err(position) = indexes.binary_search(&index) {
            indexes.insert(position, index);
        }
    }

    /// Returns the number of partitions.
    #[must_use]
    pub fn count(&self) -> usize {
        self.0.iter().map(|(_, indexes)| indexes.len()).sum()
    }

    /// Returns the names followed by the form of a verb that agrees with them.
    #[must_use]
    pub fn with_verb(&self, singular: &str, plural: &str) -> String {
        format!("{self} {}", if self.count() == 1 { singular } else { plural })
    }
}

impl fmt::Display for PartitionNames {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let [(topic, indexes)] = &self.0[..]
            && let [index] = indexes[..]
        {
            return write!(formatter, "{topic}-{index}");
        }

        write!(formatter, "{} partitions", self.count())?;
        for (position, (topic, _)) in self.0.iter().take(TOPICS_SHOWN_MAX).enumerate() {
            write!(formatter, "{}{topic}", if position == 0 { " of " } else { ", " })?;
        }
        match self.0.len().saturating_sub(TOPICS_SHOWN_MAX) {
            0 => Ok(()),
            1 => formatter.write_str(" and 1 more topic"),
            more => write!(formatter, " and {more} more topics"),
        }
    }
}

/// Checks a topic name against Kafka's rules.
///
/// # Errors
/// Returns the first rule that the name breaks, in the order in which Kafka checks them.
pub fn check_topic_name(name: &str) -> Result<(), InvalidTopicName> {
    let is_legal = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    match name {
        "" => Err(InvalidTopicName::Empty),
        "." | ".." => Err(InvalidTopicName::OnlyDots),
        _ if name.len() > TOPIC_NAME_BYTES_MAX => Err(InvalidTopicName::TooLong),
        _ if !name.bytes().all(is_legal) => Err(InvalidTopicName::IllegalCharacter),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn topic_names_follow_kafkas_rules() {
        for name in ["a", "a.b_c-D9", "...", &"x".repeat(249)] {
            assert_eq!(check_topic_name(name), Ok(()), "{name}");
        }

        assert_eq!(check_topic_name(""), Err(InvalidTopicName::Empty));
        assert_eq!(check_topic_name(".."), Err(InvalidTopicName::OnlyDots));
        assert_eq!(check_topic_name(&"x".repeat(250)), Err(InvalidTopicName::TooLong));
        assert_eq!(check_topic_name("größe"), Err(InvalidTopicName::IllegalCharacter));
    }
}
