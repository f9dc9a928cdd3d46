//! The quorum as described by a metadata log: whether it is static or dynamic, and its voters.
//!
//! A static quorum (`kraft.version` 0) is defined in the configuration. Its voters are repeated only in
//! LeaderChange records and in the `currentVoters` field of `quorum-state`. A dynamic quorum (`kraft.version`
//! 1, KIP-853) is defined by control records in the log and its snapshots. An existing quorum keeps the kind
//! that it has.

use klamm_protocol::ids::NodeId;

use super::checkpoint::Checkpoint;
use super::control::{ControlRecord, Voter};

/// The quorum according to the control records read so far.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Quorum {
    /// The level of `kraft.version`. `None` is equivalent to 0.
    pub kraft_version: Option<i16>,
    /// The voters of a dynamic quorum.
    pub voters: Option<Vec<Voter>>,
    /// The voters at the time of the latest leader election.
    pub last_election_voters: Vec<NodeId>,
}

impl Quorum {
    /// Returns the quorum that a snapshot describes.
    #[must_use]
    pub fn from_checkpoint(checkpoint: &Checkpoint) -> Self {
        Self {
            kraft_version: checkpoint.kraft_version,
            voters: checkpoint.voters.clone(),
            last_election_voters: Vec::new(),
        }
    }

    /// Returns a dynamic quorum with one voter, which is how a directory formatted by Klamm starts
    /// (docs/adr/0001).
    #[must_use]
    pub fn dynamic(voter: Voter) -> Self {
        Self { kraft_version: Some(1), voters: Some(vec![voter]), last_election_voters: Vec::new() }
    }

    /// Applies a control record from the log.
    pub fn apply(&mut self, record: &ControlRecord) {
        match record {
            ControlRecord::KraftVersion(version) => self.kraft_version = Some(*version),
            ControlRecord::KraftVoters(voters) => self.voters = Some(voters.clone()),
            ControlRecord::LeaderChange(change) => self.last_election_voters.clone_from(&change.voters),
            ControlRecord::SnapshotHeader { .. }
            | ControlRecord::SnapshotFooter
            | ControlRecord::Other(_) => {}
        }
    }

    /// Returns whether the voters are stored in the log (KIP-853).
    #[must_use]
    pub fn is_dynamic(&self) -> bool {
        self.kraft_version.unwrap_or(0) >= 1
    }
}
