//! The HTTP port: taken before the broker starts, opened once it serves or waits for other nodes.
//!
//! A peer that says nothing, or reads nothing, keeps its connection for a limited time, or until another needs the
//! slot ([`crate::http_connections`]).
#![allow(clippy::disallowed_methods, reason = "outside the simulated world: real sockets and timers")]

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use axum::Router;
use axum::body::{Body, HttpBody as _};
use axum::response::Response;
use http_body_util::BodyExt as _;
use hyper::server::conn::http1;
use hyper::service::{Service as _, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use klamm_broker::config::{BrokerConfig, HostPort};
use klamm_gate::{Peer, Port, Rules};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::watch;
use tokio_rustls::TlsAcceptor;

use crate::http_connections::{Busy, Connection, Connections};

/// For monitors, probes and a browser or two. A search that goes on has an offset for each partition in its address.
const LIMITS: Limits = Limits { connections_max: 1024, head_bytes_max: 96 << 10 };
/// A response up to this size is not counted among those that wait for their readers.
const SMALL_RESPONSE_BYTES: u64 = 16 << 10;
/// From a connection's beginning, or its last answer, until the next request is there.
const REQUEST_SECONDS_MAX: u64 = 60;
/// A connection is asked to end after so long, and ends soon after: a monitor makes another one.
const CONNECTION_SECONDS_MAX: u64 = 600;
const FAREWELL_SECONDS_MAX: u64 = 10;
const HANDSHAKE: Duration = Duration::from_secs(10);
const BACKLOG: u32 = 1024;
/// The pause after a failed accept, for want of file descriptors for example: they come back when others end.
const ACCEPT_RETRY_MS: u64 = 100;

/// The limits in which ports differ.
#[derive(Clone, Copy)]
pub struct Limits {
    /// A further connection makes the longest idle one close.
    pub connections_max: usize,
    /// Of a request's line and headers.
    pub head_bytes_max: usize,
}

/// The address, taken.
pub struct HttpPort {
    /// While nobody can connect.
    socket: Option<TcpSocket>,
    address: SocketAddr,
    rules: Rules,
    routes: watch::Sender<Router>,
    wanted: HostPort,
    /// Another port will do.
    is_default: bool,
    /// They count from the first `serve`.
    pub limits: Limits,
}

impl HttpPort {
    /// Takes the address that the configuration names, if it names one.
    ///
    /// # Errors
    /// It is not to be had; the text says what to do.
    pub async fn take(config: &BrokerConfig, rules: &Rules) -> anyhow::Result<Option<Self>> {
        let Some(wanted) = config.http_listener.clone() else { return Ok(None) };
        Self::at(wanted, config.is_http_listener_default, rules).await.map(Some)
    }

    /// Its address with its rules.
    pub fn port(&self) -> Port {
        Port { address: self.address, rules: self.rules.clone() }
    }

    /// The same for an address; one that `is_default` gives way to a free port.
    pub async fn at(wanted: HostPort, is_default: bool, rules: &Rules) -> anyhow::Result<Self> {
        let mut socket = bind(&wanted.host, wanted.port).await;
        if is_default && socket.as_ref().is_err_and(is_taken) {
            // Half the world has something on 8080; the banner says where this is.
            socket = bind(&wanted.host, 0).await;
        }
        let socket = socket.with_context(|| hint(&wanted))?;
        let address = socket.local_addr().context("cannot read the HTTP port's address")?;
        Ok(Self {
            socket: Some(socket),
            address,
            rules: rules.clone(),
            routes: watch::Sender::default(),
            wanted,
            is_default,
            limits: LIMITS,
        })
    }

    /// Serves these routes to new connections, as long as the process lives; returns the address.
    ///
    /// # Errors
    /// Somebody else listens there by now.
    pub async fn serve(&mut self, router: Router) -> anyhow::Result<SocketAddr> {
        drop(self.routes.send_replace(router));
        let Some(socket) = self.socket.take() else { return Ok(self.address) };
        let (wanted, is_default) = (&self.wanted, self.is_default);
        let listener = match socket.listen(BACKLOG) {
            Err(error) if is_default && is_taken(&error) => {
                bind(&wanted.host, 0).await.and_then(|socket| socket.listen(BACKLOG))
            }
            listening => listening,
        };
        let listener = listener.with_context(|| hint(wanted))?;
        self.address = listener.local_addr().context("cannot read the HTTP port's address")?;
        tokio::spawn(accept(listener, self.routes.subscribe(), self.rules.clone(), self.limits));
        Ok(self.address)
    }
}

async fn accept(listener: TcpListener, routes: watch::Receiver<Router>, rules: Rules, limits: Limits) {
    let connections = Connections::new(limits.connections_max);
    loop {
        match listener.accept().await {
            Ok((stream, from)) => {
                let peer = Peer(from.ip().to_canonical());
                let connection = connections.add(peer.0);
                let router = routes.borrow().clone();
                let client = Client { peer, router, limits, connection: connection.clone() };
                let serving = client.serve(stream, rules.clone());
                tokio::spawn(async move {
                    tokio::select! {
                        () = serving => {}
                        () = connection.evicted() => {}
                    }
                });
            }
            Err(error) => {
                tracing::warn!(%error, "cannot accept an HTTP connection; trying again");
                tokio::time::sleep(Duration::from_millis(ACCEPT_RETRY_MS)).await;
            }
        }
    }
}

/// What serving one connection needs.
struct Client {
    peer: Peer,
    router: Router,
    limits: Limits,
    connection: Arc<Connection>,
}

impl Client {
    async fn serve(self, stream: TcpStream, rules: Rules) {
        let _ = stream.set_nodelay(true);
        if !rules.has_tls() {
            serve_http(stream, self).await;
        } else if let Ok(Some(tls)) = tokio::task::spawn_blocking(move || rules.tls()).await
            && let Ok(Ok(stream)) =
                tokio::time::timeout(HANDSHAKE, TlsAcceptor::from(tls).accept(stream)).await
        {
            serve_http(stream, self).await;
        }
    }
}

/// Every route's response passes here, so that large ones count until they have been sent.
fn counted(response: Response, request: Busy) -> Response {
    let is_small = response.body().size_hint().upper().is_some_and(|bytes| bytes <= SMALL_RESPONSE_BYTES);
    if is_small || response.extensions().get::<klamm_gate::HoldsSlot>().is_some() {
        return response;
    }
    response.map(|body| {
        Body::new(body.map_frame(move |frame| frame.map_data(|bytes| request.count_unsent(bytes))))
    })
}

async fn serve_http(stream: impl AsyncRead + AsyncWrite + Unpin, client: Client) {
    let routes = TowerToHyperService::new(client.router);
    let service = service_fn(|mut request| {
        let busy = client.connection.begin_request();
        request.extensions_mut().insert(client.peer);
        let response = routes.call(request);
        async move { response.await.map(|response| counted(response, busy)) }
    });
    let mut http = http1::Builder::new();
    // Without `writev`, hyper would copy a response into a buffer that is not counted.
    http.max_buf_size(client.limits.head_bytes_max)
        .writev(true)
        .timer(TokioTimer::new())
        .header_read_timeout(Duration::from_secs(REQUEST_SECONDS_MAX));
    let mut connection = pin!(http.serve_connection(TokioIo::new(stream), service));
    // A peer that breaks off is nobody's business.
    let lifetime = Duration::from_secs(CONNECTION_SECONDS_MAX);
    if tokio::time::timeout(lifetime, connection.as_mut()).await.is_err() {
        connection.as_mut().graceful_shutdown();
        let _ = tokio::time::timeout(Duration::from_secs(FAREWELL_SECONDS_MAX), connection).await;
    }
}

async fn bind(host: &str, port: u16) -> std::io::Result<TcpSocket> {
    let host = if host.is_empty() { "0.0.0.0" } else { host };
    let mut failure = ErrorKind::NotFound.into();
    for address in tokio::net::lookup_host((host, port)).await? {
        let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
        socket.set_reuseaddr(true)?;
        match socket.bind(address) {
            Ok(()) => return Ok(socket),
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

fn is_taken(error: &std::io::Error) -> bool {
    error.kind() == ErrorKind::AddrInUse
}

fn hint(address: &HostPort) -> String {
    format!(
        "cannot listen on http://{address}; use another port by --set klamm.http.listener=HOST:PORT, or none with an empty value"
    )
}
