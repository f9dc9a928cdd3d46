//! Deletes the remote segments of topics that were deleted or are no longer tiered, and the metadata that no segment needs.
//!
//! The leader of each metadata partition does this. Unlike the deleted topic's leader, it still exists after a crash.
//!
//! **Invariant:** a topic counts as deleted only according to cluster metadata that is newer than the records about its
//! segments. Otherwise a broker that lags would take a new topic for a deleted one.

use std::collections::BTreeMap;
use std::sync::Arc;

use klamm_host::Pool;
use klamm_log::{Log, LogLimits, RetentionLimits};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{Offset, TopicId};
use klamm_protocol::messages::describe_quorum::{
    DescribeQuorumRequest, RequestPartitionData, RequestTopicData,
};
use klamm_protocol::time::MonoMs;
use klamm_protocol::topics::METADATA_TOPIC;
use klamm_storage::partition::Partition;
use klamm_tiering::documents::{Handover, TopicNote};
use klamm_tiering::{PartitionCatalog, PartitionId};
use klamm_util::ordered::CollectOrdered;

use super::context::Remote;
use super::error::RemoteError;

/// A controller that has been replaced notices that within seconds. Until then, it reports an old committed offset.
const CONTROLLER_CHANGE_MS: u64 = 10_000;

/// How long the records about deleted segments stay in the metadata topic. Kafka's brokers must not miss any of them.
const METADATA_RETENTION_MS: i64 = 7 * 24 * 3_600_000;

/// Runs until the future is dropped.
pub(super) async fn run(remote: Remote) {
    let mut deleted_since: BTreeMap<TopicId, MonoMs> = BTreeMap::new();
    loop {
        remote.sleep(remote.interval_ms()).await;
        for source in remote.sources() {
            if let Ok(Some(partition)) = remote.local(source) {
                Box::pin(trim_metadata(&remote, partition)).await;
            }
        }

        Box::pin(forget_deleted_partitions(&remote)).await;

        // A topic that was deleted by mistake can be restored for a while.
        let mut partitions = candidates(&remote).await;
        let now = remote.now();
        let topics = partitions.iter().map(|catalog| catalog.id().topic_id);
        let deleted = topics.filter(|id| remote.broker.topics.load().by_id(*id).is_none());
        deleted_since =
            deleted.map(|id| (id, deleted_since.get(&id).copied().unwrap_or(now))).collect_ordered();
        partitions.retain(|catalog| {
            deleted_since
                .get(&catalog.id().topic_id)
                .is_none_or(|since| now.since_ms(*since) >= remote.deletion_delay_ms())
        });
        if partitions.is_empty() || !await_current_metadata(&remote).await {
            continue;
        }

        for catalog in partitions.iter().filter(|catalog| is_unwanted(&remote, catalog.id())) {
            if let Err(error) = Box::pin(sweep(&remote, catalog)).await {
                remote.report(catalog.id(), "delete a remote segment", &error);
            }
        }
    }
}

/// Every broker drops the entries of deleted topics from its catalogs, once their segments are gone.
async fn forget_deleted_partitions(remote: &Remote) {
    let is_deleted = |id: &PartitionId| remote.broker.topics.load().by_id(id.topic_id).is_none();

    let mut emptied = Vec::new();
    for source in remote.sources() {
        // Without a replica that needs this source, nothing else would read of the deletions.
        if remote.has_entry(source, &is_deleted)
            && let Ok(catalog) = remote.whole_catalog(source).await
        {
            let empty = catalog.partitions().filter(|partition| partition.segments().next().is_none());
            let ids = empty.map(|partition| partition.id()).filter(|id| is_deleted(id));
            emptied.extend(ids.map(|id| (source, id.clone())));
        }
    }

    if !emptied.is_empty() && await_current_metadata(remote).await {
        for (source, id) in &emptied {
            if is_deleted(id) {
                remote.forget(*source, id).await;
            }
        }
    }
}

async fn sweep(remote: &Remote, catalog: &PartitionCatalog) -> Result<(), RemoteError> {
    pass_on_to_readers(remote, catalog).await?;
    let now = remote.broker.host.wall();
    let segments = Vec::from_iter(catalog.segments().filter(|segment| !segment.may_be_copying(now)).cloned());
    remote.delete_segments(catalog.id(), &segments, &|| is_unwanted(remote, catalog.id())).await?;

    // The broker that keeps the notes may have been down when the topic was deleted.
    let key = TopicNote::key(catalog.id().topic_id);
    remote.check_ownership().await?;
    if let Some(note @ TopicNote { is_deleted: false, .. }) = remote.storage.archive.read(&key).await?
        && is_unwanted(remote, catalog.id())
    {
        remote.storage.archive.write(&key, &TopicNote { is_deleted: true, ..note }).await?;
    }
    Ok(())
}

/// Keeps the objects that a topic which was restored from this one still reads.
async fn pass_on_to_readers(remote: &Remote, catalog: &PartitionCatalog) -> Result<(), RemoteError> {
    let archive = &remote.storage.archive;
    let own = catalog.id().folder();
    remote.check_ownership().await?;
    for folder in catalog.inherited().iter().chain([&own]) {
        let mut handover = archive.handover_of(folder).await?;
        handover.readers.retain(|reader| !is_unwanted(remote, &reader.partition(catalog.id().index)));
        if handover.heir.as_ref() == Some(&own)
            && let Some(reader) = handover.readers.pop_first()
        {
            archive.hand_over(&Handover { heir: Some(reader), ..handover }).await?;
        }
    }
    Ok(())
}

/// Deletes the old records before the first one that a segment needs. A failure leaves them to the next round.
async fn trim_metadata(remote: &Remote, partition: Arc<Partition>) -> Option<()> {
    let host = &remote.broker.host;
    let view = partition.view.clone();
    let LogLimits { log_start, generation, .. } = view.limits();
    let now = host.clocks().earlier();
    let limits = RetentionLimits { bytes_max: None, age_ms_max: Some(METADATA_RETENTION_MS) };
    let expired = host.offload(Pool::ColdRead, move || view.decide_retention(&limits, now)).await.ok()?;
    let limit = Some(expired.log_start).filter(|limit| *limit > log_start)?;
    let start = remote.first_needed_record(&partition, limit).await.ok()?;

    let removals = remote.broker.removals.clone();
    let delay_ms = remote.deletion_delay_ms();
    let trimmed = partition.clone();
    let trim = move |log: &mut Log| {
        if log.view().generation() == generation
            && let Ok(removal) = log.advance_log_start(start)
        {
            removals.push(trimmed, removal, delay_ms);
        }
    };
    partition.with_log_offloaded(host, trim).await
}

async fn candidates(remote: &Remote) -> Vec<Arc<PartitionCatalog>> {
    let mut candidates = Vec::new();
    for source in remote.sources() {
        if source.leader == remote.broker.config.node_id
            && let Ok(catalog) = remote.whole_catalog(source).await
        {
            let with_segments =
                catalog.partitions().filter(|partition| partition.segments().next().is_some());
            candidates.extend(with_segments.filter(|partition| is_unwanted(remote, partition.id())).cloned());
        }
    }
    candidates
}

fn is_unwanted(remote: &Remote, partition: &PartitionId) -> bool {
    remote.broker.topics.load().by_id(partition.topic_id).is_none_or(|topic| {
        let config = topic.config.load();
        !config.remote_storage_enable && config.remote_log_delete_on_disable
    })
}

/// Waits until this broker has applied all metadata that was committed before the call. Returns false if it cannot tell.
async fn await_current_metadata(remote: &Remote) -> bool {
    let broker = &remote.broker;
    // A single node has applied a topic's creation before it has copied any segment.
    let Some(controller) = broker.controller.remote() else { return true };
    remote.sleep(CONTROLLER_CHANGE_MS).await;

    let topic = RequestTopicData {
        topic_name: METADATA_TOPIC.into(),
        partitions: vec![RequestPartitionData::default()],
    };
    let Ok(response) =
        controller.send(controller.deadline(), &DescribeQuorumRequest { topics: vec![topic] }).await
    else {
        return false;
    };
    if let Err(error) = ErrorCode::check(response.error_code)
        && remote.storage.record_error("quorum", remote.now())
    {
        tracing::warn!(%error, "cannot describe the quorum, so the remote segments of deleted topics are kept");
    }

    let quorum = response.topics.first().and_then(|topic| topic.partitions.first());
    let Some(quorum) = quorum.filter(|quorum| quorum.error_code == 0 && quorum.high_watermark > 0) else {
        return false;
    };
    broker.follower.wait_for(|| broker.image.load().next_offset() >= Offset(quorum.high_watermark)).await;
    true
}
