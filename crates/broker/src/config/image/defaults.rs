//! The defaults for the listeners, the quorum, the data directory and the cluster id.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use super::context::{Context, VariableProblem, is_for_bitnami};
use super::variables::{ALIASES, CLUSTER_IDS, INITIAL_CONTROLLERS, SETTINGS_IN_FILES};
use crate::config::listeners::HostPort;
use crate::config::sources::{Image, Origin};

const LISTENERS: &str = "listeners";
const ADVERTISED: &str = "advertised.listeners";
const ROLES: &str = "process.roles";
const VOTERS: &str = "controller.quorum.voters";
const SERVERS: &str = "controller.quorum.bootstrap.servers";
const LISTENERS_DEFAULT: &str = "PLAINTEXT://:9092";
const ADVERTISED_DEFAULT: &str = "PLAINTEXT://localhost:9092";
/// The id with which Apache's image formats its directories if `CLUSTER_ID` is not set.
const CLUSTER_ID_DEFAULT: &str = "5L6g3nShT-eMCtK--X86sw";

pub(super) fn apply(context: &mut Context<'_>) -> Result<(), VariableProblem> {
    refuse_commands(context)?;
    for (variable, key) in ALIASES {
        if let Some(value) = context.variable(variable)? {
            context.derive(variable, key, value);
        }
    }
    for (variable, key) in SETTINGS_IN_FILES {
        if context.sources.variable(&format!("{variable}_FILE")).is_some()
            && let Some(value) = context.variable(variable)?
        {
            context.settings.remove(key);
            context.derive(variable, key, value);
        }
    }
    use_initial_controllers(context)?;
    complete_listeners(context);
    if context.image == Image::DropIn {
        refuse_zookeeper(context)?;
        add_drop_in_defaults(context);
    }
    Ok(())
}

/// Refuses Bitnami's `…_COMMAND` variables. The entry point of the drop-in image runs the ones that it knows and removes them.
/// To ignore another one could give several nodes the same id.
fn refuse_commands(context: &Context<'_>) -> Result<(), VariableProblem> {
    let is_command =
        |name: &str| name == "BROKER_ID_COMMAND" || name.starts_with("KAFKA_") && name.ends_with("_COMMAND");
    match context.sources.environment.iter().find(|(name, value)| is_command(name) && !value.is_empty()) {
        Some((name, _)) => Err((
            name.clone(),
            "is a shell command that this entry point does not run; set the value itself".to_owned(),
        )),
        None => Ok(()),
    }
}

/// Without this check, each broker of a ZooKeeper cluster would start as a cluster of its own.
fn refuse_zookeeper(context: &Context<'_>) -> Result<(), VariableProblem> {
    match context.text("zookeeper.connect").is_some() && context.text(ROLES).is_none() {
        true => Err((
            "zookeeper.connect".to_owned(),
            "Klamm does not use ZooKeeper; remove this setting to run a single node, or configure KRaft with \
             process.roles (in Testcontainers, select the KRaft mode)"
                .to_owned(),
        )),
        false => Ok(()),
    }
}

/// Takes the list of controllers from Bitnami's `ID@HOST:PORT:DIRECTORY_ID` entries. The nodes choose their own directory ids.
fn use_initial_controllers(context: &mut Context<'_>) -> Result<(), VariableProblem> {
    let Some(text) = context.variable(INITIAL_CONTROLLERS)? else { return Ok(()) };
    let address = |entry: &str| HostPort::parse(entry.trim().split_once('@')?.1.rsplit_once(':')?.0);
    let Some(addresses) = text.split(',').map(address).collect::<Option<Vec<_>>>() else {
        return Err((
            INITIAL_CONTROLLERS.to_owned(),
            "must be a list of ID@HOST:PORT:DIRECTORY_ID".to_owned(),
        ));
    };
    // A longer list of bootstrap servers means that the quorum has grown since.
    if context.text(VOTERS).is_none() && context.list(SERVERS).len() <= addresses.len() {
        context.settings.remove(SERVERS);
        let servers: Vec<String> = addresses.iter().map(HostPort::to_string).collect();
        context.derive(INITIAL_CONTROLLERS, SERVERS, servers.join(","));
    }
    Ok(())
}

/// Derives `listeners` and `advertised.listeners` from each other, if a variable sets only one of them.
fn complete_listeners(context: &mut Context<'_>) {
    for key in [LISTENERS, ADVERTISED] {
        // Scripts that join lists leave a comma at the end, or nothing at all.
        if let Some(setting) = context.settings.get_mut(key) {
            setting.value = setting.value.trim().trim_end_matches(',').to_owned();
        }
        if context.text(key).is_none() {
            context.settings.remove(key);
        }
    }
    let variable_of = |key: &str| match &context.settings.get(key)?.origin {
        Origin::Environment(variable) => Some(variable.clone()),
        _ => None,
    };
    let opened = context.listener_names(LISTENERS);
    let are_all_opened = context.listener_names(ADVERTISED).iter().all(|name| opened.contains(name));
    let is_in_cluster = controllers(context).len() > 1 || context.list(ROLES).len() == 1;
    // Listeners from the user's own file are never replaced, because they may require authentication.
    let is_replaceable = has_slim_default_file(context);
    match (variable_of(LISTENERS), variable_of(ADVERTISED)) {
        (None, Some(variable)) if opened.is_empty() || is_replaceable && !are_all_opened => {
            let listeners: Vec<String> =
                context.list(ADVERTISED).iter().map(|entry| on_all_interfaces(entry)).collect();
            context.settings.remove(LISTENERS);
            context.derive(&variable, LISTENERS, listeners.join(","));
        }
        (Some(_), None) if is_replaceable && (is_in_cluster || !are_all_opened) => {
            context.settings.remove(ADVERTISED);
        }
        _ => {}
    }
}

/// Returns whether the settings from the file are only those that the slim image ships.
fn has_slim_default_file(context: &Context<'_>) -> bool {
    let mut from_file =
        context.settings.iter().filter(|(_, setting)| matches!(setting.origin, Origin::File { .. }));
    context.image == Image::Slim
        && from_file.all(|(key, setting)| {
            matches!(
                (key.as_str(), setting.value.as_str()),
                (LISTENERS, LISTENERS_DEFAULT)
                    | (ADVERTISED, ADVERTISED_DEFAULT)
                    | ("log.dirs" | "klamm.http.listener", _)
            )
        })
}

/// Removes the host from `NAME://host:port`. A malformed entry is left for the validation to report.
fn on_all_interfaces(entry: &str) -> String {
    let parsed = entry.split_once("://").and_then(|(name, address)| Some((name, HostPort::parse(address)?)));
    parsed.map_or_else(|| entry.to_owned(), |(name, address)| format!("{name}://:{}", address.port))
}

fn add_drop_in_defaults(context: &mut Context<'_>) {
    if [LISTENERS, ADVERTISED, ROLES].iter().all(|key| context.text(key).is_none()) {
        context.set_default(ADVERTISED, ADVERTISED_DEFAULT);
    }
    context.set_default(LISTENERS, LISTENERS_DEFAULT);
    // The images that this one replaces open no other ports, and a neighbour in the same network namespace may need them.
    context.set_default("klamm.http.listener", "");
    context.set_default("klamm.registry.listener", "");
    // Brokers in other containers may join a controller that is listed under a name which they can reach.
    if controllers(context).iter().any(|address| !is_local(address)) {
        context.set_default("klamm.standalone", "false");
    }
    if log_dirs(context).is_empty() {
        let dir = default_log_dir(context);
        context.settings.remove("log.dirs");
        context.set_default("log.dirs", dir);
    }
    if context.has_bitnami_defaults {
        for key in [
            "offsets.topic.replication.factor",
            "share.coordinator.state.topic.min.isr",
            "share.coordinator.state.topic.replication.factor",
            "transaction.state.log.min.isr",
            "transaction.state.log.replication.factor",
        ] {
            context.set_default(key, "1");
        }
    }
}

fn controllers(context: &Context<'_>) -> Vec<HostPort> {
    let entries = context.list(if context.text(VOTERS).is_some() { VOTERS } else { SERVERS });
    entries.iter().filter_map(|entry| HostPort::parse(entry.rsplit('@').next()?.trim())).collect()
}

fn is_local(address: &HostPort) -> bool {
    address.is_wildcard()
        || address.host.eq_ignore_ascii_case("localhost")
        || address.host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

fn log_dirs(context: &Context<'_>) -> Vec<PathBuf> {
    ["log.dirs", "log.dir"].iter().flat_map(|key| context.list(key)).map(PathBuf::from).collect()
}

/// Each of the other images has a different default, and the user's volume is mounted for one of them.
fn default_log_dir(context: &Context<'_>) -> &'static str {
    const BITNAMI: &str = "/bitnami/kafka/data";
    const CONFLUENT: &str = "/var/lib/kafka/data";
    // The image does not contain these directories, so they only exist if they are mounted.
    const APACHE: [&str; 2] = ["/tmp/kraft-combined-logs", "/tmp/kafka-logs"];
    let default = if is_for_bitnami(context.sources) { BITNAMI } else { CONFLUENT };
    let candidates = [default, CONFLUENT, APACHE[0], APACHE[1], BITNAMI];
    let with_data = candidates.into_iter().find(|dir| is_formatted(context, Path::new(dir)));
    with_data.or_else(|| APACHE.into_iter().find(|dir| context.exists(Path::new(dir)))).unwrap_or(default)
}

fn is_formatted(context: &Context<'_>, dir: &Path) -> bool {
    context.exists(&dir.join("meta.properties"))
}

/// Returns the id from Bitnami's variables. Without one, the controllers of a new cluster agree on Apache's default id.
pub(super) fn cluster_id(context: &Context<'_>) -> Result<Option<String>, VariableProblem> {
    for variable in CLUSTER_IDS {
        let Some(id) = context.variable(variable)? else { continue };
        if context.sources.accepts_cluster_id(id.trim()) {
            return Ok(Some(id.trim().to_owned()));
        }
        if context.image == Image::DropIn {
            let problem = "must consist of letters, digits and hyphens, like the output of kafka-storage.sh random-uuid";
            return Err((variable.to_owned(), problem.to_owned()));
        }
    }
    let is_one_of_several =
        context.list(ROLES).iter().any(|role| role == "controller") && controllers(context).len() > 1;
    let is_new = !log_dirs(context).iter().any(|dir| is_formatted(context, dir));
    Ok((context.image == Image::DropIn && is_one_of_several && is_new).then(|| CLUSTER_ID_DEFAULT.to_owned()))
}
