//! The built-in connectors.

mod class;
mod http_sink;
mod iceberg_sink;
mod postgres_sink;
mod postgres_source;

pub use self::class::{CLASSES, Class};
pub use self::postgres_source::{Codec, History, Position, Signal, Spatial, Visibility};
