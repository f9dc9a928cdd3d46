//! `kafka-console-producer`. Like Kafka's tool, it reports a failed record and continues, unless `--sync` is
//! given.

use std::io::IsTerminal;

use anyhow::{Result, ensure};
use klamm_client::{BatchReport, Class, Error, Header, Producer, Properties, Record};
use regex::bytes::Regex;

use super::connect::connect_with_retry;
use super::exception::Exception;
use super::options::{Options, Syntax};
use super::print::{out, write};
use super::{Tool, java};
use crate::produce::read_ahead;
use crate::support::exit::{Interrupted, interruption, print_stderr};

pub(super) const TOOL: Tool = Tool {
    name: "kafka-console-producer",
    syntax: Syntax {
        deprecated: &[
            ("producer-property", "command-property"),
            ("producer.config", "command-config"),
            ("property", "reader-property"),
        ],
        deprecation: "Warning: --OLD is deprecated and will be removed in a future version. Use --NEW instead.",
        ..Syntax::new("klamm produce", GRAMMAR)
    },
    failure_text: None,
    run: |options| Box::pin(run(options)),
};

const GRAMMAR: &str = "
    --topic NAME: the topic to write the lines of stdin to
    --sync: wait for each record, and stop at the first failure
    --reader-property KEY=VALUE...: parse.key, key.separator, parse.headers, headers.*, null.marker, ignore.error
    --reader-config FILE: read reader properties from a file
    --line-reader CLASS: only Kafka's LineMessageReader is supported
    --command-property KEY=VALUE...: set a producer property
    --compression-codec [CODEC]: compression.type; gzip if no value is given
    --batch-size BYTES: batch.size
    --max-partition-memory-bytes BYTES: batch.size; deprecated
    --message-send-max-retries N: retries
    --retry-backoff-ms MS: retry.backoff.ms
    --timeout MS: linger.ms
    --request-required-acks ACKS: acks
    --request-timeout-ms MS: request.timeout.ms
    --metadata-expiry-ms MS: metadata.max.age.ms
    --max-block-ms MS: max.block.ms
    --max-memory-bytes BYTES: buffer.memory
    --socket-buffer-size BYTES: send.buffer.bytes";

const KEYS_BY_OPTION: &[(&str, &str)] = &[
    ("batch-size", "batch.size"),
    ("max-partition-memory-bytes", "batch.size"),
    ("message-send-max-retries", "retries"),
    ("retry-backoff-ms", "retry.backoff.ms"),
    ("timeout", "linger.ms"),
    ("request-required-acks", "acks"),
    ("request-timeout-ms", "request.timeout.ms"),
    ("metadata-expiry-ms", "metadata.max.age.ms"),
    ("max-block-ms", "max.block.ms"),
    ("max-memory-bytes", "buffer.memory"),
    ("socket-buffer-size", "send.buffer.bytes"),
];

/// The maximum line length, which bounds memory use for input without line breaks. It is above the 100 MiB
/// that brokers accept in one request.
const LINE_BYTES_MAX: usize = 256 << 20;

async fn run(options: &Options) -> Result<()> {
    let topic: String = options.required("topic")?;
    if options.get("line-reader").is_some_and(|class| class != "org.apache.kafka.tools.LineMessageReader") {
        return Err(options.unsupported_error("--line-reader", "Java classes cannot be loaded"));
    }
    if options.has("max-partition-memory-bytes") {
        out!(
            "Warning: --max-partition-memory-bytes is deprecated and will be removed in Apache Kafka 5.0. \
             Use --batch-size instead."
        );
    }

    let reader = LineReader::new(&options.properties("reader-config", "reader-property")?)?;
    let mut properties = options
        .with_overrides(options.client_properties(&[("client.id", "console-producer")])?, KEYS_BY_OPTION);
    if let Some(codec) = options.get("compression-codec") {
        properties = properties.set("compression.type", if codec.is_empty() { "gzip" } else { codec });
    }

    let report = |batch: &BatchReport| {
        if let Err(error) = batch.result() {
            print_send_error(&batch.partition().topic, batch.record_count(), &error.cause);
        }
    };
    let producer =
        connect_with_retry(&properties, || Producer::builder(&properties).on_delivery(report).connect())
            .await?;

    let send = async |line: &[u8], number| {
        let ParsedLine { headers, key, value } = reader.read(line, number)?;
        match producer.enqueue(Record::to(&topic).key(key).value(value).headers(&headers)).await {
            queued if options.has("sync") => {
                queued?.await.map_err(|error| error.cause)?;
            }
            Err(error) if error.class() == Class::Fatal && error.code().is_none() => return Err(error.into()),
            Err(error) => print_send_error(&topic, 1, &error),
            Ok(_) => {}
        }
        Ok(())
    };

    let outcome = tokio::select! {
        outcome = each_line(send) => outcome,
        () = interruption() => Err(Interrupted.into()),
    };

    // `report` has already printed each failure.
    let _ = producer.flush().await;
    outcome
}

fn print_send_error(topic: &str, record_count: usize, error: &Error) {
    print_stderr(format_args!(
        "ERROR Error when sending message to topic {topic} ({record_count} of them): {}",
        Exception::from_client_error(error)
    ));
}

/// Calls `handle` for each line of stdin. As in Java, a line ends with `\n`, `\r` or `\r\n`.
async fn each_line(handle: impl AsyncFn(&[u8], u64) -> Result<()>) -> Result<()> {
    let is_interactive = std::io::stdin().is_terminal() && std::io::stdout().is_terminal();
    let mut chunks = read_ahead(None, None);
    let mut line = Vec::new();
    let mut number = 1;
    let mut last_terminator = b'\n';

    loop {
        if is_interactive {
            write(">");
        }
        let Some(chunk) = chunks.recv().await.transpose()? else { break };

        let mut start = 0;
        for end in memchr::memchr2_iter(b'\n', b'\r', &chunk) {
            line.extend_from_slice(&chunk[start..end]);
            if !(line.is_empty() && [last_terminator, chunk[end]] == *b"\r\n") {
                handle(&line, number).await?;
                number += 1;
            }
            line.clear();
            start = end + 1;
            last_terminator = chunk[end];
        }

        line.extend_from_slice(&chunk[start..]);
        ensure!(line.len() <= LINE_BYTES_MAX, "line {number} is longer than {LINE_BYTES_MAX} bytes");
    }
    if line.is_empty() { Ok(()) } else { handle(&line, number).await }
}

/// Splits a line into headers, key and value.
struct LineReader {
    /// `None` if lines have no headers.
    headers_delimiter: Option<String>,
    /// `None` if lines have no key.
    key_separator: Option<String>,
    headers_separator: Regex,
    headers_key_separator: String,
    null_marker: Option<String>,
    ignores_errors: bool,
}

#[derive(Debug, PartialEq)]
struct ParsedLine<'a> {
    headers: Vec<Header<'a>>,
    key: Option<&'a [u8]>,
    value: Option<&'a [u8]>,
}

impl LineReader {
    fn new(properties: &Properties) -> Result<Self> {
        let is_on = |key| java::boolean(properties, key) == Some(true);
        let separators = [
            ("key.separator", "\t"),
            ("headers.delimiter", "\t"),
            ("headers.separator", ","),
            ("headers.key.separator", ":"),
        ]
        .map(|(key, default)| properties.get(key).unwrap_or(default));
        let [key_separator, headers_delimiter, headers_separator, headers_key_separator] = separators;
        let null_marker = properties.get("null.marker");

        ensure!(
            headers_delimiter != headers_separator
                && headers_delimiter != headers_key_separator
                && headers_separator != headers_key_separator,
            "headers.delimiter, headers.separator and headers.key.separator may not be equal"
        );
        ensure!(
            null_marker.is_none_or(|marker| !separators.contains(&marker)),
            "null.marker and a separator may not be equal"
        );

        Ok(Self {
            headers_delimiter: is_on("parse.headers").then(|| headers_delimiter.to_owned()),
            key_separator: is_on("parse.key").then(|| key_separator.to_owned()),
            headers_separator: Regex::new(headers_separator)?,
            headers_key_separator: headers_key_separator.to_owned(),
            null_marker: null_marker.map(str::to_owned),
            ignores_errors: is_on("ignore.error"),
        })
    }

    fn read<'a>(&self, line: &'a [u8], number: u64) -> Result<ParsedLine<'a>> {
        let split = |text: &'a [u8], separator: Option<&str>, what| match separator
            .map(|separator| (memchr::memmem::find(text, separator.as_bytes()), separator.len()))
        {
            Some((Some(index), length)) => Ok(Some((&text[..index], &text[index + length..]))),
            Some((None, _)) if !self.ignores_errors => {
                let line = String::from_utf8_lossy(line);
                Err(Exception::new(
                    "common.Kafka",
                    format!("No {what} found on line number {number}: '{line}'"),
                ))
            }
            _ => Ok(None),
        };

        let unless_null = |text: &'a [u8]| {
            self.null_marker.as_ref().is_none_or(|marker| marker.as_bytes() != text).then_some(text)
        };
        let (block, rest) = split(line, self.headers_delimiter.as_deref(), "headers delimiter")?.unzip();
        let (key, value) =
            split(rest.unwrap_or(line), self.key_separator.as_deref(), "key separator")?.unzip();

        let mut pairs: Vec<_> = block
            .and_then(unless_null)
            .iter()
            .flat_map(|block| self.headers_separator.split(block))
            .collect();
        // Java's `String.split` drops trailing empty strings.
        while pairs.len() > 1 && pairs.pop_if(|pair| pair.is_empty()).is_some() {}
        let header = |pair| {
            let (name, value) =
                split(pair, Some(&self.headers_key_separator), "header key separator")?.unzip();
            ensure!(name.and_then(unless_null) == name, "line {number}: the name of a header cannot be null");
            Ok((name.unwrap_or(pair), value.and_then(unless_null)))
        };

        Ok(ParsedLine {
            headers: pairs.into_iter().map(header).collect::<Result<_>>()?,
            key: key.and_then(unless_null),
            value: unless_null(value.or(rest).unwrap_or(line)),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_headers_keys_and_null_markers() {
        let properties =
            Properties::new().set("parse.key", true).set("parse.headers", true).set("null.marker", "N");
        let strict = LineReader::new(&properties).unwrap();
        assert_eq!(
            strict.read(b"a:1:2,b:N,\tN\tv\tw", 1).unwrap(),
            ParsedLine { headers: vec![(b"a", Some(b"1:2")), (b"b", None)], key: None, value: Some(b"v\tw") }
        );
        assert!(
            strict
                .read(b"a:1\tv", 7)
                .unwrap_err()
                .to_string()
                .contains("No key separator found on line number 7")
        );
        let lenient = LineReader::new(&properties.set("ignore.error", true)).unwrap();
        assert_eq!(
            lenient.read(b"v", 1).unwrap(),
            ParsedLine { headers: Vec::new(), key: None, value: Some(b"v") }
        );
    }
}
