//! The handlers that create, change and describe connectors.

use std::collections::BTreeMap;

use klamm_admin::connect::config_from_json;
use klamm_http::lenient::{from_object, or_default};
use klamm_util::ordered::CollectOrdered as _;
use serde::Deserialize;
use serde_json::{Value as Json, json};

use super::request::{ApiError, ApiResult, Reply, Request};
use super::status::{ConnectorStatus, InstanceStatus};
use crate::connectors::Class;
use crate::settings::{Config, Problem, hide_secrets, restore_secrets};
use crate::store::{Change, Configs, Status, StatusKey, StoredConnector, TargetState};
use crate::worker::{Shared, Validation, task_count};

/// A name is part of a group ID and of a transactional ID.
const NAME_BYTES_MAX: usize = 200;

type Statuses = BTreeMap<StatusKey, Status>;

/// The body of a request that creates a connector. The fields that stay JSON have their own error messages.
#[derive(Default, Deserialize)]
#[serde(default)]
struct NewConnector<'a> {
    #[serde(deserialize_with = "or_default")]
    name: &'a str,
    config: Json,
    initial_state: Json,
}

pub async fn find(worker: &Shared, name: &str) -> ApiResult<StoredConnector> {
    existing(&*worker.configs.read().await?, name).cloned()
}

pub async fn list(worker: &Shared, request: &Request) -> ApiResult {
    let configs = worker.configs.read().await?;
    let has_info = request.has_parameter("expand", "info");
    let statuses =
        if request.has_parameter("expand", "status") { Some(worker.statuses.read().await?) } else { None };
    if !has_info && statuses.is_none() {
        return Reply::ok(configs.connectors.keys().map(String::as_str).collect());
    }
    let expanded = configs.connectors.iter().map(|(name, connector)| {
        let info = has_info.then(|| ("info", info(name, connector)));
        let status =
            statuses.as_ref().map(|statuses| ("status", json!(status_of(name, connector, statuses))));
        (
            name.clone(),
            Json::Object(
                info.into_iter().chain(status).map(|(key, part)| (key.to_owned(), part)).collect_ordered(),
            ),
        )
    });
    Reply::ok(Json::Object(expanded.collect_ordered()))
}

pub fn info(name: &str, connector: &StoredConnector) -> Json {
    let tasks: Json = tasks_of(connector).map(|task| json!({ "connector": name, "task": task })).collect();
    json!({ "name": name, "config": hide_secrets(&connector.config), "tasks": tasks, "type": type_of(connector) })
}

pub async fn config(worker: &Shared, name: &str) -> ApiResult {
    Reply::ok(json!(hide_secrets(&find(worker, name).await?.config)))
}

pub async fn create(worker: &Shared, request: &Request) -> ApiResult {
    let fields = request
        .body
        .as_object()
        .ok_or_else(|| ApiError::bad_request("The body must be an object with a name and a config"))?;
    if let Some(key) = fields
        .keys()
        .find(|key| !["name", "config", "initial_state", "tasks", "type"].contains(&key.as_str()))
    {
        return Err(ApiError::bad_request(format!(
            "The body has the unknown field {key:?}; settings belong in \"config\""
        )));
    }

    let body: NewConnector<'_> = from_object(&request.body).unwrap_or_default();
    let name = body.name.trim();
    let config = config_from_json(&body.config).map_err(ApiError::bad_request)?;
    let target = match &body.initial_state {
        Json::Null => TargetState::Running,
        state => state
            .as_str()
            .and_then(TargetState::parse)
            .ok_or_else(|| ApiError::bad_request("initial_state must be RUNNING, PAUSED or STOPPED"))?,
    };

    let check_is_new = |configs: &Configs| match configs.connectors.contains_key(name) {
        true => Err(ApiError::new(409, format!("Connector {name} already exists"))),
        false => Ok(()),
    };
    check_is_new(&*worker.configs.read().await?)?;
    let config = checked(worker, name, config, None).await?;

    // Another request may have taken the name during the validation.
    let changes = || vec![Change::SetTarget(name, target), Change::Configure(name, &config)];
    worker.configs.update(&|configs| check_is_new(configs).map(|()| changes())).await?;
    Ok(Reply { status: 201, body: info(name, &StoredConnector { config, revision: 0, target }) })
}

pub async fn put(worker: &Shared, name: &str, config: Config) -> ApiResult {
    let configs = worker.configs.read().await?;
    let config = checked(worker, name, config, configs.connectors.get(name)).await?;
    let before = worker.configs.update::<ApiError>(&|_| Ok(vec![Change::Configure(name, &config)])).await?;
    let target = before.connectors.get(name).map(|connector| connector.target);
    let connector = StoredConnector { config, revision: 0, target: target.unwrap_or(TargetState::Running) };
    Ok(Reply { status: if target.is_some() { 200 } else { 201 }, body: info(name, &connector) })
}

/// Sets the given keys, and removes those that are null.
pub async fn patch(worker: &Shared, name: &str, request: &Request) -> ApiResult {
    let changed = request.config()?;
    loop {
        let stored = find(worker, name).await?;
        let mut config = stored.config.clone();
        config.retain(|key, _| request.body.get(key).is_none());
        config.extend(changed.clone());
        let config = checked(worker, name, config, Some(&stored)).await?;
        let is_unchanged = |configs: &Configs| {
            configs.connectors.get(name).is_some_and(|current| current.revision == stored.revision)
        };
        let decide = |configs: &Configs| {
            Ok(Vec::from_iter(is_unchanged(configs).then_some(Change::Configure(name, &config))))
        };
        if is_unchanged(&*worker.configs.update::<ApiError>(&decide).await?) {
            return Reply::ok(info(name, &StoredConnector { config, ..stored }));
        }
    }
}

pub async fn delete(worker: &Shared, name: &str) -> ApiResult {
    worker.configs.update(&|configs| existing(configs, name).map(|_| vec![Change::Delete(name)])).await?;
    Reply::empty(204)
}

pub async fn set_target(worker: &Shared, name: &str, target: TargetState) -> ApiResult {
    worker
        .configs
        .update(&|configs| existing(configs, name).map(|_| vec![Change::SetTarget(name, target)]))
        .await?;
    Reply::empty(if target == TargetState::Stopped { 204 } else { 202 })
}

/// Restarts the tasks. A connector has no instance of its own, so they are restarted even without `includeTasks`.
pub async fn restart(worker: &Shared, name: &str, request: &Request) -> ApiResult {
    let is_only_for_failed = request.has_parameter("onlyFailed", "true");
    let mut status = status(worker, name).await?;
    let changes = |connector: &StoredConnector| {
        // A stopped connector has no tasks, but it can have failed to fence its last one.
        (0..task_count(&connector.config))
            .map(|task| Change::RestartTask { connector: name, task, is_only_for_failed })
            .collect()
    };
    worker.configs.update(&|configs| existing(configs, name).map(changes)).await?;
    if !is_only_for_failed && !request.has_parameter("includeTasks", "true") {
        return Reply::empty(204);
    }
    for instance in status.tasks.iter_mut().chain([&mut status.connector]) {
        if !is_only_for_failed || instance.has_failed() {
            instance.state = "RESTARTING".to_owned();
        }
    }
    Ok(Reply { status: 202, body: json!(status) })
}

pub async fn restart_task(worker: &Shared, name: &str, task: u32) -> ApiResult {
    let decide = |configs: &Configs| match tasks_of(existing(configs, name)?).contains(&task) {
        true => Ok(vec![Change::RestartTask { connector: name, task, is_only_for_failed: false }]),
        false => Err(ApiError::new(404, format!("Unknown task: {name}-{task}"))),
    };
    worker.configs.update(&decide).await?;
    Reply::empty(204)
}

pub async fn status(worker: &Shared, name: &str) -> ApiResult<ConnectorStatus> {
    Ok(status_of(name, &find(worker, name).await?, &worker.statuses.read().await?))
}

pub async fn task_status(worker: &Shared, name: &str, task: u32) -> ApiResult {
    let status = status(worker, name).await?;
    match status.tasks.iter().find(|instance| instance.task == Some(task)) {
        Some(instance) => Reply::ok(json!(instance)),
        None => Err(ApiError::new(404, format!("No status found for task {name}-{task}"))),
    }
}

pub async fn tasks(worker: &Shared, name: &str) -> ApiResult {
    let connector = find(worker, name).await?;
    let config = hide_secrets(&connector.config);
    Reply::ok(
        tasks_of(&connector)
            .map(|task| json!({ "id": { "connector": name, "task": task }, "config": config }))
            .collect(),
    )
}

pub async fn topics(worker: &Shared, name: &str) -> ApiResult {
    Reply::ok(json!({ name: { "topics": used_topics(worker, name).await? } }))
}

pub async fn reset_topics(worker: &Shared, name: &str) -> ApiResult {
    let keys = used_topics(worker, name)
        .await?
        .into_iter()
        .map(|topic| (StatusKey::Topic(name.to_owned(), topic), None));
    worker.statuses.write(&keys.collect::<Vec<_>>()).await?;
    Reply::empty(202)
}

async fn used_topics(worker: &Shared, name: &str) -> ApiResult<Vec<String>> {
    let topics = worker.statuses.read().await?.into_keys().filter_map(|key| match key {
        StatusKey::Topic(connector, topic) if connector == name => Some(topic),
        _ => None,
    });
    Ok(topics.collect())
}

/// Validates a configuration, and returns it as it is to be stored.
async fn checked(
    worker: &Shared,
    name: &str,
    mut config: Config,
    stored: Option<&StoredConnector>,
) -> ApiResult<Config> {
    if name.is_empty()
        || name.len() > NAME_BYTES_MAX
        || name.contains(char::is_control)
        || name.trim() != name
    {
        return Err(ApiError::bad_request(format!(
            "A connector needs a name of at most {NAME_BYTES_MAX} bytes, without control characters or surrounding spaces"
        )));
    }
    if config.insert("name".to_owned(), name.to_owned()).is_some_and(|given| given.trim() != name) {
        return Err(ApiError::bad_request(format!(
            "The name in the configuration differs from the connector's name, {name}"
        )));
    }

    let invalid = |problems: &[Problem]| {
        ApiError::bad_request(format!(
            "Connector configuration is invalid and contains the following {} error(s):\n{}",
            problems.len(),
            Problem::join(problems)
        ))
    };
    restore_secrets(&mut config, stored.map(|stored| &stored.config))
        .map_err(|problem| invalid(&[problem]))?;
    let validation = Validation::online(worker, name, &config).await;
    if !validation.problems.is_empty() {
        return Err(invalid(&validation.problems));
    }

    validation.warnings.iter().for_each(|warning| tracing::warn!("connector {name}: {warning}"));
    if !validation.ignored_keys.is_empty() {
        tracing::info!(
            "connector {name}: these settings apply only to Java, and have no effect: {}",
            validation.ignored_keys.join(", ")
        );
    }
    Ok(config)
}

fn existing<'a>(configs: &'a Configs, name: &str) -> ApiResult<&'a StoredConnector> {
    configs.connectors.get(name).ok_or_else(|| ApiError::new(404, format!("Connector {name} not found")))
}

fn tasks_of(connector: &StoredConnector) -> std::ops::Range<u32> {
    let has_tasks = connector.target != TargetState::Stopped && Class::of(&connector.config).is_some();
    0..if has_tasks { task_count(&connector.config) } else { 0 }
}

fn type_of(connector: &StoredConnector) -> &'static str {
    Class::of(&connector.config).map_or("unknown", Class::type_name)
}

fn status_of(name: &str, connector: &StoredConnector, statuses: &Statuses) -> ConnectorStatus {
    let describe = |key: StatusKey| InstanceStatus::new(&key, statuses.get(&key));

    // A task that is no longer wanted is listed until it has ended.
    let key = |task| StatusKey::Task(name.to_owned(), task);
    let wanted = tasks_of(connector);
    let ending = statuses.range(key(wanted.end)..=key(u32::MAX)).map(|(key, _)| key.clone());
    ConnectorStatus {
        name: name.to_owned(),
        type_name: type_of(connector),
        connector: describe(StatusKey::Connector(name.to_owned())),
        tasks: wanted.map(key).chain(ending).map(describe).collect(),
    }
}
