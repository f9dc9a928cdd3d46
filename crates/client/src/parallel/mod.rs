//! The parallel consumer: many records of one partition at a time, each acknowledged by itself.

mod failure;
mod letters;
mod run;
mod shared;
mod work;

use std::sync::Arc;
use std::time::Duration;

pub use self::failure::{BatchFailure, Failure, Retry};
use crate::consumer::Consumer;
use crate::error::Error;
use crate::producer::Producer;
use crate::records::OwnedRecord;
use crate::share::ShareConsumer;

/// What is handled one after the other.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Order {
    /// The records of one key in one partition. Those without a key have no order to keep.
    #[default]
    Key,
    /// The records of one partition.
    Partition,
    /// Nothing.
    None,
}

/// Handles the records of a [`Consumer`] in a group, or of a [`ShareConsumer`], side by side, each at least once.
///
/// It commits in a `Consumer`'s place, every `auto.commit.interval.ms`, before a partition goes, and at its end: the first
/// offset that is not done, and in the commit's metadata what is done above it. Of that as much as fits 4096 bytes; the
/// consumer's metric `parallel-unrecorded-records` counts the rest, which the next owner handles again.
#[must_use]
pub struct Parallel {
    source: Source,
    plan: Plan,
}

enum Source {
    Consumer(Consumer),
    Share(ShareConsumer),
}

struct Plan {
    order: Order,
    concurrency: usize,
    buffer_records: usize,
    retry: Retry,
    retry_topics: Option<(Producer, Vec<Duration>)>,
    last_resort: LastResort,
}

enum LastResort {
    Stop,
    Skip,
    DeadLetter(Producer, String),
}

impl std::fmt::Debug for Parallel {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Parallel")
            .field("order", &self.plan.order)
            .field("concurrency", &self.plan.concurrency)
            .finish_non_exhaustive()
    }
}

impl Parallel {
    /// In order by key, 16 at a time; the first record that fails stops it. Keep a [`Consumer::handle`] to stop it by.
    pub fn new(consumer: Consumer) -> Self {
        Self::of(Source::Consumer(consumer), Order::Key)
    }

    /// The same in a share group, which remembers each record by itself; in no order, since the group keeps none. A record
    /// that is done is accepted. Without [`dead_letter`](Self::dead_letter) or [`skip`](Self::skip) one that fails is
    /// released, and one that is [rejected](Failure::reject) goes to the group's dead letters; neither stops it. The pause
    /// before a release doubles with each delivery, from 1 to 30 seconds, so that a short outage does not use up the attempts.
    ///
    /// It acquires twice as many records as its handlers take at once, or [`buffer_records`](Self::buffer_records) if that is
    /// less, and renews their locks for up to `max.poll.interval.ms`.
    pub fn shared(consumer: ShareConsumer) -> Self {
        Self::of(Source::Share(consumer), Order::None)
    }

    fn of(source: Source, order: Order) -> Self {
        let plan = Plan {
            order,
            concurrency: 16,
            buffer_records: 10_000,
            retry: Retry::exponential(1),
            retry_topics: None,
            last_resort: LastResort::Stop,
        };
        Self { source, plan }
    }

    /// What stays in order.
    pub fn order(self, order: Order) -> Self {
        Self { plan: Plan { order, ..self.plan }, ..self }
    }

    /// How many handlers run at a time; a record that waits for its retry is not counted.
    pub fn concurrency(self, handlers: usize) -> Self {
        Self { plan: Plan { concurrency: handlers.max(1), ..self.plan }, ..self }
    }

    /// So many records are held at most (10,000), and one poll more: a partition pauses at its share of them.
    /// Bytes are not counted: lower it for large records.
    pub fn buffer_records(self, count: usize) -> Self {
        Self { plan: Plan { buffer_records: count.max(1), ..self.plan }, ..self }
    }

    /// Tries again in place, which holds up the record's key and nothing else.
    pub fn retry(self, retry: Retry) -> Self {
        Self { plan: Plan { retry, ..self.plan }, ..self }
    }

    /// What has failed in place goes on to `<topic>-retry-0`, `<topic>-retry-1` and so on, one for each delay, and is
    /// handled from there when it is due. **The order of its key is lost.** The consumer must subscribe by names,
    /// and be of no share group.
    pub fn retry_topics(self, producer: &Producer, delays: impl IntoIterator<Item = Duration>) -> Self {
        Self {
            plan: Plan { retry_topics: Some((producer.clone(), delays.into_iter().collect())), ..self.plan },
            ..self
        }
    }

    /// What has failed for good is written to `topic` as it is, with the headers `__dlq.errors.topic`, `partition`,
    /// `offset`, `group`, `delivery.count` and `message` (KIP-1191), and is done when that is acknowledged.
    ///
    /// Dead letters and the records of retry topics carry the time at which they were written. The header
    /// `__klamm.original.timestamp` has the original time, in milliseconds since 1970.
    pub fn dead_letter(self, producer: &Producer, topic: &str) -> Self {
        Self {
            plan: Plan {
                last_resort: LastResort::DeadLetter(producer.clone(), topic.to_owned()),
                ..self.plan
            },
            ..self
        }
    }

    /// What has failed for good is logged, and done.
    pub fn skip(self) -> Self {
        Self { plan: Plan { last_resort: LastResort::Skip, ..self.plan }, ..self }
    }

    /// Runs `handler`, each call as a task, until the consumer is stopped; then waits for those that run (30 s, at most half
    /// of `max.poll.interval.ms`), commits, and closes the consumer.
    ///
    /// Dropping the future cancels the handlers that are running, commits what is done, and leaves the group.
    ///
    /// # Errors
    /// A record has failed for good and has nowhere to go; one of the consumer's that is not retriable. What is done is
    /// committed then too.
    pub async fn run<F>(self, handler: impl Fn(OwnedRecord) -> F + Send + Sync + 'static) -> Result<(), Error>
    where
        F: Future<Output = Result<(), Failure>> + Send + 'static,
    {
        self.run_batches(1, move |mut records| {
            let handling = handler(records.remove(0));
            async { handling.await.map_err(|failure| BatchFailure::at(0, failure)) }
        })
        .await
    }

    /// The same with up to `count_max` records a call, as many as are there.
    ///
    /// # Errors
    /// As [`run`](Self::run).
    pub async fn run_batches<F>(
        self,
        count_max: usize,
        handler: impl Fn(Vec<OwnedRecord>) -> F + Send + Sync + 'static,
    ) -> Result<(), Error>
    where
        F: Future<Output = Result<(), BatchFailure>> + Send + 'static,
    {
        let handler: (_, work::Handler) =
            (count_max.max(1), Arc::new(move |records| Box::pin(handler(records))));
        match self.source {
            Source::Consumer(consumer) => run::Run::new(consumer, self.plan, handler)?.until_stopped().await,
            Source::Share(consumer) => shared::run(consumer, self.plan, handler).await,
        }
    }
}
