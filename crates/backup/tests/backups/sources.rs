//! What a source can do between two backups, or during one.

use std::time::Duration;

use klamm_backup::{CreateOptions, Restore, RestoreOptions, Wholeness};
use klamm_client::{Bootstrap, NewTopic, Producer, Record, TransactionalProducer};
use klamm_testing::Cluster;

use crate::fixture::{Fixture, VALUE_BYTES, assert_fails, everything, named, names, simulate, simulate_with};

async fn patient_producer(cluster: &Cluster) -> TransactionalProducer {
    TransactionalProducer::connect(Bootstrap::from(cluster).set("transaction.timeout.ms", 900_000), "slow")
        .await
        .unwrap()
}

async fn create_again(fixture: &Fixture) {
    fixture.delete_topic("t").await;
    fixture.create_topic(NewTopic::new("t").partitions(2)).await;
}

#[test]
fn a_later_run_reads_only_what_is_new_and_follows_the_log_start() {
    simulate(async |fixture| {
        fixture.produce(0, 0..10).await;
        fixture.back_up().await;
        assert_eq!(fixture.back_up().await.summary.read_bytes, 0);

        fixture.produce(0, 10..12).await;
        fixture.delete_before(4).await;
        assert_eq!(fixture.back_up().await.summary.read_bytes / VALUE_BYTES, 2);
        fixture.assert_restores_equally().await;
    });
}

#[test]
fn an_emptied_partition_keeps_its_offset() {
    simulate(async |fixture| {
        fixture.produce(0, 0..3).await;
        fixture.back_up().await;
        fixture.delete_before(3).await;
        assert_eq!(fixture.back_up().await.summary.size_bytes, 0);
        fixture.assert_restores_equally().await;
    });
}

#[test]
fn a_killed_run_is_no_backup_and_is_continued() {
    simulate(async |fixture| {
        fixture.produce(0, 0..3).await;
        fixture.produce(1, 0..20).await;
        assert!(
            fixture
                .kill_after(12_000, fixture.back_up_with(fixture.slow_job(), everything()))
                .await
                .is_none()
        );
        assert_fails(fixture.job().repository.backups().await, "has no finished backup");

        assert_eq!(fixture.back_up().await.summary.read_bytes / VALUE_BYTES, 20);
        assert_eq!(fixture.store.keys("runs/"), [""; 0]);
        fixture.assert_restores_equally().await;
    });
}

#[test]
fn an_open_transaction_is_left_out_until_it_has_been_committed() {
    for commits in [false, true] {
        simulate(async |fixture| {
            let mut producer = patient_producer(&fixture.cluster).await;
            let transaction = producer.begin().await.unwrap();
            transaction.enqueue(Record::to("t").partition(0).value("open")).await.unwrap().await.unwrap();
            fixture.produce(0, 1..2).await;

            fixture.back_up().await;
            fixture.restore(named("early")).await.unwrap();
            assert_eq!(fixture.read("early", 0).await.records, [(1, 1_000, "1".to_owned())]);

            if commits {
                transaction.commit().await.unwrap()
            } else {
                transaction.abort().await.unwrap()
            }
            fixture.sleep(100).await;
            assert_eq!(fixture.back_up().await.summary.read_bytes / VALUE_BYTES, 0);
            fixture.assert_restores_equally().await;
            assert_eq!(fixture.read("copy", 0).await.records.len(), 1 + usize::from(commits));

            let until = RestoreOptions { until_ms: Some(i64::MAX), ..named("cut") };
            assert_fails(fixture.restore(until).await, "t has transactions, which --until would cut");
        });
    }
}

/// Later runs then wait for a moment without commits.
async fn back_up_a_transaction(fixture: &Fixture) {
    let mut producer = patient_producer(&fixture.cluster).await;
    let transaction = producer.begin().await.unwrap();
    transaction.enqueue(Record::to("t").partition(0).value("committed")).await.unwrap();
    transaction.commit().await.unwrap();
    fixture.back_up().await;
}

#[test]
fn an_outage_during_a_run_leaves_no_doubt_about_its_transactions() {
    simulate(async |fixture| {
        back_up_a_transaction(fixture).await;

        // In virtual time, one of these outages begins during the first hold.
        for start_ms in [50, 100, 150, 200] {
            let outage = async {
                fixture.sleep(start_ms).await;
                fixture.cluster.set_suspended(1, true);
                fixture.sleep(40_000).await;
                fixture.cluster.set_suspended(1, false);
            };
            let (manifest, ()) = tokio::join!(fixture.back_up(), outage);
            assert_eq!(manifest.transactions, Wholeness::Whole, "from {start_ms} ms");
        }
    });
}

#[test]
fn a_slow_source_is_not_tried_for_much_longer_than_the_wait() {
    simulate(async |fixture| {
        back_up_a_transaction(fixture).await;
        fixture.cluster.set_delay(Duration::from_secs(1));

        let duration_with = async |wait| {
            let mut job = fixture.job();
            job.wait = wait;
            let began_at = fixture.cluster.runtime().mono();
            let manifest = fixture.back_up_with(job, everything()).await.unwrap();
            assert!(matches!(manifest.transactions, Wholeness::Doubtful(_)));
            Duration::from_millis(fixture.cluster.runtime().mono().since_ms(began_at))
        };
        let one_attempt = duration_with(Duration::from_secs(1)).await;
        let wait = Duration::from_secs(30);
        let added = duration_with(wait).await - one_attempt;
        assert!(wait < added && added <= 2 * wait, "{added:?}");
    });
}

#[test]
fn records_that_are_deleted_during_a_run_are_a_gap() {
    simulate(async |fixture| {
        fixture.produce(0, 0..10).await;
        let gaps = fixture.back_up_during(fixture.delete_before(8)).await.unwrap().gaps();
        assert_eq!(gaps, ["t-0 lacks the offsets 3 to 7, which the source deleted during the backup"]);
        assert_eq!(fixture.faults().await, gaps);

        assert_fails(fixture.restore(named("part")).await, "--accept-missing");
        fixture.restore(RestoreOptions { accepts_missing: true, ..named("part") }).await.unwrap();
        assert_eq!(
            Vec::from_iter(fixture.read("part", 0).await.records.iter().map(|(offset, ..)| *offset)),
            [0, 1, 2, 8, 9]
        );

        assert_eq!(fixture.back_up().await.summary.gap_count, 0);
        fixture.assert_restores_equally().await;
    });
}

#[test]
fn a_topic_that_is_created_again_is_not_joined_to_its_predecessor() {
    simulate(async |fixture| {
        fixture.create_topic(NewTopic::new("u")).await;
        fixture.produce(0, 0..10).await;
        let replace = async {
            create_again(fixture).await;
            let producer = Producer::connect(&fixture.cluster).await.unwrap();
            for _ in 0..12 {
                producer.send(Record::to("t").partition(0).value("new")).await.unwrap();
            }
        };
        assert!(fixture.back_up_during(replace).await.unwrap().gaps()[0].contains("3 to 9"));

        fixture.back_up().await;
        fixture.assert_restores_equally().await;
    });
}

#[test]
fn a_log_that_an_unclean_election_has_replaced_is_copied_anew() {
    simulate_with(1, 3, async |fixture| {
        fixture.delete_topic("t").await;
        let unclean = NewTopic::new("t")
            .config("unclean.leader.election.enable", true)
            .config("min.insync.replicas", 1);
        fixture.create_topic(unclean.replicas(vec![vec![1, 2]; 2])).await;
        fixture.cluster.kill(2);
        fixture.produce(0, 0..10).await;
        fixture.back_up().await;

        fixture.cluster.kill(1);
        fixture.cluster.restart(2).await;
        fixture.produce(0, 100..112).await;
        fixture.back_up().await;
        fixture.assert_restores_equally().await;
    });
}

#[test]
fn neither_an_empty_cluster_nor_a_drill_takes_the_backups_over() {
    simulate(async |fixture| {
        fixture.produce(0, 0..3).await;
        fixture.back_up().await;
        create_again(fixture).await;
        assert_fails(fixture.back_up_with(fixture.job(), everything()).await, "topics such as t");

        fixture.restore(named("t")).await.unwrap();
        assert_fails(fixture.back_up_with(fixture.job(), everything()).await, "--accept-other-topics");
        fixture
            .back_up_with(fixture.job(), CreateOptions { accepts_other_topics: true, ..everything() })
            .await
            .unwrap();
        assert_eq!(fixture.back_up().await.topics["t"].partitions[0].end, 3);
    });
}

#[test]
fn a_narrower_selection_does_not_become_the_newest_backup_by_mistake() {
    simulate(async |fixture| {
        fixture.create_topic(NewTopic::new("u")).await;
        fixture.back_up().await;

        let narrow = CreateOptions { topics: names("t"), ..everything() };
        assert_fails(fixture.back_up_with(fixture.job(), narrow.clone()).await, "topics such as u");
        fixture
            .back_up_with(fixture.job(), CreateOptions { accepts_other_topics: true, ..narrow })
            .await
            .unwrap();
    });
}

#[test]
fn the_groups_are_read_first_and_the_schemas_last() {
    simulate(async |fixture| {
        fixture.produce(0, 0..6).await;
        fixture.commit("g", 2).await;
        fixture.create_topic(NewTopic::new("_schemas")).await;
        let meanwhile = async {
            fixture.sleep(3_000).await;
            fixture.commit("g", 5).await;
            fixture.producer.send(Record::to("_schemas").value("schema")).await.unwrap();
        };
        let options = CreateOptions { topics: names(".*"), ..everything() };
        let (manifest, ()) = tokio::join!(fixture.back_up_with(fixture.slow_job(), options), meanwhile);
        assert_eq!(manifest.unwrap().topics["_schemas"].partitions[0].end, 1);

        fixture.restore(named("copy")).await.unwrap();
        assert_eq!(fixture.committed("g", "copy").await, 2);
    });
}

#[test]
fn only_offsets_that_no_backup_has_are_gaps() {
    simulate(async |fixture| {
        fixture.produce(0, 0..10).await;
        fixture.back_up().await;
        let expire = async {
            fixture.sleep(3_000).await;
            fixture.delete_before(8).await;
        };
        let again = fixture.back_up_with(fixture.slow_job(), CreateOptions { is_full: true, ..everything() });
        assert_eq!(tokio::join!(again, expire).0.unwrap().summary.gap_count, 0);

        fixture.produce(0, 10..13).await;
        fixture.delete_before(12).await;
        let manifest = fixture.back_up().await;
        assert!(manifest.summary.gap_count == 1 && manifest.missed()[0].contains("10 to 11 of t-0"));
        fixture.assert_restores_equally().await;
    });
}

#[test]
fn a_restore_names_the_last_backup_before_each_accident() {
    simulate(async |fixture| {
        let setbacks = async || {
            let job = fixture.job();
            let manifest = klamm_backup::choose(&job.repository, None, &named("copy")).await.unwrap();
            Box::pin(Restore::read(&job, &(&fixture.cluster).into(), &manifest, &named("copy")))
                .await
                .unwrap()
                .setbacks
        };
        fixture.create_topic(NewTopic::new("u")).await;
        fixture.produce(0, 0..3).await;
        fixture.back_up().await;
        fixture.delete_before(1).await;
        let before_trim = fixture.back_up().await.summary.id;

        fixture.delete_before(3).await;
        fixture.produce(0, 3..4).await;
        let before_deletion = fixture.back_up().await.summary.id;
        create_again(fixture).await;
        fixture.back_up().await;
        fixture.back_up().await;

        let expected = [("emptied, and lost 2", before_trim), ("deleted, and lost 1", before_deletion)].map(
            |(loss, id)| {
                format!("t was {loss} of its offsets; if that was a mistake, restore it with --backup {id}")
            },
        );
        assert_eq!(setbacks().await, expected);
        fixture.prune(3).await.unwrap();
        assert_eq!(setbacks().await, expected[1..]);

        fixture.delete_topic("t").await;
        let job = fixture.job();
        let manifest = job.repository.manifest(before_deletion).await.unwrap();
        let target = (&fixture.cluster).into();
        Box::pin(Restore::read(&job, &target, &manifest, &named("t"))).await.unwrap().run().await.unwrap();
        fixture.back_up().await;
        assert!(!setbacks().await.contains(&expected[1]));
    });
}
