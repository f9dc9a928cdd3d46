//! The requests to the provider.
//!
//! **Invariant:** every request has a new connection. The HTTP client repeats a request that fails on a reused one, but a
//! code or a refresh token may work only once.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use klamm_client::runtime::{Runtime as _, TokioRuntime};
use klamm_http::{Credential, HttpClient, JSON_MEDIA_TYPES, is_private};
use klamm_security::jwt::{KeySet, KeySetError};
use klamm_security::oidc::{Discovery, ResponseError, Tokens, code_challenge};
use klamm_util::sync::Poison as _;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use tokio::time::Instant;

use super::settings::{DISCOVERY_PATH, OidcSettings};

const RESPONSE_BYTES_MAX: usize = 1 << 20;
const REQUEST_TIME_MAX: Duration = Duration::from_secs(10);
/// How long the discovery document is cached.
const DISCOVERY_AGE_MAX: Duration = Duration::from_mins(5);
const WARNING_INTERVAL: Duration = Duration::from_secs(10);
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

pub(crate) struct Provider {
    pub(crate) settings: OidcSettings,
    discovery: Mutex<Option<(Instant, Arc<Discovery>)>>,
    warned_at: Mutex<Option<Instant>>,
}

/// The values that tie the provider's response to one login in one browser.
pub(crate) struct LoginSecrets {
    pub(crate) state: String,
    pub(crate) nonce: String,
    pub(crate) verifier: String,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum ProviderError {
    #[error("the provider cannot be reached: {0}")]
    Unavailable(String),
    #[error("{url} returned the status {status}")]
    Status { url: String, status: u16 },
    #[error("the provider's endpoint {0:?} is not an https:// URL")]
    Cleartext(String),
    #[error("the provider's key set is unusable: {0}")]
    Keys(#[from] KeySetError),
    #[error(transparent)]
    Response(#[from] ResponseError),
}

impl Provider {
    pub(crate) fn new(settings: OidcSettings) -> Self {
        Self { settings, discovery: Mutex::default(), warned_at: Mutex::default() }
    }

    /// Logs an error that an operator must fix, unless one was logged recently. A visitor's bad code is not such an error.
    pub(crate) fn warn(&self, error: &ProviderError) {
        let is_bad_code = matches!(
            error,
            ProviderError::Response(ResponseError::Refused { code, .. }) if code == "invalid_grant"
        );
        let mut warned_at = self.warned_at.lock().ignore_poison();
        if !is_bad_code && warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
            *warned_at = Some(Instant::now());
            tracing::warn!("single sign-on failed: {error}");
        }
    }

    /// Returns the URL at which the user signs in.
    pub(crate) async fn authorization_url(&self, login: &LoginSecrets) -> Result<String, ProviderError> {
        let endpoint = &self.discover().await?.authorization_endpoint;
        let query = form_urlencoded::Serializer::new(String::new())
            .extend_pairs([
                ("response_type", "code"),
                ("client_id", &self.settings.client_id),
                ("redirect_uri", &self.settings.redirect_url),
                ("scope", &self.settings.scope),
                ("state", &login.state),
                ("nonce", &login.nonce),
                ("code_challenge", &code_challenge(&login.verifier)),
                ("code_challenge_method", "S256"),
            ])
            .extend_pairs(&self.settings.parameters)
            .finish();
        Ok(format!("{endpoint}{}{query}", if endpoint.contains('?') { '&' } else { '?' }))
    }

    /// Exchanges a code for tokens, and verifies the ID token. The keys are fetched each time, so they may rotate.
    pub(crate) async fn redeem(&self, code: &str, login: &LoginSecrets) -> Result<Tokens, ProviderError> {
        let discovery = self.discover().await?;
        let form = vec![
            ("grant_type", "authorization_code"),
            ("code", code),
            ("redirect_uri", &self.settings.redirect_url),
            ("code_verifier", &login.verifier),
        ];
        let tokens = self.request_tokens(&discovery, form).await?;

        let id_token = tokens.id_token.as_ref().ok_or(ResponseError::Missing("id_token"))?;
        let keys = KeySet::parse(&String::from_utf8_lossy(
            &self.call(&discovery.jwks_uri, Vec::new(), None).await?,
        ))?;
        discovery.verify_id_token(
            id_token,
            &keys,
            &self.settings.client_id,
            &login.nonce,
            TokioRuntime::current().wall(),
        )?;
        Ok(tokens)
    }

    pub(super) async fn refresh(&self, refresh_token: &str) -> Result<Tokens, ProviderError> {
        let discovery = self.discover().await?;
        let form = [
            ("grant_type", "refresh_token"),
            ("refresh_token", refresh_token),
            ("scope", &self.settings.scope),
        ];

        // Entra ID needs the scope. Salesforce refuses it, and others do if the user has granted only a part of it.
        match self.request_tokens(&discovery, form.into()).await {
            Err(ProviderError::Response(ResponseError::Refused { code, .. }))
                if code == "invalid_scope" || code == "invalid_request" =>
            {
                self.request_tokens(&discovery, form[..2].into()).await
            }
            outcome => outcome,
        }
    }

    async fn request_tokens<'a>(
        &'a self,
        discovery: &Discovery,
        mut form: Vec<(&str, &'a str)>,
    ) -> Result<Tokens, ProviderError> {
        let OidcSettings { client_id, client_secret, .. } = &self.settings;
        let mut headers = vec![("content-type", "application/x-www-form-urlencoded")];
        let authorization;
        match client_secret {
            Some(secret) if discovery.has_basic_auth => {
                let escape = |text| utf8_percent_encode(text, ESCAPED).to_string();
                authorization = Credential::Password(escape(client_id), escape(secret)).authorization();
                headers.push(("authorization", &authorization));
            }
            Some(secret) => form.extend([("client_id", client_id.as_str()), ("client_secret", secret)]),
            None => form.push(("client_id", client_id)),
        }

        let form = form_urlencoded::Serializer::new(String::new()).extend_pairs(form).finish();
        Ok(Tokens::parse(&self.call(&discovery.token_endpoint, headers, Some(&form)).await?)?)
    }

    async fn discover(&self) -> Result<Arc<Discovery>, ProviderError> {
        if let Some((fetched_at, discovery)) = &*self.discovery.lock().ignore_poison()
            && fetched_at.elapsed() < DISCOVERY_AGE_MAX
        {
            return Ok(discovery.clone());
        }

        let issuer = &self.settings.issuer;
        let body = self.call(&format!("{issuer}{DISCOVERY_PATH}"), Vec::new(), None).await?;
        let discovery = Arc::new(Discovery::parse(&body, issuer)?);
        let endpoints = [&discovery.authorization_endpoint, &discovery.token_endpoint, &discovery.jwks_uri];
        if let Some(url) = endpoints.into_iter().find(|url| !is_private(url) || url.contains('#')) {
            return Err(ProviderError::Cleartext(url.clone()));
        }

        *self.discovery.lock().ignore_poison() = Some((Instant::now(), discovery.clone()));
        Ok(discovery)
    }

    /// Returns the body of a successful response, or of one in which the token endpoint explains a refusal.
    async fn call(
        &self,
        url: &str,
        mut headers: Vec<(&str, &str)>,
        form: Option<&str>,
    ) -> Result<Bytes, ProviderError> {
        headers.extend([("accept", JSON_MEDIA_TYPES), ("connection", "close")]);
        let calling = async {
            HttpClient::new(url, &self.settings.ssl)?
                .call(&TokioRuntime::current(), &headers, form, RESPONSE_BYTES_MAX)
                .await
        };

        match tokio::time::timeout(REQUEST_TIME_MAX, calling).await {
            Ok(Ok((200, body))) => Ok(body),
            Ok(Ok((400 | 401 | 403, body))) if form.is_some() => Ok(body),
            Ok(Ok((status, _))) => Err(ProviderError::Status { url: url.to_owned(), status }),
            Ok(Err(error)) => Err(ProviderError::Unavailable(error.to_string())),
            Err(_) => Err(ProviderError::Unavailable(format!("{url} did not respond in time"))),
        }
    }
}
