//! Kafka's wire protocol: IDs, time types, error codes, messages and record batches.
//!
//! [`cost`] estimates the memory that a request needs, and [`otlp`] handles the OpenTelemetry format of client
//! metrics.
//!
//! Decoding slices the input buffer, so records are never copied as they pass through. The crate deliberately
//! does no I/O, reads no clocks and starts no threads.

pub mod address;
pub mod api_key;
pub mod commit_hold;
pub mod cost;
pub mod error_code;
mod fetches;
pub mod ids;
pub mod messages;
pub mod mirror_link;
pub mod murmur;
pub mod offset_times;
pub mod otlp;
pub mod predecessor;
pub mod records;
pub mod schedule;
pub mod time;
pub mod topics;
pub mod varint;
pub mod wire;
