//! Simulated connections, which deliver bytes either immediately or over a network link.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::{Buf, BufMut, BytesMut};
use klamm_util::sync::Poison;
use tokio::sync::{Notify, mpsc};
use tokio::time::Instant;

use super::timeline::Timeline;
use crate::out_queue::{OutPart, OutQueue};
use crate::transport::{Interest, SendOutcome, Transport};

/// The number of bytes that a simulated socket buffers before the sender must wait.
const PIPE_BYTES_MAX: usize = 64 * 1024;

/// One direction of a connection.
#[derive(Default)]
pub(crate) struct Pipe {
    state: Mutex<PipeState>,
    changed: Notify,
    /// The channel to the task that carries data over the link. Without a link, data arrives immediately.
    link: Option<mpsc::UnboundedSender<Packet>>,
}

#[derive(Default)]
struct PipeState {
    /// The bytes that have arrived.
    bytes: BytesMut,
    /// The bytes that were sent and have not arrived yet.
    in_flight: BytesMut,
    is_closed: bool,
    /// True if the sender has reset the connection, which discards the bytes in flight.
    is_reset: bool,
    is_sender_lost: bool,
    is_receiver_lost: bool,
}

/// The data that one call sent over a link.
pub(crate) struct Packet {
    pub(crate) sent_at: Instant,
    /// The number of bytes. Zero marks the end of the connection.
    pub(crate) bytes: usize,
}

impl Pipe {
    /// Creates a pipe over a link, and the receiver for the task that carries its packets.
    pub(crate) fn over_link() -> (Arc<Self>, mpsc::UnboundedReceiver<Packet>) {
        let (link, packets) = mpsc::unbounded_channel();
        (Arc::new(Self { link: Some(link), ..Self::default() }), packets)
    }

    /// Delivers `bytes` of the bytes in flight.
    pub(crate) fn deliver(&self, bytes: usize) {
        let mut state = self.state();
        let arrived = state.in_flight.split_to(bytes);
        state.bytes.unsplit(arrived);
        drop(state);
        self.changed.notify_waiters();
    }

    /// Closes the pipe, as seen from both ends.
    pub(crate) fn close(&self) {
        self.state().is_closed = true;
        self.changed.notify_waiters();
    }

    /// Returns true if the sender has reset the connection.
    pub(crate) fn is_reset(&self) -> bool {
        self.state().is_reset
    }

    /// Returns true if the sender's machine lost power, along with all data in flight.
    pub(crate) fn is_sender_lost(&self) -> bool {
        self.state().is_sender_lost
    }

    /// Returns true if the receiver's machine lost power. It does not know the connection after it restarts.
    pub(crate) fn is_receiver_lost(&self) -> bool {
        self.state().is_receiver_lost
    }

    /// Moves as much from the front of `queue` as fits into the pipe, and adds the amount to `sent`.
    fn fill(&self, queue: &mut OutQueue, bytes_max: usize, sent: &mut SendOutcome) -> io::Result<()> {
        while sent.bytes < bytes_max {
            let Some(part) = queue.parts().next() else { break };
            let mut state = self.state();
            if state.is_closed {
                return Err(io::ErrorKind::BrokenPipe.into());
            }

            let capacity = state.free_bytes().min(bytes_max - sent.bytes);
            if capacity == 0 {
                sent.is_full = true;
                break;
            }

            let to = if self.link.is_some() { &mut state.in_flight } else { &mut state.bytes };
            let count = match part {
                OutPart::Bytes(bytes) => {
                    let count = capacity.min(bytes.len());
                    to.put_slice(&bytes[..count]);
                    count
                }
                OutPart::File(region) => {
                    let mut copy = vec![0; capacity.min(region.len_bytes as usize)];
                    let count = region.read_at(&mut copy, region.position)?;
                    if count == 0 {
                        return Err(io::ErrorKind::UnexpectedEof.into());
                    }
                    to.put_slice(&copy[..count]);
                    count
                }
            };

            drop(state);
            queue.advance(count);
            sent.bytes += count;
        }
        Ok(())
    }

    /// Notifies the link, or else the receiver, that `bytes` were added.
    fn send(&self, bytes: usize) {
        match &self.link {
            Some(link) => {
                // The link's task exits when the connection has ended.
                let _ = link.send(Packet { sent_at: Instant::now(), bytes });
            }
            None => self.changed.notify_waiters(),
        }
    }

    fn state(&self) -> MutexGuard<'_, PipeState> {
        self.state.lock().unpoisoned()
    }
}

/// One end of a connection. It is closed when its process ends.
pub(crate) struct Endpoint {
    incoming: Arc<Pipe>,
    outgoing: Arc<Pipe>,
    is_closed: AtomicBool,
    resets_on_close: AtomicBool,
}

impl Endpoint {
    pub(crate) fn new(incoming: Arc<Pipe>, outgoing: Arc<Pipe>) -> Arc<Self> {
        Arc::new(Self {
            incoming,
            outgoing,
            is_closed: AtomicBool::new(false),
            resets_on_close: AtomicBool::new(false),
        })
    }

    /// Closes this end. The other end sees the close after all data that was sent before it.
    pub(crate) fn close(&self) {
        if self.is_closed.swap(true, Ordering::Relaxed) {
            return;
        }
        if self.outgoing.link.is_none() {
            self.incoming.close();
            self.outgoing.close();
            return;
        }
        self.outgoing.state().is_reset = self.resets_on_close.load(Ordering::Relaxed);
        self.outgoing.send(0);
        self.incoming.changed.notify_waiters();
    }

    /// Simulates a power loss. Over a link, the other end is not notified.
    pub(crate) fn lose_power(&self) {
        if self.outgoing.link.is_some() {
            self.outgoing.state().is_sender_lost = true;
            self.incoming.state().is_receiver_lost = true;
        }
        self.close();
    }

    fn check_open(&self) -> io::Result<()> {
        if self.is_closed.load(Ordering::Relaxed) { Err(io::ErrorKind::NotConnected.into()) } else { Ok(()) }
    }
}

/// One end of a simulated connection. Sending copies the data at that moment, which exposes a file region
/// that changed before it was sent.
pub struct SimTransport {
    end: Arc<Endpoint>,
    timeline: Timeline,
    name: String,
}

impl SimTransport {
    pub(crate) fn new(end: Arc<Endpoint>, timeline: Timeline, name: String) -> Self {
        Self { end, timeline, name }
    }
}

impl Transport for SimTransport {
    fn try_read(&mut self, into: &mut BytesMut) -> io::Result<usize> {
        self.end.check_open()?;
        let mut state = self.end.incoming.state();
        if state.bytes.is_empty() {
            return if state.is_closed { Ok(0) } else { Err(io::ErrorKind::WouldBlock.into()) };
        }
        let count = (into.capacity() - into.len()).min(state.bytes.len());
        into.put_slice(&state.bytes[..count]);
        state.bytes.advance(count);
        drop(state);
        self.end.incoming.changed.notify_waiters();
        Ok(count)
    }

    fn try_send(&mut self, queue: &mut OutQueue, bytes_max: usize) -> io::Result<SendOutcome> {
        self.end.check_open()?;
        let mut sent = SendOutcome::default();
        let filled = self.end.outgoing.fill(queue, bytes_max, &mut sent);
        if sent.bytes > 0 {
            self.timeline.trace(format_args!("{} sends {} bytes", self.name, sent.bytes));
            self.end.outgoing.send(sent.bytes);
        }
        filled.map(|()| sent)
    }

    fn reset_on_close(&mut self) -> io::Result<()> {
        self.end.resets_on_close.store(true, Ordering::Relaxed);
        Ok(())
    }

    async fn ready(&mut self, interest: Interest) -> io::Result<()> {
        let Endpoint { incoming, outgoing, .. } = &*self.end;
        loop {
            let readable = incoming.changed.notified();
            let writable = outgoing.changed.notified();
            self.end.check_open()?;

            {
                let state = incoming.state();
                if interest.read && (!state.bytes.is_empty() || state.is_closed) {
                    return Ok(());
                }
            }
            {
                let state = outgoing.state();
                if interest.write && (state.free_bytes() > 0 || state.is_closed) {
                    return Ok(());
                }
            }

            tokio::select! { biased;
                () = readable => {}
                () = writable => {}
            }
        }
    }
}

impl PipeState {
    fn free_bytes(&self) -> usize {
        PIPE_BYTES_MAX.saturating_sub(self.bytes.len() + self.in_flight.len())
    }
}

impl Drop for SimTransport {
    fn drop(&mut self) {
        self.end.close();
    }
}
