//! Keys and values to and from bytes, as Kafka's own serializers have them.

use bytes::Bytes;

/// Why a key or value could not be encoded or decoded.
pub type EncodingError = Box<dyn std::error::Error + Send + Sync>;

/// What can be a key or a value: bytes, text, numbers (big-endian), [`Json`]; `None` and `()` are null.
pub trait Encode {
    /// Its bytes, or `None` for null. What has none of its own writes them to `scratch`, which is empty.
    ///
    /// # Errors
    /// Any; the record is not sent.
    fn encode<'a>(&'a self, scratch: &'a mut Vec<u8>) -> Result<Option<&'a [u8]>, EncodingError>;
}

/// What a key or a value can be read as. Null is an error, except for an `Option`.
pub trait Decode<'a>: Sized {
    /// Reads `bytes`, which are `None` for null.
    ///
    /// # Errors
    /// Any; it concerns that record alone.
    fn decode(bytes: Option<&'a [u8]>) -> Result<Self, EncodingError>;
}

macro_rules! as_they_are {
    ($($type:ty),*) => {$(
        impl Encode for $type {
            #[inline]
            fn encode<'a>(&'a self, _: &'a mut Vec<u8>) -> Result<Option<&'a [u8]>, EncodingError> {
                Ok(Some(self.as_ref()))
            }
        }
    )*};
}
as_they_are!([u8], Vec<u8>, Bytes, str, String);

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
                let wrong = |_| format!("{} bytes are no {}", bytes.len(), stringify!($type));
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
        Ok(bytes.ok_or("it is null; an Option takes that")?)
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

/// A key or value as JSON, by serde.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Json<T>(pub T);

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
