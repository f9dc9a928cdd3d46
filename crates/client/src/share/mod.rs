//! The share consumer: a task of its own keeps the group and the sessions; records are unpacked on the task that polls.

mod builder;
mod handle;
mod task;

use klamm_protocol::ordered::CollectOrdered;
use klamm_protocol::records::Scratch;

pub use self::builder::ShareConsumerBuilder;
pub use self::handle::ShareHandle;
use crate::bootstrap::Bootstrap;
use crate::consumer::Commit;
use crate::error::Error;
use crate::records::Records;

/// Works off topics as a queue, as a member of a share group (KIP-932): any number of members read one partition, and each
/// record is locked for one of them until it is acknowledged. It has all methods of [`ShareHandle`] too: `acknowledge`, `commit`.
///
/// The next poll, or a commit, accepts all records of which nothing else was said. With `share.acknowledgement.mode=explicit`
/// they stay this member's until they are acknowledged or their locks end. [`close`](Self::close) and dropping release the rest.
pub struct ShareConsumer {
    handle: ShareHandle,
    scratch: std::sync::Mutex<Box<Scratch>>,
}

impl ShareConsumer {
    /// Says where from, in which group, and what to read.
    pub fn builder(from: impl Into<Bootstrap>) -> ShareConsumerBuilder {
        ShareConsumerBuilder::new(from.into())
    }

    /// The next records; `None` once it is [stopped](ShareHandle::stop). Cancel-safe: what a cancelled poll has acquired is
    /// given by the next.
    ///
    /// # Errors
    /// A topic does not exist or may not be read, a batch cannot be read, the group refuses. Polling may go on after any
    /// error but [`Error::NotLetIn`]. A broker that is away is waited for, and is no error.
    pub async fn poll(&mut self) -> Result<Option<Records>, Error> {
        // On a runtime of one thread a caller that always finds records would starve heartbeats.
        tokio::task::coop::consume_budget().await;
        let Self { handle: ShareHandle(shared), scratch } = self;
        let _polling = task::Polling::begin(shared);
        loop {
            let Some(deliveries) =
                shared.change(|core, now| (!core.is_stopped).then(|| core.take_deliveries(now)))
            else {
                return Ok(None);
            };
            let deliveries = deliveries?;
            if deliveries.is_empty() {
                shared.news.raised().await;
                continue;
            }
            let scratch = scratch.get_mut().expect("never locked");
            let unpacked =
                deliveries.into_iter().map(|it| it.unpack(&shared.settings.consumer, scratch)).collect();
            if let Some(records) = shared.change(|core, now| core.hand_out(now, unpacked)) {
                return Ok(Some(records));
            }
        }
    }

    /// Reads these topics in place of those before.
    ///
    /// # Errors
    /// There is none, or a name is no topic's name.
    pub fn subscribe(&mut self, topics: impl IntoIterator<Item: AsRef<str>>) -> Result<(), Error> {
        let topics = topics.into_iter().map(|topic| topic.as_ref().into()).collect_ordered();
        self.0.change(|core, _| core.subscribe(topics))
    }

    /// From the next fetch on, in the place of `max.poll.records`: for who has room for so many.
    pub fn set_max_poll_records(&mut self, count: usize) {
        self.0.change(|core, _| core.records_max = count.max(1));
    }

    /// To acknowledge and stop from other tasks.
    #[must_use]
    pub fn handle(&self) -> ShareHandle {
        self.handle.clone()
    }

    /// Sends what is acknowledged, releases all other records, and leaves the group; within `default.api.timeout.ms`.
    ///
    /// # Errors
    /// Acknowledgements that were still on their way have failed.
    pub async fn close(self) -> Result<(), Error> {
        let shared = self.0.clone();
        let answered = Commit::of(Ok(Some(shared.change(|core, _| core.close()))));
        shared.closed.wait().await;
        answered.await
    }
}

impl std::ops::Deref for ShareConsumer {
    type Target = ShareHandle;

    fn deref(&self) -> &ShareHandle {
        &self.handle
    }
}

impl Drop for ShareConsumer {
    fn drop(&mut self) {
        self.0.change(|core, _| (core.is_closing, core.needs_poll) = (true, true));
        self.0.cluster.runtime.block_if_outside(Box::pin(async { _ = self.0.closed.wait().await }));
    }
}

impl std::fmt::Debug for ShareConsumer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("ShareConsumer").field(&self.handle).finish()
    }
}

impl From<&ShareConsumer> for Bootstrap {
    fn from(consumer: &ShareConsumer) -> Self {
        Self::of(&consumer.0.cluster)
    }
}
