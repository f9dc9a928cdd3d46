//! Sockets: ports that accept, and connections' bytes.

use std::future::Future;
use std::io;
use std::net::SocketAddr;

use bytes::BytesMut;

use crate::out_queue::OutQueue;

/// So long an address may take to answer who connects to it, as Kafka's `socket.connection.setup.timeout.ms`; the
/// system itself would try for minutes.
pub(crate) const CONNECT_MS_MAX: u64 = 10_000;

/// A port, which nobody can connect to until [`Listener::listen`].
pub trait Listener: Send + 'static {
    /// What it accepts.
    type Transport: Transport;
    /// The address it is bound to; differs from the one asked for where that had port 0.
    fn local_address(&self) -> io::Result<SocketAddr>;
    /// From here on the port can be connected to.
    fn listen(&mut self) -> io::Result<()>;
    /// The next connection.
    fn accept(&mut self) -> impl Future<Output = io::Result<(Self::Transport, SocketAddr)>> + Send;
}

/// One connection's bytes, without blocking.
pub trait Transport: Send + 'static {
    /// Reads once into the spare capacity of `into`; 0 means that the peer has closed. Who left room has all that there
    /// was: for more, [`Transport::ready`] says when to come again.
    ///
    /// # Errors
    /// `WouldBlock` when nothing has arrived; else what the socket says.
    fn try_read(&mut self, into: &mut BytesMut) -> io::Result<usize>;
    /// Sends from the front of `queue` until it is empty, `bytes_max` are sent or
    /// the socket is full.
    ///
    /// # Errors
    /// What the socket or a file says. "Full" is not an error.
    fn try_send(&mut self, queue: &mut OutQueue, bytes_max: usize) -> io::Result<Sent>;
    /// Makes closing this end reset the connection, so that bytes which have not arrived yet never will. By default the
    /// kernel keeps retransmitting them for minutes after the socket is closed.
    ///
    /// # Errors
    /// What the socket says.
    fn reset_on_close(&mut self) -> io::Result<()>;
    /// Waits until reading or writing may succeed.
    fn ready(&mut self, interest: Interest) -> impl Future<Output = io::Result<()>> + Send;
}

/// What a connection waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Interest {
    /// Bytes from the peer, or its end.
    pub read: bool,
    /// Room for bytes to the peer.
    pub write: bool,
}

/// What one [`Transport::try_send`] did.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sent {
    /// Bytes taken off the queue.
    pub bytes: usize,
    /// The socket takes no more for now.
    pub is_full: bool,
}
