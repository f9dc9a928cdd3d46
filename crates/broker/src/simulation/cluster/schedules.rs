//! Tests of scheduled records with operators' actions, mirrors and full disks.

use std::sync::atomic::Ordering::Relaxed;

use klamm_host::sim::SimHost;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::Uuid;
use klamm_protocol::records::BatchBuilder;

use super::client::{TOPIC, create_topic_request, fetch_by_id_request, send_request};
use super::damage::MONTH_MS;
use super::{Cluster, NODES, STATIC_QUORUM, run};
use crate::simulation::codes::TOPIC_RESOURCE;
use crate::simulation::produce_request;
use crate::simulation::share::{contents, message};

pub(super) const SCHEDULE: &str = "t.scheduled";
const ENABLE: &str = "klamm.schedule.enable";

/// Returns the ID of `topic` and the leader of its partition, as `node` knows them.
pub(super) async fn locate(client: &SimHost, node: i32, topic: &'static str) -> Option<(Uuid, i32)> {
    let mut request = message!(metadata::MetadataRequest { allow_auto_topic_creation = false });
    request.topics = Some(vec![message!(metadata::MetadataRequestTopic { name = Some(topic.into()) })]);
    let topic = send_request(client, node, &request).await?.topics.pop()?;
    Some((topic.topic_id, topic.partitions.first()?.leader_id))
}

/// Sends one batch. Each record is its value, followed by ` NAME=VALUE` for each header.
pub(super) async fn send(
    client: &SimHost,
    node: i32,
    topic: &'static str,
    records: &[String],
) -> Option<ErrorCode> {
    let mut batch = BatchBuilder::new();
    for record in records {
        let headers = record.split(' ').filter_map(|word| word.split_once('='));
        let headers = Vec::from_iter(headers.map(|(name, value)| (name.as_bytes(), Some(value.as_bytes()))));
        batch.push(client.wall().0, None, record.split(' ').next().map(str::as_bytes), &headers);
    }

    let (id, leader) = locate(client, node, topic).await?;
    let mut request = produce_request(topic, 0, batch.build());
    request.topic_data[0].topic_id = id;
    let response = send_request(client, leader, &request).await?;
    Some(ErrorCode::of(response.responses[0].partition_responses[0].error_code))
}

impl Cluster {
    pub(super) async fn start_with_schedule(&mut self, nodes: &[i32]) {
        self.start_with_topic(nodes).await;
        self.set_topic_config(TOPIC, ENABLE, "true").await;
    }

    pub(super) async fn set_topic_config(&mut self, topic: &'static str, key: &'static str, value: &str) {
        let request = message!(incremental_alter_configs::IncrementalAlterConfigsRequest {
            resources [resource_type = TOPIC_RESOURCE, resource_name = topic.into(), configs [name = key.into(), value = Some(value.to_owned().into())]]
        });
        let response = self.send_request(1, &request).await.unwrap();
        assert_eq!(response.responses[0].error_code, 0, "{response:?}");
        self.sleep(500).await;
    }

    /// Returns the offset for `timestamp`, and the number of pending records.
    pub(super) async fn list_offset(&mut self, topic: &'static str, timestamp: i64) -> Option<(i64, i64)> {
        let (_, leader) = self.drive(locate(&self.client.clone(), 1, topic)).await?;
        let request = message!(list_offsets::ListOffsetsRequest {
            replica_id = -1, topics [name = topic.into(), partitions [timestamp = timestamp]]
        });
        let entry = self.send_request(leader, &request).await?.topics.pop()?.partitions.pop()?;
        Some((entry.offset, entry.scheduled_count))
    }

    async fn send(&mut self, topic: &'static str, record: &str) -> ErrorCode {
        self.drive(send(&self.client.clone(), 1, topic, &[record.to_owned()])).await.unwrap()
    }

    async fn schedule(&mut self, records: &[(&str, u64)]) {
        for (value, delay_ms) in records {
            assert_eq!(
                self.send(SCHEDULE, &format!("{value} klamm-delay-ms={delay_ms}")).await,
                ErrorCode::None
            );
        }
    }

    /// Returns each record of the target as its value, followed by the values of its headers.
    async fn target_records(&mut self) -> Vec<Vec<String>> {
        let (id, leader) = self.drive(locate(&self.client.clone(), 1, TOPIC)).await.unwrap();
        let (start, _) = self.list_offset(TOPIC, -2).await.unwrap();
        let response = self.send_request(leader, &fetch_by_id_request(id, start as usize)).await.unwrap();
        contents(&response.responses[0].partitions[0].records).into_iter().map(|(_, values)| values).collect()
    }

    async fn delivered_after(&mut self, ms: u64) -> String {
        self.sleep(ms).await;
        self.target_records().await.iter().map(|values| values[0].as_str()).collect()
    }

    fn schedule_conditions(&mut self) -> String {
        let conditions = self.broker(1).schedule_conditions();
        Vec::from_iter(conditions.iter().map(|found| format!("{}: {}", found.kind.name(), found.message)))
            .concat()
    }

    async fn link(&mut self, topic: &'static str, state: &str) {
        self.set_topic_config(
            topic,
            "klamm.mirror.link",
            &format!("{state}/7//AAAAAAAAAAAAAAAAAAAAAQ/source"),
        )
        .await;
    }

    /// Turns a topic into a read-only copy that has only got as far as `end`.
    async fn cut_as_copy(&mut self, topic: &'static str, end: i64) {
        self.link(topic, "rewinding").await;
        let request = message!(delete_records::DeleteRecordsRequest {
            timeout_ms = 4_000, topics [name = topic.into(), partitions [mirror_epoch = 7, truncate_to = end]]
        });
        assert_eq!(self.send_request(1, &request).await.unwrap().topics[0].partitions[0].error_code, 0);
    }
}

#[test]
fn a_topic_without_a_schedule_notices_a_delay_header_in_a_sample() {
    run(1, &[], async |cluster| {
        cluster.start_with_topic(&[1]).await;
        let topic = cluster.broker(1).topics.load().by_name(TOPIC).unwrap().clone();
        for (record, has_warned) in [("a other=1", false), ("b klamm-delay-ms=900000", true), ("c", true)] {
            assert_eq!(cluster.send(TOPIC, record).await, ErrorCode::None);
            assert_eq!(topic.headers_sampled_at_ms.load(Relaxed) == i64::MAX, has_warned);
            cluster.sleep(10_000).await;
        }
        assert_eq!(cluster.delivered_after(0).await, "abc");
    });
}

#[test]
fn a_near_time_is_accepted_just_after_all_clocks_have_jumped() {
    run(1, &[STATIC_QUORUM], async |cluster| {
        cluster.start_with_schedule(&NODES).await;
        cluster.sleep(5_000).await;
        cluster.client.set_wall_ahead_ms(MONTH_MS);
        NODES.into_iter().for_each(|node| cluster.set_clock(node, MONTH_MS));

        let record = format!("a klamm-deliver-at={}", cluster.client.wall().0 + 60_000);
        assert_eq!(cluster.send(SCHEDULE, &record).await, ErrorCode::None);
    });
}

#[test]
fn records_arrive_in_the_order_of_their_times_and_are_then_deleted() {
    run(1, &[], async |cluster| {
        cluster.start_with_schedule(&[1]).await;
        cluster.set_topic_config(SCHEDULE, "delete.retention.ms", "60000").await;
        cluster.schedule(&[("c", 200_000), ("b", 1_000), ("a", 0)]).await;
        assert_eq!(cluster.delivered_after(900).await, "a");
        assert_eq!(cluster.delivered_after(150).await, "ab");

        assert_eq!(cluster.delivered_after(190_000).await, "ab");
        assert_eq!(cluster.list_offset(SCHEDULE, -2).await, Some((0, 1)));
        assert!(
            cluster.broker(1).render_metrics().contains("klamm_schedule_pending_records{topic=\"t\"} 1\n")
        );
        assert_eq!(cluster.delivered_after(60_000).await, "abc");
        assert_eq!(cluster.list_offset(SCHEDULE, -2).await, Some((0, 0)));

        cluster.sleep(60_000).await;
        let (end, _) = cluster.list_offset(SCHEDULE, -1).await.unwrap();
        assert_eq!(cluster.list_offset(SCHEDULE, -2).await, Some((end - 1, 0)));
    });
}

#[test]
fn a_header_is_never_accepted_and_ignored() {
    run(1, &[], async |cluster| {
        cluster.start_with_schedule(&[1]).await;
        cluster.send_request(1, &create_topic_request("plain.scheduled", &[1])).await;
        assert_eq!(cluster.send(SCHEDULE, "x").await, ErrorCode::InvalidRecord);
        for topic in [TOPIC, "plain.scheduled"] {
            assert_eq!(cluster.send(topic, "x klamm-delay-ms=1").await, ErrorCode::InvalidRecord);
            assert_eq!(cluster.send(topic, "x").await, ErrorCode::None);
        }
    });
}

#[test]
fn records_are_kept_and_reported_while_they_cannot_be_delivered() {
    run(1, &[], async |cluster| {
        cluster.start_with_schedule(&[1]).await;
        cluster.schedule(&[("a", 0), ("b", 2_000), ("c", 100_000), ("d", 200_000)]).await;
        cluster.sleep(500).await;
        cluster.set_topic_config(TOPIC, ENABLE, "false").await;
        assert_eq!(cluster.send(SCHEDULE, "x klamm-delay-ms=1").await, ErrorCode::PolicyViolation);
        assert_eq!(cluster.delivered_after(5_000).await, "a");
        assert!(cluster.schedule_conditions().contains("does not have klamm.schedule.enable=true"));

        // The record has no key.
        cluster.set_topic_config(TOPIC, "cleanup.policy", "compact").await;
        cluster.set_topic_config(TOPIC, ENABLE, "true").await;
        assert_eq!(cluster.delivered_after(35_000).await, "a");
        assert!(cluster.schedule_conditions().starts_with("schedule_blocked"));
        cluster.set_topic_config(TOPIC, "cleanup.policy", "delete").await;
        assert_eq!(cluster.delivered_after(2_000).await, "ab");
        assert_eq!(cluster.schedule_conditions(), "");

        cluster.machine(1).disk.set_capacity_bytes(Some(0));
        assert_eq!(cluster.delivered_after(100_000).await, "ab");
        assert!(cluster.schedule_conditions().starts_with("schedule_blocked"));
        cluster.machine(1).disk.set_capacity_bytes(None);
        assert_eq!(cluster.delivered_after(15_000).await, "abc");

        let deletion = message!(delete_topics::DeleteTopicsRequest { timeout_ms = 1_000, topics [name = Some(TOPIC.into())] });
        cluster.send_request(1, &deletion).await;
        cluster.sleep(60_000).await;
        assert_eq!(cluster.schedule_conditions(), "");
        cluster.send_request(1, &create_topic_request(TOPIC, &[1])).await;
        cluster.set_topic_config(TOPIC, ENABLE, "true").await;
        assert_eq!(cluster.delivered_after(100_000).await, "");
    });
}

#[test]
fn deleted_records_are_not_delivered() {
    run(1, &[], async |cluster| {
        cluster.start_with_schedule(&[1]).await;
        cluster.schedule(&[("a", 2_000), ("b", 3_000)]).await;
        cluster.sleep(500).await;
        let request = message!(delete_records::DeleteRecordsRequest { topics [name = SCHEDULE.into(), partitions [offset = 1]] });
        cluster.send_request(1, &request).await;
        assert_eq!(cluster.delivered_after(3_000).await, "b");
    });
}

#[test]
fn a_clock_that_was_ahead_makes_no_later_record_early() {
    run(1, &[], async |cluster| {
        cluster.start_with_schedule(&[1]).await;
        cluster.set_clock(1, 86_400_000);
        cluster.schedule(&[("a", 0)]).await;
        assert_eq!(cluster.delivered_after(500).await, "a");

        cluster.set_clock(1, 0);
        cluster.schedule(&[("c", 20_000), ("b", 1_000)]).await;
        assert_eq!(cluster.delivered_after(2_000).await, "ab");
        cluster.cut_power(1);
        cluster.start(1);
        assert_eq!(cluster.delivered_after(10_000).await, "ab");
        assert_eq!(cluster.delivered_after(10_000).await, "abc");
    });
}

#[test]
#[ignore = "slow"]
fn a_promoted_standby_delivers_exactly_what_its_target_lacks() {
    for (schedule_end, target_end) in [(4, 3), (5, 0), (5, 1), (7, 3), (10, 0), (10, 1)] {
        run(1, &[STATIC_QUORUM], async |cluster| {
            cluster.start_with_schedule(&NODES).await;
            cluster.schedule(&[("b", 3_000), ("d", 10_000), ("c", 5_000), ("a", 1_000)]).await;
            assert_eq!(cluster.delivered_after(6_000).await, "abc");
            let due_at = cluster.target_records().await[2][1].clone();
            cluster.cut_as_copy(SCHEDULE, schedule_end).await;
            cluster.cut_as_copy(TOPIC, target_end as i64).await;

            // A producer takes the lost offsets, with headers that it has forwarded.
            cluster.link(TOPIC, "promoted").await;
            cluster.send(TOPIC, &format!("x klamm-due-at={due_at} klamm-scheduled-offset=2")).await;
            let (kept, missing) = "abcd".split_at(target_end);
            assert_eq!(cluster.delivered_after(5_000).await, format!("{kept}x"));
            assert!(cluster.schedule_conditions().contains("read-only copy"));

            cluster.link(SCHEDULE, "promoted").await;
            assert_eq!(cluster.delivered_after(2_000).await, format!("{kept}x{missing}"), "{schedule_end}");
        });
    }
}

#[test]
fn a_standby_delivers_what_it_lacks_even_if_those_offsets_were_reused_and_deleted() {
    run(1, &[], async |cluster| {
        cluster.start_with_schedule(&[1]).await;
        cluster.schedule(&[("a", 0)]).await;
        assert_eq!(cluster.delivered_after(2_000).await, "a");
        cluster.link(SCHEDULE, "mirroring").await;
        cluster.cut_as_copy(TOPIC, 0).await;

        cluster
            .set_topic_config(TOPIC, "klamm.mirror.link", "promoted/7/0/AAAAAAAAAAAAAAAAAAAAAQ/source")
            .await;
        cluster.send(TOPIC, "x").await;
        let request = message!(delete_records::DeleteRecordsRequest { topics [name = TOPIC.into(), partitions [offset = 1]] });
        cluster.send_request(1, &request).await;
        cluster.link(SCHEDULE, "promoted").await;
        assert_eq!(cluster.delivered_after(1_000).await, "a");
    });
}

#[test]
#[ignore = "slow"]
fn pending_records_leave_room_for_their_delivery_under_a_disk_cap() {
    run(1, &["klamm.disk.max.bytes=67108864", "klamm.disk.min.retention.ms=0"], async |cluster| {
        cluster.start_with_schedule(&[1]).await;
        let record = format!("{} klamm-delay-ms=100000", "x".repeat(1_000_000));
        let mut count = 0;
        while cluster.send(SCHEDULE, &record).await == ErrorCode::None {
            count += 1;
            cluster.sleep(1_100).await;
        }
        assert_eq!(count, 34);
        assert!(cluster.schedule_conditions().contains("half of the cap"));

        cluster.sleep(110_000).await;
        assert_eq!(cluster.list_offset(TOPIC, -1).await, Some((count, -1)));
    });
}
