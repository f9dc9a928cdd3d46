//! A client for any schema registry with Confluent's API. It makes REST calls, and decodes records with the
//! schemas that they refer to.
//!
//! **Invariant:** record data cannot cause a flood of requests. Any record may happen to begin with a zero
//! byte and so appear to have a schema ID. Failures are therefore cached for each ID, for a subject that has
//! had many failures, and for the registry as a whole.
#![allow(
    clippy::disallowed_methods,
    reason = "a registry is reached over real HTTP, and is not part of the simulation"
)]

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use klamm_schema::subject::{context_of, qualified};
use klamm_schema::{
    Dependency, KEY_SCHEMA_ID_HEADER, Schema, SchemaId, SchemaType, VALUE_SCHEMA_ID_HEADER, Validation,
};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::de::{DeserializeOwned, IntoDeserializer};
use serde_json::Value;
use tokio::time::Instant;

use super::cache::GenerationalCache;
use super::documents::{ErrorDocument, REFERENCES_MAX, Reference, Rule, SchemaDocument};
use super::transport::Servers;
use crate::config::Properties;
use crate::driver::runtime::BoxFuture;
use crate::records::ConsumedRecord;

/// The limit for the total text size of the cached schemas. Each schema counts as at least
/// `SCHEMA_BYTES_MIN`.
const CACHE_BYTES_MAX: usize = 8 << 20;
const SCHEMA_BYTES_MIN: usize = 4 << 10;
const FAILURE_TTL: Duration = Duration::from_secs(10);
const FAILURES_MAX: usize = 4096;
/// The number of IDs of one subject that may fail within `FAILURE_TTL`. Further IDs are not requested.
const MISSES_MAX: u32 = 32;
/// The limit for the total text size of the schemas that one schema refers to.
const REFERENCES_BYTES_MAX: usize = 32 << 20;

/// A client of a schema registry. It caches the schemas that it has fetched, and its clones share that cache.
#[derive(Clone)]
pub struct SchemaRegistry(Arc<Shared>);

struct Shared {
    servers: Servers,
    /// The cached schemas, keyed by subject and encoded ID. The subject is part of the key because each
    /// context has its own IDs.
    schemas: GenerationalCache<(String, Vec<u8>), Arc<Schema>>,
    failures: GenerationalCache<FailureKey, CachedFailure>,
    /// Whether a subject has a schema ID, and when that was looked up. The keys are those of `schemas`.
    #[cfg_attr(not(feature = "wire"), expect(dead_code, reason = "only `has_version` reads it"))]
    memberships: GenerationalCache<(String, Vec<u8>), Membership>,
}

type Membership = (Result<bool, RegistryError>, Instant);

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum FailureKey {
    Registry,
    Subject(String),
    Id((String, Vec<u8>)),
}

#[derive(Clone)]
struct CachedFailure {
    error: RegistryError,
    since: Instant,
    count: u32,
}

/// The error returned when a registry call, a serialization or a deserialization fails.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RegistryError {
    /// The registry rejected the request.
    #[error("{message} ({code})")]
    Refused {
        /// The `error_code` from the response, or the HTTP status if it has none.
        code: u32,
        /// The registry's error message.
        message: String,
    },
    /// None of the registry's URLs responded. The same call may succeed later.
    #[error("the schema registry cannot be reached: {0}")]
    Unreachable(String),
    /// The registry's response, or the schema in it, cannot be used.
    #[error("{0}")]
    Unusable(String),
    /// A URL, a property or an option of a serializer is invalid.
    #[error("{0}")]
    Config(String),
    /// A value does not match its schema or its Rust type. Other records are not affected.
    #[error("{0}")]
    Data(String),
}

impl RegistryError {
    /// Returns the registry's `error_code`, such as 40401, if the registry rejected the request. The first
    /// three digits are the HTTP status.
    #[must_use]
    pub fn code(&self) -> Option<u32> {
        match self {
            Self::Refused { code, .. } => Some(*code),
            _ => None,
        }
    }

    /// Returns whether the registry is unreachable, overloaded or failing, or has rejected the credentials.
    fn affects_all_schemas(&self) -> bool {
        matches!(self, Self::Unreachable(_) | Self::Refused { code: 401 | 429 | 500..600 | 40100..40200 | 42900.., .. })
    }
}

/// A key or value that has been decoded to JSON with its schema.
#[derive(Clone, Debug)]
pub struct Decoded {
    /// The schema ID, as it appears in the record.
    pub id: SchemaId,
    /// The type of the schema.
    pub schema_type: SchemaType,
    /// The decoded data, as JSON text.
    pub json: String,
}

/// Percent-encodes a subject name for use in a URL path or query.
#[must_use]
pub fn escape(subject: &str) -> String {
    utf8_percent_encode(subject, NON_ALPHANUMERIC).to_string()
}

impl SchemaRegistry {
    /// Creates a client for the registry at `url`.
    ///
    /// `url` is one URL, or several separated by commas. Each may contain `user:password@`. No request is
    /// sent until the first call.
    ///
    /// # Errors
    ///
    /// Fails if the URL is invalid.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use klamm_client::{schema_registry::*, *};
    /// # fn example() -> Result<(), Box<dyn std::error::Error>> {
    /// let registry = SchemaRegistry::new("http://registry-1:8081,http://registry-2:8081")?;
    /// # Ok(()) }
    /// ```
    pub fn new(url: &str) -> Result<Self, RegistryError> {
        Self::with_properties(url, &Properties::new())
    }

    /// Like [`new`](Self::new), but also applies `properties`.
    ///
    /// The supported properties are `basic.auth.user.info`, `bearer.auth.*`, `http.read.timeout.ms` and
    /// `ssl.*`. Each can also be given with the prefix `schema.registry.`, and the prefixed form takes
    /// precedence. With `bearer.auth.credentials.source=OAUTHBEARER` or `SASL_OAUTHBEARER_INHERIT`, the client
    /// fetches and renews its own tokens. With `basic.auth.credentials.source=SASL_INHERIT`, it sends the SASL user and
    /// password, but only over HTTPS or to loopback.
    ///
    /// # Errors
    ///
    /// Fails if the URL is invalid or a key store cannot be read.
    pub fn with_properties(url: &str, properties: &Properties) -> Result<Self, RegistryError> {
        Servers::from_urls(url, properties, None)
            .map(Self::from_servers)
            .map_err(|error| RegistryError::Config(error.to_string()))
    }

    /// Like [`with_properties`](Self::with_properties), but makes its connections with `runtime`. This method is not
    /// covered by semantic versioning.
    ///
    /// # Errors
    ///
    /// Fails if the URL is invalid or a key store cannot be read.
    #[cfg(feature = "wire")]
    pub fn with_runtime(
        url: &str,
        properties: &Properties,
        runtime: &Arc<dyn crate::driver::runtime::Runtime>,
    ) -> Result<Self, RegistryError> {
        Servers::from_urls(url, properties, Some(runtime))
            .map(Self::from_servers)
            .map_err(|error| RegistryError::Config(error.to_string()))
    }

    /// Creates a client that sends its requests through `transport`. This method is not covered by semantic
    /// versioning.
    #[cfg(any(feature = "wire", feature = "streams"))]
    #[must_use]
    pub fn with_transport(transport: Arc<dyn super::transport::RegistryTransport>) -> Self {
        Self::from_servers(Servers::with_transport(transport))
    }

    /// Returns a client for the same registry that sends this `Authorization` header, or none, and starts
    /// with an empty cache. This method is not covered by semantic versioning.
    #[cfg(feature = "wire")]
    #[must_use]
    pub fn with_authorization(&self, authorization: Option<String>) -> Self {
        Self::from_servers(self.0.servers.with_authorization(authorization))
    }

    /// Takes over the token of a client with the same settings. This method is not covered by semantic versioning.
    #[cfg(all(feature = "tls", feature = "wire"))]
    pub fn inherit_token(&self, earlier: &Self) {
        self.0.servers.inherit_token(&earlier.0.servers);
    }

    /// Deserializes a record's value with the schema that it refers to.
    ///
    /// A null value is an error, unless `T` is an `Option`.
    ///
    /// # Errors
    ///
    /// Returns [`RegistryError::Data`] if the value has no schema ID or does not match `T`, and another
    /// variant if the schema cannot be fetched.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use klamm_client::{schema_registry::*, *};
    /// # async fn example(
    /// #     record: ConsumedRecord<'_>, registry: SchemaRegistry,
    /// # ) -> Result<(), Box<dyn std::error::Error>> {
    /// #[derive(serde::Deserialize)]
    /// struct Order {
    ///     quantity: u32,
    /// }
    ///
    /// let order: Order = registry.deserialize_value(&record).await?;
    /// # Ok(()) }
    /// ```
    pub async fn deserialize_value<T: DeserializeOwned>(
        &self,
        record: &ConsumedRecord<'_>,
    ) -> Result<T, RegistryError> {
        self.deserialize(record, "value", record.header(VALUE_SCHEMA_ID_HEADER), record.value()).await
    }

    /// Deserializes a record's key with the schema that it refers to.
    ///
    /// # Errors
    ///
    /// Fails in the same cases as [`deserialize_value`](Self::deserialize_value).
    pub async fn deserialize_key<T: DeserializeOwned>(
        &self,
        record: &ConsumedRecord<'_>,
    ) -> Result<T, RegistryError> {
        self.deserialize(record, "key", record.header(KEY_SCHEMA_ID_HEADER), record.key()).await
    }

    async fn deserialize<T: DeserializeOwned>(
        &self,
        record: &ConsumedRecord<'_>,
        part: &str,
        header: Option<&[u8]>,
        data: Option<&[u8]>,
    ) -> Result<T, RegistryError> {
        let data_error = |reason: &dyn std::fmt::Display| {
            RegistryError::Data(format!(
                "{}, offset {}: the {part} {reason}",
                record.topic_partition(),
                record.offset()
            ))
        };
        let Some(data) = data else {
            let null = IntoDeserializer::<serde::de::value::Error>::into_deserializer(());
            return T::deserialize(null).map_err(|_| data_error(&"is null; read it as an Option"));
        };
        let Some((id, payload)) = klamm_schema::split_record(header, data) else {
            return Err(data_error(&"does not begin with a schema id"));
        };
        let schema = self.schema_boxed(&format!("{}-{part}", record.topic()), id).await?;
        schema.deserialize(&payload).map_err(|reason| data_error(&format_args!("cannot be read: {reason}")))
    }

    /// Sends a request to the registry's REST API, for example `call("GET", "/subjects?deleted=true", None)`.
    ///
    /// A response body that is not JSON is returned as a JSON string.
    ///
    /// # Errors
    ///
    /// Fails if the status is not 2xx, if the response is larger than 32 MiB, or if no URL responds in time.
    /// The default timeout is 10 seconds for `GET` and 35 seconds for other methods.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use klamm_client::{schema_registry::*, *};
    /// # async fn example(registry: SchemaRegistry) -> Result<(), Box<dyn std::error::Error>> {
    /// let versions = registry.call("GET", "/subjects/orders-value/versions", None).await?;
    /// # Ok(()) }
    /// ```
    pub async fn call(
        &self,
        method: &str,
        path_and_query: &str,
        body: Option<Value>,
    ) -> Result<Value, RegistryError> {
        self.call_boxed(method, path_and_query, body).await
    }

    fn call_boxed<'a>(
        &'a self,
        method: &'a str,
        path_and_query: &'a str,
        body: Option<Value>,
    ) -> BoxFuture<'a, Result<Value, RegistryError>> {
        Box::pin(async move {
            let body = body.map(|body| body.to_string());
            let response = self.0.servers.send(method, path_and_query, body.as_deref()).await;
            tracing::debug!(method, path = path_and_query, outcome = ?response.as_ref().map(|(status, _)| *status), "schema registry request");
            let (status, bytes) = response.map_err(RegistryError::Unreachable)?;
            let response: Value =
                serde_json::from_slice(&bytes).unwrap_or_else(|_| String::from_utf8_lossy(&bytes).into());
            if (200..300).contains(&status) {
                return Ok(response);
            }

            let ErrorDocument { error_code, message } = ErrorDocument::from_json(&response);
            Err(RegistryError::Refused {
                code: error_code.unwrap_or(status.into()),
                message: message.unwrap_or("the schema registry rejected the request").to_owned(),
            })
        })
    }

    /// Decodes a record's key or value to JSON. Returns `None` if it has no schema ID.
    ///
    /// `header` is the value of the record's `__key_schema_id` or `__value_schema_id` header.
    pub async fn decode(
        &self,
        topic: &str,
        is_key: bool,
        header: Option<&[u8]>,
        data: &[u8],
    ) -> Option<Result<Decoded, String>> {
        let (id, payload) = klamm_schema::split_record(header, data)?;
        let subject = format!("{topic}-{}", if is_key { "key" } else { "value" });
        Some(self.schema(&subject, id).await.map_err(|reason| reason.to_string()).and_then(|schema| {
            let json = schema.decode(&payload).map_err(|reason| reason.to_string())?;
            Ok(Decoded { id, schema_type: schema.schema_type(), json })
        }))
    }

    /// Fetches the schema with the given ID, or the subject's latest version if `id` is `None`.
    ///
    /// This is intended for tools that write records. The result is not cached.
    ///
    /// # Errors
    ///
    /// Fails with code 40401 if the subject is unknown, and in the same cases as [`call`](Self::call). It
    /// also fails if the schema cannot be parsed, or has a rule that transforms data on write, such as
    /// encryption. A rule that only validates data causes a warning.
    pub async fn schema_for_writing(
        &self,
        subject: &str,
        id: Option<i32>,
    ) -> Result<(SchemaId, Arc<Schema>), RegistryError> {
        self.schema_for_writing_boxed(subject, id).await
    }

    fn schema_for_writing_boxed<'a>(
        &'a self,
        subject: &'a str,
        id: Option<i32>,
    ) -> BoxFuture<'a, Result<(SchemaId, Arc<Schema>), RegistryError>> {
        Box::pin(async move {
            let target = match id {
                Some(id) => schema_id_path(id, subject),
                None => format!("/subjects/{}/versions/latest", escape(subject)),
            };
            let response = self.get_schema(&target).await?;
            for rule in &response.rules_for_writing {
                if !rule.is_condition {
                    return Err(unsupported_rule_error(subject, rule));
                }
                if !self.0.servers.skips_conditions {
                    return Err(RegistryError::Unusable(format!(
                        "{}, or set schema.registry.skip.conditions=true to write records unchecked",
                        unsupported_rule_error(subject, rule)
                    )));
                }
            }
            let id = id.or(response.id).ok_or_else(|| missing_field("id"))?;
            Ok((SchemaId::Id(id), self.parse_schema(subject, &response).await?.0))
        })
    }

    /// Returns the schema with the given ID, with all its references resolved. `subject` selects the context
    /// in which the ID is looked up.
    ///
    /// # Errors
    ///
    /// Fails with code 40403 if the ID is unknown, in the same cases as [`call`](Self::call), or if the
    /// schema cannot be parsed. Errors are cached for 10 seconds.
    pub async fn schema(&self, subject: &str, id: SchemaId) -> Result<Arc<Schema>, RegistryError> {
        self.schema_boxed(subject, id).await
    }

    fn schema_boxed<'a>(
        &'a self,
        subject: &'a str,
        id: SchemaId,
    ) -> BoxFuture<'a, Result<Arc<Schema>, RegistryError>> {
        Box::pin(async move {
            let key = (subject.to_owned(), id.prefix());
            if let Some(schema) = self.0.schemas.get(&key) {
                return Ok(schema);
            }

            let id_key = FailureKey::Id(key.clone());
            let subject_key = FailureKey::Subject(subject.to_owned());
            if let Some(failure) =
                self.cached_failure(&id_key).or_else(|| self.cached_failure(&FailureKey::Registry))
            {
                return Err(failure.error);
            }
            if self.cached_failure(&subject_key).is_some_and(|failure| failure.count >= MISSES_MAX) {
                let reason = format!(
                    "the schema was not requested because {MISSES_MAX} other ids of {subject} have \
                     failed recently"
                );
                return Err(RegistryError::Unusable(reason));
            }

            let target = match id {
                SchemaId::Id(id) => schema_id_path(id, subject),
                SchemaId::Guid(_) => format!("/schemas/guids/{id}"),
            };
            let fetching = async { self.parse_schema(subject, &self.get_schema(&target).await?).await };
            let error = match Box::pin(fetching).await {
                Ok((schema, size_bytes)) => {
                    self.0.schemas.insert(key, schema.clone(), size_bytes.max(SCHEMA_BYTES_MIN));
                    return Ok(schema);
                }
                Err(error) => error,
            };

            if error.affects_all_schemas() {
                self.cache_failure(FailureKey::Registry, &error);
            } else {
                self.cache_failure(id_key, &error);
                self.cache_failure(subject_key, &error);
            }
            Err(error)
        })
    }

    /// Returns whether the schema with this ID is or was a version of `subject`. This method is not covered by semantic
    /// versioning.
    #[cfg(feature = "wire")]
    pub fn has_version<'a>(
        &'a self,
        subject: &'a str,
        id: i32,
    ) -> BoxFuture<'a, Result<bool, RegistryError>> {
        Box::pin(async move {
            let key = (subject.to_owned(), SchemaId::Id(id).prefix());
            if let Some((outcome, since)) = self.0.memberships.get(&key)
                && (outcome == Ok(true) || since.elapsed() < FAILURE_TTL)
            {
                return outcome;
            }

            let path = format!("/schemas/ids/{id}/subjects?deleted=true&subject={}", escape(subject));
            let outcome = self.call_boxed("GET", &path, None).await.map(|subjects| {
                subjects.as_array().is_some_and(|subjects| subjects.iter().any(|name| name == subject))
            });
            self.0.memberships.insert(key, (outcome.clone(), Instant::now()), 1);
            outcome
        })
    }

    pub(super) async fn get_schema(&self, target: &str) -> Result<SchemaDocument, RegistryError> {
        Ok(SchemaDocument::from_json(&self.call("GET", target, None).await?))
    }

    fn from_servers(servers: Servers) -> Self {
        let schemas = GenerationalCache::new(CACHE_BYTES_MAX);
        let failures = GenerationalCache::new(FAILURES_MAX);
        Self(Arc::new(Shared {
            servers,
            schemas,
            failures,
            memberships: GenerationalCache::new(FAILURES_MAX),
        }))
    }

    fn cached_failure(&self, failure_key: &FailureKey) -> Option<CachedFailure> {
        self.0.failures.get(failure_key).filter(|failure| failure.since.elapsed() < FAILURE_TTL)
    }

    fn cache_failure(&self, failure_key: FailureKey, error: &RegistryError) {
        let (since, count) = self
            .cached_failure(&failure_key)
            .map_or((Instant::now(), 1), |earlier| (earlier.since, earlier.count + 1));
        self.0.failures.insert(failure_key, CachedFailure { error: error.clone(), since, count }, 1);
    }

    /// Parses the schema in a response and fetches its references. Also returns the total size of their
    /// texts.
    pub(super) async fn parse_schema(
        &self,
        subject: &str,
        response: &SchemaDocument,
    ) -> Result<(Arc<Schema>, usize), RegistryError> {
        let name = &response.schema_type;
        let unknown = |_| RegistryError::Unusable(format!("the schema type {name} is not supported"));
        let schema_type = name.parse::<SchemaType>().map_err(unknown)?;
        let text = schema_text(response)?;
        let dependencies =
            self.dependencies(response.subject.as_deref().unwrap_or(subject), response).await?;
        let size_bytes =
            text.len() + dependencies.iter().map(|dependency| dependency.text.len()).sum::<usize>();
        let parse = move || {
            Schema::parse(schema_type, &text, &dependencies, Validation::Lenient)
                .map_err(|reason| reason.to_string())
        };
        match tokio::task::spawn_blocking(parse).await.unwrap_or_else(|reason| Err(reason.to_string())) {
            Ok(schema) => Ok((Arc::new(schema), size_bytes)),
            Err(reason) => {
                Err(RegistryError::Unusable(format!("failed to parse the registry's schema: {reason}")))
            }
        }
    }

    /// Fetches all referenced schemas. Each name appears once, after the schemas that it depends on.
    async fn dependencies(
        &self,
        subject: &str,
        response: &SchemaDocument,
    ) -> Result<Vec<Dependency>, RegistryError> {
        let mut steps = reference_steps(subject, response)?;
        let mut seen = BTreeSet::new();
        let mut dependencies = Vec::new();
        let mut size_bytes = 0;

        while let Some(step) = steps.pop() {
            match step {
                Step::Keep(dependency) => dependencies.push(dependency),
                Step::Fetch { name, .. } if seen.contains(&name) => {}
                Step::Fetch { name, subject, version } => {
                    let target = format!("/subjects/{}/versions/{version}?deleted=true", escape(&subject));
                    let response = self.get_schema(&target).await?;
                    let text = schema_text(&response)?;

                    size_bytes += text.len();
                    seen.insert(name.clone());
                    if seen.len() > REFERENCES_MAX || size_bytes > REFERENCES_BYTES_MAX {
                        return Err(RegistryError::Unusable(
                            "the schema has too many references, or they are too large".to_owned(),
                        ));
                    }

                    steps.push(Step::Keep(Dependency { name, text }));
                    steps.extend(reference_steps(&subject, &response)?);
                }
            }
        }
        Ok(dependencies)
    }
}

impl std::fmt::Debug for SchemaRegistry {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SchemaRegistry").finish_non_exhaustive()
    }
}

enum Step {
    Fetch { name: String, subject: String, version: i64 },
    Keep(Dependency),
}

/// Returns a fetch step for each reference, in reverse order.
fn reference_steps(parent: &str, response: &SchemaDocument) -> Result<Vec<Step>, RegistryError> {
    let incomplete = || missing_field("name, subject or version of a reference");
    let references = response.references.as_ref().ok_or_else(incomplete)?;
    let step = |reference: &Reference| Step::Fetch {
        name: reference.name.clone(),
        subject: qualified(context_of(parent), &reference.subject),
        version: reference.version,
    };
    Ok(references.iter().rev().map(step).collect())
}

fn schema_text(response: &SchemaDocument) -> Result<Arc<str>, RegistryError> {
    response.text.clone().ok_or_else(|| missing_field("schema"))
}

pub(super) fn unsupported_rule_error(subject: &str, rule: &Rule) -> RegistryError {
    RegistryError::Unusable(format!(
        "{subject} has the rule {} for writing, and this client does not execute rules; write with a client that does",
        rule.quoted_name
    ))
}

/// Returns the request path for a schema ID. The subject selects the context in which the ID is looked up.
pub(super) fn schema_id_path(id: i32, subject: &str) -> String {
    format!("/schemas/ids/{id}?subject={}", escape(subject))
}

pub(super) fn missing_field(field: &str) -> RegistryError {
    RegistryError::Unusable(format!("the schema registry's response has no {field}"))
}
