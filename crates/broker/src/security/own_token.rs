//! The OAuth token with which this node authenticates to other nodes.
//!
//! **Invariants:** no connection waits for the provider, because one task renews the token ahead of time. A failed renewal
//! keeps the previous token.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arc_swap::ArcSwapOption;
use klamm_config::{TokenFetcher, TokenRequest};
use klamm_host::Host;
use klamm_protocol::time::{MonoMs, WallMs};
use klamm_security::jwt::unverified_identity;
use klamm_security::sasl::Mechanism;
use klamm_security::token::HeldToken;
use klamm_util::backoff::Backoff;
use prometheus_client::metrics::counter::Counter;

use super::keys::{SecurityConfigs, SecurityError, check_provider_url};

const URL_KEY: &str = "sasl.oauthbearer.token.endpoint.url";
/// The settings that an HTTP endpoint needs, each with the JAAS option that can replace it.
const CLIENT_KEYS: [(&str, &str); 2] = [
    ("sasl.oauthbearer.client.credentials.client.id", "clientId"),
    ("sasl.oauthbearer.client.credentials.client.secret", "clientSecret"),
];
/// The other settings, after `sasl.oauthbearer.`, that say how a token is requested.
const REQUEST_KEYS: [&str; 14] = [
    "assertion.algorithm",
    "assertion.claim.aud",
    "assertion.claim.exp.seconds",
    "assertion.claim.iss",
    "assertion.claim.jti.include",
    "assertion.claim.nbf.seconds",
    "assertion.claim.sub",
    "assertion.file",
    "assertion.private.key.file",
    "assertion.private.key.passphrase",
    "assertion.template.file",
    "header.urlencode",
    "jwt.retriever.class",
    "scope",
];
const FETCH_MS_MAX: u64 = 10_000;
/// One request that hangs must not use up all the time for the first token.
const FIRST_ATTEMPTS_MIN: u32 = 3;
/// How often the task checks whether the token is due or has been rejected.
const POLL_INTERVAL_MS: u64 = 250;

/// How a listener's token is obtained. A reload replaces it, so a secret can change without a restart.
pub(super) struct TokenLogin {
    pub(super) request: TokenRequest,
    /// The form of [`URL_KEY`] that is in effect.
    config_key: String,
    subject_claim: String,
    renewal_fraction: f64,
    backoff: Backoff,
    /// How long the first fetch is retried.
    start_timeout_ms: u64,
}

#[derive(Default)]
pub(super) struct OwnToken {
    pub(super) current: ArcSwapOption<IssuedToken>,
    /// Set when another node has not accepted the token.
    pub(super) was_rejected: AtomicBool,
}

pub(super) struct IssuedToken {
    pub(super) held: HeldToken,
    pub(super) subject: String,
}

#[derive(Debug, thiserror::Error)]
enum FetchError {
    #[error("this program cannot fetch OAuth tokens")]
    NoFetcher,
    #[error("{0}")]
    Request(String),
    #[error("the request timed out")]
    TimedOut,
    #[error(
        "the token is not a JWT with the claims exp and {0}; check the provider and sasl.oauthbearer.sub.claim.name"
    )]
    Unreadable(String),
    #[error("the token has already expired; check its source, and the clocks")]
    Expired,
}

impl TokenLogin {
    /// Completes `request`, which has the JAAS options, from the listener's settings.
    pub(super) fn new(configs: &SecurityConfigs, mut request: TokenRequest) -> Result<Self, SecurityError> {
        let key = |name: &str| configs.mechanism_key(Mechanism::OAuthBearer, name);
        let text = |name: &str| configs.get(&key(name));
        let missing = |name: &str| {
            configs.error(&key(name), "is missing, but this node needs it to authenticate to other nodes")
        };

        let lacks =
            |(name, option): &(&str, &str)| text(name).is_none() && !request.options.contains_key(*option);
        let option = |name: &str| text(&format!("sasl.oauthbearer.{name}"));
        let signs_assertions = option("assertion.claim.iss").is_some() && CLIENT_KEYS.iter().any(lacks)
            || option("jwt.retriever.class").is_some_and(|class| class.ends_with(".JwtBearerJwtRetriever"));
        let required: &[_] = match text(URL_KEY) {
            None => &[(URL_KEY, "unsecuredLoginStringClaim_sub")],
            Some(url) if url.starts_with("file:") => &[],
            Some(url) => {
                check_provider_url(configs, &key(URL_KEY), url, "read the client secret")?;
                match (option("assertion.file"), signs_assertions) {
                    (Some(_), _) => &[],
                    (None, true) => &[("sasl.oauthbearer.assertion.private.key.file", "")],
                    (None, false) => &CLIENT_KEYS,
                }
            }
        };
        if let Some((name, _)) = required.iter().copied().find(lacks) {
            return Err(missing(name));
        }
        let names = CLIENT_KEYS.map(|(name, _)| name).into_iter().chain([URL_KEY]).map(str::to_owned);
        for name in names.chain(REQUEST_KEYS.map(|name| format!("sasl.oauthbearer.{name}"))) {
            request.settings.extend(text(&name).map(|value| (name, value.to_owned())));
        }

        let fraction_key = "sasl.login.refresh.window.factor";
        let fraction = text(fraction_key)
            .and_then(|text| text.parse::<f64>().ok())
            .filter(|part| (0.5..=1.0).contains(part));
        let delay_ms = |name| text(name).and_then(|text| text.parse().ok()).unwrap_or(0_u64).max(10);
        let longest_backoff_ms = delay_ms("sasl.login.retry.backoff.max.ms");
        Ok(Self {
            request,
            config_key: missing(URL_KEY).key,
            subject_claim: text("sasl.oauthbearer.sub.claim.name").unwrap_or_default().to_owned(),
            renewal_fraction: fraction
                .ok_or_else(|| configs.error(&key(fraction_key), "must be from 0.5 to 1"))?,
            backoff: Backoff::from_ms(delay_ms("sasl.login.retry.backoff.ms"), longest_backoff_ms),
            start_timeout_ms: longest_backoff_ms,
        })
    }

    async fn fetch(
        &self,
        host: &Host,
        fetcher: Option<TokenFetcher>,
    ) -> Result<Arc<IssuedToken>, FetchError> {
        let TokenFetcher(fetch) = fetcher.ok_or(FetchError::NoFetcher)?;
        let text = tokio::select! { biased;
            token = fetch(self.request.clone(), FETCH_MS_MAX) => token.map_err(FetchError::Request)?,
            () = host.sleep_until(host.mono().plus_ms(FETCH_MS_MAX)) => return Err(FetchError::TimedOut),
        };

        let identity = unverified_identity(&text, &self.subject_claim);
        let (subject, _) = identity.ok_or_else(|| FetchError::Unreadable(self.subject_claim.clone()))?;
        let wall = host.wall();
        let held = HeldToken::new(text, None, self.renewal_fraction, host.mono(), wall);
        if held.is_valid(wall) {
            Ok(Arc::new(IssuedToken { held, subject }))
        } else {
            Err(FetchError::Expired)
        }
    }
}

impl OwnToken {
    /// Fetches the first token. A node without one could not reach its cluster.
    pub(super) async fn fetch_first(
        &self,
        host: &Host,
        fetcher: Option<TokenFetcher>,
        login: &TokenLogin,
    ) -> Result<Arc<IssuedToken>, SecurityError> {
        let deadline = host.mono().plus_ms(login.start_timeout_ms);
        let mut failure_count = 0;
        loop {
            let reason = match login.fetch(host, fetcher).await {
                Ok(token) => {
                    self.current.store(Some(token.clone()));
                    return Ok(token);
                }
                Err(reason) => reason,
            };

            failure_count += 1;
            let retry_at = host.mono().plus_ms(login.backoff.delay_ms(failure_count));
            if retry_at > deadline && failure_count >= FIRST_ATTEMPTS_MIN {
                let problem = format!("cannot get a token for this node: {reason}");
                return Err(SecurityError { key: login.config_key.clone(), problem });
            }
            host.sleep_until(retry_at).await;
        }
    }

    /// Renews the token until `current_login` returns `None`.
    pub(super) async fn renew(
        self: Arc<Self>,
        host: Host,
        fetcher: Option<TokenFetcher>,
        current_login: impl Fn() -> Option<Arc<TokenLogin>>,
        failures: Counter,
    ) {
        let mut failure_count = 0_u32;
        while let Some(login) = current_login() {
            if self.is_due(host.mono(), host.wall()) {
                match login.fetch(&host, fetcher).await {
                    Ok(token) => {
                        self.current.store(Some(token));
                        self.was_rejected.store(false, Ordering::Relaxed);
                        failure_count = 0;
                    }
                    Err(reason) => {
                        failure_count = failure_count.saturating_add(1);
                        failures.inc_by((failure_count > 1).into());
                        if failure_count > 1 && failure_count.is_power_of_two() {
                            tracing::error!(
                                "{}: cannot renew this node's token: {reason}; replication stops when it expires",
                                login.config_key
                            );
                        }
                    }
                }
            }

            let delay_ms =
                if failure_count == 0 { POLL_INTERVAL_MS } else { login.backoff.delay_ms(failure_count) };
            host.sleep_until(host.mono().plus_ms(delay_ms)).await;
        }
    }

    fn is_due(&self, now: MonoMs, wall: WallMs) -> bool {
        let was_rejected = self.was_rejected.load(Ordering::Relaxed);
        self.current.load().as_ref().is_none_or(|token| token.held.is_due(was_rejected, now, wall))
    }
}
