//! Deletes local segments whose copies have just been found in the store, for the disk cap and for local retention.

use std::sync::atomic::Ordering;

use futures_util::future::join_all;
use klamm_protocol::ids::Offset;
use klamm_storage::eviction::Copier;

use super::shared::{Replica, SEGMENTS_PER_ROUND_MAX, StepResult};
use crate::remote::error::RemoteError;
use crate::remote::objects::SegmentObjects;

/// How often a request of the cap is tried again, at first and once it is stuck.
const POLL_MS: u64 = 200;
const STUCK_POLL_MS: u64 = 5_000;
/// How long a follower waits for its leader to start a copy. A leader that has space may be delaying it.
const FOLLOWER_WAIT_MS: u64 = 3_000;
/// How long a follower waits for another broker's copy to finish.
const FOREIGN_COPY_MS_MAX: i64 = 600_000;
/// After this long without progress, the cap stops expecting new copies.
const STUCK_AFTER_MS: u64 = 60_000;

impl Replica<'_> {
    /// Evicts what the cap requests, until the future is dropped.
    pub(super) async fn serve_cap(&self) {
        loop {
            Box::pin(self.serve_request()).await;
            self.copies_as_follower.store(false, Ordering::Relaxed);
            self.partition.tiered.set_copier(Copier::Working);
            self.partition.tiered.eviction_due.notified().await;
        }
    }

    async fn serve_request(&self) {
        let Self { remote, partition, .. } = self;
        let mut progress_at = remote.now();
        while let Some(end) = partition.requested_eviction() {
            let is_disabled = self.config().is_ok_and(|config| config.remote_log_copy_disable);
            let evicted = async {
                if end > partition.view.load().1.active().base_offset() && !is_disabled {
                    self.roll().await?;
                }
                self.evict(end, end).await
            };
            let evicted =
                evicted.await.inspect_err(|error| remote.report(&self.id, "evict a copied segment", error));
            let has_evicted = matches!(evicted, Ok(true));
            let is_copy_running = self.is_copy_running();
            if has_evicted || is_copy_running {
                progress_at = remote.now();
            }

            let idle_ms = remote.now().since_ms(progress_at);
            let copier = match self.lineage().map(|lineage| lineage.copied_end()) {
                Ok(copied_end) if is_disabled && evicted.is_ok() => Copier::Disabled(copied_end),
                // The topic itself is the cause, as with an open transaction.
                _ if idle_ms >= STUCK_AFTER_MS && self.is_store_working() => Copier::Stuck(Offset(i64::MAX)),
                copied_end if idle_ms >= STUCK_AFTER_MS => Copier::Stuck(copied_end.unwrap_or_default()),
                _ => Copier::Working,
            };
            partition.tiered.set_copier(copier);
            let needs_copies = partition.is_in_isr() && end > partition.view.copied_end();
            if !needs_copies || idle_ms >= FOLLOWER_WAIT_MS {
                self.copies_as_follower.store(needs_copies, Ordering::Relaxed);
            }

            if !has_evicted {
                self.wake.notify_one();
                tokio::select! { biased;
                    () = partition.tiered.eviction_due.notified(), if evicted.is_ok() => {}
                    () = remote.sleep(if copier == Copier::Working { POLL_MS } else { STUCK_POLL_MS }) => {}
                }
            }
        }
    }

    fn is_store_working(&self) -> bool {
        self.remote.storage.status.is_owner() && self.remote.storage.store_problem().is_none()
    }

    fn is_copy_running(&self) -> bool {
        let now = self.remote.broker.host.wall();
        let is_leader_copying = || {
            self.lineage().is_ok_and(|lineage| {
                let copied_end = lineage.copied_end();
                let mut next =
                    lineage.catalog.segments().filter(|segment| segment.offsets.contains(&copied_end));
                next.any(|segment| {
                    segment.may_be_copying(now)
                        && now.0.saturating_sub(segment.started_at.0) < FOREIGN_COPY_MS_MAX
                })
            })
        };
        self.is_store_working()
            && (self.is_copying.load(Ordering::Relaxed) || !self.partition.is_leader() && is_leader_copying())
    }

    /// Deletes copied segments below `end`, and returns whether there were any. The copies below `stale_end` were confirmed earlier,
    /// perhaps days ago, so they are confirmed again.
    pub(super) async fn evict(&self, end: Offset, stale_end: Offset) -> StepResult {
        let view = &self.partition.view;
        let (limits, segments) = view.load();
        let count = segments.floor(end.min(view.copied_end()).min(limits.last_stable.offset));
        let end = segments[count.min(SEGMENTS_PER_ROUND_MAX)].base_offset();
        let start = view.local_start();
        if end <= start || self.partition.is_held() {
            return Ok(false);
        }

        self.remote.check_ownership().await?;
        let copies =
            Vec::from_iter(self.lineage()?.copies_from(start).take_while(|copy| copy.offsets.start < end));
        copies.last().filter(|last| last.offsets.end >= end).ok_or(RemoteError::Changed)?;
        let stale = copies.into_iter().filter(|copy| copy.offsets.start < stale_end);
        let objects =
            Vec::from_iter(stale.map(|copy| SegmentObjects::new(&self.remote, &self.id, copy.segment)));
        join_all(objects.iter().map(SegmentObjects::verify)).await.into_iter().collect::<Result<(), _>>()?;
        // The copies may have been found below a bare mount point.
        self.remote.recheck_ownership().await?;

        let now = self.remote.broker.host.wall();
        self.change_log(move |log| {
            log.config().is_tiered.then(|| log.evict_below(end, limits.generation, now)).transpose()
        })
        .await?;
        Ok(view.local_start() > start)
    }
}
