//! The types that carry a request through the broker: the received frame, the handler's result, and the
//! reasons to close a connection.

pub(crate) mod framing;
pub(crate) mod limits;
pub(crate) mod slots;

use std::fmt;
use std::future::Future;
use std::pin::Pin;

use bytes::{Bytes, BytesMut};
use klamm_cluster::controller::ApiError;
use klamm_host::OutPart;
use klamm_log::AppendError;
use klamm_protocol::api_key::ApiKey;
use klamm_protocol::cost::request_cost;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::wire::{
    self, AnyMessage, DecodeError, Decoder, EncodeError, Message, Outcome, Part, Request, RequestHeader,
    ResponseLimits,
};

use crate::request::limits::UNCHARGED_BYTES_MAX;

/// A body up to this size holds too few items to cost much more than [`UNCHARGED_BYTES_MAX`], so its cost is
/// not estimated.
const SMALL_BODY_BYTES: usize = 256;
/// The memory that decoding may allocate in addition to the frame. Arrays of structs are larger in memory
/// than on the wire, by a factor of about eight for the worst legitimate message.
const DECODE_BUDGET_BYTES: usize = 1024 * 1024;
const DECODE_BUDGET_PER_FRAME_BYTE: usize = 8;

/// The replica ID of Kafka's debugging consumer, which can read any replica.
pub(crate) const DEBUGGING_CONSUMER_ID: i32 = -2;

/// The reason why a connection is closed. It is logged at debug level, because a peer can cause every one of
/// them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum CloseReason {
    /// The peer closed its side.
    PeerClosed,
    /// The socket failed.
    Io(String),
    /// The length prefix of a frame is negative or exceeds `socket.request.max.bytes`.
    FrameLength(i32),
    /// A frame could not be decoded.
    Malformed(String),
    /// The API or version is not supported, so no response can be encoded.
    Unsupported(String),
    /// A Produce request with `acks=0` failed. Closing the connection is the only way to report that, and
    /// Kafka does the same.
    UnacknowledgedFailure,
    /// Nothing arrived for `connections.max.idle.ms`.
    Idle,
    /// An incomplete request held memory that others needed, and was arriving more slowly than any other.
    Slowest,
    /// The connection held more than its share of memory or connection slots while others needed them.
    Evicted,
    /// No controller responded to a request that only a controller can handle.
    NoController(String),
    /// A disk hangs, so another broker should serve the request.
    Stalled,
    /// The broker is shutting down.
    Stopping,
    /// The connection or request was rejected, for a reason that an operator should see.
    Rejected(String),
}

impl From<std::io::Error> for CloseReason {
    fn from(error: std::io::Error) -> Self {
        match error.kind() {
            std::io::ErrorKind::InvalidData => Self::Rejected(error.to_string()),
            _ => Self::Io(error.to_string()),
        }
    }
}

impl fmt::Display for CloseReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::PeerClosed => f.write_str("closed by the peer"),
            Self::Io(error) => write!(f, "socket error: {error}"),
            Self::FrameLength(length) => write!(f, "invalid frame length of {length} bytes"),
            Self::Malformed(detail) => write!(f, "malformed request: {detail}"),
            Self::Unsupported(detail) => write!(f, "unsupported request: {detail}"),
            Self::UnacknowledgedFailure => f.write_str("a Produce request with acks=0 failed"),
            Self::Rejected(reason) => f.write_str(reason),
            Self::Idle => f.write_str("idle"),
            Self::Slowest => f.write_str("a request arrived too slowly while other connections needed its memory"),
            Self::Evicted => {
                f.write_str("its user or address held more than a fair share of memory or connections while others needed them")
            }
            Self::NoController(reason) => write!(f, "no response from a controller: {reason}"),
            Self::Stalled => f.write_str("a disk of this broker does not respond"),
            Self::Stopping => f.write_str("the broker is shutting down"),
        }
    }
}

/// A request whose header has been decoded.
#[derive(Clone, Debug)]
pub(crate) struct Frame {
    pub(crate) api: ApiKey,
    pub(crate) header: RequestHeader,
    /// When handling of the request started, according to [`klamm_host::Host::mono_us`].
    pub(crate) started_us: u64,
    /// The minimum throttle time that the response reports.
    pub(crate) throttle_ms: u32,
    /// The amount of response memory to reserve before handling the request. It is 0 for a small request.
    pub(crate) cost_bytes: usize,
    /// `klamm.response.max.bytes`.
    response_bytes_max: usize,
    body: Decoder,
}

impl Frame {
    /// Decodes the header of a request for one of the `served` APIs, and rejects the request if its response
    /// would take more than `response_bytes_max`. Every request on every listener passes through here.
    pub(crate) fn parse(
        bytes: Bytes,
        served: &[ApiKey],
        response_bytes_max: usize,
    ) -> Result<Self, CloseReason> {
        let mut body = decoder(bytes);
        let header = RequestHeader::decode(&mut body)
            .map_err(|error| CloseReason::Malformed(format!("request header: {error}")))?;
        let api = ApiKey::from_code(header.api_key)
            .filter(|api| served.contains(api))
            .ok_or_else(|| CloseReason::Unsupported(format!("api key {}", header.api_key)))?;
        let is_served = api.versions().contains(&header.api_version) || api == ApiKey::ApiVersions;
        if !is_served {
            return Err(CloseReason::Unsupported(format!(
                "{} version {} from the client {:?}, which must use a version from {} to {}",
                api.name(),
                header.api_version,
                header.client_id.as_deref().map_or("", |id| &id[..id.floor_char_boundary(128)]),
                api.versions().start(),
                api.versions().end()
            )));
        }

        let mut frame =
            Self { api, header, started_us: 0, throttle_ms: 0, cost_bytes: 0, response_bytes_max, body };
        if frame.body.left_bytes() > SMALL_BODY_BYTES && api.versions().contains(&frame.header.api_version) {
            frame.cost_bytes = frame.estimate_cost()?;
        }
        Ok(frame)
    }

    fn estimate_cost(&self) -> Result<usize, CloseReason> {
        let estimate = request_cost(self.api, self.header.api_version, &self.body, self.response_bytes_max);
        let estimate_bytes = estimate.map_err(|error| match error {
            DecodeError::BudgetExceeded { .. } => too_large(self.api, self.response_bytes_max),
            malformed => self.malformed(&malformed),
        })?;

        // A waiting request retains its bytes. Records are limited on their way to the log instead.
        let kept_bytes = if self.api == ApiKey::Produce { 0 } else { self.body.left_bytes() };
        let cost_bytes = (estimate_bytes + kept_bytes).min(self.response_bytes_max);
        Ok(if cost_bytes > UNCHARGED_BYTES_MAX { cost_bytes } else { 0 })
    }

    fn malformed(&self, error: &DecodeError) -> CloseReason {
        CloseReason::Malformed(format!("{} version {}: {error}", self.api.name(), self.header.api_version))
    }

    pub(crate) fn meta(&self) -> RequestMeta {
        RequestMeta {
            api: self.api,
            version: self.header.api_version,
            correlation_id: self.header.correlation_id,
            started_us: self.started_us,
            throttle_ms: self.throttle_ms,
            cost_bytes: self.cost_bytes,
            response_bytes_max: self.response_bytes_max,
        }
    }

    /// Returns the same frame with `request` as its body.
    pub(crate) fn with_body(self, request: &dyn AnyMessage) -> Result<Self, CloseReason> {
        let bytes = wire::encode_data(request, self.header.api_version)
            .map_err(|error| CloseReason::Malformed(error.to_string()))?;
        Ok(Self { body: decoder(bytes), ..self })
    }

    /// Returns the request without its length prefix and with its body undecoded, for forwarding to another
    /// node.
    pub(crate) fn take_embedded(&mut self) -> Bytes {
        wire::embedded_request(&self.header, &self.body.take_rest())
    }

    /// Decodes the entire body.
    pub(crate) fn decode<R: Request>(&mut self) -> Result<R, CloseReason> {
        wire::decode_request_body(&mut self.body, self.header.api_version)
            .map_err(|error| self.malformed(&error))
    }
}

pub(crate) fn too_large(api: ApiKey, response_bytes_max: usize) -> CloseReason {
    CloseReason::Rejected(format!(
        "the response to its {} request would take more than {response_bytes_max} bytes; split the request, or raise \
         klamm.response.max.bytes on this node",
        api.name()
    ))
}

fn decoder(bytes: Bytes) -> Decoder {
    let budget_bytes = DECODE_BUDGET_BYTES + DECODE_BUDGET_PER_FRAME_BYTE * bytes.len();
    Decoder::new(bytes, budget_bytes)
}

/// The parts of a request that are needed to encode its response.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RequestMeta {
    pub(crate) api: ApiKey,
    pub(crate) version: i16,
    pub(crate) correlation_id: i32,
    pub(crate) started_us: u64,
    pub(crate) throttle_ms: u32,
    /// See [`Frame`].
    pub(crate) cost_bytes: usize,
    pub(crate) response_bytes_max: usize,
}

/// An encoded response, ready to send.
#[derive(Debug)]
pub(crate) struct Response {
    pub(crate) parts: Vec<OutPart>,
    /// The metadata of the request.
    pub(crate) meta: RequestMeta,
    pub(crate) outcome: Outcome,
}

/// The result of handling a request that acts as a barrier on its connection, which means that no other request
/// overlaps with it.
pub(crate) enum HandlerOutcome {
    Reply(Response),
    Pending(Pin<Box<dyn Future<Output = HandlerOutcome> + Send>>),
    Close(CloseReason),
}

impl Response {
    /// Returns the header and body without the length prefix. The response must not contain file regions.
    pub(crate) fn without_length(self) -> Bytes {
        let mut bytes = BytesMut::new();
        for part in self.parts {
            if let OutPart::Bytes(part) = part {
                bytes.extend_from_slice(&part);
            }
        }
        bytes.split_off(4.min(bytes.len())).freeze()
    }
}

impl HandlerOutcome {
    /// Waits for the final response, however long that takes.
    pub(crate) async fn finish(mut self) -> Result<Response, CloseReason> {
        loop {
            match self {
                Self::Reply(response) => return Ok(response),
                Self::Pending(rest) => self = rest.await,
                Self::Close(reason) => return Err(reason),
            }
        }
    }
}

/// Converts the controller's result to the error code and error message of a response.
pub(crate) fn error_code_and_message(result: Result<(), ApiError>) -> (i16, Option<wire::WireStr>) {
    result.map_or_else(|error| (error.code.code(), error.message.map(Into::into)), |()| (0, None))
}

impl RequestMeta {
    /// Decodes another node's response to this request. `response` has no length prefix.
    pub(crate) fn decode<M: Message>(self, response: Bytes) -> Result<M, CloseReason> {
        let decoded = wire::decode_response(response, self.api, self.version);
        decoded.map(|(_, body)| body).map_err(|error| CloseReason::NoController(error.to_string()))
    }

    /// Encodes a body without file regions.
    pub(crate) fn reply(self, body: &dyn AnyMessage) -> HandlerOutcome {
        match self.encode(body) {
            Ok(response) => HandlerOutcome::Reply(response),
            Err(reason) => HandlerOutcome::Close(reason),
        }
    }

    pub(crate) fn encode(self, body: &dyn AnyMessage) -> Result<Response, CloseReason> {
        self.encode_with(body, |_| None)
    }

    /// Encodes a body. `region` returns the file region for a tag.
    pub(crate) fn encode_with(
        self,
        body: &dyn AnyMessage,
        mut region: impl FnMut(u32) -> Option<OutPart>,
    ) -> Result<Response, CloseReason> {
        let throttle_ms = self.throttle_ms.cast_signed();
        let limits =
            ResponseLimits { throttle_time_ms: throttle_ms, inline_bytes_max: self.response_bytes_max };
        let encoded =
            wire::encode_limited_response(body, self.api, self.version, self.correlation_id, limits);
        let (parts, outcome) = encoded.map_err(|error| {
            if let EncodeError::FrameTooLarge { .. } = error {
                return too_large(self.api, self.response_bytes_max);
            }
            // Only a bug in a handler leads here. Close the connection so that the client does not wait
            // forever.
            tracing::error!(api = self.api.name(), version = self.version, %error, "cannot encode a response");
            CloseReason::Malformed(format!("response: {error}"))
        })?;

        let to_out = |part| match part {
            Part::Bytes(bytes) => OutPart::Bytes(bytes),
            Part::External { tag, .. } => region(tag).expect("a handler only tags regions that it provides"),
        };
        Ok(Response { parts: parts.into_iter().map(to_out).collect(), meta: self, outcome })
    }
}

/// Returns the error code for a batch that a log rejected.
pub(crate) fn append_error_code(error: &AppendError) -> ErrorCode {
    match error {
        AppendError::TooManyProducers | AppendError::ReadOnly | AppendError::MirrorFenced => {
            ErrorCode::PolicyViolation
        }
        AppendError::InvalidProducerEpoch(_) => ErrorCode::InvalidProducerEpoch,
        AppendError::OutOfOrderSequence(_) => ErrorCode::OutOfOrderSequenceNumber,
        AppendError::InvalidTxnState(_) => ErrorCode::InvalidTxnState,
        AppendError::TransactionCoordinatorFenced(_) => ErrorCode::TransactionCoordinatorFenced,
        AppendError::RecordBatchTooLarge { .. } => ErrorCode::RecordListTooLarge,
        AppendError::UnexpectedOffset { .. } => ErrorCode::OffsetOutOfRange,
        AppendError::StalePlan(_) => ErrorCode::UnknownServerError,
        AppendError::InvalidBatch(_) => ErrorCode::InvalidRecord,
        AppendError::Storage(_) => ErrorCode::KafkaStorageError,
    }
}
