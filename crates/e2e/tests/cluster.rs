//! Tests a cluster of three Klamm nodes. No acknowledged record may be lost while each node, including the
//! active controller, is killed, stopped and restarted.

use klamm_e2e::broker::{self, Options, reserve_port};
use klamm_e2e::cluster::Cluster;
use klamm_e2e::java::Tools;
use klamm_e2e::kafka::{self, CLUSTER_ID, Kafka};
use klamm_e2e::server::Product;
use klamm_e2e::{clients, load, process, wait};
use rdkafka::consumer::Consumer;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

const LIMIT: Duration = Duration::from_secs(120);
/// Short timeouts, so that a dead broker is detected quickly.
const SOON: &str = "broker.session.timeout.ms=3000\nbroker.heartbeat.interval.ms=300\n";

#[test]
fn no_acknowledged_record_is_lost_while_nodes_are_killed_and_restarted() {
    let folder = broker::folder();
    let mut cluster = Cluster::start(&[Product::Klamm; 3], folder.path(), false, &[]);
    let bootstrap = cluster.bootstrap();
    load::create_topic(&bootstrap, [&[1, 2, 3], &[2, 3, 1], &[3, 1, 2]]);
    let stop = AtomicBool::new(false);
    let acked = std::thread::scope(|scope| {
        let producing = scope.spawn(|| load::produce(&bootstrap, &stop));
        let stopping = load::Stop(&stop);
        for end in [Cluster::kill_9, Cluster::stop] {
            // One of the nodes is the active controller.
            for node in 0..3 {
                end(&mut cluster, node);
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
    let is_there = wait::until_by(Instant::now() + LIMIT, || {
        let metadata = clients::consumer(bootstrap, &[]).fetch_metadata(None, Duration::from_secs(2)).ok()?;
        (metadata.brokers().len() == count).then_some(())
    });
    assert!(is_there.is_some(), "the metadata does not list {count} brokers");
}

/// Runs a dedicated Klamm controller with one Klamm broker and two Kafka brokers.
#[test]
#[ignore = "interop: needs Java"]
fn kafka_brokers_work_with_a_klamm_controller() {
    let Some(tools) = Tools::need("kafka_brokers_work_with_a_klamm_controller") else { return };
    let folder = broker::folder();
    let controller_port = reserve_port();
    let write = |node: i32, text: String| {
        let data = folder.path().join(format!("node-{node}"));
        let path = folder.path().join(format!("node-{node}.properties"));
        let voters = format!("controller.quorum.voters=9@127.0.0.1:{controller_port}");
        let text = format!("node.id={node}\nlog.dirs={}\n{voters}\n{SOON}{text}", data.display());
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
    let controller = Options::of_file(&controller).argument("--cluster-id").argument(CLUSTER_ID);
    let deciding = controller.start();
    let of_broker = |node: i32| {
        let port = reserve_port();
        let text = format!(
            "process.roles=broker\nlisteners=PLAINTEXT://127.0.0.1:{port}\n\
             controller.listener.names=CONTROLLER\noffsets.topic.num.partitions=1\n\
             listener.security.protocol.map=PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT\n"
        );
        (write(node, text), format!("127.0.0.1:{port}"))
    };
    let (ours, bootstrap) = of_broker(1);
    let _ours = Options::of_file(&ours).start();
    let kafkas: Vec<Kafka> = [2, 3]
        .into_iter()
        .map(|node| {
            let (properties, _) = of_broker(node);
            kafka::format(&tools, &properties, &[]);
            Kafka::spawn(&tools, &properties)
        })
        .collect();
    wait_for_brokers(&bootstrap, 3);
    load::create_topic(&bootstrap, [&[1, 2, 3], &[2, 3, 1], &[3, 1, 2]]);
    let stop = AtomicBool::new(false);
    let acked = std::thread::scope(|scope| {
        let producing = scope.spawn(|| load::produce(&bootstrap, &stop));
        let stopping = load::Stop(&stop);
        load::wait_for_all_in_sync(&bootstrap, "initially");
        deciding.kill_9();
        let deciding = controller.start();
        // The restarted controller accepts changes again, and all brokers apply them.
        clients::create_topic(&bootstrap, "later", 1, &[]);
        drop(stopping);
        (producing.join().expect("the producer"), deciding)
    });
    load::check(&bootstrap, &acked.0);
    drop(kafkas);
}

#[test]
fn a_multi_voter_node_does_not_bootstrap_without_a_cluster_id() {
    let folder = broker::folder();
    let own = reserve_port();
    let other = reserve_port();
    let options = Options::new(folder.path())
        .set("listeners", format!("PLAINTEXT://127.0.0.1:0,CONTROLLER://127.0.0.1:{own}"))
        .set("controller.listener.names", "CONTROLLER")
        .set("controller.quorum.voters", format!("1@127.0.0.1:{own},2@127.0.0.1:{other}"));
    let finished = process::run(&mut options.command(), b"", Duration::from_secs(60));
    assert!(!finished.status.success());
    let line = finished.stderr.lines().find(|line| line.contains("--cluster-id")).map(str::trim);
    let id = line.and_then(|line| line.rsplit(' ').next()).unwrap_or_default();
    assert_eq!(id.len(), 22, "{}", finished.stderr);
}
