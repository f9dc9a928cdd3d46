//! Compares the protocol implementation with Kafka and with an independent implementation.
//!
//! All files in this directory are modules of this one executable, so it is linked only once and its tests
//! run in parallel.

mod encodings;
mod every_message;
mod kafka_protocol;
mod recorded;
mod records;
