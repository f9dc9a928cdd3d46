//! The Iceberg type of each of Connect's types, and the conversion of single values.
//!
//! **Invariant:** a value is either converted exactly, or reported.

use std::borrow::Cow;

use jiff::civil;
use jiff::fmt::temporal::Pieces;

use super::types::{PRECISION_MAX, Type};
use crate::data::{
    DATE, DECIMAL, Decimal, IS_INSTANT_PARAMETER, Kind, MICROS_PER_DAY, PRECISION_PARAMETER, Schema, TIME,
    TIMESTAMP, Value,
};

/// The most digits of a decimal that Parquet holds in a 64-bit integer.
pub(super) const LONG_PRECISION_MAX: u8 = 18;

/// How a field's values differ from those of its column.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Unit {
    Same,
    Millis,
}

/// A value as Parquet stores it. A float is its bits.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Cell<'a> {
    Number(i64),
    Bytes(Cow<'a, [u8]>),
}

impl Cell<'_> {
    pub(super) fn hash(&self) -> u64 {
        match self {
            Self::Number(number) => number.cast_unsigned(),
            Self::Bytes(bytes) => xxhash_rust::xxh3::xxh3_64(bytes),
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Inexact {
    /// The microsecond in which a time with nanoseconds falls.
    Truncated(i64),
    Unfit,
}

pub(super) fn type_of(schema: &Schema) -> (Type, Unit) {
    let timestamp = |is_usually_instant: bool| {
        let is_instant =
            schema.parameter(IS_INSTANT_PARAMETER).map_or(is_usually_instant, |flag| flag == "true");
        if is_instant { Type::TimestampTz } else { Type::Timestamp }
    };
    let name = schema.logical_name();

    let kind = match (name.strip_prefix("io.debezium.").unwrap_or(name), &schema.kind) {
        (TIME | "time.Time", Kind::Int32) => return (Type::Time, Unit::Millis),
        (TIMESTAMP, Kind::Int64) => return (timestamp(true), Unit::Millis),
        ("time.Timestamp", Kind::Int64) => return (timestamp(false), Unit::Millis),
        (DATE | "time.Date", Kind::Int32) => Type::Date,
        ("time.MicroTime", Kind::Int64) => Type::Time,
        ("time.MicroTimestamp", Kind::Int64) => timestamp(false),
        ("time.ZonedTimestamp", Kind::String) => Type::TimestampTz,
        (DECIMAL, Kind::Bytes) => decimal_type(schema).unwrap_or(Type::String),
        ("data.VariableScaleDecimal", Kind::Struct(_)) => Type::String,
        (_, Kind::Boolean) => Type::Boolean,
        (_, Kind::Int8 | Kind::Int16 | Kind::Int32) => Type::Int,
        (_, Kind::Int64) => Type::Long,
        (_, Kind::Float32) => Type::Float,
        (_, Kind::Float64) => Type::Double,
        (_, Kind::String) => Type::String,
        (_, Kind::Bytes) => Type::Binary,
        (_, Kind::Array(_)) => Type::List,
        (_, Kind::Map(..)) => Type::Map,
        (_, Kind::Struct(_)) => Type::Struct,
    };
    (kind, Unit::Same)
}

/// Confluent's converter declares 64 digits for any decimal, so a higher precision gets the highest that Iceberg has.
fn decimal_type(schema: &Schema) -> Option<Type> {
    let scale = u8::try_from(schema.decimal_scale()?).ok().filter(|scale| *scale <= PRECISION_MAX)?;
    let declared = schema.parameter(PRECISION_PARAMETER).and_then(|digits| digits.parse().ok());
    let precision = declared.filter(|digits| (scale.max(1)..=PRECISION_MAX).contains(digits));
    Some(Type::Decimal { precision: precision.unwrap_or(PRECISION_MAX), scale })
}

/// Returns the length of a decimal that is too long for an integer. Iceberg requires the shortest that holds its digits.
pub(super) fn decimal_bytes(precision: u8) -> usize {
    (10_u128.pow(precision.into()).ilog2() as usize + 2).div_ceil(8)
}

#[inline]
pub(super) fn cell(column: Type, unit: Unit, value: &Value) -> Result<Cell<'_>, Inexact> {
    let number = match (column, value) {
        (Type::String, Value::String(text)) => return Ok(Cell::Bytes(Cow::Borrowed(text.as_bytes()))),
        (Type::Binary, Value::Bytes(bytes)) => return Ok(Cell::Bytes(Cow::Borrowed(bytes))),
        (Type::Boolean, Value::Boolean(flag)) => Some(i64::from(*flag)),
        (Type::Int | Type::Date, Value::Int(number)) => i32::try_from(*number).ok().map(i64::from),
        (Type::Long | Type::Time | Type::Timestamp | Type::TimestampTz, Value::Int(number)) => {
            let micros = number.checked_mul(if unit == Unit::Millis { 1_000 } else { 1 });
            micros.filter(|micros| column != Type::Time || (0..MICROS_PER_DAY).contains(micros))
        }
        (Type::Float, Value::Float32(number)) => Some(number.to_bits().into()),
        (Type::Double, Value::Float32(number)) => Some(f64::from(*number).to_bits().cast_signed()),
        (Type::Double, Value::Float64(number)) => Some(number.to_bits().cast_signed()),
        (Type::TimestampTz, Value::String(text)) => return instant(text),
        (Type::Decimal { precision, scale }, Value::Decimal(number)) => {
            return decimal(number, precision, scale).ok_or(Inexact::Unfit);
        }
        (Type::String, _) => {
            return decimal_text(value)
                .map(|text| Cell::Bytes(text.into_bytes().into()))
                .ok_or(Inexact::Unfit);
        }
        _ => None,
    };
    number.map(Cell::Number).ok_or(Inexact::Unfit)
}

/// jiff's own timestamps end before 9999-12-31, which many databases use for "never".
fn instant(text: &str) -> Result<Cell<'static>, Inexact> {
    let pieces = Pieces::parse(text).map_err(|_| Inexact::Unfit)?;
    let (time, offset) = pieces.time().zip(pieces.to_numeric_offset()).ok_or(Inexact::Unfit)?;
    let local = pieces.date().to_datetime(time).duration_since(civil::date(1970, 1, 1).at(0, 0, 0, 0));
    let nanos = local.as_nanos() - i128::from(offset.seconds()) * 1_000_000_000;

    let micros = nanos.div_euclid(1_000) as i64;
    if nanos % 1_000 == 0 { Ok(Cell::Number(micros)) } else { Err(Inexact::Truncated(micros)) }
}

fn decimal(number: &Decimal, precision: u8, scale: u8) -> Option<Cell<'static>> {
    let unscaled = match number.scale == i16::from(scale) {
        true => number.unscaled_i128()?,
        false => number.clone().with_scale(scale.into())?.unscaled_i128()?,
    };
    (unscaled.unsigned_abs() < 10_u128.pow(precision.into())).then(|| match precision {
        ..=LONG_PRECISION_MAX => Cell::Number(unscaled as i64),
        _ => Cell::Bytes(
            unscaled.to_be_bytes()[size_of::<i128>() - decimal_bytes(precision)..].to_vec().into(),
        ),
    })
}

/// A struct is Debezium's decimal of variable scale.
fn decimal_text(value: &Value) -> Option<String> {
    match value {
        Value::Decimal(number) => Some(number.to_string()),
        Value::Struct(parts) => {
            let [Value::Int(scale), Value::Bytes(unscaled)] = &parts[..] else { return None };
            Some(Decimal::from_bytes(unscaled, (*scale).try_into().ok()?)?.to_string())
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_exact_or_reported() {
        let number = |text| Value::Decimal(Box::new(Decimal::parse(text).unwrap()));
        let cents = Type::Decimal { precision: 4, scale: 2 };
        for (column, unit, value, expected) in [
            (cents, Unit::Same, number("-99.9"), Ok(-9990)),
            (cents, Unit::Same, number("1.005"), Err(Inexact::Unfit)),
            (cents, Unit::Same, number("100"), Err(Inexact::Unfit)),
            (Type::Timestamp, Unit::Millis, Value::Int(i64::MAX), Err(Inexact::Unfit)),
            (Type::Time, Unit::Millis, Value::Int(86_400_000), Err(Inexact::Unfit)),
            (Type::Int, Unit::Same, Value::Int(1 << 31), Err(Inexact::Unfit)),
            (Type::TimestampTz, Unit::Same, Value::string("1970-01-01T01:00:00.5+01:00"), Ok(500_000)),
            (
                Type::TimestampTz,
                Unit::Same,
                Value::string("9999-12-31T23:59:59Z"),
                Ok(253_402_300_799_000_000),
            ),
            (
                Type::TimestampTz,
                Unit::Same,
                Value::string("1969-12-31T23:59:59.9999999Z"),
                Err(Inexact::Truncated(-1)),
            ),
            (Type::TimestampTz, Unit::Same, Value::string("infinity"), Err(Inexact::Unfit)),
        ] {
            assert_eq!(cell(column, unit, &value), expected.map(Cell::Number), "{value:?}");
        }
        assert_eq!([19, 21, 22, 28, 29, 38].map(decimal_bytes), [9, 9, 10, 12, 13, 16]);
    }
}
