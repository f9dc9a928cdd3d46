//! The tokens of one session, which are refreshed when the session is used.
//!
//! **Invariants:** there is one refresh at a time, and it finishes even if its request is cancelled. A request waits for
//! the provider only if the token has expired. An outage of the provider never ends the grant.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use klamm_security::jwt::unverified_claims;
use klamm_security::oidc::{ResponseError, Tokens};
use klamm_util::sync::Poison as _;
use tokio::time::Instant;

use super::provider::{Provider, ProviderError};

/// The fraction of its lifetime after which a token is refreshed in the background.
const REFRESH_FRACTION: f64 = 0.5;
/// The fraction after which it counts as expired, so that it outlasts the request that uses it.
const USABLE_FRACTION: f64 = 0.9;
/// Longer than any session. It also applies to a token that does not state its lifetime.
const LIFETIME_S_MAX: u64 = 86_400;
/// The wait after a failed refresh.
const RETRY_DELAY: Duration = Duration::from_secs(2);

pub(crate) struct Grant {
    provider: Arc<Provider>,
    /// The `sub` claim of the first ID token.
    pub(crate) subject: String,
    /// `None` once the provider has withdrawn the grant.
    state: Mutex<Option<State>>,
    refresh_turn: Arc<tokio::sync::Mutex<()>>,
}

struct State {
    /// The token for the brokers.
    token: String,
    refresh_token: Option<String>,
    refresh_at: Instant,
    expires_at: Instant,
}

/// The token has expired, and the provider has neither replaced it nor refused to.
pub(crate) struct ProviderDown;

impl Grant {
    pub(crate) fn new(provider: Arc<Provider>, tokens: Tokens) -> Result<Arc<Self>, ResponseError> {
        Ok(Arc::new(Self {
            subject: subject(&tokens).unwrap_or_default(),
            state: Mutex::new(Some(State::new(&provider, tokens)?)),
            provider,
            refresh_turn: Arc::default(),
        }))
    }

    /// Returns a valid token, or `None` if the user must sign in again.
    pub(crate) async fn token(self: &Arc<Self>) -> Result<Option<String>, ProviderDown> {
        if let Ok(turn) = self.refresh_turn.clone().try_lock_owned()
            && let Some(refresh_token) = self.due_refresh_token()
        {
            let this = self.clone();
            tokio::spawn(async move {
                this.refresh(refresh_token).await;
                drop(turn);
            });
        }

        if self.current().is_err() {
            drop(self.refresh_turn.lock().await);
        }
        self.current()
    }

    /// Treats `token` as expired, if it is the current one and can be replaced.
    pub(crate) fn handle_rejection(&self, token: &str) {
        if let Some(state) = &mut *self.state.lock().ignore_poison()
            && state.token == token
            && state.refresh_token.is_some()
        {
            state.refresh_at = Instant::now();
            state.expires_at = state.refresh_at;
        }
    }

    fn current(&self) -> Result<Option<String>, ProviderDown> {
        match &*self.state.lock().ignore_poison() {
            Some(state) if Instant::now() < state.expires_at => Ok(Some(state.token.clone())),
            Some(State { refresh_token: Some(_), .. }) => Err(ProviderDown),
            _ => Ok(None),
        }
    }

    fn due_refresh_token(&self) -> Option<String> {
        let state = self.state.lock().ignore_poison();
        state.as_ref().filter(|state| Instant::now() >= state.refresh_at)?.refresh_token.clone()
    }

    async fn refresh(&self, refresh_token: String) {
        let outcome = match self.provider.refresh(&refresh_token).await {
            Ok(tokens) if subject(&tokens).is_some_and(|subject| subject != self.subject) => {
                Err(ResponseError::IdToken("subject"))
            }
            // A provider need not renew the ID token. The session then lasts as long as the one that it has.
            Ok(Tokens { id_token: None, .. }) if self.provider.settings.uses_id_token => {
                return self.stop_refreshing();
            }
            Ok(mut tokens) => {
                tokens.refresh_token.get_or_insert(refresh_token);
                State::new(&self.provider, tokens)
            }
            Err(ProviderError::Response(error)) if error.ends_grant() => Err(error),
            Err(ProviderError::Response(error)) if error.is_final() => {
                self.provider.warn(&error.into());
                return self.stop_refreshing();
            }
            Err(error) => {
                self.provider.warn(&error);
                if let Some(state) = &mut *self.state.lock().ignore_poison() {
                    state.refresh_at = Instant::now() + RETRY_DELAY;
                }
                return;
            }
        };

        if let Err(error) = &outcome {
            tracing::info!(target: "klamm::audit", subject = self.subject, outcome = "ended", why = %error, "single sign-on");
        }
        *self.state.lock().ignore_poison() = outcome.ok();
    }

    /// Lets the session last as long as its current token.
    fn stop_refreshing(&self) {
        if let Some(state) = &mut *self.state.lock().ignore_poison() {
            state.refresh_token = None;
        }
    }
}

impl State {
    fn new(provider: &Provider, tokens: Tokens) -> Result<Self, ResponseError> {
        let (token, stated_s) = match provider.settings.uses_id_token {
            true => (tokens.id_token.ok_or(ResponseError::Missing("id_token"))?, None),
            false => (tokens.access_token, tokens.expires_in),
        };

        // Some providers backdate `iat`, so the lifetime is counted from now. The brokers check `exp` against their clocks too.
        let now_s = jiff::Timestamp::now().as_second() as f64;
        let claimed_s =
            unverified_claims(&token).and_then(|claims| Some((claims["exp"].as_f64()? - now_s) as u64));
        let lifetime =
            Duration::from_secs(stated_s.into_iter().chain(claimed_s).fold(LIFETIME_S_MAX, u64::min).max(1));
        Ok(Self {
            token,
            refresh_token: tokens.refresh_token,
            refresh_at: Instant::now() + lifetime.mul_f64(REFRESH_FRACTION),
            expires_at: Instant::now() + lifetime.mul_f64(USABLE_FRACTION),
        })
    }
}

fn subject(tokens: &Tokens) -> Option<String> {
    Some(unverified_claims(tokens.id_token.as_ref()?)?["sub"].as_str()?.to_owned())
}
