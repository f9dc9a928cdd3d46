//! Decides whether a follower's truncation would drop committed records, which it must then keep elsewhere.

use klamm_cluster::epoch_skips::SkippedEpochs;
use klamm_host::Pool;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::Offset;
use klamm_storage::log_dirs::Truncation;
use klamm_storage::partition::Partition;

use crate::broker::Broker;
use crate::replication::replica_reads;

/// Returns how to truncate a log to `offset`. `leader_end` is where the leader's log, or its last common epoch, ends.
pub(super) async fn end_truncation(
    broker: &Broker,
    partition: &Partition,
    offset: Offset,
    leader_end: Offset,
) -> Result<Truncation, ErrorCode> {
    let Some(config) = broker.topics.load().by_id(partition.topic_id).map(|topic| topic.config.load_full())
    else {
        return Ok(Truncation::To(offset));
    };
    // A leader that has copied a compacted log may not know the epochs whose records were all superseded.
    let lacked_from = if config.cleanup_policy.compact { leader_end } else { offset };
    // A mirrored topic is rewound on request, and copies from its source again.
    if !may_have_committed_from(broker, partition, lacked_from)
        || config.mirror_link.is_some()
        || has_committed_from(partition, lacked_from) && leader_has_committed(broker, partition).await?
    {
        return Ok(Truncation::To(offset));
    }

    if config.unclean_leader_election_enable {
        tracing::warn!(
            topic = %partition.topic, partition = %partition.index, from = %lacked_from,
            "dropping committed records that the leader lacks, as unclean.leader.election.enable allows"
        );
        return Ok(Truncation::To(offset));
    }
    let has_evidence = has_committed_from(partition, lacked_from) || has_forgotten_change(broker, partition);
    Ok(if has_evidence { Truncation::Rescue(offset) } else { Truncation::KeepUnconfirmed(offset) })
}

/// A replica learns only later that a record is committed. Its last records therefore count too, if the leader may have forgotten
/// them: it was elected without a comparison, or by controllers that have forgotten a change to the partition.
pub(super) fn may_have_committed_from(broker: &Broker, partition: &Partition, offset: Offset) -> bool {
    let end = partition.view.limits().end.offset;
    let last_epoch = partition
        .view
        .epoch_for_offset(end.plus(-1))
        .filter(|_| offset.max(partition.view.local_start()) < end);
    let is_in_doubt = last_epoch.is_some_and(|last| {
        let skipped = SkippedEpochs::between(last, partition.leader_epoch());
        skipped.for_election || skipped.for_quorum && has_forgotten_change(broker, partition)
    });
    is_in_doubt || has_committed_from(partition, offset)
}

/// Returns whether a disk is known to have forgotten a change to this partition, and therefore probably its records too.
fn has_forgotten_change(broker: &Broker, partition: &Partition) -> bool {
    broker.controller.remote().is_some_and(|remote| {
        remote.observed().borrow().forgotten.may_affect(partition.topic_id, partition.index)
    })
}

fn has_committed_from(partition: &Partition, offset: Offset) -> bool {
    offset.max(partition.view.local_start()) < partition.view.limits().high_watermark.offset
}

/// Returns whether the leader has this replica's last committed batch after all. The logs then only seem to diverge, because one
/// of them has an outdated leader epoch checkpoint. Fails if the leader's batch awaits a repair.
async fn leader_has_committed(broker: &Broker, partition: &Partition) -> Result<bool, ErrorCode> {
    let Some(leader) =
        broker.image.load().partition(partition.topic_id, partition.index).map(|state| state.leader)
    else {
        return Ok(false);
    };
    let view = partition.view.clone();
    let committed = view.limits().high_watermark;
    let last = committed.offset.plus(-1);

    let own = broker
        .host
        .offload(Pool::ColdRead, move || view.read(last, committed, 0, true).ok()??.read().ok())
        .await;
    match replica_reads::read(broker, leader, (partition.topic_id, partition.index), last).await {
        Err(error @ ErrorCode::CorruptMessage) => Err(error),
        read => Ok(read.ok().zip(own).is_some_and(|(read, own)| read.batches.starts_with(&own))),
    }
}
