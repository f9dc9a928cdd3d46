//! The issuer whose tokens a listener accepts for OAUTHBEARER, and that issuer's signing keys.
//!
//! **Invariants:** authentication never waits for keys to be fetched. The last valid keys stay in use if a
//! refresh fails. All settings are read once, at startup.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use arc_swap::ArcSwap;
use axum::http::Uri;
use klamm_host::{Host, Pool};
use klamm_log::disk::Disk;
use klamm_security::jwt::{Expected, KeySet};
use klamm_security::sasl::Mechanism;
use prometheus_client::metrics::counter::Counter;

use super::keys::{Keys, SecurityError};
use super::listener::options;
use crate::config::{KeyFetcher, decode_text};

const KEYS_BYTES_MAX: usize = 1 << 20;
const FETCH_MS_MAX: u64 = 10_000;
/// How often to re-read a key file, and to check whether a token has referred to an unknown key.
const LOOK_INTERVAL_MS: u64 = 1_000;
/// The minimum interval between refreshes triggered by an unknown key id, which any unauthenticated client
/// can send.
const HURRY_INTERVAL_MS: u64 = 5_000;
const URL: &str = "jwks.endpoint.url";

pub(super) struct Issuer {
    pub(super) expected: Arc<Expected>,
    pub(super) keys: ArcSwap<KeySet>,
    /// Set when a token refers to a key that is not in `keys`.
    pub(super) lacks_key: AtomicBool,
    source: Source,
    /// The config key that specifies the source, for error messages.
    blamed: String,
    refresh_ms: u64,
    /// The initial and the maximum backoff.
    backoff_ms: [u64; 2],
}

enum Source {
    File(PathBuf),
    /// A URL with its `ssl.*` properties.
    Url(String, BTreeMap<String, String>, Option<KeyFetcher>),
}

impl Issuer {
    /// Creates the issuer. This reads a key file, but does not contact any server.
    pub(super) fn new(
        keys: &Keys,
        fetcher: Option<KeyFetcher>,
        disk: &dyn Disk,
    ) -> Result<Self, SecurityError> {
        let key = |last: &str| keys.of_mechanism(Mechanism::OAuthBearer, &format!("sasl.oauthbearer.{last}"));
        let text = |last| keys.get(&key(last)).map(str::to_owned);
        let number = |last| text(last).and_then(|text| text.parse().ok()).unwrap_or(0_u64);
        let source = Source::of(keys, &key(URL), fetcher)?;
        let expected = Expected {
            issuer: text("expected.issuer"),
            audiences: keys.list(&key("expected.audience")),
            subject_claim: text("sub.claim.name").unwrap_or_default(),
            scope_claim: text("scope.claim.name").unwrap_or_default(),
            skew_ms: number("clock.skew.seconds") * 1_000,
        };
        for (claim, is_missing) in
            [("issuer", expected.issuer.is_none()), ("audience", expected.audiences.is_empty())]
        {
            if is_missing && !keys.is(&key(&format!("allow.unverified.{claim}")), "true") {
                let problem = format!(
                    "is missing, so tokens with any {claim} would be accepted; set it, or set \
                     sasl.oauthbearer.allow.unverified.{claim}=true"
                );
                return Err(keys.error(&key(&format!("expected.{claim}")), problem));
            }
        }
        let (first, refresh_ms) = match &source {
            Source::File(path) => {
                (read(disk, path).map_err(|why| keys.error(&key(URL), why))?, LOOK_INTERVAL_MS)
            }
            Source::Url(..) => (KeySet::default(), number("jwks.endpoint.refresh.ms").max(LOOK_INTERVAL_MS)),
        };
        Ok(Self {
            expected: Arc::new(expected),
            keys: ArcSwap::from_pointee(first),
            lacks_key: false.into(),
            source,
            blamed: keys.error(&key(URL), "").key,
            refresh_ms,
            backoff_ms: ["jwks.endpoint.retry.backoff.ms", "jwks.endpoint.retry.backoff.max.ms"]
                .map(|last| number(last).max(10)),
        })
    }

    /// Fetches the initial keys, and refreshes them in the background from then on. Without keys every token
    /// would be rejected, which clients treat as a fatal error.
    pub(super) async fn start<H: Host>(
        self: &Arc<Self>,
        host: &H,
        failures: Counter,
    ) -> Result<(), SecurityError> {
        let deadline = host.mono().plus_ms(self.backoff_ms[1]);
        let mut failure_count = 0;
        while let Err(why) = self.refresh(host).await {
            failure_count += 1;
            let again = host.mono().plus_ms(self.pause_ms(failure_count));
            if again > deadline {
                return Err(SecurityError {
                    key: self.blamed.clone(),
                    problem: format!("cannot load the signing keys: {why}"),
                });
            }
            host.sleep_until(again).await;
        }
        host.spawn("issuer", follow(Arc::downgrade(self), host.clone(), failures));
        Ok(())
    }

    fn pause_ms(&self, failure_count: u32) -> u64 {
        let [first, longest] = self.backoff_ms;
        match failure_count {
            0 if self.lacks_key.load(Ordering::Relaxed) => self.refresh_ms.min(HURRY_INTERVAL_MS),
            0 => self.refresh_ms,
            _ => first.saturating_mul(2_u64.saturating_pow(failure_count - 1)).min(longest),
        }
    }

    async fn refresh<H: Host>(&self, host: &H) -> Result<(), String> {
        self.lacks_key.store(false, Ordering::Relaxed);
        let keys = match &self.source {
            Source::File(path) => {
                let disk = host.disk();
                let path = path.clone();
                host.offload(Pool::Flush, move || read(&*disk, &path)).await?
            }
            Source::Url(url, ssl, fetcher) => {
                let KeyFetcher(fetch) = fetcher.ok_or("this program has no HTTP client; use a file: URL")?;
                let response = tokio::select! { biased;
                    response = fetch(url.clone(), ssl.clone(), KEYS_BYTES_MAX) => response?,
                    () = host.sleep_until(host.mono().plus_ms(FETCH_MS_MAX)) => return Err("the request timed out".to_owned()),
                };
                match response {
                    (200, body) => KeySet::parse(&decode_text(&body))?,
                    (300..400, _) => {
                        return Err("the server responded with a redirect; use the URL that it redirects to"
                            .to_owned());
                    }
                    (status, _) => return Err(format!("status {status}")),
                }
            }
        };
        self.keys.store(Arc::new(keys));
        Ok(())
    }
}

impl Source {
    fn of(keys: &Keys, key: &str, fetcher: Option<KeyFetcher>) -> Result<Self, SecurityError> {
        let wrong =
            |what| keys.error(key, format!("{what}; specify the issuer's keys as https://… or file:/…"));
        let url = keys.get(key).ok_or_else(|| wrong("is missing, and unsigned tokens are not accepted"))?;
        if let Some(path) = url.strip_prefix("file:") {
            return Ok(Self::File(path.strip_prefix("//").unwrap_or(path).replace("%20", " ").into()));
        }
        let parsed = url.parse::<Uri>().unwrap_or_default();
        let host = parsed.host().unwrap_or_default().trim_matches(['[', ']']);
        let allow = "klamm.sasl.jwks.allow.cleartext";
        match parsed.scheme_str() {
            Some("https") => {}
            Some("http")
                if host == "localhost"
                    || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
                    || keys.is(allow, "true") => {}
            Some("http") => {
                return Err(keys.error(
                    key,
                    format!(
                        "over http, an attacker on the network could substitute keys; use https, or set \
                         {allow}=true"
                    ),
                ));
            }
            _ => return Err(wrong("is not a URL")),
        }
        // As in Kafka, the server is verified with the system's trust store, or with one given in the JAAS
        // options.
        let mut ssl = options(keys, Mechanism::OAuthBearer)?;
        ssl.retain(|key, _| key.starts_with("ssl."));
        Ok(Self::Url(url.to_owned(), ssl, fetcher))
    }
}

fn read(disk: &dyn Disk, path: &std::path::Path) -> Result<KeySet, String> {
    let bytes = disk
        .read_file(path, KEYS_BYTES_MAX as u64)
        .map_err(|error| format!("cannot read {}: {error}", path.display()))?;
    KeySet::parse(&decode_text(&bytes)).map_err(|why| format!("{}: {why}", path.display()))
}

async fn follow<H: Host>(issuer: Weak<Issuer>, host: H, failures: Counter) {
    let mut asked = host.mono();
    let mut failure_count = 0_u32;
    while let Some(issuer) = issuer.upgrade() {
        let due = asked.plus_ms(issuer.pause_ms(failure_count));
        if host.mono() < due {
            host.sleep_until(due.min(host.mono().plus_ms(LOOK_INTERVAL_MS))).await;
            continue;
        }
        let failure = issuer.refresh(&host).await.err();
        asked = host.mono();
        failure_count = failure.as_ref().map_or(0, |_| failure_count.saturating_add(1));
        // A single failure may be only a partially written file or a server restart.
        failures.inc_by((failure_count >= 2).into());
        if let Some(why) = failure.filter(|_| failure_count == 2) {
            tracing::error!("{}: {why}; keeping the last valid keys and retrying", issuer.blamed);
        }
    }
}
