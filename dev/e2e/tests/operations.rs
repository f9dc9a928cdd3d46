//! Tests the commands that check, grow, shrink and rebalance a cluster, while a producer writes to it.

use std::collections::BTreeSet;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::AtomicBool;
use std::time::Instant;

use klamm_e2e::cluster::Cluster;
use klamm_e2e::java::Tools;
use klamm_e2e::node::{self, CLUSTER_ID, Node, Options, Product, reserve_port};
use klamm_e2e::process::{self, Finished, Lines};
use klamm_e2e::{binary, clients, load, wait};
use klamm_protocol::records::{ScannedEntry, crc32c, scan_batches};
use serde_json::Value;

/// The options of a move. The test must pass however full the machine's disk is.
const MOVE: &str = "--yes --disk-limit 100";

/// Runs `klamm` against these bootstrap servers.
struct Cli(String);

/// A command that is killed when this is dropped.
struct Background(Child);

impl Drop for Background {
    fn drop(&mut self) {
        self.0.kill().ok();
        self.0.wait().ok();
    }
}

impl Cli {
    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(binary::klamm());
        command.args(line.split(' ')).args(["-b", &self.0]);
        command
    }

    fn try_run(&self, line: &str) -> Finished {
        process::run(&mut self.command(line), b"", wait::DEADLINE)
    }

    fn run(&self, line: &str) -> String {
        self.try_run(line).success()
    }

    fn spawn(&self, line: &str) -> Background {
        Background(
            self.command(line).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().expect("start klamm"),
        )
    }

    fn refuses(&self, line: &str, advice: &str) {
        let finished = self.try_run(line);
        assert!(!finished.status.success() && finished.stderr.contains(advice), "{line}: {finished:?}");
    }

    fn column(&self, line: &str, table: &str, column: &str) -> Vec<Value> {
        let output: Value = serde_json::from_str(&self.run(&format!("{line} --output json"))).expect("JSON");
        output[table].as_array().expect("a table").iter().map(|row| row[column].clone()).collect()
    }

    /// Waits until exactly these brokers host the replicas of a topic.
    fn wait_for_hosts(&self, topic: &str, expected: &[i64]) {
        wait::until(&format!("{topic} to be on {expected:?}"), || {
            let lists = self.column(&format!("topic describe {topic}"), "partitions", "replicas");
            let hosts: BTreeSet<_> =
                lists.iter().filter_map(Value::as_array).flatten().filter_map(Value::as_i64).collect();
            hosts.iter().eq(expected).then_some(())
        });
    }

    /// Kills a throttled command once it has listed a replica of the workload's topic as throttled.
    fn interrupt(&self, line: &str) {
        let _running = self.spawn(&format!("{line} {MOVE} --throttle 1KiB"));
        wait::until("a throttle", || self.is_throttled().then_some(()));
    }

    fn is_throttled(&self) -> bool {
        self.run(&format!("topic describe {}", load::TOPIC)).contains("throttled.replicas")
    }

    fn decommission(&self, node: i32, stop: impl FnOnce()) {
        let mut command = self.spawn(&format!("cluster decommission {node} {MOVE}"));
        let stderr = Lines::read(command.0.stderr.take().expect("piped"));
        let asked = stderr.wait_for(Instant::now() + wait::DEADLINE, |line| {
            line.contains("Stop its process").then_some(())
        });
        assert!(asked.is_some(), "{}", stderr.text());
        stop();
        let status = wait::until("the command to exit", || command.0.try_wait().expect("wait for klamm"));
        assert!(status.success(), "{}", stderr.text());
    }

    fn under_load(&self, work: impl FnOnce()) {
        let stop = AtomicBool::new(false);
        let acked = std::thread::scope(|scope| {
            let producing = scope.spawn(|| load::produce(&self.0, &stop));
            let stopping = load::StopOnDrop(&stop);
            work();
            drop(stopping);
            producing.join().expect("the producer")
        });
        load::check(&self.0, &acked);
    }
}

fn stop(node: Option<Node>) {
    node.expect("the node is running").stop();
}

#[test]
#[ignore = "slow"]
fn a_loaded_cluster_grows_from_one_node_to_four_shrinks_to_three_and_restarts() {
    let folder = node::temp_dir();
    let addresses = [(); 4].map(|()| format!("127.0.0.1:{}", reserve_port()));
    let controllers = [(); 4].map(|()| format!("127.0.0.1:{}", reserve_port()));
    let options = |id: usize| Options::new(&folder.path().join(id.to_string())).set("node.id", id);
    let start = |id: usize| {
        let options = options(id)
            .set("process.roles", "broker,controller")
            .set(
                "listeners",
                format!("PLAINTEXT://{},CONTROLLER://{}", addresses[id - 1], controllers[id - 1]),
            )
            .set("controller.listener.names", "CONTROLLER")
            .set("controller.quorum.bootstrap.servers", controllers.join(","))
            .set("controller.quorum.auto.join.enable", false);
        Some(options.argument("--cluster-id").argument(CLUSTER_ID).start())
    };

    let cli = Cli(addresses.join(","));
    let single = options(1)
        .set("listeners", format!("PLAINTEXT://{}", addresses[0]))
        .argument("--cluster-id")
        .argument(CLUSTER_ID)
        .start();
    clients::create_topic(&addresses[0], load::TOPIC, 3, &[]);
    cli.run("topic create idle -p 3");

    let mut nodes = [None, None, None, None];
    cli.under_load(|| {
        cli.refuses("cluster can-stop 1", "cannot stop");
        cli.refuses("cluster decommission 1 --yes", "only voter");
        cli.refuses("cluster drain 7 --yes", "choose one of 1");
        cli.refuses("cluster balance --throttle 0", "positive");
        cli.refuses("topic alter idle -r 2 --yes", "at most 1");
        cli.refuses("topic alter idle -p 4 --throttle 1MiB", "cannot be used with");
        cli.run("cluster can-stop 1 --allow-downtime");

        stop(Some(single));
        nodes = [1, 2, 3, 4].map(start);
        for id in 2..=4 {
            cli.run(&format!("cluster controller add {id} --yes"));
        }

        cli.interrupt("topic alter shared -r 3");
        cli.run(&format!("topic alter shared -r 3 {MOVE}"));
        assert!(!cli.is_throttled());
        cli.run(&format!("topic alter idle -r 3 {MOVE}"));
        cli.run("config set topic shared min.insync.replicas=2");

        let second_copy = cli.spawn(&format!("cluster balance {MOVE}"));
        cli.run(&format!("cluster balance {MOVE}"));
        drop(second_copy);
        assert_eq!(cli.column("cluster balance --dry-run --disk-limit 100", "plan", "topic"), [""; 0]);
        cli.refuses("topic alter shared -r 1 --yes", "min.insync.replicas=2");
        cli.refuses(&format!("cluster drain 1 2 {MOVE}"), "add a broker");

        // Node 1 is the active controller.
        cli.interrupt("cluster decommission 1");
        cli.run("topic delete idle --yes");
        cli.decommission(1, || stop(nodes[0].take()));
        cli.wait_for_hosts(load::TOPIC, &[2, 3, 4]);

        for id in 2..=4 {
            cli.run(&format!("cluster can-stop {id} --wait"));
            stop(nodes[id - 1].take());
            cli.refuses("cluster health", "not healthy");
            nodes[id - 1] = start(id);
            cli.run("cluster health --wait");
        }
    });
}

#[test]
#[ignore = "slow"]
fn verification_names_what_differs_and_gets_corruption_repaired() {
    let folder = node::temp_dir();
    let data = format!("{}/logs-{{node}}", folder.path().display());
    let cluster = Cluster::start(&[Product::Klamm; 3], folder.path(), &[("log.dirs", &data)]);
    let cli = Cli(cluster.bootstrap());
    for topic in ["plain", "table", "flipped"] {
        let policy = if topic == "table" { "compact" } else { "delete" };
        cli.run(&format!("topic create {topic} -p 1 -r 3"));
        cli.run(&format!("config set topic {topic} cleanup.policy={policy}"));
        let mut produce = cli.command(&format!("produce {topic} -K :"));
        process::run(&mut produce, b"one:a\ntwo:b\n", wait::DEADLINE).success();
    }
    assert_eq!(
        cli.column("cluster verify --topic plain --topic table --throttle 1MiB", "summary", "equal"),
        [2]
    );

    for topic in ["plain", "table", "flipped"] {
        let path = folder.path().join(format!("logs-2/{topic}-0/00000000000000000000.log"));
        let mut bytes = std::fs::read(&path).unwrap();
        let Some(Ok(ScannedEntry::Batch(last))) = scan_batches(&bytes).last() else { panic!("no batch") };
        let range = last.range;
        let batch = &mut bytes[range];
        batch[batch.len() - 2] ^= 1;
        if topic != "flipped" {
            let crc = crc32c(&batch[21..]);
            batch[17..21].copy_from_slice(&crc.to_be_bytes());
        }
        std::fs::write(&path, bytes).unwrap();
    }

    let finished = cli.try_run("cluster verify");
    assert_eq!(finished.status.code(), Some(1));
    for finding in [
        "  offset 1 differs between brokers [1, 3] and [2]",
        "the key \"two\" at offset 1 differs between brokers [1, 3] and [2]",
        "broker 2 cannot read offset",
    ] {
        assert!(finished.stdout.contains(finding), "{finished:?}");
    }
    wait::until("the repair", || {
        cli.try_run("cluster verify --topic flipped").status.success().then_some(())
    });
}

#[test]
#[ignore = "slow"]
fn verification_accepts_replicas_that_were_once_compacted_differently() {
    let folder = node::temp_dir();
    let data = format!("{}/logs-{{node}}", folder.path().display());
    let settings =
        [("log.dirs", &*data), ("log.cleaner.backoff.ms", "100"), ("log.initial.task.delay.ms", "0")];
    let cluster = Cluster::start(&[Product::Klamm; 2], folder.path(), &settings);
    let cli = Cli(cluster.bootstrap());
    cli.run("topic create once -p 1 -r 2");
    cli.run("config set topic once segment.ms=1 min.cleanable.dirty.ratio=0");
    for record in ["key:old", "key:new", "other:value"] {
        process::run(&mut cli.command("produce once -K :"), record.as_bytes(), wait::DEADLINE).success();
    }

    cli.run("config set broker 2 log.cleaner.min.compaction.lag.ms=3600000");
    cli.run("config set topic once cleanup.policy=compact --yes");
    let first = folder.path().join("logs-1/once-0/00000000000000000000.log");
    wait::until("the compaction", || {
        std::fs::read(&first).ok().filter(|bytes| !bytes.windows(3).any(|value| value == b"old"))
    });
    cli.run("config set topic once cleanup.policy=delete --yes");

    wait::until("the warning", || {
        let finished = cli.try_run("cluster verify --topic once");
        assert!(finished.status.success(), "{finished:?}");
        finished.stdout.contains("not the same superseded ones from offset 0").then_some(())
    });
}

#[test]
#[ignore = "slow"]
fn a_move_to_a_dead_broker_is_cancelled() {
    let folder = node::temp_dir();
    let mut cluster = Cluster::start(&[Product::Klamm; 4], folder.path(), &[]);
    let cli = Cli(cluster.bootstrap());
    cli.run("topic create t --replica-assignment 1");
    cluster.kill_9(3);
    let plan = folder.path().join("plan.json");
    std::fs::write(&plan, r#"{"partitions":[{"topic":"t","partition":0,"replicas":[4]}]}"#)
        .expect("write the plan");
    cli.run(&format!("cluster reassign --yes --plan {}", plan.display()));
    let finished = cli.try_run(&format!("topic alter t -r 1 {MOVE} --target-timeout 500ms"));
    assert!(
        finished.status.success() && finished.stderr.contains("cancelled the move of t-0"),
        "{finished:?}"
    );
    cli.wait_for_hosts("t", &[1]);
}

#[test]
#[ignore = "slow"]
fn a_lost_partition_holds_up_only_the_end_of_a_decommission_and_the_standing_rate_returns() {
    let folder = node::temp_dir();
    let mut cluster = Cluster::start(&[Product::Klamm; 4], folder.path(), &[]);
    let cli = Cli(cluster.bootstrap());
    cli.run("topic create lost --replica-assignment 4");
    cli.run("topic create kept --replica-assignment 1:2:4");
    cli.run("config set topic kept leader.replication.throttled.replicas=*");
    cli.run("config set broker 1 leader.replication.throttled.rate=123456789");
    cluster.stop(3);
    wait::until("the fencing", || {
        cli.try_run("cluster health").stdout.contains("broker 4 is down").then_some(())
    });

    cli.refuses(&format!("cluster decommission 4 {MOVE} --throttle 1MiB"), "lost-0 cannot be moved without");
    cli.wait_for_hosts("kept", &[1, 2, 3]);
    wait::until("the standing rate", || {
        let settings = cli.run("config get broker 1");
        (settings.contains("123456789") && !settings.contains("1048576")).then_some(())
    });

    cli.refuses("cluster elect --unclean --yes", "--recreate-lost");
    cli.run("cluster elect --unclean --recreate-lost --yes");
    cli.run(&format!("cluster decommission 4 {MOVE}"));

    let report = wait::until("the report of the loss", || {
        let findings = cli.try_run("cluster health").stdout;
        findings.split_whitespace().find(|word| word.contains("klamm-lost-records-")).map(str::to_owned)
    });
    std::fs::remove_file(report).unwrap();
    assert!(cli.run("cluster health --wait").contains("only one replica (lost)"));
}

#[test]
fn balance_empties_a_cordoned_directory_except_for_excluded_topics() {
    let folder = node::temp_dir();
    let dirs = format!("{0}/a,{0}/b", folder.path().display());
    let address = format!("127.0.0.1:{}", reserve_port());
    let options =
        Options::new(folder.path()).set("log.dirs", dirs).set("klamm.balance.exclude.topics", "k.*");
    let _node = options.set("node.id", 1).set("listeners", format!("PLAINTEXT://{address}")).start();
    let cli = Cli(address);
    cli.run("topic create kept -p 2");
    cli.run("topic create moved -p 4");

    cli.run(&format!("config set broker 1 cordoned.log.dirs={}/a", folder.path().display()));
    cli.run(&format!("cluster balance {MOVE}"));
    assert_eq!(cli.column("cluster log-dirs", "dirs", "replicas"), [1, 5]);
}

#[test]
#[ignore = "interop: needs Java"]
fn the_commands_work_on_apache_kafka() {
    let Some(tools) = Tools::require("the_commands_work_on_apache_kafka") else { return };
    let folder = node::temp_dir();
    let mut cluster = Cluster::start(&[Product::Kafka(&tools); 4], folder.path(), &[]);
    let cli = Cli(cluster.bootstrap());
    load::create_topic(&cli.0, [&[1, 2, 3]; 3]);
    cli.run("topic create idle --replica-assignment 1");

    cli.under_load(|| {
        cli.refuses("cluster decommission 1 --yes", "static quorum");
        cli.refuses("cluster can-stop 1", "cannot stop");
        cli.run("topic delete idle --yes");

        cli.interrupt("cluster balance");
        cli.run(&format!("cluster balance {MOVE} --throttle 10MiB"));
        assert!(!cli.is_throttled());
        assert!(!cli.run("config get broker 1").contains("throttled.rate"));

        cli.run(&format!("cluster drain 3 {MOVE}"));
        cli.wait_for_hosts(load::TOPIC, &[1, 2, 4]);
        cli.run("cluster drain 3 --undo");
        wait::until("the cordon to end", || {
            (!cli.run("cluster health --wait").contains("cordoned")).then_some(())
        });

        cli.decommission(4, || cluster.stop(3));
        cli.wait_for_hosts(load::TOPIC, &[1, 2, 3]);
        cli.run("cluster health --wait");
        cli.run("cluster can-stop 1 --wait");
        cli.run("cluster verify");
    });
}
