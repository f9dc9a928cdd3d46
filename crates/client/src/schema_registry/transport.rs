//! Sends a request to a schema registry, trying each of its servers until one responds.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;

use crate::config::Properties;
use crate::driver::http::{HttpClient, basic_auth_header};
#[cfg(feature = "tls")]
use crate::driver::oauth::TokenProvider;
use crate::driver::resolve_config_provider;
use crate::driver::runtime::{BoxFuture, Runtime, TokioRuntime};
use crate::error::Error;

/// The size limit for a response. A thousand schemas of typical size take a tenth of it.
const RESPONSE_BYTES_MAX: usize = 32 << 20;
/// The timeouts for each server. A write may wait for a new leader, for which the registry allows 30 s.
const READ_MS_MAX: u64 = 10_000;
const WRITE_MS_MAX: u64 = 35_000;
const PREFIX: &str = "schema.registry.";
/// The properties that Confluent Cloud needs beside a token, and their headers.
const ROUTING_HEADERS: [(&str, &str); 2] = [
    ("bearer.auth.logical.cluster", "target-sr-cluster"),
    ("bearer.auth.identity.pool.id", "confluent-identity-pool-id"),
];

/// An HTTP request to a registry. Its `Debug` output omits the headers, which may contain a password.
#[derive(Clone, Copy)]
pub struct RegistryRequest<'a> {
    /// The HTTP method, such as `GET`.
    pub method: &'a str,
    /// The path and the query.
    pub target: &'a str,
    /// The headers, as names and values.
    pub headers: &'a [(&'a str, &'a str)],
    /// The JSON body, if any.
    pub body: Option<&'a str>,
    /// The size limit for the response body. A larger response is an error.
    pub response_bytes_max: usize,
}

/// The status and body of a response, or the reason why none was received.
pub type RegistryResponse = Result<(u16, Bytes), String>;

/// A transport to one server of a registry.
pub trait RegistryTransport: Send + Sync {
    /// Sends one request. The caller applies the timeout.
    fn send<'a>(&'a self, request: RegistryRequest<'a>) -> BoxFuture<'a, RegistryResponse>;
}

/// A mistake in a registry's URLs or properties.
#[derive(Debug, thiserror::Error)]
pub(super) enum SetupError {
    #[error(transparent)]
    Property(Error),
    #[error("the schema registry's URL is empty")]
    EmptyUrl,
    #[error("invalid schema registry URL: {0}")]
    InvalidUrl(Error),
    #[error(
        "the schema registry's URL must begin with http:// or https://, and a / in its user name or password must \
         be written as %2F"
    )]
    MisplacedCredentials,
    #[error("http.read.timeout.ms must be a number of milliseconds")]
    InvalidTimeout,
}

/// The servers of one registry.
#[derive(Default)]
pub(super) struct Servers {
    all: Vec<Server>,
    last_good_index: AtomicUsize,
    /// Overrides the default timeouts for reads and writes.
    timeout_ms: Option<u64>,
    /// Whether records may be written without being checked against a data contract's conditions.
    pub(super) skips_conditions: bool,
    routing_headers: Vec<(&'static str, String)>,
    /// For the servers that have no credentials of their own.
    #[cfg(feature = "tls")]
    tokens: Option<Tokens>,
}

#[cfg(feature = "tls")]
struct Tokens {
    provider: TokenProvider,
    /// Connects to the token endpoint, if the caller's tokio runtime does not.
    runtime: Option<Arc<dyn Runtime>>,
}

#[derive(Clone)]
struct Server {
    transport: Arc<dyn RegistryTransport>,
    authorization: Option<String>,
}

impl Servers {
    /// Without a `runtime`, each request uses the caller's tokio runtime.
    pub(super) fn from_urls(
        urls: &str,
        properties: &Properties,
        runtime: Option<&Arc<dyn Runtime>>,
    ) -> Result<Self, SetupError> {
        let lookup = |key: &str| {
            let prefixed = format!("{PREFIX}{key}");
            let key = if properties.get(&prefixed).is_some() { &prefixed } else { key };
            properties.resolved(key, &resolve_config_provider)
        };
        let get = |key: &str| lookup(key).map_err(SetupError::Property);
        let default_authorization = match get("basic.auth.user.info")? {
            Some(user_info) => Some(basic_auth_header(&user_info)),
            // A token that was pasted before the source was set has probably expired.
            None if can_fetch_tokens(properties, &get)? => None,
            None => get("bearer.auth.token")?.map(|token| format!("Bearer {token}")),
        };

        let inherits = get("basic.auth.credentials.source")?
            .is_some_and(|source| source.trim().eq_ignore_ascii_case("SASL_INHERIT"));
        let inherited_authorization =
            if inherits { sasl_authorization(properties).map_err(SetupError::Property)? } else { None };

        let ssl_with_prefix = |prefix| {
            let selected =
                properties.iter().filter_map(|(key, value)| Some((key.strip_prefix(prefix)?, value)));
            let ssl = selected.filter(|(key, _)| key.starts_with("ssl."));
            ssl.fold(Properties::new(), |collected, (key, value)| collected.set(key, value))
        };
        // Prefixed and unprefixed properties are never mixed, because the type and password of the brokers'
        // store do not apply to the registry's store.
        let ssl = Some(ssl_with_prefix(PREFIX)).filter(|selected| selected.iter().next().is_some());
        let ssl = ssl.unwrap_or_else(|| ssl_with_prefix(""));

        let mut all = Vec::new();
        for url in urls.split(',').map(str::trim).filter(|url| !url.is_empty()) {
            if url.splitn(4, '/').nth(3).is_some_and(|path| path.contains('@')) {
                return Err(SetupError::MisplacedCredentials);
            }
            let mut http = HttpClient::new(url, &ssl).map_err(SetupError::InvalidUrl)?;
            // A client that acts for a caller must not send these.
            let url_authorization = http.authorization.take();
            let inherited = inherited_authorization.clone().filter(|_| http.is_private());
            let transport: Arc<dyn RegistryTransport> = match runtime {
                Some(runtime) => Arc::new(OnRuntime { http, runtime: runtime.clone() }),
                None => Arc::new(http),
            };
            all.push(Server {
                transport,
                authorization: url_authorization.or(default_authorization.clone()).or(inherited),
            });
        }
        if all.is_empty() {
            return Err(SetupError::EmptyUrl);
        }

        let timeout_ms = get("http.read.timeout.ms")?.as_deref().map(str::parse).transpose();
        let timeout_ms = timeout_ms.map_err(|_| SetupError::InvalidTimeout)?;

        let mut routing_headers = Vec::new();
        for (key, header) in ROUTING_HEADERS {
            routing_headers.extend(get(key)?.map(|value| (header, value.trim().to_owned())));
        }
        #[cfg(feature = "tls")]
        let provider = match all.iter().any(|server| server.authorization.is_none()) {
            true => super::bearer::token_provider(properties, &lookup, &ssl_with_prefix(PREFIX))
                .map_err(SetupError::Property)?,
            false => None,
        };
        Ok(Self {
            all,
            last_good_index: 0.into(),
            timeout_ms: timeout_ms.filter(|ms| *ms > 0),
            skips_conditions: get("skip.conditions")?
                .is_some_and(|value| value.trim().eq_ignore_ascii_case("true")),
            routing_headers,
            #[cfg(feature = "tls")]
            tokens: provider.map(|provider| Tokens { provider, runtime: runtime.cloned() }),
        })
    }

    #[cfg(all(feature = "tls", feature = "wire"))]
    pub(super) fn inherit_token(&self, earlier: &Self) {
        if let (Some(own), Some(earlier)) = (&self.tokens, &earlier.tokens) {
            own.provider.inherit(&earlier.provider);
        }
    }

    #[cfg(any(feature = "wire", feature = "streams"))]
    pub(super) fn with_transport(transport: Arc<dyn RegistryTransport>) -> Self {
        Self { all: vec![Server { transport, authorization: None }], ..Self::default() }
    }

    /// Returns the same servers, with this `Authorization` header instead of the configured one.
    #[cfg(feature = "wire")]
    pub(super) fn with_authorization(&self, authorization: Option<String>) -> Self {
        let all =
            self.all.iter().map(|server| Server { authorization: authorization.clone(), ..server.clone() });
        Self {
            all: all.collect(),
            last_good_index: self.last_good_index.load(Ordering::Relaxed).into(),
            timeout_ms: self.timeout_ms,
            skips_conditions: self.skips_conditions,
            ..Self::default()
        }
    }

    pub(super) async fn send(&self, method: &str, target: &str, body: Option<&str>) -> RegistryResponse {
        #[cfg(feature = "tls")]
        if let Some(Tokens { provider, runtime }) = &self.tokens {
            let current = TokioRuntime::current();
            let runtime = runtime.as_deref().unwrap_or(&current);
            let mut may_retry = true;
            loop {
                let token =
                    provider.get(runtime).await.map_err(|error| format!("cannot get a token: {error}"))?;
                let (status, response) =
                    self.send_with(Some(&format!("Bearer {token}")), method, target, body).await?;
                if status != 401 {
                    provider.handle_acceptance(&token);
                } else if provider.handle_rejection(&token, runtime.mono()) && std::mem::take(&mut may_retry)
                {
                    continue;
                }
                return Ok((status, response));
            }
        }
        self.send_with(None, method, target, body).await
    }

    /// `bearer` is the `Authorization` header for the servers that have none.
    async fn send_with(
        &self,
        bearer: Option<&str>,
        method: &str,
        target: &str,
        body: Option<&str>,
    ) -> RegistryResponse {
        let limit_ms = self.timeout_ms.unwrap_or(if method == "GET" { READ_MS_MAX } else { WRITE_MS_MAX });
        let runtime: &dyn Runtime = &TokioRuntime::current();
        let first = self.last_good_index.load(Ordering::Relaxed);

        let mut outcome = Err(String::new());
        for index in (first..self.all.len()).chain(0..first) {
            let Server { transport, authorization } = &self.all[index];
            let mut headers = vec![
                ("content-type", "application/vnd.schemaregistry.v1+json"),
                ("accept", "application/vnd.schemaregistry.v1+json, application/json"),
                ("confluent-accept-unknown-properties", "true"),
            ];
            headers.extend(authorization.as_deref().or(bearer).map(|value| ("authorization", value)));
            headers.extend(self.routing_headers.iter().map(|(name, value)| (*name, value.as_str())));
            let request = RegistryRequest {
                method,
                target,
                headers: &headers,
                body,
                response_bytes_max: RESPONSE_BYTES_MAX,
            };

            let response =
                runtime.timeout_at(runtime.mono().plus_ms(limit_ms), transport.send(request)).await;
            outcome =
                response.unwrap_or_else(|| Err(format!("no response within {} s", limit_ms as f64 / 1e3)));
            if matches!(outcome, Ok((..500, _))) {
                self.last_good_index.store(index, Ordering::Relaxed);
                break;
            }
        }
        outcome
    }
}

impl RegistryTransport for HttpClient {
    fn send<'a>(&'a self, request: RegistryRequest<'a>) -> BoxFuture<'a, RegistryResponse> {
        Box::pin(async move { send_over_http(self, &TokioRuntime::current(), request).await })
    }
}

/// A transport that makes its connections with a given runtime.
struct OnRuntime {
    http: HttpClient,
    runtime: Arc<dyn Runtime>,
}

impl RegistryTransport for OnRuntime {
    fn send<'a>(&'a self, request: RegistryRequest<'a>) -> BoxFuture<'a, RegistryResponse> {
        Box::pin(send_over_http(&self.http, &*self.runtime, request))
    }
}

async fn send_over_http(
    http: &HttpClient,
    runtime: &dyn Runtime,
    request: RegistryRequest<'_>,
) -> RegistryResponse {
    let RegistryRequest { method, target, headers, body, response_bytes_max } = request;
    let target = format!("{}{target}", http.path().trim_end_matches('/'));
    let response = http.send(runtime, (method, &target), headers, body, response_bytes_max).await;
    response.map_err(|error| error.to_string())
}

impl std::fmt::Debug for RegistryRequest<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} {}", self.method, self.target)
    }
}

/// Returns the header with the user and the password of a Kafka client, if the properties have them.
fn sasl_authorization(properties: &Properties) -> Result<Option<String>, Error> {
    let get = |key: &str| properties.resolved(key, &resolve_config_provider);
    let mut login = [get("sasl.username")?, get("sasl.password")?];
    #[cfg(feature = "tls")]
    if let Some(module) =
        get("sasl.jaas.config")?.and_then(|text| klamm_security::jaas::parse(&text).ok()?.into_iter().next())
    {
        for (field, name) in login.iter_mut().zip(["username", "password"]) {
            *field = field.take().or_else(|| module.options.get(name).cloned());
        }
    }
    Ok(login[0]
        .take()
        .zip(login[1].take())
        .map(|(user, password)| basic_auth_header(format!("{user}:{password}"))))
}

/// Returns whether the properties name both a source of tokens and its endpoint.
fn can_fetch_tokens(
    properties: &Properties,
    get: &dyn Fn(&str) -> Result<Option<String>, SetupError>,
) -> Result<bool, SetupError> {
    let source = get("bearer.auth.credentials.source")?.unwrap_or_default().to_ascii_uppercase();
    let inherits =
        source.contains("INHERIT") && properties.get("sasl.oauthbearer.token.endpoint.url").is_some();
    let has_endpoint = inherits || get("bearer.auth.issuer.endpoint.url")?.is_some();
    Ok(cfg!(feature = "tls") && source.contains("OAUTHBEARER") && has_endpoint)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_can_come_from_a_config_provider() {
        let authorization = |key: &str, value: &str| {
            let servers =
                Servers::from_urls("http://localhost:8081", &Properties::new().set(key, value), None)?;
            Ok::<_, SetupError>(servers.all[0].authorization.clone())
        };
        let token = authorization("schema.registry.bearer.auth.token", "${env:CARGO}");
        assert_eq!(token.unwrap(), Some(format!("Bearer {}", std::env::var("CARGO").unwrap())));
        let error = authorization("basic.auth.user.info", "${env:KLAMM_UNSET}").unwrap_err();
        assert!(error.to_string().contains("KLAMM_UNSET is not set"), "{error}");
    }

    #[test]
    fn the_clusters_password_is_inherited_only_on_request_and_never_in_the_clear() {
        let login =
            Properties::new().set("sasl.jaas.config", r#"Module required username="ann" password="p";"#);
        let inheriting = login.clone().set("basic.auth.credentials.source", "SASL_INHERIT");
        for (url, properties, is_sent) in [
            ("http://localhost:8081", &inheriting, true),
            ("http://[::1]:8081", &inheriting, true),
            ("http://registry:8081", &inheriting, false),
            ("http://localhost:8081", &login, false),
        ] {
            let servers = Servers::from_urls(url, properties, None).unwrap();
            assert_eq!(servers.all[0].authorization, is_sent.then(|| basic_auth_header("ann:p")), "{url}");
        }
    }

    #[test]
    fn a_fixed_token_is_used_if_the_source_of_tokens_has_no_endpoint() {
        for source in ["OAUTHBEARER", "SASL_OAUTHBEARER_INHERIT"] {
            let properties =
                Properties::new().set("bearer.auth.credentials.source", source).set("bearer.auth.token", "T");
            let servers = Servers::from_urls("http://localhost:8081", &properties, None).unwrap();
            assert_eq!(servers.all[0].authorization.as_deref(), Some("Bearer T"));
        }
    }
}
