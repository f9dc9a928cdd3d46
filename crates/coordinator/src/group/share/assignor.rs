//! The `simple` assignor, which gives every partition a member and every member a partition.
//!
//! With P partitions and M members that have the same subscription, each partition gets ceil(M/P) members,
//! and the members' partition counts differ by at most one. If subscriptions differ, the same holds for each
//! topic separately. Within these constraints, members keep their current partitions.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use klamm_protocol::ids::TopicId;

use super::super::assignor::Assignment;
use super::group::each;

/// The assignor name that ShareGroupDescribe reports.
pub(super) const NAME: &str = "simple";

/// The assignor's view of a member.
pub(super) struct Subscriber<'a> {
    pub topics: BTreeSet<TopicId>,
    /// The member's current target assignment.
    pub had: Option<&'a Assignment>,
}

/// Returns the target assignment of each of `members`, in the same order.
pub(super) fn assign(members: &[Subscriber<'_>], assignable: &Assignment) -> Vec<Assignment> {
    let mut targets = vec![Assignment::new(); members.len()];
    let Some(first) = members.first() else { return targets };
    if members.iter().all(|member| member.topics == first.topics) {
        let partitions: Vec<_> = each(assignable).filter(|(topic, _)| first.topics.contains(topic)).collect();
        share_out(&partitions, members.iter().enumerate(), &mut targets);
    } else {
        for (topic, partitions) in assignable {
            let partitions: Vec<_> = partitions.iter().map(|partition| (*topic, *partition)).collect();
            let readers = members.iter().enumerate().filter(|(_, member)| member.topics.contains(topic));
            share_out(&partitions, readers, &mut targets);
        }
    }
    targets
}

/// Distributes `partitions`, which must be sorted, over the targets of `members`.
fn share_out<'a>(
    partitions: &[(TopicId, i32)],
    members: impl Iterator<Item = (usize, &'a Subscriber<'a>)>,
    targets: &mut [Assignment],
) {
    let places = |member: &Subscriber<'_>| -> Vec<usize> {
        member.had.into_iter().flat_map(each).filter_map(|one| partitions.binary_search(&one).ok()).collect()
    };
    let mut members: Vec<_> = members.map(|(index, member)| (index, places(member))).collect();
    if members.is_empty() || partitions.is_empty() {
        return;
    }
    // The first members get an extra partition. Prefer those that can keep one, then those with the fewest
    // partitions of other topics.
    members.sort_by_cached_key(|(index, had)| (Reverse(had.len()), each(&targets[*index]).count()));
    let had: Vec<&[usize]> = members.iter().map(|(_, had)| &had[..]).collect();
    for ((index, _), places) in members.iter().zip(deal(partitions.len(), &had)) {
        for (topic, partition) in places.into_iter().map(|place| partitions[place]) {
            targets[*index].entry(topic).or_default().insert(partition);
        }
    }
}

/// Returns the partitions of each member, as indexes below `partition_count`.
fn deal(partition_count: usize, had: &[&[usize]]) -> Vec<BTreeSet<usize>> {
    let sharing = had.len().div_ceil(partition_count);
    let total = sharing * partition_count;
    let quota = |member: usize| total / had.len() + usize::from(member < total % had.len());
    let mut room = vec![sharing; partition_count];
    let mut hands = vec![BTreeSet::new(); had.len()];
    for (member, hand) in hands.iter_mut().enumerate() {
        for &partition in had[member] {
            if hand.len() < quota(member) && room[partition] > 0 {
                room[partition] -= 1;
                hand.insert(partition);
            }
        }
    }
    let mut wanting: Vec<usize> =
        (0..had.len()).filter(|member| hands[*member].len() < quota(*member)).collect();
    let free =
        room.into_iter().enumerate().flat_map(|(partition, room)| std::iter::repeat_n(partition, room));
    for (turn, partition) in free.enumerate() {
        // Assign round-robin, so that one member does not get a whole topic.
        let mut places = (0..wanting.len()).map(|step| (turn + step) % wanting.len());
        let place = places.find(|place| !hands[wanting[*place]].contains(&partition)).unwrap_or(0);
        let member = wanting[place];
        if !hands[member].insert(partition) {
            trade(&mut hands, member, partition);
        }
        if hands[member].len() == quota(member) {
            wanting.swap_remove(place);
        }
    }
    hands
}

/// Handles the case where every member below its quota already has `partition`. Another member takes it and
/// gives one of its own partitions to `member`.
fn trade(hands: &mut [BTreeSet<usize>], member: usize, partition: usize) {
    let others = hands.iter().enumerate().filter(|(_, hand)| !hand.contains(&partition));
    let mut offers =
        others.filter_map(|(other, hand)| Some((other, *hand.difference(&hands[member]).next()?)));
    let (other, given) = offers
        .next()
        .expect("a member without the partition has reached its quota, so it has one to give away");
    hands[other].remove(&given);
    hands[other].insert(partition);
    hands[member].insert(given);
}

#[cfg(test)]
mod tests {
    use klamm_protocol::ids::Uuid;
    use proptest::collection::{btree_set, vec};
    use proptest::prelude::*;

    use super::*;

    const A: TopicId = TopicId(Uuid(1));
    const B: TopicId = TopicId(Uuid(2));

    fn again(had: &[Assignment], count: i32) -> Vec<Assignment> {
        let members: Vec<_> =
            had.iter().map(|had| Subscriber { topics: [A].into(), had: Some(had) }).collect();
        assign(&members, &[(A, (0..count).collect())].into())
    }

    proptest! {
        #[test]
        fn partitions_are_shared_evenly_and_assignments_are_sticky(count in 1..9_i32, had in vec(btree_set(0..10_i32, 0..4), 1..20)) {
            let had: Vec<Assignment> = had.into_iter().map(|partitions| [(A, partitions)].into()).collect();
            let targets = again(&had, count);
            let sharing = had.len().div_ceil(count as usize);
            for partition in 0..10 {
                let readers = targets.iter().filter(|target| target[&A].contains(&partition)).count();
                prop_assert_eq!(readers, if partition < count { sharing } else { 0 });
            }
            let sizes = || targets.iter().map(|target| target[&A].len());
            prop_assert!(sizes().max().unwrap() - sizes().min().unwrap() <= 1);
            prop_assert_eq!(again(&targets, count), targets);
        }
    }

    #[test]
    fn only_the_partitions_that_a_new_member_gets_move() {
        let mut had = again(&vec![Assignment::new(); 3], 12);
        had.push(Assignment::new());
        let targets = again(&had, 12);
        assert!((0..3).all(|member| targets[member][&A].is_subset(&had[member][&A])));
    }

    #[test]
    fn different_subscriptions_are_assigned_per_topic() {
        let members = [[A].into(), [A, B].into()].map(|topics| Subscriber { topics, had: None });
        let all: Assignment = [(A, [0].into()), (B, [0, 1].into())].into();
        assert_eq!(assign(&members, &all), [[(A, [0].into())].into(), all]);
    }
}
