//! Prints the offset commits in `__consumer_offsets` as Kafka's `OffsetsMessageFormatter` does, and skips all other records.

use anyhow::{Context, Result};
use bytes::Bytes;
use klamm_protocol::messages::group_records::{OffsetCommitKey, OffsetCommitValue};
use klamm_protocol::wire::{decode_data, decode_versioned};
use serde_json::json;

#[derive(Clone, Copy)]
pub(super) enum OffsetsFormat {
    /// Kafka 4's JSON objects, which nothing separates.
    Json,
    /// Kafka 3's lines.
    Lines,
}

impl OffsetsFormat {
    pub(super) fn of_class(class: &str) -> Option<Self> {
        match class {
            "org.apache.kafka.tools.consumer.OffsetsMessageFormatter" => Some(Self::Json),
            "kafka.coordinator.group.GroupMetadataManager$OffsetsMessageFormatter" => Some(Self::Lines),
            _ => None,
        }
    }

    pub(super) fn format(self, key: Option<&[u8]>, value: Option<&[u8]>) -> Result<String> {
        let Some([0, record_type @ (0 | 1), key @ ..]) = key else { return Ok(String::new()) };
        let key: OffsetCommitKey =
            decode_data(Bytes::copy_from_slice(key), 0).context("invalid offset commit key")?;
        let value = value.map(|value| decode_versioned::<OffsetCommitValue>(Bytes::copy_from_slice(value)));
        let value = value.transpose().context("invalid offset commit")?;

        let OffsetCommitKey { group, topic, partition } = key;
        Ok(match self {
            Self::Json => format!(
                r#"{{"key":{{"type":{record_type},"data":{{"group":{},"topic":{},"partition":{partition}}}}},"value":{}}}"#,
                json!(group.as_str()),
                json!(topic.as_str()),
                value.map_or("null".to_owned(), |(version, commit)| commit_json(version, &commit))
            ),
            Self::Lines => {
                let commit = value.map_or("NULL".to_owned(), |(_, commit)| commit_text(&commit));
                format!("[{group},{topic},{partition}]::{commit}\n")
            }
        })
    }
}

fn commit_json(version: i16, commit: &OffsetCommitValue) -> String {
    let fields = [
        Some(("offset", json!(commit.offset))),
        (version >= 3).then(|| ("leaderEpoch", json!(commit.leader_epoch))),
        Some(("metadata", json!(commit.metadata.as_str()))),
        Some(("commitTimestamp", json!(commit.commit_timestamp))),
        (version == 1).then(|| ("expireTimestamp", json!(commit.expire_timestamp))),
        (commit.topic_id != Default::default()).then(|| ("topicId", json!(commit.topic_id.to_string()))),
    ];
    let fields =
        Vec::from_iter(fields.into_iter().flatten().map(|(name, value)| format!(r#""{name}":{value}"#)));
    format!(r#"{{"version":{version},"data":{{{}}}}}"#, fields.join(","))
}

fn commit_text(commit: &OffsetCommitValue) -> String {
    let OffsetCommitValue { offset, leader_epoch, metadata, commit_timestamp, expire_timestamp, .. } = commit;
    let epoch =
        if *leader_epoch < 0 { "Optional.empty".to_owned() } else { format!("Optional[{leader_epoch}]") };
    let expiry = if *expire_timestamp < 0 { "None".to_owned() } else { format!("Some({expire_timestamp})") };
    format!(
        "OffsetAndMetadata(offset={offset}, leaderEpoch={epoch}, metadata={metadata}, \
         commitTimestamp={commit_timestamp}, expireTimestamp={expiry})"
    )
}
