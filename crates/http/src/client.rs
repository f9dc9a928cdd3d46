//! An HTTP client for Klamm's ports. It sends a credential only if the server requests one and the connection
//! is private.
//!
//! The CLI defaults to port 8080, where another program may be listening, so the first request never carries
//! a credential.

use std::sync::Arc;

use klamm_client::runtime::{Runtime as _, TokioRuntime};
use klamm_client::wire::{HttpClient, TokenProvider};
use klamm_client::{Error, Properties};
use klamm_security::jaas;

use crate::authenticator::{LOGIN_CHALLENGE, is_loopback_host};
use crate::credential::Credential;

/// The `Accept` header for an identity provider. Kubernetes serves its keys only as the second type.
pub const JSON_MEDIA_TYPES: &str = "application/json, application/jwk-set+json, */*;q=0.1";

/// How a program authenticates to one of Klamm's ports.
#[derive(Clone)]
pub enum ClientLogin {
    /// With a password, or with a token that it has been given.
    Fixed(Credential),
    /// With tokens that it fetches when a server asks for one.
    Tokens(Arc<TokenProvider>),
}

impl ClientLogin {
    /// Returns the login of a Kafka client with these properties, if HTTP has an equivalent. Invalid properties cause
    /// only a warning, because the server may need no login.
    #[must_use]
    pub fn of_client(properties: &Properties) -> Option<Self> {
        match TokenProvider::of_client(properties) {
            Ok(Some(tokens)) => return Some(Self::Tokens(Arc::new(tokens))),
            Ok(None) => {}
            Err(error) => tracing::warn!("no token can be sent: {error}"),
        }

        let modules = jaas::parse(properties.get("sasl.jaas.config").unwrap_or_default()).unwrap_or_default();
        let field = |name: &str| {
            let direct = properties.get(&format!("sasl.{name}")).map(str::to_owned);
            direct.or_else(|| modules.first()?.options.get(name).cloned())
        };
        let password = field("username").zip(field("password"));
        password.map(|(user, password)| Self::Fixed(Credential::Password(user, password)))
    }
}

/// Sends a GET request and returns the status and the body of the response.
///
/// # Errors
/// See [`send`].
pub async fn get(
    url: &str,
    ssl: &Properties,
    login: Option<&ClientLogin>,
    body_bytes_max: usize,
) -> Result<(u16, String), Error> {
    send(("GET", url), None, ssl, login, body_bytes_max).await
}

/// Sends a request, with a JSON body if there is one, and returns the status and the body of the response.
///
/// `ssl` holds the TLS properties for an `https://` URL. The caller must apply its own timeout.
///
/// # Errors
/// Fails if there is no response, or if the server requests a credential that would cross the network
/// unencrypted.
pub async fn send(
    (method, url): (&str, &str),
    json: Option<&str>,
    ssl: &Properties,
    login: Option<&ClientLogin>,
    body_bytes_max: usize,
) -> Result<(u16, String), Error> {
    let http = HttpClient::new(url, ssl)?;
    let runtime = TokioRuntime::current();
    let target = url.parse::<axum::http::Uri>().ok().and_then(|url| url.into_parts().path_and_query);
    let request_line = (method, target.as_ref().map_or("/", |target| target.as_str()));
    let content_type = json.map(|_| ("content-type", "application/json"));
    let (mut status, mut body) =
        http.send(&runtime, request_line, content_type.as_slice(), json, body_bytes_max).await?;

    let is_challenge = status == 401 && String::from_utf8_lossy(&body).contains(LOGIN_CHALLENGE);
    if is_challenge && let Some(login) = login {
        if !is_private(url) {
            return Err(Error::Invalid(
                "the server requires authentication, but credentials are not sent to a remote host \
                 over http://; use https://"
                    .to_owned(),
            ));
        }

        let credential = match login {
            ClientLogin::Fixed(credential) => credential.clone(),
            ClientLogin::Tokens(tokens) => Credential::Token(tokens.get(&runtime).await?),
        };
        let authorization = credential.authorization();
        let headers =
            Vec::from_iter(content_type.into_iter().chain([("authorization", authorization.as_str())]));
        (status, body) = http.send(&runtime, request_line, &headers, json, body_bytes_max).await?;

        // A command that keeps running gets a new token for its next request.
        if let (ClientLogin::Tokens(tokens), Credential::Token(token), 401) = (login, &credential, status) {
            tokens.handle_rejection(token, runtime.mono());
        }
    }
    Ok((status, String::from_utf8_lossy(&body).into_owned()))
}

/// Returns whether requests to `url` are encrypted, or stay on this machine.
#[must_use]
pub fn is_private(url: &str) -> bool {
    let Ok(url) = url.parse::<axum::http::Uri>() else { return false };
    url.scheme_str() == Some("https")
        || url.scheme_str() == Some("http") && url.host().is_some_and(is_loopback_host)
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader, Write as _};

    use super::*;

    #[test]
    fn only_tls_and_loopback_are_private() {
        for (url, expected) in [
            ("https://broker.example/", true),
            ("http://localhost:8080/", true),
            ("http://[::1]:8080/", true),
            ("http://broker.example:8080/", false),
            ("http://localhost@broker.example/", false),
            ("http://127.0.0.1.example/", false),
        ] {
            assert_eq!(is_private(url), expected, "{url}");
        }
    }

    #[tokio::test]
    #[allow(clippy::disallowed_methods, reason = "a mock server on a real socket")]
    async fn a_credential_is_sent_only_after_the_klamm_challenge() {
        for (status, text, expected) in [
            (200, "hello", &[false][..]),
            (401, "Unauthorized", &[false]),
            (401, LOGIN_CHALLENGE, &[false, true]),
        ] {
            let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
            let url = format!("http://{}/", listener.local_addr().unwrap());
            let (seen, had_credentials) = std::sync::mpsc::channel();
            std::thread::spawn(move || {
                for mut stream in listener.incoming().flatten() {
                    let lines = BufReader::new(&stream).lines().map(Result::unwrap);
                    let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
                    seen.send(head.iter().any(|line| line.starts_with("authorization"))).unwrap();
                    write!(stream, "HTTP/1.1 {status} X\r\ncontent-length: {}\r\n\r\n{text}", text.len())
                        .unwrap();
                }
            });
            let login = ClientLogin::Fixed(Credential::Password("admin".to_owned(), "secret".to_owned()));
            get(&url, &Properties::new(), Some(&login), 1_000).await.unwrap();
            assert_eq!(Vec::from_iter(had_credentials.try_iter()), expected, "{text}");
        }
    }
}
