//! Executes one member's ShareFetch: reads the available records of its share partitions and acquires them,
//! or waits for records.
//!
//! The log is read outside the share partition's lock. If another fetch has acquired the records in the
//! meantime, this fetch reads again.
//!
//! **Invariant:** a fetch does not wait after it has acquired a record. The acquisition lock therefore starts
//! when the record is ready to send, and an abandoned fetch holds no locks.

use std::sync::Arc;

use futures_util::future::join_all;
use klamm_coordinator::share_partition::{Acquired, Demand, LogBatch, Reason, Rules};
use klamm_host::{Host, OutPart, Pool};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::Offset;
use klamm_protocol::time::MonoMs;
use klamm_storage::partition::waiters::FetchWait;
use klamm_storage::read::plan::ReadLimits;
use klamm_storage::read::span::{self, Span, SpanBatch, SpanWanted};
use tokio::sync::oneshot;

use super::{keeper, lookup};
use crate::broker::Broker;
use crate::broker::account::Account;
use crate::broker::share_partitions::partition::{LivePartition, Place, isolation};
use crate::broker::share_partitions::sessions::{Member, Resolved, TopicPartition};
use crate::config::FetchCheckCrcs;
use crate::security::Access;

/// How long a fetch waits for the state of newly added partitions, regardless of `MaxWaitMs`. It then
/// continues with the other partitions.
const STATE_WAIT_MS_MAX: u64 = 500;
/// How many reads of one partition may yield nothing, for example because of aborted batches, before other
/// tasks get to run.
const READS_MAX: usize = 64;

/// The limits of one fetch.
#[derive(Clone, Copy)]
pub(crate) struct Room {
    pub(crate) demand: Demand,
    pub(crate) bytes_min: u64,
    pub(crate) bytes_max: u64,
    pub(crate) deadline: MonoMs,
}

/// The records delivered from one partition.
pub(crate) struct Delivered {
    pub(crate) acquired: Vec<Acquired>,
    /// The batches that overlap the acquired ranges.
    pub(crate) records: OutPart,
    pub(crate) len_bytes: u32,
}

/// The result of a fetch.
pub(crate) struct Fetched {
    pub(crate) delivered: Vec<(TopicPartition, Delivered)>,
    pub(crate) errors: Vec<(TopicPartition, ErrorCode)>,
    /// The rules under which the records were acquired.
    pub(crate) rules: Rules,
}

/// One member's fetch.
pub(crate) struct ShareFetch<'a, H: Host> {
    pub(crate) broker: &'a Arc<Broker<H>>,
    pub(crate) access: Option<&'a Access>,
    pub(crate) account: &'a Arc<Account>,
    pub(crate) member: &'a Member,
    pub(crate) session: &'a Resolved,
    pub(crate) room: Room,
}

fn name_of(live: &LivePartition) -> TopicPartition {
    (live.key.topic, live.key.partition)
}

impl<H: Host> ShareFetch<'_, H> {
    pub(crate) async fn run(self, rules: Rules) -> Fetched {
        let Self { broker, member, session, room, .. } = self;
        let mut fetched = Fetched { delivered: Vec::new(), errors: Vec::new(), rules };
        // Offsets can be altered while a group is empty, so the state is re-read when a partition joins a
        // session.
        let known = session.joined.iter().filter_map(|of| broker.in_flight.get(&member.key(*of)));
        let doubts = known.map(|live| live.doubt()).collect();
        self.wait_for_state(doubts).await;
        if room.demand.records_max <= 0 || room.bytes_max == 0 {
            return fetched;
        }
        let mut partitions = self.open(&session.partitions, &mut fetched).await;
        let mut places: Vec<Place> = Vec::new();
        loop {
            let is_late = broker.host.mono() >= room.deadline;
            let gathering = if is_late { None } else { self.gather(&partitions, fetched.rules) };
            if gathering.is_none() {
                self.take(&partitions, &mut fetched).await;
            }
            // Leave the queues only now, so that the next fetch in line is woken if this one has left any
            // records.
            places.clear();
            // Clients back off after the other errors, but retry immediately after this one.
            let has_no_state =
                fetched.errors.iter().any(|(_, error)| *error == ErrorCode::UnknownServerError);
            if is_late || partitions.is_empty() && !has_no_state || !session.is_open() || fetched.is_urgent()
            {
                return fetched;
            }
            let wait = gathering.unwrap_or_else(|| {
                let wait = FetchWait::new(1);
                places.extend(partitions.iter().map(|live| live.line_up(&wait)));
                wait
            });
            partitions.iter().for_each(|live| live.log.hurry_commit(&broker.host));
            // Yield, because the awaited condition may already be true on every iteration.
            tokio::task::consume_budget().await;
            tokio::select! { biased;
                () = wait.enough() => { broker.in_flight.metrics.fetch_wakeups.inc(); }
                () = broker.host.sleep_until(room.deadline) => {}
            }
            fetched.rules = lookup::rules(broker, &member.group);
            if !partitions.iter().all(|live| live.is_current()) {
                places.clear();
                fetched.drop_failed(&mut partitions);
                let names: Vec<_> = partitions.iter().map(|live| name_of(live)).collect();
                partitions = self.open(&names, &mut fetched).await;
            }
        }
    }

    /// Returns the share partitions for `names`, loading them if necessary. Records an error for each one
    /// that is unavailable.
    async fn open(&self, names: &[TopicPartition], fetched: &mut Fetched) -> Vec<Arc<LivePartition>> {
        let mut partitions = Vec::with_capacity(names.len());
        let mut loads = Vec::new();
        for of in names {
            match lookup::led_log(self.broker, self.access, *of) {
                Ok(log) => {
                    let (live, is_new) = self.broker.in_flight.get_or_add(&self.member.key(*of), log);
                    if is_new {
                        loads.push(live.doubt());
                        keeper::start(self.broker, &live);
                    }
                    partitions.push(live);
                }
                Err(error) => fetched.errors.push((*of, error)),
            }
        }
        self.wait_for_state(loads).await;
        fetched.drop_failed(&mut partitions);
        partitions
    }

    async fn wait_for_state(&self, reads: Vec<oneshot::Receiver<()>>) {
        let host = &self.broker.host;
        if !reads.is_empty() {
            tokio::select! { biased;
                _ = join_all(reads) => {}
                () = host.sleep_until(host.mono().plus_ms(STATE_WAIT_MS_MAX)) => {}
            }
        }
    }

    /// Returns a wait if fewer than `MinBytes` are available. No records are acquired during that wait.
    fn gather(&self, partitions: &[Arc<LivePartition>], rules: Rules) -> Option<Arc<FetchWait>> {
        let bytes_min = Some(self.room.bytes_min).filter(|bytes| *bytes > 1)?;
        let wait = FetchWait::new(bytes_min.cast_signed());
        let mut bytes = 0u64;
        for live in partitions {
            live.watchers.register(&wait);
            live.log.waiters.register(&wait);
            let found =
                live.wanted(rules, 1).map(|it| span::bytes_from(&live.log, it.start, isolation(&rules)));
            bytes = bytes.saturating_add(found.unwrap_or(0));
        }
        wait.found(bytes);
        (bytes < bytes_min && partitions.iter().all(|live| live.is_current())).then_some(wait)
    }

    /// Acquires records, dividing the byte limit evenly among the partitions that have any. The first
    /// partition always returns at least one batch.
    async fn take(&self, partitions: &[Arc<LivePartition>], fetched: &mut Fetched) {
        let ready: Vec<_> =
            partitions.iter().filter(|live| live.wanted(fetched.rules, 1).is_some()).collect();
        let Room { mut demand, bytes_max: mut bytes_left, .. } = self.room;
        for (place, live) in ready.iter().enumerate() {
            let share_bytes = bytes_left / (ready.len() - place) as u64;
            match self.take_from(live, demand, share_bytes, fetched).await {
                Ok(None) => {}
                Ok(Some(delivered)) => {
                    let count: i64 =
                        delivered.acquired.iter().map(|it| it.offsets.end.0 - it.offsets.start.0).sum();
                    self.broker.in_flight.metrics.delivered.inc_by(count.unsigned_abs());
                    demand.records_max -= count;
                    bytes_left = bytes_left.saturating_sub(delivered.len_bytes.into());
                    fetched.delivered.push((name_of(live), delivered));
                }
                // The partition existed a moment ago, so make the member refresh its metadata.
                Err(ErrorCode::UnknownTopicId | ErrorCode::UnknownTopicOrPartition) => {
                    fetched.errors.push((name_of(live), ErrorCode::NotLeaderOrFollower));
                }
                Err(error) => fetched.errors.push((name_of(live), error)),
            }
            if demand.records_max <= 0 || bytes_left == 0 {
                break;
            }
        }
    }

    async fn take_from(
        &self,
        live: &LivePartition,
        demand: Demand,
        bytes_max: u64,
        so_far: &Fetched,
    ) -> Result<Option<Delivered>, ErrorCode> {
        let broker = self.broker;
        let is_first = so_far.delivered.is_empty();
        let checks_always = broker.config.fetch_check_crcs == FetchCheckCrcs::Always;
        let limits = ReadLimits {
            isolation: isolation(&so_far.rules),
            bytes_max,
            uses_topic_ids: true,
            checks_always,
        };
        for _ in 0..READS_MAX {
            let Some(offsets) =
                live.wanted(so_far.rules, demand.records_max).filter(|_| self.session.is_open())
            else {
                break;
            };
            let readable = offsets.start..limits.isolation.limit(&live.log.view.limits()).offset;
            let wanted = SpanWanted { partition: live.log.clone(), offsets, limits };
            let hot = wanted.read(&broker.topics.load());
            let (read, _reservation) = match hot {
                Some(read) => (read, None),
                None => {
                    // Only the first partition of a fetch may read from disk. Any other waits until it is the
                    // first of a later fetch.
                    let Some(reservation) = is_first.then(|| live.reserve()).flatten() else { break };
                    let index = broker.topics.load_full();
                    let buffers = broker.read_buffers.clone();
                    let read = move || wanted.read_from_disk(&index, &buffers);
                    (self.account.offload(&broker.host, Pool::ColdRead, read).await, Some(reservation))
                }
            };
            // A newer leader may already have delivered these records, and had them accepted.
            if !broker.is_leadership_recent(&live.log) {
                return Err(ErrorCode::NotLeaderOrFollower);
            }
            match read {
                Ok(Some(span)) if !is_first && u64::from(span.batches[0].place.end) > bytes_max => break,
                Ok(Some(span)) => {
                    if let Some(delivered) = self.acquire(live, demand, readable.start, span) {
                        return Ok(Some(delivered));
                    }
                }
                Ok(None) => live.found_nothing(readable),
                // Retention has just deleted this offset, and the in-flight window will advance past it.
                Err(ErrorCode::OffsetOutOfRange) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    fn acquire(&self, live: &LivePartition, demand: Demand, from: Offset, span: Span) -> Option<Delivered> {
        let batch = |batch: &SpanBatch| LogBatch {
            offsets: batch.offsets.clone(),
            passed_over: batch
                .is_control
                .then_some(Reason::Gap)
                .or(batch.is_aborted.then_some(Reason::Aborted)),
        };
        let batches: Vec<_> = span.batches.iter().map(batch).collect();
        let now = self.broker.host.mono();
        // Check the session under the lock, because a closing session releases its records only after it is
        // marked closed.
        let acquired = live.lock_records(now, |machine| {
            self.session.is_open().then(|| machine.acquire(now, &self.member.id, demand, from, &batches))
        })??;
        let (records, len_bytes) =
            span.cut_to(&(acquired.first()?.offsets.start..acquired.last()?.offsets.end));
        Some(Delivered { acquired, records, len_bytes })
    }
}

impl Fetched {
    /// Returns true if the response should be sent without waiting. Persistent errors do not count, because a
    /// member with one such partition among others would then fetch in a tight loop.
    fn is_urgent(&self) -> bool {
        use ErrorCode::{
            TopicAuthorizationFailed, UnknownServerError, UnknownTopicId, UnknownTopicOrPartition,
        };
        let staying = [TopicAuthorizationFailed, UnknownServerError, UnknownTopicId, UnknownTopicOrPartition];
        !self.delivered.is_empty() || self.errors.iter().any(|(_, error)| !staying.contains(error))
    }

    /// Removes the partitions that failed to load, and records their errors.
    fn drop_failed(&mut self, partitions: &mut Vec<Arc<LivePartition>>) {
        partitions.retain(|live| {
            live.failure().inspect(|error| self.errors.push((name_of(live), *error))).is_none()
        });
    }
}
