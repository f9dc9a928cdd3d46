//! The records that a test sends to a driver.

use std::fmt;

use super::driver::TestDriver;
use crate::data::{BoxError, Data, DataContext};
use crate::graph::{OutputRecord, Route};
use crate::record::Headers;

/// A record that is about to be sent to a [`TestDriver`].
#[must_use = "the record is not sent until you call `send`"]
pub struct Input<'d> {
    pub(super) driver: &'d mut TestDriver,
    pub(super) topic: &'d str,
    pub(super) partition: Option<u32>,
    pub(super) timestamp: i64,
    pub(super) headers: Headers,
}

impl Input<'_> {
    /// Sets the timestamp, in milliseconds since the Unix epoch. The default is the driver's wall clock.
    pub fn at(self, timestamp: i64) -> Self {
        Self { timestamp, ..self }
    }

    /// Sets the partition, modulo the partition count. By default, it follows from the key.
    pub fn partition(self, partition: u32) -> Self {
        Self { partition: Some(partition), ..self }
    }

    /// Adds a header.
    pub fn header(mut self, name: &str, value: impl AsRef<[u8]>) -> Self {
        self.headers.push(name, value);
        self
    }

    /// Sends the record, and processes it. Pass `()` for a null key or value.
    ///
    /// # Errors
    ///
    /// Fails if the topology does not read the topic, if encoding fails, or with an [`Error`](crate::Error) if processing does.
    pub fn send(self, key: impl TestData, value: impl TestData) -> Result<(), BoxError> {
        let Self { driver, topic, partition, timestamp, headers } = self;
        let is_read = driver.fetched.keys().any(|input| *input.topic == *topic);
        if !is_read && driver.app.pattern_for(topic)?.is_none() {
            return Err(format!("the topology does not read the topic {topic}").into());
        }
        let (key, partition_bytes) = key.encode_for_test(&driver.app.services.keys(topic, Some(&headers)))?;
        let (value, _) = value.encode_for_test(&driver.app.services.values(topic, Some(&headers)))?;
        driver.topics.append(OutputRecord {
            topic,
            route: partition.map_or(Route::KeyPrefix(partition_bytes), Route::Modulo),
            timestamp: Some(timestamp),
            key: key.as_deref(),
            value: value.as_deref(),
            headers: &headers,
        });
        Ok(driver.settle(driver.commits_each_record)?)
    }
}

/// A key or value for [`Input::send`]: any [`Data`], or a `&str`.
pub trait TestData {
    /// Returns the bytes, and how many of them determine the partition.
    #[doc(hidden)]
    fn encode_for_test(&self, context: &DataContext<'_>) -> Result<(Option<Vec<u8>>, usize), BoxError>;
}

impl<T: Data> TestData for T {
    fn encode_for_test(&self, context: &DataContext<'_>) -> Result<(Option<Vec<u8>>, usize), BoxError> {
        let bytes = context.encode(self)?;
        let partition_bytes = bytes.as_ref().map_or(0, Vec::len).saturating_sub(T::UNPARTITIONED_BYTES);
        Ok((bytes, partition_bytes))
    }
}

impl TestData for &str {
    fn encode_for_test(&self, _: &DataContext<'_>) -> Result<(Option<Vec<u8>>, usize), BoxError> {
        Ok((Some(self.as_bytes().to_vec()), self.len()))
    }
}

impl fmt::Debug for Input<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Input").field("topic", &self.topic).finish_non_exhaustive()
    }
}
