//! Converters, which translate between Connect's data and the bytes of a record's key or value.

mod avro_read;
mod avro_write;
mod converter;
mod json_read;
mod json_write;
mod registry;

pub use self::avro_read::AvroType;
pub use self::converter::Converter;
pub use self::json_read::JsonReader;
pub use self::json_write::plain_json;
