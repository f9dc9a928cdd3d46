//! The schedule partitions that this broker leads, as requests, metrics and health checks see them. [`crate::schedule`]
//! delivers their records.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};

use arc_swap::ArcSwap;
use klamm_protocol::ids::{LeaderEpoch, Offset, PartitionIndex, TopicId};
use klamm_protocol::schedule::target_of;
use klamm_protocol::time::{MonoMs, WallMs};
use klamm_storage::partition::{ErrorThrottle, Partition};
use klamm_util::sync::Poison;
use prometheus_client::metrics::counter::Counter;
use tokio::sync::Notify;

use crate::observability::exposition::Exposition;

#[derive(Default)]
pub(crate) struct Schedules {
    /// An entry stays until its task has ended, so that a partition never has two.
    partitions: Mutex<BTreeMap<(TopicId, PartitionIndex), Arc<LiveSchedule>>>,
    /// Notified when a task has ended.
    pub(crate) vacated: Notify,
    pub(crate) delivered: Counter,
    /// The log directories in which the schedule topics have used up their share of the disk cap.
    pub(crate) crowded_dirs: ArcSwap<BTreeSet<PathBuf>>,
    /// Rate-limits log messages about rejected records.
    pub(crate) log_throttle: ErrorThrottle,
}

/// One term as the leader of a schedule partition.
pub(crate) struct LiveSchedule {
    pub(crate) log: Arc<Partition>,
    leader_epoch: LeaderEpoch,
    status: Mutex<Status>,
    /// Notified when the cluster's metadata has changed.
    pub(crate) changed: Notify,
    /// Notified when the term is over.
    pub(crate) closed: Notify,
}

/// What the partition's task has last reported.
#[derive(Clone, Debug, Default)]
pub(crate) struct Status {
    /// `None` until the log has been read.
    pub(crate) pending_count: Option<u64>,
    pub(crate) next_due: Option<WallMs>,
    /// The offset from which a new leader would read.
    pub(crate) needed_from: Offset,
    /// Since when the task has been failing, and why.
    pub(crate) failure: Option<(MonoMs, String)>,
    /// Why the topics' settings keep the records from being delivered.
    pub(crate) hold: Option<String>,
    /// The first offset of the oldest open transaction, and when it was first seen.
    pub(crate) open_transaction: Option<(Offset, MonoMs)>,
}

impl LiveSchedule {
    pub(crate) fn new(log: Arc<Partition>) -> Self {
        let leader_epoch = log.leader_epoch();
        Self { log, leader_epoch, status: Mutex::default(), changed: Notify::new(), closed: Notify::new() }
    }

    /// Returns false if another broker may have led the log during this term.
    pub(crate) fn is_current(&self) -> bool {
        !self.log.is_closed() && !self.log.is_offline() && self.log.is_leader_since(self.leader_epoch)
    }

    pub(crate) fn observe_transactions(&self, now: MonoMs) {
        let limits = self.log.view.limits();
        let first = Some(limits.last_stable.offset).filter(|stable| *stable < limits.high_watermark.offset);
        let open = &mut self.status().open_transaction;
        if open.map(|(offset, _)| offset) != first {
            *open = first.map(|offset| (offset, now));
        }
    }

    pub(crate) fn target_name(&self) -> &str {
        target_of(&self.log.topic).expect("a schedule topic is named after its target")
    }

    pub(crate) fn status(&self) -> MutexGuard<'_, Status> {
        self.status.lock().unpoisoned()
    }
}

impl Status {
    /// Returns how long ago the first pending record was due.
    pub(crate) fn overdue_ms(&self, now: WallMs) -> u64 {
        self.next_due.filter(|due| *due < now).map_or(0, |due| now.0.abs_diff(due.0))
    }
}

impl Schedules {
    pub(crate) fn partitions(
        &self,
    ) -> MutexGuard<'_, BTreeMap<(TopicId, PartitionIndex), Arc<LiveSchedule>>> {
        self.partitions.lock().unpoisoned()
    }

    pub(super) fn render(&self, out: &mut Exposition, now: WallMs) {
        let mut by_target = BTreeMap::<String, (u64, u64)>::new();
        for live in self.partitions().values() {
            let status = live.status();
            let (pending_count, overdue_ms) = by_target.entry(live.target_name().to_owned()).or_default();
            *pending_count += status.pending_count.unwrap_or(0);
            *overdue_ms = status.overdue_ms(now).max(*overdue_ms);
        }

        out.family("schedule_pending_records", "gauge", "Scheduled records that have not been delivered");
        for (topic, (pending_count, _)) in &by_target {
            out.sample("", &[("topic", topic)], pending_count);
        }
        out.family("schedule_overdue_seconds", "gauge", "Time since the first pending record was due");
        for (topic, (_, overdue_ms)) in &by_target {
            out.sample("", &[("topic", topic)], *overdue_ms as f64 / 1_000.0);
        }
        out.family("schedule_delivered_records", "counter", "Scheduled records that have been delivered");
        out.sample("_total", &[], self.delivered.get());
    }
}
