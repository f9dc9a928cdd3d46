//! Tests that the cluster keeps serving while a node is out of disk space, stale or down, and that it reports
//! when it is safe to stop the next node.

use klamm_protocol::error_code::ErrorCode;

use super::client::fetch_by_id_request;
use super::{Cluster, NODES, STATIC_QUORUM, host_name, run};
use crate::peers::connection::Peer;
use crate::security::OutboundIdentity;
use crate::simulation::codes::GROUP_RESOURCE;
use crate::simulation::share::{ACCEPT, REJECT, Session, acquired, contents, message, set_config_request};

const SUCCESS: Option<ErrorCode> = Some(ErrorCode::None);

#[test]
#[ignore = "slow"]
fn a_node_with_a_full_disk_leaves_the_isr_and_rejoins_when_it_has_space() {
    for full_node in [1, 2] {
        run(1, &[STATIC_QUORUM, "metadata.log.dir=/metadata"], async |cluster| {
            let topic = cluster.start_with_topic(&NODES).await;
            let disk = cluster.machine(full_node).disk.clone();
            disk.set_dir_capacity_bytes("/data".as_ref(), Some(0));
            let elapsed_ms = cluster
                .wait_until("a record is acknowledged", async |cluster| {
                    let leader = cluster.describe_partition(3).await.unwrap().1.leader_id;
                    cluster.produce(leader, topic, &"a".repeat(100_000)).await == SUCCESS
                })
                .await;
            assert!(elapsed_ms < 3_000, "{elapsed_ms} ms");
            cluster.sleep(60_000).await;
            assert!(!cluster.describe_partition(3).await.unwrap().1.isr_nodes.contains(&full_node));
            assert!(!cluster.is_synced(full_node));
            disk.set_dir_capacity_bytes("/data".as_ref(), None);
            cluster
                .wait_until("the node rejoins the ISR", async |cluster| cluster.is_synced(full_node))
                .await;
        });
    }
}

#[test]
fn a_node_is_synced_only_once_it_is_back_in_all_its_isrs() {
    run(1, &[STATIC_QUORUM, "replica.fetch.max.bytes=1"], async |cluster| {
        let topic = cluster.start_with_topic(&NODES).await;
        cluster.kill(3);
        cluster
            .wait_until("the ISR shrinks", async |cluster| cluster.produce(1, topic, "a").await == SUCCESS)
            .await;
        for _ in 0..100 {
            assert_eq!(cluster.produce(1, topic, "a").await, SUCCESS);
        }
        cluster.world.set_delay_ms(&host_name(1), &host_name(3), 100);
        cluster.start(3);
        cluster.wait_until("node 3 is serving", async |cluster| cluster.machine(3).status.is_serving()).await;
        assert_eq!(cluster.broker(3).not_ready_reason(), None);
        assert_eq!(
            cluster.broker(3).not_synced_reason().unwrap(),
            "out of sync in 1 of its partitions, such as t-0"
        );
        cluster.wait_until("node 3 is synced", async |cluster| cluster.is_synced(3)).await;
        assert_eq!(cluster.describe_partition(3).await.unwrap().1.isr_nodes.len(), 3);
    });
}

#[test]
fn leader_that_resumes_after_its_session_expired_delivers_no_share_records() {
    run(1, &[STATIC_QUORUM], async |cluster| {
        let (topic, _) = cluster.start_with_share_group(&NODES).await;
        let host = cluster.client.clone();
        let caller = OutboundIdentity::plain("member".to_owned());
        let mut stale = Session { member: "stale".to_owned(), topic, epoch: 0 };
        let peer = Peer::connect(&host, &host_name(1), 9092, &caller).await.unwrap();
        let (peer, _) = cluster.drive(peer.send(&stale.fetch(1, 0), 2)).await.unwrap();
        assert_eq!(cluster.produce(1, topic, "once").await, SUCCESS);
        cluster.set_suspended(1, true);
        cluster.sleep(30_000).await;
        accept_or_reject(cluster, 2, topic, ACCEPT).await;
        for other in [2, 3] {
            cluster.disconnect(1, other);
        }
        cluster.set_suspended(1, false);
        let (_, fetched) = cluster.drive(peer.send(&stale.fetch(1, 0), 2)).await.unwrap();
        assert_eq!(acquired(&fetched), []);
    });
}

/// Acquires the record at offset 1 from `leader` as a new member, and acknowledges it with the type `kind`.
async fn accept_or_reject(cluster: &mut Cluster, leader: i32, topic: klamm_protocol::ids::Uuid, kind: i8) {
    let host = cluster.client.clone();
    let caller = OutboundIdentity::plain("member".to_owned());
    let mut session = Session { member: "member".to_owned(), topic, epoch: 0 };
    let peer = Peer::connect(&host, &host_name(leader), 9092, &caller).await.unwrap();
    let (peer, fetched) = cluster.drive(peer.send(&session.fetch(1, 5_000), 2)).await.unwrap();
    assert_eq!(acquired(&fetched), [(1, 1, 1)]);
    let (_, acknowledged) = cluster.drive(peer.send(&session.acknowledge(1, 1, kind), 2)).await.unwrap();
    assert_eq!(acknowledged.responses[0].partitions[0].error_code, 0);
}

#[test]
fn auto_created_dead_letter_topic_has_three_replicas() {
    run(1, &[STATIC_QUORUM, "errors.deadletterqueue.auto.create.topics.enable=true"], async |cluster| {
        let (topic, _) = cluster.start_with_share_group(&NODES).await;
        cluster
            .send_request(
                1,
                &set_config_request(GROUP_RESOURCE, "g", "errors.deadletterqueue.topic.name", "dlq.new"),
            )
            .await;
        assert_eq!(cluster.produce(1, topic, "poison").await, SUCCESS);
        accept_or_reject(cluster, 1, topic, REJECT).await;
        cluster.sleep(5_000).await;
        let metadata =
            cluster.send_request(1, &message!(metadata::MetadataRequest { topics = None })).await.unwrap();
        let created = metadata.topics.iter().find(|topic| topic.name.as_deref() == Some("dlq.new")).unwrap();
        assert_eq!(created.partitions[0].replica_nodes.len(), 3);
        let fetched = cluster
            .send_request(created.partitions[0].leader_id, &fetch_by_id_request(created.topic_id, 0))
            .await
            .unwrap();
        assert_eq!(contents(&fetched.responses[0].partitions[0].records).len(), 1);
    });
}
