//! Decodes a key or a value, in a format that the user has chosen or that the bytes prove.
//!
//! Without a choice, the first format that fits is used: that of Kafka's internal topics, a schema from the registry, or UTF-8.
//!
//! **Invariant:** bytes that could stand for several values, such as an integer and a float, stay bytes.

use std::borrow::Cow;
use std::sync::Arc;

use klamm_client::ConsumedRecord;
use klamm_client::schema_registry::{RegistryError, SchemaRegistry};
use klamm_schema::{JsonForm, KEY_SCHEMA_ID_HEADER, Schema, SchemaId, VALUE_SCHEMA_ID_HEADER};
use klamm_util::size::format_bytes;
use klamm_util::text::WINDOWS_1252;

use super::internal;
use super::numbers::NumberType;
use crate::connect::value_without_secrets;

/// Larger keys and values are not parsed, because the parsed tree takes many times the memory of the text.
pub const PARSED_BYTES_MAX: usize = 2 << 20;
/// The registry's error for an ID that it has not assigned.
const UNKNOWN_ID: u32 = 40403;

/// The key or the value of a record.
#[derive(Clone, Copy, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names say it all")]
pub enum RecordPart {
    Key,
    Value,
}

/// The format that a user can choose for keys or values. Data that does not fit it is decoded as with `Auto`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DataFormat {
    /// Whatever the bytes prove.
    #[default]
    Auto,
    /// No decoding.
    Bytes,
    /// Text in Windows-1252, which extends Latin-1.
    Latin1,
    /// The schema that the data refers to, whichever subject has it.
    Schema,
    /// A big-endian number.
    Number(NumberType),
}

impl DataFormat {
    /// The names that forms use. That of `Auto` is first.
    pub const NAMES: [&str; 9] =
        ["auto", "bytes", "latin-1", "schema", "int16", "int32", "int64", "float", "double"];

    /// Returns the format with one of the [`Self::NAMES`].
    #[must_use]
    pub fn named(name: &str) -> Self {
        match name {
            "bytes" => Self::Bytes,
            "latin-1" => Self::Latin1,
            "schema" => Self::Schema,
            _ => NumberType::named(name).map_or(Self::Auto, Self::Number),
        }
    }
}

/// Decodes keys and values.
#[derive(Clone, Copy, Default)]
pub struct Decoder<'a> {
    /// Without a registry, data that has a schema ID stays binary.
    pub registry: Option<&'a SchemaRegistry>,
    /// The form of the text. A search tries both forms.
    pub form: JsonForm,
    /// The formats of keys and of values.
    pub formats: [DataFormat; 2],
}

/// A key, a value or a header, with its text.
pub struct Decoded<'a> {
    /// The data as it is stored.
    pub bytes: &'a [u8],
    /// `None` if the bytes are not text, and no format has decoded them.
    pub text: Option<Cow<'a, str>>,
    /// The format that was used to decode the bytes, or `None` if they were already text.
    pub format: Option<String>,
    /// Why decoding failed, if the bytes appear to have a schema.
    pub problem: Option<Problem>,
    /// What it takes to decode the bytes to the other form, or with a schema that they may only seem to refer to.
    other: Option<(Arc<Schema>, Cow<'a, [u8]>, JsonForm)>,
}

/// The reason why data that appears to have a schema was not decoded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Problem {
    /// The decoder has no registry.
    #[error("the data seems to have a schema, but no schema registry is configured")]
    NoRegistry,
    /// The registry has not answered, or has refused. Another attempt may succeed.
    #[error("{0}")]
    Registry(String),
    /// The schema does not exist or does not fit, or the data is too large.
    #[error("{0}")]
    Data(String),
}

impl RecordPart {
    /// Returns `key` or `value`.
    #[must_use]
    pub fn name(self) -> &'static str {
        if self == Self::Key { "key" } else { "value" }
    }

    /// Returns the subject that has this part's schemas by default.
    #[must_use]
    pub fn subject(self, topic: &str) -> String {
        format!("{topic}-{}", self.name())
    }

    /// Returns the name of the header that can hold this part's schema ID.
    #[must_use]
    pub fn schema_header(self) -> &'static str {
        if self == Self::Key { KEY_SCHEMA_ID_HEADER } else { VALUE_SCHEMA_ID_HEADER }
    }

    /// Returns this part of `record`.
    #[must_use]
    pub fn bytes<'a>(self, record: &ConsumedRecord<'a>) -> Option<&'a [u8]> {
        if self == Self::Key { record.key() } else { record.value() }
    }
}

impl Decoder<'_> {
    /// Returns `None` if the key or value is null.
    pub async fn decode<'a>(self, record: &ConsumedRecord<'a>, part: RecordPart) -> Option<Decoded<'a>> {
        let bytes = part.bytes(record)?;
        Some(self.decode_unless_plain(record, part).await.unwrap_or_else(|| Decoded::plain(bytes)))
    }

    /// Like [`Self::decode`], but also returns `None` if the bytes show no sign of a format.
    pub async fn decode_unless_plain<'a>(
        self,
        record: &ConsumedRecord<'a>,
        part: RecordPart,
    ) -> Option<Decoded<'a>> {
        let bytes = part.bytes(record)?;
        if part == RecordPart::Value
            && let Some(text) = value_without_secrets(record)
        {
            let format = Some("a connector's settings, without their secrets".to_owned());
            return Some(Decoded { text: Some(text.into()), format, ..Decoded::plain(&[]) });
        }

        let plain = Decoded::plain(bytes);
        let chosen = self.formats[part as usize];
        let decoded = match chosen {
            DataFormat::Bytes => return Some(Decoded { text: None, ..plain }),
            DataFormat::Latin1 => {
                Some((WINDOWS_1252.decode_without_bom_handling(bytes).0.into_owned(), "Latin-1"))
            }
            DataFormat::Number(number_type) => {
                number_type.decode(bytes).map(|text| (text, number_type.name()))
            }
            DataFormat::Auto | DataFormat::Schema => None,
        };
        let internal = || Some((internal::decode_part(record, part, self.form)?, "Kafka's internal format"));
        if let Some((text, format)) = decoded.or_else(internal) {
            return Some(Decoded { text: Some(text.into()), format: Some(format.to_owned()), ..plain });
        }

        let header = record.header(part.schema_header());
        // No registry assigns the ID 0, with which every small `Long` begins.
        let (id, payload) =
            klamm_schema::split_record(header, bytes).filter(|(id, _)| *id != SchemaId::Id(0))?;

        let subject = part.subject(record.topic());
        let may_be_number = header.is_none() && chosen != DataFormat::Schema && plain.number().is_some();
        let decoded = match self.with_schema(&subject, id, bytes, payload).await {
            // Many a `Long` begins like the ID of another topic's schema.
            Ok(decoded) if may_be_number => match self.is_version_of(&subject, id).await {
                Ok(false) => {
                    let other = decoded.other.map(|(schema, payload, _)| (schema, payload, self.form));
                    return Some(Decoded { other, ..plain });
                }
                outcome => outcome.map(|_| decoded),
            },
            decoded => decoded,
        };
        Some(match decoded {
            Ok(decoded) => decoded,
            // Only the registry can tell this from a `Long`. That deserves a warning, but must not end an export.
            Err(Problem::Registry(reason)) if may_be_number => {
                Decoded { problem: Some(Problem::Data(reason)), ..plain }
            }
            Err(_) if may_be_number => plain,
            Err(problem) => Decoded { problem: Some(problem), ..plain },
        })
    }

    async fn is_version_of(self, subject: &str, id: SchemaId) -> Result<bool, Problem> {
        let (Some(registry), SchemaId::Id(id)) = (self.registry, id) else { return Ok(true) };
        registry.has_version(subject, id).await.map_err(|error| Problem::Registry(error.to_string()))
    }

    async fn with_schema<'a>(
        self,
        subject: &str,
        id: SchemaId,
        bytes: &'a [u8],
        payload: Cow<'a, [u8]>,
    ) -> Result<Decoded<'a>, Problem> {
        let registry = self.registry.ok_or(Problem::NoRegistry)?;
        if bytes.len() > PARSED_BYTES_MAX {
            return Err(Problem::Data(format!(
                "the data is larger than {}",
                format_bytes(PARSED_BYTES_MAX as u64)
            )));
        }

        let schema = registry.schema(subject, id).await.map_err(|error| match error {
            RegistryError::Refused { code: UNKNOWN_ID, .. } | RegistryError::Unusable(_) => {
                Problem::Data(error.to_string())
            }
            _ => Problem::Registry(error.to_string()),
        })?;
        let text = schema.decode_as(&payload, self.form).map_err(|error| Problem::Data(error.to_string()))?;

        let other_form =
            if self.form == JsonForm::Standard { JsonForm::Readable } else { JsonForm::Standard };
        Ok(Decoded {
            bytes,
            text: Some(text.into()),
            format: Some(format!("{} with schema {id}", schema.schema_type().name())),
            problem: None,
            other: Some((schema, payload, other_form)),
        })
    }
}

impl<'a> Decoded<'a> {
    /// Interprets bytes that have no schema.
    #[must_use]
    pub fn plain(bytes: &'a [u8]) -> Self {
        // Small binary integers are also valid UTF-8, so check for control bytes.
        let is_binary = bytes.iter().take(64).any(|byte| *byte < b'\t');
        let text = str::from_utf8(bytes).ok().filter(|_| !is_binary).map(Cow::from);
        Self { bytes, text, format: None, problem: None, other: None }
    }

    /// Returns whether the bytes may be a `Long`, but also fit a schema of another subject.
    #[must_use]
    pub fn is_ambiguous(&self) -> bool {
        self.format.is_none() && self.other.is_some()
    }

    /// Returns the number that the bytes may be, if they are not text. It is a guess, and only good for searching.
    #[must_use]
    pub fn number(&self) -> Option<String> {
        NumberType::guess(self.bytes).filter(|_| self.text.is_none())?.decode(self.bytes)
    }

    /// Returns whether `is_wanted` accepts the text in either JSON form.
    pub fn any_text(&self, is_wanted: &dyn Fn(&str) -> bool) -> bool {
        self.text.as_deref().is_some_and(is_wanted)
            || self.other.as_ref().is_some_and(|(schema, payload, form)| {
                schema.decode_as(payload, *form).is_ok_and(|text| is_wanted(&text))
            })
    }
}
