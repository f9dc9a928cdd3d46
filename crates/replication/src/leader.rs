//! What a leader knows of its followers: who is in sync, and up to where records are committed.
//!
//! Deliberately absent: the log, and how the controller is asked; clocks and ends are arguments.
//!
//! **Invariants:** the watermark never falls (R3), and no member of the committed ISR, nor of one that is asked for, lacks
//! anything below it (R2, R10).

use std::collections::BTreeMap;

use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{BrokerEpoch, LeaderEpoch, NodeId, Offset};
use klamm_protocol::time::MonoMs;

/// A partition's replicas, as the metadata has them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Assignment {
    /// Rises with every leader.
    pub leader_epoch: LeaderEpoch,
    /// Rises with every change.
    pub partition_epoch: i32,
    /// All replicas.
    pub replicas: Vec<NodeId>,
    /// Those in sync.
    pub isr: Vec<NodeId>,
}

/// A follower's fetch, of which the position counts when it arrives (R8).
#[derive(Clone, Copy, Debug)]
pub struct ReplicaFetch {
    /// Who.
    pub node: NodeId,
    /// Which process of it.
    pub broker_epoch: BrokerEpoch,
    /// Up to where it has the log.
    pub offset: Offset,
    /// Where its log begins.
    pub log_start: Offset,
    /// The metadata has this process of it, neither fenced nor stopping.
    pub may_join: bool,
}

/// An ISR that the controller is asked for: its members, each with the epoch of its process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IsrChange {
    /// In which epoch of the leader.
    pub leader_epoch: LeaderEpoch,
    /// What it changes.
    pub partition_epoch: i32,
    /// The new ISR; without an epoch where none is known.
    pub isr: Vec<(NodeId, Option<BrokerEpoch>)>,
}

#[derive(Clone, Debug, Default)]
struct Follower {
    /// Up to where it has the log; unknown until it fetches in this epoch of the leader.
    end: Option<Offset>,
    log_start: Offset,
    broker_epoch: Option<BrokerEpoch>,
    may_join: bool,
    /// When it last had everything.
    caught_up_at: Option<MonoMs>,
    /// Its last fetch, and where the log ended then.
    fetched: Option<(MonoMs, Offset)>,
    /// When its previous fetch arrived. The last fetch was sent after that, however long it then waited in a socket.
    followed_at: Option<MonoMs>,
}

impl Follower {
    /// R5: it has everything, or had not long ago.
    fn is_caught_up(&self, now: MonoMs, end: Offset, lag_ms_max: u64) -> bool {
        self.end == Some(end) || self.caught_up_at.is_some_and(|at| now.since_ms(at) <= lag_ms_max)
    }
}

/// What is asked for, and whether the controller is still to be asked.
#[derive(Clone, Debug)]
struct Proposal {
    /// With the processes that were in sync: another one of the same node may have lost its log since.
    isr: Vec<(NodeId, Option<BrokerEpoch>)>,
    is_unsent: bool,
}

/// The leader of one partition in one epoch.
#[derive(Clone, Debug)]
pub struct Leader {
    node: NodeId,
    assignment: Assignment,
    /// Where its epoch begins.
    epoch_start: Offset,
    watermark: Offset,
    followers: BTreeMap<NodeId, Follower>,
    proposal: Option<Proposal>,
    /// The own log's end, as far as it was told.
    end: Offset,
}

impl Leader {
    /// `node` leads from `epoch_start` on, and knows that everything below `watermark` is committed. Nothing is known of its
    /// followers' logs (R1); who is in sync has its time to fetch.
    #[must_use]
    pub fn new(
        node: NodeId,
        assignment: Assignment,
        epoch_start: Offset,
        watermark: Offset,
        now: MonoMs,
    ) -> Self {
        assert!(watermark.0 >= 0 && epoch_start.0 >= 0, "negative offsets: {watermark}, {epoch_start}");
        let mut this = Self {
            node,
            assignment,
            epoch_start,
            watermark,
            followers: BTreeMap::new(),
            proposal: None,
            end: epoch_start,
        };
        this.follow_replicas(now);
        this
    }

    fn follow_replicas(&mut self, now: MonoMs) {
        let Assignment { replicas, isr, .. } = &self.assignment;
        self.followers.retain(|node, _| replicas.contains(node));
        for node in replicas.iter().filter(|node| **node != self.node) {
            self.followers.entry(*node).or_insert_with(|| Follower {
                caught_up_at: isr.contains(node).then_some(now),
                ..Follower::default()
            });
        }
    }

    /// The metadata says something anew, in the same epoch of the leader. What is older than what is known here is ignored
    /// (R12).
    pub fn follow(&mut self, assignment: Assignment, now: MonoMs) {
        if assignment.leader_epoch != self.assignment.leader_epoch
            || assignment.partition_epoch <= self.assignment.partition_epoch
        {
            return;
        }
        self.set_assignment(assignment, now);
    }

    fn set_assignment(&mut self, assignment: Assignment, now: MonoMs) {
        // A follower that left the ISR has to fetch again before it rejoins. Its last position proves nothing.
        for node in self.assignment.isr.iter().filter(|node| !assignment.isr.contains(node)) {
            if let Some(follower) = self.followers.get_mut(node) {
                *follower = Follower::default();
            }
        }
        self.assignment = assignment;
        self.proposal = None;
        self.follow_replicas(now);
    }

    /// Takes over the state of `previous`, which led the same log until it was reopened in another directory. Starting
    /// afresh would forget an ISR change that the controller may already have accepted.
    pub fn continue_from(&mut self, previous: Self, now: MonoMs) {
        if previous.leader_epoch() != self.leader_epoch() {
            return;
        }
        let assignment = std::mem::replace(self, previous).assignment;
        self.follow(assignment, now);
        // The response to a request in flight goes to the closed partition.
        if let Some(proposal) = &mut self.proposal {
            proposal.is_unsent = true;
        }
    }

    /// The high watermark.
    #[must_use]
    pub fn watermark(&self) -> Offset {
        self.watermark
    }

    /// The latest time at which some follower certainly still followed this leader, or `None` if none has shown that yet.
    #[must_use]
    pub fn followed_at(&self) -> Option<MonoMs> {
        self.followers.values().filter_map(|follower| follower.followed_at).max()
    }

    /// True if every replica that could succeed this leader still followed it at `since`.
    #[must_use]
    pub fn is_confirmed_since(&self, since: MonoMs, min_isr: usize) -> bool {
        let mut successors = self.followers.iter().filter(|(node, _)| self.is_in_maximal_isr(**node));
        self.has_enough_in_sync(min_isr)
            && successors.all(|(_, follower)| follower.followed_at >= Some(since))
    }

    /// The epoch that this leader leads in.
    #[must_use]
    pub fn leader_epoch(&self) -> LeaderEpoch {
        self.assignment.leader_epoch
    }

    /// The committed ISR.
    #[must_use]
    pub fn isr(&self) -> &[NodeId] {
        &self.assignment.isr
    }

    /// How many replicas there are, this one included.
    #[must_use]
    pub fn replica_count(&self) -> usize {
        self.assignment.replicas.len()
    }

    /// True if acks=all may be promised (R6). A partition cannot need more replicas than it has.
    #[must_use]
    pub fn has_enough_in_sync(&self, min_isr: usize) -> bool {
        self.assignment.isr.len() >= min_isr.min(self.assignment.replicas.len())
    }

    /// True once the watermark tells where this epoch's log is committed to; before, an earlier leader may have told more
    /// (R3).
    #[must_use]
    pub fn is_watermark_current(&self) -> bool {
        self.watermark >= self.epoch_start
    }

    /// A follower fetches. False for who is no replica.
    pub fn fetched(&mut self, now: MonoMs, fetch: ReplicaFetch, log_end: Offset) -> bool {
        self.end = log_end;
        let Some(follower) = self.followers.get_mut(&fetch.node) else { return false };
        if fetch.offset >= log_end {
            follower.caught_up_at = Some(now);
        } else if let Some((at, end)) = follower.fetched
            && fetch.offset >= end
        {
            // It had everything that there was when it last asked.
            follower.caught_up_at = follower.caught_up_at.max(Some(at));
        }
        follower.end = Some(fetch.offset);
        follower.log_start = fetch.log_start;
        follower.followed_at = follower.fetched.map(|(at, _)| at);
        follower.fetched = Some((now, log_end));
        follower.broker_epoch = Some(fetch.broker_epoch);
        follower.may_join = fetch.may_join;
        true
    }

    /// The metadata says of a follower's process whether it may be in sync.
    pub fn set_may_join(&mut self, node: NodeId, may_join: impl FnOnce(Option<BrokerEpoch>) -> bool) {
        if let Some(follower) = self.followers.get_mut(&node) {
            follower.may_join = may_join(follower.broker_epoch);
        }
    }

    /// Where the watermark is now, if it rose (R2). `counted` is how far the own log counts: written, or flushed.
    pub fn advance(
        &mut self,
        now: MonoMs,
        log_end: Offset,
        counted: Offset,
        min_isr: usize,
        lag_ms_max: u64,
    ) -> Option<Offset> {
        assert!(counted <= log_end, "offset {counted} counts, but the log ends at {log_end}");
        self.end = log_end;
        if !self.has_enough_in_sync(min_isr) {
            return None;
        }
        let mut to = counted;
        for (node, follower) in &self.followers {
            let is_member = self.is_in_maximal_isr(*node);
            // Who is about to join would otherwise never catch up with a fast producer.
            let is_waited_for =
                is_member || follower.may_join && follower.is_caught_up(now, log_end, lag_ms_max);
            match follower.end {
                Some(end) if is_waited_for => to = to.min(end),
                None if is_member => return None,
                _ => {}
            }
        }
        if to <= self.watermark {
            return None;
        }
        for (node, follower) in &self.followers {
            let has_all = follower.end >= Some(to) || !self.is_in_maximal_isr(*node);
            assert!(has_all, "offset {to} would be committed, but replica {node} is at {:?}", follower.end);
        }
        self.watermark = to;
        Some(to)
    }

    /// R10: who is in the committed ISR, or in the one that is asked for.
    fn is_in_maximal_isr(&self, node: NodeId) -> bool {
        let is_proposed = self
            .proposal
            .as_ref()
            .is_some_and(|proposal| proposal.isr.iter().any(|(member, _)| *member == node));
        is_proposed || self.assignment.isr.contains(&node)
    }

    /// A follower that is in sync and no member (R4).
    fn joining(&self) -> Option<NodeId> {
        let may_join = |(node, follower): &(&NodeId, &Follower)| {
            let end = follower.end.filter(|_| follower.may_join);
            !self.assignment.isr.contains(node)
                && end.is_some_and(|end| end >= self.watermark && end >= self.epoch_start)
        };
        self.followers.iter().find(may_join).map(|(node, _)| *node)
    }

    /// The lowest log start offset among the followers that are in the ISR or have fetched within `lag_ms_max`, or `None`
    /// if there is no such follower.
    #[must_use]
    pub fn lowest_start(&self, now: MonoMs, lag_ms_max: u64) -> Option<Offset> {
        let is_live = |(node, follower): &(&NodeId, &Follower)| {
            let is_fetching = follower.fetched.is_some_and(|(at, _)| now.since_ms(at) <= lag_ms_max);
            is_fetching && follower.may_join || self.assignment.isr.contains(node)
        };
        self.followers.iter().filter(is_live).map(|(_, follower)| follower.log_start).min()
    }

    /// True if a follower waits to join, or a change has yet to be sent to the controller.
    #[must_use]
    pub fn is_change_due(&self) -> bool {
        match &self.proposal {
            Some(proposal) => proposal.is_unsent,
            None => self.joining().is_some(),
        }
    }

    /// The ISR to ask the controller for, if another one is due and none is under way (R10). Who fell behind leaves it only
    /// if `may_shrink`: that is looked at now and then (R5).
    pub fn isr_change(&mut self, now: MonoMs, lag_ms_max: u64, may_shrink: bool) -> Option<IsrChange> {
        if self.proposal.is_none() {
            let isr = &self.assignment.isr;
            let is_behind = |node: &NodeId| {
                let follower = self.followers.get(node);
                follower.is_some_and(|follower| !follower.is_caught_up(now, self.end, lag_ms_max))
            };
            let joining = self.joining();
            let wanted: Vec<NodeId> = match joining {
                Some(joining) => isr.iter().copied().chain([joining]).collect(),
                None => isr.iter().copied().filter(|node| !may_shrink || !is_behind(node)).collect(),
            };
            if wanted == *isr {
                return None;
            }
            assert!(
                wanted.contains(&self.node) || !isr.contains(&self.node),
                "a leader never removes itself"
            );
            let broker_epoch =
                |node: &NodeId| self.followers.get(node).and_then(|follower| follower.broker_epoch);
            let isr = wanted.iter().map(|node| (*node, broker_epoch(node))).collect();
            self.proposal = Some(Proposal { isr, is_unsent: true });
        }
        let proposal = self.proposal.as_mut().filter(|proposal| proposal.is_unsent)?;
        proposal.is_unsent = false;
        Some(IsrChange {
            leader_epoch: self.assignment.leader_epoch,
            partition_epoch: self.assignment.partition_epoch,
            isr: proposal.isr.clone(),
        })
    }

    /// What the controller answers to a change of that partition epoch: the new state, or why not. True if it is to be asked
    /// again soon (R11).
    pub fn isr_answered(
        &mut self,
        asked: (LeaderEpoch, i32),
        answer: Result<Assignment, ErrorCode>,
        now: MonoMs,
    ) -> bool {
        if asked != (self.assignment.leader_epoch, self.assignment.partition_epoch) {
            // The metadata was faster.
            return false;
        }
        match answer {
            Ok(state) => {
                // Its own epoch again means that nothing was to change.
                if state.leader_epoch == self.assignment.leader_epoch
                    && state.partition_epoch >= self.assignment.partition_epoch
                {
                    let replicas = std::mem::take(&mut self.assignment.replicas);
                    self.set_assignment(Assignment { replicas, ..state }, now);
                }
                false
            }
            Err(ErrorCode::IneligibleReplica | ErrorCode::OperationNotAttempted) => {
                self.proposal = None;
                false
            }
            Err(
                ErrorCode::UnknownTopicOrPartition
                | ErrorCode::UnknownTopicId
                | ErrorCode::FencedLeaderEpoch
                | ErrorCode::InvalidRequest
                | ErrorCode::InvalidUpdateVersion
                | ErrorCode::NewLeaderElected,
            ) => false,
            Err(_) => {
                if let Some(proposal) = &mut self.proposal {
                    proposal.is_unsent = true;
                }
                true
            }
        }
    }
}
