//! `klamm consume --grep`. It finds a record by what its producer wrote, even if the record is printed undecoded.

use klamm_admin::format::RecordFields;
use klamm_admin::records::{Decoded, Decoder, JsonForm, Pattern, Problem, RecordPart};
use klamm_client::ConsumedRecord;
use klamm_client::schema_registry::SchemaRegistry;

pub(super) struct Grep {
    pattern: Pattern,
    registry: Option<SchemaRegistry>,
    /// The parts that may have a schema, but are printed without being decoded.
    parts: Vec<RecordPart>,
    has_warned: bool,
}

impl Grep {
    pub(super) fn new(
        regex: regex::bytes::Regex,
        registry: Option<SchemaRegistry>,
        parts: Vec<RecordPart>,
    ) -> Self {
        Self { pattern: Pattern::new(regex), registry, parts, has_warned: false }
    }

    /// `fields` is the record as it will be printed.
    pub(super) async fn matches(&mut self, record: &ConsumedRecord<'_>, fields: &RecordFields<'_>) -> bool {
        let headers = fields.headers.iter().map(|(_, value)| value);
        let mut printed = [&fields.key, &fields.value].into_iter().chain(headers).flatten();
        if printed.any(|bytes| self.pattern.matches(&Decoded::plain(bytes))) {
            return true;
        }

        let decoder =
            Decoder { registry: self.registry.as_ref(), form: JsonForm::Readable, ..Decoder::default() };
        for &part in &self.parts {
            let Some(decoded) = decoder.decode_unless_plain(record, part).await else { continue };
            if (decoded.format.is_some() || decoded.is_ambiguous()) && self.pattern.matches(&decoded) {
                return true;
            }
            if let Some(problem) = decoded.problem
                && !std::mem::replace(&mut self.has_warned, true)
            {
                let advice = if matches!(problem, Problem::NoRegistry) {
                    "; name the registry with --registry URL"
                } else {
                    ""
                };
                tracing::warn!("--grep may miss records that it cannot decode: {problem}{advice}");
            }
        }
        false
    }
}
