//! Decides which versions a new schema must be compatible with, and in which direction. The rules for each
//! schema type are in `klamm_schema`.

use std::collections::BTreeSet;

use klamm_protocol::ordered::CollectOrdered;
use klamm_schema::{Policy, Schema};

use super::content::Content;
use super::desk::Desk;
use super::settings::{LEVEL, LEVELS};
use super::subjects::Version;
use crate::error::{Code, Result, refuse};

/// A metadata property with a comma-separated list of names. If `validateFields` is set, no field may have
/// one of these names.
const RESERVED: &str = "confluent:reserved";
const MESSAGES_MAX: usize = 100;

impl Desk<'_> {
    /// Returns the incompatibilities of the schema with the newest version in `earlier` that has any.
    pub(super) fn objections(
        self,
        subject: &str,
        content: &Content,
        schema: &Schema,
        mut earlier: Vec<&Version>,
    ) -> Result<Vec<String>> {
        let config = self.state.config(subject);
        let Some(level) = LEVELS.into_iter().find(|level| config[LEVEL] == *level) else {
            refuse!(
                InvalidLevel,
                "the schemas topic has the unknown compatibility level {} for '{subject}'; set a \
                 valid level",
                config[LEVEL]
            );
        };
        let policy =
            if config["compatibilityPolicy"] == "LENIENT" { Policy::Lenient } else { Policy::Strict };
        if let Some(group) = config["compatibilityGroup"].as_str() {
            earlier.retain(|version| version.content().property(group) == content.property(group));
        }
        let mut all = match config["validateFields"] == true {
            true => against_reserved(content, schema, earlier.last().copied()),
            false => Vec::new(),
        };
        let count = if level.ends_with("_TRANSITIVE") { earlier.len() } else { usize::from(level != "NONE") };
        for version in earlier.iter().rev().take(count) {
            let number = version.number;
            let its_type = &version.content().schema_type;
            if *its_type != content.schema_type {
                all.push(format!(
                    "{level}: version {number} is of the type {its_type}, not {}",
                    content.schema_type
                ));
                break;
            }
            let old = self.schema(version)?;
            for (unless, reader, writer, who) in [
                ("FORWARD", schema, &*old, format!("the new schema cannot read what version {number} wrote")),
                (
                    "BACKWARD",
                    &*old,
                    schema,
                    format!("version {number} cannot read what the new schema writes"),
                ),
            ] {
                if !level.starts_with(unless) {
                    let found =
                        reader.reads(writer, policy).map_err(|why| Code::InvalidSchema.because(why))?;
                    all.extend(found.iter().take(MESSAGES_MAX).map(|why| format!("{level}: {who}: {why}")));
                }
            }
            if !all.is_empty() {
                break;
            }
        }
        Ok(all)
    }
}

fn against_reserved(content: &Content, schema: &Schema, latest: Option<&Version>) -> Vec<String> {
    let now = reserved(content);
    let before = latest.map(|it| reserved(it.content())).unwrap_or_default();
    let used = schema.field_names().into_iter().filter(|name| now.contains(&name[..]));
    let dropped = before.difference(&now).map(|name| format!("'{name}' must stay in {RESERVED}"));
    dropped
        .chain(used.map(|name| format!("the field '{name}' is reserved by {RESERVED}")))
        .take(MESSAGES_MAX)
        .collect()
}

fn reserved(content: &Content) -> BTreeSet<&str> {
    content
        .property(RESERVED)
        .unwrap_or_default()
        .split(',')
        .map(str::trim)
        .filter(|it| !it.is_empty())
        .collect_ordered()
}
