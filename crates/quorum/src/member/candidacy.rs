//! Elections: requesting votes as a candidate, and deciding whether to grant this node's vote.

use klamm_cluster::metadata_log::control::Voter;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{DirectoryId, NodeId, Offset};
use klamm_protocol::time::MonoMs;

use super::messages::{Reply, Vote};
use super::{At, Member, Next, QuestionId, ReplicaKey, Request, Role};
use crate::log_facts::LogFacts;
use crate::observer::{Address, Told};

/// How long a node that was allowed to bootstrap a quorum keeps that permission without renewing it. The node
/// repeats its request several times a second until it has bootstrapped the quorum.
const FOUNDER_MS_MAX: u64 = 30_000;

/// The state of an election in which this node is a candidate.
#[derive(Clone, Debug)]
pub(super) struct Poll {
    /// Whether this is a pre-vote, which checks that the node could win before it starts a new epoch
    /// (KIP-996).
    is_pre: bool,
    ballots: Vec<Ballot>,
}

/// The vote of one other voter.
#[derive(Clone, Debug)]
struct Ballot {
    voter: Voter,
    answer: Said,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Said {
    /// The vote request is to be sent at this time.
    Nothing(MonoMs),
    /// The vote request is in flight.
    NothingYet(QuestionId),
    Yes,
    No,
}

impl Poll {
    fn count(&self, answer: Said) -> usize {
        self.ballots.iter().filter(|ballot| ballot.answer == answer).count()
    }

    /// The voters that granted their vote, not including the candidate.
    pub(super) fn granting(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.ballots.iter().filter(|ballot| ballot.answer == Said::Yes).map(|ballot| ballot.voter.node)
    }
}

impl Member {
    /// Starts an election in a new epoch, or a pre-vote in the current epoch.
    pub(super) fn poll(&mut self, at: At<'_>, is_pre: bool) {
        if !is_pre {
            self.observer.begin_epoch();
            self.voted = Some((self.epoch(), self.key()));
        }
        // This node has given up on the leader, so it will also grant the pre-votes of other candidates.
        self.observer.leader_goes();
        let others = at.log.voters.all.iter().filter(|voter| !self.key().is(voter));
        let ballots = others.map(|voter| Ballot { voter: voter.clone(), answer: Said::Nothing(at.now) });
        self.role = Role::Polling(Poll { is_pre, ballots: ballots.collect() });
        self.role_epoch = self.epoch();
        self.fetching = None;
        self.election_at = self.election_timeout(at.now);
    }

    /// Advances the election: acts on its outcome or timeout, or sends the vote requests that are due.
    pub(super) fn polling(&mut self, at: At<'_>) -> Next {
        let Role::Polling(poll) = &self.role else { return Next::Again };
        let is_pre = poll.is_pre;
        let others = poll.ballots.len();
        let voters = at.log.voters.all.len();
        let majority = voters / 2 + 1 - usize::from(others < voters);
        // A majority with empty disks may be the remains of a cluster whose last copy of the log is on a
        // voter that is down.
        let needed = if is_pre && at.log.end == Offset(0) { others } else { majority };
        if poll.count(Said::Yes) >= needed {
            if is_pre {
                self.poll(at, false);
            } else {
                self.lead(at);
            }
            return Next::Again;
        }
        let is_lost = others - poll.count(Said::No) < needed;
        if self.is_stopping || at.now >= self.election_at || is_pre && is_lost {
            if is_pre || self.is_stopping {
                self.follow(at);
            } else {
                self.poll(at, true);
            }
            return Next::Again;
        }
        self.ask_voters(at)
    }

    fn ask_voters(&mut self, at: At<'_>) -> Next {
        let Role::Polling(Poll { is_pre, mut ballots }) = std::mem::replace(&mut self.role, Role::Following)
        else {
            return Next::Again;
        };
        let mut next = self.election_at;
        for Ballot { voter, answer } in &mut ballots {
            match (*answer, self.address_to_try(voter.node, at.log)) {
                (Said::Nothing(when), Some(address)) if when <= at.now => {
                    let vote = Vote {
                        candidate: self.key(),
                        voter: Some(ReplicaKey { node: voter.node, directory: voter.directory }),
                        epoch: self.epoch(),
                        last_epoch: at.log.last_epoch(),
                        end: at.log.end,
                        is_pre,
                    };
                    *self.addresses_tried.entry(voter.node).or_default() += 1;
                    *answer = Said::NothingYet(self.ask(address, Request::Vote(vote)));
                }
                (Said::Nothing(when), Some(_)) => next = next.min(when),
                _ => {}
            }
        }
        self.role = Role::Polling(Poll { is_pre, ballots });
        Next::At(next)
    }

    /// Returns the address for the next vote request to `voter`. The voters of a dynamic quorum may have
    /// moved since the log recorded their addresses, so the bootstrap servers are tried in turn. That is safe
    /// because a node rejects a request that is addressed to another voter.
    fn address_to_try(&self, voter: NodeId, log: &LogFacts) -> Option<Address> {
        let recorded = self.address_of(voter, log);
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
    pub(super) fn count_vote(&mut self, at: At<'_>, question: QuestionId, reply: Option<&Reply>) {
        let Role::Polling(poll) = &mut self.role else { return };
        let Some(ballot) = poll.ballots.iter_mut().find(|ballot| ballot.answer == Said::NothingYet(question))
        else {
            return;
        };
        let is_another_node =
            |reply: &&Reply| at.log.voters.is_dynamic && reply.error == ErrorCode::InvalidVoterKey;
        let Some(reply) = reply.filter(|reply| !is_another_node(reply)) else {
            ballot.answer = Said::Nothing(at.now.plus_ms(self.settings.observer.retry_backoff_ms));
            return;
        };
        ballot.answer = if reply.is_granted { Said::Yes } else { Said::No };
        // The next request goes to the same address.
        self.addresses_tried.entry(ballot.voter.node).and_modify(|tried| *tried = tried.saturating_sub(1));
    }

    /// Handles a vote request. Returns the error code and whether the vote is granted.
    pub(super) fn judge_vote(&mut self, at: At<'_>, vote: &Vote) -> (ErrorCode, bool) {
        let is_possible =
            if vote.is_pre { vote.last_epoch <= vote.epoch } else { vote.last_epoch < vote.epoch };
        if !is_possible || vote.last_epoch.0 < 0 || vote.end.0 < 0 || vote.candidate.node.0 < 0 {
            return (ErrorCode::InvalidRequest, false);
        }
        if vote.epoch < self.epoch() {
            return (ErrorCode::FencedLeaderEpoch, false);
        }
        // A vote request carries an epoch but names no leader.
        if self.learn(at, Told { epoch: vote.epoch, leader: NodeId(-1), address: None }).is_err() {
            return (ErrorCode::InvalidRequest, false);
        }
        if self.role_epoch < self.epoch() && !matches!(self.role, Role::Following) {
            self.follow(at);
        }
        if !self.is_meant(vote.voter) {
            return (ErrorCode::InvalidVoterKey, false);
        }
        let meant = vote.voter.map_or(DirectoryId::UNASSIGNED, |voter| voter.directory);
        let is_granted = is_as_long(vote, at.log)
            && (self.has_its_past(at, meant) || vote.end == Offset(0))
            && if vote.is_pre { self.would_vote() } else { self.may_vote_for(vote.candidate) };
        // A node that wants to bootstrap a quorum addresses no particular voter. Only one such node is
        // allowed at a time, because nodes with different controller lists might each consider themselves the
        // first.
        let is_founding = is_granted && vote.is_pre && vote.voter.is_none() && vote.end == Offset(0);
        if is_founding {
            let is_taken = |(founder, since): (NodeId, MonoMs)| {
                founder != vote.candidate.node && at.now.since_ms(since) < FOUNDER_MS_MAX
            };
            if self.founder.is_some_and(is_taken) {
                return (ErrorCode::None, false);
            }
            self.founder = Some((vote.candidate.node, at.now));
        }
        if is_granted && !vote.is_pre && self.vote().is_none() {
            self.voted = Some((self.epoch(), vote.candidate));
            // Standing for election in an epoch that another candidate may win would only disrupt it.
            self.follow(at);
        }
        (ErrorCode::None, is_granted)
    }

    /// Whether to grant a pre-vote, which this node does only if it has no live leader either.
    fn would_vote(&self) -> bool {
        match self.role {
            Role::Leading(_) => false,
            Role::Following => !self.observer.has_leaders_answer(),
            Role::Polling(_) | Role::Resigned => true,
        }
    }

    fn may_vote_for(&self, candidate: ReplicaKey) -> bool {
        let is_open = match &self.role {
            Role::Following => true,
            Role::Polling(poll) => poll.is_pre,
            Role::Leading(_) | Role::Resigned => false,
        };
        is_open && self.observer.leader().1.is_none() && self.vote().is_none_or(|voted| voted == candidate)
    }
}

/// Whether the candidate's log is at least as up to date as this node's.
fn is_as_long(vote: &Vote, log: &LogFacts) -> bool {
    (vote.last_epoch, vote.end) >= (log.last_epoch(), log.end)
}
