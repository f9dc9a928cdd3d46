//! The defaults for the listeners, the quorum and the cluster ID.

use super::context::{Context, VariableProblem};
use super::data_directory::{is_formatted, log_dirs};
use super::replaced::Vendor;
use super::variables::{ALIASES, CLUSTER_IDS, INITIAL_CONTROLLERS, SETTINGS_IN_FILES};
use crate::listeners::HostPort;
use crate::quorum::{INTERNAL_REPLICATION_KEYS, listed_controllers};
use crate::sources::{Image, Origin};
use crate::{kafka_script, legacy};

const LISTENERS: &str = "listeners";
const ADVERTISED: &str = "advertised.listeners";
const ROLES: &str = "process.roles";
const CONTROLLER_NAMES: &str = "controller.listener.names";
const CONTROLLER: &str = "CONTROLLER";
const CONTROLLER_PORT_DEFAULT: u16 = 9093;
/// The listener that `confluentinc/confluent-local` has for clients outside the container.
const HOST_LISTENER: &str = "PLAINTEXT_HOST";
const VOTERS: &str = "controller.quorum.voters";
const SERVERS: &str = "controller.quorum.bootstrap.servers";
const LISTENERS_DEFAULT: &str = "PLAINTEXT://:9092";
const ADVERTISED_DEFAULT: &str = "PLAINTEXT://localhost:9092";
/// The ID with which Apache's image formats its directories if `CLUSTER_ID` is not set.
const CLUSTER_ID_DEFAULT: &str = "5L6g3nShT-eMCtK--X86sw";

pub(super) fn apply(context: &mut Context<'_>, advertises_host_name: bool) -> Result<(), VariableProblem> {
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

    let has_own_listeners = context.text(LISTENERS).is_some();
    translate_old_addresses(context);
    complete_listeners(context);
    if context.image == Image::DropIn {
        let is_unconfigured =
            [LISTENERS, ADVERTISED, ROLES, "zookeeper.connect"].iter().all(|key| context.text(key).is_none());
        if is_unconfigured && !advertises_host_name && controllers(context).len() <= 1 {
            context.set_default(ADVERTISED, ADVERTISED_DEFAULT);
        }
        add_drop_in_defaults(context, has_own_listeners);
    }
    Ok(())
}

/// Refuses Bitnami's `…_COMMAND` variables. The entry point of the drop-in image runs the ones that it knows and removes them.
/// To ignore another one could give several nodes the same ID.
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

/// Applies the address settings of Kafka 2, and the default listener of the images of that time.
fn translate_old_addresses(context: &mut Context<'_>) {
    let is_shipped =
        |key| context.settings.get(key).is_some_and(|setting| matches!(setting.origin, Origin::File { .. }));
    if has_slim_default_file(context)
        && is_shipped(ADVERTISED)
        && legacy::has_advertised_host(context.settings)
    {
        context.settings.remove(ADVERTISED);
    }
    // Debezium's image builds the listeners from these settings in KRaft mode too.
    if context.text(ROLES).is_none() || context.vendor == Some(Vendor::Debezium) {
        legacy::translate_addresses(context.settings, "");
    }

    // Unlike the other images, these two do not open the advertised port.
    let opens_default_port = context.text("zookeeper.connect").is_some()
        && context.text(ROLES).is_none()
        && (context.vendor == Some(Vendor::Debezium)
            || context.has_bitnami_defaults && context.sources.has_bitnami_variables());
    if opens_default_port && context.listener_names(ADVERTISED) == ["PLAINTEXT"] {
        context.set_default(LISTENERS, LISTENERS_DEFAULT);
    }
}

/// Takes the list of controllers from Bitnami's `ID@HOST:PORT:DIRECTORY_ID` entries. The nodes choose their own directory IDs.
fn use_initial_controllers(context: &mut Context<'_>) -> Result<(), VariableProblem> {
    let Some(text) = context.variable(INITIAL_CONTROLLERS)? else { return Ok(()) };
    let Some(addresses) = HostPort::parse_initial_controllers(&text) else {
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

fn add_drop_in_defaults(context: &mut Context<'_>, has_own_listeners: bool) {
    kafka_script::add_port_defaults(context.settings);

    // Only an image that ships the settings of a single node starts without the controller listener's name.
    let relies_on_stock_settings = context.text(CONTROLLER_NAMES).is_none()
        && controllers(context).len() == 1
        && context.list(ROLES).len() != 1;
    add_controller_listener(context, has_own_listeners);
    add_host_listener_defaults(context);

    if context.has_bitnami_defaults || relies_on_stock_settings {
        INTERNAL_REPLICATION_KEYS.iter().for_each(|key| context.set_default(key, "1"));
    }
    if context.vendor == Some(Vendor::Wurstmeister) {
        context.set_default("group.initial.rebalance.delay.ms", "0");
    }
}

/// Supplies the controller listener, as Debezium's image, `confluentinc/confluent-local` and Kafka's stock file do.
fn add_controller_listener(context: &mut Context<'_>, has_own_listeners: bool) {
    let is_in =
        |context: &Context<'_>, key| context.listener_names(key).iter().any(|name| name == CONTROLLER);
    let is_wanted = is_in(context, ADVERTISED)
        || is_in(context, CONTROLLER_NAMES)
        || context.text(CONTROLLER_NAMES).is_none() && context.text("klamm.standalone") == Some("false");
    let is_controller = context.list(ROLES) != ["broker"];

    if is_controller && is_wanted && !has_own_listeners && !is_in(context, LISTENERS) {
        let prefix = format!("{}@", context.node_id());
        let own_entry =
            context.list(VOTERS).iter().find_map(|voter| HostPort::parse(voter.strip_prefix(&prefix)?));
        let port =
            own_entry.or(controllers(context).pop()).map_or(CONTROLLER_PORT_DEFAULT, |address| address.port);

        let mut listeners =
            if context.list(ROLES) == ["controller"] { Vec::new() } else { context.list(LISTENERS) };
        listeners.push(format!("{CONTROLLER}://:{port}"));
        context.settings.remove(LISTENERS);
        context.set_default(LISTENERS, listeners.join(","));
    }
    if is_in(context, LISTENERS) {
        context.set_default(CONTROLLER_NAMES, CONTROLLER);
    }
}

fn add_host_listener_defaults(context: &mut Context<'_>) {
    if !context.listener_names(LISTENERS).iter().any(|name| name == HOST_LISTENER) {
        return;
    }
    let protocols = format!("PLAINTEXT:PLAINTEXT,{HOST_LISTENER}:PLAINTEXT,{CONTROLLER}:PLAINTEXT");
    context.set_default("listener.security.protocol.map", protocols);

    let mut listeners = context.list(LISTENERS);
    listeners.retain(|entry| entry.starts_with("PLAINTEXT"));
    if listeners.iter().any(|entry| entry.contains("//0.0.0.0:")) && controllers(context).len() <= 1 {
        context.set_default(ADVERTISED, listeners.join(",").replace("//0.0.0.0:", "//localhost:"));
    }
}

fn controllers(context: &Context<'_>) -> Vec<HostPort> {
    listed_controllers(context.settings)
}

/// Returns the ID from Bitnami's variables. Without one, the controllers of a new cluster agree on Apache's default ID.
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
    let is_one_of_several = context.list(ROLES) != ["broker"] && controllers(context).len() > 1;
    let is_new = !log_dirs(context).iter().any(|dir| is_formatted(context, dir));
    Ok((context.image == Image::DropIn && is_one_of_several && is_new).then(|| CLUSTER_ID_DEFAULT.to_owned()))
}
