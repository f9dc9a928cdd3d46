//! Decides how far a watermark may advance, from the offsets that the tasks before it have committed.
//!
//! Nothing is added to the repartition topics for this. A worker takes *surveys* instead: it reads the group's
//! committed offsets, and after that the ends of the partitions. Whatever a task had produced when it committed is
//! therefore before those ends. Two rules follow, and a watermark advances by either:
//!
//! - **Marks** keep time moving through a backlog. Each task commits the time up to which it has written to a
//!   repartition topic. The lowest such time of the tasks that have input left is a mark, which holds for a reader
//!   that has reached the surveyed end of its partition.
//! - **A barrier** needs no times, so it also passes idle partitions, old timestamps and Java's tasks. It notes the
//!   highest timestamp at the node, and then waits at each [`Gate`] in turn for the records that were there when it
//!   arrived. A record that comes after the barrier entered the application after the one with that timestamp.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use klamm_client::{Offsets, TopicPartition};

use super::entries::{CommittedTimes, committed_times};
use crate::graph::{Gate, NodeId, TopicId, Watermark, WatermarkId, WatermarkKind};

/// The number of marks that are kept for a topic. Beyond it, they are thinned out.
const MARKS_MAX: usize = 256;

/// How far the group has come in one partition.
#[derive(Clone, Copy, Debug)]
struct Progress {
    committed: i64,
    end: i64,
}

/// The progress of the application's tasks at one moment.
#[derive(Debug, Default)]
pub(crate) struct Survey {
    /// Surveys are numbered in the order in which they begin.
    number: u64,
    /// The partitions of each source node.
    sources: BTreeMap<NodeId, BTreeMap<TopicPartition, Progress>>,
    /// The times of each watermark, by the partition of its task. Java and older releases commit none.
    times: BTreeMap<WatermarkId, BTreeMap<i32, CommittedTimes>>,
}

impl Survey {
    /// `ends` must have been read after `committed`, and must include all of `partitions`.
    pub(crate) fn new(
        number: u64,
        watermarks: &[Watermark],
        partitions: &[(TopicPartition, NodeId)],
        committed: &Offsets,
        ends: &BTreeMap<TopicPartition, i64>,
    ) -> Self {
        let mut survey = Self { number, ..Self::default() };
        for (partition, source) in partitions {
            let committed = committed.get(partition);
            let progress = Progress {
                committed: committed.map_or(0, |committed| committed.offset),
                end: ends[partition],
            };
            survey.sources.entry(*source).or_default().insert(partition.clone(), progress);

            for (id, times) in
                committed.into_iter().flat_map(|committed| committed_times(watermarks, committed))
            {
                survey.times.entry(id).or_default().insert(partition.partition, times);
            }
        }
        survey
    }

    fn partitions(&self, source: NodeId) -> impl Iterator<Item = (&TopicPartition, &Progress)> {
        self.sources.get(&source).into_iter().flatten()
    }

    fn progress(&self, source: NodeId, partition: &TopicPartition) -> Option<&Progress> {
        self.sources.get(&source)?.get(partition)
    }

    fn times(&self, watermark: WatermarkId, task: i32) -> Option<CommittedTimes> {
        self.times.get(&watermark)?.get(&task).copied()
    }

    /// Returns the time up to which all tasks have written through a sink, or -1 if that is not known.
    fn time_of_sink(&self, id: WatermarkId, sink: &Watermark) -> i64 {
        let partitions = || sink.sources.iter().flat_map(|source| self.partitions(*source));
        let time = |(partition, _): (&TopicPartition, _)| {
            self.times(id, partition.partition).map_or(-1, |times| times.released)
        };

        // A task that reads a repartition topic is not idle just because that topic is empty.
        let busy =
            partitions().filter(|(_, progress)| progress.committed < progress.end || !sink.inputs.is_empty());
        busy.map(time).min().or_else(|| partitions().map(time).max()).unwrap_or(-1)
    }

    /// Returns the partition of a task that still has something of what was at `gate` in the survey `earlier`.
    fn straggler(&self, gate: Gate, earlier: &Self) -> Option<i32> {
        match gate {
            Gate::Source(source) => earlier.partitions(source).find_map(|(partition, then)| {
                // The end is lower now if the partition was truncated, or its topic was created again.
                let now = self.progress(source, partition)?;
                (now.committed < then.end.min(now.end)).then_some(partition.partition)
            }),
            Gate::Watermark(id) => earlier.times.get(&id)?.iter().find_map(|(task, then)| {
                let now = self.times(id, *task)?;
                (now.released < then.highest.min(now.highest)).then_some(*task)
            }),
        }
    }
}

/// A time that holds for the readers of a repartition topic that have reached the given offsets.
struct Mark {
    time: i64,
    /// The offset in each partition.
    offsets: Vec<i64>,
}

/// What a worker knows about the progress of the application's tasks.
#[derive(Default)]
pub(crate) struct Upstream {
    begun_count: u64,
    latest: Arc<Survey>,
    /// The marks of each repartition topic, from the oldest on.
    marks: BTreeMap<TopicId, VecDeque<Mark>>,
}

impl Upstream {
    /// Returns the number of a survey that is about to begin.
    pub(crate) fn begin_survey(&mut self) -> u64 {
        self.begun_count += 1;
        self.begun_count
    }

    pub(crate) fn add_survey(&mut self, watermarks: &[Watermark], survey: Survey) {
        assert!(survey.number > self.latest.number, "surveys are taken one at a time");

        for (id, sink) in watermarks.iter().enumerate() {
            let WatermarkKind::Sink(topic) = sink.kind else { continue };
            let mut inputs = watermarks.iter().flat_map(|watermark| &watermark.inputs);
            let Some((_, source)) = inputs.find(|(read, _)| *read == topic) else { continue };
            let offsets = survey.partitions(*source).map(|(_, progress)| progress.end).collect();

            let marks = self.marks.entry(topic).or_default();
            marks.push_back(Mark { time: survey.time_of_sink(id, sink), offsets });
            let is_passed = |mark: &Mark| {
                survey
                    .partitions(*source)
                    .zip(&mark.offsets)
                    .all(|((_, progress), offset)| progress.committed >= *offset)
            };
            while marks.get(1).is_some_and(is_passed) {
                marks.pop_front();
            }
            if marks.len() > MARKS_MAX {
                remove_densest(marks);
            }
        }
        self.latest = Arc::new(survey);
    }

    /// Returns the time of the latest mark that a reader at `position` has reached, or -1.
    pub(super) fn marked_time(&self, topic: TopicId, partition: i32, position: i64) -> i64 {
        let is_reached =
            |mark: &&Mark| mark.offsets.get(partition as usize).is_some_and(|offset| *offset <= position);
        self.marks.get(&topic).and_then(|marks| marks.iter().rfind(is_reached)).map_or(-1, |mark| mark.time)
    }
}

/// Removes the mark whose neighbours are closest to each other, so that the marks stay evenly spread.
fn remove_densest(marks: &mut VecDeque<Mark>) {
    let gap_ms = |index: &usize| marks[index + 1].time.abs_diff(marks[index - 1].time);
    if let Some(index) = (1..marks.len() - 1).min_by_key(gap_ms) {
        marks.remove(index);
    }
}

/// Follows the records that were on their way when a node had reached a time.
pub(super) struct Barrier {
    pub(super) time: i64,
    /// The surveys up to this one began too early to include those records.
    after_survey: u64,
    passed_count: usize,
    /// The survey in which the barrier reached its current gate, or its own task after the last gate.
    arrival: Option<Arc<Survey>>,
}

impl Barrier {
    pub(super) fn new(time: i64, upstream: &Upstream) -> Self {
        Self { time, after_survey: upstream.begun_count, passed_count: 0, arrival: None }
    }

    /// Passes as many gates as the latest survey allows, and returns whether none is left.
    pub(super) fn pass_gates(&mut self, gates: &[Gate], upstream: &Upstream) -> bool {
        if upstream.latest.number <= self.after_survey {
            return false;
        }

        self.arrival.get_or_insert_with(|| upstream.latest.clone());
        while self.passed_count < gates.len() && self.obstacle(gates, upstream).is_none() {
            self.passed_count += 1;
            self.arrival = Some(upstream.latest.clone());
        }
        self.passed_count == gates.len()
    }

    /// Returns the gate at which the barrier waits, and the partition of a task that it waits for.
    pub(super) fn obstacle(&self, gates: &[Gate], upstream: &Upstream) -> Option<(Gate, i32)> {
        let gate = *gates.get(self.passed_count)?;
        Some((gate, upstream.latest.straggler(gate, self.arrival.as_ref()?)?))
    }

    /// Returns whether the barrier, which has passed its gates, is before `position` in its own task's input.
    pub(super) fn is_before(
        &self,
        source: NodeId,
        partition: &TopicPartition,
        position: i64,
        upstream: &Upstream,
    ) -> bool {
        let surveys = self.arrival.iter().chain([&upstream.latest]);
        surveys
            .filter_map(|survey| survey.progress(source, partition))
            .any(|progress| progress.end <= position)
    }
}
