//! The default converter of `iceberg-sink`, which chooses for each record: a schema from the registry, Connect's JSON with
//! a schema, text, or bytes.

use std::sync::Arc;

use bytes::Bytes;
use klamm_admin::records::Decoded;
use klamm_client::runtime::Runtime;
use klamm_schema::SchemaId;

use super::json_read::JsonReader;
use super::registry::RegistryConverter;
use crate::data::{Datum, Value};
use crate::error::{TaskError, TaskResult};
use crate::settings::Settings;

const URL: &str = "schema.registry.url";
/// The transforms with which a user keeps data out of a target, besides a `ReplaceField` that does more than rename.
const HIDING_TRANSFORMS: [&str; 3] = ["MaskField", "ExtractField", "DropHeaders"];

pub struct AutoConverter {
    pub(super) registry: Option<RegistryConverter>,
    json: JsonReader,
    is_key: bool,
    /// Transforms need the members of JSON. Without any, text stays exactly as it is.
    parses_text: bool,
}

pub(super) fn is_for_tables(settings: &Settings<'_>) -> bool {
    settings.root().unrecorded().optional("connector.class") == Some("iceberg-sink")
}

/// Returns whether the connector has a transform that removes data, so that its target must not get a record's own bytes.
pub fn hides_fields(settings: &Settings<'_>) -> bool {
    let connector = settings.root().unrecorded();
    connector.list("transforms").iter().any(|alias| {
        let setting = |key: &str| connector.optional(&format!("transforms.{alias}.{key}"));
        let class = setting("type").unwrap_or_default();
        let selects =
            ["exclude", "include", "blacklist", "whitelist"].into_iter().any(|key| setting(key).is_some());
        class.contains("ReplaceField") && selects || HIDING_TRANSFORMS.iter().any(|name| class.contains(name))
    })
}

impl AutoConverter {
    pub(super) fn from_settings(settings: &Settings<'_>, is_key: bool, runtime: &Arc<dyn Runtime>) -> Self {
        let connector = settings.root().unrecorded();
        // Keys use the values' registry, unless they have their own.
        let registry_settings = [settings.clone(), connector.within("value.converter.")];
        let registry_settings =
            registry_settings.into_iter().find(|settings| settings.optional(URL).is_some());
        let mut json = JsonReader::default();
        json.is_exact = true;
        Self {
            registry: registry_settings
                .and_then(|settings| RegistryConverter::from_settings(&settings, is_key, true, runtime)),
            json,
            is_key,
            parses_text: !connector.list("transforms").is_empty(),
        }
    }

    pub(super) async fn decode(
        &mut self,
        topic: &str,
        id_header: Option<&[u8]>,
        data: &[u8],
    ) -> TaskResult<Datum> {
        let bytes = || Datum::schemaless(Value::Bytes(Bytes::copy_from_slice(data)));
        // No registry assigns the ID 0, with which every small `Long` begins.
        let Some((id, _)) =
            klamm_schema::split_record(id_header, data).filter(|(id, _)| *id != SchemaId::Id(0))
        else {
            return Decoded::plain(data).text.map_or_else(|| Ok(bytes()), |text| self.read_text(&text));
        };

        let may_be_number = id_header.is_none() && data.len() == size_of::<i64>();
        let decoded = match (&mut self.registry, id) {
            (None, _) => {
                Err(TaskError::bad_record(format!("it seems to have a schema; set value.converter.{URL}")))
            }
            (Some(converter), SchemaId::Id(id)) if may_be_number => {
                let subject = format!("{topic}-{}", if self.is_key { "key" } else { "value" });
                match converter.registry.has_version(&subject, id).await.map_err(TaskError::from) {
                    Ok(true) => converter.decode(topic, id_header, data).await,
                    other => other.map(|_| bytes()),
                }
            }
            (Some(converter), _) => converter.decode(topic, id_header, data).await,
        };
        match decoded {
            // A key that cannot be decoded must not cost the value its columns.
            Err(TaskError::BadRecord(_)) if may_be_number || self.is_key => Ok(bytes()),
            decoded => decoded,
        }
    }

    /// Only an envelope whose payload contradicts its schema is an error.
    fn read_text(&mut self, text: &str) -> TaskResult<Datum> {
        let may_have_schema = text.trim_start().starts_with('{') && text.contains("\"payload\"");
        if self.parses_text || may_have_schema {
            match self.json.read(text.as_bytes()) {
                Ok(datum)
                    if datum.schema.is_some() || self.parses_text && matches!(datum.value, Value::Map(_)) =>
                {
                    return Ok(datum);
                }
                Err(error) if !self.is_key => return Err(TaskError::bad_record(error)),
                _ => {}
            }
        }
        Ok(Datum::schemaless(Value::string(text)))
    }
}
