//! The metrics that describe the whole cluster. Brokers and dedicated controllers derive them from their copy of
//! the metadata, so every node reports the same values.

use std::collections::BTreeMap;

use klamm_cluster::image::MetadataImage;
use klamm_protocol::ids::NodeId;

use super::exposition::Exposition;

#[derive(Clone, Copy, Default)]
struct BrokerLoad {
    leaders: u64,
    replicas: u64,
}

pub(crate) fn render(out: &mut Exposition, image: &MetadataImage) {
    let mut loads: BTreeMap<NodeId, BrokerLoad> = BTreeMap::new();
    let mut offline_count = 0;
    let mut reassigning_count = 0;
    for partition in image.topics().values().flat_map(|topic| topic.partitions.values()) {
        for node in &partition.replicas {
            let load = loads.entry(*node).or_default();
            load.replicas += 1;
            load.leaders += u64::from(*node == partition.leader);
        }
        offline_count += u64::from(!partition.has_leader());
        reassigning_count +=
            u64::from(!partition.adding_replicas.is_empty() || !partition.removing_replicas.is_empty());
    }
    out.family("offline_partitions", "gauge", "Partitions in the cluster that have no leader");
    out.sample("", &[], offline_count);
    out.family("reassigning_partitions", "gauge", "Partitions in the cluster that are being reassigned");
    out.sample("", &[], reassigning_count);
    out.family("fenced_brokers", "gauge", "Registered brokers that are fenced");
    out.sample("", &[], image.brokers().values().filter(|broker| broker.is_fenced).count());

    let load = |node: NodeId| loads.get(&node).copied().unwrap_or_default();
    let mut by_broker = |name, help, value: &dyn Fn(NodeId) -> u64| {
        out.family(name, "gauge", help);
        for node in image.brokers().keys() {
            out.sample("", &[("broker", &node.to_string())], value(*node));
        }
    };
    by_broker("broker_leaders", "Partitions that a registered broker leads", &|node| load(node).leaders);
    by_broker("broker_replicas", "Replicas assigned to a registered broker", &|node| load(node).replicas);
    let is_fenced = |node| image.broker(node).is_some_and(|broker| broker.is_fenced).into();
    by_broker("broker_fenced", "1 while a registered broker is fenced", &is_fenced);
}
