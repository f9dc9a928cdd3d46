//! The regular work of a replica.
//!
//! Every replica applies local retention. The leader also applies total retention, deletes remote segments and copies closed ones. A step
//! that fails does not prevent the others, and one that finds more work starts the next round at once.

use std::sync::atomic::Ordering;

use super::copying::Copying;
use super::epochs::Gaps;
use super::retention::Expiry;
use super::shared::{LASTING_FAILURE_COUNT, Replica, StepResult};
use crate::remote::error::RemoteError;

/// What the steps remember between rounds.
struct Progress {
    copying: Copying,
    gaps: Gaps,
    expiry: Expiry,
}

impl Replica<'_> {
    /// Runs until the log is closed or no longer tiered.
    pub(super) async fn work_in_rounds(&self) {
        let Self { remote, partition, .. } = self;
        let mut progress =
            Progress { copying: Copying::new(), gaps: Gaps::default(), expiry: Expiry::default() };
        let mut failure_count = 0_u32;
        let mut age_ms_max = remote.interval_ms() / 2;
        while !partition.is_closed() && !partition.is_offline() && partition.view.is_tiered() {
            let steps = Box::pin(self.round(&mut progress, age_ms_max)).await;
            let has_failed = steps.iter().any(|(_, result)| result.is_err());
            failure_count = if has_failed { failure_count.saturating_add(1) } else { 0 };
            self.report(&steps, failure_count >= LASTING_FAILURE_COUNT);
            if steps.iter().any(|(_, result)| matches!(result, Ok(true))) {
                continue;
            }

            // New work cannot repeat a failed step more often than the first retry does.
            let slept_at = remote.now();
            let delay_ms = if has_failed { remote.backoff_ms(failure_count) } else { self.pause_ms() };
            let woken = async {
                if has_failed {
                    remote
                        .sleep(if progress.copying.has_failed() { delay_ms } else { remote.backoff_ms(1) })
                        .await;
                }
                self.wake.notified().await;
            };
            tokio::select! { biased;
                () = woken => {}
                () = remote.sleep(delay_ms) => {}
            }
            age_ms_max = remote.now().since_ms(slept_at) / 2;
        }

        if !partition.view.is_tiered()
            && let Ok(catalog) = remote.catalog(&self.id)
        {
            // If tiering is enabled again, another broker may not know that yet, and may still be deleting these segments.
            for segment in catalog.finished_from(partition.view.local_start()) {
                remote.storage.distrust(segment.id, remote.now());
            }
        }
        Box::pin(progress.copying.abandon_unwanted()).await;
    }

    /// Returns a description and the result of each step. The metadata may be up to `age_ms_max` old.
    async fn round(&self, progress: &mut Progress, age_ms_max: u64) -> Vec<(&'static str, StepResult)> {
        let Progress { copying, gaps, expiry } = progress;
        let mut steps = vec![("adopt the leader's log start offset", self.follow_lower_start().await)];
        copying.abandon_unwanted().await;
        let prepared = self.prepare(gaps, age_ms_max).await;
        let has_metadata = prepared.is_ok();
        steps.push(("load the state of a tiered partition", prepared));
        if self.partition.is_held() {
            return steps;
        }

        let confirmed_end = self.partition.view.copied_end();
        if has_metadata {
            steps.push(("confirm the remote copy of a segment", self.confirm_copies(copying).await));
        }
        // Retention can work with the last view of the metadata.
        steps.push(("apply local retention", self.apply_local_retention(expiry, confirmed_end).await));
        if self.is_confirmed_leader() {
            steps.push(("read the log start offset from the store", self.read_note(expiry).await));
            steps.push(("apply retention", self.apply_total_retention().await));
        }
        if self.is_confirmed_leader() && has_metadata {
            steps.push(("keep its remote segments", self.follow_holders(expiry).await));
            steps.push(("find all remote records", self.fill_holes(gaps).await));
            steps.push(("save the log start offset in the store", self.write_note(expiry).await));
            steps.push(("delete a remote segment", self.delete_segments(copying.segment_id()).await));
        }
        if has_metadata {
            steps.push(("copy a segment to remote storage", self.copy_segment(copying).await));
        }
        steps
    }

    async fn prepare(&self, gaps: &mut Gaps, age_ms_max: u64) -> StepResult {
        // All partitions that share a metadata partition can use one read of it.
        self.remote.recent_catalog(&self.id, age_ms_max).await?;
        self.restore_epochs(gaps).await?;
        self.partition.remote_bytes.store(self.lineage()?.remote_bytes(), Ordering::Relaxed);
        Ok(false)
    }

    fn pause_ms(&self) -> u64 {
        let delay_ms_max = self.config().ok().and_then(|config| config.remote_copy_delay_ms_max);
        delay_ms_max
            .map_or(u64::MAX, |ms| (ms / 10).max(self.remote.backoff_ms(1)))
            .min(self.remote.interval_ms())
    }

    fn report(&self, steps: &[(&'static str, StepResult)], is_lasting: bool) {
        let mut first = None;
        for (action, result) in steps {
            match result {
                Ok(_) | Err(RemoteError::Changed | RemoteError::NoAccess) => {}
                // The metadata topic is briefly unavailable when its leader changes, which is not worth a message.
                Err(RemoteError::Metadata(_)) if !is_lasting => {}
                Err(error) => {
                    self.remote.report(&self.id, action, error);
                    first.get_or_insert_with(|| format!("cannot {action}: {error}"));
                }
            }
        }
        self.set_failure("rounds", first.filter(|_| is_lasting));
    }
}
