//! Connections: bytes from one end to the other, at once or over a link.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::{Buf, BufMut, BytesMut};
use tokio::sync::{Notify, mpsc};
use tokio::time::Instant;

use super::timeline::Timeline;
use crate::out_queue::{OutPart, OutQueue};
use crate::transport::{Interest, Sent, Transport};

/// Bytes a simulated socket holds before the sender must wait.
const PIPE_BYTES_MAX: usize = 64 * 1024;

/// One direction of a connection.
#[derive(Default)]
pub(super) struct Pipe {
    state: Mutex<PipeState>,
    changed: Notify,
    /// To who carries over a link what is sent; without a link it is there at once.
    carrier: Option<mpsc::UnboundedSender<Parcel>>,
}

#[derive(Default)]
struct PipeState {
    /// What has arrived.
    bytes: BytesMut,
    /// What was sent and has not arrived.
    under_way: BytesMut,
    is_closed: bool,
    /// The sender has reset the connection, which discards what is under way.
    is_reset: bool,
    is_sender_lost: bool,
    is_receiver_lost: bool,
}

/// What one call sent over a link.
pub(super) struct Parcel {
    pub(super) sent_at: Instant,
    /// 0 is the end of the connection.
    pub(super) bytes: usize,
}

impl Pipe {
    /// One over a link, with what its carrier receives.
    pub(super) fn over_link() -> (Arc<Self>, mpsc::UnboundedReceiver<Parcel>) {
        let (carrier, parcels) = mpsc::unbounded_channel();
        (Arc::new(Self { carrier: Some(carrier), ..Self::default() }), parcels)
    }

    /// So many bytes more have arrived.
    pub(super) fn deliver(&self, bytes: usize) {
        let mut state = self.state();
        let arrived = state.under_way.split_to(bytes);
        state.bytes.unsplit(arrived);
        drop(state);
        self.changed.notify_waiters();
    }

    /// Both ends know that nothing more comes.
    pub(super) fn close(&self) {
        self.state().is_closed = true;
        self.changed.notify_waiters();
    }

    /// The sender has reset the connection.
    pub(super) fn is_reset(&self) -> bool {
        self.state().is_reset
    }

    /// The sender's machine went off with all that was under way.
    pub(super) fn is_sender_lost(&self) -> bool {
        self.state().is_sender_lost
    }

    /// The receiver's machine went off, and knows nothing of the connection when it is on again.
    pub(super) fn is_receiver_lost(&self) -> bool {
        self.state().is_receiver_lost
    }

    /// Takes from the front of `queue` what there is room for, and counts it in `sent`.
    fn fill(&self, queue: &mut OutQueue, bytes_max: usize, sent: &mut Sent) -> io::Result<()> {
        while sent.bytes < bytes_max {
            let Some(part) = queue.parts().next() else { break };
            let mut state = self.state();
            if state.is_closed {
                return Err(io::ErrorKind::BrokenPipe.into());
            }
            let room = state.room_bytes().min(bytes_max - sent.bytes);
            if room == 0 {
                sent.is_full = true;
                break;
            }
            let to = if self.carrier.is_some() { &mut state.under_way } else { &mut state.bytes };
            let count = match part {
                OutPart::Bytes(bytes) => {
                    let count = room.min(bytes.len());
                    to.put_slice(&bytes[..count]);
                    count
                }
                OutPart::File(region) => {
                    let mut copy = vec![0; room.min(region.len_bytes as usize)];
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

    /// Tells whom it concerns that so many bytes were filled in.
    fn send(&self, bytes: usize) {
        match &self.carrier {
            Some(carrier) => {
                // Nobody carries any more once the connection has ended.
                let _ = carrier.send(Parcel { sent_at: Instant::now(), bytes });
            }
            None => self.changed.notify_waiters(),
        }
    }

    fn state(&self) -> MutexGuard<'_, PipeState> {
        self.state.lock().expect("no thread panicked while it held a pipe")
    }
}

/// One end of a connection, which also ends with its process.
pub(super) struct End {
    incoming: Arc<Pipe>,
    outgoing: Arc<Pipe>,
    is_closed: AtomicBool,
    resets_on_close: AtomicBool,
}

impl End {
    pub(super) fn new(incoming: Arc<Pipe>, outgoing: Arc<Pipe>) -> Arc<Self> {
        Arc::new(Self {
            incoming,
            outgoing,
            is_closed: AtomicBool::new(false),
            resets_on_close: AtomicBool::new(false),
        })
    }

    /// Closes this end; the other one learns of it behind all that was sent.
    pub(super) fn close(&self) {
        if self.is_closed.swap(true, Ordering::Relaxed) {
            return;
        }
        if self.outgoing.carrier.is_none() {
            self.incoming.close();
            self.outgoing.close();
            return;
        }
        self.outgoing.state().is_reset = self.resets_on_close.load(Ordering::Relaxed);
        self.outgoing.send(0);
        self.incoming.changed.notify_waiters();
    }

    /// The machine goes off: over a link the other end learns nothing.
    pub(super) fn lose(&self) {
        if self.outgoing.carrier.is_some() {
            self.outgoing.state().is_sender_lost = true;
            self.incoming.state().is_receiver_lost = true;
        }
        self.close();
    }

    fn refuse_if_closed(&self) -> io::Result<()> {
        if self.is_closed.load(Ordering::Relaxed) { Err(io::ErrorKind::NotConnected.into()) } else { Ok(()) }
    }
}

/// One end of a simulated connection. Sending copies at once, so that a file region
/// that changes before it is sent shows.
pub struct SimTransport {
    end: Arc<End>,
    timeline: Timeline,
    name: String,
}

impl SimTransport {
    pub(super) fn new(end: Arc<End>, timeline: Timeline, name: String) -> Self {
        Self { end, timeline, name }
    }
}

impl Transport for SimTransport {
    fn try_read(&mut self, into: &mut BytesMut) -> io::Result<usize> {
        self.end.refuse_if_closed()?;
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

    fn try_send(&mut self, queue: &mut OutQueue, bytes_max: usize) -> io::Result<Sent> {
        self.end.refuse_if_closed()?;
        let mut sent = Sent::default();
        let filled = self.end.outgoing.fill(queue, bytes_max, &mut sent);
        if sent.bytes > 0 {
            self.timeline.note(format_args!("{} sends {} bytes", self.name, sent.bytes));
            self.end.outgoing.send(sent.bytes);
        }
        filled.map(|()| sent)
    }

    fn reset_on_close(&mut self) -> io::Result<()> {
        self.end.resets_on_close.store(true, Ordering::Relaxed);
        Ok(())
    }

    async fn ready(&mut self, interest: Interest) -> io::Result<()> {
        let End { incoming, outgoing, .. } = &*self.end;
        loop {
            let readable = incoming.changed.notified();
            let writable = outgoing.changed.notified();
            self.end.refuse_if_closed()?;
            {
                let state = incoming.state();
                if interest.read && (!state.bytes.is_empty() || state.is_closed) {
                    return Ok(());
                }
            }
            {
                let state = outgoing.state();
                if interest.write && (state.room_bytes() > 0 || state.is_closed) {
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
    fn room_bytes(&self) -> usize {
        PIPE_BYTES_MAX.saturating_sub(self.bytes.len() + self.under_way.len())
    }
}

impl Drop for SimTransport {
    fn drop(&mut self) {
        self.end.close();
    }
}
