//! The config topic, which holds each connector's configuration, its target state and the requests to it.
//!
//! Workers have no leader. A change is a conditional append, as in the schema registry (ADR 0023): a decision on the
//! view that ends at offset N is the first batch of the producer `FIRST_PRODUCER_ID + N`, and a partition accepts only
//! one such batch. A worker that loses makes its decision again.

use std::collections::BTreeMap;
use std::sync::Arc;

use klamm_http::lenient::{from_object, or_default};
use klamm_protocol::ids::{ProducerEpoch, ProducerId};
use klamm_protocol::records::BatchBuilder;
use klamm_util::ordered::CollectOrdered;
use serde::{Deserialize, Serialize};
use serde_json::{Value as Json, json};
use tokio::sync::watch;

use super::log::{CompactedLog, View};
use super::snapshots::{SnapshotRange, TableRequest};
use super::topic::{Cluster, TopicSpec};
use crate::error::{TaskError, TaskResult};
use crate::settings::Config;

/// A cluster assigns producer IDs from 0 upwards, and never reaches this value.
const FIRST_PRODUCER_ID: i64 = 1 << 62;
const RETRY_MS: u64 = 20;
/// A header with a random value, by which a worker recognizes its own records.
const WRITE_ID_HEADER: &str = "klamm-write";
const LAYOUT_KEY: &str = "klamm-layout";

pub struct ConfigStore {
    log: CompactedLog,
    latest: watch::Sender<Arc<Configs>>,
}

/// The contents of the config topic at one offset.
#[derive(Default)]
pub struct Configs {
    pub connectors: BTreeMap<String, StoredConnector>,
    /// The number of partitions of the offsets topic that are in use. It never changes, even if the topic grows.
    pub offset_partitions: Option<i32>,
    view: Arc<View>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredConnector {
    pub config: Config,
    /// The offset of the configuration's record.
    pub revision: i64,
    pub target: TargetState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TargetState {
    Running,
    Paused,
    Stopped,
}

/// The latest request to restart a task.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Restart {
    pub offset: i64,
    pub is_only_for_failed: bool,
}

pub enum Change<'a> {
    Configure(&'a str, &'a Config),
    SetTarget(&'a str, TargetState),
    RestartTask {
        connector: &'a str,
        task: u32,
        is_only_for_failed: bool,
    },
    Delete(&'a str),
    PinOffsetPartitions(i32),
    /// Has a connector's name.
    SetTableRequests(&'a str, Vec<TableRequest>),
    /// Has a topic's name.
    SetSnapshotRange(&'a str, Option<SnapshotRange>),
}

/// The value of a `target-state-` record.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct TargetStateValue<'a> {
    /// The state for older Java workers, which do not know `STOPPED`.
    #[serde(deserialize_with = "or_default")]
    state: Option<&'a str>,
    #[serde(rename = "state.v2", deserialize_with = "or_default")]
    state_v2: Option<&'a str>,
}

#[derive(Serialize, Deserialize)]
struct RestartValue {
    #[serde(rename = "only-failed")]
    is_only_for_failed: bool,
}

#[derive(Serialize, Deserialize)]
struct RequestsValue {
    requests: Vec<TableRequest>,
}

#[derive(Serialize, Deserialize)]
struct LayoutValue {
    #[serde(rename = "offset.partitions")]
    offset_partitions: i32,
}

impl ConfigStore {
    pub fn new(cluster: &Cluster, topic: &TopicSpec) -> Self {
        Self { log: CompactedLog::new(cluster, topic, 0), latest: watch::Sender::default() }
    }

    pub fn topic(&self) -> &str {
        &self.log.topic.name
    }

    /// Returns a receiver of the newest state that any caller has read.
    pub fn subscribe(&self) -> watch::Receiver<Arc<Configs>> {
        self.latest.subscribe()
    }

    pub async fn read(&self) -> TaskResult<Arc<Configs>> {
        let view = self.log.read().await?;
        self.latest.send_if_modified(|latest| {
            let is_newer = view.topic_id != latest.view.topic_id || view.end > latest.view.end;
            if is_newer {
                *latest = Arc::new(Configs::parse(view, &latest.view));
            }
            is_newer
        });
        Ok(self.latest.borrow().clone())
    }

    /// Writes the changes that `decide` returns for the current state, atomically, and returns the state that the
    /// decision was made on. The caller must apply a timeout.
    pub async fn update<'a, E: From<TaskError>>(
        &self,
        decide: &(dyn Fn(&Configs) -> Result<Vec<Change<'a>>, E> + Sync),
    ) -> Result<Arc<Configs>, E> {
        loop {
            let configs = self.read().await?;
            let records: Vec<_> =
                decide(&configs)?.iter().flat_map(|change| change.records(&configs)).collect();
            if records.is_empty() || self.append(&configs.view, &records).await? {
                return Ok(configs);
            }
        }
    }

    /// Returns whether the records were written directly after `view`.
    async fn append(&self, view: &View, records: &[(String, Option<String>)]) -> TaskResult<bool> {
        let CompactedLog { cluster, partition, .. } = &self.log;
        let mut batch =
            BatchBuilder::new().producer(ProducerId(FIRST_PRODUCER_ID | view.end), ProducerEpoch(0), 0);
        let write_id = cluster.runtime.random().to_be_bytes();
        for (key, value) in records {
            batch.push(
                cluster.runtime.wall().0,
                Some(key.as_bytes()),
                value.as_deref().map(str::as_bytes),
                &[(WRITE_ID_HEADER.as_bytes(), Some(&write_id[..]))],
            );
        }
        let batch = batch.build();

        loop {
            // Only the log shows who has won, because a broker acknowledges an apparent duplicate.
            if let Err(error @ TaskError::Fatal(_)) =
                cluster.admin.append_batch(partition, batch.clone()).await.map_err(TaskError::from)
            {
                return Err(error);
            }

            let current = self.read().await?;
            if current.view.topic_id != view.topic_id {
                return Ok(false);
            }
            if current.view.end > view.end {
                let (written, _) = cluster.admin.read_batches(partition, view.end).await?;
                return Ok(written
                    .iter()
                    .next()
                    .is_some_and(|first| first.header(WRITE_ID_HEADER) == Some(&write_id[..])));
            }
            cluster.sleep(RETRY_MS).await;
        }
    }
}

impl Configs {
    /// Damaged records are skipped. Those that are newer than `previous` are logged.
    fn parse(view: Arc<View>, previous: &View) -> Self {
        let mut connectors = BTreeMap::new();
        for (key, entry) in &view.entries {
            let Some(name) = key.strip_prefix("connector-") else { continue };
            let Some(properties) = entry.value["properties"].as_object() else {
                if entry.offset >= previous.end {
                    tracing::warn!(
                        "skipping the damaged record {key} at offset {} of the config topic",
                        entry.offset
                    );
                }
                continue;
            };

            let config =
                properties.iter().filter_map(|(key, value)| Some((key.clone(), value.as_str()?.to_owned())));
            let state = value_of::<TargetStateValue<'_>>(&view, &format!("target-state-{name}"));
            let state = state.and_then(|value| value.state_v2.or(value.state));
            let target = state.and_then(TargetState::parse).unwrap_or(TargetState::Running);
            connectors.insert(
                name.to_owned(),
                StoredConnector { config: config.collect_ordered(), revision: entry.offset, target },
            );
        }

        let layout = value_of::<LayoutValue>(&view, LAYOUT_KEY);
        let offset_partitions = layout.map(|layout| layout.offset_partitions).filter(|count| *count > 0);
        Self { connectors, offset_partitions, view }
    }

    /// Returns whether the topic has records, but has never been used by this program.
    pub fn is_foreign(&self) -> bool {
        self.offset_partitions.is_none() && !self.view.entries.is_empty()
    }

    pub fn snapshot_range(&self, topic: &str) -> Option<SnapshotRange> {
        SnapshotRange::deserialize(&self.view.entries.get(&range_key(topic))?.value).ok()
    }

    /// Returns the recent requests about a source's tables, oldest first.
    pub fn table_requests(&self, connector: &str) -> Vec<TableRequest> {
        let value = value_of::<RequestsValue>(&self.view, &requests_key(connector));
        value.map(|value| value.requests).unwrap_or_default()
    }

    pub fn restart(&self, connector: &str, task: u32) -> Restart {
        let entry = self.view.entries.get(&restart_key(connector, task));
        entry.map_or_else(Restart::default, |entry| Restart {
            offset: entry.offset,
            is_only_for_failed: from_object(&entry.value)
                .is_some_and(|value: RestartValue| value.is_only_for_failed),
        })
    }
}

impl TargetState {
    pub fn parse(name: &str) -> Option<Self> {
        match name.to_uppercase().as_str() {
            "RUNNING" | "STARTED" => Some(Self::Running),
            "PAUSED" => Some(Self::Paused),
            "STOPPED" => Some(Self::Stopped),
            _ => None,
        }
    }
}

impl Change<'_> {
    fn records(&self, configs: &Configs) -> Vec<(String, Option<String>)> {
        let record = |key: String, value: Json| vec![(key, Some(value.to_string()))];
        match *self {
            Self::Configure(name, config) => {
                record(format!("connector-{name}"), json!({ "properties": config }))
            }
            Self::SetTarget(name, target) => {
                let [old_name, new_name] = match target {
                    TargetState::Running => ["STARTED"; 2],
                    TargetState::Paused => ["PAUSED"; 2],
                    TargetState::Stopped => ["PAUSED", "STOPPED"],
                };
                let value = TargetStateValue { state: Some(old_name), state_v2: Some(new_name) };
                record(format!("target-state-{name}"), json!(value))
            }
            Self::RestartTask { connector, task, is_only_for_failed } => {
                record(restart_key(connector, task), json!(RestartValue { is_only_for_failed }))
            }
            Self::Delete(name) => {
                let is_own_restart = |key: &&String| {
                    key.strip_prefix("klamm-restart-")
                        .and_then(|rest| rest.rsplit_once('-'))
                        .is_some_and(|(connector, _)| connector == name)
                };
                let restarts = configs.view.entries.keys().filter(is_own_restart).cloned();
                let keys = [format!("connector-{name}"), format!("target-state-{name}"), requests_key(name)]
                    .into_iter()
                    .chain(restarts);
                keys.map(|key| (key, None)).collect()
            }
            Self::SetTableRequests(name, ref requests) => {
                record(requests_key(name), json!(RequestsValue { requests: requests.clone() }))
            }
            Self::SetSnapshotRange(topic, ref range) => {
                vec![(range_key(topic), range.as_ref().map(|range| json!(range).to_string()))]
            }
            Self::PinOffsetPartitions(count) => {
                record(LAYOUT_KEY.to_owned(), json!(LayoutValue { offset_partitions: count }))
            }
        }
    }
}

/// Returns `None` if the record is missing or damaged.
fn value_of<'a, T: Deserialize<'a>>(view: &'a View, key: &str) -> Option<T> {
    from_object(&view.entries.get(key)?.value)
}

fn restart_key(connector: &str, task: u32) -> String {
    format!("klamm-restart-{connector}-{task}")
}

fn requests_key(connector: &str) -> String {
    format!("klamm-requests-{connector}")
}

fn range_key(topic: &str) -> String {
    format!("klamm-snapshot-{topic}")
}
