//! A loopback proxy that drops connections at chosen stages of a request.
//!
//! The broker advertises the proxy's port, so clients reach the broker through it. The plan occasionally
//! selects a request and drops its connection at one of these stages:
//!
//! - after part of the request is forwarded
//! - after the entire request is forwarded
//! - after the broker responds, but before the response is delivered
//! - before the last bytes of the response are delivered
//! - while the request is in flight, so that it arrives long after the client has reconnected
//!
//! The proxy never changes bytes or reorders them within a connection.
//!
//! Invariant: the seed alone determines which of the eligible requests are affected, and how.

use crate::random::Random;
use std::collections::BTreeMap;
use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// The stage at which a connection is dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cut {
    /// The broker receives part of the request.
    InRequest,
    /// The broker receives the request, but the connection closes before it responds.
    BehindRequest,
    /// The broker has executed the request and responded, but the client receives nothing.
    BeforeResponse,
    /// The client receives the response without its last bytes.
    InResponse,
    /// The client's connection closes, and the broker receives the request after requests that the client
    /// sent later.
    Late,
}

impl Cut {
    /// All drop points.
    pub const ALL: [Self; 5] =
        [Self::InRequest, Self::BehindRequest, Self::BeforeResponse, Self::InResponse, Self::Late];
}

/// Decides which requests lose their connection.
#[derive(Clone, Debug)]
pub struct Plan {
    /// Only requests with these API keys are eligible. A client could make no progress if its connection were
    /// dropped during every handshake.
    api_keys: &'static [i16],
    spared_between: RangeInclusive<u64>,
    random: Random,
    spared: u64,
    /// The drop points not yet used in this cycle. Each cycle of five drops uses every kind once, so that
    /// short runs cover them all.
    kinds: Vec<Cut>,
    /// Refills `remaining_kinds` when it is empty.
    all_kinds: Vec<Cut>,
}

impl Plan {
    /// Returns a plan that lets a random number of requests with one of `api_keys` pass, drops the connection
    /// of the next one, and repeats. The number is drawn from `skip_range`.
    pub fn new(seed: u64, api_keys: &'static [i16], spared_between: RangeInclusive<u64>) -> Self {
        let mut random = Random::of(seed);
        let spared = random.between(spared_between.clone());
        Self { api_keys, spared_between, random, spared, kinds: Vec::new(), all_kinds: Cut::ALL.to_vec() }
    }

    /// Returns a plan that drops the connection of every request with one of `api_keys`, always at `point`.
    pub fn only(cut: Cut, api_keys: &'static [i16]) -> Self {
        Self { all_kinds: vec![cut], ..Self::new(0, api_keys, 0..=0) }
    }

    /// Decides whether and where to drop the connection of the next request.
    fn next(&mut self, api_key: i16, api_version: i16) -> Option<Incision> {
        if !self.api_keys.contains(&api_key) {
            return None;
        }
        if self.spared > 0 {
            self.spared -= 1;
            return None;
        }
        self.spared = self.random.between(self.spared_between.clone());
        if self.kinds.is_empty() {
            self.kinds.extend(&self.all_kinds);
        }
        let drawn = self.random.draw() % self.kinds.len() as u64;
        let cut = self.kinds.swap_remove(usize::try_from(drawn).expect("the index is below five"));
        let is_too_late = cut == Cut::Late && !may_be_late(api_key, api_version);
        let cut = if is_too_late { Cut::BehindRequest } else { cut };
        Some(Incision { cut, drawn: self.random.draw() })
    }
}

/// Returns whether a request can safely be delivered late.
///
/// Below version 5, a late EndTxn or TxnOffsetCommit applies to the producer's next transaction, which has
/// the same epoch. This is a flaw of the protocol before KIP-890, and brokers cannot detect it.
fn may_be_late(api_key: i16, api_version: i16) -> bool {
    const END_TXN: i16 = 26;
    const TXN_OFFSET_COMMIT: i16 = 28;
    !matches!(api_key, END_TXN | TXN_OFFSET_COMMIT) || api_version >= 5
}

/// A drop point, and a random number that selects the position within the frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Incision {
    cut: Cut,
    drawn: u64,
}

impl Incision {
    /// Returns how many of `bytes` to forward: at least one, but never all.
    fn part_of(self, bytes: usize) -> usize {
        let choices = u64::try_from(bytes.max(2) - 1).expect("a length");
        1 + usize::try_from(self.drawn % choices).expect("below the length")
    }
}

/// A running proxy. Dropping it stops it from accepting connections.
pub struct CuttingProxy {
    address: SocketAddr,
    shared: Arc<Shared>,
}

struct Shared {
    broker: SocketAddr,
    plan: Mutex<Plan>,
    done: Mutex<BTreeMap<Cut, u64>>,
    /// The number of requests forwarded on all connections.
    forwarded: AtomicU64,
    /// While this is set, late requests are withheld from the broker.
    holds_late: AtomicBool,
    /// The number of late requests that the broker has responded to.
    late_answered: AtomicU64,
    stops: AtomicBool,
}

impl CuttingProxy {
    /// Listens on `port` and forwards connections to `broker`.
    ///
    /// # Panics
    /// Panics if the port is in use.
    pub fn start(port: u16, broker: SocketAddr, plan: Plan) -> Self {
        let listener = TcpListener::bind(("127.0.0.1", port)).expect("bind the proxy's port");
        let address = listener.local_addr().expect("the bound address");
        let stops = AtomicBool::new(false);
        let shared = Arc::new(Shared {
            broker,
            plan: Mutex::new(plan),
            done: Mutex::default(),
            forwarded: AtomicU64::new(0),
            holds_late: AtomicBool::new(false),
            late_answered: AtomicU64::new(0),
            stops,
        });
        let accepting = shared.clone();
        std::thread::spawn(move || {
            while let Ok((client, _)) = listener.accept() {
                if accepting.stops.load(Ordering::Acquire) {
                    return;
                }
                // If the broker is down, the connection is refused and the client's connection is closed.
                if let Ok(broker) = TcpStream::connect_timeout(&accepting.broker, CONNECT_TIMEOUT) {
                    Connection::start(client, broker, accepting.clone());
                }
            }
        });
        Self { address, shared }
    }

    /// Where clients connect.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns how many connections have been dropped at each drop point so far.
    ///
    /// # Panics
    /// Panics if a proxy thread has panicked.
    pub fn cuts(&self) -> BTreeMap<Cut, u64> {
        self.shared.done.lock().expect("cuts").clone()
    }

    /// Withholds late requests from the broker, or releases the withheld ones.
    pub fn hold_late(&self, holds: bool) {
        self.shared.holds_late.store(holds, Ordering::Release);
    }

    /// Returns the number of late requests that the broker has responded to. No client receives these
    /// responses.
    pub fn late_answered(&self) -> u64 {
        self.shared.late_answered.load(Ordering::Acquire)
    }
}

impl Drop for CuttingProxy {
    fn drop(&mut self) {
        self.shared.stops.store(true, Ordering::Release);
        // Wake the accepting thread.
        TcpStream::connect_timeout(&self.address, CONNECT_TIMEOUT).ok();
    }
}

/// A loopback connection either succeeds immediately or has no listener.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a late request is delayed if no other requests overtake it.
const LATE_MAX: Duration = Duration::from_millis(300);
/// The maximum number of requests that a late request waits for.
const LATE_BEHIND_MAX: u64 = 30;
/// No client or broker in these tests sends a larger frame.
const FRAME_BYTES_MAX: usize = 256 << 20;

/// One client's connection. It has a thread for each direction, and both end when either side closes.
struct Connection {
    client: TcpStream,
    broker: TcpStream,
    shared: Arc<Shared>,
    /// The planned drops that apply to pending responses, by correlation ID.
    doomed: Mutex<BTreeMap<i32, Incision>>,
    /// Whether the client side is closed while the broker side is still open.
    is_half: AtomicBool,
}

impl Connection {
    fn start(client: TcpStream, broker: TcpStream, shared: Arc<Shared>) {
        client.set_nodelay(true).ok();
        broker.set_nodelay(true).ok();
        let connection = Arc::new(Self {
            client,
            broker,
            shared,
            doomed: Mutex::default(),
            is_half: AtomicBool::new(false),
        });
        let responding = connection.clone();
        std::thread::spawn(move || {
            connection.forward_requests().ok();
            // A half-closed connection stays open until the broker's last response arrives.
            if !connection.is_half.load(Ordering::Acquire) {
                connection.close();
            }
        });
        std::thread::spawn(move || {
            responding.forward_responses().ok();
            responding.close();
        });
    }

    fn forward_requests(&self) -> std::io::Result<()> {
        while let Some(frame) = read_frame(&self.client)? {
            let api_key = i16_at(&frame, 4);
            let api_version = i16_at(&frame, 6);
            let correlation_id = i32_at(&frame, 8);
            let incision = self.shared.plan.lock().expect("plan").next(api_key, api_version);
            let Some(incision) = incision else {
                self.shared.forwarded.fetch_add(1, Ordering::Relaxed);
                (&self.broker).write_all(&frame)?;
                continue;
            };
            // Register the drop first, so that a fast response cannot reach the client while this side
            // closes.
            self.doomed.lock().expect("pending drops").insert(correlation_id, incision);
            if incision.cut == Cut::Late {
                self.count(Cut::Late);
                return self.forward_late(&frame, incision);
            }
            let is_part = incision.cut == Cut::InRequest;
            let part = if is_part { incision.part_of(frame.len()) } else { frame.len() };
            (&self.broker).write_all(&frame[..part])?;
            if matches!(incision.cut, Cut::InRequest | Cut::BehindRequest) {
                self.count(incision.cut);
                return Ok(());
            }
        }
        Ok(())
    }

    /// Forwards the connection's last request after other requests have overtaken it.
    fn forward_late(&self, frame: &[u8], incision: Incision) -> std::io::Result<()> {
        self.is_half.store(true, Ordering::Release);
        self.client.shutdown(Shutdown::Both).ok();
        let forwarded = &self.shared.forwarded;
        let until = forwarded.load(Ordering::Relaxed) + 1 + incision.drawn % LATE_BEHIND_MAX;
        let overtaken = || (forwarded.load(Ordering::Relaxed) >= until).then_some(());
        crate::wait::until_by(Instant::now() + LATE_MAX, overtaken);
        let is_let_go = || (!self.shared.holds_late.load(Ordering::Acquire)).then_some(());
        crate::wait::until_by(Instant::now() + crate::wait::DEADLINE, is_let_go);
        (&self.broker).write_all(frame)
    }

    fn forward_responses(&self) -> std::io::Result<()> {
        while let Some(frame) = read_frame(&self.broker)? {
            let incision = self.doomed.lock().expect("pending drops").remove(&i32_at(&frame, 4));
            let Some(incision) = incision else {
                let written = (&self.client).write_all(&frame);
                if !self.is_half.load(Ordering::Acquire) {
                    written?;
                }
                continue;
            };
            match incision.cut {
                // `forward_requests` has already counted these.
                Cut::InRequest | Cut::BehindRequest => return Ok(()),
                Cut::Late => {
                    self.shared.late_answered.fetch_add(1, Ordering::Release);
                    return Ok(());
                }
                Cut::BeforeResponse => {}
                Cut::InResponse => {
                    (&self.client).write_all(&frame[..incision.part_of(frame.len())])?;
                }
            }
            self.count(incision.cut);
            return Ok(());
        }
        Ok(())
    }

    fn count(&self, cut: Cut) {
        *self.shared.done.lock().expect("cuts").entry(cut).or_default() += 1;
    }

    fn close(&self) {
        self.client.shutdown(Shutdown::Both).ok();
        self.broker.shutdown(Shutdown::Both).ok();
    }
}

/// Reads the next frame, including its length prefix. Returns `None` at the end of the stream.
pub(crate) fn read_frame(mut from: &TcpStream) -> std::io::Result<Option<Vec<u8>>> {
    let mut frame = vec![0; 4];
    match from.read_exact(&mut frame) {
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(None),
        other => other?,
    }
    let length = usize::try_from(i32_at(&frame, 0)).unwrap_or(usize::MAX);
    if length > FRAME_BYTES_MAX {
        return Err(ErrorKind::InvalidData.into());
    }
    frame.resize(4 + length, 0);
    from.read_exact(&mut frame[4..])?;
    Ok(Some(frame))
}

/// Returns 0 if the frame is too short, which no valid request or response is.
fn i32_at(frame: &[u8], at: usize) -> i32 {
    frame.get(at..at + 4).map_or(0, |bytes| i32::from_be_bytes(bytes.try_into().expect("four bytes")))
}

fn i16_at(frame: &[u8], at: usize) -> i16 {
    frame.get(at..at + 2).map_or(0, |bytes| i16::from_be_bytes(bytes.try_into().expect("two bytes")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raw::{self, Answer};

    const API_KEY: i16 = 0;
    const OTHER_API_KEY: i16 = 3;

    #[test]
    fn the_seed_determines_the_plan() {
        let draw = |seed| {
            let mut plan = Plan::new(seed, &[API_KEY], 2..=4);
            let cuts: Vec<_> = (0..400).map(|_| plan.next(API_KEY, 3)).collect();
            cuts
        };
        assert_eq!(draw(1), draw(1));
        assert_ne!(draw(1), draw(2));
        let cuts = draw(1);
        assert!(Cut::ALL.iter().all(|kind| cuts.iter().flatten().any(|made| made.cut == *kind)));
        assert!(
            (80..=134).contains(&cuts.iter().flatten().count()),
            "one in three to five requests should be dropped"
        );
    }

    #[test]
    fn requests_with_other_api_keys_are_not_eligible() {
        let mut plan = Plan::new(1, &[API_KEY], 0..=0);
        assert_eq!(plan.next(OTHER_API_KEY, 3), None);
        assert!(plan.next(API_KEY, 3).is_some());
    }

    #[test]
    fn end_txn_is_never_delayed_below_version_5() {
        let mut cuts = Plan::new(1, &[26], 0..=0);
        let mut is_ever_late =
            |version| (0..100).any(|_| cuts.next(26, version).expect("a planned drop").cut == Cut::Late);
        assert!(!is_ever_late(4));
        assert!(is_ever_late(5));
    }

    /// Starts a fake broker that responds to each frame with its correlation ID and a few bytes, and records
    /// the bytes that it receives.
    fn echo() -> (SocketAddr, Arc<Mutex<Vec<Vec<u8>>>>) {
        let listener = TcpListener::bind("127.0.0.1:0").expect("bind");
        let address = listener.local_addr().expect("address");
        let received = Arc::new(Mutex::new(Vec::new()));
        let keep = received.clone();
        std::thread::spawn(move || {
            while let Ok((mut stream, _)) = listener.accept() {
                let mut all = Vec::new();
                while let Ok(Some(frame)) = read_frame(&stream) {
                    let answer = [&frame[8..12], b"answer"].concat();
                    all.extend_from_slice(&frame);
                    stream.write_all(&raw::framed(&answer)).ok();
                }
                keep.lock().expect("received").push(all);
            }
        });
        (address, received)
    }

    #[test]
    fn each_drop_point_forwards_the_expected_bytes() {
        let request = raw::request(API_KEY, 3, 77, b"a body");
        for seed in 0..40 {
            let mut plan = Plan::new(seed, &[API_KEY], 0..=0);
            let expected = plan.clone().next(API_KEY, 3).expect("a planned drop").cut;
            plan.spared = 1;
            let (broker, received) = echo();
            let proxy = CuttingProxy::start(0, broker, plan);
            let mut stream = raw::connect(proxy.address());
            // The first request passes through, and so does a request with another API key.
            for spared in [raw::request(API_KEY, 3, 76, b"a body"), raw::request(OTHER_API_KEY, 3, 75, b"")] {
                raw::write(&mut stream, &spared);
                assert!(matches!(raw::read(&mut stream), Answer::Frame(frame) if frame.ends_with(b"answer")));
            }
            raw::write(&mut stream, &request);
            let mut rest = Vec::new();
            stream.read_to_end(&mut rest).ok();
            let made = crate::wait::until("a dropped connection", || proxy.cuts().into_iter().next());
            let arrived =
                crate::wait::until("the connection to close", || received.lock().unwrap().first().cloned());
            let is_whole = arrived.ends_with(&request);
            assert_eq!(made, (expected, 1));
            match expected {
                Cut::InRequest => assert!(!is_whole && rest.is_empty()),
                Cut::BehindRequest | Cut::BeforeResponse | Cut::Late => assert!(is_whole && rest.is_empty()),
                Cut::InResponse => {
                    let answer = raw::framed(&[&77_i32.to_be_bytes()[..], b"answer"].concat());
                    assert!(is_whole && !rest.is_empty() && rest.len() < answer.len());
                    assert!(answer.starts_with(&rest));
                }
            }
        }
    }
}
