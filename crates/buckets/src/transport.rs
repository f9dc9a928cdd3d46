//! Sends the requests of `object_store` with Klamm's HTTP client, and ends those whose connection falls silent.
//!
//! Each request has a client to itself while it runs, so the traffic of that client is the request's own.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use http_body_util::BodyExt;
use hyper::Method;
use klamm_client::Properties;
use klamm_client::runtime::{Runtime, SocketBuffers, TokioRuntime};
use klamm_client::wire::{HttpClient, Proxies};
use klamm_util::sync::Poison;
use object_store::client::{
    self, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use object_store::{ClientConfigKey, ClientOptions};

use crate::connection::Monitor;

/// How long a connection may be silent.
const SILENCE_MAX: Duration = Duration::from_secs(15);
/// Joining the parts of an upload can take minutes, and not every store sends blanks meanwhile.
const COMPLETION_SILENCE_MAX: Duration = Duration::from_mins(10);
/// This ends a response that trickles without end.
const REQUEST_TIME_MAX: Duration = Duration::from_hours(1);
/// The size limit of a response that is not a part of an object, such as a page of a listing.
const DOCUMENT_BYTES_MAX: u64 = 16 << 20;
/// How many unused clients are kept for each server. A new one has to read the certificate authorities.
const IDLE_CLIENTS_MAX: usize = 64;

/// Connects to a store's endpoint, and to the services that issue its tokens.
#[derive(Clone)]
pub(crate) struct Transport {
    ssl: Properties,
    network: Arc<dyn Runtime>,
    proxies: Arc<Proxies>,
    /// `object_store` restricts both for the services that issue tokens.
    allows_http: bool,
    connect_time_max: Duration,
    idle: Arc<Mutex<BTreeMap<String, Vec<Arc<MonitoredClient>>>>>,
}

struct MonitoredClient {
    http: HttpClient,
    monitor: Monitor,
}

/// A client in use. Dropping it cancels an unfinished request.
struct Lease<'a> {
    transport: &'a Transport,
    origin: String,
    client: Arc<MonitoredClient>,
    is_finished: bool,
}

#[derive(Debug, thiserror::Error)]
enum RequestError {
    #[error("the server was silent for {0:?}")]
    Silent(Duration),
    #[error("the request did not finish within {REQUEST_TIME_MAX:?}")]
    Endless,
    #[error("this request has a token, so its URL must begin with https://")]
    Unencrypted,
}

impl Transport {
    pub(crate) fn new(ca_file: Option<&str>, proxies: Proxies, network: Arc<dyn Runtime>) -> Self {
        let trusting = |file: &str| {
            Properties::new().set("ssl.truststore.type", "PEM").set("ssl.truststore.location", file)
        };
        Self {
            ssl: ca_file.map_or_else(Properties::new, trusting),
            network,
            proxies: Arc::new(proxies),
            allows_http: true,
            connect_time_max: SILENCE_MAX,
            idle: Arc::default(),
        }
    }

    /// Returns the options for a store's own endpoint, whose scheme the user has chosen.
    pub(crate) fn options() -> ClientOptions {
        ClientOptions::new().with_allow_http(true).with_connect_timeout_disabled()
    }

    /// Validates a URL and the certificate authorities for it, without connecting.
    pub(crate) fn validate(&self, url: &str) -> Result<(), klamm_client::Error> {
        self.lease(url.to_owned()).map(drop)
    }

    fn lease(&self, origin: String) -> Result<Lease<'_>, klamm_client::Error> {
        let idle = self.idle.lock().unpoisoned().get_mut(&origin).and_then(Vec::pop);
        let client = match idle {
            Some(client) => client,
            None => Arc::new(MonitoredClient {
                http: HttpClient::new(&origin, &self.ssl)?.with_proxies(&self.proxies),
                monitor: Monitor::new(),
            }),
        };

        client.monitor.reset();
        Ok(Lease { transport: self, origin, client, is_finished: false })
    }

    /// Returns a runtime whose connections report to `monitor`.
    fn connector(&self, monitor: Monitor) -> TokioRuntime {
        let route = Arc::new((self.network.clone(), monitor));
        let time_max = self.connect_time_max;
        TokioRuntime::current().with_connector(move |host, port| {
            let route = route.clone();
            let host = host.to_owned();
            async move {
                let (network, monitor) = &*route;
                let connecting = network.connect(&host, port, SocketBuffers::default());
                Ok(monitor.attach(tokio::time::timeout(time_max, connecting).await??))
            }
        })
    }

    async fn exchange(
        &self,
        client: &MonitoredClient,
        request: HttpRequest,
    ) -> Result<HttpResponse, HttpError> {
        let response_bytes_max = range_bytes(&request).unwrap_or(0).max(DOCUMENT_BYTES_MAX) as usize;
        let (head, body) = request.into_parts();
        let body = body.collect().await?.to_bytes();

        let target = head.uri.path_and_query().map_or("/", |target| target.as_str());
        let headers =
            head.headers.iter().filter_map(|(name, value)| Some((name.as_str(), value.to_str().ok()?)));
        let headers = Vec::from_iter(headers);

        let failed = |error| HttpError::new(HttpErrorKind::Request, error);
        let runtime = self.connector(client.monitor.clone());
        let received = client
            .http
            .request(&runtime, (head.method.as_str(), target), &headers, body)
            .await
            .map_err(failed)?;
        client.monitor.reset();

        let response = hyper::Response::builder().status(received.status());
        let response =
            received.headers().fold(response, |response, (name, value)| response.header(name, value));
        let body = client.http.read_body(&runtime, received, response_bytes_max).await.map_err(failed)?;
        response.body(body.into()).map_err(|error| HttpError::new(HttpErrorKind::Decode, error))
    }
}

impl fmt::Debug for Transport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Transport")
    }
}

impl Drop for Lease<'_> {
    fn drop(&mut self) {
        if !self.is_finished {
            self.client.monitor.close();
        }

        let mut idle = self.transport.idle.lock().unpoisoned();
        let clients = idle.entry(std::mem::take(&mut self.origin)).or_default();
        if clients.len() < IDLE_CLIENTS_MAX {
            clients.push(self.client.clone());
        }
    }
}

impl HttpConnector for Transport {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<client::HttpClient> {
        let timeout = options.get_config_value(&ClientConfigKey::ConnectTimeout);
        let seconds = timeout.and_then(|text| text.strip_suffix('s')?.parse().ok());
        Ok(client::HttpClient::new(Self {
            allows_http: options
                .get_config_value(&ClientConfigKey::AllowHttp)
                .is_some_and(|value| value == "true"),
            connect_time_max: seconds.map_or(SILENCE_MAX, Duration::from_secs),
            ..self.clone()
        }))
    }
}

#[async_trait]
impl HttpService for Transport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let url = request.uri();
        let authority = url.authority().map_or("", |authority| authority.as_str());
        let is_local = matches!(url.host(), Some("localhost" | "127.0.0.1" | "[::1]"));
        if !self.allows_http && !is_local && url.scheme_str() != Some("https") {
            return Err(HttpError::new(HttpErrorKind::InvalidRequest, RequestError::Unencrypted));
        }

        let lease = self.lease(format!("{}://{authority}", url.scheme_str().unwrap_or_default()));
        let mut lease = lease.map_err(|error| HttpError::new(HttpErrorKind::InvalidRequest, error))?;
        let silence_max = if is_completion(&request) { COMPLETION_SILENCE_MAX } else { SILENCE_MAX };
        let has_body = request.body().content_length() > 0;

        let timed_out = |error| Err(HttpError::new(HttpErrorKind::Timeout, error));
        let result = tokio::select! {
            biased;
            result = self.exchange(&lease.client, request) => result,
            silence = lease.client.monitor.silence(silence_max) => timed_out(RequestError::Silent(silence)),
            () = tokio::time::sleep(REQUEST_TIME_MAX) => timed_out(RequestError::Endless),
        };

        // A server can reject a request without reading its body, which then blocks the connection.
        lease.is_finished = result.as_ref().is_ok_and(|response| response.status().is_success() || !has_body);
        result
    }
}

/// Returns whether the request joins the parts of an upload.
pub(crate) fn is_completion(request: &HttpRequest) -> bool {
    let mut parameters = request.uri().query().unwrap_or_default().split('&');
    parameters.any(|parameter| {
        parameter == "comp=blocklist"
            || (request.method() == Method::POST && parameter.starts_with("uploadId="))
    })
}

fn range_bytes(request: &HttpRequest) -> Option<u64> {
    let (first, last) =
        request.headers().get("range")?.to_str().ok()?.strip_prefix("bytes=")?.split_once('-')?;
    (last.parse::<u64>().ok()? + 1).checked_sub(first.parse().ok()?)
}
