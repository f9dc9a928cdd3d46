//! The builder for a share consumer.

use super::task::Shared;
use super::{ShareConsumer, ShareHandle};
use crate::bootstrap::Bootstrap;
use crate::config::Role;
use crate::core::share::ShareSettings;
use crate::driver::runtime::BoxFuture;
use crate::error::Error;

/// Configures and connects a [`ShareConsumer`]. Create one with [`ShareConsumer::builder`].
#[derive(Debug)]
#[must_use]
pub struct ShareConsumerBuilder {
    bootstrap: Bootstrap,
    topics: Option<Vec<String>>,
}

impl ShareConsumerBuilder {
    pub(super) fn new(bootstrap: Bootstrap) -> Self {
        Self { bootstrap, topics: None }
    }

    /// Sets one of the [properties](crate::properties), for example
    /// `.set("share.acquire.mode", "record_limit")`.
    pub fn set(mut self, key: &str, value: impl ToString) -> Self {
        self.bootstrap = self.bootstrap.set(key, value);
        self
    }

    /// Sets `group.id`.
    ///
    /// A new group starts at the end of each partition. To change that, set `share.auto.offset.reset` in the
    /// group's configuration on the cluster.
    pub fn group(self, group_id: &str) -> Self {
        self.set("group.id", group_id)
    }

    /// Sets the topics to consume. See [`ShareConsumer::subscribe`].
    pub fn subscribe(mut self, topics: impl IntoIterator<Item: AsRef<str>>) -> Self {
        self.topics = Some(topics.into_iter().map(|topic| topic.as_ref().to_owned()).collect());
        self
    }

    /// Connects to the cluster, requests its metadata, and returns the consumer. The consumer joins its group
    /// at the first poll.
    ///
    /// # Errors
    ///
    /// Fails if a property or a topic name is invalid, no broker responds, or the TLS handshake or
    /// authentication fails.
    pub async fn connect(self) -> Result<ShareConsumer, Error> {
        self.connect_boxed().await
    }

    fn connect_boxed(self) -> BoxFuture<'static, Result<ShareConsumer, Error>> {
        Box::pin(async move {
            let values = self.bootstrap.values(Role::Consumer)?;
            let settings = ShareSettings::from_values(&values)?;
            let handle = ShareHandle(Shared::start(self.bootstrap.connect(values).await?, settings));
            let mut consumer = ShareConsumer { handle, scratch: Default::default() };
            if let Some(topics) = self.topics {
                consumer.subscribe(topics)?;
            }
            Ok(consumer)
        })
    }
}
