//! `klamm produce`. It stops at the first line that fails, and reports which line that was.

mod habits;

use std::collections::VecDeque;
use std::io::{IsTerminal, Read, Write};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, Result, bail};
use clap::Args;
use klamm_admin::format::{Format, ReadError, RecordFields, TextDecoder};
use klamm_admin::records::RecordPart;
use klamm_client::{
    Admin, Delivery, Error, ErrorCode, Producer, Properties, Record, RecordMetadata, Transaction,
};

use self::habits::Habits;
use crate::advice;
use crate::exit::{Interrupted, interruption, usage_error};
use crate::load::{Pacer, parse_rate};
use crate::numbers::Numbers;
use crate::progress::{self, Progress};
use crate::report::counted;
use crate::scheduled::{Timing, require_schedule};
use crate::schemas::{Encoder, SchemaFormats, SchemaSources};
use crate::session::{Options, Session, key_value, warn_of_unknown_modifiers, with_flags};
use crate::spec;

pub(crate) const EXAMPLES: &str = "\
Examples:
  echo hello | klamm produce greetings
  klamm produce orders -K : orders.txt             read each line as KEY:VALUE
  klamm produce orders -K ';' --csv orders.csv     read two columns that a spreadsheet has saved
  klamm produce photos -f '%s' a.jpg b.jpg         send each file as one record
  klamm produce orders --value-format avro         encode each line of JSON with the schema of orders-value
  klamm produce mail --delay 10m                   deliver each record in ten minutes
  klamm consume a -o ..end --json --isolation-level read_committed | klamm produce b --json -p -1";

const SIGNAL_DELAY_MAX: std::time::Duration = std::time::Duration::from_millis(200);
const READ_BYTES: usize = 256 << 10;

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
    /// Convert text from Windows: remove a byte order mark and carriage returns, and turn UTF-16 and
    /// Windows-1252 into UTF-8.
    #[arg(long)]
    text: bool,
    /// Like --text, for a file from a spreadsheet: also remove the quotes of cells, and skip empty rows and a
    /// header such as key,value. Give the separator with -K.
    #[arg(long)]
    csv: bool,
    /// Skip this many lines at the start of each input, such as a title or a header.
    #[arg(long, value_name = "LINES", default_value_t = 0, hide_default_value = true)]
    skip: u64,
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
    format: Format,
    encoders: Vec<Encoder>,
    numbers: Numbers,
    /// Whether the input is converted to UTF-8 with line feeds.
    converts_text: bool,
    habits: Habits,
    /// The number of partitions before the first record, if it is known.
    partition_count: Option<i32>,
    /// The highest partition that the input has named.
    highest_partition: Option<i32>,
    /// The unacknowledged records, each with its file index and line number.
    in_flight: VecDeque<((usize, u64), Delivery)>,
    pacer: Pacer,
    line_bytes_max: usize,
    prints_json: bool,
    /// Set if each line must have JSON, a number or a key, in which case a blank line is not a record.
    skips_blank_lines: bool,
    progress: Progress,
    written_count: u64,
    last_written: (usize, u64),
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

    if args.timing.is_set() {
        require_schedule(&session.admin().await?, &args.topic).await?;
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
    format.has_quoted_cells = args.csv;
    if args.text || args.csv {
        format.remove_carriage_returns();
    }
    if args.skip > 0 && format.line_end().is_none() {
        return Err(usage_error("--skip needs a format whose records end with a line feed"));
    }
    warn_of_unknown_modifiers(&format);
    // JSON escaping can expand one byte to six.
    let line_bytes_max = properties
        .get("max.request.size")
        .and_then(|value| value.parse().ok())
        .unwrap_or(0_usize)
        .saturating_mul(6)
        .max(64 << 20);

    let numbers = args.formats.numbers();
    args.sources.check_unused_for(&numbers)?;
    args.formats.check_registry_is_used()?;
    let encoders = match args.formats.schemas(&properties).await? {
        Some(schemas) => schemas.encoders(&args.topic, &args.sources).await?,
        None => Vec::new(),
    };
    if args.formats.readable && encoders.is_empty() && !args.json {
        return Err(usage_error("--readable requires --value-format, --key-format or --json"));
    }

    let has_json_values = encoders.iter().any(Encoder::is_for_values) && args.null.as_deref() != Some("");
    // A line that is all JSON means the same in any encoding.
    let is_all_json = args.json || has_json_values && args.key_separator.is_none() && args.format.is_none();
    let converts_text = args.text || args.csv || is_all_json;
    let is_interactive = args.files.is_empty() && std::io::stdin().is_terminal();
    let needs_text = numbers.has(RecordPart::Value) && args.null.as_deref() != Some("")
        || args.text && format.separator().is_some();
    let mut sender = InputSender {
        skips_blank_lines: args.json || has_json_values || needs_text,
        progress: if is_interactive { Progress::hidden() } else { session.progress("records written") },
        args: &args,
        habits: Habits::new(&format, converts_text),
        format,
        encoders,
        numbers,
        converts_text,
        partition_count: None,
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
        sender.inspect_topic(&Admin::connect(&producer).await?, session).await;
        let transaction = producer.begin().await?;
        if let Err(error) = sender.send_input(&Sink::Transaction(&transaction), session).await {
            transaction.abort().await.with_context(|| crate::exit::format_error(&error))?;
            return Err(error.context("the transaction was aborted"));
        }
        transaction.commit().await.map_err(Error::from)?;
    } else {
        let producer = builder.connect().await?;
        sender.inspect_topic(&Admin::connect(&producer).await?, session).await;
        sender.send_input(&Sink::Plain(&producer), session).await?;
    }
    if let Some(warning) = sender.habits.missing_separator().filter(|_| args.key_separator.is_some()) {
        tracing::warn!("{warning}");
    }

    let (verb, preposition) = if args.timing.is_set() { ("scheduled", "for") } else { ("wrote", "to") };
    session.hint(format_args!(
        "{verb} {} {preposition} {}",
        counted(sender.written_count, "record"),
        args.topic
    ));
    Ok(())
}

impl InputSender<'_> {
    /// Counts the partitions. A topic that does not exist is named, because a broker would create it silently.
    async fn inspect_topic(&mut self, admin: &Admin, session: &Session) {
        let topic = &self.args.topic;
        match admin.describe_topics([topic]).await.and_then(|results| results.one()) {
            Ok(description) => self.partition_count = Some(description.partitions.len() as i32),
            Err(error) if error.code() == Some(ErrorCode::UNKNOWN_TOPIC_OR_PARTITION) => {
                let text = format!(
                    "the topic {topic} does not exist yet, so the first record creates it if the cluster allows that"
                );
                let names = advice::topic_names(admin).await.unwrap_or_default();
                match advice::similar_name(topic, &names) {
                    Some(similar) => tracing::warn!("{text}; did you mean {similar}?"),
                    None => session.hint(text),
                }
            }
            Err(_) => {}
        }
    }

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

        let lacks_partition = self.highest_partition >= Some(self.partition_count.unwrap_or(1));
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
        let mut chunks = read_ahead(self.args.files.get(file).filter(|path| *path != "-").cloned());
        let mut input = Vec::new();
        let mut decoder = TextDecoder::default();
        decoder.is_lossless = !(self.args.text || self.args.csv);
        let mut line = 1;
        let mut has_records = false;
        let mut is_eof = false;
        while !is_eof {
            tokio::select! {
                biased;
                settled = self.await_oldest(), if !self.in_flight.is_empty() => settled?,
                chunk = chunks.recv() => {
                    let chunk = chunk.transpose().with_context(|| self.describe_position((file, line)))?;
                    is_eof = chunk.is_none();
                    let chunk = chunk.unwrap_or_default();
                    if self.converts_text { decoder.decode(&chunk, is_eof, &mut input) } else { input.extend(chunk) }
                }
            }
            self.collect_finished().await?;

            let mut rest = &input[..];
            while let Some((record, count)) = self
                .read(rest, is_eof, has_records, line)
                .with_context(|| self.describe_position((file, line)))?
            {
                if let Some(record) = record {
                    has_records = true;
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
                rest = &rest[count..];
                line += 1;
            }

            input.drain(..input.len() - rest.len());
            if input.len() > self.line_bytes_max {
                bail!(
                    "{}: no record delimiter was found in {} bytes, which is too long for \
                     max.request.size",
                    self.describe_position((file, line)),
                    input.len()
                );
            }
        }

        if decoder.has_guessed {
            tracing::warn!(
                "the input is not in UTF-8, and was read as Windows-1252; convert any other encoding with iconv"
            );
        }
        Ok(())
    }

    /// Parses the next line, and returns its size. It has no record if it is skipped. Returns `None` if it is incomplete.
    fn read<'a>(
        &mut self,
        input: &'a [u8],
        is_eof: bool,
        has_records: bool,
        number: u64,
    ) -> Result<Option<(Option<RecordFields<'a>>, usize)>> {
        let first_line = || input.split_inclusive(|byte| *byte == b'\n').next().unwrap_or_default();
        if number <= self.args.skip {
            let is_complete = first_line().ends_with(b"\n") || is_eof && !input.is_empty();
            return Ok(is_complete.then(|| (None, first_line().len())));
        }

        let Some(parsed) = self.format.read(input, is_eof).transpose() else { return Ok(None) };
        let line = parsed.as_ref().map_or_else(|_| first_line(), |(_, count)| &input[..*count]);
        if self.skips_blank_lines && line.trim_ascii().is_empty()
            || self.habits.is_filler(line, !has_records)?
        {
            return Ok(Some((None, line.len())));
        }

        // A habit often explains why the line cannot be parsed.
        for habit in self.habits.inspect(line, number - self.args.skip) {
            tracing::warn!("{habit}");
        }
        let (record, count) = parsed.map_err(|error| match error {
            ReadError::MissingLiteral { .. } if self.args.csv => {
                anyhow::anyhow!("{error}; check the separator, and leave out a title with --skip LINES")
            }
            _ => error.into(),
        })?;
        self.habits.note_key(&record, line);
        Ok(Some((Some(record), count)))
    }

    async fn send<'a>(&'a self, sink: &Sink<'_>, mut fields: RecordFields<'a>) -> Result<Delivery> {
        let Produce { topic, key, headers, partition, timestamp, .. } = self.args;
        fields.key = fields.key.or(key.as_deref().map(|key| key.as_bytes().into()));
        self.encoders.iter().try_for_each(|encoder| encoder.encode(&mut fields))?;
        self.numbers.encode(&mut fields)?;

        let record_headers = fields.headers.iter().map(|(name, value)| (&**name, value.as_deref()));
        let headers: Vec<_> = record_headers
            .chain(headers.iter().map(|(name, value)| (name.as_bytes(), Some(value.as_bytes()))))
            .collect();
        let record = Record::to(topic)
            .key(fields.key.as_deref())
            .value(fields.value.as_deref())
            .partition(partition.or(fields.partition).filter(|index| *index != -1))
            .timestamp(timestamp.or(fields.timestamp).filter(|timestamp_ms| *timestamp_ms != -1))
            .headers(&headers);
        let record = self.args.timing.apply(record);
        match sink {
            Sink::Plain(producer) => Ok(producer.enqueue(record).await?),
            Sink::Transaction(transaction) => Ok(transaction.enqueue(record).await?),
        }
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

/// Reads a file, or stdin if `path` is `None`, on a separate thread, because a blocking read cannot be
/// interrupted.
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
