//! A minimal HTTP client on the Kafka client's runtime, for token endpoints, webhooks and monitors. It does
//! not follow redirects.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use http_body_util::{BodyExt, Limited};
use hyper::{Request, Uri};
use klamm_protocol::time::WallMs;

use super::runtime::{BoxFuture, Runtime, SocketBuffers};
use super::tls::Tls;
use crate::config::{ConfigValues, Properties, Role};
use crate::core::metadata::Address;
use crate::error::Error;

type AnyError = Box<dyn std::error::Error + Send + Sync>;

/// An HTTP client for one URL. The URL may contain a token, so errors show only its host and port.
pub struct HttpClient {
    url: Uri,
    pub(super) address: Address,
    tls: Option<Tls>,
}

impl std::fmt::Debug for HttpClient {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("HttpClient").field("address", &self.address).finish_non_exhaustive()
    }
}

impl HttpClient {
    /// Creates a client for `url`. For an `https:` URL, `ssl` supplies the `ssl.*` properties. If it has
    /// none, the system's certificate authorities are trusted.
    ///
    /// # Errors
    ///
    /// Fails if `url` is not an HTTP or HTTPS URL, or if a key store or trust store cannot be read.
    #[allow(
        clippy::disallowed_methods,
        reason = "certificate validity is checked against the real clock, as in rustls"
    )]
    pub fn new(url: &str, ssl: &Properties) -> Result<Self, Error> {
        let url = url.parse::<Uri>().ok().filter(|url| matches!(url.scheme_str(), Some("http" | "https")));
        let url = url.ok_or_else(|| {
            Error::Invalid("expected a URL that begins with https:// or http://".to_owned())
        })?;
        let is_tls = url.scheme_str() == Some("https");
        let now = WallMs(std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as i64);
        let address = Address::new(
            url.host().unwrap_or_default().trim_matches(['[', ']']),
            url.port_u16().unwrap_or(if is_tls { 443 } else { 80 }).into(),
        );
        Ok(Self {
            url,
            address,
            tls: is_tls
                .then(|| Tls::of(&ConfigValues::check(ssl, Role::Any, &|_, _| None)?, now))
                .transpose()?,
        })
    }

    /// Sends a POST request with `body`, or a GET request if there is none, and returns the status and the
    /// body of the response. The caller must apply its own timeout.
    ///
    /// # Errors
    ///
    /// Fails if no response arrives or its body is larger than `response_bytes_max`.
    #[cfg(any(feature = "tls", feature = "wire"))]
    pub async fn call(
        &self,
        runtime: &dyn Runtime,
        headers: &[(&str, &str)],
        body: Option<&str>,
        response_bytes_max: usize,
    ) -> Result<(u16, Bytes), Error> {
        let target = self.url.path_and_query().map_or("/", |it| it.as_str());
        self.send(runtime, (body.map_or("GET", |_| "POST"), target), headers, body, response_bytes_max).await
    }

    /// Returns the path of the URL.
    #[cfg(any(feature = "schema-registry", feature = "wire"))]
    #[must_use]
    pub fn path(&self) -> &str {
        self.url.path()
    }

    /// Sends a request with any method, path and query to the URL's host, and returns the status and the body
    /// of the response. The caller must apply its own timeout.
    ///
    /// # Errors
    ///
    /// Fails if no response arrives or its body is larger than `response_bytes_max`.
    pub async fn send(
        &self,
        runtime: &dyn Runtime,
        (method, target): (&str, &str),
        headers: &[(&str, &str)],
        body: Option<&str>,
        response_bytes_max: usize,
    ) -> Result<(u16, Bytes), Error> {
        let authority = self.url.authority().map_or("", |it| it.as_str());
        let (credentials, host) = authority
            .rsplit_once('@')
            .map_or((None, authority), |(credentials, host)| (Some(credentials), host));
        let mut request = Request::builder().method(method).uri(target).header("host", host);
        request = credentials.into_iter().fold(request, |request, credentials| {
            request.header("authorization", basic_auth_header(credentials))
        });
        let request = headers
            .iter()
            .fold(request, |request, (name, value)| request.header(*name, *value))
            .body(body.unwrap_or_default().to_owned());
        let response = async { self.exchange(runtime, request?, response_bytes_max).await };
        response
            .await
            .map_err(|error| Error::Network { address: self.address.to_string(), reason: error.to_string() })
    }

    fn exchange<'a>(
        &'a self,
        runtime: &'a dyn Runtime,
        request: Request<String>,
        response_bytes_max: usize,
    ) -> BoxFuture<'a, Result<(u16, Bytes), AnyError>> {
        Box::pin(async move {
            let mut stream =
                runtime.connect(&self.address.host, self.address.port, SocketBuffers::default()).await?;
            if let Some(tls) = &self.tls {
                stream = tls.wrap(stream, &self.address).await?;
            }
            let (mut sender, connection) =
                hyper::client::conn::http1::handshake(hyper_util::rt::TokioIo::new(stream)).await?;
            runtime.spawn(Box::pin(async { drop(connection.await) }));
            let (head, body) = sender.send_request(request).await?.into_parts();
            Ok((head.status.as_u16(), Limited::new(body, response_bytes_max).collect().await?.to_bytes()))
        })
    }
}

/// Returns the `Authorization` header value for credentials in the form `user:password`.
pub(crate) fn basic_auth_header(credentials: impl AsRef<[u8]>) -> String {
    format!("Basic {}", BASE64_STANDARD.encode(credentials))
}
