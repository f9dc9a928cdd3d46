//! A simulation of one partition on three brokers. It injects kills, power losses, disks that come back
//! empty, clean shutdowns, fencing of brokers that are still alive, late responses and delayed metadata. The
//! logs are models, while the leader, follower and controller logic is the real code.
//!
//! A record is identified by its offset and the epoch that it was written in. Each seed gives one
//! deterministic run, and `cargo xtask test -p replication --seeds N` runs more seeds.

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
use klamm_protocol::records::{ScannedEntry, scan_batches};
use klamm_protocol::time::MonoMs;
use klamm_replication::follower::{FetchPosition, FollowerLog, LeaderResponse, Step, next_step};
use klamm_replication::leader::{Assignment, IsrChange, Leader, ReplicaFetch};
use klamm_util::random::Rng;

use crate::followers::batch;
use crate::model_log::ModelLog;

const NODES: usize = 3;
const STEPS: usize = 1_500;
const LAG_MS: u64 = 50;
const MIN_ISR: usize = 2;

/// A bug that is injected on purpose, to check that the simulation detects it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum InjectedBug {
    None,
    /// The leader counts records that it has not flushed.
    CountsUnflushed,
    /// A follower applies a fetch response even though its position or leader epoch has changed since the
    /// request.
    AcceptsStaleResponses,
    /// The leader ignores the followers' broker epochs.
    IgnoresBrokerEpochs,
    /// The leader keeps the followers' positions from an earlier leader epoch.
    RemembersFollowers,
    /// Every follower that fetches joins the ISR, however much it lags.
    AddsLaggingFollowers,
    /// The leader forgets a proposed ISR that the controller may have accepted.
    ForgetsProposals,
}

#[derive(Default)]
struct Broker {
    is_alive: bool,
    epoch: BrokerEpoch,
    /// Whether the broker has lost unflushed records and has not registered since.
    has_lost_records: bool,
    log: ModelLog,
    watermark: i64,
    /// The index of the latest image that the broker has applied.
    image_index: usize,
    leader: Option<Leader>,
    last_fetches: BTreeMap<NodeId, ReplicaFetch>,
    response: Option<(FetchPosition, LeaderResponse)>,
}

struct Simulation {
    /// Whether followers flush before they fetch, as with `klamm.durability=flushed`. Kafka's followers do
    /// not.
    flushes: bool,
    /// The index of a broker that rarely fetches. Some runs have no such broker.
    slow_broker: usize,
    rng: Rng,
    bug: InjectedBug,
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

fn id(index: usize) -> NodeId {
    NodeId(index as i32)
}

fn random_node(rng: &mut Rng) -> usize {
    rng.below(NODES as u64) as usize
}

impl Simulation {
    fn new(seed: u64, bug: InjectedBug) -> Self {
        let settings = ControllerSettings {
            node: NodeId(100),
            partition_count_default: 1,
            static_config: Arc::default(),
        };
        let mut this = Self {
            flushes: seed.is_multiple_of(2),
            slow_broker: (seed / 2 % 4) as usize,
            rng: Rng::new(seed),
            bug,
            now: 1,
            controller: Controller::new(settings, Replay::default()),
            next_offset: Offset(0),
            topic: TopicId::default(),
            images: Vec::new(),
            brokers: Default::default(),
            committed: Vec::new(),
        };

        this.decide(ControllerCommand::Bootstrap(None));
        (0..NODES).for_each(|index| this.register(index, false));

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
        for index in 0..NODES {
            this.brokers[index].image_index = 0;
            this.update_role(index);
        }
        this
    }

    fn run(&mut self) {
        for _ in 0..STEPS {
            self.now += self.rng.below(4);
            match self.rng.below(200) {
                0..40 => self.produce(),
                40..55 => self.flush(),
                55..105 => self.fetch(),
                105..145 => self.handle_fetch_response(),
                145..170 => self.apply_metadata(),
                170..187 => self.change_isr(),
                187..189 => self.kill(),
                189 => self.stop_cleanly(),
                190 => self.fence(),
                _ => self.recover_broker(),
            }
            self.check();
        }
        self.heal();
    }

    // The controller.

    fn decide(&mut self, command: ControllerCommand) -> ControllerReply {
        let rng = &mut self.rng;
        let mut next_random = || rng.next_u64();
        let mut context = DecisionContext { next_offset: self.next_offset, random: &mut next_random };
        let decision = self.controller.decide(&mut context, command);
        for record in &decision.records {
            self.controller.apply(self.next_offset, record);
            self.next_offset = self.next_offset.plus(1);
        }
        if !decision.records.is_empty() {
            self.controller.stable_image().assert_invariants();
            self.images.push(self.controller.stable_image().clone());
        }
        decision.reply
    }

    fn identity(&self, index: usize) -> BrokerIdentity {
        BrokerIdentity { node: id(index), epoch: self.brokers[index].epoch }
    }

    /// Registers a new broker process. It skips all images from before its registration, because they could
    /// make it lead a partition that another broker has taken over.
    fn register(&mut self, index: usize, was_clean: bool) {
        let node = NodeRegistration {
            node: id(index),
            incarnation_id: Uuid(self.next_offset.0 as u128 + 1),
            endpoints: Vec::new(),
            features: FeatureRange::all_supported(),
        };
        let command = RegisterBroker {
            node,
            rack: None,
            directories: vec![DirectoryId(Uuid(1_000 + index as u128))],
            cordoned: Vec::new(),
            previous_epoch: was_clean.then_some(self.brokers[index].epoch),
            replaces_dead: false,
            silent_brokers: Vec::new(),
        };

        let reply = self.decide(ControllerCommand::RegisterBroker(command));
        let ControllerReply::RegisterBroker(Ok(epoch)) = reply else { panic!("{reply:?}") };

        let image_index = self.images.len() - 1;
        let broker = &mut self.brokers[index];
        broker.epoch = epoch;
        broker.is_alive = true;
        broker.has_lost_records = false;
        broker.image_index = image_index;
        self.decide(ControllerCommand::UnfenceBroker(self.identity(index)));
    }

    fn partition<'a>(&self, image: &'a MetadataImage) -> &'a PartitionImage {
        image.partition(self.topic, PartitionIndex(0)).expect("the partition exists")
    }

    fn latest(&self) -> &PartitionImage {
        self.partition(self.images.last().expect("there is at least one image"))
    }

    fn is_fenced(&self, index: usize) -> bool {
        let image = self.images.last().expect("there is at least one image");
        image.broker(id(index)).expect("the broker is registered").is_fenced
    }

    // Brokers and their logs.

    fn produce(&mut self) {
        let broker = &mut self.brokers[random_node(&mut self.rng)];
        let Some(leader) = broker.leader.as_ref().filter(|leader| leader.has_enough_in_sync(MIN_ISR)) else {
            return;
        };
        let epoch = leader.leader_epoch().0;
        (0..=self.rng.below(5)).for_each(|_| broker.log.append(epoch));
    }

    fn flush(&mut self) {
        let index = random_node(&mut self.rng);
        self.brokers[index].log.durable = self.brokers[index].log.records.len();
        self.advance(index);
    }

    fn advance(&mut self, index: usize) {
        let broker = &mut self.brokers[index];
        let end = broker.log.end();
        let counts_all = self.bug == InjectedBug::CountsUnflushed;
        let counted = if counts_all { end } else { Offset(broker.log.durable as i64) };
        let Some(leader) = &mut broker.leader else { return };
        let Some(to) = leader.advance_watermark(MonoMs(self.now), end, counted, MIN_ISR, LAG_MS) else {
            return;
        };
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
        let index = random_node(&mut self.rng);
        let partition = self.partition(&self.images[self.brokers[index].image_index]);
        let to = partition.leader;
        let leader_epoch = partition.leader_epoch;
        let is_slow = index == self.slow_broker && self.rng.below(8) > 0;
        if is_slow || to.0 < 0 || to == id(index) || !self.brokers[index].is_alive {
            return;
        }

        let broker = &mut self.brokers[index];
        if self.flushes {
            broker.log.durable = broker.log.records.len();
        }
        let position = FetchPosition { leader_epoch, offset: broker.log.end() };
        let last_epoch = broker.log.epochs.last().map_or(-1, |(epoch, _)| epoch.0);
        let broker_epoch = broker.epoch;

        let image = &self.images[self.brokers[to.0 as usize].image_index];
        let fetch = ReplicaFetch {
            node: id(index),
            broker_epoch,
            offset: position.offset,
            log_start: Offset(0),
            is_isr_eligible: self.is_isr_eligible(image, index, Some(broker_epoch)),
        };

        let leader_broker = &mut self.brokers[to.0 as usize];
        let end = leader_broker.log.end();
        let Some(leader) =
            leader_broker.leader.as_mut().filter(|leader| leader.leader_epoch() == leader_epoch)
        else {
            return;
        };

        let epoch_end = leader_broker.log.end_of_epoch(last_epoch);
        let is_diverging = last_epoch >= 0 && (epoch_end.0.0 != last_epoch || epoch_end.1 < position.offset);
        let mut response = LeaderResponse {
            error: ErrorCode::None,
            diverging: None,
            log_start: Offset(0),
            high_watermark: Offset(leader_broker.watermark),
            records: Bytes::new(),
        };
        if is_diverging {
            response.diverging = Some(epoch_end);
        } else if position.offset > end {
            return;
        } else {
            assert!(leader.record_fetch(MonoMs(self.now), fetch, end));
            leader_broker.last_fetches.insert(fetch.node, fetch);
            let records = leader_broker.log.records[position.offset.0 as usize..].iter().take(3);
            let batches = records.zip(position.offset.0..).map(|(epoch, offset)| batch(offset, *epoch));
            response.records = batches.collect::<Vec<_>>().concat().into();
        }

        self.advance(to.0 as usize);
        self.brokers[index].response = Some((position, response));
    }

    fn is_isr_eligible(&self, image: &MetadataImage, index: usize, epoch: Option<BrokerEpoch>) -> bool {
        match self.bug {
            InjectedBug::IgnoresBrokerEpochs => image.is_active(id(index)),
            _ => image.is_isr_eligible(id(index), epoch),
        }
    }

    fn handle_fetch_response(&mut self) {
        let index = random_node(&mut self.rng);
        let partition = self.partition(&self.images[self.brokers[index].image_index]);
        let epoch = partition.leader_epoch;
        let leads = partition.leader == id(index);
        let broker = &mut self.brokers[index];
        let Some((position, response)) = broker.response.take().filter(|_| broker.is_alive) else {
            return;
        };

        let is_stale = position != FetchPosition { leader_epoch: epoch, offset: broker.log.end() } || leads;
        if is_stale && self.bug != InjectedBug::AcceptsStaleResponses {
            return;
        }

        let log = FollowerLog { epochs: &broker.log.epochs, start: Offset(0), end: broker.log.end() };
        match next_step(position, log, &response).expect("a valid response") {
            Step::Append(batches) => {
                for scanned in scan_batches(&batches) {
                    let Ok(ScannedEntry::Batch(batch)) = scanned else { panic!("expected a complete batch") };
                    broker.log.append(batch.header.leader_epoch.0);
                }
            }
            Step::Truncate(to) => broker.log.truncate(to),
            other => panic!("{other:?}"),
        }
        broker.watermark = broker.watermark.max(response.high_watermark.0).min(broker.log.end().0);
    }

    fn apply_metadata(&mut self) {
        let index = random_node(&mut self.rng);
        let unseen = (self.images.len() - 1 - self.brokers[index].image_index) as u64;
        if self.brokers[index].is_alive && unseen > 0 {
            // Metadata records arrive in batches, so a broker can skip intermediate images.
            self.brokers[index].image_index += 1 + self.rng.below(unseen) as usize;
            self.update_role(index);
        }
    }

    fn update_role(&mut self, index: usize) {
        let image = self.images[self.brokers[index].image_index].clone();
        let partition = self.partition(&image).clone();
        let assignment = Assignment {
            leader_epoch: partition.leader_epoch,
            partition_epoch: partition.partition_epoch,
            replicas: partition.replicas.clone(),
            isr: partition.isr.clone(),
        };

        let now = MonoMs(self.now);
        let remembers = self.bug == InjectedBug::RemembersFollowers;
        let mut known = self.brokers[index].leader.take();
        if partition.leader != id(index) {
            return;
        }

        if let Some(leader) = known.as_mut().filter(|leader| leader.leader_epoch() == partition.leader_epoch)
        {
            leader.update_assignment(assignment, now);
            for other in 0..NODES {
                leader.set_isr_eligible(id(other), |epoch| self.is_isr_eligible(&image, other, epoch));
            }
            self.brokers[index].leader = known;
            return;
        }

        let broker = &mut self.brokers[index];
        broker.log.begin_epoch(partition.leader_epoch);
        let end = broker.log.end();
        let watermark = Offset(broker.watermark);
        let mut leader = Leader::new(id(index), assignment, end, watermark, now);
        if remembers {
            broker.last_fetches.values().for_each(|fetch| assert!(leader.record_fetch(now, *fetch, end)));
        }
        broker.leader = Some(leader);
    }

    /// Makes a leader request an ISR change. The response may be lost.
    fn change_isr(&mut self) {
        let index = random_node(&mut self.rng);
        let now = MonoMs(self.now);
        let may_shrink = self.rng.below(2) == 0;
        let Some(leader) = &mut self.brokers[index].leader else { return };
        let Some(mut change) = leader.isr_change(now, LAG_MS, may_shrink) else { return };

        if self.bug == InjectedBug::AddsLaggingFollowers {
            let fetches = self.brokers[index].last_fetches.values();
            change.isr = fetches.map(|fetch| (fetch.node, Some(fetch.broker_epoch))).collect();
            change.isr.push((id(index), None));
        }

        let mut response = self.alter_partition(index, &change);
        if self.rng.below(5) == 0 {
            let forgets = self.bug == InjectedBug::ForgetsProposals;
            response = Err(if forgets { ErrorCode::IneligibleReplica } else { ErrorCode::RequestTimedOut });
        }

        let request_epochs = (change.leader_epoch, change.partition_epoch);
        self.brokers[index].leader.as_mut().expect("the broker is still the leader").handle_isr_response(
            request_epochs,
            response,
            now,
        );
    }

    fn alter_partition(&mut self, index: usize, change: &IsrChange) -> Result<Assignment, ErrorCode> {
        let own = self.brokers[index].epoch;
        let epoch_of = |(node, epoch): &(NodeId, Option<BrokerEpoch>)| {
            let epoch = if *node == id(index) { Some(own) } else { *epoch };
            (*node, epoch.filter(|_| self.bug != InjectedBug::IgnoresBrokerEpochs))
        };
        let request = IsrRequest {
            topic: self.topic,
            partition: PartitionIndex(0),
            leader_epoch: change.leader_epoch,
            partition_epoch: change.partition_epoch,
            isr: change.isr.iter().map(epoch_of).collect(),
            recovery_state: RecoveryState::Recovered,
            next_leader_epoch: None,
        };

        let command = AlterPartitions { broker: self.identity(index), partitions: vec![request] };
        let reply = self.decide(ControllerCommand::AlterPartitions(command));
        let ControllerReply::AlterPartitions(response) = reply else { panic!("{reply:?}") };
        let mut results = response.map_err(|error| error.code)?;
        let state = results.remove(0).1.map_err(|error| error.code)?;
        Ok(Assignment {
            leader_epoch: state.leader_epoch,
            partition_epoch: state.partition_epoch,
            replicas: Vec::new(),
            isr: state.isr,
        })
    }

    // Faults.

    fn end_process(&mut self, index: usize) {
        let broker = &mut self.brokers[index];
        broker.is_alive = false;
        broker.leader = None;
        broker.response = None;
    }

    fn kill(&mut self) {
        let index = random_node(&mut self.rng);
        let is_power_cut = self.rng.below(2) == 0;
        let comes_back_empty = self.rng.below(8) == 0;
        if comes_back_empty || is_power_cut && !self.flushes {
            // The broker loses its unflushed records or its whole log, so another live replica must have
            // them.
            let is_other_live_replica =
                |node: &NodeId| *node != id(index) && self.brokers[node.0 as usize].is_alive;
            if !self.latest().isr.iter().any(is_other_live_replica) {
                return;
            }
            self.brokers[index].has_lost_records = true;
            self.decide(ControllerCommand::FenceBroker(self.identity(index)));
        }

        self.end_process(index);
        if is_power_cut || comes_back_empty {
            let log = &mut self.brokers[index].log;
            let kept = if comes_back_empty { 0 } else { log.durable };
            log.truncate(Offset(kept as i64));
            self.brokers[index].watermark =
                self.brokers[index].watermark.min(self.brokers[index].log.end().0);
        }

        if self.is_fenced(index) && self.rng.below(2) == 0 {
            // The broker restarts immediately.
            self.restart(index);
        }
    }

    /// Restarts a broker cleanly: it hands over its leadership, flushes, stops and registers again.
    fn stop_cleanly(&mut self) {
        let index = random_node(&mut self.rng);
        if !self.brokers[index].is_alive || self.is_fenced(index) {
            return;
        }
        self.decide(ControllerCommand::BeginControlledShutdown(self.identity(index)));
        self.decide(ControllerCommand::FenceBroker(self.identity(index)));
        self.end_process(index);
        self.brokers[index].log.durable = self.brokers[index].log.records.len();
        self.register(index, true);
        self.update_role(index);
    }

    /// Fences a broker whose heartbeats the controller has missed. The broker may still be alive.
    fn fence(&mut self) {
        let index = random_node(&mut self.rng);
        if !self.brokers[index].is_alive || self.rng.below(4) == 0 {
            self.decide(ControllerCommand::FenceBroker(self.identity(index)));
        }
    }

    /// Recovers a fenced broker, by restarting it if it is dead and by unfencing it if it is alive.
    fn recover_broker(&mut self) {
        let index = random_node(&mut self.rng);
        if !self.is_fenced(index) {
            return;
        }
        if self.brokers[index].is_alive {
            self.decide(ControllerCommand::UnfenceBroker(self.identity(index)));
        } else {
            self.restart(index);
        }
    }

    fn restart(&mut self, index: usize) {
        self.register(index, false);
        self.update_role(index);
    }

    // Invariants and final convergence.

    /// Checks that every member of the ISR and the ELR has all committed records.
    fn check(&self) {
        for broker in &self.brokers {
            broker.leader.iter().for_each(|leader| leader.assert_invariants(broker.log.end()));
        }

        let partition = self.latest();
        for member in partition.isr.iter().chain(&partition.elr) {
            let broker = &self.brokers[member.0 as usize];
            let has_all = broker.log.records.starts_with(&self.committed);
            assert!(
                has_all || broker.has_lost_records,
                "node {member} is eligible to lead but lacks committed records"
            );
        }
    }

    fn heal(&mut self) {
        for _ in 0..20_000 {
            self.now += 1;
            for index in 0..NODES {
                if !self.brokers[index].is_alive && !self.is_fenced(index) {
                    self.decide(ControllerCommand::FenceBroker(self.identity(index)));
                }
            }

            match self.rng.below(6) {
                0 => self.recover_broker(),
                1 => self.apply_metadata(),
                2 => self.fetch(),
                3 => self.handle_fetch_response(),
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

fn passes(seed: u64, bug: InjectedBug) -> bool {
    catch_unwind(AssertUnwindSafe(|| Simulation::new(seed, bug).run())).is_ok()
}

#[test]
#[ignore = "slow: the quick tier runs one seed"]
fn committed_records_survive_in_every_run() {
    for seed in klamm_long_runs::seeds(0..1_000) {
        Simulation::new(seed, InjectedBug::None).run();
    }
}

#[test]
#[ignore = "slow"]
fn simulation_detects_each_injected_bug() {
    use InjectedBug::*;
    let original_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(|_| {}));
    let is_detected = |bug: &InjectedBug| (1..=3_000).any(|seed| !passes(seed, *bug));
    let all = [
        CountsUnflushed,
        AcceptsStaleResponses,
        IgnoresBrokerEpochs,
        RemembersFollowers,
        AddsLaggingFollowers,
        ForgetsProposals,
    ];
    let undetected: Vec<_> = all.into_iter().filter(|bug| !is_detected(bug)).collect();
    std::panic::set_hook(original_hook);
    assert!(undetected.is_empty(), "{undetected:?}");
}
