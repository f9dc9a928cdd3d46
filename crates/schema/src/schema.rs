//! A parsed schema in any of the three languages. This is the crate's main API; each operation is delegated
//! to the language's module.

use crate::avro::{self, Avro, Form};
use crate::comparison::{Incompatibility, Policy};
use crate::error::{DecodeError, EncodeError, InputError, InvalidSchema, TooComplex};
use crate::json::{self, Json};
use crate::json_schema::JsonSchema;
use crate::limits::{RECORD_BYTES_MAX, TEXT_BYTES_MAX, check_record_size};
use crate::logical::JsonForm;
use crate::outline::Outline;
use crate::protobuf::Protobuf;
use crate::source::{Dependency, SchemaType, Validation};
use crate::tags::{self, Entity, EntityVisitor, TagChange};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::OnceLock;

/// A parsed schema together with its dependencies.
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
    /// Parses `text`. For Protobuf, it may also be a base64-encoded `FileDescriptorProto`.
    ///
    /// `dependencies` are the schema's direct and transitive references. Each must come before the schemas
    /// that use it.
    ///
    /// # Errors
    /// Fails if the text or a dependency is not a valid schema, uses a name that none of them defines, or
    /// exceeds the limits.
    pub fn parse(
        schema_type: SchemaType,
        text: &str,
        dependencies: &[Dependency],
        validation: Validation,
    ) -> Result<Self, InvalidSchema> {
        if text.len() + dependencies.iter().map(|dependency| dependency.text.len()).sum::<usize>()
            > TEXT_BYTES_MAX
        {
            return Err(InputError::new(format_args!(
                "the schema and its references exceed {TEXT_BYTES_MAX} bytes"
            ))
            .into());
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
                // Printing moves each definition to its first use, which may nest the result too deeply to be
                // parsed again.
                let canonical = avro.print(Form::Canonical);
                json::parse(&canonical)?;
                canonical
            }
            Language::Json(json) => json.canonical(),
            Language::Protobuf(protobuf) => protobuf.canonical(),
        };
        if canonical.len() > TEXT_BYTES_MAX {
            return Err(InputError::new(format_args!(
                "the canonical form of the schema exceeds {TEXT_BYTES_MAX} bytes"
            ))
            .into());
        }
        Ok(Self { language, canonical, structure_hash: OnceLock::new() })
    }

    /// Frees the regular expressions that were compiled during encoding, which can take up to 64 MiB. A
    /// server should call this before it caches the schema.
    pub fn release_patterns(&self) {
        if let Language::Json(json) = &self.language {
            json.release_patterns();
        }
    }

    /// Returns the schema's language.
    pub fn schema_type(&self) -> SchemaType {
        match self.language {
            Language::Avro(_) => SchemaType::Avro,
            Language::Json(_) => SchemaType::Json,
            Language::Protobuf(_) => SchemaType::Protobuf,
        }
    }

    /// Returns the text that a registry stores and fingerprints. Parsing it again gives the same canonical
    /// text.
    pub fn canonical(&self) -> &str {
        &self.canonical
    }

    /// Returns the canonical text of the normalized schema, in which everything whose order is irrelevant is
    /// sorted.
    pub fn normalized(&self) -> String {
        match &self.language {
            Language::Avro(avro) => avro.print(Form::Normal),
            Language::Json(json) => json.normalized(),
            Language::Protobuf(protobuf) => protobuf.normalized(),
        }
    }

    /// Returns the schema in the given format, or `None` if the language does not have that format.
    ///
    /// For Avro, `resolved` inlines the references. For Protobuf, `serialized` is the base64-encoded
    /// `FileDescriptorProto`.
    pub fn formatted(&self, format: &str) -> Option<String> {
        match (&self.language, format.to_ascii_lowercase().as_str()) {
            (Language::Avro(avro), "resolved") => Some(avro.print(Form::Resolved)),
            (Language::Protobuf(protobuf), "serialized") => Some(protobuf.serialized()),
            _ => None,
        }
    }

    /// Returns whether both schemas are equivalent, including their dependencies and ignoring formatting. An
    /// Avro schema with inlined references is equivalent to the one that uses references.
    pub fn is_same_as(&self, other: &Self) -> bool {
        self.schema_type() == other.schema_type()
            && self.structure_hash() == other.structure_hash()
            && self.structure() == other.structure()
    }

    /// Returns a hash that is equal for schemas for which [`Schema::is_same_as`] is true. Use it only for
    /// in-memory indexes, because it may change between releases.
    pub fn structure_hash(&self) -> u64 {
        *self.structure_hash.get_or_init(|| xxhash_rust::xxh3::xxh3_64(self.structure().as_bytes()))
    }

    /// Returns the reasons why this schema cannot read data written with `writer`. The list is empty if this
    /// schema is backward compatible with `writer`.
    ///
    /// # Errors
    /// Fails if the check needs more work than the limits allow.
    pub fn check_can_read(&self, writer: &Self, policy: Policy) -> Result<Vec<Incompatibility>, TooComplex> {
        match (&self.language, &writer.language) {
            _ if self.is_same_as(writer) => Ok(Vec::new()),
            (Language::Avro(reader), Language::Avro(writer)) => reader.check_can_read(writer),
            (Language::Json(reader), Language::Json(writer)) => reader.check_can_read(writer, policy),
            (Language::Protobuf(reader), Language::Protobuf(writer)) => reader.check_can_read(writer),
            _ => Ok(vec![Incompatibility {
                path: "/".to_owned(),
                rule: "SCHEMA_TYPE_CHANGED",
                description: format!(
                    "the reader is {}, but the writer is {}",
                    self.schema_type(),
                    writer.schema_type()
                ),
            }]),
        }
    }

    /// Returns the names of the top-level fields: those of the root Avro record, the root JSON object, or the
    /// top-level Protobuf messages.
    pub fn field_names(&self) -> Vec<String> {
        match &self.language {
            Language::Avro(avro) => avro.field_names(),
            Language::Json(json) => json.field_names(),
            Language::Protobuf(protobuf) => protobuf.field_names(),
        }
    }

    /// Describes the records of a JSON Schema, or of a Protobuf `message` (by default the first). The result is
    /// [`Outline::Unknown`] for Avro, whose resolved text already describes them.
    pub fn outline(&self, message: Option<&str>) -> Outline {
        match &self.language {
            Language::Avro(_) => Outline::Unknown,
            Language::Json(json) => json.outline(),
            Language::Protobuf(protobuf) => protobuf.outline(message),
        }
    }

    /// Returns the full name of the message in a Protobuf payload.
    pub fn message_of(&self, payload: &[u8]) -> Option<&str> {
        if let Language::Protobuf(protobuf) = &self.language { protobuf.message_of(payload) } else { None }
    }

    /// Decodes a record into compact JSON. `payload` is everything after the schema ID, including the
    /// Protobuf message indexes.
    ///
    /// # Errors
    /// Fails if the bytes are not a record of this schema, or if the output would exceed the limits. A JSON
    /// Schema record only has to be valid JSON, because serializers do not validate unless they are
    /// configured to.
    pub fn decode(&self, payload: &[u8]) -> Result<String, DecodeError> {
        self.decode_as(payload, JsonForm::Standard)
    }

    /// Like [`Schema::decode`], but writes the given form of JSON.
    ///
    /// # Errors
    /// Fails in the same cases as [`Schema::decode`].
    pub fn decode_as(&self, payload: &[u8], form: JsonForm) -> Result<String, DecodeError> {
        Ok(match &self.language {
            Language::Avro(avro) => avro.decode(payload, form),
            Language::Json(_) => JsonSchema::decode(payload),
            Language::Protobuf(protobuf) => protobuf.decode(payload, form),
        }?)
    }

    /// Deserializes a record into a serde type. Fields are matched by their names in the schema.
    ///
    /// # Errors
    /// Fails if the bytes are not a record of this schema, or if the record does not match the type.
    pub fn deserialize<T: DeserializeOwned>(&self, payload: &[u8]) -> Result<T, DecodeError> {
        Ok(match &self.language {
            Language::Avro(avro) => avro.deserialize(payload),
            Language::Json(_) => serde_json::from_slice(payload).map_err(InputError::new),
            Language::Protobuf(protobuf) => T::deserialize(&protobuf.decode_for_serde(payload)?),
        }?)
    }

    /// Encodes `json`, in the form that [`Schema::decode`] writes, and returns the payload. An Avro union
    /// value may also be given without its wrapper object.
    ///
    /// `message` names a Protobuf message, with or without its package. The default is the first message.
    ///
    /// # Errors
    /// Fails if the text is not valid JSON, does not match the schema, or exceeds the limits.
    pub fn encode(&self, json: &str, message: Option<&str>) -> Result<Vec<u8>, EncodeError> {
        self.encode_as(json, message, JsonForm::Standard)
    }

    /// Like [`Schema::encode`], but reads the given form of JSON. Both forms accept decimals, dates, times
    /// and UUIDs as text. They differ for a string that could be either the text of a decimal or its bytes.
    ///
    /// # Errors
    /// Fails in the same cases as [`Schema::encode`].
    pub fn encode_as(
        &self,
        json: &str,
        message: Option<&str>,
        form: JsonForm,
    ) -> Result<Vec<u8>, EncodeError> {
        if self.schema_type() == SchemaType::Json {
            check_record_size(json.len(), RECORD_BYTES_MAX)?;
        }
        Ok(self.encode_value(&json::parse(json)?, json.len(), message, form)?)
    }

    /// Serializes a serde type and returns the payload. `message` has the same meaning as in
    /// [`Schema::encode`].
    ///
    /// # Errors
    /// Fails if the value does not match the schema, or exceeds the limits.
    pub fn serialize<T: Serialize + ?Sized>(
        &self,
        value: &T,
        message: Option<&str>,
    ) -> Result<Vec<u8>, EncodeError> {
        if self.schema_type() == SchemaType::Json {
            return self.encode(&serde_json::to_string(value).map_err(InputError::new)?, message);
        }
        let value = Json::from_serde(value)?;
        Ok(self.encode_value(&value, value.size_bytes(), message, JsonForm::Readable)?)
    }

    fn encode_value(
        &self,
        value: &Json,
        input_bytes: usize,
        message: Option<&str>,
        form: JsonForm,
    ) -> Result<Vec<u8>, InputError> {
        match &self.language {
            Language::Avro(avro) => avro.encode(value, input_bytes, form),
            Language::Json(schema) => schema.encode(value, input_bytes),
            Language::Protobuf(protobuf) => protobuf.encode(value, input_bytes, message),
        }
    }

    /// Returns the name that subject name strategies use: the full name of the Avro type or of the Protobuf
    /// `message` (by default the first), or the `title` of a JSON Schema.
    pub fn record_name(&self, message: Option<&str>) -> Option<&str> {
        match &self.language {
            Language::Avro(avro) => avro.name(),
            Language::Json(json) => json.title(),
            Language::Protobuf(protobuf) => protobuf.message_name(message),
        }
    }

    /// Returns the tagged records and fields in the schema's own text, each with its tags.
    ///
    /// # Errors
    /// Fails if the path of a record or a field exceeds the length limit for names.
    pub fn tags(&self) -> Result<Vec<(Entity, Vec<String>)>, InvalidSchema> {
        let mut tagged = Vec::new();
        self.visit_entities(&mut |names, tags| {
            if !tags.is_empty() {
                tagged.push((names[0].clone(), tags.clone()));
            }
        })?;
        Ok(tagged)
    }

    /// Returns the schema's text with the tag changes applied.
    ///
    /// # Errors
    /// Fails if the entity of a required change does not exist, and in the same cases as [`Schema::tags`].
    pub fn with_tags(&self, changes: &BTreeMap<Entity, TagChange>) -> Result<String, InvalidSchema> {
        Ok(tags::apply(changes, |visitor| self.visit_entities(visitor))?)
    }

    /// Visits a copy of the schema, and returns the copy's text.
    fn visit_entities(&self, visitor: &mut EntityVisitor<'_>) -> Result<String, InputError> {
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
