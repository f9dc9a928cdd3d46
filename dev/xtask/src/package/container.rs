//! The contents of the container images.
//!
//! `klamm` contains only the binaries and a CA bundle. Its defaults are in a file rather than in the image's environment, so
//! that any `KAFKA_*` variable that a user sets overrides them.
//!
//! `klamm-kafka` adds a layer with a shell, and with the paths at which the images of Apache Kafka, Confluent and Bitnami keep
//! their tools and start scripts. The scripts mostly choose the configuration file. The binary interprets the variables.
//!
//! Each has a variant for Kerberos, which starts with a layer of shared libraries.

use super::Release;
use super::oci::Layer;
use super::tree::{Owner, Tree};
use super::{certificates, libraries, shell};
use anyhow::Result;
use serde_json::{Value, json};
use std::path::Path;

const CONFIGURATION: &str = "etc/klamm/server.properties";
const BITNAMI_CONFIGURATION: &str = "opt/bitnami/kafka/config/server.properties";
const DATA: &str = "var/lib/klamm";
const BINARY: &str = "/usr/bin/klamm";
/// The same user ID as in Kafka's images, so that Klamm can use an existing Kafka volume unchanged.
const USER: u64 = 1000;
/// A container that runs as any other user, such as Bitnami's 1001 or one of OpenShift's, is in the root group.
const ANY_USER: Owner = Owner { user: USER, group: 0 };
const NAME_SERVICES: &str = "passwd: files\ngroup: files\nhosts: files dns\n";
const SECOND_NS: u64 = 1_000_000_000;

/// The scripts and stock files in `packaging/container`, and their paths in the drop-in image.
const SCRIPTS: [(&str, &[&str]); 16] = [
    ("bash-config", &["etc/confluent/docker/bash-config", "etc/kafka/docker/bash-config"]),
    ("configure", &["etc/confluent/docker/configure", "etc/kafka/docker/configure"]),
    ("ensure", &["etc/confluent/docker/ensure"]),
    ("launch", &["etc/confluent/docker/launch", "etc/kafka/docker/launch"]),
    (
        "run",
        &[
            "etc/confluent/docker/run",
            "etc/kafka/docker/run",
            "opt/bitnami/scripts/kafka/run.sh",
            "run.sh",
            "usr/bin/start-kafka.sh",
        ],
    ),
    ("setup", &["opt/bitnami/scripts/kafka/setup.sh"]),
    (
        "entrypoint",
        &[
            "opt/bitnami/scripts/kafka/entrypoint.sh",
            "entrypoint.sh",
            "__cacert_entrypoint.sh",
            "docker-entrypoint.sh",
        ],
    ),
    ("nc", &["usr/bin/nc"]),
    ("timeout", &["usr/bin/timeout"]),
    ("kafka-ready", &["usr/libexec/kafka-ready"]),
    ("cub", &["usr/bin/cub", "usr/bin/ub", "usr/bin/dub"]),
    ("debezium", &["usr/bin/start", "usr/bin/create-topic", "usr/bin/list-topics", "usr/bin/watch-topic"]),
    ("zookeeper", &["usr/bin/zookeeper-server-start", "usr/bin/zookeeper-server-start.sh"]),
    (
        "kafka-4.properties",
        &["opt/kafka/config/server.properties", "opt/kafka/config/.server.properties.original"],
    ),
    (
        "kafka-3.properties",
        &["opt/kafka/config/kraft/server.properties", "opt/kafka/config/kraft/.server.properties.original"],
    ),
    ("kafka-server-start", &["usr/bin/kafka-server-start", "usr/bin/kafka-server-start.sh"]),
];

/// The directories of the drop-in image to which a node, a start script or Testcontainers writes.
const WRITABLE: [&str; 16] = [
    "bitnami",
    "bitnami/kafka",
    "bitnami/kafka/data",
    "etc/confluent/docker",
    "etc/kafka",
    "etc/kafka/docker",
    "etc/kafka/secrets",
    "kafka",
    "kafka/data",
    "mnt/shared/config",
    "opt/bitnami/kafka/config",
    "opt/kafka",
    "opt/kafka/config",
    "opt/kafka/config/kraft",
    "var/lib/kafka",
    "var/lib/kafka/data",
];

/// Returns the layer with Kerberos' libraries, and with those that `binary` and the worker beside it need.
pub fn library_layer(release: &Release, binary: &Path) -> Result<Layer> {
    let mut tree = Tree::default();
    libraries::add_to(&mut tree, release.arch.rust, &[binary, &binary.with_file_name("klamm-connect")])?;
    tree.file("etc/nsswitch.conf", 0o644, NAME_SERVICES);
    // Red Hat's krb5.conf includes this directory, and is invalid without it.
    tree.folder("etc/krb5.conf.d", 0o755, Owner::ROOT);
    Layer::new(&tree, release.epoch)
}

/// Returns the layer that all images have, which contains no shell and no libraries. `tools` are the names of Kafka's tools.
pub fn base_layer(release: &Release, tools: &[String]) -> Result<Layer> {
    let mut tree = Tree::default();
    release.add_binaries(&mut tree, "usr/bin/");
    // The drop-in image has a script under this name.
    for tool in tools.iter().filter(|tool| !tool.starts_with("kafka-server-start")) {
        tree.link(&format!("usr/bin/{tool}"), BINARY);
    }
    tree.file(CONFIGURATION, 0o644, release.read_text("packaging/container/server.properties")?);
    tree.file("etc/passwd", 0o644, format!("root:x:0:0::/:\nklamm:x:{USER}:{USER}::/{DATA}:\n"));
    tree.file("etc/group", 0o644, format!("root:x:0:\nklamm:x:{USER}:\n"));
    tree.file("usr/share/doc/klamm/LICENSE", 0o644, release.read_text("LICENSE")?);
    tree.file("usr/share/doc/klamm/THIRD-PARTY-LICENSES", 0o644, release.licences.clone());
    certificates::add_to(&mut tree, &release.root)?;
    tree.folder("tmp", 0o1777, Owner::ROOT);
    // A new volume inherits its owner and its mode from this directory.
    tree.folder(DATA, 0o775, ANY_USER);
    Layer::new(&tree, release.epoch)
}

/// Returns the settings of the image `klamm`.
pub fn slim_settings() -> Value {
    json!({
        "User": format!("{USER}:{USER}"),
        "ExposedPorts": { "9092/tcp": {}, "8080/tcp": {} },
        "Env": ["PATH=/usr/bin", "KLAMM_IMAGE=klamm"],
        "Entrypoint": [BINARY, "serve", "--config", format!("/{CONFIGURATION}")],
        "Volumes": { format!("/{DATA}"): {} },
        "WorkingDir": format!("/{DATA}"),
        "StopSignal": "SIGTERM",
        "Healthcheck": health_check(),
    })
}

/// Returns the settings of the image `klamm-kafka`.
pub fn drop_in_settings() -> Value {
    json!({
        "User": format!("{USER}:{USER}"),
        "ExposedPorts": { "9092/tcp": {} },
        "Env": ["PATH=/usr/local/bin:/usr/sbin:/usr/bin", "KLAMM_IMAGE=klamm-kafka", "KAFKA_HOME=/opt/kafka", format!("KAFKA_CONF_FILE=/{BITNAMI_CONFIGURATION}")],
        // There is no entry point, so that a command replaces the node, as it does in the other images.
        "Cmd": ["/etc/confluent/docker/run"],
        "Volumes": { "/var/lib/kafka/data": {} },
        "WorkingDir": "/opt/kafka",
        "StopSignal": "SIGTERM",
        "Healthcheck": health_check(),
    })
}

fn health_check() -> Value {
    json!({
        "Test": ["CMD", BINARY, "probe"],
        "Interval": 5 * SECOND_NS,
        "Timeout": 5 * SECOND_NS,
        "StartPeriod": 300 * SECOND_NS,
        "StartInterval": SECOND_NS / 2,
        "Retries": 6,
    })
}

/// Returns the layer that `klamm-kafka` adds.
pub fn drop_in_layer(release: &Release, tools: &[String]) -> Result<Layer> {
    let mut tree = Tree::default();
    shell::add_to(&mut tree)?;
    for folder in WRITABLE {
        tree.folder(folder, 0o775, ANY_USER);
    }

    // Each path gets its own copy, because Testcontainers and users' start commands edit these scripts.
    for (name, paths) in SCRIPTS {
        let script = release.read_text(&format!("packaging/container/{name}"))?;
        for path in paths {
            tree.owned_file(path, 0o775, ANY_USER, script.clone().into_bytes());
        }
    }
    // Start commands pass this file to Kafka's scripts, or append to it.
    tree.owned_file(BITNAMI_CONFIGURATION, 0o664, ANY_USER, Vec::new());

    let own_tools = ["zookeeper-server-start.sh"];
    for tool in tools.iter().map(String::as_str).filter(|tool| tool.ends_with(".sh")).chain(own_tools) {
        for folder in ["opt/kafka/bin", "opt/bitnami/kafka/bin", "kafka/bin"] {
            tree.link(&format!("{folder}/{tool}"), &format!("/usr/bin/{tool}"));
        }
    }
    for folder in ["usr/local/bin", "usr/sbin"] {
        tree.folder(folder, 0o755, Owner::ROOT);
    }

    tree.file(
        "etc/passwd",
        0o644,
        format!("root:x:0:0::/:/bin/bash\nappuser:x:{USER}:{USER}::/opt/kafka:/bin/bash\n"),
    );
    tree.file("etc/group", 0o644, format!("root:x:0:\nappuser:x:{USER}:\n"));
    tree.file("etc/nsswitch.conf", 0o644, NAME_SERVICES);
    Layer::new(&tree, release.epoch)
}
