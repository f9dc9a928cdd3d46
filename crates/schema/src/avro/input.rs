//! The parts of Avro's binary encoding that every reader needs.

use super::types::{Kind, Type};
use crate::error::{Fault, fail};
use crate::wire::Reader;

impl<'a> Reader<'a> {
    pub(super) fn boolean(&mut self) -> Result<bool, Fault> {
        match self.array()? {
            [byte @ (0 | 1)] => Ok(byte == 1),
            [byte] => fail!("{byte} is no boolean"),
        }
    }

    /// A value of type `int` or `long`.
    pub(super) fn integer(&mut self, of: &Type) -> Result<i64, Fault> {
        let number = self.zigzag()?;
        if matches!(of.kind, Kind::Int) && i32::try_from(number).is_err() {
            return fail!("too large for an int");
        }
        Ok(number)
    }

    /// A value of type `fixed`, `bytes` or `string`.
    pub(super) fn content(&mut self, of: &Type) -> Result<&'a [u8], Fault> {
        if let Kind::Fixed(size) = of.kind { self.take(size.into()) } else { self.with_length() }
    }

    pub(super) fn with_length(&mut self) -> Result<&'a [u8], Fault> {
        let length = self.length()?;
        self.take(length)
    }

    /// The number of items in the next block of an array or a map; zero at its end.
    pub(super) fn block(&mut self) -> Result<u64, Fault> {
        let count = self.zigzag()?;
        if count < 0 {
            let _block_bytes = self.length()?;
        }
        Ok(count.unsigned_abs())
    }

    /// The symbol of an enum, or the branch of a union.
    pub(super) fn choice<'b, T>(&mut self, what: &str, choices: &'b [T]) -> Result<&'b T, Fault> {
        let index = self.zigzag()?;
        let chosen = usize::try_from(index).ok().and_then(|index| choices.get(index));
        chosen.map_or_else(|| fail!("there is no {what} {index} among {}", choices.len()), Ok)
    }

    pub(super) fn expect_end(&self) -> Result<(), Fault> {
        match self.0.len() {
            0 => Ok(()),
            left => fail!("{left} bytes are left after the record"),
        }
    }

    fn length(&mut self) -> Result<u64, Fault> {
        u64::try_from(self.zigzag()?).map_err(|_| Fault::new("a length is negative"))
    }
}
