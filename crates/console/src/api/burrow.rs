//! Burrow's `/v3` HTTP API.
//!
//! The responses have extra fields that Burrow lacks: lag in seconds, the reason for each status, and the
//! data that the monitor could not fetch.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use klamm_util::ordered::CollectOrdered;
use serde::Serialize;
use serde_json::{Value, json};

use super::{LagByCluster, percent_decode};
use crate::lag::cluster::{ClusterLag, Group};
use crate::lag::pair::{CommitSample, GroupPartition, Reason, Status, WINDOW_LEN};

/// The message and the fields of a successful response.
type RouteResult = Result<(&'static str, Value), NotFound>;

#[derive(Debug, thiserror::Error)]
enum NotFound {
    #[error("cluster not found")]
    Cluster,
    #[error("cluster or topic not found")]
    Topic,
    #[error("cluster or consumer not found")]
    Consumer,
}

pub(super) fn respond(lags: &LagByCluster, path: &str, host: &str) -> Response {
    let parts: Vec<_> = path.trim_end_matches('/').split('/').skip(2).map(percent_decode).collect();
    let parts: Vec<_> = parts.iter().map(String::as_str).collect();
    let lag = parts.get(1).and_then(|name| lags.get(*name)).cloned();

    let result = match &parts[..] {
        ["kafka"] => {
            let ids: BTreeMap<_, _> =
                lags.iter().map(|(name, lag)| (name, &lag.cluster_id)).collect_ordered();
            Some(Ok((
                "cluster list returned",
                json!({"clusters": Vec::from_iter(ids.keys()), "cluster_ids": ids}),
            )))
        }
        ["kafka", cluster, rest @ ..] => route_cluster(cluster, lag.as_deref(), rest),
        _ => None,
    };

    let mut body = json!({"error": true, "message": "invalid request type", "result": {}});
    if let Some(result) = result {
        let is_error = result.is_err();
        let (message, fields) = match result {
            Ok((message, fields)) => (message.to_owned(), fields),
            Err(error) => (error.to_string(), json!({})),
        };
        body = fields;
        body["error"] = is_error.into();
        body["message"] = message.into();
        body["request"] = json!({"url": path, "host": host});
        if let Some(lag) = lag {
            body["missing"] = lag
                .missing
                .iter()
                .map(|(what, (since, why))| json!({"what": what, "since": since, "why": why}))
                .collect();
        }
    }

    let code = if body["error"] == true || body["status"]["status"] == "NOTFOUND" {
        StatusCode::NOT_FOUND
    } else {
        StatusCode::OK
    };
    (code, [(header::CONTENT_TYPE, "application/json")], body.to_string()).into_response()
}

fn route_cluster(cluster: &str, lag: Option<&ClusterLag>, path: &[&str]) -> Option<RouteResult> {
    let lag_or_error = lag.ok_or(NotFound::Cluster);
    let group = |name| lag?.group(name);

    Some(match *path {
        ["topic"] => lag_or_error
            .map(|lag| ("topic list returned", json!({"topics": Vec::from_iter(lag.topics.keys())}))),
        ["topic", topic] => lag.and_then(|lag| lag.topics.get(topic)).ok_or(NotFound::Topic).map(|topic| {
            (
                "topic offsets returned",
                json!({"offsets": Vec::from_iter(topic.partitions.iter().map(|(_, ends)| ends.end()))}),
            )
        }),
        ["topic", topic, "consumers"] => lag_or_error.map(|lag| {
            let consumers =
                lag.active_groups().filter(|(_, group)| group.pairs.keys().any(|(name, _)| **name == *topic));
            (
                "consumers of topic returned",
                json!({"consumers": Vec::from_iter(consumers.map(|(name, _)| name))}),
            )
        }),
        ["consumer"] => lag_or_error.map(|lag| {
            let statuses: BTreeMap<_, _> = lag
                .active_groups()
                .map(|(name, group)| (name, json!({"status": group.status(), "reason": group.describe()})))
                .collect_ordered();
            (
                "consumer list returned",
                json!({"consumers": Vec::from_iter(statuses.keys()), "statuses": statuses}),
            )
        }),
        ["consumer", name] => group(name)
            .ok_or(NotFound::Consumer)
            .map(|group| ("consumer detail returned", json!({"topics": commit_windows(group)}))),
        ["consumer", name, view @ ("status" | "lag")] => Ok((
            "consumer status returned",
            json!({"status": status(cluster, name, group(name), view == "lag")}),
        )),
        _ => return None,
    })
}

/// Returns the commit windows of each topic. The lists are indexed by partition, so a partition without a
/// commit gets a placeholder.
fn commit_windows(group: &Group) -> BTreeMap<&str, Vec<Value>> {
    let mut topics = BTreeMap::<_, Vec<_>>::new();
    for ((topic, index), pair) in &group.pairs {
        let partitions = topics.entry(&**topic).or_default();
        let owner = pair.owner.clone().unwrap_or_default();
        partitions.resize(
            *index as usize,
            json!({"offsets": vec![(); WINDOW_LEN], "owner": "", "client_id": "", "current-lag": 0}),
        );
        let offsets: Value = (pair.slots.len()..WINDOW_LEN)
            .map(|_| Value::Null)
            .chain(pair.slots.iter().map(commit_json))
            .collect();
        partitions.push(json!({"offsets": offsets, "owner": owner.host, "client_id": owner.client_id, "current-lag": pair.verdict.lag.max(0)}));
    }
    topics
}

/// The evaluation of a group.
#[derive(Serialize)]
pub(crate) struct GroupStatus<'a> {
    cluster: &'a str,
    group: &'a str,
    /// The name of a [`Status`], or `NOTFOUND`.
    pub(crate) status: Value,
    complete: f64,
    pub(crate) partitions: Vec<Value>,
    partition_count: usize,
    #[serde(rename = "maxlag")]
    most_lagging: Option<Value>,
    /// Burrow's clients need a number that is not negative.
    #[serde(rename = "totallag")]
    least_lag: i64,
    pub(crate) lag: Option<i64>,
    pub(crate) lag_seconds: Option<f64>,
    pub(crate) reason: String,
}

pub(crate) fn status<'a>(
    cluster: &'a str,
    name: &'a str,
    group: Option<&Group>,
    shows_all: bool,
) -> GroupStatus<'a> {
    let pairs =
        || group.into_iter().flat_map(|group| &group.pairs).map(|(partition, pair)| (partition, &**pair));
    let shown = pairs().filter(|(_, pair)| shows_all || pair.status() > Status::Ok);

    GroupStatus {
        cluster,
        group: name,
        status: group.map_or(json!("NOTFOUND"), |group| json!(group.status())),
        complete: group.map_or(1.0, Group::completeness),
        partitions: shown.map(partition).collect(),
        partition_count: pairs().count(),
        most_lagging: pairs().max_by_key(|(_, pair)| pair.verdict.lag).map(partition),
        least_lag: group.map_or(0, Group::least_lag),
        lag: group.and_then(Group::lag),
        lag_seconds: seconds(group.and_then(Group::age_ms)),
        reason: group.map_or("the group does not exist".to_owned(), Group::describe),
    }
}

fn partition(((topic, index), pair): (&(Arc<str>, i32), &GroupPartition)) -> Value {
    let owner = pair.owner.clone().unwrap_or_default();
    let verdict = pair.verdict;
    json!({
        "topic": topic,
        "partition": index,
        "owner": owner.host,
        "client_id": owner.client_id,
        "status": pair.status(),
        "start": pair.slots.front().map(commit_json),
        "end": commit_json(&pair.last()),
        "current_lag": verdict.lag.max(0),
        "lag": pair.lag(),
        "complete": pair.slots.len() as f64 / WINDOW_LEN as f64,
        "lag_seconds": seconds(pair.age_ms()),
        "estimated": verdict.is_estimated,
        "reason": pair.describe(),
        "expired": verdict.expired,
        "beyond_end": verdict.reason == Reason::BeyondEnd,
        "judged_at": verdict.time,
    })
}

fn commit_json(sample: &CommitSample) -> Value {
    json!({"offset": sample.offset, "timestamp": sample.time, "observedAt": sample.time, "lag": sample.lag})
}

fn seconds(ms: Option<i64>) -> Option<f64> {
    ms.map(|ms| ms as f64 / 1_000.0)
}
