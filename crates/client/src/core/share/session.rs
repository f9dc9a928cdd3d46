//! A share session with one leader: the records acquired by this member, their acknowledgements, and the
//! requests that carry them.
//!
//! **Invariants:**
//!
//! - At most one request is in flight.
//! - A record is never acknowledged after its lock has expired according to the local clock.
//! - Renewals are sent in a separate request, because a leader applies either all or none of a request's
//!   acknowledgements for a partition.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use klamm_protocol::ids::Uuid;
use klamm_protocol::messages::share_acknowledge::{self, ShareAcknowledgeRequest};
use klamm_protocol::messages::share_fetch::{self, ShareFetchRequest};
use klamm_protocol::ordered::CollectOrdered;
use klamm_protocol::time::MonoMs;
use klamm_protocol::wire::WireStr;

use super::acknowledgements::{Acknowledge, Commits, Said};
use crate::core::timing::{Backoff, NEVER, Timer};
use crate::error::Error;
use crate::partition::{Partitions, TopicPartition, by_topic};

const OPENING: i32 = 0;
const CLOSING: i32 = -1;
/// How long acknowledgements wait for the next fetch, which can carry them without an extra request.
const LINGER_MS: u64 = 10;

#[derive(Debug)]
pub(crate) enum Request {
    Fetch(ShareFetchRequest),
    Acknowledge(ShareAcknowledgeRequest),
}

pub(super) struct Session {
    /// The session epoch of the next request.
    epoch: i32,
    /// The number of earlier sessions with this leader.
    pub(super) number: u64,
    partitions: BTreeSet<(Uuid, i32)>,
    ids: BTreeMap<Arc<str>, Uuid>,
    held: BTreeMap<TopicPartition, BTreeMap<i64, Lock>>,
    /// Records that are acquired but not yet returned to the application. They belong to one response,
    /// because no fetch is sent while any response is buffered.
    buffered: BTreeMap<TopicPartition, Buffered>,
    /// Whether the application has lost records that it held before it acknowledged them.
    has_lost: bool,
    /// The earliest time at which a lock can expire or need renewal.
    looks_at: MonoMs,
    pub(super) lock_ms: u64,
    settled: Option<Said>,
    renewed: Option<Said>,
    pub(super) asked: Option<Asked>,
    /// The backoff for fetches. It does not delay acknowledgements.
    pub(super) backoff: Backoff,
}

pub(super) struct Asked {
    pub(super) is_fetch: bool,
    said: Option<Said>,
    sent_at: MonoMs,
}

struct Buffered {
    /// The first and last offset of each acquired range.
    ranges: Vec<(i64, i64)>,
    lock: Lock,
}

#[derive(Clone, Copy)]
struct Lock {
    ends_at: MonoMs,
    /// The time until which the lock is renewed automatically.
    renews_until: MonoMs,
    is_renewing: bool,
}

impl Session {
    pub(super) fn new(backoff: Backoff) -> Self {
        Self {
            epoch: OPENING,
            number: 0,
            partitions: BTreeSet::new(),
            ids: BTreeMap::new(),
            held: BTreeMap::new(),
            buffered: BTreeMap::new(),
            has_lost: false,
            looks_at: NEVER,
            lock_ms: 0,
            settled: None,
            renewed: None,
            asked: None,
            backoff,
        }
    }

    pub(super) fn is_open(&self) -> bool {
        self.epoch != OPENING || self.asked.is_some()
    }

    pub(super) fn held_count(&self) -> usize {
        self.held.values().map(BTreeMap::len).sum()
    }

    pub(super) fn topic(&self, id: Uuid) -> Option<&Arc<str>> {
        self.ids.iter().find(|(_, own)| **own == id).map(|(name, _)| name)
    }

    /// Returns the number of the first commit that waits for a response from this leader.
    pub(super) fn open_commit(&self) -> Option<u64> {
        let asked = self.asked.iter().flat_map(|asked| &asked.said);
        asked.chain(&self.settled).chain(&self.renewed).map(|said| *said.commits.start()).min()
    }

    /// Buffers records that have just arrived and starts their lock timer.
    pub(super) fn buffer(
        &mut self,
        now: MonoMs,
        at: &TopicPartition,
        ranges: Vec<(i64, i64)>,
        renews_until: MonoMs,
    ) {
        let lock = Lock { ends_at: now.plus_ms(self.lock_ms), renews_until, is_renewing: false };
        self.buffered.insert(at.clone(), Buffered { ranges, lock });
        self.looks_at = MonoMs(0);
    }

    /// Returns whether the buffered records of a partition are still locked for this member.
    pub(super) fn is_buffered(&self, now: MonoMs, at: &TopicPartition) -> bool {
        self.buffered.get(at).is_some_and(|buffered| now < buffered.lock.ends_at)
    }

    /// Marks buffered records as held by the application. They keep their lock.
    pub(super) fn hold(
        &mut self,
        at: &TopicPartition,
        offsets: impl Iterator<Item = i64>,
        renews_until: MonoMs,
    ) {
        let lock = Lock { renews_until, ..self.buffered[at].lock };
        self.held.entry(at.clone()).or_default().extend(offsets.map(|offset| (offset, lock)));
        self.looks_at = MonoMs(0);
    }

    pub(super) fn clear_buffered(&mut self) {
        self.buffered.clear();
    }

    /// Queues the acknowledgement of one record. Returns `false` if this session does not hold the record or
    /// its lock has expired.
    pub(super) fn acknowledge(
        &mut self,
        now: MonoMs,
        commit: u64,
        (at, offset): (&TopicPartition, i64),
        kind: Acknowledge,
    ) -> bool {
        let Some(held) = self.held.get_mut(at) else { return false };
        let Some(lock) = held.get_mut(&offset).filter(|lock| now < lock.ends_at) else { return false };
        if kind == Acknowledge::Renew {
            lock.is_renewing = true;
        } else {
            held.remove(&offset);
        }
        self.say(now, commit, at, (offset, offset, kind as i8));
        true
    }

    /// Accepts all held records. Returns `false` if a lock has expired or any record was lost since the
    /// previous call.
    pub(super) fn accept_all(&mut self, now: MonoMs, commit: u64) -> bool {
        for (at, held) in std::mem::take(&mut self.held) {
            for (offset, lock) in held {
                match now < lock.ends_at {
                    true => self.say(now, commit, &at, (offset, offset, Acknowledge::Accept as i8)),
                    false => self.has_lost = true,
                }
            }
        }
        !std::mem::take(&mut self.has_lost)
    }

    pub(super) fn say(&mut self, now: MonoMs, commit: u64, at: &TopicPartition, batch: (i64, i64, i8)) {
        let said = if batch.2 == Acknowledge::Renew as i8 { &mut self.renewed } else { &mut self.settled };
        said.get_or_insert_with(|| Said::new(now, commit)).push(commit, at, batch);
    }

    /// Drops expired locks and returns their number. Also renews each lock that is eligible for automatic
    /// renewal once half of its duration has passed.
    pub(super) fn keep_locks(&mut self, timer: &mut Timer, commit: u64) -> usize {
        if !timer.is_due(self.looks_at) {
            return 0;
        }
        let mut next = Timer::at(timer.now);
        let mut ended_count = 0;
        let mut due = Vec::new();
        let half_lock_ms = self.lock_ms / 2;
        let half_over = |lock: &Lock| MonoMs(lock.ends_at.0.saturating_sub(half_lock_ms));
        for (at, Buffered { ranges, lock }) in &mut self.buffered {
            let is_renewable = !lock.is_renewing && timer.now < lock.renews_until.min(lock.ends_at);
            if is_renewable && next.is_due(half_over(lock)) {
                lock.is_renewing = true;
                let said = self.renewed.get_or_insert_with(|| Said::new(timer.now, commit));
                ranges.iter().for_each(|(first, last)| {
                    said.push(commit, at, (*first, *last, Acknowledge::Renew as i8))
                });
            }
        }
        for (at, held) in &mut self.held {
            ended_count += held.extract_if(.., |_, lock| next.is_due(lock.ends_at)).count();
            let renewable =
                held.iter().filter(|(_, lock)| !lock.is_renewing && timer.now < lock.renews_until);
            due.extend(renewable.filter(|(_, it)| next.is_due(half_over(it))).map(|it| (at.clone(), *it.0)));
        }
        due.iter()
            .for_each(|(at, it)| _ = self.acknowledge(timer.now, commit, (at, *it), Acknowledge::Renew));
        self.has_lost |= ended_count > 0;
        self.looks_at = next.next;
        timer.wake_at(self.looks_at);
        ended_count
    }

    /// Returns whether a fetch for `wanted` can be sent with all pending acknowledgements. They must all be
    /// for partitions in `wanted`, because listing a partition in a fetch adds it to the session.
    pub(super) fn can_fetch(&self, wanted: &Partitions) -> bool {
        let mut said = self.settled.iter().flat_map(|said| said.batches.keys());
        self.asked.is_none() && self.renewed.is_none() && said.all(|at| wanted.contains(at))
    }

    /// Builds the next fetch. `request` supplies the fields that do not depend on the session.
    pub(super) fn fetch(
        &mut self,
        now: MonoMs,
        wanted: &Partitions,
        id_of: impl Fn(&str) -> Uuid,
        request: ShareFetchRequest,
    ) -> Request {
        use share_fetch::{AcknowledgementBatch, FetchPartition, FetchTopic, ForgottenTopic};
        for at in wanted {
            let id = id_of(&at.topic);
            // Offsets of a deleted topic do not apply to a new topic with the same name.
            if self.ids.insert(at.topic.clone(), id).is_some_and(|before| before != id) {
                self.held.retain(|other, _| other.topic != at.topic);
                self.settled.iter_mut().for_each(|it| it.batches.retain(|other, _| other.topic != at.topic));
            }
        }
        let named = wanted.iter().map(|at| (self.ids[&at.topic], at.partition)).collect_ordered();
        let forgotten = Vec::from_iter(&std::mem::replace(&mut self.partitions, named) - &self.partitions);
        let forgotten = forgotten.chunk_by(|one, next| one.0 == next.0).map(|same| ForgottenTopic {
            topic_id: same[0].0,
            partitions: same.iter().map(|it| it.1).collect(),
        });
        let said = self.settled.take();
        let said = self.ask(now, true, said);
        let partitions = wanted.iter().map(|at| {
            let batches = said.get(at).into_iter().flatten().map(|&(first_offset, last_offset, kind)| {
                AcknowledgementBatch { first_offset, last_offset, acknowledge_types: vec![kind] }
            });
            (at, FetchPartition { partition_index: at.partition, acknowledgement_batches: batches.collect() })
        });
        Request::Fetch(ShareFetchRequest {
            share_session_epoch: self.epoch,
            topics: by_topic(partitions, |name, partitions| FetchTopic {
                topic_id: self.ids[&*name],
                partitions,
            }),
            forgotten_topics_data: forgotten.collect(),
            ..request
        })
    }

    /// Returns a ShareAcknowledge request for acknowledgements that no fetch has carried, or to close the
    /// session. Closing the session releases the remaining records.
    pub(super) fn poll_acknowledge(
        &mut self,
        timer: &mut Timer,
        commit: u64,
        is_closing: bool,
        request: ShareAcknowledgeRequest,
    ) -> Option<Request> {
        use share_acknowledge::{AcknowledgePartition, AcknowledgeTopic, AcknowledgementBatch};
        if self.asked.is_some() || self.epoch == OPENING {
            return None;
        }
        let is_renew_ack = self.renewed.is_some();
        let is_due =
            |said: &mut Said| *said.commits.start() < commit || timer.is_due(said.since.plus_ms(LINGER_MS));
        let said = if is_renew_ack {
            self.renewed.take()
        } else if is_closing {
            self.epoch = CLOSING;
            self.settled.take()
        } else {
            Some(self.settled.take_if(is_due)?)
        };
        let said = self.ask(timer.now, false, said);
        let partitions = said.iter().map(|(at, batches)| {
            let batches = batches.iter().map(|&(first_offset, last_offset, kind)| AcknowledgementBatch {
                first_offset,
                last_offset,
                acknowledge_types: vec![kind],
            });
            (
                at,
                AcknowledgePartition {
                    partition_index: at.partition,
                    acknowledgement_batches: batches.collect(),
                },
            )
        });
        let topic = |name: WireStr, partitions| AcknowledgeTopic { topic_id: self.ids[&*name], partitions };
        Some(Request::Acknowledge(ShareAcknowledgeRequest {
            share_session_epoch: self.epoch,
            is_renew_ack,
            topics: by_topic(partitions, topic),
            ..request
        }))
    }

    fn ask(
        &mut self,
        sent_at: MonoMs,
        is_fetch: bool,
        mut said: Option<Said>,
    ) -> BTreeMap<TopicPartition, Vec<(i64, i64, i8)>> {
        said.iter_mut().for_each(Said::sort);
        let batches = said.as_ref().map(|said| said.batches.clone()).unwrap_or_default();
        self.asked = Some(Asked { is_fetch, said, sent_at });
        batches
    }

    /// Handles a response without a top-level error. `results` has the acknowledgement error code and message
    /// of each partition.
    pub(super) fn handle_answer(
        &mut self,
        lock_ms: i32,
        commits: &mut Commits,
        verdicts: &BTreeMap<(Uuid, i32), (i16, Option<&str>)>,
    ) {
        let Asked { said, sent_at, .. } =
            self.asked.take().expect("a response must belong to a request in flight");
        self.epoch = self.epoch.checked_add(1).unwrap_or(1);
        if lock_ms > 0 {
            self.lock_ms = lock_ms.unsigned_abs().into();
        }
        let Some(said) = said else { return };
        for (at, batches) in &said.batches {
            let verdict =
                verdicts.get(&(self.ids[&at.topic], at.partition)).ok_or_else(|| Error::left_out(at));
            if let Err(error) = verdict.and_then(|(code, message)| Error::check(*code, at, *message)) {
                // A group may forbid renewals. The client renews buffered records automatically, so that
                // error is not reported to the application.
                let is_unasked = self.buffered.get(at).is_some_and(|it| it.lock.is_renewing)
                    && batches.iter().all(|batch| batch.2 == Acknowledge::Renew as i8);
                if !is_unasked {
                    commits.fail(&said, at, &error);
                }
                continue;
            }
            commits.taken_count += said.count(at);
            for (first, last, _) in batches.iter().filter(|batch| batch.2 == Acknowledge::Renew as i8) {
                let held = self.held.get_mut(at).into_iter().flat_map(|held| held.range_mut(first..=last));
                let buffered =
                    self.buffered.get_mut(at).map(|it| &mut it.lock).filter(|lock| lock.is_renewing);
                for lock in held.map(|(_, lock)| lock).chain(buffered) {
                    lock.ends_at = sent_at.plus_ms(self.lock_ms);
                    lock.is_renewing = false;
                }
                self.looks_at = MonoMs(0);
            }
        }
    }

    /// Resets a session that is lost or may be lost, and fails its acknowledgements. The leader delivers its
    /// records to other members.
    pub(super) fn lose(&mut self, commits: &mut Commits, error: &Error) {
        let asked = self.asked.take().and_then(|asked| asked.said);
        for said in asked.iter().chain(&self.settled).chain(&self.renewed) {
            said.batches.keys().for_each(|at| commits.fail(said, at, error));
        }
        let has_lost = self.has_lost || self.held_count() > 0;
        *self = Self { number: self.number + 1, has_lost, ..Self::new(self.backoff.clone()) };
    }
}
