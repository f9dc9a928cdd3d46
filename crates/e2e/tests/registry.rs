//! Tests the schema registry, both embedded in `klamm serve` and as `klamm registry` on Apache Kafka. Most of
//! the tests are the shell scripts in `registry/`.

use std::net::{SocketAddr, TcpListener};

use klamm_e2e::broker::{self, Options};
use klamm_e2e::cluster::Cluster;
use klamm_e2e::kafka::{Layout, Node};
use klamm_e2e::pages::commands_of;
use klamm_e2e::server::Product;
use klamm_e2e::{python, wait};

use crate::desk::{AUTHORIZER, Desk, PLAIN};

mod logical_types;

const PYTHON_PACKAGES: [&str; 2] = ["confluent-kafka[avro,json,protobuf]==2.16.2", "grpcio-tools==1.86.0"];

fn head(address: &str, registry: &str) -> String {
    let words = include_str!("client/words.sh");
    let functions = include_str!("registry/registry.sh");
    format!("export B={address} KLAMM_BOOTSTRAP_SERVER={address} R={registry}\n{words}{functions}")
}

/// With `KLAMM_REGISTRY_LONG` set, this also tests the Go and Node serializers.
#[test]
#[ignore = "interop: needs Java, kcat and OpenSSL"]
fn serializers_read_each_other() {
    let name = "registry::serializers_read_each_other";
    let Some(desk) = Desk::new() else { return };
    let Some(python) = python::need_with(name, &PYTHON_PACKAGES) else { return };
    let Some(jars) = desk.tools.class_path_with_avro(name) else { return };
    let broker = desk.options("PLAINTEXT").start();
    let script = format!(
        "{}PYTHON={python:?} JARS={jars:?} SOURCES={:?}/tests/registry\n{}",
        head(&broker.bootstrap(), &broker.registry()),
        env!("CARGO_MANIFEST_DIR"),
        include_str!("registry/serializers.sh"),
    );
    let writers = match std::env::var_os("KLAMM_REGISTRY_LONG") {
        Some(_) => "with_go_and_node; exchange python go node kafkajs",
        None => "exchange python",
    };
    print!("{}", desk.sh(&format!("{script}{writers}")));
}

#[test]
#[ignore = "interop: needs Java, kcat and OpenSSL"]
fn commands_produce_and_consume_with_schemas() {
    let Some(desk) = Desk::new() else { return };
    let broker = desk.options("PLAINTEXT").set("group.initial.rebalance.delay.ms", 0).start();
    let head = head(&broker.bootstrap(), &broker.registry());
    desk.sh(&format!(
        "{head}DOWN=127.0.0.1:{}; commands; schema_commands; readable_values; starts",
        broker::reserve_port()
    ));
    let page = commands_of("docs/registry.md", "order").join("\n");
    let page =
        page.replace("--value-format", "--registry $R --value-format").replace("http://127.0.0.1:8081", "$R");
    assert!(desk.sh(&format!("{head}{page}")).starts_with("{\"id\":7}\n"));
}

#[test]
fn a_broker_starts_without_the_registry_if_its_default_port_is_in_use() {
    let _taken = TcpListener::bind("127.0.0.1:8081");
    let data = broker::folder();
    Options::new(data.path())
        .default_registry()
        .start()
        .line_with(&["registry", "off, as 127.0.0.1:8081 is taken"]);
}

fn rights(is_kafka: bool) {
    let Some(desk) = Desk::new() else { return };
    let users = ["nobody", "reader", "writer", "deleter", "keeper", "root", "registry"]
        .map(|it| format!("user_{it}=\"{it}\""));
    let data = desk.path("data");
    let jaas = format!("{PLAIN} required {};", users.join(" "));
    let settings = [
        ("log.dirs", &*data),
        ("authorizer.class.name", AUTHORIZER),
        ("super.users", "User:ANONYMOUS;User:root"),
        ("sasl.enabled.mechanisms", "PLAIN"),
        ("listener.name.sasl_plaintext.plain.sasl.jaas.config", &jaas),
    ];
    let node = Node::new(&desk.tools, desk.folder.path(), Layout::Static, 1, &settings);
    let logins = SocketAddr::from(([127, 0, 0, 1], broker::reserve_port()));
    node.add_listener("SASL_PLAINTEXT", logins);
    let run = |registry: &str, script| {
        desk.sh(&format!("{}LOGINS={logins}; grant; {script}", head(&node.bootstrap(), registry)))
    };
    if is_kafka {
        let _running = (node.format(), node.start_kafka());
        run("", "standalone --command-config own; rights; two_standalone_at_once");
    } else {
        run(&node.klamm().start().registry(), "rights");
    }
}

#[test]
#[ignore = "interop: needs Java, kcat and OpenSSL"]
fn subjects_are_authorized_by_topic_acls() {
    rights(false);
}

#[test]
#[ignore = "interop: needs Java, kcat and OpenSSL"]
fn on_kafka_the_same_acls_apply_and_two_registries_write_concurrently() {
    rights(true);
}

#[test]
#[ignore = "interop: needs Java, kcat and OpenSSL"]
fn no_schema_id_is_assigned_twice_when_the_leader_is_killed() {
    let Some(desk) = Desk::new() else { return };
    let settings = [("authorizer.class.name", AUTHORIZER), ("super.users", "User:ANONYMOUS")];
    let mut cluster = Cluster::start(&[Product::Klamm; 3], desk.folder.path(), false, &settings);
    let head = head(&cluster.bootstrap(), "");
    let given_count = || std::fs::read_to_string(desk.path("given")).unwrap_or_default().lines().count();
    let wait_for_more = || {
        let before = given_count();
        wait::until("registrations", || (given_count() > before + 20).then_some(()));
    };
    for round in 1..=2 {
        let writers = (0..3)
            .map(|index| format!("keep_registering {} {round}{index}00000 & ", cluster.registry(index)));
        let script = format!("{head}{} wait; rm enough", String::from_iter(writers));
        std::thread::scope(|scope| {
            scope.spawn(|| desk.sh(&script));
            wait_for_more();
            let leader =
                desk.sh(&format!("{head}kcat -LJb $B -t _schemas | jq .topics[0].partitions[0].leader"));
            cluster.kill_9(leader.trim().parse::<usize>().unwrap() - 1);
            wait_for_more();
            desk.write("enough", "");
        });
        cluster.start_stopped();
    }
    desk.sh(&format!("{head}has_all_given {}", [0, 1, 2].map(|index| cluster.registry(index)).join(" ")));
}
