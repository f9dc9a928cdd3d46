//! The two routes of single sign-on. One sends the browser to the provider, and the other receives it back.
//!
//! A pending login uses no memory on the server. It is a signed cookie, so only the browser that has started the login can
//! finish it. Each login has its own cookie, because several tabs may sign in at once.
//!
//! **Invariant:** a session is created only after a broker has accepted the token.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::http::request::Parts;
use axum::http::{StatusCode, header};
use axum::response::{AppendHeaders, Html, IntoResponse, Redirect, Response};
use klamm_http::{AuthError, AuthenticatedUser, Credential, Signer};
use klamm_security::jwt::unverified_claims;
use klamm_security::oidc::ResponseError;

use super::session::{Cookie, Login, Sessions, cookie_value};
use crate::oidc::{CALLBACK_PATH, Grant, LoginSecrets, Provider, ProviderError};
use crate::page::html::{self, Frame};
use crate::page::input::Input;
use crate::page::link::{Base, Link};
use crate::page::model::Page;
use crate::site::{Cluster, Site};

pub(crate) const START_PATH: &str = "/oidc/start";
const PENDING_S_MAX: i64 = 600;
/// A longer target is replaced by the cluster's first page, because browsers drop a cookie of 4 KiB.
const TARGET_BYTES_MAX: usize = 2 << 10;
/// A broker fetches the keys of its provider within six seconds of seeing an unknown one.
const KEY_RETRIES: u32 = 4;
/// As long as a rejection is cached.
const KEY_RETRY_DELAY: Duration = Duration::from_secs(2);

#[derive(Debug, thiserror::Error)]
enum SignOnError {
    #[error("this cluster does not offer single sign-on")]
    NotOffered,
    #[error("too many sign-ins are waiting for the provider")]
    Busy,
    #[error("the state is forged or too old, or the login was started in another browser or on another node")]
    State,
    #[error(transparent)]
    Provider(#[from] ProviderError),
    #[error(transparent)]
    Response(#[from] ResponseError),
    #[error("The cluster rejected your token. {0}")]
    Rejected(String),
    #[error("The cluster cannot be reached: {0}")]
    Unreachable(klamm_client::Error),
}

/// Returns the link that signs in to the cluster of the page `target`, and then opens that page.
pub(super) fn start_link(base: &Base, target: &Link) -> Link {
    base.parse_link(START_PATH).with("next", target.as_str())
}

/// Authenticates with a token from the provider, which may be the first that it has signed with a new key.
pub(super) async fn authenticate(
    cluster: &Cluster,
    token: Option<&Credential>,
    ip: IpAddr,
) -> Result<Arc<AuthenticatedUser>, AuthError> {
    for _ in 0..KEY_RETRIES {
        match cluster.authenticator.authenticate(token, ip).await {
            Err(AuthError::InvalidCredential) => tokio::time::sleep(KEY_RETRY_DELAY).await,
            outcome => return outcome,
        }
    }
    cluster.authenticator.authenticate(token, ip).await
}

struct SignOn<'a> {
    site: &'a Site,
    provider: &'a Arc<Provider>,
    request: &'a Parts,
    input: Input,
    ip: IpAddr,
}

pub(crate) async fn handle(site: &Site, sessions: &Sessions, request: &Parts, ip: IpAddr) -> Response {
    let Some(provider) = &site.provider else { return StatusCode::NOT_FOUND.into_response() };
    let input = Input::parse(request.uri.query().unwrap_or_default(), &[]);
    let sign_on = SignOn { site, provider, request, input, ip };

    let outcome = match site.sign_ons.try_take(&ip.to_string()) {
        None => Err(SignOnError::Busy),
        Some(_slot) if request.uri.path() == START_PATH => sign_on.start().await,
        Some(_slot) => sign_on.finish(sessions).await,
    };
    outcome.unwrap_or_else(|error| sign_on.failure(&error))
}

impl SignOn<'_> {
    async fn start(&self) -> Result<Response, SignOnError> {
        let base = &self.site.base;
        let mut target = base.parse_link(self.input.raw_or_empty("next"));
        let (name, _) = self.cluster(&target)?;
        if target.as_str().len() > TARGET_BYTES_MAX {
            target = base.link(["c", name]);
        }

        // The cookie must belong to the host name to which the provider returns. Behind a proxy, `Host` does not tell.
        if self.input.raw("moved").is_none() {
            let link = start_link(base, &target).with("moved", 1);
            return Ok(
                Redirect::to(&format!("{}{}", self.provider.settings.origin, link.as_str())).into_response()
            );
        }

        let state = Signer::random_token();
        let url = self.provider.authorization_url(&self.secrets(&state)).await?;
        let pending = seal(&self.site.signer, &state, &target, now_s());
        Ok((self.pending_cookie(&state, &pending, PENDING_S_MAX), Redirect::to(&url)).into_response())
    }

    async fn finish(&self, sessions: &Sessions) -> Result<Response, SignOnError> {
        let state = self.input.raw_or_empty("state");
        let pending = cookie_value(&self.request.headers, &cookie_name(state));
        let target =
            pending.and_then(|pending| unseal(&self.site.signer, &self.site.base, state, &pending, now_s()));

        let outcome = self.create_session(sessions, state, target.ok_or(SignOnError::State)?).await;
        Ok((self.pending_cookie(state, "", 0), outcome.unwrap_or_else(|error| self.failure(&error)))
            .into_response())
    }

    async fn create_session(
        &self,
        sessions: &Sessions,
        state: &str,
        target: Link,
    ) -> Result<Response, SignOnError> {
        let (name, cluster) = self.cluster(&target)?;
        if let Some(code) = self.input.raw("error") {
            return Err(ResponseError::refused(code, self.input.raw_or_empty("error_description")).into());
        }

        let tokens = self.provider.redeem(self.input.raw_or_empty("code"), &self.secrets(state)).await?;
        let grant = Grant::new(self.provider.clone(), tokens)?;
        let token = grant.token().await.ok().flatten().ok_or(ResponseError::Missing("valid token"))?;
        let user = authenticate(cluster, Some(&Credential::Token(token.clone())), self.ip).await;
        let user = user.map_err(|error| match error {
            AuthError::Unreachable(error) => SignOnError::Unreachable(error),
            _ => SignOnError::Rejected(describe(&token)),
        })?;
        tracing::info!(target: "klamm::audit", principal = user.caller, host = %self.ip, outcome = "ok", "single sign-on");

        let mut cookie = Cookie::from_request(self.site, Some(name), &self.request.headers);
        cookie.is_secure |= self.is_https();
        let cookie = cookie.set(&sessions.create(name, Login::SignedOn(grant)));

        // A redirect would still count as coming from the provider's site, and would lack the `Strict` session cookie.
        let refresh = [(header::REFRESH, format!("0; url={}", target.as_str()))];
        Ok((cookie, refresh, render(&self.site.base, "Signed in", None, target)).into_response())
    }

    /// Returns the cluster to which the page `target` belongs.
    fn cluster(&self, target: &Link) -> Result<(&str, &Cluster), SignOnError> {
        let segments = self.site.base.segments(target.as_str());
        let found = segments.get(1).and_then(|name| self.site.clusters.get_key_value(name));
        let (name, cluster) =
            found.filter(|(_, cluster)| self.site.offers_sign_on(cluster)).ok_or(SignOnError::NotOffered)?;
        Ok((name, cluster))
    }

    fn secrets(&self, state: &str) -> LoginSecrets {
        let derive = |purpose| self.site.signer.sign(&["oidc", purpose, state, ""]);
        LoginSecrets { state: state.to_owned(), nonce: derive("nonce"), verifier: derive("verifier") }
    }

    fn is_https(&self) -> bool {
        self.provider.settings.origin.starts_with("https:")
    }

    fn pending_cookie(
        &self,
        state: &str,
        value: &str,
        age_s: i64,
    ) -> AppendHeaders<[(header::HeaderName, String); 1]> {
        let name = cookie_name(state);
        let secure = if self.is_https() { "; Secure" } else { "" };
        let base = self.site.base.as_str();
        let line = format!(
            "{name}{value}; HttpOnly; SameSite=Lax; Path={base}{CALLBACK_PATH}; Max-Age={age_s}{secure}"
        );
        AppendHeaders([(header::SET_COOKIE, line)])
    }

    /// Only a user whom the provider has identified sees more than a general message.
    fn failure(&self, error: &SignOnError) -> Response {
        tracing::info!(target: "klamm::audit", host = %self.ip, outcome = "failed", why = %error, "single sign-on");
        if let SignOnError::Provider(error) = error {
            self.provider.warn(error);
        }

        let general = "Try again. If that fails too, the console's audit log has the reason.".to_owned();
        let (status, message) = match error {
            SignOnError::Rejected(_) => (StatusCode::FORBIDDEN, error.to_string()),
            SignOnError::Unreachable(_) => (StatusCode::SERVICE_UNAVAILABLE, error.to_string()),
            SignOnError::Busy
            | SignOnError::Provider(ProviderError::Unavailable(_) | ProviderError::Status { .. }) => (
                StatusCode::SERVICE_UNAVAILABLE,
                format!("The identity provider is not available. {general}"),
            ),
            _ => (StatusCode::FORBIDDEN, general),
        };
        (status, render(&self.site.base, "Sign-in failed", Some(message), self.site.base.link([])))
            .into_response()
    }
}

fn cookie_name(state: &str) -> String {
    format!("klamm-oidc-{state}=")
}

fn now_s() -> i64 {
    jiff::Timestamp::now().as_second()
}

/// Returns `SIGNATURE:TIME:TARGET`. A link contains no character that a cookie forbids.
fn seal(signer: &Signer, state: &str, target: &Link, now_s: i64) -> String {
    let content = format!("{now_s}:{}", target.as_str());
    format!("{}:{content}", signer.sign(&["oidc", "pending", state, &content]))
}

fn unseal(signer: &Signer, base: &Base, state: &str, value: &str, now_s: i64) -> Option<Link> {
    let (started_s, target) = value.split_once(':')?.1.split_once(':')?;
    let started_s =
        started_s.parse().ok().filter(|started_s| now_s.saturating_sub(*started_s) < PENDING_S_MAX)?;
    let target = base.parse_link(target);
    // Both sides are signed once more, so that the time of the comparison reveals nothing.
    (signer.sign(&[&seal(signer, state, &target, started_s)]) == signer.sign(&[value])).then_some(target)
}

/// Tells a user what the brokers' settings must match.
fn describe(token: &str) -> String {
    match unverified_claims(token) {
        Some(claims) => format!(
            "Its issuer is {}, and its audience is {}. Compare them with the brokers' sasl.oauthbearer.expected.issuer and \
             sasl.oauthbearer.expected.audience. If they match, the broker's log has the reason.",
            claims["iss"], claims["aud"]
        ),
        None => {
            "It is not a JWT. Have the provider issue one, or set klamm.console.oidc.token=id.".to_owned()
        }
    }
}

fn render(base: &Base, title: &str, problem: Option<String>, next: Link) -> Html<String> {
    let mut page = Page::default();
    page.title = title.to_owned();
    page.problem = problem.map(|message| (None, message));
    page.text(next.named("Continue"));
    Html(html::render(
        &page,
        &Frame { base, path: &[], cluster: None, user: None, token: "", input: &Input::default() },
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn a_pending_login_opens_only_unchanged_with_its_state_and_in_time(text in r"[~./\\%?&=:;+a ä\n]{0,8}") {
            let signer = Signer::default();
            let base = Base::parse("kafka").unwrap();
            let target = base.parse_link(&text);
            let value = seal(&signer, "s", &target, 1_000);
            assert!(!value.contains([';', ' ', '\n', '\\']));
            assert_eq!(unseal(&signer, &base, "s", &value, 1_599), Some(target));

            for (state, value, now_s) in [
                ("s", value.clone(), 1_600),
                ("t", value.clone(), 1_000),
                ("s", value.replace(":1000:", ":1001:"), 1_000),
                ("s", value + "a", 1_000),
                ("s", text, 1_000),
            ] {
                assert_eq!(unseal(&signer, &base, state, &value, now_s), None);
            }
        }
    }
}
