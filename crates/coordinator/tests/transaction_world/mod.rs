//! A test harness that runs a transaction coordinator with an in-memory log, delayed commits, timers and
//! virtual time.
//!
//! It behaves like the broker's coordinator host. Records are applied right after the decision that wrote
//! them, and replies and effects are released once the log is committed up to that point. A crash loses the
//! uncommitted records and replays the rest. The harness deliberately does not write markers; the tests
//! perform the effects.
//!
//! Invariant: a key gets at most one reply, and only if its request was sent.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt::Write;

use bytes::Bytes;
use klamm_cluster::config::ConfigLayers;
use klamm_cluster::features::TRANSACTION_VERSION;
use klamm_cluster::image::MetadataImage;
use klamm_cluster::record::MetadataRecord;
use klamm_coordinator::contract::{Coordinator, Ctx, Outcome, RecordPosition, ReplyKey, TimerOp};
use klamm_coordinator::record::Codec;
use klamm_coordinator::transaction::{
    Partitions, Producer, Transaction, TransactionCommand, TransactionCoordinator, TransactionCtx,
    TransactionEffect, TransactionOutcome, TransactionRecord, TransactionReply, TransactionSettings,
    TransactionTimer,
};
use klamm_protocol::ids::{LeaderEpoch, Offset, PartitionIndex, ProducerId};
use klamm_protocol::messages::metadata_records::FeatureLevelRecord;
use klamm_protocol::time::{MonoMs, WallMs};
use klamm_protocol::wire::WireStr;

/// The wall-clock time at the start of a test.
const WALL_START: WallMs = WallMs(1_000_000);
/// The wall-clock offsets that simulations use: behind by more than any timeout, correct, and ahead by more
/// than any retention.
pub const CLOCK_OFFSETS_MS: [i64; 3] = [-900_000, 0, 30 * 24 * 3_600_000];

/// A reply or effect that is waiting for a commit.
enum Held {
    Reply(ReplyKey, TransactionReply),
    Effect(TransactionEffect),
}

/// A coordinator, its log and the transcript.
pub struct World {
    pub coordinator: TransactionCoordinator,
    pub now: MonoMs,
    /// The offset of the wall clock from the true time.
    pub clock_ms: i64,
    /// The value of `clock_ms` when the coordinator was loaded.
    loaded_clock_ms: i64,
    pub settings: TransactionSettings,
    /// The effects that are committed but have not been performed yet.
    pub effects: VecDeque<TransactionEffect>,
    /// Whether records are committed as soon as they are written.
    pub auto_commit: bool,
    log: Vec<(Bytes, Option<Bytes>)>,
    committed: usize,
    held: VecDeque<(usize, Held)>,
    image: MetadataImage,
    timers: BTreeMap<TransactionTimer, MonoMs>,
    parked: BTreeSet<ReplyKey>,
    replies: BTreeMap<ReplyKey, TransactionReply>,
    transcript: String,
    next_key: u64,
    next_producer_id: i64,
    epoch: LeaderEpoch,
}

impl World {
    /// Creates a world with `transaction.version` finalized at `level`.
    pub fn new(level: i16) -> Self {
        let mut image = MetadataImage::default();
        let feature = FeatureLevelRecord {
            name: WireStr::from_static(TRANSACTION_VERSION),
            feature_level: level,
            ..Default::default()
        };
        let record = MetadataRecord::FeatureLevel(feature);
        image.apply(image.next_offset(), &record);

        let mut world = Self {
            coordinator: TransactionCoordinator::default(),
            now: MonoMs(0),
            clock_ms: 0,
            loaded_clock_ms: 0,
            settings: TransactionSettings::from(&ConfigLayers::default()),
            effects: VecDeque::new(),
            auto_commit: true,
            log: Vec::new(),
            committed: 0,
            held: VecDeque::new(),
            image,
            timers: BTreeMap::new(),
            parked: BTreeSet::new(),
            replies: BTreeMap::new(),
            transcript: String::new(),
            next_key: 0,
            next_producer_id: 1000,
            epoch: LeaderEpoch(0),
        };
        world.drive(|coordinator, cx, out| coordinator.loaded(cx, out));
        world
    }

    /// Allocates a new producer ID.
    pub fn allocate_producer_id(&mut self) -> ProducerId {
        self.next_producer_id += 1;
        ProducerId(self.next_producer_id - 1)
    }

    /// Sends a command. Use [`Self::take_reply`] to get the reply once it is available.
    pub fn send(&mut self, command: TransactionCommand) -> ReplyKey {
        let key = ReplyKey(self.next_key);
        self.next_key += 1;
        writeln!(self.transcript, "> #{} {}", key.0, format_debug(&command)).unwrap();
        self.parked.insert(key);
        self.drive(|coordinator, cx, out| coordinator.decide(cx, key, command, out));
        key
    }

    /// Sends a command that gets an immediate reply, and returns that reply.
    pub fn call(&mut self, command: TransactionCommand) -> TransactionReply {
        let key = self.send(command);
        self.take_reply(key).expect("the reply is immediate")
    }

    /// Removes and returns the reply for `key`.
    pub fn take_reply(&mut self, key: ReplyKey) -> Option<TransactionReply> {
        self.replies.remove(&key)
    }

    /// Returns whether a reply for `key` may still arrive.
    pub fn is_parked(&self, key: ReplyKey) -> bool {
        self.parked.contains(&key)
    }

    /// Commits all written records and releases their replies and effects.
    pub fn commit(&mut self) {
        self.committed = self.log.len();
        while let Some((_, held)) = self.held.pop_front_if(|(end, _)| *end <= self.committed) {
            match held {
                Held::Reply(key, reply) => {
                    assert!(self.parked.remove(&key), "#{} got a second reply or was never sent", key.0);
                    writeln!(self.transcript, "< #{} {}", key.0, format_debug(&reply)).unwrap();
                    self.replies.insert(key, reply);
                }
                Held::Effect(effect) => {
                    writeln!(self.transcript, "* {}", format_debug(&effect)).unwrap();
                    self.effects.push_back(effect);
                }
            }
        }
    }

    /// Sets the wall clock's offset from the true time.
    ///
    /// A positive offset is ignored if the clock was already wrong when the coordinator was loaded, because
    /// the difference between two wrong clocks is indistinguishable from elapsed time.
    pub fn set_clock(&mut self, ms: i64) {
        if ms <= 0 || self.loaded_clock_ms == 0 {
            self.clock_ms = ms;
        }
    }

    /// Advances time by `ms` milliseconds, firing the timers that become due.
    pub fn advance(&mut self, ms: u64) {
        let until = self.now.plus_ms(ms);
        while let Some((timer, at)) =
            self.timers.iter().map(|(timer, at)| (timer.clone(), *at)).min_by_key(|(_, at)| *at)
            && at <= until
        {
            self.now = self.now.max(at);
            self.timers.remove(&timer);
            let start = self.transcript.len();
            writeln!(self.transcript, "@ {} ms: {timer:?}", self.now.0).unwrap();
            let header_end = self.transcript.len();
            self.drive(|coordinator, cx, out| coordinator.expire(cx, timer, out));
            if self.transcript.trim_end().len() < header_end {
                // Omit timers that had no effect.
                self.transcript.truncate(start);
            }
        }
        self.now = until;
    }

    /// Returns whether any transactional ID has expired.
    pub fn has_expired_id(&self) -> bool {
        self.log.iter().any(|(_, value)| value.is_none())
    }

    /// Drops the coordinator and loads a new one. Only the first `kept` uncommitted records survive, and
    /// pending requests get no reply.
    pub fn crash(&mut self, kept: usize) {
        self.reload(self.committed + kept, false);
    }

    /// Like [`Self::crash`], but the last `count` committed records are lost, and their offsets are given up.
    pub fn lose_records(&mut self, count: usize) {
        self.reload(self.committed - count, true);
    }

    fn reload(&mut self, record_count: usize, has_lost_records: bool) {
        writeln!(self.transcript, "! crash").unwrap();
        self.log.truncate(record_count);
        self.committed = self.log.len();
        self.held.clear();
        self.timers.clear();
        self.loaded_clock_ms = self.clock_ms;
        self.parked.clear();
        self.epoch.0 += 1;
        self.coordinator = TransactionCoordinator::default();
        for (offset, (key, value)) in (0..).zip(&self.log) {
            let record = TransactionRecord::decode(Some(key.clone()), value.clone());
            let record = record.expect("the record decodes").expect("the record type is known");
            self.coordinator.apply(RecordPosition { offset: Offset(offset), transaction: None }, &record);
        }
        if has_lost_records {
            self.coordinator.handle_lost_records();
        }
        self.drive(|coordinator, cx, out| coordinator.loaded(cx, out));
    }

    /// Returns the offset of the next record.
    pub fn next_offset(&self) -> Offset {
        Offset(self.log.len() as i64)
    }

    /// Returns the number of records that are written but not committed.
    pub fn uncommitted_count(&self) -> usize {
        self.log.len() - self.committed
    }

    /// Returns the transcript since the previous call.
    pub fn take_transcript(&mut self) -> String {
        std::mem::take(&mut self.transcript)
    }

    fn drive(
        &mut self,
        call: impl FnOnce(&mut TransactionCoordinator, &TransactionCtx<'_>, &mut TransactionOutcome),
    ) {
        let mut out = Outcome::default();
        let cx = Ctx {
            mono: self.now,
            wall: WallMs(WALL_START.0 + self.clock_ms).plus_ms(self.now.0),
            stored: Default::default(),
            unadjusted_wall: WallMs(WALL_START.0 + self.loaded_clock_ms).plus_ms(self.now.0),
            leader_epoch: self.epoch,
            image: &self.image,
            settings: &self.settings,
            batch_bytes_max: 1_048_588,
            random: &|| 0,
        };
        call(&mut self.coordinator, &cx, &mut out);

        for record in out.records {
            let at = RecordPosition { offset: Offset(self.log.len() as i64), transaction: None };
            writeln!(self.transcript, "  {}: {}", at.offset.0, format_record(&record)).unwrap();
            let (key, value) = record.encode().expect("the record can be encoded");
            let decoded = TransactionRecord::decode(Some(key.clone()), value.clone()).unwrap();
            assert_eq!(decoded.as_ref(), Some(&record), "the record must round-trip");
            self.coordinator.apply(at, &record);
            self.log.push((key, value));
        }
        self.coordinator.assert_invariants();

        let end = self.log.len();
        let replies = out.replies.into_iter().map(|(key, reply)| Held::Reply(key, reply));
        let effects = out.effects.into_iter().map(Held::Effect);
        self.held.extend(replies.chain(effects).map(|held| (end, held)));
        for op in out.timers {
            match op {
                TimerOp::Set(timer, at) => self.timers.insert(timer, at),
                TimerOp::Cancel(timer) => self.timers.remove(&timer),
            };
        }

        if self.auto_commit || self.committed == end {
            self.commit();
        }
        if !self.transcript.is_empty() && !self.transcript.ends_with("\n\n") {
            self.transcript.push('\n');
        }
    }
}

/// Returns a producer with this ID and epoch.
pub fn producer(id: i64, epoch: i16) -> Producer {
    Producer { id: ProducerId(id), epoch: klamm_protocol::ids::ProducerEpoch(epoch) }
}

/// Returns a set of partitions of topic `t`.
pub fn partitions(indexes: &[i32]) -> Partitions {
    let mut partitions = Partitions::default();
    indexes.iter().for_each(|index| partitions.insert("t", PartitionIndex(*index)));
    partitions
}

fn format_partitions(partitions: &Partitions) -> String {
    let names: Vec<String> =
        partitions.iter().map(|(topic, partition)| format!("{topic}-{partition}")).collect();
    names.join(" ")
}

fn format_record(record: &TransactionRecord) -> String {
    let id = &record.transactional_id;
    let Some(Transaction { producer, previous_producer_id, next_producer_id, state, partitions, .. }) =
        &record.transaction
    else {
        return format!("{id} is forgotten");
    };
    let mut text = format!("{id} {} {}/{}", state.name(), producer.id, producer.epoch);
    if *previous_producer_id != producer.id {
        write!(text, " after {previous_producer_id}").unwrap();
    }
    if *next_producer_id != ProducerId::default() {
        write!(text, " before {next_producer_id}").unwrap();
    }
    if !partitions.is_empty() {
        write!(text, " [{}]", format_partitions(partitions)).unwrap();
    }
    text
}

/// Returns the `Debug` output without its noisiest parts.
fn format_debug(value: &impl std::fmt::Debug) -> String {
    format!("{value:?}")
        .replace("transactional_id: ", "")
        .replace("Producer { id: ", "Producer { ")
        .replace("partitions: Partitions(", "(")
}
