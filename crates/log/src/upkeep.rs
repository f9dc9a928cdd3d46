//! Periodic maintenance of a log: closing idle files and preparing for a fast recovery.
//!
//! The tasks in `klamm-storage` decide when this runs.

use klamm_protocol::ids::Offset;
use klamm_protocol::records::BatchHeader;
use klamm_protocol::time::WallMs;

use crate::error::LogError;
use crate::files::remove_if_exists;
use crate::log::Log;
use crate::producer::snapshot_path;

/// The number of bytes that may be appended before another producer snapshot is taken. Recovery scans the
/// headers of this much data in about a millisecond.
const SNAPSHOT_BYTES: u64 = 4 << 20;
/// With many producers, snapshots are this many bytes apart for each one. They then add at most a tenth to the writes.
const SNAPSHOT_BYTES_PER_PRODUCER: u64 = 512;
/// A copied producer is kept for at least this long, because it may be backfilling old records right now.
const COPIED_PRODUCER_MS_MIN: i64 = 900_000;

impl Log {
    /// Closes the files that have not been used since the last call.
    ///
    /// A segment with unflushed data stays open, because a descriptor opened later might not report a failed
    /// write-back.
    pub fn close_idle_files(&self) {
        let (limits, segments) = self.view.load();
        let is_durable = limits.flushed.offset == limits.end.offset && !self.is_poisoned();
        for segment in segments.iter() {
            segment.close_idle_files(is_durable || segment.base_offset() < limits.flushed.segment_base);
        }
    }

    /// Returns whether an append would open another file although the process has too many open already.
    #[must_use]
    pub fn lacks_descriptor(&self) -> bool {
        !self.active.segment.file().is_open() && self.disk.has_many_open_files()
    }

    /// Flushes the log and closes its segments.
    ///
    /// # Errors
    /// See [`Log::flush`]. The files then stay open.
    pub fn flush_and_close_files(&mut self) -> Result<(), LogError> {
        self.view.begin_flush().run()?;
        self.view.segments().iter().for_each(|segment| segment.file().close());
        Ok(())
    }

    /// Lets the producer of a batch that was just copied from the leader's history expire by that batch's timestamp. A new
    /// replica would otherwise keep every producer of that history for the full expiration time.
    pub fn backdate_producer(&mut self, header: &BatchHeader, now: WallMs) {
        let oldest_ms = now
            .0
            .saturating_sub(self.config.producer_id_expiration_ms)
            .saturating_add(COPIED_PRODUCER_MS_MIN);
        if let Some(entry) = self.producers.get_mut(header.producer_id) {
            entry.last_append = WallMs(header.max_timestamp.max(oldest_ms)).min(now);
        }
    }

    /// Prepares the log so that recovery can start at the flushed end.
    ///
    /// Writes the index entries up to the log end, and takes a producer snapshot if much has been appended
    /// since the last one. Call this before the flush whose target becomes the recovery point. It costs
    /// nothing if nothing was appended.
    ///
    /// # Errors
    /// Returns a [`LogError`] if a disk operation fails. The log remains usable, but its recovery takes
    /// longer.
    pub fn prepare_recovery_point(&mut self) -> Result<(), LogError> {
        self.check_not_poisoned()?;
        if self.active.has_many_unwritten(1) {
            self.write_indexes()?;
        }
        let end = self.view.limits().end;
        let bytes_since_snapshot = u64::from(end.position).saturating_sub(self.last_snapshot_position());
        if bytes_since_snapshot
            < SNAPSHOT_BYTES.max(self.producers.len() as u64 * SNAPSHOT_BYTES_PER_PRODUCER)
        {
            return Ok(());
        }
        let previous = self.last_snapshot;
        self.take_snapshot(end.offset, false)?;
        self.snapshot_position = (end.segment_base, end.position);
        // Once there is a newer snapshot, an older one is useful only at a segment's base offset.
        if previous != self.last_snapshot && !self.is_segment_base(previous) {
            remove_if_exists(&*self.disk, &snapshot_path(&self.dir, previous))?;
        }
        Ok(())
    }

    /// Returns the position in the active segment at which the last snapshot was taken.
    fn last_snapshot_position(&self) -> u64 {
        let (base, position) = self.snapshot_position;
        if base == self.active.shape.base_offset { u64::from(position) } else { 0 }
    }

    fn is_segment_base(&self, offset: Offset) -> bool {
        self.view.segments().iter().any(|segment| segment.base_offset() == offset)
    }
}
