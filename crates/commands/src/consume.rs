//! `klamm consume`.
//!
//! **Invariant:** in a group, what is committed has been written to stdout, passed over by `--grep`, or named as
//! unreadable.

use std::collections::BTreeMap;
use std::io::Write;
use std::os::fd::AsFd;
use std::time::Duration;

use anyhow::Result;
use clap::Args;
use klamm_client::{
    ConsumedRecord, Consumer, Error, Event, Partitions, Position, Properties, Records, TopicPartition,
};
use tokio::time::Instant;

use crate::exit::{interruption, told, wrong_use};
use crate::format::{Fields, Format};
use crate::schemas::{Formats, Schemas};
use crate::session::{Options, Selection, Session, partitions_of, with_flags};
use crate::spec::{self, Range, Spec};

pub(crate) const EXAMPLES: &str = "\
Examples:
  klamm consume greetings                          follow what comes
  klamm consume greetings --from-beginning -e      all that is there, then end
  klamm consume orders -o -10                      the last ten of each partition, then follow
  klamm consume orders -o @2h..@1h --grep o-17 -f '%p %o %k: %s\\n'
  klamm consume orders --value-format avro         as JSON, by the schema that each record names
  klamm consume orders -g billing                  as a member of a group, which remembers";

/// A first assignment may be empty while other members still give partitions up, which takes them a heartbeat or two.
const EMPTY_HANDED: Duration = Duration::from_secs(12);

/// After so long without a record, who reads up to an end asks whether the brokers are there.
const SILENCE: Duration = Duration::from_secs(2);

#[derive(Args)]
pub struct Consume {
    #[arg(value_name = "TOPIC", required = true)]
    topics: Vec<String>,
    /// Begin at the first record, not at the end; in a group only where it has no offset.
    #[arg(long, conflicts_with = "offset")]
    from_beginning: bool,
    /// Where to begin: beginning, end, N, -N before the end, @TIME (2026-01-31T12:00:00Z, milliseconds, 2h); FROM..TO ends before TO.
    #[arg(short, long, value_name = "SPEC", allow_hyphen_values = true)]
    offset: Option<Range>,
    /// End where the partitions ended at the start.
    #[arg(short, long)]
    exit: bool,
    /// End after so many records.
    #[arg(short = 'n', long, value_name = "N")]
    max_records: Option<u64>,
    /// Be a member of this group: begin at its offsets, and commit.
    #[arg(short, long)]
    group: Option<String>,
    /// Only these partitions.
    #[arg(short, long = "partition", value_name = "N", value_delimiter = ',', conflicts_with = "regex")]
    partitions: Vec<i32>,
    /// The topics are regular expressions for whole names.
    #[arg(short, long)]
    regex: bool,
    /// Only records whose key, value or a header's value has a match.
    #[arg(long, value_name = "REGEX")]
    grep: Option<regex::bytes::Regex>,
    /// End after so long without a record, such as 5s.
    #[arg(long, value_name = "DURATION", value_parser = spec::duration)]
    idle: Option<Duration>,
    /// Print keys, with this behind them.
    #[arg(short = 'K', long, value_name = "TEXT", group = "form")]
    key_separator: Option<String>,
    /// %t topic, %p partition, %o offset, %k key, %s value, %h headers, %T timestamp, %K %S sizes; {hex}, {base64} or {json} after %k %s %h.
    #[arg(short, long, group = "form")]
    format: Option<Format>,
    /// A line of JSON for each record, with all that it has.
    #[arg(long, group = "form")]
    json: bool,
    /// Print this for a null key or value, in place of nothing.
    #[arg(short = 'Z', long, value_name = "TEXT")]
    null: Option<String>,
    /// read_committed leaves aborted and open transactions out [default: read_uncommitted]
    #[arg(long, value_name = "LEVEL")]
    isolation_level: Option<String>,
    #[command(flatten)]
    formats: Formats,
    #[command(flatten)]
    pub(crate) options: Options,
}

struct Reader {
    args: Consume,
    consumer: Consumer,
    format: Format,
    schemas: Option<Schemas>,
    /// Without std's buffer, which looks for line ends.
    stdout: std::fs::File,
    text: Vec<u8>,
    records_left: u64,
    /// Of each partition that it ever had.
    ends: BTreeMap<TopicPartition, i64>,
    unfinished: Partitions,
    is_placed: bool,
}

pub(crate) async fn run(mut args: Consume, session: &mut Session) -> Result<()> {
    let defaults = Properties::new()
        .set("allow.auto.create.topics", false)
        .set("metadata.max.age.ms", 10_000)
        .set("max.poll.records", 2_000);
    let flags = [
        ("group.id", args.group.as_deref()),
        ("isolation.level", args.isolation_level.as_deref()),
        ("auto.offset.reset", (args.from_beginning || args.offset.is_some()).then_some("earliest")),
    ];
    let properties = with_flags(defaults.and(&session.properties), flags);
    args.group = properties.get("group.id").filter(|id| !id.is_empty()).map(str::to_owned);
    if args.group.is_some() && args.offset.is_some() {
        return Err(wrong_use(
            "a group begins at its offsets: leave --offset or --group out, or move them by klamm group reset",
        ));
    }
    args.exit |= args.offset.is_some_and(|range| range.to.is_some());
    let mut format = args
        .format
        .clone()
        .unwrap_or_else(|| Format::lines(args.key_separator.as_deref(), args.json || session.report.is_json));
    format.null = args.null.clone().map(String::into_bytes);
    let schemas = args.formats.schemas(&properties)?;
    let (consumer, stdout) = (
        Consumer::builder(&properties).connect().await?,
        std::io::stdout().as_fd().try_clone_to_owned()?.into(),
    );
    let records_left = args.max_records.unwrap_or(u64::MAX);
    let mut reader = Reader {
        args,
        consumer,
        format,
        schemas,
        stdout,
        text: Vec::new(),
        records_left,
        ends: BTreeMap::new(),
        unfinished: Partitions::new(),
        is_placed: false,
    };
    reader.subscribe().await?;
    if properties.get("auto.offset.reset").is_none() {
        let start =
            if reader.args.group.is_some() { "the group's offsets, or else the end" } else { "the end" };
        session.hint(format_args!("reading from {start}; --from-beginning shows what is there already"));
    }
    let (handle, interrupted) = (reader.consumer.handle(), interruption());
    tokio::spawn(async move {
        interrupted.await;
        handle.stop();
    });
    let read = reader.read(session).await;
    session.report.has_done_any = reader.records_left < records_left;
    reader.consumer.close().await?;
    read
}

impl Reader {
    async fn subscribe(&mut self) -> Result<()> {
        let Consume { topics, partitions, regex, .. } = &self.args;
        if *regex {
            return self.consumer.subscribe_matching(&topics.join("|")).map_err(wrong_use);
        }
        let selections: Vec<_> = topics
            .iter()
            .map(|topic| Selection { topic: topic.clone(), partitions: partitions.clone() })
            .collect();
        let selected = partitions_of(&self.consumer.admin(), &selections).await?;
        if partitions.is_empty() {
            return Ok(self.consumer.subscribe(topics)?);
        }
        self.consumer.assign(selected.clone())?;
        self.place(selected).await
    }

    async fn read(&mut self, session: &mut Session) -> Result<()> {
        let idle = self.args.idle;
        let idle_end = || Instant::now().checked_add(idle?);
        // To join a group is not to be idle.
        let mut deadline = idle_end().filter(|_| !self.args.partitions.is_empty());
        while self.records_left > 0 {
            let event = self.next(deadline).await;
            let mut patience = None;
            match event {
                Ok(None) => break,
                Ok(Some(Event::Records(records))) => self.print(&records, session).await?,
                Ok(Some(Event::Assigned(new))) => {
                    self.place(new).await?;
                    let is_waiting = self.args.group.is_some() && self.consumer.assignment().is_empty();
                    patience = (self.args.exit && self.unfinished.is_empty()).then_some(if is_waiting {
                        EMPTY_HANDED
                    } else {
                        Duration::ZERO
                    });
                }
                Ok(Some(Event::Revoking(gone) | Event::Lost(gone))) => {
                    self.unfinished = &self.unfinished - &gone
                }
                Ok(Some(Event::Ended(at))) if self.unfinished.remove(&at) && self.unfinished.is_empty() => {
                    break;
                }
                Ok(Some(_)) => {}
                Err(ref error @ Error::Corrupt { ref partition, next_offset, .. }) => {
                    session.report.fail(partition, error);
                    self.consumer.seek(partition, Position::Offset(next_offset))?;
                }
                Err(error) => return Err(error.into()),
            }
            deadline = patience.map(|patience| Instant::now() + patience).or_else(idle_end);
        }
        Ok(())
    }

    /// `None` at the deadline. Who is to end must not take a broker that is gone for a topic that is quiet.
    async fn next(&mut self, deadline: Option<Instant>) -> Result<Option<Event>, Error> {
        loop {
            let Some(until) = deadline.or(self.args.exit.then(|| Instant::now() + SILENCE)) else {
                return self.consumer.next().await;
            };
            if let Ok(event) = tokio::time::timeout_at(until, self.consumer.next()).await {
                return event;
            }
            self.consumer.admin().offsets(self.consumer.assignment(), Position::End).await?.all()?;
            if deadline.is_some() {
                return Ok(None);
            }
        }
    }

    /// Gives partitions their beginning, once, and their end.
    async fn place(&mut self, assigned: Partitions) -> Result<()> {
        let (admin, new) = (
            self.consumer.admin(),
            assigned.iter().filter(|at| !self.ends.contains_key(at)).cloned().collect::<Partitions>(),
        );
        // All of a partition that was made while reading is new.
        let is_late = self.args.group.is_none() && std::mem::replace(&mut self.is_placed, true);
        if let Some(from) =
            is_late.then_some(Spec::At(Position::Beginning)).or(self.args.offset.map(|range| range.from))
        {
            for (at, offset) in from.resolve(&admin, &new).await? {
                self.consumer.seek(&at, Position::Offset(offset))?;
            }
        }
        self.ends.extend(new.iter().map(|at| (at.clone(), i64::MAX)));
        if self.args.exit {
            let to = self.args.offset.and_then(|range| range.to).unwrap_or(Spec::At(Position::End));
            self.ends.extend(to.resolve(&admin, &new).await?);
            assigned.iter().try_for_each(|at| self.consumer.end_at(at, self.ends[at]))?;
        }
        self.unfinished.extend(assigned);
        Ok(())
    }

    async fn print(&mut self, records: &Records, session: &mut Session) -> Result<()> {
        let (mut rest, mut failure) = (records.iter(), None);
        self.text.clear();
        while self.records_left > 0
            && let Some(record) = rest.next()
        {
            let mut fields = fields(&record);
            if let Some(schemas) = &self.schemas {
                match schemas.decode(&mut fields).await {
                    Ok(Ok(())) => {}
                    Ok(Err(why)) => {
                        let (partition, offset) = (record.topic_partition().clone(), record.offset());
                        let error = Error::Record { partition, offset, reason: told(&why) };
                        session.report.fail_in_stream(record.topic_partition(), &error);
                        continue;
                    }
                    Err(error) => {
                        failure = Some((record, error));
                        break;
                    }
                }
            }
            let headers = fields.headers.iter().map(|header| &header.1);
            let mut parts = [&fields.key, &fields.value].into_iter().chain(headers).flatten();
            if self.args.grep.as_ref().is_none_or(|grep| parts.any(|part| grep.is_match(part))) {
                self.format.write(&fields, &mut self.text);
                self.records_left -= 1;
            }
        }
        if let Err(error) = self.stdout.write_all(&self.text) {
            unread(&mut self.consumer, records.iter());
            return Err(error.into());
        }
        let (failed, error) = failure.unzip();
        unread(&mut self.consumer, failed.into_iter().chain(rest));
        error.map_or(Ok(()), Err)
    }
}

/// Takes the consumer back to the first of these in each partition, so that they are not committed.
pub(crate) fn unread<'a>(consumer: &mut Consumer, records: impl Iterator<Item = ConsumedRecord<'a>>) {
    let mut seen = Partitions::new();
    for record in records.filter(|record| seen.insert(record.topic_partition().clone())) {
        // Nothing is committed for a partition that is lost.
        let _ = consumer.seek(record.topic_partition(), Position::Offset(record.offset()));
    }
}

fn fields<'a>(record: &ConsumedRecord<'a>) -> Fields<'a> {
    Fields {
        topic: record.topic(),
        partition: Some(record.partition()),
        offset: record.offset(),
        timestamp: Some(record.timestamp()),
        key: record.key().map(Into::into),
        value: record.value().map(Into::into),
        headers: record.headers().map(|(name, value)| (name.into(), value.map(Into::into))).collect(),
    }
}
