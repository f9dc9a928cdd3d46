//! Elections: requesting votes as a candidate, and deciding whether to grant this node's vote.

use klamm_cluster::controller::liveness::AwaitedElection;
use klamm_cluster::epoch_skips::next_era;
use klamm_cluster::metadata_log::control::Voter;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{DirectoryId, NodeId, Offset};
use klamm_protocol::time::MonoMs;

use super::messages::{Reply, Vote};
use super::{EventContext, Member, MemberSettings, Next, ReplicaKey, Request, RequestId, Role};
use crate::log_summary::LogSummary;
use crate::observer::{Address, LeaderHint};

/// How long a node that was allowed to bootstrap a quorum keeps that permission without renewing it. The node
/// repeats its request several times a second until it has bootstrapped the quorum.
const BOOTSTRAP_GRANT_MS_MAX: u64 = 30_000;

/// The two rounds of an election.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Round {
    PreVote,
    Vote,
}

/// The state of an election in which this node is a candidate.
#[derive(Clone, Debug)]
pub(super) struct CandidateState {
    /// Whether this is a pre-vote, which checks that the node could win before it starts a new epoch
    /// (KIP-996).
    is_pre_vote: bool,
    ballots: Vec<Ballot>,
}

/// The vote of one other voter.
#[derive(Clone, Debug)]
struct Ballot {
    voter: Voter,
    state: VoteState,
    /// Whether the last request got no response from the voter.
    is_down: bool,
    is_unconfirmed: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum VoteState {
    /// The vote request is to be sent at this time.
    Unsent(MonoMs),
    /// The vote request is in flight.
    InFlight(RequestId),
    Granted,
    Rejected,
}

impl CandidateState {
    /// `vote` is this node's own vote in the current epoch.
    pub(super) fn assert_invariants(&self, own_key: ReplicaKey, vote: Option<ReplicaKey>) {
        assert!(self.is_pre_vote || vote == Some(own_key), "the candidate has voted for {vote:?}");

        for (index, Ballot { voter, .. }) in self.ballots.iter().enumerate() {
            let is_repeated = self.ballots[..index].iter().any(|earlier| earlier.voter.node == voter.node);
            assert!(!is_repeated && !own_key.matches(voter), "a vote would count twice: {self:?}");
        }
    }

    fn count(&self, state: VoteState) -> usize {
        self.ballots.iter().filter(|ballot| ballot.state == state).count()
    }

    /// The voters that granted their vote, not including the candidate.
    pub(super) fn granting_voters(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.ballots
            .iter()
            .filter(|ballot| ballot.state == VoteState::Granted)
            .map(|ballot| ballot.voter.node)
    }
}

impl Member {
    /// Starts an election in a new epoch, or a pre-vote in the current epoch.
    pub(super) fn become_candidate(&mut self, cx: EventContext<'_>, round: Round) {
        let is_pre_vote = round == Round::PreVote;
        if !is_pre_vote {
            self.observer.begin_epoch();
            self.voted = Some((self.epoch(), self.key()));
        }

        // This node has given up on the leader, so it will also grant the pre-votes of other candidates.
        self.observer.mark_leader_lost();
        let others = cx.log.voters.all.iter().filter(|voter| !self.key().matches(voter));
        let ballots = others.map(|voter| Ballot {
            voter: voter.clone(),
            state: VoteState::Unsent(cx.now),
            is_down: false,
            is_unconfirmed: false,
        });
        self.role = Role::Candidate(CandidateState { is_pre_vote, ballots: ballots.collect() });
        self.role_epoch = self.epoch();
        self.in_flight_fetch = None;
        self.election_at = self.election_timeout(cx.now);
    }

    /// Advances the election: acts on its outcome or timeout, or sends the vote requests that are due.
    pub(super) fn poll_candidate(&mut self, cx: EventContext<'_>) -> Next {
        let Role::Candidate(candidate) = &self.role else { return Next::Again };
        let is_pre_vote = candidate.is_pre_vote;

        let other_count = candidate.ballots.len();
        let voter_count = cx.log.voters.all.len();
        // The candidate's own vote counts towards the majority only if it is in the voter set.
        let majority = voter_count / 2 + 1 - usize::from(other_count < voter_count);
        let granted_count = candidate.count(VoteState::Granted);
        let is_sound = |ballot: &&Ballot| ballot.state == VoteState::Granted && !ballot.is_unconfirmed;
        let is_doubtful = is_pre_vote
            && (!self.is_confirmed || candidate.ballots.iter().filter(is_sound).count() < majority);
        if is_doubtful && granted_count >= majority {
            let since = self.recovery.as_ref().map_or(cx.now, |recovery| recovery.start);
            self.recovery = Some(since..since.plus_ms(self.recovery_wait_ms(candidate)));
        }

        // A majority with empty disks may be the remains of a cluster whose last copy of the log is on a
        // voter that is down.
        let needed = if is_pre_vote && cx.log.end == Offset(0) {
            other_count
        } else if is_doubtful && Some(cx.now) < self.recovery_until() {
            let is_awaited =
                |ballot: &&Ballot| self.settings.has_crashed && !self.is_confirmed || !ballot.is_down;
            majority.max(candidate.ballots.iter().filter(is_awaited).count())
        } else {
            majority
        };
        if granted_count >= needed {
            if is_pre_vote {
                if is_doubtful && granted_count < other_count {
                    self.observer.skip_to(next_era(cx.log.last_epoch()));
                }
                self.become_candidate(cx, Round::Vote);
            } else {
                self.awaited_election = self.describe_wait(cx);
                self.become_leader(cx);
            }
            return Next::Again;
        }

        let is_lost = other_count - candidate.count(VoteState::Rejected) < needed;
        if self.is_stopping || cx.now >= self.election_at || is_pre_vote && is_lost {
            if is_pre_vote || self.is_stopping {
                self.become_follower(cx);
            } else {
                self.become_candidate(cx, Round::PreVote);
            }
            return Next::Again;
        }

        self.send_vote_requests(cx)
    }

    /// Returns for how long a doubtful majority waits for the other voters.
    fn recovery_wait_ms(&self, candidate: &CandidateState) -> u64 {
        let MemberSettings { election_timeout_ms, recovery_wait, has_crashed, stopped_nodes, .. } =
            &self.settings;
        let mut lacking = candidate.ballots.iter().filter(|ballot| ballot.state != VoteState::Granted);
        let has_stopped = |node| stopped_nodes.contains(&node) && !self.responders.contains(&node);
        if self.is_confirmed {
            // A node that has been following waits only for the responses that are on their way.
            *election_timeout_ms
        } else if *has_crashed && !lacking.all(|ballot| has_stopped(ballot.voter.node)) {
            recovery_wait.second_ms
        } else {
            recovery_wait.all_ms
        }
    }

    /// Describes the wait that ends with this node's first election, so that its controller need not repeat it.
    fn describe_wait(&self, cx: EventContext<'_>) -> Option<AwaitedElection> {
        let recovery = self.recovery.as_ref().filter(|_| !self.is_confirmed)?;
        let voters = cx.log.voters.all.iter().map(|voter| voter.node);
        let (present, absent) =
            voters.partition(|node| *node == self.key().node || self.responders.contains(node));
        Some(AwaitedElection { waiting_since: recovery.start, present, absent, log_end: cx.log.end })
    }

    fn send_vote_requests(&mut self, cx: EventContext<'_>) -> Next {
        let Role::Candidate(CandidateState { is_pre_vote, mut ballots }) =
            std::mem::replace(&mut self.role, Role::Follower)
        else {
            return Next::Again;
        };

        let mut next = self.election_at;
        for Ballot { voter, state, .. } in &mut ballots {
            match (*state, self.address_to_try(voter.node, cx.log)) {
                (VoteState::Unsent(when), Some(address)) if when <= cx.now => {
                    let vote = Vote {
                        candidate: self.key(),
                        voter: Some(ReplicaKey { node: voter.node, directory: voter.directory }),
                        epoch: self.epoch(),
                        last_epoch: cx.log.last_epoch(),
                        end: cx.log.end,
                        is_pre_vote,
                    };
                    *self.addresses_tried.entry(voter.node).or_default() += 1;
                    *state = VoteState::InFlight(self.send_request(address, Request::Vote(vote)));
                }
                (VoteState::Unsent(when), Some(_)) => next = next.min(when),
                _ => {}
            }
        }

        self.role = Role::Candidate(CandidateState { is_pre_vote, ballots });
        Next::WaitUntil(next)
    }

    /// Returns the address for the next vote request to `voter`. The voters of a dynamic quorum may have
    /// moved since the log recorded their addresses, so the bootstrap servers are tried in turn. That is safe
    /// because a node rejects a request that is addressed to another voter.
    fn address_to_try(&self, voter: NodeId, log: &LogSummary) -> Option<Address> {
        let recorded = self.node_address(voter, log);
        if !log.voters.is_dynamic {
            return recorded;
        }

        let listed = self
            .settings
            .observer
            .bootstrap_servers
            .iter()
            .filter(|listed| Some(*listed) != recorded.as_ref());
        let addresses: Vec<&Address> = recorded.iter().chain(listed).collect();
        let tried = self.addresses_tried.get(&voter).copied().unwrap_or(0);
        Some(addresses[tried.checked_rem(addresses.len())?].clone())
    }

    /// Counts the response to a vote request. If the voter did not respond, the request is retried.
    pub(super) fn count_vote(&mut self, cx: EventContext<'_>, request_id: RequestId, reply: Option<&Reply>) {
        let Role::Candidate(candidate) = &mut self.role else { return };
        let Some(ballot) =
            candidate.ballots.iter_mut().find(|ballot| ballot.state == VoteState::InFlight(request_id))
        else {
            return;
        };

        let is_another_node =
            |reply: &&Reply| cx.log.voters.is_dynamic && reply.error == ErrorCode::InvalidVoterKey;
        let reply = reply.filter(|reply| !is_another_node(reply));
        ballot.is_down = reply.is_none();
        let Some(reply) = reply else {
            ballot.state = VoteState::Unsent(cx.now.plus_ms(self.settings.observer.retry_backoff_ms));
            return;
        };

        ballot.state = if reply.is_granted { VoteState::Granted } else { VoteState::Rejected };
        ballot.is_unconfirmed = reply.is_unconfirmed;
        self.responders.insert(ballot.voter.node);
        // The next request goes to the same address.
        self.addresses_tried.entry(ballot.voter.node).and_modify(|tried| *tried = tried.saturating_sub(1));
    }

    /// Handles a voter that does not support pre-votes. It counts as willing, because only a real election can tell.
    /// A candidate with an empty log needs actual consent.
    pub(super) fn skip_pre_vote(&mut self, cx: EventContext<'_>, request_id: RequestId) {
        let Role::Candidate(candidate) = &mut self.role else { return };
        let in_flight = VoteState::InFlight(request_id);
        if let Some(ballot) = candidate.ballots.iter_mut().find(|ballot| ballot.state == in_flight) {
            self.responders.insert(ballot.voter.node);
            let is_willing = candidate.is_pre_vote && cx.log.end > Offset(0);
            ballot.state = if is_willing { VoteState::Granted } else { VoteState::Rejected };
        }
    }

    /// Handles a vote request. Returns the error code and whether the vote is granted.
    pub(super) fn handle_vote_request(&mut self, cx: EventContext<'_>, vote: &Vote) -> (ErrorCode, bool) {
        let is_consistent =
            if vote.is_pre_vote { vote.last_epoch <= vote.epoch } else { vote.last_epoch < vote.epoch };
        if !is_consistent || vote.last_epoch.0 < 0 || vote.end.0 < 0 || vote.candidate.node.0 < 0 {
            return (ErrorCode::InvalidRequest, false);
        }
        if vote.epoch < self.epoch() {
            return (ErrorCode::FencedLeaderEpoch, false);
        }

        // A vote request carries an epoch but names no leader.
        if self
            .update_leader(cx, LeaderHint { epoch: vote.epoch, leader: NodeId(-1), address: None })
            .is_err()
        {
            return (ErrorCode::InvalidRequest, false);
        }
        if self.role_epoch < self.epoch() && !matches!(self.role, Role::Follower) {
            self.become_follower(cx);
        }

        if !self.is_addressee(vote.voter) {
            return (ErrorCode::InvalidVoterKey, false);
        }

        let addressed_directory = vote.voter.map_or(DirectoryId::UNASSIGNED, |voter| voter.directory);
        let is_granted = is_up_to_date(vote, cx.log)
            && (self.has_voter_history(cx, addressed_directory) || vote.end == Offset(0))
            && if vote.is_pre_vote { self.may_grant_pre_vote() } else { self.may_vote_for(vote.candidate) };

        // A node that wants to bootstrap a quorum addresses no particular voter. Only one such node is
        // allowed at a time, because nodes with different controller lists might each consider themselves the
        // first.
        let is_bootstrap = is_granted && vote.is_pre_vote && vote.voter.is_none() && vote.end == Offset(0);
        if is_bootstrap {
            let is_taken = |(bootstrapper, since): (NodeId, MonoMs)| {
                bootstrapper != vote.candidate.node && cx.now.since_ms(since) < BOOTSTRAP_GRANT_MS_MAX
            };
            if self.bootstrapper.is_some_and(is_taken) {
                return (ErrorCode::None, false);
            }
            self.bootstrapper = Some((vote.candidate.node, cx.now));
        }

        if is_granted && !vote.is_pre_vote && self.vote().is_none() {
            self.voted = Some((self.epoch(), vote.candidate));
            // Standing for election in an epoch that another candidate may win would only disrupt it.
            self.become_follower(cx);
        }
        (ErrorCode::None, is_granted)
    }

    /// Whether to grant a pre-vote, which this node does only if it has no live leader either.
    fn may_grant_pre_vote(&self) -> bool {
        match self.role {
            Role::Leader(_) => false,
            Role::Follower => !self.observer.has_live_leader(),
            Role::Candidate(_) | Role::Resigned => true,
        }
    }

    fn may_vote_for(&self, candidate: ReplicaKey) -> bool {
        let is_open = match &self.role {
            Role::Follower => true,
            Role::Candidate(state) => state.is_pre_vote,
            Role::Leader(_) | Role::Resigned => false,
        };
        is_open && self.followed_leader().is_none() && self.vote().is_none_or(|voted| voted == candidate)
    }
}

/// Whether the candidate's log is at least as up to date as this node's.
fn is_up_to_date(vote: &Vote, log: &LogSummary) -> bool {
    (vote.last_epoch, vote.end) >= (log.last_epoch(), log.end)
}
