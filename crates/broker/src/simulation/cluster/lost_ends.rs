//! Random runs in which some or all replicas of a partition lose their last records, or only seem to, while a transaction is open.
//!
//! Whatever the cause:
//! - If a replica still has the records, or none were lost, nothing is reported, no offset is skipped and the commit succeeds.
//! - Otherwise the loss is reported, and no offset is used again.
//! - The transaction commits in both of its partitions or in neither.

use std::collections::BTreeMap;
use std::path::Path;

use bytes::Bytes;
use klamm_log::disk::Disk;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{ProducerEpoch, ProducerId, Uuid};
use klamm_protocol::records::{BATCH_HEADER_BYTES, BatchBuilder, RecordIter, ScannedEntry, scan_batches};
use klamm_util::random::Rng;

use super::client::{TOPIC, create_topic_request, produce};
use super::faults::pick;
use super::{Cluster, NODES, run};
use crate::broker::conditions::ConditionKind;
use crate::simulation::codes::TOPIC_RESOURCE;
use crate::simulation::produce_request;
use crate::simulation::share::{message, set_config_request};

/// The transaction's other topic, which has a replica on every node.
const OTHER: &str = "other";
const ID: &str = "transfer";
const JOURNAL: &str = "/data/klamm-commit-journal";
/// The operator asks for an unclean election if a partition has had no leader for this long.
const PATIENCE_MS: u64 = 45_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cause {
    /// The topic is deleted and created again while the node is down, and the node starts without the old directory.
    RecreatedTopic,
    FlippedJournal,
    LostJournal,
    LostDirectory,
    LostDisk,
    /// Only the power is cut.
    Nothing,
}

const CAUSES: [Cause; 6] = [
    Cause::RecreatedTopic,
    Cause::FlippedJournal,
    Cause::LostJournal,
    Cause::LostDirectory,
    Cause::LostDisk,
    Cause::Nothing,
];

/// The number of replicas, and how many of them are struck.
const SHAPES: [(usize, usize); 5] = [(1, 1), (3, 1), (2, 2), (3, 2), (3, 3)];

struct Run<'a> {
    cluster: &'a mut Cluster,
    rng: Rng,
    topic: Uuid,
    /// The value at each acknowledged offset.
    acknowledged: BTreeMap<i64, String>,
    producer: (i64, i16),
}

impl Run<'_> {
    /// Returns a node that leads `topic` according to its own metadata.
    fn leader_of(&mut self, topic: &str) -> Option<i32> {
        NODES.into_iter().find(|node| {
            self.cluster.machine(*node).status.is_serving() && {
                let image = self.cluster.broker(*node).image.load_full();
                let mut states = image.topic_by_name(topic).into_iter().flat_map(|topic| &topic.partitions);
                states.any(|(_, state)| state.leader.0 == *node)
            }
        })
    }

    /// Repeats `attempt` at the leader of `topic` until it has a result.
    async fn at_leader<T>(
        &mut self,
        topic: &str,
        mut attempt: impl AsyncFnMut(&mut Cluster, i32) -> Option<T>,
    ) -> T {
        for _ in 0..600 {
            if let Some(leader) = self.leader_of(topic)
                && let Some(result) = attempt(self.cluster, leader).await
            {
                return result;
            }
            self.cluster.sleep(100).await;
        }
        panic!("the leader of {topic} does not serve");
    }

    async fn write(&mut self) -> i64 {
        let topic = self.topic;
        let value = format!("value {}", self.acknowledged.len());
        let attempt = async |cluster: &mut Cluster, leader| {
            let response = cluster.drive(produce(&cluster.client.clone(), leader, topic, &value)).await?;
            (response.error_code == 0).then_some(response.base_offset)
        };
        let offset = self.at_leader(TOPIC, attempt).await;
        let earlier = self.acknowledged.insert(offset, value);
        assert_eq!(earlier, None, "offset {offset} is used again");
        offset
    }

    async fn init_producer(&mut self) {
        let find = message!(find_coordinator::FindCoordinatorRequest { key_type = 1, coordinator_keys = vec![ID.into()] });
        self.at_leader(OTHER, async |cluster, node| {
            cluster
                .send_request(node, &find)
                .await
                .filter(|response| response.coordinators[0].error_code == 0)
        })
        .await;
        let init = message!(init_producer_id::InitProducerIdRequest {
            transactional_id = Some(ID.into()), transaction_timeout_ms = 600_000
        });
        self.producer = self
            .at_leader("__transaction_state", async |cluster, node| {
                let response = cluster.send_request(node, &init).await?;
                (response.error_code == 0).then_some((response.producer_id, response.producer_epoch))
            })
            .await;
    }

    async fn write_transaction(&mut self) {
        for topic in [OTHER, TOPIC] {
            let (id, epoch) = self.producer;
            let mut batch =
                BatchBuilder::new().producer(ProducerId(id), ProducerEpoch(epoch), 0).transactional();
            batch.push(self.cluster.client.wall().0, None, Some(ID.as_bytes()), &[]);
            let mut request = produce_request(topic, 0, batch.build());
            request.transactional_id = Some(ID.into());
            self.at_leader(topic, async |cluster, node| {
                request.topic_data[0].topic_id = cluster.broker(node).image.load().topic_by_name(topic)?.id.0;
                let response = cluster.send_request(node, &request).await?;
                (response.responses[0].partition_responses[0].error_code == 0).then_some(())
            })
            .await;
        }
    }

    /// Returns whether the commit succeeds.
    async fn commit(&mut self) -> bool {
        let (id, epoch) = self.producer;
        let request = message!(end_txn::EndTxnRequest {
            transactional_id = ID.into(), producer_id = id, producer_epoch = epoch, committed = true
        });
        self.at_leader("__transaction_state", async |cluster, node| {
            match ErrorCode::of(cluster.send_request(node, &request).await?.error_code) {
                ErrorCode::CoordinatorLoadInProgress
                | ErrorCode::CoordinatorNotAvailable
                | ErrorCode::NotCoordinator
                | ErrorCode::ConcurrentTransactions => None,
                error => Some(error == ErrorCode::None),
            }
        })
        .await
    }

    /// Returns the plain values of a topic by offset, and whether it has the transaction's record as a committed one.
    async fn read(&mut self, topic: &str) -> (BTreeMap<i64, String>, bool) {
        let bytes = self
            .at_leader(topic, async |cluster, node| cluster.read_replica(node, topic, 0).await.ok())
            .await;
        let mut values = BTreeMap::new();
        let mut is_open = false;
        let mut is_committed = false;
        for scanned in scan_batches(&bytes) {
            let Ok(ScannedEntry::Batch(batch)) = scanned else { panic!("the batches should be complete") };
            let header = batch.header;
            if header.producer_id.0 == self.producer.0 {
                let marker = klamm_log::end_marker(&header, &Bytes::copy_from_slice(batch.bytes));
                is_committed |= is_open && marker.is_some_and(|marker| marker.is_commit);
                is_open = marker.is_none();
            } else if !header.attributes.is_control() {
                let record =
                    RecordIter::new(&header, &batch.bytes[BATCH_HEADER_BYTES..]).flatten().next().unwrap();
                values
                    .insert(header.base_offset.0, String::from_utf8(record.value.unwrap().to_vec()).unwrap());
            }
        }
        (values, is_committed)
    }

    fn journal(&mut self, node: i32) -> Vec<u8> {
        self.cluster.machine(node).disk.read_file(Path::new(JOURNAL), u64::MAX).unwrap_or_default()
    }

    async fn strike(&mut self, cause: Cause, victims: &[i32]) {
        // Damage to the last round looks like a torn write, so another one must follow those that may be hit.
        let earlier = loop {
            let earlier = Vec::from_iter(victims.iter().map(|node| self.journal(*node)));
            self.write().await;
            let has_new_round = |(node, earlier): (&i32, &Vec<u8>)| {
                !earlier.is_empty() && round_starts(&self.journal(*node)) != round_starts(earlier)
            };
            if victims.iter().zip(&earlier).all(has_new_round) {
                break earlier;
            }
        };

        for (node, earlier) in victims.iter().copied().zip(earlier) {
            self.cluster.cut_power(node);
            let disk = self.cluster.machine(node).disk.clone();
            match cause {
                Cause::FlippedJournal => {
                    let now = round_starts(&self.journal(node));
                    let rounds = Vec::from_iter(
                        round_starts(&earlier).into_iter().filter(|round| now.contains(round)),
                    );
                    let is_first = self.rng.below(2) == 0;
                    let any = pick(&mut self.rng, &rounds);
                    let hit = rounds.iter().filter(|round| {
                        if is_first { round.0 % (earlier.len() / 2) == 0 } else { **round == any }
                    });
                    for (start, _) in hit {
                        let bit = self.rng.below(800) as usize;
                        self.cluster.flip_bit(node, Path::new(JOURNAL), 8 * start + bit);
                    }
                }
                Cause::LostJournal => disk.remove_file(Path::new(JOURNAL)).unwrap(),
                Cause::LostDirectory | Cause::RecreatedTopic => {
                    disk.remove_dir_all(Path::new("/data/t-0")).unwrap()
                }
                Cause::LostDisk => self.cluster.lose_disk(node),
                Cause::Nothing => {}
            }
        }
    }

    async fn recreate_topic(&mut self, replicas: &[i32]) {
        let node = replicas[1];
        let delete = message!(delete_topics::DeleteTopicsRequest { timeout_ms = 4_000, topics [name = Some(TOPIC.into())] });
        self.cluster.sleep(12_000).await;
        assert_eq!(self.cluster.send_request(node, &delete).await.unwrap().responses[0].error_code, 0);
        let created = self.cluster.send_request(node, &create_topic_request(TOPIC, replicas)).await.unwrap();
        assert_eq!(created.topics[0].error_code, 0);
        self.topic = created.topics[0].topic_id;
        self.acknowledged.clear();
        self.write().await;
    }

    /// Starts all nodes, and has the first replica lead as early as possible.
    async fn recover(&mut self, first: i32) {
        let started = self.cluster.client.mono();
        self.cluster.start_all();
        self.cluster
            .wait_until("all replicas are in sync, and the first one leads", async |cluster| {
                let is_unclean = cluster.client.mono().since_ms(started) > PATIENCE_MS;
                for election_type in 0..=i8::from(is_unclean) {
                    let elect = message!(elect_leaders::ElectLeadersRequest {
                        election_type = election_type, topic_partitions = None, timeout_ms = 1_000
                    });
                    cluster.send_request(first, &elect).await;
                }
                NODES.into_iter().all(|node| cluster.is_synced(node)) && {
                    let image = cluster.broker(first).image.load_full();
                    let mut states = image.topics().values().flat_map(|topic| topic.partitions.values());
                    states.all(|state| state.has_leader() && state.isr.len() == state.replicas.len())
                        && cluster.partition_states(first, TOPIC)[0].leader.0 == first
                }
            })
            .await;
    }
}

/// Returns the position and the checksum of each round that has batches.
fn round_starts(journal: &[u8]) -> Vec<(usize, [u8; 4])> {
    let headers = journal.array_windows::<24>().enumerate();
    let rounds = headers.filter(|(_, header)| header.starts_with(b"KCJ") && !header.ends_with(&[0; 4]));
    rounds.map(|(start, header)| (start, header[4..8].try_into().unwrap())).collect()
}

#[test]
#[ignore = "slow: the quick tier runs one seed"]
fn a_lost_end_is_never_silent_and_never_invented() {
    crate::simulation::print_logs_of_a_single_seed();
    for seed in klamm_long_runs::seeds(0..(CAUSES.len() * SHAPES.len()) as u64) {
        let mut rng = Rng::new(seed);
        let cause = CAUSES[seed as usize % CAUSES.len()];
        let (replica_count, victim_count) = match cause {
            Cause::RecreatedTopic => (3, 1),
            _ => SHAPES[seed as usize / CAUSES.len() % SHAPES.len()],
        };
        let mut nodes = NODES;
        nodes.sort_by_cached_key(|_| rng.below(100));
        let replicas = &nodes[..replica_count];
        let victims = &nodes[..victim_count];
        let history = format!("seed {seed}, {cause:?} on {victims:?} of {replicas:?}");

        run(seed, &["transaction.state.log.num.partitions=1"], async |cluster| {
            cluster.use_dedicated_controller();
            cluster.start_all();
            let topic = cluster.start_with_topic(replicas).await;
            cluster.send_request(1, &create_topic_request(OTHER, &NODES)).await;
            let mut run = Run { cluster, rng, topic, acknowledged: BTreeMap::new(), producer: (-1, -1) };

            // The first writes make the nodes create their journals, and the pause lets them checkpoint.
            for _ in 0..40 {
                run.write().await;
            }
            run.cluster.sleep(2_500).await;
            if cause == Cause::RecreatedTopic {
                Box::pin(run.strike(cause, victims)).await;
                Box::pin(run.recreate_topic(replicas)).await;
            }
            Box::pin(run.init_producer()).await;
            Box::pin(run.write_transaction()).await;
            let pause_ms = pick(&mut run.rng, &[0, 2_500]);
            run.cluster.sleep(pause_ms).await;
            for _ in 0..run.rng.below(12) {
                run.write().await;
            }
            if cause != Cause::RecreatedTopic {
                Box::pin(run.strike(cause, victims)).await;
            }

            Box::pin(run.recover(replicas[0])).await;
            run.cluster.sleep(100).await;
            let has_committed = run.commit().await;
            let last = *run.acknowledged.keys().last().unwrap();
            let next = run.write().await;
            run.cluster.sleep(3_000).await;

            let (stored, is_committed) = run.read(TOPIC).await;
            let (_, is_other_committed) = run.read(OTHER).await;
            assert_eq!([is_committed, is_other_committed], [has_committed; 2], "{history}: a partial commit");
            assert!(next > last, "{history}: offset {next} follows {last}");

            let is_whole = run.acknowledged.iter().all(|(offset, value)| stored.get(offset) == Some(value));
            let is_reported = NODES.iter().any(|node| run.cluster.reports(*node, ConditionKind::LostRecords));
            assert!(is_whole || is_reported, "{history}: acknowledged records are gone without a report");
            if victim_count < replica_count || cause == Cause::Nothing {
                assert!(!is_reported, "{history}: a loss is reported, but there is none");
                assert!(is_whole && has_committed, "{history}: something is lost that a replica had");
                assert!(next <= last + 3, "{history}: the offsets jump from {last} to {next}");
            }
        });
    }
}

#[test]
fn a_coordinator_that_was_elected_uncleanly_takes_no_transaction_for_empty() {
    run(0, &["transaction.state.log.num.partitions=1"], async |cluster| {
        cluster.use_dedicated_controller();
        cluster.start_all();
        let topic = cluster.start_with_topic(&NODES).await;
        cluster.send_request(1, &create_topic_request(OTHER, &NODES)).await;
        let mut run =
            Run { cluster, rng: Rng::new(0), topic, acknowledged: BTreeMap::new(), producer: (-1, -1) };
        Box::pin(run.init_producer()).await;
        run.cluster.sleep(2_500).await;
        run.cluster.cut_power(1);
        run.cluster.sleep(12_000).await;
        Box::pin(run.write_transaction()).await;

        run.cluster.cut_power(2);
        run.cluster.cut_power(3);
        run.cluster.sleep(12_000).await;
        run.cluster.start(1);
        let elect = message!(elect_leaders::ElectLeadersRequest { election_type = 1, topic_partitions = None, timeout_ms = 1_000 });
        while run.leader_of("__transaction_state") != Some(1) {
            run.cluster.sleep(1_000).await;
            run.cluster.send_request(1, &elect).await;
        }
        Box::pin(run.recover(1)).await;
        assert!(!run.commit().await);
    });
}

#[test]
#[ignore = "slow"]
fn a_stale_replica_that_replaces_a_lost_one_uses_no_offset_again() {
    for cause in [Some(Cause::LostDisk), Some(Cause::LostDirectory), None] {
        run(0, &["transaction.state.log.num.partitions=1"], async |cluster| {
            cluster.use_dedicated_controller();
            cluster.start_all();
            let topic = cluster.start_with_topic(&[1, 2]).await;
            let one_is_enough = set_config_request(TOPIC_RESOURCE, TOPIC, "min.insync.replicas", "1");
            cluster.send_request(1, &one_is_enough).await;
            cluster.send_request(1, &create_topic_request(OTHER, &NODES)).await;
            let mut run =
                Run { cluster, rng: Rng::new(0), topic, acknowledged: BTreeMap::new(), producer: (-1, -1) };
            Box::pin(run.init_producer()).await;
            for _ in 0..40 {
                run.write().await;
            }
            run.cluster.stop_and_wait(2).await;
            Box::pin(run.write_transaction()).await;
            let last = run.write().await;
            run.cluster.sleep(2_500).await;

            match cause {
                Some(cause) => Box::pin(run.strike(cause, &[1])).await,
                // The controller elects the longer log by itself.
                None => {
                    run.cluster.stop_and_wait(1).await;
                    let segment = Path::new("/data/t-0/00000000000000000000.log");
                    run.cluster.machine(1).disk.tamper(segment, |bytes| bytes.truncate(500)).unwrap();
                }
            }
            Box::pin(run.recover(1)).await;
            assert!(run.write().await > last, "{cause:?}");
            assert!(!run.commit().await, "{cause:?}");
            assert!(run.cluster.reports(2, ConditionKind::LostRecords), "{cause:?}");
        });
    }
}
