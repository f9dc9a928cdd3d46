//! Kafka's wire protocol: ids, time types, error codes, messages, record batches; and the properties format that
//! brokers and clients are set up in.
//!
//! Bytes stay bytes: decoding slices the buffer it was given, and records are
//! never copied on their way through. What this crate deliberately does not do:
//! I/O, clocks, threads.

pub mod api_key;
pub mod cost;
pub mod error_code;
pub mod ids;
pub mod messages;
pub mod nearest;
pub mod ordered;
pub mod otlp;
pub mod properties;
pub mod records;
pub mod time;
pub mod wire;
