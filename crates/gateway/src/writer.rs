//! The producer and the schema of one receiving endpoint, and the task that keeps them usable.

use std::sync::{Arc, RwLock};
use std::time::{Duration, Instant};

use klamm_admin::records::RecordPart;
use klamm_client::admin::Operation;
use klamm_client::schema_registry::{RegistryError, SchemaRegistry};
use klamm_client::{Error, ErrorCode, Header, Producer, Record, RecordMetadata};
use klamm_schema::{JsonForm, Schema, SchemaId};
use klamm_util::sync::Poison as _;
use tokio::sync::Semaphore;

use crate::cluster::{
    CHECK_INTERVAL, Cluster, IN_FLIGHT_BYTES_MAX, Inspection, REGISTRY_ADVICE, STORE_TIME_MAX, unusable,
};
use crate::outcome::{Outcome, Refusal};
use crate::settings::{EndpointSettings, RecordSettings};
use crate::signature::Scheme;
use crate::status::{Findings, Status, Task};

const SCHEMA_INTERVAL: Duration = Duration::from_secs(60);
const UNKNOWN_SUBJECT: u32 = 40401;

pub(crate) struct Writer {
    pub(crate) status: Status,
    /// One permit for each byte of a body.
    pub(crate) memory: Semaphore,
    /// One permit for each thread that parses the endpoint's bodies.
    pub(crate) parsers: Arc<Semaphore>,
    target: Target,
    producer: RwLock<Option<Producer>>,
    encoder: RwLock<Option<Arc<Encoder>>>,
}

/// The settings that a writer depends on. A reload that keeps them keeps the writer.
#[derive(PartialEq, Eq)]
struct Target {
    topic: String,
    has_schema: bool,
    has_keys: bool,
}

pub(crate) struct Encoder {
    id: SchemaId,
    schema: Arc<Schema>,
    fetched_at: Instant,
}

impl Target {
    fn of(endpoint: &EndpointSettings, record: &RecordSettings) -> Self {
        let has_keys = record.key.is_some() || matches!(endpoint.scheme, Scheme::Token { .. });
        Self { topic: endpoint.topic.clone(), has_schema: record.has_schema, has_keys }
    }
}

impl Writer {
    pub(crate) fn start(
        cluster: Arc<Cluster>,
        endpoint: &EndpointSettings,
        record: &RecordSettings,
    ) -> (Arc<Self>, Task) {
        let core_count = std::thread::available_parallelism().map_or(1, usize::from);
        let writer = Arc::new(Self {
            status: Status::new(endpoint.label(), None),
            memory: Semaphore::new(IN_FLIGHT_BYTES_MAX),
            parsers: Arc::new(Semaphore::new(core_count.div_ceil(2))),
            target: Target::of(endpoint, record),
            producer: RwLock::default(),
            encoder: RwLock::default(),
        });
        (writer.clone(), Task::spawn(writer.run(cluster)))
    }

    pub(crate) fn suits(&self, endpoint: &EndpointSettings, record: &RecordSettings) -> bool {
        self.target == Target::of(endpoint, record)
    }

    /// Returns `None` if the endpoint has no `schema = true`.
    pub(crate) fn encoder(&self) -> Result<Option<Arc<Encoder>>, Outcome> {
        let encoder = || self.encoder.read().ignore_poison().clone().ok_or(Outcome::Unavailable);
        self.target.has_schema.then(encoder).transpose()
    }

    /// Stores one record with `acks=all`.
    pub(crate) async fn store(
        &self,
        key: Option<Vec<u8>>,
        value: Vec<u8>,
        headers: &[Header<'_>],
    ) -> Result<RecordMetadata, Refusal> {
        let has_key = key.is_some();
        let storing = async {
            let producer = self.producer.read().ignore_poison().clone().ok_or(None)?;
            // The body is freed as soon as the producer has copied it.
            let delivery = producer
                .enqueue(Record::to(&self.target.topic).key(key).value(value).headers(headers))
                .await?;
            delivery.await.map_err(|error| Some(error.cause))
        };

        let error = match tokio::time::timeout(STORE_TIME_MAX, storing).await {
            Ok(Ok(metadata)) => return Ok(metadata),
            Ok(Err(Some(error))) => error,
            // The findings say why there is no producer.
            Ok(Err(None)) => return Err(Outcome::Unavailable.into()),
            Err(_) => {
                self.status.fail(
                    "a record was not acknowledged within 10 seconds; run `klamm cluster health`".to_owned(),
                );
                return Err(Outcome::Unavailable.into());
            }
        };
        Err(self.refusal(&error, has_key))
    }

    fn refusal(&self, error: &Error, has_key: bool) -> Refusal {
        match error {
            _ if matches!(error, Error::RecordTooLarge { .. })
                || error.code() == Some(ErrorCode::MESSAGE_TOO_LARGE) =>
            {
                return Outcome::TooLarge.because("the record is larger than the topic allows");
            }
            Error::Refused { code: ErrorCode::INVALID_RECORD, .. } if has_key => {
                return Outcome::Invalid.into();
            }
            Error::Refused { code: ErrorCode::INVALID_RECORD, .. } => {
                return Outcome::Invalid.because("the topic does not accept this record, which has no key");
            }
            Error::Failed(_) | Error::Closed => *self.producer.write().ignore_poison() = None,
            _ => {}
        }
        self.status.fail(format!("a record was not stored: {error}"));
        Outcome::Unavailable.into()
    }

    async fn run(self: Arc<Self>, cluster: Arc<Cluster>) {
        let registry = cluster.registry().filter(|_| self.target.has_schema).and_then(Result::ok);
        let mut last_topic_id = None;
        loop {
            let Inspection { topic, mut problems } =
                cluster.inspect(&self.target.topic, Operation::Write).await;
            let topic_id = topic.map(|topic| topic.id);
            if topic_id.is_some() {
                problems.extend(self.prepare(&cluster).await.err());
            }

            // A topic that is new or was unreachable may be that of a new cluster, with other schemas under the same IDs.
            let is_same_topic = std::mem::replace(&mut last_topic_id, topic_id) == last_topic_id;
            let is_current =
                |encoder: &Arc<Encoder>| is_same_topic && encoder.fetched_at.elapsed() < SCHEMA_INTERVAL;
            if !self.encoder().is_ok_and(|encoder| encoder.as_ref().is_none_or(is_current)) {
                problems.extend(self.refresh_schema(registry.as_ref()).await.err());
            }

            self.status.set_findings(Findings { problems, is_refused: false });
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    async fn prepare(&self, cluster: &Cluster) -> Result<(), String> {
        if self.producer.read().ignore_poison().is_none() {
            let producer = cluster.producer().await.map_err(|error| unusable(&error))?;
            *self.producer.write().ignore_poison() = Some(producer);
        }

        let topic = &self.target.topic;
        if !self.target.has_keys && cluster.is_compacted(topic).await {
            return Err(format!("the topic {topic} is compacted, so the endpoint needs a key"));
        }
        Ok(())
    }

    async fn refresh_schema(&self, registry: Option<&SchemaRegistry>) -> Result<(), String> {
        let subject = RecordPart::Value.subject(&self.target.topic);
        let registry = registry.ok_or_else(|| format!("there is no schema registry; {REGISTRY_ADVICE}"))?;
        let latest = registry.schema_for_writing(&subject, None).await;

        let mut encoder = self.encoder.write().ignore_poison();
        match latest {
            Ok((id, schema)) => {
                *encoder = Some(Arc::new(Encoder { id, schema, fetched_at: Instant::now() }));
                Ok(())
            }
            Err(error) if error.code() == Some(UNKNOWN_SUBJECT) => {
                *encoder = None;
                Err(format!("{subject} has no schema; add one with `klamm schema register {subject} FILE`"))
            }
            // The last schema outlasts a registry that is down, but not a new version that asks for encryption.
            Err(RegistryError::Unusable(reason)) => {
                *encoder = None;
                Err(format!("cannot use the latest schema of {subject}: {reason}"))
            }
            Err(error) => {
                Err(format!("cannot get the latest schema of {subject}: {error}; {REGISTRY_ADVICE}"))
            }
        }
    }
}

impl Encoder {
    /// Checks a JSON body against the schema, and returns it in the format of Confluent's serializers.
    pub(crate) fn encode(&self, body: &[u8]) -> Result<Vec<u8>, Refusal> {
        let json =
            str::from_utf8(body).map_err(|_| Outcome::Invalid.because("the body is not JSON in UTF-8"))?;
        let payload = self.schema.encode_as(json.trim_start_matches('\u{feff}'), None, JsonForm::Readable);
        let payload = payload.map_err(|error| {
            Outcome::Invalid.because(format_args!("the body does not match the schema {error}"))
        })?;
        Ok([self.id.prefix(), payload].concat())
    }
}
