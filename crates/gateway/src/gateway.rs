//! A running gateway: its routes, its reloads and its stop.

use std::sync::{Arc, Mutex, RwLock};
use std::time::Duration;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use klamm_admin::toml_file::{Problem, Problems};
use klamm_http::{HttpLimits, HttpPort};
use klamm_util::sync::Poison as _;
use tokio::sync::watch;

use crate::cluster::Cluster;
use crate::endpoints::{Backend, Endpoints};
use crate::file::{FileError, GatewayFile};
use crate::guard::json_response;
use crate::settings::{EndpointSettings, READY_NAME};
use crate::status::{Findings, render_metrics};

/// The limits of the public port. The head has room for a token and the longest event ID.
pub const PORT_LIMITS: HttpLimits =
    HttpLimits { connections_max: 16_384, head_bytes_max: 16 << 10, send_buffer_bytes: Some(128 << 10) };
/// How long a stop waits for the last responses to be sent. A viewer that has stopped reading never takes its own.
const LAST_WRITES_TIME: Duration = Duration::from_secs(1);

/// A gateway. Its clones share everything.
#[derive(Clone)]
pub struct Gateway(Arc<Shared>);

struct Shared {
    cluster: Arc<Cluster>,
    /// The file that the gateway has started with.
    first_file: GatewayFile,
    endpoints: RwLock<Arc<Endpoints>>,
    reload_problem: Mutex<Option<String>>,
    /// Each request in flight holds a receiver.
    requests: watch::Sender<()>,
}

/// An endpoint, and what its first check has found.
#[allow(missing_docs, reason = "the names say it all")]
pub struct EndpointReport {
    pub method: &'static str,
    pub path: String,
    pub topic: String,
    pub problems: Vec<String>,
}

impl Gateway {
    /// Checks the topics, rights and schemas of every endpoint, exactly as a start does.
    pub async fn check(file: &GatewayFile, cluster: Cluster) -> Vec<EndpointReport> {
        let cluster = Arc::new(cluster);
        let backends =
            Vec::from_iter(file.settings.endpoints.iter().map(|settings| Backend::start(&cluster, settings)));
        let mut reports = Vec::new();
        for (settings, backend) in file.settings.endpoints.iter().zip(&backends) {
            reports.push(EndpointReport::new(settings, backend.status().first_findings().await));
        }
        reports
    }

    /// Starts the endpoints. One whose topic, right or schema is missing keeps trying, and holds up no other.
    ///
    /// # Errors
    /// Fails if a secret is unusable, or a feed has too many partitions.
    pub async fn start(
        file: GatewayFile,
        cluster: Cluster,
    ) -> Result<(Self, Vec<EndpointReport>), FileError> {
        let gateway = Self(Arc::new(Shared {
            cluster: Arc::new(cluster),
            first_file: file,
            endpoints: RwLock::default(),
            reload_problem: Mutex::default(),
            requests: watch::Sender::default(),
        }));
        let reports = gateway.apply(&gateway.0.first_file).await?;
        Ok((gateway, reports))
    }

    /// Reads the file and the secrets again.
    ///
    /// # Errors
    /// Fails if they are faulty. The earlier ones then stay in use, and the health check fails until a reload succeeds.
    pub async fn reload(&self) -> Result<Vec<EndpointReport>, FileError> {
        let reloading = async {
            let file = GatewayFile::read(&self.0.first_file.path)?;
            let (old, new) = (&self.0.first_file.settings, &file.settings);
            if old.listener != new.listener
                || old.metrics_listener != new.metrics_listener
                || old.tls != new.tls
            {
                let problem =
                    Problem::new(None, "a change of the listeners or of klamm.http.ssl.* needs a restart");
                return Err(file.faulty(Problems(vec![problem])));
            }
            self.apply(&file).await
        };

        let result = reloading.await;
        let problem = result.as_ref().err().map(|error| format!("the last reload has failed: {error}"));
        *self.0.reload_problem.lock().ignore_poison() = problem;
        result
    }

    /// Returns the routes of the public port.
    pub fn router(&self) -> Router {
        let respond = async |State(gateway): State<Self>, request: Request| {
            let _in_flight = gateway.0.requests.subscribe();
            gateway.endpoints().respond(request).await
        };
        // This does not depend on the cluster. A load balancer without any gateway would end each `EventSource` for good.
        Router::new()
            .route(&format!("/{READY_NAME}"), get(async || "listening\n"))
            .fallback(respond)
            .with_state(self.clone())
    }

    /// Returns the routes of the metrics and the health check.
    pub fn metrics_router(&self) -> Router {
        Router::new()
            .route("/livez", get(async || "live\n"))
            .route("/health", get(async |State(gateway): State<Self>| gateway.health()))
            .route("/metrics", get(async |State(gateway): State<Self>| gateway.metrics()))
            .with_state(self.clone())
    }

    /// Closes the public port, ends the streams, and finishes the requests in flight.
    pub async fn stop(&self, port: &HttpPort) {
        let draining = async {
            self.endpoints().close_streams(&Endpoints::default());
            self.0.requests.closed().await;
            tokio::time::sleep(LAST_WRITES_TIME).await;
            self.0.requests.closed().await;
        };
        tokio::select! {
            biased;
            () = port.stop() => {}
            () = draining => {}
        }
    }

    async fn apply(&self, file: &GatewayFile) -> Result<Vec<EndpointReport>, FileError> {
        let earlier = self.endpoints();
        let endpoints =
            Arc::new(earlier.successor(&self.0.cluster, &file.settings.endpoints, file.read_secrets()?));

        let mut reports = Vec::new();
        let mut refusals = Vec::new();
        for (settings, endpoint) in file.settings.endpoints.iter().zip(&endpoints.0) {
            let findings = endpoint.backend.status().first_findings().await;
            if findings.is_refused {
                refusals.push(Problem::new(settings.line, findings.problems.join("; ")));
            }
            reports.push(EndpointReport::new(settings, findings));
        }
        Problems::check(refusals).map_err(|problems| file.faulty(problems))?;

        *self.0.endpoints.write().ignore_poison() = endpoints.clone();
        earlier.close_streams(&endpoints);
        Ok(reports)
    }

    fn endpoints(&self) -> Arc<Endpoints> {
        self.0.endpoints.read().ignore_poison().clone()
    }

    fn problems(&self) -> Vec<String> {
        let mut problems = Vec::from_iter(self.0.reload_problem.lock().ignore_poison().clone());
        for status in self.endpoints().0.iter().map(|endpoint| endpoint.backend.status()) {
            problems.extend(status.problems().iter().map(|problem| format!("[{}] {problem}", status.label)));
        }
        problems
    }

    fn health(&self) -> Response {
        let problems = self.problems();
        let status = if problems.is_empty() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
        json_response(status, serde_json::json!({ "problems": problems }).to_string())
    }

    fn metrics(&self) -> Response {
        let endpoints = self.endpoints();
        let statuses = Vec::from_iter(endpoints.0.iter().map(|endpoint| endpoint.backend.status()));
        let text = render_metrics(&statuses, self.problems().len());
        ([(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], text).into_response()
    }
}

impl EndpointReport {
    fn new(settings: &EndpointSettings, findings: Findings) -> Self {
        Self {
            method: if settings.record.is_some() { "POST" } else { "GET" },
            path: format!("/{}", settings.name),
            topic: settings.topic.clone(),
            problems: findings.problems,
        }
    }
}
