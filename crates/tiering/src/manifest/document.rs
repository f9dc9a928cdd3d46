//! The fields that Klamm reads from a manifest.
//!
//! A field with an unexpected type counts as missing. It thus does no harm where it is not needed, and the parent
//! module reports it by name where it is.

use std::collections::BTreeMap;

use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Deserializer};
use serde_json::Value;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Document {
    #[serde(deserialize_with = "or_default")]
    pub version: String,
    pub encryption: Option<IgnoredAny>,
    #[serde(deserialize_with = "or_default")]
    pub compression: Option<bool>,
    #[serde(deserialize_with = "or_default")]
    pub chunk_index: ChunkIndex,
    #[serde(deserialize_with = "or_default")]
    pub segment_indexes: Option<IndexLocations>,
    #[serde(deserialize_with = "or_default")]
    pub remote_log_segment_metadata: Option<SegmentMetadata>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ChunkIndex {
    pub original_file_size: Option<u32>,
    #[serde(deserialize_with = "or_default")]
    pub original_chunk_size: Option<u32>,
    /// The encoded sizes of the compressed chunks.
    #[serde(deserialize_with = "or_default")]
    pub transformed_chunks: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct IndexLocations {
    offset: Location,
    timestamp: Location,
    producer_snapshot: Location,
    leader_epoch: Location,
    /// This may be null but not missing, or a damaged key would hide the aborted transactions.
    #[serde(deserialize_with = "Option::deserialize")]
    pub transaction: Option<Location>,
}

#[derive(Clone, Copy, Deserialize)]
pub(super) struct Location {
    pub position: u64,
    pub size: u32,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct SegmentMetadata {
    pub remote_log_segment_id: SegmentId,
    pub start_offset: i64,
    /// The last offset, inclusive.
    pub end_offset: i64,
    pub max_timestamp_ms: i64,
    pub event_timestamp_ms: i64,
    /// The start offset of each epoch.
    pub segment_leader_epochs: BTreeMap<i32, i64>,
    /// The CRC-32C of each index. The plugin skips this part of a manifest, but rejects unknown fields elsewhere.
    #[serde(default, deserialize_with = "or_default")]
    pub klamm_index_checksums: Option<[u32; 5]>,
    #[serde(default, deserialize_with = "or_default")]
    pub klamm_has_transactions: bool,
}

#[derive(Deserialize)]
pub(super) struct SegmentId {
    pub id: String,
}

impl Document {
    /// Fails only if `bytes` are not JSON.
    pub(super) fn parse(bytes: &[u8]) -> Result<Self, serde_json::Error> {
        let value: Value = serde_json::from_slice(bytes)?;
        Ok(Self::deserialize(value).unwrap_or_default())
    }
}

impl IndexLocations {
    /// Returns the locations in the order of the `.indexes` object.
    pub(super) fn in_order(&self) -> impl Iterator<Item = Location> {
        [self.offset, self.timestamp, self.producer_snapshot, self.leader_epoch]
            .into_iter()
            .chain(self.transaction)
    }
}

fn or_default<'de, D: Deserializer<'de>, T: DeserializeOwned + Default>(field: D) -> Result<T, D::Error> {
    Ok(T::deserialize(Value::deserialize(field)?).unwrap_or_default())
}
