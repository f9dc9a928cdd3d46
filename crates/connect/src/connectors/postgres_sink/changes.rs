//! Interprets a record as a change to a table. This module is pure.

use super::options::Options;
use super::values::is_placeholder;
use crate::data::{Record, Schema, Value};

const NO_SCHEMA: &str = "the change event has no schema, so its decimals, dates and times cannot be decoded. Let the source \
    write JSON with schemas or Avro, or apply ExtractNewRecordState to write the values as they are";

/// One field of a record.
#[derive(Clone, Copy)]
pub struct Input<'a> {
    pub name: &'a str,
    pub schema: Option<&'a Schema>,
    pub value: &'a Value,
}

pub enum Change<'a> {
    /// `is_partial` says that the record omits values that have not changed.
    Write {
        key: Vec<Input<'a>>,
        others: Vec<Input<'a>>,
        is_partial: bool,
    },
    Delete {
        key: Vec<Input<'a>>,
    },
    Truncate,
}

/// Returns `None` for a delete if deletes are not enabled.
pub fn interpret<'a>(record: &'a Record, options: &'a Options) -> Result<Option<Change<'a>>, String> {
    let (schema, row) = match record.value.change_operation() {
        Some("t") => return Ok(options.deletes.then_some(Change::Truncate)),
        Some(_) if record.value.schema.is_none() => return Err(NO_SCHEMA.to_owned()),
        Some(_) => record.value.member("after").ok_or("the change event has no field named after")?,
        None => (record.value.schema.as_ref(), &record.value.value),
    };
    if row.is_null() {
        return if options.deletes {
            Ok(Some(Change::Delete { key: record_key(record, options)? }))
        } else {
            Ok(None)
        };
    }
    let mut others = fields(schema.map(|it| &**it), row)
        .ok_or_else(|| format!("the value is {}, but a row needs named fields", row.type_name()))?;
    let key = match options.key_mode {
        "record_key" => record_key(record, options)?,
        "record_value" if options.key_fields.is_empty() => others.clone(),
        "record_value" => select(&others, &options.key_fields)?,
        _ => Vec::new(),
    };
    let is_included = |name: &str| {
        options.included_fields.is_empty() || options.included_fields.iter().any(|it| it == name)
    };
    others.retain(|input| is_included(input.name) && key.iter().all(|it| it.name != input.name));
    let count = others.len();
    others.retain(|input| !is_placeholder(input.value, &options.placeholder));
    Ok(Some(Change::Write { key, is_partial: others.len() < count, others }))
}

fn record_key<'a>(record: &'a Record, options: &'a Options) -> Result<Vec<Input<'a>>, String> {
    let schema = record.key.schema.as_deref();
    let value = &record.key.value;
    match (fields(schema, value), &options.key_fields[..]) {
        _ if value.is_null() => {
            Err("the record has no key; for such records, set insert.mode=insert and pk.mode=none".to_owned())
        }
        (Some(fields), []) if !fields.is_empty() => Ok(fields),
        (Some(fields), names @ [_, ..]) => select(&fields, names),
        (None, [name]) => Ok(vec![Input { name, schema, value }]),
        _ => Err(format!("the key is {}, so pk.fields must name exactly one column", value.type_name())),
    }
}

fn fields<'a>(schema: Option<&'a Schema>, value: &'a Value) -> Option<Vec<Input<'a>>> {
    match value {
        Value::Struct(values) => {
            let fields = schema?.fields().iter().zip(values);
            Some(
                fields
                    .map(|(field, value)| Input { name: &field.name, schema: Some(&field.schema), value })
                    .collect(),
            )
        }
        Value::Map(entries) => entries
            .iter()
            .map(|(key, value)| Some(Input { name: key.as_str()?, schema: None, value }))
            .collect(),
        _ => None,
    }
}

fn select<'a>(fields: &[Input<'a>], names: &[String]) -> Result<Vec<Input<'a>>, String> {
    let find = |name: &String| {
        fields
            .iter()
            .find(|it| it.name == name)
            .copied()
            .ok_or_else(|| format!("the record has no field {name}, which is in pk.fields"))
    };
    names.iter().map(find).collect()
}
