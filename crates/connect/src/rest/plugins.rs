//! The handlers that list the built-in connectors, describe their settings, and validate a configuration.

use klamm_util::ordered::singleton;
use serde_json::{Value as Json, json};

use super::request::{ApiError, ApiResult, Reply, Request};
use crate::connectors::{CLASSES, Class};
use crate::settings::{Config, Definition, hide_secrets, restore_secrets};
use crate::transform::{PREDICATES, TRANSFORMS};
use crate::worker::{Shared, Validation};

const GROUP: &str = "Common";

pub fn list(request: &Request) -> ApiResult {
    let plugin = |class: &str, kind: &str| json!({ "class": class, "type": kind, "version": env!("CARGO_PKG_VERSION") });
    let mut plugins: Vec<Json> =
        CLASSES.iter().flat_map(|class| class.names().map(|name| plugin(name, class.type_name()))).collect();
    if request.has_parameter("connectorsOnly", "false") {
        plugins.extend(TRANSFORMS.map(|class| plugin(class, "transformation")));
        plugins.extend(PREDICATES.map(|class| plugin(class, "predicate")));
    }
    Reply::ok(plugins.into())
}

pub fn definitions(worker: &Shared, class: &str) -> ApiResult {
    Class::named(class).ok_or_else(|| ApiError::new(404, format!("Unknown plugin {class}")))?;
    let config: Config = singleton(("connector.class".to_owned(), class.to_owned()));
    let definitions = Validation::offline(worker, "", &config).definitions;
    Reply::ok(definitions.iter().map(|(key, definition)| describe(key, definition)).collect())
}

/// The response has Java's fields. With `warnings=true`, it has that field too.
pub async fn validate(worker: &Shared, class: &str, request: &Request) -> ApiResult {
    let mut config = request.config()?;
    let given = config.entry("connector.class".to_owned()).or_insert_with(|| class.to_owned()).clone();
    let found = Class::of(&config).ok_or_else(|| ApiError::bad_request(Class::unknown(&config).message))?;
    if Class::named(class).is_none_or(|requested| requested.name != found.name) {
        return Err(ApiError::bad_request(format!("The configuration's connector.class is not {class}")));
    }

    let name = config.get("name").cloned().unwrap_or_default();
    let configs = worker.configs.read().await?;
    let validation =
        match restore_secrets(&mut config, configs.connectors.get(&name).map(|stored| &stored.config)) {
            Ok(()) => Validation::online(worker, &name, &config).await,
            Err(problem) => Validation { problems: vec![problem], ..Validation::default() },
        };

    let Validation { mut definitions, problems, warnings, .. } = validation;
    for problem in &problems {
        let unknown = Definition { kind: "STRING", default: None, is_required: false, choices: Vec::new() };
        definitions.entry(problem.key.clone()).or_insert(unknown);
    }

    let shown = hide_secrets(&config);
    let entries = definitions.iter().map(|(key, definition)| {
        let errors: Json = problems.iter().filter(|problem| problem.key == *key).map(|problem| problem.message.as_str()).collect();
        let value = shown.get(key).or(definition.default.as_ref());
        json!({
            "definition": describe(key, definition),
            "value": { "name": key, "value": value, "recommended_values": definition.choices, "errors": errors, "visible": true },
        })
    });

    let mut body = json!({ "name": given, "error_count": problems.len(), "groups": [GROUP], "configs": entries.collect::<Json>() });
    if request.has_parameter("warnings", "true") {
        body["warnings"] = warnings.into();
    }
    Reply::ok(body)
}

fn describe(key: &str, definition: &Definition) -> Json {
    json!({
        "name": key,
        "type": definition.kind,
        "required": definition.is_required,
        "default_value": definition.default,
        "importance": if definition.is_required { "HIGH" } else { "MEDIUM" },
        "documentation": "See the page \"Connectors\" in Klamm's manual.",
        "group": GROUP,
        "width": "NONE",
        "display_name": key,
        "dependents": [],
        "order_in_group": -1,
    })
}
