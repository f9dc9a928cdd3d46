//! Measures a message before it is written, and rejects values that the version cannot represent.

use super::error::EncodeError;
use super::{Message, Records, Sink, Value};

/// Records up to this size are copied into the buffer, which is cheaper than one more part in a `writev`.
pub const INLINE_RECORDS_BYTES_MAX: usize = 1024;

impl EncodeError {
    /// Checks that a field that this version lacks is not set.
    #[inline]
    pub(crate) fn unless_default(is_set: bool, field: &'static str, version: i16) -> Result<(), Self> {
        if is_set { Err(Self::FieldNotInVersion { field, version }) } else { Ok(()) }
    }

    /// Checks that a field that is not nullable in this version has a value, and returns it.
    #[inline]
    pub(crate) fn unless_null<'a, T>(value: &'a Option<T>, field: &'static str) -> Result<&'a T, Self> {
        value.as_ref().ok_or(Self::NullNotAllowed { field })
    }
}

/// The size of a message in one version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct MessageSize {
    /// The number of bytes written to the response's buffer.
    pub inline_bytes: usize,
    /// The number of record bytes sent as separate parts.
    pub separate_bytes: usize,
    /// The number of separate parts.
    pub separate_part_count: usize,
    /// True if some of the records are not in memory.
    pub has_external: bool,
}

impl MessageSize {
    /// Returns the total number of bytes on the wire.
    #[must_use]
    pub fn total_bytes(&self) -> usize {
        self.inline_bytes + self.separate_bytes
    }
}

/// A sink that only counts bytes.
#[derive(Debug, Default)]
pub struct Sizer {
    size: MessageSize,
}

impl Sizer {
    /// Returns the size of `message` in `version`.
    ///
    /// # Errors
    /// Returns an error if `version` cannot represent the message.
    pub fn measure<M: Message>(message: &M, version: i16) -> Result<MessageSize, EncodeError> {
        if !M::VERSIONS.contains(&version) {
            return Err(EncodeError::UnsupportedVersion { message: M::NAME, version });
        }
        let mut sizer = Self::default();
        message.write(&mut sizer, version)?;
        Ok(sizer.size)
    }

    pub(super) fn tagged_size<T: Value>(value: &T, version: i16) -> Result<u32, EncodeError> {
        let mut sizer = Self::default();
        value.put(&mut sizer, true, version)?;
        let length = sizer.size.total_bytes();
        u32::try_from(length).map_err(|_| EncodeError::TooLong { length })
    }
}

pub(super) const fn uvarint_bytes(value: u32) -> usize {
    (31 - (value | 1).leading_zeros() as usize) / 7 + 1
}

impl Sink for Sizer {
    #[inline]
    fn fixed<const N: usize>(&mut self, _: [u8; N]) {
        self.size.inline_bytes += N;
    }

    #[inline]
    fn raw(&mut self, bytes: &[u8]) {
        self.size.inline_bytes += bytes.len();
    }

    #[inline]
    fn uvarint(&mut self, value: u32) {
        self.size.inline_bytes += uvarint_bytes(value);
    }

    #[inline]
    fn i32_many(&mut self, values: &[i32]) {
        self.size.inline_bytes += size_of_val(values);
    }

    #[inline]
    fn records_content(&mut self, records: &Records) {
        self.size.has_external |= records.as_inline().is_none();
        if needs_separate_part(records) {
            self.size.separate_bytes += records.len_bytes();
            self.size.separate_part_count += 1;
        } else {
            self.size.inline_bytes += records.len_bytes();
        }
    }

    #[inline]
    fn tagged<T: Value>(&mut self, tag: u32, value: &T, version: i16) -> Result<(), EncodeError> {
        let size = Self::tagged_size(value, version)?;
        self.uvarint(tag);
        self.uvarint(size);
        self.size.inline_bytes += size as usize;
        Ok(())
    }
}

pub(super) fn needs_separate_part(records: &Records) -> bool {
    match records {
        Records::Inline(bytes) => bytes.len() > INLINE_RECORDS_BYTES_MAX,
        Records::External { len_bytes, .. } => *len_bytes > 0,
    }
}
