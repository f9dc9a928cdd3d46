//! The client of any registry with Confluent's API: plain calls, and records decoded by the schemas that they name.
//!
//! **Invariant:** data cannot make it ask much. Any record may begin with a zero byte, so failures are remembered: each
//! id's, a subject's once it has had many, and the registry's as a whole.

mod way;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::http::Extensions;
use klamm_client::Properties;
use klamm_client::wire::BoxFuture;
use klamm_schema::{Dependency, Schema, SchemaId, SchemaType, Validation};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;
use tokio::time::Instant;

use self::way::{Caller, Way};
use crate::names::{context_of, guid_text, qualified};
use crate::recent::Recent;

/// Of the texts of parsed schemas, each counted as `SCHEMA_BYTES_MIN` or more.
const CACHE_BYTES_MAX: usize = 8 << 20;
const SCHEMA_BYTES_MIN: usize = 4 << 10;
const FAILURE_TIME: Duration = Duration::from_secs(10);
const FAILURES_MAX: usize = 4096;
/// So many ids of one subject may fail within `FAILURE_TIME`; further ones are not asked for.
const MISSES_MAX: u32 = 32;
/// Of all that one schema refers to, directly or not.
const REFERENCES_MAX: usize = 1000;
const REFERENCES_BYTES_MAX: usize = 32 << 20;

/// A registry. Clones share what they have learned.
#[derive(Clone)]
pub struct Remote(Arc<Shared>);

struct Shared {
    way: Arc<Way>,
    caller: Option<Caller>,
    /// By subject and the bytes of the id: each context counts its own ids.
    schemas: Recent<(String, Vec<u8>), Arc<Schema>>,
    failures: Recent<Failed, Failure>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Failed {
    Registry,
    Subject(String),
    Id((String, Vec<u8>)),
}

#[derive(Clone)]
struct Failure {
    error: RemoteError,
    since: Instant,
    count: u32,
}

/// Why a registry has not given what was asked for.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RemoteError {
    /// It has said no.
    #[error("{message} ({code})")]
    Refused {
        /// The API's `error_code`, or without one the HTTP status.
        code: u32,
        /// In its words.
        message: String,
    },
    /// None of its URLs has answered.
    #[error("the schema registry cannot be reached: {0}")]
    Unreachable(String),
    /// Its answer, or the schema in it, cannot be read.
    #[error("{0}")]
    Unusable(String),
}

impl RemoteError {
    /// The API's `error_code`, such as 40401; its first three digits are the HTTP status.
    #[must_use]
    pub fn code(&self) -> Option<u32> {
        match self {
            Self::Refused { code, .. } => Some(*code),
            Self::Unreachable(_) | Self::Unusable(_) => None,
        }
    }
}

/// A key or a value, read by its schema.
#[derive(Clone, Debug)]
pub struct Decoded {
    /// As the record names its schema.
    pub id: SchemaId,
    /// Of that schema.
    pub schema_type: SchemaType,
    /// The content.
    pub json: String,
}

impl Remote {
    /// At one URL or several with commas, each perhaps with `user:password@`. Of `properties` it takes
    /// `basic.auth.user.info`, `bearer.auth.token` and `ssl.*`; those with `schema.registry.` in front come first.
    ///
    /// # Errors
    /// It is no URL; a store cannot be read.
    pub fn at(url: &str, properties: &Properties) -> Result<Self, String> {
        Ok(Self::by(Arc::new(Way::at(url, properties)?), None))
    }

    /// In this process.
    #[must_use]
    pub fn within(router: Router) -> Self {
        Self::by(Arc::new(Way::Within(router)), None)
    }

    /// The same registry for somebody else, who learns nothing from this one's cache. Each call has that `Authorization`
    /// or none, never the configured one, and within the process those extensions.
    #[must_use]
    pub fn as_caller(&self, authorization: Option<String>, extensions: Extensions) -> Self {
        Self::by(self.0.way.clone(), Some(Caller { authorization, extensions }))
    }

    /// A subject as it stands in a path or a query.
    #[must_use]
    pub fn escaped(subject: &str) -> String {
        utf8_percent_encode(subject, NON_ALPHANUMERIC).to_string()
    }

    /// One request, such as `("GET", "/subjects?deleted=true", None)`. An answer that is no JSON comes as a string.
    ///
    /// # Errors
    /// Its status is not 2xx; no URL answers within 10 s, for a change 35 s; the answer is over 32 MiB.
    pub async fn call(
        &self,
        method: &str,
        path_and_query: &str,
        body: Option<Value>,
    ) -> Result<Value, RemoteError> {
        self.call_boxed(method, path_and_query, body).await
    }

    fn call_boxed<'a>(
        &'a self,
        method: &'a str,
        path_and_query: &'a str,
        body: Option<Value>,
    ) -> BoxFuture<'a, Result<Value, RemoteError>> {
        Box::pin(async move {
            let body = body.map(|body| body.to_string());
            let answer = self.0.way.send(self.0.caller.as_ref(), method, path_and_query, body).await;
            let (status, bytes) = answer.map_err(RemoteError::Unreachable)?;
            let answer: Value =
                serde_json::from_slice(&bytes).unwrap_or_else(|_| String::from_utf8_lossy(&bytes).into());
            if (200..300).contains(&status) {
                return Ok(answer);
            }
            Err(RemoteError::Refused {
                code: answer["error_code"]
                    .as_u64()
                    .and_then(|it| it.try_into().ok())
                    .unwrap_or(status.into()),
                message: answer["message"].as_str().unwrap_or("the schema registry refuses").to_owned(),
            })
        })
    }

    /// A record's key or value as JSON; `None` if it names no schema. `header` is the value of its `__key_schema_id` or
    /// `__value_schema_id`.
    pub async fn decode(
        &self,
        topic: &str,
        is_key: bool,
        header: Option<&[u8]>,
        data: &[u8],
    ) -> Option<Result<Decoded, String>> {
        let (id, payload) = klamm_schema::split_record(header, data)?;
        let subject = format!("{topic}-{}", if is_key { "key" } else { "value" });
        Some(self.schema(&subject, id).await.map_err(|why| why.to_string()).and_then(|schema| {
            let json = schema.decode(&payload).map_err(|why| why.to_string())?;
            Ok(Decoded { id, schema_type: schema.schema_type(), json })
        }))
    }

    /// The newest version of a subject, asked for each time.
    ///
    /// # Errors
    /// 40401 for an unknown subject; those of [`Remote::call`]; the schema does not parse.
    pub async fn latest(&self, subject: &str) -> Result<(SchemaId, Arc<Schema>), RemoteError> {
        self.latest_boxed(subject).await
    }

    fn latest_boxed<'a>(
        &'a self,
        subject: &'a str,
    ) -> BoxFuture<'a, Result<(SchemaId, Arc<Schema>), RemoteError>> {
        Box::pin(async move {
            let target = format!("/subjects/{}/versions/latest", Self::escaped(subject));
            let answer = self.call("GET", &target, None).await?;
            let id = answer["id"].as_i64().and_then(|id| id.try_into().ok()).ok_or_else(|| lacks("id"))?;
            Ok((SchemaId::Id(id), self.parsed(subject, &answer).await?.0))
        })
    }

    /// The schema of an id, with all that it refers to; `subject` tells the context.
    ///
    /// # Errors
    /// 40403 for an unknown id; those of [`Remote::call`]; the schema does not parse. They stand for 10 s.
    pub async fn schema(&self, subject: &str, id: SchemaId) -> Result<Arc<Schema>, RemoteError> {
        self.schema_boxed(subject, id).await
    }

    fn schema_boxed<'a>(
        &'a self,
        subject: &'a str,
        id: SchemaId,
    ) -> BoxFuture<'a, Result<Arc<Schema>, RemoteError>> {
        Box::pin(async move {
            let key = (subject.to_owned(), id.prefix());
            if let Some(schema) = self.0.schemas.get(&key) {
                return Ok(schema);
            }
            let (of_id, of_subject) = (Failed::Id(key.clone()), Failed::Subject(subject.to_owned()));
            if let Some(failure) = self.failure(&of_id).or_else(|| self.failure(&Failed::Registry)) {
                return Err(failure.error);
            }
            if self.failure(&of_subject).is_some_and(|failure| failure.count >= MISSES_MAX) {
                let why = format!(
                    "the schema was not asked for: {MISSES_MAX} other ids of {subject} have just failed"
                );
                return Err(RemoteError::Unusable(why));
            }
            let target = match id {
                SchemaId::Id(id) => format!("/schemas/ids/{id}?subject={}", Self::escaped(subject)),
                SchemaId::Guid(guid) => format!("/schemas/guids/{}", guid_text(guid)),
            };
            let fetching = async { self.parsed(subject, &self.call("GET", &target, None).await?).await };
            let (schema, size_bytes) = Box::pin(fetching).await.inspect_err(|error| match error {
                RemoteError::Unreachable(_)
                | RemoteError::Refused { code: 401 | 429 | 500..600 | 40100..40200 | 42900.., .. } => {
                    self.remember(Failed::Registry, error);
                }
                _ => [of_id, of_subject].into_iter().for_each(|what| self.remember(what, error)),
            })?;
            self.0.schemas.insert(key, schema.clone(), size_bytes.max(SCHEMA_BYTES_MIN));
            Ok(schema)
        })
    }

    fn by(way: Arc<Way>, caller: Option<Caller>) -> Self {
        let (schemas, failures) = (Recent::new(CACHE_BYTES_MAX), Recent::new(FAILURES_MAX));
        Self(Arc::new(Shared { way, caller, schemas, failures }))
    }

    fn failure(&self, what: &Failed) -> Option<Failure> {
        self.0.failures.get(what).filter(|failure| failure.since.elapsed() < FAILURE_TIME)
    }

    fn remember(&self, what: Failed, error: &RemoteError) {
        let (since, count) = self.failure(&what).map_or((Instant::now(), 1), |it| (it.since, it.count + 1));
        self.0.failures.insert(what, Failure { error: error.clone(), since, count }, 1);
    }

    /// With the bytes of all its texts.
    async fn parsed(&self, subject: &str, answer: &Value) -> Result<(Arc<Schema>, usize), RemoteError> {
        let name = answer["schemaType"].as_str().unwrap_or("AVRO");
        let unknown = |_| RemoteError::Unusable(format!("schemas of the type {name} cannot be read"));
        let (schema_type, text) = (name.parse::<SchemaType>().map_err(unknown)?, text_of(answer)?);
        let dependencies = self.dependencies(answer["subject"].as_str().unwrap_or(subject), answer).await?;
        let size_bytes = text.len() + dependencies.iter().map(|it| it.text.len()).sum::<usize>();
        let parse = move || {
            Schema::parse(schema_type, &text, &dependencies, Validation::Lenient)
                .map_err(|why| why.to_string())
        };
        match tokio::task::spawn_blocking(parse).await.unwrap_or_else(|why| Err(why.to_string())) {
            Ok(schema) => Ok((Arc::new(schema), size_bytes)),
            Err(why) => Err(RemoteError::Unusable(format!("the registry's schema does not parse: {why}"))),
        }
    }

    /// Each name once, behind those that it needs.
    async fn dependencies(&self, subject: &str, answer: &Value) -> Result<Vec<Dependency>, RemoteError> {
        let (mut steps, mut seen, mut all, mut size_bytes) =
            (references_of(subject, answer)?, BTreeSet::new(), Vec::new(), 0);
        while let Some(step) = steps.pop() {
            match step {
                Step::Keep(dependency) => all.push(dependency),
                Step::Fetch { name, .. } if seen.contains(&name) => {}
                Step::Fetch { name, subject, version } => {
                    let target =
                        format!("/subjects/{}/versions/{version}?deleted=true", Self::escaped(&subject));
                    let answer = self.call("GET", &target, None).await?;
                    let text = text_of(&answer)?;
                    size_bytes += text.len();
                    seen.insert(name.clone());
                    if seen.len() > REFERENCES_MAX || size_bytes > REFERENCES_BYTES_MAX {
                        return Err(RemoteError::Unusable("the schema refers to too much".to_owned()));
                    }
                    steps.push(Step::Keep(Dependency { name, text }));
                    steps.extend(references_of(&subject, &answer)?);
                }
            }
        }
        Ok(all)
    }
}

enum Step {
    Fetch { name: String, subject: String, version: i64 },
    Keep(Dependency),
}

/// The last first.
fn references_of(parent: &str, answer: &Value) -> Result<Vec<Step>, RemoteError> {
    let step = |reference: &Value| {
        Some(Step::Fetch {
            name: reference["name"].as_str()?.to_owned(),
            subject: qualified(context_of(parent), reference["subject"].as_str()?),
            version: reference["version"].as_i64()?,
        })
    };
    let all = answer["references"].as_array().map_or(&[][..], Vec::as_slice).iter().take(REFERENCES_MAX + 1);
    all.rev().map(step).collect::<Option<_>>().ok_or_else(|| lacks("name, subject or version of a reference"))
}

fn text_of(answer: &Value) -> Result<Arc<str>, RemoteError> {
    answer["schema"].as_str().map(Arc::from).ok_or_else(|| lacks("schema"))
}

fn lacks(what: &str) -> RemoteError {
    RemoteError::Unusable(format!("the schema registry's answer has no {what}"))
}
