//! `postgres-sink`, which applies records to PostgreSQL's tables, exactly once. It has the settings of Confluent's JDBC
//! sink, and it also reads Debezium's change events as they are.

mod changes;
mod offsets;
mod options;
mod sink;
mod statements;
mod target;
mod values;

pub use self::sink::PostgresSink;
