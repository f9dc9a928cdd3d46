//! The task that fills the ring of one feed. It is a consumer without a group.
//!
//! Whenever it cannot continue exactly, as after a truncation or in a recreated topic, it starts again with a new ring.
//! Each viewer then resumes in that ring, or gets a `gap`.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use klamm_admin::records::{Decoded, Decoder, JsonForm, Problem, RecordPart};
use klamm_client::admin::{Operation, TopicDescription};
use klamm_client::schema_registry::SchemaRegistry;
use klamm_client::{ConsumedRecord, Consumer, Error, ErrorCode, Records};
use klamm_protocol::offset_times::LATEST;
use klamm_util::ordered::CollectOrdered;
use tokio::sync::watch;

use crate::cluster::{CHECK_INTERVAL, Cluster, REGISTRY_ADVICE};
use crate::events::{Mark, PARTITIONS_MAX, Position, data_lines};
use crate::ring::{Audience, Content, Entry, RING_BYTES_MAX, Ring};
use crate::settings::EndpointSettings;
use crate::status::{FeedCounters, Findings, Status, Task};

/// A new ring begins with this many of the topic's last offsets, so that viewers can resume after a restart.
const EARLIER_OFFSETS: usize = 4_096;
/// The largest body that a gateway receives fits even if it consists of line breaks.
const EVENT_BYTES_MAX: usize = RING_BYTES_MAX - (512 << 10);
/// How long the first check waits for the earlier records, which show whether they can be decoded.
const FIRST_POLL_TIME_MAX: Duration = Duration::from_secs(2);

pub(crate) struct Feed {
    pub(crate) status: Status,
    topic: String,
    has_schemas: bool,
    /// `None` until the cluster has responded once.
    pub(crate) ring: watch::Sender<Option<Ring>>,
    cluster: Arc<Cluster>,
}

/// The clients that fill one ring.
struct Reader {
    consumer: Consumer,
    registry: Option<SchemaRegistry>,
    has_earlier_records: bool,
}

impl Feed {
    pub(crate) fn start(cluster: Arc<Cluster>, endpoint: &EndpointSettings) -> (Arc<Self>, Task) {
        let status = Status::new(endpoint.label(), Some(FeedCounters::default()));
        let has_schemas = endpoint.decodes_schemas != Some(false);
        let feed = Arc::new(Self {
            has_schemas,
            status,
            topic: endpoint.topic.clone(),
            ring: watch::Sender::default(),
            cluster,
        });
        (feed.clone(), Task::spawn(feed.run()))
    }

    pub(crate) fn suits(&self, endpoint: &EndpointSettings) -> bool {
        self.topic == endpoint.topic && self.has_schemas == (endpoint.decodes_schemas != Some(false))
    }

    async fn run(self: Arc<Self>) {
        loop {
            let (topic, mut findings) = self.check().await;
            if let Some(topic) = topic {
                let error = tokio::select! {
                    Err(error) = self.follow(&topic, findings.clone()) => error,
                    () = self.until_changed(&topic) => continue,
                };
                let is_lost = matches!(error, Error::NoOffset(_) | Error::Truncated { .. });
                if is_lost || error.code() == Some(ErrorCode::OFFSET_OUT_OF_RANGE) {
                    self.ring.send_modify(|ring| ring.iter_mut().for_each(Ring::doubt_positions));
                    findings
                        .problems
                        .push("the topic has been truncated or recreated, so viewers get a gap".to_owned());
                } else {
                    findings.problems.push(format!("cannot read the topic: {error}"));
                }
            }
            self.status.set_findings(findings);
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    async fn check(&self) -> (Option<TopicDescription>, Findings) {
        let mut inspection = self.cluster.inspect(&self.topic, Operation::Read).await;
        let is_refused = inspection.topic.take_if(|topic| topic.partitions.len() > PARTITIONS_MAX).is_some();
        if is_refused {
            inspection
                .problems
                .push(format!("the topic of a feed can have at most {PARTITIONS_MAX} partitions"));
        }
        (inspection.topic, Findings { problems: inspection.problems, is_refused })
    }

    /// Keeps the findings current, and returns when the topic has been recreated or has more partitions.
    async fn until_changed(&self, followed: &TopicDescription) {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let (topic, mut findings) = self.check().await;
            let differs = |topic: TopicDescription| {
                topic.id != followed.id || topic.partitions.len() != followed.partitions.len()
            };
            if findings.is_refused || topic.is_some_and(differs) {
                return;
            }
            if self.ring.borrow().is_none() {
                findings.problems.push("the brokers have not reported the topic's offsets".to_owned());
            }
            self.status.set_findings(findings);
        }
    }

    /// Replaces the ring, and returns the clients that are ready to fill it.
    async fn open(&self, topic: &TopicDescription) -> Result<Reader, Error> {
        let mut consumer = self.cluster.consumer().await?;
        let admin = consumer.admin();
        let latest = topic.topic_partitions().map(|partition| (partition, LATEST)).collect_ordered();
        let ends = admin.offsets_for_times(latest).await?.all()?;
        let starts =
            admin.offsets(topic.topic_partitions(), klamm_client::Position::Beginning).await?.all()?;

        consumer.assign(topic.topic_partitions())?;
        let earlier_count = (EARLIER_OFFSETS / ends.len().max(1)) as i64;
        let mut marks = Vec::new();
        let mut floors = Vec::new();
        for (partition, end) in ends {
            let end = end.ok_or_else(|| Error::Invalid(format!("{partition} has no end offset")))?;
            let floor = starts[&partition].max(end.offset - earlier_count);
            consumer.seek(&partition, klamm_client::Position::Offset(floor))?;
            marks.push(mark(end.offset, end.leader_epoch));
            floors.push(floor);
        }

        let has_earlier_records = marks.iter().zip(&floors).any(|(end, floor)| end.offset > *floor);
        let end = Position { topic_id: topic.id.clone(), marks };
        self.ring.send_modify(|ring| *ring = Some(Ring::new(end, floors, ring.as_ref())));

        let registry = self.cluster.registry().filter(|_| self.has_schemas).and_then(Result::ok);
        Ok(Reader { consumer, registry, has_earlier_records })
    }

    /// Returns only with an error.
    async fn follow(&self, topic: &TopicDescription, findings: Findings) -> Result<(), Error> {
        let mut reader = self.open(topic).await?;
        if reader.has_earlier_records
            && let Ok(polled) = tokio::time::timeout(FIRST_POLL_TIME_MAX, reader.consumer.poll()).await
        {
            self.publish(&mut reader, polled).await?;
        }
        self.status.set_findings(findings);

        loop {
            let polled = reader.consumer.poll().await;
            self.publish(&mut reader, polled).await?;
            // The viewers get their turn before a backlog can push these entries out again.
            tokio::task::yield_now().await;
        }
    }

    async fn publish(
        &self,
        reader: &mut Reader,
        polled: Result<Option<Records>, Error>,
    ) -> Result<(), Error> {
        let mut entries = Vec::new();
        match polled {
            Ok(records) => {
                for record in &records.ok_or(Error::Closed)? {
                    entries.push(self.entry(reader.registry.as_ref(), &record).await);
                }
            }
            Err(ref error @ Error::Corrupt { ref partition, next_offset, .. }) => {
                reader.consumer.seek(partition, klamm_client::Position::Offset(next_offset))?;
                let content = self.lose(error.to_string());
                let partition = partition.partition as usize;
                entries.push(Entry {
                    partition,
                    end: mark(next_offset, None),
                    audience: Audience::All,
                    content,
                });
            }
            Err(error) => return Err(error),
        }

        self.ring.send_modify(|ring| {
            let ring = ring.as_mut().expect("the ring was created with the consumer");
            entries.into_iter().for_each(|entry| ring.push(entry));
        });
        Ok(())
    }

    async fn entry(&self, registry: Option<&SchemaRegistry>, record: &ConsumedRecord<'_>) -> Entry {
        let decoder = Decoder { registry, form: JsonForm::Readable, ..Decoder::default() };
        let audience = match decoder.decode(record, RecordPart::Key).await {
            None => Audience::None,
            // A string with a schema is in quotes, which a token's claim is not.
            Some(Decoded { text: Some(json), format: Some(_), .. }) => {
                Audience::Key(serde_json::from_str(&json).unwrap_or(json.into_owned()).into_bytes().into())
            }
            Some(key) => Audience::Key(key.bytes.into()),
        };

        let content =
            self.content(decoder.decode(record, RecordPart::Value).await).unwrap_or_else(|reason| {
                self.lose(format!("{}, offset {}: {reason}", record.topic_partition(), record.offset()))
            });
        let end = mark(record.offset().saturating_add(1), record.leader_epoch());
        Entry { partition: record.partition() as usize, end, audience, content }
    }

    fn content(&self, value: Option<Decoded<'_>>) -> Result<Content, String> {
        let counters = self.status.feed();
        match value {
            Some(Decoded { problem: Some(problem), .. }) if self.has_schemas => Err(match problem {
                Problem::Data(reason) => format!("{reason}; if the topic has no schemas, set schema = false"),
                problem => format!("{problem}; {REGISTRY_ADVICE}, or set schema = false"),
            }),
            Some(Decoded { text: Some(text), .. }) => {
                let lines = Some(data_lines(&text)).filter(|lines| lines.len() <= EVENT_BYTES_MAX);
                let lines = lines.ok_or("the event would be larger than 7.5 MiB")?;
                counters.events.fetch_add(1, Relaxed);
                Ok(Content::Event(lines.into()))
            }
            _ => {
                counters.skipped.fetch_add(1, Relaxed);
                Ok(Content::Skipped)
            }
        }
    }

    fn lose(&self, reason: String) -> Content {
        self.status.feed().lost.fetch_add(1, Relaxed);
        self.status.fail(format!("viewers get a gap for {reason}"));
        Content::Lost
    }
}

fn mark(offset: i64, leader_epoch: Option<i32>) -> Mark {
    Mark { offset, epoch: leader_epoch.and_then(|epoch| epoch.try_into().ok()).unwrap_or(0) }
}
