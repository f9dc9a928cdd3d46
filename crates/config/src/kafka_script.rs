//! The rules for a node that `kafka-server-start.sh` starts, whose configuration must mean what it means to Kafka.

use core::net::IpAddr;

use super::listeners::HostPort;
use super::quorum::listed_controllers;
use super::sources::{Origin, RawSetting, RawSettings, Sources, env_var_to_key, raw_text};

/// Removes the variables that Kafka would not read. On a host, a name such as `KAFKA_LOG_DIR` has another meaning.
pub(super) fn remove_variables(sources: &mut Sources) {
    sources.environment.retain(|(name, _)| {
        !name.ends_with("CLUSTER_ID") && env_var_to_key(name).is_none_or(|key| key.starts_with("klamm."))
    });
}

pub(super) fn add_defaults(settings: &mut RawSettings) {
    add_port_defaults(settings);
    // On a host, other nodes and tools can also reach a controller on loopback.
    if !listed_controllers(settings).is_empty() && raw_text(settings, "controller.listener.names").is_some() {
        set_default(settings, "klamm.standalone", "false");
    }
    if raw_text(settings, "log.dirs").is_none() {
        set_default(settings, "log.dir", "/tmp/kafka-logs");
    }
}

/// Makes the node open the ports that Kafka would open.
pub(super) fn add_port_defaults(settings: &mut RawSettings) {
    set_default(settings, "listeners", "PLAINTEXT://:9092");
    // A neighbour may need these ports, and nobody has thought about protecting them.
    set_default(settings, "klamm.http.listener", "");
    set_default(settings, "klamm.registry.listener", "");
    // Other brokers may join a controller that is listed under a name which they can reach.
    if listed_controllers(settings).iter().any(|address| !is_local(address)) {
        set_default(settings, "klamm.standalone", "false");
    }
}

fn is_local(address: &HostPort) -> bool {
    address.is_wildcard()
        || address.host.eq_ignore_ascii_case("localhost")
        || address.host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

fn set_default(settings: &mut RawSettings, key: &str, value: &str) {
    settings.entry(key.to_owned()).or_insert(RawSetting { value: value.to_owned(), origin: Origin::Default });
}
