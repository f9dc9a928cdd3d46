//! Sends requests to a worker's REST API.
#![allow(
    clippy::disallowed_methods,
    reason = "a worker is reached over real HTTP, and is not part of the simulation"
)]

use std::time::Duration;

use klamm_client::{Error, Properties};
use klamm_http::ClientLogin;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;

use super::status::ConnectorStatus;

/// The property, in a context or a client file, that holds a worker's URL.
pub const URL_KEY: &str = "connect.url";
const RESPONSE_BYTES_MAX: usize = 32 << 20;
/// Java's worker rejects requests while its group is rebalancing.
const REBALANCE_RETRY: Duration = Duration::from_millis(250);

/// A client of one worker.
#[derive(Clone)]
pub struct ConnectApi {
    url: String,
    cluster_properties: Properties,
    login: Option<ClientLogin>,
    timeout: Duration,
}

/// The reason why a request has failed.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// No response arrived.
    #[error("cannot reach the Connect worker: {0}")]
    Unreachable(String),
    /// The worker rejected the request, or its response was not understood.
    #[error("{message}")]
    Refused {
        /// The HTTP status.
        status: u16,
        /// The worker's explanation.
        message: String,
    },
}

/// The error for a worker's URL that cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("invalid URL of a Connect worker: {0}")]
pub struct InvalidWorkerUrl(Error);

/// Returns the path of a connector, followed by `suffix`.
#[must_use]
pub fn connector_path(name: &str, suffix: &str) -> String {
    format!("/connectors/{}{suffix}", utf8_percent_encode(name, NON_ALPHANUMERIC))
}

impl ConnectApi {
    /// `url` may omit `http://`, and may contain `USER:PASSWORD@`. The TLS settings in `cluster_properties` are used if
    /// the system does not trust the worker's certificate.
    ///
    /// # Errors
    /// Fails if the URL is invalid. The message does not repeat it.
    pub fn new(
        url: &str,
        cluster_properties: Properties,
        timeout: Duration,
    ) -> Result<Self, InvalidWorkerUrl> {
        let url = format!(
            "{}{}",
            if url.contains("://") { "" } else { "http://" },
            url.trim().trim_end_matches('/')
        );
        match klamm_http::HttpClient::new(&url, &Properties::new()) {
            Err(error @ Error::Invalid(_)) => Err(InvalidWorkerUrl(error)),
            _ => Ok(Self { url, cluster_properties, login: None, timeout }),
        }
    }

    /// Sets the login of a user of the cluster. It is sent only to a worker of Klamm that asks for it.
    #[must_use]
    pub fn with_login(self, login: Option<ClientLogin>) -> Self {
        Self { login, ..self }
    }

    /// Returns the URL without its credentials.
    #[must_use]
    pub fn address(&self) -> String {
        let (scheme, rest) = self.url.split_once("://").unwrap_or_default();
        format!("{scheme}://{}", rest.rsplit('@').next().unwrap_or(rest))
    }

    /// Sends a request, and returns the body of the response, which is null if it is empty.
    ///
    /// # Errors
    /// Fails unless the worker responds with success in time.
    pub async fn call(&self, method: &str, path: &str, body: Option<&Value>) -> Result<Value, ConnectError> {
        let body = body.map(Value::to_string);
        let calling = async {
            loop {
                match self.call_once(method, path, body.as_deref()).await {
                    Err(ConnectError::Refused { status: 409 | 500, message })
                        if message.contains("rebalanc") => {}
                    outcome => return outcome,
                }
                tokio::time::sleep(REBALANCE_RETRY).await;
            }
        };

        let timed_out = |_| {
            ConnectError::Unreachable(format!("{} did not respond within {:?}", self.address(), self.timeout))
        };
        tokio::time::timeout(self.timeout, Box::pin(calling)).await.map_err(timed_out)?
    }

    /// Returns the statuses of all connectors, by name.
    ///
    /// # Errors
    /// See [`call`](Self::call).
    pub async fn statuses(&self) -> Result<Vec<ConnectorStatus>, ConnectError> {
        let connectors = self.call("GET", "/connectors?expand=status", None).await?;
        let connectors = connectors.as_object().ok_or_else(|| self.not_a_worker(200))?;
        Ok(connectors.values().map(|connector| ConnectorStatus::from_json(&connector["status"])).collect())
    }

    /// Returns the status of one connector.
    ///
    /// # Errors
    /// See [`call`](Self::call).
    pub async fn status(&self, name: &str) -> Result<ConnectorStatus, ConnectError> {
        Ok(ConnectorStatus::from_json(&self.call("GET", &connector_path(name, "/status"), None).await?))
    }

    async fn call_once(&self, method: &str, path: &str, body: Option<&str>) -> Result<Value, ConnectError> {
        let url = format!("{}{path}", self.url);
        // A worker that the system's authorities do not reach may share the cluster's. Only a GET is safe to try twice.
        let own = Properties::new();
        let needs_cluster_trust = url.starts_with("https:")
            && klamm_http::get(&self.url, &own, None, RESPONSE_BYTES_MAX).await.is_err();
        let ssl = if needs_cluster_trust { &self.cluster_properties } else { &own };
        let response =
            klamm_http::send((method, &url), body, ssl, self.login.as_ref(), RESPONSE_BYTES_MAX).await;

        let (status, text) = response.map_err(|error| ConnectError::Unreachable(error.to_string()))?;
        let json = if text.trim().is_empty() { Some(Value::Null) } else { serde_json::from_str(&text).ok() };
        match json {
            Some(json) if (200..300).contains(&status) => Ok(json),
            Some(json) if json["message"].is_string() => Err(ConnectError::Refused {
                status,
                message: json["message"].as_str().unwrap_or_default().to_owned(),
            }),
            _ if status == 401 => Err(ConnectError::Refused {
                status,
                message: "the worker requires a login; put USER:PASSWORD@ in its URL".to_owned(),
            }),
            _ => Err(self.not_a_worker(status)),
        }
    }

    fn not_a_worker(&self, status: u16) -> ConnectError {
        let message =
            format!("{} responded with status {status}, but not as a Kafka Connect worker", self.address());
        ConnectError::Refused { status, message }
    }
}
