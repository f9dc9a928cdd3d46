//! A record on its way out. It is borrowed: its bytes are copied once, into its batch.

use klamm_protocol::records::BatchBuilder;

/// A header: its name, which is UTF-8 by Kafka's rule, and its value or null.
pub type Header<'a> = (&'a [u8], Option<&'a [u8]>);

/// A record to send: `Record::to("orders").key("o-17").value(Json(&order))`. What is not given is null.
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
    /// One of the two is empty.
    lent_headers: &'a [Header<'a>],
    own_headers: Vec<Header<'a>>,
}

impl<'a> Record<'a> {
    /// A record for that topic.
    #[inline]
    pub fn to(topic: &'a str) -> Self {
        Self { key: (), value: (), envelope: Envelope { topic, ..Envelope::default() } }
    }
}

impl<'a, K, V> Record<'a, K, V> {
    /// Its key, anything that is [`Encode`](crate::Encode). Records of one key go to one partition, in order.
    pub fn key<T>(self, key: T) -> Record<'a, T, V> {
        Record { key, value: self.value, envelope: self.envelope }
    }

    /// Its value, anything that is [`Encode`](crate::Encode).
    pub fn value<T>(self, value: T) -> Record<'a, K, T> {
        Record { key: self.key, value, envelope: self.envelope }
    }

    /// Its partition, in place of the partitioner's choice.
    pub fn partition(mut self, partition: impl Into<Option<i32>>) -> Self {
        self.envelope.partition = partition.into();
        self
    }

    /// Its time in milliseconds since 1970, in place of the clock's.
    pub fn timestamp(mut self, timestamp_ms: impl Into<Option<i64>>) -> Self {
        self.envelope.timestamp_ms = timestamp_ms.into();
        self
    }

    /// One more header.
    pub fn header(mut self, name: &'a str, value: &'a (impl AsRef<[u8]> + ?Sized)) -> Self {
        let Envelope { lent_headers, own_headers, .. } = &mut self.envelope;
        own_headers.extend(std::mem::take(lent_headers));
        own_headers.push((name.as_bytes(), Some(value.as_ref())));
        self
    }

    /// All its headers at once, which allocates nothing.
    pub fn headers(mut self, headers: &'a [Header<'a>]) -> Self {
        (self.envelope.lent_headers, self.envelope.own_headers) = (headers, Vec::new());
        self
    }

    pub(crate) fn encoded<'b>(
        &'b self,
        key: Option<&'b [u8]>,
        value: Option<&'b [u8]>,
        now_ms: impl FnOnce() -> i64,
    ) -> EncodedRecord<'b> {
        let Envelope { topic, partition, timestamp_ms, lent_headers, ref own_headers } = self.envelope;
        let headers = if own_headers.is_empty() { lent_headers } else { own_headers };
        EncodedRecord {
            topic,
            partition,
            timestamp_ms: timestamp_ms.unwrap_or_else(now_ms),
            key,
            value,
            headers,
        }
    }
}

/// A record as partitioners and interceptors see it, before it goes into its batch.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct EncodedRecord<'a> {
    /// Where it goes.
    pub topic: &'a str,
    /// If the sender chose one.
    pub partition: Option<i32>,
    /// Milliseconds since 1970.
    pub timestamp_ms: i64,
    /// `None` is null.
    pub key: Option<&'a [u8]>,
    /// `None` is null.
    pub value: Option<&'a [u8]>,
    /// In their order.
    pub headers: &'a [Header<'a>],
}

impl EncodedRecord<'_> {
    pub(crate) fn size_bytes_max(&self) -> usize {
        BatchBuilder::record_bytes_max(self.key, self.value, self.headers)
    }
}

/// Where a record was written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RecordMetadata {
    /// Its partition.
    pub partition: i32,
    /// Its offset; -1 with `acks=0`, and where the broker only knew that it had the record already.
    pub offset: i64,
    /// The broker's time, on a topic with `message.timestamp.type=LogAppendTime`.
    pub log_append_time_ms: Option<i64>,
}
