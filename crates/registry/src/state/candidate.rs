//! A submitted schema in the form in which it would be stored, and the search for existing versions that
//! equal it.

use std::collections::BTreeSet;
use std::sync::Arc;

use klamm_schema::{Schema, Validation};
use klamm_util::ordered::CollectOrdered;
use klamm_util::sort::SharedSort;

use super::content::{AVRO, Content, Reference};
use super::contract;
use super::resolver::SchemaResolver;
use super::subjects::{DeletedFilter, Version, VersionSelector};
use super::submission::Submission;
use crate::error::{Code, Result, refuse};
use crate::names::{context_of, qualified};

/// The start of the canonical text of an Avro record.
const RECORD_PREFIX: &str = r#"{"type":"record","name":""#;

/// The limit on field names to search for in a text before deciding to parse it.
const FIELD_NAMES_MAX: usize = 64;

/// A schema with its canonical or normalized text, and with its references resolved to version numbers.
#[derive(Clone)]
pub struct Candidate {
    pub content: Content,
    pub schema: Arc<Schema>,
}

impl Candidate {
    /// Removes the version property. A schema that was copied from another subject carries that subject's
    /// version number, which is meaningless here.
    pub(super) fn without_version(&self) -> Self {
        let metadata = contract::without_version(&self.content.metadata);
        Self { content: Content { metadata, ..self.content.clone() }, schema: self.schema.clone() }
    }
}

impl<'a> SchemaResolver<'a> {
    /// Returns the submitted content with the submission's tag changes applied.
    pub(super) fn apply_tags(
        self,
        subject: &str,
        submitted: &Submission,
        latest: Option<&Version>,
    ) -> Result<Content> {
        let mut changes = submitted.tag_changes.clone();
        let invalid = |error| Code::InvalidSchema.because(format!("the tags cannot be applied: {error}"));
        if let Some(latest) = latest.filter(|_| submitted.propagates_tags) {
            for (entity, tags) in self.schema(latest)?.tags().map_err(invalid)? {
                changes.entry(entity).or_default().added.splice(..0, tags);
            }
        }
        if changes.is_empty() {
            return Ok(submitted.content.clone());
        }
        let schema = self.parse(context_of(subject), &submitted.content, Validation::Lenient)?;
        Ok(Content { text: schema.with_tags(&changes).map_err(invalid)?.into(), ..submitted.content.clone() })
    }

    /// Returns whether this subject's schemas are normalized, either because the request says so or because
    /// of the subject's config.
    pub(super) fn normalize(self, subject: &str, is_requested: bool) -> bool {
        is_requested || self.state.setting(subject, "normalize") == true
    }

    /// Fills in the candidate's metadata and rules.
    ///
    /// The candidate's own values are used, or else those of the latest version. They take precedence over
    /// the config's defaults, and the config's overrides take precedence over them. A producer that registers
    /// a new version does not know the subject's rules, and must not turn off its encryption by omitting
    /// them.
    pub(super) fn with_inherited_contract(
        self,
        subject: &str,
        mut candidate: Candidate,
        latest: Option<&Version>,
    ) -> Candidate {
        let Content { metadata, rule_set, .. } = &mut candidate.content;
        if let Some(latest) = latest.map(Version::content) {
            if metadata.is_null() {
                *metadata = contract::without_version(&latest.metadata);
            }
            if rule_set.is_null() {
                *rule_set = latest.rule_set.clone();
            }
        }
        // Another registry may have written the config in a non-canonical form.
        let configured_metadata =
            |name| contract::metadata(self.state.contract_setting(subject, name)).unwrap_or_default();
        let configured_rule_set =
            |name| contract::rule_set(self.state.contract_setting(subject, name)).unwrap_or_default();
        *metadata = contract::merge_metadata(&configured_metadata("defaultMetadata"), metadata);
        *metadata = contract::merge_metadata(metadata, &configured_metadata("overrideMetadata"));
        *rule_set = contract::merge_rule_sets(&configured_rule_set("defaultRuleSet"), rule_set);
        *rule_set = contract::merge_rule_sets(rule_set, &configured_rule_set("overrideRuleSet"));
        candidate
    }

    pub(super) fn candidate(self, subject: &str, submitted: &Content, normalize: bool) -> Result<Candidate> {
        if submitted.text.trim().is_empty() {
            refuse!(InvalidSchema, "\"schema\" is missing or empty");
        }

        let context = context_of(subject);
        let mut content = submitted.clone();
        let mut schema = self.parse(context, submitted, Validation::Lenient)?;
        content.schema_type = schema.schema_type().name().to_owned();

        // A reference to the latest version is stored with that version's number.
        for reference in content.references.iter_mut().filter(|reference| reference.version == -1) {
            let target = qualified(context, &reference.subject);
            reference.version =
                self.state.version(&target, VersionSelector::Latest, DeletedFilter::Live)?.number;
        }

        if normalize {
            content.text = schema.normalized().into();
            content.references.shared_sort_by(|a, b| {
                (&a.subject, a.version, &a.name).cmp(&(&b.subject, b.version, &b.name))
            });
            content.references.dedup();
            schema = self.parse(context, &content, Validation::Lenient)?;
        } else {
            content.text = schema.canonical().into();
        }
        Ok(Candidate { content, schema })
    }

    /// Finds the newest version that equals the candidate. It compares texts first and then structures,
    /// because other registries and other releases format schemas differently.
    pub(super) fn find(self, candidate: &Candidate, among: &[&'a Version]) -> Option<&'a Version> {
        let newest_first = || among.iter().rev().copied();
        newest_first()
            .find(|version| *version.content() == candidate.content)
            .or_else(|| newest_first().find(|version| self.is_equal(candidate, version)))
    }

    pub(super) fn is_equal(self, candidate: &Candidate, version: &Version) -> bool {
        version.stored.structure_hash.get().is_none_or(|hash| *hash == candidate.schema.structure_hash())
            && has_same_envelope(&candidate.content, version)
            && self.schema(version).is_ok_and(|schema| {
                version.stored.structure_hash.get_or_init(|| schema.structure_hash());
                schema.is_same_as(&candidate.schema)
            })
    }

    /// Finds the newest version whose normal form equals a normalized candidate, even if the version was
    /// stored without normalization.
    pub(super) fn find_by_normal_form(
        self,
        candidate: &Candidate,
        among: &[&'a Version],
    ) -> Option<&'a Version> {
        among.iter().rev().copied().find(|version| {
            has_same_envelope(&candidate.content, version)
                && self.schema(version).is_ok_and(|schema| *schema.normalized() == *candidate.content.text)
        })
    }

    /// Finds a version of any subject in `context` that has the same schema, and therefore the ID to reuse.
    pub(super) fn find_in_context(self, context: &str, candidate: &Candidate) -> Option<&'a Version> {
        let content = &candidate.content;
        let by_guid = [content.guid(), content.implied_guid()].map(|guid| self.state.with_guid(guid));
        let by_text = by_guid.into_iter().flatten().filter(|version| version.content() == content);
        // Other registries format Avro differently, so comparing texts is not enough. Connect and ksqlDB give
        // all their records the same name, so the field names are also needed to rule out texts without
        // parsing them.
        let field_names = candidate.schema.field_names();
        let quoted: Vec<String> =
            field_names.iter().rev().take(FIELD_NAMES_MAX).map(|name| format!("\"{name}\"")).collect();
        let by_structure = self.state.all().take_while(|_| content.schema_type == AVRO).filter(|version| {
            may_have_same_root(&version.content().text, candidate)
                && quoted.iter().all(|name| version.content().text.contains(name))
                && version.content().references == content.references
                && version.content().metadata == content.metadata
                && version.context() == context
                && self.is_equal(candidate, version)
        });
        by_text.chain(by_structure).find(|version| version.context() == context)
    }
}

/// Returns whether everything except the schema text is the same.
fn has_same_envelope(submitted: &Content, version: &Version) -> bool {
    let stored = version.content();
    let reference_keys = |content: &Content| {
        let key = |reference: &Reference| {
            (reference.name.clone(), qualified(version.context(), &reference.subject), reference.version)
        };
        content.references.iter().map(key).collect_ordered::<BTreeSet<_>>()
    };
    submitted.schema_type == stored.schema_type
        && (submitted.rule_set == stored.rule_set || submitted.rule_set.is_null() && contract::is_empty(&stored.rule_set))
        && contract::is_same_metadata(&submitted.metadata, &stored.metadata, version.number)
        // Java's generated classes have their references inlined.
        && (submitted.references.is_empty() || reference_keys(submitted) == reference_keys(stored))
}

/// Rules out most Avro texts by the name of their outermost type, without parsing them. A false negative only
/// costs a new ID.
fn may_have_same_root(text: &str, candidate: &Candidate) -> bool {
    let Some(full_name) = candidate.schema.record_name(None) else {
        return !text.starts_with(RECORD_PREFIX)
            && text.contains("\"fields\"") == candidate.content.text.contains("\"fields\"");
    };
    let (namespace, name) = full_name.rsplit_once('.').unwrap_or(("", full_name));
    match text.strip_prefix(RECORD_PREFIX).and_then(|rest| rest.split_once('"')) {
        Some((stored_name, _)) if stored_name != name => stored_name == full_name,
        Some((_, rest)) => match rest.strip_prefix(r#","namespace":""#).and_then(|rest| rest.split_once('"'))
        {
            Some((stored_namespace, _)) => stored_namespace == namespace,
            None => text.contains(namespace),
        },
        None => text.contains(name) && text.contains(namespace),
    }
}
