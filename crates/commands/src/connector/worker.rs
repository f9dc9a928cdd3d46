//! The operations on a worker that take more than one request.

use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use klamm_admin::collections::valid_items;
use klamm_admin::connect::{
    ConnectApi, ConnectError, ConnectorConfig, ConnectorStatus, URL_KEY, config_from_json, connector_path,
};
use klamm_client::Bootstrap;
use klamm_client::schema_registry::escape;
use klamm_http::ClientLogin;
use klamm_http::lenient::{from_object, or_default};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::support::exit::usage_error;
use crate::support::report::printable;
use crate::support::session::Session;

const DEFAULT_URL: &str = "http://127.0.0.1:8083";
/// This is longer than the 90 s after which a worker gives up on a request.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(100);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A status does not say which run of a task it describes. After this time, it is that of the new run.
const RESTART_TIME: Duration = Duration::from_secs(2);

/// A setting, and what is wrong with it.
pub(super) type Problem = (String, String);

/// How far a connector has read in one partition. The connector's class defines both documents.
#[derive(Clone, Default, PartialEq, Deserialize, Serialize)]
#[serde(default)]
pub(super) struct PartitionOffset {
    pub(super) partition: Value,
    pub(super) offset: Value,
}

#[derive(Deserialize)]
struct OffsetsResponse {
    offsets: Vec<PartitionOffset>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ValidationResponse {
    #[serde(deserialize_with = "valid_items")]
    warnings: Vec<String>,
    #[serde(deserialize_with = "valid_items")]
    configs: Vec<ValidatedSetting>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ValidatedSetting {
    #[serde(deserialize_with = "or_default")]
    value: Option<ValidatedValue>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ValidatedValue {
    #[serde(deserialize_with = "or_default")]
    name: Option<String>,
    #[serde(deserialize_with = "valid_items")]
    errors: Vec<String>,
}

/// The states of a source's tables.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct TableListing {
    #[serde(deserialize_with = "valid_items")]
    tables: Vec<Table>,
    #[serde(deserialize_with = "or_default")]
    has_gap: bool,
    #[serde(deserialize_with = "or_default")]
    pub(super) pending_requests: Option<u64>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Table {
    #[serde(deserialize_with = "or_default")]
    pub(super) name: String,
    #[serde(deserialize_with = "or_default")]
    pub(super) state: String,
    #[serde(deserialize_with = "or_default")]
    pub(super) reason: Option<String>,
}

impl TableListing {
    pub(super) fn tables(&self) -> impl Iterator<Item = &Table> {
        self.tables.iter()
    }

    pub(super) fn has_gap(&self) -> bool {
        self.has_gap
    }
}

pub(super) struct Worker {
    pub(super) api: ConnectApi,
    timeout: Duration,
}

impl Worker {
    pub(super) fn new(url: Option<&str>, session: &Session, timeout: Option<Duration>) -> Result<Self> {
        let url = url.or(session.properties.get(URL_KEY)).unwrap_or(DEFAULT_URL);
        let properties = Bootstrap::from(&session.properties).common()?;
        let login = ClientLogin::of_client(&properties);
        let timeout = timeout.unwrap_or(DEFAULT_TIMEOUT);
        let api = ConnectApi::new(url, properties, timeout).map_err(usage_error)?.with_login(login);
        Ok(Self { api, timeout })
    }

    /// Returns a connector's configuration, or `None` if the connector does not exist.
    pub(super) async fn find(&self, name: &str) -> Result<Option<ConnectorConfig>> {
        match self.api.call("GET", &connector_path(name, "/config"), None).await {
            Err(ConnectError::Refused { status: 404, .. }) => Ok(None),
            config => Ok(Some(config_from_json(&config?)?)),
        }
    }

    pub(super) async fn offsets(&self, name: &str) -> Result<Vec<PartitionOffset>> {
        let response = self.api.call("GET", &connector_path(name, "/offsets"), None).await?;
        Ok(OffsetsResponse::deserialize(response).context("the worker's response has no offsets")?.offsets)
    }

    pub(super) async fn tables(&self, name: &str) -> Result<TableListing> {
        match self.api.call("GET", &connector_path(name, "/tables"), None).await {
            Err(ConnectError::Refused { status: 404, .. }) if self.find(name).await?.is_some() => {
                bail!("{} is Java's worker, which cannot do this", self.api.address())
            }
            listing => Ok(read_response(&listing?)),
        }
    }

    /// Returns the problems of a configuration, and prints its warnings.
    pub(super) async fn validate(&self, config: &ConnectorConfig) -> Result<Vec<Problem>> {
        let class = config
            .get("connector.class")
            .ok_or_else(|| usage_error("the configuration has no connector.class"))?;
        let path = format!("/connector-plugins/{}/config/validate?warnings=true", escape(class.trim()));
        let response: ValidationResponse =
            read_response(&self.api.call("PUT", &path, Some(&json!(config))).await?);
        for warning in &response.warnings {
            tracing::warn!("{}", printable(warning));
        }

        let mut problems = Vec::new();
        for value in response.configs.into_iter().filter_map(|setting| setting.value) {
            let key = value.name.unwrap_or_default();
            problems.extend(value.errors.into_iter().map(|message| (key.clone(), message)));
        }
        Ok(problems)
    }

    /// Waits until a source that has been told how to bridge a gap no longer reports that failure.
    pub(super) async fn wait_past_gap(&self, name: &str) -> Result<()> {
        let deadline = Instant::now() + self.timeout;
        while self.tables(name).await?.has_gap() {
            if Instant::now() >= deadline {
                bail!("{} has not restarted; see klamm connector status", printable(name));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    pub(super) async fn status_after_restart(&self, name: &str) -> Result<ConnectorStatus> {
        tokio::time::sleep(RESTART_TIME).await;
        Ok(self.api.status(name).await?)
    }

    /// Requests the state `RUNNING`, `PAUSED` or `STOPPED`, and waits for it.
    pub(super) async fn set_state(&self, name: &str, state: &str) -> Result<ConnectorStatus> {
        let suffix = match state {
            "PAUSED" => "/pause",
            "STOPPED" => "/stop",
            _ => "/resume",
        };
        self.api.call("PUT", &connector_path(name, suffix), None).await?;
        self.wait_for(name, state).await
    }

    /// Waits until the connector and its tasks have reached a state, or cannot reach it because they have failed.
    pub(super) async fn wait_for(&self, name: &str, state: &str) -> Result<ConnectorStatus> {
        let deadline = Instant::now() + self.timeout;
        loop {
            let current = match self.api.status(name).await {
                // Java's worker has no status for a connector that it has not started yet.
                Err(ConnectError::Refused { status: 404, .. }) => "UNASSIGNED".to_owned(),
                Ok(status) if has_settled(&status, state) => return Ok(status),
                status => status?.worst().state.clone(),
            };
            if Instant::now() >= deadline {
                bail!("{} is still {current} instead of {state} on {}", printable(name), self.api.address());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Reads the body of a response. Anything other than an object is read like an object without fields.
pub(super) fn read_response<T: DeserializeOwned + Default>(body: &Value) -> T {
    from_object(body).unwrap_or_default()
}

fn has_settled(status: &ConnectorStatus, state: &str) -> bool {
    if state == "STOPPED" {
        return status.connector.state == state && status.tasks.is_empty();
    }
    let is_settled = |current: &str| {
        [state, "FAILED", "RETRYING"].contains(&current) || [state, current] == ["RUNNING", "WARNING"]
    };
    let are_tasks_settled = status.tasks.iter().all(|(_, task)| is_settled(&task.state));
    let has_enough_tasks = !status.tasks.is_empty() || status.connector.state != "RUNNING";
    is_settled(&status.connector.state) && are_tasks_settled && has_enough_tasks
}

/// Returns one line for each problem.
pub(super) fn describe_problems(problems: &[Problem]) -> String {
    let lines = problems.iter().map(|(key, message)| printable(&format!("  {key}: {message}")));
    lines.collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_odd_field_does_not_hide_the_others() {
        let configs = json!([null, { "value": { "name": 1, "errors": [null, "missing"] } }]);
        let response: ValidationResponse = read_response(&json!({ "warnings": 0, "configs": configs }));
        assert_eq!(response.configs[0].value.as_ref().unwrap().errors, ["missing"]);

        let listing: TableListing = read_response(&json!({ "tables": [{ "name": "a", "state": null }] }));
        assert_eq!(listing.tables[0].name, "a");
    }
}
