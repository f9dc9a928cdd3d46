//! What a task holds of one table: rows, a Parquet file in memory, the files that it has written, and the positions before
//! and after them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, LazyLock, Mutex};

use bytes::Bytes;
use klamm_protocol::time::WallMs;
use klamm_util::sync::Poison as _;

use super::tables::{Lake, Move, Table, table_error};
use crate::convert::plain_json;
use crate::data::{Datum, Field, Header, Kind, Schema, SchemaRef, TIMESTAMP, Value};
use crate::error::{TaskError, TaskResult};
use crate::lake::{
    DataFile, FieldOrigin, LakeError, Misfit, ParquetFile, Plan, Rows, StoredPosition, TableSchema,
};

const PARTITION_ID: i32 = 1;
const PLANS_MAX: usize = 32;
/// Half the age at which a file that is not committed counts as garbage.
const UNCOMMITTED_MS_MAX: i64 = 12 * 3_600_000;

/// The columns that every row has.
static OWN_FIELDS: LazyLock<Vec<Field>> = LazyLock::new(|| {
    let header = Schema::new(Kind::Struct(vec![field("key", Kind::String), field("value", Kind::Bytes)]));
    vec![
        field("_partition", Kind::Int32),
        field("_offset", Kind::Int64),
        Field::new("_timestamp", Schema::logical(Kind::Int64, TIMESTAMP)),
        field("_key", Kind::String),
        field("_headers", Kind::Array(Arc::new(header))),
        field("_raw", Kind::Bytes),
        field("_error", Kind::String),
    ]
});
/// The schemas of a value that is text, and of one that fills no column.
static TEXT: LazyLock<SchemaRef> =
    LazyLock::new(|| Arc::new(Schema::new(Kind::Struct(vec![field("_value", Kind::String)]))));
static NOTHING: LazyLock<SchemaRef> = LazyLock::new(|| Arc::new(Schema::new(Kind::Struct(Vec::new()))));

/// A record on its way into a table.
pub struct Row<'a> {
    pub partition: i32,
    pub offset: i64,
    /// The timestamp in the log, and that after the transforms.
    pub stored_timestamp_ms: i64,
    pub timestamp_ms: Option<i64>,
    pub key: &'a Datum,
    pub headers: &'a [Header],
    /// The reason, if the record could not be decoded.
    pub value: Result<&'a Datum, &'a str>,
    /// The value's bytes in the log, unless they have fields that the table must not get.
    pub stored_value: Option<&'a [u8]>,
    pub has_schema_header: bool,
}

pub struct Writer {
    pub topic: Arc<str>,
    pub uuid: String,
    location: String,
    pub assigned: BTreeSet<i32>,
    /// What the table had for each partition when it was assigned or last committed.
    pub stored: BTreeMap<i32, StoredPosition>,
    /// What it will have after the next commit.
    pub pending: BTreeMap<i32, StoredPosition>,
    pub snapshot_count: usize,
    /// The first reason among the recent rows that have an error.
    pub problem: Option<String>,

    schema: TableSchema,
    own_plan: Plan,
    plans: Vec<(SchemaRef, Plan)>,
    rows: Rows,
    /// The lock only makes the writer `Sync`.
    file: Option<Mutex<ParquetFile>>,
    /// Describes `file` and `rows` together.
    next_file: DataFile,
    files: Vec<DataFile>,
    first_file_at: Option<WallMs>,
}

impl Writer {
    pub async fn open(lake: &Lake, topic: Arc<str>) -> TaskResult<Self> {
        let mut table = lake.load_or_create(&topic, &OWN_FIELDS).await?;
        table.retire_hint().await?;
        let (schema, own_plan) = add_own_columns(&mut table, &topic).await?;
        Ok(Self {
            uuid: table.metadata.uuid().to_owned(),
            location: table.metadata.location().to_owned(),
            assigned: BTreeSet::new(),
            stored: table.positions()?,
            pending: BTreeMap::new(),
            snapshot_count: table.metadata.manifest_lists().len(),
            problem: None,
            own_plan,
            plans: Vec::new(),
            rows: Rows::new(&schema),
            schema,
            file: None,
            next_file: DataFile::default(),
            files: Vec::new(),
            first_file_at: None,
            topic: topic.clone(),
        })
    }

    pub async fn add(&mut self, lake: &Lake, row: Row<'_>) -> TaskResult<()> {
        let mut raw = None;
        let mut problem = row.value.err().map(str::to_owned);
        let text;
        let (schema, values) = match row.value {
            Ok(Datum { schema: Some(schema), value: Value::Struct(values) }) if !self.is_only_text(&row) => {
                (schema, &values[..])
            }
            Ok(Datum { value: Value::Bytes(bytes), .. }) => {
                raw = Some(bytes.clone());
                (&*NOTHING, &[][..])
            }
            Ok(Datum { value: Value::Null, .. }) | Err(_) => (&*NOTHING, &[][..]),
            Ok(datum) => {
                let stored_text = row.stored_value.filter(|_| matches!(datum.value, Value::Struct(_)));
                text = stored_text
                    .map_or_else(|| text_of(datum), |json| Value::string(&*String::from_utf8_lossy(json)));
                (&*TEXT, std::slice::from_ref(&text))
            }
        };

        let index = match self.plans.iter().rposition(|(known, _)| Arc::ptr_eq(known, schema)) {
            Some(index) => index,
            None => Box::pin(self.add_plan(lake, schema)).await?,
        };
        let misfit = self.rows.add(&self.plans[index].1, values);
        if let Some(reason) = problem
            .as_ref()
            .or(misfit.as_ref().filter(|misfit| !misfit.is_slight).map(|misfit| &misfit.reason))
        {
            self.problem.get_or_insert_with(|| {
                format!("{}-{}, offset {}: {reason}", self.topic, row.partition, row.offset)
            });
        }
        problem = problem.or(misfit.map(|Misfit { reason, .. }| reason));
        if problem.is_some() {
            let transformed =
                || row.value.ok().and_then(|datum| Some(text_of(datum).as_str()?.to_owned().into()));
            raw = row.stored_value.map(Bytes::copy_from_slice).or_else(transformed);
        }

        self.add_own_values(&row, raw, problem);
        self.position(row.partition).landmark = Some((row.offset, row.stored_timestamp_ms));
        Ok(())
    }

    /// Returns a partition's position after the next commit.
    pub fn position(&mut self, partition: i32) -> &mut StoredPosition {
        self.pending
            .entry(partition)
            .or_insert_with(|| self.stored.get(&partition).cloned().unwrap_or_default())
    }

    pub fn row_bytes(&self) -> usize {
        self.rows.size_bytes()
    }

    pub fn file_bytes(&self) -> usize {
        self.file.as_ref().map_or(0, |file| file.lock().unpoisoned().size_bytes())
    }

    /// Moves the rows into the file in memory.
    pub fn compress(&mut self) -> TaskResult<()> {
        if self.row_bytes() == 0 {
            return Ok(());
        }
        let failed = |error| table_error(&self.topic, error);
        let file = match &mut self.file {
            Some(file) => file,
            none => none.insert(Mutex::new(ParquetFile::new(&self.schema, &self.rows).map_err(failed)?)),
        };
        file.get_mut().unpoisoned().add_row_group(&mut self.rows).map_err(failed)
    }

    /// Moves the file in memory to the store, where it waits for the next commit.
    pub async fn write_file(&mut self, lake: &Lake) -> TaskResult<()> {
        self.compress()?;
        let Some(file) = self.file.take() else { return Ok(()) };
        let bytes = file.into_inner().unpoisoned().finish().map_err(|error| self.error(error))?;

        self.first_file_at.get_or_insert(lake.store.runtime.wall());
        let size_bytes = bytes.len();
        let path = lake.put_data(&self.location, bytes).await?;
        let timestamp_id = self.schema.id_of("_timestamp").unwrap_or_default();
        self.files.push(DataFile { path, size_bytes, timestamp_id, ..std::mem::take(&mut self.next_file) });
        Ok(())
    }

    /// Publishes everything. After an error, the writer must not be used again.
    pub async fn commit(&mut self, lake: &Lake) -> TaskResult<()> {
        self.write_file(lake).await?;
        let mut moves = Vec::new();
        for (partition, to) in std::mem::take(&mut self.pending) {
            let from = self.stored.insert(partition, to.clone());
            if from.as_ref() != Some(&to) {
                moves.push(Move { partition, from, to: Some(to) });
            }
        }
        if moves.is_empty() {
            assert!(self.files.is_empty(), "each row moves a position");
            return Ok(());
        }

        let topic = self.topic.clone();
        let mut table = lake.load_known(&topic, &self.uuid).await?;
        if self.first_file_at.take().is_some_and(|at| lake.store.runtime.wall().0 - at.0 > UNCOMMITTED_MS_MAX)
        {
            return Err(TaskError::transient(
                "the task has stood still for so long that its files may have been deleted",
            ));
        }
        let files = std::mem::take(&mut self.files);
        table.append(&files, &moves).await?;
        self.snapshot_count = table.metadata.manifest_lists().len() + usize::from(!files.is_empty());

        // Another task or a user of the catalog may have changed the columns.
        if table.schema()? != self.schema {
            self.adopt_schema(&mut table).await?;
        }
        Ok(())
    }

    /// In a topic of plain text, any sender could otherwise add columns by wrapping its JSON with a schema.
    fn is_only_text(&self, row: &Row<'_>) -> bool {
        self.schema.column_count() == OWN_FIELDS.len() + 1
            && self.schema.id_of("_value").is_some()
            && !row.has_schema_header
            && row.stored_value.is_some_and(|bytes| bytes.trim_ascii_start().starts_with(b"{"))
    }

    async fn add_plan(&mut self, lake: &Lake, schema: &SchemaRef) -> TaskResult<usize> {
        let origin = if Arc::ptr_eq(schema, &TEXT) { FieldOrigin::Sink } else { FieldOrigin::Producer };
        let mut wanted = self.schema.clone();
        crate::lake::evolve(&mut wanted, schema.fields(), origin);
        if wanted != self.schema {
            // A file has one schema.
            self.write_file(lake).await?;
            let topic = self.topic.clone();
            let mut table = lake.load_known(&topic, &self.uuid).await?;
            table.evolve(schema.fields(), origin).await?;
            self.adopt_schema(&mut table).await?;
        }

        if self.plans.len() == PLANS_MAX {
            self.plans.remove(0);
        }
        self.plans
            .push((schema.clone(), Plan::new(&self.schema, schema.fields(), origin, Some(&self.own_plan))));
        Ok(self.plans.len() - 1)
    }

    async fn adopt_schema(&mut self, table: &mut Table<'_>) -> TaskResult<()> {
        assert!(self.file.is_none() && self.row_bytes() == 0);
        (self.schema, self.own_plan) = add_own_columns(table, &self.topic).await?;
        self.rows = Rows::new(&self.schema);
        self.plans.clear();
        Ok(())
    }

    fn add_own_values(&mut self, row: &Row<'_>, raw: Option<Bytes>, problem: Option<String>) {
        let header = |header: &Header| {
            Value::Struct(vec![
                Value::string(header.name.as_str()),
                header.value.clone().map_or(Value::Null, Value::Bytes),
            ])
        };
        let values = [
            Value::Int(row.partition.into()),
            Value::Int(row.offset),
            row.timestamp_ms.map_or(Value::Null, Value::Int),
            text_of(row.key),
            Value::Array(row.headers.iter().map(header).collect()),
            raw.map_or(Value::Null, Value::Bytes),
            problem.map_or(Value::Null, Value::string),
        ];
        // Only a timestamp of more than 290,000 years does not fit.
        let _ = self.rows.add(&self.own_plan, &values);

        let file = &mut self.next_file;
        file.row_count += 1;
        match row.timestamp_ms.and_then(|ms| ms.checked_mul(1_000)) {
            Some(micros) => {
                let (lowest, highest) = file.timestamps.unwrap_or((micros, micros));
                file.timestamps = Some((lowest.min(micros), highest.max(micros)));
            }
            None => file.null_timestamp_count += 1,
        }
    }

    fn error(&self, error: LakeError) -> TaskError {
        table_error(&self.topic, error)
    }
}

/// Spark reserves the name `_partition`, so that column is followed by its ID, and can be renamed.
async fn add_own_columns(table: &mut Table<'_>, topic: &str) -> TaskResult<(TableSchema, Plan)> {
    let mut fields = OWN_FIELDS.clone();
    if let Some(name) = table.schema()?.name_of(PARTITION_ID) {
        fields[0] = field(name, Kind::Int32);
    }
    let schema = table.evolve(&fields, FieldOrigin::Sink).await?;
    let plan = Plan::new(&schema, &fields, FieldOrigin::Sink, None);
    match plan.problem() {
        Some(problem) => Err(TaskError::Fatal(format!("the table of {topic} has been altered: {problem}"))),
        None => Ok((schema, plan)),
    }
}

/// A string stays as it is, bytes become hexadecimal, and everything else JSON.
fn text_of(datum: &Datum) -> Value {
    match &datum.value {
        Value::Null | Value::String(_) => datum.value.clone(),
        Value::Bytes(bytes) => Value::string(format!("0x{}", hex::encode(bytes))),
        other => {
            let json = plain_json(datum.schema.as_deref(), other);
            Value::string(json.unwrap_or_else(|_| crate::data::java_text(datum.schema.as_deref(), other)))
        }
    }
}

fn field(name: &str, kind: Kind) -> Field {
    Field::new(name, Schema::new(kind))
}
