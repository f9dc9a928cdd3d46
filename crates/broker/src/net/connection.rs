//! A client connection. It reads from the socket, splits the input into frames and passes them to the
//! handlers. Responses are sent in request order, and all that are ready are sent together.
//!
//! Only consecutive Produce requests overlap: those that arrive in one read are handled as a group. Every
//! other request, and a Produce request that needs verification, is a barrier. A barrier starts after all
//! earlier responses are ready, and ends before the next request starts, because Kafka handles one request at
//! a time.
//!
//! The connection works in turns, and yields to other tasks between them.
//!
//! **Invariants:**
//!
//! - A turn handles at most [`TURN_FRAMES_MAX`] frames and sends at most [`TURN_SENT_BYTES_MAX`] bytes.
//! - Reading stops while [`SLOTS_MAX`](crate::request::slots::SLOTS_MAX) requests are in flight, or while
//!   responses are queued faster than the peer reads them.
//! - No request is handled while the client is throttled by a quota (KIP-219).
//! - The task always ends with a [`CloseReason`].

mod budget;
mod waiting;

use std::future::Future;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;

use bytes::Bytes;
use klamm_cluster::quota::Quota;
use klamm_protocol::api_key::ApiKey;
use klamm_protocol::time::MonoMs;
use tokio::sync::watch;

use self::budget::Deferred;
use super::rare_events::RareEvents;
use crate::broker::Broker;
use crate::handlers;
use crate::handlers::context::{ConnectionContext, Context};
use crate::handlers::produce::{Collected, ParkedProduce, ProduceGroup, UnverifiedProduce};
use crate::net::input::Input;
use crate::observability::audit;
use crate::request::CloseReason;
use crate::request::limits::RETRY_MS;
use crate::request::limits::connections::ConnectionPermit;
use crate::request::limits::fair::Holding;
use crate::request::limits::memory::MemoryClaim;
use crate::request::limits::unfinished::{Dismissal, UnfinishedRequest};
use crate::request::slots::Slots;
use crate::request::{Frame, Handled, Response};
use crate::security::{Channel, Entrance, Lease, Session};
use klamm_host::{Host, Interest, OutPart, OutQueue, Transport};
use klamm_storage::log_dir::DirState;
use klamm_storage::partition::waker::ProduceWaker;

/// The maximum number of frames that a connection handles before it sends and yields.
const TURN_FRAMES_MAX: usize = 64;
/// The time limit of a turn in microseconds, which matters for expensive requests.
const TURN_US_MAX: u64 = 2_000;
/// The maximum number of bytes that a connection reads before it yields.
const TURN_READ_BYTES_MAX: usize = 1024 * 1024;
/// The maximum number of bytes that a connection sends before it yields. This takes a tenth of a millisecond.
/// A lower limit makes large fetches more expensive.
const TURN_SENT_BYTES_MAX: usize = 256 * 1024;
/// The send limit for data that has to be copied, such as records that were read with direct I/O.
const TURN_COPIED_BYTES_MAX: usize = 64 * 1024;
/// The number of bytes to read ahead while a barrier is running, which is enough to notice a disconnect.
const READ_AHEAD_BYTES_MAX: usize = 64 * 1024;
/// No requests are handled while more than this many response bytes are queued.
const OUT_BYTES_MAX: usize = 4 * 1024 * 1024;

/// No requests are handled while more than this many record bytes are queued for appending. A slow disk
/// thereby applies TCP backpressure to producers, including those with acks=0.
const QUEUED_BYTES_MAX: usize = 4 * 1024 * 1024;

type Answer = Pin<Box<dyn Future<Output = Handled> + Send>>;
type Unpacking = Pin<Box<dyn Future<Output = Unpacked> + Send>>;

/// The result of [`handlers::produce::collect_offloaded`], and the request's claim on the memory budget.
type Unpacked = (ProduceGroup, Result<Collected, CloseReason>, MemoryClaim);

/// Serves a connection until it closes. A connection without `permits` comes from this process, on behalf of
/// `peer`.
pub(crate) async fn serve<H: Host>(
    broker: Arc<Broker<H>>,
    transport: H::Transport,
    peer: SocketAddr,
    listener_name: Arc<str>,
    mut stop: watch::Receiver<bool>,
    permits: Option<[ConnectionPermit; 2]>,
) {
    let client_software = Arc::default();
    let context = |session| {
        let mut context = ConnectionContext::new(broker.clone(), listener_name.clone(), session);
        context.client_port = peer.port();
        context.client_software = Arc::clone(&client_software);
        Arc::new(context)
    };
    let entrance = Entrance {
        host: &broker.host,
        security: &broker.security,
        listener: &listener_name,
        peer: peer.ip(),
        is_within: permits.is_none(),
        image: &|| Some(broker.image.load_full()),
        api_versions: &|frame| {
            handlers::api_versions::handle(
                Context::of(&context(Session::anonymous(peer.ip())), &frame),
                frame,
            )
        },
    };
    let entered = tokio::select! { biased;
        entered = entrance.enter(transport) => entered,
        _ = stop.wait_for(|stop| *stop) => Err(CloseReason::Stopping),
    };
    let reason = match entered {
        Ok((channel, session, lease)) => connection(channel, context(session), lease, stop).run().await,
        Err(reason) => reason,
    };
    entrance.tell(&reason);
    tracing::debug!(%peer, %reason, "connection closed");
    drop(permits);
}

/// Serves this process's lag monitor or schema registry. The connection does not authenticate and does not
/// count against the connection limits.
pub(crate) async fn serve_within<H: Host>(
    principal: &str,
    broker: Arc<Broker<H>>,
    transport: H::Transport,
    listener_name: Arc<str>,
    stop: watch::Receiver<bool>,
) {
    let context = Arc::new(ConnectionContext::new(broker, listener_name, Session::within(principal)));
    connection(Channel::plain(transport), context, None, stop).run().await;
}

fn connection<H: Host>(
    transport: Channel<H::Transport>,
    context: Arc<ConnectionContext<H>>,
    lease: Option<Box<Lease>>,
    mut stop: watch::Receiver<bool>,
) -> Connection<H> {
    let broker = context.broker.clone();
    let now = broker.host.mono();
    let input = Input::new(
        broker.memory.clone(),
        usize::try_from(broker.config.socket_request_max_bytes).unwrap_or(0),
    );
    let waker = Arc::<ProduceWaker>::default();
    let mut connection = Connection {
        holding: broker.response_memory.holding(context.session.owner()),
        reserved_bytes: 0,
        deferred: None,
        context,
        rare_events: RareEvents::new(waker.clone()),
        waker,
        input,
        out: OutQueue::default(),
        slots: Slots::default(),
        group: ProduceGroup::default(),
        uncommitted: Vec::new(),
        held: None,
        barrier: None,
        unpacking: None,
        is_polling: false,
        is_peer_gone: false,
        last_activity: now,
        lease,
        turn_us: 0,
        answered_us: 0,
        throttled_until: None,
        starved_since: None,
        unfinished: None,
        dismissal: Arc::default(),
        ending: None,
        transport,
        broker,
    };
    connection.set_idle_timer(now);
    connection.await_dismissal();
    connection.await_eviction();
    connection.rare_events.push(async move {
        let _ = stop.wait_for(|stop| *stop).await;
        Notice::Stop
    });
    connection
}

struct Connection<H: Host> {
    broker: Arc<Broker<H>>,
    transport: Channel<H::Transport>,
    context: Arc<ConnectionContext<H>>,
    waker: Arc<ProduceWaker>,
    input: Input,
    out: OutQueue,
    slots: Slots<ParkedProduce, Response>,
    group: ProduceGroup,
    /// The log directories that must commit this turn's appends.
    uncommitted: Vec<Arc<DirState>>,
    /// A barrier request that waits until all earlier requests have completed.
    held: Option<Held>,
    barrier: Option<Answer>,
    /// A large produce request that is being decompressed on the CPU pool. No later request is handled until
    /// it finishes.
    unpacking: Option<Unpacking>,
    /// Whether the running barrier is a fetch, which may wait for a long time.
    is_polling: bool,
    /// Whether the peer has closed its sending side.
    is_peer_gone: bool,
    last_activity: MonoMs,
    /// The SASL session, if the client authenticated with SASL.
    lease: Option<Box<Lease>>,
    /// The start time of this turn. One clock reading serves everything that the turn reads, handles and
    /// sends.
    turn_us: u64,
    /// The time at which the last response became ready.
    answered_us: u64,
    throttled_until: Option<MonoMs>,
    rare_events: RareEvents<Notice>,
    /// The time since which the request memory budget has been exhausted.
    starved_since: Option<MonoMs>,
    /// Tracks the first buffered request while it is large and only partly received.
    unfinished: Option<UnfinishedRequest>,
    /// Notified when that request must give up its memory.
    dismissal: Arc<Dismissal>,
    /// This connection's share of the response memory budget.
    holding: Holding,
    /// The part of that share that in-flight requests have reserved.
    reserved_bytes: usize,
    deferred: Option<Box<Deferred>>,
    /// If set, the connection completes its in-flight requests and then closes for this reason.
    ending: Option<CloseReason>,
}

/// A request that must not overlap with any other.
enum Held {
    Frame(Frame),
    /// The request keeps its memory claim, because it holds its records and may wait for a long time.
    Produce(Box<UnverifiedProduce>, MemoryClaim),
}

enum Event {
    Socket,
    Answered(Handled),
    Unpacked(Box<Unpacked>),
    Woken,
    MemoryRetry,
}

/// An infrequent event.
enum Notice {
    ThrottleTimer,
    IdleTimer,
    Dismissed,
    Evicted,
    Stop,
}

impl<H: Host> Connection<H> {
    async fn run(&mut self) -> CloseReason {
        match self.turns().await {
            Ok(never) => match never {},
            Err(reason) => {
                // Send as much of the queued responses as the socket accepts without blocking.
                let _ = self.transport.try_send(&mut self.out, usize::MAX);
                reason
            }
        }
    }

    async fn turns(&mut self) -> Result<std::convert::Infallible, CloseReason> {
        loop {
            self.turn_us = self.broker.host.mono_us();
            let read_bytes = self.read()?;
            // Handle timers after the read, so that a request that arrives right at the idle timeout keeps
            // the connection open.
            while let Some(notice) = self.rare_events.take() {
                match notice {
                    Notice::ThrottleTimer => self.on_throttle_timer(),
                    Notice::IdleTimer => self.on_timer()?,
                    Notice::Dismissed => self.on_dismissal()?,
                    Notice::Evicted => return Err(CloseReason::Evicted),
                    Notice::Stop => self.ending = Some(CloseReason::Stopping),
                }
            }
            // Complete parked requests before handling frames. A waiting or unread frame may depend on these
            // slots, and their wakeup has already been consumed.
            self.finish_parked()?;
            let handled = self.handle_frames();
            if handled.is_err() {
                // The requests before the invalid frame are still valid.
                let _ = self.append_group();
            }
            self.send_ready();
            handled?;
            let is_full = self.flush()?;
            self.update_holding();
            self.context.account.note_work(&self.broker.host, self.turn_us);
            // Commit after all appends, so that the requests of one read share a flush.
            while let Some(dir) = self.uncommitted.pop() {
                dir.commit(&self.broker.host).await;
            }
            let has_more = self.has_more();
            if self.is_quiet()
                && let Some(reason) = self.ending.take()
            {
                return Err(reason);
            }
            if self.is_peer_gone
                && !has_more
                && self.is_quiet()
                && self.deferred.is_none()
                && !(self.throttled_until.is_some() && self.input.has_frame())
            {
                return Err(CloseReason::PeerClosed);
            }
            if has_more || read_bytes >= TURN_READ_BYTES_MAX || !self.out.is_empty() && !is_full {
                tokio::task::yield_now().await;
                continue;
            }
            if self.deferred.is_none() {
                self.input.settle();
            }
            self.out.shrink();
            self.note_unfinished();
            match self.next_event().await? {
                Event::Answered(handled) => {
                    self.barrier = None;
                    self.take(handled)?;
                }
                Event::Unpacked(unpacked) => {
                    let (group, collected, claim) = *unpacked;
                    self.unpacking = None;
                    self.group = group;
                    let mut claim = Some(claim);
                    self.held = self.park(collected?, &mut claim);
                    self.append_group()?;
                }
                Event::Socket | Event::Woken | Event::MemoryRetry => {}
            }
        }
    }

    /// Reads from the socket, up to the limit for one turn.
    fn read(&mut self) -> Result<usize, CloseReason> {
        // A turn can read more than it handles. Handle the buffered frames first, or the peer could grow the
        // buffer without bound.
        if self.input.len() >= READ_AHEAD_BYTES_MAX && self.input.has_frame() {
            return Ok(0);
        }
        let mut read_bytes = 0;
        while self.may_read() && read_bytes < TURN_READ_BYTES_MAX {
            let Some(room) = self.input.room() else {
                self.starved_since.get_or_insert_with(|| self.broker.host.mono());
                break;
            };
            self.starved_since = None;
            let spare = room.capacity() - room.len();
            match self.transport.try_read(room) {
                // Buffered requests are still handled, because an acks=0 producer may disconnect right after
                // sending.
                Ok(0) => self.is_peer_gone = true,
                Ok(count) => {
                    read_bytes += count;
                    if count < spare {
                        break;
                    }
                }
                Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => break,
                Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
                Err(error) => return Err(CloseReason::Io(error.to_string())),
            }
        }
        if read_bytes > 0 {
            self.last_activity = self.now();
            self.broker.metrics.bytes_in.inc_by(read_bytes as u64);
        }
        Ok(read_bytes)
    }

    fn may_read(&self) -> bool {
        if self.is_peer_gone || self.deferred.is_some() {
            return false;
        }
        if self.is_blocked() || self.ending.is_some() {
            // Read only enough to notice a disconnect. Anything more would waste memory.
            return self.ending.is_none() && self.input.len() < READ_AHEAD_BYTES_MAX;
        }
        true
    }

    /// Returns whether the connection must not handle another frame right now.
    fn is_blocked(&self) -> bool {
        self.barrier.is_some()
            || self.unpacking.is_some()
            || self.held.is_some()
            || self.throttled_until.is_some()
            || self.slots.is_full()
            || self.out.bytes() > OUT_BYTES_MAX
            || self.waker.queued_bytes() > QUEUED_BYTES_MAX
    }

    /// Returns whether a buffered request can be handled now. The task must not sleep in that case, because
    /// nothing would wake it.
    fn has_more(&self) -> bool {
        if self.ending.is_some() || self.barrier.is_some() || self.unpacking.is_some() {
            return false;
        }
        match self.held {
            Some(_) => self.slots.is_empty(),
            None => !self.is_blocked() && self.deferred.is_none() && self.input.has_frame(),
        }
    }

    fn has_request_under_way(&self) -> bool {
        self.barrier.is_some() || self.unpacking.is_some() || self.held.is_some() || !self.slots.is_empty()
    }

    fn is_quiet(&self) -> bool {
        !self.has_request_under_way() && self.out.is_empty()
    }

    /// Handles complete frames, up to the limit for one turn.
    fn handle_frames(&mut self) -> Result<(), CloseReason> {
        let mut handled_count = 0;
        if self.is_peer_gone && self.is_polling {
            // Cancel the long poll, because the peer is no longer there to read its response.
            self.barrier = None;
        }
        if self.slots.is_empty()
            && self.barrier.is_none()
            && let Some(held) = self.held.take()
        {
            self.dispatch(held)?;
        }
        while !self.is_blocked() && self.ending.is_none() {
            if handled_count == TURN_FRAMES_MAX
                || handled_count > 0 && self.answered_us > self.turn_us + TURN_US_MAX
            {
                break;
            }
            let Some(frame) = self.next_frame()? else { break };
            handled_count += 1;
            let barrier = if frame.api == ApiKey::Produce {
                let slot = self.slots.next();
                let cx = Context::of(&self.context, &frame);
                let whole = frame.clone();
                let Some(collected) = handlers::produce::collect(&cx, &mut self.group, frame, slot)? else {
                    // Append the batches of earlier requests first.
                    self.append_group()?;
                    self.unpack(cx, whole, slot);
                    break;
                };
                match self.park(collected, &mut None) {
                    Some(barrier) => barrier,
                    None => continue,
                }
            } else {
                Held::Frame(frame)
            };
            self.append_group()?;
            self.send_ready();
            if self.slots.is_empty() {
                self.dispatch(barrier)?;
            } else {
                self.held = Some(barrier);
            }
        }
        self.append_group()
    }

    /// Parks a produce request in its response slot, or returns it if it is a barrier.
    fn park(&mut self, collected: Collected, claim: &mut Option<MemoryClaim>) -> Option<Held> {
        match collected {
            Collected::Parked(parked) => {
                self.slots.push_parked(parked);
                None
            }
            Collected::Unanswered(meta) => {
                self.reserved_bytes = self.reserved_bytes.saturating_sub(meta.cost_bytes);
                self.context.account.counts.note_answer(ApiKey::Produce, 0, 0);
                None
            }
            Collected::Unverified(produce) => {
                let claim = claim.take().unwrap_or_else(|| self.input.take_claim());
                Some(Held::Produce(Box::new(produce), claim))
            }
        }
    }

    fn unpack(&mut self, cx: Context<H>, frame: Frame, slot: u64) {
        let group = std::mem::take(&mut self.group);
        let claim = self.input.take_claim();
        let collecting = handlers::produce::collect_aside(cx, group, frame, slot);
        self.unpacking = Some(Box::pin(async move {
            let (group, collected) = collecting.await;
            (group, collected, claim)
        }));
    }

    /// Parses a request's header and charges the request to the quotas. Returns `None` if the SASL session is
    /// no longer valid.
    fn admit(&mut self, bytes: Bytes) -> Result<Option<Frame>, CloseReason> {
        let len_bytes = bytes.len() as u64;
        let now = self.now();
        let image = self.broker.image.load();
        let mut frame =
            Frame::parse(bytes, handlers::served(&self.broker), self.broker.config.response_bytes_max)?;
        if let Some(lease) = &self.lease
            && let Err(reason) = lease.check(&self.broker.host, frame.api, Some(&image))
        {
            self.ending = Some(reason);
            return Ok(None);
        }
        self.broker.metrics.requests.inc();
        self.context.follow(&frame, &image);
        let charge = |quota, amount| self.context.account.charge(quota, amount, || now);
        frame.begun_us = self.turn_us;
        frame.throttle_ms = match frame.api {
            ApiKey::Produce => charge(Quota::Produce, len_bytes).max(charge(Quota::Request, 0)),
            ApiKey::SaslHandshake | ApiKey::SaslAuthenticate => 0,
            _ => charge(Quota::Request, 0),
        };
        self.throttle(now, frame.throttle_ms);
        Ok(Some(frame))
    }

    fn now(&self) -> MonoMs {
        MonoMs(self.turn_us / 1_000)
    }

    fn append_group(&mut self) -> Result<(), CloseReason> {
        let Self { context, group, slots, waker, uncommitted, .. } = self;
        handlers::produce::append(context, group, slots, waker, uncommitted)
    }

    /// Starts a barrier request.
    fn dispatch(&mut self, barrier: Held) -> Result<(), CloseReason> {
        self.is_polling =
            matches!(&barrier, Held::Frame(Frame { api: ApiKey::Fetch | ApiKey::ShareFetch, .. }));
        let handled = match barrier {
            Held::Frame(mut frame) => {
                if frame.api == ApiKey::Fetch {
                    // A fetch that has to wait makes its own, smaller reservation.
                    self.reserved_bytes =
                        self.reserved_bytes.saturating_sub(std::mem::take(&mut frame.cost_bytes));
                }
                match self.lease.as_mut().filter(|lease| lease.is_renewed_by(&self.broker.host, frame.api)) {
                    Some(lease) => {
                        let answer =
                            lease.renew(&self.broker.host, frame, Some(self.broker.image.load_full()))?;
                        self.ending = lease.failure().or(self.ending.take());
                        answer
                    }
                    None => audit::around(&self.context.session.asker, frame, |frame| {
                        handlers::handle(Context::of(&self.context, &frame), frame)
                    }),
                }
            }
            Held::Produce(produce, claim) => {
                let answer = produce.run(self.broker.clone());
                Handled::Later(Box::pin(async move {
                    let handled = answer.await;
                    drop(claim);
                    handled
                }))
            }
        };
        self.take(handled)
    }

    fn take(&mut self, handled: Handled) -> Result<(), CloseReason> {
        match handled {
            Handled::Reply(response) => {
                self.send(response, self.broker.host.mono_us());
                Ok(())
            }
            Handled::Later(answer) => {
                self.barrier = Some(answer);
                Ok(())
            }
            Handled::Close(reason) => Err(reason),
        }
    }

    /// Stores the append results from other threads in their response slots.
    fn finish_parked(&mut self) -> Result<(), CloseReason> {
        for completion in self.waker.take() {
            handlers::produce::complete(&self.context, &mut self.slots, completion)?;
        }
        self.send_ready();
        Ok(())
    }

    /// Queues the ready responses for sending, in request order.
    fn send_ready(&mut self) {
        let mut now_us = None;
        while let Some(response) = self.slots.pop_ready() {
            self.send(response, *now_us.get_or_insert_with(|| self.broker.host.mono_us()));
        }
    }

    fn send(&mut self, Response { parts, meta, outcome }: Response, now_us: u64) {
        self.context.account.counts.note_answer(meta.api, now_us - meta.begun_us, outcome.error_code);
        self.answered_us = now_us;
        self.reserved_bytes = self.reserved_bytes.saturating_sub(meta.cost_bytes);
        if outcome.throttle_time_ms > meta.throttle_ms.cast_signed() {
            self.throttle(MonoMs(now_us / 1_000), outcome.throttle_time_ms.cast_unsigned());
        }
        for part in parts {
            self.out.push(part);
        }
    }

    /// Writes queued responses to the socket. Returns `true` if the socket's buffer is full.
    fn flush(&mut self) -> Result<bool, CloseReason> {
        if self.out.is_empty() {
            return Ok(false);
        }
        // A file region follows the header of its response, so check the first two parts.
        let is_from_file = self.out.parts().take(2).any(|part| matches!(part, OutPart::File(_)));
        let bytes_max = if is_from_file { TURN_SENT_BYTES_MAX } else { TURN_COPIED_BYTES_MAX };
        let sent = self
            .transport
            .try_send(&mut self.out, bytes_max)
            .map_err(|error| CloseReason::Io(error.to_string()))?;
        if sent.bytes > 0 {
            self.last_activity = self.now();
            self.broker.metrics.bytes_out.inc_by(sent.bytes as u64);
        }
        Ok(sent.is_full)
    }

    async fn next_event(&mut self) -> Result<Event, CloseReason> {
        let is_starved = self.starved_since.is_some();
        let interest = Interest { read: self.may_read() && !is_starved, write: !self.out.is_empty() };
        let host = &self.broker.host;
        let retry = async { host.sleep_until(host.mono().plus_ms(RETRY_MS)).await };
        // A fetch that had to wait does all its work here, between turns, so its time is charged here.
        let answer = std::future::poll_fn(|task| match &mut self.barrier {
            Some(barrier) => self.context.account.timed(host, || barrier.as_mut().poll(task)),
            None => Poll::Pending,
        });
        tokio::select! { biased;
        handled = answer => Ok(Event::Answered(handled)),
                    unpacked = outcome(&mut self.unpacking) => Ok(Event::Unpacked(Box::new(unpacked))),
                    () = self.waker.woken() => Ok(Event::Woken),
                    ready = self.transport.ready(interest) => match ready {
                        Ok(()) => Ok(Event::Socket),
                        Err(error) => Err(CloseReason::Io(error.to_string())),
                    },
                    () = retry, if is_starved || self.deferred.is_some() => Ok(Event::MemoryRetry),
                }
    }
}

/// Awaits the future if there is one, and otherwise never completes.
async fn outcome<T>(of: &mut Option<Pin<Box<dyn Future<Output = T> + Send>>>) -> T {
    match of {
        Some(under_way) => under_way.await,
        None => std::future::pending().await,
    }
}
