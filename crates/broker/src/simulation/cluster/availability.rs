//! Tests that the cluster keeps serving while a node is out of disk space, stale or down, and that it reports
//! when it is safe to stop the next node.

use klamm_protocol::error_code::ErrorCode;

use super::client::fetch;
use super::{Cluster, NODES, STATIC, name, run};
use crate::peers::connection::Peer;
use crate::security::Caller;
use crate::simulation::share::{ACCEPT, OF_GROUP, REJECT, Session, acquired, contents, message, setting};

const DONE: Option<ErrorCode> = Some(ErrorCode::None);

#[test]
fn a_node_with_a_full_disk_leaves_the_isr_and_rejoins_when_it_has_space() {
    for full in [1, 2] {
        run(1, &[STATIC, "metadata.log.dir=/metadata"], async |cluster| {
            let topic = cluster.begin(&NODES).await;
            let disk = cluster.machine(full).disk.clone();
            disk.set_capacity_bytes_of("/data".as_ref(), Some(0));
            let ms = cluster
                .until("a record is acknowledged", async |cluster| {
                    let leader = cluster.look(3).await.unwrap().1.leader_id;
                    cluster.send(leader, topic, &"a".repeat(100_000)).await == DONE
                })
                .await;
            assert!(ms < 3_000, "{ms} ms");
            cluster.pass(60_000).await;
            assert!(!cluster.look(3).await.unwrap().1.isr_nodes.contains(&full));
            assert!(!cluster.is_synced(full));
            disk.set_capacity_bytes_of("/data".as_ref(), None);
            cluster.until("the node rejoins the ISR", async |cluster| cluster.is_synced(full)).await;
        });
    }
}

#[test]
fn a_node_is_synced_only_once_it_is_back_in_all_its_isrs() {
    run(1, &[STATIC, "replica.fetch.max.bytes=1"], async |cluster| {
        let topic = cluster.begin(&NODES).await;
        cluster.kill(3);
        cluster.until("the ISR shrinks", async |cluster| cluster.send(1, topic, "a").await == DONE).await;
        for _ in 0..100 {
            assert_eq!(cluster.send(1, topic, "a").await, DONE);
        }
        cluster.world.set_delay_ms(&name(1), &name(3), 100);
        cluster.start(3);
        cluster.until("node 3 is serving", async |cluster| cluster.machine(3).presence.is_serving()).await;
        assert_eq!(cluster.broker(3).not_ready_because(), None);
        assert_eq!(
            cluster.broker(3).not_synced_because().unwrap(),
            "out of sync in 1 of its partitions, such as t-0"
        );
        cluster.until("node 3 is synced", async |cluster| cluster.is_synced(3)).await;
        assert_eq!(cluster.look(3).await.unwrap().1.isr_nodes.len(), 3);
    });
}

#[test]
fn leader_that_resumes_after_its_session_expired_delivers_no_share_records() {
    run(1, &[STATIC], async |cluster| {
        let (topic, _) = cluster.begin_queue(&NODES).await;
        let host = cluster.client.clone();
        let caller = Caller::plain("member".to_owned());
        let mut stale = Session { member: "stale".to_owned(), topic, epoch: 0 };
        let peer = Peer::connect(&host, &name(1), 9092, &caller).await.unwrap();
        let (peer, _) = cluster.during(peer.ask(&stale.fetch(1, 0), 2)).await.unwrap();
        assert_eq!(cluster.send(1, topic, "once").await, DONE);
        cluster.set_suspended(1, true);
        cluster.pass(30_000).await;
        accept_or_reject(cluster, 2, topic, ACCEPT).await;
        for other in [2, 3] {
            cluster.separate(1, other);
        }
        cluster.set_suspended(1, false);
        let (_, fetched) = cluster.during(peer.ask(&stale.fetch(1, 0), 2)).await.unwrap();
        assert_eq!(acquired(&fetched), []);
    });
}

/// Acquires the record at offset 1 from `leader` as a new member, and acknowledges it with the type `kind`.
async fn accept_or_reject(cluster: &mut Cluster, leader: i32, topic: klamm_protocol::ids::Uuid, kind: i8) {
    let host = cluster.client.clone();
    let caller = Caller::plain("member".to_owned());
    let mut session = Session { member: "member".to_owned(), topic, epoch: 0 };
    let peer = Peer::connect(&host, &name(leader), 9092, &caller).await.unwrap();
    let (peer, fetched) = cluster.during(peer.ask(&session.fetch(1, 5_000), 2)).await.unwrap();
    assert_eq!(acquired(&fetched), [(1, 1, 1)]);
    let (_, acknowledged) = cluster.during(peer.ask(&session.acknowledge(1, 1, kind), 2)).await.unwrap();
    assert_eq!(acknowledged.responses[0].partitions[0].error_code, 0);
}

#[test]
fn auto_created_dead_letter_topic_has_three_replicas() {
    run(1, &[STATIC, "errors.deadletterqueue.auto.create.topics.enable=true"], async |cluster| {
        let (topic, _) = cluster.begin_queue(&NODES).await;
        cluster.ask(1, &setting(OF_GROUP, "g", "errors.deadletterqueue.topic.name", "dlq.new")).await;
        assert_eq!(cluster.send(1, topic, "poison").await, DONE);
        accept_or_reject(cluster, 1, topic, REJECT).await;
        cluster.pass(5_000).await;
        let metadata = cluster.ask(1, &message!(metadata::MetadataRequest { topics = None })).await.unwrap();
        let created = metadata.topics.iter().find(|it| it.name.as_deref() == Some("dlq.new")).unwrap();
        assert_eq!(created.partitions[0].replica_nodes.len(), 3);
        let fetched =
            cluster.ask(created.partitions[0].leader_id, &fetch(created.topic_id, 0)).await.unwrap();
        assert_eq!(contents(&fetched.responses[0].partitions[0].records).len(), 1);
    });
}
