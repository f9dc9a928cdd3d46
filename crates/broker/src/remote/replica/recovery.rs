//! Lets a leader continue after the newest remote segment if its own log ends before that. This happens after a lost disk, an unclean
//! election or the restore of a backup, and it is how `klamm remote restore` fills a new topic.
//!
//! The leader is [held](klamm_storage::partition::tiered) during these steps, each of which can be repeated after a crash:
//!
//! 1. The metadata topic gets the segments that only the store has.
//! 2. The controller makes this replica the only one that can be elected, in an epoch above the archive's.
//! 3. The log restarts at the end of the archive. Followers then do the same, like any new replica.
//! 4. The transactions whose markers were lost are aborted.
//!
//! A log that has [lost its end](klamm_replication::replica) then skips the offsets that it may have used after the archive.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use klamm_archive::{Survey, Tip};
use klamm_cluster::image::RecoveryState;
use klamm_host::Pool;
use klamm_log::{AppendOrigin, Log, PartitionView, trusted_batch};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{LeaderEpoch, Offset};
use klamm_protocol::records::BatchBuilder;
use klamm_replication::replica::StartOrigin;
use klamm_storage::log_dirs::Truncation;
use klamm_storage::partition::Ticket;
use klamm_storage::partition::tiered::Doubt;
use klamm_storage::retention::retention_limits;
use klamm_tiering::{Folder, Lineage, PartitionCatalog};

use super::leadership::ignore_old_controller;
use super::shared::{LASTING_FAILURE_COUNT, Replica};
use crate::broker::remote_storage::status::Access;
use crate::remote::batches::Batches;
use crate::remote::error::RemoteError;
use crate::remote::objects::SegmentObjects;

/// How long a log that is probably complete waits for the first response of the store, and for the metadata topic.
const STORE_WAIT_MS: u64 = 2_000;
const METADATA_WAIT_MS: u64 = 1_000;
const RETRY_MS_MAX: u64 = 2_000;
/// A comparison that takes longer is reported, because its partition rejects clients meanwhile.
const SLOW_MS: u64 = 10_000;

/// The origin of the segments that a log may lack.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Writer<'a> {
    ThisCluster,
    AnotherCopy,
    /// The topic that this one is being restored from.
    Topic(&'a Folder),
}

impl Replica<'_> {
    /// Runs until the future is dropped.
    pub(super) async fn recover_when_held(&self) {
        let tiered = &self.partition.tiered;
        let mut failure_count = 0_u32;
        loop {
            if !self.partition.awaits_archive() {
                failure_count = 0;
                self.set_failure("recovery", None);
                tiered.doubted.notified().await;
                continue;
            }

            let mut recovery = Box::pin(self.recover());
            let recovered = tokio::select! { biased;
                recovered = &mut recovery => recovered,
                () = self.remote.sleep(SLOW_MS), if failure_count < LASTING_FAILURE_COUNT => {
                    let failure = "is unavailable while its log is being compared with remote storage, which is slow";
                    self.set_failure("recovery", Some(failure.to_owned()));
                    recovery.await
                }
            };
            let Err(error) = recovered else {
                if self.partition.has_lost_end() {
                    self.remote.broker.dirs.settle_end(&self.remote.broker.host, &self.partition).await;
                }
                self.wake.notify_one();
                continue;
            };
            failure_count = failure_count.saturating_add(1);
            if failure_count >= LASTING_FAILURE_COUNT {
                self.remote.report(&self.id, "compare a leader's log with remote storage", &error);
                self.set_failure(
                    "recovery",
                    Some(format!(
                        "is unavailable until its log has been compared with remote storage: {error}"
                    )),
                );
            }
            self.remote.sleep(self.remote.backoff_ms(failure_count).min(RETRY_MS_MAX)).await;
        }
    }

    async fn recover(&self) -> Result<(), RemoteError> {
        let mut leader_epoch = self.partition.leader_epoch();
        let access = self.settled_access().await;
        let doubt = self.partition.tiered.doubt().ok_or(RemoteError::Changed)?;
        let has_store = matches!(access, Access::Owner(_) | Access::ReadOnly);
        if !has_store && self.remote.storage.status.is_copy.load(Ordering::Acquire) {
            return Err(RemoteError::NoAccess);
        }

        self.give_up_own_start(leader_epoch).await?;
        if let Some(source) = self.pending_restore().await? {
            self.compare_with_store(Writer::Topic(&source), &mut leader_epoch).await?;
        } else if access == Access::ReadOnly || doubt == Doubt::StoreTakenOver {
            // After an unclean election, the brokers that could vouch for this one are usually down.
            let is_own = self.is_behind_metadata().await.unwrap_or(self.is_unclean()?);
            self.compare_with_store(
                if is_own { Writer::ThisCluster } else { Writer::AnotherCopy },
                &mut leader_epoch,
            )
            .await?;
        } else {
            self.compare_with_own_archive(&mut leader_epoch).await?;
            if !has_store {
                // This may turn out to be a snapshot, whose records must not be mistaken for its original's.
                self.skip_epochs(&mut leader_epoch, 0, false).await.or_else(ignore_old_controller)?;
            }
        }
        self.abort_archived_transactions().await?;

        // The role changes only while the log is held.
        let partition = self.partition.clone();
        let release = move |_: &mut Log| {
            (partition.leader_epoch() == leader_epoch)
                .then(|| partition.tiered.resolve(doubt.max(Doubt::UncleanElection)))
        };
        self.partition.with_log(&self.remote.broker.host, release).await.flatten().ok_or(RemoteError::Changed)
    }

    /// Returns the folder to restore from, unless the topic has its own records already.
    async fn pending_restore(&self) -> Result<Option<Folder>, RemoteError> {
        let Some(source) =
            self.config()?.remote_restore_from.clone().filter(|_| self.partition.view.size_bytes() == 0)
        else {
            return Ok(None);
        };
        let source = Folder::parse(&source).ok_or(RemoteError::InvalidSource)?;
        let own =
            self.remote.storage.archive.list(&format!("{}/{}/", self.id.folder(), self.id.index)).await?;
        Ok(own.is_empty().then_some(source))
    }

    /// The disk cap may have raised this replica's start offset before the topic was tiered. That must not delete any copy.
    async fn give_up_own_start(&self, leader_epoch: LeaderEpoch) -> Result<(), RemoteError> {
        let broker = &self.remote.broker;
        let log_start = self.partition.view.limits().log_start;
        if log_start == Offset(0) || self.partition.record().start != StartOrigin::Own(log_start) {
            return Ok(());
        }

        let known =
            self.known_segments().await.ok_or(RemoteError::Metadata(ErrorCode::LeaderNotAvailable))?;
        let start =
            known.finished_from(Offset(0)).map(|segment| segment.offsets.start).fold(log_start, Offset::min);
        let is_done = broker
            .dirs
            .truncate_held(&broker.host, &self.partition, leader_epoch, Truncation::LowerStart(start))
            .await?;
        if is_done { Ok(()) } else { Err(RemoteError::Changed) }
    }

    async fn settled_access(&self) -> Access {
        let status = &self.remote.storage.status;
        tokio::select! { biased;
            _ = status.wait_for(|check| !matches!(check.access, Access::Unknown | Access::Unused)) => {}
            () = self.remote.sleep(STORE_WAIT_MS) => {}
        }
        status.wait_for(|check| check.access != Access::Joining).await
    }

    /// Either the metadata topic or the store can show that the log is complete.
    async fn compare_with_own_archive(&self, leader_epoch: &mut LeaderEpoch) -> Result<(), RemoteError> {
        let limits = self.partition.view.limits();
        let is_empty = limits.log_start == limits.end.offset;
        let is_suspect = is_empty || self.partition.has_lost_end() || self.is_unclean()?;
        let is_behind = self.is_behind_metadata().await;
        if is_behind != Some(true) && !is_suspect {
            return Ok(());
        }

        // The metadata may have been lost together with the log.
        let is_recreated = is_empty
            && self.partition.record().start == StartOrigin::Recreated(limits.log_start)
            && !self.remote.sources().is_empty();
        match self.compare_with_store(Writer::ThisCluster, leader_epoch).await {
            Err(RemoteError::NoAccess | RemoteError::Store(_))
                if is_behind == Some(false) && !is_recreated =>
            {
                Ok(())
            }
            Ok(()) if is_recreated => {
                let partition = self.partition.clone();
                let confirm = move |log: &mut Log| {
                    partition.update_record(log, |record| record.start = StartOrigin::Shared)
                };
                self.change_log(move |log| confirm(log).map(|()| None)).await
            }
            compared => compared,
        }
    }

    /// The only replica does not count, because it is elected uncleanly after every crash.
    fn is_unclean(&self) -> Result<bool, RemoteError> {
        Ok(self.partition_state()?.recovery_state == RecoveryState::Recovering
            && !self.partition.is_sole_replica())
    }

    /// Returns whether the metadata topic lists later records than the log has, unless it is unavailable.
    async fn is_behind_metadata(&self) -> Option<bool> {
        let local = self.remote.lineage(&self.partition, self.known_segments().await?);
        Some(local.catalog.finished_from(Offset(0)).any(|segment| local.is_behind(segment)))
    }

    /// Returns the partition's segments according to the metadata topic, unless that is unavailable.
    async fn known_segments(&self) -> Option<Arc<PartitionCatalog>> {
        if self.remote.sources().is_empty() {
            return Some(PartitionCatalog::empty(self.id.clone()));
        }
        tokio::select! { biased;
            catalog = self.remote.recent_catalog(&self.id, 0) => catalog.ok(),
            () = self.remote.sleep(METADATA_WAIT_MS) => None,
        }
    }

    async fn compare_with_store(
        &self,
        writer: Writer<'_>,
        leader_epoch: &mut LeaderEpoch,
    ) -> Result<(), RemoteError> {
        let storage = &self.remote.storage;
        let known = self.known_segments().await;
        let _permit = storage.surveys.acquire().await;
        if !matches!(storage.status.access(), Access::Owner(_) | Access::ReadOnly) {
            return Err(RemoteError::NoAccess);
        }

        let catalog = known.clone().unwrap_or_else(|| PartitionCatalog::empty(self.id.clone()));
        let mut survey = match writer {
            Writer::Topic(source) => {
                storage.archive.survey(&source.partition(self.id.index), BTreeSet::new(), true).await?
            }
            _ => storage.archive.survey(&self.id, catalog.inherited(), writer == Writer::AnotherCopy).await?,
        };
        let tip = survey.tip().await?;
        let archived_epoch =
            tip.as_ref().map_or(0, |tip| tip.segment.last_epoch().0).max(survey.note.leader_epoch);
        let local = self.remote.lineage(&self.partition, catalog);
        let truncation = match tip {
            Some(tip) if local.is_behind(&tip.segment) => {
                self.plan_restart(writer, &local, &mut survey, tip, known.is_some()).await?
            }
            _ => plan_start(writer, &local, &survey),
        };
        self.report_damage(&survey);

        let is_alone = self.partition.is_sole_replica()
            || self.partition_state()?.recovery_state == RecoveryState::Recovering;
        let may_restart = is_alone && leader_epoch.0 > archived_epoch;
        let may_be_copy = writer != Writer::ThisCluster
            || !storage.status.is_owner()
            || self.partition.tiered.doubt() == Some(Doubt::StoreTakenOver);
        if may_be_copy || truncation.is_some() && !may_restart {
            let skipped = self.skip_epochs(leader_epoch, archived_epoch, truncation.is_some()).await;
            if truncation.is_none() || may_restart {
                skipped.or_else(ignore_old_controller)?
            } else {
                skipped?
            }
        }

        let Some(truncation) = truncation else { return Ok(()) };
        let broker = &self.remote.broker;
        if !broker.dirs.truncate_held(&broker.host, &self.partition, *leader_epoch, truncation).await? {
            return Err(RemoteError::Changed);
        }
        let limits = self.partition.view.limits();
        tracing::warn!(topic = %self.id.topic, partition = %self.id.index, start = %limits.log_start, end = %limits.end.offset, "the log has taken its offsets from remote storage");
        Ok(())
    }

    fn report_damage(&self, survey: &Survey) {
        let is_new = |subject: &str| self.remote.storage.record_error(subject, self.remote.now());
        for problem in survey.damaged.values().filter(|problem| is_new(problem)) {
            tracing::error!("the remote object {problem}; run `klamm remote check`");
        }
        // This can also be a segment whose deletion has not finished.
        for (stem, reason) in survey.unusable.iter().filter(|(stem, _)| is_new(stem)) {
            tracing::warn!("recovery leaves out the remote segment {stem}: {reason}");
        }
    }

    /// Publishes the segments up to `tip`, and returns how the log continues after them.
    async fn plan_restart(
        &self,
        writer: Writer<'_>,
        local: &Lineage,
        survey: &mut Survey,
        tip: Tip,
        has_metadata: bool,
    ) -> Result<Option<Truncation>, RemoteError> {
        let history = survey.history(&tip, &local.catalog).await?;
        let extents = Vec::from_iter(history.extents(history.log_start..history.log_end));
        let Some(first_end) = extents.first().map(|first| first.offsets.end) else { return Ok(None) };
        if writer != Writer::ThisCluster && !self.is_replaced_by(local, &history).await? {
            tracing::warn!(
                topic = %self.id.topic, partition = %self.id.index,
                "the store has later records, but this log has some that the store lacks, so it stays as it is; \
                 `klamm remote restore --as` can read the later ones into another topic"
            );
            return Ok(None);
        }

        // After an unclean election, the metadata topic may have too few replicas. What it lacks is then added later.
        if writer != Writer::ThisCluster || has_metadata {
            let published = self.remote.publish_found(&local.catalog, extents).await;
            published
                .map(drop)
                .or_else(|error| if writer == Writer::ThisCluster { Ok(()) } else { Err(error) })?;
        }

        // An earlier release has not noted a deletion within a segment.
        let log_start = if local.log_start < first_end {
            history.log_start.max(local.log_start)
        } else {
            history.log_start
        };
        let is_foreign =
            history.catalog.segments().any(|segment| segment.id == tip.segment.id && segment.is_foreign());
        let state = if is_foreign { tip.state.without_producers() } else { tip.state };
        Ok(Some(Truncation::RestartAfter { log_start, state }))
    }

    /// Returns whether `history` has every local record that retention would keep.
    async fn is_replaced_by(&self, local: &Lineage, history: &Lineage) -> Result<bool, RemoteError> {
        if local.local_start == local.log_end {
            return Ok(history.log_end >= local.log_end);
        }

        let mut limits = retention_limits(&*self.config()?);
        // The original's active segment has counted towards the limit too.
        let later_bytes =
            history.extents(local.log_end..history.log_end).map(|extent| extent.size_bytes()).sum::<u64>()
                + 2 * u64::from(self.config()?.segment_bytes.unsigned_abs());
        limits.bytes_max = limits.bytes_max.map(|max| max.saturating_sub(later_bytes));
        let kept_start = self
            .decide(PartitionView::decide_retention, limits)
            .await?
            .log_start
            .max(local.local_start)
            .min(local.log_end);
        if !history.holes(kept_start..local.log_end).is_empty()
            || kept_start < history.log_start.min(local.log_end)
        {
            return Ok(false);
        }

        // Two copies of a cluster can have written different records in the same epoch.
        let last = local.log_end.plus(-1);
        let Some(extent) = history.extent_at(last).filter(|_| last >= history.log_start) else {
            return Ok(true);
        };
        let objects = SegmentObjects::new(&self.remote, &self.id, extent.segment);
        let mut batches = Batches::seek(&objects, last).await?;
        let Some(batch) = batches.peek() else { return Ok(false) };
        let archived = batches.take(batch).await?;
        let view = self.partition.view.clone();
        let read = move || view.read(last, view.limits().end, 0, true).ok()??.read().ok();
        Ok(self.remote.broker.host.offload(Pool::ColdRead, read).await.is_some_and(|own| own == archived))
    }

    /// A segment is copied only after its transactions have ended. If one of them is open, its marker was lost, and no coordinator will
    /// write it again.
    async fn abort_archived_transactions(&self) -> Result<(), RemoteError> {
        let Self { partition, remote, .. } = self;
        let host = &remote.broker.host;
        let archived_end =
            self.lineage().map_or(partition.view.local_start(), |lineage| lineage.copied_end());
        if partition.view.limits().log_start >= archived_end {
            return Ok(());
        }

        let now = host.wall();
        let build_markers = move |log: &mut Log| {
            // The rewind of a mirror restores the markers itself.
            let open = log.producers().iter().filter(|(_, entry)| {
                !log.config().is_read_only()
                    && entry.current_txn_first_offset.is_some_and(|first| first < archived_end)
            });
            Vec::from_iter(open.map(|(id, entry)| {
                BatchBuilder::end_transaction_marker(
                    false,
                    entry.coordinator_epoch.max(0),
                    id,
                    entry.producer_epoch,
                    now.0,
                )
                .build()
            }))
        };
        let markers = partition.with_log(host, build_markers).await.ok_or(RemoteError::Changed)?;

        let count = markers.len();
        for marker in markers {
            let batch = trusted_batch(marker).expect("a newly built batch is valid");
            let origin = AppendOrigin::Marker { transaction_version: 1 };
            partition
                .append_one(host, batch, origin, false, Ticket::NO_DEADLINE)
                .await
                .map_err(|_| RemoteError::Changed)?;
        }

        if count > 0 {
            partition.commit_soon(host);
            tracing::warn!(topic = %self.id.topic, partition = %self.id.index, count, "aborted transactions whose markers were lost; they may be committed in other partitions");
        }
        Ok(())
    }
}

/// Lets a log continue after the deleted records if the store has none left.
fn plan_start(writer: Writer<'_>, local: &Lineage, survey: &Survey) -> Option<Truncation> {
    let noted_start = Offset(survey.note.start);
    let last_epoch = local.epoch_at(local.log_end.plus(-1)).filter(|_| local.local_start < local.log_end);
    let was_deleted =
        last_epoch.is_none_or(|epoch| writer == Writer::ThisCluster && epoch.0 <= survey.note.leader_epoch);
    (noted_start > local.log_end && was_deleted).then_some(Truncation::Reset(noted_start))
}
