//! The varints and byte slices that Avro and Protobuf have in common. A length from the input is checked
//! against the remaining bytes, and never sizes an allocation.

use crate::error::{InputError, fail};

/// A cursor over the bytes that have not been read yet.
#[derive(Clone, Copy)]
pub(crate) struct Reader<'a>(pub(crate) &'a [u8]);

impl<'a> Reader<'a> {
    pub(crate) fn varint(&mut self) -> Result<u64, InputError> {
        let mut value = 0;
        for shift in (0..64).step_by(7) {
            let [byte] = self.array()?;
            value |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Ok(value);
            }
        }
        fail!("a varint is longer than ten bytes")
    }

    pub(crate) fn zigzag(&mut self) -> Result<i64, InputError> {
        self.varint().map(from_zigzag)
    }

    pub(crate) fn take(&mut self, length: u64) -> Result<&'a [u8], InputError> {
        let parts = usize::try_from(length).ok().and_then(|length| self.0.split_at_checked(length));
        let Some((taken, rest)) = parts else {
            return fail!("expected {length} bytes, but only {} remain", self.0.len());
        };
        self.0 = rest;
        Ok(taken)
    }

    pub(crate) fn array<const LENGTH: usize>(&mut self) -> Result<[u8; LENGTH], InputError> {
        let Some((taken, rest)) = self.0.split_first_chunk() else { return fail!("unexpected end of input") };
        self.0 = rest;
        Ok(*taken)
    }
}

pub(crate) fn from_zigzag(value: u64) -> i64 {
    (value >> 1).cast_signed() ^ -(value & 1).cast_signed()
}

pub(crate) fn put_varint(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

pub(crate) fn put_zigzag(out: &mut Vec<u8>, value: i64) {
    put_varint(out, ((value << 1) ^ (value >> 63)).cast_unsigned());
}
