//! Gives the application the records that arrive after their windows have closed.

use std::fmt;
use std::sync::Arc;

use crate::data::{BoxError, Data, DataContext};
use crate::record::{Headers, Record, RecordOrigin, TaskId};

/// A record that has reached a windowed aggregate, a join of two streams or a versioned table too late. It is passed
/// to the function that was set with [`StreamsConnector::on_late`](crate::StreamsConnector::on_late).
pub struct LateRecord<'a> {
    /// The record as it reached the operator, encoded. [`decode`](Self::decode) gives it its types.
    pub record: Record<Option<&'a [u8]>, Option<&'a [u8]>>,
    /// The name of the store that the record was meant for, which tells the application's operators apart.
    pub store: &'a str,
    /// The task.
    pub task: TaskId,
    /// The place of the input record that led to this one, if it is known. It may be in a repartition topic.
    pub origin: Option<&'a RecordOrigin>,
    /// The time that the operator had reached.
    pub time: i64,
    /// Whether the record took effect in part: some of its windows were open, or a join had some of its matches left.
    pub is_partial: bool,
    pub(crate) contexts: (DataContext<'a>, DataContext<'a>),
}

impl LateRecord<'_> {
    /// Decodes the record.
    ///
    /// # Errors
    ///
    /// Fails if the key or the value cannot be decoded as `K` and `V`.
    pub fn decode<K: Data, V: Data>(&self) -> Result<Record<K, V>, BoxError> {
        let key = self.contexts.0.decode(self.record.key)?;
        let value = self.contexts.1.decode(self.record.value)?;
        Ok(self.record.clone().with_key(key).with_value(value))
    }

    /// Returns the headers that the record has in the topic for late records.
    pub(crate) fn topic_headers(&self) -> Headers {
        let mut headers = self.record.headers.clone();
        headers.push("__streams.late.store", self.store);
        headers.push("__streams.late.timestamp", self.record.timestamp.to_string());
        headers.push("__streams.late.time", self.time.to_string());
        headers.push("__streams.late.partial", self.is_partial.to_string());
        headers
    }
}

impl fmt::Debug for LateRecord<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LateRecord")
            .field("store", &self.store)
            .field("origin", &self.origin)
            .field("timestamp", &self.record.timestamp)
            .field("time", &self.time)
            .field("is_partial", &self.is_partial)
            .finish_non_exhaustive()
    }
}

pub(crate) type LateListener = Arc<dyn Fn(&LateRecord<'_>) + Send + Sync>;

/// Where the application wants its late records.
#[derive(Clone, Default)]
pub(crate) struct LatePolicy {
    pub(crate) listener: Option<LateListener>,
    pub(crate) topic: Option<String>,
}
