//! One fetch of a member: reads what its share partitions have available, acquires it, or waits for some.
//!
//! The log is read outside a share partition's lock; who finds afterwards that another was faster reads again.
//!
//! **Invariant:** once a record is acquired nothing is waited for, so that its lock begins when it is ready to be sent, and a
//! fetch that is given up has none (D15).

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

/// So long a fetch waits for the state of partitions that are new to it, whatever its MaxWaitMs; then it goes on with the rest.
const STATE_WAIT_MS_MAX: u64 = 500;
/// Reads of one partition that give nothing, as of aborted batches, before other tasks get their turn.
const READS_MAX: usize = 64;

/// What a fetch may take.
#[derive(Clone, Copy)]
pub(crate) struct Room {
    pub(crate) demand: Demand,
    pub(crate) bytes_min: u64,
    pub(crate) bytes_max: u64,
    pub(crate) deadline: MonoMs,
}

/// What one partition has given.
pub(crate) struct Delivered {
    pub(crate) acquired: Vec<Acquired>,
    /// The batches that overlap them (D3).
    pub(crate) records: OutPart,
    pub(crate) len_bytes: u32,
}

/// What came of a fetch.
pub(crate) struct Fetched {
    pub(crate) delivered: Vec<(TopicPartition, Delivered)>,
    pub(crate) errors: Vec<(TopicPartition, ErrorCode)>,
    /// By which the records are locked.
    pub(crate) rules: Rules,
}

/// See the module.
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
        // Offsets are altered while a group is empty, so whoever comes next takes the partition up anew.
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
            // Only now: the next in line is woken if this one has left something.
            places.clear();
            // Clients back off for the other errors, and ask again at once after this one.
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
            // What it waits for may be there already, again and again.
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

    /// The share partitions of these, loaded if need be; for the others an error.
    async fn open(&self, names: &[TopicPartition], fetched: &mut Fetched) -> Vec<Arc<LivePartition>> {
        let (mut partitions, mut loads) = (Vec::with_capacity(names.len()), Vec::new());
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

    /// What to wait for while there is less than MinBytes; nothing is locked meanwhile.
    fn gather(&self, partitions: &[Arc<LivePartition>], rules: Rules) -> Option<Arc<FetchWait>> {
        let bytes_min = Some(self.room.bytes_min).filter(|bytes| *bytes > 1)?;
        let (wait, mut bytes) = (FetchWait::new(bytes_min.cast_signed()), 0u64);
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

    /// Bytes are shared out evenly among the partitions that have records, and the first gives a batch in any case (F7).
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
                // It was there a moment ago: the member is to ask where it is now.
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
        let (broker, is_first) = (self.broker, so_far.delivered.is_empty());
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
                    // Else it waits until it is the first of a fetch.
                    let Some(reservation) = is_first.then(|| live.reserve()).flatten() else { break };
                    let (index, buffers) = (broker.topics.load_full(), broker.read_buffers.clone());
                    let read = move || wanted.read_from_disk(&index, &buffers);
                    (self.account.offload(&broker.host, Pool::ColdRead, read).await, Some(reservation))
                }
            };
            // A successor may have delivered these records, and had them accepted.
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
                // Retention has just passed it, and the window follows (D12).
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
        let (batches, now): (Vec<_>, _) = (span.batches.iter().map(batch).collect(), self.broker.host.mono());
        // Asked under the lock: a session that closes releases its records afterwards.
        let acquired = live.lock_records(now, |machine| {
            self.session.is_open().then(|| machine.acquire(now, &self.member.id, demand, from, &batches))
        })??;
        let (records, len_bytes) =
            span.cut_to(&(acquired.first()?.offsets.start..acquired.last()?.offsets.end));
        Some(Delivered { acquired, records, len_bytes })
    }
}

impl Fetched {
    /// Errors that stay hurry nobody, or a member with such a partition among others would ask in a loop.
    fn is_urgent(&self) -> bool {
        use ErrorCode::{
            TopicAuthorizationFailed, UnknownServerError, UnknownTopicId, UnknownTopicOrPartition,
        };
        let staying = [TopicAuthorizationFailed, UnknownServerError, UnknownTopicId, UnknownTopicOrPartition];
        !self.delivered.is_empty() || self.errors.iter().any(|(_, error)| !staying.contains(error))
    }

    /// Those that could not be loaded become errors.
    fn drop_failed(&mut self, partitions: &mut Vec<Arc<LivePartition>>) {
        partitions.retain(|live| {
            live.failure().inspect(|error| self.errors.push((name_of(live), *error))).is_none()
        });
    }
}
