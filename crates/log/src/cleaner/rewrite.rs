//! Rewrites one group of segments into `.cleaned` files.
//!
//! The source segments are only read. The output is durable before [`Rewrite::finish`] returns it.

use std::sync::Arc;

use klamm_protocol::ids::Offset;
use klamm_protocol::records::BatchRewriter;

use super::filter::{BatchOutcome, Filter};
use super::outputs::{Outputs, RewriteContext};
use super::reader::BatchReader;
use super::swap::CleanedGroup;
use super::transactions::TransactionTracker;
use crate::disk::BlockingMode;
use crate::error::LogError;
use crate::segment::{Segment, WalkError};

pub(super) struct Rewrite {
    sources: Vec<Arc<Segment>>,
    source_index: usize,
    position: u32,
    outputs: Outputs,
    is_changed: bool,
    tombstone_end: Offset,
}

/// The work done by one step.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct StepProgress {
    pub read_bytes: u64,
    pub written_bytes: u64,
    pub read_records: u64,
    pub kept_records: u64,
}

impl Rewrite {
    /// Returns the segments that are being rewritten.
    pub(super) fn sources(&self) -> &[Arc<Segment>] {
        &self.sources
    }

    /// Begins a rewrite. `sources` must be adjacent segments.
    pub(super) fn begin(context: RewriteContext, sources: Vec<Arc<Segment>>) -> Result<Self, LogError> {
        let outputs = Outputs::create(context, sources[0].base_offset())?;
        let is_changed = sources.len() > 1;
        Ok(Self { sources, source_index: 0, position: 0, outputs, is_changed, tombstone_end: Offset(0) })
    }

    /// Returns whether every source segment has been read.
    pub(super) fn is_done(&self) -> bool {
        self.source_index == self.sources.len()
    }

    /// Filters one buffer of batches from the current source segment.
    pub(super) fn step(
        &mut self,
        reader: &mut BatchReader,
        rewriter: &mut BatchRewriter,
        filter: &Filter<'_>,
        transactions: &mut TransactionTracker,
    ) -> Result<StepProgress, LogError> {
        let mut progress = StepProgress::default();
        let Some(source) = self.sources.get(self.source_index).cloned() else { return Ok(progress) };
        let limit = source.size_bytes();

        if self.position < limit {
            let path = source.file().path();
            let file = source.reader(BlockingMode::Blocking).map_err(LogError::io("open", path))?;

            // The reader's own errors refer to the source, so an error of the output is kept apart and stops
            // the read.
            let mut failure = None;
            let read = reader.read(&file, source.base_offset(), self.position, limit, |entry, bytes| {
                let pending = self.outputs.pending();
                let start = pending.len();
                let Some(header) = &entry.header else {
                    pending.extend_from_slice(bytes);
                    failure = self.outputs.add_batch(entry, start).err();
                    return Ok(failure.is_none());
                };

                let filtered =
                    filter.filter(header, bytes, transactions, rewriter, pending).map_err(|error| {
                        WalkError::Invalid { position: u64::from(entry.position), reason: error.to_string() }
                    })?;
                if filtered.outcome == BatchOutcome::Unchanged {
                    pending.extend_from_slice(bytes);
                }

                progress.read_records += u64::try_from(header.record_count).unwrap_or(0);
                progress.kept_records += u64::from(filtered.kept_count);
                progress.written_bytes += (pending.len() - start) as u64;
                if filter.has_expired(header) {
                    self.tombstone_end = header.next_offset();
                }
                self.is_changed |= filtered.outcome != BatchOutcome::Unchanged;

                if filtered.outcome != BatchOutcome::Removed {
                    failure = self.outputs.add_batch(entry, start).err();
                }
                if let Some(aborted) = filtered.aborted {
                    self.outputs.add_aborted(aborted);
                }
                Ok(failure.is_none())
            });

            let position = read.map_err(|error| error.into_log_error(path))?;
            if let Some(error) = failure {
                return Err(error);
            }
            progress.read_bytes = u64::from(position - self.position);
            self.position = position;
        }

        if self.position == limit {
            self.source_index += 1;
            self.position = 0;
        }
        Ok(progress)
    }

    /// Makes the output durable and returns it. Returns `None`, and deletes the output, if it is identical to
    /// the source.
    pub(super) fn finish(&mut self) -> Result<Option<CleanedGroup>, LogError> {
        if !self.is_changed {
            self.discard()?;
            return Ok(None);
        }
        let is_checked = |source: &Arc<Segment>| source.transactions.has_checked(&(0..source.size_bytes()));
        let are_checked = self.sources.iter().all(is_checked);
        let outputs = self.outputs.finish(are_checked)?;
        Ok(Some(CleanedGroup {
            sources: std::mem::take(&mut self.sources),
            outputs,
            tombstone_end: self.tombstone_end,
        }))
    }

    /// Deletes the output files.
    pub(super) fn discard(&self) -> Result<(), LogError> {
        self.outputs.discard()
    }
}
