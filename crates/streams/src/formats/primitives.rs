//! Reads and writes the numbers and sized byte strings that the formats consist of.

/// The size that stands for a null byte string.
pub(crate) const NULL_SIZE: i32 = -1;

/// The unread part of some input.
pub(crate) struct Reader<'a>(pub(crate) &'a [u8]);

impl<'a> Reader<'a> {
    pub(crate) fn u8(&mut self) -> Option<u8> {
        self.array().map(u8::from_be_bytes)
    }

    pub(crate) fn i32(&mut self) -> Option<i32> {
        self.array().map(i32::from_be_bytes)
    }

    pub(crate) fn i64(&mut self) -> Option<i64> {
        self.array().map(i64::from_be_bytes)
    }

    pub(crate) fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (array, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(*array)
    }

    /// Reads `size` bytes, or null if `size` is [`NULL_SIZE`].
    pub(crate) fn nullable_of_size(&mut self, size: i32) -> Option<Option<&'a [u8]>> {
        if size == NULL_SIZE { Some(None) } else { self.0.split_off(..usize::try_from(size).ok()?).map(Some) }
    }

    /// Reads a size of four bytes, and then that many bytes or null.
    pub(crate) fn nullable(&mut self) -> Option<Option<&'a [u8]>> {
        let size = self.i32()?;
        self.nullable_of_size(size)
    }

    pub(crate) fn text(&mut self) -> Option<&'a str> {
        std::str::from_utf8(self.nullable()??).ok()
    }

    /// Reads a count of four bytes, and then that many items.
    pub(crate) fn list<T>(&mut self, mut item: impl FnMut(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        let count = u32::try_from(self.i32()?).ok()?;
        let mut items = Vec::new();
        for _ in 0..count {
            items.push(item(self)?);
        }
        Some(items)
    }
}

/// Writes a size of four bytes, and then the bytes unless they are null.
pub(crate) fn put_nullable(out: &mut Vec<u8>, bytes: Option<&[u8]>) {
    out.extend(bytes.map_or(NULL_SIZE, |bytes| bytes.len() as i32).to_be_bytes());
    out.extend_from_slice(bytes.unwrap_or_default());
}

pub(crate) fn put_text(out: &mut Vec<u8>, text: &str) {
    put_nullable(out, Some(text.as_bytes()));
}

pub(crate) fn put_count(out: &mut Vec<u8>, count: usize) {
    out.extend((count as i32).to_be_bytes());
}
