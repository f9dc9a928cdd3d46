//! The route handlers: which permissions each route requires, and its response for a given state. Nothing
//! here is async.
//!
//! Lists contain only what the caller may see. A schema id is reported as unknown if the caller may see none
//! of its subjects.

use std::collections::{BTreeMap, BTreeSet};

use klamm_client::admin::Operation;
use klamm_protocol::ordered::{CollectOrdered, singleton};
use serde_json::{Value, json};

use super::call::{Action, Call, OfId, Route, Verb};
use super::rights::{CLUSTER, Rights};
use crate::error::{Code, Result, refuse};
use crate::names::{
    DEFAULT_CONTEXT, context_of, guid_text, has_prefix, is_context, qualified, split, topic_of,
};
use crate::state::{Decision, Desk, Record, Shown, State, Submission, Version, rules, tags_to_json};

const SCHEMAS_MAX: usize = 1000;
/// The size limit for a list of schemas. In the resolved format, each schema may repeat everything that it
/// references.
const SCHEMAS_BYTES_MAX: usize = 32 << 20;
/// The format in which a schema includes the schemas that it references.
const RESOLVED: &str = "resolved";
const ASSOCIATION: [&str; 9] = [
    "subject",
    "guid",
    "resourceName",
    "resourceNamespace",
    "resourceId",
    "resourceType",
    "associationType",
    "lifecycle",
    "frozen",
];

/// The aliases of each subject that has any.
type Aliases<'a> = BTreeMap<String, Vec<&'a str>>;

/// Handles one request against one snapshot of the state.
#[derive(Clone, Copy)]
pub struct Asked<'a> {
    pub call: &'a Call,
    pub desk: Desk<'a>,
    pub rights: &'a Rights,
}

impl Call {
    /// Returns the operation that the caller must be allowed on the subject's topic.
    pub fn operation(&self) -> Operation {
        match self.route {
            Route::Subject(_, Action::Register | Action::Tag(_)) => Operation::Write,
            Route::Subject(_, Action::Delete(_)) => Operation::Delete,
            Route::Subject(
                _,
                Action::Config(Verb::Put | Verb::Delete)
                | Action::Mode(Verb::Put | Verb::Delete)
                | Action::DeleteContext,
            ) => Operation::AlterConfigs,
            _ => Operation::Describe,
        }
    }

    /// Returns the topics whose ACLs can affect the response.
    pub fn topics(&self, state: &State) -> BTreeSet<String> {
        let mut subjects = Vec::new();
        let versions: Vec<_> = match &self.route {
            Route::Constant(_) | Route::ClusterId => Vec::new(),
            Route::Contexts | Route::Subjects | Route::Schemas => {
                let aliases = self.listed_aliases(state);
                subjects.extend(aliases.values().flatten().map(|alias| (*alias).to_owned()));
                self.listed(state, &aliases).collect()
            }
            Route::Id(id, _) => state.with_id(*id).collect(),
            Route::Guid(guid) | Route::IdsOfGuid(guid) => state.with_guid(*guid).collect(),
            Route::Associations { name, .. } => return singleton(topic_of(name).to_owned()),
            Route::Subject(subject, action) => {
                let target = action.target(state, subject);
                subjects.extend([subject.clone(), target.clone()]);
                subjects.extend(self.new_alias_target(subject, *action));
                let subject = &target;
                subjects.extend(self.imports(state).then(|| CLUSTER.to_owned()));
                subjects
                    .extend(Submission::of(&self.body).iter().flat_map(|it| referred(state, subject, it)));
                let own = state.versions(subject, Shown::All);
                match action {
                    Action::ReferencedBy(_) => own.flat_map(|version| state.referrers(version)).collect(),
                    _ => own.collect(),
                }
            }
        };
        let mut all: BTreeSet<&str> = subjects.iter().map(|subject| topic_of(subject)).collect_ordered();
        for version in versions {
            all.insert(topic_of(&version.subject));
            if self.is_resolved() {
                let referred = state.dependencies(version.context(), version.content()).unwrap_or_default();
                all.extend(referred.into_iter().map(|(_, version)| topic_of(&version.subject)));
            }
        }
        all.into_iter().map(str::to_owned).collect_ordered()
    }

    /// If this request makes `subject` an alias, returns the alias's target.
    fn new_alias_target(&self, subject: &str, action: Action) -> Option<String> {
        let target = self.body["alias"]
            .as_str()
            .filter(|it| !it.is_empty() && matches!(action, Action::Config(Verb::Put)))?;
        Some(qualified(context_of(subject), target))
    }

    /// Returns whether the request imports a schema with an id of its own choice.
    ///
    /// Ids are shared by all users. A caller that chooses them could exhaust them, or give the id of a
    /// deleted schema to a different schema.
    fn imports(&self, state: &State) -> bool {
        matches!(&self.route, Route::Subject(subject, Action::Register) if state.is_importing(&state.resolve(subject)))
    }

    fn is_resolved(&self) -> bool {
        self.has_word("format", RESOLVED)
    }

    /// Returns the versions of the subjects that match the prefix, and of the targets of `aliases`.
    fn listed<'a>(&self, state: &'a State, aliases: &Aliases<'_>) -> impl Iterator<Item = &'a Version> {
        let prefix = self.subject_prefix();
        state.all().filter(move |it| {
            prefix.as_ref().is_none_or(|prefix| has_prefix(&it.subject, prefix))
                || aliases.contains_key(&*it.subject)
        })
    }

    /// Returns the aliases that match the prefix, if the request has the `aliases` flag.
    fn listed_aliases<'a>(&self, state: &'a State) -> Aliases<'a> {
        let mut all = Aliases::new();
        if matches!(self.route, Route::Schemas) && self.flag("aliases") {
            let prefix = self.subject_prefix();
            for (alias, target) in
                state.aliases().filter(|it| prefix.as_ref().is_none_or(|prefix| has_prefix(it.0, prefix)))
            {
                all.entry(target).or_default().push(alias);
            }
        }
        all
    }
}

impl<'a> Asked<'a> {
    pub fn decide(self) -> Result<Decision> {
        let call = self.call;
        let state = self.desk.state;
        let shown = self.call.shown();
        let mut aliases = call.listed_aliases(state);
        aliases.retain(|_, names| {
            names.retain(|alias| self.rights.sees(alias));
            !names.is_empty()
        });
        let listed = || call.listed(state, &aliases).filter(|it| self.rights.sees(&it.subject));
        Ok(Decision::from(match &call.route {
            Route::Subject(subject, action) => return self.of_subject(subject, *action),
            Route::Constant(answer) => answer.clone(),
            Route::ClusterId => refuse!(NoRoute, "the cluster id is not part of the registry's state"),
            Route::Contexts => {
                let declared = state
                    .contexts()
                    .filter(|it| *it == DEFAULT_CONTEXT || matches!(self.rights, Rights::All));
                let all: BTreeSet<&str> = listed().map(Version::context).chain(declared).collect_ordered();
                let prefix = call.text("contextPrefix").unwrap_or_default();
                call.page(all.into_iter().filter(|context| context.starts_with(prefix)))?.collect()
            }
            Route::Subjects => {
                let mut all = listed()
                    .filter(|it| shown.has(it))
                    .map(|it| &*it.subject)
                    .collect_ordered::<BTreeSet<_>>();
                all.retain(|it| shown != Shown::Deleted || state.versions(it, Shown::Live).next().is_none());
                call.page(all)?.collect()
            }
            Route::Schemas => {
                let mut all = Vec::from_iter(listed().filter(|it| shown.has(it)));
                if call.flag("latestOnly") {
                    all = all
                        .chunk_by(|a, b| a.subject == b.subject)
                        .filter_map(<[_]>::last)
                        .copied()
                        .collect();
                }
                if let Some(wanted) = call.text("ruleType") {
                    all.retain(|it| rules(&it.content().rule_set).any(|rule| rule["type"] == wanted));
                }
                self.versions(call.page(all)?.take(SCHEMAS_MAX), &aliases)?
            }
            Route::Id(id, what) => self.of_id(*id, *what)?,
            Route::Guid(guid) => self.schema(self.with_guid(*guid)?[0])?,
            Route::IdsOfGuid(guid) => {
                let all = self
                    .with_guid(*guid)?
                    .iter()
                    .map(|it| (it.context(), it.id))
                    .collect_ordered::<BTreeSet<_>>();
                call.page(all)?.map(|(context, id)| json!({ "context": context, "id": id })).collect()
            }
            Route::Associations { namespace, name } => self.associations(namespace, name)?,
        }))
    }

    fn of_subject(self, named: &str, action: Action) -> Result<Decision> {
        let Self { call, desk, rights } = self;
        let state = desk.state;
        let shown = call.shown();
        let normalizes = call.flag("normalize");
        let subject = &action.target(state, named);
        // A context's config and mode apply to every user's subjects, so every user may read them.
        if !(is_context(subject) && matches!(action, Action::Config(Verb::Get) | Action::Mode(Verb::Get))) {
            rights.check(call.operation(), named)?;
            rights.check(call.operation(), subject)?;
        }
        // An alias redirects other users' requests to its target, for example an administrator's deletion.
        if let Some(target) = call.new_alias_target(subject, action) {
            rights.check(Operation::AlterConfigs, &target)?;
        }
        let submission = || {
            let given = Submission::of(&call.body)?;
            referred(state, subject, &given)
                .iter()
                .try_for_each(|it| rights.check(Operation::Describe, it))?;
            Ok(given)
        };
        let inherits = call.flag("defaultToGlobal");
        Ok(Decision::from(match action {
            Action::Register => {
                // `force` bypasses the subject's compatibility level, which a caller with only Write may not
                // change.
                if call.flag("force") {
                    rights.check(Operation::AlterConfigs, subject)?;
                }
                if call.imports(state) {
                    rights.check(Operation::AlterConfigs, CLUSTER)?;
                }
                return self.registered(desk.register(
                    subject,
                    &submission()?,
                    normalizes,
                    call.flag("force"),
                )?);
            }
            Action::Tag(wanted) => {
                let given =
                    Submission::retagging(state, state.version(subject, wanted, Shown::Live)?, &call.body)?;
                return self.registered(desk.register(subject, &given, false, false)?);
            }
            Action::LookUp => self.version(desk.look_up(subject, &submission()?, normalizes, shown)?)?,
            Action::Test(against) => {
                self.verdict(submission().and_then(|it| desk.test(subject, against, &it, normalizes)))?
            }
            Action::Versions => {
                state.subject(subject, if shown == Shown::Live { shown } else { Shown::All })?;
                let negates = call.flag("deletedAsNegative");
                let all = call.page(state.versions(subject, if negates { Shown::All } else { shown }))?;
                all.map(|it| if negates && it.is_deleted { -it.number } else { it.number }).collect()
            }
            Action::Version(wanted) => self.version(state.version(subject, wanted, shown)?)?,
            Action::Text(wanted) => self.schema(state.version(subject, wanted, shown)?)?["schema"].take(),
            Action::ReferencedBy(wanted) => {
                let all = state.referrers(state.version(subject, wanted, Shown::All)?);
                call.page(
                    all.filter(|it| shown.has(it) && rights.sees(&it.subject))
                        .map(|it| it.id)
                        .collect_ordered::<BTreeSet<_>>(),
                )?
                .collect()
            }
            Action::WithMetadata => self.with_metadata(subject)?,
            Action::Delete(None) => return state.delete_subject(subject, call.flag("permanent")),
            Action::Delete(Some(wanted)) => {
                return state.delete_version(subject, wanted, call.flag("permanent"));
            }
            Action::Config(Verb::Get) if inherits => state.config(subject),
            Action::Config(Verb::Get) => state.own_config(subject)?,
            Action::Config(Verb::Put) => return state.set_config(subject, &call.body),
            Action::Config(Verb::Delete) => return state.delete_config(subject),
            Action::Mode(Verb::Get) if inherits => json!({ "mode": state.mode(subject) }),
            Action::Mode(Verb::Get) => json!({ "mode": state.own_mode(subject)? }),
            Action::Mode(Verb::Put) => return state.set_mode(subject, &call.body, call.flag("force")),
            Action::Mode(Verb::Delete) => return state.delete_mode(subject, call.flag("recursive")),
            Action::DeleteContext => return state.delete_context(context_of(subject)),
        }))
    }

    fn registered(self, (records, version): (Vec<Record>, Version)) -> Result<Decision> {
        let answer = if self.call.takes_all { self.version(&version)? } else { json!({ "id": version.id }) };
        Ok(Decision { records, answer })
    }

    fn verdict(self, objections: Result<Vec<String>>) -> Result<Value> {
        if !self.call.flag("verbose") {
            return Ok(json!({ "is_compatible": objections?.is_empty() }));
        }
        let messages = objections
            .or_else(|it| if it.code == Code::InvalidSchema { Ok(vec![it.message]) } else { Err(it) })?;
        Ok(json!({ "is_compatible": messages.is_empty(), "messages": messages }))
    }

    fn with_metadata(self, subject: &str) -> Result<Value> {
        if self.call.values("key").count() != self.call.values("value").count() {
            refuse!(BadRequest, "each `key` parameter needs a matching `value` parameter");
        }
        let wanted = || self.call.values("key").zip(self.call.values("value"));
        let all = self.desk.state.subject(subject, self.call.shown())?;
        match all.iter().rfind(|it| wanted().all(|(key, value)| it.content().property(key) == Some(value))) {
            Some(version) => self.version(version),
            None => refuse!(UnknownSchema, "no version of '{subject}' has this metadata"),
        }
    }

    fn of_id(self, id: i32, what: OfId) -> Result<Value> {
        let call = self.call;
        let state = self.desk.state;
        let subject = call.subject_parameter(state);
        let mut all = Vec::from_iter(state.with_id(id));
        let (wanted, name) = split(subject.as_deref().unwrap_or_default());
        let has_name = |it: &Version| split(&it.subject).1 == name;
        // Choose the context without regard to permissions. A schema with the same id from another context
        // would decode the record incorrectly.
        let is_elsewhere_too = |it: &Version| subject.is_none() || wanted == DEFAULT_CONTEXT && has_name(it);
        let fitting = all.iter().filter(|it| it.context() == wanted || is_elsewhere_too(it));
        let context = fitting.min_by_key(|it| (!has_name(it), it.context() != wanted)).map(|it| it.context());
        all.retain(|it| Some(it.context()) == context && self.rights.sees(&it.subject));
        let Some(best) = all.iter().min_by_key(|it| (!has_name(it), it.is_deleted)) else {
            refuse!(UnknownSchema, "there is no schema with the id {id}");
        };
        let shown = all.iter().filter(|it| call.shown().has(it));
        Ok(match what {
            OfId::Schema => {
                let mut answer = self.schema(best)?;
                if call.flag("fetchMaxId") {
                    answer["maxId"] = state.highest_id(best.context()).into();
                }
                answer
            }
            OfId::Text => self.schema(best)?["schema"].take(),
            OfId::Subjects => {
                call.page(shown.map(|it| &*it.subject).collect_ordered::<BTreeSet<_>>())?.collect()
            }
            OfId::Versions => {
                call.page(shown)?.map(|it| json!({ "subject": &*it.subject, "version": it.number })).collect()
            }
        })
    }

    /// Returns the visible versions with this GUID, those in the path's context first. Fails if there are
    /// none.
    fn with_guid(self, guid: [u8; 16]) -> Result<Vec<&'a Version>> {
        let mut all =
            Vec::from_iter(self.desk.state.with_guid(guid).filter(|it| self.rights.sees(&it.subject)));
        all.sort_by_key(|it| {
            (it.context() != self.call.context.as_deref().unwrap_or(DEFAULT_CONTEXT), it.id)
        });
        if all.is_empty() {
            refuse!(UnknownSchema, "there is no schema with the GUID {}", guid_text(guid));
        }
        Ok(all)
    }

    /// Lists associations. This is never denied, because it is the first request that serializers send, and
    /// they stop at any error except 404.
    fn associations(self, namespace: &str, name: &str) -> Result<Value> {
        let fits = |it: &Value, key| {
            self.call.text(key).is_none() || self.call.values(key).any(|value| it[key] == value)
        };
        let all = self.desk.state.associations().filter(|it| {
            it["resourceName"] == name
                && (namespace == "-" || it["resourceNamespace"] == namespace)
                && ["resourceType", "associationType", "lifecycle"].into_iter().all(|key| fits(it, key))
                && self.rights.sees(name)
        });
        let told = |it: &Value| {
            Value::from_iter(ASSOCIATION.into_iter().filter_map(|key| Some((key, it.get(key)?.clone()))))
        };
        Ok(self.call.page(all)?.map(told).collect())
    }

    fn schema(self, version: &Version) -> Result<Value> {
        let mut all = version.content().to_json();
        if self.call.is_resolved() {
            let referred = self.desk.state.dependencies(version.context(), version.content())?;
            referred.iter().try_for_each(|(_, it)| self.rights.check(Operation::Describe, &it.subject))?;
        }
        if let Some(format) = self.call.text("format")
            && let Some(text) = self.desk.schema(version)?.formatted(format)
        {
            all["schema"] = text.into();
        }
        if self.call.has_word("format", "ignore_extensions") && version.content().schema_type == "PROTOBUF" {
            refuse!(BadRequest, "format=ignore_extensions is not supported by this registry");
        }
        if self.call.has_word("referenceFormat", "qualified") {
            for (index, reference) in version.content().references.iter().enumerate() {
                all["references"][index]["subject"] = qualified(version.context(), &reference.subject).into();
            }
        }
        if let found @ [_, ..] = &self.found_tags(version)?[..] {
            all["schemaTags"] = found.into();
        }
        if self.call.takes_all {
            all["deleted"] = version.is_deleted.into();
            all["subject"] = (*version.subject).into();
            all["version"] = version.number.into();
            all["guid"] = guid_text(version.stored.guid).into();
            if version.time_ms >= 0 {
                all["ts"] = version.time_ms.into();
            }
        }
        Ok(all)
    }

    /// Returns the entities that have one of the tags in `findTags`. The Java client joins several tags with
    /// commas.
    fn found_tags(self, version: &Version) -> Result<Vec<Value>> {
        if self.call.text("findTags").is_none() {
            return Ok(Vec::new());
        }
        let wanted: BTreeSet<&str> =
            self.call.values("findTags").flat_map(|it| it.split(',').chain([it])).collect_ordered();
        let all = self.desk.schema(version)?.tags().map_err(|why| Code::InvalidSchema.because(why))?;
        let found = all
            .iter()
            .filter(|(_, tags)| wanted.contains("*") || tags.iter().any(|tag| wanted.contains(&**tag)));
        Ok(found.map(|(entity, tags)| tags_to_json(entity, tags)).collect())
    }

    fn versions(self, versions: impl Iterator<Item = &'a Version>, aliases: &Aliases<'_>) -> Result<Value> {
        let mut all = Vec::new();
        let mut size_bytes = 0;
        for version in versions {
            let mut one = self.version(version)?;
            if let Some(names) = aliases.get(&*version.subject) {
                one["aliases"] = names[..].into();
            }
            size_bytes += one.to_string().len();
            if size_bytes > SCHEMAS_BYTES_MAX && !all.is_empty() {
                refuse!(
                    TooLarge,
                    "the response would exceed {SCHEMAS_BYTES_MAX} bytes; use limit={} and page \
                     through the rest with offset",
                    all.len()
                );
            }
            all.push(one);
        }
        Ok(all.into())
    }

    fn version(self, version: &Version) -> Result<Value> {
        let mut all = self.schema(version)?;
        all["subject"] = (*version.subject).into();
        all["version"] = version.number.into();
        all["id"] = version.id.into();
        Ok(all)
    }
}

/// Returns the subjects that a schema references, directly or indirectly. The caller must be allowed to see
/// them, because errors and formats can reveal their content.
fn referred(state: &State, subject: &str, given: &Submission) -> Vec<String> {
    let direct = given.content.references.iter().map(|it| qualified(context_of(subject), &it.subject));
    let all = state.dependencies(context_of(subject), &given.content).unwrap_or_default();
    direct.chain(all.iter().map(|(_, version)| version.subject.to_string())).collect()
}
