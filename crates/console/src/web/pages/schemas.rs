//! The schema pages, which work with any registry that has Confluent's API.
//!
//! **Invariant:** if a registry is not called with the user's credentials, the user sees only the subjects of
//! topics that they may see. Such a registry can be changed only if neither it nor the cluster restricts
//! access.

use axum::http::StatusCode;
use klamm_http::lenient::{from_object, or_default};
use klamm_registry::{RegistryClient, topic_of};
use serde::Deserialize;
use serde_json::{Value, json};

use super::components::joined;
use crate::display::{pluralize, truncate};
use crate::page::form::Form;
use crate::page::input::ValidationError;
use crate::page::model::{Block, Cell, Page, Table, Tone, cells, labels};
use crate::records::display::pretty_json;
use crate::site::RegistryAuth;
use crate::web::context::{Outcome, PageError, PageResult, RequestContext, digest};

const TYPES: [&str; 3] = ["AVRO", "JSON", "PROTOBUF"];
const LEVELS: [&str; 7] =
    ["BACKWARD", "BACKWARD_TRANSITIVE", "FORWARD", "FORWARD_TRANSITIVE", "FULL", "FULL_TRANSITIVE", "NONE"];
const SHOWN_BYTES_MAX: usize = 48 << 10;

fn registry_auth(context: &RequestContext<'_>) -> Option<RegistryAuth> {
    context.cluster.registry.as_ref().map(|registry| registry.auth)
}

fn needs_filtering(context: &RequestContext<'_>) -> bool {
    context.cluster.needs_filtering && registry_auth(context) != Some(RegistryAuth::Caller)
}

fn may_change(context: &RequestContext<'_>) -> bool {
    !needs_filtering(context) && registry_auth(context) != Some(RegistryAuth::Configured)
}

/// A version of a subject, as a registry describes it.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Version {
    #[serde(deserialize_with = "or_default")]
    id: Option<i64>,
    #[serde(rename = "version", deserialize_with = "or_default")]
    number: Option<i64>,
    #[serde(deserialize_with = "or_default")]
    schema_type: Option<String>,
    #[serde(deserialize_with = "or_default")]
    schema: String,
    #[serde(deserialize_with = "or_default")]
    references: Vec<Reference>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Reference {
    #[serde(deserialize_with = "or_default")]
    name: Option<String>,
    #[serde(deserialize_with = "or_default")]
    subject: Option<String>,
    #[serde(deserialize_with = "or_default")]
    version: Option<i64>,
}

/// The result of a compatibility test.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Verdict {
    #[serde(deserialize_with = "or_default")]
    is_compatible: bool,
    messages: Value,
}

struct Subject<'a> {
    registry: &'a RegistryClient,
    escaped: String,
}

impl<'a> Subject<'a> {
    async fn open_for_change(context: &'a RequestContext<'_>, name: &str) -> PageResult<Self> {
        if context.registry.is_some() && !may_change(context) {
            let reason = "The console does not call this registry with your credentials, so it cannot make changes \
                          to it. See basic.auth.credentials.source=SASL_INHERIT.";
            return Err(PageError::Failure(StatusCode::FORBIDDEN, reason.to_owned()));
        }
        Self::open(context, name).await
    }

    async fn open(context: &'a RequestContext<'_>, name: &str) -> PageResult<Self> {
        let registry = context
            .registry
            .as_ref()
            .ok_or_else(|| PageError::not_found("This cluster has no schema registry."))?;
        if needs_filtering(context) {
            context.topic(topic_of(name)).await?;
        }
        // Another server might resolve these names as path segments.
        let name = Some(name)
            .filter(|name| !["", ".", ".."].contains(name))
            .ok_or_else(|| ValidationError("subject", "this is not a valid subject name".to_owned()))?;
        Ok(Self { registry, escaped: klamm_client::schema_registry::escape(name) })
    }

    /// Sends a request to the registry. A `*` in `path` is replaced with the subject.
    async fn call(&self, method: &str, path: &str, body: Option<Value>) -> Result<Value, PageError> {
        Ok(self.registry.call(method, &path.replace('*', &self.escaped), body).await?)
    }

    /// Sends a GET request, and returns null if the resource does not exist.
    async fn get_or_null(&self, path: &str) -> Result<Value, PageError> {
        match self.call("GET", path, None).await {
            Err(PageError::Failure(StatusCode::NOT_FOUND, _)) => Ok(Value::Null),
            other => other,
        }
    }

    async fn versions(&self) -> Result<Vec<i64>, PageError> {
        Ok(items(&self.call("GET", "/subjects/*/versions", None).await?).filter_map(Value::as_i64).collect())
    }

    async fn version(&self, number: i64) -> PageResult<Version> {
        let response = self.call("GET", &format!("/subjects/*/versions/{number}"), None).await?;
        Ok(from_object(&response).unwrap_or_default())
    }

    /// Returns `None` for a new subject.
    async fn latest_version(&self) -> PageResult<Option<Version>> {
        Ok(from_object(&self.get_or_null("/subjects/*/versions/latest").await?))
    }

    async fn level(&self) -> Option<String> {
        Some(
            self.get_or_null("/config/*?defaultToGlobal=true").await.ok()?["compatibilityLevel"]
                .as_str()?
                .to_owned(),
        )
    }
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn schema_text(schema: &str) -> String {
    pretty_json(schema).unwrap_or_else(|| schema.trim_end().to_owned())
}

pub(super) async fn list(context: &RequestContext<'_>, page: &mut Page) -> PageResult {
    "Schemas".clone_into(&mut page.title);
    let Some(registry) = &context.registry else {
        let key = Cell::Code(format!("klamm.cluster.{}.schema.registry.url", context.cluster_name));
        page.note(
            Tone::Plain,
            cells![
                "No schema registry is configured for this cluster. Set",
                key,
                "to see its schemas and to decode messages."
            ],
        );
        return Ok(());
    };

    if may_change(context) {
        context.add_change_actions(page, vec![("Register a schema", context.link(&["new-schema"]))]);
    }
    page.form(Form::query(context.self_link(), "Search").text("q", "Subject"));

    let subjects = registry.call("GET", "/subjects", None).await?;
    let snapshot = context.snapshot().await?;
    let matches = context.search_filter();
    let rows = items(&subjects)
        .filter_map(Value::as_str)
        .filter(|subject| matches(subject))
        .map(|subject| (subject, snapshot.topic(topic_of(subject))));
    let rows: Vec<_> = rows.filter(|(_, topic)| topic.is_some() || !needs_filtering(context)).collect();

    page.table(context.paginate("subjects", &labels!["Subject", "Topic"], &rows, |(name, topic)| {
        cells![
            context.item_link("schemas", name),
            topic.map(|topic| context.item_link("topics", &topic.name))
        ]
    })?);
    page.text(pluralize(rows.len(), "subject"));
    Ok(())
}

pub(super) async fn detail(context: &RequestContext<'_>, page: &mut Page, name: &str) -> PageResult {
    context.set_header(page, "Schemas", None, name);
    let subject = Subject::open(context, name).await?;
    let versions = subject.versions().await?;
    let latest = versions.iter().copied().max().unwrap_or(1);
    let number = context.input.number("version", 1..=latest)?.unwrap_or(latest);
    let version = subject.version(number).await?;

    page.facts(
        labels!["Version", "Schema ID", "Type", "Compatibility"],
        cells![number, version.id, version.schema_type.as_deref().unwrap_or(TYPES[0]), subject.level().await],
    );
    if may_change(context) {
        let link_to = |path| context.link(&["schemas", name, path]);
        context.add_change_actions(
            page,
            vec![
                ("Test a new version", context.link(&["new-schema"]).with("subject", name)),
                ("Set compatibility", link_to("compatibility")),
                ("Delete this version", link_to("delete").with("version", number)),
                ("Delete the subject", link_to("delete")),
            ],
        );
    }

    if versions.len() > 1 {
        let previous = versions.iter().filter(|version| **version < number).max();
        let options = || versions.iter().rev().take(500);
        page.form(
            Form::query(context.self_link(), "Compare")
                .select("version", "Version", options())
                .select("with", "With version", options())
                .value(previous.unwrap_or(&number)),
        );
    }

    let selected = truncate(&schema_text(&version.schema), SHOWN_BYTES_MAX);
    match context.input.number("with", 1..=latest)?.filter(|other| *other != number) {
        Some(other) => {
            let other = subject.version(other).await?;
            page.add(Block::Diff(truncate(&schema_text(&other.schema), SHOWN_BYTES_MAX), selected));
        }
        None => page.add(Block::Listing { name: "Schema", exact: Some(selected.clone()), shown: selected }),
    }

    let rows = version.references.iter().map(|reference| {
        cells![
            reference.name.as_deref(),
            reference.subject.as_deref().map(|name| context.item_link("schemas", name)),
            reference.version
        ]
    });
    page.table(Table::new("references", &labels!["Reference", "Subject", "Version"], rows));
    Ok(())
}

pub(super) async fn register(context: &RequestContext<'_>, page: &mut Page) -> PageResult<Outcome> {
    context.set_header(page, "Schemas", None, "Register a schema");
    let input = context.input;
    let latest = match input.text("subject") {
        Some(name) => Subject::open_for_change(context, name).await?.latest_version().await?,
        None => None,
    };
    let is_first = latest.is_none();
    let latest = latest.unwrap_or_default();

    let line = |reference: &Reference| {
        Some(format!(
            "{}={}:{}",
            reference.name.as_deref()?,
            reference.subject.as_deref()?,
            reference.version?
        ))
    };
    page.form(
        Form::change(context.self_link(), "Test compatibility")
            .text("subject", "Subject")
            .hint("TOPIC-value or TOPIC-key")
            .select("type", "Type", TYPES)
            .value(latest.schema_type.as_deref().unwrap_or_default())
            .text_area("schema", "Schema")
            .value(schema_text(&latest.schema))
            .text_area("references", "References")
            .hint("One per line, as NAME=SUBJECT:VERSION")
            .value(joined(latest.references.iter().filter_map(line), "\n")),
    );
    if !context.is_post {
        return Ok(Outcome::Page);
    }

    let reference = |(name, target): (&str, &str)| {
        target.rsplit_once(':').and_then(|(subject, version)| {
            Some(json!({"name": name, "subject": subject, "version": version.parse::<i32>().ok()?}))
        })
    };
    let references: Option<Vec<_>> = input.pairs("references")?.into_iter().map(reference).collect();
    let references = references.ok_or_else(|| {
        ValidationError("references", "each line must have the form NAME=SUBJECT:VERSION".to_owned())
    })?;
    let name = input.required("subject")?;
    let schema = input.required("schema")?;
    let schema_type = input.one_of("type", &TYPES)?;

    let subject = Subject::open_for_change(context, name).await?;
    let body = json!({"schema": schema, "schemaType": schema_type, "references": references});
    require_new(&subject, &body).await.map_err(|error| PageError::for_field("schema", error))?;
    test_compatibility(&subject, &body).await.map_err(|error| PageError::for_field("schema", error))?;

    page.heading(if is_first { "This would be the first version" } else { "The schema is compatible" });
    page.add(Block::Diff(schema_text(&latest.schema), schema_text(schema)));
    if !context.confirm(page, "Register the schema", &latest.number, None)? {
        return Ok(Outcome::Page);
    }

    let response = subject
        .call("POST", "/subjects/*/versions", Some(body))
        .await
        .map_err(|error| PageError::for_field("schema", error))?;
    Ok(Outcome::Changed(
        context.link(&["schemas", name]),
        format!("Registered the schema under {name} with id {}.", response["id"]),
    ))
}

/// Refuses a schema that the subject has already, because a registry would report success without adding a version.
async fn require_new(subject: &Subject<'_>, body: &Value) -> PageResult {
    let version = match subject.call("POST", "/subjects/*", Some(body.clone())).await {
        Err(PageError::Failure(StatusCode::NOT_FOUND, _)) => return Ok(()),
        response => response?["version"].take(),
    };
    let message = format!("this schema is version {version} already, so registering it would change nothing");
    Err(ValidationError("schema", message).into())
}

/// Tests the schema's compatibility. Older registries can test against only one version, and some return 404
/// for a new subject.
async fn test_compatibility(subject: &Subject<'_>, body: &Value) -> PageResult {
    for against in ["", "/latest"] {
        let path = format!("/compatibility/subjects/*/versions{against}?verbose=true");
        let response = match subject.call("POST", &path, Some(body.clone())).await {
            Err(PageError::Failure(StatusCode::NOT_FOUND, _)) => continue,
            response => response?,
        };

        let verdict: Verdict = from_object(&response).unwrap_or_default();
        if verdict.is_compatible {
            break;
        }
        let reason = truncate(&joined(items(&verdict.messages).filter_map(Value::as_str), "; "), 4 << 10);
        return Err(
            ValidationError("schema", format!("the registry would reject this schema: {reason}")).into()
        );
    }
    Ok(())
}

pub(super) async fn set_level(
    context: &RequestContext<'_>,
    page: &mut Page,
    name: &str,
) -> PageResult<Outcome> {
    context.set_header(page, "Schemas", Some(name), "Compatibility");
    let subject = Subject::open_for_change(context, name).await?;
    let old = subject.level().await.unwrap_or_default();
    page.form(
        Form::change(context.self_link(), "Set the level").select("level", "Level", LEVELS).value(old).hint(
            "BACKWARD: new readers can read old records. FORWARD: old readers can read new records. FULL: \
             both. TRANSITIVE: checked against all earlier versions.",
        ),
    );
    if !context.is_post {
        return Ok(Outcome::Page);
    }
    let level = context.input.one_of("level", &LEVELS)?;
    subject.call("PUT", "/config/*", Some(json!({"compatibility": level}))).await?;
    Ok(Outcome::Changed(
        context.link(&["schemas", name]),
        format!("The compatibility level of {name} is now {level}."),
    ))
}

pub(super) async fn delete(context: &RequestContext<'_>, page: &mut Page, name: &str) -> PageResult<Outcome> {
    let (what, path) = match context.input.number("version", 1..=i32::MAX.into())? {
        Some(number) => (format!("version {number} of {name}"), format!("/subjects/*/versions/{number}")),
        None => (format!("all versions of {name}"), "/subjects/*".to_owned()),
    };
    context.set_header(page, "Schemas", Some(name), format!("Delete {what}?"));
    let subject = Subject::open_for_change(context, name).await?;
    let state = digest(&subject.versions().await?);
    page.note(
        Tone::Warn,
        "Producers that do not auto-register their schema will no longer find it, and new versions will \
         not be checked against it. Records that were written with it can still be decoded.",
    );
    page.form(Form::destroy(context.self_link_with_params(&[]), "Delete").hidden("shown", &state));
    if !context.is_confirmed(&state)? {
        return Ok(Outcome::Page);
    }
    subject.call("DELETE", &path, None).await?;
    Ok(Outcome::Changed(context.link(&["schemas"]), format!("Deleted {what}.")))
}
