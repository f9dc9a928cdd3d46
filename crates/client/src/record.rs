//! Outgoing records. A record can borrow its data, which is copied only once, into its batch.

use std::time::Duration;

use klamm_protocol::records::BatchBuilder;
use klamm_protocol::schedule::{DELAY_HEADER, DELIVER_AT_HEADER, schedule_topic_of, target_of};

/// A record header: a name and a value.
///
/// Kafka specifies that the name is UTF-8. A value of `None` is null.
pub type Header<'a> = (&'a [u8], Option<&'a [u8]>);

/// A record to send with a [`Producer`](crate::Producer).
///
/// Start with [`Record::to`], and then set the parts that you need. The key and the value are null unless you
/// set them.
///
/// # Examples
///
/// ```
/// use klamm_client::Record;
///
/// let record = Record::to("orders").key("o-17").value("shipped").header("source", "web");
/// ```
#[derive(Clone, Debug)]
#[must_use]
pub struct Record<'a, K = (), V = ()> {
    pub(crate) key: K,
    pub(crate) value: V,
    envelope: Envelope<'a>,
}

#[derive(Clone, Debug, Default)]
struct Envelope<'a> {
    topic: &'a str,
    partition: Option<i32>,
    timestamp_ms: Option<i64>,
    /// The headers are in either this field or `owned_headers`. The other one is empty.
    borrowed_headers: &'a [Header<'a>],
    owned_headers: Vec<Header<'a>>,
    schedule: Option<Box<Schedule>>,
}

/// Where a scheduled record is written, and the header that says when it is due.
#[derive(Clone, Debug)]
struct Schedule {
    topic: String,
    header: (String, Vec<u8>),
}

impl<'a> Record<'a> {
    /// Creates a record for `topic`, with a null key and a null value.
    #[inline]
    pub fn to(topic: &'a str) -> Self {
        Self { key: (), value: (), envelope: Envelope { topic, ..Envelope::default() } }
    }
}

impl<'a, K, V> Record<'a, K, V> {
    /// Sets the key, which can be any type that implements [`Encode`](crate::Encode).
    ///
    /// By default, records with the same key go to the same partition, so they stay in order.
    pub fn key<T>(self, key: T) -> Record<'a, T, V> {
        Record { key, value: self.value, envelope: self.envelope }
    }

    /// Sets the value, which can be any type that implements [`Encode`](crate::Encode).
    pub fn value<T>(self, value: T) -> Record<'a, K, T> {
        Record { key: self.key, value, envelope: self.envelope }
    }

    /// Sets the partition, which overrides the partitioner.
    pub fn partition(mut self, partition: impl Into<Option<i32>>) -> Self {
        self.envelope.partition = partition.into();
        self
    }

    /// Sets the timestamp, in milliseconds since the Unix epoch. The default is the current time.
    pub fn timestamp(mut self, timestamp_ms: impl Into<Option<i64>>) -> Self {
        self.envelope.timestamp_ms = timestamp_ms.into();
        self
    }

    /// Adds a header.
    pub fn header(mut self, name: &'a str, value: &'a (impl AsRef<[u8]> + ?Sized)) -> Self {
        let Envelope { borrowed_headers, owned_headers, .. } = &mut self.envelope;
        owned_headers.extend(std::mem::take(borrowed_headers));
        owned_headers.push((name.as_bytes(), Some(value.as_ref())));
        self
    }

    /// Replaces all headers. Unlike [`header`](Self::header), this does not allocate.
    pub fn headers(mut self, headers: &'a [Header<'a>]) -> Self {
        self.envelope.borrowed_headers = headers;
        self.envelope.owned_headers = Vec::new();
        self
    }

    /// Schedules the record, so that it appears in its topic `delay` after the broker has received it.
    ///
    /// The topic must be on a Klamm cluster, and have `klamm.schedule.enable=true`. The record is written to the topic with
    /// the suffix `.scheduled`, so the offset of its acknowledgement is in that one. Its timestamp becomes the time of its
    /// delivery.
    ///
    /// # Examples
    ///
    /// ```
    /// # use klamm_client::Record;
    /// let reminder = Record::to("mail").value("your trial ends").delay(std::time::Duration::from_secs(3_600));
    /// ```
    pub fn delay(mut self, delay: Duration) -> Self {
        self.envelope
            .schedule(DELAY_HEADER, delay.as_nanos().div_ceil(1_000_000).try_into().unwrap_or(i64::MAX));
        self
    }

    /// Like [`delay`](Self::delay), but with a time in milliseconds since the Unix epoch. A time in the past means now.
    pub fn deliver_at(mut self, time_ms: i64) -> Self {
        self.envelope.schedule(DELIVER_AT_HEADER, time_ms);
        self
    }

    pub(crate) fn schedule_header(&self) -> Option<(String, Vec<u8>)> {
        self.envelope.schedule.as_ref().map(|schedule| schedule.header.clone())
    }

    pub(crate) fn encoded<'b>(
        &'b self,
        key: Option<&'b [u8]>,
        value: Option<&'b [u8]>,
        now_ms: impl FnOnce() -> i64,
    ) -> EncodedRecord<'b> {
        let Envelope { topic, partition, timestamp_ms, borrowed_headers, ref owned_headers, ref schedule } =
            self.envelope;
        let headers = if owned_headers.is_empty() { borrowed_headers } else { owned_headers };
        EncodedRecord {
            topic: schedule.as_ref().map_or(topic, |schedule| &schedule.topic),
            partition,
            timestamp_ms: timestamp_ms.unwrap_or_else(now_ms),
            key,
            value,
            headers,
        }
    }
}

impl Envelope<'_> {
    fn schedule(&mut self, header: &str, value_ms: i64) {
        let topic = schedule_topic_of(target_of(self.topic).unwrap_or(self.topic));
        self.schedule =
            Some(Box::new(Schedule { topic, header: (header.to_owned(), value_ms.to_string().into()) }));
    }
}

/// A record whose key and value are encoded. Partitioners and interceptors receive it before it is added to a
/// batch.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct EncodedRecord<'a> {
    /// The destination topic.
    pub topic: &'a str,
    /// The destination partition, if the application set one.
    pub partition: Option<i32>,
    /// The timestamp, in milliseconds since the Unix epoch.
    pub timestamp_ms: i64,
    /// The key, or `None` if it is null.
    pub key: Option<&'a [u8]>,
    /// The value, or `None` if it is null.
    pub value: Option<&'a [u8]>,
    /// The headers, in order.
    pub headers: &'a [Header<'a>],
}

impl EncodedRecord<'_> {
    pub(crate) fn size_bytes_max(&self) -> usize {
        BatchBuilder::record_bytes_max(self.key, self.value, self.headers)
    }
}

/// The location at which a record was written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RecordMetadata {
    /// The record's partition.
    pub partition: i32,
    /// The record's offset. It is -1 with `acks=0`, or if the broker recognised the record as a duplicate
    /// without knowing its offset.
    pub offset: i64,
    /// The timestamp that the broker assigned, if the topic has `message.timestamp.type=LogAppendTime`.
    pub log_append_time_ms: Option<i64>,
}
