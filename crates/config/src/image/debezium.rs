//! The variables of Debezium's image, which have no prefix.

use super::context::{Context, VariableProblem};
use super::variables::DEBEZIUM_IDS;
use crate::quorum::listed_controllers;

const ROLE: &str = "NODE_ROLE";
const SETTINGS: [(&str, &str); 5] = [
    ("ZOOKEEPER_CONNECT", "zookeeper.connect"),
    ("HOST_NAME", "host.name"),
    ("PORT", "port"),
    ("ADVERTISED_HOST_NAME", "advertised.host.name"),
    ("ADVERTISED_PORT", "advertised.port"),
];

pub(super) fn apply(context: &mut Context<'_>) -> Result<(), VariableProblem> {
    let ids = DEBEZIUM_IDS.map(|variable| (variable, "node.id"));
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
