//! The HTTP server. A port is bound first and starts listening later, so that a node finds out early that its address is
//! taken.
//!
//! A peer that sends or reads nothing keeps its connection only for a limited time, or until another peer
//! needs the slot (see [`crate::connections`]).

use std::io::ErrorKind;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use axum::Router;
use axum::body::{Body, HttpBody as _};
use axum::response::Response;
use http_body_util::BodyExt as _;
use hyper::server::conn::http1;
use hyper::service::{Service as _, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use klamm_protocol::address::display_host_port;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::watch;
use tokio_rustls::TlsAcceptor;

use crate::connections::{Connection, Connections, RequestGuard};
use crate::port::{Peer, Port, PortSettings};
use crate::slots::HoldsSlot;

/// The default limits, sized for monitoring systems, probes and a few browsers. The request head can be large
/// because the URL that continues a message search holds an offset for each partition.
const DEFAULT_LIMITS: HttpLimits =
    HttpLimits { connections_max: 1024, head_bytes_max: 96 << 10, send_buffer_bytes: None };
/// Responses up to this size do not count towards the limit on unsent bytes.
const SMALL_RESPONSE_BYTES: u64 = 16 << 10;
/// The time allowed for a request to arrive, measured from the start of the connection or from its last
/// response.
const REQUEST_SECONDS_MAX: u64 = 60;
/// After this time, a connection is shut down gracefully, and closed soon afterwards. Monitoring systems
/// reconnect.
const CONNECTION_SECONDS_MAX: u64 = 600;
/// Enough for the gateway to receive a body and to store it.
const GRACEFUL_SHUTDOWN_SECONDS_MAX: u64 = 25;
const TLS_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
const BACKLOG: u32 = 1024;
/// The pause after a failed accept. A typical cause is a lack of file descriptors, which become available
/// again as other connections close.
const ACCEPT_RETRY_MS: u64 = 100;

/// The limits that can differ between ports.
#[derive(Clone, Copy)]
pub struct HttpLimits {
    /// The maximum number of connections. A connection beyond this limit evicts another one, preferably an
    /// idle one of the IP address that has the most.
    pub connections_max: usize,
    /// The maximum size of the request line and headers.
    pub head_bytes_max: usize,
    /// The size of each socket's send buffer. By default, the system gives a peer that has stopped reading several MiB.
    pub send_buffer_bytes: Option<usize>,
}

/// A response extension for a body that may take longer to send than a connection usually lasts.
#[derive(Clone, Copy, Debug)]
pub struct SendTime(pub Duration);

/// The address cannot be bound or listened on.
#[derive(Debug, thiserror::Error)]
#[error(
    "cannot listen on http://{address}; choose another port with --set klamm.http.listener=HOST:PORT, or set \
     an empty value to disable it"
)]
pub struct ListenError {
    address: String,
    /// The error from the operating system.
    pub source: std::io::Error,
}

impl ListenError {
    fn new(host: &str, port: u16, source: std::io::Error) -> Self {
        Self { address: display_host_port(host, port).to_string(), source }
    }
}

/// A bound HTTP port.
pub struct HttpPort {
    /// The bound socket, until it starts listening.
    socket: Option<TcpSocket>,
    address: SocketAddr,
    settings: PortSettings,
    routes: watch::Sender<Router>,
    /// The listener and each connection hold a receiver.
    is_stopping: watch::Sender<bool>,
    /// The host as it was configured.
    host: String,
    /// Whether the address is the default one, in which case any free port may be used instead.
    is_default: bool,
    /// Changes take effect only if they are made before the first call to `serve`.
    pub limits: HttpLimits,
}

impl HttpPort {
    /// Binds the given address. If `is_default` is set and the port is in use, binds a free port instead.
    ///
    /// # Errors
    /// Fails if the address cannot be bound.
    pub async fn bind(
        host: &str,
        port: u16,
        is_default: bool,
        settings: &PortSettings,
    ) -> Result<Self, ListenError> {
        let listen_error = |source| ListenError::new(host, port, source);
        let mut socket = bind(host, port).await;
        if is_default && socket.as_ref().is_err_and(is_address_in_use) {
            // Port 8080 is often in use. The banner shows which port was chosen.
            socket = bind(host, 0).await;
        }
        let socket = socket.map_err(listen_error)?;
        Ok(Self {
            address: shown_address(host, socket.local_addr().map_err(listen_error)?),
            socket: Some(socket),
            settings: settings.clone(),
            routes: watch::Sender::default(),
            is_stopping: watch::Sender::default(),
            host: host.to_owned(),
            is_default,
            limits: DEFAULT_LIMITS,
        })
    }

    /// Returns the port's address and access rules.
    pub fn port(&self) -> Port {
        Port { address: self.address, settings: self.settings.clone() }
    }

    /// Serves `router` to new connections until [`Self::stop`] is called or the process ends, and returns the address.
    ///
    /// # Errors
    /// Fails if another process has started listening on the address since it was bound.
    pub async fn serve(&mut self, router: Router) -> Result<SocketAddr, ListenError> {
        drop(self.routes.send_replace(router));
        let Some(socket) = self.socket.take() else { return Ok(self.address) };
        let port = self.address.port();
        let listen_error = |source| ListenError::new(&self.host, port, source);
        let listener = match socket.listen(BACKLOG) {
            Err(error) if self.is_default && is_address_in_use(&error) => {
                bind(&self.host, 0).await.and_then(|socket| socket.listen(BACKLOG))
            }
            listening => listening,
        };
        let listener = listener.map_err(listen_error)?;
        self.address = shown_address(&self.host, listener.local_addr().map_err(listen_error)?);

        let stop = StopSignal(self.is_stopping.subscribe());
        tokio::spawn(accept(listener, self.routes.subscribe(), self.settings.clone(), self.limits, stop));
        Ok(self.address)
    }

    /// Stops listening, and waits until every connection has sent its current response and closed.
    pub async fn stop(&self) {
        self.is_stopping.send_replace(true);
        self.is_stopping.closed().await;
    }
}

#[derive(Clone)]
struct StopSignal(watch::Receiver<bool>);

impl StopSignal {
    async fn received(&mut self) {
        // A port whose handle has been dropped keeps serving.
        if self.0.wait_for(|is_stopping| *is_stopping).await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

async fn accept(
    listener: TcpListener,
    routes: watch::Receiver<Router>,
    settings: PortSettings,
    limits: HttpLimits,
    mut stop: StopSignal,
) {
    let connections = Connections::new(limits.connections_max);
    loop {
        let accepted = tokio::select! {
            () = stop.received() => return,
            accepted = listener.accept() => accepted,
        };
        let (stream, from) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "cannot accept an HTTP connection; retrying");
                tokio::time::sleep(Duration::from_millis(ACCEPT_RETRY_MS)).await;
                continue;
            }
        };

        let ip = from.ip().to_canonical();
        let connection = connections.add(ip);
        let router = routes.borrow().clone();
        let client =
            Client { peer: Peer(ip), router, limits, connection: connection.clone(), stop: stop.clone() };

        tokio::spawn(connection.run_until_evicted(client.serve(stream, settings.clone())));
    }
}

/// The state needed to serve one connection.
struct Client {
    peer: Peer,
    router: Router,
    limits: HttpLimits,
    connection: Arc<Connection>,
    stop: StopSignal,
}

impl Client {
    async fn serve(self, stream: TcpStream, settings: PortSettings) {
        let _ = stream.set_nodelay(true);
        if let Some(bytes) = self.limits.send_buffer_bytes {
            let _ = rustix::net::sockopt::set_socket_send_buffer_size(&stream, bytes);
        }
        if !settings.has_tls() {
            serve_http(stream, self).await;
        } else if let Ok(Some(tls)) = tokio::task::spawn_blocking(move || settings.tls()).await
            && let Ok(Ok(stream)) =
                tokio::time::timeout(TLS_HANDSHAKE_TIMEOUT, TlsAcceptor::from(tls).accept(stream)).await
        {
            serve_http(stream, self).await;
        }
    }
}

/// Makes a large response count towards the limit on unsent bytes until it has been sent. The responses of
/// all routes pass through this function.
fn track_unsent_bytes(response: Response, request: RequestGuard) -> Response {
    let is_small = response.body().size_hint().upper().is_some_and(|bytes| bytes <= SMALL_RESPONSE_BYTES);
    if is_small {
        return response;
    }

    // In either case, the body keeps the connection busy, so that idle ones are evicted before it.
    let is_counted = response.extensions().get::<HoldsSlot>().is_none();
    let count = move |bytes| if is_counted { request.count_unsent(bytes) } else { bytes };
    response.map(|body| Body::new(body.map_frame(move |frame| frame.map_data(&count))))
}

async fn serve_http(stream: impl AsyncRead + AsyncWrite + Unpin, mut client: Client) {
    let routes = TowerToHyperService::new(client.router);
    let send_seconds = &AtomicU64::new(0);
    let service = service_fn(|mut request| {
        let busy = client.connection.begin_request();
        request.extensions_mut().insert(client.peer);
        let response = routes.call(request);
        async move {
            let Ok(response) = response.await;
            let send_time = response.extensions().get().map_or(0, |SendTime(time)| time.as_secs());
            send_seconds.store(send_time, Relaxed);
            Ok::<_, !>(track_unsent_bytes(response, busy))
        }
    });
    let mut http = http1::Builder::new();
    // Without `writev`, hyper would copy a response into a buffer that is not counted.
    http.max_buf_size(client.limits.head_bytes_max)
        .max_header_size(client.limits.head_bytes_max)
        .writev(true)
        .timer(TokioTimer::new())
        .header_read_timeout(Duration::from_secs(REQUEST_SECONDS_MAX));
    let mut connection = pin!(http.serve_connection(TokioIo::new(stream), service));
    // Connection errors, such as a peer that disconnects, are not worth reporting.
    let lifetime = Duration::from_secs(CONNECTION_SECONDS_MAX);
    tokio::select! {
        biased;
        _ = connection.as_mut() => return,
        _ = tokio::time::timeout(lifetime, client.stop.received()) => {}
    }

    connection.as_mut().graceful_shutdown();
    let grace = Duration::from_secs(GRACEFUL_SHUTDOWN_SECONDS_MAX);
    if tokio::time::timeout(grace, connection.as_mut()).await.is_err() {
        let _ = tokio::time::timeout(Duration::from_secs(send_seconds.load(Relaxed)), connection).await;
    }
}

async fn bind(host: &str, port: u16) -> std::io::Result<TcpSocket> {
    // macOS would bind one address although another program listens on all of them, and divert its clients.
    if !cfg!(target_os = "linux") {
        let errors = [bind_address(([0; 4], port).into()).err(), bind_dual_stack(port).err()];
        if let Some(error) = errors.into_iter().flatten().find(is_address_in_use) {
            return Err(error);
        }
    }

    if host.is_empty() {
        match bind_dual_stack(port) {
            // The machine has no IPv6.
            Err(error) if !is_address_in_use(&error) => {}
            result => return result,
        }
    }
    let host = if host.is_empty() { "0.0.0.0" } else { host };
    let mut failure = ErrorKind::NotFound.into();
    for address in tokio::net::lookup_host((host, port)).await? {
        match bind_address(address) {
            Ok(socket) => return Ok(socket),
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

fn bind_address(address: SocketAddr) -> std::io::Result<TcpSocket> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    Ok(socket)
}

fn bind_dual_stack(port: u16) -> std::io::Result<TcpSocket> {
    let socket = TcpSocket::new_v6()?;
    rustix::net::sockopt::set_ipv6_v6only(&socket, false)?;
    socket.set_reuseaddr(true)?;
    socket.bind((Ipv6Addr::UNSPECIFIED, port).into())?;
    Ok(socket)
}

/// Returns the address to show for a socket. A port on all interfaces has the same one with and without IPv6.
fn shown_address(host: &str, bound: SocketAddr) -> SocketAddr {
    if host.is_empty() { (Ipv4Addr::UNSPECIFIED, bound.port()).into() } else { bound }
}

fn is_address_in_use(error: &std::io::Error) -> bool {
    error.kind() == ErrorKind::AddrInUse
}
