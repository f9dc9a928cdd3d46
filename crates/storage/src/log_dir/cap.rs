//! How much of its cap a log directory uses, and what that means for the next write.
//!
//! Appends add to a counter. The retention task measures the directory, corrects the counter and evicts (see
//! `retention/capping.rs`). The thresholds are percentages of the cap:
//!
//! | Use | Effect |
//! |---|---|
//! | Above 80 | Segments that have a copy in remote storage are evicted, down to 75. That leaves space for an outage of the store. |
//! | Above 90 | Replicas that are being added and moves from other directories get no space. |
//! | Above 95 | The files of deleted topics are removed without delay. |
//! | Above 100 | The retention task wakes and evicts down to 95. If it cannot get below 100, producers are rejected. Those of tiered topics wait for the copies after each append. |
//! | Above 102 | Writers wait for the eviction after each append, which slows producers down without failing them. Those of tiered topics are rejected, so that a slow store leaves space for the others. |
//! | Above 104 | Producers are rejected. Only many concurrent writers, or a lowered cap, lead here. |
//!
//! **Invariant:** without a cap, an append only reads shared state, and is never delayed or rejected.

use std::sync::Arc;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU64};

use klamm_host::Host;
use klamm_protocol::time::MonoMs;
use tokio::sync::Notify;

const COPIES_TARGET_PERCENT: u64 = 75;
const COPIES_PERCENT: u64 = 80;
const SPARE_PERCENT: u64 = 90;
const TARGET_PERCENT: u64 = 95;
/// No record is deleted if moving the tiered ones to remote storage brings the use down to this.
const TOLERATED_PERCENT: u64 = 99;
const TIERED_WAIT_PERCENT: u64 = 100;
const WAIT_PERCENT: u64 = 102;
const TIERED_REJECT_PERCENT: u64 = 102;
const REJECT_PERCENT: u64 = 104;
/// Segments roll at a hundredth of the cap, but not below this size, which is Kafka's minimum.
const SEGMENT_BYTES_MIN: u64 = 1 << 20;
/// The longest that a writer waits for an eviction, so that a slow disk does not make its requests time out.
const WAIT_MS_MAX: u64 = 1_000;

/// The cap of one log directory, and its use.
#[derive(Default)]
pub struct CapState {
    /// The cap in bytes, or 0 if there is none.
    cap_bytes: AtomicU64,
    /// The bytes appended while there was a cap.
    written_bytes: AtomicU64,
    /// The last measured use minus `written_bytes` at that time, with wrapping arithmetic.
    correction_bytes: AtomicU64,
    /// Whether the directory is above its cap and nothing more can be evicted.
    is_exhausted: AtomicBool,
    rejected_batches: AtomicU64,
    /// Wakes the retention task. All directories of a broker share it.
    exceeded: Arc<Notify>,
    measured: Notify,
}

/// The kinds of writer that have their own thresholds.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Writer {
    TieredProducer,
    Other,
}

/// A cap and its use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CapUsage {
    /// The cap.
    pub cap_bytes: u64,
    /// The size of all files in the directory.
    pub used_bytes: u64,
}

impl CapUsage {
    /// Returns the size down to which an eviction deletes.
    pub(crate) fn target_bytes(self) -> u64 {
        self.cap_bytes / 100 * TARGET_PERCENT
    }

    /// Returns how much to evict of the segments that have a copy in remote storage.
    pub(crate) fn excess_copy_bytes(self) -> u64 {
        if self.is_above_percent(COPIES_PERCENT) {
            self.used_bytes - self.cap_bytes / 100 * COPIES_TARGET_PERCENT
        } else {
            0
        }
    }

    /// Returns by how much an eviction may miss its target before it deletes records.
    pub(crate) fn tolerance_bytes(self) -> u64 {
        self.cap_bytes / 100 * (TOLERATED_PERCENT - TARGET_PERCENT)
    }

    pub(crate) fn is_above_percent(self, percent: u64) -> bool {
        u128::from(self.used_bytes) * 100 > u128::from(self.cap_bytes) * u128::from(percent)
    }
}

impl CapState {
    pub(crate) fn new(exceeded: Arc<Notify>) -> Self {
        Self { exceeded, ..Self::default() }
    }

    /// Returns the cap and its use, or `None` if there is no cap.
    pub fn usage(&self) -> Option<CapUsage> {
        let cap_bytes = self.cap_bytes.load(Acquire);
        (cap_bytes > 0).then(|| {
            let used = self.correction_bytes.load(Relaxed).wrapping_add(self.written_bytes.load(Relaxed));
            CapUsage { cap_bytes, used_bytes: u64::try_from(used.cast_signed()).unwrap_or(0) }
        })
    }

    /// Returns true if `bytes` of copied records fit without bringing the directory close to an eviction.
    pub fn has_spare_space(&self, bytes: u64) -> bool {
        self.usage().is_none_or(|usage| {
            let used_bytes = usage.used_bytes.saturating_add(bytes);
            !CapUsage { used_bytes, ..usage }.is_above_percent(SPARE_PERCENT)
        })
    }

    /// Returns the number of batches that were rejected because of the cap.
    pub fn rejected_batch_count(&self) -> u64 {
        self.rejected_batches.load(Relaxed)
    }

    /// Returns whether all producers are being rejected.
    pub fn rejects_producers(&self) -> bool {
        self.is_exhausted.load(Relaxed) || self.is_above_percent(REJECT_PERCENT)
    }

    /// Returns whether at least the producers of tiered topics are being rejected.
    pub fn rejects_tiered_producers(&self) -> bool {
        self.is_exhausted.load(Relaxed) || self.is_above_percent(TIERED_REJECT_PERCENT)
    }

    pub(crate) fn wants_copies_evicted(&self) -> bool {
        self.is_above_percent(COPIES_TARGET_PERCENT)
    }

    /// Returns true if appends are outrunning the eviction. The writer should then call
    /// [`CapState::wait_for_eviction`].
    pub(crate) fn is_eviction_behind(&self, writer: Writer) -> bool {
        let percent = if writer == Writer::TieredProducer { TIERED_WAIT_PERCENT } else { WAIT_PERCENT };
        self.is_above_percent(percent) && !self.is_exhausted.load(Relaxed)
    }

    pub(crate) async fn wait_for_eviction(&self, host: &Host, writer: Writer, since: MonoMs) {
        let deadline = since.plus_ms(WAIT_MS_MAX);
        loop {
            let measured = self.measured.notified();
            if !self.is_eviction_behind(writer) {
                return;
            }
            tokio::select! { biased;
                () = host.sleep_until(deadline) => return,
                () = measured => {}
            }
        }
    }

    /// Returns true if a file of `bytes` can be created at once without overshooting the cap by much.
    pub(crate) fn can_absorb(&self, bytes: u64) -> bool {
        let is_small = |usage: CapUsage| bytes <= usage.cap_bytes / 100 * (REJECT_PERCENT - 100);
        self.has_spare_space(bytes) || self.usage().is_some_and(is_small)
    }

    /// Returns true if files that are only waiting to be removed should go now.
    pub(crate) fn is_nearly_reached(&self) -> bool {
        self.is_above_percent(TARGET_PERCENT)
    }

    /// Returns the size at which segments roll because of the cap. Only whole segments can be evicted.
    pub(crate) fn segment_bytes(&self) -> Option<u64> {
        self.usage().map(|usage| (usage.cap_bytes / 100).max(SEGMENT_BYTES_MIN))
    }

    /// Returns whether a producer's batches may be appended, and counts them if not.
    pub(crate) fn admit(&self, writer: Writer, batch_count: usize) -> bool {
        let percent = if writer == Writer::TieredProducer { TIERED_REJECT_PERCENT } else { REJECT_PERCENT };
        let is_rejected = self.is_exhausted.load(Relaxed) || self.is_above_percent(percent);
        if is_rejected {
            self.rejected_batches.fetch_add(batch_count as u64, Relaxed);
        }
        !is_rejected
    }

    /// Records an append, and wakes the retention task if it exceeds the cap.
    pub fn record_written(&self, bytes: u64) {
        if self.cap_bytes.load(Relaxed) == 0 {
            return;
        }
        self.written_bytes.fetch_add(bytes, Relaxed);
        if self.is_above_percent(100) && !self.is_exhausted.load(Relaxed) {
            self.exceeded.notify_one();
        }
    }

    /// Returns the counter of appended bytes, which a measurement reads before it starts.
    pub(crate) fn written_bytes(&self) -> u64 {
        self.written_bytes.load(Relaxed)
    }

    /// Publishes a measurement that started when the counter was at `written_bytes`.
    pub(crate) fn publish(&self, usage: CapUsage, written_bytes: u64) {
        self.correction_bytes.store(usage.used_bytes.wrapping_sub(written_bytes), Relaxed);
        self.cap_bytes.store(usage.cap_bytes, Release);
        self.measured.notify_waiters();
    }

    pub(crate) fn set_exhausted(&self, is_exhausted: bool) {
        self.is_exhausted.store(is_exhausted, Relaxed);
        self.measured.notify_waiters();
    }

    /// Removes the cap.
    pub(crate) fn clear(&self) {
        self.cap_bytes.store(0, Relaxed);
        self.set_exhausted(false);
    }

    pub(crate) fn is_above_percent(&self, percent: u64) -> bool {
        self.usage().is_some_and(|usage| usage.is_above_percent(percent))
    }
}

#[cfg(test)]
mod tests {
    use klamm_host::sim;

    use super::*;

    #[test]
    fn appends_that_arrived_together_share_one_wait_for_an_eviction() {
        sim::run(1, |host| async move {
            let cap = CapState::default();
            cap.publish(CapUsage { cap_bytes: 100, used_bytes: 103 }, 0);
            let since = host.mono();
            for _ in 0..3 {
                cap.wait_for_eviction(&host, Writer::Other, since).await;
            }
            assert_eq!(host.mono().since_ms(since), WAIT_MS_MAX);
        });
    }
}
