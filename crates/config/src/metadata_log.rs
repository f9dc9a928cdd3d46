//! The settings that limit the size of the metadata log.

use super::reader::ConfigReader;

/// When the metadata log gets a new snapshot or segment, and how long old ones are kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MetadataLogLimits {
    /// `metadata.log.max.record.bytes.between.snapshots`.
    pub snapshot_after_bytes: u64,
    /// `metadata.log.max.snapshot.interval.ms`, unless it is disabled.
    pub snapshot_after_ms: Option<u64>,
    /// `metadata.log.segment.bytes`.
    pub segment_bytes: u32,
    /// `metadata.log.segment.ms`.
    pub segment_ms: i64,
    /// `metadata.max.retention.bytes`, unless it is unlimited.
    pub retention_bytes: Option<u64>,
    /// `metadata.max.retention.ms`, unless it is unlimited.
    pub retention_ms: Option<i64>,
}

impl MetadataLogLimits {
    pub(super) fn read(reader: &ConfigReader<'_>) -> Self {
        let snapshot_interval_ms = reader.long("metadata.log.max.snapshot.interval.ms").unsigned_abs();
        Self {
            snapshot_after_bytes: reader
                .long("metadata.log.max.record.bytes.between.snapshots")
                .unsigned_abs(),
            snapshot_after_ms: Some(snapshot_interval_ms).filter(|ms| *ms > 0),
            segment_bytes: reader.int("metadata.log.segment.bytes").unsigned_abs(),
            segment_ms: reader.long("metadata.log.segment.ms").max(1),
            retention_bytes: u64::try_from(reader.long("metadata.max.retention.bytes")).ok(),
            retention_ms: Some(reader.long("metadata.max.retention.ms")).filter(|ms| *ms >= 0),
        }
    }
}

impl Default for MetadataLogLimits {
    fn default() -> Self {
        Self::read(&ConfigReader { layers: &Default::default() })
    }
}
