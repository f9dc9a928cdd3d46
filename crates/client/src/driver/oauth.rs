//! Tokens for OAUTHBEARER: from the user's code, an endpoint (KIP-768), a file, or unsigned as for Kafka's own tests.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD, Engine as _};
use http_body_util::{BodyExt, Limited};
use hyper::{Request, StatusCode, Uri};
use klamm_protocol::time::MonoMs;

use super::files;
use super::runtime::{Runtime, SocketBuffers};
use super::tls::Tls;
use crate::config::{Properties, Role, Values};
use crate::core::metadata::Address;
use crate::error::Error;

type AnyError = Box<dyn std::error::Error + Send + Sync>;

/// Gives a valid token; called for each login.
pub(crate) type TokenSource =
    Arc<dyn Fn() -> Pin<Box<dyn Future<Output = Result<String, AnyError>> + Send>> + Send + Sync>;

const URL: &str = "sasl.oauthbearer.token.endpoint.url";
const ANSWER_BYTES_MAX: usize = 1 << 20;

pub(super) enum Tokens {
    Own(TokenSource),
    Endpoint(Box<Endpoint>),
    File(String),
    Unsigned { subject: String, lifetime_s: i64 },
}

pub(super) struct Endpoint {
    url: Uri,
    address: Address,
    tls: Option<Tls>,
    authorization: String,
    form: String,
    /// The last token, and until when it is used.
    kept: tokio::sync::Mutex<(String, MonoMs)>,
}

impl Tokens {
    /// `options` are those of `sasl.jaas.config`.
    pub(super) fn of(
        values: &Values,
        options: &BTreeMap<String, String>,
        runtime: &dyn Runtime,
    ) -> Result<Self, Error> {
        let Some(url) = values.optional(URL) else {
            let subject = options.get("unsecuredLoginStringClaim_sub").cloned();
            let subject =
                subject.ok_or_else(|| values.error(URL, "is not set, and OAUTHBEARER needs a token"))?;
            let lifetime_s = options.get("unsecuredLoginLifetimeSeconds").and_then(|text| text.parse().ok());
            return Ok(Self::Unsigned { subject, lifetime_s: lifetime_s.unwrap_or(3_600) });
        };
        if let Some(path) = url.strip_prefix("file:") {
            return Ok(Self::File(path.strip_prefix("//").unwrap_or(path).to_owned()));
        }
        let url = url.parse::<Uri>().ok().filter(|url| matches!(url.scheme_str(), Some("http" | "https")));
        let url =
            url.ok_or_else(|| values.error(URL, "is no URL that begins with https:, http: or file:"))?;
        let either =
            |key: &str, option: &str| values.optional(key).or(options.get(option).map(String::as_str));
        let needed = |key, option| {
            either(key, option).ok_or_else(|| values.error(key, "is not set, and the endpoint needs it"))
        };
        let id = needed("sasl.oauthbearer.client.credentials.client.id", "clientId")?;
        let secret = needed("sasl.oauthbearer.client.credentials.client.secret", "clientSecret")?;
        let escape = |byte: u8| {
            if byte.is_ascii_alphanumeric() { char::from(byte).to_string() } else { format!("%{byte:02X}") }
        };
        let scope = either("sasl.oauthbearer.scope", "scope")
            .map(|scope| format!("&scope={}", scope.bytes().map(escape).collect::<String>()));
        // As in Java, the endpoint's trust is not the brokers': it is the system's, or stands among the options.
        let own = options
            .iter()
            .filter(|(key, _)| key.starts_with("ssl."))
            .fold(Properties::new(), |all, (key, value)| all.set(key, value));
        let is_tls = url.scheme_str() == Some("https");
        let port = url.port_u16().unwrap_or(if is_tls { 443 } else { 80 });
        Ok(Self::Endpoint(Box::new(Endpoint {
            address: Address::new(url.host().unwrap_or_default().trim_matches(['[', ']']), port.into()),
            url,
            tls: is_tls
                .then(|| Tls::of(&Values::check(&own, Role::Any, &|_, _| None)?, runtime.wall()))
                .transpose()?,
            authorization: format!("Basic {}", BASE64_STANDARD.encode(format!("{id}:{secret}"))),
            form: format!("grant_type=client_credentials{}", scope.unwrap_or_default()),
            kept: tokio::sync::Mutex::default(),
        })))
    }

    pub(super) async fn get(&self, runtime: &dyn Runtime) -> Result<String, Error> {
        let failed = |reason: String| Error::Network { address: "the source of tokens".to_owned(), reason };
        match self {
            Self::Own(source) => source().await.map_err(|error| failed(error.to_string())),
            Self::Endpoint(endpoint) => endpoint.token(runtime).await,
            Self::File(path) => {
                Ok(String::from_utf8_lossy(&files::read(path).map_err(failed)?).trim().to_owned())
            }
            Self::Unsigned { subject, lifetime_s } => {
                let now_s = runtime.wall().0 / 1_000;
                let claims = serde_json::json!({"sub": subject, "iat": now_s, "exp": now_s.saturating_add(*lifetime_s)});
                Ok([r#"{"alg":"none"}"#, &claims.to_string(), ""]
                    .map(|part| BASE64_URL_SAFE_NO_PAD.encode(part))
                    .join("."))
            }
        }
    }
}

impl Endpoint {
    async fn token(&self, runtime: &dyn Runtime) -> Result<String, Error> {
        let mut kept = self.kept.lock().await;
        let (asked_at, address) = (runtime.mono(), self.url.to_string());
        if asked_at < kept.1 {
            return Ok(kept.0.clone());
        }
        let (status, answer) = self
            .post(runtime)
            .await
            .map_err(|error| Error::Network { address: address.clone(), reason: error.to_string() })?;
        let Some(token) = answer["access_token"].as_str() else {
            let reason =
                format!("{status} and no token: {}", answer["error"].as_str().unwrap_or("no reason given"));
            return Err(match status {
                StatusCode::BAD_REQUEST | StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => {
                    Error::NotLetIn {
                        address,
                        reason: format!("{reason}; see sasl.oauthbearer.client.credentials.client.secret"),
                    }
                }
                _ => Error::Network { address, reason },
            });
        };
        // For four fifths of its life, as Java's sasl.login.refresh.window.factor has it.
        *kept = (
            token.to_owned(),
            asked_at.plus_ms(answer["expires_in"].as_u64().unwrap_or(0).saturating_mul(800)),
        );
        Ok(token.to_owned())
    }

    async fn post(&self, runtime: &dyn Runtime) -> Result<(StatusCode, serde_json::Value), AnyError> {
        let mut stream =
            runtime.connect(&self.address.host, self.address.port, SocketBuffers::default()).await?;
        if let Some(tls) = &self.tls {
            stream = tls.wrap(stream, &self.address).await?;
        }
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(hyper_util::rt::TokioIo::new(stream)).await?;
        runtime.spawn(Box::pin(async { drop(connection.await) }));
        let request = Request::post(self.url.path_and_query().map_or("/", |path| path.as_str()))
            .header("host", self.url.authority().map_or("", |authority| authority.as_str()))
            .header("authorization", &self.authorization)
            .header("accept", "application/json")
            .header("content-type", "application/x-www-form-urlencoded");
        let (head, body) = sender.send_request(request.body(self.form.clone())?).await?.into_parts();
        let body = Limited::new(body, ANSWER_BYTES_MAX).collect().await?.to_bytes();
        Ok((head.status, serde_json::from_slice(&body).unwrap_or_default()))
    }
}
