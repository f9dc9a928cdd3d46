//! Decides what happens to a record that cannot be decoded, processed or produced.

use std::fmt;
use std::sync::Arc;

use crate::record::{Headers, RecordOrigin, SourceRecord, TaskId};

/// The beginning of the names of a dead letter's own headers.
const HEADER_PREFIX: &[u8] = b"__streams.errors.";
/// The largest key or header value that a shortened dead letter keeps in full.
const SHORT_BYTES_MAX: usize = 250;

/// The step in which a record failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// The key or value of an input record could not be decoded, or its timestamp is negative.
    Deserialization,
    /// A closure or processor returned an error or panicked.
    Processing,
    /// An output record could not be encoded, is too large, or was refused by the broker. This includes a row that
    /// its changelog topic would refuse.
    Production,
}

impl fmt::Display for Stage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Deserialization => "deserialization",
            Self::Processing => "processing",
            Self::Production => "production",
        })
    }
}

/// A handler's response to a [`Failure`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Stops the application. The record is processed again after a restart.
    Fail,
    /// Skips the record, and writes it to the dead-letter topic if there is one. Anything that was stored or
    /// forwarded for the record before the failure stays.
    Continue,
}

/// A record that has failed. It is passed to the handler that was set with
/// [`StreamsConnector::on_failure`](crate::StreamsConnector::on_failure).
#[derive(Debug)]
#[non_exhaustive]
pub struct Failure<'a> {
    /// The step that failed.
    pub stage: Stage,
    /// The error. Use `downcast_ref` to check for one of your own types.
    pub cause: &'a (dyn std::error::Error + Send + Sync + 'static),
    /// The name of the node.
    pub node: Option<&'a str>,
    /// The task.
    pub task: Option<TaskId>,
    /// The place of the input record that led to the failure, if it is known.
    pub origin: Option<&'a RecordOrigin>,
    /// That input record. It is `None` if the failure came later than the record's own processing, for example in
    /// a punctuation or when a cache was flushed.
    pub source: Option<&'a SourceRecord>,
    /// The output record, if the broker has refused it or its topic does not exist.
    pub refused: Option<&'a RefusedRecord>,
}

/// An output record that could not be written.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct RefusedRecord {
    /// The topic to which it was sent.
    pub topic: String,
    /// The record, with its key and value encoded.
    pub record: SourceRecord,
}

impl Failure<'_> {
    /// Returns the dead letter for this failure. It has the time of its writing, because its topic could refuse the
    /// record's own time, or delete the letter at once.
    pub(crate) fn dead_letter(&self, now_ms: i64) -> SourceRecord {
        SourceRecord {
            key: self.source.and_then(|source| source.key.clone()),
            value: self.source.and_then(|source| source.value.clone()),
            timestamp: now_ms,
            headers: self.dead_letter_headers(),
        }
    }

    /// Returns Java's headers (KIP-1034), followed by those that only this library writes.
    fn dead_letter_headers(&self) -> Headers {
        let mut headers = self.source.map(|source| source.headers.clone()).unwrap_or_default();
        let causes =
            std::iter::successors(Some(self.cause as &dyn std::error::Error), |cause| cause.source());
        let causes: Vec<String> = causes.map(shortened).collect();
        headers.push("__streams.errors.exception", self.stage.to_string());
        headers.push("__streams.errors.message", &causes[0]);
        headers.push("__streams.errors.stacktrace", causes.join("\nCaused by: "));
        if let Some(RecordOrigin { partition, offset }) = self.origin {
            headers.push("__streams.errors.topic", &*partition.topic);
            headers.push("__streams.errors.partition", partition.partition.to_string());
            headers.push("__streams.errors.offset", offset.to_string());
        }

        if let Some(source) = self.source {
            headers.push("__streams.errors.timestamp", source.timestamp.to_string());
        }
        if let Some(RefusedRecord { topic, record }) = self.refused {
            headers.push("__streams.errors.output.topic", topic);
            headers.push("__streams.errors.output.timestamp", record.timestamp.to_string());
            if let Some(key) = &record.key {
                headers.push("__streams.errors.output.key", key);
            }
            // Without the input, this is the only copy of the data.
            if let Some(value) = record.value.as_ref().filter(|_| self.source.is_none()) {
                headers.push("__streams.errors.output.value", value);
            }
        }
        headers
    }
}

/// Returns the replacement for a dead letter that is too large. Its headers still say where to find the record.
pub(crate) fn shorten_dead_letter(letter: &SourceRecord) -> SourceRecord {
    let headers = letter.headers.iter().filter_map(|(name, value)| {
        let value = value?;
        let kept = match name.strip_prefix(HEADER_PREFIX)? {
            b"message" | b"stacktrace" => {
                let text = str::from_utf8(value).ok()?;
                &value[..text.floor_char_boundary(SHORT_BYTES_MAX)]
            }
            _ => value,
        };
        (kept.len() <= SHORT_BYTES_MAX).then_some((name, Some(kept)))
    });
    SourceRecord {
        key: letter.key.clone().filter(|key| key.len() <= SHORT_BYTES_MAX),
        value: None,
        timestamp: letter.timestamp,
        headers: headers.collect(),
    }
}

/// Returns the start of an error's message. A message may quote the whole record, which would make the dead letter
/// several times as large.
fn shortened(error: &dyn std::error::Error) -> String {
    const MESSAGE_BYTES_MAX: usize = 2_000;
    let mut message = error.to_string();
    message.truncate(message.floor_char_boundary(MESSAGE_BYTES_MAX));
    message
}

pub(crate) type Handler = Arc<dyn Fn(&Failure<'_>) -> Decision + Send + Sync>;

/// The application's policy for failures.
#[derive(Clone)]
pub(crate) struct FailurePolicy {
    pub(crate) deserialization: Decision,
    pub(crate) processing: Decision,
    pub(crate) production: Decision,
    /// Replaces the three decisions.
    pub(crate) handler: Option<Handler>,
    pub(crate) dead_letter_topic: Option<String>,
}

impl FailurePolicy {
    /// Returns whether anything would look at the input of a record that a broker refuses.
    pub(crate) fn reads_refused_input(&self) -> bool {
        self.handler.is_some() || self.production == Decision::Continue && self.dead_letter_topic.is_some()
    }

    pub(crate) fn decide(&self, failure: &Failure<'_>) -> Decision {
        match (&self.handler, failure.stage) {
            (Some(handler), _) => {
                let call = std::panic::AssertUnwindSafe(|| handler(failure));
                std::panic::catch_unwind(call).unwrap_or(Decision::Fail)
            }
            (None, Stage::Deserialization) => self.deserialization,
            (None, Stage::Processing) => self.processing,
            (None, Stage::Production) => self.production,
        }
    }
}
