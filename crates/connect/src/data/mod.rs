//! Kafka Connect's data model: schemas, values, and the records that pass between connectors, transforms and
//! converters. This module is pure.

mod decimal;
mod schema;
mod text;
mod value;

pub use self::decimal::Decimal;
pub use self::schema::{
    DATE, DECIMAL, Field, IS_INSTANT_PARAMETER, JSON_NAME_PARAMETER, Kind, PRECISION_PARAMETER, Schema,
    SchemaCache, SchemaRef, TIME, TIMESTAMP,
};
pub use self::text::{DateTime, MICROS_PER_DAY, avro_full_name, avro_name, java_text};
pub use self::value::{Datum, EXACT_TEXT_HEADER, Header, Origin, Record, Value};
