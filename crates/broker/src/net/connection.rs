//! A client connection. It reads from the socket, splits the input into frames and passes them to the
//! handlers. Responses are sent in request order, and all that are ready are sent together.
//!
//! Only consecutive Produce requests overlap: those that arrive in one read are handled as a group, and
//! so are those of a full [`window`]. Every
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
mod requests;
mod stalls;
mod window;

use std::future::Future;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;

use klamm_protocol::time::MonoMs;
use klamm_storage::log_dir::flusher::Urgency;
use tokio::sync::watch;

use self::budget::DeferredRequest;
use self::window::Window;
use super::rare_events::RareEvents;
use crate::broker::Broker;
use crate::handlers;
use crate::handlers::context::{ConnectionContext, RequestContext};
use crate::handlers::produce::{ParkedProduce, ProduceGroup, ProduceOutcome, UnverifiedProduce};
use crate::net::input::InputBuffer;
use crate::observability::requests::ConnectionTracker;
use crate::request::CloseReason;
use crate::request::limits::RETRY_MS;
use crate::request::limits::connections::ConnectionPermit;
use crate::request::limits::descriptors::Probation;
use crate::request::limits::fair::Holding;
use crate::request::limits::memory::MemoryClaim;
use crate::request::limits::unfinished::{RequestEviction, UnfinishedRequest};
use crate::request::slots::Slots;
use crate::request::{Frame, HandlerOutcome, Response};
use crate::security::{Authenticator, Channel, ClientSession, SaslSession};
use klamm_host::{Interest, OutPart, OutQueue, Socket, Transport};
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

/// While at least this much of a request is missing, the connection sleeps until all of it has arrived. Waking up for each
/// packet costs more than decrypting it.
const AWAITED_BYTES_MIN: usize = 4 * 1024;
/// The most that it lets the socket collect, which is a whole request of a default producer. Linux grows the receive window for it.
const AWAITED_BYTES_MAX: usize = 1 << 20;
/// After this long, it reads whatever has arrived, so that a slow client is not taken for one that has stalled.
const AWAITED_MS_MAX: u64 = 50;

type ResponseFuture = Pin<Box<dyn Future<Output = HandlerOutcome> + Send>>;
type OffloadFuture = Pin<Box<dyn Future<Output = OffloadResult> + Send>>;

/// The result of [`handlers::produce::collect_offloaded`], and the request's claim on the memory budget.
type OffloadResult = (ProduceGroup, Result<ProduceOutcome, CloseReason>, MemoryClaim);

/// Serves a connection until it closes. A connection without `permits` comes from this process, on behalf of
/// `peer`.
pub(crate) async fn serve(
    broker: Arc<Broker>,
    transport: Socket,
    peer: SocketAddr,
    listener_name: Arc<str>,
    mut stop: watch::Receiver<bool>,
    permits: Option<[ConnectionPermit; 2]>,
    probation: Option<Arc<Probation>>,
) {
    let client_software = Arc::default();
    let tracker =
        broker.request_metrics.as_ref().map(|metrics| metrics.track(&listener_name, &client_software));
    let context = |session| {
        let mut context = ConnectionContext::new(broker.clone(), listener_name.clone(), session);
        context.client_port = peer.port();
        context.client_software = Arc::clone(&client_software);
        Arc::new(context)
    };

    let authenticator = Authenticator {
        host: &broker.host,
        security: &broker.security,
        listener: &listener_name,
        peer: peer.ip(),
        is_in_process: permits.is_none(),
        image: &|| Some(broker.image.load_full()),
        api_versions: &|frame| {
            handlers::api_versions::handle(
                RequestContext::new(&context(ClientSession::anonymous(peer.ip())), &frame),
                frame,
            )
        },
    };
    let authenticated = tokio::select! { biased;
        authenticated = authenticator.authenticate(transport) => authenticated,
        _ = stop.wait_for(|stop| *stop) => Err(CloseReason::Stopping),
    };

    let reason = match authenticated {
        Ok((channel, session, sasl_session)) => {
            let mut connection = new_connection(channel, context(session), sasl_session, stop);
            connection.probation = probation;
            connection.tracker = tracker;
            connection.run().await
        }
        Err(reason) => reason,
    };

    authenticator.log_close(&reason);
    tracing::debug!(%peer, %reason, "connection closed");
    drop(permits);
}

/// Serves this process's lag monitor or schema registry. The connection does not authenticate and does not
/// count against the connection limits.
pub(crate) async fn serve_in_process(
    principal: &str,
    broker: Arc<Broker>,
    transport: Socket,
    listener_name: Arc<str>,
    stop: watch::Receiver<bool>,
) {
    let context =
        Arc::new(ConnectionContext::new(broker, listener_name, ClientSession::in_process(principal)));
    new_connection(Channel::plain(transport), context, None, stop).run().await;
}

fn new_connection(
    transport: Channel,
    context: Arc<ConnectionContext>,
    sasl_session: Option<Box<SaslSession>>,
    mut stop: watch::Receiver<bool>,
) -> Connection {
    let broker = context.broker.clone();
    let now = broker.host.mono();
    let input = InputBuffer::new(
        broker.memory.clone(),
        usize::try_from(broker.config.socket_request_max_bytes).unwrap_or(0),
    );
    let waker = Arc::<ProduceWaker>::default();

    let mut connection = Connection {
        response_reservation: broker.response_memory.holding(context.session.owner()),
        reserved_bytes: 0,
        deferred: None,
        context,
        rare_events: RareEvents::new(waker.clone()),
        waker,
        input,
        out: OutQueue::default(),
        slots: Slots::default(),
        group: ProduceGroup::default(),
        window: Window::default(),
        held_until: None,
        uncommitted: Vec::new(),
        waiting_barrier: None,
        barrier: None,
        offloaded_produce: None,
        is_long_poll: false,
        is_peer_closed: false,
        has_slow_peer: false,
        last_activity: now,
        sasl_session,
        turn_us: 0,
        last_response_us: 0,
        throttled_until: None,
        starved_since: None,
        unfinished: None,
        request_eviction: Arc::default(),
        close_reason: None,
        probation: None,
        tracker: None,
        transport,
        broker,
    };

    connection.set_idle_timer(now);
    connection.watch_request_eviction();
    connection.watch_eviction();
    connection.rare_events.push(async move {
        let _ = stop.wait_for(|stop| *stop).await;
        RareEvent::Stop
    });
    connection
}

struct Connection {
    broker: Arc<Broker>,
    transport: Channel,
    context: Arc<ConnectionContext>,
    /// Receives the results of appends that complete later.
    waker: Arc<ProduceWaker>,
    input: InputBuffer,
    /// The encoded responses that the socket has not accepted yet.
    out: OutQueue,
    /// One slot for each produce request that awaits its response, which keeps the responses in order.
    slots: Slots<ParkedProduce, Response>,
    /// The batches that are validated but not yet appended.
    group: ProduceGroup,
    window: Window,
    /// Set while `group` waits for more requests.
    held_until: Option<MonoMs>,
    /// The log directories that must flush this turn's appends.
    uncommitted: Vec<Arc<DirState>>,
    /// A barrier request that waits until all earlier requests have completed.
    waiting_barrier: Option<BarrierRequest>,
    /// The handler of the barrier request that is running.
    barrier: Option<ResponseFuture>,
    /// A large produce request that is being decompressed on the CPU pool. No later request is handled until
    /// it finishes.
    offloaded_produce: Option<OffloadFuture>,
    /// Whether the running barrier is a fetch, which may wait for a long time.
    is_long_poll: bool,
    /// Whether the peer has closed its sending side.
    is_peer_closed: bool,
    /// Whether the next wait must end with the first byte that is there, instead of with the rest of the request.
    has_slow_peer: bool,
    last_activity: MonoMs,
    /// The SASL session, if the client authenticated with SASL.
    sasl_session: Option<Box<SaslSession>>,
    /// The start time of this turn. One clock reading serves everything that the turn reads, handles and
    /// sends.
    turn_us: u64,
    /// The time at which the last response became ready.
    last_response_us: u64,
    throttled_until: Option<MonoMs>,
    rare_events: RareEvents<RareEvent>,
    /// The time since which the request memory budget has been exhausted.
    starved_since: Option<MonoMs>,
    /// Tracks the first buffered request while it is large and only partly received.
    unfinished: Option<UnfinishedRequest>,
    /// Notified when the `unfinished` request must give up its memory.
    request_eviction: Arc<RequestEviction>,
    /// This connection's share of the response memory budget.
    response_reservation: Holding,
    /// The part of `response_reservation` that in-flight requests have reserved.
    reserved_bytes: usize,
    /// A request that waits for response memory.
    deferred: Option<Box<DeferredRequest>>,
    /// If set, the connection completes its in-flight requests and then closes for this reason.
    close_reason: Option<CloseReason>,
    /// Set until a connection beyond the limit has turned out to come from a node.
    probation: Option<Arc<Probation>>,
    /// Set while Kafka's metrics are served.
    tracker: Option<Box<ConnectionTracker>>,
}

/// A request that must not overlap with any other.
enum BarrierRequest {
    Frame(Frame),
    /// The request keeps its memory claim, because it holds its records and may wait for a long time.
    Produce(Box<UnverifiedProduce>, MemoryClaim),
}

enum Event {
    Socket,
    BarrierCompleted(HandlerOutcome),
    OffloadCompleted(Box<OffloadResult>),
    Woken,
    MemoryRetry,
    /// The rest of a request has not arrived within [`AWAITED_MS_MAX`].
    SlowRequest,
}

/// An infrequent event.
enum RareEvent {
    ThrottleTimer,
    IdleTimer,
    RequestEvicted,
    Evicted,
    Stop,
}

impl Connection {
    async fn run(&mut self) -> CloseReason {
        match self.run_turns().await {
            Ok(never) => match never {},
            Err(reason) => {
                // Send as much of the queued responses as the socket accepts without blocking.
                let _ = self.transport.try_send(&mut self.out, usize::MAX);
                reason
            }
        }
    }

    /// Runs turns until there is a reason to close. A turn reads, handles, sends and commits, in that order.
    async fn run_turns(&mut self) -> Result<!, CloseReason> {
        loop {
            self.turn_us = self.broker.host.mono_us();
            let read_bytes = self.read()?;
            // Handle timers after the read, so that a request that arrives right at the idle timeout keeps
            // the connection open.
            self.handle_rare_events()?;

            // Complete parked requests before handling frames. A waiting or unread frame may depend on these
            // slots, and their wakeup has already been consumed.
            let answered_count = self.finish_parked()?;
            self.handle_requests(answered_count)?;

            let is_socket_full = self.send_queued()?;
            self.account_for_turn();

            // Commit after all appends, so that the requests of one read share a flush.
            while let Some(dir) = self.uncommitted.pop() {
                dir.commit(&self.broker.host, Urgency::Waiter).await;
            }
            if let Some(partition) = self.group.awaiting_eviction.take() {
                Box::pin(partition.wait_for_eviction(&self.broker.host, self.broker.host.mono())).await;
            }

            let has_ready_request = self.has_ready_request();
            self.close_if_finished(has_ready_request)?;

            let can_send_more = !self.out.is_empty() && !is_socket_full;
            if has_ready_request || read_bytes >= TURN_READ_BYTES_MAX || can_send_more {
                tokio::task::yield_now().await;
            } else {
                self.prepare_to_sleep();
                let event = self.next_event().await?;
                self.handle_event(event)?;
            }
        }
    }

    fn handle_rare_events(&mut self) -> Result<(), CloseReason> {
        while let Some(event) = self.rare_events.take() {
            match event {
                RareEvent::ThrottleTimer => self.on_throttle_timer(),
                RareEvent::IdleTimer => self.on_idle_timer()?,
                RareEvent::RequestEvicted => self.on_request_eviction()?,
                RareEvent::Evicted => return Err(CloseReason::Evicted),
                RareEvent::Stop => self.close_reason = Some(CloseReason::Stopping),
            }
        }
        Ok(())
    }

    /// Handles this turn's frames and queues the responses that are ready, even if one of the frames is invalid.
    fn handle_requests(&mut self, answered_count: usize) -> Result<(), CloseReason> {
        let handled = self.handle_frames(answered_count);
        if handled.is_err() {
            // The requests before the invalid frame are still valid.
            let _ = self.append_group();
        }
        self.queue_ready_responses();
        let handled_count = handled?;

        if handled_count > 0
            && self.has_request_in_flight()
            && let Some(tracker) = &mut self.tracker
        {
            tracker.begin_waiting(self.turn_us, self.broker.host.mono_us());
        }
        if let Some(probation) = self.probation.take_if(|_| self.context.account.is_node()) {
            probation.pass();
        }
        Ok(())
    }

    /// Updates the metrics, the memory reservation and the request quota after a turn has sent its responses.
    fn account_for_turn(&mut self) {
        if let Some(tracker) = &mut self.tracker
            && tracker.has_finished(self.out.is_empty())
        {
            tracker.finish(self.broker.host.mono_us(), self.context.account.is_node());
        }
        self.update_reservation();
        self.context.account.charge_thread_time(&self.broker.host, self.turn_us);
    }

    /// Returns the reason to close if either side wants to, and no request or response is left.
    fn close_if_finished(&mut self, has_ready_request: bool) -> Result<(), CloseReason> {
        if !self.is_drained() {
            return Ok(());
        }
        if let Some(reason) = self.close_reason.take() {
            return Err(reason);
        }

        if self.is_peer_closed && !has_ready_request && !self.has_delayed_request() {
            return Err(CloseReason::PeerClosed);
        }
        Ok(())
    }

    /// Returns whether a request that has been received waits for memory or for a quota.
    fn has_delayed_request(&self) -> bool {
        self.deferred.is_some() || self.throttled_until.is_some() && self.input.has_frame()
    }

    /// Gives back the memory that a sleeping connection does not need.
    fn prepare_to_sleep(&mut self) {
        if self.deferred.is_none() && self.held_until.is_none() {
            self.input.release_unused();
        }
        self.out.shrink();
        self.track_unfinished_request();
    }

    fn handle_event(&mut self, event: Event) -> Result<(), CloseReason> {
        match event {
            Event::BarrierCompleted(outcome) => {
                self.barrier = None;
                self.process_outcome(outcome)?;
            }
            Event::OffloadCompleted(result) => {
                let (group, collected, claim) = *result;
                self.offloaded_produce = None;
                self.group = group;
                // The claim must outlive the append, unless a barrier takes it over.
                let mut claim = Some(claim);
                self.waiting_barrier = self.park(collected?, &mut claim);
                self.append_group()?;
            }
            Event::SlowRequest => self.has_slow_peer = true,
            Event::Socket | Event::Woken | Event::MemoryRetry => {}
        }
        Ok(())
    }

    /// Reads from the socket, up to the limit for one turn.
    fn read(&mut self) -> Result<usize, CloseReason> {
        // A turn can read more than it handles. Handle the buffered frames first, or the peer could grow the
        // buffer without bound.
        if self.input.len() >= READ_AHEAD_BYTES_MAX && self.input.has_frame() {
            return Ok(0);
        }

        let mut read_bytes = 0;
        while self.may_read() && read_bytes < TURN_READ_BYTES_MAX && !self.input.has_large_frame() {
            let Some(buffer) = self.input.read_buffer() else {
                self.starved_since.get_or_insert_with(|| self.broker.host.mono());
                break;
            };
            self.starved_since = None;

            let spare = buffer.capacity() - buffer.len();
            match self.transport.try_read(buffer) {
                // Buffered requests are still handled, because an acks=0 producer may disconnect right after
                // sending.
                Ok(0) => self.is_peer_closed = true,
                Ok(count) => {
                    read_bytes += count;
                    // A short read suggests that the socket is empty, which saves a call that would block.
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
        if self.is_peer_closed || self.deferred.is_some() {
            return false;
        }
        if self.is_blocked() || self.close_reason.is_some() {
            // Read only enough to notice a disconnect. Anything more would waste memory.
            return self.close_reason.is_none() && self.input.len() < READ_AHEAD_BYTES_MAX;
        }
        true
    }

    /// Returns whether the connection must not handle another frame right now.
    fn is_blocked(&self) -> bool {
        self.barrier.is_some()
            || self.offloaded_produce.is_some()
            || self.waiting_barrier.is_some()
            || self.throttled_until.is_some()
            || self.slots.is_full()
            || self.out.remaining_bytes() > OUT_BYTES_MAX
            || self.waker.queued_bytes() > QUEUED_BYTES_MAX
    }

    /// Returns whether a buffered request can be handled now. The task must not sleep in that case, because
    /// nothing would wake it.
    fn has_ready_request(&self) -> bool {
        if self.close_reason.is_some() || self.barrier.is_some() || self.offloaded_produce.is_some() {
            return false;
        }
        match self.waiting_barrier {
            Some(_) => self.slots.is_empty(),
            None => !self.is_blocked() && self.deferred.is_none() && self.input.has_frame(),
        }
    }

    fn has_request_in_flight(&self) -> bool {
        self.barrier.is_some()
            || self.offloaded_produce.is_some()
            || self.waiting_barrier.is_some()
            || !self.slots.is_empty()
    }

    fn is_drained(&self) -> bool {
        !self.has_request_in_flight() && self.out.is_empty()
    }

    fn now(&self) -> MonoMs {
        MonoMs(self.turn_us / 1_000)
    }

    /// Stores the append results from other threads in their response slots. Returns the number of queued responses.
    fn finish_parked(&mut self) -> Result<usize, CloseReason> {
        let waiting_count = self.slots.len();
        for completion in self.waker.take() {
            handlers::produce::complete(&self.context, &mut self.slots, completion)?;
        }
        self.queue_ready_responses();
        Ok(waiting_count - self.slots.len())
    }

    /// Queues the ready responses for sending, in request order.
    fn queue_ready_responses(&mut self) {
        let mut now_us = None;
        while let Some(response) = self.slots.pop_ready() {
            self.queue_response(response, *now_us.get_or_insert_with(|| self.broker.host.mono_us()));
        }
    }

    /// Records a response in the metrics, applies its throttle time and queues it for sending.
    fn queue_response(&mut self, Response { parts, meta, outcome }: Response, now_us: u64) {
        self.context.account.counts.record_response(meta.api, now_us - meta.started_us, outcome.error_code);
        if let Some(tracker) = &mut self.tracker {
            tracker.record(&meta, outcome.error_code, Some(now_us));
        }

        self.last_response_us = now_us;
        self.reserved_bytes = self.reserved_bytes.saturating_sub(meta.cost_bytes);
        if outcome.throttle_time_ms > meta.throttle_ms.cast_signed() {
            self.throttle(MonoMs(now_us / 1_000), outcome.throttle_time_ms.cast_unsigned());
        }

        for part in parts {
            self.out.push(part);
        }
    }

    /// Writes queued responses to the socket. Returns `true` if the socket's buffer is full.
    fn send_queued(&mut self) -> Result<bool, CloseReason> {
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
        let awaited_bytes = match self.input.missing_bytes() {
            missing @ AWAITED_BYTES_MIN.. if interest.read && !std::mem::take(&mut self.has_slow_peer) => {
                missing.min(AWAITED_BYTES_MAX)
            }
            _ => 1,
        };
        let is_collecting = self.transport.set_low_watermark(awaited_bytes);

        let host = &self.broker.host;
        let collected = async { host.sleep_until(host.mono().plus_ms(AWAITED_MS_MAX)).await };
        let held = async { host.sleep_until(self.held_until.unwrap_or_default()).await };
        let retry = async { host.sleep_until(host.mono().plus_ms(RETRY_MS)).await };
        // A fetch that had to wait does all its work here, between turns, so its time is charged here.
        let barrier_done = std::future::poll_fn(|task| match &mut self.barrier {
            Some(barrier) => self.context.account.timed(host, || barrier.as_mut().poll(task)),
            None => Poll::Pending,
        });

        tokio::select! { biased;
            outcome = barrier_done => Ok(Event::BarrierCompleted(outcome)),
            result = await_if_some(&mut self.offloaded_produce) => {
                Ok(Event::OffloadCompleted(Box::new(result)))
            }
            () = self.waker.woken() => Ok(Event::Woken),
            ready = self.transport.ready(interest) => match ready {
                Ok(()) => Ok(Event::Socket),
                Err(error) => Err(CloseReason::Io(error.to_string())),
            },
            () = collected, if is_collecting => Ok(Event::SlowRequest),
            () = held, if self.held_until.is_some() => Ok(Event::Woken),
            () = retry, if is_starved || self.deferred.is_some() => Ok(Event::MemoryRetry),
        }
    }
}

/// Awaits the future if there is one, and otherwise never completes.
async fn await_if_some<T>(slot: &mut Option<Pin<Box<dyn Future<Output = T> + Send>>>) -> T {
    match slot {
        Some(future) => future.await,
        None => std::future::pending().await,
    }
}
