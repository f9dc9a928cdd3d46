//! Estimates the memory needed to handle a request, before the request is decoded.
//!
//! A response usually has one entry for each array element of its request, and an entry may repeat the names
//! of the structures that enclose it. For example, a partition's error message names its topic. A request of
//! a few KiB can therefore produce a response of gigabytes. The estimate follows the message's schema and
//! charges for this amplification, so it covers every API and version without code for each one.
//!
//! The estimate does not cover the server state that a response reports, such as all partitions of a topic.
//!
//! **Invariants:** the estimator allocates nothing. Every request that [`Decoder`] accepts either has an
//! estimate or exceeds the limit.

use bytes::Bytes;

use crate::api_key::ApiKey;
use crate::ids::Uuid;
use crate::messages;
use crate::wire::{DecodeError, Decoder, Source, Structure, Value, WireStr};

/// The charge for one array element: its decoded form, its entry in the response, and an error message of
/// ordinary length.
pub const ITEM_COST_BYTES: usize = 512;
/// The response for a created topic includes all of the topic's configuration values.
const CREATED_TOPIC_COST_BYTES: usize = 8 * 1024;
/// A string is copied into a command, into a message and into the encoded response.
const STRING_COPIES: usize = 3;

/// Returns the estimate in bytes for the request whose body is the unread part of `body`. The estimate does
/// not include the request's own bytes.
///
/// # Errors
/// Returns [`DecodeError::BudgetExceeded`] as soon as the estimate exceeds `bytes_max`, and other errors if
/// the body is malformed.
pub fn request_cost(
    api: ApiKey,
    version: i16,
    body: &Decoder,
    bytes_max: usize,
) -> Result<usize, DecodeError> {
    let surcharge_bytes = if api == ApiKey::CreateTopics { CREATED_TOPIC_COST_BYTES } else { 0 };
    let mut estimator =
        Estimator { rest: body.rest(), cost_bytes: 0, bytes_max, names_bytes: 0, surcharge_bytes };
    macro_rules! read {
        ($(($api:ident, $module:ident, $request:ident, $response:ident))*) => {
            match api {
                $(ApiKey::$api => messages::$module::$request::read(&mut estimator, version).map(drop)?,)*
            }
        };
    }
    messages::for_each_api!(read);
    Ok(estimator.cost_bytes)
}

/// A source that skips over values and adds up their cost. All strings and arrays that it yields are empty.
struct Estimator<'a> {
    rest: &'a [u8],
    cost_bytes: usize,
    bytes_max: usize,
    /// The length of the strings in the structures that enclose the current position.
    names_bytes: usize,
    /// An extra charge for each element of the first array.
    surcharge_bytes: usize,
}

impl<'a> Estimator<'a> {
    fn charge(&mut self, wanted_bytes: usize) -> Result<(), DecodeError> {
        let left_bytes = self.bytes_max - self.cost_bytes;
        if wanted_bytes > left_bytes {
            return Err(DecodeError::BudgetExceeded { wanted_bytes, left_bytes });
        }
        self.cost_bytes += wanted_bytes;
        Ok(())
    }

    fn take(&mut self, wanted_bytes: usize) -> Result<&'a [u8], DecodeError> {
        let left_bytes = self.rest.len();
        self.rest.split_off(..wanted_bytes).ok_or(DecodeError::Truncated { wanted_bytes, left_bytes })
    }

    fn fixed<const N: usize>(&mut self) -> Result<[u8; N], DecodeError> {
        Ok(self.take(N)?.try_into().expect("`take` returns exactly N bytes"))
    }

    fn uvarint(&mut self) -> Result<usize, DecodeError> {
        let mut value: u32 = 0;
        for shift in [0, 7, 14, 21, 28] {
            let [byte] = self.fixed()?;
            value |= u32::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Ok(value as usize);
            }
        }
        Err(DecodeError::InvalidVarint)
    }

    /// Reads the length of an array or a byte string. Null counts as empty.
    fn length(&mut self, flexible: bool) -> Result<usize, DecodeError> {
        match flexible {
            true => Ok(self.uvarint()?.saturating_sub(1)),
            false => Ok(usize::try_from(self.i32()?).unwrap_or(0)),
        }
    }

    /// Reads the length of an array and charges for its elements.
    #[inline(never)]
    fn begin_array(&mut self, flexible: bool, element_bytes: usize) -> Result<usize, DecodeError> {
        let count = self.length(flexible)?;
        if count > self.rest.len() {
            return Err(DecodeError::ArrayTooLong { count, left_bytes: self.rest.len() });
        }
        // Arrays of single bytes, such as acknowledgement types, are plain data without entries in the
        // response.
        let each_bytes = if element_bytes == 1 { 1 } else { ITEM_COST_BYTES + self.names_bytes };
        let surcharge_bytes = std::mem::take(&mut self.surcharge_bytes);
        self.charge(count.saturating_mul(each_bytes + surcharge_bytes))?;
        Ok(count)
    }
}

macro_rules! fixed_width {
    ($($type:ident)*) => {$(
        fn $type(&mut self) -> Result<$type, DecodeError> {
            Ok($type::from_be_bytes(self.fixed()?))
        }
    )*};
}

impl Source for Estimator<'_> {
    fixed_width! { i8 i16 u16 i32 u32 i64 f64 }

    fn bool(&mut self) -> Result<bool, DecodeError> {
        Ok(self.i8()? != 0)
    }

    fn uuid(&mut self) -> Result<Uuid, DecodeError> {
        Ok(Uuid::from_bytes(self.fixed()?))
    }

    #[inline(never)]
    fn nullable_string(&mut self, flexible: bool) -> Result<Option<WireStr>, DecodeError> {
        let length = if flexible { self.length(true)? } else { usize::try_from(self.i16()?).unwrap_or(0) };
        self.take(length)?;
        self.names_bytes += length;
        self.charge(STRING_COPIES * length)?;
        Ok(Some(WireStr::default()))
    }

    #[inline(never)]
    fn nullable_bytes(&mut self, flexible: bool) -> Result<Option<Bytes>, DecodeError> {
        let length = self.length(flexible)?;
        self.take(length)?;
        Ok(Some(Bytes::new()))
    }

    fn nullable_array<T: Value>(
        &mut self,
        flexible: bool,
        version: i16,
    ) -> Result<Option<Vec<T>>, DecodeError> {
        let enclosing_names_bytes = self.names_bytes;
        for _ in 0..self.begin_array(flexible, size_of::<T>())? {
            T::get(self, flexible, version)?;
            self.names_bytes = enclosing_names_bytes;
        }
        Ok(Some(Vec::new()))
    }

    fn presence(&mut self, in_tag: bool) -> Result<bool, DecodeError> {
        if in_tag { Ok(self.uvarint()? > 0) } else { Ok(self.i8()? >= 0) }
    }

    #[inline(never)]
    fn no_tagged_fields(&mut self) -> Result<(), DecodeError> {
        self.tagged_fields(|_, _| Ok(false))
    }

    fn tagged_fields(
        &mut self,
        mut field: impl FnMut(&mut Self, u32) -> Result<bool, DecodeError>,
    ) -> Result<(), DecodeError> {
        for _ in 0..self.uvarint()? {
            let tag = self.uvarint()? as u32;
            let size = self.uvarint()?;
            let value = self.take(size)?;
            let after = std::mem::replace(&mut self.rest, value);
            field(self, tag)?;
            self.rest = after;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::messages::describe_producers::{DescribeProducersRequest, TopicRequest};
    use crate::wire::{Request, encode_data};

    fn estimate<R: Request>(request: &R, version: i16, bytes_max: usize) -> Result<usize, DecodeError> {
        let body = Decoder::new(encode_data(request, version).unwrap(), 0);
        request_cost(R::API_KEY, version, &body, bytes_max)
    }

    #[test]
    fn a_name_is_charged_for_each_element_below_it_and_not_for_its_siblings() {
        let topic = |name_bytes, count| TopicRequest {
            name: "x".repeat(name_bytes).into(),
            partition_indexes: vec![0; count],
        };
        let request = DescribeProducersRequest { topics: vec![topic(1_000, 10), topic(5, 20)] };
        let expected = 32 * ITEM_COST_BYTES + (10 + STRING_COPIES) * 1_000 + (20 + STRING_COPIES) * 5;
        assert_eq!(estimate(&request, 0, expected), Ok(expected));
        assert!(matches!(estimate(&request, 0, expected - 1), Err(DecodeError::BudgetExceeded { .. })));
    }
}
