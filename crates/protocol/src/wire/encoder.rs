//! Encodes values into one buffer of exactly the right size. Large records are kept as separate parts.

use bytes::Bytes;

use super::sizer::{Sizer, needs_separate_part};
use super::{EncodeError, MessageSize, Records, Sink, Value};

/// A contiguous part of an encoded response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Part {
    /// Bytes in memory.
    Bytes(Bytes),
    /// Bytes that the sender reads from the location identified by a [`Records::External`].
    External {
        /// The number of bytes.
        len_bytes: u32,
        /// The tag of the [`Records::External`] value.
        tag: u32,
    },
}

impl Part {
    /// Returns the number of bytes that the part takes on the wire.
    #[must_use]
    pub fn len_bytes(&self) -> usize {
        match self {
            Self::Bytes(bytes) => bytes.len(),
            Self::External { len_bytes, .. } => *len_bytes as usize,
        }
    }
}

/// The fields that responses of all APIs have in common, collected while a response is encoded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Outcome {
    /// The first non-zero error code, at the top level or in any nested structure.
    pub error_code: i16,
    /// The time for which the client should back off (KIP-219).
    pub throttle_time_ms: i32,
}

/// The sink that writes bytes.
#[derive(Debug)]
pub struct Encoder {
    buffer: Vec<u8>,
    /// The separate parts, each with the buffer position at which it is inserted.
    separate_parts: Vec<(usize, Part)>,
    allows_separate_parts: bool,
    pub(super) outcome: Outcome,
}

impl Encoder {
    /// Creates an encoder that keeps large records as separate parts. See [`Encoder::into_parts`].
    #[must_use]
    pub fn with_parts(header_bytes: usize, size: MessageSize) -> Self {
        let buffer = Vec::with_capacity(header_bytes + size.inline_bytes);
        Self {
            buffer,
            separate_parts: Vec::with_capacity(size.separate_part_count),
            allows_separate_parts: true,
            outcome: Outcome::default(),
        }
    }

    /// Creates an encoder that writes everything into one buffer. See [`Encoder::into_bytes`].
    ///
    /// # Errors
    /// Returns [`EncodeError::ExternalRecords`] if some of the records are not in memory.
    pub fn in_one_buffer(header_bytes: usize, size: MessageSize) -> Result<Self, EncodeError> {
        if size.has_external {
            return Err(EncodeError::ExternalRecords);
        }
        let buffer = Vec::with_capacity(header_bytes + size.total_bytes());
        Ok(Self {
            buffer,
            separate_parts: Vec::new(),
            allows_separate_parts: false,
            outcome: Outcome::default(),
        })
    }

    /// Returns the encoded parts in order. No part is empty.
    #[must_use]
    pub fn into_parts(self) -> Vec<Part> {
        let buffer = Bytes::from(self.buffer);
        let mut parts = Vec::with_capacity(2 * self.separate_parts.len() + 1);
        let mut start = 0;
        for (end, part) in self.separate_parts {
            if end > start {
                parts.push(Part::Bytes(buffer.slice(start..end)));
            }
            parts.push(part);
            start = end;
        }
        if start < buffer.len() {
            parts.push(Part::Bytes(buffer.slice(start..)));
        }
        parts
    }

    /// Returns the encoded bytes.
    ///
    /// # Panics
    /// Panics if the encoder was created with [`Encoder::with_parts`] and holds separate parts.
    #[must_use]
    pub fn into_bytes(self) -> Bytes {
        assert!(self.separate_parts.is_empty(), "`into_bytes` requires an encoder without separate parts");
        Bytes::from(self.buffer)
    }
}

impl Sink for Encoder {
    #[inline]
    fn error_code(&mut self, value: i16) {
        if self.outcome.error_code == 0 {
            self.outcome.error_code = value;
        }
        self.i16(value);
    }

    #[inline]
    fn throttle_time_ms(&mut self, value: i32) {
        let minimum = self.outcome.throttle_time_ms;
        self.outcome.throttle_time_ms = if minimum > 0 { minimum.max(value) } else { value };
        self.i32(self.outcome.throttle_time_ms);
    }

    #[inline]
    fn fixed<const N: usize>(&mut self, bytes: [u8; N]) {
        self.buffer.extend_from_slice(&bytes);
    }

    #[inline]
    fn raw(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    #[inline(never)]
    fn uvarint(&mut self, mut value: u32) {
        while value >= 0x80 {
            self.buffer.push(value as u8 | 0x80);
            value >>= 7;
        }
        self.buffer.push(value as u8);
    }

    #[inline(never)]
    fn i32_many(&mut self, values: &[i32]) {
        self.buffer.extend(values.iter().flat_map(|value| value.to_be_bytes()));
    }

    #[inline(never)]
    fn records_content(&mut self, records: &Records) {
        if !(self.allows_separate_parts && needs_separate_part(records)) {
            // External records are empty here, because `in_one_buffer` would have rejected them otherwise.
            self.buffer.extend_from_slice(records.as_inline().map_or(&[], |bytes| bytes));
            return;
        }
        let part = match records {
            Records::Inline(bytes) => Part::Bytes(bytes.clone()),
            Records::External { len_bytes, tag } => Part::External { len_bytes: *len_bytes, tag: *tag },
        };
        self.separate_parts.push((self.buffer.len(), part));
    }

    #[inline]
    fn tagged<T: Value>(&mut self, tag: u32, value: &T, version: i16) -> Result<(), EncodeError> {
        self.uvarint(tag);
        self.uvarint(Sizer::tagged_size(value, version)?);
        value.put(self, true, version)
    }
}
