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
use klamm_gate::{Credential, Refusal};
use klamm_protocol::ordered::CollectOrdered;

use crate::lag::cluster::ClusterLag;
use crate::page::input::Input;
use crate::site::{Cluster, Site};
use crate::survey::sight::Sight;

pub(crate) const PATHS: [&str; 4] = ["/v3/{*rest}", "/burrow/admin", "/burrow/admin/ready", "/metrics/lag"];

type Lags = BTreeMap<String, Arc<ClusterLag>>;
type Refused = (StatusCode, String);

pub(crate) async fn answer(site: &Site, request: &Parts, ip: IpAddr) -> Response {
    route(site, request, ip).await.unwrap_or_else(|(status, why)| {
        let challenge = (status == StatusCode::UNAUTHORIZED)
            .then_some([(header::WWW_AUTHENTICATE, "Basic realm=\"Kafka\"")]);
        let body = match request.uri.path().starts_with("/v3") {
            true => (
                [(header::CONTENT_TYPE, "application/json")],
                serde_json::json!({"error": true, "message": why}).to_string(),
            )
                .into_response(),
            false => format!("{why}\n").into_response(),
        };
        (status, challenge, body).into_response()
    })
}

async fn route(site: &Site, request: &Parts, ip: IpAddr) -> Result<Response, Refused> {
    site.lag_closed().map_or(Ok(()), |why| Err((StatusCode::FORBIDDEN, why.to_owned())))?;
    let host = request.headers.get(header::HOST).and_then(|host| host.to_str().ok()).unwrap_or_default();
    let query = request.uri.query().unwrap_or_default();
    let credential = Credential::of(&request.headers);
    let of = async |name: Option<&str>| {
        let wanted: Vec<_> = site.clusters.iter().filter(|it| name.is_none_or(|name| name == it.0)).collect();
        // Never send a password to a cluster that it may not be meant for.
        if !site.is_lag_public() && wanted.iter().filter(|it| it.1.door.needs_login()).count() > 1 {
            return Err((
                StatusCode::BAD_REQUEST,
                "several clusters require authentication; select one with ?cluster=NAME, or set \
                 klamm.console.anonymous=lag"
                    .to_owned(),
            ));
        }
        let mut lags = Lags::new();
        for (name, cluster) in wanted {
            lags.insert(name.clone(), seen(site, cluster, credential.as_ref(), ip).await?);
        }
        Ok(lags)
    };
    Ok(match request.uri.path() {
        "/burrow/admin" => "GOOD".into_response(),
        "/burrow/admin/ready" if site.clusters.values().all(|it| it.lag.get().round_ms.is_some()) => {
            "READY".into_response()
        }
        "/burrow/admin/ready" => (StatusCode::SERVICE_UNAVAILABLE, "STARTING").into_response(),
        "/metrics/lag" => match of(Input::of(query, &[]).text("cluster")).await? {
            none if none.is_empty() => {
                return Err((StatusCode::NOT_FOUND, "there is no cluster with that name".to_owned()));
            }
            lags => metrics::answer(lags, site.failed_notices.load(Relaxed), query),
        },
        path => match path.trim_end_matches('/').split('/').nth(3) {
            Some(name) => burrow::answer(&of(Some(&unescaped(name))).await?, path, host),
            // This route reveals only cluster names and ids.
            None => burrow::answer(
                &site.clusters.iter().map(|(name, it)| (name.clone(), it.lag.get())).collect_ordered(),
                path,
                host,
            ),
        },
    })
}

async fn seen(
    site: &Site,
    cluster: &Cluster,
    credential: Option<&Credential>,
    ip: IpAddr,
) -> Result<Arc<ClusterLag>, Refused> {
    let lag = cluster.lag.get();
    let or_else = "set klamm.console.anonymous=lag to make only the lag public";
    match site.closed_for(cluster) {
        _ if site.is_lag_public() => return Ok(lag),
        Some(why) => return Err((StatusCode::FORBIDDEN, format!("{why}; {or_else}"))),
        None if !cluster.is_cut && !cluster.door.needs_login() => return Ok(lag),
        None => {}
    }
    let cutting = async {
        let admin = cluster.door.enter(credential, ip).await?.admin.clone();
        let cut =
            Box::pin(
                async move { Ok(Sight::of(&admin).await?.cut(&admin, Arc::unwrap_or_clone(lag)).await) },
            );
        cluster.cut_lags.get(&site.key_of(cluster, credential, ip), cut).await.map_err(Refusal::Unreachable)
    };
    cutting.await.map_err(|refusal| match refusal {
        Refusal::Unreachable(_) => (StatusCode::SERVICE_UNAVAILABLE, refusal.to_string()),
        Refusal::Missing | Refusal::Wrong => (StatusCode::UNAUTHORIZED, format!("{refusal}; {or_else}")),
    })
}

fn unescaped(text: &str) -> String {
    percent_encoding::percent_decode_str(text).decode_utf8_lossy().into_owned()
}
