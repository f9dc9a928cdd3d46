//! Kafka's client properties: one table, and what was given, checked against it. Opens no file.

mod properties;
mod table;
mod values;

pub use self::properties::Properties;
pub(crate) use self::table::Role;
pub(crate) use self::values::{Values, iso_duration_ms};
