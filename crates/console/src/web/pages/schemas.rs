//! The schema pages, which work with any registry that has Confluent's API.
//!
//! **Invariant:** if a registry is not called with the user's credentials, the user sees only the subjects of
//! topics that they may see. Such a registry can be changed only if neither it nor the cluster restricts
//! access.

use axum::http::StatusCode;
use klamm_registry::{Remote, topic_of};
use serde_json::{Value, json};

use super::pieces::joined;
use crate::page::form::Form;
use crate::page::input::Mistake;
use crate::page::model::{Block, Cell, Page, Table, Tone, cells};
use crate::records::decode::indented;
use crate::site::RegistryLogin;
use crate::web::visit::{Shown, Stop, Visit, digest};
use crate::words::{beginning, counted};

const TYPES: [&str; 3] = ["AVRO", "JSON", "PROTOBUF"];
const LEVELS: [&str; 7] =
    ["BACKWARD", "BACKWARD_TRANSITIVE", "FORWARD", "FORWARD_TRANSITIVE", "FULL", "FULL_TRANSITIVE", "NONE"];
const SHOWN_BYTES_MAX: usize = 48 << 10;

fn login(visit: &Visit<'_>) -> Option<RegistryLogin> {
    visit.cluster.registry.as_ref().map(|it| it.login)
}

fn is_cut(visit: &Visit<'_>) -> bool {
    visit.cluster.is_cut && login(visit) != Some(RegistryLogin::Visitor)
}

fn may_change(visit: &Visit<'_>) -> bool {
    !is_cut(visit) && login(visit) != Some(RegistryLogin::Configured)
}

struct Subject<'a> {
    registry: &'a Remote,
    escaped: String,
}

impl<'a> Subject<'a> {
    async fn of(visit: &'a Visit<'_>, name: &str, is_to_change: bool) -> Result<Self, Stop> {
        let registry =
            visit.registry.as_ref().ok_or_else(|| Stop::not_found("This cluster has no schema registry."))?;
        if is_to_change && !may_change(visit) {
            let why = "The console does not call this registry with your credentials, so it cannot make changes \
                 to it. See basic.auth.credentials.source=SASL_INHERIT.";
            return Err(Stop::Failure(StatusCode::FORBIDDEN, why.to_owned()));
        }
        if is_cut(visit) {
            visit.topic(topic_of(name)).await?;
        }
        // Another server might resolve these names as path segments.
        let name = Some(name)
            .filter(|it| !["", ".", ".."].contains(it))
            .ok_or_else(|| Mistake("subject", "this is not a valid subject name".to_owned()))?;
        Ok(Self { registry, escaped: klamm_client::schema_registry::escape(name) })
    }

    /// Sends a request to the registry. A `*` in `path` is replaced with the subject.
    async fn call(&self, method: &str, path: &str, body: Option<Value>) -> Result<Value, Stop> {
        Ok(self.registry.call(method, &path.replace('*', &self.escaped), body).await?)
    }

    /// Sends a GET request, and returns null if the resource does not exist.
    async fn look(&self, path: &str) -> Result<Value, Stop> {
        match self.call("GET", path, None).await {
            Err(Stop::Failure(StatusCode::NOT_FOUND, _)) => Ok(Value::Null),
            other => other,
        }
    }

    async fn versions(&self) -> Result<Vec<i64>, Stop> {
        Ok(items(&self.call("GET", "/subjects/*/versions", None).await?).filter_map(Value::as_i64).collect())
    }

    async fn level(&self) -> Option<String> {
        Some(
            self.look("/config/*?defaultToGlobal=true").await.ok()?["compatibilityLevel"]
                .as_str()?
                .to_owned(),
        )
    }
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn text(version: &Value) -> String {
    let schema = version["schema"].as_str().unwrap_or_default();
    indented(schema).unwrap_or_else(|| schema.trim_end().to_owned())
}

pub(super) async fn list(visit: &Visit<'_>, page: &mut Page) -> Shown {
    "Schemas".clone_into(&mut page.title);
    let Some(registry) = &visit.registry else {
        let key = Cell::Code(format!("klamm.cluster.{}.schema.registry.url", visit.name));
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
    if may_change(visit) {
        visit.offer(page, vec![("Register a schema", visit.link(&["new-schema"]))]);
    }
    page.form(Form::ask(visit.here(), "Search").line("q", "Subject"));
    let subjects = registry.call("GET", "/subjects", None).await?;
    let survey = visit.survey().await?;
    let finds = visit.finder();
    let all = items(&subjects)
        .filter_map(Value::as_str)
        .filter(|it| finds(it))
        .map(|it| (it, survey.topic(topic_of(it))));
    let all: Vec<_> = all.filter(|it| it.1.is_some() || !is_cut(visit)).collect();
    page.table(visit.paged("subjects", &["Subject", "Topic"], &all, |(name, topic)| {
        cells![visit.item("schemas", name), topic.map(|it| visit.item("topics", &it.name))]
    })?);
    page.text(counted(all.len(), "subject"));
    Ok(())
}

pub(super) async fn one(visit: &Visit<'_>, page: &mut Page, name: &str) -> Shown {
    visit.head(page, "Schemas", None, name);
    let subject = Subject::of(visit, name, false).await?;
    let versions = subject.versions().await?;
    let latest = versions.iter().copied().max().unwrap_or(1);
    let number = visit.input.number("version", 1..=latest)?.unwrap_or(latest);
    let version = subject.call("GET", &format!("/subjects/*/versions/{number}"), None).await?;
    page.facts(
        ["Version", "Id", "Type", "Compatibility"],
        cells![
            number,
            version["id"].as_i64(),
            version["schemaType"].as_str().unwrap_or(TYPES[0]),
            subject.level().await
        ],
    );
    if may_change(visit) {
        let to = |path| visit.link(&["schemas", name, path]);
        visit.offer(
            page,
            vec![
                ("Test a new version", visit.link(&["new-schema"]).with("subject", name)),
                ("Set compatibility", to("compatibility")),
                ("Delete this version", to("delete").with("version", number)),
                ("Delete the subject", to("delete")),
            ],
        );
    }
    if versions.len() > 1 {
        let before = versions.iter().filter(|it| **it < number).max();
        let all = || versions.iter().rev().take(500);
        page.form(
            Form::ask(visit.here(), "Compare")
                .choice("version", "Version", all())
                .choice("with", "With version", all())
                .value(before.unwrap_or(&number)),
        );
    }
    let own = beginning(&text(&version), SHOWN_BYTES_MAX);
    match visit.input.number("with", 1..=latest)?.filter(|other| *other != number) {
        Some(other) => {
            let other = subject.call("GET", &format!("/subjects/*/versions/{other}"), None).await?;
            page.add(Block::Difference(beginning(&text(&other), SHOWN_BYTES_MAX), own));
        }
        None => page.add(Block::Listing("Schema", own)),
    }
    let rows = items(&version["references"]).map(|it| {
        cells![
            it["name"].as_str(),
            it["subject"].as_str().map(|name| visit.item("schemas", name)),
            it["version"].as_i64()
        ]
    });
    page.table(Table::new("references", &["Reference", "Subject", "Version"], rows));
    Ok(())
}

pub(super) async fn register(visit: &Visit<'_>, page: &mut Page) -> Shown {
    visit.head(page, "Schemas", None, "Register a schema");
    let input = visit.input;
    let mut latest = Value::Null;
    if let Some(name) = input.text("subject") {
        latest = Subject::of(visit, name, true).await?.look("/subjects/*/versions/latest").await?;
    }
    let line =
        |it: &Value| Some(format!("{}={}:{}", it["name"].as_str()?, it["subject"].as_str()?, it["version"]));
    page.form(
        Form::change(visit.here(), "Test compatibility")
            .line("subject", "Subject")
            .hint("TOPIC-value or TOPIC-key")
            .choice("type", "Type", TYPES)
            .value(latest["schemaType"].as_str().unwrap_or_default())
            .lines("schema", "Schema")
            .value(text(&latest))
            .lines("references", "References")
            .hint("One per line, as NAME=SUBJECT:VERSION")
            .value(joined(items(&latest["references"]).filter_map(line), "\n")),
    );
    if !visit.is_sent {
        return Ok(());
    }
    let reference = |(name, target): (&str, &str)| {
        target.rsplit_once(':').and_then(|(subject, version)| {
            Some(json!({"name": name, "subject": subject, "version": version.parse::<i32>().ok()?}))
        })
    };
    let references: Option<Vec<_>> = input.pairs("references")?.into_iter().map(reference).collect();
    let references = references.ok_or_else(|| {
        Mistake("references", "each line must have the form NAME=SUBJECT:VERSION".to_owned())
    })?;
    let name = input.needed("subject")?;
    let schema = input.needed("schema")?;
    let schema_type = input.one_of("type", &TYPES)?;
    let subject = Subject::of(visit, name, true).await?;
    let body = json!({"schema": schema, "schemaType": schema_type, "references": references});
    test(&subject, &body).await.map_err(|stop| Stop::blame("schema", stop))?;
    let state = digest(&latest["version"]);
    page.heading(if latest.is_null() {
        "This would be the first version"
    } else {
        "The schema is compatible"
    });
    page.add(Block::Difference(text(&latest), text(&body)));
    let form = Form::change(visit.here(), "Register the schema").hidden("shown", &state);
    page.form(
        ["subject", "type", "schema", "references"]
            .into_iter()
            .fold(form, |form, name| form.hidden(name, input.exact(name))),
    );
    if !visit.confirms(&state)? {
        return Ok(());
    }
    let answer = subject
        .call("POST", "/subjects/*/versions", Some(body))
        .await
        .map_err(|stop| Stop::blame("schema", stop))?;
    Err(Stop::Done(
        visit.link(&["schemas", name]),
        format!("Registered the schema under {name} with id {}.", answer["id"]),
    ))
}

/// Tests the schema's compatibility. Older registries can test against only one version, and some return 404
/// for a new subject.
async fn test(subject: &Subject<'_>, body: &Value) -> Shown {
    for against in ["", "/latest"] {
        return match subject
            .call(
                "POST",
                &format!("/compatibility/subjects/*/versions{against}?verbose=true"),
                Some(body.clone()),
            )
            .await
        {
            Err(Stop::Failure(StatusCode::NOT_FOUND, _)) => continue,
            Ok(answer) if answer["is_compatible"] != true => {
                let why = joined(items(&answer["messages"]).filter_map(Value::as_str), "; ");
                Err(Mistake(
                    "schema",
                    format!("the registry would reject this schema: {}", beginning(&why, 4 << 10)),
                )
                .into())
            }
            other => other.map(drop),
        };
    }
    Ok(())
}

pub(super) async fn set_level(visit: &Visit<'_>, page: &mut Page, name: &str) -> Shown {
    visit.head(page, "Schemas", Some(name), "Compatibility");
    let subject = Subject::of(visit, name, true).await?;
    let old = subject.level().await.unwrap_or_default();
    page.form(Form::change(visit.here(), "Set the level").choice("level", "Level", LEVELS).value(old).hint(
        "BACKWARD: new readers can read old records. FORWARD: old readers can read new records. FULL: \
             both. TRANSITIVE: checked against all earlier versions.",
    ));
    if !visit.is_sent {
        return Ok(());
    }
    let level = visit.input.one_of("level", &LEVELS)?;
    subject.call("PUT", "/config/*", Some(json!({"compatibility": level}))).await?;
    Err(Stop::Done(
        visit.link(&["schemas", name]),
        format!("Set the compatibility level of {name} to {level}."),
    ))
}

pub(super) async fn delete(visit: &Visit<'_>, page: &mut Page, name: &str) -> Shown {
    let (what, path) = match visit.input.number("version", 1..=i32::MAX.into())? {
        Some(number) => (format!("version {number} of {name}"), format!("/subjects/*/versions/{number}")),
        None => (format!("all versions of {name}"), "/subjects/*".to_owned()),
    };
    visit.head(page, "Schemas", Some(name), format!("Delete {what}?"));
    let subject = Subject::of(visit, name, true).await?;
    let state = digest(&subject.versions().await?);
    page.note(
        Tone::Warn,
        "Producers that do not auto-register their schema will no longer find it, and new versions will \
         not be checked against it. Records that were written with it can still be decoded.",
    );
    page.form(Form::destroy(visit.again(&[]), "Delete").hidden("shown", &state));
    if !visit.confirms(&state)? {
        return Ok(());
    }
    subject.call("DELETE", &path, None).await?;
    Err(Stop::Done(visit.link(&["schemas"]), format!("Deleted {what}.")))
}
