//! The world: time, tasks, randomness and connections. [`Tokio`] is the real one; `klamm-testing` has a simulated one.
#![allow(clippy::disallowed_methods, reason = "implements Runtime on the real machine")]

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::task::{Context, Wake, Waker};
use std::time::{Duration, Instant, SystemTime};

pub use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt};
use klamm_protocol::time::{MonoMs, WallMs};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpSocket, TcpStream};

use crate::core::promise::lock;

/// Returns a valid OAUTHBEARER token. It is called for each login.
pub(crate) type TokenSource = Arc<
    dyn Fn() -> BoxFuture<'static, Result<String, Box<dyn std::error::Error + Send + Sync>>> + Send + Sync,
>;

/// Work for [`Runtime::run_after_shutdown`]. It receives the runtime that it runs on.
pub type LastWork = Box<dyn FnOnce(Arc<dyn Runtime>) -> BoxFuture<'static, ()> + Send>;

/// How long dropping a client, or shutting down its runtime, may block a thread.
const BLOCK_TIME_MAX: Duration = Duration::from_secs(1);

/// Bytes in both directions.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// The sizes of a socket's buffers; `None` leaves one to the system.
#[derive(Clone, Copy, Debug, Default)]
pub struct SocketBuffers {
    /// `send.buffer.bytes`.
    pub send_bytes: Option<u32>,
    /// `receive.buffer.bytes`.
    pub receive_bytes: Option<u32>,
}

/// All that a client needs of the world. Boxed futures cost a request, not a record.
pub trait Runtime: Send + Sync + 'static {
    /// A clock that never goes back.
    fn mono(&self) -> MonoMs;
    /// The time of day.
    fn wall(&self) -> WallMs;
    /// Good enough for nonces.
    fn random(&self) -> u128;
    /// Runs a task to its end.
    fn spawn(&self, task: BoxFuture<'static, ()>);
    /// Ends at that time; one that is more than a year ahead may end sooner.
    fn sleep_until(&self, at: MonoMs) -> BoxFuture<'static, ()>;
    /// Resolves the name and connects to one of its addresses.
    fn connect<'a>(
        &'a self,
        host: &'a str,
        port: u16,
        buffers: SocketBuffers,
    ) -> BoxFuture<'a, io::Result<Box<dyn Stream>>>;
    /// Runs `work` on another runtime, because this one is shutting down, and waits briefly for it. The default drops it.
    fn run_after_shutdown(&self, _work: LastWork) {}
    /// Waits briefly for `done` if the calling thread is outside the runtime, and may be about to end the process. The default
    /// returns at once.
    fn block_if_outside(&self, _done: BoxFuture<'_, ()>) {}
}

impl dyn Runtime {
    /// What `work` gives, or `None` at the deadline.
    pub async fn until<T>(&self, deadline: MonoMs, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            result = work => Some(result),
            () = async { self.sleep_until(deadline).await } => None,
        }
    }

    /// The time when `duration` has passed.
    pub fn after(&self, duration: Duration) -> MonoMs {
        self.mono().plus_ms(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX))
    }
}

/// The real machine, by a runtime of tokio's.
pub struct Tokio {
    handle: tokio::runtime::Handle,
    started: tokio::time::Instant,
    connector: Option<Connector>,
}

type Connector = Box<dyn Fn(&str, u16) -> BoxFuture<'static, io::Result<Box<dyn Stream>>> + Send + Sync>;

/// The head start of each address of a name before the next (RFC 8305): one that is silent must not hide the others.
const HEAD_START: Duration = Duration::from_millis(250);
const YEAR_MS: u64 = 365 * 24 * 3_600_000;

impl Tokio {
    /// The one that the caller runs on.
    ///
    /// # Panics
    /// Outside of one.
    #[must_use]
    pub fn current() -> Self {
        Self {
            handle: tokio::runtime::Handle::current(),
            started: tokio::time::Instant::now(),
            connector: None,
        }
    }

    /// With another way to a host and port than TCP, such as to a broker in the same process.
    #[cfg(feature = "wire")]
    #[must_use]
    pub fn connecting_by<F>(self, connect: impl Fn(&str, u16) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = io::Result<Box<dyn Stream>>> + Send + 'static,
    {
        Self { connector: Some(Box::new(move |host, port| Box::pin(connect(host, port)))), ..self }
    }
}

impl Runtime for Tokio {
    fn mono(&self) -> MonoMs {
        MonoMs(self.started.elapsed().as_millis() as u64)
    }

    fn wall(&self) -> WallMs {
        WallMs(SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_millis() as i64))
    }

    fn random(&self) -> u128 {
        let mut bytes = [0; 16];
        getrandom::fill(&mut bytes).expect("the system gives random bytes");
        u128::from_ne_bytes(bytes)
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.handle.spawn(task);
    }

    fn sleep_until(&self, at: MonoMs) -> BoxFuture<'static, ()> {
        let _entered = self.handle.enter();
        Box::pin(tokio::time::sleep_until(self.started + Duration::from_millis(at.0.min(100 * YEAR_MS))))
    }

    fn connect<'a>(
        &'a self,
        host: &'a str,
        port: u16,
        buffers: SocketBuffers,
    ) -> BoxFuture<'a, io::Result<Box<dyn Stream>>> {
        if let Some(connect) = &self.connector {
            return connect(host, port);
        }
        Box::pin(async move {
            let mut addresses = tokio::net::lookup_host((host, port)).await?;
            let (mut tries, mut failure) =
                (FuturesUnordered::new(), io::Error::other("the name has no address"));
            loop {
                tries.extend(addresses.next().map(|address| connected(address, buffers)));
                match tokio::time::timeout(HEAD_START, tries.next()).await {
                    Ok(Some(Ok(stream))) => return Ok(Box::new(stream) as Box<dyn Stream>),
                    Ok(Some(Err(error))) => failure = error,
                    Ok(None) => return Err(failure),
                    Err(_) => {}
                }
            }
        })
    }

    fn run_after_shutdown(&self, work: LastWork) {
        // A custom connector leads to something in this process, which is shutting down too.
        if self.connector.is_some() {
            return;
        }
        // The clients of a runtime end one after the other, and must not each wait for a broker that is silent.
        static GAVE_UP_AT: Mutex<Option<Instant>> = Mutex::new(None);
        if lock(&GAVE_UP_AT).is_some_and(|at| at.elapsed() < BLOCK_TIME_MAX) {
            return;
        }
        let run = move || {
            let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_all().build() else {
                return;
            };
            let outcome = runtime.block_on(async {
                tokio::time::timeout(BLOCK_TIME_MAX, work(Arc::new(Self::current()))).await
            });
            if outcome.is_err() {
                *lock(&GAVE_UP_AT) = Some(Instant::now());
            }
            // A name lookup that is still running must not be waited for.
            runtime.shutdown_background();
        };
        if let Ok(thread) = std::thread::Builder::new().name("klamm-client-exit".to_owned()).spawn(run) {
            _ = thread.join();
        }
    }

    fn block_if_outside(&self, mut done: BoxFuture<'_, ()>) {
        let has_own_threads = self.handle.runtime_flavor() == tokio::runtime::RuntimeFlavor::MultiThread;
        if !has_own_threads || tokio::runtime::Handle::try_current().is_ok() {
            return;
        }
        let waker = Waker::from(Arc::new(Unpark(std::thread::current())));
        let began = Instant::now();
        while done.as_mut().poll(&mut Context::from_waker(&waker)).is_pending() {
            let Some(left) = BLOCK_TIME_MAX.checked_sub(began.elapsed()) else { return };
            std::thread::park_timeout(left);
        }
    }
}

impl std::fmt::Debug for Tokio {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Tokio").finish_non_exhaustive()
    }
}

struct Unpark(std::thread::Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

async fn connected(address: SocketAddr, buffers: SocketBuffers) -> io::Result<TcpStream> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    buffers.send_bytes.map_or(Ok(()), |bytes| socket.set_send_buffer_size(bytes))?;
    buffers.receive_bytes.map_or(Ok(()), |bytes| socket.set_recv_buffer_size(bytes))?;
    socket.set_keepalive(true)?;
    socket.set_nodelay(true)?;
    let stream = socket.connect(address).await?;
    // A port of this machine that nobody listens on can be connected to itself.
    if stream.local_addr()? == address { Err(io::ErrorKind::ConnectionRefused.into()) } else { Ok(stream) }
}
