//! A connection's task, which moves bytes between the socket and the connection's state machine, and the
//! handle that sends requests to it.

use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use bytes::{Buf, Bytes, BytesMut};
use klamm_protocol::api_key::ApiKey;
use klamm_protocol::messages::produce::ProduceRequest;
use klamm_protocol::wire::{
    AnyRequest, AnyResponse, DecodeError, EncodeError, Part, Request, WireStr, decode_response,
    decode_response_with, encode_request_parts,
};
use klamm_util::sync::Poison;
use tokio::io::{AsyncReadExt, AsyncWrite};

use super::calls::{Alarm, Signal};
use super::runtime::{Runtime, Stream};
use super::tls;
use crate::core::connection::{Connection as Core, ConnectionLimits, ResponsePromise};
use crate::core::timing::Timer;
use crate::error::Error;

/// The maximum number of slices in one vectored write. That is enough for one request with 64 partitions, or
/// for several smaller requests.
const SLICES_MAX: usize = 128;

#[derive(Clone)]
pub(crate) struct ConnectionSettings {
    pub(crate) client_id: WireStr,
    pub(crate) timeout_ms: u64,
    pub(crate) limits: ConnectionLimits,
    /// Hints to add to the error if the peer closes the connection early, indexed by the number of responses
    /// received so far.
    pub(crate) advice: [&'static str; 2],
}

/// A connection that can send any request in any version. It closes when all of its handles and response
/// futures are dropped.
#[derive(Clone)]
pub struct Connection(Arc<Handle>);

struct Handle(Arc<Shared>);

struct Shared {
    core: Mutex<Core>,
    signal: Signal,
    runtime: Arc<dyn Runtime>,
    address: String,
    settings: ConnectionSettings,
    /// Whether the broker has reported a hanging disk when the connection was opened.
    is_stalled: AtomicBool,
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.0.update(|core| core.end(Error::Closed));
    }
}

impl Shared {
    fn update<T>(&self, update: impl FnOnce(&mut Core) -> T) -> T {
        let result = update(&mut self.core.lock().ignore_poison());
        self.signal.raise();
        result
    }
}

impl std::fmt::Debug for Connection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Connection").field("address", &self.shared().address).finish_non_exhaustive()
    }
}

impl Connection {
    pub(crate) fn spawn(
        stream: Box<dyn Stream>,
        runtime: &Arc<dyn Runtime>,
        address: String,
        settings: ConnectionSettings,
    ) -> Self {
        let core = Mutex::new(Core::new(address.clone(), settings.limits, runtime.mono()));
        let shared = Arc::new(Shared {
            core,
            signal: Signal::default(),
            runtime: runtime.clone(),
            address,
            settings,
            is_stalled: AtomicBool::new(false),
        });
        let mut task = Task {
            shared: Handle(shared.clone()),
            stream,
            out: VecDeque::new(),
            input: BytesMut::with_capacity(1024),
            alarm: Alarm::default(),
        };
        runtime.spawn(Box::pin(std::future::poll_fn(move |context| task.poll(context))));
        Self(Arc::new(Handle(shared)))
    }

    fn shared(&self) -> &Shared {
        &self.0.0
    }

    /// Returns `false` once the connection has closed, for any reason.
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.shared().core.lock().ignore_poison().is_open()
    }

    /// Closes the connection, and fails its requests with a retriable error.
    pub(crate) fn abandon(&self) {
        let address = self.shared().address.clone();
        self.shared().update(|core| core.end(Error::abandoned(address)));
    }

    /// Sends `request` and returns a future for the response. The request is queued immediately, after all
    /// earlier requests, even if the future is never awaited.
    #[cfg(any(feature = "tls", feature = "wire"))]
    pub fn call<R: Request>(
        &self,
        request: &R,
        version: i16,
    ) -> impl Future<Output = Result<R::Response, Error>> + use<R> {
        let response = self.call_any(request, version, 0);
        async move { response.await.map(AnyResponse::into_typed::<R>) }
    }

    pub(crate) fn call_any(
        &self,
        request: &dyn AnyRequest,
        version: i16,
        extra_timeout_ms: u64,
    ) -> impl Future<Output = Result<AnyResponse, Error>> + use<> {
        let this = self.clone();
        let api = request.api();
        let decode = request.response_decoder();
        let reply = self.send(request, version, extra_timeout_ms, true);

        async move {
            let frame = reply?.wait().await.clone()?;
            match decode_response_with(frame, api, version, decode) {
                Ok((_, response)) => Ok(response),
                Err(error) => Err(this.close_malformed(api, version, error)),
            }
        }
    }

    /// Sends a Produce request with `acks=0`, which gets no response. The future completes when the request
    /// has been written.
    pub fn send_without_response(
        &self,
        request: &ProduceRequest,
        version: i16,
    ) -> impl Future<Output = Result<(), Error>> + use<> {
        let this = self.clone();
        let reply = self.send(request, version, 0, false);
        async move { reply?.wait().await.clone().map(|_| drop(this)) }
    }

    pub(crate) fn send(
        &self,
        request: &dyn AnyRequest,
        version: i16,
        extra_timeout_ms: u64,
        expects_response: bool,
    ) -> Result<ResponsePromise, Error> {
        let api = request.api();
        let Shared { runtime, settings, address, .. } = self.shared();
        tracing::debug!(%address, api = %api.name(), version, "sending a request");
        let encode = |correlation_id| {
            let bytes = |part| match part {
                Part::Bytes(bytes) => Ok(bytes),
                Part::External { .. } => Err(EncodeError::ExternalRecords),
            };
            let parts = encode_request_parts(request, version, correlation_id, &settings.client_id);
            parts.and_then(|parts| parts.into_iter().map(bytes).collect()).map_err(|error| match error {
                EncodeError::FieldNotInVersion { field, .. } => Error::Unsupported {
                    api: api.name(),
                    reason: format!(" with {field}; it only supports versions up to {version}"),
                },
                error => Error::Invalid(format!("cannot encode the {} request: {error}", api.name())),
            })
        };
        self.shared().update(|core| {
            core.send(runtime.mono(), settings.timeout_ms + extra_timeout_ms, expects_response, encode)
        })
    }

    pub(crate) fn decode<R: Request>(&self, frame: Bytes, version: i16) -> Result<R::Response, Error> {
        match decode_response(frame, R::API_KEY, version) {
            Ok((_, response)) => Ok(response),
            Err(error) => Err(self.close_malformed(R::API_KEY, version, error)),
        }
    }

    #[cold]
    fn close_malformed(&self, api: ApiKey, version: i16, error: DecodeError) -> Error {
        self.shared().update(|core| {
            let error = core.malformed(format!("{} {version}: {error}", api.name()));
            core.end(error.clone());
            error
        })
    }

    pub(crate) fn set_stalled(&self, is_stalled: bool) {
        self.shared().is_stalled.store(is_stalled, Ordering::Relaxed);
    }

    pub(crate) fn throttle(&self, ms: u64) {
        self.shared().update(|core| core.handle_throttle(self.shared().runtime.mono(), ms));
    }

    #[cfg(feature = "tls")]
    pub(crate) fn authentication_error(&self, reason: String) -> Error {
        Error::NotLetIn { address: self.shared().address.clone(), reason }
    }
}

struct Task {
    /// Closes the connection if the runtime drops the task.
    shared: Handle,
    stream: Box<dyn Stream>,
    out: VecDeque<Bytes>,
    input: BytesMut,
    alarm: Alarm,
}

impl Task {
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if let Err(error) = std::task::ready!(self.exchange(context)) {
            let Shared { core, address, settings, is_stalled, .. } = &*self.shared.0;
            let mut core = core.lock().ignore_poison();
            let advice = if is_stalled.load(Ordering::Relaxed) {
                " after reporting that its disk hangs; connect to another broker"
            } else {
                settings.advice.get(core.response_count() as usize).copied().unwrap_or_default()
            };
            tracing::info!(address, %error, "connection lost");
            core.end(tls::explain(address, &error, advice));
        }
        Poll::Ready(())
    }

    fn exchange(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Shared { core, signal, runtime, .. } = &*self.shared.0;
        loop {
            signal.take(context);
            let mut timer = Timer::at(runtime.mono());

            // Read before checking timeouts, because after the process was suspended the response may already
            // have arrived.
            while let Poll::Ready(count) = pin!(self.stream.read_buf(&mut self.input)).poll(context) {
                if count? == 0 {
                    return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()));
                }
                let mut core = core.lock().ignore_poison();
                let reserve_bytes = core.handle_read(timer.now, &mut self.input);
                if !core.is_open() {
                    break;
                }
                self.input.reserve(reserve_bytes);
            }

            {
                let mut core = core.lock().ignore_poison();
                core.poll(&mut timer, &mut self.out);
                if !core.is_open() {
                    return Poll::Ready(Ok(()));
                }
            }

            let written_bytes = write(Pin::new(&mut self.stream), context, &mut self.out)?;
            if written_bytes > 0 {
                core.lock().ignore_poison().handle_written(written_bytes);
            }

            if !self.alarm.has_fired(context, &**runtime, timer.next) {
                return Poll::Pending;
            }
        }
    }
}

/// Writes as much of `out` as the socket accepts, and returns the number of bytes written.
fn write(
    mut stream: Pin<&mut Box<dyn Stream>>,
    context: &mut Context<'_>,
    out: &mut VecDeque<Bytes>,
) -> io::Result<usize> {
    let mut total = 0;
    while !out.is_empty() {
        let mut slices = [IoSlice::new(&[]); SLICES_MAX];
        for (slice, part) in slices.iter_mut().zip(&*out) {
            *slice = IoSlice::new(part);
        }
        let Poll::Ready(mut count) =
            stream.as_mut().poll_write_vectored(context, &slices[..out.len().min(SLICES_MAX)])?
        else {
            break;
        };

        total += count;
        while let Some(written) = out.pop_front_if(|part| part.len() <= count) {
            count -= written.len();
        }
        if let Some(part) = out.front_mut() {
            part.advance(count);
        }
    }

    // TLS buffers the bytes that the socket did not accept, so the stream must be flushed.
    let _ = stream.poll_flush(context)?;
    Ok(total)
}
