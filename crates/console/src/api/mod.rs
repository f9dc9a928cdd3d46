//! The HTTP routes of the lag monitor.
//!
//! Unless lag is public, each caller sees only the topics and groups that their ACLs allow.

pub(crate) mod burrow;
mod metrics;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use axum::http::request::Parts;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use klamm_http::{AuthError, Credential};
use klamm_util::ordered::CollectOrdered;

use crate::lag::cluster::ClusterLag;
use crate::page::input::Input;
use crate::site::{Cluster, Site};
use crate::snapshot::visibility::Visibility;

pub(crate) const PATHS: [&str; 4] = ["/v3/{*rest}", "/burrow/admin", "/burrow/admin/ready", "/metrics/lag"];

type LagByCluster = BTreeMap<String, Arc<ClusterLag>>;
type ApiError = (StatusCode, String);

pub(crate) async fn handle(site: &Site, request: &Parts, ip: IpAddr) -> Response {
    route(site, request, ip).await.unwrap_or_else(|(status, message)| {
        let challenge = (status == StatusCode::UNAUTHORIZED)
            .then_some([(header::WWW_AUTHENTICATE, "Basic realm=\"Kafka\"")]);
        let body = match request.uri.path().starts_with("/v3") {
            true => (
                [(header::CONTENT_TYPE, "application/json")],
                serde_json::json!({"error": true, "message": message}).to_string(),
            )
                .into_response(),
            false => format!("{message}\n").into_response(),
        };
        (status, challenge, body).into_response()
    })
}

async fn route(site: &Site, request: &Parts, ip: IpAddr) -> Result<Response, ApiError> {
    if let Some(message) = site.lag_closed_reason() {
        return Err((StatusCode::FORBIDDEN, message.to_owned()));
    }

    let host = request.headers.get(header::HOST).and_then(|host| host.to_str().ok()).unwrap_or_default();
    let query = request.uri.query().unwrap_or_default();
    let credential = Credential::from_headers(&request.headers);

    let lags_for = async |name: Option<&str>| {
        let selected: Vec<_> = site
            .clusters
            .iter()
            .filter(|(cluster_name, _)| name.is_none_or(|name| name == *cluster_name))
            .collect();
        // Never send a password to a cluster that it may not be meant for.
        if !site.is_lag_public()
            && selected.iter().filter(|(_, cluster)| cluster.authenticator.requires_credential()).count() > 1
        {
            return Err((
                StatusCode::BAD_REQUEST,
                "several clusters require authentication; select one with ?cluster=NAME, or set \
                 klamm.console.anonymous=lag"
                    .to_owned(),
            ));
        }

        let mut lags = LagByCluster::new();
        for (name, cluster) in selected {
            lags.insert(name.clone(), visible_lag(site, cluster, credential.as_ref(), ip).await?);
        }
        Ok(lags)
    };

    Ok(match request.uri.path() {
        "/burrow/admin" => "GOOD".into_response(),
        "/burrow/admin/ready"
            if site.clusters.values().all(|cluster| cluster.lag.get().round_ms.is_some()) =>
        {
            "READY".into_response()
        }
        "/burrow/admin/ready" => (StatusCode::SERVICE_UNAVAILABLE, "STARTING").into_response(),
        "/metrics/lag" => match lags_for(Input::parse(query, &[]).text("cluster")).await? {
            empty if empty.is_empty() => {
                return Err((StatusCode::NOT_FOUND, "there is no cluster with that name".to_owned()));
            }
            lags => metrics::respond(lags, site.failed_notifications.load(Relaxed), query),
        },
        path => match path.trim_end_matches('/').split('/').nth(3) {
            Some(name) => burrow::respond(&lags_for(Some(&percent_decode(name))).await?, path, host),
            None if site.is_private => burrow::respond(&lags_for(None).await?, path, host),
            // This route reveals only cluster names and IDs.
            None => {
                let lags = site.clusters.iter().map(|(name, cluster)| (name.clone(), cluster.lag.get()));
                burrow::respond(&lags.collect_ordered(), path, host)
            }
        },
    })
}

async fn visible_lag(
    site: &Site,
    cluster: &Cluster,
    credential: Option<&Credential>,
    ip: IpAddr,
) -> Result<Arc<ClusterLag>, ApiError> {
    let lag = cluster.lag.get();
    let hint = "set klamm.console.anonymous=lag to make only the lag public";
    match site.closed_reason_for(cluster) {
        _ if site.is_lag_public() => return Ok(lag),
        Some(reason) => return Err((StatusCode::FORBIDDEN, format!("{reason}; {hint}"))),
        None if !cluster.needs_filtering && !cluster.authenticator.requires_credential() => return Ok(lag),
        None => {}
    }

    let filtered = async {
        let admin = cluster.authenticator.authenticate(credential, ip).await?.admin.clone();
        let filter = Box::pin(async move {
            Ok(Visibility::fetch(&admin).await?.filter_lag(&admin, Arc::unwrap_or_clone(lag)).await)
        });
        cluster
            .filtered_lags
            .get(&site.cache_key(cluster, credential, ip), filter)
            .await
            .map_err(AuthError::Unreachable)
    };

    filtered.await.map_err(|error| match error {
        AuthError::Unreachable(_) => (StatusCode::SERVICE_UNAVAILABLE, error.to_string()),
        AuthError::MissingCredential | AuthError::InvalidCredential => {
            (StatusCode::UNAUTHORIZED, format!("{error}; {hint}"))
        }
    })
}

fn percent_decode(text: &str) -> String {
    percent_encoding::percent_decode_str(text).decode_utf8_lossy().into_owned()
}
