//! Google's credential files. `object_store` handles service accounts and users, and this module external accounts.
//!
//! An external account exchanges a token from a file for one of Google's (RFC 8693). It may then use that to
//! impersonate a service account.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use hyper::http::request::Builder;
use hyper::{Request, StatusCode, Uri};
use object_store::CredentialProvider;
use object_store::client::{HttpError, HttpService};
use object_store::gcp::{GcpCredential, GoogleCloudStorageBuilder};
use serde_json::{Value, json};
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::{CredentialsError, Provider, is_header_word, read_in_background};
use crate::open::retry;
use crate::transport::Transport;

const SCOPE: &str = "https://www.googleapis.com/auth/cloud-platform";
/// Google's default lifetime of a token. No token is used for longer.
const LIFETIME_SECONDS: u64 = 3_600;
/// The pause after a failed renewal of a token that is still valid.
const RENEWAL_BACKOFF: Duration = Duration::from_secs(30);

struct ExternalAccount {
    transport: Transport,
    audience: String,
    token_url: Uri,
    subject_type: String,
    subject_file: String,
    /// The field that holds the token, if the file is JSON.
    subject_field: Option<String>,
    user_project: Option<String>,
    impersonation_url: Option<Uri>,
    impersonation_seconds: u64,
    /// This is locked during a renewal, so that concurrent requests share it.
    token: Mutex<Option<Token>>,
}

struct Token {
    credential: Arc<GcpCredential>,
    renew_at: Instant,
    expires_at: Instant,
}

#[derive(Debug, thiserror::Error)]
enum TokenError {
    #[error("cannot use the external account's credential_source.file: {0}")]
    Subject(#[from] CredentialsError),
    #[error("cannot request a token for the external account: {0}")]
    Http(#[from] HttpError),
    #[error("the external account was refused a token with status code: {0}: {1}")]
    Refused(StatusCode, String),
    #[error("the response for the external account contains no token")]
    Missing,
}

/// Parses a credential file. `path` is `None` if the text is from a setting.
pub(crate) fn parse(
    text: &str,
    path: Option<&str>,
    transport: &Transport,
) -> Result<Provider<GcpCredential>, CredentialsError> {
    const MALFORMED: CredentialsError = CredentialsError::Malformed(
        "valid JSON of the type service_account, authorized_user or external_account",
    );
    let document: Value = serde_json::from_str(text).map_err(|_| MALFORMED)?;

    // `object_store` exposes its providers only as part of a client.
    let builder = GoogleCloudStorageBuilder::new().with_bucket_name("unused").with_retry(retry());
    let builder = match (document["type"].as_str(), path) {
        (Some("external_account"), _) => return Ok(Arc::new(ExternalAccount::new(&document, transport)?)),
        (Some("authorized_user"), Some(path)) => builder.with_application_credentials(path),
        _ => builder.with_service_account_key(text),
    };
    let client = builder
        .with_client_options(crate::transport::Transport::options())
        .with_http_connector(transport.clone())
        .build()
        .map_err(|_| MALFORMED)?;
    Ok(client.credentials().clone())
}

impl ExternalAccount {
    fn new(document: &Value, transport: &Transport) -> Result<Self, CredentialsError> {
        const IMPERSONATION_URL: &str = "service_account_impersonation_url";
        let field = |path: &str| path.split('.').fold(document, |value, name| &value[name]);
        let text = |path| field(path).as_str().map(str::to_owned).ok_or(CredentialsError::Field(path));
        let url = |path| {
            let url = text(path)?.parse::<Uri>().ok();
            url.filter(|url| matches!(url.scheme_str(), Some("http" | "https")))
                .ok_or(CredentialsError::Field(path))
        };

        let mut sources = ["environment_id", "url", "executable", "certificate"].into_iter();
        if let Some(source) = sources.find(|source| !document["credential_source"][source].is_null()) {
            return Err(CredentialsError::UnsupportedSource(source));
        }

        let is_json = field("credential_source.format.type") == "json";
        let lifetime = field("service_account_impersonation.token_lifetime_seconds");
        Ok(Self {
            transport: transport.clone(),
            audience: text("audience")?,
            token_url: url("token_url")?,
            subject_type: text("subject_token_type")?,
            subject_file: text("credential_source.file")?,
            subject_field: is_json
                .then(|| text("credential_source.format.subject_token_field_name"))
                .transpose()?,
            user_project: text("workforce_pool_user_project").ok(),
            impersonation_url: (!field(IMPERSONATION_URL).is_null())
                .then(|| url(IMPERSONATION_URL))
                .transpose()?,
            impersonation_seconds: lifetime.as_u64().unwrap_or(LIFETIME_SECONDS),
            token: Mutex::default(),
        })
    }

    async fn subject_token(&self) -> Result<String, CredentialsError> {
        let mut text = read_in_background(self.subject_file.clone()).await?;
        if let Some(field) = &self.subject_field {
            let document: Value = serde_json::from_str(&text).unwrap_or_default();
            text = document[field].as_str().unwrap_or_default().to_owned();
        }
        Some(text.trim().to_owned())
            .filter(|token| !token.is_empty())
            .ok_or(CredentialsError::Field("the token"))
    }

    async fn request_token(&self) -> Result<Token, TokenError> {
        let requested_at = Instant::now();
        let token_in = |field: &Value| {
            field.as_str().filter(|token| is_header_word(token)).map(str::to_owned).ok_or(TokenError::Missing)
        };

        let subject = self.subject_token().await?;
        let options = self
            .user_project
            .as_ref()
            .map(|project| ("options", json!({ "userProject": project }).to_string()));
        let form = form_urlencoded::Serializer::new(String::new())
            .append_pair("grant_type", "urn:ietf:params:oauth:grant-type:token-exchange")
            .append_pair("requested_token_type", "urn:ietf:params:oauth:token-type:access_token")
            .append_pair("audience", &self.audience)
            .append_pair("scope", SCOPE)
            .append_pair("subject_token_type", &self.subject_type)
            .append_pair("subject_token", &subject)
            .extend_pairs(options)
            .finish();
        let request =
            Request::post(&self.token_url).header("content-type", "application/x-www-form-urlencoded");
        let response = self.send(request, form, &subject).await?;
        let mut bearer = token_in(&response["access_token"])?;
        let mut seconds = response["expires_in"].as_u64().unwrap_or(LIFETIME_SECONDS);

        if let Some(url) = &self.impersonation_url {
            seconds = self.impersonation_seconds;
            let request = Request::post(url)
                .header("content-type", "application/json")
                .header("authorization", format!("Bearer {bearer}"));
            let body = json!({ "scope": [SCOPE], "lifetime": format!("{seconds}s") });
            bearer = token_in(&self.send(request, body.to_string(), &bearer).await?["accessToken"])?;
        }

        let lifetime = Duration::from_secs(seconds.min(LIFETIME_SECONDS));
        Ok(Token {
            credential: Arc::new(GcpCredential { bearer }),
            renew_at: requested_at + lifetime / 2,
            expires_at: requested_at + lifetime,
        })
    }

    /// Returns the response's JSON. `secret` is hidden if an error repeats it.
    async fn send(&self, request: Builder, body: String, secret: &str) -> Result<Value, TokenError> {
        let request = request.body(body.into()).expect("the URL and the token have been validated");
        let (head, body) = self.transport.call(request).await?.into_parts();
        let document: Value = serde_json::from_slice(&body.bytes().await?).unwrap_or_default();
        if head.status.is_success() {
            return Ok(document);
        }

        let reason = document["error_description"].as_str().or(document["error"]["message"].as_str());
        Err(TokenError::Refused(head.status, reason.unwrap_or_default().replace(secret, "[hidden]")))
    }
}

#[async_trait]
impl CredentialProvider for ExternalAccount {
    type Credential = GcpCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<GcpCredential>> {
        let mut current = self.token.lock().await;
        if let Some(token) = current.as_ref().filter(|token| Instant::now() < token.renew_at) {
            return Ok(token.credential.clone());
        }

        match (self.request_token().await, current.as_mut()) {
            (Ok(token), _) => Ok(current.insert(token).credential.clone()),
            (Err(_), Some(token)) if Instant::now() + RENEWAL_BACKOFF < token.expires_at => {
                token.renew_at = Instant::now() + RENEWAL_BACKOFF;
                Ok(token.credential.clone())
            }
            (Err(error), _) => Err(object_store::Error::Generic { store: "GCS", source: error.into() }),
        }
    }
}

impl fmt::Debug for ExternalAccount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ExternalAccount")
    }
}
