//! Deletes the remote segments of topics that were deleted or are no longer tiered.
//!
//! The leader of each metadata partition does this. Unlike the deleted topic's leader, it still exists after a crash.
//!
//! **Invariant:** a topic counts as deleted only according to cluster metadata that is newer than the records about its
//! segments. Otherwise a broker that lags would take a new topic for a deleted one.

use std::sync::Arc;

use klamm_host::Host;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::Offset;
use klamm_protocol::messages::describe_quorum::{
    DescribeQuorumRequest, RequestPartitionData, RequestTopicData,
};
use klamm_protocol::topics::METADATA_TOPIC;
use klamm_tiering::{PartitionCatalog, PartitionId};

use super::context::Remote;

/// A controller that has been replaced notices that within seconds. Until then, it reports an old committed offset.
const CONTROLLER_CHANGE_MS: u64 = 10_000;

/// Runs until the future is dropped.
pub(super) async fn run<H: Host>(remote: Remote<H>) {
    loop {
        remote.sleep(remote.interval_ms()).await;
        let partitions = candidates(&remote).await;
        if partitions.is_empty() || !await_current_metadata(&remote).await {
            continue;
        }
        for catalog in partitions {
            let now = remote.broker.host.wall();
            let segments = Vec::from_iter(catalog.segments().filter(|it| !it.may_be_copying(now)).cloned());
            if let Err(error) =
                remote.delete_segments(catalog.id(), &segments, &|| is_unwanted(&remote, catalog.id())).await
            {
                remote.report(catalog.id(), "delete a remote segment", &error);
            }
        }
    }
}

async fn candidates<H: Host>(remote: &Remote<H>) -> Vec<Arc<PartitionCatalog>> {
    let mut candidates = Vec::new();
    for source in remote.sources() {
        if source.leader == remote.broker.config.node_id
            && let Ok(catalog) = remote.whole_catalog(source).await
        {
            let with_segments = catalog.partitions().filter(|it| it.segments().next().is_some());
            candidates.extend(with_segments.filter(|it| is_unwanted(remote, it.id())).cloned());
        }
    }
    candidates
}

fn is_unwanted<H: Host>(remote: &Remote<H>, partition: &PartitionId) -> bool {
    remote.broker.topics.load().by_id(partition.topic_id).is_none_or(|topic| {
        let config = topic.config.load();
        !config.remote_storage_enable && config.remote_log_delete_on_disable
    })
}

/// Waits until this broker has applied all metadata that was committed before the call. Returns false if it cannot tell.
async fn await_current_metadata<H: Host>(remote: &Remote<H>) -> bool {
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
    let Some(quorum) = quorum.filter(|it| it.error_code == 0 && it.high_watermark > 0) else { return false };
    broker.follower.wait_for(|| broker.image.load().next_offset() >= Offset(quorum.high_watermark)).await;
    true
}
