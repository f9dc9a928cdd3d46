//! Tests that a partition which its followers' fetches skip behaves like any other.

use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::messages::delete_records::{
    DeleteRecordsPartition, DeleteRecordsRequest, DeleteRecordsTopic,
};

use super::client::TOPIC;
use super::{Cluster, NODES, STATIC_QUORUM, run};

const SUCCESS: Option<ErrorCode> = Some(ErrorCode::None);

impl Cluster {
    /// Leaves the test topic idle, and checks that it then rests for both followers.
    async fn let_rest(&mut self, idle_ms: u64) {
        self.sleep(idle_ms).await;
        assert_eq!(self.broker(1).fetch_sessions.resting_count(), 2);
    }

    async fn isr_size(&mut self) -> usize {
        self.describe_partition(1).await.expect("the partition should be described").1.isr_nodes.len()
    }
}

#[test]
fn append_wakes_the_waiting_fetches_at_once() {
    run(1, &[STATIC_QUORUM, "replica.fetch.wait.max.ms=5000"], async |cluster| {
        let topic = cluster.start_with_topic(&NODES).await;
        for idle_ms in [20_000, 21_700, 63_100] {
            cluster.let_rest(idle_ms).await;
            let started = cluster.client.mono();
            assert_eq!(cluster.produce(1, topic, "a").await, SUCCESS);
            let elapsed_ms = cluster.client.mono().since_ms(started);
            assert!(elapsed_ms < 200, "{elapsed_ms} ms after {idle_ms} ms");
        }
    });
}

#[test]
fn follower_has_the_whole_lag_time_after_an_idle_period_and_no_more() {
    let settings = [STATIC_QUORUM, "replica.lag.time.max.ms=6000", "broker.session.timeout.ms=60000"];
    run(1, &settings, async |cluster| {
        let topic = cluster.start_with_topic(&NODES).await;
        cluster.let_rest(20_000).await;
        let is_controller = cluster.describe_quorum(1).await.is_some_and(|quorum| quorum.leader_id == 3);
        cluster.set_suspended(if is_controller { 2 } else { 3 }, true);
        assert_eq!(cluster.produce(1, topic, "a").await, Some(ErrorCode::RequestTimedOut));
        cluster.sleep(3_500).await;
        assert_eq!(cluster.isr_size().await, 3);
        cluster.sleep(6_000).await;
        assert_eq!(cluster.isr_size().await, 2);
        cluster.settle().await;
        cluster.let_rest(5_000).await;
    });
}

#[test]
#[ignore = "slow"]
fn followers_confirm_a_deletion_of_records_with_their_next_fetch() {
    run(1, &[STATIC_QUORUM], async |cluster| {
        let topic = cluster.start_with_topic(&NODES).await;
        cluster.let_rest(20_000).await;
        assert_eq!(cluster.produce(1, topic, "a").await, SUCCESS);
        cluster.let_rest(21_000).await;
        let partitions = vec![DeleteRecordsPartition { partition_index: 0, offset: 1, ..Default::default() }];
        let topics = vec![DeleteRecordsTopic { name: TOPIC.into(), partitions }];
        let response = cluster
            .send_request(1, &DeleteRecordsRequest { topics, timeout_ms: 700 })
            .await
            .expect("DeleteRecords should get a response");
        let result = &response.topics[0].partitions[0];
        assert_eq!((ErrorCode::of(result.error_code), result.low_watermark), (ErrorCode::None, 1));
        cluster.let_rest(20_000).await;
    });
}

#[test]
fn restarted_follower_returns_to_the_isr_of_an_idle_partition() {
    run(1, &[STATIC_QUORUM], async |cluster| {
        let topic = cluster.start_with_topic(&NODES).await;
        assert_eq!(cluster.produce(1, topic, "a").await, SUCCESS);
        cluster.let_rest(5_000).await;
        cluster.kill(3);
        cluster.wait_until("node 3 has left the ISR", async |cluster| cluster.isr_size().await == 2).await;
        cluster.start(3);
        let elapsed_ms =
            cluster.wait_until("node 3 is in the ISR", async |cluster| cluster.isr_size().await == 3).await;
        assert!(elapsed_ms < 5_000, "{elapsed_ms} ms");
    });
}
