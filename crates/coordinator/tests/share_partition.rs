//! Tests of a share partition's in-flight state. The cases that need a log or a connection are in the
//! broker's simulation.

use std::ops::Range;

use klamm_coordinator::share_partition::*;
use klamm_coordinator::share_state::{Progress, StateBatch};
use klamm_protocol::ids::Offset;
use klamm_protocol::time::MonoMs;

use crate::share_state::{batch, progress};

pub const RULES: Rules = Rules {
    lock_duration_ms: 100,
    delivery_count_limit: 5,
    record_locks_max: 40,
    may_renew: true,
    reads_committed: false,
    has_dead_letters: false,
};
pub const GAP: i8 = 0;
pub const ACCEPT: i8 = 1;
pub const RELEASE: i8 = 2;
pub const REJECT: i8 = 3;
pub const RENEW: i8 = 4;

/// Acknowledgement batches, as `(first offset, last offset, types)`.
pub type Said<'a> = [(i64, i64, &'a [i8])];

pub fn checked(said: &Said<'_>, is_renewal: bool) -> Result<Acknowledgements, AcknowledgeError> {
    let batches = said.iter().map(|(first, last, types)| Acknowledgement {
        first: Offset(*first),
        last: Offset(*last),
        types: types.to_vec(),
    });
    Acknowledgements::check(batches.collect(), is_renewal)
}

pub fn offsets(range: Range<i64>) -> Range<Offset> {
    Offset(range.start)..Offset(range.end)
}

/// A share partition on an endless log with four records per batch.
struct Queue {
    it: SharePartition,
    now: MonoMs,
}

impl Queue {
    fn new(batches: &[StateBatch]) -> Self {
        Self { it: SharePartition::load(RULES, &progress(0, 0, batches)), now: MonoMs(0) }
    }

    fn take_as(&mut self, member: &str, demand: Demand) -> Vec<(Range<i64>, u8)> {
        let Some(wanted) = self.it.wanted(demand.records_max) else { return Vec::new() };
        let bases = (wanted.start.0 / 4 * 4..wanted.end.0).step_by(4);
        let log: Vec<_> =
            bases.map(|base| LogBatch { offsets: offsets(base..base + 4), passed_over: None }).collect();
        let acquired = self.it.acquire(self.now, &member.into(), demand, wanted.start, &log);
        acquired.iter().map(|it| (it.offsets.start.0..it.offsets.end.0, it.delivery_count)).collect()
    }

    fn take(&mut self, member: &str, records_max: i64) -> Vec<(Range<i64>, u8)> {
        self.take_as(member, Demand { records_max, is_strict: true, batch_size: 1 })
    }

    fn say(&mut self, member: &str, said: &Said<'_>) -> Result<bool, AcknowledgeError> {
        self.it.acknowledge(self.now, &member.into(), &checked(said, true)?)
    }

    fn write(&mut self) -> Progress {
        let written = self.it.begin_write().expect("there are changes to write");
        self.it.write_succeeded();
        written
    }
}

#[test]
fn after_a_load_gaps_are_available_and_batches_keep_their_delivery_count() {
    let mut queue = Queue::new(&[batch(0..1, 2, 1), batch(3..5, 4, 1), batch(5..6, 0, 2)]);
    assert_eq!(queue.it.window(), offsets(1..6));
    assert_eq!(queue.take("a", 5), [(1..3, 1), (5..6, 3), (6..8, 1)]);
}

#[test]
fn a_full_window_only_redelivers_until_its_new_start_is_written() {
    let mut queue = Queue::new(&[]);
    assert_eq!(queue.take("a", 99), [(0..40, 1)]);
    queue.say("a", &[(1, 2, &[ACCEPT, RELEASE])]).unwrap();
    assert_eq!(queue.write(), progress(0, 1, &[batch(1..2, 2, 1), batch(2..3, 0, 1)]));
    assert_eq!(queue.take("b", 99), [(2..3, 2)]);
    queue.say("a", &[(0, 0, &[ACCEPT])]).unwrap();
    assert_eq!(queue.it.begin_write(), Some(progress(2, 0, &[])));
    assert_eq!(queue.take("b", 99), []);
    queue.it.write_succeeded();
    assert_eq!(queue.take("b", 99), [(40..42, 1)]);
}

#[test]
fn a_redelivered_record_is_not_read_with_a_long_completed_range() {
    let queue = Queue::new(&[batch(1..30, 2, 1)]);
    assert_eq!([5, 29].map(|count| queue.it.wanted(count).unwrap()), [offsets(0..1), offsets(0..40)]);
}

#[test]
fn the_last_batch_is_acquired_whole_unless_the_limit_is_strict() {
    let mut queue = Queue::new(&[]);
    let soft = Demand { records_max: 9, is_strict: false, batch_size: 5 };
    assert_eq!(queue.take_as("a", soft), [(0..8, 1), (8..12, 1)]);
    assert_eq!(queue.take("a", 9), [(12..21, 1)]);
    assert_eq!(queue.take_as("a", Demand { records_max: 1, ..soft }), [(21..24, 1)]);
}

#[test]
fn often_redelivered_records_come_in_smaller_groups_and_finally_alone() {
    for (count, expected) in [(5, 8), (6, 4), (7, 2), (9, 1)] {
        let mut queue = Queue::new(&[batch(0..2, 0, 4), batch(2..18, 0, count)]);
        queue.it.rules.delivery_count_limit = 10;
        let soft = Demand { records_max: 99, is_strict: false, batch_size: 99 };
        assert_eq!(queue.take_as("a", soft), [(0..2, 5)]);
        assert_eq!(queue.take_as("a", soft), [(2..2 + expected, count as u8 + 1)]);
    }
}

#[test]
fn a_poison_record_is_archived_without_its_neighbours() {
    let mut queue = Queue::new(&[]);
    let mut archived = Vec::new();
    while queue.it.window().start < Offset(40) {
        let taken = queue.take("a", 40);
        if taken.iter().any(|(offsets, _)| offsets.contains(&13)) {
            queue.it.release_all("a");
        }
        for (offsets, _) in taken {
            let _ = queue.say("a", &[(offsets.start, offsets.end - 1, &[ACCEPT])]);
        }
        queue.it.begin_write().unwrap();
        archived.extend(queue.it.write_succeeded().archived);
    }
    assert_eq!(archived, [(Reason::DeliveryCountExceeded, 1)]);
}

#[test]
fn malformed_batches_are_rejected() {
    let malformed: [&Said<'_>; 9] = [
        &[(3, 2, &[ACCEPT])],
        &[(0, 3, &[ACCEPT]), (2, 5, &[ACCEPT])],
        &[(4, 5, &[ACCEPT]), (0, 1, &[ACCEPT])],
        &[(0, 0, &[])],
        &[(-1, i64::MAX, &[ACCEPT, ACCEPT])],
        &[(i64::MIN, i64::MAX, &[ACCEPT])],
        &[(0, 0, &[-1])],
        &[(0, 0, &[5])],
        &[(0, 0, &[RENEW])],
    ];
    for said in malformed {
        assert_eq!(checked(said, false).err(), Some(AcknowledgeError::Malformed), "{said:?}");
    }
    assert!(checked(&[(0, 1, &[GAP, RENEW]), (1, i64::MAX, &[REJECT])], true).is_ok());
}

#[test]
fn acknowledgements_are_all_or_nothing() {
    let mut queue = Queue::new(&[batch(0..2, 2, 1), batch(5..6, 2, 1)]);
    assert_eq!([queue.take("a", 2), queue.take("b", 1)], [[(2..4, 1)], [(4..5, 1)]]);
    queue.say("a", &[(3, 3, &[ACCEPT])]).unwrap();
    queue.it.begin_write();
    // The offsets are, in order: a duplicate, part of a write, held by another member, and complete.
    for offset in 2..6 {
        assert_eq!(
            queue.say("a", &[(2, 2, &[ACCEPT]), (offset, offset, &[ACCEPT])]),
            Err(AcknowledgeError::NotAcquired)
        );
    }
    for last in [6, i64::MAX] {
        assert_eq!(queue.say("a", &[(0, last, &[ACCEPT])]), Err(AcknowledgeError::NeverDelivered));
    }
    assert_eq!(queue.say("c", &[(0, 1, &[REJECT])]), Ok(false), "offsets below the start are ignored");
    assert!(!queue.it.has_changes());
}

#[test]
fn a_failed_write_returns_records_unless_their_lock_has_expired() {
    let mut queue = Queue::new(&[]);
    queue.take("a", 2);
    for now in [99, 100] {
        assert_eq!(queue.say("a", &[(0, 1, &[ACCEPT])]), Ok(true));
        queue.it.begin_write();
        assert_eq!(queue.it.expire(MonoMs(now)), 0);
        queue.it.write_failed();
    }
    assert_eq!(queue.say("a", &[(0, 1, &[ACCEPT])]), Err(AcknowledgeError::NotAcquired));
    assert_eq!(queue.write(), progress(0, 0, &[batch(0..2, 0, 1)]));
}

#[test]
fn one_deadline_covers_all_locks_and_a_renewal_extends_only_its_records() {
    let mut queue = Queue::new(&[]);
    queue.take("a", 3);
    queue.now = MonoMs(50);
    queue.it.rules.lock_duration_ms = 200;
    assert_eq!(queue.say("a", &[(1, 1, &[RENEW])]), Ok(false));
    assert_eq!(queue.it.next_deadline(), Some(MonoMs(100)));
    assert_eq!((queue.it.expire(MonoMs(100)), queue.it.next_deadline()), (2, Some(MonoMs(250))));
    queue.it.rules.may_renew = false;
    assert_eq!(queue.say("a", &[(1, 1, &[RENEW])]), Err(AcknowledgeError::RenewalIsOff));
}

#[test]
fn closing_a_session_uses_up_a_delivery_attempt() {
    let mut queue = Queue::new(&[]);
    queue.take("a", 2);
    queue.take("b", 2);
    queue.it.release_all("a");
    assert_eq!(queue.write(), progress(0, 0, &[batch(0..2, 0, 1)]));
}

#[test]
fn the_window_follows_the_log_start_over_any_distance() {
    let mut queue = Queue::new(&[]);
    queue.take("a", 2);
    queue.it.follow_log_start(Offset(1 << 62));
    assert_eq!(queue.write(), progress(0, i32::MAX, &[batch(2..1 << 62, 4, 0)]));
    queue.say("a", &[(0, 1, &[ACCEPT])]).unwrap();
    assert_eq!(queue.write(), progress(1 << 62, 0, &[]));
}

#[test]
fn archiving_records_hold_back_the_start_until_they_are_copied() {
    let mut queue = Queue::new(&[]);
    queue.it.rules.has_dead_letters = true;
    queue.take("a", 2);
    queue.say("a", &[(0, 1, &[REJECT, GAP])]).unwrap();
    assert!(!queue.it.has_dead_letters(), "dead letters are only reported after the write");
    assert_eq!(queue.write(), progress(0, 1, &[batch(0..1, 3, 1), batch(1..2, 4, 1)]));
    assert_eq!(
        queue.it.take_dead_letters(),
        [DeadLetters { offsets: offsets(0..1), delivery_count: 1, reason: Reason::Rejected }]
    );
    queue.it.copied(offsets(0..1));
    assert_eq!(queue.write(), progress(2, 0, &[]));
}

#[test]
fn a_load_resumes_archiving_even_if_dead_letters_are_disabled() {
    let letters = Queue::new(&[batch(0..1, 3, 4), batch(1..2, 3, 5)]).it.take_dead_letters();
    assert!(letters.iter().map(|it| it.reason).eq([Reason::Rejected, Reason::DeliveryCountExceeded]));
}

#[test]
fn a_huge_batch_is_split_so_that_its_state_fits_a_snapshot() {
    let demand = Demand { records_max: 1, is_strict: false, batch_size: 1 };
    let log = [LogBatch { offsets: offsets(0..100_000), passed_over: None }];
    let acquired = Queue::new(&[]).it.acquire(MonoMs(0), &"a".into(), demand, Offset(0), &log);
    assert_eq!(acquired, [Acquired { offsets: offsets(0..20_040), delivery_count: 1 }]);
}
