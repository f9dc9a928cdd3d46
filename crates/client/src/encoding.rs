//! Converts keys and values to and from bytes, in the same formats as Kafka's built-in serializers.

use bytes::Bytes;

/// The error returned when a key or value cannot be encoded or decoded.
pub type EncodingError = Box<dyn std::error::Error + Send + Sync>;

/// A type that can be written as the key or value of a record.
///
/// This crate implements it for these types:
///
/// - Byte slices, arrays and buffers are written unchanged, and strings are written as UTF-8.
/// - Numbers are written in big-endian byte order.
/// - [`Json`] serializes the value that it wraps.
/// - `None` and `()` are written as null.
///
/// Implement it for your own types to use another format.
pub trait Encode {
    /// Returns the encoded bytes, or `None` for null.
    ///
    /// A type that already holds its bytes can return them directly. Any other type writes them to `scratch`,
    /// which is empty on entry, and returns that.
    ///
    /// # Errors
    ///
    /// An implementation may return any error. The record is then not sent.
    fn encode<'a>(&'a self, scratch: &'a mut Vec<u8>) -> Result<Option<&'a [u8]>, EncodingError>;
}

/// A type that the key or value of a record can be read as.
///
/// The lifetime lets a type such as `&str` borrow from the record instead of copying. The implementations in
/// this crate fail on a null key or value, unless you decode into an `Option`.
pub trait Decode<'a>: Sized {
    /// Decodes `bytes`, which is `None` for a null key or value.
    ///
    /// # Errors
    ///
    /// An implementation may return any error. It affects only that record.
    fn decode(bytes: Option<&'a [u8]>) -> Result<Self, EncodingError>;
}

macro_rules! raw_bytes {
    ($($type:ty),*) => {$(
        impl Encode for $type {
            #[inline]
            fn encode<'a>(&'a self, _: &'a mut Vec<u8>) -> Result<Option<&'a [u8]>, EncodingError> {
                Ok(Some(self.as_ref()))
            }
        }
    )*};
}
raw_bytes!([u8], Vec<u8>, Bytes, str, String);

macro_rules! big_endian {
    ($($type:ty),*) => {$(
        impl Encode for $type {
            fn encode<'a>(&'a self, scratch: &'a mut Vec<u8>) -> Result<Option<&'a [u8]>, EncodingError> {
                scratch.extend(self.to_be_bytes());
                Ok(Some(scratch))
            }
        }

        impl Decode<'_> for $type {
            fn decode(bytes: Option<&[u8]>) -> Result<Self, EncodingError> {
                let bytes = <&[u8]>::decode(bytes)?;
                let wrong = |_| format!("cannot decode {} bytes as {}", bytes.len(), stringify!($type));
                Ok(Self::from_be_bytes(bytes.try_into().map_err(wrong)?))
            }
        }
    )*};
}
big_endian!(i16, i32, i64, u16, u32, u64, f32, f64);

impl<const N: usize> Encode for [u8; N] {
    fn encode<'a>(&'a self, _: &'a mut Vec<u8>) -> Result<Option<&'a [u8]>, EncodingError> {
        Ok(Some(self))
    }
}

impl Encode for () {
    #[inline]
    fn encode<'a>(&'a self, _: &'a mut Vec<u8>) -> Result<Option<&'a [u8]>, EncodingError> {
        Ok(None)
    }
}

impl<T: Encode + ?Sized> Encode for &T {
    fn encode<'a>(&'a self, scratch: &'a mut Vec<u8>) -> Result<Option<&'a [u8]>, EncodingError> {
        T::encode(self, scratch)
    }
}

impl<T: Encode> Encode for Option<T> {
    fn encode<'a>(&'a self, scratch: &'a mut Vec<u8>) -> Result<Option<&'a [u8]>, EncodingError> {
        self.as_ref().map_or(Ok(None), |value| value.encode(scratch))
    }
}

impl<'a> Decode<'a> for &'a [u8] {
    fn decode(bytes: Option<&'a [u8]>) -> Result<Self, EncodingError> {
        Ok(bytes.ok_or("the data is null; decode it as an Option to accept null")?)
    }
}

impl<'a> Decode<'a> for &'a str {
    fn decode(bytes: Option<&'a [u8]>) -> Result<Self, EncodingError> {
        Ok(std::str::from_utf8(Decode::decode(bytes)?)?)
    }
}

impl Decode<'_> for String {
    fn decode(bytes: Option<&[u8]>) -> Result<Self, EncodingError> {
        <&str>::decode(bytes).map(str::to_owned)
    }
}

impl Decode<'_> for Vec<u8> {
    fn decode(bytes: Option<&[u8]>) -> Result<Self, EncodingError> {
        <&[u8]>::decode(bytes).map(<[u8]>::to_vec)
    }
}

impl<'a, T: Decode<'a>> Decode<'a> for Option<T> {
    fn decode(bytes: Option<&'a [u8]>) -> Result<Self, EncodingError> {
        bytes.map(|_| T::decode(bytes)).transpose()
    }
}

/// A wrapper that encodes or decodes a key or value as JSON, using serde. It dereferences to the value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Json<T>(pub T);

impl<T> std::ops::Deref for Json<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T> std::ops::DerefMut for Json<T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.0
    }
}

impl<T: serde::Serialize> Encode for Json<T> {
    fn encode<'a>(&'a self, scratch: &'a mut Vec<u8>) -> Result<Option<&'a [u8]>, EncodingError> {
        serde_json::to_writer(&mut *scratch, &self.0)?;
        Ok(Some(scratch))
    }
}

impl<'a, T: serde::Deserialize<'a>> Decode<'a> for Json<T> {
    fn decode(bytes: Option<&'a [u8]>) -> Result<Self, EncodingError> {
        Ok(Self(serde_json::from_slice(Decode::decode(bytes)?)?))
    }
}
