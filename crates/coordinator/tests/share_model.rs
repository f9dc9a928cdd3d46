//! Checks the run-length encoded share partition against a model that keeps one state per offset, under every
//! operation that a share partition supports. Writes go through a real share coordinator, and reloads read
//! from it.

use std::collections::BTreeSet;
use std::ops::Range;

use klamm_cluster::config::RetryBackoff;
use klamm_coordinator::share_partition::*;
use klamm_coordinator::share_state::DeliveryProgress;
use klamm_protocol::ids::Offset;
use klamm_protocol::time::MonoMs;
use proptest::prelude::*;

use crate::share_partition::{ACCEPT, GAP, REJECT, RELEASE, RENEW, RULES, at, checked, offsets};
use crate::share_state::Store;

const MEMBERS: [&str; 2] = ["a", "b"];
const AVAILABLE: i8 = 0;
const ACKNOWLEDGED: i8 = 2;
const ARCHIVING: i8 = 3;
const ARCHIVED: i8 = 4;
const BATCH: usize = 3;
const WINDOW: usize = 14;

#[derive(Clone, Debug)]
enum Step {
    Acquire(usize, i64, bool),
    /// Acknowledges from the member's n-th acquired offset, or from an offset relative to the start of the
    /// window.
    Acknowledge(usize, usize, bool, Vec<i8>),
    Advance(u64),
    Close(usize),
    Retention(usize),
    /// Begins a write, or ends the one in flight. A write succeeds, fails, or is reported as failed although
    /// it was stored.
    Write(u8),
    Copy,
    Reload,
}

fn step() -> impl Strategy<Value = Step> {
    let types = prop::collection::vec(prop_oneof![GAP..=RENEW, ACCEPT..=RELEASE], 1..4);
    prop_oneof![
        8 => (0..2usize, 1..9i64, any::<bool>()).prop_map(|(member, count, is_strict)| Step::Acquire(member, count, is_strict)),
        8 => (0..2usize, 0..20usize, prop::bool::weighted(0.8), types)
            .prop_map(|(member, from, is_own, types)| Step::Acknowledge(member, from, is_own, types)),
        3 => (0..5u64).prop_map(|quarters| Step::Advance(25 * quarters)),
        1 => (0..2usize).prop_map(Step::Close),
        1 => (0..8usize).prop_map(Step::Retention),
        12 => (0..8u8).prop_map(Step::Write),
        2 => Just(Step::Copy),
        1 => Just(Step::Reload),
    ]
}

/// The model of one offset.
#[derive(Clone, Copy, Debug, Default)]
struct Cell {
    state: i8,
    count: u8,
    /// The member that holds the offset, and the lock's deadline.
    lock: Option<(usize, u64)>,
    next: Option<i8>,
    is_in_write: bool,
    /// The backoff that the staged change calls for, and from the start of its write, the end of that wait.
    next_wait: Option<u64>,
    waits_until: Option<u64>,
    /// The delivery count, state and wait that the share coordinator has stored.
    stored: Option<(u8, i8, Option<u64>)>,
}

fn is_terminal(state: i8) -> bool {
    state == ACKNOWLEDGED || state == ARCHIVED
}

impl Cell {
    fn is_free(&self) -> bool {
        self.state == AVAILABLE && self.lock.is_none() && self.next.is_none()
    }

    fn is_held_by(&self, member: usize) -> bool {
        self.next.is_none() && self.lock.is_some_and(|(holder, _)| holder == member)
    }

    fn stage(&mut self, kind: i8, rules: &DeliveryRules) {
        self.next = Some(match kind {
            ACCEPT => ACKNOWLEDGED,
            RELEASE if self.count < rules.delivery_count_limit => AVAILABLE,
            RELEASE | REJECT if rules.has_dead_letters => ARCHIVING,
            _ => ARCHIVED,
        });
        let has_failed = self.next == Some(AVAILABLE);
        self.next_wait = Some(rules.retry_backoff.delay_ms(self.count)).filter(|ms| has_failed && *ms > 0);
    }
}

struct Harness {
    partition: SharePartition,
    store: Store,
    in_flight: Option<DeliveryProgress>,
    /// The cells from offset 0 to the end of the window.
    cells: Vec<Cell>,
    stored_start: usize,
    now_ms: u64,
}

fn indexes(offsets: &Range<Offset>) -> Range<usize> {
    offsets.start.0 as usize..offsets.end.0 as usize
}

/// Returns up to three batches starting at `from`. Of every seven batches, one is compacted away and one is
/// aborted. An aborted batch is read alone.
fn read(from: usize) -> Vec<LogBatch> {
    let first = from / BATCH + usize::from(from / BATCH % 7 == 4);
    let numbers = (first..first + 3).take_while(|n| *n == first || first % 7 < 4 && n % 7 < 4);
    let batch = |n: usize| LogBatch {
        offsets: offsets((n * BATCH) as i64..((n + 1) * BATCH) as i64),
        skip_reason: (n % 7 == 6).then_some(ArchiveReason::Aborted),
    };
    numbers.map(batch).collect()
}

impl Harness {
    fn start(&self) -> usize {
        self.cells.iter().take_while(|cell| is_terminal(cell.state)).count()
    }

    fn first_free(&self) -> Option<usize> {
        if self.has_backoff() {
            return (self.in_flight_count() < WINDOW).then(|| self.first_ready());
        }
        Some(self.first_ready()).filter(|first| *first < self.cells.len().max(self.start() + WINDOW))
    }

    fn first_ready(&self) -> usize {
        self.cells
            .iter()
            .position(|cell| cell.is_free() && cell.waits_until.is_none())
            .unwrap_or(self.cells.len())
    }

    fn has_backoff(&self) -> bool {
        self.partition.rules.retry_backoff.is_enabled()
    }

    fn in_flight_count(&self) -> usize {
        self.cells.iter().filter(|cell| cell.lock.is_some() || cell.state == ARCHIVING).count()
    }

    fn cells(&mut self, range: Range<usize>) -> &mut [Cell] {
        self.cells.resize(self.cells.len().max(range.end), Cell::default());
        &mut self.cells[range]
    }

    fn archive_available(&mut self, range: Range<usize>) {
        self.cells(range)
            .iter_mut()
            .filter(|cell| cell.is_free())
            .for_each(|cell| cell.next = Some(ARCHIVED));
    }

    fn acquire(&mut self, member: usize, records_max: i64, is_strict: bool) {
        let Some(from) = self.first_free() else { return };
        let log = read(from);
        let limits = AcquireLimits { records_max, is_strict, batch_size: 4 };
        let acquired = self.partition.acquire(
            MonoMs(self.now_ms),
            &MEMBERS[member].into(),
            limits,
            Offset(from as i64),
            &log,
        );
        let first = indexes(&log[0].offsets);
        self.archive_available(
            from..if log[0].skip_reason.is_some() { first.end } else { first.start.max(from) },
        );
        assert!(
            !acquired.is_empty() || self.first_free().is_none_or(|free| free >= first.end),
            "an available record was not delivered"
        );

        let slack = if is_strict { 0 } else { BATCH - 1 };
        assert!(
            acquired.iter().flat_map(|run| indexes(&run.offsets)).count() <= records_max as usize + slack
        );
        let lock = Some((member, self.now_ms + RULES.lock_duration_ms));
        for Acquired { offsets, delivery_count } in acquired {
            for offset in indexes(&offsets) {
                assert_eq!(offset, self.first_ready(), "only free offsets are acquired, and in order");
                if self.has_backoff() {
                    assert!(self.in_flight_count() < WINDOW + slack);
                } else {
                    assert!(offset < self.cells.len().max(self.start() + WINDOW + slack));
                }
                let cell = &mut self.cells(offset..offset + 1)[0];
                cell.count += 1;
                cell.lock = lock;
                assert_eq!(delivery_count, cell.count);
                assert!(
                    delivery_count
                        <= self.partition.rules.delivery_count_limit + u8::from(self.has_backoff())
                );
            }
        }
    }

    fn acknowledge(&mut self, member: usize, from: usize, is_own: bool, types: &[i8]) {
        let start = self.start();
        let own: Vec<_> =
            (0..self.cells.len()).filter(|at| is_own && self.cells[*at].is_held_by(member)).collect();
        let first = own.iter().cycle().nth(from).copied().unwrap_or((start + from).saturating_sub(3));
        let range = first..first + if types.len() == 1 { 1 + from % 4 } else { types.len() };
        let acknowledgements = checked(&[(first as i64, range.end as i64 - 1, types)], true).unwrap();
        let result =
            self.partition.acknowledge(MonoMs(self.now_ms), &MEMBERS[member].into(), &acknowledgements);

        let acknowledgements: Vec<_> =
            range.zip(types.iter().cycle()).filter(|(offset, _)| *offset >= start).collect();
        let is_valid = acknowledgements
            .iter()
            .all(|(at, _)| self.cells.get(*at).is_some_and(|cell| cell.is_held_by(member)));
        assert_eq!(result.ok(), is_valid.then(|| acknowledgements.iter().any(|(_, kind)| **kind != RENEW)));
        let count_of = |wanted| acknowledgements.iter().filter(|(_, kind)| **kind == wanted).count();
        let mut rules = self.partition.rules;
        rules.delivery_count_limit +=
            u8::from(count_of(RELEASE) > 1 && count_of(ACCEPT) == 0 && self.has_backoff());
        for (offset, kind) in acknowledgements.into_iter().filter(|_| is_valid) {
            match *kind {
                RENEW => self.cells[offset].lock = Some((member, self.now_ms + RULES.lock_duration_ms)),
                kind => self.cells[offset].stage(kind, &rules),
            }
        }
    }

    fn begin_write(&mut self) {
        self.in_flight = self.partition.begin_write(at(self.now_ms));
        for cell in &mut self.cells {
            cell.is_in_write = cell.next.is_some();
            cell.next_wait = cell.next_wait.map(|ms| (self.now_ms + ms).next_multiple_of(100));
        }
        assert_eq!(self.in_flight.is_some(), self.cells.iter().any(|cell| cell.is_in_write));
        let Some(written) = &self.in_flight else { return };
        let is_done = |cell: &&Cell| is_terminal(cell.next.unwrap_or(cell.state));
        let start = self.cells.iter().take_while(is_done).count();
        assert_eq!(written.start_offset.0 as usize, start);
        assert_eq!(
            written.delivery_complete_count as usize,
            self.cells[start..].iter().filter(is_done).count()
        );
        let persisted = written.batches.iter().flat_map(|batch| {
            indexes(&batch.offsets).map(|at| (at, batch.delivery_state, batch.delivery_count as u8))
        });
        let changed = self
            .cells
            .iter()
            .enumerate()
            .skip(start)
            .filter_map(|(at, cell)| Some((at, cell.next?, cell.count)));
        assert_eq!(persisted.collect::<Vec<_>>(), changed.collect::<Vec<_>>());
    }

    fn end_write(&mut self, written: DeliveryProgress, is_stored: bool, has_succeeded: bool) {
        assert_eq!(self.partition.begin_write(at(self.now_ms)), None, "only one write may be in flight");
        if is_stored {
            self.stored_start = self.stored_start.max(written.start_offset.0 as usize);
            self.store.write(written);
        }
        if has_succeeded {
            drop(self.partition.write_succeeded())
        } else {
            self.partition.write_failed()
        }
        for cell in self.cells.iter_mut().filter(|cell| cell.is_in_write) {
            cell.is_in_write = false;
            let wait = cell.next_wait.take();
            cell.stored =
                cell.stored.max(cell.next.filter(|_| is_stored).map(|next| (cell.count, next, wait)));
            if has_succeeded {
                (cell.state, cell.lock) = (cell.next.take().unwrap(), None);
                cell.waits_until = wait;
            } else if cell.lock.is_some() {
                cell.next = None;
            }
        }
    }

    fn copy(&mut self) {
        let letters = self.partition.take_dead_letters();
        let mut reported: BTreeSet<_> = letters.iter().flat_map(|letter| indexes(&letter.offsets)).collect();
        letters.into_iter().for_each(|letters| self.partition.finish_dead_letters(letters.offsets));
        for (offset, cell) in self.cells.iter_mut().enumerate() {
            let is_due = cell.state == ARCHIVING && cell.next.is_none();
            assert_eq!(reported.remove(&offset), is_due);
            cell.next = cell.next.or(is_due.then_some(ARCHIVED));
        }
    }

    fn reload(&mut self) {
        self.partition = SharePartition::load(self.partition.rules, &self.store.read(), at(self.now_ms));
        self.in_flight = None;
        while self.cells.pop_if(|cell| cell.stored.is_none()).is_some() {}
        for (offset, cell) in self.cells.iter_mut().enumerate() {
            let (count, state, wait) = if offset < self.stored_start {
                (0, ARCHIVED, None)
            } else {
                cell.stored.unwrap_or_default()
            };
            assert!(
                cell.state == AVAILABLE || state != AVAILABLE,
                "offset {offset} was complete but is available again"
            );
            let waits_until = wait.filter(|end| *end > self.now_ms);
            *cell = Cell { state, count, waits_until, stored: cell.stored, ..Cell::default() };
        }
    }

    fn apply(&mut self, step: Step) {
        match step {
            Step::Acquire(member, records_max, is_strict) => self.acquire(member, records_max, is_strict),
            Step::Acknowledge(member, from, is_own, types) => self.acknowledge(member, from, is_own, &types),
            Step::Advance(ms) => {
                self.now_ms += ms;
                self.partition.expire(MonoMs(self.now_ms));
                for cell in &mut self.cells {
                    cell.waits_until.take_if(|end| *end <= self.now_ms);
                }
            }
            Step::Close(member) => {
                self.partition.release_all(MEMBERS[member]);
                let locks = self.cells.iter_mut().filter_map(|cell| cell.lock.as_mut());
                for (_, deadline) in
                    locks.filter(|(holder, deadline)| *holder == member && *deadline > self.now_ms)
                {
                    *deadline = 0;
                }
            }
            Step::Retention(count) => {
                self.partition.archive_below_log_start(Offset((self.start() + count) as i64));
                self.archive_available(0..self.start() + count);
            }
            Step::Write(outcome) => match self.in_flight.take() {
                Some(written) => self.end_write(written, outcome > 0, outcome > 1),
                None => self.begin_write(),
            },
            Step::Copy => self.copy(),
            Step::Reload => self.reload(),
        }
        self.partition.assert_invariants();

        let mut rules = self.partition.rules;
        let unlocked = Vec::from_iter(self.cells.iter_mut().filter(|cell| {
            cell.next.is_none() && cell.lock.is_some_and(|(_, deadline)| deadline <= self.now_ms)
        }));
        rules.delivery_count_limit += u8::from(unlocked.len() > 1 && rules.retry_backoff.is_enabled());
        for cell in unlocked {
            cell.stage(RELEASE, &rules);
        }
    }

    fn compare(&self) {
        let window = &self.cells[self.start()..];
        assert_eq!(indexes(&self.partition.window()), self.start()..self.cells.len());
        let count = |is: fn(&&Cell) -> bool| window.iter().filter(is).count() as i64;
        let expected = StateCounts {
            available: count(|cell| {
                cell.state == AVAILABLE && cell.lock.is_none() && cell.waits_until.is_none()
            }),
            waiting: count(|cell| cell.waits_until.is_some()),
            acquired: count(|cell| cell.lock.is_some()),
            archiving: count(|cell| cell.state == ARCHIVING),
            complete: count(|cell| is_terminal(cell.state)),
        };
        assert_eq!(self.partition.state_counts(), expected);
        assert_eq!(self.partition.offsets_to_read(1).map(|wanted| indexes(&wanted).start), self.first_free());
        let deadlines = window.iter().filter_map(|cell| Some(cell.lock?.1)).filter(|at| *at > self.now_ms);
        let next_retry = self.partition.next_retry();
        assert_eq!(self.partition.next_deadline(), deadlines.map(MonoMs).chain(next_retry).min());
        assert!(
            window.iter().filter_map(|cell| cell.waits_until).all(|end| next_retry.unwrap() <= MonoMs(end))
        );
        assert_eq!(
            self.partition.is_idle(),
            window.iter().all(|cell| cell.is_free() || is_terminal(cell.state))
        );
    }
}

proptest! {
    #[test]
    #[ignore = "slow: the quick tier runs one seed"]
    fn share_partition_matches_a_model_with_one_state_per_offset(
        delivery_count_limit in 2..6u8,
        has_dead_letters: bool,
        backoff in prop::sample::select(vec!["", "50", "0,250,100"]),
        steps in prop::collection::vec(step(), 0..200),
    ) {
        let retry_backoff = RetryBackoff::parse(backoff).unwrap();
        let rules = DeliveryRules { delivery_count_limit, has_dead_letters, retry_backoff, record_locks_max: WINDOW as i64, ..RULES };
        let partition = SharePartition::load(rules, &DeliveryProgress::starting_at(Offset(0)), at(0));
        let mut harness = Harness { partition, store: Store::new(), in_flight: None, cells: Vec::new(), stored_start: 0, now_ms: 0 };
        for step in steps {
            harness.apply(step);
            harness.compare();
        }
    }
}
