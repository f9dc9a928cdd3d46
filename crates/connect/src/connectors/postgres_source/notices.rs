//! Builds Debezium's records that belong to no table: logical messages, and the bounds of transactions. This module is
//! pure.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use super::codec::Codec;
use super::events::{Context, SOURCE_SCHEMA, TRANSACTION_FIELD, source_block, transaction_schema};
use super::options::Options;
use super::types::{debezium, simple_fields};
use crate::data::{Datum, Field, Kind, Record, Schema, SchemaRef, Value};
use crate::postgres::Lsn;

/// The name under which a transaction counts its messages.
pub const MESSAGE_COLLECTION: &str = "LOGICAL_DECODING_MESSAGE";

static BOUND_SCHEMAS: LazyLock<[SchemaRef; 2]> = LazyLock::new(|| {
    let count =
        simple_fields(&[("data_collection", Kind::String, false), ("event_count", Kind::Int64, false)]);
    let count = Schema::logical(Kind::Struct(count), "event.collection").optional(true);
    let value = simple_fields(&[
        ("status", Kind::String, false),
        ("id", Kind::String, false),
        ("event_count", Kind::Int64, true),
        ("data_collections", Kind::Array(count.into()), true),
        ("ts_ms", Kind::Int64, false),
    ]);
    [
        named(simple_fields(&[("id", Kind::String, false)]), "common.TransactionMetadataKey"),
        named(value, "common.TransactionMetadataValue"),
    ]
});

/// Builds the records for `pg_logical_emit_message`.
pub struct Messages {
    key_schema: SchemaRef,
    value_schema: SchemaRef,
}

/// Counts the events of one transaction, for `provide.transaction.metadata`.
#[derive(Default)]
pub struct Tally {
    total: i64,
    by_collection: BTreeMap<String, i64>,
}

impl Messages {
    pub fn new(options: &Options) -> Self {
        let content = options.types.binary_kind();
        let message = simple_fields(&[("prefix", Kind::String, true), ("content", content, true)]);
        let key_schema = named(message[..1].to_vec(), "postgresql.MessageKey");

        let mut value = simple_fields(&[("op", Kind::String, false), ("ts_ms", Kind::Int64, true)]);
        value.push(Field::new("source", SOURCE_SCHEMA.clone()));
        value.push(Field::new("transaction", transaction_schema()));
        value.push(Field::new("message", named(message, "postgresql.Message")));
        Self { key_schema, value_schema: named(value, "postgresql.MessageValue") }
    }

    pub fn record(&self, prefix: &str, content: &[u8], context: &Context, options: &Options) -> Record {
        let content =
            Codec::Binary(options.types.binaries).parse(&format!("\\x{}", hex::encode(content)).into());
        let names = [&*options.topic_prefix, &options.endpoint.database, "", ""].map(Into::into);
        let value = vec![
            Value::string("m"),
            Value::Int(context.now_ms),
            source_block(&names, context),
            Value::Null,
            Value::Struct(vec![Value::string(prefix), content.expect("the text is hexadecimal")]),
        ];
        Record {
            topic: format!("{}.message", options.topic_prefix).into(),
            key: Datum::new(&self.key_schema, Value::Struct(vec![Value::string(prefix)])),
            value: Datum::new(&self.value_schema, Value::Struct(value)),
            ..Record::default()
        }
    }
}

impl Tally {
    /// Gives each record, except a tombstone, its place in the transaction.
    pub fn number(&mut self, records: &mut [Record], collection: &str, context: &Context) {
        for record in records {
            let Value::Struct(fields) = &mut record.value.value else { continue };
            let own = self.by_collection.entry(collection.to_owned()).or_default();
            *own += 1;
            self.total += 1;
            fields[TRANSACTION_FIELD] =
                Value::Struct(vec![id(context, context.lsn), Value::Int(self.total), Value::Int(*own)]);
        }
    }

    pub fn begin(topic: &Arc<str>, lsn: Lsn, context: &Context) -> Record {
        bound(topic, "BEGIN", lsn, [Value::Null, Value::Null], context)
    }

    pub fn end(self, topic: &Arc<str>, lsn: Lsn, context: &Context) -> Record {
        let counts = self
            .by_collection
            .into_iter()
            .map(|(name, count)| Value::Struct(vec![Value::string(name), Value::Int(count)]));
        bound(topic, "END", lsn, [Value::Int(self.total), Value::Array(counts.collect())], context)
    }
}

fn bound(topic: &Arc<str>, status: &str, lsn: Lsn, [total, counts]: [Value; 2], context: &Context) -> Record {
    let [key_schema, value_schema] = &*BOUND_SCHEMAS;
    let value = vec![
        Value::string(status),
        id(context, lsn),
        total,
        counts,
        Value::Int(context.commit_micros / 1_000),
    ];
    Record {
        topic: topic.clone(),
        key: Datum::new(key_schema, Value::Struct(vec![id(context, lsn)])),
        value: Datum::new(value_schema, Value::Struct(value)),
        ..Record::default()
    }
}

fn id(context: &Context, lsn: Lsn) -> Value {
    Value::string(format!("{}:{}", context.xid.unwrap_or(0), lsn.0))
}

fn named(fields: Vec<Field>, name: &str) -> SchemaRef {
    debezium(Kind::Struct(fields), &format!("connector.{name}")).into()
}
