//! Converters, which translate between Connect's data and the bytes of a record's key or value.

mod auto;
mod avro_read;
mod avro_values;
mod avro_write;
mod budget;
mod cloud_events;
mod converter;
mod error;
mod headers;
mod json_read;
mod json_write;
mod nested;
mod numbers;
mod registry;
mod rows;

pub use self::auto::hides_fields;
pub use self::avro_read::AvroType;
pub use self::avro_values::AvroInput;
pub use self::converter::Converter;
pub use self::error::ConvertError;
pub use self::headers::HeaderConverter;
pub use self::json_read::JsonReader;
pub use self::json_write::plain_json;
pub use self::nested::NestedType;
pub use self::rows::{FieldUsage, RowType};
