//! Primitives of Avro's binary encoding, shared by the decoder and the deserializer.

use super::types::{Kind, Type};
use crate::error::{InputError, fail};
use crate::wire::Reader;

impl<'a> Reader<'a> {
    pub(super) fn boolean(&mut self) -> Result<bool, InputError> {
        match self.array()? {
            [byte @ (0 | 1)] => Ok(byte == 1),
            [byte] => fail!("{byte} is not a valid boolean"),
        }
    }

    /// Reads an `int` or a `long`.
    pub(super) fn integer(&mut self, value_type: &Type) -> Result<i64, InputError> {
        let number = self.zigzag()?;
        if matches!(value_type.kind, Kind::Int) && i32::try_from(number).is_err() {
            return fail!("the value is too large for an int");
        }
        Ok(number)
    }

    /// Reads the content of a `fixed`, `bytes` or `string` value.
    pub(super) fn content(&mut self, value_type: &Type) -> Result<&'a [u8], InputError> {
        if let Kind::Fixed(size) = value_type.kind { self.take(size.into()) } else { self.length_prefixed() }
    }

    pub(super) fn length_prefixed(&mut self) -> Result<&'a [u8], InputError> {
        let length = self.length()?;
        self.take(length)
    }

    /// Reads the number of items in the next block of an array or a map. Zero marks the end.
    pub(super) fn block_count(&mut self) -> Result<u64, InputError> {
        let count = self.zigzag()?;
        if count < 0 {
            let _block_bytes = self.length()?;
        }
        Ok(count.unsigned_abs())
    }

    /// Reads an index and returns the enum symbol or union branch that it selects.
    pub(super) fn choice<'b, T>(&mut self, kind: &str, choices: &'b [T]) -> Result<&'b T, InputError> {
        let index = self.zigzag()?;
        let chosen = usize::try_from(index).ok().and_then(|index| choices.get(index));
        chosen.map_or_else(
            || fail!("{kind} index {index} is out of range; the schema has {}", choices.len()),
            Ok,
        )
    }

    pub(super) fn expect_end(&self) -> Result<(), InputError> {
        match self.0.len() {
            0 => Ok(()),
            remaining => fail!("{remaining} bytes are left after the record"),
        }
    }

    fn length(&mut self) -> Result<u64, InputError> {
        u64::try_from(self.zigzag()?).map_err(|_| InputError::new("a length is negative"))
    }
}
