//! A consumer's settings.

use super::task::Shared;
use super::{Consumer, ConsumerHandle};
use crate::bootstrap::Bootstrap;
use crate::config::Role;
use crate::core::consumer::Settings;
use crate::driver::runtime::BoxFuture;
use crate::error::Error;

/// Makes a [`Consumer`].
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

    /// Any of the [properties](crate::properties): `.set("group.protocol", "consumer")`, `.set("max.poll.records", 50)`.
    pub fn set(mut self, key: &str, value: impl ToString) -> Self {
        self.bootstrap = self.bootstrap.set(key, value);
        self
    }

    /// `group.id`: members of one group share the partitions, and go on where it has committed.
    pub fn group(self, group_id: &str) -> Self {
        self.set("group.id", group_id)
    }

    /// `auto.offset.reset=earliest`. Without it a consumer that finds no committed offset reads only what comes after it.
    pub fn from_beginning(self) -> Self {
        self.set("auto.offset.reset", "earliest")
    }

    /// As [`Consumer::subscribe`].
    pub fn subscribe(mut self, topics: impl IntoIterator<Item: AsRef<str>>) -> Self {
        self.topics = Some(topics.into_iter().map(|topic| topic.as_ref().to_owned()).collect());
        self
    }

    /// Asks a broker for metadata. The group is joined with the first poll.
    ///
    /// # Errors
    /// A wrong property or name; no broker answers, or none lets the client in.
    pub async fn connect(self) -> Result<Consumer, Error> {
        self.connect_boxed().await
    }

    fn connect_boxed(self) -> BoxFuture<'static, Result<Consumer, Error>> {
        Box::pin(async move {
            let values = self.bootstrap.values(Role::Consumer)?;
            let settings = Settings::of(&values)?;
            let handle = ConsumerHandle(Shared::start(self.bootstrap.connect(values).await?, settings));
            let mut consumer = Consumer { handle, scratch: Default::default() };
            self.topics.map_or(Ok(()), |topics| consumer.subscribe(topics))?;
            Ok(consumer)
        })
    }
}
