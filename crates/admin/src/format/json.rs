//! Reads and writes a record as one line of JSON. Bytes that are not valid UTF-8 are represented as
//! `{"base64": ".."}`.

use std::io::Write;
use std::sync::Once;

use base64::prelude::{BASE64_STANDARD as BASE64, Engine as _};
use klamm_util::nearest::nearest_key;
use serde_json::Value;

use super::{Field, ReadError, RecordFields, iso_time, parse_time};

/// The fields of a JSON record. `topic` and `offset` are written, but ignored when reading.
const FIELDS: [&str; 7] = ["topic", "partition", "offset", "timestamp", "key", "value", "headers"];

pub(super) fn write(record: &RecordFields<'_>, is_readable: bool, out: &mut Vec<u8>) {
    let RecordFields { topic, partition, offset, timestamp, key, value, .. } = record;
    let topic = Value::from(*topic);
    let partition = Value::from(*partition);
    let timestamp =
        timestamp.filter(|_| is_readable).and_then(iso_time).map_or(Value::from(*timestamp), Value::from);
    let _ = write!(
        out,
        r#"{{"topic":{topic},"partition":{partition},"offset":{offset},"timestamp":{timestamp},"#
    );
    write_pair(key.as_deref(), value.as_deref(), out);
    out.extend(br#","headers":"#);
    write_headers(record, out);
    out.push(b'}');
}

/// Writes the headers as an array, because a header name may occur more than once.
pub(super) fn write_headers(record: &RecordFields<'_>, out: &mut Vec<u8>) {
    out.push(b'[');
    for (index, (name, value)) in record.headers.iter().enumerate() {
        out.extend(if index == 0 { "{" } else { ",{" }.bytes());
        write_pair(Some(name), value.as_deref(), out);
        out.push(b'}');
    }
    out.push(b']');
}

fn write_pair(key: Option<&[u8]>, value: Option<&[u8]>, out: &mut Vec<u8>) {
    out.extend(br#""key":"#);
    write_field(key, out);
    out.extend(br#","value":"#);
    write_field(value, out);
}

pub(super) fn write_field(field: Option<&[u8]>, out: &mut Vec<u8>) {
    match field.map(std::str::from_utf8).transpose() {
        Ok(text) => {
            let _ = serde_json::to_writer(out, &text);
        }
        Err(_) => {
            let _ = write!(out, r#"{{"base64":"{}"}}"#, BASE64.encode(field.unwrap_or_default()));
        }
    }
}

pub(super) fn parse(text: &[u8]) -> Result<Value, ReadError> {
    serde_json::from_slice(text).map_err(|error| ReadError::InvalidJson { column: error.column() })
}

pub(super) fn read(mut json: Value, record: &mut RecordFields<'_>) -> Result<(), ReadError> {
    // Without this check, a JSON document that was meant to be the value would be sent as a tombstone.
    json.get("value").ok_or(ReadError::NoValueField)?;
    check_fields(&json)?;

    record.partition = serde_json::from_value(json["partition"].take())
        .map_err(|_| ReadError::NonNumericField { name: "partition" })?;
    record.timestamp = match json["timestamp"].take() {
        Value::String(text) => Some(parse_time(&text)?),
        other => {
            serde_json::from_value(other).map_err(|_| ReadError::NonNumericField { name: "timestamp" })?
        }
    };
    record.key = read_field(json["key"].take())?;
    record.value = read_field(json["value"].take())?;
    read_headers(json["headers"].take(), record)
}

/// Rejects a field that looks like a misspelling of a known one. Any other unknown field only causes a
/// warning, because other tools add extra fields.
fn check_fields(json: &Value) -> Result<(), ReadError> {
    static WARNING: Once = Once::new();
    for name in json
        .as_object()
        .into_iter()
        .flat_map(|object| object.keys())
        .filter(|name| !FIELDS.contains(&name.as_str()))
    {
        match nearest_key(&name.to_lowercase(), FIELDS.into_iter())
            .filter(|known| json.get(known).is_none() && !matches!(*known, "topic" | "offset"))
        {
            Some(known) => return Err(ReadError::MisspelledField { name: name.clone(), known }),
            None => WARNING
                .call_once(|| tracing::warn!("ignoring the field {name:?}, which is not part of a record")),
        }
    }
    Ok(())
}

pub(super) fn read_headers(json: Value, record: &mut RecordFields<'_>) -> Result<(), ReadError> {
    // Extra fields are allowed, because other tools add them. An unknown field in a header that has no
    // `value` is probably a mistake.
    let without_value = json
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(Value::as_object)
        .filter(|header| !header.contains_key("value"));
    if let Some(name) = without_value.flat_map(|header| header.keys()).find(|name| *name != "key") {
        return Err(ReadError::UnknownHeaderField { name: name.clone() });
    }

    let pairs = match json {
        Value::Null => Vec::new(),
        Value::Object(headers) => headers.into_iter().map(|(name, value)| (name.into(), value)).collect(),
        Value::Array(headers) => {
            headers.iter().map(|header| (header["key"].clone(), header["value"].clone())).collect()
        }
        _ => vec![(Value::Null, Value::Null)],
    };

    for (name, value) in pairs {
        record.headers.push((read_field(name)?.ok_or(ReadError::InvalidHeaders)?, read_field(value)?));
    }
    Ok(())
}

pub(super) fn read_field<'a>(json: Value) -> Result<Field<'a>, ReadError> {
    match json {
        Value::Null => Ok(None),
        Value::String(text) => Ok(Some(text.into_bytes().into())),
        // Numbers and other objects are rejected, because serializing them again would not reproduce the
        // input bytes.
        other => match other["base64"].as_str().map(|text| BASE64.decode(text)) {
            Some(Ok(bytes)) => Ok(Some(bytes.into())),
            _ => Err(ReadError::InvalidBytes),
        },
    }
}
