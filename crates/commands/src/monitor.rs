//! What a lag monitor says of groups, by its `/v3`.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use klamm_client::{Admin, Bootstrap, Error, Properties};
use klamm_gate::Credential;
use serde_json::Value;

/// The key of a context or a file that names a monitor.
pub(crate) const KEY: &str = "klamm.monitor";
const ANSWER_BYTES_MAX: usize = 64 << 20;
const LIMIT: Duration = Duration::from_secs(5);

/// By group: `status` and `reason`. The cluster is found by its id, so a monitor of another cannot pass for its own.
pub(crate) async fn statuses(url: &str, admin: &Admin, properties: &Properties) -> Result<Value> {
    let properties = Bootstrap::from(properties).common()?;
    let get = async |url: &str| get(url, &properties).await;
    let base = format!(
        "{}{}/v3/kafka",
        if url.contains("://") { "" } else { "http://" },
        url.trim().trim_end_matches('/')
    );
    let (id, clusters) = (admin.describe_cluster().await?.cluster_id, get(&base).await?);
    let own = clusters["cluster_ids"].as_object().into_iter().flatten().find(|(_, it)| **it == id);
    let mut groups =
        get(&format!("{base}/{}/consumer", own.with_context(|| format!("it has not seen cluster {id}"))?.0))
            .await?;
    for missing in groups["missing"].as_array().into_iter().flatten() {
        let since = jiff::Timestamp::from_millisecond(missing["since"].as_i64().unwrap_or(0))?;
        tracing::warn!("since {since:.0} the monitor lacks {}: {}", missing["what"], missing["why"]);
    }
    Ok(groups.get_mut("statuses").map(Value::take).unwrap_or_default())
}

/// Logs in as the cluster's user if the monitor asks for it.
async fn get(url: &str, properties: &Properties) -> Result<Value> {
    let credential = Credential::of_client(properties);
    let with =
        async |ssl: &Properties| klamm_gate::get(url, ssl, credential.as_ref(), ANSWER_BYTES_MAX).await;
    let request = async {
        match with(&Properties::new()).await {
            // The monitor's certificate may come from the cluster's authority.
            Err(Error::Network { .. } | Error::Config { .. }) if url.starts_with("https:") => {
                with(properties).await
            }
            outcome => outcome,
        }
    };
    let (status, body) = tokio::time::timeout(LIMIT, request).await.context("it does not answer")??;
    ensure!(status == 200, "status {status}: {:.200}", body.trim());
    serde_json::from_str(&body).context("its answer is no JSON")
}
