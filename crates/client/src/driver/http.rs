//! A minimal HTTP/1.1 client on the Kafka client's runtime, for identity providers, schema registries, object stores,
//! webhooks and monitors. It follows the machine's proxy variables, reuses connections for a short time, and does not follow redirects.
//!
//! A server may close an idle connection just as a request is sent on it. A request that gets no response on a reused
//! connection is therefore sent once more on a new one, so every request must be safe to repeat.

use std::sync::{Arc, Mutex};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1::SendRequest;
use hyper::{Request, Response, Uri};
use klamm_protocol::time::WallMs;
use klamm_util::sync::Poison;
use percent_encoding::percent_decode_str;

use super::proxy::{Proxies, Proxy};
use super::runtime::{BoxFuture, Runtime, SocketBuffers};
use super::tls::Tls;
use crate::config::{ConfigValues, Properties, Role};
use crate::core::metadata::Address;
use crate::error::Error;

type AnyError = Box<dyn std::error::Error + Send + Sync>;

/// How long an idle connection stays open. It is short, because a server that handles one connection at a time serves
/// no other client meanwhile.
const IDLE_MS_MAX: u64 = 2_000;
/// How many idle connections a client keeps.
const IDLE_CONNECTIONS_MAX: usize = 8;
/// Firewalls commonly block a request that does not name its program.
const USER_AGENT: &str = concat!("klamm/", env!("CARGO_PKG_VERSION"));

/// An HTTP client for one URL. The URL may contain a token, so errors show only its host and port.
pub struct HttpClient {
    /// Without credentials.
    url: Uri,
    /// The header for the credentials that the URL had. A caller's own header takes precedence.
    pub(crate) authorization: Option<String>,
    /// Follows the reason for a failed TLS handshake.
    tls_advice: &'static str,
    pub(super) address: Address,
    tls: Option<Tls>,
    proxy: Option<Proxy>,
    /// The most recently used connection is last.
    idle: Arc<Mutex<Vec<IdleConnection>>>,
}

/// A response whose body has not been read.
pub struct HttpResponse {
    sender: Sender,
    response: Response<Incoming>,
}

impl std::fmt::Debug for HttpResponse {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("HttpResponse").field("status", &self.status()).finish_non_exhaustive()
    }
}

impl HttpResponse {
    /// Returns the status code.
    #[must_use]
    pub fn status(&self) -> u16 {
        self.response.status().as_u16()
    }

    /// Returns the name and the value of every header.
    #[cfg(feature = "wire")]
    pub fn headers(&self) -> impl Iterator<Item = (&str, &[u8])> {
        self.response.headers().iter().map(|(name, value)| (name.as_str(), value.as_bytes()))
    }

    /// Returns the first header with this name, if its value is text.
    #[cfg(feature = "wire")]
    #[must_use]
    pub fn header(&self, name: &str) -> Option<&str> {
        self.response.headers().get(name)?.to_str().ok()
    }
}

struct Sender {
    http: SendRequest<Full<Bytes>>,
    /// Whether the peer is a proxy that reads the requests. Proxies usually allow tunnels only for HTTPS.
    is_forwarded: bool,
}

struct IdleConnection {
    sender: Sender,
    /// Identifies this period of idleness, for the task that ends it.
    id: u128,
    /// The tokio runtime that drives the connection. Other runtimes must not use the connection, because its
    /// owner may have stopped running.
    owner: Option<tokio::runtime::Id>,
}

fn current_tokio_runtime() -> Option<tokio::runtime::Id> {
    tokio::runtime::Handle::try_current().ok().map(|handle| handle.id())
}

impl std::fmt::Debug for HttpClient {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("HttpClient").field("address", &self.address).finish_non_exhaustive()
    }
}

impl HttpClient {
    /// Returns whether requests are encrypted or stay on this machine.
    #[cfg(feature = "schema-registry")]
    pub(crate) fn is_private(&self) -> bool {
        let host = self.url.host().unwrap_or_default().trim_matches(['[', ']']);
        self.tls.is_some()
            || host == "localhost"
            || host.parse().is_ok_and(|address: std::net::IpAddr| address.is_loopback())
    }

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
        let (url, authorization) = split_credentials(url);
        let url = url.parse::<Uri>().ok().filter(|url| matches!(url.scheme_str(), Some("http" | "https")));
        let url = url.ok_or_else(|| {
            Error::Invalid("expected a URL that begins with https:// or http:// and has no spaces".to_owned())
        })?;

        let host_and_port = url.authority().map(|authority| authority.as_str());
        if url.port().is_none()
            && host_and_port.is_some_and(|text| text.trim_end_matches(':') != url.host().unwrap_or_default())
        {
            return Err(Error::Invalid("the URL's port must be a number up to 65535".to_owned()));
        }

        let is_tls = url.scheme_str() == Some("https");
        let now = WallMs(std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as i64);
        let address = Address::new(
            url.host().unwrap_or_default().trim_matches(['[', ']']),
            url.port_u16().unwrap_or(if is_tls { 443 } else { 80 }).into(),
        );
        Ok(Self {
            proxy: Proxies::of_process().select(&url),
            url,
            authorization,
            tls_advice: "",
            address,
            tls: is_tls
                .then(|| Tls::of(&ConfigValues::check(ssl, Role::Any, &|_| None)?, now))
                .transpose()?,
            idle: Arc::default(),
        })
    }

    /// Appends `advice` to the reason for a failed TLS handshake, which otherwise names only the usual `ssl.*` properties.
    #[cfg(any(feature = "tls", feature = "wire"))]
    #[must_use]
    pub fn with_tls_advice(self, advice: &'static str) -> Self {
        Self { tls_advice: advice, ..self }
    }

    /// Follows other rules for proxies than those of the environment.
    #[cfg(feature = "wire")]
    #[must_use]
    pub fn with_proxies(self, proxies: &Proxies) -> Self {
        Self { proxy: proxies.select(&self.url), ..self }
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
        let target = self.url.path_and_query().map_or("/", |target| target.as_str());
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
        let body = Bytes::copy_from_slice(body.unwrap_or_default().as_bytes());
        let response = self.request(runtime, (method, target), headers, body).await?;
        Ok((response.status(), self.read_body(runtime, response, response_bytes_max).await?))
    }

    /// Sends a POST request, and returns when the head of the response has arrived. The caller must apply its own
    /// timeout.
    ///
    /// # Errors
    ///
    /// Fails if no response arrives.
    #[cfg(feature = "wire")]
    pub async fn post(
        &self,
        runtime: &dyn Runtime,
        headers: &[(&str, &str)],
        body: Bytes,
    ) -> Result<HttpResponse, Error> {
        let target = self.url.path_and_query().map_or("/", |target| target.as_str());
        self.request(runtime, ("POST", target), headers, body).await
    }

    /// Reads the body of a response, after which its connection can be reused.
    ///
    /// # Errors
    ///
    /// Fails if the body is incomplete or larger than `bytes_max`.
    pub async fn read_body(
        &self,
        runtime: &dyn Runtime,
        response: HttpResponse,
        bytes_max: usize,
    ) -> Result<Bytes, Error> {
        let HttpResponse { sender, response } = response;
        let body = Limited::new(response.into_body(), bytes_max).collect().await;
        let body = body.map_err(|error| self.network_error(&error))?.to_bytes();
        self.put_idle(runtime, sender);
        Ok(body)
    }

    /// Sends a request with any method, path and query to the URL's host, and returns when the head of the response has
    /// arrived. The caller must apply its own timeout.
    ///
    /// # Errors
    ///
    /// Fails if no response arrives.
    pub async fn request(
        &self,
        runtime: &dyn Runtime,
        (method, target): (&str, &str),
        headers: &[(&str, &str)],
        body: Bytes,
    ) -> Result<HttpResponse, Error> {
        let authority = self.url.authority().map_or("", |authority| authority.as_str());
        let has_header = |wanted: &str| headers.iter().any(|(name, _)| name.eq_ignore_ascii_case(wanted));
        let mut request = Request::builder().method(method).uri(target);
        let defaults = [
            ("host", Some(authority)),
            ("user-agent", Some(USER_AGENT)),
            ("authorization", self.authorization.as_deref()),
        ];
        let defaults = defaults.into_iter().filter_map(|(name, value)| Some((name, value?)));
        for (name, value) in defaults.filter(|(name, _)| !has_header(name)).chain(headers.iter().copied()) {
            request = request.header(name, value);
        }
        // hyper omits the length of an empty body, and many servers then reject the request.
        if body.is_empty() && matches!(method, "POST" | "PUT") && !has_header("content-length") {
            request = request.header("content-length", 0);
        }
        let request = request.body(Full::new(body));
        let response = async { self.exchange(runtime, request?).await };
        response.await.map_err(|error| self.network_error(&error))
    }

    fn network_error(&self, error: &AnyError) -> Error {
        let route =
            self.proxy.as_ref().map_or(String::new(), |proxy| format!(", with the proxy {}", proxy.url()));
        Error::Network { address: self.address.to_string(), reason: format!("{error}{route}") }
    }

    fn exchange<'a>(
        &'a self,
        runtime: &'a dyn Runtime,
        request: Request<Full<Bytes>>,
    ) -> BoxFuture<'a, Result<HttpResponse, AnyError>> {
        Box::pin(async move {
            if let Some(mut sender) = self.take_idle()
                && sender.http.ready().await.is_ok()
                && let Ok(response) =
                    sender.http.send_request(self.addressed(request.clone(), &sender)?).await
            {
                return Ok(HttpResponse { sender, response });
            }
            let mut sender = self.connect(runtime).await?;
            let response = match sender.http.send_request(self.addressed(request, &sender)?).await {
                Err(error) if error.is_parse() && self.tls.is_none() => {
                    return Err(format!("{error}; if the port uses TLS, begin the URL with https://").into());
                }
                outcome => outcome?,
            };
            Ok(HttpResponse { sender, response })
        })
    }

    /// Gives a request for a proxy its whole URL, and the proxy's password.
    fn addressed(
        &self,
        mut request: Request<Full<Bytes>>,
        sender: &Sender,
    ) -> Result<Request<Full<Bytes>>, AnyError> {
        if let Some(proxy) = self.proxy.as_ref().filter(|_| sender.is_forwarded) {
            let host = self.url.authority().map(|authority| authority.as_str());
            *request.uri_mut() = format!("http://{}{}", host.unwrap_or_default(), request.uri()).parse()?;
            if let Some(value) = proxy.authorization() {
                request.headers_mut().insert("proxy-authorization", value.parse()?);
            }
        }
        Ok(request)
    }

    /// Takes the most recently used idle connection.
    fn take_idle(&self) -> Option<Sender> {
        let mut idle = self.idle.lock().ignore_poison();
        let owner = current_tokio_runtime();
        let index = idle.iter().rposition(|connection| connection.owner == owner)?;
        Some(idle.remove(index).sender)
    }

    /// Keeps a connection until it is reused or has been idle for too long.
    fn put_idle(&self, runtime: &dyn Runtime, sender: Sender) {
        let id = runtime.random();
        let mut idle = self.idle.lock().ignore_poison();
        if idle.len() == IDLE_CONNECTIONS_MAX {
            idle.remove(0);
        }
        idle.push(IdleConnection { sender, id, owner: current_tokio_runtime() });
        drop(idle);
        let pool = Arc::downgrade(&self.idle);
        let expiry = runtime.sleep_until(runtime.mono().plus_ms(IDLE_MS_MAX));
        runtime.spawn(Box::pin(async move {
            expiry.await;
            if let Some(pool) = pool.upgrade() {
                pool.lock().ignore_poison().retain(|connection| connection.id != id);
            }
        }));
    }

    async fn connect(&self, runtime: &dyn Runtime) -> Result<Sender, AnyError> {
        let mut stream = match &self.proxy {
            Some(proxy) => proxy.connect(runtime, &self.url).await?,
            None => runtime.connect(&self.address.host, self.address.port, SocketBuffers::default()).await?,
        };
        if let Some(tls) = &self.tls {
            let wrapped = tls.wrap(stream, &self.address, "begin the URL with http://").await;
            stream = wrapped.map_err(|error| match error {
                Error::NotLetIn { reason, .. } => AnyError::from(reason + self.tls_advice),
                other => other.into(),
            })?;
        }

        let (sender, connection) =
            hyper::client::conn::http1::handshake(hyper_util::rt::TokioIo::new(stream)).await?;
        runtime.spawn(Box::pin(async { drop(connection.await) }));
        Ok(Sender { http: sender, is_forwarded: self.proxy.is_some() && self.tls.is_none() })
    }
}

/// Returns the URL without `user:password@`, and the `Authorization` header value for those.
fn split_credentials(url: &str) -> (String, Option<String>) {
    let parts = url.split_once("://").and_then(|(scheme, rest)| {
        let at = rest.split(['/', '?']).next()?.rfind('@')?;
        let credentials: Vec<u8> = percent_decode_str(&rest[..at]).collect();
        Some((format!("{scheme}://{}", &rest[at + 1..]), Some(basic_auth_header(credentials))))
    });
    parts.unwrap_or_else(|| (url.to_owned(), None))
}

/// Returns the `Authorization` header value for credentials in the form `user:password`.
pub(crate) fn basic_auth_header(credentials: impl AsRef<[u8]>) -> String {
    format!("Basic {}", BASE64_STANDARD.encode(credentials))
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "the tests run on tokio")]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::super::runtime::{Stream, TokioRuntime};
    use super::*;

    /// Returns a runtime whose connections lead to a server that responds with the connection's number. The server
    /// closes a connection, without a response, when it receives the third request on it.
    fn server() -> TokioRuntime {
        let count = Arc::new(Mutex::new(0));
        TokioRuntime::current().with_connector(move |_, _| {
            let (client, mut server) = tokio::io::duplex(1_024);
            *count.lock().ignore_poison() += 1;
            let response =
                format!("HTTP/1.1 200 OK\r\ncontent-length: 1\r\n\r\n{}", count.lock().ignore_poison());
            tokio::spawn(async move {
                for request in 1.. {
                    if server.read(&mut [0; 1_024]).await.unwrap() == 0 || request == 3 {
                        return;
                    }
                    server.write_all(response.as_bytes()).await.unwrap();
                }
            });
            async { Ok(Box::new(client) as Box<dyn Stream>) }
        })
    }

    async fn connection_number(client: &HttpClient, runtime: &TokioRuntime, method: &str) -> Option<Bytes> {
        client.send(runtime, (method, "/"), &[], None, 1).await.ok().map(|(_, body)| body)
    }

    #[tokio::test(start_paused = true)]
    async fn connections_are_reused_and_a_request_is_repeated_when_one_closes() {
        let client = HttpClient::new("http://localhost", &Properties::new()).unwrap();
        let runtime = server();
        let steps = [
            ("POST", Some("1")),
            ("GET", Some("1")),
            ("GET", Some("2")),
            ("POST", Some("2")),
            ("POST", Some("3")),
        ];
        for (method, expected) in steps {
            assert_eq!(connection_number(&client, &runtime, method).await, expected.map(Bytes::from));
        }
        tokio::time::sleep(std::time::Duration::from_millis(IDLE_MS_MAX + 1)).await;
        assert!(client.idle.lock().ignore_poison().is_empty());
        assert_eq!(connection_number(&client, &runtime, "GET").await.unwrap(), "4");
    }

    #[tokio::test]
    async fn a_request_names_its_program_and_has_the_decoded_credentials_of_its_url() {
        let (client, mut server) = tokio::io::duplex(1_024);
        let client = Mutex::new(Some(client));
        let runtime = TokioRuntime::current().with_connector(move |_, _| {
            std::future::ready(Ok(Box::new(client.lock().ignore_poison().take().unwrap()) as Box<dyn Stream>))
        });
        let http = HttpClient::new("http://ann:p%40ss%2Fw@localhost:1", &Properties::new()).unwrap();

        let mut head = [0; 1_024];
        let read = async { (server.read(&mut head).await.unwrap(), drop(server)).0 };
        let (_, size) = tokio::join!(connection_number(&http, &runtime, "GET"), read);
        let expected = format!(
            "host: localhost:1\r\nuser-agent: {USER_AGENT}\r\nauthorization: {}",
            basic_auth_header("ann:p@ss/w")
        );
        assert!(String::from_utf8_lossy(&head[..size]).contains(&expected));
    }

    #[test]
    fn an_invalid_port_is_not_replaced_with_the_default() {
        let is_valid = |url| HttpClient::new(url, &Properties::new()).is_ok();
        assert_eq!(["http://u:p@h/", "http://[::1]/", "http://h:99999/"].map(is_valid), [true, true, false]);
    }

    #[test]
    fn a_connection_is_not_reused_on_another_tokio_runtime() {
        let client = HttpClient::new("http://localhost", &Properties::new()).unwrap();
        let runtimes =
            [(); 2].map(|()| tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap());
        for runtime in &runtimes {
            runtime.block_on(async { connection_number(&client, &server(), "GET").await.unwrap() });
        }
        assert_eq!(client.idle.lock().ignore_poison().len(), 2);
    }
}
