//! Follows the metadata log without a vote: whom to ask for what, and what an answer does to the own log.
//!
//! One question is under way at a time: [`Observer::next`] names it, and its host brings the answer, or that there is
//! none, to [`Observer::answered`]; what comes back is done to the log before the next question. Rules by number are
//! those of the tests that name them.
//!
//! Deliberately absent: connections, files, and the meaning of records.
//!
//! **Invariants:**
//! - What is committed here is never cut, whatever a peer says, and [`Observer::committed`] never falls.
//! - A peer that sends what no controller would is an [`Unfit`]: nothing of its answer counts.

mod answers;
mod records;

use bytes::Bytes;
use klamm_cluster::metadata_log::METADATA_TOPIC_ID;
use klamm_cluster::metadata_log::checkpoint::CheckpointId;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{DirectoryId, LeaderEpoch, NodeId, Offset};
use klamm_protocol::messages::fetch::{
    FetchPartition, FetchRequest, FetchResponse, FetchTopic, ReplicaState,
};
use klamm_protocol::messages::fetch_snapshot::{
    FetchSnapshotRequest, FetchSnapshotResponse, RequestPartitionSnapshot, RequestSnapshotId,
    RequestTopicSnapshot,
};
use klamm_protocol::time::MonoMs;

use crate::log_facts::LogFacts;

/// The metadata log's topic, of which partition 0 is all there is.
pub(crate) const METADATA_TOPIC: &str = "__cluster_metadata";
/// So long a leader holds a fetch back that has nothing to tell.
const FETCH_WAIT_MS: i32 = 500;
/// Behind an answer that helps nobody, as Kafka's `reconnect.backoff.max.ms`.
const UNFIT_BACKOFF_MS: u64 = 1_000;

/// Where a controller listens.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Address {
    /// A name or an address.
    pub host: String,
    /// The port.
    pub port: u16,
}

/// Who observes, and whom he asks.
#[derive(Clone, Debug)]
pub struct ObserverSettings {
    /// The cluster's id, as `meta.properties` has it.
    pub cluster_id: String,
    /// This node.
    pub node: NodeId,
    /// The directory with its metadata log.
    pub directory: DirectoryId,
    /// `controller.quorum.bootstrap.servers`, or the addresses in `controller.quorum.voters`, without this node's own.
    pub bootstrap_servers: Vec<Address>,
    /// `controller.quorum.fetch.timeout.ms`.
    pub fetch_timeout_ms: u64,
    /// `controller.quorum.retry.backoff.ms`.
    pub retry_backoff_ms: u64,
    /// `controller.quorum.fetch.max.bytes`.
    pub fetch_bytes_max: i32,
    /// `controller.quorum.fetch.snapshot.max.bytes`.
    pub fetch_snapshot_bytes_max: i32,
}

/// What to do next.
#[derive(Clone, Debug, PartialEq)]
pub enum Step {
    /// Ask, and bring the answer to [`Observer::answered`].
    Ask(Address, Question),
    /// Nothing before this time.
    Wait(MonoMs),
}

/// What a controller is asked.
#[derive(Clone, Debug, PartialEq)]
pub enum Question {
    /// For records.
    Fetch(FetchRequest),
    /// For a part of a snapshot.
    FetchSnapshot(FetchSnapshotRequest),
}

/// What it answers.
#[derive(Clone, Debug, PartialEq)]
pub enum Answer {
    /// To [`Question::Fetch`].
    Fetch(FetchResponse),
    /// To [`Question::FetchSnapshot`].
    FetchSnapshot(FetchSnapshotResponse),
}

/// What an answer does to the own log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Nothing.
    None,
    /// These batches follow its end.
    Append(Bytes),
    /// It ends here.
    Truncate(Offset),
    /// A part of a snapshot. With the last one the log begins anew at the snapshot's end, unless the bytes are none.
    Snapshot {
        /// Which.
        id: CheckpointId,
        /// Where in its file they belong; 0 begins it, whatever there was of it.
        position: u64,
        /// The bytes.
        bytes: Bytes,
        /// Nothing follows.
        is_last: bool,
    },
}

/// What no controller of this cluster would send.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unfit {
    /// It belongs to another cluster.
    #[error(
        "it belongs to another cluster than this node, whose cluster.id is {0}; name the controllers of that one, or a \
         directory that was formatted for theirs"
    )]
    OtherCluster(String),
    /// Another node answers at a voter's address.
    #[error(
        "it is not the voter that controller.quorum.voters names there; the setting has to be the same on all controllers"
    )]
    OtherVoter,
    /// It refuses the question itself.
    #[error("it answers {}", .0.name())]
    Refuses(ErrorCode),
    /// The answer is to another question.
    #[error("its answer is not about what it was asked for")]
    OffTopic,
    /// Two nodes say that they lead.
    #[error("it names node {named} as leader of epoch {epoch}, which node {known} leads")]
    SecondLeader {
        /// The epoch.
        epoch: LeaderEpoch,
        /// Its leader.
        known: NodeId,
        /// The other one.
        named: NodeId,
    },
    /// It names this node, which leads nothing.
    #[error("it says that this node, {0}, leads: a controller has this node.id; choose another")]
    NamesThisNode(NodeId),
    /// Records that are committed would go.
    #[error("it wants the log cut to {to}, and everything below {committed} is committed")]
    CutsCommitted {
        /// To where.
        to: Offset,
        /// What is committed.
        committed: Offset,
    },
    /// Its records do not continue the log.
    #[error("its records cannot follow offset {end}: {reason}")]
    Records {
        /// The log's end.
        end: Offset,
        /// What is wrong.
        reason: String,
    },
}

/// Where a snapshot's download stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Download {
    id: CheckpointId,
    position: i64,
}

/// Who leads, as another node says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Told {
    /// The latest epoch that it knows.
    pub epoch: LeaderEpoch,
    /// Who leads it; -1 for nobody.
    pub leader: NodeId,
    /// Where that controller listens.
    pub address: Option<Address>,
}

/// Who leads an epoch, as far as is known.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Leader {
    node: NodeId,
    /// Unknown if who named it did not say.
    address: Option<Address>,
    /// It has answered a fetch.
    has_answered: bool,
}

/// Follows the quorum's leader.
#[derive(Clone, Debug)]
pub struct Observer {
    settings: ObserverSettings,
    epoch: LeaderEpoch,
    leader: Option<Leader>,
    /// The highest watermark that a leader told.
    watermark: Offset,
    /// Some leader told one since this began.
    knows_watermark: bool,
    committed: Offset,
    download: Option<Download>,
    /// When the leader last told something.
    heard_at: MonoMs,
    retry_at: MonoMs,
    /// Which bootstrap server is next.
    turn: usize,
    /// The epoch of the question under way.
    asked_epoch: LeaderEpoch,
}

impl Observer {
    /// An observer whose log has seen `epoch`, and knows that everything below `committed` is. `turn` is any number: where
    /// it begins among the bootstrap servers.
    #[must_use]
    pub fn new(settings: ObserverSettings, epoch: LeaderEpoch, committed: Offset, turn: usize) -> Self {
        Self {
            settings,
            epoch,
            leader: None,
            watermark: committed,
            knows_watermark: false,
            committed,
            download: None,
            heard_at: MonoMs(0),
            retry_at: MonoMs(0),
            turn,
            asked_epoch: epoch,
        }
    }

    /// Everything below it is committed, and in the log.
    #[must_use]
    pub fn committed(&self) -> Offset {
        self.committed
    }

    /// The latest epoch, and who leads it.
    #[must_use]
    pub fn leader(&self) -> (LeaderEpoch, Option<NodeId>) {
        (self.epoch, self.leader.as_ref().map(|leader| leader.node))
    }

    /// Where that leader listens, if somebody said so.
    #[must_use]
    pub fn leader_address(&self) -> Option<&Address> {
        self.leader.as_ref()?.address.as_ref()
    }

    /// How far the own log is behind what the quorum has committed.
    #[must_use]
    pub fn lag(&self) -> i64 {
        self.watermark.0 - self.committed.0
    }

    /// True if everything is here that a leader has called committed, and one did.
    #[must_use]
    pub fn is_caught_up(&self) -> bool {
        self.knows_watermark && self.lag() == 0
    }

    /// When the leader last told something, or was heard of.
    pub(crate) fn heard_at(&self) -> MonoMs {
        self.heard_at
    }

    /// True if the leader of this epoch has answered, and was not found or heard to go.
    #[must_use]
    pub fn has_leaders_answer(&self) -> bool {
        self.leader.as_ref().is_some_and(|leader| leader.has_answered)
    }

    /// The leader goes, or does not answer.
    pub(crate) fn leader_goes(&mut self) {
        if let Some(leader) = &mut self.leader {
            leader.has_answered = false;
        }
    }

    /// A new epoch of this node's own, in which nobody leads yet.
    pub(crate) fn begin_epoch(&mut self) {
        self.epoch = LeaderEpoch(self.epoch.0.saturating_add(1));
        self.leader = None;
        self.download = None;
    }

    /// This node leads, and knows that everything below `watermark` is committed.
    pub(crate) fn commit(&mut self, watermark: Offset) {
        self.watermark = self.watermark.max(watermark);
        self.knows_watermark = true;
        self.committed = self.committed.max(watermark);
    }

    /// What to do next with the log as it is.
    pub fn next(&mut self, now: MonoMs, log: &LogFacts) -> Step {
        if now < self.retry_at {
            return Step::Wait(self.retry_at);
        }
        let Some(whom) = self.whom_to_ask(now) else { return Step::Wait(now.plus_ms(UNFIT_BACKOFF_MS)) };
        self.asked_epoch = self.epoch;
        let question = match self.download {
            Some(download) => Question::FetchSnapshot(self.fetch_snapshot(download)),
            None => Question::Fetch(self.fetch(log)),
        };
        Step::Ask(whom, question)
    }

    /// Takes in what came of the question under way: its answer, or `None` for a connection that failed or took too long.
    ///
    /// # Errors
    /// [`Unfit`] for what no controller would send: who sent it is asked no more for a while.
    pub fn answered(&mut self, now: MonoMs, log: &LogFacts, answer: Option<Answer>) -> Result<Change, Unfit> {
        let change = match answer {
            None => {
                self.ask_elsewhere(now, self.settings.retry_backoff_ms);
                Ok(Change::None)
            }
            Some(Answer::Fetch(response)) if self.download.is_none() => self.take_fetch(now, log, response),
            Some(Answer::FetchSnapshot(response)) if self.download.is_some() => {
                self.take_snapshot(now, response)
            }
            Some(_) => Err(Unfit::OffTopic),
        };
        // Also who has no vote by its own log: it may have been given one, and be asked whether it misses the leader.
        if now.since_ms(self.heard_at) > self.settings.fetch_timeout_ms {
            self.leader_goes();
        }
        if change.is_err() {
            self.ask_elsewhere(now, UNFIT_BACKOFF_MS);
        }
        change
    }

    /// To be told after each change of the log, which ends at `end`.
    pub fn log_changed(&mut self, end: Offset) {
        self.committed = self.committed.max(self.watermark.min(end));
    }

    /// To be told when what an answer asked for could not be done: somebody else may have better bytes.
    pub fn log_refused(&mut self, now: MonoMs) {
        self.download = None;
        self.ask_elsewhere(now, UNFIT_BACKOFF_MS);
    }

    /// The leader, while it answers; else it and the bootstrap servers in turn, until one names a leader (Q5). `None` if
    /// there is nobody else.
    fn whom_to_ask(&self, now: MonoMs) -> Option<Address> {
        let leader = self.leader.as_ref().and_then(|leader| leader.address.as_ref());
        let is_silent = now.since_ms(self.heard_at) > self.settings.fetch_timeout_ms;
        if let Some(leader) = leader.filter(|_| !is_silent) {
            return Some(leader.clone());
        }
        let servers = &self.settings.bootstrap_servers;
        let place = self.turn % (servers.len() + usize::from(leader.is_some())).max(1);
        servers.get(place).or(leader).cloned()
    }

    /// Nothing came of it: whoever is asked next, it is not the same bootstrap server.
    fn ask_elsewhere(&mut self, now: MonoMs, backoff_ms: u64) {
        self.turn = self.turn.wrapping_add(1);
        self.retry_at = now.plus_ms(backoff_ms);
    }

    fn fetch(&self, log: &LogFacts) -> FetchRequest {
        let partition = FetchPartition {
            partition: 0,
            current_leader_epoch: self.epoch.0,
            fetch_offset: log.end.0,
            last_fetched_epoch: log.last_epoch().0,
            log_start_offset: -1,
            partition_max_bytes: 0,
            replica_directory_id: self.settings.directory.0,
            high_watermark: self.committed.0,
        };
        let topic = FetchTopic {
            topic: METADATA_TOPIC.into(),
            topic_id: METADATA_TOPIC_ID.0,
            partitions: vec![partition],
        };
        FetchRequest {
            cluster_id: Some(self.settings.cluster_id.clone().into()),
            replica_state: ReplicaState { replica_id: self.settings.node.0, replica_epoch: -1 },
            max_wait_ms: FETCH_WAIT_MS,
            min_bytes: 0,
            max_bytes: self.settings.fetch_bytes_max,
            topics: vec![topic],
            ..Default::default()
        }
    }

    fn fetch_snapshot(&self, download: Download) -> FetchSnapshotRequest {
        let Download { id, position } = download;
        let partition = RequestPartitionSnapshot {
            partition: 0,
            current_leader_epoch: self.epoch.0,
            snapshot_id: RequestSnapshotId { end_offset: id.end_offset.0, epoch: id.epoch.0 },
            position,
            replica_directory_id: self.settings.directory.0,
        };
        FetchSnapshotRequest {
            cluster_id: Some(self.settings.cluster_id.clone().into()),
            replica_id: self.settings.node.0,
            max_bytes: self.settings.fetch_snapshot_bytes_max,
            topics: vec![RequestTopicSnapshot { name: METADATA_TOPIC.into(), partitions: vec![partition] }],
        }
    }
}
