//! Tests a Klamm broker in a running Kafka cluster. It joins using an ordinary broker properties file, acts
//! as leader and follower, and is killed and restarted. No acknowledged record may be lost, duplicated or
//! moved.

use klamm_e2e::broker::{self, Broker, Options, reserve_port};
use klamm_e2e::java::Tools;
use klamm_e2e::kafka_cluster::KafkaCluster;
use klamm_e2e::{load, process};
use std::sync::atomic::AtomicBool;
use std::time::Duration;

const NODE: i32 = 4;
const LIMIT: Duration = Duration::from_secs(60);
/// Short timeouts, so that a dead broker is detected quickly.
const SOON: &str = "broker.session.timeout.ms=3000\nbroker.heartbeat.interval.ms=300\n";

#[test]
#[ignore = "interop: needs Java"]
fn no_record_is_lost_while_brokers_of_a_mixed_cluster_restart() {
    let name = "no_record_is_lost_while_brokers_of_a_mixed_cluster_restart";
    let Some(tools) = Tools::need(name) else { return };
    let folder = broker::folder();
    let mut cluster = KafkaCluster::start(&tools, folder.path(), SOON);
    let port = reserve_port();
    let options = Options::of_file(&cluster.properties_of(NODE, port, SOON));
    let ours = options.start();
    let bootstrap = format!("{},{}", cluster.bootstrap(), ours.bootstrap());
    // Each partition has a different leader, and the Klamm broker is a replica of all of them.
    load::create_topic(&ours.bootstrap(), [&[4, 1, 2], &[1, 4, 3], &[2, 3, 4]]);

    let stop = AtomicBool::new(false);
    let acked = std::thread::scope(|scope| {
        let producing = scope.spawn(|| load::produce(&bootstrap, &stop));
        let stopping = load::Stop(&stop);
        load::wait_for_all_in_sync(&bootstrap, "initially");
        ours.kill_9();
        let ours = options.start();
        load::wait_for_all_in_sync(&bootstrap, "after killing Klamm");
        cluster.kill_9(2);
        cluster.restart(2);
        load::wait_for_all_in_sync(&bootstrap, "after killing Kafka");
        assert!(ours.stop_gracefully().success());
        let ours = options.start();
        load::wait_for_all_in_sync(&bootstrap, "after a clean shutdown of Klamm");
        drop(stopping);
        (producing.join().expect("the producer"), ours)
    });
    let (acked, ours): (_, Broker) = acked;

    load::check(&bootstrap, &acked);
    load::wait_for_all_in_sync(&bootstrap, "after the last record");
    assert!(ours.stop_gracefully().success());
    for (partition, leader) in [(0, 1), (1, 1), (2, 2)] {
        let own = load::log_of(&folder.path().join(format!("klamm-{NODE}")), partition);
        assert!(
            own == load::log_of(&cluster.data(leader - 1), partition),
            "the logs of partition {partition} differ"
        );
    }
}

/// Returns the standard error of a broker that fails to start.
fn refusal(options: &Options) -> String {
    let finished = process::run(&mut options.command(), b"", LIMIT);
    assert!(!finished.status.success());
    finished.stderr
}

#[test]
#[ignore = "interop: needs Java"]
fn a_broker_that_cannot_join_reports_the_reason() {
    let Some(tools) = Tools::need("a_broker_that_cannot_join_reports_the_reason") else { return };
    let folder = broker::folder();
    let cluster = KafkaCluster::start(&tools, folder.path(), SOON);
    let port = reserve_port();
    let file = cluster.properties_of(NODE, port, SOON);
    let _ours = Options::of_file(&file).start();
    let other =
        || Options::of_file(&file).set("listeners", format!("PLAINTEXT://127.0.0.1:{}", reserve_port()));
    let fresh = |name: &str| other().set("log.dirs", folder.path().join(name).display());

    let taken = refusal(&fresh("second"));
    assert!(taken.contains("a broker with node.id=4 is alive in cluster"), "{taken}");
    let brokers = refusal(
        &fresh("third").set("node.id", 5).set("controller.quorum.bootstrap.servers", cluster.bootstrap()),
    );
    assert!(brokers.contains("is a listener of a broker"), "{brokers}");
    // Use a directory that was formatted for a different cluster.
    let own = folder.path().join("own");
    drop(Options::new(&own).set("node.id", 5).start());
    let foreign = refusal(&other().set("node.id", 5).set("log.dirs", own.display()));
    assert!(foreign.contains("the log directories belong to cluster"), "{foreign}");
}
