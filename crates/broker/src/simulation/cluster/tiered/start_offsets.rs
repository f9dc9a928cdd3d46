//! Tests that a tiered partition has one start offset, whichever replica leads it.

use super::*;
use crate::simulation::disk_cap::{NO_MIN_RETENTION, RECORDS_TO_FILL, add_ballast, value};

fn with_topic(scenario: impl AsyncFnOnce(&mut Run<'_>)) {
    crate::simulation::print_logs_of_a_single_seed();
    let settings = [CAP, NO_MIN_RETENTION, "rlmm.config.remote.log.metadata.topic.replication.factor=2"];
    run(1, &[&BROKER_SETTINGS[..], &settings].concat(), async |cluster| {
        let store = FaultyStore::new(&cluster.world.start("store", Arc::default()));
        cluster.store = Some(config::StoreClient(store.clone()));
        cluster.use_dedicated_controller();
        cluster.start_all();
        let topic = cluster.start_with_topic(&NODES).await;
        Box::pin(scenario(&mut Run {
            cluster,
            store,
            topic,
            acknowledged: BTreeMap::new(),
            deleted_end: 0,
            may_have_orphans: false,
        }))
        .await;
    });
}

impl Run<'_> {
    /// Writes more than the cap of node 2 allows.
    async fn overfill_follower(&mut self) {
        add_ballast(&*self.cluster.machine(2).disk, "/data");
        self.cluster.sleep(11_000).await;
        for number in 0..RECORDS_TO_FILL + 2 {
            assert_eq!(self.cluster.produce(1, self.topic, &value(number)).await, Some(ErrorCode::None));
        }
        self.cluster.sleep(10_000).await;
        assert_eq!([1, 2].map(|node| self.replica(node).unwrap().view.local_start().0 > 0), [false, true]);
    }

    async fn take_follower_out_of_sync(&mut self) {
        self.configure("unclean.leader.election.enable", "true").await;
        self.cluster.kill(2);
        self.cluster.sleep(15_000).await;
    }

    /// Makes node 2 the leader, and returns the offset of the first record that it serves.
    async fn first_offset_after_failover(&mut self) -> i64 {
        self.cluster.cut_power(2);
        self.cluster.cut_power(1);
        self.cluster.cut_power(3);
        self.store.set_faults(0, 0);
        self.cluster.start(2);
        self.cluster
            .wait_until("node 2 leads", async |cluster| {
                cluster.describe_partition(2).await.is_some_and(|(_, partition)| partition.leader_id == 2)
            })
            .await;
        self.cluster.start_all();
        self.cluster.sleep(10_000).await;
        assert_eq!(self.leader(), 2);

        let start = self.replica(2).unwrap().view.limits().log_start.0;
        let mut request = fetch_by_id_request(self.topic, start as usize);
        request.max_bytes = 1;
        let response = self.cluster.send_request(2, &request).await.unwrap();
        contents(&response.responses[0].partitions[0].records)[0].0
    }
}

#[test]
#[ignore = "slow"]
fn a_follower_that_has_evicted_before_tiering_deletes_nothing_as_the_leader() {
    for is_down in [false, true] {
        with_topic(async |run| {
            run.overfill_follower().await;
            if is_down {
                run.take_follower_out_of_sync().await;
            }
            run.configure("remote.storage.enable", "true").await;
            run.cluster.sleep(10_000).await;
            assert_eq!(run.first_offset_after_failover().await, 0);
        });
    }
}

#[test]
#[ignore = "slow"]
fn a_trim_within_the_remote_records_during_an_outage_survives_an_unclean_election() {
    with_topic(async |run| {
        for (key, value) in TOPIC_SETTINGS {
            run.configure(key, value).await;
        }
        run.produce(20).await;
        run.cluster.sleep(5_000).await;
        run.store.set_faults(100, 0);
        let request = message!(delete_records::DeleteRecordsRequest { timeout_ms = 4_000, topics [name = TOPIC.into(), partitions [offset = 7]] });
        assert_eq!(
            run.cluster.send_request(1, &request).await.unwrap().topics[0].partitions[0].error_code,
            0
        );
        run.take_follower_out_of_sync().await;
        assert_eq!(run.first_offset_after_failover().await, 7);
    });
}

#[test]
#[ignore = "slow"]
fn a_full_follower_copies_what_its_leader_delays_and_gets_it_back_when_tiering_ends() {
    with_topic(async |run| {
        run.configure("remote.storage.enable", "true").await;
        run.configure("remote.copy.lag.ms", "3600000").await;
        run.overfill_follower().await;

        run.recover().await;
        run.cluster.sleep(11_000).await;
        run.configure("remote.log.delete.on.disable", "true").await;
        run.configure("remote.storage.enable", "false").await;
        run.cluster.sleep(15_000).await;
        assert_eq!(run.first_offset_after_failover().await, 0);
    });
}

#[test]
#[ignore = "slow"]
fn an_election_just_after_the_end_of_tiering_loses_no_local_record() {
    with_topic(async |run| {
        run.configure("remote.storage.enable", "true").await;
        run.overfill_follower().await;
        run.configure("remote.log.delete.on.disable", "true").await;
        run.configure("remote.storage.enable", "false").await;
        run.cluster.sleep(100).await;

        run.cluster.kill(1);
        run.cluster.sleep(15_000).await;
        run.recover().await;
        run.cluster.sleep(30_000).await;
        // Node 2 is still at its cap, and evicts its own copy again.
        let starts = [1, 3].map(|node| run.replica(node).unwrap().view.limits().log_start.0);
        assert_eq!(starts, [0; 2]);
    });
}

#[test]
#[ignore = "slow"]
fn a_segment_that_every_replica_has_lost_is_copied_from_remote_storage() {
    with_topic(async |run| {
        run.configure("internal.segment.bytes", "300").await;
        run.configure("remote.storage.enable", "true").await;
        run.produce(20).await;
        run.cluster.sleep(5_000).await;
        let whole = run.cluster.read_replica(1, TOPIC, 0).await.unwrap();
        for node in NODES {
            run.cluster.kill(node);
            let segments = run.cluster.segments(node, TOPIC, 0);
            run.cluster.machine(node).disk.remove_file(&segments[segments.len() - 2]).unwrap();
        }

        run.cluster.start_all();
        run.cluster.sleep(60_000).await;
        run.cluster.wait_for_replicas_to_hold(&NODES, &whole).await;
        assert!(NODES.iter().all(|node| run.cluster.loss_reports(*node).is_empty()));
    });
}

#[test]
#[ignore = "slow"]
fn a_hole_costs_only_the_part_that_remote_storage_lacks() {
    with_topic(async |run| {
        run.configure("internal.segment.bytes", "300").await;
        run.configure("remote.storage.enable", "true").await;
        run.produce(20).await;
        run.cluster.sleep(5_000).await;
        let leader = run.leader();
        let archived = run.cluster.segments(leader, TOPIC, 0).len() - 1;
        run.configure("remote.log.copy.disable", "true").await;
        run.produce(20).await;
        run.cluster.sleep(2_000).await;

        let segments = run.cluster.segments(leader, TOPIC, 0);
        let base =
            |index: usize| segments[index].file_stem().unwrap().to_str().unwrap().parse::<i64>().unwrap();
        for node in NODES {
            run.cluster.kill(node);
            for segment in &segments[archived - 1..=archived] {
                run.cluster.machine(node).disk.remove_file(segment).unwrap();
            }
        }

        run.cluster.start_all();
        run.cluster.sleep(60_000).await;
        let leader = run.leader();
        let [report] = &run.cluster.loss_reports(leader)[..] else {
            panic!("one file should report the loss")
        };
        let text =
            String::from_utf8(run.cluster.machine(leader).disk.read_file(report, 1_000).unwrap()).unwrap();
        assert!(
            text.contains(&format!("offsets {} to {},", base(archived), base(archived + 1) - 1)),
            "{text}"
        );
    });
}
