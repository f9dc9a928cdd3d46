//! Keeps the index of a partition's pending records up to date with its log.

use klamm_coordinator::schedule::{Cursor, Entry, Index, entries};
use klamm_host::Pool;
use klamm_protocol::ids::Offset;
use klamm_protocol::time::WallMs;
use klamm_storage::read::plan::Isolation;

use super::context::{Context, ScheduleError};
use super::scratch::ScratchDir;
use super::source::LogReader;

/// The memory for the newest entries of all indexes of a broker. The pages of their files take less than that again.
const HEAPS_BYTES: usize = 24 << 20;
/// The bounds on one index's share of that.
const HEAP_BYTES_MIN: usize = 8 << 10;
const HEAP_BYTES_MAX: usize = 1 << 20;

/// The methods pass this to a thread that may block, and back. An error discards it.
pub(super) struct Pending {
    index: Index,
    /// The offset up to which the log has been read.
    end: Offset,
    /// The records of the step that is in progress.
    pub taken: Vec<Entry>,
    /// The records that have been delivered or taken.
    pub cursor: Cursor,
}

impl Pending {
    /// Reads all records that `delivered` does not cover. Those that `begun` covers are taken.
    pub(super) async fn load(
        cx: &Context,
        delivered: &Cursor,
        begun: &Cursor,
    ) -> Result<Self, ScheduleError> {
        let pending = Self {
            index: Index::new(Box::new(ScratchDir::new(&cx.broker.host, &cx.live.log))),
            end: delivered.start().max(cx.live.log.view.limits().log_start),
            taken: Vec::new(),
            cursor: begun.clone(),
        };
        let mut pending = pending.catch_up(cx, delivered).await?;
        pending.taken.sort_unstable();
        Ok(pending)
    }

    /// Reads up to the last stable offset.
    pub(super) async fn catch_up(mut self, cx: &Context, delivered: &Cursor) -> Result<Self, ScheduleError> {
        let limits = cx.live.log.view.limits();
        if limits.log_start > self.start() {
            // An operator has deleted records.
            return Err(ScheduleError::Changed);
        }

        let end = limits.last_stable.offset;
        let share_bytes = HEAPS_BYTES / cx.broker.schedules.partitions().len().max(1);
        let heap_bytes =
            share_bytes.clamp(HEAP_BYTES_MIN, HEAP_BYTES_MAX) / cx.broker.host.scale_down_factor() as usize;
        while self.end < end {
            let reader = LogReader::new(&cx.broker, &cx.live.log);
            let delivered = delivered.clone();
            let read = move || {
                self.index.limit_memory(heap_bytes)?;
                self.read_some(&reader, end, &delivered).map(|()| self)
            };
            self = cx.broker.host.offload(Pool::ColdRead, read).await?;
        }

        self.publish(cx);
        Ok(self)
    }

    /// Takes as many of the records that are due as fit in `bytes_max`.
    pub(super) async fn take_due(mut self, cx: &Context, bytes_max: usize) -> Result<Self, ScheduleError> {
        assert!(self.taken.is_empty(), "the previous step has not been finished");
        let now = cx.broker.host.wall();
        let take = move || {
            self.taken = self.index.take_due(now, bytes_max, &mut self.cursor)?;
            Ok(self)
        };
        cx.broker.host.offload(Pool::ColdRead, take).await
    }

    /// Returns an offset below which no record is left in the index.
    pub(super) fn start(&self) -> Offset {
        self.index.start().unwrap_or(self.end)
    }

    pub(super) fn end(&self) -> Offset {
        self.end
    }

    pub(super) fn next_due(&self) -> Option<WallMs> {
        let first = self.taken.first().copied().into_iter().chain(self.index.first()).min();
        first.map(|entry| WallMs(entry.key.due_ms))
    }

    pub(super) fn publish(&self, cx: &Context) {
        let mut status = cx.live.status();
        status.pending_count = Some(self.index.count() + self.taken.len() as u64);
        status.next_due = self.next_due();
    }

    fn read_some(
        &mut self,
        reader: &LogReader,
        end: Offset,
        delivered: &Cursor,
    ) -> Result<(), ScheduleError> {
        let start = self.end;
        self.end = reader.visit(start..end, Isolation::ReadCommitted, |batch| {
            for entry in entries(&batch.header, batch.bytes, batch.position)? {
                if entry.key.offset < start || delivered.covers(entry.key) {
                    continue;
                }
                if self.cursor.covers(entry.key) {
                    self.taken.push(entry);
                } else {
                    self.index.push(entry)?;
                }
            }
            Ok(())
        })?;
        Ok(())
    }
}
