//! Fetches the status of groups from a lag monitor's `/v3` API.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use klamm_admin::collections::{valid_entries, valid_items};
use klamm_client::{Admin, Bootstrap, Error, Properties};
use klamm_http::ClientLogin;
use klamm_http::lenient::{from_object, or_default};
use serde::Deserialize;
use serde_json::Value;

/// The property, in a context or a client file, that holds the monitor's URL.
pub(crate) const URL_KEY: &str = "klamm.monitor";
const RESPONSE_BYTES_MAX: usize = 64 << 20;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Default, Deserialize)]
#[serde(default)]
struct ClustersResponse {
    /// The ID of each cluster, by its name in the monitor.
    #[serde(deserialize_with = "valid_entries")]
    cluster_ids: BTreeMap<String, String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct GroupsResponse {
    #[serde(deserialize_with = "valid_entries")]
    statuses: BTreeMap<String, GroupStatus>,
    #[serde(deserialize_with = "valid_items")]
    missing: Vec<MissingData>,
}

/// Something that the monitor cannot read from the cluster.
#[derive(Default, Deserialize)]
#[serde(default)]
struct MissingData {
    #[serde(deserialize_with = "or_default")]
    what: Option<String>,
    #[serde(deserialize_with = "or_default")]
    why: Option<String>,
    #[serde(rename = "since", deserialize_with = "or_default")]
    since_ms: Option<i64>,
}

/// The monitor's verdict on one group.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct GroupStatus {
    #[serde(deserialize_with = "or_default")]
    pub(crate) status: Option<String>,
    #[serde(deserialize_with = "or_default")]
    pub(crate) reason: Option<String>,
}

/// Returns the `status` and `reason` of each group, keyed by group. The cluster is looked up by its ID, so
/// the monitor of a different cluster cannot be used by mistake.
pub(crate) async fn statuses(
    url: &str,
    admin: &Admin,
    properties: &Properties,
) -> Result<BTreeMap<String, GroupStatus>> {
    let properties = Bootstrap::from(properties).common()?;
    let get = async |url: &str| get(url, &properties).await;
    let base = format!(
        "{}{}/v3/kafka",
        if url.contains("://") { "" } else { "http://" },
        url.trim().trim_end_matches('/')
    );

    let id = admin.describe_cluster().await?.cluster_id;
    let clusters: ClustersResponse = from_object(&get(&base).await?).unwrap_or_default();
    let entry = clusters.cluster_ids.into_iter().find(|(_, known)| *known == id);
    let (name, _) = entry.with_context(|| format!("cluster {id} is not monitored"))?;

    let groups = get(&format!("{base}/{name}/consumer")).await?;
    let groups: GroupsResponse = from_object(&groups).unwrap_or_default();
    for MissingData { what, why, since_ms } in groups.missing {
        let since = jiff::Timestamp::from_millisecond(since_ms.unwrap_or(0))?;
        tracing::warn!(
            "the monitor has been missing {:?} since {since:.0}: {:?}",
            what.unwrap_or_default(),
            why.unwrap_or_default()
        );
    }
    Ok(groups.statuses)
}

/// Fetches a JSON document. If the monitor requires authentication, uses the cluster's credentials.
async fn get(url: &str, properties: &Properties) -> Result<Value> {
    let login = ClientLogin::of_client(properties);
    let get_with =
        async |ssl: &Properties| klamm_http::get(url, ssl, login.as_ref(), RESPONSE_BYTES_MAX).await;
    let request = async {
        match get_with(&Properties::new()).await {
            // The monitor's certificate may be signed by the cluster's certificate authority.
            Err(Error::Network { .. } | Error::Config { .. }) if url.starts_with("https:") => {
                get_with(properties).await
            }
            outcome => outcome,
        }
    };
    let (status, body) =
        tokio::time::timeout(REQUEST_TIMEOUT, request).await.context("the request timed out")??;
    ensure!(status == 200, "HTTP status {status}: {:.200}", body.trim());
    serde_json::from_str(&body).context("the response is not valid JSON")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_odd_field_does_not_hide_the_others() {
        let statuses = serde_json::json!({ "a": null, "b": { "status": "OK", "reason": 1 } });
        let body = serde_json::json!({ "statuses": statuses, "missing": [{ "since": "today" }] });
        let groups: GroupsResponse = from_object(&body).unwrap();
        assert_eq!(groups.statuses["b"].status.as_deref(), Some("OK"));
        assert_eq!(groups.missing.len(), 1);
    }
}
