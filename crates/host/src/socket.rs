//! The listeners and connections of a [`Host`](crate::Host), whether it is real or simulated.
//!
//! Without the `sim` feature, a [`Socket`] has only one variant, so the choice costs nothing.

use std::io;
use std::net::SocketAddr;

use bytes::BytesMut;

use crate::out_queue::OutQueue;
#[cfg(any(test, feature = "sim"))]
use crate::sim_net::{SimListener, SimTransport};
use crate::tcp::{TcpListener, TcpTransport};
use crate::transport::{Interest, SendOutcome, Transport};

/// Evaluates `$body` for whichever variant `$value` is.
macro_rules! either {
    ($value:expr, $inner:ident => $body:expr) => {
        match $value {
            Self::Real($inner) => $body,
            #[cfg(any(test, feature = "sim"))]
            Self::Simulated($inner) => $body,
        }
    };
}

/// A bound port, which refuses connections until [`Listener::listen`] is called.
pub enum Listener {
    /// A TCP port.
    Real(TcpListener),
    /// A port in a simulated network.
    #[cfg(any(test, feature = "sim"))]
    Simulated(SimListener),
}

impl Listener {
    /// The bound address. It differs from the requested one if that had port 0.
    pub fn local_address(&self) -> io::Result<SocketAddr> {
        either!(self, listener => listener.local_address())
    }

    /// Starts accepting connections.
    pub fn listen(&mut self) -> io::Result<()> {
        either!(self, listener => listener.listen())
    }

    /// Waits for the next connection.
    pub async fn accept(&mut self) -> io::Result<(Socket, SocketAddr)> {
        match self {
            Self::Real(listener) => {
                listener.accept().await.map(|(socket, peer)| (Socket::Real(socket), peer))
            }
            #[cfg(any(test, feature = "sim"))]
            Self::Simulated(listener) => {
                listener.accept().await.map(|(socket, peer)| (Socket::Simulated(socket), peer))
            }
        }
    }

    /// Ends the accepted connections, even those whose task is blocked in a system call. A simulated task never is.
    pub fn disconnect_all(&mut self) {
        match self {
            Self::Real(listener) => listener.disconnect_all(),
            #[cfg(any(test, feature = "sim"))]
            Self::Simulated(_) => {}
        }
    }
}

/// One end of a connection.
pub enum Socket {
    /// A connection of the operating system.
    Real(TcpTransport),
    /// A connection in a simulated network.
    #[cfg(any(test, feature = "sim"))]
    Simulated(SimTransport),
}

impl Socket {
    /// Creates both ends of a private connection on the real machine.
    ///
    /// # Errors
    /// Fails if the process has run out of file descriptors.
    pub fn real_pair() -> io::Result<(Self, Self)> {
        TcpTransport::pair().map(|(near, far)| (Self::Real(near), Self::Real(far)))
    }
}

impl Transport for Socket {
    fn try_read(&mut self, into: &mut BytesMut) -> io::Result<usize> {
        either!(self, socket => socket.try_read(into))
    }

    fn try_send(&mut self, queue: &mut OutQueue, bytes_max: usize) -> io::Result<SendOutcome> {
        either!(self, socket => socket.try_send(queue, bytes_max))
    }

    fn reset_on_close(&mut self) -> io::Result<()> {
        either!(self, socket => socket.reset_on_close())
    }

    fn set_low_watermark(&mut self, bytes: usize) -> bool {
        either!(self, socket => socket.set_low_watermark(bytes))
    }

    async fn ready(&mut self, interest: Interest) -> io::Result<()> {
        either!(self, socket => socket.ready(interest).await)
    }
}
