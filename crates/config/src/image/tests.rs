//! Tests of the settings that result from a container's variables and files.

use std::io::ErrorKind;
use std::path::Path;

use klamm_security::jaas;

use crate::{BrokerConfig, LoadedConfig, Sources, load};

const SLIM_FILE: &str = include_str!("../../../../packaging/container/server.properties");
const TLS: &str = "KAFKA_ADVERTISED_LISTENERS=SSL://broker:9093";
const BITNAMI_TLS: &str = "KAFKA_CFG_LISTENERS=SSL://:9093";
const BITNAMI_SASL: &str = "KAFKA_CFG_LISTENERS=CLIENT://:1,INTERNAL://:2,CONTROLLER://:3
    KAFKA_CFG_LISTENER_SECURITY_PROTOCOL_MAP=CLIENT:SASL_PLAINTEXT,INTERNAL:SASL_PLAINTEXT,CONTROLLER:SASL_PLAINTEXT
    KAFKA_CFG_CONTROLLER_LISTENER_NAMES=CONTROLLER
    KAFKA_CFG_INTER_BROKER_LISTENER_NAME=INTERNAL
    KAFKA_CFG_SASL_MECHANISM_INTER_BROKER_PROTOCOL=SCRAM-SHA-512
    KAFKA_CFG_SASL_MECHANISM_CONTROLLER_PROTOCOL=PLAIN
    KAFKA_CLIENT_USERS=ann, bob
    KAFKA_CLIENT_PASSWORDS=a;b
    KAFKA_INTER_BROKER_USER=broker
    KAFKA_INTER_BROKER_PASSWORD_FILE=/etc/kafka/secrets/password
    KAFKA_CONTROLLER_PASSWORD=c";
const PLAIN_QUORUM: &str = "KAFKA_LISTENERS=PLAINTEXT://:1,C://:2\nKAFKA_CONTROLLER_LISTENER_NAMES=C";
const ODD_PASSWORD: &str = r#"p"w\ ${x:y}"#;

thread_local!(static MOUNTED: std::cell::Cell<&'static [&'static str]> = const { std::cell::Cell::new(&[]) });

fn read_file(path: &Path) -> std::io::Result<Vec<u8>> {
    match path.to_str().unwrap() {
        "/etc/kafka/secrets/password" => Ok(format!("\u{feff}{ODD_PASSWORD}\r\n").into_bytes()),
        "/etc/kafka/secrets/store.jks" => Ok(Vec::new()),
        "/proc/self/mountinfo" => Ok(mount_table().into_bytes()),
        "/opt/kafka/config/.server.properties.original" => Ok(stock_file().into_bytes()),
        path if MOUNTED.get().contains(&path) && path.ends_with("meta.properties") => {
            Ok(b"node.id=1".to_vec())
        }
        path if MOUNTED.get().contains(&path) => Ok(path.as_bytes().to_vec()),
        _ => Err(ErrorKind::NotFound.into()),
    }
}

/// Has the image's anonymous volume, and a named volume at each mounted path.
fn mount_table() -> String {
    let line = |name: &str, point: &str| {
        format!("2 1 8:1 /docker/volumes/{name}/_data {point} rw - ext4 /dev/sda1 rw\n")
    };
    line(&"0f".repeat(32), "/var/lib/kafka/data")
        + &String::from_iter(MOUNTED.get().iter().map(|point| line("named", point)))
}

fn stock_file() -> String {
    format!(
        "# /opt/kafka/config/server.properties\n{}",
        include_str!("../../../../packaging/container/kafka-4.properties")
    )
}

/// Loads the configuration from `variables`, which has one variable on each line. A later line replaces an earlier one, and `|` stands for a line break within a value. A
/// comment on the first line of `file` is its name.
fn load_in(image: &str, file: &str, variables: &str) -> Result<LoadedConfig, String> {
    let pairs =
        variables.lines().filter_map(|line| line.trim().split_once('=')).chain([("KLAMM_IMAGE", image)]);
    let environment: std::collections::BTreeMap<_, _> =
        pairs.map(|(name, value)| (name.to_owned(), value.replace('|', "\n"))).collect();
    let name = file.strip_prefix("# ").and_then(|rest| rest.lines().next()).unwrap_or("server.properties");
    let sources = Sources {
        file: Some((name.to_owned(), file.to_owned())),
        environment: environment.into_iter().collect(),
        set: Vec::new(),
        read_file: Some(read_file),
        is_kafka_script: false,
    };
    load(&sources, Some("container")).map_err(|error| error.to_string())
}

fn drop_in(variables: &str) -> BrokerConfig {
    load_in("klamm-kafka", "", variables).unwrap().config
}

fn slim(variables: &str) -> BrokerConfig {
    load_in("klamm", SLIM_FILE, variables).unwrap().config
}

fn warnings(variables: &str) -> Vec<String> {
    load_in("klamm-kafka", "", variables).unwrap().warnings
}

fn error(variables: &str) -> String {
    let error = load_in("klamm-kafka", "", variables).map(drop).unwrap_err();
    assert_eq!(error.lines().count(), 1, "{error}");
    error
}

fn setting<'a>(config: &'a BrokerConfig, key: &str) -> Option<&'a str> {
    config.layers.static_config.get(key).map(String::as_str)
}

fn listeners(config: &BrokerConfig) -> Vec<String> {
    config
        .listeners
        .iter()
        .map(|listener| {
            format!("{}://{} as {}", listener.name, listener.bind, listener.advertised.as_ref().unwrap())
        })
        .collect()
}

#[test]
fn without_variables_both_images_advertise_localhost() {
    for config in [slim(""), drop_in("KAFKA_ADVERTISED_LISTENERS=\nCLUSTER_ID=")] {
        assert_eq!(listeners(&config), ["PLAINTEXT://:9092 as localhost:9092"]);
        assert!(config.controller_quorum.is_none());
    }
    assert_eq!(drop_in("").http_listener, None);
    assert_eq!(warnings(""), [""; 0]);
}

#[test]
fn listeners_follow_from_the_advertised_listeners() {
    let two = "KAFKA_ADVERTISED_LISTENERS=PLAINTEXT://broker:29092,HOST://[::1]:9092,
        KAFKA_LISTENER_SECURITY_PROTOCOL_MAP=PLAINTEXT:PLAINTEXT,HOST:PLAINTEXT";
    for config in [slim(two), drop_in(two)] {
        assert_eq!(listeners(&config), ["PLAINTEXT://:29092 as broker:29092", "HOST://:9092 as [::1]:9092"]);
    }
    let forwarded = "KAFKA_ADVERTISED_LISTENERS=PLAINTEXT://host:19092";
    assert_eq!(listeners(&drop_in(forwarded)), ["PLAINTEXT://:19092 as host:19092"]);
    assert_eq!(listeners(&slim(forwarded)), ["PLAINTEXT://:9092 as host:19092"]);
}

#[test]
fn the_slim_image_keeps_advertising_localhost_for_a_single_node() {
    assert_eq!(
        listeners(&slim("KAFKA_LISTENERS=PLAINTEXT://0.0.0.0:9092")),
        ["PLAINTEXT://0.0.0.0:9092 as localhost:9092"]
    );
    let broker =
        "KAFKA_LISTENERS=PLAINTEXT://:9092\nKAFKA_PROCESS_ROLES=broker\nKAFKA_CONTROLLER_QUORUM_VOTERS=9@a:1";
    assert_eq!(listeners(&slim(broker)), ["PLAINTEXT://:9092 as container:9092"]);
}

#[test]
fn variables_do_not_remove_the_authentication_of_a_mounted_file() {
    let secure = "listeners=SASL_PLAINTEXT://:9092";
    for image in ["klamm", "klamm-kafka"] {
        let result = load_in(image, secure, "KAFKA_ADVERTISED_LISTENERS=PLAINTEXT://kafka:9092");
        assert!(result.unwrap_err().contains("PLAINTEXT is not in listeners"));
    }
    let file = format!("# /opt/bitnami/kafka/config/server.properties\n{secure}");
    let loaded = load_in("klamm-kafka", &file, "KAFKA_CFG_LISTENERS=PLAINTEXT://:9092").unwrap();
    assert_eq!(loaded.config.listeners[0].name, "SASL_PLAINTEXT");
    assert!(loaded.warnings[0].starts_with("KAFKA_CFG_LISTENERS has no effect"));
}

#[test]
fn the_drop_in_image_reads_values_as_the_other_images_do() {
    let config = drop_in(
        r"KAFKA_ADVERTISED_LISTENERS=PLAINTEXT://a:1,\|   SSL://a:2|
        KAFKA_CFG_ADVERTISED_LISTENERS=PLAINTEXT://b:1
        KAFKA_SSL_KEYSTORE_LOCATION=a\\b\nc|d
        KAFKA_CFG_SASL_ENABLED_MECHANISMS_FILE=/etc/kafka/secrets/password",
    );
    assert_eq!(listeners(&config), ["PLAINTEXT://:1 as a:1", "SSL://:2 as a:2"]);
    assert_eq!(setting(&config, "ssl.keystore.location"), Some("a\\b\nc\nd"));
    assert_eq!(setting(&config, "sasl.enabled.mechanisms"), Some(ODD_PASSWORD));
}

#[test]
fn a_dedicated_controller_needs_no_advertised_listeners_and_no_cluster_id() {
    let variables = "KAFKA_PROCESS_ROLES=controller
        KAFKA_LISTENERS=CONTROLLER://:9093
        KAFKA_CONTROLLER_LISTENER_NAMES=CONTROLLER
        KAFKA_CONTROLLER_QUORUM_VOTERS=1@a:9093,2@b:9093,3@c:9093";
    assert!(!slim(variables).is_broker);
    assert_eq!(slim(variables).cluster_id, None);
    assert_eq!(drop_in(variables).cluster_id.as_deref(), Some("5L6g3nShT-eMCtK--X86sw"));
    MOUNTED.set(&["/var/lib/kafka/data/meta.properties"]);
    assert_eq!(drop_in(variables).cluster_id, None);
}

#[test]
fn the_only_controller_opens_its_port_if_other_containers_can_reach_its_name() {
    let opens_port = |host: &str| {
        let variables =
            "KAFKA_LISTENERS=PLAINTEXT://:1,CONTROLLER://:2\nKAFKA_CONTROLLER_LISTENER_NAMES=CONTROLLER";
        drop_in(&format!("{variables}\nKAFKA_CONTROLLER_QUORUM_VOTERS=1@{host}:2"))
            .controller_quorum
            .is_some()
    };
    assert_eq!(["kafka", "localhost", "127.0.0.1", "0.0.0.0"].map(opens_port), [true, false, false, false]);
}

#[test]
fn the_data_directory_is_where_the_volume_is() {
    for (mounted, variables, expected) in [
        (&[][..], "", "/var/lib/kafka/data"),
        (&["/tmp/kafka-logs"], "", "/tmp/kafka-logs"),
        (&["/tmp/kafka-logs", "/var/lib/kafka/data/meta.properties"], "", "/var/lib/kafka/data"),
        (&["/tmp/kraft-combined-logs/meta.properties"], "", "/tmp/kraft-combined-logs"),
        (&[], "KAFKA_CFG_NODE_ID=0", "/bitnami/kafka/data"),
        (&["/var/lib/kafka/data/meta.properties"], "KAFKA_CFG_NODE_ID=0", "/var/lib/kafka/data"),
        (
            &[],
            "KAFKA_CFG_NODE_ID=0\nKAFKA_LISTENERS=PLAINTEXT://:1,C://:2\nKAFKA_CONTROLLER_LISTENER_NAMES=C",
            "/var/lib/kafka/data",
        ),
        (&[], "KAFKA_CFG_NODE_ID=0\nKAFKA_LOGS_DIRS=/data", "/data"),
        (&["/tmp/kafka-logs"], "KAFKA_LOG_DIR=/data", "/data"),
        (&["/bitnami"], "", "/bitnami/kafka/data"),
        (&["/bitnami/kafka"], PLAIN_QUORUM, "/bitnami/kafka/data"),
        (&["/var/lib/kafka/data"], "KAFKA_CFG_NODE_ID=0", "/var/lib/kafka/data"),
        (&["/var/lib/kafka"], "", "/var/lib/kafka/klamm-data"),
        (&["/var/lib/kafka", "/var/lib/kafka/data", "/kafka"], "", "/var/lib/kafka/data"),
        (&["/kafka"], "HOSTNAME=f00d", "/kafka/kafka-logs-1"),
        (&["/kafka/data"], "NODE_ID=3", "/kafka/data/3"),
        (&["/tmp"], "", "/tmp/kafka-logs-1"),
        (
            &["/kafka/data", "/kafka/data/1/meta.properties", "/var/lib/kafka/data/meta.properties"],
            "",
            "/var/lib/kafka/data",
        ),
    ] {
        MOUNTED.set(mounted);
        assert_eq!(drop_in(variables).log_dirs, [Path::new(expected)], "{mounted:?} {variables}");
    }
}

#[test]
fn initial_controllers_become_the_list_of_controllers() {
    let config = drop_in(
        "KAFKA_CFG_LISTENERS=PLAINTEXT://:1,CONTROLLER://:2
        KAFKA_CFG_CONTROLLER_LISTENER_NAMES=CONTROLLER
        KAFKA_CFG_CONTROLLER_QUORUM_BOOTSTRAP_SERVERS=localhost:2
        KAFKA_INITIAL_CONTROLLERS=1@a:2:AAAAAAAAAAAAAAAAAAAAAQ,2@[fd00::1]:2:AAAAAAAAAAAAAAAAAAAAAg",
    );
    assert_eq!(setting(&config, "controller.quorum.bootstrap.servers"), Some("a:2,[fd00::1]:2"));
    assert_eq!(config.offsets_topic.replication_factor, 1);
}

#[test]
fn setups_that_would_split_a_cluster_are_refused() {
    assert!(error("KAFKA_CFG_ZOOKEEPER_CONNECT=zk\nKAFKA_BROKER_ID=2").contains("KAFKA_CFG_PROCESS_ROLES="));
    assert!(error("ZOOKEEPER_CONNECT=zk\nBROKER_ID=2").contains("KAFKA_PROCESS_ROLES="));
    assert!(error("KAFKA_ZOOKEEPER_CONNECT=zk\nKAFKA_CREATE_TOPICS=t:1:3").contains("of topic t suggests"));
    assert!(error("KAFKA_RACK_COMMAND=hostname").starts_with("KAFKA_RACK_COMMAND: is a shell command"));
    assert!(error("KAFKA_INITIAL_CONTROLLERS=a:1").contains("ID@HOST:PORT:DIRECTORY_ID"));
    assert!(error("KAFKA_KRAFT_CLUSTER_ID=my cluster").contains("letters, digits and hyphens"));
    for variable in ["CLUSTER_ID", "KAFKA_KRAFT_CLUSTER_ID"] {
        assert_eq!(drop_in(&format!("{variable}=my-cluster")).cluster_id.as_deref(), Some("my-cluster"));
    }
}

#[test]
fn key_stores_and_passwords_come_from_the_secrets_directory() {
    let variables =
        format!("{TLS}\nKAFKA_SSL_KEYSTORE_FILENAME=store.jks\nKAFKA_SSL_KEYSTORE_CREDENTIALS=password");
    for config in [slim(&variables), drop_in(&format!("{variables}\nKAFKA_SSL_KEYSTORE_LOCATION=/stale"))] {
        assert_eq!(setting(&config, "ssl.keystore.location"), Some("/etc/kafka/secrets/store.jks"));
        assert_eq!(setting(&config, "ssl.keystore.password"), Some(ODD_PASSWORD));
    }
    assert_eq!(warnings(&variables), [""; 0]);
    for variable in ["KAFKA_SSL_TRUSTSTORE_FILENAME", "KAFKA_SSL_KEY_CREDENTIALS"] {
        let expected = format!("{variable}: cannot read /etc/kafka/secrets/absent");
        assert!(error(&format!("{TLS}\n{variable}=absent")).starts_with(&expected));
        assert!(warnings(&format!("{variable}=absent"))[0].contains("no effect without an SSL"));
    }
    let stale = format!("{TLS}\nKAFKA_SSL_KEYSTORE_FILENAME=absent\nKAFKA_SSL_KEYSTORE_LOCATION=/mine");
    assert_eq!(setting(&drop_in(&stale), "ssl.keystore.location"), Some("/mine"));
}

#[test]
fn bitnami_finds_its_stores_and_requires_client_certificates_by_default() {
    assert!(error(BITNAMI_TLS).contains("needs kafka.keystore.jks; mount it in"));
    MOUNTED.set(&[
        "/opt/bitnami/kafka/config/certs/kafka.keystore.jks",
        "/bitnami/kafka/config/certs/kafka.truststore.jks",
        "/bitnami/kafka/config/certs/kafka.keystore.key",
        "/bitnami/kafka/config/certs/kafka.keystore.pem",
    ]);
    let config = drop_in(&format!("{BITNAMI_TLS}\nKAFKA_CERTIFICATE_PASSWORD=secret"));
    assert_eq!(setting(&config, "ssl.client.auth"), Some("required"));
    assert_eq!(
        setting(&config, "ssl.truststore.location"),
        Some("/bitnami/kafka/config/certs/kafka.truststore.jks")
    );
    assert_eq!(setting(&config, "ssl.keystore.password"), Some("secret"));

    let config = drop_in(&format!(
        "{BITNAMI_TLS}\nKAFKA_TLS_TYPE=pem\nKAFKA_TLS_CLIENT_AUTH=none\nKAFKA_TLS_SSL_CLIENT_AUTH=requested"
    ));
    assert_eq!(setting(&config, "ssl.keystore.key"), Some("/bitnami/kafka/config/certs/kafka.keystore.key"));
    assert_eq!(setting(&config, "ssl.client.auth"), Some("none"));
    assert_eq!(setting(&config, "listener.name.ssl.ssl.client.auth"), Some("requested"));

    assert_eq!(
        setting(&slim(BITNAMI_TLS), "ssl.client.auth"),
        None,
        "the slim image has no defaults from Bitnami"
    );
}

#[test]
fn a_request_for_client_certificates_is_never_lost() {
    MOUNTED.set(&["/opt/bitnami/kafka/config/certs/kafka.keystore.jks"]);
    let conflict = format!("{BITNAMI_TLS}\nKAFKA_TLS_CLIENT_AUTH=required\nKAFKA_CFG_SSL_CLIENT_AUTH=none");
    assert_eq!(
        error(&conflict),
        "KAFKA_TLS_CLIENT_AUTH: is required, but ssl.client.auth is none; remove one of them"
    );
    assert!(
        error(&format!("{BITNAMI_TLS}\nKAFKA_TLS_CLIENTS_CLIENT_AUTH=required"))
            .ends_with("the TLS listeners are SSL")
    );
    assert!(
        error(&format!("{BITNAMI_TLS}\nKAFKA_TLS_CLIENT_AUTH=yes"))
            .starts_with("KAFKA_TLS_CLIENT_AUTH: ssl.client.auth:")
    );
}

#[test]
fn each_listener_accepts_only_the_users_that_belong_on_it() {
    let config = drop_in(BITNAMI_SASL);
    let options = |listener_and_mechanism: &str| {
        let text = setting(&config, &format!("listener.name.{listener_and_mechanism}.sasl.jaas.config"))?;
        let options = jaas::parse(text).unwrap().remove(0).options;
        Some(options.iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join(" "))
    };

    assert_eq!(options("client.plain").unwrap(), "user_ann=a user_bob=b");
    assert_eq!(options("client.scram-sha-256").unwrap(), "");
    assert_eq!(
        options("internal.scram-sha-512").unwrap(),
        format!("password={ODD_PASSWORD} username=broker")
    );
    assert_eq!(
        options("controller.plain").unwrap(),
        "password=c user_controller_user=c username=controller_user"
    );
    assert_eq!(options("controller.scram-sha-512"), None);

    let users =
        config.bootstrap_users.from_variables.iter().map(|user| format!("{} {:?}", user.name, user.hash));
    assert_eq!(
        users.collect::<Vec<_>>(),
        ["ann Sha256", "bob Sha256", "ann Sha512", "bob Sha512", "broker Sha512"]
    );

    assert_eq!(
        warnings(BITNAMI_SASL),
        ["the listener CLIENT receives PLAIN passwords in clear text; use SASL_SSL or SCRAM"]
    );
    assert_eq!(setting(&slim(BITNAMI_SASL), "klamm.sasl.plain.allow.cleartext"), None);
}

#[test]
fn no_password_has_a_default() {
    for variable in
        ["KAFKA_CONTROLLER_PASSWORD", "KAFKA_INTER_BROKER_PASSWORD_FILE", "KAFKA_CLIENT_PASSWORDS"]
    {
        let error = error(&format!("{BITNAMI_SASL}\n{variable}="));
        assert!(error.starts_with(variable.trim_end_matches("_FILE")), "{error}");
    }
    let no_clients = format!("{BITNAMI_SASL}\nKAFKA_CLIENT_USERS=\nKAFKA_CLIENT_PASSWORDS=");
    assert!(error(&no_clients).contains("there is no default password"));
    assert!(
        warnings("KAFKA_CLIENT_USERS=ann\nKAFKA_CLIENT_PASSWORDS=a")[0]
            .contains("clients connect without a password")
    );
}

#[test]
fn an_unknown_variable_is_reported_with_the_nearest_known_one() {
    for (variable, nearest) in [
        ("KAFKA_NUM_PARTITION", "KAFKA_NUM_PARTITIONS"),
        ("KAFKA_CFG_NUM_PARTITION", "KAFKA_CFG_NUM_PARTITIONS"),
        ("KAFKA_SSL_KEYSTORE_FILE_NAME", "KAFKA_SSL_KEYSTORE_FILENAME"),
        ("KAFKA_CLIENT_USER", "KAFKA_CLIENT_USERS"),
    ] {
        let warnings = warnings(&format!("{variable}=1"));
        assert!(
            warnings[0].starts_with(variable) && warnings[0].ends_with(&format!("did you mean {nearest}?")),
            "{warnings:?}"
        );
    }
}

#[test]
fn the_replaced_image_follows_from_the_variables_that_it_needs() {
    for (variables, expected) in [
        ("", "Apache's or Confluent's image, because nothing"),
        ("ALLOW_PLAINTEXT_LISTENER=yes", "Bitnami's"),
        (&format!("ALLOW_PLAINTEXT_LISTENER=yes\n{PLAIN_QUORUM}"), "Apache's"),
        ("ALLOW_PLAINTEXT_LISTENER=yes\nKAFKA_SSL_KEYSTORE_LOCATION=a", "Apache's"),
        ("KAFKA_ZOOKEEPER_CONNECT=zk\nKAFKA_CFG_NUM_PARTITIONS=2", "Apache's"),
        ("KAFKA_ZOOKEEPER_CONNECT=zk\nKAFKA_ADVERTISED_HOST_NAME=a", "wurstmeister"),
        ("ZOOKEEPER_CONNECT=zk", "Debezium's image, because ZOOKEEPER_CONNECT is set"),
        (&format!("KLAMM_REPLACES=Bitnami\n{PLAIN_QUORUM}"), "Bitnami's"),
    ] {
        let decision = drop_in(variables).replaced_image.unwrap();
        assert!(decision.starts_with(expected), "{variables}: {decision}");
    }
    assert!(error("KLAMM_REPLACES=other").contains("allowed: apache"));
}

#[test]
fn existing_data_stays_where_it_is_with_a_warning() {
    MOUNTED.set(&["/kafka/data", "/var/lib/kafka/data/meta.properties"]);
    let variables = "ZOOKEEPER_CONNECT=zk\nBROKER_ID=2";
    assert_eq!(drop_in(variables).node_id.0, 1);
    assert!(
        warnings(variables)[0].starts_with("the data directory /var/lib/kafka/data is not on the volume")
    );
}

#[test]
fn leftovers_from_bitnami_apply_only_where_ignoring_them_could_do_harm() {
    MOUNTED.set(&["/used/meta.properties"]);
    for (leftovers, key, expected) in [
        ("KAFKA_CFG_LOG_RETENTION_MS=1\nKAFKA_LOG_RETENTION_MS=9", "log.retention.ms", Some("9")),
        ("KAFKA_CFG_LOG_RETENTION_HOURS=1", "log.retention.hours", None),
        ("KAFKA_CFG_LOG_RETENTION_HOURS=-1", "log.retention.hours", Some("-1")),
        ("KAFKA_CFG_NODE_ID=0\nKAFKA_BROKER_ID=5", "node.id", Some("5")),
        ("KAFKA_CFG_LOG_RETENTION_MS=-1\nKAFKA_LOG_RETENTION_HOURS=1", "log.retention.ms", Some("-1")),
        ("KAFKA_CFG_LOG_DIRS=/unused", "log.dirs", Some("/var/lib/kafka/data")),
        ("KAFKA_CFG_LOG_DIRS=/used", "log.dirs", Some("/used")),
        ("KAFKA_CFG_LOG_CLEANUP_POLICY=compact", "log.cleanup.policy", Some("compact")),
        ("KAFKA_CFG_MIN_INSYNC_REPLICAS=2", "min.insync.replicas", None),
        ("KAFKA_CFG_SSL_CLIENT_AUTH=required", "ssl.client.auth", Some("required")),
    ] {
        let variables = format!("{PLAIN_QUORUM}\n{leftovers}");
        assert_eq!(setting(&drop_in(&variables), key), expected, "{leftovers}");
        assert!(warnings(&variables)[0].contains(leftovers.split('=').next().unwrap()));
    }
}

#[test]
fn the_controller_listener_of_a_single_node_needs_no_settings() {
    for listeners in [
        "NODE_ROLE=combined\nKAFKA_LISTENERS=PLAINTEXT://kafka:9092,CONTROLLER://kafka:29093",
        "KAFKA_LISTENERS=PLAINTEXT://kafka:29092,CONTROLLER://kafka:29093,PLAINTEXT_HOST://0.0.0.0:9092",
        "KAFKA_ADVERTISED_LISTENERS=PLAINTEXT://kafka:29092,PLAINTEXT_HOST://localhost:9092",
    ] {
        let variables = format!("KAFKA_CONTROLLER_QUORUM_VOTERS=1@kafka:29093\n{listeners}");
        assert_eq!(drop_in(&variables).controller_listeners[0].bind.port, 29093);
        assert_eq!(drop_in(&variables).offsets_topic.replication_factor, 1);
        assert_eq!(warnings(&variables), [""; 0]);
    }
}

#[test]
fn the_stock_file_applies_once_it_is_edited() {
    let appended = stock_file() + "num.partitions=3";
    let config =
        load_in("klamm-kafka", &appended, "KAFKA_BROKER_ID=2\nKAFKA_LISTENERS=SSL://a:1").unwrap().config;
    assert_eq!(config.num_partitions, 3);

    let edited = load_in("klamm-kafka", &stock_file().replace("localhost:9092", "kafka:9092"), "").unwrap();
    assert_eq!(listeners(&edited.config), ["PLAINTEXT://:9092 as kafka:9092"]);
    assert_eq!(edited.config.log_dirs, [Path::new("/var/lib/kafka/data")]);
    assert_eq!(edited.warnings, [""; 0]);
}

#[test]
fn listed_topics_have_their_partitions_and_policy() {
    let variables = "KAFKA_CREATE_TOPICS=\"a:3:1, b:1:1:compact,|c\"";
    let topics = drop_in(variables).initial_topics;
    let summary = topics.iter().map(|topic| (&*topic.name, topic.partition_count, topic.configs.len()));
    assert_eq!(Vec::from_iter(summary), [("a", 3, 0), ("b", 1, 1)]);
    assert!(warnings(variables)[0].contains("\"c\", which creates no topic"));
}

#[test]
fn stock_lines_yield_to_variables_and_to_existing_data() {
    let edited = stock_file().replace("num.partitions=1", "num.partitions=3");
    let config =
        load_in("klamm-kafka", &edited, "KAFKA_BROKER_ID=0\nKAFKA_ZOOKEEPER_CONNECT=zk").unwrap().config;
    assert!(config.zookeeper.is_some() && config.num_partitions == 3);

    MOUNTED.set(&["/var/lib/kafka/data/meta.properties"]);
    let copy = load_in("klamm-kafka", &format!("# /tmp/copy\n{edited}"), "").unwrap();
    assert_eq!(copy.config.log_dirs, [Path::new("/var/lib/kafka/data")]);
    assert!(copy.warnings[0].contains("log.dirs has no effect"));
    let renumbered = stock_file().replace("node.id=1", "node.id=5");
    assert_eq!(load_in("klamm-kafka", &renumbered, "").unwrap().config.node_id.0, 1);

    MOUNTED.set(&["/own", "/own/logs/meta.properties"]);
    assert_eq!(load_in("klamm-kafka", &stock_file(), "").unwrap().config.log_dirs, [Path::new("/own/logs")]);
    assert!(warnings("")[0].contains("but the node starts without it"));
}

#[test]
fn only_a_volume_makes_a_hint_change_the_advertised_address() {
    for variables in ["ALLOW_PLAINTEXT_LISTENER=yes", "NODE_ID=worker\nNODE_ROLE=broker"] {
        assert_eq!(listeners(&drop_in(variables)), ["PLAINTEXT://:9092 as localhost:9092"]);
    }
    MOUNTED.set(&["/bitnami"]);
    assert_eq!(listeners(&drop_in("")), ["PLAINTEXT://:9092 as container:9092"]);
}
