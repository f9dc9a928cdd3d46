//! The HTTP endpoints: `/metrics`, `/livez`, `/readyz`, `/syncedz`, and a short status page at `/`.
//!
//! This module only builds routers. The code that starts the broker binds and serves the socket, so that this
//! crate opens sockets only through its `Host`.

use std::sync::{Arc, Weak};

use axum::http::{StatusCode, header};
use axum::response::Html;
use axum::routing::get;
use axum::{Extension, Router};
use klamm_protocol::ids::NodeId;
use klamm_quorum::member::ReplicaKey;
use klamm_storage::log_dirs::LogDirs;
use tokio::sync::{Mutex, watch};

use crate::broker::{Broker, STALLED_DISK, conditions};
use crate::kraft::observed::ObservedCluster;
use crate::observability::exposition::Exposition;
pub use crate::observability::exposition::VisibleNames;
use crate::observability::quorum::QuorumMetrics;
use crate::observability::{cluster, disks, process};
use klamm_host::{Host, Pool};

/// The media type of Prometheus' OpenMetrics text.
const METRICS_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// Returns the routes of a running broker.
pub(crate) fn router(broker: Arc<Broker>) -> Router {
    let for_metrics = Arc::new(Mutex::new(broker.clone()));
    let for_page = broker.clone();
    let for_synced = broker.clone();
    let for_ready = broker;
    Router::new()
        .route("/", get(move || async move { Html(page(&for_page)) }))
        .route(
            "/metrics",
            get(move |Extension(visible)| async move {
                ([(header::CONTENT_TYPE, METRICS_TYPE)], metrics(for_metrics, visible).await)
            }),
        )
        // Any response proves that the process is alive.
        .route("/livez", get(|| async { "live\n" }))
        .route("/readyz", get(move || async move { readiness(for_ready.not_ready_reason()) }))
        .route("/syncedz", get(move || async move { sync_state(for_synced.not_synced_reason().as_deref()) }))
}

/// Returns the routes of a node that is waiting for its cluster. `startup_progress` describes what it is waiting
/// for.
///
/// Each response closes its connection, so that a later request reaches the routes of the running node.
pub fn starting_router(startup_progress: impl Fn() -> String + Clone + Send + Sync + 'static) -> Router {
    const CLOSE: [(header::HeaderName, &str); 1] = [(header::CONNECTION, "close")];
    Router::new().route("/livez", get(|| async { (CLOSE, "live\n") })).fallback(move || async move {
        (CLOSE, readiness(Some(&format!("starting: {}", startup_progress()))))
    })
}

/// Renders the metrics on a blocking thread, because with many topics this takes milliseconds, which is too
/// long for a network worker. Only one rendering runs at a time, because anybody may ask.
async fn metrics(broker: Arc<Mutex<Arc<Broker>>>, visible: VisibleNames) -> String {
    let broker = broker.lock_owned().await;
    broker
        .host
        .clone()
        .offload(Pool::Flush, move || process::metrics() + &broker.render_metrics_for(visible))
        .await
}

fn readiness(not_ready_reason: Option<&str>) -> (StatusCode, String) {
    match not_ready_reason {
        None => (StatusCode::OK, "ready\n".to_owned()),
        Some(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")),
    }
}

fn sync_state(not_synced_reason: Option<&str>) -> (StatusCode, String) {
    match not_synced_reason {
        None => (StatusCode::OK, "in sync\n".to_owned()),
        reason => readiness(reason),
    }
}

/// Returns the routes of a dedicated controller.
pub(crate) fn controller_router(
    host: Host,
    dirs: &Arc<LogDirs>,
    observed: watch::Receiver<ObservedCluster>,
    voter: ReplicaKey,
    quorum: Arc<QuorumMetrics>,
) -> Router {
    let for_metrics = Arc::new(Mutex::new(ControllerMetrics {
        host,
        node: voter.node,
        quorum,
        observed: observed.clone(),
        dirs: Arc::downgrade(dirs),
    }));
    let node = dirs.node.clone();
    let stall_reason = move || node.is_stalled().then_some(STALLED_DISK);
    let stall_for_synced = stall_reason.clone();
    let for_synced = observed.clone();

    Router::new()
        .route(
            "/metrics",
            get(move || async move {
                ([(header::CONTENT_TYPE, METRICS_TYPE)], controller_metrics(for_metrics).await)
            }),
        )
        .route("/livez", get(|| async { "live\n" }))
        .route(
            "/syncedz",
            get(move || async move {
                sync_state(stall_for_synced().or(for_synced.borrow().not_synced_reason(Some(voter))))
            }),
        )
        .route(
            "/readyz",
            get(move || async move {
                readiness(match observed.has_changed() {
                    Ok(_) => stall_reason().or(observed.borrow().not_ready_reason()),
                    Err(_) => Some("the metadata log failed; check this node's log output, then restart it"),
                })
            }),
        )
}

/// The sources of a dedicated controller's metrics.
struct ControllerMetrics {
    host: Host,
    node: NodeId,
    quorum: Arc<QuorumMetrics>,
    observed: watch::Receiver<ObservedCluster>,
    /// A weak reference, so that the routes do not keep the directories locked after the controller stops.
    dirs: Weak<LogDirs>,
}

/// Renders the metrics of a dedicated controller in the same way as [`metrics`], and under the same names.
async fn controller_metrics(sources: Arc<Mutex<ControllerMetrics>>) -> String {
    let sources = sources.lock_owned().await;
    let host = sources.host.clone();
    let render = move || {
        let observed = sources.observed.borrow().clone();
        let mut out = Exposition::default();
        cluster::render(&mut out, &observed.image);
        sources.quorum.render(&mut out);
        if let Some(dirs) = sources.dirs.upgrade() {
            disks::render_volumes(&mut out, &dirs);
            conditions::render_counts(&mut out, &conditions::controller_conditions(&dirs));
        }
        observed.position(sources.node).render(&mut out, &observed.image);
        process::metrics() + &out.finish() + "# EOF\n"
    };
    host.offload(Pool::Flush, render).await
}

/// Returns the names and values that `/` shows about the node.
pub(crate) fn status_fields(broker: &Broker) -> Vec<(&'static str, String)> {
    let image = broker.image.load();
    let endpoints = image.broker(broker.config.node_id).into_iter().flat_map(|node| &node.endpoints);
    let endpoints: Vec<String> = endpoints
        .map(|endpoint| format!("{}://{}:{}", endpoint.name, endpoint.host, endpoint.port))
        .collect();
    let state = broker.not_ready_reason().unwrap_or("serving");
    vec![
        ("version", format!("{}, speaks the protocol of Kafka 4.4", env!("CARGO_PKG_VERSION"))),
        ("cluster", broker.cluster_id.clone()),
        ("node", broker.config.node_id.to_string()),
        ("clients connect to", endpoints.join(", ")),
        ("topics", image.topics().len().to_string()),
        ("state", state.to_owned()),
    ]
}

fn page(broker: &Broker) -> String {
    let rows: String = status_fields(broker)
        .iter()
        .map(|(name, value)| format!("<tr><th>{name}<td>{}\n", escaped(value)))
        .collect();
    format!(
        "<!doctype html><html lang=en><meta charset=utf-8><title>Klamm</title>\n\
         <style>body{{font:16px sans-serif;margin:2em}}th{{text-align:left;padding-right:1em}}</style>\n\
         <h1>Klamm</h1><p>An Apache Kafka broker in one small binary. Kafka's clients and tools connect to its listeners; this port \
         is for browsers and monitoring.\n<table>\n{rows}</table>\n\
         <p><a href=/metrics>/metrics</a> for Prometheus, <a href=/livez>/livez</a>, <a href=/readyz>/readyz</a> and \
         <a href=/syncedz>/syncedz</a> for probes\n"
    )
}

/// Escapes `text` for HTML. Names may come from a directory that another program wrote.
fn escaped(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}
