//! Avro's logical types.
//!
//! The specification says to ignore a decimal whose precision is missing or less than its scale. Kafka
//! Connect writes such types and intends them as decimals, so this module treats them as decimals too.

use super::types::{Kind, Type};
use crate::error::{InputError, fail};
use crate::json::Json;
use crate::logical::{self, PRECISION_MAX, Unit};

#[derive(Clone, Copy, PartialEq)]
pub(super) enum LogicalType {
    Decimal {
        precision: u32,
        scale: i32,
    },
    /// A UUID stored as a `fixed` of 16 bytes. A UUID stored as a string needs no conversion.
    Uuid,
    Date,
    Time(Unit),
    Timestamp {
        unit: Unit,
        is_local: bool,
    },
}

impl Type {
    /// Such a value has no readable form, and stays bytes.
    pub(super) fn is_big_decimal(&self) -> bool {
        self.attributes
            .iter()
            .any(|(name, value)| name == "logicalType" && value.as_str() == Some("big-decimal"))
    }

    pub(super) fn logical_type(&self) -> Option<LogicalType> {
        let attribute =
            |key: &str| self.attributes.iter().find(|(name, _)| name == key).map(|(_, value)| value);
        let timestamp = |unit, is_local| LogicalType::Timestamp { unit, is_local };

        Some(match (attribute("logicalType")?.as_str()?, &self.kind) {
            ("decimal", Kind::Bytes | Kind::Fixed(_)) => {
                let number = |value: &Json| value.as_number::<i32>().or_else(|| value.as_str()?.parse().ok());
                let precision = attribute("precision").and_then(number).map_or(PRECISION_MAX, |declared| {
                    u32::try_from(declared)
                        .ok()
                        .filter(|precision| (1..PRECISION_MAX).contains(precision))
                        .unwrap_or(PRECISION_MAX)
                });
                let scale = attribute("scale")
                    .map_or(Some(0), number)
                    .filter(|scale| scale.unsigned_abs() <= PRECISION_MAX)?;
                LogicalType::Decimal { precision, scale }
            }
            ("uuid", Kind::Fixed(16)) => LogicalType::Uuid,
            ("date", Kind::Int) => LogicalType::Date,
            ("time-millis", Kind::Int) => LogicalType::Time(Unit::Millis),
            ("time-micros", Kind::Long) => LogicalType::Time(Unit::Micros),
            ("timestamp-millis", Kind::Long) => timestamp(Unit::Millis, false),
            ("timestamp-micros", Kind::Long) => timestamp(Unit::Micros, false),
            ("timestamp-nanos", Kind::Long) => timestamp(Unit::Nanos, false),
            ("local-timestamp-millis", Kind::Long) => timestamp(Unit::Millis, true),
            ("local-timestamp-micros", Kind::Long) => timestamp(Unit::Micros, true),
            ("local-timestamp-nanos", Kind::Long) => timestamp(Unit::Nanos, true),
            _ => return None,
        })
    }
}

/// Returns whether a person could have typed these bytes, as Latin-1. No typed text begins with `ÿ`.
pub(super) fn looks_typed(bytes: &[u8]) -> bool {
    bytes.first().is_some_and(|first| *first != 0xff)
        && bytes.iter().all(|byte| matches!(byte, b'\t' | b'\n' | b'\r' | b' '..=b'~' | 0xa0..))
}

/// Returns the byte that can precede a decimal's bytes without changing its value.
pub(super) fn sign_byte(bytes: &[u8]) -> u8 {
    if bytes.first().is_some_and(|first| *first >= 0x80) { 0xff } else { 0 }
}

/// Returns whether a decimal's bytes look typed once their redundant sign bytes are left out.
///
/// The standard form gives those one more sign byte, so that `"12"` can always mean the number. Unlike an escape, that
/// survives any JSON tool.
pub(super) fn is_padded_in_json(bytes: &[u8]) -> bool {
    let sign = sign_byte(bytes);
    let rest = &bytes[bytes.iter().take_while(|byte| **byte == sign).count()..];
    looks_typed(rest) && sign_byte(rest) == sign
}

impl LogicalType {
    /// Formats a date or a time. Returns `None` if it is out of range.
    pub(super) fn print_number(self, number: i64) -> Option<String> {
        match self {
            Self::Date => logical::print_date(number),
            Self::Time(unit) => logical::print_time(number, unit),
            Self::Timestamp { unit, is_local } => logical::print_timestamp(number, unit, is_local),
            Self::Decimal { .. } | Self::Uuid => None,
        }
    }

    /// Formats a decimal or a UUID.
    pub(super) fn print_bytes(self, bytes: &[u8]) -> Result<String, InputError> {
        let text = match self {
            Self::Decimal { scale, .. } => logical::print_decimal(bytes, scale.into()),
            _ => bytes.try_into().ok().map(logical::print_uuid),
        };
        text.map_or_else(|| fail!("a decimal of {} bytes is too long", bytes.len()), Ok)
    }

    /// Parses a date or a time into the number that Avro stores.
    pub(super) fn parse_number(self, text: &str) -> Result<i64, InputError> {
        let (number, example) = match self {
            Self::Date => (logical::parse_date(text), "a date such as 2026-01-31"),
            Self::Time(unit) => (logical::parse_time(text, unit), "a time such as 12:30:00"),
            Self::Timestamp { unit, is_local: true } => (
                logical::parse_timestamp(text, unit, true),
                "a time without a zone, such as 2026-01-31T12:30:00",
            ),
            Self::Timestamp { unit, is_local: false } => (
                logical::parse_timestamp(text, unit, false),
                "a time with a zone, such as 2026-01-31T12:30:00Z",
            ),
            Self::Decimal { .. } | Self::Uuid => unreachable!("decimals and UUIDs are stored as bytes"),
        };
        number.map_or_else(|| fail!("expected {example}, found `{text:.60}`"), Ok)
    }
}
