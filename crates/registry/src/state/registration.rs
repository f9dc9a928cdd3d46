//! A schema that somebody brings: looked up, tested, or registered.
//!
//! What a subject has already is found before anything is checked: producers register their schema at each start, also
//! one that was valid by older rules only, and also while nothing may be changed.

use std::sync::Arc;

use klamm_protocol::ordered::CollectOrdered;
use klamm_schema::{Schema, SchemaType, Validation};
use serde_json::{Value, json};

use super::content::{AVRO, Content, Reference, Stored, Submission};
use super::desk::Desk;
use super::record::{Key, Record};
use super::settings::check_name;
use super::subjects::{Shown, Version, Wanted};
use crate::error::{Code, Result, refuse};
use crate::names::{DEFAULT_CONTEXT, context_of, is_context, qualified};

/// A property that Confluent's registry may have added to the metadata, and that no producer sends.
const VERSION_PROPERTY: &str = "confluent:version";

/// With its canonical or normal text, and references by number.
struct Candidate {
    content: Content,
    schema: Arc<Schema>,
    structure_hash: u64,
}

impl<'a> Desk<'a> {
    /// The newest version that equals it, or its normal form.
    pub fn look_up(
        self,
        subject: &str,
        given: &Content,
        normalizes: bool,
        shown: Shown,
    ) -> Result<&'a Version> {
        let all = self.state.subject(subject, shown)?;
        for normalizes in [normalizes, true] {
            let candidate = self.candidate(subject, given, normalizes)?;
            if let Some(found) = self.find(&candidate, &all) {
                return Ok(found);
            }
        }
        refuse!(UnknownSchema, "subject '{subject}' does not have this schema")
    }

    /// What speaks against it: of one version, or of those that a registration would go by.
    pub fn test(
        self,
        subject: &str,
        against: Option<Wanted>,
        given: &Content,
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
        self.parse(context_of(subject), given, Validation::Strict)?;
        let mut candidate = self.candidate(subject, given, normalizes)?;
        inherit(&mut candidate.content, earlier.last().copied());
        self.objections(subject, &candidate.content, &candidate.schema, earlier)
    }

    /// The version that it is, once the records are written.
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
        let (live, imports) =
            (Vec::from_iter(self.state.versions(subject, Shown::Live)), self.state.is_importing(subject));
        let mut content = given.content.clone();
        let is_amendment = content.text.trim().is_empty();
        if let Some(latest) = live.last().filter(|_| is_amendment) {
            content = Content {
                metadata: content.metadata,
                rule_set: content.rule_set,
                ..latest.content().clone()
            };
            inherit(&mut content, Some(latest));
        }
        let mut candidate = self.candidate(subject, &content, normalizes)?;
        let mut fitting = live.clone();
        fitting.retain(|it| {
            given.id.is_none_or(|id| id == it.id) && given.version.is_none_or(|number| number == it.number)
        });
        let mut as_given = self.find(&candidate, &fitting);
        // Karapace has stored what this producer sent it with the keys sorted.
        if as_given.is_none() && candidate.schema.schema_type() == SchemaType::Json {
            as_given = self.find(&self.candidate(subject, &content, true)?, &fitting);
        }
        inherit(&mut candidate.content, live.last().copied().filter(|_| !imports));
        if let Some(found) = as_given.or_else(|| self.find(&candidate, &fitting)) {
            return Ok((Vec::new(), found.clone()));
        }
        self.state.check_writable(subject)?;
        let (id, stored) = match (imports, given.id) {
            (true, Some(id)) => {
                // Its GUID comes along only if its text does.
                let text = if normalizes { candidate.content.text.clone() } else { content.text };
                (id, self.imported(subject, id, candidate, text)?)
            }
            (true, None) => {
                refuse!(NotPermitted, "'{subject}' is in the mode IMPORT, where a schema brings its id")
            }
            (false, Some(_)) => refuse!(NotPermitted, "a schema brings its id only in the mode IMPORT"),
            (false, None) => {
                if !is_amendment {
                    self.check_new(subject, &content)?;
                }
                if !is_forced {
                    self.check_compatible(subject, &candidate, live)?;
                }
                self.identified(context_of(subject), candidate)?
            }
        };
        let number = self.number(subject, id, given.version, imports)?;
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

    fn candidate(self, subject: &str, given: &Content, normalizes: bool) -> Result<Candidate> {
        if given.text.trim().is_empty() {
            refuse!(InvalidSchema, "\"schema\" is missing or empty");
        }
        let (context, mut content) = (context_of(subject), given.clone());
        let mut schema = self.parse(context, given, Validation::Lenient)?;
        content.schema_type = schema.schema_type().name().to_owned();
        for reference in content.references.iter_mut().filter(|it| it.version == -1) {
            reference.version = self
                .state
                .version(&qualified(context, &reference.subject), Wanted::Latest, Shown::Live)?
                .number;
        }
        if normalizes || self.state.config(subject)["normalize"] == true {
            content.text = schema.normalized().into();
            content
                .references
                .sort_by(|a, b| (&a.subject, a.version, &a.name).cmp(&(&b.subject, b.version, &b.name)));
            content.references.dedup();
            schema = self.parse(context, &content, Validation::Lenient)?;
        } else {
            content.text = schema.canonical().into();
        }
        Ok(Candidate { content, structure_hash: schema.structure_hash(), schema })
    }

    /// By its text, else by its structure: other registries and other releases print differently.
    fn find(self, candidate: &Candidate, among: &[&'a Version]) -> Option<&'a Version> {
        let newest_first = || among.iter().rev().copied();
        newest_first()
            .find(|it| *it.content() == candidate.content)
            .or_else(|| newest_first().find(|it| self.is_equal(candidate, it)))
    }

    fn is_equal(self, candidate: &Candidate, version: &Version) -> bool {
        let (new, old) = (&candidate.content, version.content());
        let places = |content: &Content| {
            let place =
                |it: &Reference| (it.name.clone(), qualified(version.context(), &it.subject), it.version);
            content.references.iter().map(place).collect_ordered::<std::collections::BTreeSet<_>>()
        };
        version.stored.structure_hash.get().is_none_or(|hash| *hash == candidate.structure_hash)
            && new.schema_type == old.schema_type
            && new.rule_set == old.rule_set
            && (new.metadata == old.metadata || new.metadata == without_version(&old.metadata))
            // Java's generated classes have their references written out.
            && (new.references.is_empty() || places(new) == places(old))
            && self.schema(version).is_ok_and(|schema| {
                version.stored.structure_hash.get_or_init(|| schema.structure_hash());
                schema.is_same_as(&candidate.schema)
            })
    }

    fn check_new(self, subject: &str, content: &Content) -> Result<()> {
        let referred = self.state.dependencies(context_of(subject), content)?;
        if let Some((name, version)) = referred.iter().find(|(_, version)| version.is_deleted) {
            refuse!(
                InvalidSchema,
                "reference '{name}': version {} of '{}' is deleted",
                version.number,
                version.subject
            );
        }
        self.parse(context_of(subject), content, Validation::Strict).map(drop)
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

    /// The id of an equal schema in the context, else a new one.
    fn identified(self, context: &str, candidate: Candidate) -> Result<(i32, Arc<Stored>)> {
        let content = &candidate.content;
        let by_text = self.state.with_guid(content.guid()).filter(|it| it.content() == content);
        // Avro alone is cheap enough to parse a whole registry once.
        let by_structure = self.state.all().take_while(|_| content.schema_type == AVRO).filter(|it| {
            it.content().references == content.references
                && it.content().metadata == content.metadata
                && self.is_equal(&candidate, it)
        });
        if let Some(equal) = by_text.chain(by_structure).find(|it| it.context() == context) {
            return Ok((equal.id, equal.stored.clone()));
        }
        match self.state.highest_id(context).checked_add(1) {
            Some(id) => Ok((id, stored(candidate.content))),
            None => refuse!(NotPermitted, "the context '{context}' has no ids left"),
        }
    }

    fn imported(self, subject: &str, id: i32, candidate: Candidate, text: Arc<str>) -> Result<Arc<Stored>> {
        // A descriptor in base64 is not what readers of the topic expect.
        let is_text = text.contains(['"', '{', ';']);
        match self.state.with_id(id).find(|it| it.context() == context_of(subject)) {
            Some(owner) if self.is_equal(&candidate, owner) => Ok(owner.stored.clone()),
            Some(_) => refuse!(IdTaken, "the id {id} belongs to another schema"),
            None if is_text => Ok(stored(Content { text, ..candidate.content })),
            None => Ok(stored(candidate.content)),
        }
    }

    fn number(self, subject: &str, id: i32, given: Option<i32>, imports: bool) -> Result<i32> {
        let next = self
            .state
            .versions(subject, Shown::All)
            .next_back()
            .map_or(Some(1), |it| it.number.checked_add(1));
        let is_taken = |number| {
            self.state.version(subject, Wanted::Number(number), Shown::All).is_ok_and(|it| it.id != id)
        };
        match (given, next) {
            (Some(number), _) if imports && is_taken(number) => {
                refuse!(NotPermitted, "version {number} of '{subject}' is another schema")
            }
            (Some(number), _) if imports => Ok(number),
            (Some(number), Some(next)) if number != next => {
                refuse!(InvalidSchema, "the next version of '{subject}' is {next}, not {number}")
            }
            (_, Some(next)) => Ok(next),
            (_, None) => refuse!(NotPermitted, "'{subject}' has no versions left"),
        }
    }

    fn records_of(self, version: &Version) -> Vec<Record> {
        let (state, context, mut records) = (self.state, version.context(), Vec::new());
        let declaration = Key::Context(context.to_owned());
        if context != DEFAULT_CONTEXT && !state.values.contains_key(&declaration) {
            records.push(state.put(&declaration, &json!({ "tenant": "default", "context": context })));
        }
        let mut value = version.content().to_json();
        value["subject"] = (*version.subject).into();
        (value["version"], value["id"], value["deleted"]) =
            (version.number.into(), version.id.into(), false.into());
        if version.stored.guid != version.content().guid() {
            value["guid"] = crate::names::guid_text(version.stored.guid).into();
        }
        let mut replaced = Vec::from_iter(state.versions(&version.subject, Shown::Deleted));
        replaced.retain(|old| {
            old.id == version.id && old.number < version.number && state.referrers(old).next().is_none()
        });
        records.extend(state.sweep(&replaced));
        records.push(state.put(&version.key(), &value));
        records.extend(replaced.iter().flat_map(|old| state.tombstones(&old.key())));
        records
    }
}

fn stored(content: Content) -> Arc<Stored> {
    Arc::new(Stored { guid: content.guid(), content, structure_hash: Default::default() })
}

/// A producer that registers a new version knows nothing of the subject's rules, and must not end its encryption.
fn inherit(content: &mut Content, latest: Option<&Version>) {
    let Some(latest) = latest.map(Version::content) else { return };
    if content.metadata.is_null() {
        content.metadata = without_version(&latest.metadata);
    }
    if content.rule_set.is_null() {
        content.rule_set = latest.rule_set.clone();
    }
}

fn without_version(metadata: &Value) -> Value {
    let Some(mut all) = metadata.as_object().cloned() else { return metadata.clone() };
    if let Some(Value::Object(properties)) = all.get_mut("properties")
        && properties.remove(VERSION_PROPERTY).is_some()
        && properties.is_empty()
    {
        all.remove("properties");
    }
    if all.is_empty() { Value::Null } else { all.into() }
}
