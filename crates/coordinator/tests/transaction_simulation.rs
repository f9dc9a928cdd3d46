//! A randomized simulation of transactions in virtual time. Responses are lost, requests are duplicated and
//! delayed, other producers take over an ID, markers are slow, the clock is adjusted, and the coordinator
//! crashes and loses its uncommitted records.
//!
//! The partitions are a naive model of the checks in a log. Once everything has settled, the test checks
//! that:
//! - a `read_committed` consumer sees each committed transaction completely, once and in order;
//! - it sees nothing of an aborted transaction, and all or nothing of one whose result the client never
//!   learned;
//! - no partition has an open transaction, so the last stable offset reaches the log end.

use std::collections::{BTreeMap, BTreeSet};

use crate::transaction_model::{Partition, Value};
use crate::transaction_world::{CLOCK_OFFSETS_MS, World, partitions};
use klamm_coordinator::contract::ReplyKey;
use klamm_coordinator::transaction::{
    AddPartitions, EPOCH_BUMP_LEVEL, EndTxn, InitProducerId, Markers, Producer, TransactionCommand,
    TransactionEffect, TransactionReply, TransactionResult,
};
use klamm_protocol::ids::{PartitionIndex, ProducerId};
use proptest::prelude::*;

const IDS: usize = 2;
const PARTITIONS: usize = 3;
const STEPS: usize = 900;
const TIMEOUT_MS: i32 = 30_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    Committed,
    Aborted,
    Unknown,
}

/// A client's transaction: its acknowledged writes and the result that the client saw.
struct Attempt {
    acked: BTreeSet<(usize, Value)>,
    outcome: Outcome,
}

/// The next action of a client.
enum Stage {
    Init {
        expected: Option<Producer>,
        pending: Option<ReplyKey>,
    },
    Writing,
    /// The client is adding or verifying the partition, and will then write to it.
    Joining {
        partition: usize,
        pending: ReplyKey,
    },
    Ending {
        ending: TransactionResult,
        pending: Option<ReplyKey>,
    },
    /// Another producer has taken over the transactional ID.
    Fenced,
}

struct Client {
    id: String,
    version: i16,
    producer: Producer,
    stage: Stage,
    attempt: usize,
    /// The partitions that a transaction version 1 client has added to its transaction.
    joined: BTreeSet<usize>,
    written: usize,
    /// Whether a request in the transaction got no response, so that it must not be committed.
    is_doubtful: bool,
}

/// The test of the outcomes counts on the sequence of this generator.
struct Random(u64);

impl Random {
    fn below(&mut self, limit: usize) -> usize {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        ((self.0 >> 33) % limit as u64) as usize
    }

    fn one_in(&mut self, count: usize) -> bool {
        self.below(count) == 0
    }
}

/// Writes the markers of one transactional ID.
struct MarkerWriter {
    markers: Markers,
    /// The partitions that still need a marker.
    remaining: Vec<usize>,
    /// The pending `MarkersWritten` request.
    pending: Option<ReplyKey>,
}

struct Simulation {
    world: World,
    random: Random,
    partitions: Vec<Partition>,
    clients: Vec<Client>,
    attempts: Vec<Attempt>,
    /// Copies of earlier requests that will arrive late.
    late: Vec<TransactionCommand>,
    /// Writes that were verified but have not reached their log yet.
    delayed_writes: Vec<(usize, Producer, Value)>,
    writers: Vec<MarkerWriter>,
}

impl Simulation {
    fn new(seed: u64) -> Self {
        let mut random = Random(seed);
        let mut world = World::new(1 + random.below(2) as i16);
        world.auto_commit = random.one_in(3);
        world.settings.expiration_interval_ms = 10_000;
        let mut simulation = Self {
            world,
            random,
            partitions: (0..PARTITIONS).map(|_| Partition::default()).collect(),
            clients: Vec::new(),
            attempts: Vec::new(),
            late: Vec::new(),
            delayed_writes: Vec::new(),
            writers: Vec::new(),
        };
        (0..IDS).for_each(|id| simulation.start_client(id));
        simulation
    }

    fn start_client(&mut self, id: usize) {
        let version = if self.random.one_in(2) { EPOCH_BUMP_LEVEL } else { 0 };
        let attempt = self.begin_attempt();
        self.clients.push(Client {
            id: format!("id{id}"),
            version,
            producer: Producer::default(),
            stage: Stage::Init { expected: None, pending: None },
            attempt,
            joined: BTreeSet::new(),
            written: 0,
            is_doubtful: false,
        });
    }

    fn begin_attempt(&mut self) -> usize {
        self.attempts.push(Attempt { acked: BTreeSet::new(), outcome: Outcome::Aborted });
        self.attempts.len() - 1
    }

    fn begin_transaction(&mut self, index: usize) {
        let attempt = self.begin_attempt();
        let client = &mut self.clients[index];
        client.stage = Stage::Writing;
        client.attempt = attempt;
        client.joined.clear();
        client.written = 0;
        client.is_doubtful = false;
    }

    fn send(&mut self, command: TransactionCommand) -> ReplyKey {
        // Before transaction version 2, a late EndTxn is indistinguishable from that of the next transaction
        // (KIP-890).
        let may_be_late = !matches!(
            &command,
            TransactionCommand::EndTxn(EndTxn { client_version, .. }) if *client_version < EPOCH_BUMP_LEVEL
        );
        if may_be_late && self.random.one_in(8) {
            self.late.push(command.clone());
        }
        self.world.send(command)
    }

    fn step(&mut self) {
        match self.random.below(24) {
            0 => self.world.commit(),
            1 | 2 => self.perform_some(),
            3 if self.random.one_in(3) => {
                // A reloaded coordinator cannot distinguish a clock that is ahead from a month of downtime.
                self.world.clock_ms = self.world.clock_ms.min(0);
                let kept = self.random.below(self.world.uncommitted_count() + 1);
                self.world.crash(kept);
                if self.random.one_in(2) {
                    // The whole process crashes. Its work in progress is lost, but the effects requested by
                    // the reload are kept.
                    self.writers.clear();
                    self.world.effects.clear();
                    self.world.crash(0);
                }
            }
            4 => {
                let ms = [1, 50, 200, 5_000, 20_000][self.random.below(5)];
                self.world.advance(ms);
            }
            5 if !self.late.is_empty() => {
                let command = self.late.remove(self.random.below(self.late.len()));
                self.world.send(command);
            }
            6 if !self.delayed_writes.is_empty() => {
                let (partition, producer, value) =
                    self.delayed_writes.remove(self.random.below(self.delayed_writes.len()));
                // The client is no longer waiting for the response.
                self.partitions[partition].append(producer, value);
            }
            7 if self.random.one_in(6) => {
                let id = self.random.below(IDS);
                self.start_client(id);
            }
            8 => self.world.auto_commit = self.random.one_in(3),
            9 if self.random.one_in(6) => {
                self.world.set_clock(CLOCK_OFFSETS_MS[self.random.below(CLOCK_OFFSETS_MS.len())])
            }
            _ => {
                let client = self.random.below(self.clients.len());
                self.client_step(client);
            }
        }
    }

    /// Performs part of the pending effects as the broker does: there is one writer per ID at a time, and it
    /// first requests the markers to write.
    fn perform_some(&mut self) {
        if let Some(position) = (!self.writers.is_empty()).then(|| self.random.below(self.writers.len())) {
            let MarkerWriter { markers, remaining, pending } = &mut self.writers[position];
            let Markers { producer, ending, transaction_version, prepared_at, .. } = *markers;
            if let Some(partition) = remaining.pop() {
                self.partitions[partition].end(producer, ending, transaction_version);
            } else if let Some(key) = *pending {
                if self.world.take_reply(key).is_some() {
                    self.writers.remove(position);
                } else if !self.world.is_parked(key) {
                    // The coordinator was reloaded and may not have received the request, so send it again.
                    *pending = None;
                }
            } else {
                let transactional_id = markers.transactional_id.clone();
                let written = TransactionCommand::MarkersWritten { transactional_id, prepared_at };
                *pending = Some(self.world.send(written));
            }
        }

        let Some(effect) = self.world.effects.pop_front() else { return };
        match effect {
            TransactionEffect::WriteMarkers(id) => {
                let is_in_progress = self.writers.iter().any(|writer| writer.markers.transactional_id == id);
                let key = self.world.send(TransactionCommand::Markers(id.clone()));
                match self.world.take_reply(key) {
                    Some(TransactionReply::Markers(markers)) if !is_in_progress => {
                        self.writers.extend(markers.map(|markers| {
                            let remaining =
                                markers.partitions.iter().map(|(_, index)| index.0 as usize).collect();
                            MarkerWriter { markers, remaining, pending: None }
                        }));
                    }
                    _ => self.world.effects.push_back(TransactionEffect::WriteMarkers(id)),
                }
            }
            TransactionEffect::FetchProducerId { transactional_id, producer } => {
                let new_producer_id = self.world.allocate_producer_id();
                self.world.send(TransactionCommand::AbortTimedOut {
                    transactional_id,
                    producer,
                    new_producer_id,
                });
            }
        }
    }

    /// Returns the reply, or `Some(None)` if it was lost or the client stops waiting.
    fn poll_reply(&mut self, key: ReplyKey) -> Option<Option<TransactionReply>> {
        if let Some(reply) = self.world.take_reply(key) {
            return Some((!self.random.one_in(10)).then_some(reply));
        }
        let gives_up = !self.world.is_parked(key) || self.random.one_in(12);
        gives_up.then_some(None)
    }

    fn client_step(&mut self, index: usize) {
        match self.clients[index].stage {
            Stage::Init { expected, pending: None } => self.init(index, expected, None),
            Stage::Init { expected, pending: Some(key) } => self.poll_init(index, expected, key),
            Stage::Writing => self.write_or_end(index),
            Stage::Joining { partition, pending } => self.poll_join(index, partition, pending),
            Stage::Ending { ending, pending: None } => self.end(index, ending),
            Stage::Ending { ending, pending: Some(key) } => self.poll_end(index, ending, key),
            Stage::Fenced => {}
        }
    }

    fn init(&mut self, index: usize, expected: Option<Producer>, new_producer_id: Option<ProducerId>) {
        let transactional_id = (*self.clients[index].id).into();
        let request = InitProducerId { transactional_id, timeout_ms: TIMEOUT_MS, expected, new_producer_id };
        let key = self.send(TransactionCommand::InitProducerId(request));
        self.clients[index].stage = Stage::Init { expected, pending: Some(key) };
    }

    fn poll_init(&mut self, index: usize, expected: Option<Producer>, key: ReplyKey) {
        let Some(reply) = self.poll_reply(key) else { return };
        match reply {
            Some(TransactionReply::NeedsProducerId) => {
                let new_producer_id = self.world.allocate_producer_id();
                self.init(index, expected, Some(new_producer_id));
            }
            Some(TransactionReply::InitProducerId(Ok(producer))) => {
                self.begin_transaction(index);
                self.clients[index].producer = producer;
            }
            Some(TransactionReply::InitProducerId(Err(error))) if error.name() == "PRODUCER_FENCED" => {
                self.clients[index].stage = Stage::Fenced;
            }
            _ => self.clients[index].stage = Stage::Init { expected, pending: None },
        }
    }

    fn write_or_end(&mut self, index: usize) {
        if self.clients[index].is_doubtful {
            return self.end(index, TransactionResult::Abort);
        }
        if self.clients[index].written > 0 && self.random.one_in(3) {
            let ending =
                if self.random.one_in(3) { TransactionResult::Abort } else { TransactionResult::Commit };
            return self.end(index, ending);
        }

        let partition = self.random.below(PARTITIONS);
        let Client { producer, version, ref joined, .. } = self.clients[index];
        let is_v2 = version >= EPOCH_BUMP_LEVEL;
        if !is_v2 && !joined.contains(&partition) || is_v2 && self.needs_verification(index, partition) {
            let transactional_id = (*self.clients[index].id).into();
            let partitions = partitions(&[partition as i32]);
            let request = AddPartitions { transactional_id, producer, partitions, client_version: version };
            let pending = self.send(TransactionCommand::AddPartitions(request));
            self.partitions[partition].begin_verification(producer, pending);
            self.clients[index].stage = Stage::Joining { partition, pending };
        } else if self.needs_verification(index, partition) {
            self.verify(index, partition);
        } else {
            self.write(index, partition);
        }
    }

    fn needs_verification(&self, index: usize, partition: usize) -> bool {
        self.partitions[partition].needs_verification(self.clients[index].producer)
    }

    fn verify(&mut self, index: usize, partition: usize) {
        let transactional_id = (*self.clients[index].id).into();
        let producer = self.clients[index].producer;
        let partitions = partitions(&[partition as i32]);
        let command = TransactionCommand::VerifyPartitions { transactional_id, producer, partitions };
        let pending = self.send(command);
        self.partitions[partition].begin_verification(producer, pending);
        self.clients[index].stage = Stage::Joining { partition, pending };
    }

    /// Handles the reply to adding or verifying a partition. A version 1 client adds the partition itself,
    /// and the partition leader then verifies it.
    fn poll_join(&mut self, index: usize, partition: usize, key: ReplyKey) {
        let Some(reply) = self.poll_reply(key) else { return };
        let Client { producer, version, .. } = self.clients[index];
        match reply {
            Some(TransactionReply::AddPartitions(Ok(()))) if version < EPOCH_BUMP_LEVEL => {
                self.clients[index].joined.insert(partition);
                self.clients[index].stage = Stage::Writing;
                return;
            }
            Some(TransactionReply::AddPartitions(Ok(()))) => {}
            Some(TransactionReply::VerifyPartitions(Ok(missing))) if missing.is_empty() => {}
            _ => {
                self.clients[index].is_doubtful = true;
                self.clients[index].stage = Stage::Writing;
                return;
            }
        }
        self.partitions[partition].confirm_verification(producer, key);
        self.write(index, partition);
    }

    fn write(&mut self, index: usize, partition: usize) {
        let client = &mut self.clients[index];
        let value = (client.attempt, client.written);
        client.written += 1;
        client.stage = Stage::Writing;
        let producer = client.producer;
        if self.random.one_in(10) {
            // The write gets no response and may arrive at any time.
            self.delayed_writes.push((partition, producer, value));
            self.clients[index].is_doubtful = true;
        } else if self.partitions[partition].append(producer, value) {
            self.attempts[value.0].acked.insert((partition, value));
        } else {
            self.clients[index].is_doubtful = true;
        }
    }

    fn end(&mut self, index: usize, ending: TransactionResult) {
        self.end_with(index, ending, None);
    }

    fn end_with(&mut self, index: usize, ending: TransactionResult, new_producer_id: Option<ProducerId>) {
        let Client { producer, version, attempt, .. } = self.clients[index];
        if ending == TransactionResult::Commit {
            self.attempts[attempt].outcome = Outcome::Unknown;
        }
        let transactional_id = (*self.clients[index].id).into();
        let client_version = version;
        let request = EndTxn { transactional_id, producer, ending, client_version, new_producer_id };
        let key = self.send(TransactionCommand::EndTxn(request));
        self.clients[index].stage = Stage::Ending { ending, pending: Some(key) };
    }

    fn poll_end(&mut self, index: usize, ending: TransactionResult, key: ReplyKey) {
        let Some(reply) = self.poll_reply(key) else { return };
        let Client { producer, version, attempt, is_doubtful, .. } = self.clients[index];

        match reply {
            Some(TransactionReply::NeedsProducerId) => {
                let new_producer_id = self.world.allocate_producer_id();
                self.end_with(index, ending, Some(new_producer_id));
            }
            Some(TransactionReply::EndTxn(Ok(next))) => {
                if ending == TransactionResult::Commit {
                    self.attempts[attempt].outcome = Outcome::Committed;
                }
                self.begin_transaction(index);
                let client = &mut self.clients[index];
                if version >= EPOCH_BUMP_LEVEL {
                    client.producer = next;
                } else if is_doubtful {
                    // Without a per-transaction epoch, the client bumps its epoch to fence writes that may
                    // still arrive.
                    client.stage = Stage::Init { expected: Some(producer), pending: None };
                }
            }
            Some(TransactionReply::EndTxn(Err(error))) => {
                let client = &mut self.clients[index];
                client.stage = match error.name() {
                    "CONCURRENT_TRANSACTIONS" => Stage::Ending { ending, pending: None },
                    // There was no transaction to end, or it timed out.
                    "INVALID_TXN_STATE" => Stage::Init { expected: Some(producer), pending: None },
                    _ => Stage::Fenced,
                };
            }
            _ => self.clients[index].stage = Stage::Ending { ending, pending: None },
        }
    }

    /// Stops the clients and lets time pass until every transaction has ended.
    fn settle(&mut self) {
        self.world.auto_commit = true;
        self.world.commit();
        for _ in 0..100 {
            self.world.advance(1_000);
            while !self.world.effects.is_empty() || !self.writers.is_empty() {
                self.perform_some();
            }
        }
        for (partition, producer, value) in std::mem::take(&mut self.delayed_writes) {
            self.partitions[partition].append(producer, value);
        }
    }

    fn check(&self) {
        assert!(!self.world.has_expired_id(), "a recently used transactional id expired");

        let mut seen: BTreeSet<(usize, Value)> = BTreeSet::new();
        for (index, partition) in self.partitions.iter().enumerate() {
            assert_eq!(partition.open_producer(), None, "partition {index} has a hanging transaction");
            let committed = partition.committed();
            assert!(
                committed.windows(2).all(|pair| pair[0].0 != pair[1].0 || pair[0].1 < pair[1].1),
                "out of order in partition {index}: {committed:?}"
            );
            for value in committed {
                assert!(seen.insert((index, value)), "{value:?} appears twice in partition {index}");
            }
        }

        for (number, attempt) in self.attempts.iter().enumerate() {
            let visible: BTreeSet<_> = seen.iter().filter(|(_, value)| value.0 == number).copied().collect();
            match attempt.outcome {
                Outcome::Committed => {
                    assert_eq!(visible, attempt.acked, "transaction {number} was committed")
                }
                Outcome::Aborted => {
                    assert!(visible.is_empty(), "transaction {number} was aborted: {visible:?}");
                }
                Outcome::Unknown => assert!(
                    visible.is_empty() || visible == attempt.acked,
                    "transaction {number} is partially visible: {visible:?} of {:?}",
                    attempt.acked
                ),
            }
        }
    }
}

fn run(seed: u64) -> Simulation {
    let mut simulation = Simulation::new(seed);
    (0..STEPS).for_each(|_| simulation.step());
    simulation.settle();
    simulation
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 500, ..ProptestConfig::default() })]

    #[test]
    #[ignore = "slow: the quick tier runs one seed"]
    fn transactions_are_atomic(seed in any::<u64>()) {
        run(seed).check();
    }
}

/// Checks that the simulation produces the situations that the property test depends on.
#[test]
fn the_simulation_produces_committed_aborted_and_unknown_outcomes() {
    let mut counts = BTreeMap::new();
    for seed in 0..20 {
        for attempt in run(seed).attempts.iter().filter(|attempt| !attempt.acked.is_empty()) {
            *counts.entry(format!("{:?}", attempt.outcome)).or_insert(0) += 1;
        }
    }
    for outcome in ["Committed", "Aborted", "Unknown"] {
        assert!(counts.get(outcome).is_some_and(|count| *count >= 10), "{counts:?}");
    }
}

#[test]
fn partition_indexes_match_the_model() {
    assert!(partitions(&[2]).contains("t", PartitionIndex(2)));
}
