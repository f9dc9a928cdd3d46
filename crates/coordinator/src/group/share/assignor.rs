//! The `simple` assignor, which gives every partition a member and every member a partition.
//!
//! With P partitions and M members that have the same subscription, each partition gets ceil(M/P) members,
//! and the members' partition counts differ by at most one. If subscriptions differ, the same holds for each
//! topic separately. Within these constraints, members keep their current partitions.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use klamm_protocol::ids::TopicId;
use klamm_util::sort::SharedSort;

use super::super::assignor::Assignment;
use super::group::iter_partitions;

/// The assignor name that ShareGroupDescribe reports.
pub(super) const NAME: &str = "simple";

/// The assignor's view of a member.
pub(super) struct Subscriber<'a> {
    pub topics: BTreeSet<TopicId>,
    /// The member's current target assignment.
    pub previous: Option<&'a Assignment>,
}

/// Returns the target assignment of each of `members`, in the same order.
pub(super) fn assign(members: &[Subscriber<'_>], assignable: &Assignment) -> Vec<Assignment> {
    let mut targets = vec![Assignment::new(); members.len()];
    let Some(first) = members.first() else { return targets };
    if members.iter().all(|member| member.topics == first.topics) {
        let partitions: Vec<_> =
            iter_partitions(assignable).filter(|(topic, _)| first.topics.contains(topic)).collect();
        distribute(&partitions, members.iter().enumerate(), &mut targets);
    } else {
        for (topic, partitions) in assignable {
            let partitions: Vec<_> = partitions.iter().map(|partition| (*topic, *partition)).collect();
            let subscribers = members.iter().enumerate().filter(|(_, member)| member.topics.contains(topic));
            distribute(&partitions, subscribers, &mut targets);
        }
    }
    targets
}

/// Distributes `partitions`, which must be sorted, over the targets of `members`.
fn distribute<'a>(
    partitions: &[(TopicId, i32)],
    members: impl Iterator<Item = (usize, &'a Subscriber<'a>)>,
    targets: &mut [Assignment],
) {
    let previous_indexes = |member: &Subscriber<'_>| -> Vec<usize> {
        member
            .previous
            .into_iter()
            .flat_map(iter_partitions)
            .filter_map(|partition| partitions.binary_search(&partition).ok())
            .collect()
    };
    let mut members: Vec<_> = members.map(|(index, member)| (index, previous_indexes(member))).collect();
    if members.is_empty() || partitions.is_empty() {
        return;
    }

    // The first members get an extra partition. Prefer those that can keep one, then those with the fewest
    // partitions of other topics.
    members.shared_sort_by_key(|(index, previous)| {
        (Reverse(previous.len()), iter_partitions(&targets[*index]).count())
    });

    let previous: Vec<&[usize]> = members.iter().map(|(_, previous)| &previous[..]).collect();
    for ((index, _), indexes) in members.iter().zip(assign_indexes(partitions.len(), &previous)) {
        for (topic, partition) in indexes.into_iter().map(|position| partitions[position]) {
            targets[*index].entry(topic).or_default().insert(partition);
        }
    }
}

/// Returns the partitions of each member, as indexes below `partition_count`.
fn assign_indexes(partition_count: usize, previous: &[&[usize]]) -> Vec<BTreeSet<usize>> {
    let members_per_partition = previous.len().div_ceil(partition_count);
    let total = members_per_partition * partition_count;
    let quota = |member: usize| total / previous.len() + usize::from(member < total % previous.len());

    // Members first keep their previous partitions, as far as the quotas allow.
    let mut capacity = vec![members_per_partition; partition_count];
    let mut assignments = vec![BTreeSet::new(); previous.len()];
    for (member, assignment) in assignments.iter_mut().enumerate() {
        for &partition in previous[member] {
            if assignment.len() < quota(member) && capacity[partition] > 0 {
                capacity[partition] -= 1;
                assignment.insert(partition);
            }
        }
    }

    let mut below_quota: Vec<usize> =
        (0..previous.len()).filter(|member| assignments[*member].len() < quota(*member)).collect();
    let free = capacity
        .into_iter()
        .enumerate()
        .flat_map(|(partition, capacity)| std::iter::repeat_n(partition, capacity));
    for (round, partition) in free.enumerate() {
        // Assign round-robin, so that one member does not get a whole topic.
        let mut positions = (0..below_quota.len()).map(|step| (round + step) % below_quota.len());
        let position =
            positions.find(|position| !assignments[below_quota[*position]].contains(&partition)).unwrap_or(0);
        let member = below_quota[position];
        if !assignments[member].insert(partition) {
            swap_with_other_member(&mut assignments, member, partition);
        }
        if assignments[member].len() == quota(member) {
            below_quota.swap_remove(position);
        }
    }
    assignments
}

/// Handles the case where every member below its quota already has `partition`. Another member takes it and
/// gives one of its own partitions to `member`.
fn swap_with_other_member(assignments: &mut [BTreeSet<usize>], member: usize, partition: usize) {
    let others = assignments.iter().enumerate().filter(|(_, assignment)| !assignment.contains(&partition));
    let mut offers = others.filter_map(|(other, assignment)| {
        Some((other, *assignment.difference(&assignments[member]).next()?))
    });
    let (other, given) = offers
        .next()
        .expect("a member without the partition has reached its quota, so it has one to give away");
    assignments[other].remove(&given);
    assignments[other].insert(partition);
    assignments[member].insert(given);
}

#[cfg(test)]
mod tests {
    use klamm_protocol::ids::Uuid;
    use proptest::collection::{btree_set, vec};
    use proptest::prelude::*;

    use super::*;

    const A: TopicId = TopicId(Uuid(1));
    const B: TopicId = TopicId(Uuid(2));

    fn reassign(previous: &[Assignment], count: i32) -> Vec<Assignment> {
        let members: Vec<_> = previous
            .iter()
            .map(|previous| Subscriber { topics: [A].into(), previous: Some(previous) })
            .collect();
        assign(&members, &[(A, (0..count).collect())].into())
    }

    proptest! {
        #[test]
        fn partitions_are_shared_evenly_and_assignments_are_sticky(count in 1..9_i32, previous in vec(btree_set(0..10_i32, 0..4), 1..20)) {
            let previous: Vec<Assignment> = previous.into_iter().map(|partitions| [(A, partitions)].into()).collect();
            let targets = reassign(&previous, count);
            let sharing = previous.len().div_ceil(count as usize);
            for partition in 0..10 {
                let readers = targets.iter().filter(|target| target[&A].contains(&partition)).count();
                prop_assert_eq!(readers, if partition < count { sharing } else { 0 });
            }
            let sizes = || targets.iter().map(|target| target[&A].len());
            prop_assert!(sizes().max().unwrap() - sizes().min().unwrap() <= 1);
            prop_assert_eq!(reassign(&targets, count), targets);
        }
    }

    #[test]
    fn only_the_partitions_that_a_new_member_gets_move() {
        let mut previous = reassign(&vec![Assignment::new(); 3], 12);
        previous.push(Assignment::new());
        let targets = reassign(&previous, 12);
        assert!((0..3).all(|member| targets[member][&A].is_subset(&previous[member][&A])));
    }

    #[test]
    fn different_subscriptions_are_assigned_per_topic() {
        let members = [[A].into(), [A, B].into()].map(|topics| Subscriber { topics, previous: None });
        let all: Assignment = [(A, [0].into()), (B, [0, 1].into())].into();
        assert_eq!(assign(&members, &all), [[(A, [0].into())].into(), all]);
    }
}
