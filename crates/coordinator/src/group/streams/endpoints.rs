//! The mapping from partitions to the member endpoints that serve interactive queries for them.
//!
//! Members only echo the epoch of this mapping. Here the epoch is a hash of the mapping rather than a
//! counter. A counter would restart after a load and could reach a member's old value again, which would
//! leave that member with stale endpoints.

use std::collections::{BTreeMap, BTreeSet};

use klamm_assignment::partitioning::sources;
use klamm_protocol::messages::streams_group_heartbeat::{
    EndpointToPartitions, ResponseEndpoint, TopicPartition,
};
use xxhash_rust::xxh3::Xxh3Default;

use super::super::record::wire;
use super::group::Member;
use super::layout::partition_count;
use super::target::AssignmentContext;
use super::tasks::Role;

impl AssignmentContext<'_, '_> {
    /// Returns one entry per endpoint, which covers all threads of an instance. Clients before KAFKA-20782
    /// only keep an endpoint's last entry.
    pub fn endpoints<'m>(&self, members: impl Iterator<Item = &'m Member>) -> Vec<EndpointToPartitions> {
        let mut by_endpoint = BTreeMap::<_, Vec<_>>::new();
        for (member, endpoint) in
            members.filter_map(|member| Some((member, member.profile.user_endpoint.as_ref()?)))
        {
            by_endpoint.entry((endpoint.host.clone(), endpoint.port)).or_default().push(member);
        }
        let entry = |((host, port), members): (_, Vec<_>)| EndpointToPartitions {
            user_endpoint: ResponseEndpoint { host, port },
            active_partitions: self.served_partitions(&members, true),
            standby_partitions: self.served_partitions(&members, false),
        };
        by_endpoint.into_iter().map(entry).collect()
    }

    fn served_partitions(&self, members: &[&Member], is_active: bool) -> Vec<TopicPartition> {
        let mut by_topic = BTreeMap::<&str, BTreeSet<i32>>::new();
        let tasks = members.iter().flat_map(|member| member.current.assigned.iter());
        for (task, _) in tasks.filter(|(_, role)| (*role == Role::Active) == is_active) {
            for topic in self.topology.subtopology(&task.subtopology).into_iter().flat_map(sources) {
                // A source topic may have fewer partitions than its subtopology has tasks.
                if partition_count(self.cx.image, topic).is_some_and(|count| task.partition < count) {
                    by_topic.entry(topic).or_default().insert(task.partition);
                }
            }
        }
        let listed = |(topic, partitions)| TopicPartition {
            topic: wire(topic),
            partitions: Vec::from_iter(partitions),
        };
        by_topic.into_iter().map(listed).collect()
    }
}

/// Returns the epoch of these endpoints, independent of their order. It is 0, the members' initial value, if
/// there are none, and positive otherwise.
pub(super) fn information_epoch(endpoints: &[EndpointToPartitions]) -> i32 {
    let sum = endpoints.iter().map(hash).fold(0, u64::wrapping_add);
    i32::try_from(sum >> 33).expect("the value fits in 31 bits").max(i32::from(!endpoints.is_empty()))
}

fn hash(endpoint: &EndpointToPartitions) -> u64 {
    let mut hasher = Xxh3Default::new();
    hasher.update(endpoint.user_endpoint.host.as_bytes());
    hasher.update(&endpoint.user_endpoint.port.to_le_bytes());
    for (mark, topics) in [(b"+", &endpoint.active_partitions), (b"=", &endpoint.standby_partitions)] {
        for topic in topics {
            hasher.update(mark);
            hasher.update(topic.topic.as_bytes());
            for partition in &topic.partitions {
                hasher.update(&partition.to_be_bytes());
            }
        }
    }
    hasher.digest()
}
