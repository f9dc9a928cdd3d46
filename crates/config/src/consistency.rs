//! Checks that settings are consistent with each other and, on a standalone node, with a single-voter quorum.
//! Each error says which key to change, and how.
//!
//! Individual keys are not validated here. Their definitions do that.

use std::collections::BTreeMap;

use klamm_cluster::config::{
    ConfigError, ConfigLayers, DiskCap, broker_definitions, split_list, validate_group_bounds,
};

use super::listeners::Listener;
use super::problem::Problem;
use super::reader::ConfigReader;

pub(super) const STANDARD_AUTHORIZER: &str = "org.apache.kafka.metadata.authorizer.StandardAuthorizer";

/// Returns `node.id`, or `broker.id` if only that is set. Stores the ID under both keys, because
/// DescribeConfigs shows both, as in Kafka.
pub(super) fn node_id(values: &mut BTreeMap<String, String>) -> Result<i32, Problem> {
    let number = |text: &String| text.trim().parse::<i32>().ok();
    let node = values.get("node.id").and_then(number);
    let broker = values.get("broker.id").and_then(number).filter(|id| *id >= 0);
    let id = match (node, broker) {
        (Some(node), Some(broker)) if node != broker => {
            return Err(("node.id", format!("is {node}, but broker.id is {broker}; remove broker.id")));
        }
        (Some(id), _) | (None, Some(id)) => {
            values.insert("node.id".to_owned(), id.to_string());
            id
        }
        (None, None) => {
            let default = broker_definitions().get("node.id").and_then(|definition| definition.default);
            default.and_then(|text| text.parse().ok()).expect("node.id has a default in the definitions")
        }
    };
    values.insert("broker.id".to_owned(), id.to_string());
    Ok(id)
}

pub(super) fn inter_broker_listener_name(
    reader: &ConfigReader<'_>,
    listeners: &[Listener],
    is_multi_node: bool,
) -> Result<String, Problem> {
    let key = "inter.broker.listener.name";
    let protocol_key = "security.inter.broker.protocol";
    let protocol = reader.text(protocol_key).unwrap_or_default();
    let exists = |name: &str| listeners.iter().any(|listener| listener.name == name);

    let Some(name) = reader.text(key).map(|name| name.to_uppercase()) else {
        // A standalone node has no other brokers to connect to, so any listener will do if none is named
        // after the protocol.
        let first = listeners.first().map(|listener| listener.name.clone()).unwrap_or_default();
        return match exists(&protocol) {
            true => Ok(protocol),
            false if !is_multi_node => Ok(first),
            false => Err((
                key,
                "is not set; set it to the listener that brokers use to connect to each other".to_owned(),
            )),
        };
    };

    if reader.is_set(protocol_key) {
        return Err((key, format!("cannot be set together with {protocol_key}; remove one of them")));
    }
    if !exists(&name) {
        return Err((
            key,
            format!(
                "{name} is not a client listener; use one that is in listeners but not in \
             controller.listener.names"
            ),
        ));
    }
    Ok(name)
}

/// Checks that `controller.quorum.voters` lists no other node, because a standalone node is its own quorum.
/// Whether a single bootstrap server is this node is checked at the first startup.
pub(super) fn check_quorum(reader: &ConfigReader<'_>, node_id: i32) -> Result<(), Problem> {
    let key = "controller.quorum.voters";
    let voters = reader.list(key).unwrap_or_default();
    if let Some(other) =
        voters.iter().find(|voter| voter.split('@').next() != Some(node_id.to_string().as_str()))
    {
        return Err((
            key,
            format!(
                "{other} is another node; add node {node_id} to the list, or set process.roles=broker \
                 to join that cluster as a broker"
            ),
        ));
    }
    Ok(())
}

/// Returns true if ACL checks are enabled.
pub(super) fn has_authorizer(reader: &ConfigReader<'_>) -> Result<bool, Problem> {
    let key = "authorizer.class.name";
    match reader.text(key).as_deref() {
        None => Ok(false),
        Some(STANDARD_AUTHORIZER) => Ok(true),
        Some(other) => Err((
            key,
            format!("{other} is not supported; the only supported authorizer is {STANDARD_AUTHORIZER}"),
        )),
    }
}

/// Returns true if consumers are sent to a replica in their rack.
pub(super) fn has_rack_aware_reads(reader: &ConfigReader<'_>, warnings: &mut Vec<String>) -> bool {
    const RACK_AWARE: &str = "org.apache.kafka.common.replica.RackAwareReplicaSelector";
    let Some(class) = reader.text("replica.selector.class") else { return false };
    if class != RACK_AWARE {
        warnings.push(format!(
            "replica.selector.class: {class} is not supported, so consumers fetch from the leader; the only \
             supported selector is {RACK_AWARE}"
        ));
    }
    class == RACK_AWARE
}

/// Converts an error from `validate_log_times` into a problem that names the key to change.
pub(super) fn log_time_problem(error: ConfigError) -> Problem {
    let text = error.to_string();
    for key in ["log.roll.jitter.ms", "log.roll.ms"] {
        if text.contains(key) {
            return (
                key,
                "is too small (or its .hours equivalent is); allowed: at least 1 ms, or at least 0 \
                 for the jitter"
                    .to_owned(),
            );
        }
    }
    (
        "log.retention.ms",
        "0 is not allowed here or in log.retention.minutes or log.retention.hours; allowed: -1 (no \
         limit) or at least 1"
            .to_owned(),
    )
}

/// Checks the `klamm.disk.*` settings.
pub(super) fn check_disk_cap(layers: &ConfigLayers) -> Result<(), Problem> {
    match DiskCap::from_layers(layers) {
        Ok(_) => Ok(()),
        Err(invalid) => Err((invalid.name, format!("{} is not allowed; {}", invalid.value, invalid.problem))),
    }
}

/// Checks the constraints on group settings that go beyond validating each key, as Kafka does.
pub(super) fn check_groups(reader: &ConfigReader<'_>) -> Result<(), Problem> {
    let key = "group.coordinator.rebalance.protocols";
    if !reader.list(key).unwrap_or_default().iter().any(|protocol| protocol == "classic") {
        return Err((key, "must include classic, which cannot be disabled".to_owned()));
    }
    let key = "group.share.assignors";
    let count = reader.list(key).unwrap_or_default().len();
    if count != 1 {
        return Err((key, format!("lists {count} assignors; list exactly one")));
    }
    validate_group_bounds(reader.layers).map_err(|error| group_bound_problem(reader, &error))
}

/// Reports the key that was set explicitly, because the other key of the pair may only have its default.
fn group_bound_problem(reader: &ConfigReader<'_>, error: &ConfigError) -> Problem {
    let ConfigError::OutsideBound { name, relation, bound } = *error else {
        unreachable!("validate_group_bounds only returns OutsideBound")
    };
    let value = reader.long(name);
    let limit = reader.long(bound);
    if reader.is_set(name) {
        (name, format!("is {value}, but must be {relation} {bound}, which is {limit}"))
    } else {
        (bound, format!("is {limit}, but {name}, which is {value}, must be {relation} it"))
    }
}

pub(super) fn check_per_ip_overrides(reader: &ConfigReader<'_>) -> Result<(), Problem> {
    let key = "max.connections.per.ip.overrides";
    let overrides = split_list(&reader.text(key).unwrap_or_default());
    for item in &overrides {
        let parsed = item.rsplit_once(':').and_then(|(host, count)| Some((host, count.trim().parse().ok()?)));
        if parsed.is_none_or(|(host, count): (&str, i32)| host.trim().is_empty() || count < 0) {
            return Err((key, format!("cannot parse {item:?}; use a comma-separated list of address:count")));
        }
    }
    if overrides.is_empty() && reader.int("max.connections.per.ip") == 0 {
        let problem = format!("0 blocks all connections unless {key} lists exceptions; allowed: at least 1");
        return Err(("max.connections.per.ip", problem));
    }
    Ok(())
}

/// Returns the segment size of an internal topic. Kafka accepts sizes with which the topic can never be created.
pub(super) fn segment_bytes(reader: &ConfigReader<'_>, key: &str, warnings: &mut Vec<String>) -> i32 {
    const BYTES_MIN: i32 = 1 << 20;

    let bytes = reader.int(key);
    if bytes < BYTES_MIN {
        warnings
            .push(format!("{key}={bytes} is below the smallest segment size of a topic; using {BYTES_MIN}"));
    }
    bytes.max(BYTES_MIN)
}

/// Returns the request memory budget. It must be at least the maximum request size, or such a request could
/// never be read.
pub(super) fn queued_bytes(
    reader: &ConfigReader<'_>,
    request_max_bytes: i64,
    warnings: &mut Vec<String>,
) -> Result<i64, Problem> {
    let key = "queued.max.request.bytes";
    let default =
        broker_definitions().get(key).and_then(|definition| definition.default?.parse::<i64>().ok());
    let default = default
        .expect("queued.max.request.bytes has a numeric default in the definitions")
        .max(request_max_bytes);

    let bytes = reader.long(key);
    if !reader.is_set(key) {
        return Ok(default);
    }
    if bytes <= 0 {
        warnings.push(format!(
            "{key}={bytes} means no limit in Kafka, but Klamm always has a limit; using {default}"
        ));
        return Ok(default);
    }
    if bytes < request_max_bytes {
        let problem = format!(
            "{bytes} is less than socket.request.max.bytes ({request_max_bytes}), so a request of \
             that size could never be read; increase this setting or decrease that one"
        );
        return Err((key, problem));
    }
    Ok(bytes)
}
