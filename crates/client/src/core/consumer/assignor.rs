//! The assignors with which the leader of a classic group distributes partitions. They are not rack aware
//! (KIP-881).
//!
//! The range and round-robin assignors produce the same results as Java's. The sticky assignors are as sticky
//! and as balanced as Java's, but may choose different partitions.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use klamm_protocol::ordered::CollectOrdered;

use crate::partition::{Partitions, TopicPartition, of_topic};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Assignor {
    Range,
    RoundRobin,
    Sticky,
    CooperativeSticky,
}

/// A member's subscription, as it was sent in `JoinGroup`.
#[derive(Clone, Debug, Default)]
pub(crate) struct Applicant {
    pub(crate) member_id: String,
    pub(crate) instance_id: Option<String>,
    pub(crate) topics: BTreeSet<Arc<str>>,
    /// The partitions that the member owns or last owned, as of `generation`.
    pub(crate) claims: Partitions,
    pub(crate) generation: i32,
}

pub(crate) type Counts = BTreeMap<Arc<str>, i32>;

impl Assignor {
    pub(crate) const ALL: [Self; 4] = [Self::Range, Self::RoundRobin, Self::Sticky, Self::CooperativeSticky];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Range => "range",
            Self::RoundRobin => "roundrobin",
            Self::Sticky => "sticky",
            Self::CooperativeSticky => "cooperative-sticky",
        }
    }

    pub(crate) fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|it| it.name() == name)
    }

    /// Sorts `members`, and returns their assignments in the same order.
    ///
    /// Static members sort first, by instance ID, so that restarting one does not change the assignment.
    pub(crate) fn assign(self, members: &mut [Applicant], counts: &Counts) -> Vec<Partitions> {
        members.sort_by_cached_key(|it| {
            (it.instance_id.is_none(), it.instance_id.clone(), it.member_id.clone())
        });
        let takers = |topic: &str| {
            (0..members.len()).filter(|index| members[*index].topics.contains(topic)).collect::<Vec<_>>()
        };
        let topics =
            counts.iter().map(|(topic, count)| (of_topic(topic, 0..*count).collect(), takers(topic)));
        let topics: Vec<(Vec<_>, Vec<_>)> = topics.filter(|(_, takers)| !takers.is_empty()).collect();
        let mut shares = vec![Partitions::new(); members.len()];
        let mut turn = 0;
        for (partitions, takers) in &topics {
            let mut rest = partitions.iter().cloned();
            match self {
                Self::Range => {
                    for (done, taker) in takers.iter().enumerate() {
                        let count = rest.len().div_ceil(takers.len() - done);
                        shares[*taker].extend(rest.by_ref().take(count));
                    }
                }
                Self::RoundRobin => {
                    for at in rest {
                        let taker = takers[takers.partition_point(|taker| *taker < turn) % takers.len()];
                        shares[taker].insert(at);
                        turn = taker + 1;
                    }
                }
                Self::Sticky | Self::CooperativeSticky => {
                    return sticky(members, topics, self == Self::CooperativeSticky);
                }
            }
        }
        shares
    }
}

fn sticky(
    members: &[Applicant],
    mut topics: Vec<(Vec<TopicPartition>, Vec<usize>)>,
    is_cooperative: bool,
) -> Vec<Partitions> {
    // Claims from an older generation are ignored (KIP-792). If two members claim a partition in the same
    // generation, neither claim counts.
    let mut claims = BTreeMap::<&TopicPartition, (i32, Option<usize>)>::new();
    for (index, member) in members.iter().enumerate() {
        for at in &member.claims {
            let known = claims.entry(at).or_insert((i32::MIN, None));
            if member.generation >= known.0 {
                *known = (member.generation, (member.generation > known.0).then_some(index));
            }
        }
    }
    // Assign the topics with the fewest subscribers first.
    topics.sort_by_key(|(_, takers)| takers.len());
    let all = topics.iter().flat_map(|(partitions, takers)| partitions.iter().map(move |at| (at, takers)));
    let mut seats: Vec<_> = all
        .map(|(at, takers)| {
            (at, takers, claims.get(at).and_then(|claim| claim.1).filter(|it| takers.contains(it)))
        })
        .collect();
    let mut loads = vec![0_usize; members.len()];
    seats.iter().filter_map(|seat| seat.2).for_each(|owner| loads[owner] += 1);
    seats.sort_by_key(|seat| seat.2.is_none());
    let idlest = |takers: &[usize], loads: &[usize]| {
        *takers.iter().min_by_key(|taker| loads[**taker]).expect("every topic has at least one subscriber")
    };
    let mut shares = vec![Vec::new(); members.len()];
    for (at, takers, owner) in seats {
        let taker = owner.unwrap_or_else(|| idlest(takers, &loads));
        loads[taker] += usize::from(owner.is_none());
        shares[taker].push((at, takers));
    }
    // Balance the load. Repeatedly take the busiest member that can give up a partition, and move the last
    // such partition that it received, until no move improves the balance.
    let mut givers: Vec<_> = (0..members.len()).collect();
    while let Some((giver, index)) = {
        givers.sort_by_key(|giver| std::cmp::Reverse(loads[*giver]));
        givers.iter().find_map(|giver| {
            Some((
                *giver,
                shares[*giver].iter().rposition(|seat| loads[idlest(seat.1, &loads)] + 1 < loads[*giver])?,
            ))
        })
    } {
        let seat = shares[giver].remove(index);
        let taker = idlest(seat.1, &loads);
        loads[giver] -= 1;
        loads[taker] += 1;
        shares[taker].push(seat);
    }
    // In a cooperative rebalance, a partition that another member still owns stays unassigned in this round
    // (KIP-429).
    let is_free = |at, taker| !is_cooperative || claims.get(at).is_none_or(|claim| claim.1 == Some(taker));
    shares
        .iter()
        .enumerate()
        .map(|(taker, share)| {
            share.iter().map(|seat| seat.0).filter(|at| is_free(*at, taker)).cloned().collect_ordered()
        })
        .collect()
}
