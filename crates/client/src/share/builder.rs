//! A share consumer's settings.

use super::task::Shared;
use super::{ShareConsumer, ShareHandle};
use crate::bootstrap::Bootstrap;
use crate::config::Role;
use crate::core::share::Settings;
use crate::driver::runtime::BoxFuture;
use crate::error::Error;

/// Makes a [`ShareConsumer`].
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

    /// Any of the [properties](crate::properties): `.set("share.acquire.mode", "record_limit")`.
    pub fn set(mut self, key: &str, value: impl ToString) -> Self {
        self.bootstrap = self.bootstrap.set(key, value);
        self
    }

    /// `group.id`. Where a new group begins is its own setting, `share.auto.offset.reset`: by default at the end.
    pub fn group(self, group_id: &str) -> Self {
        self.set("group.id", group_id)
    }

    /// As [`ShareConsumer::subscribe`].
    pub fn subscribe(mut self, topics: impl IntoIterator<Item: AsRef<str>>) -> Self {
        self.topics = Some(topics.into_iter().map(|topic| topic.as_ref().to_owned()).collect());
        self
    }

    /// Asks a broker for metadata. The group is joined with the first poll.
    ///
    /// # Errors
    /// A wrong property or name; no broker answers, or none lets the client in.
    pub async fn connect(self) -> Result<ShareConsumer, Error> {
        self.connect_boxed().await
    }

    fn connect_boxed(self) -> BoxFuture<'static, Result<ShareConsumer, Error>> {
        Box::pin(async move {
            let values = self.bootstrap.values(Role::Consumer)?;
            let settings = Settings::of(&values)?;
            let handle = ShareHandle(Shared::start(self.bootstrap.connect(values).await?, settings));
            let mut consumer = ShareConsumer { handle, scratch: Default::default() };
            self.topics.map_or(Ok(()), |topics| consumer.subscribe(topics))?;
            Ok(consumer)
        })
    }
}
