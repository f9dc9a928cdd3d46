//! Random runs of a tiered partition on three brokers, with crashes, lost disks, unclean elections, reassignments, trims, a disk
//! cap, restored backups and a failing store.
//!
//! Every replica must finally serve each offset from the log start offset once, as it was produced. Only
//! DeleteRecords may move that offset, and a disaster may only lose records that were not archived. The store must have
//! exactly the objects that the metadata lists, and none after the topic is deleted.

mod start_offsets;

use std::collections::BTreeMap;

use klamm_log::disk::{Disk, OpenMode};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{PartitionIndex, TopicId, Uuid};
use klamm_storage::partition::Partition;
use klamm_tiering::{ObjectKeys, SegmentState};

use super::client::{TOPIC, fetch_by_id_request, produce};
use super::*;
use crate::remote::{Remote, partition_id};
use crate::simulation::codes::TOPIC_RESOURCE;
use crate::simulation::disk_cap::{CAP, CAP_BYTES};
use crate::simulation::faulty_store::FaultyStore;
use crate::simulation::share::{contents, message, set_config_request};
use crate::simulation::tiered::{BROKER_SETTINGS, MARKER_VALUE, TOPIC_SETTINGS, TWO_HOURS_MS};

struct Run<'a> {
    cluster: &'a mut Cluster,
    store: Arc<FaultyStore>,
    topic: Uuid,
    acknowledged: BTreeMap<i64, String>,
    /// The highest offset in a DeleteRecords request.
    deleted_end: i64,
    /// Whether the metadata topic may have forgotten segments that the log does not need.
    may_have_orphans: bool,
}

impl<'a> Run<'a> {
    /// Starts three brokers that share a store, with a tiered topic.
    async fn start(cluster: &'a mut Cluster) -> Self {
        let store = FaultyStore::new(&cluster.world.start("store", Arc::default()));
        cluster.store = Some(config::StoreClient(store.clone()));
        cluster.settings.extend(
            ["broker.session.timeout.ms=2000", "broker.heartbeat.interval.ms=500", CAP].map(str::to_owned),
        );
        cluster.machine(2).settings.push("follower.fetch.last.tiered.offset.enable=true".to_owned());
        cluster.use_dedicated_controller();

        cluster.start_all();
        let topic = cluster.start_with_topic(&NODES).await;
        let mut run = Run {
            cluster,
            store,
            topic,
            acknowledged: BTreeMap::new(),
            deleted_end: 0,
            may_have_orphans: false,
        };
        for (key, value) in TOPIC_SETTINGS {
            run.configure(key, value).await;
        }
        run
    }

    fn random(&self, bound: u64) -> u64 {
        self.cluster.client.random() as u64 % bound
    }

    fn replica(&mut self, node: i32) -> Option<Arc<Partition>> {
        let broker = self.cluster.machine(node).status.broker.borrow().upgrade()?;
        broker.topics.load().by_id(TopicId(self.topic))?.replica(PartitionIndex(0)).ok()
    }

    fn leader(&mut self) -> i32 {
        let epoch = |node: &i32| {
            self.replica(*node).filter(|replica| replica.is_leader()).map(|replica| replica.leader_epoch())
        };
        NODES.into_iter().max_by_key(epoch).unwrap()
    }

    async fn configure(&mut self, key: &'static str, value: &'static str) {
        let response = self
            .cluster
            .send_request(1, &set_config_request(TOPIC_RESOURCE, TOPIC, key, value))
            .await
            .unwrap();
        assert_eq!(response.responses[0].error_code, 0, "{response:?}");
    }

    async fn produce(&mut self, count: u64) {
        for _ in 0..count {
            let value = self.random(1 << 40).to_string();
            let leader = self.leader();
            let response =
                self.cluster.drive(produce(&self.cluster.client.clone(), leader, self.topic, &value)).await;
            if let Some(response) = response.filter(|response| response.error_code == 0) {
                assert_eq!(self.acknowledged.insert(response.base_offset, value), None);
            }
            self.cluster.sleep(self.random(300)).await;
        }
    }

    /// Waits until all three replicas of every partition are in sync, and have the leader's log.
    async fn recover(&mut self) {
        self.cluster.heal();
        for node in NODES {
            let _ = self.cluster.machine(node).disk.remove_file("/data/ballast".as_ref());
        }
        self.store.set_faults(self.random(10), self.random(100));
        for _ in 0..2 {
            self.cluster.sleep(2_000).await;
            let is_healthy = async |cluster: &mut Cluster| {
                cluster.start_all();
                NODES.into_iter().all(|node| cluster.is_synced(node))
                    && cluster
                        .describe_partition(1)
                        .await
                        .is_some_and(|(_, partition)| partition.isr_nodes.len() == 3)
            };
            self.cluster.wait_until("all replicas are in sync", is_healthy).await;
        }
    }

    async fn incident(&mut self) {
        let leader = self.leader();
        let node = if self.random(2) == 0 { leader } else { 1 + self.random(3) as i32 };
        let others = Vec::from_iter(NODES.into_iter().filter(|other| *other != node));
        let kind = self.random(13);
        println!("{:?}: incident {kind} on node {node}, leader {leader}", self.cluster.client.mono());

        match kind {
            0 => self.cluster.kill(node),
            1 => self.cluster.cut_power(node),
            2 => self.cluster.lose_disk(node),
            3 => self.cluster.set_suspended(node, true),
            4 => self.store.set_faults(30 + self.random(90), self.random(2_000)),
            5 => {
                self.cluster.reassign(TOPIC, 0, &others).await;
                self.produce(10).await;
                self.cluster.reassign(TOPIC, 0, &[node, others[0], others[1]]).await;
            }
            6 => {
                self.deleted_end += self.random(8) as i64;
                let request = message!(delete_records::DeleteRecordsRequest { topics [name = TOPIC.into(), partitions [offset = self.deleted_end]] });
                self.cluster.send_request(leader, &request).await;
            }
            7 => NODES.into_iter().for_each(|node| self.cluster.cut_power(node)),
            8 => self.elect_uncleanly(node, &others).await,
            9 => self.fill_to_cap(node).await,
            10 => self.drill().await,
            11 => {
                let backup = self.back_up().await;
                self.replace_disks(backup).await;
            }
            _ => {
                let controller = self.cluster.machine(CONTROLLER).disk.clone();
                self.replace_disks([Arc::default(), Arc::default(), Arc::default(), controller]).await;
            }
        }
    }

    async fn fill_to_cap(&mut self, node: i32) {
        let ballast =
            self.cluster.machine(node).disk.open("/data/ballast".as_ref(), OpenMode::Create).unwrap();
        ballast.set_len(CAP_BYTES).unwrap();
        self.cluster.sleep(10_000 + self.random(8_000)).await;
    }

    /// Returns the offset up to which some replica has confirmed the copies.
    fn archived_end(&mut self) -> i64 {
        let replicas = NODES.into_iter().filter_map(|node| self.replica(node));
        let archived = replicas.filter(|replica| replica.view.copied_end() > replica.view.limits().log_start);
        archived
            .map(|replica| replica.view.copied_end().0)
            .max()
            .filter(|end| *end > self.deleted_end)
            .unwrap_or(0)
    }

    /// Waits for a leader, and forgets the records that it lacks.
    async fn accept_loss_above(&mut self, archived_end: i64) {
        for _ in 0..1_000 {
            let leader = self.leader();
            if let Some(replica) =
                self.replica(leader).filter(|replica| replica.is_leader() && !replica.is_held())
            {
                let end = replica.view.limits().end.offset.0;
                assert!(end >= archived_end, "the log ends at {end}, but the archive at {archived_end}");
                // After a jump, the end does not show how much is left.
                let has_jumped = self.acknowledged.keys().last().is_some_and(|last| end - last > 1_000_000);
                self.acknowledged.split_off(if has_jumped { &archived_end } else { &end });
                self.deleted_end = self.deleted_end.min(end);
                return;
            }
            self.cluster.sleep(100).await;
        }
        let leader = self.leader();
        panic!("no leader has recovered its log: {:?}", self.cluster.broker(leader).conditions());
    }

    /// Takes snapshots of the running nodes, which then go on.
    async fn back_up(&mut self) -> [Arc<MemoryDisk>; 4] {
        let seed = self.random(99);
        let backup =
            [1, 2, 3, CONTROLLER].map(|node| Arc::new(self.cluster.machine(node).disk.after_power_cut(seed)));
        self.produce(self.random(20)).await;
        self.store.set_faults(0, self.random(100));
        self.cluster.sleep(5_000).await;
        backup
    }

    /// Restarts all nodes on other disks, and returns the old ones.
    async fn swap_disks(&mut self, mut disks: [Arc<MemoryDisk>; 4]) -> [Arc<MemoryDisk>; 4] {
        for (node, disk) in (1..).zip(&mut disks) {
            self.cluster.kill(node);
            std::mem::swap(&mut self.cluster.machine(node).disk, disk);
        }
        let is_serving = async |cluster: &mut Cluster| {
            cluster.start_all();
            NODES.into_iter().all(|node| cluster.machine(node).status.is_serving())
        };
        self.cluster.wait_until("all brokers serve", is_serving).await;
        disks
    }

    async fn drill(&mut self) {
        let backup = self.back_up().await;
        let original = self.swap_disks(backup).await;
        let keys = self.store.keys().await;
        self.configure("retention.bytes", "1").await;
        self.cluster.sleep(12_000).await;
        let leader = self.leader();
        for _ in 0..10 {
            self.cluster.produce(leader, self.topic, "drill").await;
        }
        self.cluster.sleep(2_000).await;
        self.delete_topic().await;
        self.cluster.sleep(15_000).await;
        assert_eq!(self.store.keys().await, keys);
        self.swap_disks(original).await;
    }

    async fn replace_disks(&mut self, disks: [Arc<MemoryDisk>; 4]) {
        let archived_end = self.archived_end();
        self.may_have_orphans = true;
        self.store.set_faults(0, self.random(100));
        self.swap_disks(disks).await;
        self.cluster.sleep(self.random(10_000)).await;
        self.store.hand_over_to(&self.cluster.broker(1)).await;
        self.cluster.sleep(3_000).await;
        let election =
            message!(elect_leaders::ElectLeadersRequest { election_type = 1, topic_partitions = None });
        self.cluster.send_request(1, &election).await;
        self.accept_loss_above(archived_end).await;
    }

    async fn delete_topic(&mut self) {
        let deletion = message!(delete_topics::DeleteTopicsRequest { timeout_ms = 4_000, topics [name = Some(TOPIC.into())] });
        assert_eq!(self.cluster.send_request(1, &deletion).await.unwrap().responses[0].error_code, 0);
    }

    /// Makes `node` the leader after the others have written and copied more records.
    async fn elect_uncleanly(&mut self, node: i32, others: &[i32]) {
        self.configure("unclean.leader.election.enable", "true").await;
        self.cluster.kill(node);
        self.cluster.sleep(4_000).await;
        self.produce(self.random(20)).await;
        let archived_end = self.archived_end();
        others.iter().for_each(|other| self.cluster.kill(*other));
        self.cluster.start(node);
        let leads = async |cluster: &mut Cluster| {
            cluster.describe_partition(node).await.is_some_and(|(_, partition)| partition.leader_id == node)
        };
        self.cluster.wait_until("the stale replica leads", leads).await;
        self.accept_loss_above(archived_end).await;
        self.recover().await;
        self.configure("unclean.leader.election.enable", "false").await;
    }

    async fn check_records(&mut self, node: i32) {
        let view = self.replica(node).unwrap().view.clone();
        let limits = view.limits();
        assert!(limits.log_start.0 <= self.deleted_end, "node {node} starts at {}", limits.log_start);
        assert!(limits.end.offset.0 - view.local_start().0 < 12, "node {node} has kept its local segments");
        assert!(self.acknowledged.keys().all(|offset| *offset < limits.end.offset.0));

        let mut next = limits.log_start.0;
        while next < limits.end.offset.0 {
            let mut request = fetch_by_id_request(self.topic, next as usize);
            request.rack_id = "any".into();
            let data = self
                .cluster
                .send_request(node, &request)
                .await
                .unwrap()
                .responses
                .remove(0)
                .partitions
                .remove(0);

            let records = contents(&data.records);
            assert!(!records.is_empty(), "node {node}, offset {next}: {}", ErrorCode::of(data.error_code));
            for (offset, values) in records {
                if values == [MARKER_VALUE] {
                    assert_eq!(self.acknowledged.range(next..=offset).next(), None, "a record is in a gap");
                    next = offset + 1;
                    continue;
                }
                assert_eq!(offset, next);
                assert_eq!(
                    *self.acknowledged.entry(offset).or_insert(values[0].clone()),
                    values[0],
                    "offset {offset}"
                );
                next += 1;
            }
        }
    }

    /// Returns the orphans.
    async fn check_objects(&mut self) -> Vec<String> {
        let id = partition_id(&self.replica(1).unwrap());
        let catalog = Remote::of(&self.cluster.broker(1)).unwrap().catalog(&id).unwrap();
        let mut expected = Vec::new();
        for segment in catalog.segments() {
            assert_eq!(segment.state, SegmentState::CopyFinished, "{segment:?}");
            expected.extend(ObjectKeys::new("", &id, segment).all().map(str::to_owned));
        }
        expected.sort();
        let (listed, orphans): (Vec<_>, _) = self
            .store
            .keys()
            .await
            .into_iter()
            .partition(|key| expected.contains(key) || !self.may_have_orphans);
        assert_eq!(listed, expected);
        orphans
    }

    /// Ends the store's faults, and lets unfinished copies become abandoned.
    async fn settle(&mut self, ahead_ms: i64) {
        self.recover().await;
        self.store.set_faults(0, 2);
        for node in NODES {
            self.cluster.machine(node).process.as_ref().unwrap().host.set_wall_ahead_ms(ahead_ms);
        }
        self.cluster.sleep(45_000).await;
    }
}

async fn history(cluster: &mut Cluster) {
    let mut run = Run::start(cluster).await;
    for _ in 0..8 {
        run.recover().await;
        run.produce(run.random(15)).await;
        Box::pin(run.incident()).await;
        run.produce(run.random(30)).await;
    }

    run.recover().await;
    run.produce(10).await;
    run.settle(TWO_HOURS_MS).await;
    for node in NODES {
        run.check_records(node).await;
    }
    let orphans = run.check_objects().await;
    for node in NODES {
        let storage = run.cluster.broker(node).remote_storage.clone().unwrap();
        assert!(storage.store_problem().is_none() && storage.failures.lock().unwrap().is_empty());
    }

    run.store.set_faults(10, 200);
    run.produce(10).await;
    run.delete_topic().await;
    run.cluster.send_request(1, &client::create_topic_request(TOPIC, &NODES)).await;
    run.cluster.sleep(run.random(15_000)).await;
    NODES.into_iter().for_each(|node| run.cluster.cut_power(node));
    run.settle(2 * TWO_HOURS_MS).await;
    assert_eq!(run.store.keys().await, orphans);
}

#[test]
#[ignore = "slow: the quick tier runs one seed"]
fn no_record_is_lost_and_no_object_is_leaked() {
    for seed in klamm_long_runs::seeds(0..2) {
        run(seed, &BROKER_SETTINGS, async |cluster| Box::pin(history(cluster)).await);
    }
}

#[test]
#[ignore = "slow"]
fn every_broker_forgets_the_segments_of_a_deleted_topic() {
    run(1, &BROKER_SETTINGS, async |cluster| {
        let mut run = Run::start(cluster).await;
        let entry_counts = |run: &mut Run<'_>| {
            NODES.map(|node| {
                let broker = run.cluster.broker(node);
                let views = broker.remote_storage.as_ref().unwrap().metadata.lock().unwrap();
                views
                    .values()
                    .map(|view| view.state.lock().unwrap().catalog.partitions().count())
                    .sum::<usize>()
            })
        };

        run.produce(30).await;
        run.cluster.sleep(10_000).await;
        assert_eq!(entry_counts(&mut run), [1; 3]);

        run.delete_topic().await;
        run.cluster.sleep(45_000).await;
        assert_eq!(entry_counts(&mut run), [0; 3]);
    });
}

#[test]
fn a_directory_that_is_not_shared_keeps_the_followers_segments() {
    run(1, &[&BROKER_SETTINGS[..], &[STATIC_QUORUM]].concat(), async |cluster| {
        let topic = cluster.start_with_topic(&NODES).await;
        let store = FaultyStore::new(&cluster.client);
        let mut run = Run {
            cluster,
            store,
            topic,
            acknowledged: BTreeMap::new(),
            deleted_end: 0,
            may_have_orphans: false,
        };
        for (key, value) in TOPIC_SETTINGS {
            run.configure(key, value).await;
        }

        // Before the first copy, the first broker may merely be slow.
        run.cluster.sleep(15_000).await;
        let conditions = run.cluster.machine(2).status.broker.borrow().upgrade().unwrap().conditions();
        let messages = String::from_iter(conditions.into_iter().map(|condition| condition.message));
        assert!(messages.contains("mounted and shared") && !messages.contains("take-over"), "{messages}");

        // This records an error itself, so it works only once for each node.
        let has_logged_error = |broker: &crate::broker::Broker| {
            !broker.remote_storage.as_ref().unwrap().record_error("claim", broker.host.mono())
        };
        assert!(!has_logged_error(&run.cluster.broker(2)));
        run.cluster.sleep(50_000).await;
        assert!(has_logged_error(&run.cluster.broker(3)));

        run.produce(20).await;
        run.cluster.sleep(5_000).await;
        assert_eq!(
            NODES.map(|node| run.replica(node).unwrap().view.local_start().0 > 0),
            [true, false, false]
        );
    });
}

#[test]
#[ignore = "slow"]
fn a_cluster_whose_disks_have_filled_up_in_an_outage_copies_its_segments_afterwards() {
    let replicated = "rlmm.config.remote.log.metadata.topic.replication.factor=3";
    run(1, &[&BROKER_SETTINGS[..], &[STATIC_QUORUM, replicated]].concat(), async |cluster| {
        let store = FaultyStore::new(&cluster.world.start("store", Arc::default()));
        store.set_faults(100, 0);
        cluster.store = Some(config::StoreClient(store.clone()));
        let disks = NODES.map(|node| cluster.machine(node).disk.clone());
        // A disk of unlimited size gets no reserve.
        disks.iter().for_each(|disk| disk.set_capacity_bytes(Some(1 << 30)));

        let topic = cluster.start_with_topic(&NODES).await;
        let mut run = Run {
            cluster,
            store,
            topic,
            acknowledged: BTreeMap::new(),
            deleted_end: 0,
            may_have_orphans: false,
        };
        for (key, value) in TOPIC_SETTINGS {
            run.configure(key, value).await;
        }

        run.produce(20).await;
        run.cluster.sleep(5_000).await;
        disks.iter().for_each(|disk| disk.set_capacity_bytes(Some(disk.used_bytes())));
        for node in NODES {
            // A broker notices that its disk is full when a write fails.
            let leader = run.leader();
            run.cluster.produce(leader, topic, &"x".repeat(200)).await;
            run.cluster.sleep(2_000).await;
            run.cluster.set_suspended(node, true);
            run.cluster.sleep(15_000).await;
            run.cluster.set_suspended(node, false);
            run.cluster.sleep(8_000).await;
        }

        assert_eq!(NODES.map(|node| run.replica(node).unwrap().is_writable()), [false; 3]);
        let image = run.cluster.broker(1).image.load_full();
        let metadata = image.topic_by_name("__remote_log_metadata").unwrap();
        assert_eq!(Vec::from_iter(metadata.partitions.values().map(|partition| partition.isr.len())), [3, 3]);

        run.store.set_faults(0, 0);
        run.cluster.sleep(30_000).await;
        assert_eq!(NODES.map(|node| run.replica(node).unwrap().view.local_start().0 > 0), [true; 3]);
    });
}
