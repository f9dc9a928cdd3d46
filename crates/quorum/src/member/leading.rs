//! The leader role: tracks the progress of followers, advances the high watermark, and holds delayed fetches.

use std::collections::BTreeMap;

use klamm_cluster::metadata_log::control::{ControlRecord, LeaderChange, Voter};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{DirectoryId, LeaderEpoch, NodeId, Offset};
use klamm_protocol::messages::fetch::{FetchPartition, FetchRequest};
use klamm_protocol::messages::fetch_snapshot::FetchSnapshotRequest;
use klamm_protocol::time::MonoMs;

use super::messages::{self, BeginEpoch, EndEpoch, Fetched};
use super::{Action, AskerId, At, Member, Next, ReplicaKey, Request, Response, Role};
use crate::log_facts::{Continuation, LogFacts};
use crate::observer::Answer;

/// How long the leader remembers an observer that has stopped fetching.
const OBSERVER_MS_MAX: u64 = 300_000;

/// The leader's state for one epoch.
#[derive(Clone, Debug)]
pub(super) struct Leading {
    /// The offset at which the epoch starts.
    start: Offset,
    since: MonoMs,
    knows_watermark: bool,
    replicas: BTreeMap<ReplicaKey, Replica>,
    /// When each voter was last sent a BeginQuorumEpoch request.
    told: BTreeMap<NodeId, MonoMs>,
    waiting: Vec<Waiting>,
    /// The caller that is waiting for the latest voter set to be committed.
    pub(super) changer: Option<AskerId>,
    /// The directory ids and endpoints that the voters of a static quorum have reported.
    pub(super) announced: BTreeMap<NodeId, Voter>,
}

/// The replication progress of another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Replica {
    /// The replica's log end offset, or `None` while it fetches a snapshot.
    pub end: Option<Offset>,
    /// When the replica last fetched.
    pub asked_at: MonoMs,
    /// When the replica was last caught up with the leader, or `None` if it never was.
    pub caught_up_at: Option<MonoMs>,
    /// The leader's log end offset at the time of the last fetch.
    leaders_end: Offset,
}

/// A fetch that is waiting for new records or a new high watermark.
#[derive(Clone, Debug)]
struct Waiting {
    asker: AskerId,
    from: Offset,
    bytes_max: i32,
    /// The high watermark that the follower knows.
    watermark: Offset,
    until: MonoMs,
}

impl Member {
    /// The replicas that fetch from this leader, and their progress.
    pub fn replicas(&self) -> impl Iterator<Item = (ReplicaKey, Replica)> + '_ {
        let Role::Leading(leading) = &self.role else { return None.into_iter().flatten() };
        Some(leading.replicas.iter().map(|(key, replica)| (*key, *replica))).into_iter().flatten()
    }

    /// The high watermark of this leader's epoch. It is `None` until the leader has committed a record of its
    /// own epoch.
    #[must_use]
    pub fn watermark(&self) -> Option<Offset> {
        match &self.role {
            Role::Leading(leading) => leading.knows_watermark.then(|| self.committed()),
            _ => None,
        }
    }

    /// Becomes the leader after winning an election.
    pub(super) fn lead(&mut self, at: At<'_>) {
        let own = self.key();
        assert!(at.log.last_epoch() < self.epoch(), "epoch {} would be led twice", self.epoch());
        let mut granting_voters = vec![own.node];
        if let Role::Polling(poll) = &self.role {
            granting_voters.extend(poll.granting());
        }
        let voters = &at.log.voters;
        let granted = voters.all.iter().filter(|voter| granting_voters.contains(&voter.node)).count();
        assert!(2 * granted > voters.all.len(), "{granting_voters:?} are not a majority of {:?}", voters.all);
        let leader_change = LeaderChange {
            leader: own.node,
            voters: voters.all.iter().map(|voter| voter.node).collect(),
            granting_voters,
        };
        let mut records = vec![ControlRecord::LeaderChange(leader_change)];
        if voters.is_dynamic {
            let mut all = voters.all.clone();
            let own_entry = all.iter_mut().find(|voter| own.is(voter));
            let has_moved = own_entry.is_some_and(|entry| {
                let has_moved = entry.endpoints != self.settings.endpoints;
                entry.endpoints.clone_from(&self.settings.endpoints);
                has_moved
            });
            if has_moved || voters.end.is_none() {
                records.extend([ControlRecord::KraftVersion(1), ControlRecord::KraftVoters(all)]);
            }
        }
        self.has_led_last = true;
        self.role = Role::Leading(Leading {
            start: at.log.end,
            since: at.now,
            knows_watermark: false,
            replicas: BTreeMap::new(),
            told: BTreeMap::new(),
            waiting: Vec::new(),
            changer: None,
            announced: BTreeMap::new(),
        });
        self.role_epoch = self.epoch();
        self.is_changing = true;
        self.actions.push(Action::Lead(self.role_epoch, records));
    }

    /// Resigns and notifies the other voters. A leader resigns on request, or when a majority has stopped
    /// fetching from it.
    pub(super) fn resign(&mut self, at: At<'_>) {
        if !matches!(self.role, Role::Leading(_)) {
            return;
        }
        let Role::Leading(leading) = std::mem::replace(&mut self.role, Role::Resigned) else { return };
        self.election_at = self.election_timeout(at.now);
        let mut others: Vec<&Voter> =
            at.log.voters.all.iter().filter(|voter| !self.key().is(voter)).collect();
        others.sort_by_key(|voter| std::cmp::Reverse(leading.end_of(voter)));
        let key = |voter: &&Voter| ReplicaKey { node: voter.node, directory: voter.directory };
        let successors: Vec<ReplicaKey> = others.iter().map(key).collect();
        for voter in others {
            if let Some(address) = self.address_of(voter.node, at.log) {
                let leader = self.key().node;
                let epoch = self.role_epoch;
                let end = EndEpoch { leader, epoch, successors: successors.clone() };
                self.ask(address, Request::EndEpoch(end));
            }
        }
        self.dismiss(at, leading);
    }

    /// Fails all waiting fetches and any pending voter change, because this node is no longer the leader.
    pub(super) fn dismiss(&mut self, at: At<'_>, leading: Leading) {
        let fetched = Fetched { error: ErrorCode::NotLeaderOrFollower, watermark: None, instead: None };
        self.actions
            .extend(leading.changer.map(|asker| Action::AnswerChange(asker, Err(fetched.error.into()))));
        for Waiting { asker, .. } in leading.waiting {
            let response = messages::fetch_response(fetched, &self.told(at.log));
            self.actions.push(Action::Answer(asker, Response::Follow(Answer::Fetch(response))));
        }
    }

    /// Commits what a majority has stored, completes the delayed fetches that are due, and checks that the
    /// voters still follow.
    pub(super) fn leading(&mut self, at: At<'_>) -> Next {
        let own = self.key();
        let Role::Leading(leading) = &mut self.role else { return Next::Again };
        let agreed = leading.agreed_end(own, at);
        if !self.is_changing && agreed > leading.start {
            assert!(
                agreed <= at.log.end,
                "offset {agreed} would be committed, but the log ends at {}",
                at.log.end
            );
            leading.knows_watermark = true;
            self.observer.commit(agreed);
        }
        let is_settled = !self.is_changing && self.watermark().is_some() && self.are_voters_committed(at);
        if is_settled && let Role::Leading(leading) = &mut self.role {
            self.actions.extend(leading.changer.take().map(|asker| Action::AnswerChange(asker, Ok(()))));
        }
        let next = self.answer_waiting(at);
        // A leader that has removed itself from the voter set keeps leading until that change is committed.
        if is_settled && !at.log.voters.all.iter().any(|voter| own.is(voter)) {
            self.resign(at);
            return Next::Again;
        }
        let next = next.min(self.tell_voters(at));
        Next::At(self.leads_until(at.log).map_or(next, |until| next.min(until)))
    }

    /// The time at which this leader resigns unless a majority fetches again.
    pub(super) fn leads_until(&self, log: &LogFacts) -> Option<MonoMs> {
        let Role::Leading(leading) = &self.role else { return None };
        let heard_at = leading.last_majority(self.key(), &log.voters.all)?;
        Some(heard_at.plus_ms(self.settings.observer.fetch_timeout_ms * 3 / 2))
    }

    /// Sends BeginQuorumEpoch to each voter that is not fetching in this epoch. Returns when the next request
    /// is due.
    fn tell_voters(&mut self, at: At<'_>) -> MonoMs {
        let interval_ms = self.settings.observer.fetch_timeout_ms / 2;
        let mut next = MonoMs(u64::MAX);
        let own = self.key();
        for voter in at.log.voters.all.iter().filter(|voter| !own.is(voter)) {
            let Role::Leading(leading) = &self.role else { break };
            let asked_at = leading.replica_of(voter).map(|replica| replica.asked_at);
            let last = leading.told.get(&voter.node).copied().max(asked_at);
            let due = last.map_or(at.now, |last| last.plus_ms(interval_ms));
            if due > at.now {
                next = next.min(due);
                continue;
            }
            let Some(address) = self.address_of(voter.node, at.log) else { continue };
            let begin = BeginEpoch {
                voter: Some(ReplicaKey { node: voter.node, directory: voter.directory }),
                leader: own.node,
                epoch: self.role_epoch,
                endpoints: self.settings.endpoints.clone(),
            };
            self.ask(address, Request::BeginEpoch(begin));
            if let Role::Leading(leading) = &mut self.role {
                leading.told.insert(voter.node, at.now);
            }
            next = next.min(at.now.plus_ms(interval_ms));
        }
        next
    }

    /// The error for a request to the leader of `epoch`, or `ErrorCode::None` if this node can serve it.
    pub(super) fn refusal(&self, epoch: LeaderEpoch) -> ErrorCode {
        if epoch < self.epoch() {
            ErrorCode::FencedLeaderEpoch
        } else if epoch > self.epoch() {
            ErrorCode::UnknownLeaderEpoch
        } else if self.is_stopping {
            ErrorCode::BrokerNotAvailable
        } else if self.leads().is_none() {
            ErrorCode::NotLeaderOrFollower
        } else {
            ErrorCode::None
        }
    }

    /// Responds to a fetch, or delays it until there is something to send.
    pub(super) fn serve_fetch(&mut self, at: At<'_>, asker: AskerId, request: &FetchRequest) {
        let cluster_id = &self.settings.observer.cluster_id;
        let partition = match messages::fetch_partition(request, cluster_id) {
            Ok(partition) => partition,
            Err(error) => {
                let response = messages::fetch_refusal(error);
                return self.actions.push(Action::Answer(asker, Response::Follow(Answer::Fetch(response))));
            }
        };
        let error = self.refusal(LeaderEpoch(partition.current_leader_epoch));
        if error != ErrorCode::None {
            return self.answer_fetch(at, asker, error, None);
        }
        let from = Offset(partition.fetch_offset);
        let last_epoch = LeaderEpoch(partition.last_fetched_epoch);
        let continuation = at.log.continuation(from, last_epoch);
        let is_copy = continuation == Continuation::Records;
        self.note_replica(at, messages::fetching_node(request), partition, is_copy.then_some(from));
        if !is_copy {
            return self.answer_fetch(at, asker, ErrorCode::None, Some(continuation));
        }
        let wait_ms = u64::try_from(request.max_wait_ms).unwrap_or(0);
        let Role::Leading(leading) = &mut self.role else { return };
        leading.waiting.push(Waiting {
            asker,
            from,
            bytes_max: request.max_bytes,
            watermark: Offset(partition.high_watermark),
            until: at.now.plus_ms(wait_ms),
        });
    }

    fn answer_fetch(&mut self, at: At<'_>, asker: AskerId, error: ErrorCode, instead: Option<Continuation>) {
        let fetched = Fetched { error, watermark: self.watermark(), instead };
        let response = messages::fetch_response(fetched, &self.told(at.log));
        self.actions.push(Action::Answer(asker, Response::Follow(Answer::Fetch(response))));
    }

    fn note_replica(&mut self, at: At<'_>, node: NodeId, partition: &FetchPartition, end: Option<Offset>) {
        let key = ReplicaKey { node, directory: DirectoryId(partition.replica_directory_id) };
        let Role::Leading(leading) = &mut self.role else { return };
        if node.0 < 0 || node == self.settings.observer.node {
            return;
        }
        let before = leading.replicas.get(&key);
        let had_all = before.is_some_and(|before| end.is_some_and(|end| end >= before.leaders_end));
        let caught_up_at = match end {
            Some(end) if end >= at.log.end => Some(at.now),
            _ if had_all => before.map(|before| before.asked_at),
            _ => before.and_then(|before| before.caught_up_at),
        };
        leading
            .replicas
            .insert(key, Replica { end, asked_at: at.now, caught_up_at, leaders_end: at.log.end });
        // A voter of a static quorum has only one disk, so the progress of its earlier disks no longer
        // counts.
        if let Some(voter) = at.log.voters.all.iter().find(|voter| key.is(voter)) {
            leading.replicas.retain(|other, _| *other == key || !other.is(voter));
        }
        let is_voter = |key: &ReplicaKey| at.log.voters.all.iter().any(|voter| key.is(voter));
        leading
            .replicas
            .retain(|key, replica| at.now.since_ms(replica.asked_at) < OBSERVER_MS_MAX || is_voter(key));
    }

    /// Completes the delayed fetches that have something new to receive or have timed out. Returns the next
    /// timeout.
    fn answer_waiting(&mut self, at: At<'_>) -> MonoMs {
        let watermark = self.watermark();
        let Role::Leading(leading) = &mut self.role else { return MonoMs(u64::MAX) };
        let is_due = |waiting: &Waiting| {
            at.log.end > waiting.from
                || watermark.is_some_and(|watermark| watermark > waiting.watermark)
                || at.now >= waiting.until
        };
        let (due, waiting): (Vec<Waiting>, Vec<Waiting>) = leading.waiting.drain(..).partition(is_due);
        let next = waiting.iter().map(|waiting| waiting.until).min();
        leading.waiting = waiting;
        let fetched = Fetched { error: ErrorCode::None, watermark, instead: None };
        for Waiting { asker, from, bytes_max, .. } in due {
            let response = messages::fetch_response(fetched, &self.told(at.log));
            self.actions.push(Action::AnswerRecords(asker, response, from, bytes_max));
        }
        next.unwrap_or(MonoMs(u64::MAX))
    }

    /// Responds with a snapshot chunk. The request also counts as contact with the follower.
    pub(super) fn serve_snapshot(&mut self, at: At<'_>, asker: AskerId, request: &FetchSnapshotRequest) {
        let told = self.told(at.log);
        let cluster_id = &self.settings.observer.cluster_id;
        let (response, is_served) = match messages::snapshot_partition(request, cluster_id) {
            Err(error) => (messages::snapshot_refusal(error), false),
            Ok(partition) => {
                let error = self.refusal(LeaderEpoch(partition.current_leader_epoch));
                if error == ErrorCode::None
                    && let Role::Leading(leading) = &mut self.role
                {
                    let directory = DirectoryId(partition.replica_directory_id);
                    let key = ReplicaKey { node: NodeId(request.replica_id), directory };
                    if let Some(replica) = leading.replicas.get_mut(&key) {
                        replica.asked_at = at.now;
                    }
                }
                (messages::snapshot_response(partition, error, &told), error == ErrorCode::None)
            }
        };
        self.actions.push(if is_served {
            Action::AnswerSnapshot(asker, response, request.max_bytes)
        } else {
            Action::Answer(asker, Response::Follow(Answer::FetchSnapshot(response)))
        });
    }
}

impl Leading {
    fn replica_of(&self, voter: &Voter) -> Option<&Replica> {
        self.replicas.iter().find(|(key, _)| key.is(voter)).map(|(_, replica)| replica)
    }

    fn end_of(&self, voter: &Voter) -> Offset {
        self.replica_of(voter).and_then(|replica| replica.end).unwrap_or(Offset(0))
    }

    /// The highest end offset that a majority of the voters has stored durably.
    fn agreed_end(&self, own: ReplicaKey, at: At<'_>) -> Offset {
        let end_of = |voter: &Voter| if own.is(voter) { at.log.durable_end } else { self.end_of(voter) };
        let mut ends: Vec<Offset> = at.log.voters.all.iter().map(end_of).collect();
        ends.sort_unstable();
        // The lower median is the highest offset that more than half have reached: the second of three or
        // four, the third of five.
        ends.get(ends.len().saturating_sub(1) / 2).copied().unwrap_or(Offset(0))
    }

    /// The latest time by which a majority had fetched, counting this leader if it is a voter. `None` if the
    /// leader alone is a majority.
    fn last_majority(&self, own: ReplicaKey, voters: &[Voter]) -> Option<MonoMs> {
        let asked_at = |voter: &Voter| self.replica_of(voter).map_or(self.since, |replica| replica.asked_at);
        let mut heard: Vec<MonoMs> = voters.iter().filter(|voter| !own.is(voter)).map(asked_at).collect();
        heard.sort_unstable_by_key(|heard| std::cmp::Reverse(*heard));
        let needed = voters.len() / 2 + 1 - usize::from(heard.len() < voters.len());
        needed.checked_sub(1).and_then(|last| heard.get(last)).copied()
    }
}
