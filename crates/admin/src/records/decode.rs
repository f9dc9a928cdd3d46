//! Decodes a key or a value whose format nobody has named.
//!
//! The first format that fits is used: that of Kafka's internal topics, a schema from the registry, UTF-8, or a binary number.

use std::borrow::Cow;
use std::sync::Arc;

use klamm_client::ConsumedRecord;
use klamm_client::schema_registry::{RegistryError, SchemaRegistry};
use klamm_schema::{JsonForm, KEY_SCHEMA_ID_HEADER, Schema, SchemaId, VALUE_SCHEMA_ID_HEADER};
use klamm_util::size::format_bytes;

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

/// Decodes keys and values.
#[derive(Clone, Copy, Default)]
pub struct Decoder<'a> {
    /// Without a registry, data that has a schema ID stays binary.
    pub registry: Option<&'a SchemaRegistry>,
    /// The form of the text. A search tries both forms.
    pub form: JsonForm,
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
    /// What it takes to decode the bytes to the other form.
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
        if let Some(text) = internal::decode_part(record, part, self.form) {
            let format = Some("Kafka's internal format".to_owned());
            return Some(Decoded { text: Some(text.into()), format, ..Decoded::plain(bytes) });
        }

        let header = record.header(part.schema_header());
        // No registry assigns the ID 0, with which every small `Long` begins.
        let (id, payload) =
            klamm_schema::split_record(header, bytes).filter(|(id, _)| *id != SchemaId::Id(0))?;

        let plain = Decoded::plain(bytes);
        let may_be_number = header.is_none() && plain.number_type().is_some();
        Some(match self.with_schema(&part.subject(record.topic()), id, plain.bytes, payload).await {
            Ok(decoded) => decoded,
            // Only the registry can tell this from a `Long`. That deserves a warning, but must not end an export.
            Err(Problem::Registry(reason)) if may_be_number => {
                Decoded { problem: Some(Problem::Data(reason)), ..plain }
            }
            Err(_) if may_be_number => plain,
            Err(problem) => Decoded { problem: Some(problem), ..plain },
        })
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

    /// Returns the type of the number that the bytes probably are, if they are not text.
    #[must_use]
    pub fn number_type(&self) -> Option<NumberType> {
        NumberType::guess(self.bytes).filter(|_| self.text.is_none())
    }

    /// Returns the text of that number.
    #[must_use]
    pub fn number(&self) -> Option<String> {
        self.number_type()?.decode(self.bytes)
    }

    /// Returns whether `is_wanted` accepts the text in either JSON form.
    pub fn any_text(&self, is_wanted: &dyn Fn(&str) -> bool) -> bool {
        self.text.as_deref().is_some_and(is_wanted)
            || self.other.as_ref().is_some_and(|(schema, payload, form)| {
                schema.decode_as(payload, *form).is_ok_and(|text| is_wanted(&text))
            })
    }
}
