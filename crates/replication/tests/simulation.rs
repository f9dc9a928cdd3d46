//! A simulation of one partition on three brokers. It injects kills, power losses, disks that come back
//! empty, clean shutdowns, fencing of brokers that are still alive, late responses and delayed metadata. The
//! logs are models, while the leader, follower and controller logic is the real code.
//!
//! A record is identified by its offset and the epoch that it was written in. Each seed gives one
//! deterministic run, and `KLAMM_REPLICATION_SEEDS` sets the number of seeds.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use bytes::Bytes;
use klamm_cluster::controller::{
    AlterPartitions, BrokerIdentity, Controller, ControllerCommand, ControllerReply, ControllerSettings,
    CreateTopics, DecisionContext, IsrRequest, NewTopic, NodeRegistration, RegisterBroker,
};
use klamm_cluster::image::{FeatureRange, MetadataImage, PartitionImage, RecoveryState};
use klamm_cluster::replay::Replay;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{BrokerEpoch, DirectoryId, NodeId, Offset, PartitionIndex, TopicId, Uuid};
use klamm_protocol::records::{Scanned, scan_batches};
use klamm_protocol::time::MonoMs;
use klamm_replication::follower::{Answer, Asked, OwnLog, Step, follow};
use klamm_replication::leader::{Assignment, IsrChange, Leader, ReplicaFetch};

use crate::followers::batch;
use crate::model_log::ModelLog;

const NODES: usize = 3;
const STEPS: usize = 1_500;
const LAG_MS: u64 = 50;
const MIN_ISR: usize = 2;

/// A bug that is injected on purpose, to check that the simulation detects it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Sabotage {
    None,
    /// The leader counts records that it has not flushed.
    CountsUnflushed,
    /// A follower applies a fetch response even though its position or leader epoch has changed since the
    /// request.
    TakesLateAnswers,
    /// The leader ignores the followers' broker epochs.
    IgnoresIncarnations,
    /// The leader keeps the followers' positions from an earlier leader epoch.
    RemembersFollowers,
    /// Every follower that fetches joins the ISR, however much it lags.
    JoinsWhoIsBehind,
    /// The leader forgets a proposed ISR that the controller may have accepted.
    ForgetsProposals,
}

struct Random(u64);

impl Random {
    fn below(&mut self, limit: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % limit
    }

    fn node(&mut self) -> usize {
        self.below(NODES as u64) as usize
    }
}

#[derive(Default)]
struct Broker {
    is_alive: bool,
    epoch: BrokerEpoch,
    /// Whether the broker has lost unflushed records and has not registered since.
    is_torn: bool,
    log: ModelLog,
    watermark: i64,
    /// The index of the latest image that the broker has applied.
    seen: usize,
    leader: Option<Leader>,
    last_fetches: BTreeMap<NodeId, ReplicaFetch>,
    answer: Option<(Asked, Answer, i64)>,
}

struct World {
    /// Whether followers flush before they fetch, as with `klamm.durability=flushed`. Kafka's followers do
    /// not.
    flushes: bool,
    /// The index of a broker that rarely fetches. Some runs have no such broker.
    slow: usize,
    random: Random,
    sabotage: Sabotage,
    now: u64,
    controller: Controller,
    next_offset: Offset,
    topic: TopicId,
    /// The metadata images, in the order in which brokers receive them.
    images: Vec<MetadataImage>,
    brokers: [Broker; NODES],
    /// The records that any leader has considered committed.
    committed: Vec<i32>,
}

fn id(at: usize) -> NodeId {
    NodeId(at as i32)
}

impl World {
    fn new(seed: u64, sabotage: Sabotage) -> Self {
        let settings = ControllerSettings {
            node: NodeId(100),
            partition_count_default: 1,
            replication_factor_default: 1,
            given: Arc::default(),
        };
        let mut this = Self {
            flushes: seed.is_multiple_of(2),
            slow: (seed / 2 % 4) as usize,
            random: Random(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1),
            sabotage,
            now: 1,
            controller: Controller::new(settings, Replay::default()),
            next_offset: Offset(0),
            topic: TopicId::default(),
            images: Vec::new(),
            brokers: Default::default(),
            committed: Vec::new(),
        };
        this.decide(ControllerCommand::Bootstrap(None));
        (0..NODES).for_each(|at| this.register(at, false));
        let topic = NewTopic {
            name: "t".to_owned(),
            partition_count: -1,
            replication_factor: -1,
            assignments: vec![(0, (0..NODES).map(id).collect())],
            configs: vec![("min.insync.replicas".to_owned(), Some(MIN_ISR.to_string()))],
        };
        let command = CreateTopics { topics: vec![topic], validate_only: false };
        let ControllerReply::CreateTopics(created) = this.decide(ControllerCommand::CreateTopics(command))
        else {
            panic!("unexpected reply to CreateTopics")
        };
        this.topic = created[0].1.as_ref().expect("a topic").id;
        this.images.drain(..this.images.len() - 1);
        for at in 0..NODES {
            this.brokers[at].seen = 0;
            this.take_role(at);
        }
        this
    }

    fn run(&mut self) {
        for _ in 0..STEPS {
            self.now += self.random.below(4);
            match self.random.below(200) {
                0..40 => self.produce(),
                40..55 => self.flush(),
                55..105 => self.fetch(),
                105..145 => self.take_answer(),
                145..170 => self.see_next(),
                170..187 => self.change_isr(),
                187..189 => self.kill(),
                189 => self.stop_cleanly(),
                190 => self.fence(),
                _ => self.come_back(),
            }
            self.check();
        }
        self.heal();
    }

    // The controller.

    fn decide(&mut self, command: ControllerCommand) -> ControllerReply {
        let random = &mut self.random;
        let mut draw = || random.below(u64::MAX);
        let mut context = DecisionContext { next_offset: self.next_offset, random: &mut draw };
        let decision = self.controller.decide(&mut context, command);
        for record in &decision.records {
            self.controller.apply(self.next_offset, record);
            self.next_offset = self.next_offset.plus(1);
        }
        if !decision.records.is_empty() {
            self.images.push(self.controller.stable_image().clone());
        }
        decision.reply
    }

    fn identity(&self, at: usize) -> BrokerIdentity {
        BrokerIdentity { node: id(at), epoch: self.brokers[at].epoch }
    }

    /// Registers a new broker process. It skips all images from before its registration, because they could
    /// make it lead a partition that another broker has taken over.
    fn register(&mut self, at: usize, was_clean: bool) {
        let node = NodeRegistration {
            node: id(at),
            incarnation_id: Uuid(self.next_offset.0 as u128 + 1),
            endpoints: Vec::new(),
            features: FeatureRange::of_this_build(),
        };
        let command = RegisterBroker {
            node,
            rack: None,
            directories: vec![DirectoryId(Uuid(1_000 + at as u128))],
            cordoned: Vec::new(),
            previous_epoch: was_clean.then_some(self.brokers[at].epoch),
            replaces_dead: false,
            silent_brokers: Vec::new(),
        };
        let reply = self.decide(ControllerCommand::RegisterBroker(command));
        let ControllerReply::RegisterBroker(Ok(epoch)) = reply else { panic!("{reply:?}") };
        let seen = self.images.len() - 1;
        let broker = &mut self.brokers[at];
        broker.epoch = epoch;
        broker.is_alive = true;
        broker.is_torn = false;
        broker.seen = seen;
        self.decide(ControllerCommand::UnfenceBroker(self.identity(at)));
    }

    fn partition<'a>(&self, image: &'a MetadataImage) -> &'a PartitionImage {
        image.partition(self.topic, PartitionIndex(0)).expect("the partition exists")
    }

    fn latest(&self) -> &PartitionImage {
        self.partition(self.images.last().expect("there is at least one image"))
    }

    fn is_fenced(&self, at: usize) -> bool {
        let image = self.images.last().expect("there is at least one image");
        image.broker(id(at)).expect("the broker is registered").is_fenced
    }

    // Brokers and their logs.

    fn produce(&mut self) {
        let broker = &mut self.brokers[self.random.node()];
        let Some(leader) = broker.leader.as_ref().filter(|leader| leader.has_enough_in_sync(MIN_ISR)) else {
            return;
        };
        let epoch = leader.leader_epoch().0;
        (0..=self.random.below(5)).for_each(|_| broker.log.append(epoch));
    }

    fn flush(&mut self) {
        let at = self.random.node();
        self.brokers[at].log.durable = self.brokers[at].log.records.len();
        self.advance(at);
    }

    fn advance(&mut self, at: usize) {
        let broker = &mut self.brokers[at];
        let end = broker.log.end();
        let counts_all = self.sabotage == Sabotage::CountsUnflushed;
        let counted = if counts_all { end } else { Offset(broker.log.durable as i64) };
        let Some(leader) = &mut broker.leader else { return };
        let Some(to) = leader.advance(MonoMs(self.now), end, counted, MIN_ISR, LAG_MS) else { return };
        broker.watermark = to.0;
        for (offset, epoch) in broker.log.records[..to.0 as usize].iter().enumerate() {
            match self.committed.get(offset) {
                Some(known) => {
                    assert_eq!(known, epoch, "offset {offset} was committed with two different records")
                }
                None => self.committed.push(*epoch),
            }
        }
    }

    /// Makes a follower fetch from the broker that it considers the leader. The response is handled later, or
    /// never.
    fn fetch(&mut self) {
        let at = self.random.node();
        let seen = self.partition(&self.images[self.brokers[at].seen]);
        let to = seen.leader;
        let leader_epoch = seen.leader_epoch;
        let is_slow = at == self.slow && self.random.below(8) > 0;
        if is_slow || to.0 < 0 || to == id(at) || !self.brokers[at].is_alive {
            return;
        }
        let broker = &mut self.brokers[at];
        if self.flushes {
            broker.log.durable = broker.log.records.len();
        }
        let asked = Asked { leader_epoch, offset: broker.log.end() };
        let last_epoch = broker.log.epochs.last().map_or(-1, |(epoch, _)| epoch.0);
        let broker_epoch = broker.epoch;
        let image = &self.images[self.brokers[to.0 as usize].seen];
        let fetch = ReplicaFetch {
            node: id(at),
            broker_epoch,
            offset: asked.offset,
            log_start: Offset(0),
            may_join: self.may_join(image, at, Some(broker_epoch)),
        };
        let leading = &mut self.brokers[to.0 as usize];
        let end = leading.log.end();
        let Some(leader) = leading.leader.as_mut().filter(|leader| leader.leader_epoch() == leader_epoch)
        else {
            return;
        };
        let theirs = leading.log.end_of_epoch(last_epoch);
        let is_diverging = last_epoch >= 0 && (theirs.0.0 != last_epoch || theirs.1 < asked.offset);
        let mut answer =
            Answer { error: ErrorCode::None, diverging: None, log_start: Offset(0), records: Bytes::new() };
        if is_diverging {
            answer.diverging = Some(theirs);
        } else if asked.offset > end {
            return;
        } else {
            assert!(leader.fetched(MonoMs(self.now), fetch, end));
            leading.last_fetches.insert(fetch.node, fetch);
            let records = leading.log.records[asked.offset.0 as usize..].iter().take(3);
            let batches = records.zip(asked.offset.0..).map(|(epoch, offset)| batch(offset, *epoch));
            answer.records = batches.collect::<Vec<_>>().concat().into();
        }
        let watermark = leading.watermark;
        self.advance(to.0 as usize);
        self.brokers[at].answer = Some((asked, answer, watermark));
    }

    fn may_join(&self, image: &MetadataImage, at: usize, epoch: Option<BrokerEpoch>) -> bool {
        match self.sabotage {
            Sabotage::IgnoresIncarnations => image.is_active(id(at)),
            _ => image.may_be_in_sync(id(at), epoch),
        }
    }

    fn take_answer(&mut self) {
        let at = self.random.node();
        let seen = self.partition(&self.images[self.brokers[at].seen]);
        let epoch = seen.leader_epoch;
        let leads = seen.leader == id(at);
        let broker = &mut self.brokers[at];
        let Some((asked, answer, watermark)) = broker.answer.take().filter(|_| broker.is_alive) else {
            return;
        };
        let is_late = asked != Asked { leader_epoch: epoch, offset: broker.log.end() } || leads;
        if is_late && self.sabotage != Sabotage::TakesLateAnswers {
            return;
        }
        let own = OwnLog { epochs: &broker.log.epochs, start: Offset(0), end: broker.log.end() };
        match follow(asked, own, &answer).expect("a valid response") {
            Step::Append(batches) => {
                for scanned in scan_batches(&batches) {
                    let Ok(Scanned::Batch(batch)) = scanned else { panic!("expected a complete batch") };
                    broker.log.append(batch.header.leader_epoch.0);
                }
            }
            Step::Truncate(to) => broker.log.truncate(to),
            other => panic!("{other:?}"),
        }
        broker.watermark = broker.watermark.max(watermark).min(broker.log.end().0);
    }

    fn see_next(&mut self) {
        let at = self.random.node();
        let unseen = (self.images.len() - 1 - self.brokers[at].seen) as u64;
        if self.brokers[at].is_alive && unseen > 0 {
            // Metadata records arrive in batches, so a broker can skip intermediate images.
            self.brokers[at].seen += 1 + self.random.below(unseen) as usize;
            self.take_role(at);
        }
    }

    fn take_role(&mut self, at: usize) {
        let image = self.images[self.brokers[at].seen].clone();
        let partition = self.partition(&image).clone();
        let assignment = Assignment {
            leader_epoch: partition.leader_epoch,
            partition_epoch: partition.partition_epoch,
            replicas: partition.replicas.clone(),
            isr: partition.isr.clone(),
        };
        let now = MonoMs(self.now);
        let remembers = self.sabotage == Sabotage::RemembersFollowers;
        let mut known = self.brokers[at].leader.take();
        if partition.leader != id(at) {
            return;
        }
        if let Some(leader) = known.as_mut().filter(|leader| leader.leader_epoch() == partition.leader_epoch)
        {
            leader.follow(assignment, now);
            for other in 0..NODES {
                leader.set_may_join(id(other), |epoch| self.may_join(&image, other, epoch));
            }
            self.brokers[at].leader = known;
            return;
        }
        let broker = &mut self.brokers[at];
        broker.log.begin_epoch(partition.leader_epoch);
        let end = broker.log.end();
        let watermark = Offset(broker.watermark);
        let mut leader = Leader::new(id(at), assignment, end, watermark, now);
        if remembers {
            broker.last_fetches.values().for_each(|fetch| assert!(leader.fetched(now, *fetch, end)));
        }
        broker.leader = Some(leader);
    }

    /// Makes a leader request an ISR change. The response may be lost.
    fn change_isr(&mut self) {
        let at = self.random.node();
        let now = MonoMs(self.now);
        let may_shrink = self.random.below(2) == 0;
        let Some(leader) = &mut self.brokers[at].leader else { return };
        let Some(mut change) = leader.isr_change(now, LAG_MS, may_shrink) else { return };
        if self.sabotage == Sabotage::JoinsWhoIsBehind {
            let fetches = self.brokers[at].last_fetches.values();
            change.isr = fetches.map(|fetch| (fetch.node, Some(fetch.broker_epoch))).collect();
            change.isr.push((id(at), None));
        }
        let mut answer = self.ask_controller(at, &change);
        if self.random.below(5) == 0 {
            let forgets = self.sabotage == Sabotage::ForgetsProposals;
            answer = Err(if forgets { ErrorCode::IneligibleReplica } else { ErrorCode::RequestTimedOut });
        }
        let asked = (change.leader_epoch, change.partition_epoch);
        self.brokers[at]
            .leader
            .as_mut()
            .expect("the broker is still the leader")
            .isr_answered(asked, answer, now);
    }

    fn ask_controller(&mut self, at: usize, change: &IsrChange) -> Result<Assignment, ErrorCode> {
        let own = self.brokers[at].epoch;
        let epoch_of = |(node, epoch): &(NodeId, Option<BrokerEpoch>)| {
            let epoch = if *node == id(at) { Some(own) } else { *epoch };
            (*node, epoch.filter(|_| self.sabotage != Sabotage::IgnoresIncarnations))
        };
        let request = IsrRequest {
            topic: self.topic,
            partition: PartitionIndex(0),
            leader_epoch: change.leader_epoch,
            partition_epoch: change.partition_epoch,
            isr: change.isr.iter().map(epoch_of).collect(),
            recovery_state: RecoveryState::Recovered,
        };
        let command = AlterPartitions { broker: self.identity(at), partitions: vec![request] };
        let reply = self.decide(ControllerCommand::AlterPartitions(command));
        let ControllerReply::AlterPartitions(answer) = reply else { panic!("{reply:?}") };
        let mut answers = answer.map_err(|error| error.code)?;
        let state = answers.remove(0).1.map_err(|error| error.code)?;
        Ok(Assignment {
            leader_epoch: state.leader_epoch,
            partition_epoch: state.partition_epoch,
            replicas: Vec::new(),
            isr: state.isr,
        })
    }

    // Faults.

    fn end_process(&mut self, at: usize) {
        let broker = &mut self.brokers[at];
        broker.is_alive = false;
        broker.leader = None;
        broker.answer = None;
    }

    fn kill(&mut self) {
        let at = self.random.node();
        let is_power_cut = self.random.below(2) == 0;
        let comes_back_empty = self.random.below(8) == 0;
        if comes_back_empty || is_power_cut && !self.flushes {
            // The broker loses its unflushed records or its whole log, so another live replica must have
            // them.
            let has = |node: &NodeId| *node != id(at) && self.brokers[node.0 as usize].is_alive;
            if !self.latest().isr.iter().any(has) {
                return;
            }
            self.brokers[at].is_torn = true;
            self.decide(ControllerCommand::FenceBroker(self.identity(at)));
        }
        self.end_process(at);
        if is_power_cut || comes_back_empty {
            let log = &mut self.brokers[at].log;
            let kept = if comes_back_empty { 0 } else { log.durable };
            log.truncate(Offset(kept as i64));
            self.brokers[at].watermark = self.brokers[at].watermark.min(self.brokers[at].log.end().0);
        }
        if self.is_fenced(at) && self.random.below(2) == 0 {
            // The broker restarts immediately.
            self.come_back_as_new(at);
        }
    }

    /// Restarts a broker cleanly: it hands over its leadership, flushes, stops and registers again.
    fn stop_cleanly(&mut self) {
        let at = self.random.node();
        if !self.brokers[at].is_alive || self.is_fenced(at) {
            return;
        }
        self.decide(ControllerCommand::BeginControlledShutdown(self.identity(at)));
        self.decide(ControllerCommand::FenceBroker(self.identity(at)));
        self.end_process(at);
        self.brokers[at].log.durable = self.brokers[at].log.records.len();
        self.register(at, true);
        self.take_role(at);
    }

    /// Fences a broker whose heartbeats the controller has missed. The broker may still be alive.
    fn fence(&mut self) {
        let at = self.random.node();
        if !self.brokers[at].is_alive || self.random.below(4) == 0 {
            self.decide(ControllerCommand::FenceBroker(self.identity(at)));
        }
    }

    /// Recovers a fenced broker, by restarting it if it is dead and by unfencing it if it is alive.
    fn come_back(&mut self) {
        let at = self.random.node();
        if !self.is_fenced(at) {
            return;
        }
        if self.brokers[at].is_alive {
            self.decide(ControllerCommand::UnfenceBroker(self.identity(at)));
        } else {
            self.come_back_as_new(at);
        }
    }

    fn come_back_as_new(&mut self, at: usize) {
        self.register(at, false);
        self.take_role(at);
    }

    // Invariants and final convergence.

    /// Checks that every member of the ISR and the ELR has all committed records.
    fn check(&self) {
        let partition = self.latest();
        for member in partition.isr.iter().chain(&partition.elr) {
            let broker = &self.brokers[member.0 as usize];
            let has_all = broker.log.records.starts_with(&self.committed);
            assert!(
                has_all || broker.is_torn,
                "node {member} is eligible to lead but lacks committed records"
            );
        }
    }

    fn heal(&mut self) {
        for _ in 0..20_000 {
            self.now += 1;
            for at in 0..NODES {
                if !self.brokers[at].is_alive && !self.is_fenced(at) {
                    self.decide(ControllerCommand::FenceBroker(self.identity(at)));
                }
            }
            match self.random.below(6) {
                0 => self.come_back(),
                1 => self.see_next(),
                2 => self.fetch(),
                3 => self.take_answer(),
                4 => self.change_isr(),
                _ => self.flush(),
            }
            self.check();
            let log = &self.brokers[0].log.records;
            let is_equal = self.brokers.iter().all(|broker| broker.log.records == *log);
            if is_equal && self.committed == *log && self.latest().isr.len() == NODES {
                return;
            }
        }
        panic!("the replicas did not converge: {:?}", self.latest());
    }
}

fn seeds() -> u64 {
    std::env::var("KLAMM_REPLICATION_SEEDS").ok().and_then(|seeds| seeds.parse().ok()).unwrap_or(1_000)
}

fn is_fine(seed: u64, sabotage: Sabotage) -> bool {
    catch_unwind(AssertUnwindSafe(|| World::new(seed, sabotage).run())).is_ok()
}

#[test]
fn committed_records_survive_in_every_run() {
    for seed in 1..=seeds() {
        assert!(is_fine(seed, Sabotage::None), "seed {seed}");
    }
}

#[test]
fn simulation_detects_each_injected_bug() {
    use Sabotage::*;
    let quiet = std::panic::take_hook();
    std::panic::set_hook(Box::new(|_| {}));
    let is_noticed = |sabotage: &Sabotage| (1..=3_000).any(|seed| !is_fine(seed, *sabotage));
    let all = [
        CountsUnflushed,
        TakesLateAnswers,
        IgnoresIncarnations,
        RemembersFollowers,
        JoinsWhoIsBehind,
        ForgetsProposals,
    ];
    let unnoticed: Vec<_> = all.into_iter().filter(|sabotage| !is_noticed(sabotage)).collect();
    std::panic::set_hook(quiet);
    assert!(unnoticed.is_empty(), "{unnoticed:?}");
}
