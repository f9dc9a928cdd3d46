//! A request on its way through the broker: what arrived, what becomes of it, why its connection ends.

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
    self, DecodeError, Decoder, EncodeError, Message, Outcome, Part, Request, RequestHeader, ResponseLimits,
};

use crate::request::limits::FREE_BYTES;

/// A body up to this size holds too few items to cost much more than [`FREE_BYTES`], so it is not estimated.
const SMALL_BODY_BYTES: usize = 256;
/// What decoding may allocate beside the frame: arrays of structs are larger in memory than on the
/// wire, about eightfold for the worst message that is honest.
const DECODE_BUDGET_BYTES: usize = 1024 * 1024;
const DECODE_BUDGET_PER_FRAME_BYTE: usize = 8;

/// Why a connection ends. Told at debug level: a peer can cause every one of them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum CloseReason {
    /// The peer closed its side.
    PeerClosed,
    /// The socket failed.
    Io(String),
    /// The four length bytes of a frame are negative or above `socket.request.max.bytes`.
    FrameLength(i32),
    /// A frame that does not decode.
    Malformed(String),
    /// An API or version that is not served; the client cannot be answered.
    NotServed(String),
    /// A produce with acks=0 failed: closing is the only way to say so (as Kafka does).
    UnacknowledgedFailure,
    /// Nothing arrived for `connections.max.idle.ms`.
    Idle,
    /// An unfinished request held memory that others needed, and came on more slowly than any other.
    Slowest,
    /// It held more than its share of memory or connection slots while others needed them.
    Evicted,
    /// No controller has answered what only a controller can.
    NoController(String),
    /// The broker stops.
    Stopping,
    /// It is not let in, for a reason that an operator wants to know.
    Refused(String),
}

impl From<std::io::Error> for CloseReason {
    fn from(error: std::io::Error) -> Self {
        match error.kind() {
            std::io::ErrorKind::InvalidData => Self::Refused(error.to_string()),
            _ => Self::Io(error.to_string()),
        }
    }
}

impl fmt::Display for CloseReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::PeerClosed => f.write_str("closed by the peer"),
            Self::Io(error) => write!(f, "socket: {error}"),
            Self::FrameLength(length) => write!(f, "a frame of {length} bytes is announced"),
            Self::Malformed(what) => write!(f, "malformed request: {what}"),
            Self::NotServed(what) => write!(f, "not served: {what}"),
            Self::UnacknowledgedFailure => f.write_str("a produce with acks=0 failed"),
            Self::Refused(why) => f.write_str(why),
            Self::Idle => f.write_str("idle"),
            Self::Slowest => f.write_str("a request came on too slowly while others needed its memory"),
            Self::Evicted => {
                f.write_str("its user or address held more than a fair share of memory or connections while others needed them")
            }
            Self::NoController(why) => write!(f, "no answer from a controller: {why}"),
            Self::Stopping => f.write_str("the broker stops"),
        }
    }
}

/// A request whose header is decoded.
#[derive(Clone, Debug)]
pub(crate) struct Frame {
    pub(crate) api: ApiKey,
    pub(crate) header: RequestHeader,
    /// When its turn came, by [`klamm_host::Host::mono_us`].
    pub(crate) begun_us: u64,
    /// What its answer tells at least.
    pub(crate) throttle_ms: u32,
    /// What must be reserved of the memory for responses before it is handled; 0 for a small request.
    pub(crate) cost_bytes: usize,
    /// `klamm.response.max.bytes`.
    response_bytes_max: usize,
    body: Decoder,
}

impl Frame {
    /// Decodes the header of a request of one of the APIs that are `served`, and refuses the request if answering it would take
    /// more than `response_bytes_max`. Every request of every listener passes here.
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
            .ok_or_else(|| CloseReason::NotServed(format!("api key {}", header.api_key)))?;
        let is_served = api.versions().contains(&header.api_version) || api == ApiKey::ApiVersions;
        if !is_served {
            return Err(CloseReason::NotServed(format!("{} version {}", api.name(), header.api_version)));
        }
        let mut frame =
            Self { api, header, begun_us: 0, throttle_ms: 0, cost_bytes: 0, response_bytes_max, body };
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
        // A request that waits keeps its bytes. Records are limited on their way to the log instead.
        let kept_bytes = if self.api == ApiKey::Produce { 0 } else { self.body.left_bytes() };
        let cost_bytes = (estimate_bytes + kept_bytes).min(self.response_bytes_max);
        Ok(if cost_bytes > FREE_BYTES { cost_bytes } else { 0 })
    }

    fn malformed(&self, error: &DecodeError) -> CloseReason {
        CloseReason::Malformed(format!("{} version {}: {error}", self.api.name(), self.header.api_version))
    }

    pub(crate) fn meta(&self) -> Meta {
        Meta {
            api: self.api,
            version: self.header.api_version,
            correlation_id: self.header.correlation_id,
            begun_us: self.begun_us,
            throttle_ms: self.throttle_ms,
            cost_bytes: self.cost_bytes,
            response_bytes_max: self.response_bytes_max,
        }
    }

    /// The same with another body.
    pub(crate) fn with<R: Request>(self, request: &R) -> Result<Self, CloseReason> {
        let bytes = wire::encode_data(request, self.header.api_version)
            .map_err(|error| CloseReason::Malformed(error.to_string()))?;
        Ok(Self { body: decoder(bytes), ..self })
    }

    /// The request without its length, its body not read, for somebody else to answer.
    pub(crate) fn take_embedded(&mut self) -> Bytes {
        wire::embedded_request(&self.header, &self.body.take_rest())
    }

    /// The whole body.
    pub(crate) fn decode<R: Request>(&mut self) -> Result<R, CloseReason> {
        wire::decode_request_body(&mut self.body, self.header.api_version)
            .map_err(|error| self.malformed(&error))
    }
}

pub(crate) fn too_large(api: ApiKey, response_bytes_max: usize) -> CloseReason {
    CloseReason::Refused(format!(
        "the response to its {} request would take more than {response_bytes_max} bytes; split the request, or raise \
         klamm.response.max.bytes on this node",
        api.name()
    ))
}

fn decoder(bytes: Bytes) -> Decoder {
    let budget_bytes = DECODE_BUDGET_BYTES + DECODE_BUDGET_PER_FRAME_BYTE * bytes.len();
    Decoder::new(bytes, budget_bytes)
}

/// What an answer needs of its request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Meta {
    pub(crate) api: ApiKey,
    pub(crate) version: i16,
    pub(crate) correlation_id: i32,
    pub(crate) begun_us: u64,
    pub(crate) throttle_ms: u32,
    /// As in [`Frame`].
    pub(crate) cost_bytes: usize,
    pub(crate) response_bytes_max: usize,
}

/// An encoded response, ready to send.
#[derive(Debug)]
pub(crate) struct Response {
    pub(crate) parts: Vec<OutPart>,
    /// Of its request.
    pub(crate) meta: Meta,
    pub(crate) outcome: Outcome,
}

/// What becomes of a request that is a barrier.
pub(crate) enum Handled {
    Reply(Response),
    Later(Pin<Box<dyn Future<Output = Handled> + Send>>),
    Close(CloseReason),
}

impl Response {
    /// Header and body, of one that has no file regions.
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

impl Handled {
    /// The answer, however long it takes.
    pub(crate) async fn finish(mut self) -> Result<Response, CloseReason> {
        loop {
            match self {
                Self::Reply(response) => return Ok(response),
                Self::Later(rest) => self = rest.await,
                Self::Close(reason) => return Err(reason),
            }
        }
    }
}

/// What the controller has said, as the code and the message of an answer.
pub(crate) fn told(result: Result<(), ApiError>) -> (i16, Option<wire::WireStr>) {
    result.map_or_else(|error| (error.code.code(), error.message.map(Into::into)), |()| (0, None))
}

impl Meta {
    /// Reads what somebody else has answered, without its length.
    pub(crate) fn decode<M: Message>(self, answer: Bytes) -> Result<M, CloseReason> {
        let decoded = wire::decode_response(answer, self.api, self.version);
        decoded.map(|(_, body)| body).map_err(|error| CloseReason::NoController(error.to_string()))
    }

    /// Encodes a body without file regions.
    pub(crate) fn reply<M: Message>(self, body: &M) -> Handled {
        match self.encode(body) {
            Ok(response) => Handled::Reply(response),
            Err(reason) => Handled::Close(reason),
        }
    }

    pub(crate) fn encode<M: Message>(self, body: &M) -> Result<Response, CloseReason> {
        self.encode_with(body, |_| None)
    }

    /// Encodes a body; `region` gives the file region that stands for a tag.
    pub(crate) fn encode_with<M: Message>(
        self,
        body: &M,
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
            // Only a handler's mistake leads here; the client must not wait for ever.
            tracing::error!(api = self.api.name(), version = self.version, %error, "cannot encode a response");
            CloseReason::Malformed(format!("response: {error}"))
        })?;
        let to_out = |part| match part {
            Part::Bytes(bytes) => OutPart::Bytes(bytes),
            Part::External { tag, .. } => region(tag).expect("a handler tags only regions that it has"),
        };
        Ok(Response { parts: parts.into_iter().map(to_out).collect(), meta: self, outcome })
    }
}

/// What a client is told of a batch that a log refused.
pub(crate) fn append_error_code(error: &AppendError) -> ErrorCode {
    match error {
        AppendError::InvalidProducerEpoch(_) => ErrorCode::InvalidProducerEpoch,
        AppendError::OutOfOrderSequence(_) => ErrorCode::OutOfOrderSequenceNumber,
        AppendError::InvalidTxnState(_) => ErrorCode::InvalidTxnState,
        AppendError::TransactionCoordinatorFenced(_) => ErrorCode::TransactionCoordinatorFenced,
        AppendError::RecordBatchTooLarge { .. } => ErrorCode::RecordListTooLarge,
        AppendError::UnexpectedOffset { .. } | AppendError::StalePlan(_) => ErrorCode::UnknownServerError,
        AppendError::InvalidBatch(_) => ErrorCode::InvalidRecord,
        AppendError::Storage(_) => ErrorCode::KafkaStorageError,
    }
}
