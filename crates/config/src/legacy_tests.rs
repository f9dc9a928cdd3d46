//! Tests of configurations that were written for Kafka 2 and 3, or for Kafka's start script.

use std::io::ErrorKind;
use std::path::Path;

use super::{LoadedConfig, Sources, load};

const ZOOKEEPER: &str = "zookeeper.connect=zk:2181\nzookeeper.connection.timeout.ms=6000\n";

fn load_as(is_kafka_script: bool, file: &str, variables: &[(&str, &str)]) -> Result<LoadedConfig, String> {
    let sources = Sources {
        file: Some(("file".to_owned(), file.to_owned())),
        environment: variables.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect(),
        set: Vec::new(),
        read_file: Some(|path| match path.to_str().unwrap() {
            "/kraft/meta.properties" => Ok(b"version=1\nnode.id=2".to_vec()),
            "/zk/meta.properties" => Ok(b"version=0\nbroker.id=2".to_vec()),
            _ => Err(ErrorKind::NotFound.into()),
        }),
        is_kafka_script,
    };
    load(&sources, Some("machine")).map_err(|error| error.to_string())
}

fn listener(loaded: &LoadedConfig) -> String {
    let listener = &loaded.config.listeners[0];
    format!("{} as {}", listener.bind, listener.advertised.as_ref().unwrap())
}

#[test]
fn a_single_zookeeper_broker_starts_with_one_warning() {
    for rest in ["", "broker.id=-1", "broker.id=0", "broker.id=1", "broker.id=2\nlog.dirs=/kraft"] {
        let loaded = load_as(false, &format!("{ZOOKEEPER}{rest}"), &[]).unwrap();
        assert!(
            matches!(&loaded.warnings[..], [warning] if warning.contains("single node")),
            "{:?}",
            loaded.warnings
        );
    }
}

#[test]
fn one_of_several_zookeeper_brokers_is_refused_with_the_kraft_settings() {
    for rest in
        ["broker.id=2", "broker.id=2\nlog.dirs=/zk", "default.replication.factor=2", "min.insync.replicas=2"]
    {
        let error = load_as(false, &format!("{ZOOKEEPER}{rest}"), &[]).unwrap_err();
        assert!(error.contains("process.roles=broker,controller and controller.quorum.voters="), "{error}");
    }
    let converted = format!("{ZOOKEEPER}broker.id=2\nprocess.roles=broker,controller");
    assert_eq!(load_as(false, &converted, &[]).unwrap().config.zookeeper, None);
}

#[test]
fn old_addresses_become_listeners() {
    for (file, expected) in [
        ("port=9093", ":9093 as machine:9093"),
        ("host.name=::1", "[::1]:9092 as [::1]:9092"),
        ("advertised.host.name=a\nport=9093", ":9093 as a:9093"),
        ("advertised.port=19092\nport=tcp://10.0.0.1:9092", ":9092 as machine:19092"),
        ("advertised.host.name=a\nlisteners=PLAINTEXT://0.0.0.0:1", "0.0.0.0:1 as a:1"),
        ("advertised.host.name=a\nadvertised.listeners=PLAINTEXT://b:1", ":9092 as b:1"),
        ("advertised.host.name=a\nport=2\nlisteners=SSL://b:1", "b:1 as b:1"),
        ("advertised.host.name=a\nprocess.roles=broker,controller", ":9092 as machine:9092"),
    ] {
        assert_eq!(listener(&load_as(true, file, &[]).unwrap()), expected, "{file}");
    }

    assert_eq!(listener(&load_as(false, "port=1", &[]).unwrap()), "127.0.0.1:1 as 127.0.0.1:1");
    assert_eq!(load_as(false, "", &[("KAFKA_PORT", "1")]).unwrap().config.listeners[0].bind.port, 9092);
}

#[test]
fn an_old_authorizer_still_protects_and_says_that_its_acls_are_gone() {
    let file =
        "authorizer.class.name=kafka.security.auth.SimpleAclAuthorizer\nallow.everyone.if.no.acl.found=true";
    let loaded = load_as(false, file, &[]).unwrap();
    assert!(loaded.config.has_authorizer);
    assert!(loaded.warnings[0].contains("not imported, so everyone may access everything"));
}

#[test]
fn kafkas_script_reads_only_klamms_own_variables() {
    let variables = [("KAFKA_LOG_DIR", "/var/log/kafka"), ("KAFKA_KLAMM_HTTP_LISTENER", ":1")];
    let config = load_as(true, "log.dirs=/data", &variables).unwrap().config;
    assert_eq!(config.log_dirs, [Path::new("/data")]);
    assert!(config.http_listener.is_some());

    let config = load_as(true, "", &[]).unwrap().config;
    assert_eq!(config.log_dirs, [Path::new("/tmp/kafka-logs")]);
    assert_eq!(config.http_listener, None);
}

#[test]
fn the_exporters_agent_becomes_settings_and_other_agents_share_a_warning() {
    for (agent, expected) in [
        ("/a/jmx.jar=7071:/b.yml", ":7071 /b.yml 1"),
        ("/kafka-0.1/jmx-1.0.1.jar=host:7071:/b:c.yml", "host:7071 /b:c.yml 1"),
        ("agent-0.20.0.jar=[::1]:7071:\"b.yml\"", "[::1]:7071 b.yml 0"),
    ] {
        let loaded = load_as(true, "", &[("EXTRA_ARGS", &format!("-Da=b -javaagent:{agent}"))]).unwrap();
        let values = ["listener", "rules", "version"]
            .map(|key| loaded.config.layers.text(&format!("klamm.jmx.exporter.{key}")).unwrap_or("1"));
        assert_eq!(values.join(" "), expected);
        assert_eq!(loaded.warnings, [""; 0]);
    }

    let variables = [("KAFKA_OPTS", "-javaagent:jolokia.jar=password=a:1:hunter2"), ("JMX_PORT", "1")];
    let warnings = load_as(true, "", &variables).unwrap().warnings;
    assert!(
        matches!(&warnings[..], [line] if line.contains("JMX_PORT and the agent jolokia.jar in")),
        "{warnings:?}"
    );
}

#[test]
fn kafkas_stock_file_opens_the_controller_port_under_its_script() {
    let loaded = load_as(true, include_str!("../../../packaging/container/kafka-4.properties"), &[]).unwrap();
    assert!(loaded.config.controller_quorum.is_some());
    assert_eq!(loaded.warnings, [""; 0]);
}
