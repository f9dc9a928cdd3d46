//! The operators that read and write topics.

use std::any::Any;
use std::borrow::Cow;

use crate::data::{BoxError, Data, DataContext, KEY_SCHEMA_ID_HEADER, Services, VALUE_SCHEMA_ID_HEADER};
use crate::formats::regrouped;
use crate::graph::{
    NodeContext, Operator, OutputRecord, Role, Route, SENDER_TIME_HEADER, TopicKind, operator,
};
use crate::record::{Change, Headers, Record, SourceRecord};

/// A sink's buffer is freed after a record that was larger than this.
const SCRATCH_BYTES_MAX: usize = 64 << 10;

/// Decodes an input record.
pub(crate) fn decode<K: Data, V: Data>(
    record: &SourceRecord,
    topic: &str,
    services: &Services,
) -> Result<Record<K, V>, BoxError> {
    let headers = Some(&record.headers);
    Ok(Record {
        key: services.keys(topic, headers).decode(record.key.as_deref())?,
        value: services.values(topic, headers).decode(record.value.as_deref())?,
        timestamp: record.timestamp,
        headers: record.headers.clone(),
    })
}

/// Returns the operator of a source node. It has no input, and reads the task's current record instead.
pub(crate) fn source<K: Data, V: Data>() -> Operator {
    Box::new(|_: &mut dyn Any, cx| {
        let (source, origin) = cx.source.zip(cx.origin.as_ref()).expect("a source node has an input record");
        let mut record = decode::<K, V>(source, &origin.partition.topic, &cx.app.services)?;
        if record.headers.get(SENDER_TIME_HEADER).is_some() {
            record.headers.remove(SENDER_TIME_HEADER);
        }
        accept_source(cx);
        cx.forward(Record { timestamp: cx.timestamp, ..record });
        Ok(())
    })
}

/// Lets the timestamp of the current input record advance the stream time.
fn accept_source(cx: &mut NodeContext<'_>) {
    cx.is_source_decoded = true;
    cx.task.stream_time = cx.task.stream_time.max(cx.timestamp);
    cx.stream_time = cx.task.stream_time;
}

/// Returns the operator of a sink node that has a fixed topic.
pub(crate) fn sink<K: Data, V: Data>() -> Operator {
    operator(|record: Record<K, V>, cx| send(cx, sink_topic(cx), None, &record))
}

pub(crate) fn sink_topic<'a>(cx: &NodeContext<'a>) -> &'a str {
    let Role::Sink(Some(topic)) = cx.node().role else {
        unreachable!("the node is a sink with a fixed topic")
    };
    &cx.app.topics[topic]
}

/// Encodes and sends a record. `partition` overrides the partitioner, and is taken modulo the partition count.
pub(crate) fn send<K: Data, V: Data>(
    cx: &mut NodeContext<'_>,
    topic: &str,
    partition: Option<u32>,
    record: &Record<K, V>,
) -> Result<(), BoxError> {
    let mut headers = without_outdated_ids(&record.headers, K::HAS_SCHEMA_ID, V::HAS_SCHEMA_ID);
    if let Some(time) = cx.time_to_send() {
        headers.to_mut().push(SENDER_TIME_HEADER, time.to_be_bytes());
    }
    let headers = &*headers;

    let mut scratch = std::mem::take(&mut cx.task.scratch);
    let has_key = !record.key.is_null();
    if has_key {
        record.key.encode(&mut scratch, &cx.app.services.keys(topic, Some(headers)))?;
    }
    let key_bytes = scratch.len();
    let has_value = !record.value.is_null();
    if has_value {
        record.value.encode(&mut scratch, &cx.app.services.values(topic, Some(headers)))?;
    }

    let (key, value) = scratch.split_at(key_bytes);
    let route = match partition {
        Some(number) => Route::Modulo(number),
        // As in Java, the window is part of the key in a repartition topic.
        None if K::UNPARTITIONED_BYTES == 0 || is_repartition_sink(cx) => Route::Key,
        None => Route::KeyPrefix(key.len().saturating_sub(K::UNPARTITIONED_BYTES)),
    };
    let timestamp = Some(record.timestamp);
    let key = has_key.then_some(key);
    cx.send(OutputRecord { topic, route, timestamp, key, value: has_value.then_some(value), headers })?;

    if scratch.capacity() <= SCRATCH_BYTES_MAX {
        scratch.clear();
        cx.task.scratch = scratch;
    }
    Ok(())
}

/// Removes the schema ID headers of the parts that are encoded again, which have their new IDs in their own bytes.
pub(crate) fn without_outdated_ids(
    headers: &Headers,
    has_key_id: bool,
    has_value_id: bool,
) -> Cow<'_, Headers> {
    let mut headers = Cow::Borrowed(headers);
    for (name, has_id) in [(KEY_SCHEMA_ID_HEADER, has_key_id), (VALUE_SCHEMA_ID_HEADER, has_value_id)] {
        if has_id && headers.get(name).is_some() {
            headers.to_mut().remove(name);
        }
    }
    headers
}

fn is_repartition_sink(cx: &NodeContext<'_>) -> bool {
    matches!(cx.node().role, Role::Sink(Some(topic)) if cx.app.graph.topics[topic].kind != TopicKind::External)
}

/// The operators around a repartition topic.
pub(crate) struct Repartition {
    /// Precedes the sink, and drops the records whose key is null.
    pub(crate) filter: Operator,
    pub(crate) sink: Operator,
    pub(crate) source: Operator,
}

impl Repartition {
    pub(crate) fn of<K: Data, V: Data>() -> Self {
        let filter = operator(|record: Record<K, V>, cx| {
            if !record.key.is_null() || cx.node().keeps_null_keys {
                cx.forward(record);
            }
            Ok(())
        });
        Self { filter, sink: sink::<K, V>(), source: source::<K, V>() }
    }
}

/// The update of a regrouped table, as a value in its repartition topic.
#[derive(Clone)]
pub(crate) struct Regrouped<V>(pub(crate) Change<V>);

impl<V: Data> Data for Regrouped<V> {
    const HAS_SCHEMA_ID: bool = V::HAS_SCHEMA_ID;

    fn encode(&self, out: &mut Vec<u8>, context: &DataContext<'_>) -> Result<(), BoxError> {
        let new = context.encode(&self.0.new)?;
        let old = context.encode(&self.0.old)?;
        let bytes = regrouped::encode(Change { new: new.as_deref(), old: old.as_deref() });
        out.extend(bytes.ok_or("an update of a regrouped table has neither an old nor a new value")?);
        Ok(())
    }

    fn decode(bytes: &[u8], context: &DataContext<'_>) -> Result<Self, BoxError> {
        let change = regrouped::decode(bytes).ok_or("the value is not an update of a regrouped table")?;
        Ok(Self(Change { new: context.decode(change.new)?, old: context.decode(change.old)? }))
    }
}
