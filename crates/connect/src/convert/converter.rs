//! Selects a converter by the name of its Java class, and dispatches to it.

use std::sync::Arc;

use bytes::Bytes;
use klamm_client::runtime::Runtime;
use klamm_schema::SchemaType;

use super::json_read::{Envelope, JsonReader};
use super::json_write::{JsonOptions, JsonWriter};
use super::registry::RegistryConverter;
use crate::data::{Datum, Kind, Schema, SchemaRef, Value, java_text};
use crate::error::{TaskError, TaskResult};
use crate::settings::Settings;

pub enum Converter {
    String(SchemaRef),
    Bytes(SchemaRef),
    Json(JsonReader, JsonWriter),
    Registry(Box<RegistryConverter>),
}

impl Converter {
    /// Reads `key.converter` or `value.converter`, and the settings with that prefix.
    pub fn from_settings(
        settings: &Settings<'_>,
        is_key: bool,
        is_source: bool,
        runtime: &Arc<dyn Runtime>,
    ) -> Self {
        let key = if is_key { "key.converter" } else { "value.converter" };
        let own = settings.within(&format!("{key}."));
        let class = settings.optional(key).map(|class| class.rsplit('.').next().unwrap_or(class));
        let name = class.map(|class| class.trim_end_matches("Converter").to_lowercase());
        let optional = |kind| Arc::new(Schema::new(kind).optional(true));
        let registry = |schema_type| {
            if is_source && schema_type != SchemaType::Avro {
                settings
                    .problem(key, "Protobuf and JSON Schema can only be read; use Avro or JSON for a source");
            }
            let converter = RegistryConverter::from_settings(&own, is_key, runtime);
            converter.map_or_else(|| Self::Bytes(optional(Kind::Bytes)), |it| Self::Registry(Box::new(it)))
        };
        let converter = match name.as_deref() {
            None | Some("json") => Self::json(&own, name.is_some()),
            Some("string") => {
                own.choice("converter.encoding", &["UTF-8", "UTF8"]);
                Self::String(optional(Kind::String))
            }
            Some("bytearray" | "bytes") => Self::Bytes(optional(Kind::Bytes)),
            Some("avro") => registry(SchemaType::Avro),
            Some("protobuf") => registry(SchemaType::Protobuf),
            Some("jsonschema") => registry(SchemaType::Json),
            Some(_) => {
                let names = "JsonConverter, StringConverter, ByteArrayConverter, AvroConverter, ProtobufConverter or JsonSchemaConverter";
                settings.problem(key, format!("must be {names}"));
                own.all_within("");
                Self::Bytes(optional(Kind::Bytes))
            }
        };
        // Configurations often keep these after a change of the converter, and Java does not read them either.
        if !matches!(converter, Self::Json(..)) {
            own.ignore(&["schemas.enable"]);
        }
        if !matches!(converter, Self::Registry(_)) {
            own.ignore(&["schema.registry.url"]);
        }
        converter
    }

    /// Returns Kafka's `JsonConverter` if `is_named` is set. Otherwise it returns the default converter, which
    /// preserves nulls and reads JSON with or without a schema.
    fn json(settings: &Settings<'_>, is_named: bool) -> Self {
        settings.ignore(&["schemas.cache.size"]);
        let options = JsonOptions {
            has_envelope: settings.flag("schemas.enable", true),
            has_numeric_decimals: settings.choice("decimal.format", &["BASE64", "NUMERIC"]) == "NUMERIC",
            replaces_null_with_default: settings.flag("replace.null.with.default", is_named),
        };
        let envelope = match options.has_envelope {
            _ if !is_named && settings.optional("schemas.enable").is_none() => Envelope::Detected,
            true => Envelope::Required,
            false => Envelope::Absent,
        };
        Self::Json(JsonReader::new(envelope, options.replaces_null_with_default), JsonWriter::new(options))
    }

    /// Returns the bytes of `datum`, or `None` for a null. They are valid until the next call.
    pub async fn encode<'a>(
        &'a mut self,
        topic: &Arc<str>,
        datum: &'a Datum,
    ) -> TaskResult<Option<std::borrow::Cow<'a, [u8]>>> {
        let has_envelope = datum.schema.is_some() && matches!(self, Self::Json(..));
        if datum.value.is_null() && !has_envelope {
            return Ok(None);
        }
        match (self, &datum.value) {
            (Self::Json(_, writer), _) => {
                Ok(Some(writer.write(datum).map_err(TaskError::BadRecord)?.as_bytes().into()))
            }
            (Self::Registry(converter), _) => Ok(Some(converter.encode(topic, datum).await?.into())),
            (Self::String(_), value) => {
                Ok(Some(java_text(datum.schema.as_deref(), value).into_bytes().into()))
            }
            (_, Value::Bytes(bytes)) => Ok(Some(bytes[..].into())),
            (_, value) => {
                Err(TaskError::BadRecord(format!("ByteArrayConverter cannot write {}", value.type_name())))
            }
        }
    }

    /// `id_header` is the header that holds the schema id, if the record has one.
    pub async fn decode(
        &mut self,
        topic: &str,
        id_header: Option<&[u8]>,
        data: Option<&[u8]>,
    ) -> TaskResult<Datum> {
        match (self, data) {
            (Self::String(schema) | Self::Bytes(schema), None) => Ok(Datum::new(schema, Value::Null)),
            (_, None) => Ok(Datum::default()),
            (Self::String(schema), Some(data)) => {
                Ok(Datum::new(schema, Value::string(&*String::from_utf8_lossy(data))))
            }
            (Self::Bytes(schema), Some(data)) => {
                Ok(Datum::new(schema, Value::Bytes(Bytes::copy_from_slice(data))))
            }
            (Self::Json(reader, _), Some(data)) => reader.read(data).map_err(TaskError::BadRecord),
            (Self::Registry(converter), Some(data)) => converter.decode(topic, id_header, data).await,
        }
    }
}
