//! What a node stores about one replica besides its log, and what it does when something is wrong with that replica.
//!
//! [`on_open`] compares the stored [`ReplicaRecord`] with the files, and [`Replica::next_steps`] decides what to do.
//!
//! A replica has a *lost end* if it may lack records that it has confirmed. The cause makes no difference: a shortened log, a
//! missing directory or disk, a damaged commit journal and a damaged record all lead to these states. A replica that is elected
//! uncleanly in place of such a one inherits the loss ([`Replica::on_election`]).
//!
//! | State | Condition | Step | Next state |
//! |---|---|---|---|
//! | Whole | There is no lost end. | None | Any, when the log is opened |
//! | Candidate | It could still be elected, and so could another replica. | [`Step::GiveWay`] | Waiting |
//! | Waiting | It is not a candidate, or it is the last one. | None; it fetches if there is a leader. | Rejoined or Leading |
//! | Rejoined | A leader has admitted it to the ISR since the loss. | [`Step::Heal`] | Whole |
//! | Leading | It is the only replica, or leads as the only one in sync, and has not rejoined. | [`Step::GiveUp`] | Aborting |
//! | Aborting | Transactions from before the loss may still be open. | [`Step::AbortTransactions`] | Whole |
//!
//! Its [`Health`] is independent of that:
//!
//! | Health | Steps |
//! |---|---|
//! | The log is not open. | [`Step::Resign`], and [`Step::Repair`] if its files are the cause |
//! | Its directory has failed. | [`Step::Resign`], unless the directory's own report covers the replica |
//! | Its disk is full. | [`Step::Resign`] |
//! | The log is damaged, or suspected of that. | [`Step::Repair`] |
//!
//! **Invariants:**
//! - The record is durable before any evidence of a loss is removed.
//! - A leader with a lost end serves nothing.
//! - Only the metadata proves that a replica has rejoined. How soon anything looks at it makes no difference.

mod format;
mod opening;
mod record;

use klamm_protocol::ids::{LeaderEpoch, Offset};
use klamm_protocol::time::WallMs;

pub use format::{DecodeError, RECORD_BYTES};
pub use opening::{Files, Found, JournalState, on_open};
pub use record::{Cause, LostEnd, ReplicaRecord, StartOrigin, UNKNOWN};

/// A replica's place in its partition, according to the cluster's metadata.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Membership {
    /// Who leads the partition.
    pub leader: Leader,
    /// How this replica could be elected.
    pub candidacy: Candidacy,
    /// Whether the partition has no other replica.
    pub is_sole: bool,
    /// Whether the leader was elected uncleanly, and has not confirmed its recovery (KIP-704).
    pub is_recovering: bool,
    /// Whether another replica is in the ISR.
    pub has_other_in_sync: bool,
    /// Whether another replica is in the ISR or the ELR.
    pub has_other_candidate: bool,
    /// Whether any replica has been reported as lost. It may still have more records than this one.
    pub has_lost_replica: bool,
}

/// The leader of a partition, as one replica sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Leader {
    /// This replica.
    This,
    /// Another replica.
    Other,
    /// The partition has none.
    Nobody,
}

/// How a replica could be elected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Candidacy {
    /// It is in the ISR.
    InSync,
    /// It is in the ELR (KIP-966).
    Eligible,
    /// It is a last known leader, whose election is unclean.
    LastKnown,
    /// Only an unclean election could choose it.
    Outside,
}

/// What the metadata has shown about a replica since its log was opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// It is in the ISR, but no leader has compared its log since.
    Unproven,
    /// It is in the ELR, and no leader has compared its log since.
    Eligible,
    /// It is in neither.
    Excluded,
    /// A leader has admitted it to the ISR.
    Rejoined,
}

/// The condition of a replica's files and disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Health {
    /// The log is open.
    Open {
        /// Whether it can take no more records, and another replica has all that it has.
        is_full: bool,
        /// Whether damage is known or suspected.
        is_damaged: bool,
    },
    /// Its log directory has failed.
    Offline {
        /// Whether the controller knows that the replica is in that directory.
        is_location_known: bool,
    },
    /// The log could not be opened.
    Unopened {
        /// Whether its own files are the cause, so that a new copy would open.
        is_damaged: bool,
    },
}

/// Everything on which the decision about a replica depends.
#[derive(Clone, Copy, Debug)]
pub struct Replica {
    /// Its stored record.
    pub record: ReplicaRecord,
    /// See [`Standing::observe`].
    pub standing: Standing,
    /// Its current place in the partition.
    pub membership: Membership,
    /// The condition of its files and disk.
    pub health: Health,
    /// Whether it is a mirror's copy, whose source decides where its log continues.
    pub is_copy: bool,
}

/// What a node must do for a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Step {
    /// Leave the ISR because it cannot serve.
    Resign(Resignation),
    /// Repair the log from the other replicas.
    Repair,
    /// Leave the ISR and the ELR, so that a replica that has the lost records leads.
    GiveWay,
    /// Report the committed records that the leader lacks too, if there are any, and forget the lost end.
    Heal,
    /// Forget the lost end of a mirror's copy.
    Forget,
    /// Report the loss, and continue after every offset that may have been used.
    GiveUp,
    /// Have the coordinators abort the transactions that wrote to the partition before the loss.
    AbortTransactions,
}

/// Why a replica cannot serve.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Resignation {
    /// Its disk is full.
    Full,
    /// Its log is not open.
    Unopened,
}

impl Health {
    /// An open log without a fault.
    pub const SOUND: Self = Self::Open { is_full: false, is_damaged: false };
}

impl Membership {
    /// The only replica of a partition, while it leads.
    pub const SOLE_LEADER: Self = Self {
        leader: Leader::This,
        candidacy: Candidacy::InSync,
        is_sole: true,
        is_recovering: false,
        has_other_in_sync: false,
        has_other_candidate: false,
        has_lost_replica: false,
    };

    /// Returns whether a clean election could choose the replica.
    #[must_use]
    pub fn is_candidate(self) -> bool {
        self.is_sole || matches!(self.candidacy, Candidacy::InSync | Candidacy::Eligible)
    }
}

impl Standing {
    /// Returns the standing after new metadata. Metadata in between may have been skipped: a replica that was excluded and is now
    /// a candidate has been in the ISR, and only a leader or an unclean election can have put it there.
    #[must_use]
    pub fn observe(self, membership: Membership) -> Self {
        match (self, membership.candidacy) {
            (Self::Rejoined, _) => Self::Rejoined,
            _ if !membership.is_candidate() => Self::Excluded,
            (Self::Excluded, Candidacy::InSync | Candidacy::Eligible) if !membership.is_recovering => {
                Self::Rejoined
            }
            (Self::Eligible, Candidacy::InSync) if membership.leader == Leader::Other => Self::Rejoined,
            (_, Candidacy::Eligible) => Self::Eligible,
            _ => Self::Unproven,
        }
    }
}

impl Replica {
    /// Returns the record and the standing with which this replica begins to lead, if it inherits a loss. Its log ends at `end`.
    ///
    /// `is_marked` is true if the controller has skipped epochs, which it does if no log has all that a replica had committed. Any
    /// other unclean election leaves the records on a replica that can return and report them.
    #[must_use]
    pub fn on_election(
        &self,
        elected: Membership,
        is_marked: bool,
        (epoch, end): (LeaderEpoch, Offset),
        now: WallMs,
    ) -> Option<(ReplicaRecord, Standing)> {
        // The lost replica takes its report back as soon as there is a leader.
        let follows_loss = is_marked || elected.has_lost_replica || self.membership.has_lost_replica;
        let is_unclean = elected.leader == Leader::This && elected.is_recovering && !elected.is_sole;
        if !(is_unclean && follows_loss) {
            return None;
        }

        let inherited = LostEnd { epoch, kept_end: end, ..LostEnd::unbounded(Cause::Election, now) };
        // Its own loss tells how far the offsets have got only if it was the last leader.
        let lost = match self.record.lost_end {
            Some(own) if self.membership.is_candidate() || own.is_given_up => own,
            Some(own) => own.and(inherited),
            None => inherited,
        };
        Some((ReplicaRecord { lost_end: Some(lost), ..self.record }, Standing::Unproven))
    }

    /// Returns the steps that are due. They do not depend on each other.
    pub fn next_steps(&self) -> impl Iterator<Item = Step> + use<> {
        let (resignation, is_damaged) = match self.health {
            Health::Open { is_full, is_damaged } => (is_full.then_some(Resignation::Full), is_damaged),
            Health::Offline { is_location_known } => {
                ((!is_location_known).then_some(Resignation::Unopened), false)
            }
            Health::Unopened { is_damaged } => (Some(Resignation::Unopened), is_damaged),
        };
        let may_leave = self.membership.candidacy == Candidacy::InSync && self.membership.has_other_candidate;

        let resign = resignation.filter(|_| may_leave).map(Step::Resign);
        let repair = is_damaged.then_some(Step::Repair);
        let abort = self.record.aborts_before.map(|_| Step::AbortTransactions);
        [resign, repair, self.end_step(), abort].into_iter().flatten()
    }

    /// Returns the step that is due for the lost end, if there is one.
    #[must_use]
    pub fn end_step(&self) -> Option<Step> {
        let Self { standing, membership, .. } = *self;
        let lost = self.record.lost_end.filter(|_| matches!(self.health, Health::Open { .. }))?;

        // A log that is opened late may find its loss while it leads.
        let has_successor = membership.has_other_in_sync && !lost.is_given_up;
        let must_lead = membership.leader == Leader::This && !has_successor || membership.is_sole;
        if standing == Standing::Rejoined || must_lead {
            return Some(match standing {
                _ if self.is_copy => Step::Forget,
                Standing::Rejoined => Step::Heal,
                _ => Step::GiveUp,
            });
        }

        // The last candidate stays one, unless another replica is likely to have more. The controller then compares the logs.
        let has_rival = membership.has_other_candidate || membership.has_lost_replica || lost.is_total();
        (standing != Standing::Excluded && membership.is_candidate() && has_rival).then_some(Step::GiveWay)
    }
}
