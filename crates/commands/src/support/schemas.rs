//! Encodes and decodes keys and values with schemas from a registry. `klamm produce` reads JSON and
//! `klamm consume` prints JSON, while the topic holds the wire format of Confluent's serializers.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use clap::{Args, ValueEnum};
use klamm_admin::format::{Field, RecordFields};
use klamm_admin::records::{NumberType, RecordPart};
use klamm_client::Properties;
use klamm_client::schema_registry::{RegistryError, SchemaRegistry, escape};
use klamm_schema::{JsonForm, Schema, SchemaId, SchemaType};
use serde_json::{Value, json};

use crate::support::exit::usage_error;
use crate::support::numbers::Numbers;
use crate::support::session::{DEFAULT_ADDRESS, read_text};

const HEADING: &str = "Schemas";
pub(crate) const UNKNOWN_SUBJECT: u32 = 40401;
const STARTUP_POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Args)]
#[command(next_help_heading = HEADING)]
pub struct SchemaFormats {
    /// The format of values in the topic. Those with a schema are converted from and to JSON, and big-endian
    /// numbers from and to text. With auto, consume decodes the records that have a schema, and prints the
    /// others as they are.
    #[arg(long, value_name = "KIND")]
    value_format: Option<DataKind>,
    /// The format of keys in the topic.
    #[arg(long, value_name = "KIND")]
    key_format: Option<DataKind>,
    /// URL of the schema registry [default: the schema.registry.url property, or http://127.0.0.1:8081 if the
    /// broker is 127.0.0.1:9092]
    #[arg(long, value_name = "URL")]
    registry: Option<String>,
    /// Represent decimals, dates, times and UUIDs as text, and optional Avro values without a wrapper. With
    /// --json, the record's timestamp is text too.
    #[arg(long)]
    pub(crate) readable: bool,
}

#[derive(Args)]
#[command(next_help_heading = HEADING)]
pub struct SchemaSources {
    /// Register this schema under TOPIC-value and encode values with it [default: that subject's latest
    /// version]
    #[arg(long, value_name = "FILE", requires = "value_format")]
    value_schema: Option<PathBuf>,
    /// Encode values with the schema that has this ID.
    #[arg(long, value_name = "ID", requires = "value_format", conflicts_with = "value_schema")]
    value_schema_id: Option<i32>,
    /// The Protobuf message type for values [default: the first in the schema]
    #[arg(long, value_name = "NAME", requires = "value_format")]
    value_message: Option<String>,
    /// Register this schema under TOPIC-key and encode keys with it [default: that of a compacted topic's keys, or else that subject's latest version]
    #[arg(long, value_name = "FILE", requires = "key_format")]
    key_schema: Option<PathBuf>,
    /// Encode keys with the schema that has this ID.
    #[arg(long, value_name = "ID", requires = "key_format", conflicts_with = "key_schema")]
    pub(crate) key_schema_id: Option<i32>,
    /// The Protobuf message type for keys [default: the first in the schema]
    #[arg(long, value_name = "NAME", requires = "key_format")]
    key_message: Option<String>,
}

#[derive(Clone, Copy, PartialEq, ValueEnum)]
pub enum SchemaKind {
    Avro,
    #[value(alias = "json")]
    JsonSchema,
    Protobuf,
}

#[derive(Clone, Copy, PartialEq, ValueEnum)]
enum DataKind {
    Auto,
    Avro,
    #[value(alias = "json")]
    JsonSchema,
    Protobuf,
    Int16,
    Int32,
    Int64,
    Float,
    Double,
}

/// The parts of a record (key, value or both) that have a schema, and the registry that holds the schemas.
pub(crate) struct Schemas {
    registry: SchemaRegistry,
    form: JsonForm,
    parts: Vec<(RecordPart, SchemaType)>,
}

/// Encodes the key or the value of records with one schema.
pub(crate) struct Encoder {
    part: RecordPart,
    form: JsonForm,
    id: SchemaId,
    schema: Arc<Schema>,
    message: Option<String>,
}

impl SchemaFormats {
    /// Connects to the registry. Returns `None` if neither keys nor values have a schema.
    pub(crate) async fn schemas(&self, properties: &Properties) -> Result<Option<Schemas>> {
        let parts = Vec::from_iter(self.kinds().filter_map(|(part, kind)| Some((part, kind.schema_type()?))));
        if parts.is_empty() {
            return Ok(None);
        }
        let registry = connect_registry(self.registry.as_deref(), properties).await?;
        Ok(Some(Schemas { registry, form: self.form(), parts }))
    }

    /// Fails if `--registry` would have no effect.
    pub(crate) fn check_registry_is_used(&self) -> Result<()> {
        if self.registry.is_some() && self.kinds().all(|(_, kind)| kind.number_type().is_some()) {
            return Err(usage_error("--registry requires --value-format or --key-format with a schema"));
        }
        Ok(())
    }

    /// Returns a client for the registry if its URL is known. This sends no request.
    pub(crate) fn optional_registry(&self, properties: &Properties) -> Result<Option<SchemaRegistry>> {
        let url = registry_url(self.registry.as_deref(), properties);
        match url.map(|url| SchemaRegistry::with_properties(url, properties)).transpose() {
            // The settings may be meant for an application.
            Err(_) if self.registry.is_none() => Ok(None),
            registry => Ok(registry?),
        }
    }

    /// Returns the parts whose format is `auto`.
    pub(crate) fn detected_parts(&self) -> Vec<RecordPart> {
        self.kinds().filter(|(_, kind)| *kind == DataKind::Auto).map(|(part, _)| part).collect()
    }

    pub(crate) fn numbers(&self) -> Numbers {
        Numbers(self.kinds().filter_map(|(part, kind)| Some((part, kind.number_type()?))).collect())
    }

    /// Returns the parts whose printed form may hide text that a search should find.
    pub(crate) fn raw_parts(&self) -> Vec<RecordPart> {
        // Only Avro and Protobuf have a readable form that differs from the standard one.
        let is_shown = |part| {
            let mut kinds = self.kinds().filter(|(other, _)| *other == part);
            kinds.any(|(_, kind)| {
                self.readable || !matches!(kind, DataKind::Auto | DataKind::Avro | DataKind::Protobuf)
            })
        };
        [RecordPart::Key, RecordPart::Value].into_iter().filter(|part| !is_shown(*part)).collect()
    }

    pub(crate) fn form(&self) -> JsonForm {
        if self.readable { JsonForm::Readable } else { JsonForm::Standard }
    }

    fn kinds(&self) -> impl Iterator<Item = (RecordPart, DataKind)> {
        let formats = [(RecordPart::Key, self.key_format), (RecordPart::Value, self.value_format)];
        formats.into_iter().filter_map(|(part, kind)| Some((part, kind?)))
    }
}

impl SchemaSources {
    /// Fails if a part that is a number has been given a schema.
    pub(crate) fn check_unused_for(&self, numbers: &Numbers) -> Result<()> {
        for (part, number_type) in &numbers.0 {
            if self.of(*part) != (None, None, None) {
                return Err(usage_error(format!(
                    "a {} of type {} has no schema",
                    part.name(),
                    number_type.name()
                )));
            }
        }
        Ok(())
    }

    /// Returns the file, the ID and the message that were given for a part.
    fn of(&self, part: RecordPart) -> (Option<&PathBuf>, Option<i32>, Option<&String>) {
        match part {
            RecordPart::Key => (self.key_schema.as_ref(), self.key_schema_id, self.key_message.as_ref()),
            RecordPart::Value => {
                (self.value_schema.as_ref(), self.value_schema_id, self.value_message.as_ref())
            }
        }
    }
}

impl DataKind {
    fn schema_type(self) -> Option<SchemaType> {
        match self {
            Self::Avro => Some(SchemaType::Avro),
            Self::JsonSchema => Some(SchemaType::Json),
            Self::Protobuf => Some(SchemaType::Protobuf),
            _ => None,
        }
    }

    fn number_type(self) -> Option<NumberType> {
        NumberType::named(self.to_possible_value()?.get_name())
    }
}

/// Returns `url`, or else the registry that goes with the cluster of `properties`.
#[must_use]
pub fn registry_url<'a>(url: Option<&'a str>, properties: &'a Properties) -> Option<&'a str> {
    // The local registry is the default only for the local broker, because its schema IDs are meaningless in
    // another cluster.
    let addresses = properties.get("metadata.broker.list").or(properties.get("bootstrap.servers"));
    let first = addresses.and_then(|all| all.split(',').next());
    let local = matches!(first, Some(DEFAULT_ADDRESS | "localhost:9092")).then_some("http://127.0.0.1:8081");
    url.or(properties.get("schema.registry.url")).or(local)
}

/// Connects to the registry at `url`, or else to the one that the properties name. Waits for a registry that
/// is still starting, for as long as it would wait for a broker.
pub(crate) async fn connect_registry(url: Option<&str>, properties: &Properties) -> Result<SchemaRegistry> {
    let url = registry_url(url, properties).ok_or_else(|| {
        usage_error(
            "no schema registry is configured; pass --registry URL or set the schema.registry.url property",
        )
    })?;
    let registry = SchemaRegistry::with_properties(url, properties)?;
    let wait_ms =
        properties.get("klamm.connect.wait.ms").and_then(|value| value.trim().parse().ok()).unwrap_or(0);
    let waiting = async {
        while let Err(RegistryError::Unreachable(_)) = registry.call("GET", "/", None).await {
            tokio::time::sleep(STARTUP_POLL_INTERVAL).await;
        }
    };
    // If the registry stays unreachable, the first real request reports the error.
    let _ = tokio::time::timeout(Duration::from_millis(wait_ms), waiting).await;
    Ok(registry)
}

impl Schemas {
    /// Replaces each part that has a schema with its JSON form. A null stays null.
    ///
    /// The outer error is a registry failure, which may be temporary. The inner error means that this record
    /// cannot be decoded.
    pub(crate) async fn decode(&self, record: &mut RecordFields<'_>) -> Result<Result<()>> {
        for (part, schema_type) in &self.parts {
            let name = part.name();
            let subject = part.subject(record.topic);
            let header = take_schema_header(record, *part);
            let Some(data) = record.part_mut(*part) else { continue };
            let Some((id, payload)) = klamm_schema::split_record(header.as_deref(), data) else {
                return Ok(Err(anyhow!("the {name} has no schema ID")));
            };
            let schema = match self.registry.schema(&subject, id).await {
                Ok(schema) => schema,
                Err(error) if error.code() == Some(40403) => return Ok(Err(error.into())),
                Err(error) => return Err(error.into()),
            };
            match check_type(&schema, *schema_type).and_then(|()| Ok(schema.decode_as(&payload, self.form)?))
            {
                Ok(json) => *data = json.into_bytes().into(),
                Err(error) => return Ok(Err(error.context(format!("cannot decode the {name}")))),
            }
        }
        Ok(Ok(()))
    }

    /// `stored_key_id` replaces the latest version for keys, because a key with another ID would be another key.
    pub(crate) async fn encoders(
        &self,
        topic: &str,
        sources: &SchemaSources,
        stored_key_id: Option<i32>,
    ) -> Result<Vec<Encoder>> {
        let mut encoders = Vec::new();
        for (part, schema_type) in self.parts.iter().copied() {
            let name = part.name();
            let subject = part.subject(topic);
            let (file, mut id, message) = sources.of(part);
            if message.is_some() && schema_type != SchemaType::Protobuf {
                return Err(usage_error(format!("--{name}-message requires --{name}-format protobuf")));
            }

            if let Some(file) = file {
                let body = json!({ "schemaType": schema_type.name(), "schema": read_text(file)? });
                id = Some(self.register(&subject, body).await.with_context(|| file.display().to_string())?);
            }

            let id = id.or(stored_key_id.filter(|_| part == RecordPart::Key));
            let (id, schema) = match self.registry.schema_for_writing(&subject, id).await {
                Err(error) if error.code() == Some(UNKNOWN_SUBJECT) => {
                    bail!(
                        "{error}; name a schema of another subject with --{name}-schema-id ID, or register one with \
                         --{name}-schema FILE"
                    )
                }
                result => result?,
            };
            check_type(&schema, schema_type).context(subject)?;
            encoders.push(Encoder { part, form: self.form, id, schema, message: message.cloned() });
        }
        Ok(encoders)
    }

    async fn register(&self, subject: &str, body: Value) -> Result<i32> {
        let target = format!("/subjects/{}/versions", escape(subject));
        let response = self.registry.call("POST", &target, Some(body)).await?;
        response["id"]
            .as_i64()
            .and_then(|id| id.try_into().ok())
            .context("the schema registry's response has no ID")
    }
}

impl Encoder {
    pub(crate) fn is_for_values(&self) -> bool {
        self.part == RecordPart::Value
    }

    /// Encodes this encoder's part of `record` in place. A null stays null.
    pub(crate) fn encode(&self, record: &mut RecordFields<'_>) -> Result<()> {
        // A schema ID header from the input is removed, because readers would prefer it to the ID in the
        // prefix.
        take_schema_header(record, self.part);
        let Some(data) = record.part_mut(self.part) else { return Ok(()) };
        let payload = || self.payload(std::str::from_utf8(data).context("the input is not UTF-8")?);
        let payload =
            payload().with_context(|| format!("the {} does not match its schema", self.part.name()))?;
        *data = [self.id.prefix(), payload].concat().into();
        Ok(())
    }

    fn payload(&self, json: &str) -> Result<Vec<u8>> {
        let encode = |form| self.schema.encode_as(json, self.message.as_deref(), form);
        match encode(self.form) {
            Err(_) if matches!(json.trim(), "{" | "[") => {
                bail!(
                    "each line must be a whole JSON value; convert indented JSON with jq -c . and an array with jq -c '.[]'"
                )
            }
            Err(error) if self.form == JsonForm::Standard && encode(JsonForm::Readable).is_ok() => {
                bail!("{error}, or add --readable")
            }
            outcome => Ok(outcome?),
        }
    }
}

pub(crate) fn take_schema_header<'a>(record: &mut RecordFields<'a>, part: RecordPart) -> Field<'a> {
    record.headers.extract_if(.., |header| header.0 == part.schema_header().as_bytes()).last()?.1
}

impl From<SchemaKind> for SchemaType {
    fn from(kind: SchemaKind) -> Self {
        match kind {
            SchemaKind::Avro => Self::Avro,
            SchemaKind::JsonSchema => Self::Json,
            SchemaKind::Protobuf => Self::Protobuf,
        }
    }
}

fn check_type(schema: &Schema, schema_type: SchemaType) -> Result<()> {
    anyhow::ensure!(
        schema.schema_type() == schema_type,
        "the schema type is {}, not {}",
        schema.schema_type().name(),
        schema_type.name()
    );
    Ok(())
}
