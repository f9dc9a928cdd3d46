//! The handlers that list a source's tables, and that request or decline their repair. Java's worker has none of them.

use klamm_util::ordered::CollectOrdered;
use serde::Deserialize;
use serde_json::{Value as Json, json};

use super::connectors::{find, status};
use super::offsets::role;
use super::request::{ApiError, ApiResult, Reply};
use crate::store::{Change, Configs, TableAction, TableRequest};
use crate::task::{GAP_NOTICE, TableReport};
use crate::worker::{Role, Shared, Validation};

/// The requests that a task has not handled yet share one record.
const PENDING_REQUESTS_MAX: usize = 100;

/// With neither field, a request is about the stale tables.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Selection {
    tables: Vec<String>,
    all: bool,
}

pub async fn list(worker: &Shared, name: &str) -> ApiResult {
    let requests = worker.configs.read().await?.table_requests(name);
    let report = report(worker, name).await?;
    let pending = requests.iter().filter(|request| request.id > report.handled_request).count();
    Reply::ok(
        json!({ "tables": report.tables, "pending_requests": pending, "has_gap": has_gap(worker, name).await? }),
    )
}

pub async fn request(worker: &Shared, name: &str, action: TableAction, body: &Json) -> ApiResult {
    let selection = Option::<Selection>::deserialize(body)
        .map_err(|error| ApiError::bad_request(format!("The body is invalid: {error}")))?
        .unwrap_or_default();
    let report = report(worker, name).await?;
    let is_about_gap = has_gap(worker, name).await?;
    let is_for_all = selection.all || is_about_gap;
    if is_for_all && !selection.tables.is_empty() {
        let cause =
            if is_about_gap { "The task has failed at a gap that concerns" } else { "The request is for" };
        return Err(ApiError::bad_request(format!("{cause} all tables, so name none")));
    }

    let mut tables: Vec<String> =
        selection.tables.iter().map(|table| resolve(table, &report)).collect::<ApiResult<_>>()?;
    if tables.is_empty() {
        let chosen = report.tables.iter().filter(|table| is_for_all || table.state == "stale");
        tables = chosen.map(|table| table.name.clone()).collect();
    }

    let decide = |configs: &Configs| {
        let mut requests = configs.table_requests(name);
        let last_id = requests.last().map_or(0, |request| request.id).max(report.handled_request);
        requests.retain(|request| request.id > report.handled_request);
        if requests.len() >= PENDING_REQUESTS_MAX {
            return Err(ApiError::new(409, "Too many requests are waiting; resume or restart the connector"));
        }

        let accepted = report
            .tables
            .iter()
            .filter(|table| action == TableAction::Accept && tables.contains(&table.name));
        let accepted =
            accepted.filter_map(|table| Some((table.name.clone(), table.reason.clone()?))).collect_ordered();
        // Bridging a gap already does what the action asks for.
        let tables = if is_about_gap { Some(Vec::new()) } else { (!selection.all).then(|| tables.clone()) };
        requests.push(TableRequest {
            id: worker.cluster.runtime.wall().0.max(last_id + 1),
            action,
            tables,
            accepted,
            is_about_gap,
        });

        let restart = is_about_gap.then_some(Change::RestartTask {
            connector: name,
            task: 0,
            is_only_for_failed: true,
        });
        Ok([Change::SetTableRequests(name, requests)].into_iter().chain(restart).collect())
    };

    worker.configs.update(&decide).await?;
    Ok(Reply { status: 202, body: json!({ "tables": tables }) })
}

async fn report(worker: &Shared, name: &str) -> ApiResult<TableReport> {
    let connector = find(worker, name).await?;
    let Role::Source(source, _) = role(&mut Validation::offline(worker, name, &connector.config))? else {
        return Err(ApiError::bad_request(format!(
            "{name} is a sink; name the source that writes its topics"
        )));
    };
    let state = worker.offsets.read_state(name, &source.partition()).await?;
    Ok(source.tables(&state)?)
}

async fn has_gap(worker: &Shared, name: &str) -> ApiResult<bool> {
    let status = status(worker, name).await?;
    let failed = status.tasks.first().filter(|task| task.has_failed());
    Ok(failed.and_then(|task| task.trace.as_ref()).is_some_and(|trace| trace.contains(GAP_NOTICE)))
}

/// Returns the full name of a table. Its schema, its quotes and its case can be left out if that is not ambiguous.
fn resolve(given: &str, report: &TableReport) -> ApiResult<String> {
    let names = || report.tables.iter().map(|table| table.name.as_str());
    let suffix = format!(".{}", given.replace('"', "").to_lowercase());
    let similar: Vec<&str> =
        names().filter(|name| format!(".{}", name.to_lowercase()).ends_with(&suffix)).collect();
    match similar[..] {
        _ if names().any(|name| name == given) => Ok(given.to_owned()),
        [name] => Ok(name.to_owned()),
        [] => Err(ApiError::bad_request(format!(
            "The connector does not capture {given:.200}; see klamm connector tables"
        ))),
        _ => Err(ApiError::bad_request(format!(
            "{given} can mean {}; give the exact name",
            similar.join(" or ")
        ))),
    }
}
