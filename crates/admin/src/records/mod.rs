//! Turns keys and values into the text that their producers meant, and searches that text.

mod decode;
pub mod internal;
mod lenient;
mod numbers;
mod path;
mod pattern;

pub use klamm_schema::JsonForm;

pub use self::decode::{DataFormat, Decoded, Decoder, PARSED_BYTES_MAX, Problem, RecordPart};
pub use self::lenient::parse_json;
pub use self::numbers::NumberType;
pub use self::path::{InvalidPath, JsonPath};
pub use self::pattern::{Exact, Pattern, legacy_text};
