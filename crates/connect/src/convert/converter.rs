//! Selects a converter by the name of its Java class, and dispatches to it.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use klamm_client::runtime::Runtime;
use klamm_client::schema_registry::SchemaRegistry;

use super::auto::{AutoConverter, is_for_tables};
use super::cloud_events::CloudEventsWriter;
use super::json_read::{Envelope, JsonReader};
use super::json_write::{JsonOptions, JsonWriter};
use super::numbers;
use super::registry::RegistryConverter;
use crate::data::{Datum, Kind, Record, Schema, SchemaRef, Value, java_text};
use crate::error::{TaskError, TaskResult};
use crate::settings::Settings;

/// Configurations often keep these after a change of the converter. A converter that does not have one ignores it.
const LEFTOVER_KEYS: [&str; 10] = [
    "basic.auth.credentials.source",
    "basic.auth.user.info",
    "decimal.format",
    "enhanced.avro.schema.support",
    "key.subject.name.strategy",
    "schema.registry.url",
    "schemas.cache.size",
    "schemas.enable",
    "schemas.enabled",
    "value.subject.name.strategy",
];

pub enum Converter {
    String(SchemaRef),
    /// Debezium's variants pass data of other types to a second converter.
    Bytes(SchemaRef, Option<Box<Converter>>),
    Number(SchemaRef),
    Json(JsonReader, JsonWriter),
    Registry(Box<RegistryConverter>),
    CloudEvents(Box<CloudEventsWriter>),
    Auto(Box<AutoConverter>),
}

/// What a converter is used for.
#[derive(Clone, Copy)]
struct Purpose {
    is_key: bool,
    is_source: bool,
    is_delegate: bool,
}

/// The reason why a class cannot be used. The message follows the name of the setting.
#[derive(Debug, thiserror::Error)]
enum ClassError {
    #[error(
        "is not built in; use JsonConverter, AvroConverter, StringConverter, ByteArrayConverter, \
         or another of the converters in the manual"
    )]
    Unknown,
    #[error("Protobuf and JSON Schema can only be read; use Avro or JSON for a source")]
    OnlyForSinks,
    #[error("can only be set in a source; read CloudEvents as JSON without schemas")]
    OnlyForSources,
}

impl Converter {
    /// Returns the client of the converter's schema registry, if it has one.
    pub fn registry(&self) -> Option<&SchemaRegistry> {
        match self {
            Self::Registry(converter) => Some(&converter.registry),
            Self::Auto(converter) => converter.registry.as_ref().map(|converter| &converter.registry),
            Self::Bytes(_, Some(delegate)) => delegate.registry(),
            _ => None,
        }
    }

    /// Reads `key.converter` or `value.converter`, and the settings with that prefix.
    pub fn from_settings(
        settings: &Settings<'_>,
        is_key: bool,
        is_source: bool,
        runtime: &Arc<dyn Runtime>,
    ) -> Self {
        let key = if is_key { "key.converter" } else { "value.converter" };
        Self::named_by(settings, key, Purpose { is_key, is_source, is_delegate: false }, runtime)
    }

    fn named_by(settings: &Settings<'_>, key: &str, purpose: Purpose, runtime: &Arc<dyn Runtime>) -> Self {
        let own = settings.within(&format!("{key}."));
        let class = settings.optional(key).unwrap_or_default();
        let converter = Self::of_class(class, &own, purpose, runtime).unwrap_or_else(|problem| {
            settings.problem(key, problem);
            own.all_within("");
            Self::Bytes(optional(Kind::Bytes), None)
        });

        // Every setting of Java's class has been read by now, except for the converters that use a registry.
        if class.ends_with("Converter") && !matches!(converter, Self::Registry(_)) {
            own.ignore_unread();
        }
        let unread = own.unread_keys();
        for key in LEFTOVER_KEYS.into_iter().filter(|key| unread.contains(&own.full_key(key).as_str())) {
            own.ignore(&[key]);
        }
        converter
    }

    fn of_class(
        class: &str,
        settings: &Settings<'_>,
        purpose: Purpose,
        runtime: &Arc<dyn Runtime>,
    ) -> Result<Self, ClassError> {
        const DELEGATE: &str = "delegate.converter.type";

        let name = class.rsplit('.').next().unwrap_or_default().trim_end_matches("Converter").to_lowercase();
        let keeps_nulls = settings.has_own_class() || !class.ends_with("Converter");

        Ok(match name.as_str() {
            _ if class.is_empty() && is_for_tables(settings) => {
                Self::Auto(Box::new(AutoConverter::from_settings(settings, purpose.is_key, runtime)))
            }
            _ if class.is_empty() => Self::json(settings, false, keeps_nulls),
            "json" => Self::json(settings, true, keeps_nulls),
            "string" => {
                let part = if purpose.is_key { "key" } else { "value" };
                let direction = if purpose.is_source { "serializer" } else { "deserializer" };
                for owner in ["converter", direction, &format!("{part}.{direction}")] {
                    settings.choice(&format!("{owner}.encoding"), &["UTF-8", "UTF8"]);
                }
                Self::String(optional(Kind::String))
            }
            "bytearray" | "bytes" | "binarydata" | "bytebuffer" => {
                let has_delegate = !purpose.is_delegate && settings.optional(DELEGATE).is_some();
                let purpose = Purpose { is_delegate: true, ..purpose };
                let delegate =
                    has_delegate.then(|| Box::new(Self::named_by(settings, DELEGATE, purpose, runtime)));
                Self::Bytes(optional(Kind::Bytes), delegate)
            }
            "protobuf" | "jsonschema" if purpose.is_source => {
                return Err(ClassError::OnlyForSinks);
            }
            "avro" | "protobuf" | "jsonschema" => {
                match RegistryConverter::from_settings(settings, purpose.is_key, keeps_nulls, runtime) {
                    Some(converter) => Self::Registry(Box::new(converter)),
                    None => Self::Bytes(optional(Kind::Bytes), None),
                }
            }
            "cloudevents" if purpose.is_source => {
                Self::CloudEvents(Box::new(CloudEventsWriter::from_settings(settings, keeps_nulls)))
            }
            "cloudevents" => {
                return Err(ClassError::OnlyForSources);
            }
            name => Self::Number(optional(numbers::kind_of(name).ok_or(ClassError::Unknown)?)),
        })
    }

    /// Returns Kafka's `JsonConverter` if `is_named` is set. Otherwise it returns the default converter, which
    /// reads JSON with or without a schema.
    fn json(settings: &Settings<'_>, is_named: bool, keeps_nulls: bool) -> Self {
        settings.reject_if_set(&["schema.content"]);
        let options = JsonOptions::from_settings(settings, keeps_nulls);
        let envelope = match options.has_envelope {
            _ if !is_named && settings.optional("schemas.enable").is_none() => Envelope::Detected,
            true => Envelope::Required,
            false => Envelope::Absent,
        };
        let mut reader = JsonReader::new(envelope, options.replaces_null_with_default);
        reader.is_exact = is_for_tables(settings);
        Self::Json(reader, JsonWriter::new(options))
    }

    /// Returns the bytes of the record's key or value, or `None` for a null. They are valid until the next call.
    pub async fn encode<'a>(
        &'a mut self,
        record: &Record,
        datum: &'a Datum,
    ) -> TaskResult<Option<Cow<'a, [u8]>>> {
        let is_binary = datum.schema.as_ref().is_none_or(|schema| schema.kind == Kind::Bytes)
            && matches!(datum.value, Value::Bytes(_) | Value::Null);
        let mismatch = |expected: &str| {
            TaskError::BadRecord(format!(
                "the converter cannot write {} as {expected}",
                datum.value.type_name()
            ))
        };

        Ok(match (self, &datum.value) {
            (Self::Bytes(..), Value::Bytes(bytes)) => Some(bytes[..].into()),
            (Self::Bytes(_, delegate), value) => match delegate {
                Some(delegate) if !is_binary => Box::pin(delegate.encode(record, datum)).await?,
                _ if value.is_null() => None,
                _ => return Err(mismatch("bytes")),
            },
            (Self::Json(..), Value::Null) if datum.schema.is_none() => None,
            (Self::Json(_, writer), _) => {
                Some(writer.write(datum).map_err(TaskError::bad_record)?.as_bytes().into())
            }
            (_, Value::Null) => None,
            (Self::Registry(converter), _) => Some(converter.encode(&record.topic, datum).await?.into()),
            (Self::String(_), value) => Some(java_text(datum.schema.as_deref(), value).into_bytes().into()),
            (Self::Number(schema), _) => {
                Some(numbers::encode(&schema.kind, datum).ok_or_else(|| mismatch(schema.kind.name()))?.into())
            }
            (Self::Auto(_), _) => unreachable!("only a sink has this converter"),
            (Self::CloudEvents(writer), _) => {
                let event = writer.write(datum, &record.headers).map_err(TaskError::bad_record)?;
                event.map(|event| event.into_bytes().into())
            }
        })
    }

    /// `id_header` is the header that holds the schema ID, if the record has one.
    pub async fn decode(
        &mut self,
        topic: &str,
        id_header: Option<&[u8]>,
        data: Option<&[u8]>,
    ) -> TaskResult<Datum> {
        match (self, data) {
            (Self::String(schema) | Self::Bytes(schema, _) | Self::Number(schema), None) => {
                Ok(Datum::new(schema, Value::Null))
            }
            (_, None) => Ok(Datum::default()),
            (Self::String(schema), Some(data)) => {
                Ok(Datum::new(schema, Value::string(&*String::from_utf8_lossy(data))))
            }
            (Self::Number(schema), Some(data)) => match numbers::decode(&schema.kind, data) {
                Some(value) => Ok(Datum::new(schema, value)),
                None => Err(TaskError::BadRecord(format!("the data is not a binary {}", schema.kind.name()))),
            },
            (Self::CloudEvents(_), _) => unreachable!("only a source has this converter"),
            (Self::Bytes(schema, _), Some(data)) => {
                Ok(Datum::new(schema, Value::Bytes(Bytes::copy_from_slice(data))))
            }
            (Self::Json(reader, _), Some(data)) => reader.read(data).map_err(TaskError::bad_record),
            (Self::Auto(converter), Some(data)) => converter.decode(topic, id_header, data).await,
            (Self::Registry(converter), Some(data)) => converter.decode(topic, id_header, data).await,
        }
    }
}

fn optional(kind: Kind) -> SchemaRef {
    Arc::new(Schema::new(kind).optional(true))
}
