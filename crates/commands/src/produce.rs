//! `klamm produce`: it stops at the first line that fails, and says which.

use std::collections::VecDeque;
use std::io::{IsTerminal, Read, Write};
use std::path::PathBuf;

use anyhow::{Context, Result, anyhow, bail};
use clap::Args;
use klamm_client::{Delivery, Error, Producer, Properties, Record, RecordMetadata, Transaction};

use crate::exit::{Interrupted, interruption, wrong_use};
use crate::format::{Fields, Format};
use crate::load::{Pace, rate};
use crate::progress::{self, Progress};
use crate::schemas::{Encoder, Formats, Sources};
use crate::session::{Options, Session, key_value, with_flags};
use crate::spec;

pub(crate) const EXAMPLES: &str = "\
Examples:
  echo hello | klamm produce greetings
  klamm produce orders -K : orders.txt             each line KEY:VALUE
  klamm produce photos -f '%s' a.jpg b.jpg         each file one record
  klamm produce orders --value-format avro         each line JSON, written by the schema of orders-value
  klamm consume a -o ..end --json | klamm produce b --json -p -1";

const SIGNAL_DELAY_MAX: std::time::Duration = std::time::Duration::from_millis(200);
const READ_BYTES: usize = 256 << 10;

#[derive(Args)]
pub struct Produce {
    topic: String,
    /// Read these in place of stdin.
    #[arg(value_name = "FILE")]
    files: Vec<PathBuf>,
    /// The key of all records that have none.
    #[arg(short, long)]
    key: Option<String>,
    /// What stands before this in a line is its key; a line without it has none.
    #[arg(short = 'K', long, value_name = "TEXT", group = "form")]
    key_separator: Option<String>,
    /// A header for all records.
    #[arg(short = 'H', long = "header", value_name = "NAME=VALUE", value_parser = key_value)]
    headers: Vec<(String, String)>,
    /// The partition of all records; -1 lets their keys decide, whatever the input says.
    #[arg(short, long, allow_negative_numbers = true)]
    partition: Option<i32>,
    /// Their time: 2026-01-31T12:00:00Z, milliseconds, or an age such as 2h.
    #[arg(long, value_name = "TIME", value_parser = spec::time_ms)]
    timestamp: Option<i64>,
    /// A key or value that is this text is null.
    #[arg(short = 'Z', long, value_name = "TEXT")]
    null: Option<String>,
    /// The input's form, as `klamm consume --format` has it: '%h\t%k\t%s\n'.
    #[arg(short, long, group = "form")]
    format: Option<Format>,
    /// The input is what `klamm consume --json` prints.
    #[arg(long, group = "form")]
    json: bool,
    /// none, gzip, snappy, lz4 or zstd.
    #[arg(short = 'z', long, value_name = "CODEC")]
    compression: Option<String>,
    /// Who must have a record before it counts: all, 1 or 0 [default: all]
    #[arg(long, allow_negative_numbers = true)]
    acks: Option<String>,
    /// All the input is one transaction.
    #[arg(long, value_name = "ID")]
    transactional_id: Option<String>,
    /// At most so many records a second.
    #[arg(long, value_parser = rate)]
    rate: Option<f64>,
    /// Print partition and offset of each record.
    #[arg(long)]
    print: bool,
    #[command(flatten)]
    formats: Formats,
    #[command(flatten)]
    sources: Sources,
    #[command(flatten)]
    pub(crate) options: Options,
}

enum Sink<'a> {
    Plain(&'a Producer),
    Transaction(&'a Transaction<'a>),
}

struct Feeder<'a> {
    args: &'a Produce,
    format: Format,
    encoders: Vec<Encoder>,
    /// With the index of the file and the number of the line.
    unsettled: VecDeque<((usize, u64), Delivery)>,
    pace: Pace,
    line_bytes_max: usize,
    prints_json: bool,
    /// Each line is JSON, so an empty one is not a record.
    skips_blank_lines: bool,
    progress: Progress,
    written_count: u64,
    last_written: (usize, u64),
}

pub(crate) async fn run(args: Produce, session: &mut Session) -> Result<()> {
    // A name that is misspelt shall not be found after half the input is sent.
    for path in args.files.iter().filter(|path| *path != "-") {
        path.metadata().map_err(|error| {
            wrong_use(format!(
                "cannot read the file {}: {error}; records come from files or from stdin",
                path.display()
            ))
        })?;
    }
    let flags = [
        ("compression.type", &args.compression),
        ("acks", &args.acks),
        ("transactional.id", &args.transactional_id),
    ];
    let defaults =
        Properties::new().set("batch.size", READ_BYTES).set("linger.ms", 5).and(&session.properties);
    let properties = with_flags(defaults, flags.map(|(key, value)| (key, value.as_deref())));
    let mut format =
        args.format.clone().unwrap_or_else(|| Format::lines(args.key_separator.as_deref(), args.json));
    format.null = args.null.clone().map(String::into_bytes);
    // JSON makes six bytes of one.
    let line_bytes_max = properties
        .get("max.request.size")
        .and_then(|it| it.parse().ok())
        .unwrap_or(0_usize)
        .saturating_mul(6)
        .max(64 << 20);
    let encoders = match args.formats.schemas(&properties).await? {
        Some(schemas) => schemas.encoders(&args.topic, &args.sources).await?,
        None => Vec::new(),
    };
    if args.formats.readable && encoders.is_empty() && !args.json {
        return Err(wrong_use("--readable is for --value-format, --key-format or --json"));
    }
    let has_json_values = encoders.iter().any(Encoder::is_for_values) && args.null.as_deref() != Some("");
    let is_typed = args.files.is_empty() && std::io::stdin().is_terminal();
    let mut feeder = Feeder {
        skips_blank_lines: args.json || has_json_values,
        progress: if is_typed { Progress::hidden() } else { session.progress("records written") },
        args: &args,
        format,
        encoders,
        unsettled: VecDeque::new(),
        pace: Pace::new(args.rate),
        line_bytes_max,
        prints_json: session.report.is_json,
        written_count: 0,
        last_written: (0, 0),
    };
    let builder = Producer::builder(&properties);
    if let Some(id) = properties.get("transactional.id").filter(|id| !id.is_empty()) {
        let mut producer = builder.connect_transactional(id).await?;
        let transaction = producer.begin().await?;
        if let Err(error) = feeder.feed(&Sink::Transaction(&transaction), session).await {
            transaction.abort().await.with_context(|| crate::exit::told(&error))?;
            return Err(error.context("the transaction is aborted"));
        }
        transaction.commit().await.map_err(Error::from)?;
    } else {
        let producer = builder.connect().await?;
        feeder.feed(&Sink::Plain(&producer), session).await?;
    }
    session.hint(format_args!(
        "wrote {} record{} to {}",
        feeder.written_count,
        if feeder.written_count == 1 { "" } else { "s" },
        args.topic
    ));
    Ok(())
}

impl Feeder<'_> {
    /// Whatever ends it, what was read before is settled.
    async fn feed(&mut self, sink: &Sink<'_>, session: &Session) -> Result<()> {
        if self.args.files.is_empty() && std::io::stdin().is_terminal() {
            session.hint("each line is a record; Ctrl-D ends");
        }
        let all = async {
            for file in 0..self.args.files.len().max(1) {
                self.feed_file(sink, file).await?;
            }
            // Ctrl-C ends whoever writes into the pipe too, and that end of the input may be here before the signal.
            if let Sink::Transaction(_) = sink {
                tokio::time::sleep(SIGNAL_DELAY_MAX).await;
            }
            Ok(())
        };
        let mut outcome = tokio::select! {
            biased;
            () = interruption() => Err(Interrupted.into()),
            outcome = all => outcome,
        };
        if let Sink::Plain(producer) = sink {
            // Each failure is told below, with its line.
            let _ = producer.flush().await;
        }
        while !self.unsettled.is_empty() {
            outcome = outcome.and(self.settle_first().await);
        }
        outcome.map_err(|error| match (self.written_count, sink) {
            (count @ 1.., Sink::Plain(_)) => error.context(format!(
                "stopped with {count} written, the last of {}",
                self.place(self.last_written)
            )),
            _ => error,
        })
    }

    async fn feed_file(&mut self, sink: &Sink<'_>, file: usize) -> Result<()> {
        let mut chunks = read_ahead(self.args.files.get(file).filter(|path| *path != "-").cloned());
        let (mut input, mut line, mut is_all) = (Vec::new(), 1, false);
        while !is_all {
            tokio::select! {
                biased;
                settled = self.settle_first(), if !self.unsettled.is_empty() => settled?,
                chunk = chunks.recv() => match chunk.transpose().with_context(|| self.place((file, line)))? {
                    Some(chunk) => input.extend_from_slice(&chunk),
                    None => is_all = true,
                },
            }
            self.settle_finished().await?;
            let mut rest = &input[..];
            while let Some((record, count)) = self
                .format
                .read(rest, is_all)
                .or_else(|problem| self.blank(rest, problem))
                .with_context(|| self.place((file, line)))?
            {
                if !(self.skips_blank_lines && rest[..count].trim_ascii().is_empty()) {
                    self.pace.next().await;
                    let delivery = self.send(sink, record).await.with_context(|| self.place((file, line)))?;
                    self.unsettled.push_back(((file, line), delivery));
                    if self.args.rate.is_some() {
                        self.settle_finished().await?;
                    }
                }
                (rest, line) = (&rest[count..], line + 1);
            }
            input.drain(..input.len() - rest.len());
            if input.len() > self.line_bytes_max {
                bail!(
                    "{}: it has no end within {} bytes, which is more than max.request.size allows",
                    self.place((file, line)),
                    input.len()
                );
            }
        }
        Ok(())
    }

    /// Among lines of JSON an empty one is nothing, not a fault.
    fn blank<'a>(&self, input: &[u8], problem: String) -> Result<Option<(Fields<'a>, usize)>> {
        let line = input
            .split_inclusive(|byte| *byte == b'\n')
            .next()
            .filter(|line| self.skips_blank_lines && line.trim_ascii().is_empty());
        line.map(|line| Some((Fields::default(), line.len()))).ok_or_else(|| anyhow!(problem))
    }

    async fn send<'a>(&'a self, sink: &Sink<'_>, mut fields: Fields<'a>) -> Result<Delivery> {
        let Produce { topic, key, headers, partition, timestamp, .. } = self.args;
        fields.key = fields.key.or(key.as_deref().map(|key| key.as_bytes().into()));
        self.encoders.iter().try_for_each(|encoder| encoder.encode(&mut fields))?;
        let own = fields.headers.iter().map(|(name, value)| (&**name, value.as_deref()));
        let headers: Vec<_> = own
            .chain(headers.iter().map(|(name, value)| (name.as_bytes(), Some(value.as_bytes()))))
            .collect();
        let record = Record::to(topic)
            .key(fields.key.as_deref())
            .value(fields.value.as_deref())
            .partition(partition.or(fields.partition).filter(|it| *it != -1))
            .timestamp(timestamp.or(fields.timestamp).filter(|it| *it != -1))
            .headers(&headers);
        match sink {
            Sink::Plain(producer) => Ok(producer.enqueue(record).await?),
            Sink::Transaction(transaction) => Ok(transaction.enqueue(record).await?),
        }
    }

    async fn settle_finished(&mut self) -> Result<()> {
        while self.unsettled.front_mut().is_some_and(|first| first.1.is_settled()) {
            self.settle_first().await?;
        }
        Ok(())
    }

    /// Cancel-safe.
    async fn settle_first(&mut self) -> Result<()> {
        let Some((place, delivery)) = self.unsettled.front_mut() else { return Ok(()) };
        let (place, result) = (*place, delivery.await);
        self.unsettled.pop_front();
        let written = result.map_err(|error| error.cause).with_context(|| self.place(place))?;
        (self.written_count, self.last_written) = (self.written_count + 1, place);
        self.progress.set(self.written_count);
        if self.args.print {
            let RecordMetadata { partition, offset, .. } = written;
            // The records matter more than who reads their offsets: a closed pipe ends nothing.
            let _ = progress::suspended(|| match self.prints_json {
                false => writeln!(std::io::stdout(), "{partition}\t{offset}"),
                true => writeln!(std::io::stdout(), r#"{{"partition":{partition},"offset":{offset}}}"#),
            });
        }
        Ok(())
    }

    fn place(&self, (file, line): (usize, u64)) -> String {
        self.args.files.get(file).map_or(String::new(), |path| format!("{}, ", path.display()))
            + &format!("line {line}")
    }
}

/// A file or stdin, by a thread: a read that waits cannot be interrupted.
pub(crate) fn read_ahead(path: Option<PathBuf>) -> tokio::sync::mpsc::Receiver<std::io::Result<Vec<u8>>> {
    let (sender, chunks) = tokio::sync::mpsc::channel(4);
    std::thread::spawn(move || {
        let read_all = || {
            let mut source: Box<dyn Read> = match path {
                Some(path) => Box::new(std::fs::File::open(path)?),
                None => Box::new(std::io::stdin()),
            };
            let mut buffer = vec![0; READ_BYTES];
            while let count @ 1.. = source.read(&mut buffer)?
                && sender.blocking_send(Ok(buffer[..count].to_vec())).is_ok()
            {}
            Ok(())
        };
        read_all().or_else(|error| sender.blocking_send(Err(error)))
    });
    chunks
}
