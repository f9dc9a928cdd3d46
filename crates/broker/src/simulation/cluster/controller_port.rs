//! Tests that a client on a controller's listener cannot hold on to the controller's memory or connection
//! slots, and that a dedicated controller reports its conditions there.

use bytes::BytesMut;
use klamm_host::Socket;
use klamm_host::{OutPart, OutQueue, Transport};
use klamm_log::disk::Disk;
use klamm_protocol::messages::describe_log_dirs::DescribeLogDirsRequest;

use super::{CONTROLLER, Cluster, NODES, STATIC_QUORUM, host_name, run};
use crate::request::framing::send_all;

fn is_open(transport: &mut Socket) -> bool {
    transport
        .try_read(&mut BytesMut::with_capacity(1))
        .is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock)
}

async fn connect(cluster: &mut Cluster) -> Socket {
    let client = cluster.client.clone();
    cluster.drive(client.connect(&host_name(1), 9093)).await.expect("the controller should be listening")
}

#[test]
#[ignore = "slow"]
fn unfinished_requests_are_bounded_in_bytes_and_in_time() {
    let settings = [
        STATIC_QUORUM,
        "socket.request.max.bytes=1000000",
        "queued.max.request.bytes=1000000",
        "connections.max.idle.ms=600000",
    ];
    run(1, &settings, async |cluster| {
        let topic_id = cluster.start_with_topic(&NODES).await;

        let mut stalled = vec![connect(cluster).await];
        for _ in 0..10 {
            let mut part = 900_000_u32.to_be_bytes().to_vec();
            part.resize(400_000, 0);
            let mut output = OutQueue::default();
            output.push(OutPart::Bytes(part.into()));
            let mut transport = connect(cluster).await;
            let _ = cluster.drive(send_all(&mut transport, output)).await;
            stalled.push(transport);
        }

        cluster.sleep(60_000).await;
        assert!(is_open(&mut stalled[0]));
        let open_count = stalled[1..].iter_mut().map(is_open).filter(|is_open| *is_open).count();
        assert!(open_count <= 2, "{open_count} requests of 400 KB are in memory");

        cluster.sleep(600_000).await;
        assert!(!stalled.iter_mut().any(is_open));
        assert_eq!(cluster.produce(1, topic_id, "x").await.map(|error| error.code()), Some(0));
    });
}

#[test]
#[ignore = "slow"]
fn node_can_connect_when_another_address_holds_all_connection_slots() {
    run(1, &[STATIC_QUORUM], async |cluster| {
        cluster.start_with_topic(&NODES).await;
        [2, 3].into_iter().for_each(|node| cluster.kill(node));
        let mut idle = Vec::new();
        for _ in 0..10_001 {
            idle.push(connect(cluster).await);
        }
        cluster.sleep(100).await;
        assert!((9_990..=10_000).contains(&idle.iter_mut().map(is_open).filter(|is_open| *is_open).count()));
        cluster.start(2);
        let took_ms =
            cluster.wait_until("the quorum is restored", async |cluster| cluster.is_synced(2)).await;
        assert!(took_ms < 60_000, "{took_ms}");
    });
}

#[test]
fn a_broker_relays_the_conditions_of_a_dedicated_controller() {
    run(1, &[], async |cluster| {
        cluster.use_dedicated_controller();
        cluster.start_and_sync().await;
        let request = DescribeLogDirsRequest { controller_id: CONTROLLER, ..Default::default() };
        let kinds = async |cluster: &mut Cluster| {
            let response = cluster.send_request(1, &request).await.unwrap();
            assert_eq!((response.error_code, response.conditions_of), (0, CONTROLLER));
            Vec::from_iter(response.conditions.iter().map(|condition| condition.kind.to_string()))
        };
        assert_eq!(kinds(cluster).await, [""; 0]);

        let disk = cluster.machine(CONTROLLER).disk.clone();
        let stray = std::path::PathBuf::from(format!("/data/__cluster_metadata-0.{:032x}-stray", 1));
        disk.create_dir_all(&stray).unwrap();
        klamm_storage::log_dirs::mark_as_lost(&*disk, &stray).unwrap();
        assert_eq!(kinds(cluster).await, ["lost_records"]);

        cluster.kill(CONTROLLER);
        assert_ne!(cluster.send_request(1, &request).await.unwrap().error_code, 0);
        cluster.start_and_sync().await;
        assert_eq!(kinds(cluster).await, ["lost_records"]);

        disk.remove_dir_all(&stray).unwrap();
        disk.set_capacity_bytes(Some(disk.used_bytes()));
        assert_eq!(kinds(cluster).await, ["full_disk"]);
    });
}
