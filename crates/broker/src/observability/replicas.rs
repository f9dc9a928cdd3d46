//! The metrics of the partitions that this broker leads.
//!
//! As in Kafka, a replica that a reassignment is adding does not make its partition under-replicated. It does not
//! count as a lagging follower either, so a planned move raises no alert.

use std::collections::BTreeMap;

use klamm_cluster::image::MetadataImage;
use klamm_protocol::ids::NodeId;
use klamm_storage::partition::registry::TopicIndex;

use super::exposition::Exposition;

pub(crate) fn render(out: &mut Exposition, image: &MetadataImage, topics: &TopicIndex) {
    let mut leader_count = 0;
    let mut under_replicated_count = 0;
    let mut under_min_isr_count = 0;
    let mut lags: BTreeMap<NodeId, u64> = BTreeMap::new();
    for topic in topics.topics() {
        for partition in topic.partitions.load().iter().flatten().filter(|partition| partition.is_leader()) {
            leader_count += 1;
            under_min_isr_count += u64::from(!partition.has_enough_in_sync());
            let Some(state) = image.partition(topic.id, partition.index) else { continue };
            let is_expected = |node: &NodeId| !state.adding_replicas.contains(node);
            let is_missing = |node: &NodeId| is_expected(node) && !state.isr.contains(node);
            under_replicated_count += u64::from(state.replicas.iter().any(is_missing));
            for (node, lag) in partition.follower_lags().into_iter().filter(|(node, _)| is_expected(node)) {
                let highest = lags.entry(node).or_default();
                *highest = lag.max(*highest);
            }
        }
    }
    out.family("partitions", "gauge", "Partitions led by this broker");
    out.sample("", &[], leader_count);
    let help = "Partitions led by this broker that have an out-of-sync replica";
    out.family("under_replicated_partitions", "gauge", help);
    out.sample("", &[], under_replicated_count);
    let help =
        "Partitions led by this broker that reject acks=all because the ISR is below min.insync.replicas";
    out.family("under_min_isr_partitions", "gauge", help);
    out.sample("", &[], under_min_isr_count);
    let help = "Most records that a follower is behind in any partition led by this broker";
    out.family("follower_lag_records", "gauge", help);
    for (node, lag) in lags {
        out.sample("", &[("follower", &node.to_string())], lag);
    }
}
