//! Applies retention, and keeps the log start offset the same on all replicas and in the store.

use klamm_host::Pool;
use klamm_log::{LogLimits, PartitionView, RetentionLimits};
use klamm_protocol::ids::{LeaderEpoch, Offset, Uuid};
use klamm_protocol::time::MonoMs;
use klamm_storage::log_dirs::Truncation;
use klamm_storage::retention::retention_limits;
use klamm_tiering::documents::PartitionNote;
use klamm_tiering::{Retention, SegmentState};
use klamm_util::sort::SharedSort;

use super::shared::{Replica, SEGMENTS_PER_ROUND_MAX, StepResult};
use crate::broker::remote_storage::status::Access;
use crate::remote::error::RemoteError;

/// How often a topic checks that it still holds its objects, as a multiple of the task's interval.
const HOLDER_CHECK_INTERVALS: u64 = 10;

#[derive(Default)]
pub(super) struct Expiry {
    next_roll_at: MonoMs,
    /// The note in the store, and the epoch in which this leader has read it.
    note: Option<(LeaderEpoch, PartitionNote)>,
    next_holder_check_at: MonoMs,
}

impl Replica<'_> {
    /// A follower with a higher start offset would delete the remote records below it once it became the leader.
    pub(super) async fn follow_lower_start(&self) -> StepResult {
        let broker = &self.remote.broker;
        if let Some(start) = self.partition.lower_leader_start() {
            broker
                .dirs
                .truncate(
                    &broker.host,
                    &self.partition,
                    self.partition.leader_epoch(),
                    Truncation::LowerStart(start),
                )
                .await?;
        }
        Ok(false)
    }

    /// The copies from `confirmed_end` on have been confirmed in this round.
    pub(super) async fn apply_local_retention(
        &self,
        expiry: &mut Expiry,
        confirmed_end: Offset,
    ) -> StepResult {
        let config = self.config()?;
        let limits = RetentionLimits {
            bytes_max: u64::try_from(config.local_retention_bytes).ok(),
            age_ms_max: Some(config.local_retention_ms).filter(|ms| *ms >= 0),
        };
        let decision = self.decide(PartitionView::decide_local_retention, limits).await?;

        // An idle active segment must be closed before it can be copied.
        if decision.rolls_active
            && !config.remote_log_copy_disable
            && self.remote.now() >= expiry.next_roll_at
        {
            expiry.next_roll_at = self.remote.now().plus_ms(self.remote.interval_ms());
            self.roll().await?;
        }
        self.evict(decision.log_start, confirmed_end).await
    }

    /// Applies the deletions of earlier leaders, or of the copy of the cluster that owns the store.
    pub(super) async fn read_note(&self, expiry: &mut Expiry) -> StepResult {
        let storage = &self.remote.storage;
        let leader_epoch = self.partition.leader_epoch();
        expiry.note.take_if(|(read_in, _)| *read_in != leader_epoch);
        match storage.status.access() {
            Access::ReadOnly => {}
            _ if expiry.note.is_some() => return Ok(false),
            Access::Owner(_) => {}
            _ => return Err(RemoteError::NoAccess),
        }

        let permit = storage.maintenance.acquire().await;
        let note = storage
            .archive
            .read(&PartitionNote::key(self.id.topic_id, self.id.index))
            .await?
            .unwrap_or_default();
        drop(permit);
        let generation = self.partition.view.generation();
        self.raise_start(self.lineage()?.noted_start(&note), generation).await?;
        expiry.note = Some((leader_epoch, note));
        Ok(false)
    }

    /// Applies the deletions of the topics whose objects this one only reads. Fails if its own objects have gone to another topic.
    pub(super) async fn follow_holders(&self, expiry: &mut Expiry) -> StepResult {
        let Self { remote, id, .. } = self;
        let archive = &remote.storage.archive;
        if remote.now() < expiry.next_holder_check_at
            || !matches!(remote.storage.status.access(), Access::Owner(_) | Access::ReadOnly)
        {
            return Ok(false);
        }

        let _permit = remote.storage.maintenance.acquire().await;
        let generation = self.partition.view.generation();
        let lineage = self.lineage()?;
        let mut intervals = HOLDER_CHECK_INTERVALS;
        for folder in lineage.catalog.inherited() {
            let Some(holder) =
                archive.holder_of(folder.topic_id).await?.filter(|holder| *holder != id.topic_id)
            else {
                continue;
            };
            let note: PartitionNote =
                archive.read(&PartitionNote::key(holder, id.index)).await?.unwrap_or_default();
            let last = lineage
                .catalog
                .finished_from(Offset(0))
                .rfind(|segment| segment.inherited_from(id).as_ref() == Some(&folder));
            let end = last.map_or(Offset(0), |segment| segment.offsets.end);
            self.raise_start(Offset(note.start).min(end).min(lineage.local_start), generation).await?;
            intervals = 1;
        }

        if id.index.0 == 0
            && remote.storage.status.is_owner()
            && archive.holder_of(id.topic_id).await? != Some(id.topic_id)
        {
            return Err(RemoteError::HandedOver);
        }
        expiry.next_holder_check_at = remote.now().plus_ms(intervals * remote.interval_ms());
        Ok(false)
    }

    /// A failure does not hold up deletions, because the store may be full.
    pub(super) async fn write_note(&self, expiry: &mut Expiry) -> StepResult {
        let Some((leader_epoch, stored)) = &mut expiry.note else { return Ok(false) };
        let mut note = PartitionNote { start: self.partition.view.limits().log_start.0, ..stored.clone() };
        note.inherited.extend(self.remote.catalog(&self.id)?.inherited());
        if note != *stored {
            note.leader_epoch = leader_epoch.0;
            let _permit = self.remote.storage.maintenance.acquire().await;
            self.remote.check_ownership().await?;
            self.remote
                .storage
                .archive
                .write(&PartitionNote::key(self.id.topic_id, self.id.index), &note)
                .await?;
            *stored = note;
        }
        Ok(false)
    }

    pub(super) async fn apply_total_retention(&self) -> StepResult {
        let limits = retention_limits(&*self.config()?);
        let view = &self.partition.view;
        let LogLimits { generation, log_start: old_start, .. } = view.limits();
        let now = self.remote.broker.host.wall();

        if old_start < view.local_start() {
            let lineage = self.lineage()?;
            let start = lineage.retained_start(
                self.retention()?,
                view.size_bytes(),
                self.remote.broker.host.clocks().earlier(),
            );
            self.raise_start(start, generation).await?;
        }

        let is_all_local = || view.local_start() <= view.limits().log_start;
        if is_all_local() {
            let decision = self.decide(PartitionView::decide_retention, limits).await?;
            // The disk cap may have evicted a segment in the meantime, which the decision does not cover.
            if decision.segment_count() > 0 && is_all_local() {
                self.change_log(move |log| log.truncate_head(&decision, now).map(Some)).await?;
            }
        }

        let log_start = view.limits().log_start;
        if log_start > old_start {
            tracing::info!(topic = %self.id.topic, partition = %self.id.index, %log_start, "retention is deleting segments");
        }
        Ok(false)
    }

    /// Deletes the obsolete segments, apart from the one that this task is `copying`.
    pub(super) async fn delete_segments(&self, copying: Option<Uuid>) -> StepResult {
        let broker = &self.remote.broker;
        let leader_epoch = self.partition.leader_epoch();
        let lineage = self.lineage()?;
        let deletable = lineage
            .deletable(leader_epoch, self.retention()?, broker.host.clocks().earlier())
            .filter(|segment| Some(segment.id) != copying);
        let mut segments = Vec::from_iter(deletable.cloned());
        // Segments that cannot be deleted must not fill every round.
        segments.shared_sort_by_key(|segment| segment.state == SegmentState::DeleteStarted);
        segments.truncate(SEGMENTS_PER_ROUND_MAX);
        if segments.is_empty() {
            return Ok(false);
        }

        let dirs = broker.dirs.clone();
        let partitions = [self.partition.clone()];
        if broker.host.offload(Pool::Flush, move || dirs.checkpoint_log_starts(&partitions)).await != [true] {
            return Err(RemoteError::Changed);
        }

        let is_leader = || self.is_confirmed_leader() && self.partition.is_leader_since(leader_epoch);
        let result = self.remote.delete_segments(&self.id, &segments, &is_leader).await;
        self.remote.recent_catalog(&self.id, 0).await?;
        result.map(|()| true)
    }

    fn retention(&self) -> Result<Retention, RemoteError> {
        let RetentionLimits { bytes_max, age_ms_max } = retention_limits(&*self.config()?);
        Ok(Retention { bytes_max, age_ms_max })
    }

    async fn raise_start(&self, start: Offset, generation: u64) -> Result<(), RemoteError> {
        if start <= self.partition.view.limits().log_start {
            return Ok(());
        }
        self.change_log(move |log| {
            (log.view().generation() == generation).then(|| log.advance_log_start(start)).transpose()
        })
        .await
    }
}
