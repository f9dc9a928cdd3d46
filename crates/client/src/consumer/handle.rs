//! What may be done to a consumer from any task.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use klamm_protocol::ordered::CollectOrdered;
use klamm_protocol::time::MonoMs;

use super::task::Shared;
use crate::admin::Admin;
use crate::core::consumer::commits::Done;
use crate::core::consumer::state::Core;
use crate::error::Error;
use crate::partition::{Offsets, Partitions, TopicPartition};

/// Commits, pauses, tells the lag and stops, also while another task polls.
#[derive(Clone)]
pub struct ConsumerHandle(pub(crate) Arc<Shared>);

impl ConsumerHandle {
    /// Commits all that was handed out so far. It is under way at once, awaited or not. It fails as retriable when the
    /// group has gone on or no coordinator answers within `default.api.timeout.ms`, and with what a broker refuses.
    ///
    /// Under [`into_record_stream`](crate::Consumer::into_record_stream) it commits only acknowledged records.
    pub fn commit(&self) -> Commit {
        Commit::of(self.change(|core, now| {
            core.positions().mark_handled();
            core.commit(now, None)
        }))
    }

    /// Commits these, each the offset of the next record to read: `[(partition, (offset + 1).into())].into()`.
    /// A member's commit fails as a whole if one partition is not its own.
    pub fn commit_offsets(&self, offsets: Offsets) -> Commit {
        Commit::of(self.change(|core, now| core.commit(now, Some(offsets))))
    }

    /// Hands out nothing of a partition until it is resumed or assigned anew. Polling goes on, and keeps the membership.
    ///
    /// # Errors
    /// It is not assigned.
    pub fn pause(&self, partition: &TopicPartition) -> Result<(), Error> {
        self.change(|core, _| core.set_paused(partition, true))
    }

    /// Goes on where it was paused.
    ///
    /// # Errors
    /// It is not assigned.
    pub fn resume(&self, partition: &TopicPartition) -> Result<(), Error> {
        self.change(|core, _| core.set_paused(partition, false))
    }

    /// Makes every poll, one that waits too, give `None`. No `Revoking` comes: commits work until `close`.
    pub fn stop(&self) {
        self.change(|core, _| core.is_stopped = true);
    }

    /// The partitions that it reads.
    #[must_use]
    pub fn assignment(&self) -> Partitions {
        self.0.quietly(|core| core.positions().cursors.keys().cloned().collect_ordered())
    }

    /// Offsets between the position and the end, as of the last fetch; asks nobody.
    #[must_use]
    pub fn lag(&self) -> BTreeMap<TopicPartition, i64> {
        self.0.quietly(|core| {
            core.positions()
                .cursors
                .iter()
                .filter_map(|(at, it)| Some((at.clone(), (it.log_end? - it.next?.offset).max(0))))
                .collect_ordered()
        })
    }

    /// Over this consumer's connections and with its `isolation.level`: [`Admin::offsets`] has ends and offsets by time,
    /// [`Admin::group_offsets`] what is committed.
    #[must_use]
    pub fn admin(&self) -> Admin {
        Admin::over(self.0.cluster.clone())
    }

    /// Counts under Kafka's names: `records-consumed-total`, `records-lag-max`, `rebalance-total` and others.
    #[must_use]
    pub fn metrics(&self) -> BTreeMap<&'static str, u64> {
        let lag_max = self.lag().into_values().max().unwrap_or(0) as u64;
        self.0.quietly(|core| {
            let fetcher = &core.fetcher;
            let more = [
                ("records-lag-max", lag_max),
                ("assigned-partitions", fetcher.positions.cursors.len() as u64),
                ("fetch-total", fetcher.fetch_count),
                ("bytes-consumed-total", fetcher.fetched_bytes),
            ];
            core.counts.clone().into_iter().chain(more).collect_ordered()
        })
    }

    /// Both the task and a poll that waits look again afterwards.
    pub(crate) fn change<T>(&self, change: impl FnOnce(&mut Core, MonoMs) -> T) -> T {
        let result = self.0.quietly(|core| change(core, self.0.cluster.runtime.mono()));
        self.0.cluster.signal.raise();
        self.0.news.raise();
        result
    }
}

impl std::fmt::Debug for ConsumerHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ConsumerHandle")
            .field("group", &self.0.settings.group_id)
            .field("cluster", &self.0.cluster)
            .finish_non_exhaustive()
    }
}

/// A commit that is under way, as a future. If it is dropped and fails, that is logged.
#[derive(Debug)]
pub struct Commit(Result<Option<Done>, Error>);

impl Commit {
    pub(crate) fn of(begun: Result<Option<Done>, Error>) -> Self {
        Self(begun)
    }
}

impl Future for Commit {
    type Output = Result<(), Error>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        match &self.0 {
            Ok(Some(done)) => done.poll(context).map(Clone::clone),
            _ => Poll::Ready(std::mem::replace(&mut self.0, Ok(None)).map(drop)),
        }
    }
}

impl Drop for Commit {
    fn drop(&mut self) {
        if let Err(error) = &self.0 {
            tracing::warn!("offsets were not committed: {error}");
        }
    }
}
