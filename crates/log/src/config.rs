//! The topic and broker settings that affect how a log is stored.
//!
//! Retention and compaction settings are not here. The code that applies those policies calls into the log.

use klamm_protocol::ids::Offset;
use klamm_protocol::mirror_link::LinkState;
use klamm_util::random::Rng;

/// The settings of a log. The defaults are the same as Kafka's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogConfig {
    /// `segment.bytes`: the maximum size of a segment.
    pub segment_bytes: u32,
    /// `segment.ms`: a segment rolls when a batch is more than this much newer than its first batch.
    pub segment_ms: i64,
    /// `segment.jitter.ms`: the maximum amount that is subtracted from `segment_ms`. Each segment gets a
    /// different amount.
    pub segment_jitter_ms: i64,
    /// The seed for the jitter. It differs for each partition, so that partitions do not all roll at once.
    pub jitter_seed: u64,
    /// `segment.index.bytes`: the maximum size of an index file. The segment rolls when an index is full.
    pub segment_index_bytes: u32,
    /// `index.interval.bytes`: the minimum number of bytes between two index entries.
    pub index_interval_bytes: u32,
    /// Whether `cleanup.policy` includes `compact`, in which case offsets may have gaps. In other logs,
    /// recovery treats an offset gap after the recovery point as corruption.
    pub is_compacted: bool,
    /// Whether the log lists its closed segments, so that it notices lost files when it is opened.
    pub detects_holes: bool,
    /// Whether a new leader epoch becomes durable with its first batch, instead of before it.
    pub defers_epochs: bool,
    /// `remote.storage.enable`: the log start offset may lie below the first local segment.
    pub is_tiered: bool,
    /// `producer.id.expiration.ms`: the state of a producer expires after it has been idle for this long.
    pub producer_id_expiration_ms: i64,
    /// `transaction.partition.verification.enable`: the first batch of a transaction is accepted only after
    /// the transaction coordinator has verified the transaction.
    pub verifies_transactions: bool,
    /// The state of the topic's link to a source, if it is or has been a mirrored copy.
    pub link_state: Option<LinkState>,
}

impl LogConfig {
    /// Returns whether the log rejects producers, because it is a mirrored copy.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        self.link_state.is_some_and(|state| state != LinkState::Promoted)
    }

    /// Returns the jitter to subtract from `segment_ms` for the segment at `base_offset`.
    pub(crate) fn jitter_ms(&self, base_offset: Offset) -> i64 {
        match u64::try_from(self.segment_jitter_ms) {
            Ok(0) | Err(_) => 0,
            Ok(jitter_ms) => {
                let mut rng = Rng::new(self.jitter_seed ^ base_offset.0 as u64);
                rng.between(0..=jitter_ms) as i64
            }
        }
    }
}

impl Default for LogConfig {
    fn default() -> Self {
        Self {
            segment_bytes: 1 << 30,
            segment_ms: 7 * 24 * 60 * 60 * 1000,
            segment_jitter_ms: 0,
            jitter_seed: 0,
            segment_index_bytes: 10 << 20,
            index_interval_bytes: 4096,
            is_compacted: false,
            detects_holes: false,
            link_state: None,
            defers_epochs: false,
            is_tiered: false,
            producer_id_expiration_ms: 24 * 60 * 60 * 1000,
            verifies_transactions: true,
        }
    }
}
