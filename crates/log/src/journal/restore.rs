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

/// The batches of one partition in the journal, keyed by base offset.
#[derive(Clone, Debug, Default)]
pub struct JournaledBatches(BTreeMap<Offset, Bytes>);

impl JournaledBatches {
    /// Adds consecutive batches. They were written after all batches added so far, so any earlier batch at
    /// the same or a higher offset must have been truncated and is dropped.
    pub(super) fn add(&mut self, mut batches: Bytes) {
        while let Ok(header) = BatchHeader::parse(&batches) {
            let size_bytes = header.batch_bytes as usize;
            if size_bytes > batches.len() {
                return;
            }
            self.0.split_off(&header.base_offset);
            self.0.insert(header.base_offset, batches.split_to(size_bytes));
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Bytes> {
        self.0.values()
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
        for (base, batch) in self.0.range(offset..next.unwrap_or(Offset(i64::MAX)).max(offset)) {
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
