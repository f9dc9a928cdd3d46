//! `klamm schema`, which manages the subjects of any registry that implements Confluent's API.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use clap::{Args, Subcommand};
use futures_util::stream::{self, StreamExt};
use klamm_client::Error;
use klamm_client::schema_registry::{SchemaRegistry, SchemaType, escape};
use klamm_http::lenient::{from_object, or_default};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::support::exit::usage_error;
use crate::support::report::row;
use crate::support::schemas::{SchemaKind, UNKNOWN_SUBJECT, connect_registry};
use crate::support::session::{Consent, Options, Session, read_text};
use crate::support::spec::InvalidValue;

pub(crate) const EXAMPLES: &str = "\
Examples:
  klamm schema register orders-value order.avsc
  klamm schema check orders-value order-v2.avsc    exit with 1 if the schema is incompatible
  klamm schema list orders-value                   list the versions of one subject
  klamm schema get orders-value > order.avsc";

/// The number of concurrent requests when a listing needs one request per row.
const CONCURRENCY: usize = 8;
const SUBJECT_SOFT_DELETED: u32 = 40404;
const VERSION_SOFT_DELETED: u32 = 40406;

#[derive(Args)]
pub struct SchemaCommand {
    #[command(subcommand)]
    verb: SchemaAction,
    /// URL of the schema registry [default: the schema.registry.url property, or http://127.0.0.1:8081 if the
    /// broker is 127.0.0.1:9092]
    #[arg(long, global = true, value_name = "URL")]
    registry: Option<String>,
    #[command(flatten)]
    pub(crate) options: Options,
}

#[derive(Subcommand)]
enum SchemaAction {
    /// List all subjects with their latest versions, or the versions of one subject.
    List {
        subject: Option<String>,
        /// Include soft-deleted subjects and versions.
        #[arg(long)]
        deleted: bool,
    },
    /// Print a schema.
    Get {
        #[arg(required_unless_present = "id")]
        subject: Option<String>,
        /// Print this version [default: latest]
        #[arg(long, value_name = "N", value_parser = version)]
        version: Option<String>,
        /// Print the schema with this ID. A subject then only selects the context.
        #[arg(long, conflicts_with = "version")]
        id: Option<u32>,
    },
    /// Register a schema as the next version of a subject, unless the subject already has it.
    Register(Submission),
    /// Check whether a schema is compatible with a subject. The exit code is 1 if it is not.
    Check {
        #[command(flatten)]
        submission: Submission,
        /// Check against this version [default: the versions that the subject's compatibility level requires]
        #[arg(long, value_name = "N", value_parser = version)]
        version: Option<String>,
    },
    /// Delete a subject, or one of its versions.
    Delete {
        subject: String,
        /// Delete only this version.
        #[arg(long, value_name = "N", value_parser = version)]
        version: Option<String>,
        /// Delete permanently. Records that were written with these schemas can no longer be decoded.
        #[arg(long)]
        permanent: bool,
        #[command(flatten)]
        consent: Consent,
    },
}

#[derive(Args)]
struct Submission {
    subject: String,
    /// The schema file, or - for stdin.
    file: PathBuf,
    /// The schema type [default: detected from the file's extension and content]
    #[arg(long = "type", value_name = "TYPE")]
    kind: Option<SchemaKind>,
    /// A schema that this one refers to through an Avro type, a $ref or an import [default version: latest]
    #[arg(long = "reference", value_name = "NAME=SUBJECT[:VERSION]", value_parser = reference)]
    references: Vec<Value>,
    /// Have the registry normalize the schema.
    #[arg(long)]
    normalize: bool,
}

/// What a registry reports about one version of a subject. Each endpoint fills in some of the fields.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct VersionResponse {
    #[serde(deserialize_with = "or_default")]
    id: Option<i64>,
    #[serde(deserialize_with = "or_default")]
    version: Option<i64>,
    #[serde(deserialize_with = "or_default")]
    schema: Option<String>,
    #[serde(deserialize_with = "or_default")]
    schema_type: Option<String>,
    #[serde(deserialize_with = "or_default")]
    deleted: Option<bool>,
}

impl VersionResponse {
    fn read(body: &Value) -> Self {
        from_object(body).unwrap_or_default()
    }
}

#[derive(Deserialize)]
struct CompatibilityResponse {
    is_compatible: bool,
    /// Anything other than a list of strings is ignored.
    #[serde(default)]
    messages: Value,
}

fn version(text: &str) -> Result<String, InvalidValue> {
    let is_valid = text == "latest" || text.parse::<i32>().is_ok_and(|number| number > 0);
    is_valid.then(|| text.to_owned()).ok_or(InvalidValue::SchemaVersion)
}

fn reference(text: &str) -> Result<Value, InvalidValue> {
    let (name, target) = text.rsplit_once('=').ok_or(InvalidValue::SchemaReference)?;
    // A subject that is in a context also contains colons.
    let versioned = target.rsplit_once(':').filter(|(_, text)| version(text).is_ok());
    let (subject, number) =
        versioned.map_or((target, -1), |(subject, text)| (subject, text.parse().unwrap_or(-1)));
    Ok(json!({ "name": name, "subject": subject, "version": number }))
}

pub(crate) async fn run(command: SchemaCommand, session: &mut Session) -> Result<()> {
    let registry = connect_registry(command.registry.as_deref(), &session.properties).await?;
    match command.verb {
        SchemaAction::List { subject, deleted } => list(&registry, subject, deleted, session).await,
        SchemaAction::Get { subject, version, id } => {
            let subject = escape(subject.as_deref().unwrap_or_default());
            let target = match id {
                Some(id) => format!("/schemas/ids/{id}?subject={subject}"),
                None => format!("/subjects/{subject}/versions/{}", version.as_deref().unwrap_or("latest")),
            };
            let response = registry.call("GET", &target, None).await?;
            let text = VersionResponse::read(&response)
                .schema
                .context("the schema registry's response has no schema")?;
            let text = if session.report.is_json { &response.to_string() } else { text.trim_end() };
            Ok(crate::support::terminal::print_stdout(format!("{text}\n"))?)
        }
        SchemaAction::Register(submission) => submission.register(&registry, session).await,
        SchemaAction::Check { submission, version } => submission.check(&registry, version, session).await,
        SchemaAction::Delete { subject, version, permanent, consent } => {
            delete(&registry, &subject, version, permanent, consent, session).await
        }
    }
}

async fn list(
    registry: &SchemaRegistry,
    subject: Option<String>,
    deleted: bool,
    session: &mut Session,
) -> Result<()> {
    let subject_versions: Vec<(String, String)> = match subject {
        Some(subject) => {
            let numbers = versions(registry, &subject, deleted).await?;
            numbers.iter().map(|number| (subject.clone(), number.to_string())).collect()
        }
        None => {
            let subjects = registry.call("GET", &format!("/subjects?deleted={deleted}"), None).await?;
            let subjects: Vec<String> =
                serde_json::from_value(subjects).context("the response is not a list of subjects")?;
            subjects.into_iter().map(|subject| (subject, "latest".to_owned())).collect()
        }
    };

    let progress = session.progress("schemas read");
    progress.set_total(subject_versions.len() as u64);
    let fetches = stream::iter(&subject_versions).map(async |(subject, version)| {
        let target = format!("/subjects/{}/versions/{version}?deleted={deleted}", escape(subject));
        let response = registry.call("GET", &target, None).await;
        (subject, response)
    });
    let mut fetches = fetches.buffered(CONCURRENCY);

    let mut rows = Vec::new();
    while let Some((subject, response)) = fetches.next().await {
        match response {
            Ok(body) => {
                let schema = VersionResponse::read(&body);
                let mut cells =
                    row![subject, schema.version, schema.id, schema.schema_type.as_deref().unwrap_or("AVRO")];
                cells.extend(deleted.then(|| json!(schema.deleted == Some(true))));
                rows.push(cells);
            }
            Err(error) if error.code().is_some() => {
                session.report.fail(subject, &Error::Invalid(error.to_string()))
            }
            Err(error) => return Err(error.into()),
        }
        progress.set(rows.len() as u64);
    }

    session.report.table(
        "schemas",
        if deleted { "subject version id type deleted" } else { "subject version id type" },
        rows,
    );
    Ok(())
}

async fn versions(registry: &SchemaRegistry, subject: &str, with_deleted: bool) -> Result<Vec<i64>> {
    let target = format!("/subjects/{}/versions?deleted={with_deleted}", escape(subject));
    serde_json::from_value(registry.call("GET", &target, None).await?)
        .context("the response is not a list of versions")
}

async fn delete(
    registry: &SchemaRegistry,
    subject: &str,
    version: Option<String>,
    is_permanent: bool,
    consent: Consent,
    session: &mut Session,
) -> Result<()> {
    let mut path = format!("/subjects/{}", escape(subject));
    let numbers = match &version {
        Some(version) => {
            // `latest` is resolved once, because it would refer to a different version after the soft delete.
            let target = format!("{path}/versions/{version}?deleted={}", is_permanent && version != "latest");
            let number = VersionResponse::read(&registry.call("GET", &target, None).await?).version;
            let number = number.context("the schema registry's response has no version")?;
            path = format!("{path}/versions/{number}");
            vec![number]
        }
        None => versions(registry, subject, is_permanent).await?,
    };

    session.report.table("plan", "subject versions", (!consent.yes).then(|| row![subject, numbers]));
    if !session.confirm(
        consent,
        if is_permanent { "delete these versions permanently" } else { "delete these versions" },
    )? {
        return Ok(());
    }

    // A registry allows a permanent delete only after a soft delete.
    match registry.call("DELETE", &path, None).await {
        Err(error)
            if is_permanent && matches!(error.code(), Some(SUBJECT_SOFT_DELETED | VERSION_SOFT_DELETED)) => {}
        outcome => drop(outcome?),
    }
    if is_permanent {
        registry.call("DELETE", &format!("{path}?permanent=true"), None).await?;
    }

    for number in &numbers {
        session.report.done_one("deleted", format!("{subject} version {number}"));
    }
    Ok(())
}

impl Submission {
    async fn register(&self, registry: &SchemaRegistry, session: &mut Session) -> Result<()> {
        let body = self.body()?;
        let subject = escape(&self.subject);
        let target = format!("/subjects/{subject}/versions?normalize={}", self.normalize);
        let registered = registry.call("POST", &target, Some(body.clone())).await;
        let mut registered =
            VersionResponse::read(&registered.with_context(|| self.file.display().to_string())?);
        // Older registries respond with only the ID.
        if registered.version.is_none() {
            let target = format!("/subjects/{subject}?normalize={}", self.normalize);
            registered = VersionResponse::read(&registry.call("POST", &target, Some(body)).await?);
        }

        session.report.table(
            "schemas",
            "subject version id",
            [row![self.subject, registered.version, registered.id]],
        );
        Ok(())
    }

    async fn check(
        &self,
        registry: &SchemaRegistry,
        version: Option<String>,
        session: &mut Session,
    ) -> Result<()> {
        let version_suffix = version.map(|version| format!("/{version}")).unwrap_or_default();
        let path = format!("/subjects/{}/versions", escape(&self.subject));
        let target =
            format!("/compatibility{path}{version_suffix}?verbose=true&normalize={}", self.normalize);
        let response = registry.call("POST", &target, Some(self.body()?)).await?;
        let Ok(CompatibilityResponse { is_compatible, messages }) = serde_json::from_value(response) else {
            bail!("the schema registry's response has no is_compatible field");
        };

        if is_compatible
            && registry
                .call("GET", &path, None)
                .await
                .is_err_and(|error| error.code() == Some(UNKNOWN_SUBJECT))
        {
            tracing::warn!(
                "subject {} has no versions, so any valid schema is compatible with it",
                self.subject
            );
        }

        session.report.table("checks", "subject compatible", [row![self.subject, is_compatible]]);
        if !is_compatible {
            let mut messages: Vec<String> = serde_json::from_value(messages).unwrap_or_default();
            if messages.is_empty() {
                messages.push("the schema is incompatible".to_owned());
            }
            for message in messages {
                session.report.fail(self.file.display(), &Error::Invalid(message));
            }
            session.report.has_any_success = false;
        }
        Ok(())
    }

    fn body(&self) -> Result<Value> {
        let text = read_text(if self.file == Path::new("-") { Path::new("/dev/stdin") } else { &self.file })?;
        let schema_type = self.kind.map(SchemaType::from).or_else(|| guess_type(&self.file, &text));
        if text.trim().is_empty() {
            return Err(usage_error(format!("{} is empty", self.file.display())));
        }
        let schema_type = schema_type.ok_or_else(|| {
            let problem = match serde_json::from_str::<Value>(&text) {
                Err(error) => format!("the schema is neither Protobuf nor valid JSON: {error}"),
                Ok(_) => "cannot detect the schema type; add --type avro, json-schema or protobuf".to_owned(),
            };
            usage_error(format!("{}: {problem}", self.file.display()))
        })?;
        Ok(json!({ "schemaType": schema_type.name(), "schema": text, "references": self.references }))
    }
}

/// Detects the schema type. Returns `None` if the text is valid for more than one type, such as
/// `{"type": "string"}`.
fn guess_type(path: &Path, text: &str) -> Option<SchemaType> {
    match path.extension().and_then(|extension| extension.to_str()).map(str::to_lowercase).as_deref() {
        Some("avsc" | "avro") => return Some(SchemaType::Avro),
        Some("proto") => return Some(SchemaType::Protobuf),
        _ => {}
    }

    let Ok(json) = serde_json::from_str::<Value>(text) else {
        let is_protobuf = text.lines().any(|line| {
            ["syntax", "edition", "message "].iter().any(|keyword| line.trim().starts_with(keyword))
        });
        return is_protobuf.then_some(SchemaType::Protobuf);
    };

    let has_any = |keys: &[&str]| keys.iter().any(|key| json.get(key).is_some());
    match json["type"].as_str() {
        Some("record" | "enum" | "fixed" | "map") => Some(SchemaType::Avro),
        _ if json.is_string() || json.is_array() => Some(SchemaType::Avro),
        Some("object") => Some(SchemaType::Json),
        _ => has_any(&["$schema", "$id", "$ref", "properties", "oneOf", "anyOf", "allOf"])
            .then_some(SchemaType::Json),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schema_type_is_detected_only_when_unambiguous() {
        for (path, text, expected) in [
            ("a.AVSC", r#"{"type":"string"}"#, Some(SchemaType::Avro)),
            ("a.json", r#"{"type":"record"}"#, Some(SchemaType::Avro)),
            ("a.json", r#"{"type":"object"}"#, Some(SchemaType::Json)),
            ("-", "// A file.\nmessage A {}", Some(SchemaType::Protobuf)),
            ("a.json", r#"{"type":"string"}"#, None),
        ] {
            assert_eq!(guess_type(Path::new(path), text), expected, "{text}");
        }
    }

    #[test]
    fn a_reference_may_name_a_subject_in_a_context() {
        assert_eq!(
            reference("a.proto=:.eu:a:3"),
            Ok(json!({ "name": "a.proto", "subject": ":.eu:a", "version": 3 }))
        );
        assert_eq!(reference("R=:.eu:r"), Ok(json!({ "name": "R", "subject": ":.eu:r", "version": -1 })));
    }

    #[test]
    fn an_odd_field_does_not_hide_the_others() {
        let response = VersionResponse::read(&json!({ "version": 2, "deleted": "false" }));
        assert_eq!(response.version, Some(2));
    }
}
