//! Headers and complete frames. A frame is a four-byte length, a header and a body.

use bytes::{BufMut, Bytes, BytesMut};

use super::{
    AnyMessage, AnyRequest, DecodeError, Decoder, EncodeError, Encoder, Message, MessageSize, Outcome, Part,
    Request, Sink, Source, WireStr,
};
use crate::api_key::ApiKey;

/// The header that starts every request. The API version decides whether it is header version 1, or version 2
/// with tagged fields.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RequestHeader {
    /// See [`ApiKey::from_code`].
    pub api_key: i16,
    /// The version of the request body.
    pub api_version: i16,
    /// The ID that the response echoes.
    pub correlation_id: i32,
    /// The name that the client gives itself.
    pub client_id: Option<WireStr>,
}

impl RequestHeader {
    /// Reads a header and leaves `d` at the start of the body.
    ///
    /// If the API key or version is unknown, the start of the body is also unknown. The first eight bytes
    /// have the same layout in every version, however, so this still returns the key, version and correlation
    /// ID. The caller can then respond or close the connection.
    ///
    /// # Errors
    /// Returns an error if there are fewer than eight bytes, or if the header of a known key and version is
    /// malformed.
    pub fn decode(d: &mut Decoder) -> Result<Self, DecodeError> {
        let api_key = d.i16()?;
        let api_version = d.i16()?;
        let correlation_id = d.i32()?;
        let supported_api = ApiKey::from_code(api_key).filter(|key| key.versions().contains(&api_version));
        let Some(key) = supported_api else {
            // Every header version so far has the client ID here, and never with a compact length.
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

/// Reads the body that follows a header. Trailing bytes are ignored, as in Kafka. librdkafka depends on this:
/// in flexible versions, its Metadata request for all topics still takes up the space of a four-byte count.
///
/// # Errors
/// Returns a [`DecodeError`] if the body is malformed.
pub fn decode_request_body<R: Request>(d: &mut Decoder, version: i16) -> Result<R, DecodeError> {
    R::decode(d, version)
}

/// Encodes a complete response frame, including its length. Records larger than
/// [`super::INLINE_RECORDS_BYTES_MAX`] become separate parts.
///
/// # Errors
/// Returns an error if `version` cannot represent `body`.
pub fn encode_response(
    body: &dyn AnyMessage,
    api: ApiKey,
    version: i16,
    correlation_id: i32,
) -> Result<Vec<Part>, EncodeError> {
    let limits = ResponseLimits { throttle_time_ms: 0, inline_bytes_max: usize::MAX };
    encode_limited_response(body, api, version, correlation_id, limits).map(|(parts, _)| parts)
}

/// The limits that a server imposes on a response.
#[derive(Clone, Copy, Debug)]
pub struct ResponseLimits {
    /// The response reports at least this throttle time.
    pub throttle_time_ms: i32,
    /// The largest buffer that may be allocated for the response. Records that are sent as separate parts do
    /// not count.
    pub inline_bytes_max: usize,
}

/// Like [`encode_response`], but applies `limits` and also returns the response's [`Outcome`].
///
/// # Errors
/// Returns an error if `version` cannot represent `body`. If the response is too large, returns
/// [`EncodeError::FrameTooLarge`] before allocating anything.
pub fn encode_limited_response(
    body: &dyn AnyMessage,
    api: ApiKey,
    version: i16,
    correlation_id: i32,
    limits: ResponseLimits,
) -> Result<(Vec<Part>, Outcome), EncodeError> {
    let is_tagged = api.response_header_version(version) >= 1;
    let header_bytes = 4 + usize::from(is_tagged);
    let size = body.size_in(version)?;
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
    body.encode_in(&mut e, version);
    let outcome = e.outcome;
    Ok((e.into_parts(), outcome))
}

/// Encodes a complete request frame, including its length, into one buffer.
///
/// # Errors
/// Returns an error if `version` cannot represent `body`, or if its records are not in memory.
pub fn encode_request(
    body: &dyn AnyRequest,
    version: i16,
    correlation_id: i32,
    client_id: Option<&str>,
) -> Result<Bytes, EncodeError> {
    let client_id = client_id.map(|text| WireStr::from(text.to_owned()));
    Ok(write_request(body, version, correlation_id, client_id.as_ref(), Encoder::in_one_buffer)?.into_bytes())
}

/// Encodes a complete request frame, including its length. Records larger than
/// [`super::INLINE_RECORDS_BYTES_MAX`] become separate parts and are not copied.
///
/// # Errors
/// Returns an error if `version` cannot represent `body`.
pub fn encode_request_parts(
    body: &dyn AnyRequest,
    version: i16,
    correlation_id: i32,
    client_id: &WireStr,
) -> Result<Vec<Part>, EncodeError> {
    let encoder = |header_bytes, size| Ok(Encoder::with_parts(header_bytes, size));
    Ok(write_request(body, version, correlation_id, Some(client_id), encoder)?.into_parts())
}

fn write_request(
    body: &dyn AnyRequest,
    version: i16,
    correlation_id: i32,
    client_id: Option<&WireStr>,
    encoder: fn(usize, MessageSize) -> Result<Encoder, EncodeError>,
) -> Result<Encoder, EncodeError> {
    let is_tagged = body.api().request_header_version(version) >= 2;
    let header_bytes = 10 + client_id.map_or(0, |text| text.len()) + usize::from(is_tagged);
    let size = body.size_in(version)?;
    let mut e = encoder(4 + header_bytes, size)?;
    e.i32(frame_length(header_bytes + size.total_bytes())?);
    e.i16(body.api().code());
    e.i16(version);
    e.i32(correlation_id);
    e.nullable_string(client_id, false)?;
    if is_tagged {
        e.tag_count([]);
    }
    body.encode_in(&mut e, version);
    Ok(e)
}

/// Reassembles a received request without its length prefix, which is the form that an Envelope request
/// carries. The header's tagged fields are omitted.
#[must_use]
pub fn embedded_request(header: &RequestHeader, body: &Bytes) -> Bytes {
    let client_id = header.client_id.as_deref();
    let is_tagged = ApiKey::from_code(header.api_key)
        .is_some_and(|api| api.request_header_version(header.api_version) >= 2);
    let mut request = BytesMut::with_capacity(11 + client_id.map_or(0, str::len) + body.len());
    request.put_i16(header.api_key);
    request.put_i16(header.api_version);
    request.put_i32(header.correlation_id);
    // The cast is safe because the client ID was decoded from a two-byte length.
    request.put_i16(client_id.map_or(-1, |text| text.len() as i16));
    request.put_slice(client_id.unwrap_or_default().as_bytes());
    if is_tagged {
        request.put_u8(0);
    }
    request.put_slice(body);
    request.freeze()
}

/// Decodes a response frame that has no length prefix. Returns the correlation ID and the body.
///
/// # Errors
/// Returns a [`DecodeError`] if the frame is malformed or has trailing bytes.
pub fn decode_response<M: Message>(frame: Bytes, api: ApiKey, version: i16) -> Result<(i32, M), DecodeError> {
    decode_response_with(frame, api, version, M::decode)
}

/// Like [`decode_response`], but `decode` reads the body.
///
/// # Errors
/// Returns a [`DecodeError`] if the frame is malformed or has trailing bytes.
pub fn decode_response_with<T>(
    frame: Bytes,
    api: ApiKey,
    version: i16,
    decode: fn(&mut Decoder, i16) -> Result<T, DecodeError>,
) -> Result<(i32, T), DecodeError> {
    let mut d = trusted_decoder(frame);
    let correlation_id = d.i32()?;
    if api.response_header_version(version) >= 1 {
        d.no_tagged_fields()?;
    }
    let body = decode(&mut d, version)?;
    d.finish()?;
    Ok((correlation_id, body))
}

/// Encodes one message without a length or header.
///
/// # Errors
/// Returns an error if `version` cannot represent the message.
pub fn encode_data(message: &dyn AnyMessage, version: i16) -> Result<Bytes, EncodeError> {
    let mut e = Encoder::in_one_buffer(0, message.size_in(version)?)?;
    message.encode_in(&mut e, version);
    Ok(e.into_bytes())
}

/// Decodes one message that takes up all of `bytes`.
///
/// # Errors
/// Returns a [`DecodeError`] if the message is malformed or has trailing bytes.
pub fn decode_data<M: Message>(bytes: Bytes, version: i16) -> Result<M, DecodeError> {
    let mut d = trusted_decoder(bytes);
    let message = M::decode(&mut d, version)?;
    d.finish()?;
    Ok(message)
}

/// Encodes a message prefixed by its two-byte version, as used in group records and the consumer protocol.
///
/// # Errors
/// Returns an error if `version` cannot represent the message.
pub fn encode_versioned(message: &dyn AnyMessage, version: i16) -> Result<Bytes, EncodeError> {
    let mut e = Encoder::in_one_buffer(2, message.size_in(version)?)?;
    e.i16(version);
    message.encode_in(&mut e, version);
    Ok(e.into_bytes())
}

/// Decodes a two-byte version and then a message that takes up the rest of `bytes`.
///
/// # Errors
/// Returns a [`DecodeError`] if the message is malformed or has trailing bytes.
pub fn decode_versioned<M: Message>(bytes: Bytes) -> Result<(i16, M), DecodeError> {
    let mut d = trusted_decoder(bytes);
    let version = d.i16()?;
    let message = M::decode(&mut d, version)?;
    d.finish()?;
    Ok((version, message))
}

/// Creates a decoder for bytes from a peer or from the local disk. Its budget is enough for any legitimate
/// message of this size.
fn trusted_decoder(bytes: Bytes) -> Decoder {
    const EXPANSION_MAX: usize = 64; // An empty string is 1 byte on the wire, and a `WireStr` is 32.
    let budget_bytes = bytes.len().saturating_mul(EXPANSION_MAX).saturating_add(4096);
    Decoder::new(bytes, budget_bytes)
}

fn frame_length(size_bytes: usize) -> Result<i32, EncodeError> {
    i32::try_from(size_bytes).map_err(|_| EncodeError::FrameTooLarge { size_bytes })
}
