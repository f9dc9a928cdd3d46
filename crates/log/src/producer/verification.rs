//! Tracks which producers the transaction coordinator has verified to begin a transaction in this log
//! (KIP-890).
//!
//! A batch that begins a transaction is accepted only after the coordinator has verified the transaction.
//! Otherwise the transaction might never be ended.
//!
//! Verification takes time, and a marker may arrive in the meantime. The marker removes the verification
//! entry, so a response that carries a ticket from before the marker does not verify any batch after it (see
//! `log/tests/transactions.rs`).
//!
//! This is soft state. After a log is reopened or truncated, it has no entries and producers are verified
//! again. The same applies to an entry that was evicted because there were too many.
//!
//! **Invariants:**
//!
//! - A ticket is never reused within a process, so a response for an earlier instance of the log, such as one
//!   in another directory, matches no entry.
//! - A batch or marker removes the producer's entries for its epoch and for earlier epochs.
//! - A producer without an entry is not verified.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};

use klamm_protocol::ids::{ProducerEpoch, ProducerId};
use klamm_protocol::records::BatchHeader;

/// Half of the sequence number space. A number that is further ahead than this counts as earlier.
const SEQUENCES_AHEAD_MAX: i64 = 1 << 30;

/// The maximum number of entries per log, which take at most half a megabyte. While a coordinator cannot
/// respond, every producer that tries to begin a transaction leaves an entry behind for a day. In normal
/// operation, this many producers are never between verification and their first batch at the same time.
const VERIFICATIONS_MAX: usize = 4096;

static LAST_TICKET: AtomicU64 = AtomicU64::new(0);

/// Identifies one verification with the transaction coordinator.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct VerificationTicket(u64);

impl VerificationTicket {
    /// Returns a new ticket. Later tickets are larger. The number has no other meaning, because all logs
    /// share the counter.
    fn next() -> Self {
        Self(LAST_TICKET.fetch_add(1, Ordering::Relaxed) + 1)
    }
}

/// Omits the number, because it differs from run to run.
impl fmt::Debug for VerificationTicket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("VerificationTicket").finish_non_exhaustive()
    }
}

/// Describes a batch that would begin a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TransactionClaim {
    /// The id of the batch's producer.
    pub producer_id: ProducerId,
    /// The producer's epoch.
    pub producer_epoch: ProducerEpoch,
    /// The batch's first sequence number, or -1 for a batch from a coordinator.
    pub base_sequence: i32,
    /// Whether the producer bumps its epoch for every transaction (transaction version 2).
    pub bumps_epoch: bool,
}

/// The verification state of one producer in one epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Verification {
    ticket: VerificationTicket,
    began_ms: i64,
    /// The lowest sequence number among the batches being verified. If a later batch were accepted first, the
    /// earlier one would fail permanently.
    lowest_sequence: i32,
    pub bumps_epoch: bool,
    pub is_verified: bool,
    /// The number of verification requests that are waiting for a response or never received one.
    asking_count: u32,
}

impl Verification {
    /// Returns the lowest sequence number that is being verified, if it is before `base_sequence`.
    pub(crate) fn earlier_than(&self, base_sequence: i32) -> Option<i32> {
        is_before(self.lowest_sequence, base_sequence).then_some(self.lowest_sequence)
    }
}

/// The verification state of all producers of one log.
#[derive(Debug, Default)]
pub(crate) struct Verifications {
    of: BTreeMap<(ProducerId, ProducerEpoch), Verification>,
}

impl Verifications {
    pub(crate) fn get(&self, id: ProducerId, epoch: ProducerEpoch) -> Option<&Verification> {
        self.of.get(&(id, epoch))
    }

    /// Begins a verification, or joins the existing one for the same producer and epoch. If there are too
    /// many entries, the oldest one is evicted.
    pub(crate) fn begin(&mut self, claim: &TransactionClaim, now_ms: i64) -> VerificationTicket {
        let key = (claim.producer_id, claim.producer_epoch);
        if self.of.len() >= VERIFICATIONS_MAX && !self.of.contains_key(&key) {
            let oldest = self.of.iter().min_by_key(|(_, entry)| entry.ticket.0).map(|(known, _)| *known);
            if let Some(known) = oldest {
                self.of.remove(&known);
            }
        }
        let entry = self.of.entry(key).or_insert_with(|| Verification {
            ticket: VerificationTicket::next(),
            began_ms: now_ms,
            lowest_sequence: claim.base_sequence,
            bumps_epoch: claim.bumps_epoch,
            is_verified: false,
            asking_count: 0,
        });
        entry.asking_count = entry.asking_count.saturating_add(1);
        if is_before(claim.base_sequence, entry.lowest_sequence) {
            entry.lowest_sequence = claim.base_sequence;
        }
        entry.ticket
    }

    /// Records that the coordinator has verified the transaction.
    pub(crate) fn confirm(&mut self, id: ProducerId, epoch: ProducerEpoch, ticket: VerificationTicket) {
        if let Some(entry) = self.of.get_mut(&(id, epoch)).filter(|entry| entry.ticket == ticket) {
            entry.asking_count = entry.asking_count.saturating_sub(1);
            entry.is_verified = true;
        }
    }

    /// Records that the coordinator does not know the transaction, and that a retry would not help.
    pub(crate) fn refuse(&mut self, id: ProducerId, epoch: ProducerEpoch, ticket: VerificationTicket) {
        if let Some(entry) = self.of.get_mut(&(id, epoch)).filter(|entry| entry.ticket == ticket) {
            entry.asking_count = entry.asking_count.saturating_sub(1);
            if entry.asking_count == 0 && !entry.is_verified {
                self.of.remove(&(id, epoch));
            }
        }
    }

    /// Removes the entries that an appended batch makes obsolete, because its transaction is now open or has
    /// ended.
    pub(crate) fn note_batch(&mut self, header: &BatchHeader) {
        if self.of.is_empty() || !header.attributes.is_transactional() {
            return;
        }
        let id = header.producer_id;
        let epoch = header.producer_epoch;
        let of_producer = (id, ProducerEpoch(i16::MIN))..=(id, epoch);
        let stays = |known: &(ProducerId, ProducerEpoch), entry: &Verification| {
            // The marker carries the epoch of the next transaction, whose verification may already have
            // begun.
            header.attributes.is_control() && entry.bumps_epoch && known.1 == epoch
        };
        let gone: Vec<_> = self
            .of
            .range(of_producer)
            .filter(|(known, entry)| !stays(known, entry))
            .map(|(known, _)| *known)
            .collect();
        for known in gone {
            self.of.remove(&known);
        }
    }

    /// Removes the entries that are older than `expiration_ms`, the expiration time for producers.
    pub(crate) fn expire(&mut self, now_ms: i64, expiration_ms: i64) {
        self.of.retain(|_, entry| now_ms.saturating_sub(entry.began_ms) < expiration_ms);
    }

    /// Removes all entries, because the log has changed since they were created.
    pub(crate) fn clear(&mut self) {
        self.of.clear();
    }
}

/// Returns whether the sequence number `first` comes before `second`. Sequence numbers wrap around after
/// 2^31 - 1.
fn is_before(one: i32, other: i32) -> bool {
    let ahead = (i64::from(other) - i64::from(one)).rem_euclid(1 << 31);
    ahead > 0 && ahead < SEQUENCES_AHEAD_MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: ProducerId = ProducerId(7);

    fn claim(epoch: i16, base_sequence: i32, bumps_epoch: bool) -> TransactionClaim {
        TransactionClaim { producer_id: ID, producer_epoch: ProducerEpoch(epoch), base_sequence, bumps_epoch }
    }

    fn is_verified(known: &Verifications, epoch: i16) -> Option<bool> {
        known.get(ID, ProducerEpoch(epoch)).map(|entry| entry.is_verified)
    }

    #[test]
    fn concurrent_verifications_share_a_ticket_and_track_the_lowest_sequence() {
        let mut known = Verifications::default();
        let ticket = known.begin(&claim(0, 5, false), 0);
        assert_eq!(known.begin(&claim(0, 3, false), 1), ticket);
        assert_eq!(known.begin(&claim(0, 9, false), 2), ticket);
        let entry = known.get(ID, ProducerEpoch(0)).unwrap();
        assert_eq!([3, 5, i32::MAX].map(|sequence| entry.earlier_than(sequence)), [None, Some(3), None]);
        let next = known.begin(&claim(1, 0, false), 2);
        assert_ne!(next, ticket, "a new epoch starts a new verification");
        known.confirm(ID, ProducerEpoch(1), ticket);
        assert_eq!((is_verified(&known, 0), is_verified(&known, 1)), (Some(false), Some(false)));
    }

    #[test]
    fn sequence_comparison_handles_wraparound() {
        for (one, other, is) in [
            (0, 1, true),
            (1, 0, false),
            (4, 4, false),
            (i32::MAX, 0, true),
            (2, i32::MAX - 1, false),
            (-1, -1, false),
        ] {
            assert_eq!(is_before(one, other), is, "{one} {other}");
        }
    }

    #[test]
    fn rejection_removes_the_entry_only_when_no_other_request_is_pending() {
        let mut known = Verifications::default();
        let ticket = known.begin(&claim(0, 0, false), 0);
        known.begin(&claim(0, 1, false), 0);
        known.refuse(ID, ProducerEpoch(0), ticket);
        known.confirm(ID, ProducerEpoch(0), ticket);
        assert_eq!(is_verified(&known, 0), Some(true));
        known.begin(&claim(0, 1, false), 0);
        known.refuse(ID, ProducerEpoch(0), ticket);
        assert_eq!(is_verified(&known, 0), Some(true), "a verified entry stays verified");
        let ticket = known.begin(&claim(1, 0, false), 0);
        known.refuse(ID, ProducerEpoch(1), ticket);
        assert_eq!(is_verified(&known, 1), None);
    }

    #[test]
    fn old_entries_expire() {
        let mut known = Verifications::default();
        let ticket = known.begin(&claim(0, 0, false), 10);
        known.confirm(ID, ProducerEpoch(0), ticket);
        known.expire(109, 100);
        assert_eq!(is_verified(&known, 0), Some(true));
        known.expire(110, 100);
        assert_eq!(is_verified(&known, 0), None);
    }

    #[test]
    fn oldest_entry_is_evicted_at_the_limit_and_its_ticket_becomes_invalid() {
        let mut known = Verifications::default();
        let of = |id| TransactionClaim { producer_id: ProducerId(id), ..claim(0, 0, false) };
        // The first producer to be verified has the largest id, and later begins a second verification.
        let first = known.begin(&of(i64::MAX), 0);
        let second = known.begin(&of(0), 0);
        for id in 1..VERIFICATIONS_MAX as i64 - 1 {
            known.begin(&of(id), 0);
        }
        assert_eq!(known.begin(&of(i64::MAX), 1), first, "no entry has been evicted yet");
        known.begin(&of(-1), 1);
        assert_eq!(known.of.len(), VERIFICATIONS_MAX);
        let is_verified = |known: &Verifications, id| {
            known.get(ProducerId(id), ProducerEpoch(0)).map(|entry| entry.is_verified)
        };
        known.confirm(ProducerId(i64::MAX), ProducerEpoch(0), first);
        assert_eq!(is_verified(&known, i64::MAX), None);
        assert_ne!(known.begin(&of(i64::MAX), 1), first);
        known.confirm(ProducerId(i64::MAX), ProducerEpoch(0), first);
        assert_eq!(is_verified(&known, i64::MAX), Some(false));
        known.confirm(ProducerId(0), ProducerEpoch(0), second);
        assert_eq!(is_verified(&known, 0), None, "the next oldest entry was evicted");
        assert_eq!(is_verified(&known, 1), Some(false));
    }
}
