//! Tests the schema registry, both embedded in `klamm serve` and as `klamm registry` on Apache Kafka. Most of
//! the tests are the shell scripts in `registry/`.

use std::net::TcpListener;

use klamm_e2e::cluster::Cluster;
use klamm_e2e::node::{self, ConfigFile, Options, Product};
use klamm_e2e::pages::commands_in;
use klamm_e2e::{python, wait};

use crate::shell::{AUTHORIZER, PLAIN, Shell};

mod logical_types;

const PYTHON_PACKAGES: [&str; 2] = ["confluent-kafka[avro,json,protobuf]==2.16.2", "grpcio-tools==1.86.1"];

fn prelude(address: &str, registry: &str) -> String {
    let helpers = include_str!("client/words.sh");
    let functions = include_str!("registry/registry.sh");
    format!("export B={address} KLAMM_BOOTSTRAP_SERVER={address} R={registry}\n{helpers}{functions}")
}

/// With `--long`, this also tests the Go and Node serializers.
#[test]
#[ignore = "interop: needs Java, kcat and OpenSSL"]
fn serializers_read_each_other() {
    let name = "registry::serializers_read_each_other";
    let Some(shell) = Shell::new() else { return };
    let Some(python) = python::require_with(name, &PYTHON_PACKAGES) else { return };
    let Some(jars) = shell.tools.class_path_with_avro(name) else { return };
    let broker = shell.options("PLAINTEXT").start();
    let script = format!(
        "{}PYTHON={python:?} JARS={jars:?} SOURCES={:?}/tests/registry\n{}",
        prelude(&broker.bootstrap(), &broker.registry()),
        env!("CARGO_MANIFEST_DIR"),
        include_str!("registry/serializers.sh"),
    );
    let writers = if klamm_long_runs::is_long() {
        "with_go_and_node; exchange python go node kafkajs"
    } else {
        "exchange python"
    };
    print!("{}", shell.sh(&format!("{script}{writers}")));
}

#[test]
#[ignore = "interop: needs Java, kcat and OpenSSL"]
fn commands_produce_and_consume_with_schemas() {
    let Some(shell) = Shell::new() else { return };
    let broker = shell.options("PLAINTEXT").set("group.initial.rebalance.delay.ms", 0).start();
    let prelude = prelude(&broker.bootstrap(), &broker.registry());
    shell.sh(&format!(
        "{prelude}DOWN=127.0.0.1:{}; commands; schema_commands; readable_values; starts",
        node::reserve_port()
    ));
    let page = commands_in("docs/applications/schema-registry.md", "order").join("\n");
    let page =
        page.replace("--value-format", "--registry $R --value-format").replace("http://127.0.0.1:8081", "$R");
    assert!(shell.sh(&format!("{prelude}{page}")).starts_with("{\"id\":7}\n"));
}

#[test]
fn a_broker_starts_without_the_registry_if_its_default_port_is_in_use() {
    let _taken = TcpListener::bind("127.0.0.1:8081");
    let data = node::temp_dir();
    Options::new(data.path())
        .default_registry()
        .start()
        .line_with(&["registry", "off, because 127.0.0.1:8081 is in use"]);
}

fn check_acls(is_kafka: bool) {
    let Some(shell) = Shell::new() else { return };
    let users = ["nobody", "reader", "writer", "deleter", "keeper", "root", "registry"]
        .map(|user| format!("user_{user}=\"{user}\""));
    let jaas = format!("{PLAIN} required {};", users.join(" "));
    let settings = [
        ("authorizer.class.name", AUTHORIZER),
        ("super.users", "User:ANONYMOUS;User:root"),
        ("sasl.enabled.mechanisms", "PLAIN"),
        ("listener.name.sasl_plaintext.plain.sasl.jaas.config", &jaas),
    ];
    let config = ConfigFile::new(shell.folder.path(), &settings);
    let sasl_address = config.add_listener("SASL_PLAINTEXT");
    let run = |registry: &str, script| {
        shell.sh(&format!("{}LOGINS={sasl_address}; grant; {script}", prelude(&config.bootstrap(), registry)))
    };
    if is_kafka {
        let _running = config.first_start(Product::Kafka(&shell.tools));
        run("", "standalone --command-config own; rights; two_standalone_at_once");
    } else {
        run(
            &config.start(Product::Klamm).registry(),
            "rights; klamm config get broker default | grep _schemas:",
        );
    }
}

#[test]
#[ignore = "interop: needs Java, kcat and OpenSSL"]
fn subjects_are_authorized_by_topic_acls() {
    check_acls(false);
}

#[test]
#[ignore = "interop: needs Java, kcat and OpenSSL"]
fn on_kafka_the_same_acls_apply_and_two_registries_write_concurrently() {
    check_acls(true);
}

#[test]
#[ignore = "interop: needs Java, kcat and OpenSSL"]
fn no_schema_id_is_assigned_twice_when_the_leader_is_killed() {
    let Some(shell) = Shell::new() else { return };
    let settings = [("authorizer.class.name", AUTHORIZER), ("super.users", "User:ANONYMOUS")];
    let mut cluster = Cluster::start(&[Product::Klamm; 3], shell.folder.path(), &settings);
    let prelude = prelude(&cluster.bootstrap(), "");

    let assigned_count = || std::fs::read_to_string(shell.path("given")).unwrap_or_default().lines().count();
    let wait_for_more = || {
        let before = assigned_count();
        wait::until("registrations", || (assigned_count() > before + 20).then_some(()));
    };

    for round in 1..=2 {
        let writers = (0..3).map(|index| {
            format!("keep_registering {} {round}{index}00000 & ", cluster.node(index).registry())
        });
        let script = format!("{prelude}{} wait; rm enough", String::from_iter(writers));
        std::thread::scope(|scope| {
            scope.spawn(|| shell.sh(&script));
            wait_for_more();
            let leader =
                shell.sh(&format!("{prelude}kcat -LJb $B -t _schemas | jq .topics[0].partitions[0].leader"));
            cluster.kill_9(leader.trim().parse::<usize>().unwrap() - 1);
            wait_for_more();
            shell.write("enough", "");
        });
        cluster.start_stopped();
    }

    shell.sh(&format!(
        "{prelude}has_all_given {}",
        [0, 1, 2].map(|index| cluster.node(index).registry()).join(" ")
    ));
}
