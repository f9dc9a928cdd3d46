//! The names of topics that have a special meaning.

/// The topic of the metadata log. It has only partition 0, and clients cannot create a topic with this name.
pub const METADATA_TOPIC: &str = "__cluster_metadata";

/// The topic that describes a cluster's remote segments (KIP-405). Kafka does not mark it as internal, and its brokers
/// write it as ordinary producers.
pub const REMOTE_LOG_METADATA_TOPIC: &str = "__remote_log_metadata";
/// The settings with which that topic keeps its records. Its brokers delete those that no segment needs.
pub const REMOTE_LOG_METADATA_RETENTION: [(&str, &str); 3] =
    [("retention.ms", "-1"), ("retention.bytes", "-1"), ("cleanup.policy", "delete")];
/// The setting of a topic that is being restored from remote storage.
pub const RESTORE_FROM_SETTING: &str = "klamm.remote.restore.from";
