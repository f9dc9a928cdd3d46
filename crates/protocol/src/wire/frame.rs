//! Headers and whole frames: four bytes of length, a header, a body.

use bytes::{BufMut, Bytes, BytesMut};

use super::{
    DecodeError, Decoder, EncodeError, Encoder, Message, MessageSize, Outcome, Part, Request, Sink, Source,
    WireStr,
};
use crate::api_key::ApiKey;

/// What every request begins with. Version 1, or 2 with tagged fields; the API's version decides.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RequestHeader {
    /// See [`ApiKey::from_code`].
    pub api_key: i16,
    /// Of the body.
    pub api_version: i16,
    /// Comes back in the response.
    pub correlation_id: i32,
    /// What the client calls itself.
    pub client_id: Option<WireStr>,
}

impl RequestHeader {
    /// Reads a header and leaves `d` at the body. When the key or the version is unknown, where
    /// the body begins is unknown as well, but the first eight bytes are the same for ever:
    /// key, version and correlation id come back, so that the caller can answer or close.
    ///
    /// # Errors
    /// Fewer than eight bytes, or a broken header of a known key and version.
    pub fn decode(d: &mut Decoder) -> Result<Self, DecodeError> {
        let (api_key, api_version, correlation_id) = (d.i16()?, d.i16()?, d.i32()?);
        let known = ApiKey::from_code(api_key).filter(|key| key.versions().contains(&api_version));
        let Some(key) = known else {
            // Every header so far had its client id here, never with a compact length.
            let client_id = d.nullable_string(false).unwrap_or(None);
            return Ok(Self { api_key, api_version, correlation_id, client_id });
        };
        let client_id = d.nullable_string(false)?;
        if key.request_header_version(api_version) >= 2 {
            d.no_tagged_fields()?;
        }
        Ok(Self { api_key, api_version, correlation_id, client_id })
    }
}

/// Reads the body that follows a header. Bytes behind it are ignored, as Kafka does and librdkafka needs: its
/// Metadata request for all topics leaves the room of a four-byte count behind in flexible versions.
///
/// # Errors
/// [`DecodeError`].
pub fn decode_request_body<R: Request>(d: &mut Decoder, version: i16) -> Result<R, DecodeError> {
    R::decode(d, version)
}

/// A whole frame with its length. Records above [`super::INLINE_RECORDS_BYTES_MAX`] are parts of their own.
///
/// # Errors
/// When `version` cannot carry `body`.
pub fn encode_response<M: Message>(
    body: &M,
    api: ApiKey,
    version: i16,
    correlation_id: i32,
) -> Result<Vec<Part>, EncodeError> {
    let limits = ResponseLimits { throttle_time_ms: 0, inline_bytes_max: usize::MAX };
    encode_limited_response(body, api, version, correlation_id, limits).map(|(parts, _)| parts)
}

/// What a server imposes on a response.
#[derive(Clone, Copy, Debug)]
pub struct ResponseLimits {
    /// The response reports at least this throttle time.
    pub throttle_time_ms: i32,
    /// The largest buffer that may be allocated for it. Records that travel beside the buffer do not count.
    pub inline_bytes_max: usize,
}

/// As [`encode_response`], within `limits`; also gives what the response says.
///
/// # Errors
/// When `version` cannot carry `body`; [`EncodeError::FrameTooLarge`] before anything is allocated for one that is too large.
pub fn encode_limited_response<M: Message>(
    body: &M,
    api: ApiKey,
    version: i16,
    correlation_id: i32,
    limits: ResponseLimits,
) -> Result<(Vec<Part>, Outcome), EncodeError> {
    let is_tagged = api.response_header_version(version) >= 1;
    let header_bytes = 4 + usize::from(is_tagged);
    let size = body.size(version)?;
    if size.inline_bytes > limits.inline_bytes_max {
        return Err(EncodeError::FrameTooLarge { size_bytes: size.inline_bytes });
    }
    let mut e = Encoder::with_parts(4 + header_bytes, size);
    e.i32(frame_length(header_bytes + size.total_bytes())?);
    e.i32(correlation_id);
    if is_tagged {
        e.tag_count([]);
    }
    e.outcome.throttle_time_ms = limits.throttle_time_ms;
    body.encode(&mut e, version);
    let outcome = e.outcome;
    Ok((e.into_parts(), outcome))
}

/// A whole frame with its length, in one piece.
///
/// # Errors
/// When `version` cannot carry `body`, or its records are not in memory.
pub fn encode_request<R: Request>(
    body: &R,
    version: i16,
    correlation_id: i32,
    client_id: Option<&str>,
) -> Result<Bytes, EncodeError> {
    let client_id = client_id.map(|text| WireStr::from(text.to_owned()));
    Ok(write_request(body, version, correlation_id, client_id.as_ref(), Encoder::in_one_buffer)?.into_bytes())
}

/// A whole frame with its length. Records above [`super::INLINE_RECORDS_BYTES_MAX`] are parts of their own, not copies.
///
/// # Errors
/// When `version` cannot carry `body`.
pub fn encode_request_parts<R: Request>(
    body: &R,
    version: i16,
    correlation_id: i32,
    client_id: &WireStr,
) -> Result<Vec<Part>, EncodeError> {
    let encoder = |header_bytes, size| Ok(Encoder::with_parts(header_bytes, size));
    Ok(write_request(body, version, correlation_id, Some(client_id), encoder)?.into_parts())
}

fn write_request<R: Request>(
    body: &R,
    version: i16,
    correlation_id: i32,
    client_id: Option<&WireStr>,
    encoder: fn(usize, MessageSize) -> Result<Encoder, EncodeError>,
) -> Result<Encoder, EncodeError> {
    let is_tagged = R::API_KEY.request_header_version(version) >= 2;
    let header_bytes = 10 + client_id.map_or(0, |text| text.len()) + usize::from(is_tagged);
    let size = body.size(version)?;
    let mut e = encoder(4 + header_bytes, size)?;
    e.i32(frame_length(header_bytes + size.total_bytes())?);
    e.i16(R::API_KEY.code());
    e.i16(version);
    e.i32(correlation_id);
    e.nullable_string(client_id, false)?;
    if is_tagged {
        e.tag_count([]);
    }
    body.encode(&mut e, version);
    Ok(e)
}

/// A request as it came, without the length: what an Envelope carries. Tagged fields of the header are left out.
#[must_use]
pub fn embedded_request(header: &RequestHeader, body: &Bytes) -> Bytes {
    let client_id = header.client_id.as_deref();
    let is_tagged = ApiKey::from_code(header.api_key)
        .is_some_and(|api| api.request_header_version(header.api_version) >= 2);
    let mut request = BytesMut::with_capacity(11 + client_id.map_or(0, str::len) + body.len());
    request.put_i16(header.api_key);
    request.put_i16(header.api_version);
    request.put_i32(header.correlation_id);
    // It came with a length of two bytes.
    request.put_i16(client_id.map_or(-1, |text| text.len() as i16));
    request.put_slice(client_id.unwrap_or_default().as_bytes());
    if is_tagged {
        request.put_u8(0);
    }
    request.put_slice(body);
    request.freeze()
}

/// Reads a response's frame (without its length): the correlation id and the body.
///
/// # Errors
/// [`DecodeError`], also for bytes behind the body.
pub fn decode_response<M: Message>(frame: Bytes, api: ApiKey, version: i16) -> Result<(i32, M), DecodeError> {
    let mut d = trusted_decoder(frame);
    let correlation_id = d.i32()?;
    if api.response_header_version(version) >= 1 {
        d.no_tagged_fields()?;
    }
    let body = M::decode(&mut d, version)?;
    d.finish()?;
    Ok((correlation_id, body))
}

/// The bytes of one message alone.
///
/// # Errors
/// When `version` cannot carry it.
pub fn encode_data<M: Message>(message: &M, version: i16) -> Result<Bytes, EncodeError> {
    let mut e = Encoder::in_one_buffer(0, message.size(version)?)?;
    message.encode(&mut e, version);
    Ok(e.into_bytes())
}

/// Reads one message that fills `bytes`.
///
/// # Errors
/// [`DecodeError`], also for bytes behind it.
pub fn decode_data<M: Message>(bytes: Bytes, version: i16) -> Result<M, DecodeError> {
    let mut d = trusted_decoder(bytes);
    let message = M::decode(&mut d, version)?;
    d.finish()?;
    Ok(message)
}

/// A message behind the two bytes of its version: group records, consumer protocol.
///
/// # Errors
/// When `version` cannot carry it.
pub fn encode_versioned<M: Message>(message: &M, version: i16) -> Result<Bytes, EncodeError> {
    let mut e = Encoder::in_one_buffer(2, message.size(version)?)?;
    e.i16(version);
    message.encode(&mut e, version);
    Ok(e.into_bytes())
}

/// Reads the version, then the message that fills the rest.
///
/// # Errors
/// [`DecodeError`], also for bytes behind it.
pub fn decode_versioned<M: Message>(bytes: Bytes) -> Result<(i16, M), DecodeError> {
    let mut d = trusted_decoder(bytes);
    let version = d.i16()?;
    let message = M::decode(&mut d, version)?;
    d.finish()?;
    Ok((version, message))
}

/// For bytes of a peer or of our own disk: a budget that every honest message of this size meets.
fn trusted_decoder(bytes: Bytes) -> Decoder {
    const EXPANSION_MAX: usize = 64; // an empty string is one byte on the wire, a WireStr has 32
    let budget_bytes = bytes.len().saturating_mul(EXPANSION_MAX).saturating_add(4096);
    Decoder::new(bytes, budget_bytes)
}

fn frame_length(size_bytes: usize) -> Result<i32, EncodeError> {
    i32::try_from(size_bytes).map_err(|_| EncodeError::FrameTooLarge { size_bytes })
}
