//! The endpoints of one version of the file, and the routing of a request to one of them.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::Request;
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, StatusCode, header};
use axum::response::Response;
use tokio::sync::watch;

use crate::cluster::Cluster;
use crate::feed::Feed;
use crate::guard::{Guard, error_response, preflight_response, refusal_response};
use crate::outcome::{Outcome, Refusal};
use crate::settings::{EndpointSettings, RecordSettings};
use crate::signature::Verifier;
use crate::status::{Status, Task};
use crate::writer::Writer;
use crate::{receive, viewer};

#[derive(Default)]
pub(crate) struct Endpoints(pub(crate) Vec<Endpoint>);

pub(crate) struct Endpoint {
    name: String,
    guard: Guard,
    pub(crate) backend: Backend,
    /// Ends the endpoint's streams when it changes.
    closing: watch::Sender<()>,
}

/// The client behind an endpoint.
#[derive(Clone)]
pub(crate) struct Backend {
    kind: Kind,
    _task: Arc<Task>,
}

#[derive(Clone)]
enum Kind {
    Receive(Arc<Writer>, RecordSettings),
    Feed(Arc<Feed>),
}

impl Backend {
    pub(crate) fn start(cluster: &Arc<Cluster>, settings: &EndpointSettings) -> Self {
        match &settings.record {
            Some(record) => {
                let (writer, task) = Writer::start(cluster.clone(), settings, record);
                Self { kind: Kind::Receive(writer, record.clone()), _task: Arc::new(task) }
            }
            None => {
                let (feed, task) = Feed::start(cluster.clone(), settings);
                Self { kind: Kind::Feed(feed), _task: Arc::new(task) }
            }
        }
    }

    pub(crate) fn status(&self) -> &Status {
        match &self.kind {
            Kind::Receive(writer, _) => &writer.status,
            Kind::Feed(feed) => &feed.status,
        }
    }

    /// Returns this client with new settings, if it can serve them.
    fn reused(&self, settings: &EndpointSettings) -> Option<Self> {
        match (&self.kind, &settings.record) {
            (Kind::Receive(writer, _), Some(record)) if writer.suits(settings, record) => {
                Some(Self { kind: Kind::Receive(writer.clone(), record.clone()), ..self.clone() })
            }
            (Kind::Feed(feed), None) if feed.suits(settings) => Some(self.clone()),
            _ => None,
        }
    }
}

impl Endpoints {
    /// Creates the endpoints that replace these. Clients and streams that the change does not affect carry on.
    pub(crate) fn successor(
        &self,
        cluster: &Arc<Cluster>,
        settings: &[EndpointSettings],
        verifiers: Vec<Verifier>,
    ) -> Self {
        let endpoint = |(settings, verifier): (&EndpointSettings, Verifier)| {
            let guard = Guard::new(settings, verifier);
            let earlier = self.0.iter().find(|earlier| earlier.backend.status().label == settings.label());
            let reused = earlier.and_then(|earlier| earlier.backend.reused(settings));
            let unaffected =
                earlier.filter(|earlier| reused.is_some() && earlier.guard.is_covered_by(&guard));
            Endpoint {
                name: settings.name.clone(),
                guard,
                backend: reused.unwrap_or_else(|| Backend::start(cluster, settings)),
                closing: unaffected.map(|earlier| earlier.closing.clone()).unwrap_or_default(),
            }
        };
        Self(settings.iter().zip(verifiers).map(endpoint).collect())
    }

    /// Ends the streams of the endpoints that `successor` has not taken over.
    pub(crate) fn close_streams(&self, successor: &Self) {
        for endpoint in &self.0 {
            if !successor.0.iter().any(|later| later.closing.same_channel(&endpoint.closing)) {
                endpoint.closing.send_replace(());
            }
        }
    }

    pub(crate) async fn respond(&self, request: Request) -> Response {
        let (request, mut body) = request.into_parts();
        let method = match request.headers.get(header::ACCESS_CONTROL_REQUEST_METHOD) {
            Some(method) if request.method == Method::OPTIONS => method.as_bytes(),
            _ => request.method.as_str().as_bytes(),
        };
        let name = request.uri.path().trim_matches('/');
        let at_path = || self.0.iter().filter(|endpoint| endpoint.name == name);

        let response = match at_path().find(|endpoint| endpoint.method().as_bytes() == method) {
            Some(endpoint) => endpoint.respond(&request, &mut body).await,
            None => unrouted_response(&Vec::from_iter(at_path().map(Endpoint::method)).join(", ")),
        };
        if response.status() != StatusCode::OK {
            receive::discard(&request, body);
        }
        response
    }
}

impl Endpoint {
    fn method(&self) -> &'static str {
        if matches!(self.backend.kind, Kind::Feed(_)) { "GET" } else { "POST" }
    }

    async fn respond(&self, request: &Parts, body: &mut Body) -> Response {
        let cors_headers = match self.guard.cors_headers(&request.headers) {
            Ok(headers) => headers,
            Err(outcome) => return self.conclude(Err(outcome.into())),
        };
        let mut response = match &self.backend.kind {
            _ if request.method == Method::OPTIONS => preflight_response(&request.headers),
            Kind::Receive(writer, record) => {
                self.conclude(receive::receive(&self.guard, record, writer, request, body).await)
            }
            Kind::Feed(feed) => {
                self.conclude(viewer::open(&self.guard, feed, self.closing.subscribe(), request))
            }
        };
        response.headers_mut().extend(cors_headers);
        response
    }

    fn conclude(&self, result: Result<Response, Refusal>) -> Response {
        self.backend
            .status()
            .count(result.as_ref().map_or_else(|refusal| refusal.outcome, |_| Outcome::Accepted));
        result.unwrap_or_else(|refusal| match (&self.backend.kind, refusal.outcome.status()) {
            (Kind::Feed(_), StatusCode::TOO_MANY_REQUESTS) => viewer::retry_later_response(&refusal),
            _ => refusal_response(refusal),
        })
    }
}

fn unrouted_response(methods: &str) -> Response {
    if methods.is_empty() {
        return error_response(StatusCode::NOT_FOUND, "the gateway has no endpoint at this path");
    }
    let mut response =
        error_response(StatusCode::METHOD_NOT_ALLOWED, &format!("this path accepts only {methods}"));
    response.headers_mut().insert(header::ALLOW, HeaderValue::from_str(methods).expect("methods are ASCII"));
    response
}
