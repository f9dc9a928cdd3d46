//! The home page, `/`. It shows the health of each cluster, and public information about this node.

use std::net::IpAddr;
use std::time::Duration;

use axum::http::header;
use axum::http::request::Parts;
use axum::response::{Html, IntoResponse, Response};
use futures_util::future::join_all;
use klamm_http::AuthError;

use super::pages::health::Health;
use super::session::{Cookie, Sessions};
use crate::page::html::{self, Frame};
use crate::page::input::Input;
use crate::page::json;
use crate::page::model::{Block, Cell, Label, Page, Tone, cells};
use crate::site::Site;

/// How long the page waits for a cluster. The snapshot of a slower cluster continues to load, and is cached
/// for that cluster's own page.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(6);

pub(crate) async fn handle(site: &Site, sessions: &Sessions, request: &Parts, ip: IpAddr) -> Response {
    let mut page = Page::default();
    page.title = "Klamm".to_owned();
    page.is_live = true;

    if site.port.is_allowed_host(&request.headers) {
        let summaries =
            join_all(site.clusters.keys().map(|name| cluster_summary(site, sessions, name, request, ip)))
                .await;
        for (name, (tone, summary)) in site.clusters.keys().zip(summaries) {
            page.note(
                tone,
                cells![site.base.link(["c", name]).named(format!("Cluster {name}")), "·", summary],
            );
        }
    } else {
        page.note(Tone::Plain, "To use the console under this host name, add the name to klamm.http.hosts.");
    }

    // These paths are not the console's, so a proxy does not serve them under its base.
    let link = |path: &str| site.base.parse_link(path).named(path);
    let [metrics, live, ready] = ["/metrics", "/livez", "/readyz"]
        .map(|path| if site.base.as_str().is_empty() { link(path) } else { path.into() });
    let lag = link("/metrics/lag");
    if let Some(node_info) = site.node_info.as_ref().filter(|_| !site.is_private) {
        page.heading("This node");
        page.add(Block::Facts(
            node_info().into_iter().map(|(name, value)| (Label::new(name), value.into())).collect(),
        ));
        page.text(cells![metrics, "and", lag, "for Prometheus,", live, "and", ready, "for probes"]);
    } else {
        page.text(cells![lag, "for Prometheus,", live, "for probes"]);
    }

    if Input::parse(request.uri.query().unwrap_or_default(), &[]).wants_json() {
        return ([(header::CONTENT_TYPE, "application/json")], json::render(&page)).into_response();
    }
    Html(html::render(
        &page,
        &Frame {
            base: &site.base,
            path: &[],
            cluster: None,
            user: None,
            token: "",
            input: &Input::default(),
        },
    ))
    .into_response()
}

async fn cluster_summary(
    site: &Site,
    sessions: &Sessions,
    name: &str,
    request: &Parts,
    ip: IpAddr,
) -> (Tone, Cell) {
    let cluster = &site.clusters[name];
    if let Some(reason) = site.closed_reason_for(cluster) {
        return (Tone::Plain, reason.into());
    }
    if let Some((since, _)) = cluster.lag.get().missing.get("cluster") {
        return (Tone::Bad, cells!["Unreachable since", Cell::Time(*since)].into());
    }

    let login = Cookie::from_request(site, Some(name), &request.headers)
        .value
        .and_then(|id| sessions.login(name, &id, &request.headers));
    let loading = async {
        let credential = match login {
            Some(login) => login.credential().await.unwrap_or(None),
            None => None,
        };
        let user = cluster.authenticator.authenticate(credential.as_ref(), ip).await?;
        let key = site.cache_key(cluster, credential.as_ref(), ip);
        Ok(Health::fetch(cluster, &key, &user.admin).await.summary())
    };

    match tokio::time::timeout(CLUSTER_TIMEOUT, loading).await {
        Ok(Ok((tone, summary))) => (tone, summary.into()),
        Ok(Err(AuthError::MissingCredential | AuthError::InvalidCredential)) => {
            (Tone::Plain, "Log in to see this cluster.".into())
        }
        Ok(Err(error)) => (Tone::Bad, error.to_string().into()),
        Err(_) => (Tone::Warn, "Waiting for the cluster to respond.".into()),
    }
}
