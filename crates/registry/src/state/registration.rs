//! Looks up, tests and registers submitted schemas.
//!
//! The search for an existing version comes before any validation. Producers register their schema every time
//! they start, and that must succeed even if the schema is only valid under older rules, or if the subject is
//! read-only.

use std::sync::Arc;

use klamm_schema::{SchemaType, Validation};
use serde_json::json;

use super::candidate::Candidate;
use super::content::{Content, Stored};
use super::contract::{self, VERSION_PROPERTY};
use super::desk::Desk;
use super::record::{Key, Record};
use super::settings::check_name;
use super::subjects::{Shown, Version, Wanted};
use super::submission::{NewVersion, Submission};
use crate::error::{Code, Result, refuse};
use crate::names::{DEFAULT_CONTEXT, context_of, is_context, qualified};

impl<'a> Desk<'a> {
    /// Returns the newest version that equals the submission, either as submitted, or with the metadata and
    /// rules that registration would add, or in its normal form.
    pub fn look_up(
        self,
        subject: &str,
        given: &Submission,
        normalizes: bool,
        shown: Shown,
    ) -> Result<&'a Version> {
        let all = self.state.subject(subject, shown)?;
        let latest = self.state.versions(subject, Shown::Live).next_back();
        let content = self.tagged(subject, given, latest)?;
        let normalizes = self.normalizes(subject, normalizes);
        for is_normal in [false, true].into_iter().skip(normalizes.into()) {
            let as_given = self.candidate(subject, &content, is_normal)?;
            let completed = self.completed(subject, as_given.clone(), latest);
            let find = |candidate: &Candidate| {
                let by_normal_form = || self.find_by_normal_form(candidate, &all);
                self.find(candidate, &all).or_else(|| (is_normal && normalizes).then(by_normal_form)?)
            };
            let is_stamped = completed.content.property(VERSION_PROPERTY).is_some();
            let unstamped = || is_stamped.then(|| find(&completed.without_version()))?;
            if let Some(found) = find(&as_given).or_else(|| find(&completed)).or_else(unstamped) {
                return Ok(found);
            }
        }
        refuse!(UnknownSchema, "subject '{subject}' does not have this schema")
    }

    /// Returns the submission's incompatibilities, either with one version or with the versions that
    /// registration would check.
    pub fn test(
        self,
        subject: &str,
        against: Option<Wanted>,
        given: &Submission,
        normalizes: bool,
    ) -> Result<Vec<String>> {
        let live = Vec::from_iter(self.state.versions(subject, Shown::Live));
        let earlier = match against {
            None => live,
            Some(Wanted::Latest) if live.is_empty() => live,
            Some(wanted) => {
                vec![
                    self.state
                        .version(subject, wanted, Shown::Live)
                        .map_err(|why| Code::UnknownVersion.because(why))?,
                ]
            }
        };
        let content = self.tagged(subject, given, earlier.last().copied())?;
        if self.validates(subject) {
            self.parse(context_of(subject), &content, Validation::Strict)?;
        }
        let candidate = self.candidate(subject, &content, self.normalizes(subject, normalizes))?;
        let candidate = self.completed(subject, candidate, earlier.last().copied());
        self.objections(subject, &candidate.content, &candidate.schema, earlier)
    }

    /// Returns the records to write, and the version that the submission has once they are written.
    pub fn register(
        self,
        subject: &str,
        given: &Submission,
        normalizes: bool,
        is_forced: bool,
    ) -> Result<(Vec<Record>, Version)> {
        check_name(subject)?;
        if is_context(subject) {
            refuse!(InvalidSubject, "'{subject}' is a context, not a subject");
        }
        let live = Vec::from_iter(self.state.versions(subject, Shown::Live));
        let imports = self.state.is_importing(subject);
        let mut given = given.clone();
        // Without a schema text, the latest version's text is registered with new metadata, rules or tags.
        let amended = live.last().filter(|_| given.content.text.trim().is_empty());
        if let Some(latest) = amended {
            let Content { metadata, rule_set, .. } = given.content;
            given.content = Content { metadata, rule_set, ..latest.content().clone() };
        }
        let latest = live.last().copied().filter(|_| !imports || amended.is_some());
        let content = self.tagged(subject, &given, live.last().copied())?;
        let as_given = self.candidate(subject, &content, !imports && self.normalizes(subject, normalizes))?;
        let mut candidate = match imports && amended.is_none() {
            true => as_given.clone(),
            false => self.completed(subject, as_given.clone(), latest),
        };

        let mut fitting = live.clone();
        fitting.retain(|it| {
            let has_number = match given.version {
                NewVersion::Number(number) => it.number == number,
                NewVersion::Latest if !imports => live.last().is_some_and(|last| last.number == it.number),
                NewVersion::Latest | NewVersion::Any => true,
            };
            has_number && given.id.is_none_or(|id| id == it.id)
        });
        // A producer must not be given a version that lacks the config's defaults and overrides.
        let needs_completion = amended.is_some()
            || !imports
                && self.state.has_contract_config(subject)
                && self.state.check_writable(subject).is_ok();
        // Look for the completed form first, so that a producer learns about rules that were added to its
        // schema.
        let mut found = self.find(&candidate, &fitting);
        if found.is_none() && !needs_completion {
            found = self.find(&as_given, &fitting);
        }
        // Karapace may have stored this producer's schema with its keys sorted.
        if found.is_none() && !needs_completion && as_given.schema.schema_type() == SchemaType::Json {
            found = self.find(&self.candidate(subject, &content, true)?, &fitting);
        }
        // The version property forces a new version only if it names the next version number.
        let stamp = candidate.content.property(VERSION_PROPERTY).filter(|_| found.is_none() && !imports);
        if stamp.is_some_and(|stamp| stamp.parse().ok() != self.next_number(subject, NewVersion::Any).ok()) {
            found = self.find(&candidate.without_version(), &fitting);
        }
        if let Some(found) = found {
            return Ok((Vec::new(), found.clone()));
        }

        self.state.check_writable(subject)?;
        contract::check_rule_set(&content.rule_set)?;
        // Inherited rules may predate these checks, and must not block a producer.
        if latest.is_none_or(|it| contract::check_rule_set(&it.content().rule_set).is_ok()) {
            contract::check_rule_set(&candidate.content.rule_set)?;
        }
        let (id, number, stored) = match (imports, given.id) {
            (true, Some(id)) => {
                let stored = self.imported(subject, id, candidate, content.text)?;
                (id, self.imported_number(subject, id, given.version)?, stored)
            }
            (true, None) => {
                refuse!(
                    NotPermitted,
                    "'{subject}' is in IMPORT mode, so the request must include a schema id"
                )
            }
            (false, Some(_)) => refuse!(NotPermitted, "a schema id can be specified only in IMPORT mode"),
            (false, None) => {
                let is_known_text = live.iter().any(|it| {
                    it.content().text == given.content.text && it.content().references == content.references
                });
                if !is_known_text {
                    self.check_new(subject, &content)?;
                }
                if !is_forced {
                    self.check_compatible(subject, &candidate, live)?;
                }
                let number = self.next_number(subject, given.version)?;
                if given.version != NewVersion::Any || candidate.content.property(VERSION_PROPERTY).is_some()
                {
                    candidate.content.metadata = contract::with_version(&candidate.content.metadata, number);
                }
                let (id, stored) = self.identified(context_of(subject), candidate)?;
                (id, number, stored)
            }
        };
        let version = Version {
            subject: subject.into(),
            number,
            id,
            stored,
            is_deleted: false,
            time_ms: -1,
            written: "".into(),
        };
        Ok((self.records_of(&version), version))
    }

    fn validates(self, subject: &str) -> bool {
        self.state.setting(subject, "validateNewSchemas") != false
    }

    fn check_new(self, subject: &str, content: &Content) -> Result<()> {
        // Clients would fetch the alias's target, whereas the registry would validate against the subject
        // itself.
        for reference in &content.references {
            let named = qualified(context_of(subject), &reference.subject);
            let target = self.state.resolve(&named);
            if target != named {
                refuse!(
                    InvalidSchema,
                    "reference '{}': '{named}' is an alias; refer to '{target}'",
                    reference.name
                );
            }
        }
        let referred = self.state.dependencies(context_of(subject), content)?;
        if let Some((name, version)) = referred.iter().find(|(_, version)| version.is_deleted) {
            refuse!(
                InvalidSchema,
                "reference '{name}': version {} of '{}' is deleted",
                version.number,
                version.subject
            );
        }
        if self.validates(subject) {
            self.parse(context_of(subject), content, Validation::Strict)?;
        }
        Ok(())
    }

    fn check_compatible(self, subject: &str, candidate: &Candidate, live: Vec<&Version>) -> Result<()> {
        match self.objections(subject, &candidate.content, &candidate.schema, live)? {
            all if all.is_empty() => Ok(()),
            all => refuse!(
                Incompatible,
                "the schema is incompatible with subject '{subject}': {}",
                all.join("; ")
            ),
        }
    }

    /// Returns the id of an equal schema in the context, or else a new id.
    fn identified(self, context: &str, candidate: Candidate) -> Result<(i32, Arc<Stored>)> {
        if let Some(equal) = self.find_in_context(context, &candidate) {
            return Ok((equal.id, equal.stored.clone()));
        }
        match self.state.highest_id(context).checked_add(1) {
            Some(id) => Ok((id, stored(candidate.content))),
            None => refuse!(NotPermitted, "the context '{context}' has no ids left"),
        }
    }

    fn imported(self, subject: &str, id: i32, candidate: Candidate, text: Arc<str>) -> Result<Arc<Stored>> {
        // Keep the text as it was submitted, because the GUID depends on it. The exception is a base64
        // descriptor, which readers of the topic do not expect.
        let is_text = text.contains(['"', '{', ';']);
        match self.state.with_id(id).find(|it| it.context() == context_of(subject)) {
            Some(owner) if self.is_equal(&candidate, owner) => Ok(owner.stored.clone()),
            Some(_) => refuse!(NotPermitted, "the id {id} belongs to another schema"),
            None if is_text => Ok(stored(Content { text, ..candidate.content })),
            None => Ok(stored(candidate.content)),
        }
    }

    fn next_number(self, subject: &str, wanted: NewVersion) -> Result<i32> {
        let last = self.state.versions(subject, Shown::All).next_back().map_or(0, |it| it.number);
        match (last.checked_add(1), wanted) {
            (None, _) => refuse!(NotPermitted, "'{subject}' has no versions left"),
            (Some(next), NewVersion::Number(number)) if number != next => {
                refuse!(InvalidSchema, "the next version of '{subject}' is {next}, not {number}")
            }
            (Some(next), _) => Ok(next),
        }
    }

    /// Returns the version number for an import. An import may replace a soft-deleted version that nothing
    /// references.
    fn imported_number(self, subject: &str, id: i32, wanted: NewVersion) -> Result<i32> {
        let NewVersion::Number(number) = wanted else { return self.next_number(subject, wanted) };
        match self.state.version(subject, Wanted::Number(number), Shown::All) {
            Ok(old) if old.id != id && (!old.is_deleted || self.state.referrers(old).next().is_some()) => {
                refuse!(NotPermitted, "version {number} of '{subject}' already holds another schema")
            }
            _ => Ok(number),
        }
    }

    fn records_of(self, version: &Version) -> Vec<Record> {
        let state = self.state;
        let context = version.context();
        let mut records = Vec::new();
        let declaration = Key::Context(context.to_owned());
        if context != DEFAULT_CONTEXT && !state.values.contains_key(&declaration) {
            records.push(state.put(&declaration, &json!({ "tenant": "default", "context": context })));
        }
        let mut value = version.content().to_json();
        value["subject"] = (*version.subject).into();
        value["version"] = version.number.into();
        value["id"] = version.id.into();
        value["deleted"] = false.into();
        if version.stored.guid != version.content().implied_guid() {
            value["guid"] = crate::names::guid_text(version.stored.guid).into();
        }
        let mut replaced = Vec::from_iter(state.versions(&version.subject, Shown::Deleted));
        replaced.retain(|old| {
            old.id == version.id && old.number < version.number && state.referrers(old).next().is_none()
        });
        records.extend(state.sweep(&replaced));
        let overwritten = state.version(&version.subject, Wanted::Number(version.number), Shown::All);
        if let Some(old) = overwritten.ok().filter(|old| old.id != version.id) {
            records.extend(state.sweep(&[old]));
            // Compaction leaves no other trace of the old id, which must never be reused.
            records.push(state.highest_ids_record());
        }
        records.push(state.put(&version.key(), &value));
        records.extend(replaced.iter().flat_map(|old| state.tombstones(&old.key())));
        records
    }
}

fn stored(content: Content) -> Arc<Stored> {
    Arc::new(Stored { guid: content.guid(), content, structure_hash: Default::default() })
}
