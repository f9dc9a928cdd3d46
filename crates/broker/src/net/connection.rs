//! One connection: reads, cuts frames, hands them to the handlers, sends answers in order, all that are ready
//! together.
//!
//! Only consecutive Produce requests overlap: what one read brought of them is handled
//! as one group. Every other API, and a Produce that must be verified first, is a barrier that
//! starts when all earlier requests have been answered and ends before the next begins, as
//! Kafka handles one at a time.
//!
//! **Invariants:** a turn handles at most [`TURN_FRAMES_MAX`] frames and sends at most [`TURN_SENT_BYTES_MAX`];
//! nothing is read while [`SLOTS_MAX`](crate::request::slots::SLOTS_MAX) requests are under way or responses are queued faster
//! than the peer takes them; nothing is handled while a quota has the client wait (KIP-219);
//! the task ends with a reason.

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

/// Frames handled before the connection sends and lets others run.
const TURN_FRAMES_MAX: usize = 64;
/// The same in time, for requests that are expensive to answer.
const TURN_US_MAX: u64 = 2_000;
/// Bytes read before the connection lets others run.
const TURN_READ_BYTES_MAX: usize = 1024 * 1024;
/// Bytes sent before it does: a tenth of a millisecond. Less makes large fetches dearer.
const TURN_SENT_BYTES_MAX: usize = 256 * 1024;
/// The same where they are copied: what was read past the page cache.
const TURN_COPIED_BYTES_MAX: usize = 64 * 1024;
/// Bytes read ahead while a barrier is under way: enough to see the peer go.
const READ_AHEAD_BYTES_MAX: usize = 64 * 1024;
/// Queued response bytes above which nothing more is handled.
const OUT_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Record bytes that wait behind appenders above which nothing more is handled: a slow disk
/// reaches producers through TCP, also those that want no answer.
const QUEUED_BYTES_MAX: usize = 4 * 1024 * 1024;

type Answer = Pin<Box<dyn Future<Output = Handled> + Send>>;
type Unpacking = Pin<Box<dyn Future<Output = Unpacked> + Send>>;

/// What [`handlers::produce::collect_aside`] gave, and the part of the memory budget that it needed.
type Unpacked = (ProduceGroup, Result<Collected, CloseReason>, MemoryClaim);

/// Serves one connection until it ends. One without `permits` comes from this process, on behalf of `peer`.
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
        (context.client_port, context.client_software) = (peer.port(), Arc::clone(&client_software));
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

/// Serves the lag monitor or the registry of this process, which has no login and takes no client's place.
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
    /// What was appended this turn waits for rounds of these.
    uncommitted: Vec<Arc<DirState>>,
    /// What waits until earlier requests have been answered.
    held: Option<Held>,
    barrier: Option<Answer>,
    /// A large produce request that is being unpacked elsewhere; nothing behind it is handled before.
    unpacking: Option<Unpacking>,
    /// The barrier is a fetch, which may wait for long.
    is_polling: bool,
    /// The peer sends no more.
    is_peer_gone: bool,
    last_activity: MonoMs,
    /// Where it has logged in by SASL.
    lease: Option<Box<Lease>>,
    /// When this turn began: one look at the clock serves all that is read, handled and sent in it.
    turn_us: u64,
    /// When the last response was ready.
    answered_us: u64,
    throttled_until: Option<MonoMs>,
    rare_events: RareEvents<Notice>,
    /// Since when the memory budget has had no room.
    starved_since: Option<MonoMs>,
    /// The request at the front, while it is only partly there and large.
    unfinished: Option<UnfinishedRequest>,
    /// Notified when that request has to go.
    dismissal: Arc<Dismissal>,
    /// Its part of the memory for responses.
    holding: Holding,
    /// How much of that the requests under way have reserved.
    reserved_bytes: usize,
    deferred: Option<Box<Deferred>>,
    /// What is under way is answered, then the connection ends for this.
    ending: Option<CloseReason>,
}

/// A request that is a barrier.
enum Held {
    Frame(Frame),
    /// With its part of the memory budget: it may wait for long, and has its records.
    Produce(Box<UnverifiedProduce>, MemoryClaim),
}

enum Event {
    Socket,
    Answered(Handled),
    Unpacked(Box<Unpacked>),
    Woken,
    MemoryRetry,
}

/// What seldom happens.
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
                // What is ready goes out as far as the socket takes it without waiting.
                let _ = self.transport.try_send(&mut self.out, usize::MAX);
                reason
            }
        }
    }

    async fn turns(&mut self) -> Result<std::convert::Infallible, CloseReason> {
        loop {
            self.turn_us = self.broker.host.mono_us();
            let read_bytes = self.read()?;
            // Behind the read: who asks in the moment when its time is over is not idle.
            while let Some(notice) = self.rare_events.take() {
                match notice {
                    Notice::ThrottleTimer => self.on_throttle_timer(),
                    Notice::IdleTimer => self.on_timer()?,
                    Notice::Dismissed => self.on_dismissal()?,
                    Notice::Evicted => return Err(CloseReason::Evicted),
                    Notice::Stop => self.ending = Some(CloseReason::Stopping),
                }
            }
            // Before the frames: a held or unread one may wait for exactly these slots, and their
            // wake is spent.
            self.finish_parked()?;
            let handled = self.handle_frames();
            if handled.is_err() {
                // What came whole before the bad frame is as good as ever.
                let _ = self.append_group();
            }
            self.send_ready();
            handled?;
            let is_full = self.flush()?;
            self.update_holding();
            self.context.account.note_work(&self.broker.host, self.turn_us);
            // After all appends: one flush for what one read brought.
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

    /// Reads what the socket holds, up to a turn's worth.
    fn read(&mut self) -> Result<usize, CloseReason> {
        // A turn may read more than it handles: what waits comes first, or it would be as much as the peer has.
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
                // What it sent before is handled: a producer with acks=0 may send and go.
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
            // Enough to notice that the peer went; more would only be memory.
            return self.ending.is_none() && self.input.len() < READ_AHEAD_BYTES_MAX;
        }
        true
    }

    /// No frame may be handled now.
    fn is_blocked(&self) -> bool {
        self.barrier.is_some()
            || self.unpacking.is_some()
            || self.held.is_some()
            || self.throttled_until.is_some()
            || self.slots.is_full()
            || self.out.bytes() > OUT_BYTES_MAX
            || self.waker.queued_bytes() > QUEUED_BYTES_MAX
    }

    /// Something that was read could be handled now: never sleep on it, nobody would wake us.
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

    /// Handles complete frames, up to a turn's worth.
    fn handle_frames(&mut self) -> Result<(), CloseReason> {
        let mut handled_count = 0;
        if self.is_peer_gone && self.is_polling {
            // Nobody hears what a long poll would find.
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
                    // What came before it, first.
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

    /// Gives a produce request its slot, or back if it is a barrier.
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
        let (group, claim) = (std::mem::take(&mut self.group), self.input.take_claim());
        let collecting = handlers::produce::collect_aside(cx, group, frame, slot);
        self.unpacking = Some(Box::pin(async move {
            let (group, collected) = collecting.await;
            (group, collected, claim)
        }));
    }

    /// Reads a request's header and charges it; `None` if its login is over.
    fn admit(&mut self, bytes: Bytes) -> Result<Option<Frame>, CloseReason> {
        let (len_bytes, now, image) = (bytes.len() as u64, self.now(), self.broker.image.load());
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

    /// Starts a request that is a barrier.
    fn dispatch(&mut self, barrier: Held) -> Result<(), CloseReason> {
        self.is_polling =
            matches!(&barrier, Held::Frame(Frame { api: ApiKey::Fetch | ApiKey::ShareFetch, .. }));
        let handled = match barrier {
            Held::Frame(mut frame) => {
                if frame.api == ApiKey::Fetch {
                    // A fetch that has to wait counts for itself, with less.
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

    /// Puts the answers that other threads left into their slots.
    fn finish_parked(&mut self) -> Result<(), CloseReason> {
        for completion in self.waker.take() {
            handlers::produce::complete(&self.context, &mut self.slots, completion)?;
        }
        self.send_ready();
        Ok(())
    }

    /// Queues the responses that every earlier one has left before.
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

    /// Sends; true when the socket takes no more.
    fn flush(&mut self) -> Result<bool, CloseReason> {
        if self.out.is_empty() {
            return Ok(false);
        }
        // A region of a file stands behind its response's header.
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
        // A fetch that has waited does all its work here, between two turns (L6).
        let answer = std::future::poll_fn(|task| match &mut self.barrier {
            Some(barrier) => self.context.account.timed(host, || barrier.as_mut().poll(task)),
            None => Poll::Pending,
        });
        tokio::select! { biased;
            answer = answer => Ok(Event::Answered(answer)),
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

/// What comes of something that may be under way; never, if it is not.
async fn outcome<T>(of: &mut Option<Pin<Box<dyn Future<Output = T> + Send>>>) -> T {
    match of {
        Some(under_way) => under_way.await,
        None => std::future::pending().await,
    }
}
