//! The route handlers: which permissions each route requires, and its response for a given state. Nothing
//! here is async.
//!
//! Lists contain only what the caller may see. A schema ID is reported as unknown if the caller may see none
//! of its subjects.

use std::collections::{BTreeMap, BTreeSet};

use klamm_client::admin::Operation;
use klamm_util::ordered::{CollectOrdered, singleton};
use klamm_util::sort::SharedSort;
use serde_json::{Value, json};

use super::permissions::{CLUSTER, Permissions};
use super::request::{Action, ApiRequest, IdResource, Route, Verb};
use super::response::SchemaResponse;
use crate::error::{Code, Result, refuse};
use crate::names::{
    DEFAULT_CONTEXT, context_of, format_guid, has_prefix, is_context, qualified, split, topic_of,
};
use crate::state::{
    Decision, DeletedFilter, Record, SchemaResolver, State, Submission, Version, has_rule_of_type,
    tags_to_json,
};

const SCHEMAS_MAX: usize = 1000;
/// The size limit for a list of schemas. In the resolved format, each schema may repeat everything that it
/// references.
const SCHEMAS_BYTES_MAX: usize = 32 << 20;
/// The format in which a schema includes the schemas that it references.
const RESOLVED: &str = "resolved";
const ASSOCIATION_FIELDS: [&str; 9] = [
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
pub struct RequestHandler<'a> {
    pub request: &'a ApiRequest,
    pub resolver: SchemaResolver<'a>,
    pub permissions: &'a Permissions,
}

impl ApiRequest {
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
                subjects.extend(
                    Submission::from_json(&self.body)
                        .iter()
                        .flat_map(|submitted| referenced_subjects(state, subject, submitted)),
                );

                let versions_of_subject = state.versions(subject, DeletedFilter::All);
                match action {
                    Action::ReferencedBy(_) => {
                        versions_of_subject.flat_map(|version| state.referrers(version)).collect()
                    }
                    _ => versions_of_subject.collect(),
                }
            }
        };

        let mut topics: BTreeSet<&str> = subjects.iter().map(|subject| topic_of(subject)).collect_ordered();
        for version in versions {
            topics.insert(topic_of(&version.subject));
            if self.is_resolved() {
                let referred = state.dependencies(version.context(), version.content()).unwrap_or_default();
                topics.extend(referred.into_iter().map(|(_, version)| topic_of(&version.subject)));
            }
        }
        topics.into_iter().map(str::to_owned).collect_ordered()
    }

    /// If this request makes `subject` an alias, returns the alias's target.
    fn new_alias_target(&self, subject: &str, action: Action) -> Option<String> {
        let target = self.body["alias"]
            .as_str()
            .filter(|alias| !alias.is_empty() && matches!(action, Action::Config(Verb::Put)))?;
        Some(qualified(context_of(subject), target))
    }

    /// Returns whether the request imports a schema with an ID of its own choice.
    ///
    /// IDs are shared by all users. A caller that chooses them could exhaust them, or give the ID of a
    /// deleted schema to a different schema.
    fn imports(&self, state: &State) -> bool {
        matches!(&self.route, Route::Subject(subject, Action::Register) if state.is_importing(&state.resolve(subject)))
    }

    fn is_resolved(&self) -> bool {
        self.has_value("format", RESOLVED)
    }

    /// Returns the versions of the subjects that match the prefix, and of the targets of `aliases`.
    fn listed<'a>(&self, state: &'a State, aliases: &Aliases<'_>) -> impl Iterator<Item = &'a Version> {
        let prefix = self.subject_prefix();
        state.all().filter(move |version| {
            prefix.as_ref().is_none_or(|prefix| has_prefix(&version.subject, prefix))
                || aliases.contains_key(&*version.subject)
        })
    }

    /// Returns the aliases that match the prefix, if the request has the `aliases` flag.
    fn listed_aliases<'a>(&self, state: &'a State) -> Aliases<'a> {
        let mut aliases = Aliases::new();
        if matches!(self.route, Route::Schemas) && self.flag("aliases") {
            let prefix = self.subject_prefix();
            for (alias, target) in state
                .aliases()
                .filter(|(alias, _)| prefix.as_ref().is_none_or(|prefix| has_prefix(alias, prefix)))
            {
                aliases.entry(target).or_default().push(alias);
            }
        }
        aliases
    }
}

impl<'a> RequestHandler<'a> {
    pub fn decide(self) -> Result<Decision> {
        let request = self.request;
        let state = self.resolver.state;
        let filter = self.request.deleted_filter();

        let mut aliases = request.listed_aliases(state);
        aliases.retain(|_, names| {
            names.retain(|alias| self.permissions.can_describe(alias));
            !names.is_empty()
        });
        let listed = || {
            request.listed(state, &aliases).filter(|version| self.permissions.can_describe(&version.subject))
        };

        Ok(Decision::from(match &request.route {
            Route::Subject(subject, action) => return self.handle_subject(subject, *action),
            Route::Constant(response) => response.clone(),
            Route::ClusterId => refuse!(NoRoute, "the cluster id is not part of the registry's state"),
            Route::Contexts => {
                let declared = state.contexts().filter(|context| {
                    *context == DEFAULT_CONTEXT || matches!(self.permissions, Permissions::All)
                });
                let contexts: BTreeSet<&str> =
                    listed().map(Version::context).chain(declared).collect_ordered();
                let prefix = request.text("contextPrefix").unwrap_or_default();
                request
                    .paginate(contexts.into_iter().filter(|context| context.starts_with(prefix)))?
                    .collect()
            }
            Route::Subjects => {
                let mut subjects = listed()
                    .filter(|version| filter.includes(version))
                    .map(|version| &*version.subject)
                    .collect_ordered::<BTreeSet<_>>();
                subjects.retain(|subject| {
                    filter != DeletedFilter::Deleted
                        || state.versions(subject, DeletedFilter::Live).next().is_none()
                });
                request.paginate(subjects)?.collect()
            }
            Route::Schemas => {
                let mut versions = Vec::from_iter(listed().filter(|version| filter.includes(version)));
                if request.flag("latestOnly") {
                    versions = versions
                        .chunk_by(|a, b| a.subject == b.subject)
                        .filter_map(<[_]>::last)
                        .copied()
                        .collect();
                }
                if let Some(rule_type) = request.text("ruleType") {
                    versions.retain(|version| has_rule_of_type(&version.content().rule_set, rule_type));
                }
                self.versions(request.paginate(versions)?.take(SCHEMAS_MAX), &aliases)?
            }
            Route::Id(id, what) => self.handle_id(*id, *what)?,
            Route::Guid(guid) => json!(self.schema(self.with_guid(*guid)?[0])?),
            Route::IdsOfGuid(guid) => {
                let ids = self
                    .with_guid(*guid)?
                    .iter()
                    .map(|version| (version.context(), version.id))
                    .collect_ordered::<BTreeSet<_>>();
                request.paginate(ids)?.map(|(context, id)| json!({ "context": context, "id": id })).collect()
            }
            Route::Associations { namespace, name } => self.associations(namespace, name)?,
        }))
    }

    fn handle_subject(self, requested: &str, action: Action) -> Result<Decision> {
        let Self { request, resolver, permissions } = self;
        let state = resolver.state;
        let filter = request.deleted_filter();
        let normalize = request.flag("normalize");
        let subject = &action.target(state, requested);

        // A context's config and mode apply to every user's subjects, so every user may read them.
        if !(is_context(subject) && matches!(action, Action::Config(Verb::Get) | Action::Mode(Verb::Get))) {
            permissions.check(request.operation(), requested)?;
            permissions.check(request.operation(), subject)?;
        }
        // An alias redirects other users' requests to its target, for example an administrator's deletion.
        if let Some(target) = request.new_alias_target(subject, action) {
            permissions.check(Operation::AlterConfigs, &target)?;
        }

        let inherits = request.flag("defaultToGlobal");
        Ok(Decision::from(match action {
            Action::Register => return self.register(subject),
            Action::Tag(selector) => {
                let submitted = Submission::retagging(
                    state,
                    state.version(subject, selector, DeletedFilter::Live)?,
                    &request.body,
                )?;
                return self.registered(resolver.register(subject, &submitted, false, false)?);
            }
            Action::LookUp => {
                self.version(resolver.look_up(subject, &self.submission(subject)?, normalize, filter)?)?
            }
            Action::Test(against) => {
                self.compatibility_response(self.submission(subject).and_then(|submitted| {
                    resolver.test_compatibility(subject, against, &submitted, normalize)
                }))?
            }
            Action::Versions => self.version_numbers(subject)?,
            Action::Version(selector) => self.version(state.version(subject, selector, filter)?)?,
            Action::Text(selector) => {
                self.schema(state.version(subject, selector, filter)?)?.content.schema.into()
            }
            Action::ReferencedBy(selector) => {
                let referrers = state.referrers(state.version(subject, selector, DeletedFilter::All)?);
                let visible = referrers.filter(|referrer| {
                    filter.includes(referrer) && permissions.can_describe(&referrer.subject)
                });
                let ids: BTreeSet<_> = visible.map(|referrer| referrer.id).collect_ordered();
                request.paginate(ids)?.collect()
            }
            Action::WithMetadata => self.with_metadata(subject)?,

            Action::Delete(None) => return state.delete_subject(subject, request.flag("permanent")),
            Action::Delete(Some(selector)) => {
                return state.delete_version(subject, selector, request.flag("permanent"));
            }
            Action::Config(Verb::Get) if inherits => state.config(subject),
            Action::Config(Verb::Get) => state.own_config(subject)?,
            Action::Config(Verb::Put) => return state.set_config(subject, &request.body),
            Action::Config(Verb::Delete) => return state.delete_config(subject),
            Action::Mode(Verb::Get) if inherits => json!({ "mode": state.mode(subject) }),
            Action::Mode(Verb::Get) => json!({ "mode": state.own_mode(subject)? }),
            Action::Mode(Verb::Put) => return state.set_mode(subject, &request.body, request.flag("force")),
            Action::Mode(Verb::Delete) => return state.delete_mode(subject, request.flag("recursive")),
            Action::DeleteContext => return state.delete_context(context_of(subject)),
        }))
    }

    /// Parses the submitted schema, and checks that the caller may see everything that it references.
    fn submission(self, subject: &str) -> Result<Submission> {
        let submitted = Submission::from_json(&self.request.body)?;
        for referenced in referenced_subjects(self.resolver.state, subject, &submitted) {
            self.permissions.check(Operation::Describe, &referenced)?;
        }
        Ok(submitted)
    }

    fn register(self, subject: &str) -> Result<Decision> {
        let Self { request, resolver, permissions } = self;

        // `force` bypasses the subject's compatibility level, which a caller with only Write may not
        // change.
        let is_forced = request.flag("force");
        if is_forced {
            permissions.check(Operation::AlterConfigs, subject)?;
        }
        if request.imports(resolver.state) {
            permissions.check(Operation::AlterConfigs, CLUSTER)?;
        }

        let submitted = self.submission(subject)?;
        self.registered(resolver.register(subject, &submitted, request.flag("normalize"), is_forced)?)
    }

    fn version_numbers(self, subject: &str) -> Result<Value> {
        let state = self.resolver.state;
        let filter = self.request.deleted_filter();
        // An unknown subject is an error, but one without deleted versions has an empty list of them.
        state.subject(subject, if filter == DeletedFilter::Live { filter } else { DeletedFilter::All })?;

        let negates = self.request.flag("deletedAsNegative");
        let versions = state.versions(subject, if negates { DeletedFilter::All } else { filter });
        let number =
            |version: &Version| if negates && version.is_deleted { -version.number } else { version.number };
        Ok(self.request.paginate(versions)?.map(number).collect())
    }

    fn registered(self, (records, version): (Vec<Record>, Version)) -> Result<Decision> {
        let response = if self.request.accepts_unknown_properties {
            self.version(&version)?
        } else {
            json!({ "id": version.id })
        };
        Ok(Decision { records, response })
    }

    fn compatibility_response(self, problems: Result<Vec<String>>) -> Result<Value> {
        if !self.request.flag("verbose") {
            return Ok(json!({ "is_compatible": problems?.is_empty() }));
        }
        let messages = problems.or_else(|error| {
            if error.code == Code::InvalidSchema { Ok(vec![error.message]) } else { Err(error) }
        })?;
        Ok(json!({ "is_compatible": messages.is_empty(), "messages": messages }))
    }

    fn with_metadata(self, subject: &str) -> Result<Value> {
        if self.request.values("key").count() != self.request.values("value").count() {
            refuse!(BadRequest, "each `key` parameter needs a matching `value` parameter");
        }
        let required_properties = || self.request.values("key").zip(self.request.values("value"));
        let versions = self.resolver.state.subject(subject, self.request.deleted_filter())?;
        match versions.iter().rfind(|version| {
            required_properties().all(|(key, value)| version.content().property(key) == Some(value))
        }) {
            Some(version) => self.version(version),
            None => refuse!(UnknownSchema, "Schema not found: no version of '{subject}' has this metadata"),
        }
    }

    fn handle_id(self, id: i32, what: IdResource) -> Result<Value> {
        let request = self.request;
        let state = self.resolver.state;
        let subject = request.subject_parameter(state);
        let mut versions = Vec::from_iter(state.with_id(id));
        let (wanted_context, name) = split(subject.as_deref().unwrap_or_default());
        let has_name = |version: &Version| split(&version.subject).1 == name;

        // Choose the context without regard to permissions. A schema with the same ID from another context
        // would decode the record incorrectly.
        let allows_other_context =
            |version: &Version| subject.is_none() || wanted_context == DEFAULT_CONTEXT && has_name(version);
        let candidates = versions
            .iter()
            .filter(|version| version.context() == wanted_context || allows_other_context(version));
        let context = candidates
            .min_by_key(|version| (!has_name(version), version.context() != wanted_context))
            .map(|version| version.context());

        versions.retain(|version| {
            Some(version.context()) == context && self.permissions.can_describe(&version.subject)
        });
        let Some(best) = versions.iter().min_by_key(|version| (!has_name(version), version.is_deleted))
        else {
            refuse!(UnknownSchema, "Schema {id} not found");
        };

        let matching = versions.iter().filter(|version| request.deleted_filter().includes(version));
        Ok(match what {
            IdResource::Schema => {
                let max_id = request.flag("fetchMaxId").then(|| state.highest_id(best.context()));
                json!(SchemaResponse { max_id, ..self.schema(best)? })
            }
            IdResource::Text => self.schema(best)?.content.schema.into(),
            IdResource::Subjects => request
                .paginate(matching.map(|version| &*version.subject).collect_ordered::<BTreeSet<_>>())?
                .collect(),
            IdResource::Versions => request
                .paginate(matching)?
                .map(|version| json!({ "subject": &*version.subject, "version": version.number }))
                .collect(),
        })
    }

    /// Returns the visible versions with this GUID, those in the path's context first. Fails if there are
    /// none.
    fn with_guid(self, guid: [u8; 16]) -> Result<Vec<&'a Version>> {
        let mut versions = Vec::from_iter(
            self.resolver
                .state
                .with_guid(guid)
                .filter(|version| self.permissions.can_describe(&version.subject)),
        );
        versions.shared_sort_by_key(|version| {
            (version.context() != self.request.context.as_deref().unwrap_or(DEFAULT_CONTEXT), version.id)
        });
        if versions.is_empty() {
            refuse!(UnknownSchema, "Schema {} not found", format_guid(guid));
        }
        Ok(versions)
    }

    /// Lists associations. This is never denied, because it is the first request that serializers send, and
    /// they stop at any error except 404.
    fn associations(self, namespace: &str, name: &str) -> Result<Value> {
        let matches = |association: &Value, key| {
            self.request.text(key).is_none()
                || self.request.values(key).any(|value| association[key] == value)
        };
        let associations = self.resolver.state.associations().filter(|association| {
            association["resourceName"] == name
                && (namespace == "-" || association["resourceNamespace"] == namespace)
                && ["resourceType", "associationType", "lifecycle"]
                    .into_iter()
                    .all(|key| matches(association, key))
                && self.permissions.can_describe(name)
        });
        let to_response = |association: &Value| {
            Value::Object(
                ASSOCIATION_FIELDS
                    .into_iter()
                    .filter_map(|key| Some((key.to_owned(), association.get(key)?.clone())))
                    .collect_ordered(),
            )
        };
        Ok(self.request.paginate(associations)?.map(to_response).collect())
    }

    fn schema(self, version: &Version) -> Result<SchemaResponse<'_>> {
        let mut response = SchemaResponse::new(version);
        if self.request.is_resolved() {
            let referred = self.resolver.state.dependencies(version.context(), version.content())?;
            referred.iter().try_for_each(|(_, referenced)| {
                self.permissions.check(Operation::Describe, &referenced.subject)
            })?;
        }

        if let Some(format) = self.request.text("format")
            && let Some(text) = self.resolver.schema(version)?.formatted(format)
        {
            response.content.schema = text.into();
        }
        if self.request.has_value("format", "ignore_extensions")
            && version.content().schema_type == "PROTOBUF"
        {
            refuse!(BadRequest, "format=ignore_extensions is not supported by this registry");
        }
        if self.request.has_value("referenceFormat", "qualified") {
            for reference in response.content.references.to_mut() {
                reference.subject = qualified(version.context(), &reference.subject);
            }
        }

        response.schema_tags = self.tagged_entities(version)?;
        Ok(if self.request.accepts_unknown_properties { response.with_details(version) } else { response })
    }

    /// Returns the entities that have one of the tags in `findTags`. The Java client joins several tags with
    /// commas.
    fn tagged_entities(self, version: &Version) -> Result<Vec<Value>> {
        if self.request.text("findTags").is_none() {
            return Ok(Vec::new());
        }
        let requested_tags: BTreeSet<&str> =
            self.request.values("findTags").flat_map(|tags| tags.split(',').chain([tags])).collect_ordered();
        let entities =
            self.resolver.schema(version)?.tags().map_err(|error| Code::InvalidSchema.because(error))?;
        let matching = entities.iter().filter(|(_, tags)| {
            requested_tags.contains("*") || tags.iter().any(|tag| requested_tags.contains(&**tag))
        });
        Ok(matching.map(|(entity, tags)| tags_to_json(entity, tags)).collect())
    }

    fn versions(self, versions: impl Iterator<Item = &'a Version>, aliases: &Aliases<'_>) -> Result<Value> {
        let mut all = Vec::new();
        let mut size_bytes = 0;
        for version in versions {
            let aliases = aliases.get(&*version.subject).map(Vec::as_slice);
            let entry = json!(SchemaResponse { aliases, ..self.schema(version)?.with_identity(version) });
            size_bytes += entry.to_string().len();
            if size_bytes > SCHEMAS_BYTES_MAX && !all.is_empty() {
                refuse!(
                    TooLarge,
                    "the response would exceed {SCHEMAS_BYTES_MAX} bytes; use limit={} and page \
                     through the rest with offset",
                    all.len()
                );
            }
            all.push(entry);
        }
        Ok(all.into())
    }

    fn version(self, version: &Version) -> Result<Value> {
        Ok(json!(self.schema(version)?.with_identity(version)))
    }
}

/// Returns the subjects that a schema references, directly or indirectly. The caller must be allowed to see
/// them, because errors and formats can reveal their content.
fn referenced_subjects(state: &State, subject: &str, submitted: &Submission) -> Vec<String> {
    let direct = submitted
        .content
        .references
        .iter()
        .map(|reference| qualified(context_of(subject), &reference.subject));
    let dependencies = state.dependencies(context_of(subject), &submitted.content).unwrap_or_default();
    direct.chain(dependencies.iter().map(|(_, version)| version.subject.to_string())).collect()
}
