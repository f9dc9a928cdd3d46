//! Runs the mirror in rounds of a few seconds.
//!
//! Between two rounds nothing is in flight, and every partition that is new or has failed is verified. During a round,
//! the lanes copy records, while topics, settings and group offsets are brought up to date.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use klamm_client::{Error, ErrorCode, TopicPartition};

use crate::clusters::{Clusters, NOT_KLAMM, bounds};
use crate::copy::{Cursor, Cursors, Lane};
use crate::groups::GroupCopier;
use crate::survey::{PartitionStatus, compare};
use crate::topics::{Copies, Layout, copy_acls, update};

const ROUND_TIME: Duration = Duration::from_secs(5);

/// A running mirror.
pub struct Mirror {
    clusters: Clusters,
    layout: Layout,
    copies: Copies,
    /// The partitions that have been verified.
    cursors: Cursors,
    /// The partitions whose two sides differ, with the reason.
    diverged: BTreeMap<TopicPartition, String>,
    /// The lanes, by the source's broker.
    lanes: BTreeMap<i32, Lane>,
    groups: GroupCopier,
}

/// The result of a round.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// The number of partitions that are being copied.
    pub copying: usize,
    /// The number of partitions that are stopped or waiting.
    pub stopped: usize,
    /// The offsets that remain to be copied in the partitions that are being copied.
    pub lag: i64,
    /// The bytes that have been written in this round.
    pub bytes: u64,
}

impl Mirror {
    /// Creates the target's topics.
    ///
    /// # Errors
    /// Fails if a cluster cannot be reached, or if the target does not accept mirrored batches.
    pub async fn start(clusters: Clusters) -> Result<Self, Error> {
        let layout = update(&clusters, &Copies::new()).await?;
        if layout.is_empty() {
            clusters.warn_once("there is no topic to copy yet".to_owned());
        }
        let probes =
            layout.keys().filter(|it| it.partition == 0).map(|it| (it.clone(), Bytes::new())).collect();
        let mut errors =
            clusters.target.append_mirrored(probes).await?.0.into_values().filter_map(Result::err);
        if errors.any(|error| error.code() == Some(ErrorCode::INVALID_RECORD)) {
            return Err(Error::Invalid(NOT_KLAMM.to_owned()));
        }
        Ok(Self {
            clusters,
            layout,
            copies: Copies::new(),
            cursors: Cursors::new(),
            diverged: BTreeMap::new(),
            lanes: BTreeMap::new(),
            groups: GroupCopier::default(),
        })
    }

    /// Copies for about five seconds. Errors are logged, and the next round tries again.
    pub async fn run_round(&mut self) -> Progress {
        if let Err(error) = self.prepare().await {
            self.clusters.warn_once(format!("cannot verify the partitions: {error}"));
        }
        let ends = self.cursors.iter().map(|(partition, cursor)| (partition.clone(), cursor.end)).collect();
        let mut cursors_by_lane = self.divide_cursors().await;
        let Self { clusters, lanes, groups, copies, .. } = self;
        let has_ended = Cell::new(false);
        let is_done = || has_ended.get();
        let lanes =
            lanes.iter_mut().filter_map(|(broker, lane)| Some((lane, cursors_by_lane.remove(broker)?)));
        let copying =
            join_all(lanes.map(async |(lane, mut cursors)| {
                (lane.copy(clusters, &mut cursors, &is_done).await, cursors)
            }));
        let updating = async {
            // The topics are read last, so that the next round starts from a recent layout.
            tokio::join!(copy_offsets_and_acls(clusters, groups, &ends), tokio::time::sleep(ROUND_TIME));
            let layout = update(clusters, copies).await;
            has_ended.set(true);
            layout
        };
        let (copied, layout) = tokio::join!(copying, updating);
        let bytes = copied.iter().map(|(bytes, _)| bytes).sum();
        self.cursors = copied.into_iter().flat_map(|(_, cursors)| cursors).collect();
        match layout {
            Ok(layout) => self.adopt(layout),
            Err(error) => self.clusters.warn_once(format!("cannot copy the topics' settings: {error}")),
        }
        let lag = self.follow_bounds().await.unwrap_or_else(|error| {
            self.clusters.warn_once(format!("cannot compare the partitions' offsets: {error}"));
            0
        });
        Progress { copying: self.cursors.len(), stopped: self.layout.len() - self.cursors.len(), lag, bytes }
    }

    /// Verifies the partitions that have no cursor. Topics that turn out to be copies get their settings at once.
    async fn prepare(&mut self) -> Result<(), Error> {
        let copies_before = self.copies.clone();
        self.verify().await?;
        if self.copies != copies_before {
            let layout = update(&self.clusters, &self.copies).await?;
            self.adopt(layout);
            self.verify().await?;
        }
        Ok(())
    }

    /// Forgets what is known about the topics that have been created again on either side.
    fn adopt(&mut self, layout: Layout) {
        let ids = |layout: &Layout, partition: &TopicPartition| {
            layout.get(partition).map(|it| (it.source_id, it.target_id))
        };
        let is_same = |partition: &TopicPartition| ids(&layout, partition) == ids(&self.layout, partition);
        self.cursors.retain(|partition, _| is_same(partition));
        self.diverged.retain(|partition, _| is_same(partition));
        self.copies.retain(|topic, _| is_same(&TopicPartition::new(topic, 0)));
        self.layout = layout;
    }

    /// Gives a cursor to each partition that has none, if its target is a copy of its source. A topic counts as a copy
    /// while none of its partitions has diverged, and at first only if all of them have been verified.
    async fn verify(&mut self) -> Result<(), Error> {
        let mut unverified = self.layout.clone();
        unverified.retain(|partition, _| !self.cursors.contains_key(partition));
        let mut doubtful = BTreeSet::new();
        for (partition, status) in compare(&self.clusters, &unverified).await? {
            match status.problem.clone() {
                Some(problem) if status.has_diverged => {
                    doubtful.insert(partition.topic.clone());
                    self.copies.remove(&*partition.topic);
                    if !self.diverged.contains_key(&partition) {
                        tracing::error!(
                            "{partition} has stopped: {problem}. To copy the topic again, delete it on the target"
                        );
                    }
                    self.diverged.insert(partition, problem);
                }
                Some(problem) => {
                    doubtful.insert(partition.topic.clone());
                    self.clusters.warn_once(format!("{partition} is waiting: {problem}"));
                }
                None => self.resume(partition, &status),
            }
        }
        for (partition, info) in
            self.layout.iter().filter(|(it, _)| it.partition == 0 && !doubtful.contains(&it.topic))
        {
            self.copies.insert(partition.topic.to_string(), (info.source_id, info.target_id));
        }
        Ok(())
    }

    fn resume(&mut self, partition: TopicPartition, status: &PartitionStatus) {
        self.diverged.remove(&partition);
        let info = &self.layout[&partition];
        // A partition that already has mirrored batches got its settings before the first of them.
        if !info.is_configured && status.target_end == status.target_start {
            return;
        }
        if status.target_end > 0 && status.target_end < status.source_start {
            let last = status.source_start - 1;
            self.clusters.warn_once(format!(
                "{partition}: the source has deleted offsets {} to {last} before they were copied",
                status.target_end
            ));
        }
        let cursor =
            Cursor { end: status.target_end, source_start: status.source_start, source_id: info.source_id };
        self.cursors.insert(partition, cursor);
    }

    /// Hands each cursor to the lane of its partition's leader. Those without a lane are verified again.
    async fn divide_cursors(&mut self) -> BTreeMap<i32, Cursors> {
        let mut divided: BTreeMap<i32, Cursors> = BTreeMap::new();
        for (partition, cursor) in std::mem::take(&mut self.cursors) {
            if let Some(leader) = self.layout[&partition].leader {
                divided.entry(leader).or_default().insert(partition, cursor);
            }
        }
        self.lanes.retain(|broker, _| divided.contains_key(broker));
        let missing: Vec<i32> =
            divided.keys().copied().filter(|broker| !self.lanes.contains_key(broker)).collect();
        for broker in missing {
            match Lane::connect(&self.clusters).await {
                Ok(lane) => _ = self.lanes.insert(broker, lane),
                Err(error) => self.clusters.warn_once(format!("cannot connect: {error}")),
            }
        }
        divided
    }

    /// Deletes the records that the source has deleted, and drops the cursors that no longer fit. Returns the lag.
    async fn follow_bounds(&mut self) -> Result<i64, Error> {
        let partitions: Vec<TopicPartition> = self.cursors.keys().cloned().collect();
        let targets = bounds(&self.clusters.target, &partitions).await?;
        let sources = bounds(&self.clusters.source, &partitions).await?;
        let mut deletions = BTreeMap::new();
        let mut lag = 0;
        for (partition, source) in sources {
            let cursor = self.cursors[&partition];
            let target = targets.get(&partition);
            let start = source.start.min(cursor.end);
            deletions.extend(
                target
                    .is_some_and(|it| it.start < start && start <= it.end)
                    .then(|| (partition.clone(), start)),
            );
            if target.is_some_and(|it| it.end == cursor.end && cursor.end <= source.end) {
                lag += source.end - cursor.fetch_offset().min(source.end);
            } else {
                self.cursors.remove(&partition);
            }
        }
        if !deletions.is_empty() {
            for (partition, result) in self.clusters.target.delete_records(deletions).await?.0 {
                // A topic that is only compacted allows no deletion.
                if let (Err(error), false) = (result, self.layout[&partition].is_compacted) {
                    self.clusters.warn_once(format!("cannot delete records on the target: {error}"));
                }
            }
        }
        Ok(lag)
    }
}

async fn copy_offsets_and_acls(
    clusters: &Clusters,
    groups: &mut GroupCopier,
    ends: &BTreeMap<TopicPartition, i64>,
) {
    if let Err(error) = groups.copy(clusters, ends).await {
        clusters.warn_once(format!("cannot copy group offsets: {error}"));
    }
    if clusters.selection.has_acls
        && let Err(error) = copy_acls(clusters).await
    {
        clusters.warn_once(format!("cannot copy ACLs: {error}"));
    }
}
