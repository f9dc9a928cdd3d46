//! The [`Runtime`] trait, through which the client gets time, tasks, randomness and connections.
//! [`TokioRuntime`] is the real implementation, and `klamm-testing` has a simulated one.
#![allow(clippy::disallowed_methods, reason = "implements Runtime with the real clock and network")]

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, Instant, SystemTime};

pub use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt};
use klamm_protocol::time::{MonoMs, WallMs};
use klamm_util::sync::Poison;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpSocket, TcpStream};

/// A callback that returns a valid OAUTHBEARER token. It is called for each authentication.
pub(crate) type TokenSource = Arc<
    dyn Fn() -> BoxFuture<'static, Result<String, Box<dyn std::error::Error + Send + Sync>>> + Send + Sync,
>;

/// A task for [`Runtime::run_after_shutdown`]. It receives the runtime that it runs on.
pub type ShutdownTask = Box<dyn FnOnce(Arc<dyn Runtime>) -> BoxFuture<'static, ()> + Send>;

/// How long dropping a client, or shutting down its runtime, may block a thread.
const BLOCK_TIME_MAX: Duration = Duration::from_secs(1);

/// A bidirectional byte stream.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// The sizes of a socket's buffers. `None` keeps the operating system's default.
#[derive(Clone, Copy, Debug, Default)]
pub struct SocketBuffers {
    /// The size of the send buffer, from `send.buffer.bytes`.
    pub send_bytes: Option<u32>,
    /// The size of the receive buffer, from `receive.buffer.bytes`.
    pub receive_bytes: Option<u32>,
}

/// Everything that a client needs from its environment: clocks, randomness, tasks and connections.
///
/// The methods return boxed futures. That costs allocations for each request, but not for each record.
pub trait Runtime: Send + Sync + 'static {
    /// Returns the time on a monotonic clock.
    fn mono(&self) -> MonoMs;
    /// Returns the wall-clock time.
    fn wall(&self) -> WallMs;
    /// Returns a random number that is suitable for use as a nonce.
    fn random(&self) -> u128;
    /// Spawns a task that runs to completion in the background.
    fn spawn(&self, task: BoxFuture<'static, ()>);
    /// Returns a future that completes at `at`. If `at` is more than a year away, it may complete earlier.
    fn sleep_until(&self, at: MonoMs) -> BoxFuture<'static, ()>;
    /// Resolves `host` and connects to one of its addresses.
    fn connect<'a>(
        &'a self,
        host: &'a str,
        port: u16,
        buffers: SocketBuffers,
    ) -> BoxFuture<'a, io::Result<Box<dyn Stream>>>;
    /// Runs `work` on another runtime because this one is shutting down, and waits briefly for it to finish.
    /// The default implementation drops `work`.
    fn run_after_shutdown(&self, _work: ShutdownTask) {}
    /// Blocks briefly until `done` completes if the calling thread is outside the runtime, because that
    /// thread may be about to exit the process. The default implementation returns immediately.
    fn block_if_outside(&self, _done: BoxFuture<'_, ()>) {}
    /// Returns the tokio runtime if other threads may use this runtime, which is not the case in a simulation.
    ///
    /// `klamm-streams` then runs its workers on their own threads. The default implementation returns `None`.
    fn tokio_handle(&self) -> Option<tokio::runtime::Handle> {
        None
    }
}

impl dyn Runtime {
    /// Awaits `work` and returns its output, or returns `None` if `deadline` passes first.
    pub async fn timeout_at<T>(&self, deadline: MonoMs, work: impl Future<Output = T>) -> Option<T> {
        let mut work = std::pin::pin!(work);
        let mut timer = None;
        let poll = |context: &mut Context<'_>| match work.as_mut().poll(context) {
            Poll::Ready(output) => Poll::Ready(Some(output)),
            Poll::Pending if self.has_passed(deadline, &mut timer, context) => Poll::Ready(None),
            Poll::Pending => Poll::Pending,
        };
        std::future::poll_fn(poll).await
    }

    /// The timer starts only when the work has to wait.
    fn has_passed(
        &self,
        deadline: MonoMs,
        timer: &mut Option<BoxFuture<'static, ()>>,
        context: &mut Context<'_>,
    ) -> bool {
        timer.get_or_insert_with(|| self.sleep_until(deadline)).as_mut().poll(context).is_ready()
    }

    /// Returns the time that is `duration` from now.
    pub fn deadline_after(&self, duration: Duration) -> MonoMs {
        self.mono().plus_ms(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX))
    }
}

/// The [`Runtime`] that uses tokio with the real clock and network.
pub struct TokioRuntime {
    handle: tokio::runtime::Handle,
    started: tokio::time::Instant,
    connector: Option<Connector>,
}

type Connector = Box<dyn Fn(&str, u16) -> BoxFuture<'static, io::Result<Box<dyn Stream>>> + Send + Sync>;

/// The delay between connection attempts to the addresses of one host (RFC 8305). The attempts overlap, so an
/// unresponsive address does not block the others.
const CONNECTION_ATTEMPT_DELAY: Duration = Duration::from_millis(250);
const YEAR_MS: u64 = 365 * 24 * 3_600_000;

impl TokioRuntime {
    /// Returns a runtime that uses the current tokio runtime.
    ///
    /// # Panics
    ///
    /// Panics if called outside a tokio runtime.
    #[must_use]
    pub fn current() -> Self {
        Self {
            handle: tokio::runtime::Handle::current(),
            started: tokio::time::Instant::now(),
            connector: None,
        }
    }

    /// Replaces TCP with a custom connector, for example to reach a broker in the same process.
    #[must_use]
    pub fn with_connector<F>(self, connect: impl Fn(&str, u16) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = io::Result<Box<dyn Stream>>> + Send + 'static,
    {
        Self { connector: Some(Box::new(move |host, port| Box::pin(connect(host, port)))), ..self }
    }
}

impl Runtime for TokioRuntime {
    fn mono(&self) -> MonoMs {
        MonoMs(self.started.elapsed().as_millis() as u64)
    }

    fn wall(&self) -> WallMs {
        WallMs(SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_millis() as i64))
    }

    fn random(&self) -> u128 {
        let mut bytes = [0; 16];
        getrandom::fill(&mut bytes).expect("the operating system failed to provide random bytes");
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
            let mut attempts = FuturesUnordered::new();
            let mut failure = io::Error::other("the host name did not resolve to any address");
            loop {
                attempts.extend(addresses.next().map(|address| connect_tcp(address, buffers)));
                match tokio::time::timeout(CONNECTION_ATTEMPT_DELAY, attempts.next()).await {
                    Ok(Some(Ok(stream))) => return Ok(Box::new(stream) as Box<dyn Stream>),
                    Ok(Some(Err(error))) => failure = error,
                    Ok(None) => return Err(failure),
                    Err(_) => {}
                }
            }
        })
    }

    fn run_after_shutdown(&self, work: ShutdownTask) {
        // A custom connector leads to a peer in this process, which is shutting down too.
        if self.connector.is_some() {
            return;
        }

        // A runtime's clients are dropped one after another. They must not each wait for the same
        // unresponsive broker.
        static TIMED_OUT_AT: Mutex<Option<Instant>> = Mutex::new(None);
        if TIMED_OUT_AT.lock().ignore_poison().is_some_and(|at| at.elapsed() < BLOCK_TIME_MAX) {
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
                *TIMED_OUT_AT.lock().ignore_poison() = Some(Instant::now());
            }
            // Do not wait for a DNS lookup that is still running.
            runtime.shutdown_background();
        };

        if let Ok(thread) = std::thread::Builder::new().name("klamm-client-exit".to_owned()).spawn(run) {
            _ = thread.join();
        }
    }

    fn tokio_handle(&self) -> Option<tokio::runtime::Handle> {
        Some(self.handle.clone())
    }

    fn block_if_outside(&self, mut done: BoxFuture<'_, ()>) {
        let has_own_threads = self.handle.runtime_flavor() == tokio::runtime::RuntimeFlavor::MultiThread;
        if !has_own_threads || tokio::runtime::Handle::try_current().is_ok() {
            return;
        }
        let waker = Waker::from(Arc::new(Unpark(std::thread::current())));
        let started_at = Instant::now();
        while done.as_mut().poll(&mut Context::from_waker(&waker)).is_pending() {
            let Some(remaining) = BLOCK_TIME_MAX.checked_sub(started_at.elapsed()) else { return };
            std::thread::park_timeout(remaining);
        }
    }
}

impl std::fmt::Debug for TokioRuntime {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TokioRuntime").finish_non_exhaustive()
    }
}

struct Unpark(std::thread::Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

async fn connect_tcp(address: SocketAddr, buffers: SocketBuffers) -> io::Result<TcpStream> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    if let Some(bytes) = buffers.send_bytes {
        socket.set_send_buffer_size(bytes)?;
    }
    if let Some(bytes) = buffers.receive_bytes {
        socket.set_recv_buffer_size(bytes)?;
    }
    socket.set_keepalive(true)?;
    socket.set_nodelay(true)?;
    let stream = socket.connect(address).await?;
    // When nothing listens on a local port, TCP can connect a socket to itself. Treat that as a refused
    // connection.
    if stream.local_addr()? == address { Err(io::ErrorKind::ConnectionRefused.into()) } else { Ok(stream) }
}
