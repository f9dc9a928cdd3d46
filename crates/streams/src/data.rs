//! The types that keys and values can have, and how they are encoded.

use bytes::Bytes;
use klamm_client::{Decode, Json};

use crate::checked::Findings;
use crate::record::Headers;

/// Any error. Closures, processors and encoders return it, so that `?` works in them.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// The headers in which Confluent's serializers can put the schema IDs of a key and a value.
pub(crate) const KEY_SCHEMA_ID_HEADER: &str = "__key_schema_id";
pub(crate) const VALUE_SCHEMA_ID_HEADER: &str = "__value_schema_id";

/// A type that can pass from one operator to the next. Every type that is `Clone` and `Send` qualifies.
///
/// A record is cloned only where a stream feeds several operators.
pub trait Payload: Clone + Send + 'static {}

impl<T: Clone + Send + 'static> Payload for T {}

/// A type that can be read from a topic, written to a topic, and kept in a store.
///
/// The implementations in this crate use the same bytes as Kafka's serializers:
///
/// | Type | Encoding |
/// |---|---|
/// | `String` | UTF-8 |
/// | `Vec<u8>`, [`Bytes`] | Unchanged |
/// | `bool` | One byte, 0 or 1 |
/// | `i16`, `i32`, `i64`, `u16`, `u32`, `u64`, `f32`, `f64` | Big-endian |
/// | [`Json<T>`] | JSON, using serde |
/// | [`Windowed<K>`] | The key, and then the start of the window |
/// | [`Session<K>`] | The key, and then the end and the start of the session |
/// | `Registered<T>` | Avro, JSON Schema or Protobuf, with the feature `schema-registry` |
/// | `Option<T>` | Null for `None`. No other type accepts null. |
/// | `()` | Null. It decodes from anything, so use it for keys that you ignore. |
///
/// A tuple of two to six such types has no counterpart in Kafka. Each element is written as its size in four bytes, or
/// -1 for null, and then its bytes.
///
/// `Json` and `Registered` sort each `HashMap` and `HashSet` in a key. They refuse infinity and NaN if these cannot be
/// read back, as in JSON.
///
/// # Examples
///
/// ```
/// use klamm_streams::{BoxError, Data, DataContext};
///
/// #[derive(Clone)]
/// struct Celsius(f64);
///
/// impl Data for Celsius {
///     fn encode(&self, out: &mut Vec<u8>, _: &DataContext<'_>) -> Result<(), BoxError> {
///         out.extend(self.0.to_string().bytes());
///         Ok(())
///     }
///
///     fn decode(bytes: &[u8], _: &DataContext<'_>) -> Result<Self, BoxError> {
///         Ok(Self(std::str::from_utf8(bytes)?.parse()?))
///     }
/// }
/// ```
pub trait Data: Payload {
    /// The number of bytes at the end of an encoded key that do not affect its partition.
    #[doc(hidden)]
    const UNPARTITIONED_BYTES: usize = 0;

    /// Whether the encoding contains a schema ID, which an ID in the record's headers would override.
    #[doc(hidden)]
    const HAS_SCHEMA_ID: bool = false;

    /// Appends the encoded value to `out`. It is not called for a value that [is null](Self::is_null).
    ///
    /// Equal keys must have equal bytes, because stores and partitions compare the bytes. Equal values need not.
    ///
    /// # Errors
    ///
    /// An implementation may return any error, which goes to the application's handler.
    fn encode(&self, out: &mut Vec<u8>, context: &DataContext<'_>) -> Result<(), BoxError>;

    /// Decodes a key or value that is not null.
    ///
    /// # Errors
    ///
    /// An implementation may return any error, which goes to the application's handler.
    fn decode(bytes: &[u8], context: &DataContext<'_>) -> Result<Self, BoxError>;

    /// Returns the value that stands for null, if the type has one.
    #[must_use]
    fn null() -> Option<Self> {
        None
    }

    /// Returns whether this value is written as null.
    fn is_null(&self) -> bool {
        false
    }
}

/// Where a key or value is read from or written to.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct DataContext<'a> {
    /// The topic. For a store, this is its changelog topic.
    pub topic: &'a str,
    /// Whether the data is a key rather than a value.
    pub is_key: bool,
    /// The headers of the record, or `None` for data in a store.
    pub headers: Option<&'a Headers>,
    #[cfg_attr(
        not(feature = "schema-registry"),
        allow(dead_code, reason = "only a registry is such a service")
    )]
    pub(crate) services: &'a Services,
    /// Whether the bytes are only compared with others, and never written.
    #[cfg_attr(
        not(feature = "schema-registry"),
        allow(dead_code, reason = "only a registry makes use of this")
    )]
    pub(crate) is_transient: bool,
    /// Whether the bytes may be decoded later, so that data which would not survive that must be refused.
    pub(crate) is_read_back: bool,
}

/// The services that encodings can use.
#[derive(Clone, Debug, Default)]
pub(crate) struct Services {
    #[cfg(feature = "schema-registry")]
    pub(crate) registry: Option<std::sync::Arc<crate::registry::Registry>>,
}

impl Services {
    pub(crate) fn keys<'a>(&'a self, topic: &'a str, headers: Option<&'a Headers>) -> DataContext<'a> {
        DataContext { topic, is_key: true, headers, services: self, is_transient: false, is_read_back: true }
    }

    pub(crate) fn values<'a>(&'a self, topic: &'a str, headers: Option<&'a Headers>) -> DataContext<'a> {
        DataContext { is_key: false, ..self.keys(topic, headers) }
    }
}

impl DataContext<'_> {
    /// Returns the encoded data, or `None` for null.
    pub(crate) fn encode<T: Data>(&self, data: &T) -> Result<Option<Vec<u8>>, BoxError> {
        /// Enough for most keys and aggregates, so that the buffer rarely has to grow.
        const CAPACITY_BYTES: usize = 56;
        if data.is_null() {
            return Ok(None);
        }
        let mut out = Vec::with_capacity(CAPACITY_BYTES);
        data.encode(&mut out, self)?;
        Ok(Some(out))
    }

    /// Decodes data that may be null.
    pub(crate) fn decode<T: Data>(&self, bytes: Option<&[u8]>) -> Result<T, BoxError> {
        match bytes {
            Some(bytes) => T::decode(bytes, self),
            None => T::null().ok_or_else(|| self.null_error()),
        }
    }

    fn null_error(&self) -> BoxError {
        if self.is_key {
            "the key is null; declare its type as an Option, or as () to ignore it".into()
        } else {
            "the value is null; declare its type as an Option to accept null".into()
        }
    }
}

/// The key of a windowed aggregate: the original key, and the window.
///
/// As in Java, the encoding does not contain the end of the window. Use [`TimeWindows::end_of`](crate::TimeWindows::end_of)
/// to get it. In an output topic, all windows of a key go to the same partition.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Windowed<K> {
    /// The key of the aggregated records.
    pub key: K,
    /// The start of the window, in milliseconds since the Unix epoch.
    pub start: i64,
}

impl<K> Windowed<K> {
    /// Creates the key of the window that begins at `start`.
    pub fn new(key: impl Into<K>, start: i64) -> Self {
        Self { key: key.into(), start }
    }
}

impl<K: Data> Data for Windowed<K> {
    const UNPARTITIONED_BYTES: usize = size_of::<i64>();
    const HAS_SCHEMA_ID: bool = K::HAS_SCHEMA_ID;

    fn encode(&self, out: &mut Vec<u8>, context: &DataContext<'_>) -> Result<(), BoxError> {
        if self.key.is_null() {
            return Err("the key inside a windowed key must not be null".into());
        }
        self.key.encode(out, context)?;
        out.extend(self.start.to_be_bytes());
        Ok(())
    }

    fn decode(bytes: &[u8], context: &DataContext<'_>) -> Result<Self, BoxError> {
        let (key, start) = bytes.split_last_chunk().ok_or("a windowed key must have at least 8 bytes")?;
        Ok(Self { key: K::decode(key, context)?, start: i64::from_be_bytes(*start) })
    }
}

/// The key of a session aggregate: the original key, and the times of the session's first and last records.
///
/// In an output topic, all sessions of a key go to the same partition.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Session<K> {
    /// The key of the aggregated records.
    pub key: K,
    /// The lowest timestamp in the session.
    pub start: i64,
    /// The highest timestamp in the session.
    pub end: i64,
}

impl<K> Session<K> {
    /// Creates the key of the session from `start` to `end`, both included.
    pub fn new(key: impl Into<K>, start: i64, end: i64) -> Self {
        Self { key: key.into(), start, end }
    }
}

impl<K: Data> Data for Session<K> {
    const UNPARTITIONED_BYTES: usize = 2 * size_of::<i64>();
    const HAS_SCHEMA_ID: bool = K::HAS_SCHEMA_ID;

    fn encode(&self, out: &mut Vec<u8>, context: &DataContext<'_>) -> Result<(), BoxError> {
        if self.key.is_null() {
            return Err("the key inside a session key must not be null".into());
        }
        self.key.encode(out, context)?;
        out.extend(self.end.to_be_bytes());
        out.extend(self.start.to_be_bytes());
        Ok(())
    }

    fn decode(bytes: &[u8], context: &DataContext<'_>) -> Result<Self, BoxError> {
        const TOO_SHORT: &str = "a session key must have at least 16 bytes";
        let (rest, start) = bytes.split_last_chunk().ok_or(TOO_SHORT)?;
        let (key, end) = rest.split_last_chunk().ok_or(TOO_SHORT)?;
        Ok(Self {
            key: K::decode(key, context)?,
            start: i64::from_be_bytes(*start),
            end: i64::from_be_bytes(*end),
        })
    }
}

impl<T: Data> Data for Option<T> {
    const UNPARTITIONED_BYTES: usize = T::UNPARTITIONED_BYTES;
    const HAS_SCHEMA_ID: bool = T::HAS_SCHEMA_ID;

    fn encode(&self, out: &mut Vec<u8>, context: &DataContext<'_>) -> Result<(), BoxError> {
        self.as_ref().map_or(Ok(()), |data| data.encode(out, context))
    }

    fn decode(bytes: &[u8], context: &DataContext<'_>) -> Result<Self, BoxError> {
        T::decode(bytes, context).map(Some)
    }

    fn null() -> Option<Self> {
        Some(None)
    }

    fn is_null(&self) -> bool {
        self.as_ref().is_none_or(T::is_null)
    }
}

impl Data for () {
    fn encode(&self, _: &mut Vec<u8>, _: &DataContext<'_>) -> Result<(), BoxError> {
        Ok(())
    }

    fn decode(_: &[u8], _: &DataContext<'_>) -> Result<Self, BoxError> {
        Ok(())
    }

    fn null() -> Option<Self> {
        Some(())
    }

    fn is_null(&self) -> bool {
        true
    }
}

impl<T: serde::Serialize + serde::de::DeserializeOwned + Payload> Data for Json<T> {
    fn encode(&self, out: &mut Vec<u8>, context: &DataContext<'_>) -> Result<(), BoxError> {
        let start = out.len();
        let findings = Findings::new(context.is_key);
        serde_json::to_writer(&mut *out, &findings.watch(&self.0))?;

        if findings.has_doubts() && context.is_read_back {
            findings.verify(serde_json::from_slice::<T>(&out[start..]))?;
        }
        Ok(())
    }

    fn decode(bytes: &[u8], _: &DataContext<'_>) -> Result<Self, BoxError> {
        Ok(Self(serde_json::from_slice(bytes)?))
    }
}

impl Data for bool {
    fn encode(&self, out: &mut Vec<u8>, _: &DataContext<'_>) -> Result<(), BoxError> {
        out.push((*self).into());
        Ok(())
    }

    fn decode(bytes: &[u8], _: &DataContext<'_>) -> Result<Self, BoxError> {
        match bytes {
            [0] => Ok(false),
            [1] => Ok(true),
            _ => Err("a bool must be a single byte that is 0 or 1".into()),
        }
    }
}

impl Data for Bytes {
    fn encode(&self, out: &mut Vec<u8>, _: &DataContext<'_>) -> Result<(), BoxError> {
        out.extend_from_slice(self);
        Ok(())
    }

    fn decode(bytes: &[u8], _: &DataContext<'_>) -> Result<Self, BoxError> {
        Ok(Self::copy_from_slice(bytes))
    }
}

/// Implements [`Data`] for types that the client can decode. `$bytes` is the method that returns their bytes.
macro_rules! as_in_the_client {
    ($bytes:ident: $($type:ty),*) => {$(
        impl Data for $type {
            #[inline]
            fn encode(&self, out: &mut Vec<u8>, _: &DataContext<'_>) -> Result<(), BoxError> {
                out.extend_from_slice(&self.$bytes()[..]);
                Ok(())
            }

            #[inline]
            fn decode(bytes: &[u8], _: &DataContext<'_>) -> Result<Self, BoxError> {
                Decode::decode(Some(bytes))
            }
        }
    )*};
}
as_in_the_client!(as_bytes: String);
as_in_the_client!(as_slice: Vec<u8>);
as_in_the_client!(to_be_bytes: i16, i32, i64, u16, u32, u64, f32, f64);
