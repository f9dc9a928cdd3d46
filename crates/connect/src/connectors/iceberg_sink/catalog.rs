//! A client of Iceberg's REST catalog, with a fixed token or OAuth's client credentials.

use std::sync::Arc;

use klamm_client::Properties;
use klamm_client::runtime::Runtime;
use klamm_client::schema_registry::escape;
use klamm_http::HttpClient;
use serde_json::{Value as Json, json};
use tokio::sync::{Mutex, OnceCell};

use super::store::DOCUMENT_BYTES_MAX;
use crate::error::{TaskError, TaskResult};
use crate::settings::Settings;

const REQUEST_MS_MAX: u64 = 60_000;
const NOT_FOUND: u16 = 404;
const CONFLICT: u16 = 409;
/// The statuses for a token that is missing or has expired.
const UNAUTHENTICATED: [u16; 2] = [401, 419];
const SETTINGS: [&str; 7] =
    ["warehouse", "prefix", "namespace", "token", "credential", "oauth2-server-uri", "scope"];

pub struct Catalog {
    client: HttpClient,
    runtime: Arc<dyn Runtime>,
    warehouse: Option<String>,
    prefix: Option<String>,
    pub namespace: Vec<String>,
    /// The token endpoint, and the form to send to it.
    login: Option<(HttpClient, String)>,
    token: Mutex<Option<String>>,
    /// The path of the namespaces, which depends on the catalog's own configuration.
    namespaces_path: OnceCell<String>,
}

impl Catalog {
    /// `settings` are those that begin with `iceberg.catalog.`. Returns `None` without a valid `uri`.
    pub fn from_settings(settings: &Settings<'_>, runtime: Arc<dyn Runtime>) -> Option<Self> {
        let text = |key| settings.optional(key).map(str::to_owned);
        let token = settings.password("token");
        let credential = settings.password("credential");
        let namespace = settings.text("namespace", "topics");
        let scope = settings.text("scope", "catalog");
        let ssl = settings.all_within("ssl.").into_iter();
        let ssl =
            ssl.fold(Properties::new(), |ssl, (key, value)| ssl.set_verbatim(&format!("ssl.{key}"), value));

        let given = Vec::from_iter(SETTINGS.into_iter().filter(|key| settings.optional(key).is_some()));
        let Some(uri) = text("uri") else {
            given
                .into_iter()
                .for_each(|key| settings.problem(key, "has no effect without iceberg.catalog.uri"));
            return None;
        };
        let client =
            |key, url: &str| HttpClient::new(url, &ssl).map_err(|error| settings.problem(key, error)).ok();
        let login = credential.and_then(|credential| {
            let (id, secret) = credential.trim().split_once(':').unwrap_or(("", credential.trim()));
            let fields = [
                ("grant_type", "client_credentials"),
                ("client_id", id),
                ("client_secret", secret),
                ("scope", &scope),
            ];
            let url =
                text("oauth2-server-uri").unwrap_or(format!("{}/v1/oauth/tokens", uri.trim_end_matches('/')));
            Some((
                client("oauth2-server-uri", &url)?,
                form_urlencoded::Serializer::new(String::new()).extend_pairs(fields).finish(),
            ))
        });

        Some(Self {
            client: client("uri", &uri)?,
            runtime,
            warehouse: text("warehouse"),
            prefix: text("prefix"),
            namespace: namespace.split('.').map(str::to_owned).collect(),
            login,
            token: Mutex::new(token),
            namespaces_path: OnceCell::new(),
        })
    }

    /// Creates the namespace unless it exists.
    pub async fn prepare(&self) -> TaskResult<()> {
        if self.call("GET", &self.namespace_path().await?, None, NOT_FOUND).await?.is_none() {
            self.call(
                "POST",
                self.namespaces_path().await?,
                Some(&json!({ "namespace": self.namespace })),
                CONFLICT,
            )
            .await?;
        }
        Ok(())
    }

    pub async fn load(&self, table: &str) -> TaskResult<Option<Json>> {
        let response = self.call("GET", &self.table_path(table).await?, None, NOT_FOUND).await?;
        Ok(response.map(|response| response["metadata"].clone()))
    }

    /// It is no error if the table exists.
    pub async fn create(&self, request: &Json) -> TaskResult<()> {
        self.call("POST", &format!("{}/tables", self.namespace_path().await?), Some(request), CONFLICT)
            .await
            .map(drop)
    }

    /// Returns `false` if another writer has come first.
    pub async fn commit(&self, table: &str, mut request: Json) -> TaskResult<bool> {
        request["identifier"] = json!({ "namespace": self.namespace, "name": table });
        Ok(self.call("POST", &self.table_path(table).await?, Some(&request), CONFLICT).await?.is_some())
    }

    /// A table's name has no character that needs an escape.
    async fn table_path(&self, table: &str) -> TaskResult<String> {
        Ok(format!("{}/tables/{table}", self.namespace_path().await?))
    }

    async fn namespace_path(&self) -> TaskResult<String> {
        Ok(format!("{}/{}", self.namespaces_path().await?, escape(&self.namespace.join("\u{1f}"))))
    }

    async fn namespaces_path(&self) -> TaskResult<&str> {
        if !self.namespaces_path.initialized() {
            let base = format!("{}/v1", self.client.path().trim_end_matches('/'));
            let query =
                self.warehouse.as_ref().map_or(String::new(), |name| format!("?warehouse={}", escape(name)));
            let config = self.call("GET", &format!("{base}/config{query}"), None, NOT_FOUND).await?;
            let config =
                config.filter(|config| config["defaults"].is_object() || config["overrides"].is_object());
            let config = config.ok_or_else(|| {
                TaskError::fatal("there is no such catalog; check iceberg.catalog.uri and .warehouse")
            })?;

            let prefix = config["overrides"]["prefix"]
                .as_str()
                .or(self.prefix.as_deref())
                .or(config["defaults"]["prefix"].as_str());
            let prefix = prefix
                .filter(|prefix| !prefix.is_empty())
                .map_or(String::new(), |prefix| format!("/{prefix}"));
            let _ = self.namespaces_path.set(format!("{base}{prefix}/namespaces"));
        }
        Ok(self.namespaces_path.get().expect("it was set above"))
    }

    /// Returns `None` for the status `expected_refusal`.
    async fn call(
        &self,
        method: &str,
        path: &str,
        body: Option<&Json>,
        expected_refusal: u16,
    ) -> TaskResult<Option<Json>> {
        let body = body.map(Json::to_string);
        let mut rejected_token = None;
        let (status, response) = loop {
            let token = self.token(rejected_token.as_deref()).await?;
            let authorization = token.as_ref().map(|token| format!("Bearer {}", token.trim()));
            let mut headers = vec![("content-type", "application/json")];
            headers.extend(authorization.as_deref().map(|value| ("authorization", value)));

            let (status, response) =
                self.send(&self.client, (method, path), &headers, body.as_deref()).await?;
            if !UNAUTHENTICATED.contains(&status) || self.login.is_none() || rejected_token.is_some() {
                break (status, response);
            }
            rejected_token = token;
        };

        match status {
            200..300 => Ok(Some(response)),
            _ if status == expected_refusal => Ok(None),
            _ => Err(refusal(
                status,
                &format!("the catalog refuses {method} {path}"),
                &response["error"]["message"],
            )),
        }
    }

    async fn token(&self, rejected: Option<&str>) -> TaskResult<Option<String>> {
        let mut token = self.token.lock().await;
        if let Some((client, form)) =
            self.login.as_ref().filter(|_| token.is_none() || token.as_deref() == rejected)
        {
            let headers = [("content-type", "application/x-www-form-urlencoded")];
            let (status, response) = self.send(client, ("POST", client.path()), &headers, Some(form)).await?;
            let issued = response["access_token"].as_str().map(str::to_owned);
            *token = Some(issued.ok_or_else(|| {
                refusal(status, "iceberg.catalog.credential gets no token", &response["error"])
            })?);
        }
        Ok(token.clone())
    }

    async fn send(
        &self,
        client: &HttpClient,
        target: (&str, &str),
        headers: &[(&str, &str)],
        body: Option<&str>,
    ) -> TaskResult<(u16, Json)> {
        let sending = Box::pin(client.send(&*self.runtime, target, headers, body, DOCUMENT_BYTES_MAX));
        match self.runtime.timeout_at(self.runtime.mono().plus_ms(REQUEST_MS_MAX), sending).await {
            Some(Ok((status, body))) => Ok((status, serde_json::from_slice(&body).unwrap_or_default())),
            Some(Err(error)) => Err(TaskError::transient(format_args!("cannot reach the catalog: {error}"))),
            None => Err(TaskError::transient("the catalog did not respond within a minute")),
        }
    }
}

/// After 5xx, a commit may have succeeded. The next attempt finds that out from the table's offsets.
fn refusal(status: u16, what: &str, detail: &Json) -> TaskError {
    let message = format!("{what}: status {status} {:.300}", detail.as_str().unwrap_or_default());
    if matches!(status, NOT_FOUND | 408 | 429 | 500..) {
        TaskError::transient(message)
    } else {
        TaskError::Fatal(message)
    }
}
