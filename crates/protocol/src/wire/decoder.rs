//! Decodes untrusted bytes into values, or returns a typed error.
//!
//! **Invariants:**
//! - Decoding never panics.
//! - Memory grows by at most the budget given to [`Decoder::new`], plus the headers of the slices.
//! - Decoded slices share the frame's buffer.

use bytes::Bytes;

use super::error::DecodeError;
use super::{Message, Source, Value, WireStr};
use crate::ids::Uuid;

/// Reads values sequentially from one frame.
#[derive(Debug, Clone)]
pub struct Decoder {
    frame: Bytes,
    position: usize,
    end: usize,
    budget_bytes: usize,
}

impl Decoder {
    /// Creates a decoder that may allocate up to `budget_bytes` for the structures decoded from `frame`.
    /// Slices of the frame do not count against the budget.
    #[must_use]
    pub fn new(frame: Bytes, budget_bytes: usize) -> Self {
        let end = frame.len();
        Self { frame, position: 0, end, budget_bytes }
    }

    /// Returns the number of unread bytes.
    #[must_use]
    pub fn left_bytes(&self) -> usize {
        self.end - self.position
    }

    /// Returns the remaining memory budget.
    #[must_use]
    pub fn budget_left_bytes(&self) -> usize {
        self.budget_bytes
    }

    /// Returns the unread bytes.
    pub(crate) fn rest(&self) -> &[u8] {
        &self.frame[self.position..self.end]
    }

    /// Consumes and returns all unread bytes.
    pub fn take_rest(&mut self) -> Bytes {
        let start = std::mem::replace(&mut self.position, self.end);
        self.frame.slice(start..self.end)
    }

    /// Checks that the whole frame has been read.
    ///
    /// # Errors
    /// Returns [`DecodeError::TrailingBytes`] if any bytes are left.
    pub fn finish(&self) -> Result<(), DecodeError> {
        match self.left_bytes() {
            0 => Ok(()),
            left => Err(DecodeError::TrailingBytes(left)),
        }
    }

    /// Checks that the schema of `M` defines `version`.
    ///
    /// # Errors
    /// Returns [`DecodeError::UnsupportedVersion`] if it does not.
    pub fn check_version<M: Message>(&self, version: i16) -> Result<(), DecodeError> {
        if M::VERSIONS.contains(&version) {
            return Ok(());
        }
        Err(DecodeError::UnsupportedVersion { message: M::NAME, version })
    }

    /// Reads an unsigned varint of at most 32 bits. Padded varints are accepted, as in Kafka.
    ///
    /// # Errors
    /// Returns an error if the varint is truncated or has more than 32 bits.
    #[inline]
    pub fn uvarint(&mut self) -> Result<u32, DecodeError> {
        let first = self.fixed::<1>()?[0];
        if first < 0x80 {
            return Ok(u32::from(first));
        }
        let mut value = u32::from(first & 0x7f);
        for shift in [7, 14, 21] {
            let byte = self.fixed::<1>()?[0];
            value |= u32::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Ok(value);
            }
        }
        let last = self.fixed::<1>()?[0];
        if last > 0x0f {
            return Err(DecodeError::InvalidVarint);
        }
        Ok(value | u32::from(last) << 28)
    }

    #[inline]
    fn fixed<const N: usize>(&mut self) -> Result<[u8; N], DecodeError> {
        // `get` cannot panic, so callers need no unwinding code for this call.
        match self.frame.get(self.position..self.end).and_then(<[u8]>::first_chunk::<N>) {
            Some(bytes) => {
                self.position += N;
                Ok(*bytes)
            }
            None => Err(self.truncated(N)),
        }
    }

    #[inline]
    fn slice(&mut self, length: usize) -> Result<Bytes, DecodeError> {
        if length > self.left_bytes() {
            return Err(self.truncated(length));
        }
        if length == 0 {
            return Ok(Bytes::new());
        }
        let start = self.position;
        self.position += length;
        Ok(self.frame.slice(start..self.position))
    }

    #[cold]
    fn truncated(&self, wanted_bytes: usize) -> DecodeError {
        DecodeError::Truncated { wanted_bytes, left_bytes: self.left_bytes() }
    }

    /// Reads a length, which is four bytes or, in flexible versions, a varint of the length plus one. Returns
    /// `None` for null.
    #[inline]
    fn length(&mut self, flexible: bool) -> Result<Option<usize>, DecodeError> {
        if flexible {
            return Ok((self.uvarint()? as usize).checked_sub(1));
        }
        checked_length(self.i32()?)
    }

    /// Reads an array's element count and charges its memory to the budget. Returns `None` for null.
    #[inline(never)]
    fn array_count(
        &mut self,
        flexible: bool,
        size_min: usize,
        size_of: usize,
    ) -> Result<Option<usize>, DecodeError> {
        let count = self.length(flexible)?;
        if let Some(count @ 1..) = count {
            self.charge(count, size_min, size_of)?;
        }
        Ok(count)
    }

    #[inline]
    fn charge(&mut self, count: usize, size_min: usize, size_of: usize) -> Result<(), DecodeError> {
        let left_bytes = self.left_bytes();
        if count > left_bytes / size_min.max(1) {
            return Err(DecodeError::ArrayTooLong { count, left_bytes });
        }
        // The count is at most the frame's length, so the product cannot overflow.
        let wanted_bytes = count * size_of;
        let left = self.budget_bytes.checked_sub(wanted_bytes);
        self.budget_bytes =
            left.ok_or(DecodeError::BudgetExceeded { wanted_bytes, left_bytes: self.budget_bytes })?;
        Ok(())
    }

    fn tagged_field(
        &mut self,
        tag: u32,
        size: usize,
        field: &mut impl FnMut(&mut Self, u32) -> Result<bool, DecodeError>,
    ) -> Result<(), DecodeError> {
        if size > self.left_bytes() {
            return Err(self.truncated(size));
        }
        let outer_end = std::mem::replace(&mut self.end, self.position + size);
        let is_known = field(self, tag)?;
        let left_bytes = self.left_bytes();
        if is_known && left_bytes > 0 {
            return Err(DecodeError::TagSizeMismatch { tag, left_bytes });
        }
        self.position = self.end;
        self.end = outer_end;
        Ok(())
    }
}

#[inline]
fn checked_length(length: i32) -> Result<Option<usize>, DecodeError> {
    match length {
        -1 => Ok(None),
        0.. => Ok(Some(length as usize)),
        _ => Err(DecodeError::InvalidLength(length)),
    }
}

macro_rules! fixed_width {
    ($($type:ident)*) => {$(
        #[inline]
        fn $type(&mut self) -> Result<$type, DecodeError> {
            Ok($type::from_be_bytes(self.fixed()?))
        }
    )*};
}

impl Source for Decoder {
    fixed_width! { i8 i16 u16 i32 u32 i64 f64 }

    #[inline]
    fn bool(&mut self) -> Result<bool, DecodeError> {
        Ok(self.fixed::<1>()? != [0])
    }

    #[inline]
    fn uuid(&mut self) -> Result<Uuid, DecodeError> {
        Ok(Uuid::from_bytes(self.fixed()?))
    }

    // The readers for variable-length values are large and are used by hundreds of messages, so each is
    // compiled only once.
    #[inline(never)]
    fn nullable_string(&mut self, flexible: bool) -> Result<Option<WireStr>, DecodeError> {
        let length = if flexible { self.length(true)? } else { checked_length(i32::from(self.i16()?))? };
        let Some(length) = length else { return Ok(None) };
        if length > i16::MAX as usize {
            return Err(DecodeError::StringTooLong(length));
        }
        WireStr::from_utf8(self.slice(length)?).map(Some).ok_or(DecodeError::InvalidUtf8)
    }

    #[inline(never)]
    fn nullable_bytes(&mut self, flexible: bool) -> Result<Option<Bytes>, DecodeError> {
        match self.length(flexible)? {
            Some(length) => self.slice(length).map(Some),
            None => Ok(None),
        }
    }

    #[inline]
    fn nullable_array<T: Value>(
        &mut self,
        flexible: bool,
        version: i16,
    ) -> Result<Option<Vec<T>>, DecodeError> {
        let Some(count) = self.array_count(flexible, T::SIZE_MIN, size_of::<T>())? else { return Ok(None) };
        T::get_many(self, count, flexible, version).map(Some)
    }

    #[inline]
    fn presence(&mut self, in_tag: bool) -> Result<bool, DecodeError> {
        if in_tag { Ok(self.uvarint()? > 0) } else { Ok(self.i8()? >= 0) }
    }

    #[inline(never)]
    fn i32_many(&mut self, count: usize) -> Result<Vec<i32>, DecodeError> {
        let size = count.saturating_mul(4);
        let Some(bytes) = self.frame[self.position..self.end].get(..size) else {
            return Err(self.truncated(size));
        };
        let (chunks, _) = bytes.as_chunks::<4>();
        let values = chunks.iter().map(|bytes| i32::from_be_bytes(*bytes)).collect();
        self.position += size;
        Ok(values)
    }

    #[inline(never)]
    fn no_tagged_fields(&mut self) -> Result<(), DecodeError> {
        self.tagged_fields(|_, _| Ok(false))
    }

    #[inline]
    fn tagged_fields(
        &mut self,
        mut field: impl FnMut(&mut Self, u32) -> Result<bool, DecodeError>,
    ) -> Result<(), DecodeError> {
        let count = self.uvarint()?;
        let mut next_tag_min = 0;
        for _ in 0..count {
            let tag = self.uvarint()?;
            if u64::from(tag) < next_tag_min {
                return Err(DecodeError::DuplicateTag(tag));
            }
            next_tag_min = u64::from(tag) + 1;
            let size = self.uvarint()? as usize;
            self.tagged_field(tag, size, &mut field)?;
        }
        Ok(())
    }
}
