//! Handles a node that has metadata which the quorum has forgotten.
//!
//! That can happen only where the quorum has [skipped epochs](klamm_cluster::epoch_skips). A leader lists its skips in every
//! response that would make a node drop records. If the node has committed those records, or if they may be an operator's changes,
//! it sets its log aside and copies the leader's. Otherwise it truncates as usual.
//!
//! **Invariant:** a broker never applies an image that lacks committed records of an earlier one, because it would delete the
//! forgotten topics. A running node exits instead.

use klamm_cluster::epoch_skips::EpochSkip;
use klamm_log::directory::{DirectoryKind, PartitionDirectory};
use klamm_protocol::ids::{LeaderEpoch, Offset, PartitionIndex, Uuid};
use klamm_protocol::messages::fetch::AbortedTransaction;
use klamm_protocol::topics::METADATA_TOPIC;
use klamm_quorum::member::Response;
use klamm_quorum::observer::FollowerResponse;
use klamm_storage::log_dirs::mark_as_lost;

use super::super::error::{MetadataError, io_error};
use super::MemberTask;
use klamm_host::Pool;

impl MemberTask {
    /// Returns the skips of this node's log.
    pub(super) fn skips(&self) -> Vec<EpochSkip> {
        let summary = self.replica.summary();
        let start = summary.start.map(|start| (start.epoch, start.end_offset));
        EpochSkip::all(self.replay.image(), &Vec::from_iter(start.into_iter().chain(summary.epochs)))
    }

    /// Adds the skips to a response that truncates or replaces a log. KRaft has no use for the list of aborted transactions, and
    /// a negative producer ID tells a skip from an ancestor.
    pub(super) fn add_skips(&self, response: &mut Response) {
        let Response::Follow(FollowerResponse::Fetch(response)) = response else { return };
        for partition in response.responses.iter_mut().flat_map(|topic| &mut topic.partitions) {
            if partition.diverging_epoch.epoch < 0 && partition.snapshot_id.epoch < 0 {
                continue;
            }
            for skip in self.skips() {
                let epochs = i64::from(skip.epoch.0) << 32 | i64::from(skip.previous_epoch.0);
                let entry = AbortedTransaction { producer_id: -epochs, first_offset: skip.offset.0 };
                partition.aborted_transactions.get_or_insert_default().push(entry);
            }
        }
    }

    /// Returns the skip in a leader's response that this node's log cannot be truncated for.
    pub(super) fn find_forgotten(&self, response: &Response) -> Option<EpochSkip> {
        let Response::Follow(FollowerResponse::Fetch(response)) = response else { return None };
        let partitions = response.responses.iter().flat_map(|topic| &topic.partitions);
        let entries = partitions.flat_map(|partition| partition.aborted_transactions.iter().flatten());
        let mut skips = entries.filter(|entry| entry.producer_id < 0).map(|entry| {
            let epochs = entry.producer_id.unsigned_abs();
            let epoch = |bits: u64| LeaderEpoch(bits as i32);
            EpochSkip {
                epoch: epoch(epochs >> 32),
                previous_epoch: epoch(epochs),
                offset: Offset(entry.first_offset),
            }
        });

        let summary = self.replica.summary();
        let skip = skips.find(|skip| skip.lacks(summary.last_epoch(), summary.end))?;
        self.published.send_modify(|observed| observed.was_ahead = true);

        let committed = self.member.committed();
        let epoch = summary.epochs.iter().rfind(|(_, start)| *start < committed).map(|(epoch, _)| *epoch);
        let epoch = epoch.or(summary.snapshot.map(|snapshot| snapshot.epoch));
        (epoch.is_some_and(|epoch| skip.lacks(epoch, committed)) || self.replica.has_changes_beyond(skip))
            .then_some(skip)
    }

    /// Sets the log aside, where it is reported as lost, and continues with an empty one.
    pub(super) async fn start_over(self, skip: EpochSkip) -> Result<Self, MetadataError> {
        let path = self.log.dir.clone();
        if self.published.borrow().has_caught_up {
            self.published.send_modify(|observed| observed.must_restart = true);
            return Err(MetadataError::Forgotten { path, offset: skip.offset });
        }

        let Self { host, settings, log, controller, replica, active, published, metrics, .. } = self;
        let id = Uuid(host.random());
        let kept = path.with_file_name(PartitionDirectory::marked_name(
            METADATA_TOPIC,
            PartitionIndex(0),
            DirectoryKind::Stray,
            id,
        ));
        tracing::error!(
            offset = %skip.offset, kept = %kept.display(),
            "the controllers have continued without metadata that this node has; keeping its copy in another directory"
        );

        let disk = host.disk();
        let set_aside = move || {
            drop(replica);
            mark_as_lost(&*disk, &path)?;
            let renamed = disk.rename(&path, &kept).and_then(|()| disk.create_dir_all(&path));
            let synced = renamed.and_then(|()| path.parent().map_or(Ok(()), |parent| disk.sync_dir(parent)));
            Ok::<_, MetadataError>(synced.map_err(|source| io_error("rename", &path, source))?)
        };
        host.offload(Pool::Flush, set_aside).await?;

        let (task, _) = Box::pin(Self::open(&host, settings, log, controller)).await?;
        Ok(Self { active, published, metrics, ..task })
    }
}
