//! Tests of the monitor against a real broker, in virtual time.

use std::time::Duration;

use klamm_client::admin::{ConfigChange, ConfigKind, ConfigResource};
use klamm_client::{Acknowledge, ShareConsumer};
use klamm_client::{NewTopic, Producer, Record, TransactionalProducer};
use klamm_testing::Cluster;

use super::*;
use crate::settings::ConsoleSettings;

struct Fixture {
    cluster: Cluster,
    monitor: Monitor,
    producer: Producer,
}

fn with_monitor(test: impl AsyncFn(&mut Fixture)) {
    for follows_log in [true, false] {
        Cluster::builder().simulate(1, async |cluster| {
            cluster.admin().create_topics([NewTopic::new("t")]).await.unwrap().all().unwrap();
            let lag = SharedLag::new(ClusterLag {
                timing: ConsoleSettings::from_properties(&Default::default()).unwrap().timing,
                ..Default::default()
            });
            let monitor =
                Monitor::new("c".to_owned(), (&cluster).into(), cluster.runtime(), lag, follows_log);
            test(&mut Fixture { producer: Producer::connect(&cluster).await.unwrap(), cluster, monitor })
                .await;
        });
    }
}

async fn sleep_seconds(seconds: u64) {
    tokio::time::sleep(Duration::from_secs(seconds)).await;
}

impl Fixture {
    async fn produce(&self, clock_ahead_ms: i64) -> i64 {
        self.producer
            .send(Record::to("t").timestamp(self.cluster.runtime().wall().0 + clock_ahead_ms))
            .await
            .unwrap()
            .offset
    }

    async fn commit(&self, offset: i64) {
        self.cluster
            .admin()
            .alter_group_offsets("g", [(TopicPartition::new("t", 0), offset.into())].into())
            .await
            .unwrap()
            .all()
            .unwrap();
    }

    /// Runs `rounds` rounds, and returns the group's status and its description.
    async fn status_after(&mut self, rounds: usize) -> String {
        for _ in 0..rounds {
            sleep_seconds(10).await;
            self.monitor.round().await;
        }
        self.monitor.lag.get().group("g").map_or("gone".to_owned(), |group| {
            format!("{:?} {}", group.worst().map_or(Status::Ok, |(_, pair)| pair.status()), group.describe())
        })
    }
}

#[test]
fn record_age_is_correct_for_old_records_and_wrong_producer_clocks() {
    with_monitor(async |fixture| {
        fixture.commit(fixture.produce(-3 * 3_600_000).await).await;
        assert_eq!(fixture.status_after(1).await, "Ok t-0: 1 record is waiting, the oldest for 3 h");
        fixture.commit(fixture.produce(-86_400_000).await).await;
        assert_eq!(fixture.status_after(3).await, "Ok t-0: 1 record is waiting, the oldest for 30 s");
        fixture.commit(fixture.produce(3_000_000).await).await;
        assert_eq!(
            fixture.status_after(10).await,
            "Stop t-0: no commit for 90 s while 1 record is waiting, the oldest for 90 s; the \
             partition is not assigned to any member"
        );
        fixture.commit(2).await;
        assert_eq!(
            fixture.status_after(1).await.starts_with("Stall"),
            fixture.monitor.follows_log,
            "only the offsets topic shows a commit that does not change the offset"
        );
    });
}

#[test]
fn a_commit_is_never_shown_with_the_lag_of_the_previous_one() {
    with_monitor(async |fixture| {
        for _ in 0..5 {
            fixture.produce(0).await;
        }
        fixture.commit(1).await;
        fixture.status_after(1).await;
        fixture.commit(3).await;
        sleep_seconds(10).await;

        let lag = fixture.monitor.lag.clone();
        let mut round = Box::pin(fixture.monitor.round());
        let mut shown = Vec::new();
        std::future::poll_fn(|task| {
            let outcome = round.as_mut().poll(task);
            shown.extend(
                lag.get().groups["g"].worst().map(|(_, pair)| (pair.last().offset, pair.verdict.lag)),
            );
            outcome
        })
        .await;

        shown.dedup();
        assert_eq!(shown, [(1, 4), (3, 2)]);
    });
}

#[test]
fn throughput_counts_the_records_written_between_rounds() {
    with_monitor(async |fixture| {
        for _ in 0..20 {
            fixture.produce(0).await;
            fixture.produce(0).await;
            fixture.status_after(1).await;
        }
        let points = fixture.monitor.lag.get().throughput(["t"].into_iter());
        assert!(points.len() >= 3 && points.iter().all(|(_, per_minute)| *per_minute == 12), "{points:?}");
    });
}

#[test]
fn throughput_counts_the_first_records_of_a_new_topic_but_not_its_history() {
    with_monitor(async |fixture| {
        fixture.status_after(1).await;
        fixture.cluster.admin().create_topics([NewTopic::new("new")]).await.unwrap().all().unwrap();
        for age_ms in [3_600_000, 3_600_000, 0, 0, 0] {
            let timestamp = fixture.cluster.runtime().wall().0 - age_ms;
            fixture.producer.send(Record::to("new").timestamp(timestamp)).await.unwrap();
        }
        fixture.status_after(1).await;

        // Three records in a little over ten seconds.
        let points = fixture.monitor.lag.get().throughput(["new"].into_iter());
        assert!(matches!(points[..], [(_, 16..=18)]), "{points:?}");
    });
}

#[test]
fn an_open_transaction_is_reported_and_an_aborted_one_is_not_lag() {
    with_monitor(async |fixture| {
        fixture.commit(0).await;
        let mut producer = TransactionalProducer::connect(
            Bootstrap::from(&fixture.cluster).set("transaction.timeout.ms", 900_000),
            "x",
        )
        .await
        .unwrap();
        let transaction = producer.begin().await.unwrap();
        transaction.enqueue(Record::to("t")).await.unwrap();
        assert!(fixture.status_after(12).await.starts_with("Warn t-0: an open transaction"));
        transaction.abort().await.unwrap();
        assert_eq!(fixture.status_after(1).await, "Ok no records left to read");
    });
}

#[test]
#[ignore = "slow"]
fn an_outage_is_reported_with_its_start_time_and_causes_no_alarm_afterwards() {
    with_monitor(async |fixture| {
        fixture.status_after(1).await;
        assert_eq!(
            fixture.cluster.admin().list_topics().await.unwrap().len(),
            1,
            "monitoring does not create a topic"
        );

        fixture.commit(fixture.produce(0).await).await;
        fixture.status_after(2).await;
        fixture.cluster.kill(1);
        fixture.status_after(30).await;
        let lag = fixture.monitor.lag.get();
        let (since, reason) = &lag.missing["cluster"];
        assert!(lag.time - since > 290_000);
        assert!(reason.contains("n1:9092"), "{reason}");

        fixture.cluster.restart(1).await;
        assert!(
            fixture.status_after(3).await.starts_with("Ok t-0: 1 record is waiting, the oldest for 5 min")
                && fixture.monitor.lag.get().missing.is_empty()
        );

        fixture
            .cluster
            .admin()
            .delete_records([(TopicPartition::new("t", 0), 1)].into())
            .await
            .unwrap()
            .all()
            .unwrap();
        assert_eq!(
            fixture.status_after(6).await,
            "Warn t-0: 1 deleted before being read; no records left to read"
        );

        fixture.cluster.admin().delete_groups(["g"]).await.unwrap().all().unwrap();
        assert_eq!(fixture.status_after(3).await, "gone");
    });
}

#[test]
fn the_schedule_of_a_job_is_learned_from_commits_before_the_monitor_started() {
    with_monitor(async |fixture| {
        fixture.commit(fixture.produce(0).await).await;
        sleep_seconds(600).await;
        fixture.commit(fixture.produce(0).await).await;
        assert_eq!(fixture.status_after(30).await.starts_with("Ok"), fixture.monitor.follows_log);
    });
}

#[test]
fn a_share_group_without_members_is_evaluated_by_its_start_offset() {
    with_monitor(async |fixture| {
        let start = [(TopicPartition::new("t", 0), fixture.produce(0).await)].into();
        fixture.cluster.admin().alter_share_group_offsets("g", start).await.unwrap().all().unwrap();
        assert!(fixture.status_after(1).await.starts_with("Ok t-0: 1 record is waiting"));
        let status = fixture.status_after(12).await;
        assert!(status.starts_with("Stop "), "{status}");
    });
}

#[test]
#[ignore = "slow"]
fn a_record_that_waits_for_a_retry_is_lag_but_is_not_overdue_until_its_wait_ends() {
    with_monitor(async |fixture| {
        let admin = fixture.cluster.admin().clone();
        let backoff = [("klamm.share.retry.backoff.ms".to_owned(), ConfigChange::Set("300000".to_owned()))];
        let changes = [(ConfigResource::new(ConfigKind::Group, "g"), backoff.into())];
        admin.alter_configs(changes.into()).await.unwrap().all().unwrap();
        let start = [(TopicPartition::new("t", 0), fixture.produce(0).await)].into();
        admin.alter_share_group_offsets("g", start).await.unwrap().all().unwrap();

        let builder = ShareConsumer::builder(&fixture.cluster)
            .set("group.id", "g")
            .set("share.acknowledgement.mode", "explicit");
        let mut consumer = builder.subscribe(["t"]).connect().await.unwrap();
        for record in &consumer.poll().await.unwrap().unwrap() {
            consumer.acknowledge(&record, Acknowledge::Release).unwrap();
        }
        consumer.close().await.unwrap();

        assert_eq!(fixture.status_after(1).await, "Ok t-0: 1 record is waiting for a retry");
        assert_eq!(fixture.monitor.lag.get().groups["g"].lag(), Some(1));
        for round in 0..31 {
            let status = fixture.status_after(1).await;
            assert!(status.starts_with("Ok"), "round {round}: {status}");
        }
        assert!(fixture.status_after(12).await.starts_with("Stop "));

        admin.delete_records([(TopicPartition::new("t", 0), 1)].into()).await.unwrap().all().unwrap();
        assert_eq!(
            fixture.status_after(6).await,
            "Warn t-0: 1 deleted before being read; no records left to read"
        );
    });
}

#[test]
fn a_share_group_whose_state_is_lost_is_an_error() {
    with_monitor(async |fixture| {
        let start = [(TopicPartition::new("t", 0), fixture.produce(0).await)].into();
        fixture.cluster.admin().alter_share_group_offsets("g", start).await.unwrap().all().unwrap();
        fixture.status_after(1).await;
        fixture.cluster.admin().delete_topics(["__share_group_state"]).await.unwrap().all().unwrap();
        let status = fixture.status_after(12).await;
        assert!(status.contains("the queue's delivery state is missing or unreadable"), "{status}");
        assert_eq!(fixture.monitor.lag.get().group("g").unwrap().status(), Status::Err);
    });
}

/// The counterpart in virtual time of the check in `dev/e2e/tests/client/lag.sh`.
#[test]
#[ignore = "slow"]
fn the_age_of_the_oldest_unread_record_is_right_to_within_a_round_at_any_rate() {
    const ROUND_MS: i64 = 10_000;
    with_monitor(async |fixture| {
        let runtime = fixture.cluster.runtime();
        fixture.commit(0).await;

        // The time at which each offset was written.
        let mut timestamps = Vec::new();
        for records_per_round in [1, 0, 0, 20, 400, 20] {
            for _ in 0..records_per_round {
                timestamps.push(runtime.wall().0);
                fixture.produce(0).await;
                tokio::time::sleep(Duration::from_millis(ROUND_MS as u64 / 2 / records_per_round)).await;
            }
            sleep_seconds(5).await;
            fixture.monitor.round().await;
        }

        for offset in [0, 1, 11, 21, 220, 421, 440] {
            fixture.commit(offset).await;
            fixture.status_after(1).await;
            let age_ms = fixture.monitor.lag.get().group("g").unwrap().age_ms().unwrap();
            let true_age_ms = runtime.wall().0 - timestamps[offset as usize];
            assert!(
                (age_ms - true_age_ms).abs() <= ROUND_MS,
                "offset {offset}: {age_ms} ms, not {true_age_ms} ms"
            );
        }
    });
}
