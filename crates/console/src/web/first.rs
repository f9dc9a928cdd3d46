//! The home page, `/`. It shows the health of each cluster, and public information about this node.

use std::net::IpAddr;
use std::time::Duration;

use axum::http::request::Parts;
use axum::response::{Html, IntoResponse, Response};
use futures_util::future::join_all;
use klamm_gate::Refusal;

use super::pages::overview;
use super::session::{Cookie, Sessions};
use super::visit::survey;
use crate::page::html::{self, Frame};
use crate::page::input::Input;
use crate::page::link::Link;
use crate::page::model::{Block, Cell, Page, Tone, cells};
use crate::site::Site;

/// How long the page waits for a cluster. The snapshot of a slower cluster continues to load, and is cached
/// for that cluster's own page.
const PATIENCE: Duration = Duration::from_millis(500);

pub(crate) async fn answer(site: &Site, sessions: &Sessions, request: &Parts, ip: IpAddr) -> Response {
    let mut page = Page::default();
    page.title = "Klamm".to_owned();
    page.is_live = true;
    if site.port.is_own_host(&request.headers) {
        let verdicts =
            join_all(site.clusters.keys().map(|name| verdict(site, sessions, name, request, ip))).await;
        for (name, (tone, words)) in site.clusters.keys().zip(verdicts) {
            page.note(tone, cells![Link::to(["c", name]).named(format!("Cluster {name}")), "·", words]);
        }
    } else {
        page.note(Tone::Plain, "To use the console under this host name, add the name to klamm.http.hosts.");
    }
    let [metrics, lag, live, ready] =
        ["/metrics", "/metrics/lag", "/livez", "/readyz"].map(|path| Link::parse(path).named(path));
    if let Some(facts) = &site.facts {
        page.heading("This node");
        page.add(Block::Facts(facts().into_iter().map(|(name, value)| (name, value.into())).collect()));
        page.text(cells![metrics, "and", lag, "for Prometheus,", live, "and", ready, "for probes"]);
    } else {
        page.text(cells![lag, "for Prometheus,", live, "for probes"]);
    }
    Html(html::render(
        &page,
        &Frame { path: &[], cluster: None, user: None, token: "", input: &Input::default() },
    ))
    .into_response()
}

async fn verdict(site: &Site, sessions: &Sessions, name: &str, request: &Parts, ip: IpAddr) -> (Tone, Cell) {
    let cluster = &site.clusters[name];
    if let Some(why) = site.closed_for(cluster) {
        return (Tone::Plain, why.into());
    }
    if let Some((since, _)) = cluster.lag.get().missing.get("cluster") {
        return (Tone::Bad, cells!["Unreachable since", Cell::Time(*since)].into());
    }
    let credential = Cookie::of(&site.port, Some(name), &request.headers)
        .value
        .and_then(|id| sessions.credential(name, &id, &request.headers));
    let asking = async {
        let visitor = cluster.door.enter(credential.as_ref(), ip).await?;
        survey(cluster, &site.key_of(cluster, credential.as_ref(), ip), &visitor.admin)
            .await
            .map_err(Refusal::Unreachable)
    };
    match tokio::time::timeout(PATIENCE, asking).await {
        Ok(Ok(survey)) => {
            let (tone, words) = overview::verdict(&survey);
            (tone, words.into())
        }
        Ok(Err(Refusal::Missing | Refusal::Wrong)) => (Tone::Plain, "Log in to see this cluster.".into()),
        Ok(Err(refusal)) => (Tone::Bad, refusal.to_string().into()),
        Err(_) => (Tone::Plain, "Waiting for the cluster to respond.".into()),
    }
}
