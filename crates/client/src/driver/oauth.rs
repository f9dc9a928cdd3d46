//! Provides OAuth tokens for brokers, schema registries and Klamm's HTTP ports. They come from a callback of the application, a
//! token endpoint or a file, or are unsigned like those in Kafka's own tests.
//!
//! # Invariants
//!
//! - A token from an endpoint is used until it expires, whatever happens to the endpoint.
//! - A rejected token is replaced once. Only the rejection of a new token is final.

use std::collections::BTreeMap;
use std::sync::Mutex;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use klamm_protocol::time::MonoMs;
use klamm_security::token::HeldToken;
use klamm_util::backoff::Backoff;
use klamm_util::sync::Poison as _;

use super::files;
use super::runtime::{BoxFuture, Runtime, TokenSource};
use super::token_request::TokenRequest;
#[cfg(any(feature = "wire", feature = "schema-registry"))]
use crate::config::Properties;
use crate::config::{ConfigValues, Key};
use crate::error::Error;

const ENDPOINT_URL_KEY: Key = Key::SaslOauthbearerTokenEndpointUrl;
const FETCH_MS_MAX: u64 = 10_000;
/// How long a renewal may delay a caller that could use the old token instead. Each failure adds as much again.
const RENEWAL_MS_MAX: u64 = 2_000;
/// The pauses after failed requests, as with Java's `sasl.login.retry.backoff.ms`.
const FIRST_BACKOFF_MS: u64 = 100;
const LONGEST_BACKOFF_MS: u64 = 5_000;

/// A source of OAuth tokens.
pub struct TokenProvider(Source);

enum Source {
    Callback(TokenSource),
    Endpoint(Box<Endpoint>),
    File(String),
    Unsigned { subject: String, lifetime_s: i64 },
}

struct Endpoint {
    request: TokenRequest,
    /// The fraction of its lifetime after which a token is renewed.
    renewal_fraction: f64,
    cache: Mutex<Cache>,
    /// Held during a request, so that connections that open together share one token.
    turn: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct Cache {
    token: Option<HeldToken>,
    was_accepted: bool,
    was_rejected: bool,
    failure_count: u32,
    /// The last error, and the time until which it stands for the endpoint's response.
    failure: Option<(Error, MonoMs)>,
}

/// Obtains a new token as a client with these properties and JAAS options would.
///
/// # Errors
/// Fails if the properties are incomplete, or the provider issues no token.
#[cfg(feature = "wire")]
pub async fn fetch_token(
    properties: &Properties,
    options: &BTreeMap<String, String>,
    runtime: &dyn Runtime,
) -> Result<String, Error> {
    let values = ConfigValues::check(properties, crate::config::Role::Any, &|_| None)?;
    TokenProvider::from_values(&values, options)?.get(runtime).await
}

impl TokenProvider {
    /// Creates the provider with which a client of these properties authenticates, or returns `None` if that is not by OAuth.
    ///
    /// # Errors
    /// Fails if the properties are invalid or incomplete.
    #[cfg(feature = "wire")]
    pub fn of_client(properties: &Properties) -> Result<Option<Self>, Error> {
        let values =
            ConfigValues::check(properties, crate::config::Role::Any, &files::resolve_config_provider)?;
        let uses_oauth = values.text(Key::SaslMechanism).eq_ignore_ascii_case("OAUTHBEARER")
            && values.text(Key::SaslLoginCallbackHandlerClass) != "msk-iam";
        uses_oauth.then(|| Self::from_values(&values, &jaas_options(&values)?)).transpose()
    }

    /// Creates the provider that the `sasl.*` properties select, with further JAAS options.
    #[cfg(feature = "schema-registry")]
    pub(crate) fn from_properties(
        properties: &Properties,
        more_options: BTreeMap<String, String>,
    ) -> Result<Self, Error> {
        let values =
            ConfigValues::check(properties, crate::config::Role::Any, &files::resolve_config_provider)?;
        let mut options = jaas_options(&values)?;
        options.extend(more_options);
        Self::from_values(&values, &options)
    }

    /// Takes over the token of a provider with the same settings.
    #[cfg(all(feature = "schema-registry", feature = "wire"))]
    pub(crate) fn inherit(&self, earlier: &Self) {
        if let (Source::Endpoint(own), Source::Endpoint(earlier)) = (&self.0, &earlier.0) {
            let cache = std::mem::take(&mut *earlier.cache.lock().ignore_poison());
            *own.cache.lock().ignore_poison() = cache;
        }
    }

    pub(super) fn from_callback(source: TokenSource) -> Self {
        Self(Source::Callback(source))
    }

    /// Creates the provider that the properties select. `options` are the options in `sasl.jaas.config`.
    pub(super) fn from_values(
        values: &ConfigValues,
        options: &BTreeMap<String, String>,
    ) -> Result<Self, Error> {
        let Some(url) = values.optional(ENDPOINT_URL_KEY) else {
            let subject = options.get("unsecuredLoginStringClaim_sub").cloned();
            let subject = subject.ok_or_else(|| {
                values.error(ENDPOINT_URL_KEY, "is not set, but OAUTHBEARER requires a token")
            })?;
            let lifetime_s = options.get("unsecuredLoginLifetimeSeconds").and_then(|text| text.parse().ok());
            return Ok(Self(Source::Unsigned { subject, lifetime_s: lifetime_s.unwrap_or(3_600) }));
        };
        if let Some(path) = url.strip_prefix("file:") {
            return Ok(Self(Source::File(path.strip_prefix("//").unwrap_or(path).to_owned())));
        }

        let request = TokenRequest::new(url, values, options)?;
        Ok(Self(Source::Endpoint(Box::new(Endpoint {
            request,
            renewal_fraction: values.fraction(Key::SaslLoginRefreshWindowFactor)?,
            cache: Mutex::default(),
            turn: Default::default(),
        }))))
    }

    /// Returns a token.
    ///
    /// # Errors
    /// Fails if there is no valid token, and no new one can be had.
    pub fn get<'a>(&'a self, runtime: &'a dyn Runtime) -> BoxFuture<'a, Result<String, Error>> {
        let failed = |reason: String| Error::Network { address: "the token provider".to_owned(), reason };
        Box::pin(async move {
            match &self.0 {
                Source::Callback(source) => source().await.map_err(|error| failed(error.to_string())),
                Source::Endpoint(endpoint) => endpoint.token(runtime).await,
                Source::File(path) => {
                    let token = files::read(path).map_err(|error| failed(error.to_string()))?;
                    let token =
                        klamm_util::text::decode_text(&token).map_err(|error| failed(error.to_string()))?;
                    Ok(token.trim().to_owned())
                }
                Source::Unsigned { subject, lifetime_s } => {
                    let now_s = runtime.wall().0 / 1_000;
                    let claims = serde_json::json!({"sub": subject, "iat": now_s, "exp": now_s.saturating_add(*lifetime_s)});
                    let parts = [r#"{"alg":"none"}"#, &claims.to_string(), ""];
                    Ok(parts.map(|part| BASE64_URL_SAFE_NO_PAD.encode(part)).join("."))
                }
            }
        })
    }

    /// Notes that a server has accepted `token`.
    pub fn handle_acceptance(&self, token: &str) {
        if let Source::Endpoint(endpoint) = &self.0 {
            let mut cache = endpoint.cache.lock().ignore_poison();
            cache.was_accepted |= cache.token.as_ref().is_some_and(|held| held.text == token);
        }
    }

    /// Notes that a server has rejected `token`. Returns whether the next token may fare better.
    pub fn handle_rejection(&self, token: &str, now: MonoMs) -> bool {
        let Source::Endpoint(endpoint) = &self.0 else { return false };
        let mut cache = endpoint.cache.lock().ignore_poison();
        let Some(held) = cache.token.as_ref().filter(|held| held.text == token) else { return true };

        let is_outdated = cache.was_accepted || !held.is_fresh(now);
        cache.was_rejected |= is_outdated;
        is_outdated
    }
}

impl Endpoint {
    async fn token(&self, runtime: &dyn Runtime) -> Result<String, Error> {
        let _turn = self.turn.lock().await;
        let now = runtime.mono();
        let wall = runtime.wall();
        let usable = {
            let cache = self.cache.lock().ignore_poison();
            let held = cache.token.as_ref().filter(|_| !cache.was_rejected);
            let usable = held.filter(|held| held.is_valid(wall)).map(|held| held.text.clone());
            match (held, &cache.failure) {
                (Some(held), _) if !held.is_due(false, now, wall) => return Ok(held.text.clone()),
                (_, Some((error, retry_at))) if now < *retry_at => return usable.ok_or(error.clone()),
                _ => usable,
            }
        };

        let attempt = u64::from(self.cache.lock().ignore_poison().failure_count) + 1;
        let limit_ms =
            if usable.is_some() { FETCH_MS_MAX.min(attempt * RENEWAL_MS_MAX) } else { FETCH_MS_MAX };
        let timed_out =
            || self.request.network_error(format!("the token endpoint did not respond within {limit_ms} ms"));
        let response = runtime.timeout_at(now.plus_ms(limit_ms), self.request.send(runtime)).await;

        let mut cache = self.cache.lock().ignore_poison();
        match response.unwrap_or_else(|| Err(timed_out())) {
            Ok((text, lifetime_s)) => {
                let token = HeldToken::new(text.clone(), lifetime_s, self.renewal_fraction, now, wall);
                *cache = Cache { token: Some(token), ..Cache::default() };
                Ok(text)
            }
            Err(error) => {
                cache.failure_count = cache.failure_count.saturating_add(1);
                let pause_ms =
                    Backoff::from_ms(FIRST_BACKOFF_MS, LONGEST_BACKOFF_MS).delay_ms(cache.failure_count);
                cache.failure = Some((error.clone(), runtime.mono().plus_ms(pause_ms)));
                if usable.is_some() && cache.failure_count == 1 {
                    tracing::warn!(
                        "cannot renew the OAuth token, so the old one is used until it expires: {error}"
                    );
                }
                usable.ok_or(error)
            }
        }
    }
}

impl std::fmt::Debug for TokenProvider {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TokenProvider").finish_non_exhaustive()
    }
}

/// Returns the options in `sasl.jaas.config`, with librdkafka's list of extensions in the form that Java has there.
pub(super) fn jaas_options(values: &ConfigValues) -> Result<BTreeMap<String, String>, Error> {
    let modules = klamm_security::jaas::parse(values.text(Key::SaslJaasConfig));
    let module = modules.map_err(|error| values.error(Key::SaslJaasConfig, error))?.into_iter().next();
    let mut options = module.map(|module| module.options).unwrap_or_default();

    let extensions = values.text(Key::SaslOauthbearerExtensions).replace("\\,", "\0");
    for extension in extensions.split(',').map(str::trim).filter(|extension| !extension.is_empty()) {
        let (name, value) = extension.split_once('=').ok_or_else(|| {
            values.error(Key::SaslOauthbearerExtensions, "must have the form NAME=VALUE,NAME=VALUE")
        })?;
        options.insert(format!("extension_{name}"), value.replace('\0', ","));
    }
    Ok(options)
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "the tests run on tokio")]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
    use std::time::Duration;

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::super::runtime::{Stream, TokioRuntime};
    use super::*;
    use crate::config::Role;

    /// Issues the tokens `1`, `2` and so on, which last 50 seconds.
    #[derive(Default)]
    struct MockEndpoint {
        request_count: AtomicUsize,
        is_down: AtomicBool,
    }

    fn start() -> (TokenProvider, TokioRuntime, Arc<MockEndpoint>) {
        let endpoint = Arc::<MockEndpoint>::default();
        let shared = endpoint.clone();
        let runtime = TokioRuntime::current().with_connector(move |_, _| {
            let (client, mut server) = tokio::io::duplex(1_024);
            let body = format!(
                r#"{{"access_token":"{}","expires_in":"50"}}"#,
                shared.request_count.fetch_add(1, Relaxed) + 1
            );
            let body = if shared.is_down.load(Relaxed) { String::new() } else { body };
            tokio::spawn(async move {
                let _ = server.read(&mut [0; 1_024]).await;
                server
                    .write_all(
                        format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}", body.len()).as_bytes(),
                    )
                    .await
            });
            async { Ok(Box::new(client) as Box<dyn Stream>) }
        });

        let text = "sasl.oauthbearer.token.endpoint.url=http://localhost sasl.oauthbearer.client.id=a sasl.oauthbearer.client.secret=b";
        let values = ConfigValues::from_text(Role::Any, text).unwrap();
        (TokenProvider::from_values(&values, &BTreeMap::new()).unwrap(), runtime, endpoint)
    }

    #[tokio::test(start_paused = true)]
    async fn a_valid_token_outlasts_an_outage_with_few_requests() {
        let (tokens, runtime, endpoint) = start();
        assert_eq!(tokens.get(&runtime).await.unwrap(), "1");

        endpoint.is_down.store(true, Relaxed);
        for _ in 0..490 {
            tokio::time::sleep(Duration::from_millis(100)).await;
            assert_eq!(tokens.get(&runtime).await.unwrap(), "1");
        }
        assert!((2..=9).contains(&endpoint.request_count.load(Relaxed)));

        endpoint.is_down.store(false, Relaxed);
        tokio::time::sleep(Duration::from_millis(LONGEST_BACKOFF_MS)).await;
        assert_ne!(tokens.get(&runtime).await.unwrap(), "1");
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_rejection_of_a_new_token_is_final() {
        let (tokens, runtime, _) = start();
        tokens.handle_acceptance(&tokens.get(&runtime).await.unwrap());
        assert!(tokens.handle_rejection("1", runtime.mono()));
        assert_eq!(tokens.get(&runtime).await.unwrap(), "2");

        assert!(tokens.handle_rejection("1", runtime.mono()), "another connection still had the old token");
        assert!(!tokens.handle_rejection("2", runtime.mono()));
        assert_eq!(tokens.get(&runtime).await.unwrap(), "2");
    }

    #[test]
    fn librdkafkas_extensions_become_jaas_options() {
        let values =
            ConfigValues::from_text(Role::Any, r"sasl.oauthbearer.extensions=logicalCluster=a,pools=b\\,c")
                .unwrap();
        let options = Vec::from_iter(
            jaas_options(&values).unwrap().into_iter().map(|(name, value)| format!("{name} {value}")),
        );
        assert_eq!(options, ["extension_logicalCluster a", "extension_pools b,c"]);
    }

    #[cfg(all(feature = "schema-registry", feature = "wire"))]
    #[tokio::test(start_paused = true)]
    async fn a_successor_keeps_the_token() {
        let (earlier, runtime, endpoint) = start();
        earlier.get(&runtime).await.unwrap();
        endpoint.is_down.store(true, Relaxed);

        let (tokens, ..) = start();
        tokens.inherit(&earlier);
        assert_eq!(tokens.get(&runtime).await.unwrap(), "1");
    }
}
