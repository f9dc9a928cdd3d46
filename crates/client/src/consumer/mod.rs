//! The consumer: a task of its own keeps the group and fetches; batches are checked and unpacked on the task that polls.

mod builder;
mod handle;
mod stream;
mod task;

use klamm_protocol::ordered::CollectOrdered;
use klamm_protocol::records::Scratch;

pub use self::builder::ConsumerBuilder;
pub use self::handle::{Commit, ConsumerHandle};
pub use self::stream::StreamRecord;
use crate::bootstrap::Bootstrap;
use crate::core::consumer::handled::Tracking;
use crate::core::consumer::member::Subscription;
use crate::core::consumer::state::Event;
use crate::driver::runtime::BoxFuture;
use crate::error::Error;
use crate::partition::{Position, TopicPartition};
use crate::records::{Records, RunList};

/// A poll ends with the batch that takes it beyond this, however few records that are.
const POLL_BYTES: usize = 4 << 20;

/// Reads records, alone or as a member of a group. It has all methods of [`ConsumerHandle`] too: `commit`, `pause`, `lag`.
///
/// Only handled records are committed automatically. The records of a poll count as handled when the next poll begins.
/// [`close`](Self::close) also commits the records of the last poll that a loop has moved past, and leaves the group.
/// Dropping the consumer leaves the group without that commit, because a panic must not commit.
pub struct Consumer {
    handle: ConsumerHandle,
    scratch: std::sync::Mutex<Box<Scratch>>,
}

impl Consumer {
    /// Says where from, in which group, and what to read.
    pub fn builder(from: impl Into<Bootstrap>) -> ConsumerBuilder {
        ConsumerBuilder::new(from.into())
    }

    /// The next records; `None` once it is [stopped](ConsumerHandle::stop). Rebalances happen inside. Cancel-safe: put it
    /// into a `select!` or a timeout.
    ///
    /// # Errors
    /// As [`next`](Self::next).
    pub async fn poll(&mut self) -> Result<Option<Records>, Error> {
        while let Some(event) = self.next().await? {
            if let Event::Records(records) = event {
                return Ok(Some(records));
            }
        }
        Ok(None)
    }

    /// As [`poll`](Self::poll), with rebalances as values.
    ///
    /// # Errors
    /// A topic does not exist or may not be read, a partition cannot go on by itself, the group refuses. Polling may go on
    /// after any error but [`Error::Failed`] and [`Error::NotLetIn`]. A broker that is away is waited for, and is no error.
    pub async fn next(&mut self) -> Result<Option<Event>, Error> {
        // On a runtime of one thread a caller that always finds records would starve heartbeats and fetches.
        tokio::task::coop::consume_budget().await;
        let Self { handle: ConsumerHandle(shared), scratch } = self;
        let _polling = task::Polling(shared);
        loop {
            let event = shared.quietly(|core| {
                if core.is_stopped {
                    core.positions().handed_out.begin_last_poll();
                    return None;
                }
                Some(core.poll_event(shared.cluster.runtime.mono()))
            });
            let Some(event) = event else { return Ok(None) };
            if let Some(event) = event? {
                return Ok(Some(event));
            }
            match read(shared, scratch.get_mut().expect("never locked")) {
                Some(runs) => {
                    if let Some(records) = runs.finish() {
                        shared.quietly(|core| core.positions().handed_out.push(&records));
                        return Ok(Some(Event::Records(records)));
                    }
                }
                None => shared.news.raised().await,
            }
        }
    }

    /// Reads these topics in place of those before: in a group its share of their partitions, without one all of them.
    ///
    /// # Errors
    /// A name is no topic's name; partitions were assigned by hand.
    pub fn subscribe(&mut self, topics: impl IntoIterator<Item: AsRef<str>>) -> Result<(), Error> {
        let topics = topics.into_iter().map(|topic| topic.as_ref().into()).collect_ordered();
        self.change(|core, _| core.subscribe(Subscription { topics, pattern: None }))
    }

    /// The same for all topics whose whole name matches; new ones are found within `metadata.max.age.ms`.
    ///
    /// # Errors
    /// It is no regular expression; partitions were assigned by hand.
    pub fn subscribe_matching(&mut self, pattern: &str) -> Result<(), Error> {
        let anchored =
            regex::Regex::new(pattern).and_then(|_| regex::Regex::new(&format!("^(?:{pattern})$")));
        let pattern =
            Some((pattern.to_owned(), anchored.map_err(|error| Error::Invalid(error.to_string()))?));
        self.change(|core, _| core.subscribe(Subscription { pattern, ..Subscription::default() }))
    }

    /// Reads just these partitions, without joining a group; with a `group.id` it still begins at its offsets and commits.
    ///
    /// # Errors
    /// It has subscribed.
    pub fn assign(&mut self, partitions: impl IntoIterator<Item = TopicPartition>) -> Result<(), Error> {
        let partitions = partitions.into_iter().collect_ordered();
        self.change(|core, now| core.assign(now, partitions))
    }

    /// Where the next poll goes on in a partition.
    ///
    /// # Errors
    /// It is not assigned.
    pub fn seek(&mut self, partition: &TopicPartition, to: Position) -> Result<(), Error> {
        self.change(|core, _| core.positions().seek(partition, to))
    }

    /// Hands out nothing from `offset` on, and gives [`Event::Ended`] when it is there, also where the last offsets before
    /// it are markers of transactions or were compacted away. `i64::MAX` takes the end away.
    ///
    /// # Errors
    /// It is not assigned.
    pub fn end_at(&mut self, partition: &TopicPartition, offset: i64) -> Result<(), Error> {
        self.change(|core, _| {
            core.positions().cursor(partition)?.end = offset;
            core.positions().refetch(partition);
            Ok(())
        })
    }

    /// The offset that is handed out next; waits while that is being looked up.
    ///
    /// # Errors
    /// It is not assigned, or has no position within `default.api.timeout.ms`.
    pub async fn position(&mut self, partition: &TopicPartition) -> Result<i64, Error> {
        self.position_boxed(partition).await
    }

    fn position_boxed<'a>(&'a mut self, partition: &'a TopicPartition) -> BoxFuture<'a, Result<i64, Error>> {
        Box::pin(async move {
            let shared = &self.handle.0;
            let (runtime, limit_ms) = (&shared.cluster.runtime, shared.settings.api_timeout_ms);
            let deadline = runtime.mono().plus_ms(limit_ms);
            loop {
                let known = shared.quietly(|core| {
                    core.place();
                    let next = core.positions().cursor(partition)?.next;
                    core.positions().errors.pop_front_if(|_| next.is_none()).map_or(Ok(next), Err)
                });
                if let Some(mark) = known? {
                    return Ok(mark.offset);
                }
                let late = || {
                    Error::timed_out(
                        "default.api.timeout.ms",
                        limit_ms,
                        Some(shared.cluster.view().obstacle(partition)),
                    )
                };
                runtime.until(deadline, shared.news.raised()).await.ok_or_else(late)?;
            }
        })
    }

    /// To commit, pause and stop from other tasks.
    #[must_use]
    pub fn handle(&self) -> ConsumerHandle {
        self.handle.clone()
    }

    /// Commits the handled records if `enable.auto.commit` is on, and leaves the group, within `default.api.timeout.ms`.
    ///
    /// A record of the last poll counts as handled once `for record in &records` has moved past it. So after a loop
    /// that was cancelled or left with `break`, the record that it was working on and all later ones are delivered again. To
    /// commit the whole poll regardless, call [`commit`](ConsumerHandle::commit) first.
    ///
    /// # Errors
    /// That commit failed.
    pub async fn close(self) -> Result<(), Error> {
        self.finish().await
    }

    /// `close` for a caller that cannot give up ownership.
    pub(crate) async fn finish(&self) -> Result<(), Error> {
        let committed = Commit::of(self.change(|core, now| {
            core.positions().mark_handled();
            core.is_closing = true;
            core.check_member()
                .map(|()| core.commit_handled(now))
                .or_else(|error| core.auto_commit_ms.map_or(Ok(None), |_| Err(error)))
        }));
        self.0.closed.wait().await;
        committed.await
    }
}

/// `None` if nothing is buffered; no records if it held none.
fn read(shared: &task::Shared, scratch: &mut Scratch) -> Option<RunList> {
    let (settings, mut records, mut size_bytes) = (&shared.settings, RunList::default(), 0);
    let (mut next, tracking) =
        shared.quietly(|core| (core.positions().lend(), core.positions().handed_out.tracking));
    next.as_ref()?;
    // A stream of single records buffers none, so that a pause or a rebalance takes effect at once.
    let records_max = if tracking == Tracking::Records { 1 } else { settings.poll_records_max };
    while let Some(mut lent) = next {
        let (before, mut failure, mut has_room) = (records.len(), None, true);
        let first_run = records.runs().len();
        while has_room && failure.is_none() && !lent.chunk.is_done() && lent.next.offset < lent.end {
            match lent.chunk.read(&mut lent.next, lent.end, records_max - records.len(), settings, scratch) {
                Ok(run) => run.into_iter().for_each(|run| {
                    size_bytes += run.bytes.len();
                    lent.records_end = lent.next.offset;
                    records.push(run);
                }),
                Err(error) => failure = Some(error),
            }
            has_room = records.len() < records_max && size_bytes < POLL_BYTES;
        }
        next = shared.quietly(|core| {
            let source = lent.chunk.source;
            if !core.positions().give_back(lent, failure) {
                records.truncate(before);
            }
            core.positions().await_acknowledgements(&records.runs()[first_run..]);
            core.count("records-consumed-total", records.len() - before);
            core.needs_poll |= core.fetcher.is_held_back && core.positions().is_consumed(source);
            has_room.then(|| core.positions().lend())?
        });
    }
    Some(records)
}

impl std::ops::Deref for Consumer {
    type Target = ConsumerHandle;

    fn deref(&self) -> &ConsumerHandle {
        &self.handle
    }
}

impl Drop for Consumer {
    fn drop(&mut self) {
        self.change(|core, _| core.is_closing = true);
        self.0.cluster.runtime.block_if_outside(Box::pin(async { _ = self.0.closed.wait().await }));
    }
}

impl std::fmt::Debug for Consumer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Consumer").field(&self.handle).finish()
    }
}

impl From<&Consumer> for Bootstrap {
    fn from(consumer: &Consumer) -> Self {
        Self::of(&consumer.handle.0.cluster)
    }
}
