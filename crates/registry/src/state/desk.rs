//! What a decision is made with: one state, and its schemas parsed with all that they refer to.

use std::collections::BTreeSet;
use std::sync::Arc;

use klamm_client::wire::Recent;
use klamm_schema::{Dependency, Schema, Validation};
use serde_json::Value;

use super::content::Content;
use super::record::Record;
use super::subjects::{Shown, State, Version, Wanted};
use crate::error::{Code, Result, refuse};
use crate::names::qualified;

/// Of one schema's references: in a row, in all, and their texts.
const REFERENCE_DEPTH_MAX: usize = 100;
const REFERENCES_MAX: usize = 1000;
const REFERENCES_BYTES_MAX: usize = 8 << 20;
/// Of the texts of parsed schemas: a thousand of the usual size, fewer large ones.
const PARSED_BYTES_MAX: usize = 4 << 20;
const PARSED_BYTES_MIN: usize = 4 << 10;

/// The answer counts once the records are in the topic.
#[derive(Debug)]
pub struct Decision {
    pub records: Vec<Record>,
    /// A string is sent as it is, without quotes. Null is sent as the status 204, without a body.
    pub answer: Value,
}

/// Parsed schemas by all the texts that went into them, so that it serves any state.
pub struct Parsed(Recent<Texts, Arc<Schema>>);

/// The type with the schema's text, then the name of each dependency with its text.
type Texts = Vec<(String, Arc<str>)>;

#[derive(Clone, Copy)]
pub struct Desk<'a> {
    pub state: &'a State,
    pub parsed: &'a Parsed,
    /// Nobody waits for the answer any more; asked before each schema.
    pub is_abandoned: &'a dyn Fn() -> bool,
}

/// A walk over references.
#[derive(Default)]
struct Walk<'a> {
    path: Vec<&'a Version>,
    names: BTreeSet<&'a str>,
    found: Vec<(&'a str, &'a Version)>,
    size_bytes: usize,
}

impl From<Value> for Decision {
    fn from(answer: Value) -> Self {
        Self { records: Vec::new(), answer }
    }
}

impl Default for Parsed {
    fn default() -> Self {
        Self(Recent::new(PARSED_BYTES_MAX))
    }
}

impl State {
    /// All that a content in `context` refers to: each name once, behind those that it needs.
    pub fn dependencies<'a>(
        &'a self,
        context: &str,
        content: &'a Content,
    ) -> Result<Vec<(&'a str, &'a Version)>> {
        let mut walk = Walk::default();
        self.walk(context, content, &mut walk)?;
        Ok(walk.found)
    }

    fn walk<'a>(&'a self, context: &str, content: &'a Content, walk: &mut Walk<'a>) -> Result<()> {
        for reference in &content.references {
            let (name, subject) = (reference.name.as_str(), qualified(context, &reference.subject));
            let version = match reference.version {
                -1 => self.version(&subject, Wanted::Latest, Shown::Live),
                number => self.version(&subject, Wanted::Number(number), Shown::All),
            };
            let version =
                version.map_err(|why| Code::InvalidSchema.because(format!("reference '{name}': {why}")))?;
            if walk.path.iter().any(|outer| std::ptr::eq(*outer, version)) {
                refuse!(InvalidSchema, "reference '{name}' leads back to itself");
            }
            if !walk.names.insert(name) {
                continue;
            }
            walk.size_bytes += version.content().text.len();
            if walk.path.len() == REFERENCE_DEPTH_MAX
                || walk.names.len() > REFERENCES_MAX
                || walk.size_bytes > REFERENCES_BYTES_MAX
            {
                refuse!(
                    InvalidSchema,
                    "references may be {REFERENCE_DEPTH_MAX} deep, {REFERENCES_MAX} in all, and {REFERENCES_BYTES_MAX} bytes"
                );
            }
            walk.path.push(version);
            self.walk(version.context(), version.content(), walk)?;
            walk.path.pop();
            walk.found.push((name, version));
        }
        Ok(())
    }
}

impl Desk<'_> {
    /// Of a version that is there.
    pub fn schema(self, version: &Version) -> Result<Arc<Schema>> {
        self.parse(version.context(), version.content(), Validation::Lenient).map_err(|why| {
            why.code.because(format!("version {} of '{}': {why}", version.number, version.subject))
        })
    }

    pub(super) fn parse(
        self,
        context: &str,
        content: &Content,
        validation: Validation,
    ) -> Result<Arc<Schema>> {
        if (self.is_abandoned)() {
            refuse!(TimedOut, "the request was given up");
        }
        let Ok(schema_type) = content.schema_type.parse() else {
            refuse!(
                InvalidSchema,
                "'{}' is no schemaType; there are AVRO, JSON and PROTOBUF",
                content.schema_type
            );
        };
        let mut texts = vec![(content.schema_type.clone(), content.text.clone())];
        let referred = self.state.dependencies(context, content)?;
        texts.extend(referred.iter().map(|(name, it)| ((*name).to_owned(), it.content().text.clone())));
        if let (Validation::Lenient, Some(schema)) = (validation, self.parsed.0.get(&texts)) {
            return Ok(schema);
        }
        let dependencies =
            Vec::from_iter(texts[1..].iter().cloned().map(|(name, text)| Dependency { name, text }));
        let schema = Schema::parse(schema_type, &content.text, &dependencies, validation)
            .map(Arc::new)
            .map_err(|why| Code::InvalidSchema.because(format!("the schema is not valid: {why}")))?;
        let size_bytes: usize = texts.iter().map(|(name, text)| name.len() + text.len()).sum();
        if size_bytes <= PARSED_BYTES_MAX / 2 {
            self.parsed.0.insert(texts, schema.clone(), size_bytes.max(PARSED_BYTES_MIN));
        }
        Ok(schema)
    }
}
