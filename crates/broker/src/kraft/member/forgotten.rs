//! Handles a node that has metadata which the quorum has forgotten.
//!
//! That can happen only where the quorum has [skipped epochs](klamm_cluster::epoch_skips). A leader lists its skips in every
//! response that would make a node drop records. What the node does depends on what it knows about those records:
//!
//! | The records | The node |
//! |---|---|
//! | It has never [seen them committed](super::committed_offset). | Truncates as usual. A controller that outlives its peers always has such records. |
//! | They were committed, and are the controller's bookkeeping. | Truncates, and doubts the last records of the partitions that they have changed. |
//! | They were committed, and have been applied or include an operator's changes. | Sets its log aside, copies the leader's, and doubts every partition. |
//!
//! **Invariant:** a broker never applies an image that lacks committed records of an earlier one, because it would delete the
//! forgotten topics. A running node exits instead.

use std::sync::Arc;

use klamm_cluster::epoch_skips::{EpochSkip, is_skip_record};
use klamm_cluster::metadata_log::batches::DecodedBatch;
use klamm_cluster::record::MetadataRecord;
use klamm_log::directory::{DirectoryKind, PartitionDirectory};
use klamm_protocol::ids::{LeaderEpoch, Offset, PartitionIndex, TopicId, Uuid};
use klamm_protocol::messages::fetch::AbortedTransaction;
use klamm_protocol::topics::METADATA_TOPIC;
use klamm_quorum::member::Response;
use klamm_quorum::observer::FollowerResponse;
use klamm_storage::log_dirs::mark_as_lost;

use super::super::error::{MetadataError, io_error};
use super::{MemberTask, batch_records};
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

        let committed = self.member.committed();
        let epoch = summary.epochs.iter().rfind(|(_, start)| *start < committed).map(|(epoch, _)| *epoch);
        let epoch = epoch.or(summary.snapshot.map(|snapshot| snapshot.epoch));
        let is_applied = epoch.is_some_and(|epoch| skip.lacks(epoch, committed));

        let lacked = self.replica.uncommitted().filter(|batch| skip.lacks(batch.epoch, batch.end_offset));
        let (forgotten, unconfirmed): (Vec<_>, Vec<_>) =
            lacked.partition(|batch| batch.end_offset <= self.committed_before_start);
        if is_applied || has_operator_change(&forgotten) {
            self.published.send_modify(|observed| Arc::make_mut(&mut observed.forgotten).are_unknown = true);
            return Some(skip);
        }

        if has_operator_change(&unconfirmed) {
            tracing::warn!(offset = %skip.offset, "dropping changes to the metadata that were not committed before a crash");
        }
        if !forgotten.is_empty() {
            tracing::warn!(
                offset = %skip.offset,
                "the controllers have continued without committed metadata, which has no change by an operator; check their disks"
            );
            let changed = forgotten.into_iter().flat_map(batch_records).filter_map(changed_partition);
            self.published
                .send_modify(|observed| Arc::make_mut(&mut observed.forgotten).partitions.extend(changed));
        }
        None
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

/// Returns whether any record is more than the controller's own bookkeeping.
fn has_operator_change(batches: &[&DecodedBatch]) -> bool {
    use MetadataRecord::*;
    let is_bookkeeping = |record: &MetadataRecord| {
        matches!(
            record,
            NoOp(_)
                | PartitionChange(_)
                | RegisterBroker(_)
                | RegisterController(_)
                | BrokerRegistrationChange(_)
                | FenceBroker(_)
                | UnfenceBroker(_)
                | ProducerIds(_)
                | BeginTransaction(_)
                | EndTransaction(_)
                | AbortTransaction(_)
        ) || is_skip_record(record)
    };
    !batches.iter().copied().flat_map(batch_records).all(is_bookkeeping)
}

fn changed_partition(record: &MetadataRecord) -> Option<(TopicId, PartitionIndex)> {
    let MetadataRecord::PartitionChange(change) = record else { return None };
    Some((TopicId(change.topic_id), PartitionIndex(change.partition_id)))
}
