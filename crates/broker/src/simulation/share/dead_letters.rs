//! Tests of dead-letter queues for share groups.

use super::*;
use crate::simulation::codes::{BROKER_RESOURCE, TOPIC_RESOURCE};

const TOPIC_NAME: &str = "errors.deadletterqueue.topic.name";
const COPY: &str = "errors.deadletterqueue.copy.record.enable";

impl ShareFixture {
    /// Sends the group's dead letters to `dlq.t`, produces `values`, and returns a member that has acquired
    /// them.
    async fn with_dead_letters(&mut self, values: &[&str]) -> Member {
        assert_eq!(self.admin.call(&share_version(2), 1).await.error_code, 0);
        self.admin.create_topic("dlq.t", 1).await;
        self.configure(TOPIC_RESOURCE, "dlq.t", "errors.deadletterqueue.group.enable", "true").await;
        self.set_group_config(TOPIC_NAME, "dlq.t").await;
        let mut member = self.member("a").await;
        self.produce(0, values).await;
        member.acquire(99).await;
        member
    }

    async fn read_dead_letters(&mut self, topic: &str) -> Vec<String> {
        self.sleep_ms(500).await;
        let fetched = self.admin.call(&fetch_request(topic, 0, 0, 0), 11).await;
        contents(&fetched.responses[0].partitions[0].records)
            .iter()
            .map(|(_, values)| values.join(" "))
            .collect()
    }
}

#[test]
fn dead_letters_include_the_cause_at_any_share_version() {
    run(&["group.share.delivery.count.limit=2"], async |queue| {
        let mut member = queue.with_dead_letters(&["a", "b", "c"]).await;
        member.acknowledge(0, 0, REJECT).await.unwrap();
        assert_eq!(queue.read_dead_letters("dlq.t").await, ["- t 0 0 g 1 Offset rejected by client."]);
        queue.set_group_config(COPY, "true").await;
        for _ in 0..2 {
            member.acknowledge(1, 1, RELEASE).await.unwrap();
            member.acquire(1).await;
        }
        queue.admin.call(&share_version(1), 1).await;
        member.acknowledge(2, 2, REJECT).await.unwrap();
        assert_eq!(
            queue.read_dead_letters("dlq.t").await[1..],
            [
                "b t 0 1 g 2 Offset delivery count exceeded the threshold.",
                "c t 0 2 g 1 Offset rejected by client."
            ]
        );
        assert_eq!((queue.start_and_lag().await, queue.metric("dead_letters_total")), ((3, 0), 3));
        assert_eq!(queue.metric("bare_dead_letters_total"), 0);

        let mut traced = BatchBuilder::new();
        traced.push(
            sim::WALL_START_MS,
            None,
            Some(b"d"),
            &[(b"trace", Some(b"7")), (b"__dlq.errors.topic", Some(b"u"))],
        );
        queue.admin.call(&produce_request("t", 0, traced.build()), 9).await;
        member.acquire(1).await;
        member.acknowledge(3, 3, REJECT).await.unwrap();
        assert_eq!(queue.read_dead_letters("dlq.t").await[3], "d 7 t 0 3 g 1 Offset rejected by client.");

        queue.set_group_config(TOPIC_NAME, "").await;
        queue.produce(0, &["e"]).await;
        member.acquire(1).await;
        member.acknowledge(4, 4, REJECT).await.unwrap();
        assert_eq!(queue.metric("dropped_records_total"), 1);
    });
}

#[test]
fn dead_letters_are_split_into_batches_and_an_oversized_one_loses_its_value() {
    run(&[], async |queue| {
        let small = "x".repeat(200);
        let large = "x".repeat(2_000);
        let mut member = queue.with_dead_letters(&[&small, &small, &small, &large, &small]).await;
        queue.configure(TOPIC_RESOURCE, "dlq.t", "max.message.bytes", "1000").await;
        queue.set_group_config(COPY, "true").await;
        member.acknowledge(0, 4, REJECT).await.unwrap();
        let lengths: Vec<_> =
            queue.read_dead_letters("dlq.t").await.iter().filter_map(|letter| letter.find(' ')).collect();
        assert_eq!((lengths, queue.metric("bare_dead_letters_total")), (vec![200, 200, 200, 1, 200], 1));
    });
}

#[test]
fn a_record_waits_until_its_dead_letter_topic_is_corrected_or_unset() {
    run(&[], async |queue| {
        let mut member = queue.with_dead_letters(&["x"; 2]).await;
        queue.admin.create_topic("dlq.unwilling", 1).await;
        queue.set_group_config(TOPIC_NAME, "dlq.missing").await;
        member.acknowledge(0, 0, REJECT).await.unwrap();
        for name in ["dlq.unwilling", "no-prefix", "dlq.missing"] {
            queue.set_group_config(TOPIC_NAME, name).await;
            queue.sleep_ms(2_000).await;
            assert_eq!(queue.start_and_lag().await.0, 0, "{name}");
        }

        queue
            .configure(BROKER_RESOURCE, "", "errors.deadletterqueue.auto.create.topics.enable", "true")
            .await;
        queue.sleep_ms(15_000).await;
        assert_eq!(queue.read_dead_letters("dlq.missing").await, ["- t 0 0 g 1 Offset rejected by client."]);

        queue.set_group_config(TOPIC_NAME, "no-prefix").await;
        member.acknowledge(1, 1, REJECT).await.unwrap();
        queue.set_group_config(TOPIC_NAME, "").await;
        queue.sleep_ms(15_000).await;
        assert_eq!((queue.start_and_lag().await.0, queue.metric("failed_dead_letters_total")), (2, 1));
    });
}

#[test]
fn a_dead_letter_waits_for_its_topic_without_blocking_the_queue_and_survives_a_restart() {
    let disk = run(&[], async |queue| {
        let mut member = queue.with_dead_letters(&["x"]).await;
        queue.disk.set_dir_capacity_bytes("/data/dlq.t-0".as_ref(), Some(0));
        member.acknowledge(0, 0, REJECT).await.unwrap();
        queue.produce(0, &["x"]).await;
        assert_eq!(member.acquire(9).await, [(1, 1, 1)]);
        member.acknowledge(1, 1, REJECT).await.unwrap();
        queue.sleep_ms(120_000).await;
        assert!(
            queue
                .running
                .broker()
                .conditions()
                .iter()
                .any(|condition| condition.kind.name() == "queue_blocked")
        );
        assert_eq!(
            queue.start_and_lag().await.0,
            0,
            "the record must not be archived before its dead letter is written"
        );
    });
    disk.set_dir_capacity_bytes("/data/dlq.t-0".as_ref(), None);
    run_on(disk, &[], async |queue| {
        queue.member("a").await;
        let letters = ["- t 0 0 g 1 Offset rejected by client.", "- t 0 1 g 1 Offset rejected by client."];
        assert_eq!(queue.read_dead_letters("dlq.t").await, letters);
        assert_eq!(queue.start_and_lag().await, (2, 0));
    });
}

#[test]
fn records_in_remote_storage_are_delivered_and_copied_to_dead_letters() {
    run(&tiered::BROKER_SETTINGS, async |queue| {
        let mut member = queue.with_dead_letters(&["a"]).await;
        queue.set_group_config(COPY, "true").await;
        for (key, value) in tiered::TOPIC_SETTINGS.into_iter().chain([("local.retention.ms", "1")]) {
            queue.configure(TOPIC_RESOURCE, "t", key, value).await;
        }
        queue.produce(0, &["b", "c"]).await;
        queue.sleep_ms(5_000).await;
        assert!(
            queue.running.broker().render_metrics().contains("klamm_remote_local_bytes{topic=\"t\"} 0\n")
        );
        assert_eq!(member.acquire(9).await, [(1, 2, 1)]);
        member.acknowledge(0, 2, REJECT).await.unwrap();
        let letters = queue.read_dead_letters("dlq.t").await;
        assert_eq!(
            Vec::from_iter(letters.iter().map(|letter| &letter[..7])),
            ["a t 0 0", "b t 0 1", "c t 0 2"]
        );
    });
}
