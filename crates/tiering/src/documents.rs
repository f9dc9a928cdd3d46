//! The JSON documents that Klamm keeps beside the segments, under `klamm/`. Kafka's plugin ignores them.
//!
//! A reader ignores fields that it does not know, and rejects another `version`.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use klamm_protocol::ids::{PartitionIndex, TopicId};
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Serialize};

use crate::keys::Folder;

/// What the keys of all documents start with, after the store's prefix.
pub const PREFIX: &str = "klamm/";
/// The same for the documents about topics.
pub const TOPICS_PREFIX: &str = "klamm/topics/";
/// The size limit of a document.
pub const BYTES_MAX: u64 = 1 << 20;
const VERSION: u32 = 1;

/// Says which copy of a cluster owns that cluster's objects. See [`crate::ownership`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    /// A random value that stays the same for as long as any of the owner's brokers runs.
    pub generation: String,
    /// The generation that this one has succeeded without an operator's help.
    pub previous: Option<Succession>,
    /// When an operator has last taken the store over, or 0.
    pub taken_over_ms: i64,
    /// A random value that changes regularly.
    pub token: String,
    /// When the claim was written. This is only for people.
    pub written_ms: i64,
    /// The owner's broker processes.
    pub brokers: Vec<Member>,
    /// How often the owner renews the claim. Releases up to 0.3.0 do not say.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interval_ms: Option<u64>,
}

/// How a generation began.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Succession {
    /// The earlier generation.
    pub generation: String,
    /// The incarnation ID of the broker that has replaced it.
    pub by: String,
}

/// One broker process.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The node ID.
    pub node: i32,
    /// The broker epoch, which orders the processes of one node.
    pub epoch: i64,
    /// The random ID with which the process has registered.
    pub incarnation: String,
}

/// What a restore needs to know about a topic.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopicNote {
    /// The topic's name and ID.
    pub folder: Folder,
    /// The cluster that the topic belongs to.
    pub cluster_id: String,
    /// The number of partitions.
    pub partitions: i32,
    /// The number of replicas of the first partition.
    pub replication_factor: i16,
    /// The topic's own settings, and the effective values of the four retention settings.
    pub settings: BTreeMap<String, String>,
    /// Whether the topic was deleted, or is no longer tiered.
    pub is_deleted: bool,
    /// The notes on the topics that it was restored from.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub restored_from: String,
    /// The note on the cluster's schema registry, if that is Klamm's and has schemas.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub schemas: String,
}

/// Where a partition's log starts. A partition without this document starts at its first segment.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionNote {
    /// The log start offset.
    pub start: i64,
    /// The epoch of the leader that has written the note. The offset does not apply to records of later epochs.
    pub leader_epoch: i32,
    /// The folders of other topics that hold some of the segments, because this topic was restored from them.
    pub inherited: BTreeSet<Folder>,
}

/// Says to whom a topic's objects belong, once another topic was restored from them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Handover {
    /// The folder of the objects.
    pub folder: Folder,
    /// The only topic that may delete the objects, or `None` until it has been created.
    pub heir: Option<Folder>,
    /// Other topics of the heir's cluster that read the objects. One of them gets the objects if the heir is deleted.
    pub readers: BTreeSet<Folder>,
}

#[derive(Serialize, Deserialize)]
struct Versioned<T> {
    version: u32,
    #[serde(flatten)]
    document: T,
}

impl Claim {
    /// Returns the key of a cluster's claim.
    #[must_use]
    pub fn key(cluster_id: &str) -> String {
        // Kafka accepts any text as a cluster ID.
        let name = cluster_id.replace(|letter: char| !letter.is_ascii_alphanumeric() && letter != '-', "_");
        format!("{PREFIX}owner-{name}.json")
    }
}

impl TopicNote {
    /// The last component of the key.
    pub const NAME: &str = "topic.json";

    /// Returns the key of a topic's note.
    #[must_use]
    pub fn key(topic: TopicId) -> String {
        topic_prefix(topic) + Self::NAME
    }
}

impl PartitionNote {
    /// Returns the key of a partition's note.
    #[must_use]
    pub fn key(topic: TopicId, index: PartitionIndex) -> String {
        format!("{}{index}.json", topic_prefix(topic))
    }
}

impl Handover {
    /// The last component of the key.
    pub const NAME: &str = "handover.json";

    /// Returns the key of the document about a topic's objects.
    #[must_use]
    pub fn key(topic: TopicId) -> String {
        topic_prefix(topic) + Self::NAME
    }
}

/// Returns what the keys of all documents about a topic start with.
#[must_use]
pub fn topic_prefix(topic: TopicId) -> String {
    format!("{TOPICS_PREFIX}{topic}/")
}

/// Returns the bytes of a document.
pub fn encode(document: &impl Serialize) -> Bytes {
    serde_json::to_vec(&Versioned { version: VERSION, document })
        .expect("a document has only text keys")
        .into()
}

/// Parses a document.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, serde_json::Error> {
    match serde_json::from_slice(bytes)? {
        Versioned { version: VERSION, document } => Ok(document),
        Versioned { version, .. } => {
            Err(serde_json::Error::custom(format!("version {version} needs a newer Klamm")))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn documents_of_version_1_keep_their_form() {
        fn check<T: Serialize + DeserializeOwned>(sample: &str) {
            assert_eq!(encode(&decode::<T>(sample.as_bytes()).unwrap()), sample);
            assert!(decode::<T>(sample.replacen(":1,", ":2,", 1).as_bytes()).is_err());
        }

        check::<Claim>(
            r#"{"version":1,"generation":"b","previous":{"generation":"a","by":"i"},"taken_over_ms":3,"token":"t","written_ms":5,"brokers":[{"node":1,"epoch":7,"incarnation":"i"}]}"#,
        );
        check::<TopicNote>(
            r#"{"version":1,"folder":"a-b-IxzjyasxTaWknKWa5r_peg","cluster_id":"c","partitions":2,"replication_factor":3,"settings":{"retention.ms":"-1"},"is_deleted":false}"#,
        );
        check::<PartitionNote>(
            r#"{"version":1,"start":9,"leader_epoch":2,"inherited":["t-IxzjyasxTaWknKWa5r_peg"]}"#,
        );
        check::<Handover>(
            r#"{"version":1,"folder":"a-kSMeNmgjR_SWBZ3Z38COAQ","heir":"t-IxzjyasxTaWknKWa5r_peg","readers":[]}"#,
        );
        check::<crate::ownership::Proof>(
            r#"{"version":1,"tokens":["t"],"has_seen_marker":true,"taken_over_ms":3,"created_ms":5}"#,
        );
    }
}
