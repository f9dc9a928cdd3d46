//! `klamm produce`. It stops at the first line that fails, and reports which line that was.

mod input;
mod records;
mod settings;

use std::collections::VecDeque;
use std::io::{IsTerminal, Write};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, Result, bail};
use clap::Args;
use klamm_admin::format::{Format, RecordFields};
use klamm_admin::keys::{KeyFormat, Miss, StoredKeys};
use klamm_admin::records::RecordPart;
use klamm_client::{
    Admin, Delivery, Error, ErrorCode, Producer, Properties, Record, RecordMetadata, Transaction,
};
use klamm_util::text::{Encoding, UTF_8};

pub(crate) use self::input::read_ahead;
use self::input::{READ_BYTES, Text};
use self::records::{Records, Shape};
use self::settings::{Retention, Settings};
use crate::scheduled::{Timing, require_schedule};
use crate::support::advice;
use crate::support::exit::{Interrupted, interruption, usage_error};
use crate::support::load::{Pacer, parse_rate};
use crate::support::numbers::Numbers;
use crate::support::progress::{self, Progress};
use crate::support::report::counted;
use crate::support::schemas::{Encoder, SchemaFormats, SchemaSources};
use crate::support::session::{Options, Session, key_value, warn_of_unknown_modifiers, with_flags};
use crate::support::spec;
use crate::support::terminal::is_pipe;

pub(crate) const EXAMPLES: &str = "\
Examples:
  echo hello | klamm produce greetings
  klamm produce orders -K : orders.txt             read each line as KEY:VALUE
  klamm produce orders -K ';' --csv orders.csv     read two columns that a spreadsheet has saved
  klamm produce photos -f '%s' a.jpg b.jpg         send each file as one record
  klamm produce orders --value-format avro         encode each line of JSON with the schema of orders-value
  klamm produce mail --delay 10m                   deliver each record in ten minutes
  klamm consume a -o ..end --json | klamm produce b --json -p -1";

const SIGNAL_DELAY_MAX: std::time::Duration = std::time::Duration::from_millis(200);

#[derive(Args)]
pub struct Produce {
    topic: String,
    /// Read these files instead of stdin.
    #[arg(value_name = "FILE")]
    files: Vec<PathBuf>,
    /// The key for records that have none.
    #[arg(short, long)]
    key: Option<String>,
    /// Use the part of each line before TEXT as its key. A line without TEXT has no key.
    #[arg(short = 'K', long, value_name = "TEXT", group = "form")]
    key_separator: Option<String>,
    /// Add this header to every record.
    #[arg(short = 'H', long = "header", value_name = "NAME=VALUE", value_parser = key_value)]
    headers: Vec<(String, String)>,
    /// Send all records to this partition. With -1, partition by key and ignore any partition in the input.
    #[arg(short, long, allow_negative_numbers = true)]
    partition: Option<i32>,
    /// The timestamp for all records: 2026-01-31T12:00:00Z, epoch milliseconds, or an age such as 2h.
    #[arg(long, value_name = "TIME", value_parser = spec::time_ms)]
    timestamp: Option<i64>,
    #[command(flatten)]
    timing: Timing,
    /// Treat a key or value that equals TEXT as null.
    #[arg(short = 'Z', long, value_name = "TEXT")]
    null: Option<String>,
    /// The input format, as for `klamm consume --format`, for example: '%h\t%k\t%s\n'.
    #[arg(short, long, group = "form")]
    format: Option<Format>,
    /// Read the format that `klamm consume --json` prints.
    #[arg(long, group = "form")]
    json: bool,
    /// Read the input of -f as text too, without a byte order mark and with any line ends. Otherwise, -f keeps all bytes.
    #[arg(long)]
    text: bool,
    /// The encoding of text that has no byte order mark, such as windows-1252 or utf-16le [default: utf-8]
    #[arg(long, value_name = "NAME", value_parser = encoding)]
    encoding: Option<&'static Encoding>,
    /// Read a file from a spreadsheet: remove the quotes of cells, and skip empty rows and a header such as
    /// key,value. Give the separator with -K.
    #[arg(long, conflicts_with = "json")]
    csv: bool,
    /// The number of lines before the first record of each input, such as a title or a header.
    #[arg(long, value_name = "LINES")]
    skip: Option<u64>,
    /// Write records whose timestamps are older than the topic's retention, which soon deletes them.
    #[arg(long)]
    accept_expired: bool,
    /// The compression codec: none, gzip, snappy, lz4 or zstd.
    #[arg(short = 'z', long, value_name = "CODEC")]
    compression: Option<String>,
    /// The acknowledgements to wait for: all, 1 or 0 [default: all]
    #[arg(long, allow_negative_numbers = true)]
    acks: Option<String>,
    /// Send all input in one transaction, using this transactional ID.
    #[arg(long, value_name = "ID")]
    transactional_id: Option<String>,
    /// Send at most this many records per second.
    #[arg(long, value_parser = parse_rate)]
    rate: Option<f64>,
    /// Print the partition and offset of each record.
    #[arg(long)]
    print: bool,
    #[command(flatten)]
    formats: SchemaFormats,
    #[command(flatten)]
    sources: SchemaSources,
    #[command(flatten)]
    pub(crate) options: Options,
}

enum Sink<'a> {
    Plain(&'a Producer),
    Transaction(&'a Transaction<'a>),
}

struct InputSender<'a> {
    args: &'a Produce,
    shape: &'a Shape,
    text: Option<Text>,
    encoders: Vec<Encoder>,
    numbers: Numbers,
    topic: Topic,
    /// The highest partition that the input has named.
    highest_partition: Option<i32>,
    /// The unacknowledged records, each with its file index and line number.
    in_flight: VecDeque<((usize, u64), Delivery)>,
    pacer: Pacer,
    line_bytes_max: usize,
    prints_json: bool,
    progress: Progress,
    written_count: u64,
    last_written: (usize, u64),
}

/// What is known about the topic before the first record.
#[derive(Default)]
struct Topic {
    partition_count: Option<i32>,
    retention: Option<Retention>,
    keys: Option<StoredKeys>,
    /// Whether the user has chosen how keys are placed.
    has_chosen_partitioner: bool,
}

pub(crate) async fn run(args: Produce, session: &mut Session) -> Result<()> {
    // Check all files first, so that a misspelled name is not discovered after half the input has been sent.
    for path in args.files.iter().filter(|path| *path != "-") {
        path.metadata().map_err(|error| {
            usage_error(format!(
                "cannot read the file {}: {error}; records are read from files or from stdin, as in: echo hello | klamm produce {}",
                path.display(),
                args.topic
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
    // A separator can only be found in text if it is text itself.
    let has_text_separator =
        format.separator().is_none_or(|bytes| str::from_utf8(bytes).is_ok() && !bytes.contains(&0));
    let is_text =
        args.text || args.csv || args.encoding.is_some() || args.format.is_none() && has_text_separator;
    if is_text {
        format.remove_carriage_returns();
    }
    if args.skip > Some(0) && format.line_end().is_none() {
        return Err(usage_error("--skip needs a format whose records end with a line feed"));
    }
    let cell_separator = format.cell_separator().filter(|_| args.csv);
    if args.csv && cell_separator.is_none() {
        return Err(usage_error(
            "--csv needs lines with one ASCII character between all fields, such as -K ';'",
        ));
    }
    warn_of_unknown_modifiers(&format);
    // JSON escaping can expand one byte to six.
    let line_bytes_max = properties
        .get("max.request.size")
        .and_then(|value| value.parse().ok())
        .unwrap_or(0_usize)
        .saturating_mul(6)
        .max(64 << 20);

    if !args.formats.detected_parts().is_empty() {
        return Err(usage_error("the format auto is only for consume; name the format to write"));
    }
    let numbers = args.formats.numbers();
    args.sources.check_unused_for(&numbers)?;
    args.formats.check_registry_is_used()?;
    let schemas = args.formats.schemas(&properties).await?;

    let admin = session.admin().await?;
    if args.timing.is_set() {
        require_schedule(&admin, &args.topic).await?;
    }
    let topic = Topic::inspect(&args, &format, &admin, session).await;
    drop(admin);

    let stored_key_id = topic.keys.as_ref().and_then(StoredKeys::schema_id);
    let encoders = match schemas {
        Some(schemas) => schemas.encoders(&args.topic, &args.sources, stored_key_id).await?,
        None => Vec::new(),
    };
    if args.formats.readable && encoders.is_empty() && !args.json {
        return Err(usage_error("--readable requires --value-format, --key-format or --json"));
    }

    let has_typed_values = encoders.iter().any(Encoder::is_for_values) || numbers.has(RecordPart::Value);
    let shape = Shape {
        // If each line must have JSON, a number or a key, a blank one is not a record.
        skips_blank_lines: args.json
            || has_typed_values && args.null.as_deref() != Some("")
            || is_text && format.separator().is_some(),
        format,
        cell_separator,
        has_keyed_lines: args.key_separator.is_some(),
        has_json_keys: encoders.iter().any(|encoder| !encoder.is_for_values()),
        is_text,
        skipped_lines: args.skip,
    };
    let is_interactive = args.files.is_empty() && std::io::stdin().is_terminal();
    let mut sender = InputSender {
        progress: if is_interactive { Progress::hidden() } else { session.progress("records written") },
        args: &args,
        shape: &shape,
        text: is_text.then(|| Text { encoding: args.encoding.unwrap_or(UTF_8), keeps_line_ends: args.csv }),
        encoders,
        numbers,
        topic,
        highest_partition: None,
        in_flight: VecDeque::new(),
        pacer: Pacer::new(args.rate),
        line_bytes_max,
        prints_json: session.report.is_json,
        written_count: 0,
        last_written: (0, 0),
    };

    let builder = Producer::builder(&properties);
    if let Some(id) = properties.get("transactional.id").filter(|id| !id.is_empty()) {
        let mut producer = builder.connect_transactional(id).await?;
        let transaction = producer.begin().await?;
        if let Err(error) = sender.send_input(&Sink::Transaction(&transaction), session).await {
            transaction.abort().await.with_context(|| crate::support::exit::format_error(&error))?;
            return Err(error.context("the transaction was aborted"));
        }
        transaction.commit().await.map_err(Error::from)?;
    } else {
        let producer = builder.connect().await?;
        sender.send_input(&Sink::Plain(&producer), session).await?;
    }

    let (verb, preposition) = if args.timing.is_set() { ("scheduled", "for") } else { ("wrote", "to") };
    session.hint(format_args!(
        "{verb} {} {preposition} {}",
        counted(sender.written_count, "record"),
        args.topic
    ));
    Ok(())
}

fn encoding(name: &str) -> Result<&'static Encoding, &'static str> {
    Encoding::for_label_no_replacement(name.as_bytes())
        .ok_or("use a name that browsers know, such as utf-8, utf-16le, windows-1252 or shift_jis")
}

impl Topic {
    /// A topic that does not exist is named, because a broker would create it silently.
    async fn inspect(args: &Produce, format: &Format, admin: &Admin, session: &Session) -> Self {
        let name = &args.topic;
        let described = admin.describe_topics([name]).await.and_then(|results| results.one());
        if described.as_ref().is_err_and(|error| error.code() == Some(ErrorCode::UNKNOWN_TOPIC_OR_PARTITION))
        {
            let text = format!(
                "the topic {name} does not exist yet, so the first record creates it if the cluster allows that"
            );
            let names = advice::topic_names(admin).await.unwrap_or_default();
            match advice::similar_name(name, &names) {
                Some(similar) => tracing::warn!("{text}; did you mean {similar}?"),
                None => session.hint(text),
            }
        }
        let description = described.ok();

        let has = |letter| args.json || format.letters().any(|other| other == letter);
        let has_keys = (has('k') || args.key.is_some()) && description.is_some();
        let checks_times = (has('T') || args.timestamp.is_some()) && !args.accept_expired;
        let settings = match has_keys || checks_times {
            true => Settings::fetch(admin, name, description.is_some()).await,
            false => Settings::default(),
        };

        let may_have_tombstones = args.null.is_some() || has('S');
        let mut keys = None;
        if let Some(description) = &description
            && has_keys
            && settings.is_compacted().unwrap_or(may_have_tombstones)
        {
            keys = Some(StoredKeys::fetch(admin, description, may_have_tombstones).await);
        }
        Self {
            partition_count: description.map(|description| description.partitions.len() as i32),
            retention: settings.retention().filter(|_| checks_times),
            keys,
            has_chosen_partitioner: ["partitioner", "partitioner.class"]
                .iter()
                .any(|key| session.properties.get(key).is_some()),
        }
    }
}

impl InputSender<'_> {
    /// Sends all input. However the input ends, this waits for the outcome of every record that was already
    /// read.
    async fn send_input(&mut self, sink: &Sink<'_>, session: &Session) -> Result<()> {
        if self.args.files.is_empty() && std::io::stdin().is_terminal() {
            session.hint("each line is sent as one record; press Ctrl-D to finish");
        }

        let is_stopping = AtomicBool::new(false);
        let send_all = async {
            for file in 0..self.args.files.len().max(1) {
                self.send_file(sink, file, &is_stopping).await?;
            }
            // Ctrl-C also stops the process that writes to the pipe, so the end of the input may arrive
            // before the signal. Waiting briefly avoids committing an interrupted transaction.
            if let Sink::Transaction(_) = sink {
                tokio::time::sleep(SIGNAL_DELAY_MAX).await;
            }
            Ok(())
        };
        let mut outcome = until_interrupted(send_all, &is_stopping).await;

        if let Sink::Plain(producer) = sink {
            // Each failure is reported below, together with its line.
            let _ = producer.flush().await;
        }
        while !self.in_flight.is_empty() {
            outcome = outcome.and(self.await_oldest().await);
        }

        let lacks_partition = self.highest_partition >= Some(self.topic.partition_count.unwrap_or(1));
        if outcome.is_err() && lacks_partition && self.args.partition.is_none() {
            tracing::warn!(
                "the input names partitions that {} may not have; create it with enough, or add -p -1 to partition by key",
                self.args.topic
            );
        }

        outcome.map_err(|error| match (self.written_count, sink) {
            (count @ 1.., Sink::Plain(_)) => error.context(format!(
                "stopped with {count} written, the last from {}",
                self.describe_position(self.last_written)
            )),
            _ => error,
        })
    }

    async fn send_file(&mut self, sink: &Sink<'_>, file: usize, is_stopping: &AtomicBool) -> Result<()> {
        let path = self.args.files.get(file).filter(|path| *path != "-");
        let is_named_table =
            path.and_then(|path| path.extension()).is_some_and(|end| end.eq_ignore_ascii_case("csv"));
        let mut records = Records::new(self.shape, is_named_table);
        let mut chunks = read_ahead(path.cloned(), self.text);
        let mut input = Vec::new();
        let mut is_eof = false;
        while !is_eof {
            let mut may_end_record = false;
            tokio::select! {
                biased;
                settled = self.await_oldest(), if !self.in_flight.is_empty() => settled?,
                chunk = chunks.recv() => {
                    let chunk = chunk.transpose().with_context(|| self.describe_position((file, records.line)))?;
                    is_eof = chunk.is_none();
                    let chunk = chunk.unwrap_or_default();
                    // Parsing a long line again for each of its chunks would take quadratic time.
                    may_end_record = is_eof
                        || self.shape.format.line_end().is_none()
                        || input.ends_with(b"\r")
                        || memchr::memchr2(b'\n', b'\r', &chunk).is_some();
                    input.extend(chunk);
                }
            }
            self.collect_finished().await?;

            // A program that dies in the middle of a line closes its pipe like one that has finished.
            let is_cut = is_eof
                && self.shape.format.line_end().is_some()
                && input.last().is_some_and(|last| !b"\r\n".contains(last));
            if is_cut && path.is_none() && matches!(sink, Sink::Transaction(_)) && is_pipe(std::io::stdin()) {
                bail!(
                    "the input may have been cut off, because its last line has no end; end it with a line feed"
                );
            }

            let mut rest = &input[..];
            while may_end_record
                && let Some((record, count)) = records
                    .read(rest, is_eof)
                    .with_context(|| self.describe_position((file, records.line)))?
            {
                if let Some(record) = record {
                    let line = records.line;
                    self.highest_partition = self.highest_partition.max(record.partition);
                    self.pacer.next().await;
                    if is_stopping.load(Ordering::Relaxed) {
                        return Err(Interrupted.into());
                    }
                    let delivery = self
                        .send(sink, record)
                        .await
                        .with_context(|| self.describe_position((file, line)))?;
                    self.in_flight.push_back(((file, line), delivery));
                    if self.args.rate.is_some() {
                        self.collect_finished().await?;
                    }
                }
                records.advance(&rest[..count]);
                rest = &rest[count..];
            }

            input.drain(..input.len() - rest.len());
            if input.len() > self.line_bytes_max {
                bail!(
                    "{}: no record delimiter was found in {} bytes, which is too long for \
                     max.request.size",
                    self.describe_position((file, records.line)),
                    input.len()
                );
            }
        }
        Ok(())
    }

    async fn send<'a>(&'a self, sink: &Sink<'_>, mut fields: RecordFields<'a>) -> Result<Delivery> {
        let Produce { topic, key, headers, partition, timestamp, .. } = self.args;
        fields.key = fields.key.or(key.as_deref().map(|key| key.as_bytes().into()));
        self.encoders.iter().try_for_each(|encoder| encoder.encode(&mut fields))?;
        self.numbers.encode(&mut fields)?;

        let timestamp = timestamp.or(fields.timestamp).filter(|timestamp_ms| *timestamp_ms != -1);
        if let Some((retention, timestamp_ms)) = self.topic.retention.as_ref().zip(timestamp) {
            retention.check(timestamp_ms)?;
        }
        let mut partition = partition.or(fields.partition).filter(|index| *index != -1);
        if let Some((stored, key)) = self.topic.keys.as_ref().zip(fields.key.as_deref()) {
            if fields.value.is_none() {
                self.check_tombstone(stored, key, partition.is_some())?;
            }
            // A tombstone goes where its key is, whatever partitioner the user has chosen.
            if fields.value.is_none() || !self.topic.has_chosen_partitioner {
                partition = partition.or_else(|| stored.partition(key));
            }
        }

        let record_headers = fields.headers.iter().map(|(name, value)| (&**name, value.as_deref()));
        let headers: Vec<_> = record_headers
            .chain(headers.iter().map(|(name, value)| (name.as_bytes(), Some(value.as_bytes()))))
            .collect();
        let record = Record::to(topic)
            .key(fields.key.as_deref())
            .value(fields.value.as_deref())
            .partition(partition)
            .timestamp(timestamp)
            .headers(&headers);
        let record = self.args.timing.apply(record);
        match sink {
            Sink::Plain(producer) => Ok(producer.enqueue(record).await?),
            Sink::Transaction(transaction) => Ok(transaction.enqueue(record).await?),
        }
    }

    fn check_tombstone(&self, stored: &StoredKeys, key: &[u8], has_partition: bool) -> Result<()> {
        let format = match self.encoders.iter().any(|encoder| !encoder.is_for_values()) {
            true => KeyFormat::Schema,
            false if self.numbers.has(RecordPart::Key) => KeyFormat::Number,
            false => KeyFormat::AsGiven,
        };
        let Err(miss) = stored.check_tombstone(key, format) else { return Ok(()) };

        let advice = match miss {
            Miss::Schema(_) if self.args.sources.key_schema_id.is_some() && has_partition => return Ok(()),
            Miss::Schema(_) => "name the key's schema with --key-schema-id, and its partition with -p",
            _ if has_partition => return Ok(()),
            Miss::Unreadable(_) if self.topic.has_chosen_partitioner => return Ok(()),
            Miss::Unreadable(_) => "name its partitioner with -X partitioner=NAME, or its partition with -p",
            Miss::Partition => {
                "find it with klamm consume -o ..end -f '%p %k\\n', and name each of its partitions with -p"
            }
            Miss::Format => "correct --key-format, or name its partition with -p if the key is right",
        };
        bail!("this tombstone could miss its key, because {miss}; {advice}")
    }

    async fn collect_finished(&mut self) -> Result<()> {
        while self.in_flight.front_mut().is_some_and(|(_, delivery)| delivery.is_settled()) {
            self.await_oldest().await?;
        }
        Ok(())
    }

    /// Waits for the oldest unacknowledged record. This method is cancel safe.
    async fn await_oldest(&mut self) -> Result<()> {
        let Some((position, delivery)) = self.in_flight.front_mut() else { return Ok(()) };
        let position = *position;
        let result = delivery.await;
        self.in_flight.pop_front();
        let written =
            result.map_err(|error| error.cause).with_context(|| self.describe_position(position))?;
        self.written_count += 1;
        self.last_written = position;
        self.progress.set(self.written_count);
        if self.args.print {
            let RecordMetadata { partition, offset, .. } = written;
            // Write errors are ignored. Sending the records matters more than printing their offsets, so a
            // closed pipe must not stop the command.
            let _ = progress::suspended(|| match self.prints_json {
                false => writeln!(std::io::stdout(), "{partition}\t{offset}"),
                true => writeln!(std::io::stdout(), r#"{{"partition":{partition},"offset":{offset}}}"#),
            });
        }
        Ok(())
    }

    fn describe_position(&self, (file, line): (usize, u64)) -> String {
        self.args.files.get(file).map_or(String::new(), |path| format!("{}, ", path.display()))
            + &format!("line {line}")
    }
}

/// Runs `sending` until a signal arrives, and then polls it once more with `is_stopping` set. The producer may yield after it
/// has accepted a record, which would otherwise be written but not counted.
async fn until_interrupted(
    sending: impl Future<Output = Result<()>>,
    is_stopping: &AtomicBool,
) -> Result<()> {
    let mut sending = std::pin::pin!(sending);
    tokio::select! {
        biased;
        () = interruption() => is_stopping.store(true, Ordering::Relaxed),
        outcome = &mut sending => return outcome,
    }

    tokio::select! {
        biased;
        _ = sending => {}
        () = std::future::ready(()) => {}
    }
    Err(Interrupted.into())
}
