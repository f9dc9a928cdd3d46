//! `postgres-sink`, which applies records to PostgreSQL's tables, exactly once. It has the settings of Confluent's and
//! Debezium's JDBC sinks, and it reads Debezium's change events as they are.

mod batch;
mod catalog;
mod changes;
mod fit;
mod naming;
mod notes;
mod offsets;
mod options;
mod ownership;
mod sink;
mod snapshot_keys;
mod snapshots;
mod spatial;
mod statements;
mod target;
mod values;

pub use self::sink::PostgresSink;
