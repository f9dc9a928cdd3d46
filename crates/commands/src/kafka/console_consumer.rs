//! `kafka-console-consumer`. Like Kafka's tool, it exits with 0 after `--timeout-ms` and after a failed poll.
//!
//! **Invariant:** A record's offset is committed only after the record has been written to stdout or skipped
//! by `--skip-message-on-error`.

use std::io::Write;
use std::time::Duration;

use anyhow::{Result, ensure};
use klamm_client::{Class, ConsumedRecord, Consumer, Error, Position, Properties, Records, TopicPartition};

use super::connect::connect_with_retry;
use super::exception::Exception;
use super::offsets_formatter::OffsetsFormat;
use super::options::{Options, Syntax};
use super::print::{display_or, out};
use super::{Tool, java};
use crate::consume::rewind;
use crate::support::exit::{Interrupted, interruption, print_stderr, usage_error};

pub(super) const TOOL: Tool = Tool {
    name: "kafka-console-consumer",
    syntax: Syntax {
        deprecated: &[
            ("consumer-property", "command-property"),
            ("consumer.config", "command-config"),
            ("property", "formatter-property"),
        ],
        deprecation: "Option --OLD is deprecated and will be removed in a future version. Use --NEW instead.",
        ..Syntax::new("klamm consume", GRAMMAR)
    },
    failure_text: None,
    run: |options| Box::pin(run(options)),
};

const GRAMMAR: &str = "
    --topic NAME: the topic to read
    --include REGEX: read all topics that match
    --partition N: read only this partition
    --offset OFFSET: where to start in that partition; a number, earliest or latest
    --from-beginning: start at the first record if there is no committed offset
    --group ID: join this consumer group and commit offsets
    --max-messages N: exit after this many records
    --timeout-ms MS: exit if no record arrives for this long
    --isolation-level LEVEL: read_committed or read_uncommitted
    --command-property KEY=VALUE...: set a consumer property
    --formatter-property KEY=VALUE...: print.*, key.separator, line.separator, headers.separator, null.literal
    --formatter-config FILE: read formatter properties from a file
    --formatter CLASS: Kafka's DefaultMessageFormatter, NoOpMessageFormatter or OffsetsMessageFormatter
    --key-deserializer CLASS: one of Kafka's deserializers for text and numbers, applied to keys
    --value-deserializer CLASS: one of Kafka's deserializers for text and numbers, applied to values
    --skip-message-on-error: skip records that cannot be deserialized
    --enable-systest-events: print shutdown_complete on exit";

/// Returns the next records, or `None` if none arrive within `idle`. Keeps polling after retriable errors,
/// such as a topic that does not exist yet.
pub(super) async fn poll(consumer: &mut Consumer, idle: Duration) -> Result<Option<Records>, Error> {
    let next = async {
        loop {
            match consumer.poll().await {
                Err(error) if error.class() == Class::Retriable => print_stderr(format_args!("WARN {error}")),
                polled => return polled,
            }
        }
    };
    tokio::time::timeout(idle, next).await.unwrap_or(Ok(None))
}

async fn run(options: &Options) -> Result<()> {
    options.exactly_one(&["topic", "include"])?;
    options.only_with("topic", &["partition"])?;
    options.only_with("partition", &["offset"])?;
    options.excludes("offset", &["from-beginning"])?;
    options.excludes("partition", &["group"])?;

    let formatter = Formatter::new(options)?;
    let properties = properties(options)?;
    let start = start_position(options)?;

    let mut consumer = connect_with_retry(&properties, || Consumer::builder(&properties).connect()).await?;
    match (options.get("topic"), options.parsed("partition")?) {
        (Some(topic), Some(partition)) => {
            let topic_partition = TopicPartition::new(topic, partition);
            consumer.assign([topic_partition.clone()])?;
            consumer.seek(&topic_partition, start)?;
        }
        (Some(topic), None) => consumer.subscribe([topic])?,
        (None, _) => consumer.subscribe_matching(&options.required::<String>("include")?)?,
    }

    let mut count = 0;
    let outcome = tokio::select! {
        biased;
        () = interruption() => Err(Interrupted.into()),
        outcome = read(options, &mut consumer, &formatter, &mut count) => outcome,
    };

    if let Err(error) = consumer.close().await {
        print_stderr(format_args!("WARN could not commit the offsets: {error}"));
    }
    print_stderr(format_args!("Processed a total of {count} messages"));
    if options.has("enable-systest-events") {
        out!("shutdown_complete");
    }
    outcome
}

fn properties(options: &Options) -> Result<Properties> {
    let mut properties = options.client_properties(&[("client.id", "console-consumer")])?;
    let reset = options.has("from-beginning").then_some("earliest");
    for (option, key, required) in
        [("group", "group.id", options.get("group")), ("from-beginning", "auto.offset.reset", reset)]
    {
        let Some(required) = required else { continue };
        let configured = properties.get(key).unwrap_or(required);
        ensure!(
            configured == required,
            usage_error(format!("--{option} and {key}={configured} do not match"))
        );
        properties = properties.set(key, required);
    }
    Ok(options.with_overrides(properties, &[("isolation-level", "isolation.level")]))
}

fn start_position(options: &Options) -> Result<Position> {
    let default = if options.has("from-beginning") { "earliest" } else { "latest" };
    match &*options.get("offset").unwrap_or(default).to_lowercase() {
        "earliest" => Ok(Position::Beginning),
        "latest" => Ok(Position::End),
        text => (text.parse().ok().filter(|offset| *offset >= 0).map(Position::Offset))
            .ok_or_else(|| usage_error("--offset must be earliest, latest or a non-negative number")),
    }
}

async fn read(
    options: &Options,
    consumer: &mut Consumer,
    formatter: &Formatter,
    count: &mut u64,
) -> Result<()> {
    let limit =
        |name| options.parsed::<i64>(name).map(|parsed| parsed.and_then(|number| u64::try_from(number).ok()));
    let count_max = limit("max-messages")?.unwrap_or(u64::MAX);
    let idle = limit("timeout-ms")?.map_or(Duration::MAX, Duration::from_millis);

    let mut text = Vec::new();
    let mut outcome = Ok(());
    while *count < count_max && outcome.is_ok() {
        let polled = poll(consumer, idle).await;
        let Ok(Some(records)) = polled else {
            let timed_out =
                || Exception::new("common.errors.Timeout", "no record arrived within --timeout-ms");
            let exception = polled.as_ref().err().map_or_else(timed_out, Exception::from_client_error);
            print_stderr(format_args!(
                "ERROR Error processing message, terminating consumer process: {exception}"
            ));
            break;
        };

        let mut rest = records.iter().peekable();
        text.clear();
        while *count < count_max
            && let Some(record) = rest.peek()
        {
            let length = text.len();
            if let Err(error) = formatter.write(record, &mut text) {
                text.truncate(length);
                if !options.has("skip-message-on-error") {
                    outcome = Err(error);
                    break;
                }
                print_stderr(format_args!("ERROR Error processing message, skipping this message: {error}"));
            }
            *count += 1;
            rest.next();
        }

        if crate::support::terminal::print_stdout(&text).is_err() {
            print_stderr("Unable to write to standard out, closing consumer.");
            rewind(consumer, records.iter());
            break;
        }
        rewind(consumer, rest);
    }
    outcome
}

const BYTE_ARRAY: &str = "org.apache.kafka.common.serialization.ByteArrayDeserializer";

/// Converts bytes to text. Returns `None` if they have the wrong length for the type.
type Deserializer = fn(&[u8]) -> Option<String>;

fn deserializer(class: &str) -> Option<Deserializer> {
    Some(
        match class.strip_prefix("org.apache.kafka.common.serialization.")?.strip_suffix("Deserializer")? {
            "String" | "UUID" => |bytes| Some(String::from_utf8_lossy(bytes).into_owned()),
            "Short" => |bytes| Some(i16::from_be_bytes(bytes.try_into().ok()?).to_string()),
            "Integer" => |bytes| Some(i32::from_be_bytes(bytes.try_into().ok()?).to_string()),
            "Long" => |bytes| Some(i64::from_be_bytes(bytes.try_into().ok()?).to_string()),
            "Float" => |bytes| Some(java::double(f32::from_be_bytes(bytes.try_into().ok()?))),
            "Double" => |bytes| Some(java::double(f64::from_be_bytes(bytes.try_into().ok()?))),
            _ => return None,
        },
    )
}

struct Formatter {
    offsets: Option<OffsetsFormat>,
    /// The fields to print, in order.
    fields: Vec<(&'static str, Option<Deserializer>)>,
    key_separator: String,
    line_separator: String,
    headers_separator: String,
    null_literal: String,
}

impl Formatter {
    fn new(options: &Options) -> Result<Self> {
        let unsupported_class = |class| options.unsupported_error(class, "Java classes cannot be loaded");
        let offsets = options.get("formatter").and_then(OffsetsFormat::of_class);
        let names: &[_] = match options.get("formatter") {
            None | Some("org.apache.kafka.tools.consumer.DefaultMessageFormatter") => {
                &["timestamp", "partition", "offset", "delivery", "epoch", "headers", "key", "value"]
            }
            Some("org.apache.kafka.tools.consumer.NoOpMessageFormatter") => &[],
            Some(_) if offsets.is_some() => &[],
            Some(class) => return Err(unsupported_class(class)),
        };

        let properties = options.with_overrides(
            options.properties("formatter-config", "formatter-property")?,
            &[("key-deserializer", "key.deserializer"), ("value-deserializer", "value.deserializer")],
        );
        if let Some((key, _)) = properties.iter().find(|(key, _)| key.contains(".deserializer.")) {
            return Err(options.unsupported_error(key, "deserializers cannot be configured"));
        }

        let mut fields = Vec::new();
        for &name in names {
            if java::boolean(&properties, &format!("print.{name}")).unwrap_or(name == "value") {
                // Kafka prints the array's address for this class, which is never what the user wants.
                let class =
                    properties.get(&format!("{name}.deserializer")).filter(|class| *class != BYTE_ARRAY);
                fields.push((
                    name,
                    class
                        .map(|class| deserializer(class).ok_or_else(|| unsupported_class(class)))
                        .transpose()?,
                ));
            }
        }

        Ok(Self {
            offsets,
            fields,
            key_separator: display_or(properties.get("key.separator"), "\t"),
            line_separator: display_or(properties.get("line.separator"), "\n"),
            headers_separator: display_or(properties.get("headers.separator"), ","),
            null_literal: display_or(properties.get("null.literal"), "null"),
        })
    }

    fn write(&self, record: &ConsumedRecord<'_>, text: &mut Vec<u8>) -> Result<()> {
        if let Some(offsets) = self.offsets {
            text.extend(offsets.format(record.key(), record.value())?.as_bytes());
        }

        for (&(name, deserializer), number) in self.fields.iter().zip(1..) {
            match name {
                "value" => self.write_bytes(record.value(), deserializer, text)?,
                "key" => self.write_bytes(record.key(), deserializer, text)?,
                "timestamp" if record.is_log_append_time() => {
                    write!(text, "LogAppendTime:{}", record.timestamp())?
                }
                "timestamp" => write!(text, "CreateTime:{}", record.timestamp())?,
                "partition" => write!(text, "Partition:{}", record.partition())?,
                "offset" => write!(text, "Offset:{}", record.offset())?,
                "delivery" => text.extend(b"Delivery:NOT_PRESENT"),
                // Kafka's tool prints no epoch, whatever the record has.
                "epoch" => text.extend(b"Epoch:NOT_PRESENT"),
                _ if record.headers().len() == 0 => text.extend(b"NO_HEADERS"),
                _ => {
                    for (index, (name, value)) in record.headers().enumerate() {
                        let separator = if index == 0 { "" } else { &self.headers_separator };
                        text.extend([separator.as_bytes(), name, b":"].into_iter().flatten());
                        self.write_bytes(value, deserializer, text)?;
                    }
                }
            }

            let end = if number == self.fields.len() { &self.line_separator } else { &self.key_separator };
            text.extend(end.as_bytes());
        }
        Ok(())
    }

    fn write_bytes(
        &self,
        bytes: Option<&[u8]>,
        deserializer: Option<Deserializer>,
        text: &mut Vec<u8>,
    ) -> Result<()> {
        if let Some((bytes, deserialize)) = bytes.zip(deserializer) {
            let wrong_length = || {
                Exception::new(
                    "common.errors.Serialization",
                    format!("a value of {} bytes has the wrong length for this number type", bytes.len()),
                )
            };
            text.extend(deserialize(bytes).ok_or_else(wrong_length)?.as_bytes());
        } else {
            text.extend(bytes.unwrap_or(self.null_literal.as_bytes()));
        }
        Ok(())
    }
}
