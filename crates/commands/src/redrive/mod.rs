//! `klamm group redrive`, which sends a share group's dead letters back to the partitions that they came from.
//!
//! The progress is the start offset of a second share group, because a consumer group's offsets would expire. A transaction
//! would not help, because share groups read aborted records by default.
//!
//! **Invariant:** the progress moves past a dead letter only after its record has been acknowledged, or the operator has
//! chosen to skip it.

mod letter;

use std::collections::BTreeMap;
use std::ops::Range;
use std::pin::pin;

use anyhow::{Context, Result, bail};
use clap::Args;
use futures_util::FutureExt;
use futures_util::future::OptionFuture;
use klamm_client::admin::{ConfigKind, ConfigResource};
use klamm_client::{Admin, Partitions, Position, Producer, Properties, Record, Records, TopicPartition};
use klamm_util::ordered::{CollectOrdered, singleton};

use self::letter::{Fate, Letter, Originals};
use crate::support::exit::{Interrupted, interruption};
use crate::support::load::{Pacer, parse_rate};
use crate::support::report::row;
use crate::support::session::{Consent, Session};

/// The most dead letters between two saves of the progress. A crash sends up to this many twice.
const CHUNK_LEN: usize = 100;
const FETCH_BYTES: i32 = 1 << 20;

#[derive(Args)]
pub struct Redrive {
    group: String,
    /// The dead-letter topic [default: the group's errors.deadletterqueue.topic.name]
    #[arg(long, value_name = "TOPIC")]
    from: Option<String>,
    /// Send at most this many records per second.
    #[arg(long, value_parser = parse_rate)]
    rate: Option<f64>,
    /// Pass over the dead letters whose records no longer exist, or are not from the group's topics, instead of stopping at the first.
    #[arg(long)]
    skip_missing: bool,
    /// Send the record at a dead letter's offset even if its timestamp is later than the dead letter's, or the copy if that offset is empty.
    #[arg(long)]
    trust_offsets: bool,
    /// Also send records to compacted topics, where each replaces any newer value of its key.
    #[arg(long)]
    allow_compacted: bool,
    #[command(flatten)]
    consent: Consent,
}

struct Sender<'a> {
    args: &'a Redrive,
    admin: &'a Admin,
    producer: Producer,
    /// What the group reads. Anyone who can write a dead letter could otherwise have it sent to any topic.
    queues: Partitions,
    compacted: Vec<String>,
    originals: Originals,
    pacer: Pacer,
    counts: BTreeMap<String, Counts>,
}

#[derive(Default)]
struct Counts {
    sent: u64,
    without_headers: u64,
    skipped: u64,
}

impl Redrive {
    pub(crate) async fn run(self, admin: &Admin, session: &mut Session) -> Result<()> {
        let queues: Partitions =
            admin.share_group_offsets([&self.group]).await?.one()?.into_keys().collect_ordered();
        if queues.is_empty() {
            bail!(
                "{} is not a share group with offsets; if its topics were created again, run a consumer first",
                self.group
            );
        }
        let ranges = self.remaining_ranges(admin).await?;
        let counts = self.count(admin, &ranges).await?;
        if counts.is_empty() {
            session.hint(format_args!("{} has no new dead letters", self.group));
            return Ok(());
        }

        let mut compacted = Vec::new();
        for topic in counts.keys().filter(|topic| queues.iter().any(|queue| *queue.topic == ***topic)) {
            match setting(admin, ConfigKind::Topic, topic, "cleanup.policy").await {
                Ok(policy) if !policy.contains("compact") => {}
                _ if self.allow_compacted => compacted.push(topic.clone()),
                Ok(_) => bail!(
                    "{topic} is compacted, so an old record could replace a newer value; to accept that, add --allow-compacted"
                ),
                Err(error) => return Err(error),
            }
        }
        let plan = counts.iter().filter(|_| !self.consent.yes).map(|(topic, count)| row![topic, count]);
        session.report.table("plan", "topic dead_letters", plan);
        if !session
            .confirm(self.consent, "append these records again, for all groups that read their topics")?
        {
            return Ok(());
        }

        // The topic's own limit decides which records fit, and some have fitted only when compressed.
        let properties = Properties::new()
            .set("max.request.size", 32 << 20)
            .set("compression.type", "zstd")
            .and(&session.properties)
            .set("acks", "all");
        let mut sender = Sender {
            args: &self,
            admin,
            producer: Producer::builder(&properties).connect().await?,
            queues,
            compacted,
            originals: Originals::default(),
            pacer: Pacer::new(self.rate),
            counts: BTreeMap::new(),
        };
        let outcome = sender.send_all(ranges).await;

        let rows = sender
            .counts
            .iter()
            .map(|(topic, counts)| row![topic, counts.sent, counts.without_headers, counts.skipped]);
        session.report.table("redriven", "topic sent without_headers skipped", rows);
        outcome
    }

    fn progress_group(&self) -> String {
        format!("{}.redrive", self.group)
    }

    fn describe_obstacle(&self, name: &TopicPartition, offset: i64) -> String {
        let TopicPartition { topic, partition } = name;
        let reset = format!(
            "klamm group reset {} --topic {topic}:{partition} --to {}",
            self.progress_group(),
            offset + 1
        );
        format!("stopped at {name}, offset {offset}, which `{reset}` would skip")
    }

    /// Returns the offsets that earlier runs have not handled. A record that fails again waits for the next run.
    async fn remaining_ranges(&self, admin: &Admin) -> Result<BTreeMap<TopicPartition, Range<i64>>> {
        let topic = match &self.from {
            Some(topic) => topic.clone(),
            None => {
                setting(admin, ConfigKind::Group, &self.group, "errors.deadletterqueue.topic.name").await?
            }
        };
        if topic.is_empty() {
            bail!("{} has no dead-letter topic; if it had one, name it with --from", self.group);
        }

        let partitions = Vec::from_iter(admin.describe_topics([topic]).await?.one()?.topic_partitions());
        let starts = admin.offsets(partitions.clone(), Position::Beginning).await?.all()?;
        let ends = admin.offsets(partitions, Position::End).await?.all()?;
        let progress = admin.share_group_offsets([self.progress_group()]).await?.one()?;
        let range = |(name, start): (TopicPartition, i64)| {
            let done = progress.get(&name).and_then(|offset| offset.start_offset).unwrap_or(start);
            (name.clone(), done.max(start)..ends[&name])
        };
        Ok(starts.into_iter().map(range).collect_ordered())
    }

    /// Counts the group's dead letters by the topic that they came from.
    async fn count(
        &self,
        admin: &Admin,
        ranges: &BTreeMap<TopicPartition, Range<i64>>,
    ) -> Result<BTreeMap<String, u64>> {
        let mut counts = BTreeMap::new();
        for (name, mut range) in ranges.clone() {
            while !range.is_empty() {
                for letter in self.next_letters(admin, &name, &mut range).await? {
                    *counts.entry(letter.origin.topic.to_string()).or_default() += 1;
                }
            }
        }
        Ok(counts)
    }

    /// Fetches from the start of `range`, and removes what it has read from it.
    async fn next_letters(
        &self,
        admin: &Admin,
        name: &TopicPartition,
        range: &mut Range<i64>,
    ) -> Result<Vec<Letter>> {
        let mut fetched =
            admin.fetch(singleton((name.clone(), (range.clone(), FETCH_BYTES))), false).await?.one()?;
        let records: Vec<Records> = fetched.by_ref().collect::<Result<_, _>>()?;
        range.start = fetched.next_offset();
        Ok(records.iter().flatten().filter_map(|record| Letter::parse(&record, &self.group)).collect())
    }
}

impl Sender<'_> {
    async fn send_all(&mut self, ranges: BTreeMap<TopicPartition, Range<i64>>) -> Result<()> {
        let mut interrupted = pin!(interruption());
        let mut is_interrupted = || interrupted.as_mut().now_or_never().is_some();

        for (name, mut range) in ranges {
            // Nothing is sent unless the progress can be saved.
            self.save(&name, range.start).await?;
            // The last run may have stopped at the first one. If it fails again, those after it must not be repeated.
            let mut chunk_len = 1;
            while !range.is_empty() {
                let mut letters =
                    self.args.next_letters(self.admin, &name, &mut range).await?.into_iter().peekable();
                while letters.peek().is_some() {
                    let chunk =
                        Vec::from_iter(letters.by_ref().take(std::mem::replace(&mut chunk_len, CHUNK_LEN)));
                    self.send_chunk(&name, chunk, &mut is_interrupted).await?;
                }
                self.save(&name, range.start).await?;
            }
        }
        Ok(())
    }

    /// Sends dead letters up to the first that fails, and saves how far it got.
    async fn send_chunk(
        &mut self,
        name: &TopicPartition,
        letters: Vec<Letter>,
        is_interrupted: &mut dyn FnMut() -> bool,
    ) -> Result<()> {
        let mut next = letters[0].record.get().offset();
        let mut in_flight = Vec::new();
        let sending = async {
            for mut letter in letters {
                self.pacer.next().await;
                if is_interrupted() {
                    return Err(Interrupted.into());
                }
                let offset = letter.record.get().offset();
                let delivery = self
                    .send(&mut letter)
                    .await
                    .with_context(|| self.args.describe_obstacle(name, offset))?;
                let has_headers = letter.original.is_some() || !letter.headers().is_empty();
                in_flight.push((offset, letter.origin, has_headers, delivery));
            }
            Ok(())
        };
        let mut outcome = sending.await;

        let mut has_failed = false;
        for (offset, origin, has_headers, delivery) in in_flight {
            let counts = self.counts.entry(origin.topic.to_string()).or_default();
            match OptionFuture::from(delivery).await {
                None => counts.skipped += 1,
                Some(Ok(_)) => {
                    counts.sent += 1;
                    counts.without_headers += u64::from(!has_headers);
                }
                Some(Err(_)) if has_failed => {}
                Some(Err(error)) => {
                    has_failed = true;
                    outcome = Err(error.cause).with_context(|| self.args.describe_obstacle(name, offset));
                }
            }
            next = if has_failed { next } else { offset + 1 };
        }
        self.save(name, next).await.and(outcome)
    }

    /// Returns `None` if the dead letter is skipped.
    async fn send(&mut self, letter: &mut Letter) -> Result<Option<klamm_client::Delivery>> {
        let is_queue = self.queues.contains(&letter.origin);
        if is_queue {
            self.originals.find(self.admin, letter).await?;
        }

        let Letter { origin, origin_offset, .. } = &*letter;
        let is_compacted = self.compacted.iter().any(|topic| **topic == *origin.topic);
        let may_be_aborted =
            letter.fate == Fate::Absent && letter.has_copy() && !is_compacted && !self.args.trust_offsets;
        if may_be_aborted && !self.args.skip_missing {
            bail!(
                "offset {origin_offset} of {origin} has no record, probably because its transaction was aborted; to pass over such \
                 dead letters, add --skip-missing, or to send their copies, --trust-offsets"
            );
        }
        if letter.fate == Fate::Aborted || may_be_aborted {
            tracing::warn!("skipping offset {origin_offset} of {origin}, which has no committed record");
            return Ok(None);
        }
        if letter.is_doubtful() && !self.args.trust_offsets {
            bail!(
                "the record at offset {origin_offset} of {origin} is newer than its dead letter; unless the topic was \
                 created again, add --trust-offsets"
            );
        }
        let copy = (is_queue && letter.has_copy()).then_some(&letter.record);
        let Some(source) = letter.original.as_ref().or(copy).map(|record| record.get()) else {
            if self.args.skip_missing {
                return Ok(None);
            }
            let problem = if is_queue {
                format!(
                    "offset {origin_offset} of {origin} no longer has the record, and the dead letter has no copy"
                )
            } else {
                format!(
                    "the record came from {origin}, in which the group has no offset until a consumer reads it"
                )
            };
            bail!("{problem}; to pass over such dead letters, add --skip-missing");
        };

        let headers = letter.headers();
        let record =
            Record::to(&origin.topic).partition(origin.partition).key(source.key()).value(source.value());
        Ok(Some(self.producer.enqueue(record.headers(&headers)).await?))
    }

    async fn save(&self, name: &TopicPartition, next: i64) -> Result<()> {
        let group = self.args.progress_group();
        let saved = self.admin.alter_share_group_offsets(&group, singleton((name.clone(), next))).await;
        saved
            .and_then(|results| results.one())
            .with_context(|| format!("cannot save the progress in the group {group}"))
    }
}

async fn setting(admin: &Admin, kind: ConfigKind, name: &str, key: &str) -> Result<String> {
    let mut entries = admin.describe_configs([ConfigResource::new(kind, name)]).await?.one()?;
    Ok(entries.remove(key).and_then(|entry| entry.value).unwrap_or_default())
}
