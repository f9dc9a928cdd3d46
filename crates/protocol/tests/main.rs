//! Compares the protocol's API table and record batches with Kafka's.
//!
//! All files in this directory are modules of this one executable, so it is linked only once and its tests
//! run in parallel.

mod api_table;
mod java_records;
