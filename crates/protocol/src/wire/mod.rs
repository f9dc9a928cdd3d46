//! The wire encoding of Kafka's messages.
//!
//! A [`Source`] yields values and a [`Sink`] accepts them. Every generated structure reads from a source and
//! writes to a sink, field by field, for a given version. [`Decoder`] is the source for untrusted bytes.
//! [`Sizer`] and [`Encoder`] are the sinks: a message is measured first and then written into one buffer of
//! exactly that size. Record bytes are decoded as slices of the input, and are passed alongside the buffer
//! when encoding.
//!
//! This module does not deal with record batches or sockets, and it does not choose the error code for a bad
//! request.
//!
//! **Invariant:** no length from the wire sizes an allocation. An element count must fit in the remaining
//! bytes, and the memory needed for the elements is charged to a budget.

mod decoder;
mod encoder;
mod erased;
mod error;
mod frame;
mod sizer;
mod text;
mod value;

#[cfg(feature = "arbitrary")]
pub mod arbitrary;
#[cfg(test)]
mod frame_tests;

pub use decoder::Decoder;
pub use encoder::{Encoder, Outcome, Part};
pub use erased::{AnyMessage, AnyRequest, AnyResponse, ResponseDecoder};
pub use error::{DecodeError, EncodeError};
pub use frame::{
    RequestHeader, ResponseLimits, decode_data, decode_request_body, decode_response, decode_response_with,
    decode_versioned, embedded_request, encode_data, encode_limited_response, encode_request,
    encode_request_parts, encode_response, encode_versioned,
};
pub use sizer::{INLINE_RECORDS_BYTES_MAX, MessageSize, Sizer};
pub use text::WireStr;
pub use value::{Records, Sink, Source, Structure, Value};

use std::ops::RangeInclusive;

use crate::api_key::ApiKey;

/// A complete message, which is the body of a request or response or the value of a record.
pub trait Message: Structure + Send + Sync + 'static {
    /// Kafka's name for the message, used in logs and errors.
    const NAME: &'static str;
    /// All versions in the schema, including unstable ones. [`ApiKey::versions`] gives the versions that are
    /// served.
    const VERSIONS: RangeInclusive<i16>;

    /// Reads one message and advances `d` past it.
    ///
    /// # Errors
    /// Returns a [`DecodeError`] if the bytes are not a valid message of this type. Decoding never panics.
    fn decode(d: &mut Decoder, version: i16) -> Result<Self, DecodeError>;

    /// Returns the exact encoded size in `version`.
    ///
    /// # Errors
    /// Returns an [`EncodeError`] if `version` cannot represent the values.
    fn size(&self, version: i16) -> Result<MessageSize, EncodeError>;

    /// Writes a message that [`Message::size`] has accepted for this version.
    ///
    /// # Panics
    /// Panics if [`Message::size`] would reject the message.
    fn encode(&self, e: &mut Encoder, version: i16);
}

/// The body of a request, linked to its response type.
pub trait Request: Message {
    /// The API that the request belongs to.
    const API_KEY: ApiKey;
    /// The body of the response, which uses the same version.
    type Response: Message;
}

/// Implements [`Message`] for a generated structure. This is a macro so that the code is compiled in this
/// crate.
macro_rules! message {
    ($name:ident, $versions:expr) => {
        impl $crate::wire::Message for $name {
            const NAME: &'static str = stringify!($name);
            const VERSIONS: std::ops::RangeInclusive<i16> = $versions;

            fn decode(
                d: &mut $crate::wire::Decoder,
                version: i16,
            ) -> Result<Self, $crate::wire::DecodeError> {
                d.check_version::<Self>(version)?;
                Self::read(d, version)
            }

            fn size(&self, version: i16) -> Result<$crate::wire::MessageSize, $crate::wire::EncodeError> {
                $crate::wire::Sizer::measure(self, version)
            }

            fn encode(&self, e: &mut $crate::wire::Encoder, version: i16) {
                self.write(e, version).expect("size() has accepted the message");
            }
        }
    };
}
pub(crate) use message;
