//! Interprets a record as a change to a table. This module is pure.

use std::borrow::Cow;
use std::sync::LazyLock;

use super::naming::Dialect;
use super::options::{Options, Truncations};
use super::statements::Action;
use super::values::is_placeholder;
use crate::data::{EXACT_TEXT_HEADER, Kind, Record, Schema, SchemaRef, Value};

/// The schemas of a record's topic, partition and offset.
static ORIGIN_SCHEMAS: LazyLock<[Schema; 3]> =
    LazyLock::new(|| [Kind::String, Kind::Int32, Kind::Int64].map(Schema::new));

/// One field of a record.
#[derive(Clone)]
pub struct Input<'a> {
    field: &'a str,
    pub column: Cow<'a, str>,
    pub schema: Option<&'a Schema>,
    pub value: Cow<'a, Value>,
    /// PostgreSQL's text, if the field's type cannot express the value.
    pub exact_text: Option<&'a str>,
}

pub struct Change<'a> {
    pub action: Action,
    pub key: Vec<Input<'a>>,
    pub others: Vec<Input<'a>>,
    /// The schema of the row, if there is a row and it has one.
    pub schema: Option<&'a SchemaRef>,
}

/// The reason why a record does not describe a change.
#[derive(Debug, thiserror::Error)]
pub enum ChangeError {
    #[error(
        "the change event has no schema, so its decimals, dates and times cannot be decoded. Let the source \
         write JSON with schemas or Avro, or apply ExtractNewRecordState to write the values as they are"
    )]
    NoSchema,
    #[error("the change event has no field named after")]
    NoRow,
    #[error("the change event has neither a key nor whole rows; its table needs REPLICA IDENTITY FULL")]
    NoIdentity,
    #[error("the value is {found}, but a row needs named fields")]
    UnnamedFields { found: &'static str },
    #[error("the record has no key; for such records, set insert.mode=insert and pk.mode=none")]
    NoKey,
    #[error("the key is {found}, so pk.fields must name exactly one column")]
    UnnamedKey { found: &'static str },
    #[error("the record has no field {0}, which is in pk.fields")]
    MissingKeyField(String),
}

impl<'a> Change<'a> {
    pub fn inputs(&self) -> impl Iterator<Item = &Input<'a>> {
        self.key.iter().chain(&self.others)
    }

    /// Returns whether the row comes from a table, as Debezium's name for its schema shows.
    pub fn is_from_table(&self) -> bool {
        self.schema.is_some_and(|schema| schema.logical_name().ends_with(".Value"))
    }
}

/// Returns no change for a record that the settings leave out, and two for an update of a table without a key.
pub fn interpret<'a>(record: &'a Record, options: &'a Options) -> Result<Vec<Change<'a>>, ChangeError> {
    let without_row = |action, key| vec![Change { action, key, others: Vec::new(), schema: None }];
    let operation = record.value.change_operation();
    let (schema, row) = match operation {
        None if options.has_topic_pattern && is_metadata(record) => return Ok(Vec::new()),
        Some("t") if options.truncations == Truncations::Ignore => return Ok(Vec::new()),
        Some("t") => return Ok(without_row(Action::Truncate, Vec::new())),
        Some(_) if record.value.schema.is_none() => return Err(ChangeError::NoSchema),
        Some(operation) if record.key.value.is_null() && options.deletes => {
            return keyless(record, operation, options);
        }
        Some(_) => record.value.member("after").ok_or(ChangeError::NoRow)?,
        None => (record.value.schema.as_ref(), &record.value.value),
    };
    if row.is_null() && (!options.deletes || record.key.value.is_null()) {
        return Ok(Vec::new());
    }
    if row.is_null() {
        return Ok(without_row(Action::Delete, record_key(record, options)?));
    }

    let mut others =
        fields(schema, row, options).ok_or_else(|| ChangeError::UnnamedFields { found: row.type_name() })?;
    let key = match options.key_mode {
        "record_key" => record_key(record, options)?,
        "record_value" if options.key_fields.is_empty() => others.clone(),
        "record_value" => select(&others, &options.key_fields)?,
        "kafka" => origin_key(record, options),
        _ => Vec::new(),
    };
    others.retain(|input| {
        options.includes(&record.topic, input.field) && key.iter().all(|part| part.field != input.field)
    });
    let count = others.len();
    others.retain(|input| !is_placeholder(&input.value, &options.placeholder));
    add_exact_texts(&mut others, record, options);

    let action = match options.insert_mode {
        "insert" => Action::Insert,
        "update" => Action::Update,
        _ if others.len() < count => Action::Patch,
        _ => Action::Upsert,
    };
    Ok(vec![Change { action, key, others, schema }])
}

/// Returns whether a record is one of Debezium's that describe no row.
fn is_metadata(record: &Record) -> bool {
    let name = record.value.schema.as_ref().map_or("", |schema| schema.logical_name());
    let kinds = [".Heartbeat", ".TransactionMetadataValue", ".MessageValue", ".SchemaChangeValue"];
    name.starts_with("io.debezium.connector.") && kinds.iter().any(|kind| name.ends_with(kind))
}

fn keyless<'a>(
    record: &'a Record,
    operation: &str,
    options: &'a Options,
) -> Result<Vec<Change<'a>>, ChangeError> {
    let steps: &[_] = match operation {
        "u" => &[(Action::Remove, "before"), (Action::Insert, "after")],
        "d" => &[(Action::Remove, "before")],
        _ => &[(Action::Insert, "after")],
    };
    let change = |&(action, member): &(Action, &str)| {
        let (schema, row) = record.value.member(member)?;
        let mut others = fields(schema, row, options)?;
        others.retain(|input| options.includes(&record.topic, input.field));
        if action == Action::Insert {
            add_exact_texts(&mut others, record, options);
        }
        let is_whole = !others.iter().any(|input| is_placeholder(&input.value, &options.placeholder));
        is_whole.then_some(Change { action, key: Vec::new(), others, schema })
    };
    let changes: Option<_> = steps.iter().map(change).collect();
    changes.ok_or(ChangeError::NoIdentity)
}

fn add_exact_texts<'a>(inputs: &mut [Input<'a>], record: &'a Record, options: &Options) {
    for header in record.headers.iter().filter(|_| options.effects.keeps_values) {
        if let Some(field) = header.name.strip_prefix(EXACT_TEXT_HEADER)
            && let Some(input) = inputs.iter_mut().find(|input| input.field == field)
        {
            input.exact_text = header.value.as_deref().and_then(|bytes| str::from_utf8(bytes).ok());
        }
    }
}

fn record_key<'a>(record: &'a Record, options: &'a Options) -> Result<Vec<Input<'a>>, ChangeError> {
    let value = &record.key.value;
    match (fields(record.key.schema.as_ref(), value, options), &options.key_fields[..]) {
        _ if value.is_null() => Err(ChangeError::NoKey),
        (Some(fields), []) if !fields.is_empty() => Ok(fields),
        (Some(fields), names @ [_, ..]) => select(&fields, names),
        (None, [name]) => Ok(vec![input(name, record.key.schema.as_deref(), Cow::Borrowed(value), options)]),
        _ => Err(ChangeError::UnnamedKey { found: value.type_name() }),
    }
}

fn origin_key<'a>(record: &Record, options: &'a Options) -> Vec<Input<'a>> {
    let origin = record.origin.as_ref().expect("a sink's record has an origin");
    // Java's sinks store the topic after the transforms, although routed topics can then overwrite each other's rows.
    let topic =
        if options.naming.dialect == Dialect::Klamm { &origin.partition.topic } else { &record.topic };
    let values =
        [Value::string(&**topic), Value::Int(origin.partition.partition.into()), Value::Int(origin.offset)];
    let parts = options.key_fields.iter().zip(&*ORIGIN_SCHEMAS).zip(values);
    parts.map(|((name, schema), value)| input(name, Some(schema), Cow::Owned(value), options)).collect()
}

fn input<'a>(
    field: &'a str,
    schema: Option<&'a Schema>,
    value: Cow<'a, Value>,
    options: &Options,
) -> Input<'a> {
    Input { field, column: options.naming.column(field, schema), schema, value, exact_text: None }
}

fn fields<'a>(schema: Option<&'a SchemaRef>, value: &'a Value, options: &Options) -> Option<Vec<Input<'a>>> {
    let borrowed = |name, schema, value| Some(input(name, schema, Cow::Borrowed(value), options));
    match value {
        Value::Struct(values) => {
            let fields = schema?.fields().iter().zip(values);
            fields.map(|(field, value)| borrowed(&field.name, Some(&field.schema), value)).collect()
        }
        Value::Map(entries) => {
            entries.iter().map(|(key, value)| borrowed(key.as_str()?, None, value)).collect()
        }
        _ => None,
    }
}

fn select<'a>(fields: &[Input<'a>], names: &[String]) -> Result<Vec<Input<'a>>, ChangeError> {
    let find = |name: &String| {
        let found = fields.iter().find(|input| input.field == name);
        found.cloned().ok_or_else(|| ChangeError::MissingKeyField(name.clone()))
    };
    names.iter().map(find).collect()
}
