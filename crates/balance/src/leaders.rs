//! Evens out the preferred leaders of the available brokers by reordering replicas, which copies no data.
//!
//! Two brokers may share no partition, so leadership can travel along a chain: A hands one partition to B,
//! and B hands another to C. When no chain leads to a broker with at least two fewer leaders, the result is
//! as even as the replicas allow.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use crate::model::BrokerState;
use crate::placement::Placement;

pub(crate) fn even_out(placement: &mut Placement<'_>) {
    let mut graph = Graph::new(placement);
    // Once a broker has no chain, it never gets one: later chains start at brokers with no more leaders than
    // it has, so they cannot pass through any broker that it reaches.
    let mut unsettled = placement.available().to_vec();
    while let Some(&source) = unsettled.iter().min_by_key(|it| Reverse(graph.leader_counts[**it])) {
        match graph.shortest_chain(placement, source) {
            Some(chain) => chain.into_iter().for_each(|handover| graph.apply(placement, handover)),
            None => unsettled.retain(|it| *it != source),
        }
    }
}

#[derive(Clone, Copy)]
struct Handover {
    partition: usize,
    from: usize,
    to: usize,
}

struct Graph {
    leader_counts: Vec<usize>,
    /// For each leader and each follower, a stack of the partitions that could be handed over. Entries whose
    /// leader has changed are skipped when they reach the top.
    edges: Vec<BTreeMap<usize, Vec<usize>>>,
}

impl Graph {
    fn new(placement: &Placement<'_>) -> Self {
        let broker_count = placement.brokers().len();
        let mut graph =
            Self { leader_counts: vec![0; broker_count], edges: vec![BTreeMap::new(); broker_count] };
        // Partitions that move anyway are handed over first. Ordering by index spreads the others over all
        // topics.
        let mut partitions: Vec<_> = (0..placement.partitions().len()).collect();
        partitions
            .sort_by_cached_key(|it| (placement.is_changed(*it), placement.partitions()[*it].input.index));
        for partition in partitions {
            graph.insert(placement, partition);
        }
        graph
    }

    fn insert(&mut self, placement: &Placement<'_>, partition: usize) {
        let placed = &placement.partitions()[partition];
        let Some((&leader, followers)) = placed.replicas.split_first() else { return };
        self.leader_counts[leader] += 1;
        for &follower in followers.iter().filter(|_| placed.is_movable) {
            let can_lead = placement.is_in_sync(partition, follower) || placement.is_new(partition, follower);
            if can_lead && placement.brokers()[follower].state == BrokerState::Available {
                self.edges[leader].entry(follower).or_default().push(partition);
            }
        }
    }

    fn apply(&mut self, placement: &mut Placement<'_>, handover: Handover) {
        placement.promote(handover.partition, handover.to);
        self.leader_counts[handover.from] -= 1;
        self.insert(placement, handover.partition);
    }

    /// Searches breadth first for a broker with at least two fewer leaders than `source`.
    fn shortest_chain(&mut self, placement: &Placement<'_>, source: usize) -> Option<Vec<Handover>> {
        let mut reached_by: Vec<Option<Handover>> = vec![None; self.edges.len()];
        let mut frontier = vec![source];
        loop {
            let mut next = Vec::new();
            for from in frontier {
                for (&to, stack) in &mut self.edges[from] {
                    while stack.pop_if(|it| placement.partitions()[*it].replicas[0] != from).is_some() {}
                    if let Some(&partition) =
                        stack.last().filter(|_| to != source && reached_by[to].is_none())
                    {
                        reached_by[to] = Some(Handover { partition, from, to });
                        next.push(to);
                    }
                }
            }
            let lightest = next.iter().copied().min_by_key(|it| self.leader_counts[*it])?;
            if self.leader_counts[lightest] + 2 <= self.leader_counts[source] {
                return Some(std::iter::successors(reached_by[lightest], |it| reached_by[it.from]).collect());
            }
            frontier = next;
        }
    }
}
