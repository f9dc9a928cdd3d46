//! The leader role: tracks the progress of followers, advances the high watermark, and holds delayed fetches.

use std::collections::BTreeMap;

use klamm_cluster::metadata_log::control::{ControlRecord, LeaderChange, Voter};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{DirectoryId, LeaderEpoch, NodeId, Offset};
use klamm_protocol::messages::fetch::{FetchPartition, FetchRequest};
use klamm_protocol::messages::fetch_snapshot::FetchSnapshotRequest;
use klamm_protocol::time::MonoMs;
use klamm_util::sort::SharedSort;

use super::messages::{self, BeginEpoch, EndEpoch, FetchOutcome};
use super::{Action, CallerId, EventContext, Member, Next, ReplicaKey, Request, Response, Role};
use crate::log_summary::{Continuation, LogSummary};
use crate::observer::FollowerResponse;

/// How long the leader remembers an observer that has stopped fetching.
const OBSERVER_TIMEOUT_MS: u64 = 300_000;

/// The leader's state for one epoch.
#[derive(Clone, Debug)]
pub(super) struct LeaderState {
    /// The offset at which the epoch starts.
    epoch_start_offset: Offset,
    elected_at: MonoMs,
    knows_watermark: bool,
    replicas: BTreeMap<ReplicaKey, Replica>,
    /// When each voter was last sent a BeginQuorumEpoch request.
    begin_epoch_sent_at: BTreeMap<NodeId, MonoMs>,
    delayed_fetches: Vec<DelayedFetch>,
    /// The caller that is waiting for the latest voter set to be committed.
    pub(super) voter_change_caller: Option<CallerId>,
    /// The directory IDs and endpoints that the voters of a static quorum have reported.
    pub(super) announced: BTreeMap<NodeId, Voter>,
}

/// The replication progress of another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Replica {
    /// The replica's log end offset, or `None` while it fetches a snapshot.
    pub end: Option<Offset>,
    /// When the replica last fetched.
    pub last_fetch_at: MonoMs,
    /// When the replica was last caught up with the leader, or `None` if it never was.
    pub caught_up_at: Option<MonoMs>,
    /// The leader's log end offset at the time of the last fetch.
    leader_end_at_last_fetch: Offset,
}

/// A fetch that is waiting for new records or a new high watermark.
#[derive(Clone, Debug)]
struct DelayedFetch {
    caller: CallerId,
    from: Offset,
    bytes_max: i32,
    /// The high watermark that the follower knows.
    watermark: Offset,
    until: MonoMs,
}

impl Member {
    /// The replicas that fetch from this leader, and their progress.
    pub fn replicas(&self) -> impl Iterator<Item = (ReplicaKey, Replica)> + '_ {
        let Role::Leader(leader_state) = &self.role else { return None.into_iter().flatten() };
        Some(leader_state.replicas.iter().map(|(key, replica)| (*key, *replica))).into_iter().flatten()
    }

    /// The high watermark of this leader's epoch. It is `None` until the leader has committed a record of its
    /// own epoch.
    #[must_use]
    pub fn watermark(&self) -> Option<Offset> {
        match &self.role {
            Role::Leader(leader_state) => leader_state.knows_watermark.then(|| self.committed()),
            _ => None,
        }
    }

    /// Becomes the leader after winning an election.
    pub(super) fn become_leader(&mut self, cx: EventContext<'_>) {
        let own_key = self.key();
        assert!(cx.log.last_epoch() < self.epoch(), "epoch {} would be led twice", self.epoch());

        let mut granting_voters = vec![own_key.node];
        if let Role::Candidate(candidate) = &self.role {
            granting_voters.extend(candidate.granting_voters());
        }
        let voters = &cx.log.voters;
        let granted = voters.all.iter().filter(|voter| granting_voters.contains(&voter.node)).count();
        assert!(2 * granted > voters.all.len(), "{granting_voters:?} are not a majority of {:?}", voters.all);

        let leader_change = LeaderChange {
            leader: own_key.node,
            voters: voters.all.iter().map(|voter| voter.node).collect(),
            granting_voters,
        };
        let mut records = vec![ControlRecord::LeaderChange(leader_change)];
        if voters.is_dynamic {
            let mut all = voters.all.clone();
            let mut has_moved = false;
            if let Some(entry) = all.iter_mut().find(|voter| own_key.matches(voter)) {
                has_moved = !entry.has_endpoints(&self.settings.endpoints);
                entry.endpoints.clone_from(&self.settings.endpoints);
            }
            if has_moved || voters.end.is_none() {
                records.extend([ControlRecord::KraftVersion(1), ControlRecord::KraftVoters(all)]);
            }
        }

        self.was_last_leader = true;
        self.role = Role::Leader(LeaderState {
            epoch_start_offset: cx.log.end,
            elected_at: cx.now,
            knows_watermark: false,
            replicas: BTreeMap::new(),
            begin_epoch_sent_at: BTreeMap::new(),
            delayed_fetches: Vec::new(),
            voter_change_caller: None,
            announced: BTreeMap::new(),
        });
        self.role_epoch = self.epoch();
        self.is_log_changing = true;
        self.actions.push(Action::Lead(self.role_epoch, records));
    }

    /// Resigns and notifies the other voters. A leader resigns on request, or when a majority has stopped
    /// fetching from it.
    pub(super) fn resign(&mut self, cx: EventContext<'_>) {
        if !matches!(self.role, Role::Leader(_)) {
            return;
        }
        let Role::Leader(leader_state) = std::mem::replace(&mut self.role, Role::Resigned) else { return };
        self.election_at = self.election_timeout(cx.now);

        // The voters with the longest logs are the preferred successors.
        let mut others: Vec<&Voter> =
            cx.log.voters.all.iter().filter(|voter| !self.key().matches(voter)).collect();
        others.shared_sort_by_key(|voter| std::cmp::Reverse(leader_state.voter_end_offset(voter)));
        let key = |voter: &&Voter| ReplicaKey { node: voter.node, directory: voter.directory };
        let successors: Vec<ReplicaKey> = others.iter().map(key).collect();
        for voter in others {
            if let Some(address) = self.node_address(voter.node, cx.log) {
                let leader = self.key().node;
                let epoch = self.role_epoch;
                let endpoints = self.settings.endpoints.clone();
                let end = EndEpoch { leader, epoch, successors: successors.clone(), endpoints };
                self.send_request(address, Request::EndEpoch(end));
            }
        }

        self.fail_pending_requests(cx, leader_state);
    }

    /// Fails all waiting fetches and any pending voter change, because this node is no longer the leader.
    pub(super) fn fail_pending_requests(&mut self, cx: EventContext<'_>, leader_state: LeaderState) {
        let outcome =
            FetchOutcome { error: ErrorCode::NotLeaderOrFollower, watermark: None, continuation: None };
        if let Some(caller) = leader_state.voter_change_caller {
            self.actions.push(Action::RespondToVoterChange(caller, Err(outcome.error.into())));
        }
        for DelayedFetch { caller, .. } in leader_state.delayed_fetches {
            let response = messages::fetch_response(outcome, &self.leader_hint(cx.log));
            self.actions.push(Action::Respond(caller, Response::Follow(FollowerResponse::Fetch(response))));
        }
    }

    /// Commits what a majority has stored, completes the delayed fetches that are due, and checks that the
    /// voters still follow.
    pub(super) fn poll_leader(&mut self, cx: EventContext<'_>) -> Next {
        let own_key = self.key();
        let Role::Leader(leader_state) = &mut self.role else { return Next::Again };
        // A majority commits nothing until it has a record of this epoch. Records of earlier epochs could still
        // be replaced.
        let majority_end = leader_state.majority_end_offset(own_key, cx);
        if !self.is_log_changing && majority_end > leader_state.epoch_start_offset {
            assert!(
                majority_end <= cx.log.end,
                "offset {majority_end} would be committed, but the log ends at {}",
                cx.log.end
            );
            leader_state.knows_watermark = true;
            self.observer.commit(majority_end);
        }

        let is_settled = !self.is_log_changing && self.watermark().is_some() && self.are_voters_committed(cx);
        if is_settled
            && let Role::Leader(leader_state) = &mut self.role
            && let Some(caller) = leader_state.voter_change_caller.take()
        {
            self.actions.push(Action::RespondToVoterChange(caller, Ok(())));
        }
        let next = self.complete_delayed_fetches(cx);

        // A leader that has removed itself from the voter set keeps leading until that change is committed.
        if is_settled && !cx.log.voters.all.iter().any(|voter| own_key.matches(voter)) {
            self.resign(cx);
            return Next::Again;
        }

        let next = next.min(self.send_begin_epoch(cx));
        Next::WaitUntil(self.check_quorum_deadline(cx.log).map_or(next, |until| next.min(until)))
    }

    /// The time at which this leader resigns unless a majority fetches again.
    pub(super) fn check_quorum_deadline(&self, log: &LogSummary) -> Option<MonoMs> {
        let Role::Leader(leader_state) = &self.role else { return None };
        let last_contact = leader_state.last_majority_contact(self.key(), &log.voters.all)?;
        Some(last_contact.plus_ms(self.settings.observer.fetch_timeout_ms * 3 / 2))
    }

    /// Sends BeginQuorumEpoch to each voter that is not fetching in this epoch. Returns when the next request
    /// is due.
    fn send_begin_epoch(&mut self, cx: EventContext<'_>) -> MonoMs {
        let interval_ms = self.settings.observer.fetch_timeout_ms / 2;
        let mut next = MonoMs(u64::MAX);
        let own_key = self.key();
        for voter in cx.log.voters.all.iter().filter(|voter| !own_key.matches(voter)) {
            let Role::Leader(leader_state) = &self.role else { break };
            let last_fetch_at = leader_state.voter_replica(voter).map(|replica| replica.last_fetch_at);
            let last = leader_state.begin_epoch_sent_at.get(&voter.node).copied().max(last_fetch_at);
            let due = last.map_or(cx.now, |last| last.plus_ms(interval_ms));
            if due > cx.now {
                next = next.min(due);
                continue;
            }

            let Some(address) = self.node_address(voter.node, cx.log) else { continue };
            let begin = BeginEpoch {
                voter: Some(ReplicaKey { node: voter.node, directory: voter.directory }),
                leader: own_key.node,
                epoch: self.role_epoch,
                endpoints: self.settings.endpoints.clone(),
            };
            self.send_request(address, Request::BeginEpoch(begin));
            if let Role::Leader(leader_state) = &mut self.role {
                leader_state.begin_epoch_sent_at.insert(voter.node, cx.now);
            }
            next = next.min(cx.now.plus_ms(interval_ms));
        }
        next
    }

    /// The error for a request to the leader of `epoch`, or `ErrorCode::None` if this node can serve it.
    pub(super) fn leader_request_error(&self, epoch: LeaderEpoch) -> ErrorCode {
        if epoch < self.epoch() {
            ErrorCode::FencedLeaderEpoch
        } else if epoch > self.epoch() {
            ErrorCode::UnknownLeaderEpoch
        } else if self.is_stopping {
            ErrorCode::BrokerNotAvailable
        } else if self.leading_epoch().is_none() {
            ErrorCode::NotLeaderOrFollower
        } else {
            ErrorCode::None
        }
    }

    /// Responds to a fetch, or delays it until there is something to send.
    pub(super) fn serve_fetch(&mut self, cx: EventContext<'_>, caller: CallerId, request: &FetchRequest) {
        let cluster_id = &self.settings.observer.cluster_id;
        let partition = match messages::fetch_partition(request, cluster_id) {
            Ok(partition) => partition,
            Err(error) => {
                let response = messages::fetch_error_response(error);
                self.actions
                    .push(Action::Respond(caller, Response::Follow(FollowerResponse::Fetch(response))));
                return;
            }
        };

        let error = self.leader_request_error(LeaderEpoch(partition.current_leader_epoch));
        if error != ErrorCode::None {
            self.respond_without_records(cx, caller, error, None);
            return;
        }

        let from = Offset(partition.fetch_offset);
        let last_epoch = LeaderEpoch(partition.last_fetched_epoch);
        let continuation = cx.log.continuation(from, last_epoch);
        let is_valid_position = continuation == Continuation::Records;
        self.update_replica(
            cx,
            messages::fetching_node(request),
            partition,
            is_valid_position.then_some(from),
        );
        if !is_valid_position {
            self.respond_without_records(cx, caller, ErrorCode::None, Some(continuation));
            return;
        }

        // Even a fetch that has records to receive is queued. `poll_leader` completes it within the same event.
        let wait_ms = u64::try_from(request.max_wait_ms).unwrap_or(0);
        let Role::Leader(leader_state) = &mut self.role else { return };
        leader_state.delayed_fetches.push(DelayedFetch {
            caller,
            from,
            bytes_max: request.max_bytes,
            watermark: Offset(partition.high_watermark),
            until: cx.now.plus_ms(wait_ms),
        });
    }

    fn respond_without_records(
        &mut self,
        cx: EventContext<'_>,
        caller: CallerId,
        error: ErrorCode,
        continuation: Option<Continuation>,
    ) {
        let outcome = FetchOutcome { error, watermark: self.watermark(), continuation };
        let response = messages::fetch_response(outcome, &self.leader_hint(cx.log));
        self.actions.push(Action::Respond(caller, Response::Follow(FollowerResponse::Fetch(response))));
    }

    fn update_replica(
        &mut self,
        cx: EventContext<'_>,
        node: NodeId,
        partition: &FetchPartition,
        end: Option<Offset>,
    ) {
        let key = ReplicaKey { node, directory: DirectoryId(partition.replica_directory_id) };
        let Role::Leader(leader_state) = &mut self.role else { return };
        if node.0 < 0 || node == self.settings.observer.node {
            return;
        }

        let before = leader_state.replicas.get(&key);
        let was_caught_up =
            before.is_some_and(|before| end.is_some_and(|end| end >= before.leader_end_at_last_fetch));
        let caught_up_at = match end {
            Some(end) if end >= cx.log.end => Some(cx.now),
            _ if was_caught_up => before.map(|before| before.last_fetch_at),
            _ => before.and_then(|before| before.caught_up_at),
        };
        leader_state.replicas.insert(
            key,
            Replica { end, last_fetch_at: cx.now, caught_up_at, leader_end_at_last_fetch: cx.log.end },
        );

        // A voter of a static quorum has only one disk, so the progress of its earlier disks no longer
        // counts.
        if let Some(voter) = cx.log.voters.all.iter().find(|voter| key.matches(voter)) {
            leader_state.replicas.retain(|other, _| *other == key || !other.matches(voter));
        }

        let is_voter = |key: &ReplicaKey| cx.log.voters.all.iter().any(|voter| key.matches(voter));
        leader_state.replicas.retain(|key, replica| {
            cx.now.since_ms(replica.last_fetch_at) < OBSERVER_TIMEOUT_MS || is_voter(key)
        });
    }

    /// Completes the delayed fetches that have something new to receive or have timed out. Returns the next
    /// timeout.
    fn complete_delayed_fetches(&mut self, cx: EventContext<'_>) -> MonoMs {
        let watermark = self.watermark();
        let Role::Leader(leader_state) = &mut self.role else { return MonoMs(u64::MAX) };

        let is_due = |waiting: &DelayedFetch| {
            cx.log.end > waiting.from
                || watermark.is_some_and(|watermark| watermark > waiting.watermark)
                || cx.now >= waiting.until
        };
        let (due, waiting): (Vec<DelayedFetch>, Vec<DelayedFetch>) =
            leader_state.delayed_fetches.drain(..).partition(is_due);
        let next = waiting.iter().map(|waiting| waiting.until).min();
        leader_state.delayed_fetches = waiting;

        let outcome = FetchOutcome { error: ErrorCode::None, watermark, continuation: None };
        for DelayedFetch { caller, from, bytes_max, .. } in due {
            let response = messages::fetch_response(outcome, &self.leader_hint(cx.log));
            self.actions.push(Action::RespondWithRecords(caller, response, from, bytes_max));
        }
        next.unwrap_or(MonoMs(u64::MAX))
    }

    /// Responds with a snapshot chunk. The request also counts as contact with the follower.
    pub(super) fn serve_snapshot(
        &mut self,
        cx: EventContext<'_>,
        caller: CallerId,
        request: &FetchSnapshotRequest,
    ) {
        let hint = self.leader_hint(cx.log);
        let cluster_id = &self.settings.observer.cluster_id;

        let (response, is_served) = match messages::snapshot_partition(request, cluster_id) {
            Err(error) => (messages::snapshot_error_response(error), false),
            Ok(partition) => {
                let error = self.leader_request_error(LeaderEpoch(partition.current_leader_epoch));
                if error == ErrorCode::None
                    && let Role::Leader(leader_state) = &mut self.role
                {
                    let directory = DirectoryId(partition.replica_directory_id);
                    let key = ReplicaKey { node: NodeId(request.replica_id), directory };
                    if let Some(replica) = leader_state.replicas.get_mut(&key) {
                        replica.last_fetch_at = cx.now;
                    }
                }
                (messages::snapshot_response(partition, error, &hint), error == ErrorCode::None)
            }
        };

        self.actions.push(if is_served {
            Action::RespondWithSnapshot(caller, response, request.max_bytes)
        } else {
            Action::Respond(caller, Response::Follow(FollowerResponse::FetchSnapshot(response)))
        });
    }
}

impl LeaderState {
    pub(super) fn assert_invariants(&self, committed: Offset, log: &LogSummary) {
        assert_eq!(
            self.knows_watermark,
            committed > self.epoch_start_offset,
            "a leader knows the high watermark once a record of its own epoch is committed"
        );

        for (key, replica) in &self.replicas {
            assert!(replica.end <= Some(log.end), "{key:?} is ahead of its leader: {replica:?}");
            assert!(replica.caught_up_at <= Some(replica.last_fetch_at), "{key:?} caught up without a fetch");
        }

        for fetch in &self.delayed_fetches {
            let is_informed = !self.knows_watermark || fetch.watermark >= committed;
            assert!(is_informed, "a fetch waits although offset {committed} is committed: {fetch:?}");
        }
    }

    fn voter_replica(&self, voter: &Voter) -> Option<&Replica> {
        self.replicas.iter().find(|(key, _)| key.matches(voter)).map(|(_, replica)| replica)
    }

    fn voter_end_offset(&self, voter: &Voter) -> Offset {
        self.voter_replica(voter).and_then(|replica| replica.end).unwrap_or(Offset(0))
    }

    /// The highest end offset that a majority of the voters has stored durably.
    fn majority_end_offset(&self, own_key: ReplicaKey, cx: EventContext<'_>) -> Offset {
        let durable_end = |voter: &Voter| {
            if own_key.matches(voter) { cx.log.durable_end } else { self.voter_end_offset(voter) }
        };
        let mut ends: Vec<Offset> = cx.log.voters.all.iter().map(durable_end).collect();
        ends.shared_sort();
        // The lower median is the highest offset that more than half have reached: the second of three or
        // four, the third of five.
        ends.get(ends.len().saturating_sub(1) / 2).copied().unwrap_or(Offset(0))
    }

    /// The latest time by which a majority had fetched, counting this leader if it is a voter. `None` if the
    /// leader alone is a majority.
    fn last_majority_contact(&self, own_key: ReplicaKey, voters: &[Voter]) -> Option<MonoMs> {
        let last_fetch_at = |voter: &Voter| {
            self.voter_replica(voter).map_or(self.elected_at, |replica| replica.last_fetch_at)
        };
        let mut fetch_times: Vec<MonoMs> =
            voters.iter().filter(|voter| !own_key.matches(voter)).map(last_fetch_at).collect();
        fetch_times.shared_sort_by_key(|time| std::cmp::Reverse(*time));
        let needed = voters.len() / 2 + 1 - usize::from(fetch_times.len() < voters.len());
        needed.checked_sub(1).and_then(|last| fetch_times.get(last)).copied()
    }
}
