//! Repairs a *hole*: offsets whose files a replica has lost, or that only its leader has kept when tiering ended.
//!
//! [`klamm_replication::holes`] decides from the other replicas' reports, and [`Refill`] writes the segments. The replica keeps
//! its role, its place in the ISR and all its other records meanwhile.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use klamm_cluster::controller::WithdrawalCause;
use klamm_cluster::image::PartitionImage;
use klamm_host::Pool;
use klamm_log::{Log, LogError, Refill};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{LeaderEpoch, NodeId, Offset};
use klamm_protocol::offset_times::EARLIEST_LOCAL;
use klamm_replication::copying::complete_batches;
use klamm_replication::holes::{self, Archive, PeerLog, Replica, Report, Verdict};
use klamm_storage::partition::Partition;
use klamm_storage::read::plan::Isolation;

use super::{Outcome, POLL_MS, READ_ATTEMPTS_MAX, Repair, RepairError, withdraw};
use crate::remote::{ReadOptions, Remote};
use crate::replication::replica_reads;

/// How long one request to remote storage or for its metadata may take.
const ARCHIVE_WAIT_MS: u64 = 30_000;
/// Copying this much costs several times as much as one segment adds to the installation of a piece.
const PIECE_BYTES_PER_SEGMENT: u64 = 64 << 10;

/// Where the new segments get their batches from.
enum Source<'a> {
    /// The hole is copied from another replica, a piece at a time.
    Piece(NodeId, &'a PeerLog),
    /// All closed segments are copied.
    Whole(NodeId, &'a PeerLog),
    /// The hole is copied from remote storage.
    Archive,
    /// No replica has the records.
    Lost,
}

impl Repair {
    pub(super) async fn examine_hole(&self, partition: &Arc<Partition>) -> Result<Outcome, RepairError> {
        let state = self.state().ok_or(RepairError::Changed)?;
        let is_active = self.broker.image.load().is_active(self.identity.node);
        let Some(hole) = partition.view.holes().into_iter().next().filter(|_| is_active) else {
            return self.look_again_later().await;
        };

        // Other damage need not wait for the hole.
        let _ = self.patch_all(partition).await;

        let _permit = self.permits.acquire().await;
        let reports = self.collect_reports(&state).await;
        let archive = Box::pin(self.search_archive(partition, hole.clone())).await;
        let is_leader = state.leader == self.identity.node && partition.is_leader();
        let replica = Replica {
            hole: hole.clone(),
            log_start: partition.view.limits().log_start,
            other_leader: (!is_leader).then_some(state.leader),
            is_compacted: self.is_compacted(),
            is_tiered: partition.view.is_tiered(),
            archive,
            is_head_expendable: self.lacks_only_remote_records(partition),
        };
        let log_of = |peer| {
            let log = reports.iter().find_map(|(node, report)| match report {
                Report::Log(log) if *node == peer => Some(log),
                _ => None,
            });
            log.expect("a verdict names a replica that has responded")
        };

        // A cap evicts a copied head again if it does not fit, and a leader's eviction applies to all replicas. The size of a hole
        // is unknown, so a capped leader hands over. It rejoins the ISR at once with its other records.
        let may_evict = hole.start == replica.log_start && partition.dir().cap.usage().is_some();
        let has_space = !may_evict || partition.has_spare_space();
        match holes::decide(&replica, &reports) {
            Verdict::Copy(peer, _) | Verdict::CopyAll(peer)
                if is_leader && may_evict && log_of(peer).is_in_sync =>
            {
                withdraw(&self.broker, self.identity, WithdrawalCause::Corrupt, vec![self.key]).await?;
                return self.look_again_later().await;
            }
            Verdict::Copy(peer, end) if has_space => {
                if replica.is_compacted
                    && log_of(peer).tombstone_end.max(partition.tombstone_end()) > hole.start
                {
                    self.report_loss(
                        partition,
                        "had a hole in every replica, so deleted keys may have come back",
                    )
                    .await?;
                }
                self.refill(partition, hole.start..end, Source::Piece(peer, log_of(peer))).await?;
            }
            Verdict::CopyAll(peer) if has_space => {
                let end = self.close_committed(partition).await?;
                self.refill(partition, replica.log_start..end, Source::Whole(peer, log_of(peer))).await?;
            }
            Verdict::Copy(..) | Verdict::CopyAll(_) if is_leader => return Err(RepairError::NoSpace),
            Verdict::Download(end) => self.refill(partition, hole.start..end, Source::Archive).await?,
            Verdict::Replace if !partition.is_in_isr() || self.can_spare_replica(partition, &state) => {
                return Ok(Outcome::NeedsReplacement);
            }
            Verdict::Expire(start) => {
                let end = start.min(partition.view.limits().high_watermark.offset);
                let removal = self.on_log(partition, move |log| log.advance_log_start(end)).await?;
                self.broker.removals.push(partition.clone(), removal, 0);
                partition.dir().has_watermark_moved.set();
                return self.look_again_later().await;
            }
            Verdict::GiveUp(end)
                if self.state().is_some_and(|now| now.leader_epoch == state.leader_epoch) =>
            {
                let replica = partition.clone();
                let now = self.broker.host.wall();
                let abort_cut = move |log: &mut Log| {
                    let is_cut = log.first_open_transaction().is_some_and(|first| first < end);
                    if is_cut { replica.abort_transactions_before(log, now) } else { Ok(()) }
                };
                self.on_log(partition, abort_cut).await?;
                self.refill(partition, hole.start..end, Source::Lost).await?;
                return Ok(Outcome::LookAgain);
            }
            Verdict::WaitForSilent(peer) => return Err(RepairError::Unasked(peer)),
            _ => {
                drop(_permit);
                return self.look_again_later().await;
            }
        }
        Ok(if partition.view.holes().is_empty() { Outcome::Repaired } else { Outcome::LookAgain })
    }

    /// Hands a tiered partition over if another replica still has an offset that neither this one nor remote storage has. The
    /// new leader copies it there.
    pub(super) async fn hand_over_unarchived(&self, partition: &Partition) {
        let Some(offset) = partition.take_unarchived().filter(|_| partition.is_leader()) else { return };
        for peer in self.in_sync_peers() {
            if replica_reads::offset(&self.broker, peer, self.key, EARLIEST_LOCAL)
                .await
                .is_ok_and(|start| start <= offset)
            {
                tracing::warn!(partition = self.name(), %offset, %peer, "only another replica has records that remote storage lacks; giving up leadership");
                // The next search of the store reports the offset again.
                let _ = withdraw(&self.broker, self.identity, WithdrawalCause::Corrupt, vec![self.key]).await;
                return;
            }
        }
    }

    async fn collect_reports(&self, state: &PartitionImage) -> Vec<(NodeId, Report)> {
        let mut reports = Vec::new();
        for peer in state.replicas.iter().copied().filter(|node| *node != self.identity.node) {
            let report = if self.is_live_peer(peer) {
                replica_reads::describe(&self.broker, peer, self.key)
                    .await
                    .map_or(Report::Silent, Report::Log)
            } else if state.removing_replicas.contains(&peer)
                || self.broker.image.load().broker(peer).is_none()
            {
                Report::Gone
            } else {
                Report::Silent
            };
            reports.push((peer, report));
        }
        reports
    }

    async fn search_archive(&self, partition: &Partition, hole: Range<Offset>) -> Archive {
        let Some(remote) = Remote::of(&self.broker).filter(|_| partition.view.is_tiered()) else {
            return Archive::Nothing;
        };
        tokio::select! { biased;
            found = remote.first_archived(partition, hole) => {
                found.map_or(Archive::Unknown, |run| run.map_or(Archive::Nothing, Archive::Has))
            }
            () = self.sleep(ARCHIVE_WAIT_MS) => Archive::Unknown,
        }
    }

    /// Closes the active segment, and returns its end once all of it is committed.
    async fn close_committed(&self, partition: &Arc<Partition>) -> Result<Offset, RepairError> {
        let now = self.broker.host.wall();
        let end = self
            .on_log(partition, move |log| log.roll_now(now).map(|()| log.view().limits().end.offset))
            .await?;
        for _ in 0..READ_ATTEMPTS_MAX {
            if partition.view.limits().high_watermark.offset >= end {
                return Ok(end);
            }
            self.sleep(POLL_MS).await;
        }
        Err(RepairError::Uncommitted)
    }

    /// Gives the log new segments for `offsets`, or for their first part.
    async fn refill(
        &self,
        partition: &Arc<Partition>,
        offsets: Range<Offset>,
        source: Source<'_>,
    ) -> Result<(), RepairError> {
        let host = &self.broker.host;
        let start = offsets.start;
        let now = host.wall();
        let mut slot = Some(self.on_log(partition, move |log| Ok(log.begin_refill(start, now))).await?);

        let result = async {
            let (end, tombstone_end) = match source {
                Source::Lost => {
                    self.on_refill(&mut slot, move |refill| refill.append_loss(offsets.end)).await?;
                    (offsets.end, Offset(0))
                }
                Source::Archive => (Box::pin(self.download(partition, &mut slot, offsets)).await?, Offset(0)),
                Source::Piece(peer, log) => {
                    let bytes_max = self.piece_bytes(partition);
                    (
                        self.copy(partition, &mut slot, (peer, log), offsets.end, bytes_max).await?,
                        log.tombstone_end,
                    )
                }
                Source::Whole(peer, log) => {
                    let started = host.mono();
                    let end = self.copy(partition, &mut slot, (peer, log), offsets.end, u64::MAX).await?;
                    let record_count = slot.as_ref().map_or(0, Refill::record_count);
                    self.check_tombstones(peer, offsets, record_count, host.mono().since_ms(started)).await?;
                    (end, log.tombstone_end)
                }
            };
            self.on_refill(&mut slot, Refill::flush).await?;

            // A follower reports it too, because the leader's report dies with its disk.
            if let Some(lost) = slot.as_ref().and_then(Refill::lost) {
                let what = format!(
                    "has lost offsets {} to {}, whose files no replica has",
                    lost.start,
                    lost.end.plus(-1)
                );
                self.report_loss(partition, &what).await?;
            }

            let dirs = self.broker.dirs.clone();
            let replica = partition.clone();
            let refill = slot.take().expect("the refill was put back");
            let finish = move |log: &mut Log| {
                let finished = dirs
                    .forget_cleaning(&replica)
                    .and_then(|()| replica.raise_tombstone_end(log, tombstone_end))
                    .and_then(|()| log.finish_refill(&refill, end));
                replica.dir().cap.record_written(refill.size_bytes());
                refill.discard().and(finished)
            };
            self.on_log(partition, finish).await?.then_some(()).ok_or(RepairError::Changed)
        };
        let result = result.await;

        if let Some(refill) = slot {
            let _ = host.offload(Pool::Flush, move || refill.discard()).await;
        }
        partition.waiters.changed();
        result
    }

    /// Appends a replica's batches below `end`. Returns the offset that they reach, which is lower for a full piece.
    async fn copy(
        &self,
        partition: &Partition,
        slot: &mut Option<Refill>,
        (peer, log): (NodeId, &PeerLog),
        end: Offset,
        bytes_max: u64,
    ) -> Result<Offset, RepairError> {
        let mut next = slot.as_ref().map_or(end, Refill::next_offset);
        let mut size_bytes = 0;
        while next < end && size_bytes < bytes_max {
            if partition.dir().is_full() {
                return Err(RepairError::NoSpace);
            }
            let read = replica_reads::read(&self.broker, peer, self.key, next)
                .await
                .map_err(RepairError::Unreadable)?;
            if read.next_offset <= next {
                // A gap cannot be told from a log that ends early.
                return Err(RepairError::Incomplete(next));
            }
            if !log.is_in_sync && !is_same_history(partition, &read.batches, end, read.high_watermark) {
                return Err(RepairError::Unreadable(ErrorCode::FencedLeaderEpoch));
            }

            size_bytes += read.batches.len() as u64;
            next = read.next_offset;
            self.on_refill(slot, move |refill| refill.append(&read.batches, end).map(drop)).await?;
        }
        Ok(next.min(end))
    }

    /// Returns the size at which a piece is installed. That touches every segment, so a longer log gets larger pieces.
    fn piece_bytes(&self, partition: &Partition) -> u64 {
        let segment_bytes = self.config().map_or(0, |config| config.segment_bytes.unsigned_abs());
        u64::from(segment_bytes).max(partition.view.load().1.len() as u64 * PIECE_BYTES_PER_SEGMENT)
    }

    /// Fails if a copy that took `duration_ms` may have a value whose tombstone the peer removed before the copy reached it. The
    /// peer has removed that value too, so it now has fewer records.
    async fn check_tombstones(
        &self,
        peer: NodeId,
        mut offsets: Range<Offset>,
        copied_count: u64,
        duration_ms: u64,
    ) -> Result<(), RepairError> {
        if self.config().is_some_and(|config| duration_ms < config.delete_retention_ms.unsigned_abs()) {
            return Ok(());
        }

        let mut record_count = 0;
        while !offsets.is_empty() {
            let read = replica_reads::read(&self.broker, peer, self.key, offsets.start)
                .await
                .map_err(RepairError::Unreadable)?;
            if read.next_offset <= offsets.start {
                return Err(RepairError::Incomplete(offsets.start));
            }
            let _ = complete_batches(&read.batches, LeaderEpoch(i32::MAX), |header| {
                if header.base_offset < offsets.end {
                    record_count += u64::from(header.record_count.unsigned_abs());
                }
                Ok(())
            });
            offsets.start = read.next_offset;
        }
        (record_count == copied_count).then_some(()).ok_or(RepairError::Compacted)
    }

    /// Appends the batches that remote storage has at `offsets`, and returns their end.
    async fn download(
        &self,
        partition: &Arc<Partition>,
        slot: &mut Option<Refill>,
        mut offsets: Range<Offset>,
    ) -> Result<Offset, RepairError> {
        let remote = Remote::of(&self.broker).ok_or(RepairError::Changed)?;
        let options = ReadOptions { bytes_max: 1 << 20, isolation: Isolation::LogEnd, reads_ahead: true };
        let end = offsets.end;
        while !offsets.is_empty() {
            if partition.dir().is_full() {
                return Err(RepairError::NoSpace);
            }
            let read = tokio::select! { biased;
                read = remote.read(partition, offsets.clone(), options) => read,
                () = self.sleep(ARCHIVE_WAIT_MS) => Err(ErrorCode::RequestTimedOut),
            };
            let read = read.map_err(RepairError::Archive)?;
            if read.offset_count == 0 {
                return Err(RepairError::Changed);
            }
            offsets.start = offsets.start.plus(read.offset_count as i64);
            self.on_refill(slot, move |refill| refill.append(&read.bytes, end).map(drop)).await?;
        }
        Ok(end)
    }

    async fn report_loss(&self, partition: &Arc<Partition>, what: &str) -> Result<(), RepairError> {
        let what = what.to_owned();
        let dirs = self.broker.dirs.clone();
        let partition = partition.clone();
        let key = self.key;
        Ok(self
            .broker
            .host
            .offload(Pool::Flush, move || dirs.report_loss(&partition.dir(), (&partition.topic, key), &what))
            .await?)
    }

    async fn on_log<T: Send + 'static>(
        &self,
        partition: &Arc<Partition>,
        job: impl FnOnce(&mut Log) -> Result<T, LogError> + Send + 'static,
    ) -> Result<T, RepairError> {
        let result = partition.with_log_blocking(&self.broker.host, job).await.ok_or(RepairError::Changed)?;
        Ok(result.inspect_err(|error| partition.report_error(error))?)
    }

    async fn on_refill(
        &self,
        slot: &mut Option<Refill>,
        job: impl FnOnce(&mut Refill) -> Result<(), LogError> + Send + 'static,
    ) -> Result<(), RepairError> {
        let mut refill = slot.take().expect("the refill was put back");
        let (result, refill) =
            self.broker.host.offload(Pool::Flush, move || (job(&mut refill), refill)).await;
        *slot = Some(refill);
        if let (Err(LogError::Corrupt { path, .. }), Some(partition)) = (&result, self.open()) {
            partition.suspect(path);
        }
        Ok(result?)
    }

    async fn look_again_later(&self) -> Result<Outcome, RepairError> {
        self.sleep(POLL_MS).await;
        Ok(Outcome::LookAgain)
    }

    fn can_spare_replica(&self, partition: &Partition, state: &PartitionImage) -> bool {
        let min_isr = self.broker.image.load().min_insync_replicas(&partition.topic);
        self.in_sync_peers().len() >= min_isr.min(state.replicas.len() - 1)
    }
}

/// Returns whether the `batches` below `end` belong to this log, although their replica is out of sync and may have diverged.
fn is_same_history(partition: &Partition, batches: &Bytes, end: Offset, high_watermark: Offset) -> bool {
    let mut is_same = true;
    let _ = complete_batches(batches, LeaderEpoch(i32::MAX), |header| {
        let own_epoch = partition.view.epoch_for_offset(header.last_offset());
        is_same &= header.base_offset >= end
            || own_epoch.map_or(header.next_offset() <= high_watermark, |epoch| epoch == header.leader_epoch);
        Ok(())
    });
    is_same
}
