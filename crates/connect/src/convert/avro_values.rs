//! Reads Avro's binary encoding as Connect's values. This module is pure.
//!
//! **Invariant:** no length or count from the input sizes an allocation, and the number of values is limited even where
//! they take no bytes.

use std::collections::BTreeMap;

use bytes::Bytes;
use klamm_protocol::varint;

use super::avro_read::{AvroType, Shape};
use super::budget::Budget;
use super::error::{ConvertError, ConvertResult};
use crate::data::{Datum, Decimal, Kind, Value};

/// A cursor over Avro's primitives.
pub struct AvroInput<'a>(pub &'a [u8]);

struct Decoder<'a> {
    /// All strings and bytes of a record share this buffer.
    payload: &'a Bytes,
    input: AvroInput<'a>,
    budget: Budget,
    replaces_bad_text: bool,
}

impl AvroType {
    /// With `replaces_bad_text`, invalid UTF-8 becomes U+FFFD, as in Java.
    pub fn datum(&self, payload: &[u8], replaces_bad_text: bool) -> ConvertResult<Datum> {
        let payload = &Bytes::copy_from_slice(payload);
        let budget = Budget::of_record(payload.len());
        let mut decoder = Decoder { payload, input: AvroInput(payload), budget, replaces_bad_text };

        // Serializers write a record that is only bytes without a length.
        let value = match self.shape {
            Shape::Plain if self.schema.kind == Kind::Bytes => {
                return Ok(Datum::new(&self.schema, Value::Bytes(payload.clone())));
            }
            Shape::Decimal { scale, fixed_bytes: None } => {
                decimal(std::mem::take(&mut decoder.input.0), scale)?
            }
            _ => decoder.value(self)?,
        };
        if decoder.input.0.is_empty() {
            Ok(Datum::new(&self.schema, value))
        } else {
            Err(invalid("bytes are left after the record"))
        }
    }
}

impl<'a> AvroInput<'a> {
    #[inline]
    pub fn long(&mut self) -> ConvertResult<i64> {
        let zigzag = varint::take_u64(&mut self.0).map_err(|_| invalid("a number is cut off or too long"))?;
        Ok((zigzag >> 1).cast_signed() ^ -(zigzag & 1).cast_signed())
    }

    pub fn take(&mut self, length: usize) -> ConvertResult<&'a [u8]> {
        self.0.split_off(..length).ok_or_else(|| invalid("the data ends within a value"))
    }

    pub fn bytes(&mut self) -> ConvertResult<&'a [u8]> {
        let length = self.long()?.try_into().map_err(|_| invalid("a length is negative"))?;
        self.take(length)
    }

    /// Reads the number of items in the next block of an array or a map. Zero marks the end.
    pub fn block_count(&mut self) -> ConvertResult<u64> {
        let count = self.long()?;
        if count < 0 {
            let _block_bytes = self.long()?;
        }
        Ok(count.unsigned_abs())
    }

    fn array<const LENGTH: usize>(&mut self) -> ConvertResult<[u8; LENGTH]> {
        Ok(self.take(LENGTH)?.try_into().expect("the length was given"))
    }

    fn index(&mut self) -> ConvertResult<usize> {
        Ok(self.long()?.try_into().unwrap_or(usize::MAX))
    }
}

impl Decoder<'_> {
    fn value(&mut self, avro: &AvroType) -> ConvertResult<Value> {
        self.budget.spend(1)?;
        let no_choice = || invalid("a branch or a symbol is out of range");

        Ok(match (&avro.shape, &avro.schema.kind) {
            (Shape::Null, _) => Value::Null,
            (Shape::Decimal { scale, fixed_bytes: None }, _) => decimal(self.input.bytes()?, *scale)?,
            (Shape::Decimal { scale, fixed_bytes: Some(size) }, _) => {
                decimal(self.input.take(*size)?, *scale)?
            }
            (Shape::Fixed(size), _) => Value::Bytes(self.payload.slice_ref(self.input.take(*size)?)),
            (Shape::Enum(symbols), _) => symbols.get(self.input.index()?).ok_or_else(no_choice)?.clone(),
            (Shape::Optional(null_index) | Shape::Union(null_index), _) => {
                let index = self.input.index()?;
                if *null_index == Some(index) {
                    return Ok(Value::Null);
                }
                let index = index - usize::from(null_index.is_some_and(|null_index| null_index < index));
                let value = self.value(avro.children.get(index).ok_or_else(no_choice)?)?;
                if matches!(avro.shape, Shape::Optional(_)) {
                    return Ok(value);
                }

                self.budget.spend(avro.children.len())?;
                let mut values = vec![Value::Null; avro.children.len()];
                values[index] = value;
                Value::Struct(values)
            }
            (Shape::Entries, _) => Value::Map(self.entries(&avro.children[0].children)?),
            (Shape::Plain, Kind::Map(..)) => Value::Map(self.entries(&avro.children)?),
            (Shape::Plain, Kind::Array(_)) => {
                let mut items = Vec::new();
                while let count @ 1.. = self.input.block_count()? {
                    for _ in 0..count {
                        items.push(self.value(&avro.children[0])?);
                    }
                }
                Value::Array(items)
            }
            (Shape::Plain, Kind::Struct(_)) => {
                let mut values = Vec::with_capacity(avro.children.len());
                for field in avro.children.iter() {
                    values.push(self.value(field).map_err(|error| error.in_field(&field.label))?);
                }
                Value::Struct(values)
            }
            (Shape::Plain, Kind::Boolean) => match self.input.array()? {
                [byte @ (0 | 1)] => Value::Boolean(byte == 1),
                _ => return Err(invalid("a boolean is neither 0 nor 1")),
            },
            (Shape::Plain, Kind::Int8) => self.integer(i8::BITS)?,
            (Shape::Plain, Kind::Int16) => self.integer(i16::BITS)?,
            (Shape::Plain, Kind::Int32) => self.integer(i32::BITS)?,
            (Shape::Plain, Kind::Int64) => Value::Int(self.input.long()?),
            (Shape::Plain, Kind::Float32) => Value::Float32(f32::from_le_bytes(self.input.array()?)),
            (Shape::Plain, Kind::Float64) => Value::Float64(f64::from_le_bytes(self.input.array()?)),
            (Shape::Plain, Kind::Bytes) => Value::Bytes(self.payload.slice_ref(self.input.bytes()?)),
            (Shape::Plain, Kind::String) => self.string()?,
        })
    }

    /// `types` has the key's and the value's, or only the value's for Avro's own map, in which a key's last value counts.
    fn entries(&mut self, types: &[AvroType]) -> ConvertResult<Vec<(Value, Value)>> {
        let mut entries: Vec<(Value, Value)> = Vec::new();
        let mut indexes = BTreeMap::new();
        while let count @ 1.. = self.input.block_count()? {
            for _ in 0..count {
                if let [key, value] = types {
                    entries.push((self.value(key)?, self.value(value)?));
                    continue;
                }

                let index = *indexes.entry(AvroInput(self.input.0).bytes()?).or_insert(entries.len());
                let entry = (self.string()?, self.value(&types[0])?);
                match entries.get_mut(index) {
                    Some(earlier) => *earlier = entry,
                    None => entries.push(entry),
                }
            }
        }
        Ok(entries)
    }

    fn integer(&mut self, bits: u32) -> ConvertResult<Value> {
        let number = self.input.long()?;
        matches!(number >> (bits - 1), -1 | 0)
            .then_some(Value::Int(number))
            .ok_or_else(|| invalid("an integer is out of range"))
    }

    fn string(&mut self) -> ConvertResult<Value> {
        let bytes = self.input.bytes()?;
        match self.payload.slice_ref(bytes).try_into() {
            Ok(text) => Ok(Value::String(text)),
            Err(_) if self.replaces_bad_text => Ok(Value::string(&*String::from_utf8_lossy(bytes))),
            Err(_) => Err(invalid("a string is not UTF-8")),
        }
    }
}

fn decimal(bytes: &[u8], scale: i16) -> ConvertResult<Value> {
    Decimal::from_bytes(bytes, scale)
        .map(|number| Value::Decimal(Box::new(number)))
        .ok_or_else(|| invalid("a decimal is too long"))
}

fn invalid(reason: &'static str) -> ConvertError {
    ConvertError::InvalidAvro(reason)
}
