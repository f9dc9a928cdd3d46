//! Messages without their types.
//!
//! There are about 200 requests and responses, and code that is generic over them is compiled once for each. Code that only
//! frames, sends or retries a message takes one of these types instead.

use std::any::Any;

use super::{DecodeError, Decoder, EncodeError, Encoder, Message, MessageSize, Request};
use crate::api_key::ApiKey;

/// A [`Message`] of any type, which can be encoded.
pub trait AnyMessage: Send + Sync {
    /// See [`Message::size`].
    fn size_in(&self, version: i16) -> Result<MessageSize, EncodeError>;
    /// See [`Message::encode`].
    fn encode_in(&self, e: &mut Encoder, version: i16);
}

impl<M: Message> AnyMessage for M {
    fn size_in(&self, version: i16) -> Result<MessageSize, EncodeError> {
        self.size(version)
    }

    fn encode_in(&self, e: &mut Encoder, version: i16) {
        self.encode(e, version);
    }
}

/// A [`Request`] of any type.
pub trait AnyRequest: AnyMessage {
    /// See [`Request::API_KEY`].
    fn api(&self) -> ApiKey;
    /// Returns the function that decodes the body of the response.
    fn response_decoder(&self) -> ResponseDecoder;
}

/// Decodes the body of one API's response in a given version.
pub type ResponseDecoder = fn(&mut Decoder, i16) -> Result<AnyResponse, DecodeError>;

impl<R: Request> AnyRequest for R {
    fn api(&self) -> ApiKey {
        R::API_KEY
    }

    fn response_decoder(&self) -> ResponseDecoder {
        |d, version| R::Response::decode(d, version).map(|body| AnyResponse(Box::new(body)))
    }
}

/// The decoded response to an [`AnyRequest`]. Its methods panic unless `R` is the type of that request.
#[derive(Debug)]
pub struct AnyResponse(Box<dyn Any + Send>);

impl AnyResponse {
    /// Returns the response with its type.
    #[must_use]
    pub fn into_typed<R: Request>(self) -> R::Response {
        *self.0.downcast().expect("the response belongs to a request of this type")
    }

    /// Borrows the response with its type.
    pub fn typed<R: Request>(&mut self) -> &mut R::Response {
        self.0.downcast_mut().expect("the response belongs to a request of this type")
    }
}
