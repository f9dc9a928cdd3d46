//! The range assignor, which splits each topic's partitions into one range per subscriber.
//!
//! Members receive their ranges in the same order for all topics: static members by instance ID, then the
//! others by member ID. As a result, topics with the same partition count and the same subscribers are
//! co-partitioned, and a static member that rejoins with a new member ID gets the same partitions. The
//! previous assignment is ignored.

use std::collections::BTreeMap;
use std::sync::Arc;

use klamm_protocol::ids::TopicId;
use klamm_util::sort::SharedSort;

use super::{Assignment, GroupSpec, MemberSpec, partition_id};

/// The part of a topic that has not been assigned yet.
#[derive(Default)]
struct Remainder {
    /// The number of subscribers that have not received a range yet.
    subscribers: usize,
    /// The first unassigned partition.
    next: usize,
    end: usize,
}

impl Remainder {
    /// Returns the next subscriber's range. Ranges differ by at most one partition, and the longer ones come
    /// first.
    fn next_range(&mut self) -> std::ops::Range<usize> {
        let length = (self.end - self.next).div_ceil(self.subscribers);
        self.subscribers -= 1;
        self.next += length;
        self.next - length..self.next
    }
}

pub(super) fn assign(group: &GroupSpec) -> BTreeMap<Arc<str>, Assignment> {
    let mut members: Vec<(&Arc<str>, &MemberSpec)> = group.members.iter().collect();
    members.shared_sort_by_key(|(id, member)| (member.instance_id.is_none(), &member.instance_id, *id));

    let mut topics: BTreeMap<TopicId, Remainder> = BTreeMap::new();
    for topic in group.members.values().flat_map(|member| member.subscribed.iter()) {
        topics.entry(*topic).or_default().subscribers += 1;
    }
    for (topic, remainder) in &mut topics {
        remainder.end = group.partition_count(*topic) as usize;
    }

    let mut assign = |member: &MemberSpec| {
        let take_range = |topic: &TopicId| {
            let range = topics.get_mut(topic)?.next_range();
            (!range.is_empty()).then(|| (*topic, range.map(partition_id).collect()))
        };
        member.subscribed.iter().filter_map(take_range).collect()
    };
    members.into_iter().map(|(id, member)| (id.clone(), assign(member))).collect()
}
