//! The variables of Debezium's image, which have no prefix.

use super::context::{Context, VariableProblem};
use super::data_directory::log_dirs;
use crate::config::quorum::listed_controllers;
use crate::config::sources::Origin;

const ROLE: &str = "NODE_ROLE";
const IDS: [&str; 2] = ["NODE_ID", "BROKER_ID"];
const SETTINGS: [(&str, &str); 5] = [
    ("ZOOKEEPER_CONNECT", "zookeeper.connect"),
    ("HOST_NAME", "host.name"),
    ("PORT", "port"),
    ("ADVERTISED_HOST_NAME", "advertised.host.name"),
    ("ADVERTISED_PORT", "advertised.port"),
];

pub(super) fn apply(context: &mut Context<'_>) -> Result<(), VariableProblem> {
    let ids = IDS.map(|variable| (variable, "node.id"));
    let ids = if context.text("broker.id").is_some() { &[][..] } else { &ids };
    for (variable, key) in SETTINGS.iter().chain(ids) {
        // Other software uses the same names.
        let is_valid = |value: &String| *key != "node.id" || value.trim().parse::<u32>().is_ok();
        if let Some(value) = context.variable(variable)?.filter(is_valid) {
            context.derive(variable, key, value);
        }
    }

    // Any other value means both roles, which is also Klamm's default.
    if let Some(role @ ("broker" | "controller")) = context.variable(ROLE)?.as_deref()
        && !listed_controllers(context.settings).is_empty()
    {
        context.derive(ROLE, "process.roles", role);
    }
    Ok(())
}

/// Keeps the id of a single node that an earlier release has started with the default id, without reading these variables.
pub(super) fn keep_stored_id(context: &mut Context<'_>) {
    let Some(Origin::Environment(variable)) =
        context.settings.get("node.id").map(|setting| setting.origin.clone())
    else {
        return;
    };
    let is_single = listed_controllers(context.settings).is_empty();
    let stored = log_dirs(context).iter().find_map(|dir| context.sources.stored_node_id(dir));

    if IDS.contains(&variable.as_str()) && is_single && stored == Some(1) && context.node_id() != "1" {
        context.settings.remove("node.id");
        context.warn(&variable, "has no effect, because the data belongs to node 1");
    }
}
