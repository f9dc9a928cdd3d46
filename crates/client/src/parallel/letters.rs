//! Forwards failed records to a retry topic or a dead-letter topic, with headers that describe the failure.

use crate::error::Error;
use crate::producer::Producer;
use crate::record::Record;
use crate::records::{ConsumedRecord, OwnedRecord};

const PREFIX: &str = "__dlq.errors.";
/// The header with the time at which a retry is due, in milliseconds since the Unix epoch.
const DUE: &str = "__klamm.retry.due";
/// The header with the record's timestamp in the topic where it first failed.
const ORIGINAL_TIMESTAMP: &str = "__klamm.original.timestamp";
/// The length limit for the error message. A message may quote the whole record, and the forwarded record
/// must still fit the size limit.
const MESSAGE_CHARS_MAX: usize = 1_000;

pub(super) fn retry_topic(topic: &str, step: usize) -> String {
    format!("{topic}-retry-{step}")
}

pub(super) fn told<'a>(record: &ConsumedRecord<'a>, name: &str) -> Option<&'a str> {
    std::str::from_utf8(record.header(&format!("{PREFIX}{name}"))?).ok()
}

pub(super) fn due_ms(record: &ConsumedRecord<'_>) -> Option<i64> {
    std::str::from_utf8(record.header(DUE)?).ok()?.parse().ok()
}

pub(super) struct Letter {
    pub(super) record: OwnedRecord,
    /// Whether the record comes from a retry topic, in which case its headers hold its original location.
    pub(super) is_retry: bool,
    pub(super) group: String,
    pub(super) failures: u32,
    pub(super) message: String,
    pub(super) due_ms: Option<i64>,
}

impl Letter {
    pub(super) async fn send(self, producer: Producer, topic: String) -> Result<(), Error> {
        let record = self.record.get();
        let before = |name| told(&record, name).filter(|_| self.is_retry);
        let first = |name, current: String| (name, before(name).map_or(current, str::to_owned));
        let count = self
            .failures
            .saturating_add(before("delivery.count").and_then(|count| count.parse().ok()).unwrap_or(0));
        let own = [
            first("topic", record.topic().to_owned()),
            first("partition", record.partition().to_string()),
            first("offset", record.offset().to_string()),
            ("group", self.group),
            ("delivery.count", count.to_string()),
            ("message", self.message.chars().take(MESSAGE_CHARS_MAX).collect()),
        ];
        let original_timestamp = match record.header(ORIGINAL_TIMESTAMP).filter(|_| self.is_retry) {
            Some(text) => String::from_utf8_lossy(text).into_owned(),
            None => record.timestamp().to_string(),
        };
        let own: Vec<_> = own
            .into_iter()
            .map(|(name, value)| (format!("{PREFIX}{name}"), value))
            .chain([(ORIGINAL_TIMESTAMP.to_owned(), original_timestamp)])
            .chain(self.due_ms.map(|ms| (DUE.to_owned(), ms.to_string())))
            .collect();
        let mut headers: Vec<_> = record
            .headers()
            .filter(|(name, _)| !name.starts_with(PREFIX.as_bytes()))
            .filter(|(name, _)| ![DUE.as_bytes(), ORIGINAL_TIMESTAMP.as_bytes()].contains(name))
            .collect();
        headers.extend(own.iter().map(|(name, value)| (name.as_bytes(), Some(value.as_bytes()))));
        // The copy gets the current time. With the timestamp of an old record, retention could delete it
        // before it is read.
        let letter = Record::to(&topic).key(record.key()).value(record.value()).headers(&headers);
        producer.send(letter).await.map(drop).map_err(|error| {
            record.error(format!("{}; writing the record to {topic} also failed: {error}", self.message))
        })
    }
}
