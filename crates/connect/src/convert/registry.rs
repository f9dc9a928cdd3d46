//! The converters that use a schema registry. Avro is read and written. Protobuf and JSON Schema are only read.

use std::collections::BTreeMap;
use std::sync::Arc;

use klamm_client::Properties;
use klamm_client::runtime::Runtime;
use klamm_client::schema_registry::{SchemaRegistry, SubjectNameStrategy};
use klamm_schema::json::Json;
use klamm_schema::{JsonForm, SchemaId, SchemaType};

use super::auto::{hides_fields, is_for_tables};
use super::avro_read::AvroType;
use super::avro_write;
use super::json_read::schemaless;
use super::nested::NestedType;
use super::rows::{FieldUsage, RowType};
use crate::data::{Datum, SchemaCache, SchemaRef};
use crate::error::{TaskError, TaskResult};
use crate::settings::Settings;

/// The limit for each of the two caches.
const CACHED_ENTRIES_MAX: usize = 4_096;
const SECRET_KEYS: [&str; 8] = [
    "schema.registry.bearer.auth.token",
    "schema.registry.bearer.auth.client.secret",
    "basic.auth.user.info",
    "schema.registry.basic.auth.user.info",
    "bearer.auth.token",
    "bearer.auth.client.secret",
    "sasl.jaas.config",
    "sasl.oauthbearer.client.credentials.client.secret",
];
/// A converter inherits only its own `sasl.*` settings. The worker's token must not reach a registry that a connector names.
const TOKEN_KEYS: [&str; 13] = [
    "schema.registry.bearer.auth.issuer.endpoint.url",
    "schema.registry.bearer.auth.client.id",
    "schema.registry.bearer.auth.scope",
    "schema.registry.bearer.auth.logical.cluster",
    "schema.registry.bearer.auth.identity.pool.id",
    "bearer.auth.issuer.endpoint.url",
    "bearer.auth.client.id",
    "bearer.auth.scope",
    "bearer.auth.logical.cluster",
    "bearer.auth.identity.pool.id",
    "sasl.oauthbearer.token.endpoint.url",
    "sasl.oauthbearer.client.credentials.client.id",
    "sasl.oauthbearer.scope",
];

pub struct RegistryConverter {
    pub(super) registry: SchemaRegistry,
    is_key: bool,
    subjects: SubjectNameStrategy,
    registers: bool,
    normalizes: bool,
    replaces_null_with_default: bool,
    /// The IDs of the schemas that have been written, by topic.
    ids: BTreeMap<Arc<str>, SchemaCache<SchemaId>>,
    /// The schemas that have been read.
    schemas: BTreeMap<SchemaId, KnownSchema>,
    layout: Layout,
    buffer: Vec<u8>,
}

/// What Protobuf and JSON Schema records become.
enum Layout {
    StandardJson,
    Rows(FieldUsage),
    Nested { allows_extras: bool },
}

struct KnownSchema {
    schema: Arc<klamm_schema::Schema>,
    avro_type: Option<AvroType>,
    /// By the name of the Protobuf message.
    message_types: BTreeMap<Option<String>, MessageType>,
}

enum MessageType {
    Row(RowType),
    Nested { nested: NestedType, allows_extras: bool },
}

impl RegistryConverter {
    pub fn from_settings(
        settings: &Settings<'_>,
        is_key: bool,
        keeps_nulls: bool,
        runtime: &Arc<dyn Runtime>,
    ) -> Option<Self> {
        settings.ignore(&["schemas.cache.config", "max.schemas.per.subject", "enhanced.avro.schema.support"]);
        settings.choice("connect.meta.data", &["true"]);
        settings.choice("use.latest.version", &["false"]);
        settings.choice("basic.auth.credentials.source", &["USER_INFO", "URL"]);
        settings.choice("schema.registry.basic.auth.credentials.source", &["USER_INFO", "URL"]);

        let strategy_key = if is_key { "key.subject.name.strategy" } else { "value.subject.name.strategy" };
        let subjects = match settings.text(strategy_key, "TopicNameStrategy").rsplit('.').next() {
            Some("RecordNameStrategy") => SubjectNameStrategy::Record,
            Some("TopicRecordNameStrategy") => SubjectNameStrategy::TopicRecord,
            Some("TopicNameStrategy") => SubjectNameStrategy::Topic,
            _ => {
                settings.problem(
                    strategy_key,
                    "must be TopicNameStrategy, RecordNameStrategy or TopicRecordNameStrategy",
                );
                SubjectNameStrategy::Topic
            }
        };

        let registers = settings.flag("auto.register.schemas", true);
        let normalizes = settings.flag("normalize.schemas", false);
        let keeps_nulls = !settings.flag("replace.null.with.default", !keeps_nulls);
        let replaces_null_with_default = !settings.flag("ignore.default.for.nullables", keeps_nulls);
        let connector = settings.root().unrecorded();
        let layout = match connector.optional("connector.class") {
            Some("http-sink") => Layout::StandardJson,
            // A transform that removes a field would not find it among the extras.
            _ if is_for_tables(settings) => Layout::Nested { allows_extras: !hides_fields(settings) },
            _ => Layout::Rows(FieldUsage::from_settings(&connector, is_key)),
        };

        Some(Self {
            registry: registry_client(settings, runtime)?,
            is_key,
            subjects,
            registers,
            normalizes,
            replaces_null_with_default,
            ids: BTreeMap::new(),
            schemas: BTreeMap::new(),
            layout,
            buffer: Vec::new(),
        })
    }

    pub async fn encode(&mut self, topic: &Arc<str>, datum: &Datum) -> TaskResult<&[u8]> {
        let schema = datum
            .schema
            .as_ref()
            .ok_or_else(|| TaskError::BadRecord("Avro needs a schema, but the data has none".to_owned()))?;
        let id = match self.ids.get(topic).and_then(|ids| ids.get(schema)) {
            Some(id) => *id,
            None => Box::pin(self.register(topic, schema)).await?,
        };
        self.buffer.clear();
        self.buffer.extend(id.prefix());
        avro_write::encode(schema, &datum.value, self.replaces_null_with_default, &mut self.buffer)
            .map_err(TaskError::bad_record)?;
        Ok(&self.buffer)
    }

    pub async fn decode(&mut self, topic: &str, id_header: Option<&[u8]>, data: &[u8]) -> TaskResult<Datum> {
        let (id, payload) = klamm_schema::split_record(id_header, data).ok_or_else(|| {
            TaskError::BadRecord("the data does not begin with a schema id; check the converter".to_owned())
        })?;
        if !self.schemas.contains_key(&id) {
            Box::pin(self.fetch(topic, id)).await?;
        }
        let KnownSchema { schema, avro_type, message_types } =
            self.schemas.get_mut(&id).expect("the schema has been fetched");
        let is_nested = matches!(self.layout, Layout::Nested { .. });
        if let Some(avro_type) = avro_type {
            return avro_type.datum(&payload, !is_nested).map_err(|error| undecodable(id, error));
        }

        let form = if is_nested { JsonForm::Readable } else { JsonForm::Standard };
        let text = schema.decode_as(&payload, form).map_err(|error| undecodable(id, error))?;
        let json = Json::parse(&text).map_err(|error| undecodable(id, error))?;
        let message = schema.message_of(&payload);
        let message_type = match (message_types.entry(message.map(str::to_owned)), &self.layout) {
            (_, Layout::StandardJson) => return Ok(Datum::schemaless(schemaless(&json))),
            (entry, Layout::Rows(usage)) => {
                entry.or_insert_with(|| MessageType::Row(RowType::new(schema.outline(message), usage)))
            }
            (entry, &Layout::Nested { allows_extras }) => entry.or_insert_with(|| MessageType::Nested {
                nested: NestedType::new(schema.outline(message)),
                allows_extras,
            }),
        };
        match message_type {
            MessageType::Row(row) => Ok(row.datum(&json)),
            MessageType::Nested { nested, allows_extras } => {
                nested.datum(&json, payload.len(), *allows_extras).map_err(|error| undecodable(id, error))
            }
        }
    }

    async fn register(&mut self, topic: &Arc<str>, schema: &SchemaRef) -> TaskResult<SchemaId> {
        let text = avro_write::schema_text(schema);
        let builder = self.registry.serializer().avro(text).subject_name_strategy(self.subjects.clone());
        let builder = builder.auto_register(self.registers).normalize(self.normalizes);
        let serializer =
            if self.is_key { builder.for_keys(topic).await? } else { builder.for_values(topic).await? };
        if self.ids.len() == CACHED_ENTRIES_MAX {
            self.ids.clear();
        }
        Ok(*self
            .ids
            .entry(topic.clone())
            .or_default()
            .get_or(schema, || SchemaId::Id(serializer.schema_id())))
    }

    async fn fetch(&mut self, topic: &str, id: SchemaId) -> TaskResult<()> {
        let subject = format!("{topic}-{}", if self.is_key { "key" } else { "value" });
        let schema = self.registry.schema(&subject, id).await?;
        let avro_type =
            (schema.schema_type() == SchemaType::Avro).then(|| AvroType::new(&schema)).transpose();
        let avro_type = avro_type.map_err(|error| undecodable(id, error))?;
        if self.schemas.len() == CACHED_ENTRIES_MAX {
            self.schemas.clear();
        }
        self.schemas.insert(id, KnownSchema { schema, avro_type, message_types: BTreeMap::new() });
        Ok(())
    }
}

fn undecodable(id: SchemaId, cause: impl std::fmt::Display) -> TaskError {
    TaskError::BadRecord(format!("schema {id}: {cause}"))
}

fn has_tls_options(jaas: &str) -> bool {
    let modules = klamm_security::jaas::parse(jaas).unwrap_or_default();
    modules.iter().flat_map(|module| module.options.keys()).any(|option| option.starts_with("ssl."))
}

fn registry_client(settings: &Settings<'_>, runtime: &Arc<dyn Runtime>) -> Option<SchemaRegistry> {
    const URL: &str = "schema.registry.url";
    let mut properties = Properties::new();
    for key in SECRET_KEYS {
        let Some(value) = settings.password(key) else { continue };
        if key == "sasl.jaas.config" && has_tls_options(&value) {
            settings
                .problem(key, "must not have ssl.* options, because they could name any key of the worker");
            return None;
        }
        properties = properties.set_verbatim(key, value);
    }
    for key in TOKEN_KEYS {
        let Some(value) = settings.optional(key) else { continue };
        // With a file as its token, a connector could send any file of the worker to a server of its choice.
        if key.ends_with(".url") && !value.starts_with("http") {
            settings.problem(key, "must begin with https:// or http://");
            return None;
        }
        properties = properties.set_verbatim(key, value);
    }
    for key in ["bearer.auth.credentials.source", "schema.registry.bearer.auth.credentials.source"] {
        let source = settings.choice(key, &["STATIC_TOKEN", "OAUTHBEARER", "SASL_OAUTHBEARER_INHERIT"]);
        // A prefixed default would override the plain key.
        if settings.optional(key).is_some() {
            properties = properties.set(key, source);
        }
    }

    for (key, value) in settings.all_within("schema.registry.ssl.") {
        properties = properties.set_verbatim(&format!("schema.registry.ssl.{key}"), value);
    }
    properties =
        properties.set("http.read.timeout.ms", settings.number("http.read.timeout.ms", 10_000, 1..=600_000));
    let url = Some(settings.required(URL)).filter(|url| !url.is_empty())?;
    SchemaRegistry::with_runtime(&url, &properties, runtime)
        .map_err(|error| settings.problem(URL, error))
        .ok()
}
