//! Restores batches from the commit journal that a segment has lost.
//!
//! Recovery scans a segment until no valid batch follows. If the journal has a batch with exactly the next
//! offset, that batch and its successors are written at that position. The scan then continues, so it also
//! finds the batches after a hole.
//!
//! **Invariant:** a copy is not restored if a later leader has written at its offset (see
//! `log/tests/journal.rs`). Copies may therefore be older than the log: their batches are either already in
//! it or have been replaced.

use std::collections::BTreeMap;
use std::io;

use bytes::Bytes;
use klamm_protocol::ids::Offset;
use klamm_protocol::records::BatchHeader;

use crate::disk::{DiskFile, write_all_at};
use crate::leader_epochs::LeaderEpochs;

/// The batches of one partition in the journal.
#[derive(Clone, Debug, Default)]
pub struct JournaledBatches {
    by_base_offset: BTreeMap<Offset, Bytes>,
    proven_end: Option<Offset>,
}

impl JournaledBatches {
    /// Returns the offset of the first batch. The log was durable up to there before the batch was copied.
    #[must_use]
    pub fn start(&self) -> Option<Offset> {
        self.by_base_offset.keys().next().copied()
    }

    /// Returns the end of the last batch, unless a damaged round follows it. A log that reaches it has lost nothing.
    #[must_use]
    pub fn proven_end(&self) -> Option<Offset> {
        self.proven_end
    }

    /// Records that a later round is damaged, which may have had further batches.
    pub(super) fn doubt_end(&mut self) {
        self.proven_end = None;
    }

    /// Adds consecutive batches. They were written after all batches added so far, so any earlier batch at
    /// the same or a higher offset must have been truncated and is dropped.
    pub(super) fn add(&mut self, mut batches: Bytes) {
        while let Ok(header) = BatchHeader::parse(&batches) {
            let size_bytes = header.batch_bytes as usize;
            if size_bytes > batches.len() {
                return;
            }
            self.by_base_offset.split_off(&header.base_offset);
            self.by_base_offset.insert(header.base_offset, batches.split_to(size_bytes));
            self.proven_end = Some(header.next_offset());
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Bytes> {
        self.by_base_offset.values()
    }

    /// Writes the batches from `offset` up to, but not including, `next` at `position`. Returns the number of
    /// batches written and the position where they end.
    pub(crate) fn restore(
        &self,
        file: &dyn DiskFile,
        position: u32,
        offset: Offset,
        next: Option<Offset>,
        epochs: &LeaderEpochs,
    ) -> io::Result<(u64, u64)> {
        let mut count = 0;
        let mut end = u64::from(position);
        let mut expected = offset;
        for (base, batch) in self.by_base_offset.range(offset..next.unwrap_or(Offset(i64::MAX)).max(offset)) {
            let Ok(header) = BatchHeader::parse(batch) else { break };
            let is_superseded =
                epochs.epoch_for_offset(*base).is_some_and(|epoch| epoch > header.leader_epoch);
            if *base != expected || is_superseded {
                break;
            }
            write_all_at(file, batch, end)?;
            count += 1;
            end += batch.len() as u64;
            expected = header.next_offset();
        }
        Ok((count, end))
    }
}
