//! The builder for a consumer.

use super::task::Shared;
use super::{Consumer, ConsumerHandle};
use crate::bootstrap::Bootstrap;
use crate::config::Role;
use crate::core::consumer::ConsumerSettings;
use crate::driver::runtime::BoxFuture;
use crate::error::Error;

/// Configures and connects a [`Consumer`].
///
/// Created by [`Consumer::builder`].
#[derive(Debug)]
#[must_use]
pub struct ConsumerBuilder {
    bootstrap: Bootstrap,
    topics: Option<Vec<String>>,
}

impl ConsumerBuilder {
    pub(super) fn new(bootstrap: Bootstrap) -> Self {
        Self { bootstrap, topics: None }
    }

    /// Sets any of the [properties](crate::properties).
    ///
    /// For example, `.set("group.protocol", "consumer")` or `.set("max.poll.records", 50)`.
    pub fn set(mut self, key: &str, value: impl ToString) -> Self {
        self.bootstrap = self.bootstrap.set(key, value);
        self
    }

    /// Sets `group.id`.
    ///
    /// The members of a group divide the partitions among themselves, and resume from the group's committed
    /// offsets.
    pub fn group(self, group_id: &str) -> Self {
        self.set("group.id", group_id)
    }

    /// Starts at the beginning of each partition that has no committed offset, by setting
    /// `auto.offset.reset=earliest`.
    ///
    /// By default, the consumer starts at the end of such a partition, and so reads only new records.
    pub fn from_beginning(self) -> Self {
        self.set("auto.offset.reset", "earliest")
    }

    /// Subscribes to the given topics once the consumer is connected. See [`Consumer::subscribe`].
    pub fn subscribe(mut self, topics: impl IntoIterator<Item: AsRef<str>>) -> Self {
        self.topics = Some(topics.into_iter().map(|topic| topic.as_ref().to_owned()).collect());
        self
    }

    /// Connects to the cluster and fetches its metadata.
    ///
    /// The consumer does not join its group until the first poll.
    ///
    /// # Errors
    ///
    /// Fails if a property or a topic name is invalid, if no broker responds, or if the TLS handshake or
    /// authentication fails.
    pub async fn connect(self) -> Result<Consumer, Error> {
        self.connect_with(Box::new(|_| ())).await
    }

    /// Connects the consumer after `adjust` has changed the settings that no property expresses.
    pub(crate) fn connect_with(
        self,
        adjust: Box<dyn FnOnce(&mut ConsumerSettings) + Send>,
    ) -> BoxFuture<'static, Result<Consumer, Error>> {
        Box::pin(async move {
            let values = self.bootstrap.values(Role::Consumer)?;
            let mut settings = ConsumerSettings::from_values(&values)?;
            adjust(&mut settings);
            let handle = ConsumerHandle(Shared::start(self.bootstrap.connect(values).await?, settings));
            let mut consumer = Consumer { handle, scratch: Default::default() };
            if let Some(topics) = self.topics {
                consumer.subscribe(topics)?;
            }
            Ok(consumer)
        })
    }
}
