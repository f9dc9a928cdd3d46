//! A task: one partition of each source topic of a subtopology, with the stores that belong to it.
//!
//! A task does no I/O of its own. It receives records and times, writes to an [`Output`], and says which offsets to
//! commit. Workers and the test driver both run this code.
//!
//! The next record is the one with the lowest timestamp among the heads of the input queues. While a queue is empty,
//! the task waits if that partition may have records that were not fetched yet. Results therefore do not depend on
//! which partition's records arrive first.

mod entries;
mod failed;
mod queue;
mod quiet;
mod upstream;
mod watermarks;

use std::collections::BTreeMap;
use std::sync::Arc;

use klamm_client::streams::Progress;
use klamm_client::{CommittedOffset, Offsets, TopicPartition};

pub(crate) use self::entries::{check_entries, limit_expiry};
use self::failed::FailedInput;
use self::queue::Head;
pub(crate) use self::queue::{InputQueue, InputRecord};
use self::quiet::QuietPeriod;
pub(crate) use self::upstream::{Survey, Upstream};
use self::watermarks::Held;
use crate::data::BoxError;
use crate::error::Error;
use crate::formats::commit_metadata::CommitMetadata;
use crate::graph::{
    Application, Call, CallId, Clock, Deferred, NodeContext, NodeId, Output, PendingCall, Schedule,
    StoreCounts, Subtopology, TaskData, Watermark, WatermarkId, Work,
};
use crate::record::{RecordOrigin, TaskId};
use crate::state::{StoreId, TaskState};

/// The current time on both of the runtime's clocks.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Now {
    pub(crate) mono_ms: u64,
    pub(crate) wall_ms: i64,
}

/// Where a task begins in one of its partitions.
pub(crate) struct InputStart {
    pub(crate) partition: TopicPartition,
    pub(crate) source: NodeId,
    pub(crate) progress: Progress,
    pub(crate) committed: Option<CommittedOffset>,
}

pub(crate) struct Task {
    app: Arc<Application>,
    subtopology: Arc<Subtopology>,
    data: TaskData,
    queues: Vec<InputQueue>,
    /// Since when the task has had records in some queues, while another has been empty and without lag.
    idle_since_ms: Option<u64>,
    quiet: Option<QuietPeriod>,
    /// The watermarks that wait for other tasks.
    held: BTreeMap<WatermarkId, Held>,
    is_upstream: bool,
    /// Whether the task has stopped taking records because it had no room for further calls.
    is_held_back: bool,
    failed_input: Option<FailedInput>,
    processed_count: u64,
    /// When the last record was processed, on the monotonic clock.
    processed_at_ms: u64,
}

impl Task {
    /// Fails if the committed offsets show that the task's stores hold windows of another size.
    pub(crate) fn check_windows(app: &Application, id: TaskId, inputs: &[InputStart]) -> Result<(), Error> {
        for metadata in
            inputs.iter().filter_map(|input| CommitMetadata::decode(&input.committed.as_ref()?.metadata))
        {
            entries::check_window_sizes(&app.graph, app.subtopology(id), &metadata.entries)?;
        }
        Ok(())
    }

    /// Creates a task whose state is restored. Call [`start`](Self::start) before anything else.
    ///
    /// `waits` says whether a watermark after a repartition topic must wait for the tasks before it.
    pub(crate) fn new(
        app: Arc<Application>,
        subtopology: Arc<Subtopology>,
        id: TaskId,
        state: TaskState,
        global_stores: Arc<TaskState>,
        inputs: Vec<InputStart>,
        waits: &dyn Fn(&Watermark) -> bool,
    ) -> Self {
        let mut data = TaskData::new(id, state, global_stores, app.graph.nodes.len());
        let committed = Vec::from_iter(inputs.iter().filter_map(|input| input.committed.clone()));
        limit_expiry(&app, &subtopology, committed.iter().cloned(), &mut data.state);

        let mut queues = Vec::new();
        for InputStart { partition, source, progress, committed } in inputs {
            let committed_offset = committed.as_ref().map(|committed| committed.offset);
            let metadata = committed.and_then(|committed| CommitMetadata::decode(&committed.metadata));
            let time = metadata.as_ref().map_or(-1, |metadata| metadata.partition_time.max(-1));
            if let Some(metadata) = &metadata {
                entries::restore(&app.graph, &subtopology, &metadata.entries, &mut data.times);
            }
            data.stream_time = data.stream_time.max(time);
            queues.push(InputQueue::new(partition, source, progress, committed_offset, time));
        }

        let mut task = Self {
            app,
            subtopology,
            data,
            queues,
            idle_since_ms: None,
            quiet: None,
            held: BTreeMap::new(),
            is_upstream: false,
            is_held_back: false,
            failed_input: None,
            processed_count: 0,
            processed_at_ms: 0,
        };
        task.restore_watermarks(&committed, waits);
        task
    }

    /// Adds a partition that has no committed offset, such as one of a global store's topic.
    pub(crate) fn add_input(&mut self, input: InputStart) {
        self.queues.push(InputQueue::new(input.partition, input.source, input.progress, None, -1));
    }

    /// Creates and initializes the processors.
    pub(crate) fn start(&mut self, now: Now, output: &mut dyn Output) -> Result<(), Error> {
        let mut cx = NodeContext::new(&self.app, &mut self.data, output, now.wall_ms);
        // A processor may forward records from `init`, so those after it must be ready.
        for node in self.subtopology.nodes.iter().rev() {
            cx.start_processor(*node);
        }
        self.check()
    }

    /// Closes the processors, and returns the errors of those that fail. The task cannot run afterwards.
    pub(crate) fn close_processors(&mut self) -> Vec<Error> {
        self.data.close_processors(&self.app)
    }

    /// Ends the task, and returns its state as of the last commit.
    pub(crate) fn into_state(mut self) -> TaskState {
        for error in self.close_processors() {
            tracing::error!("cannot close a processor: {error}");
        }
        self.data.state.roll_back();
        self.data.state
    }

    pub(crate) fn id(&self) -> TaskId {
        self.data.id
    }

    pub(crate) fn state(&self) -> &TaskState {
        &self.data.state
    }

    pub(crate) fn state_mut(&mut self) -> &mut TaskState {
        &mut self.data.state
    }

    pub(crate) fn queues(&self) -> &[InputQueue] {
        &self.queues
    }

    pub(crate) fn queues_mut(&mut self) -> &mut [InputQueue] {
        &mut self.queues
    }

    /// Returns the number of records that were dropped or skipped since the last call.
    pub(crate) fn take_dropped_count(&mut self) -> u64 {
        self.data.dropped_count
            - std::mem::replace(&mut self.data.reported_dropped_count, self.data.dropped_count)
    }

    /// Returns the number of late records since the last call.
    pub(crate) fn take_late_count(&mut self) -> u64 {
        std::mem::take(&mut self.data.late_count)
    }

    pub(crate) fn is_global(&self) -> bool {
        self.subtopology.is_global
    }

    pub(crate) fn processed_count(&self) -> u64 {
        self.processed_count
    }

    pub(crate) fn processed_at_ms(&self) -> u64 {
        self.processed_at_ms
    }

    pub(crate) fn dropped_count(&self) -> u64 {
        self.data.dropped_count
    }

    pub(crate) fn stream_time(&self) -> Option<i64> {
        Some(self.data.stream_time).filter(|time| *time >= 0)
    }

    pub(crate) fn store_counts(&self, store: StoreId) -> StoreCounts {
        self.data.store_counts.get(&store).copied().unwrap_or_default()
    }

    /// Returns an asynchronous call that may start now. Pass its result to [`finish_call`](Self::finish_call).
    pub(crate) fn start_call(&mut self) -> Option<PendingCall<Work>> {
        self.data.backlog.start_call()
    }

    pub(crate) fn finish_call(&mut self, id: CallId, result: Result<Work, BoxError>) {
        self.data.backlog.finish_call(id, result.unwrap_or_else(|cause| Work::new(|_| Err(cause))));
    }

    pub(crate) fn running_call_count(&self) -> usize {
        self.data.backlog.running_count()
    }

    /// Returns whether a record is still waiting for a call. The task cannot be committed until none is.
    pub(crate) fn has_backlog(&self) -> bool {
        !self.data.backlog.is_empty()
    }

    /// Returns whether finished calls allow the task to go on, with their results or with its input, or whether a
    /// watermark can advance.
    pub(crate) fn can_resume(&self) -> bool {
        self.data.backlog.has_next()
            || self.is_held_back && !self.data.backlog.is_full(0)
            || self.next_step().is_some()
    }

    /// Does the next piece of the work that was waiting for a call. Returns false if there is none.
    pub(crate) fn resume(&mut self, now: Now, output: &mut dyn Output) -> Result<bool, Error> {
        let Some(Deferred { node, stage, cause, work }) = self.data.backlog.take_next() else {
            return Ok(false);
        };
        let mut cx = NodeContext::new(&self.app, &mut self.data, output, now.wall_ms);
        cx.stage = stage;
        cx.timestamp = cause.timestamp;
        cx.stream_time = cause.stream_time;
        cx.is_outdated = cause.is_outdated;
        cx.origin = cause.origin;
        cx.source = cause.source.as_ref();
        cx.run_work(node, work);
        self.check().map(|()| true)
    }

    /// Processes the next record, and runs the punctuations that its timestamp makes due. Returns false if the task
    /// has no record, or must wait for another partition or for its calls.
    pub(crate) fn process(&mut self, now: Now, output: &mut dyn Output) -> Result<bool, Error> {
        let was_held_back = std::mem::replace(&mut self.is_held_back, self.data.backlog.is_full(0));
        if self.is_held_back {
            self.idle_since_ms = None;
            return Ok(false);
        }

        let Some(index) = self.choose_queue(now) else { return Ok(false) };
        let queue = &mut self.queues[index];
        let Some((input, head)) = queue.pop(&self.app) else { return Ok(false) };
        self.quiet = None;
        self.processed_count += 1;
        self.processed_at_ms = now.mono_ms;

        let mut cx = NodeContext::new(&self.app, &mut self.data, output, now.wall_ms);
        cx.node_id = queue.source;
        cx.origin = Some(RecordOrigin { partition: queue.partition.clone(), offset: input.offset });
        cx.source = Some(&input.record);
        match head {
            Head::Dropped => cx.count_dropped("its timestamp extractor returned no timestamp"),
            Head::Failed(cause) => cx.handle_failure(cause),
            Head::At(timestamp) => {
                cx.deliver(queue.source, timestamp, &mut ());
                if cx.is_source_decoded && cx.task.fatal_error.is_none() {
                    queue.time = queue.time.max(timestamp);
                }
            }
        }

        if let Some(error) = cx.task.fatal_error.clone() {
            let is_decoded = cx.is_source_decoded;
            self.failed_input = Some(FailedInput { queue: index, input, is_decoded });
            return Err(error);
        }

        self.punctuate(Clock::Stream, now, output)?;
        if was_held_back {
            self.punctuate(Clock::Wall, now, output)?;
        }
        Ok(true)
    }

    /// Runs the punctuations that are due on the wall clock, if there is room for the calls that they may cause.
    ///
    /// A task that was held back takes a record first, and then punctuates. Neither can therefore starve the other.
    pub(crate) fn punctuate_by_wall_clock(&mut self, now: Now, output: &mut dyn Output) -> Result<(), Error> {
        if self.has_room() { self.punctuate(Clock::Wall, now, output) } else { Ok(()) }
    }

    fn has_room(&self) -> bool {
        !self.is_held_back && !self.data.backlog.is_full(0)
    }

    /// Runs the punctuations that are due on one clock.
    pub(crate) fn punctuate(&mut self, clock: Clock, now: Now, output: &mut dyn Output) -> Result<(), Error> {
        while let Some((node, schedule, time)) = self.take_due(clock, now) {
            let mut cx = NodeContext::new(&self.app, &mut self.data, output, now.wall_ms);
            // In a later stage, the processor may cancel the schedule before this call's turn comes.
            let punctuate = Work::new(move |cx| {
                let is_active = cx.task.schedules.contains(schedule);
                if is_active { cx.call_processor(Call::Punctuate(schedule, time)) } else { Ok(()) }
            });
            cx.run_in_turn(node, time, punctuate);
        }
        self.check()
    }

    fn take_due(&mut self, clock: Clock, now: Now) -> Option<(NodeId, Schedule, i64)> {
        let TaskData { schedules, stream_time, times, .. } = &mut self.data;
        let time = if clock == Clock::Wall { now.wall_ms } else { *stream_time };
        schedules.take_due(clock, time, |node| times[node].stream_time_max)
    }

    /// Returns the time on the monotonic clock at which the task has work even if no record arrives.
    pub(crate) fn wake_at(&self, now: Now) -> Option<u64> {
        let punctuation = self.data.schedules.next_due(Clock::Wall).filter(|_| self.has_room());
        let punctuation =
            punctuation.map(|due_at| now.mono_ms.saturating_add((due_at - now.wall_ms).max(0) as u64));
        let idle_end = self.idle_since_ms.zip(self.app.limits.idle_ms_max);
        punctuation.into_iter().chain(idle_end.map(|(since, limit)| since.saturating_add(limit))).min()
    }

    /// Passes on the updates in the record caches, from the sources towards the sinks. The buffers of suppressions
    /// are logged only `for_commit`.
    pub(crate) fn flush_caches(
        &mut self,
        for_commit: bool,
        now: Now,
        output: &mut dyn Output,
    ) -> Result<(), Error> {
        let graph = &self.app.graph;
        let mut cx = NodeContext::new(&self.app, &mut self.data, output, now.wall_ms);
        for &node in &self.subtopology.nodes {
            if graph.nodes[node]
                .own_store
                .is_some_and(|(store, _)| for_commit || graph.stores[store].is_cached)
            {
                cx.flush_cache(node);
            }
        }
        self.check()
    }

    /// Returns whether the task has read or written anything since its last commit.
    pub(crate) fn needs_commit(&self) -> bool {
        self.data.has_written || self.has_backlog() || self.queues.iter().any(InputQueue::has_moved)
    }

    /// Returns whether the task has processed every record of its partitions, as of the last fetch.
    pub(crate) fn is_caught_up(&self) -> bool {
        self.queues.iter().all(|queue| queue.is_empty() && !queue.may_have_lag())
    }

    pub(crate) fn is_commit_requested(&self) -> bool {
        self.data.is_commit_requested
    }

    /// Adds the offsets of all partitions to `offsets`, even of those that have not moved. Under exactly-once, only
    /// committing an offset fences a member that was replaced.
    pub(crate) fn collect_offsets(&self, offsets: &mut Offsets) {
        assert!(!self.has_backlog(), "a commit waits for all calls");
        let mut entries = entries::collect(&self.app.graph, &self.subtopology, &self.data.times);
        entries::add_watermarks(&mut entries, self.watermark_times());
        entries::add_window_sizes(&self.app.graph, &self.subtopology, &mut entries);

        let mut metadata = CommitMetadata { partition_time: -1, entries };
        for queue in &self.queues {
            metadata.partition_time = queue.time;
            let (offset, leader_epoch) = queue.position();
            entries::stamp(&mut metadata.entries, offset);
            offsets.insert(
                queue.partition.clone(),
                CommittedOffset { offset, leader_epoch, metadata: metadata.encode() },
            );
        }
    }

    /// Applies the writes to the engine, after the offsets from [`collect_offsets`](Self::collect_offsets) have been
    /// committed.
    pub(crate) fn finish_commit(&mut self, now: Now) {
        assert!(self.data.fatal_error.is_none(), "a failed task is never committed");
        let offsets =
            self.queues.iter().map(|queue| (queue.partition.topic.to_string(), queue.next_offset()));
        self.data.state.save_offsets(offsets);
        self.data.state.commit(now.wall_ms);
        self.data.has_written = false;
        self.data.is_commit_requested = false;
        self.queues.iter_mut().for_each(InputQueue::mark_committed);
        self.note_committed_watermarks();
    }

    fn check(&self) -> Result<(), Error> {
        self.data.fatal_error.clone().map_or(Ok(()), Err)
    }

    fn choose_queue(&mut self, now: Now) -> Option<usize> {
        let idle_since_ms = self.idle_since_ms.take();
        if let [only] = &self.queues[..] {
            return (!only.is_empty()).then_some(0);
        }
        let heads = self.queues.iter_mut().enumerate();
        let (_, index) =
            heads.filter_map(|(index, queue)| Some((queue.head_time(&self.app)?, index))).min()?;
        let Some(idle_ms_max) = self.app.limits.idle_ms_max else { return Some(index) };
        let mut empty = self.queues.iter().filter(|queue| queue.is_empty()).peekable();
        if empty.peek().is_none() {
            return Some(index);
        }
        if empty.any(InputQueue::may_have_lag) {
            return None;
        }
        let idle_since_ms = *self.idle_since_ms.insert(idle_since_ms.unwrap_or(now.mono_ms));
        (now.mono_ms - idle_since_ms >= idle_ms_max).then_some(index)
    }
}
