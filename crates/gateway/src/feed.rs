//! The task that fills the ring of one feed. It is a consumer without a group.
//!
//! Whenever it cannot continue exactly, as after a truncation or in a recreated topic, it starts again with a new ring.
//! Each viewer then resumes in that ring, or gets a `gap`.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use klamm_admin::records::{Decoder, JsonForm, Problem, RecordPart};
use klamm_client::admin::{Operation, TopicDescription};
use klamm_client::{ConsumedRecord, Consumer, Error};
use klamm_protocol::offset_times::LATEST;
use klamm_util::ordered::CollectOrdered;
use tokio::sync::watch;

use crate::cluster::{CHECK_INTERVAL, Cluster, NO_REGISTRY};
use crate::events::{Mark, PARTITIONS_MAX, Position, data_lines};
use crate::ring::{Audience, Content, Entry, RING_BYTES_MAX, Ring};
use crate::settings::EndpointSettings;
use crate::status::{FeedCounters, Findings, Status, Task};

/// A new ring begins with this many of the topic's last offsets, so that viewers can resume after a restart.
const EARLIER_OFFSETS: usize = 4_096;
/// A larger event would push most others out of the ring.
const EVENT_BYTES_MAX: usize = RING_BYTES_MAX / 2;

pub(crate) struct Feed {
    pub(crate) status: Status,
    pub(crate) topic: String,
    /// `None` until the cluster has responded once.
    pub(crate) ring: watch::Sender<Option<Ring>>,
    cluster: Arc<Cluster>,
}

impl Feed {
    pub(crate) fn start(cluster: Arc<Cluster>, endpoint: &EndpointSettings) -> (Arc<Self>, Task) {
        let status = Status::new(endpoint.label(), Some(FeedCounters::default()));
        let feed =
            Arc::new(Self { status, topic: endpoint.topic.clone(), ring: watch::Sender::default(), cluster });
        (feed.clone(), Task::spawn(feed.run()))
    }

    async fn run(self: Arc<Self>) {
        loop {
            let (topic, mut findings) = self.check().await;
            if let Some(topic) = topic {
                let following = async {
                    let consumer = self.open(&topic).await?;
                    self.status.set_findings(findings.clone());
                    self.follow(consumer).await
                };
                tokio::select! {
                    Err(error) = following => findings.problems.push(format!("cannot read the topic: {error}")),
                    () = self.until_changed(&topic) => continue,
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

    /// Replaces the ring, and returns a consumer that is ready to fill it.
    async fn open(&self, topic: &TopicDescription) -> Result<Consumer, Error> {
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

        let end = Position { topic_id: topic.id.clone(), marks };
        self.ring.send_modify(|ring| *ring = Some(Ring::new(end, floors, ring.as_ref())));
        Ok(consumer)
    }

    async fn follow(&self, mut consumer: Consumer) -> Result<Infallible, Error> {
        loop {
            let mut entries = Vec::new();
            match consumer.poll().await {
                Ok(records) => {
                    for record in &records.ok_or(Error::Closed)? {
                        entries.push(self.entry(&record).await);
                    }
                }
                Err(ref error @ Error::Corrupt { ref partition, next_offset, .. }) => {
                    consumer.seek(partition, klamm_client::Position::Offset(next_offset))?;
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
            // The viewers get their turn before a backlog can push these entries out again.
            tokio::task::yield_now().await;
        }
    }

    async fn entry(&self, record: &ConsumedRecord<'_>) -> Entry {
        let counters = self.status.feed();
        let lose = |reason: &str| {
            self.lose(format!("{}, offset {}: {reason}", record.topic_partition(), record.offset()))
        };

        let text = self.decode(record, RecordPart::Value).await;
        let content = match text.map(|text| text.map(|text| data_lines(&text.content))) {
            Ok(Some(lines)) if lines.len() <= EVENT_BYTES_MAX => {
                counters.events.fetch_add(1, Relaxed);
                Content::Event(lines.into())
            }
            Ok(Some(_)) => lose("the event would be larger than 4 MiB"),
            Ok(None) => {
                counters.skipped.fetch_add(1, Relaxed);
                Content::Skipped
            }
            Err(reason) => lose(&reason),
        };

        let key = match self.decode(record, RecordPart::Key).await {
            // A string with a schema is in quotes, which a token's claim is not.
            Ok(Some(text)) if text.has_schema => {
                Some(serde_json::from_str(&text.content).unwrap_or(text.content).into_bytes())
            }
            _ => record.key().map(Vec::from),
        };
        Entry {
            partition: record.partition() as usize,
            end: mark(record.offset().saturating_add(1), record.leader_epoch()),
            audience: key.map_or(Audience::None, |key| Audience::Key(key.into())),
            content,
        }
    }

    /// Returns `None` for null and for binary data. Waits for a registry that is down.
    async fn decode(&self, record: &ConsumedRecord<'_>, part: RecordPart) -> Result<Option<Text>, String> {
        let decoder = Decoder {
            registry: self.cluster.registry.as_ref(),
            form: JsonForm::Readable,
            ..Decoder::default()
        };
        loop {
            let Some(decoded) = decoder.decode(record, part).await else { return Ok(None) };
            let has_schema = decoded.format.is_some();
            match decoded.problem {
                None => return Ok(decoded.text.map(|text| Text { content: text.into_owned(), has_schema })),
                Some(Problem::NoRegistry) => return Err(NO_REGISTRY.to_owned()),
                Some(Problem::Data(reason)) => return Err(reason),
                Some(Problem::Registry(reason)) => {
                    self.status.fail(format!("the feed waits for a schema: {reason}"))
                }
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    fn lose(&self, reason: String) -> Content {
        self.status.feed().lost.fetch_add(1, Relaxed);
        self.status.fail(format!("viewers get a gap for {reason}"));
        Content::Lost
    }
}

struct Text {
    content: String,
    has_schema: bool,
}

fn mark(offset: i64, leader_epoch: Option<i32>) -> Mark {
    Mark { offset, epoch: leader_epoch.and_then(|epoch| epoch.try_into().ok()).unwrap_or(0) }
}
