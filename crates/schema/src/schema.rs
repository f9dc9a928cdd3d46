//! A parsed schema of any of the three languages: all that the crate offers, handed on to the language's module.

use crate::avro::{self, Avro, Form};
use crate::comparison::{Incompatibility, Policy};
use crate::error::{DecodeError, EncodeError, Fault, InvalidSchema, TooComplex};
use crate::json::{self, Json};
use crate::json_schema::JsonSchema;
use crate::limits::{RECORD_BYTES_MAX, TEXT_BYTES_MAX, check_record_size};
use crate::logical::JsonForm;
use crate::protobuf::Protobuf;
use crate::source::{Dependency, SchemaType, Validation};
use crate::tags::{self, Entity, EntityVisitor, TagChange};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::OnceLock;

/// A schema with all that it refers to.
pub struct Schema {
    language: Language,
    canonical: String,
    structure_hash: OnceLock<u64>,
}

enum Language {
    Avro(Avro),
    Json(JsonSchema),
    Protobuf(Box<Protobuf>),
}

impl Schema {
    /// Reads `text`, which for Protobuf may also be base64 of a `FileDescriptorProto`.
    ///
    /// `dependencies` are its references and theirs, each before its users.
    ///
    /// # Errors
    /// If the text or a dependency is no schema, names what none of them defines, or is beyond the limits.
    pub fn parse(
        schema_type: SchemaType,
        text: &str,
        dependencies: &[Dependency],
        validation: Validation,
    ) -> Result<Self, InvalidSchema> {
        if text.len() + dependencies.iter().map(|dependency| dependency.text.len()).sum::<usize>()
            > TEXT_BYTES_MAX
        {
            return Err(
                Fault::new(format_args!("more than {TEXT_BYTES_MAX} bytes with its references")).into()
            );
        }
        let language = match schema_type {
            SchemaType::Avro => Language::Avro(Avro::parse(text, dependencies, validation)?),
            SchemaType::Json => Language::Json(JsonSchema::parse(text, dependencies, validation)?),
            SchemaType::Protobuf => {
                Language::Protobuf(Box::new(Protobuf::parse(text, dependencies, validation)?))
            }
        };
        let canonical = match &language {
            Language::Avro(avro) => {
                // Definitions move to their first use, which may nest them too deep to be read again.
                let canonical = avro.print(Form::Canonical);
                json::parse(&canonical)?;
                canonical
            }
            Language::Json(json) => json.canonical(),
            Language::Protobuf(protobuf) => protobuf.canonical(),
        };
        if canonical.len() > TEXT_BYTES_MAX {
            return Err(
                Fault::new(format_args!("more than {TEXT_BYTES_MAX} bytes when it is printed")).into()
            );
        }
        Ok(Self { language, canonical, structure_hash: OnceLock::new() })
    }

    /// Frees the regular expressions that encoding has compiled, up to 64 MiB. A server calls it before it keeps the schema.
    pub fn release_patterns(&self) {
        if let Language::Json(json) = &self.language {
            json.release_patterns();
        }
    }

    /// Its language.
    pub fn schema_type(&self) -> SchemaType {
        match self.language {
            Language::Avro(_) => SchemaType::Avro,
            Language::Json(_) => SchemaType::Json,
            Language::Protobuf(_) => SchemaType::Protobuf,
        }
    }

    /// The text that a registry stores and takes the fingerprint of. Parsed again, it gives itself.
    pub fn canonical(&self) -> &str {
        &self.canonical
    }

    /// The canonical text of the normal form, in which all is sorted whose order means nothing.
    pub fn normalized(&self) -> String {
        match &self.language {
            Language::Avro(avro) => avro.print(Form::Normal),
            Language::Json(json) => json.normalized(),
            Language::Protobuf(protobuf) => protobuf.normalized(),
        }
    }

    /// `resolved` of Avro: with its references written out. `serialized` of Protobuf: base64 of its
    /// `FileDescriptorProto`. `None` for a format that the language does not have.
    pub fn formatted(&self, format: &str) -> Option<String> {
        match (&self.language, format.to_ascii_lowercase().as_str()) {
            (Language::Avro(avro), "resolved") => Some(avro.print(Form::Resolved)),
            (Language::Protobuf(protobuf), "serialized") => Some(protobuf.serialized()),
            _ => None,
        }
    }

    /// Whether both say the same, dependencies included, however they were printed. An Avro schema with its
    /// references written out is the same as the one with references.
    pub fn is_same_as(&self, other: &Self) -> bool {
        self.schema_type() == other.schema_type()
            && self.structure_hash() == other.structure_hash()
            && self.structure() == other.structure()
    }

    /// Shared by schemas of which [`Schema::is_same_as`] holds. For an index in memory: a release may change it.
    pub fn structure_hash(&self) -> u64 {
        *self.structure_hash.get_or_init(|| xxhash_rust::xxh3::xxh3_64(self.structure().as_bytes()))
    }

    /// Why this schema does not read what `writer` wrote; empty if it is backward compatible with it.
    ///
    /// # Errors
    /// If the answer takes more work than the limits allow.
    pub fn reads(&self, writer: &Self, policy: Policy) -> Result<Vec<Incompatibility>, TooComplex> {
        match (&self.language, &writer.language) {
            _ if self.is_same_as(writer) => Ok(Vec::new()),
            (Language::Avro(reader), Language::Avro(writer)) => reader.reads(writer),
            (Language::Json(reader), Language::Json(writer)) => reader.reads(writer, policy),
            (Language::Protobuf(reader), Language::Protobuf(writer)) => reader.reads(writer),
            _ => Ok(vec![Incompatibility {
                path: "/".to_owned(),
                rule: "SCHEMA_TYPE_CHANGED",
                description: format!(
                    "the reader is {}, the writer {}",
                    self.schema_type(),
                    writer.schema_type()
                ),
            }]),
        }
    }

    /// The fields of the outermost record, the properties of the outermost object, or the fields of the outermost
    /// messages.
    pub fn field_names(&self) -> Vec<String> {
        match &self.language {
            Language::Avro(avro) => avro.field_names(),
            Language::Json(json) => json.field_names(),
            Language::Protobuf(protobuf) => protobuf.field_names(),
        }
    }

    /// A record as JSON without spaces. `payload` is what follows the id, with the path to a Protobuf message.
    ///
    /// # Errors
    /// If the bytes are no record of this schema, or the text would be beyond the limits. A record of JSON Schema only
    /// has to be JSON: serializers do not validate unless they are told to.
    pub fn decode(&self, payload: &[u8]) -> Result<String, DecodeError> {
        self.decode_as(payload, JsonForm::Standard)
    }

    /// Like [`Schema::decode`], in either form of JSON.
    ///
    /// # Errors
    /// As for [`Schema::decode`].
    pub fn decode_as(&self, payload: &[u8], form: JsonForm) -> Result<String, DecodeError> {
        Ok(match &self.language {
            Language::Avro(avro) => avro.decode(payload, form),
            Language::Json(_) => JsonSchema::decode(payload),
            Language::Protobuf(protobuf) => protobuf.decode(payload, form),
        }?)
    }

    /// Reads a record into a serde type. Fields are matched by their names in the schema.
    ///
    /// # Errors
    /// If the bytes are not a record of this schema, or do not fit the type.
    pub fn deserialize<T: DeserializeOwned>(&self, payload: &[u8]) -> Result<T, DecodeError> {
        Ok(match &self.language {
            Language::Avro(avro) => avro.deserialize(payload),
            Language::Json(_) => serde_json::from_slice(payload).map_err(Fault::new),
            Language::Protobuf(protobuf) => T::deserialize(&protobuf.decode_for_serde(payload)?),
        }?)
    }

    /// The payload of the record that `json` spells as [`Schema::decode`] does; the value of an Avro union may also
    /// stand alone. `message` names a Protobuf message, with or without its package; the default is the first.
    ///
    /// # Errors
    /// If the text is no JSON, does not fit the schema, or is beyond the limits.
    pub fn encode(&self, json: &str, message: Option<&str>) -> Result<Vec<u8>, EncodeError> {
        self.encode_as(json, message, JsonForm::Standard)
    }

    /// Like [`Schema::encode`]. Both forms accept decimals, dates, times and UUIDs as text. They differ in a string that could
    /// be either the text of a decimal or its bytes.
    ///
    /// # Errors
    /// As for [`Schema::encode`].
    pub fn encode_as(
        &self,
        json: &str,
        message: Option<&str>,
        form: JsonForm,
    ) -> Result<Vec<u8>, EncodeError> {
        if self.schema_type() == SchemaType::Json {
            check_record_size(json.len(), RECORD_BYTES_MAX)?;
        }
        Ok(self.encode_value(
            &json::parse(json)?,
            json.len(),
            message,
            form,
            json.contains(avro::ESCAPED_POINT),
        )?)
    }

    /// The payload of a serde type. `message` is as in [`Schema::encode`].
    ///
    /// # Errors
    /// If the value does not fit the schema, or is beyond the limits.
    pub fn serialize<T: Serialize + ?Sized>(
        &self,
        value: &T,
        message: Option<&str>,
    ) -> Result<Vec<u8>, EncodeError> {
        if self.schema_type() == SchemaType::Json {
            return self.encode(&serde_json::to_string(value).map_err(Fault::new)?, message);
        }
        let value = Json::from_serde(value)?;
        Ok(self.encode_value(&value, value.size_bytes(), message, JsonForm::Readable, false)?)
    }

    fn encode_value(
        &self,
        value: &Json,
        input_bytes: usize,
        message: Option<&str>,
        form: JsonForm,
        is_printed: bool,
    ) -> Result<Vec<u8>, Fault> {
        match &self.language {
            Language::Avro(avro) => avro.encode(value, input_bytes, form, is_printed),
            Language::Json(schema) => schema.encode(value, input_bytes),
            Language::Protobuf(protobuf) => protobuf.encode(value, input_bytes, message),
        }
    }

    /// Whether the two forms of JSON can read the same input differently, which only Avro's decimals allow.
    pub fn has_ambiguous_input(&self) -> bool {
        matches!(&self.language, Language::Avro(avro) if avro.has_decimals())
    }

    /// The name that subject name strategies use: the full name of the Avro type or of the Protobuf `message` (by default the
    /// first), or the `title` of a JSON Schema.
    pub fn record_name(&self, message: Option<&str>) -> Option<&str> {
        match &self.language {
            Language::Avro(avro) => avro.name(),
            Language::Json(json) => json.title(),
            Language::Protobuf(protobuf) => protobuf.message_name(message),
        }
    }

    /// The records and fields of its own text that have tags, each with its tags.
    ///
    /// # Errors
    /// If the path of a record or a field is longer than a name may be.
    pub fn tags(&self) -> Result<Vec<(Entity, Vec<String>)>, InvalidSchema> {
        let mut found = Vec::new();
        self.visit_entities(&mut |names, tags| {
            found.extend((!tags.is_empty()).then(|| (names[0].clone(), tags.clone())));
        })?;
        Ok(found)
    }

    /// Its text with the tags changed.
    ///
    /// # Errors
    /// If the entity of a required change does not exist, or as for [`Schema::tags`].
    pub fn with_tags(&self, changes: &BTreeMap<Entity, TagChange>) -> Result<String, InvalidSchema> {
        Ok(tags::apply(changes, |visitor| self.visit_entities(visitor))?)
    }

    /// Visits a copy of the schema, and returns the copy's text.
    fn visit_entities(&self, visitor: &mut EntityVisitor<'_>) -> Result<String, Fault> {
        match &self.language {
            Language::Avro(_) => {
                let mut document = json::parse(&self.canonical)?;
                avro::visit_entities(&mut document, "", visitor)?;
                Ok(document.to_string())
            }
            Language::Json(json) => json.visit_entities(visitor),
            Language::Protobuf(protobuf) => protobuf.visit_entities(visitor),
        }
    }

    fn structure(&self) -> String {
        match &self.language {
            Language::Avro(avro) => avro.print(Form::Structure),
            Language::Json(json) => json.structure(),
            Language::Protobuf(protobuf) => protobuf.structure(),
        }
    }
}

impl fmt::Debug for Schema {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_tuple("Schema").field(&self.schema_type()).field(&self.canonical).finish()
    }
}
