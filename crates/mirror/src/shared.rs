//! The state that the tasks of a running mirror share. They all run on one thread, and borrow it only between awaits.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use klamm_client::TopicPartition;
use klamm_util::ordered::CollectOrdered;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::clusters::Clusters;
use crate::findings::{Finding, Kind};
use crate::layout::{Layout, Partition};
use crate::options::Options;
use crate::progress::{Activity, Progress};

/// The task that has made some findings, and that withdraws them again.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Reporter {
    Metadata,
    Topics,
    Partition(TopicPartition),
    Deletion(TopicPartition),
    Groups,
    Acls,
    Keys,
    Heartbeat,
}

pub(crate) struct Shared {
    pub clusters: Clusters,
    pub options: Options,
    pub layout: RefCell<Rc<Layout>>,
    /// Notified when the layout may be out of date.
    pub refresh: Notify,
    /// The partitions of the topics that are being mirrored, by their names on the source.
    pub progress: RefCell<BTreeMap<TopicPartition, Progress>>,
    pub findings: RefCell<BTreeMap<Reporter, Vec<Finding>>>,
    /// The copied group offsets include every commit from before this time.
    pub groups_at_ms: Cell<Option<i64>>,
    pub copied_bytes: Cell<u64>,
    pub lane_count: Cell<usize>,
    /// When the bytes that have been read so far are within the rate limit.
    paid_at: Cell<Instant>,
}

impl Shared {
    pub(crate) fn new(clusters: Clusters, options: Options) -> Self {
        Self {
            clusters,
            options,
            layout: RefCell::default(),
            refresh: Notify::new(),
            progress: RefCell::default(),
            findings: RefCell::default(),
            groups_at_ms: Cell::default(),
            copied_bytes: Cell::default(),
            lane_count: Cell::default(),
            paid_at: Cell::new(Instant::now()),
        }
    }

    pub(crate) fn layout(&self) -> Rc<Layout> {
        self.layout.borrow().clone()
    }

    /// Reads or changes a partition's progress, unless the topic's link has changed.
    pub(crate) fn track<T>(
        &self,
        partition: &Partition,
        change: impl FnOnce(&mut Progress) -> T,
    ) -> Option<T> {
        self.progress
            .borrow_mut()
            .get_mut(&partition.source)
            .filter(|progress| progress.epoch == partition.pair.target.epoch())
            .map(change)
    }

    /// Records why a partition is not being copied, or that it is.
    pub(crate) fn set_problem(&self, partition: &Partition, problem: Option<Finding>) {
        let activity = match &problem {
            None => Activity::Copying,
            Some(Finding { kind: Kind::Stopped, .. }) => Activity::Stopped,
            Some(_) => Activity::Waiting,
        };
        if self.track(partition, |progress| progress.activity = activity).is_some() {
            self.report(Reporter::Partition(partition.source.clone()), Vec::from_iter(problem));
        }
    }

    /// Replaces a reporter's findings. Each is logged when it appears, and again if it returns.
    pub(crate) fn report(&self, reporter: Reporter, findings: Vec<Finding>) {
        // Offsets and times in a message change while the problem stays the same.
        let identity = |finding: &Finding| {
            let is_variable = |character: char| character.is_ascii_digit() && finding.kind != Kind::Gaps;
            (finding.subject.clone(), finding.message.replace(is_variable, ""))
        };
        let mut all = self.findings.borrow_mut();
        let known: BTreeSet<_> = all.remove(&reporter).iter().flatten().map(identity).collect_ordered();

        for finding in findings.iter().filter(|finding| !known.contains(&identity(finding))) {
            match finding.kind {
                Kind::Stopped | Kind::Gaps => tracing::error!("{finding}"),
                _ => tracing::warn!("{finding}"),
            }
        }
        if findings.is_empty() {
            known.iter().for_each(|(subject, _)| tracing::info!("{subject}: the problem has ended"));
        } else {
            all.insert(reporter, findings);
        }
    }

    /// Counts a fetch that was sent at `sent_at` against the rate limit. Returns when its lane may fetch again.
    pub(crate) fn pay_for(&self, bytes: usize, sent_at: Instant) -> Option<Instant> {
        let rate = self.options.bytes_per_second_max.filter(|_| bytes > 0)?;
        self.paid_at
            .set(self.paid_at.get().max(sent_at) + Duration::from_secs_f64(bytes as f64 / rate.get() as f64));
        Some(self.paid_at.get())
    }
}
