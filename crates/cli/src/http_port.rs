//! The HTTP port: taken before the broker starts, opened once it serves or waits for other nodes.
//!
//! A peer that says nothing, or reads nothing, keeps its place for a limited time, and there are only so many.
#![allow(clippy::disallowed_methods, reason = "outside the simulated world: real sockets and timers")]

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use axum::Router;
use hyper::server::conn::http1;
use hyper::service::{Service as _, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use klamm_broker::config::{BrokerConfig, HostPort};
use klamm_gate::{Peer, Port, Rules};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpSocket};
use tokio::sync::{Semaphore, watch};
use tokio_rustls::TlsAcceptor;

/// Monitors, probes and a browser or two.
const CONNECTIONS_MAX: usize = 256;
/// From a connection's beginning, or its last answer, until the next request is there.
const REQUEST_SECONDS_MAX: u64 = 60;
/// A connection is asked to end after so long, and ends soon after: a monitor makes another one.
const CONNECTION_SECONDS_MAX: u64 = 600;
const FAREWELL_SECONDS_MAX: u64 = 10;
const HANDSHAKE: Duration = Duration::from_secs(10);
/// A search that goes on has an offset for each partition in its address.
const HEAD_BYTES_MAX: usize = 96 << 10;
const BACKLOG: u32 = 128;
/// The pause after a failed accept, for want of file descriptors for example: they come back when others end.
const ACCEPT_RETRY_MS: u64 = 100;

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
    /// Further ones wait; counts from the first `serve`.
    pub connections_max: usize,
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
            connections_max: CONNECTIONS_MAX,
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
        tokio::spawn(accept(listener, self.routes.subscribe(), self.rules.clone(), self.connections_max));
        Ok(self.address)
    }
}

async fn accept(
    listener: TcpListener,
    routes: watch::Receiver<Router>,
    rules: Rules,
    connections_max: usize,
) {
    let places = Arc::new(Semaphore::new(connections_max));
    loop {
        let Ok(place) = places.clone().acquire_owned().await else { return };
        match listener.accept().await {
            Ok((stream, from)) => {
                let (router, rules, peer) =
                    (routes.borrow().clone(), rules.clone(), Peer(from.ip().to_canonical()));
                let _ = stream.set_nodelay(true);
                tokio::spawn(async move {
                    if !rules.has_tls() {
                        serve_connection(stream, peer, router).await;
                    } else if let Ok(Some(tls)) = tokio::task::spawn_blocking(move || rules.tls()).await
                        && let Ok(Ok(stream)) =
                            tokio::time::timeout(HANDSHAKE, TlsAcceptor::from(tls).accept(stream)).await
                    {
                        serve_connection(stream, peer, router).await;
                    }
                    drop(place);
                });
            }
            Err(error) => {
                tracing::warn!(%error, "cannot accept an HTTP connection; trying again");
                tokio::time::sleep(Duration::from_millis(ACCEPT_RETRY_MS)).await;
            }
        }
    }
}

async fn serve_connection(stream: impl AsyncRead + AsyncWrite + Unpin, peer: Peer, router: Router) {
    let routes = TowerToHyperService::new(router);
    let service = service_fn(|mut request| {
        request.extensions_mut().insert(peer);
        routes.call(request)
    });
    let mut http = http1::Builder::new();
    http.max_buf_size(HEAD_BYTES_MAX)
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
