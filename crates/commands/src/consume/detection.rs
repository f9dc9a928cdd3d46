//! `--value-format auto` and `--key-format auto`, which decode each record as the console does.

use anyhow::{Result, bail};
use klamm_admin::format::RecordFields;
use klamm_admin::records::{Decoder, JsonForm, Problem, RecordPart};
use klamm_client::ConsumedRecord;
use klamm_client::schema_registry::SchemaRegistry;

use crate::support::schemas::take_schema_header;

pub(super) struct Detection {
    pub(super) registry: Option<SchemaRegistry>,
    pub(super) form: JsonForm,
    pub(super) parts: Vec<RecordPart>,
    pub(super) has_warned: bool,
}

impl Detection {
    /// Replaces each part that has a format with its text. Fails if the registry does, because a later attempt could decode it.
    pub(super) async fn decode(
        &mut self,
        record: &ConsumedRecord<'_>,
        fields: &mut RecordFields<'_>,
    ) -> Result<()> {
        let decoder = Decoder { registry: self.registry.as_ref(), form: self.form, ..Decoder::default() };
        for &part in &self.parts {
            let Some(decoded) = decoder.decode_unless_plain(record, part).await else { continue };
            if decoded.is_ambiguous() && !std::mem::replace(&mut self.has_warned, true) {
                tracing::warn!(
                    "{}, offset {}: the {name} is printed undecoded, because it may be a number or have another subject's schema; \
                     choose with --{name}-format",
                    record.topic_partition(),
                    record.offset(),
                    name = part.name()
                );
            }
            match (decoded.problem, decoded.text.filter(|_| decoded.format.is_some())) {
                (Some(problem @ Problem::Registry(_)), _) => bail!(problem),
                (Some(problem @ Problem::NoRegistry), _) => bail!("{problem}; name it with --registry URL"),
                (Some(problem), _) if !std::mem::replace(&mut self.has_warned, true) => tracing::warn!(
                    "{}, offset {}: the {} is printed undecoded, like others that fit no schema: {problem}",
                    record.topic_partition(),
                    record.offset(),
                    part.name()
                ),
                (_, Some(text)) => {
                    take_schema_header(fields, part);
                    *fields.part_mut(part) = Some(text.into_owned().into_bytes().into());
                }
                _ => {}
            }
        }
        Ok(())
    }
}
