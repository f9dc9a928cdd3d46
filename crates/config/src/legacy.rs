//! Translates the settings of Kafka 2 and 3 that have an exact equivalent. The current setting wins if both are set.

use super::consistency::STANDARD_AUTHORIZER;
use super::listeners::HostPort;
use super::sources::{RawSetting, RawSettings, raw_text};

const LISTENERS: &str = "listeners";
const ADVERTISED: &str = "advertised.listeners";
const BIND_KEYS: [&str; 2] = ["host.name", "port"];
const ADVERTISED_KEYS: [&str; 2] = ["advertised.host.name", "advertised.port"];
const PORT_DEFAULT: u16 = 9092;

const AUTHORIZERS: [&str; 2] =
    ["kafka.security.authorizer.AclAuthorizer", "kafka.security.auth.SimpleAclAuthorizer"];
const RENAMED: [(&str, &[&str]); 2] = [
    ("delegation.token.master.key", &["delegation.token.secret.key"]),
    (
        "log.message.timestamp.difference.max.ms",
        &["log.message.timestamp.before.max.ms", "log.message.timestamp.after.max.ms"],
    ),
];
/// The beginnings of the keys that Kafka 4 has removed without a replacement, and that protect nothing.
const REMOVED_PREFIXES: [&str; 14] = [
    "auto.include.jmx.reporter",
    "broker.id.generation.enable",
    "control.plane.listener.name",
    "controlled.shutdown.max.retries",
    "controlled.shutdown.retry.backoff.ms",
    "inter.broker.protocol.version",
    "leader.imbalance.per.broker.percentage",
    "log.message.downconversion.enable",
    "log.message.format.version",
    "metrics.jmx.",
    "offsets.commit.required.acks",
    "password.encoder.",
    "reserved.broker.max.id",
    "zookeeper.",
];

pub(super) fn is_removed(key: &str) -> bool {
    BIND_KEYS.contains(&key)
        || ADVERTISED_KEYS.contains(&key)
        || REMOVED_PREFIXES.iter().any(|prefix| key.starts_with(prefix))
}

pub(super) fn translate_names(settings: &mut RawSettings, warnings: &mut Vec<String>) {
    for (old_key, new_keys) in RENAMED {
        let Some(setting) = settings.remove(old_key) else { continue };
        for key in new_keys {
            settings.entry((*key).to_owned()).or_insert_with(|| setting.clone());
        }
    }

    let is_open = raw_text(settings, "allow.everyone.if.no.acl.found")
        .is_some_and(|value| value.eq_ignore_ascii_case("true"));
    if let Some(setting) = settings.get_mut("authorizer.class.name")
        && AUTHORIZERS.contains(&setting.value.trim())
    {
        let consequence =
            if is_open { "everyone may access everything" } else { "only super users have access" };
        warnings.push(format!(
            "{}: using {STANDARD_AUTHORIZER} instead; the ACLs in ZooKeeper are not imported, so {consequence} \
             until you add them with kafka-acls.sh",
            setting.origin
        ));
        STANDARD_AUTHORIZER.clone_into(&mut setting.value);
    }
}

/// Returns whether [`translate_addresses`] would take the advertised address from the old setting.
pub(super) fn has_advertised_host(settings: &RawSettings) -> bool {
    raw_text(settings, ADVERTISED_KEYS[0]).is_some() && raw_text(settings, "process.roles").is_none()
}

/// Builds the listeners from a host and a port. `default_host` is the address to bind if none is given.
pub(super) fn translate_addresses(settings: &mut RawSettings, default_host: &str) {
    let bound = match raw_text(settings, LISTENERS) {
        Some(listeners) => {
            let Some(address) = listeners.strip_prefix("PLAINTEXT://").and_then(HostPort::parse) else {
                return;
            };
            address
        }
        None => address(settings, BIND_KEYS, HostPort { host: default_host.to_owned(), port: PORT_DEFAULT }),
    };
    let advertised = address(settings, ADVERTISED_KEYS, bound.clone());

    match raw_text(settings, ADVERTISED) {
        None => {
            if let Some(setting) = take_as_listener(settings, ADVERTISED_KEYS, &advertised) {
                let listener = RawSetting { value: format!("PLAINTEXT://{bound}"), ..setting.clone() };
                settings.insert(ADVERTISED.to_owned(), setting);
                if raw_text(settings, LISTENERS).is_none() {
                    let listener = take_as_listener(settings, BIND_KEYS, &bound).unwrap_or(listener);
                    settings.insert(LISTENERS.to_owned(), listener);
                }
            }
        }
        // The old settings describe a single listener without TLS or authentication.
        Some(listeners) if listeners.contains(',') || !listeners.starts_with("PLAINTEXT://") => return,
        Some(_) => {}
    }

    // The variables for these two have other uses, so they only count in a configuration of that time.
    let is_old = raw_text(settings, "zookeeper.connect").is_some()
        || BIND_KEYS.iter().filter_map(|key| settings.get(*key)).all(|setting| !setting.origin.is_variable());
    if is_old
        && raw_text(settings, LISTENERS).is_none()
        && let Some(listener) = take_as_listener(settings, BIND_KEYS, &bound)
    {
        settings.insert(LISTENERS.to_owned(), listener);
    }
}

fn address(settings: &RawSettings, [host_key, port_key]: [&str; 2], default: HostPort) -> HostPort {
    let host =
        raw_text(settings, host_key).map_or(default.host, |host| host.trim_matches(['[', ']']).to_owned());
    // Only an empty host is advertised under the name of the machine.
    let host = if host == "0.0.0.0" { String::new() } else { host };
    HostPort { host, port: port(settings, port_key).unwrap_or(default.port) }
}

/// Kubernetes sets `KAFKA_PORT` to a URL if a service is named `kafka`. Such a value stays, and is reported as having no effect.
fn port(settings: &RawSettings, key: &str) -> Option<u16> {
    raw_text(settings, key)?.parse().ok()
}

/// Removes the old settings, and returns the listener that replaces them if there were any.
fn take_as_listener(
    settings: &mut RawSettings,
    [host_key, port_key]: [&str; 2],
    address: &HostPort,
) -> Option<RawSetting> {
    let port = port(settings, port_key).and_then(|_| settings.remove(port_key));
    let host = settings.remove(host_key).filter(|host| !host.value.trim().is_empty());
    Some(RawSetting { value: format!("PLAINTEXT://{address}"), origin: host.or(port)?.origin })
}
