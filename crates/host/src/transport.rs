//! The interface of a non-blocking connection, with or without TLS.

use std::future::Future;
use std::io;

use bytes::BytesMut;

use crate::out_queue::OutQueue;

/// The connect timeout for one address, like Kafka's `socket.connection.setup.timeout.ms`. The operating
/// system alone would keep trying for minutes.
pub(crate) const CONNECT_MS_MAX: u64 = 10_000;

/// A non-blocking byte stream.
pub trait Transport: Send + 'static {
    /// Reads once into the spare capacity of `into`, and returns 0 if the peer has closed the connection. A
    /// read that does not fill the buffer has drained the socket, so wait for [`Transport::ready`] before
    /// reading again.
    ///
    /// # Errors
    /// Returns `WouldBlock` if nothing has arrived, or the socket's error.
    fn try_read(&mut self, into: &mut BytesMut) -> io::Result<usize>;
    /// Sends from the front of `queue` until it is empty, `bytes_max` bytes have been sent, or the socket
    /// buffer is full.
    ///
    /// # Errors
    /// Returns the socket's or the file's error. A full socket buffer is not an error.
    fn try_send(&mut self, queue: &mut OutQueue, bytes_max: usize) -> io::Result<SendOutcome>;
    /// Makes closing this end reset the connection, so that bytes which have not arrived yet never will. By default the
    /// kernel keeps retransmitting them for minutes after the socket is closed.
    ///
    /// # Errors
    /// Returns the socket's error.
    fn reset_on_close(&mut self) -> io::Result<()>;
    /// Lets [`Transport::ready`] ignore incoming data until `bytes` are waiting or the stream has ended. This is only a hint.
    /// It lasts until the next call, and a transport starts with 1. Returns whether the transport follows it.
    fn set_low_watermark(&mut self, _bytes: usize) -> bool {
        false
    }
    /// Waits until reading or writing may succeed.
    fn ready(&mut self, interest: Interest) -> impl Future<Output = io::Result<()>> + Send;
}

/// The readiness events that a connection waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Interest {
    /// Wait for data from the peer, or for the end of the stream.
    pub read: bool,
    /// Wait for space in the send buffer.
    pub write: bool,
}

/// The result of one [`Transport::try_send`] call.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SendOutcome {
    /// The number of bytes removed from the queue.
    pub bytes: usize,
    /// True if the socket buffer is full.
    pub is_full: bool,
}
