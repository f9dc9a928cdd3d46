//! Protobuf's fifteen scalar types and their wire encodings.

use super::fields::{self, FIXED_32, FIXED_64, LENGTH_DELIMITED, RawField, VARINT};
use crate::error::{InputError, fail};
use crate::wire::{Reader, from_zigzag, put_varint, put_zigzag};

/// A scalar type. The discriminants are the type numbers used in descriptors.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Scalar {
    Double = 1,
    Float = 2,
    Int64 = 3,
    Uint64 = 4,
    Int32 = 5,
    Fixed64 = 6,
    Fixed32 = 7,
    Bool = 8,
    String = 9,
    Bytes = 12,
    Uint32 = 13,
    Sfixed32 = 15,
    Sfixed64 = 16,
    Sint32 = 17,
    Sint64 = 18,
}

/// The descriptor type numbers that are not scalars.
pub(super) const TYPE_GROUP: i64 = 10;
pub(super) const TYPE_MESSAGE: i64 = 11;
pub(super) const TYPE_ENUM: i64 = 14;

const KEYWORDS: [(Scalar, &str); 15] = [
    (Scalar::Double, "double"),
    (Scalar::Float, "float"),
    (Scalar::Int64, "int64"),
    (Scalar::Uint64, "uint64"),
    (Scalar::Int32, "int32"),
    (Scalar::Fixed64, "fixed64"),
    (Scalar::Fixed32, "fixed32"),
    (Scalar::Bool, "bool"),
    (Scalar::String, "string"),
    (Scalar::Bytes, "bytes"),
    (Scalar::Uint32, "uint32"),
    (Scalar::Sfixed32, "sfixed32"),
    (Scalar::Sfixed64, "sfixed64"),
    (Scalar::Sint32, "sint32"),
    (Scalar::Sint64, "sint64"),
];

#[derive(Clone, Copy)]
pub(super) enum Value<'a> {
    Integer(i128),
    Float(f32),
    Double(f64),
    Bool(bool),
    Bytes(&'a [u8]),
}

impl Scalar {
    pub(super) fn by_keyword(keyword: &str) -> Option<Self> {
        KEYWORDS.iter().find(|(_, name)| *name == keyword).map(|(scalar, _)| *scalar)
    }

    pub(super) fn by_number(number: i64) -> Option<Self> {
        KEYWORDS.iter().map(|(scalar, _)| *scalar).find(|scalar| *scalar as i64 == number)
    }

    pub(super) fn keyword(self) -> &'static str {
        let (_, keyword) =
            KEYWORDS.into_iter().find(|(scalar, _)| *scalar == self).expect("every scalar has a keyword");
        keyword
    }

    pub(super) fn wire_type(self) -> u8 {
        match self {
            Self::Double | Self::Fixed64 | Self::Sfixed64 => FIXED_64,
            Self::Float | Self::Fixed32 | Self::Sfixed32 => FIXED_32,
            Self::String | Self::Bytes => LENGTH_DELIMITED,
            _ => VARINT,
        }
    }

    pub(super) fn is_64_bit_integer(self) -> bool {
        matches!(self, Self::Int64 | Self::Uint64 | Self::Sint64 | Self::Fixed64 | Self::Sfixed64)
    }

    /// Reads a singular field: its last occurrence, or the zero value if there is none.
    pub(super) fn read_singular<'a>(self, occurrences: &[RawField<'a>]) -> Result<Value<'a>, InputError> {
        match occurrences.last() {
            None => self.read(if self.wire_type() == LENGTH_DELIMITED { &[] } else { &[0; 8] }),
            Some(raw) if raw.wire_type == self.wire_type() => self.read(raw.bytes),
            Some(raw) => fail!("expected {}, found wire type {}", self.keyword(), raw.wire_type),
        }
    }

    /// Calls `visit` for each value of a repeated field, whether or not it is packed.
    pub(super) fn read_repeated<'a>(
        self,
        occurrences: &[RawField<'a>],
        mut visit: impl FnMut(Value<'a>) -> Result<(), InputError>,
    ) -> Result<(), InputError> {
        for raw in occurrences {
            if raw.wire_type == LENGTH_DELIMITED && self.wire_type() != LENGTH_DELIMITED {
                let mut packed = Reader(raw.bytes);
                while !packed.0.is_empty() {
                    visit(self.read(fields::read_value(&mut packed, self.wire_type())?)?)?;
                }
            } else {
                visit(self.read_singular(&[*raw])?)?;
            }
        }
        Ok(())
    }

    /// Reads one value. An integer that is too wide for the type is truncated, as in every implementation.
    pub(super) fn read(self, bytes: &[u8]) -> Result<Value<'_>, InputError> {
        let bits = match self.wire_type() {
            VARINT => Reader(bytes).varint()?,
            FIXED_64 => u64::from_le_bytes(Reader(bytes).array()?),
            FIXED_32 => u32::from_le_bytes(Reader(bytes).array()?).into(),
            _ => 0,
        };
        Ok(match self {
            Self::String | Self::Bytes => Value::Bytes(bytes),
            Self::Double => Value::Double(f64::from_bits(bits)),
            Self::Float => Value::Float(f32::from_bits(bits as u32)),
            Self::Bool => Value::Bool(bits != 0),
            Self::Int32 | Self::Sfixed32 => Value::Integer((bits as i32).into()),
            Self::Uint32 | Self::Fixed32 => Value::Integer((bits as u32).into()),
            Self::Int64 | Self::Sfixed64 => Value::Integer(bits.cast_signed().into()),
            Self::Uint64 | Self::Fixed64 => Value::Integer(bits.into()),
            Self::Sint32 => Value::Integer(from_zigzag((bits as u32).into()).into()),
            Self::Sint64 => Value::Integer(from_zigzag(bits).into()),
        })
    }

    /// Encodes `value`. Returns `None` unless this is an integer type that can represent it.
    pub(super) fn write_integer(self, value: i128) -> Option<Vec<u8>> {
        let mut bytes = Vec::new();
        match self.wire_type() {
            FIXED_64 => bytes.extend((value as u64).to_le_bytes()),
            FIXED_32 => bytes.extend((value as u32).to_le_bytes()),
            _ if matches!(self, Self::Sint32 | Self::Sint64) => put_zigzag(&mut bytes, value as i64),
            _ => put_varint(&mut bytes, value as u64),
        }
        matches!(self.read(&bytes), Ok(Value::Integer(read)) if read == value).then_some(bytes)
    }
}
