//! Tests a cluster of three Klamm nodes. No acknowledged record may be lost while each node, including the
//! active controller, is killed, stopped and restarted.

use klamm_e2e::cluster::Cluster;
use klamm_e2e::java::Tools;
use klamm_e2e::node::{self, CLUSTER_ID, Node, Options, Product, reserve_port};
use klamm_e2e::{clients, load, process, wait};
use rdkafka::consumer::Consumer;
use rdkafka::producer::BaseRecord;
use rdkafka::{Message, Offset};
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(120);
/// Short timeouts, so that a dead broker is detected quickly.
const FAST_FAILOVER_SETTINGS: &str = "broker.session.timeout.ms=3000\nbroker.heartbeat.interval.ms=300\n";

#[test]
#[ignore = "slow"]
fn no_acknowledged_record_is_lost_while_nodes_are_killed_and_restarted() {
    let folder = node::temp_dir();
    let mut cluster = Cluster::start(&[Product::Klamm; 3], folder.path(), &[]);
    let bootstrap = cluster.bootstrap();
    load::create_topic(&bootstrap, [&[1, 2, 3], &[2, 3, 1], &[3, 1, 2]]);
    let stop = AtomicBool::new(false);
    let acked = std::thread::scope(|scope| {
        let producing = scope.spawn(|| load::produce(&bootstrap, &stop));
        let stopping = load::StopOnDrop(&stop);
        for shut_down in [Cluster::kill_9, Cluster::stop] {
            // One of the nodes is the active controller.
            for node in 0..3 {
                shut_down(&mut cluster, node);
                cluster.start_stopped();
            }
        }
        drop(stopping);
        producing.join().expect("the producer")
    });
    (0..3).for_each(|node| cluster.kill_9(node));
    cluster.start_stopped();
    load::check(&bootstrap, &acked);
}

/// Waits until the metadata lists `count` brokers.
fn wait_for_brokers(bootstrap: &str, count: usize) {
    let joined = wait::until_by(Instant::now() + TIMEOUT, || {
        let metadata = clients::consumer(bootstrap, &[]).fetch_metadata(None, Duration::from_secs(2)).ok()?;
        (metadata.brokers().len() == count).then_some(())
    });
    assert!(joined.is_some(), "the metadata does not list {count} brokers");
}

/// Runs a dedicated Klamm controller with one Klamm broker and two Kafka brokers.
#[test]
#[ignore = "interop: needs Java"]
fn kafka_brokers_work_with_a_klamm_controller() {
    let Some(tools) = Tools::require("kafka_brokers_work_with_a_klamm_controller") else { return };
    let folder = node::temp_dir();
    let controller_port = reserve_port();
    let write = |node: i32, text: String| {
        let data = folder.path().join(format!("node-{node}"));
        let path = folder.path().join(format!("node-{node}.properties"));
        let voters = format!("controller.quorum.voters=9@127.0.0.1:{controller_port}");
        let text =
            format!("node.id={node}\nlog.dirs={}\n{voters}\n{FAST_FAILOVER_SETTINGS}{text}", data.display());
        std::fs::write(&path, text).expect("write the properties");
        path
    };

    let controller = write(
        9,
        format!(
            "process.roles=controller\nlisteners=CONTROLLER://127.0.0.1:{controller_port}\n\
             controller.listener.names=CONTROLLER\n"
        ),
    );
    let controller = Options::from_file(&controller).argument("--cluster-id").argument(CLUSTER_ID);
    let running_controller = controller.start();

    let write_broker_properties = |node: i32| {
        let port = reserve_port();
        let text = format!(
            "process.roles=broker\nlisteners=PLAINTEXT://127.0.0.1:{port}\n\
             controller.listener.names=CONTROLLER\noffsets.topic.num.partitions=1\n\
             listener.security.protocol.map=PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT\n"
        );
        (write(node, text), format!("127.0.0.1:{port}"))
    };
    let (klamm_properties, bootstrap) = write_broker_properties(1);
    let _klamm = Options::from_file(&klamm_properties).start();
    let kafka_brokers: Vec<Node> = [2, 3]
        .into_iter()
        .map(|node| {
            let (properties, address) = write_broker_properties(node);
            node::format(&tools, &properties, &[]);
            Node::start_kafka(&tools, &properties, address.parse().expect("an address"))
        })
        .collect();
    wait_for_brokers(&bootstrap, 3);

    load::create_topic(&bootstrap, [&[1, 2, 3], &[2, 3, 1], &[3, 1, 2]]);
    let stop = AtomicBool::new(false);
    let acked = std::thread::scope(|scope| {
        let producing = scope.spawn(|| load::produce(&bootstrap, &stop));
        let stopping = load::StopOnDrop(&stop);
        load::wait_for_all_in_sync(&bootstrap, "initially");
        running_controller.kill_9();
        let running_controller = controller.start();
        // The restarted controller accepts changes again, and all brokers apply them.
        clients::create_topic(&bootstrap, "later", 1, &[]);
        drop(stopping);
        (producing.join().expect("the producer"), running_controller)
    });
    load::check(&bootstrap, &acked.0);
    drop(kafka_brokers);
}

#[test]
fn a_multi_voter_node_does_not_bootstrap_without_a_cluster_id() {
    let folder = node::temp_dir();
    let own_port = reserve_port();
    let other_port = reserve_port();
    let options = Options::new(folder.path())
        .set("listeners", format!("PLAINTEXT://127.0.0.1:0,CONTROLLER://127.0.0.1:{own_port}"))
        .set("controller.listener.names", "CONTROLLER")
        .set("controller.quorum.voters", format!("1@127.0.0.1:{own_port},2@127.0.0.1:{other_port}"));
    let finished = process::run(&mut options.command(), b"", Duration::from_secs(60));
    assert!(!finished.status.success());
    let line = finished.stderr.lines().find(|line| line.contains("--cluster-id")).map(str::trim);
    let id = line.and_then(|line| line.rsplit(' ').next()).unwrap_or_default();
    assert_eq!(id.len(), 22, "{}", finished.stderr);
}

#[test]
#[ignore = "slow"]
fn a_consumer_reads_from_the_follower_in_its_rack() {
    const RECORD_BYTES: usize = 100_000;
    let folder = node::temp_dir();
    let settings = [
        ("broker.rack", "r{node}"),
        ("replica.selector.class", "org.apache.kafka.common.replica.RackAwareReplicaSelector"),
    ];
    let cluster = Cluster::start(&[Product::Klamm; 3], folder.path(), &settings);
    let bootstrap = cluster.bootstrap();
    clients::create_topic_on(&bootstrap, "near", &[&[1, 2, 3]], &[]);
    let producer = clients::producer(&bootstrap, &[]);
    let value = vec![7; RECORD_BYTES];
    clients::send(&producer, BaseRecord::with_opaque_to("near", Box::new(0)).payload(&value[..]));
    clients::flush(&producer);

    let consumer = clients::consumer(&bootstrap, &[("client.rack", "r3")]);
    clients::assign(&consumer, "near", 0, Offset::Beginning);
    let read = wait::until("the record", || Some(consumer.poll(Duration::ZERO)?.ok()?.detach()));
    assert_eq!(read.payload(), Some(&value[..]));
    let has_sent_record = [1, 2].map(|index| {
        let metrics = cluster.node(index).http_get("/metrics");
        let fetched = metrics.lines().find_map(|line| line.strip_prefix("klamm_fetched_bytes_total "));
        fetched.expect("the metric").parse::<usize>().expect("a number") >= RECORD_BYTES
    });
    assert_eq!(has_sent_record, [false, true]);
}
