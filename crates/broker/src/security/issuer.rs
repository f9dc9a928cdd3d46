//! The issuer whose tokens a listener accepts for OAUTHBEARER, and that issuer's signing keys.
//!
//! **Invariants:** a token with an unknown key is not rejected before the keys have been fetched again, because clients treat a
//! rejection as final. Any other token never waits for that. The last valid keys stay in use if a refresh fails. All settings are
//! read once, at startup.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};

use arc_swap::ArcSwap;
use klamm_config::{KeyFetcher, decode_text};
use klamm_host::{Host, Pool};
use klamm_log::disk::Disk;
use klamm_protocol::records::crc32c;
use klamm_protocol::time::MonoMs;
use klamm_security::jwt::{ExpectedClaims, KeySet, KeySetError};
use klamm_security::sasl::Mechanism;
use klamm_util::backoff::Backoff;
use klamm_util::sync::Poison as _;
use prometheus_client::metrics::counter::Counter;

use super::keys::{SecurityConfigs, SecurityError, check_provider_url};
use super::listener::jaas_options;

const KEYS_BYTES_MAX: usize = 1 << 20;
const FETCH_MS_MAX: u64 = 10_000;
/// How often to re-read a key file, and to check whether a token has referred to an unknown key.
const POLL_INTERVAL_MS: u64 = 1_000;
/// The minimum interval between refreshes triggered by an unknown key ID, which any unauthenticated client
/// can send.
const UNKNOWN_KEY_REFRESH_MS: u64 = 5_000;
/// How long a new connection waits for that refresh, and how often it looks.
const UNKNOWN_KEY_WAIT_MS: u64 = 8_000;
const WAIT_POLL_INTERVAL_MS: u64 = 50;
/// How many unknown keys are remembered. Forgetting one only delays the rejection of its tokens.
const UNKNOWN_KEYS_MAX: usize = 256;
/// How long a key is remembered as unknown. The issuer may publish it later.
const UNKNOWN_KEY_MEMORY_MS: u64 = 10_000;
const URL_KEY: &str = "jwks.endpoint.url";
pub(super) const ALLOW_UNSIGNED: &str = "klamm.sasl.oauthbearer.allow.unsigned";

pub(super) struct TokenIssuer {
    pub(super) expected: Arc<ExpectedClaims>,
    pub(super) keys: ArcSwap<KeySet>,
    /// Set when a token refers to a key that is not in `keys`.
    saw_unknown_key: AtomicBool,
    /// The refreshes are numbered from 1. These are the last one that has started, and the last one that has succeeded.
    started_refresh: AtomicU64,
    finished_refresh: AtomicU64,
    /// The first refresh that can have brought each unknown key, and when it was seen, by the checksum of its ID.
    unknown_keys: Mutex<BTreeMap<u32, (u64, MonoMs)>>,
    source: KeySource,
    /// The config key that specifies the source, for error messages.
    config_key: String,
    refresh_ms: u64,
    backoff: Backoff,
    /// How long the first fetch is retried.
    start_timeout_ms: u64,
}

enum KeySource {
    /// Tokens are not signed.
    None,
    File(PathBuf),
    /// A URL with its `ssl.*` properties.
    Url(String, BTreeMap<String, String>, Option<KeyFetcher>),
}

/// The reason why the issuer's signing keys could not be loaded.
#[derive(Debug, thiserror::Error)]
enum KeyLoadError {
    #[error("cannot read {path}: {source}")]
    Unreadable { path: PathBuf, source: std::io::Error },
    #[error("{path}: {source}")]
    InvalidFile { path: PathBuf, source: KeySetError },
    #[error("this program has no HTTP client; use a file: URL")]
    NoHttpClient,
    /// The message of the embedding program's [`KeyFetcher`].
    #[error("{0}")]
    Request(String),
    #[error("the request timed out")]
    TimedOut,
    #[error("the server responded with a redirect; use the URL that it redirects to")]
    Redirect,
    #[error("the server responded with status {0}")]
    Status(u16),
    #[error(transparent)]
    InvalidResponse(KeySetError),
}

impl TokenIssuer {
    /// Creates the issuer. This reads a key file, but does not contact any server.
    pub(super) fn new(
        configs: &SecurityConfigs,
        fetcher: Option<KeyFetcher>,
        disk: &dyn Disk,
    ) -> Result<Self, SecurityError> {
        let key = |suffix: &str| {
            configs.mechanism_key(Mechanism::OAuthBearer, &format!("sasl.oauthbearer.{suffix}"))
        };
        let text = |suffix| configs.get(&key(suffix)).map(str::to_owned);
        let number = |suffix| text(suffix).and_then(|text| text.parse().ok()).unwrap_or(0_u64);

        let source = KeySource::from_configs(configs, &key(URL_KEY), fetcher)?;
        let mut expected = ExpectedClaims {
            issuer: text("expected.issuer"),
            audiences: configs.list(&key("expected.audience")),
            subject_claim: text("sub.claim.name").unwrap_or_default(),
            scope_claim: text("scope.claim.name").unwrap_or_default(),
            skew_ms: number("clock.skew.seconds") * 1_000,
            ..ExpectedClaims::default()
        };
        if let KeySource::None = source {
            expect_unsigned(configs, &mut expected)?;
        }

        for (claim, is_missing) in
            [("issuer", expected.issuer.is_none()), ("audience", expected.audiences.is_empty())]
        {
            if is_missing
                && !expected.is_unsigned
                && !configs.is(&key(&format!("allow.unverified.{claim}")), "true")
            {
                let problem = format!(
                    "is missing, so tokens with any {claim} would be accepted; set it, or set \
                     sasl.oauthbearer.allow.unverified.{claim}=true"
                );
                return Err(configs.error(&key(&format!("expected.{claim}")), problem));
            }
        }

        let (initial_keys, refresh_ms) = match &source {
            KeySource::None => (KeySet::default(), POLL_INTERVAL_MS),
            KeySource::File(path) => (
                read_key_file(disk, path).map_err(|reason| configs.error(&key(URL_KEY), reason))?,
                POLL_INTERVAL_MS,
            ),
            KeySource::Url(..) => {
                (KeySet::default(), number("jwks.endpoint.refresh.ms").max(POLL_INTERVAL_MS))
            }
        };

        let first_backoff_ms = number("jwks.endpoint.retry.backoff.ms").max(10);
        let longest_backoff_ms = number("jwks.endpoint.retry.backoff.max.ms").max(10);
        Ok(Self {
            expected: Arc::new(expected),
            keys: ArcSwap::from_pointee(initial_keys),
            saw_unknown_key: false.into(),
            started_refresh: 0.into(),
            finished_refresh: 0.into(),
            unknown_keys: Mutex::default(),
            source,
            config_key: configs.error(&key(URL_KEY), "").key,
            refresh_ms,
            backoff: Backoff::from_ms(first_backoff_ms, longest_backoff_ms),
            start_timeout_ms: longest_backoff_ms,
        })
    }

    /// Fetches the initial keys, and refreshes them in the background from then on. Without keys every token
    /// would be rejected, which clients treat as a fatal error.
    pub(super) async fn start(self: &Arc<Self>, host: &Host, failures: Counter) -> Result<(), SecurityError> {
        let deadline = host.mono().plus_ms(self.start_timeout_ms);
        let mut failure_count = 0;
        while let Err(reason) = self.refresh(host).await {
            failure_count += 1;
            let retry_at = host.mono().plus_ms(self.delay_ms(failure_count));
            if retry_at > deadline {
                return Err(SecurityError {
                    key: self.config_key.clone(),
                    problem: format!("cannot load the signing keys: {reason}"),
                });
            }
            host.sleep_until(retry_at).await;
        }
        host.spawn("issuer", refresh_loop(Arc::downgrade(self), host.clone(), failures));
        Ok(())
    }

    /// Returns whether the token in an OAUTHBEARER message names an unknown key that the issuer may have published since the last
    /// refresh.
    pub(super) fn awaits_key(&self, host: &Host, message: &[u8]) -> bool {
        self.refresh_for(message, host.mono()).is_some_and(|number| !self.has_finished(number))
    }

    /// Waits briefly until [`Self::awaits_key`] is false.
    pub(super) async fn wait_for_key(&self, host: &Host, message: &[u8]) {
        let Some(number) = self.refresh_for(message, host.mono()) else { return };
        let deadline = host.mono().plus_ms(UNKNOWN_KEY_WAIT_MS);
        while !self.has_finished(number) && host.mono() < deadline {
            host.sleep_until(host.mono().plus_ms(WAIT_POLL_INTERVAL_MS)).await;
        }
    }

    /// If the message's token has an unknown key, requests a refresh, and returns the number of the first that can bring the key.
    fn refresh_for(&self, message: &[u8], now: MonoMs) -> Option<u64> {
        let token = bearer_token(message).filter(|_| !self.expected.is_unsigned)?;
        let id = self.keys.load().unknown_key_id(token)?;

        let mut unknown_keys = self.unknown_keys.lock().unpoisoned();
        unknown_keys.retain(|_, (_, seen_at)| now.since_ms(*seen_at) < UNKNOWN_KEY_MEMORY_MS);
        if unknown_keys.len() >= UNKNOWN_KEYS_MAX {
            unknown_keys.clear();
        }
        let (number, _) = *unknown_keys
            .entry(crc32c(id.as_bytes()))
            .or_insert((self.started_refresh.load(Ordering::SeqCst) + 1, now));
        self.saw_unknown_key.store(true, Ordering::SeqCst);
        Some(number)
    }

    fn has_finished(&self, refresh: u64) -> bool {
        self.finished_refresh.load(Ordering::SeqCst) >= refresh
    }

    fn delay_ms(&self, failure_count: u32) -> u64 {
        match failure_count {
            0 if self.saw_unknown_key.load(Ordering::Relaxed) => self.refresh_ms.min(UNKNOWN_KEY_REFRESH_MS),
            0 => self.refresh_ms,
            _ => self.backoff.delay_ms(failure_count),
        }
    }

    async fn refresh(&self, host: &Host) -> Result<(), KeyLoadError> {
        self.saw_unknown_key.store(false, Ordering::SeqCst);
        let number = self.started_refresh.fetch_add(1, Ordering::SeqCst) + 1;
        let keys = match &self.source {
            KeySource::None => return Ok(()),
            KeySource::File(path) => {
                let disk = host.disk();
                let path = path.clone();
                host.offload(Pool::Flush, move || read_key_file(&*disk, &path)).await?
            }
            KeySource::Url(url, ssl, fetcher) => {
                let KeyFetcher(fetch) = fetcher.ok_or(KeyLoadError::NoHttpClient)?;
                let response = tokio::select! { biased;
                    response = fetch(url.clone(), ssl.clone(), KEYS_BYTES_MAX) => response.map_err(KeyLoadError::Request)?,
                    () = host.sleep_until(host.mono().plus_ms(FETCH_MS_MAX)) => return Err(KeyLoadError::TimedOut),
                };
                match response {
                    (200, body) => KeySet::parse(&decode_text(&body).unwrap_or_default())
                        .map_err(KeyLoadError::InvalidResponse)?,
                    (300..400, _) => return Err(KeyLoadError::Redirect),
                    (status, _) => return Err(KeyLoadError::Status(status)),
                }
            }
        };

        self.keys.store(Arc::new(keys));
        self.finished_refresh.store(number, Ordering::SeqCst);
        Ok(())
    }
}

impl KeySource {
    fn from_configs(
        configs: &SecurityConfigs,
        key: &str,
        fetcher: Option<KeyFetcher>,
    ) -> Result<Self, SecurityError> {
        let invalid = |problem: &str| {
            configs.error(key, format!("{problem}; specify the issuer's keys as https://… or file:/…"))
        };

        let Some(url) = configs.get(key) else {
            let handler = configs
                .get(&configs.mechanism_key(Mechanism::OAuthBearer, "sasl.server.callback.handler.class"));
            return match handler.is_none_or(|class| class.contains(".unsecured.")) {
                true if configs.is(ALLOW_UNSIGNED, "true") => Ok(Self::None),
                true => Err(invalid(&format!(
                    "is missing, and unsigned tokens are not accepted unless a test sets {ALLOW_UNSIGNED}=true"
                ))),
                false => Err(invalid("is missing")),
            };
        };
        if let Some(path) = url.strip_prefix("file:") {
            return Ok(Self::File(path.strip_prefix("//").unwrap_or(path).replace("%20", " ").into()));
        }

        check_provider_url(configs, key, url, "substitute keys")?;

        // As in Kafka, the server is verified with the system's trust store, or with one given in the JAAS
        // options.
        let mut ssl = jaas_options(configs, Mechanism::OAuthBearer)?;
        ssl.retain(|key, _| key.starts_with("ssl."));
        Ok(Self::Url(url.to_owned(), ssl, fetcher))
    }
}

fn bearer_token(message: &[u8]) -> Option<&str> {
    let mut fields = str::from_utf8(message).ok()?.split('\x01');
    fields.find_map(|field| field.strip_prefix("auth="))?.split_whitespace().nth(1)
}

/// Applies the JAAS options of Kafka's validator for unsigned tokens.
fn expect_unsigned(configs: &SecurityConfigs, expected: &mut ExpectedClaims) -> Result<(), SecurityError> {
    let options = jaas_options(configs, Mechanism::OAuthBearer)?;
    let option = |name: &str, default: &str| {
        options.get(&format!("unsecuredValidator{name}")).map_or(default, |value| value.trim()).to_owned()
    };

    expected.is_unsigned = true;
    expected.subject_claim = option("PrincipalClaimName", "sub");
    expected.scope_claim = option("ScopeClaimName", "scope");
    expected.required_scopes = option("RequiredScope", "").split_whitespace().map(str::to_owned).collect();
    expected.skew_ms = option("AllowableClockSkewMs", "0").parse().map_err(|_| {
        configs.error(
            "sasl.jaas.config",
            "unsecuredValidatorAllowableClockSkewMs must be a number that is not negative",
        )
    })?;
    Ok(())
}

fn read_key_file(disk: &dyn Disk, path: &std::path::Path) -> Result<KeySet, KeyLoadError> {
    let text = disk
        .read_file(path, KEYS_BYTES_MAX as u64)
        .and_then(|bytes| Ok(decode_text(&bytes)?))
        .map_err(|source| KeyLoadError::Unreadable { path: path.to_owned(), source })?;
    KeySet::parse(&text).map_err(|error| KeyLoadError::InvalidFile { path: path.to_owned(), source: error })
}

async fn refresh_loop(issuer: Weak<TokenIssuer>, host: Host, failures: Counter) {
    let mut last_refresh = host.mono();
    let mut failure_count = 0_u32;
    while let Some(issuer) = issuer.upgrade() {
        let due = last_refresh.plus_ms(issuer.delay_ms(failure_count));
        if host.mono() < due {
            host.sleep_until(due.min(host.mono().plus_ms(POLL_INTERVAL_MS))).await;
            continue;
        }
        let failure = issuer.refresh(&host).await.err();
        last_refresh = host.mono();
        failure_count = failure.as_ref().map_or(0, |_| failure_count.saturating_add(1));
        // A single failure may be only a partially written file or a server restart.
        failures.inc_by((failure_count >= 2).into());
        if failure_count == 2
            && let Some(reason) = failure
        {
            tracing::error!("{}: {reason}; keeping the last valid keys and retrying", issuer.config_key);
        }
    }
}
