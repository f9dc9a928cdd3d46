//! Fills a hole with batches from another replica, or with [markers](crate::loss_markers) if none has any.
//!
//! The batches go to new segments beside the log, which keeps serving meanwhile. The cleaner's swap then puts them in place. A
//! refill starts at the first hole, so the producers' state before it is complete. A compacted log can instead replace all its
//! closed segments, because two replicas may have removed different tombstones.
//!
//! This module does not choose the source, or check that its batches belong to this log.
//!
//! **Invariant:** the log loses nothing until the new segments are durable, and a crash leaves either state (see
//! `log/tests/holes.rs`).

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use klamm_protocol::ids::{LeaderEpoch, Offset, ProducerEpoch};
use klamm_protocol::records::{ScannedEntry, scan_batches};
use klamm_protocol::time::WallMs;

use crate::cleaner::{CleanedGroup, Outputs, RewriteContext};
use crate::error::{AppendError, LogError};
use crate::files::COPIED;
use crate::leader_epochs::LeaderEpochs;
use crate::limits::{LogLimits, LogPosition};
use crate::log::Log;
use crate::loss_markers;
use crate::plan::{AppendContext, trusted_batch};
use crate::producer::{
    AppendOrigin, ProducerEntry, ProducerState, end_marker, list_snapshots, read_snapshot, snapshot_path,
    write_snapshot,
};
use crate::read::{PartitionView, Segments, replay_to};
use crate::segment::{AbortedTransaction, Entry, Segment};

/// The size of one write.
const BUFFER_BYTES: usize = 1 << 20;

/// New segments for the offsets from a start on. Its methods block, but do not need the log.
#[must_use = "pass it to `Log::finish_refill`, or discard its files"]
pub struct Refill {
    view: Arc<PartitionView>,
    context: RewriteContext,
    generation: u64,
    /// From the start to the offset after the last batch.
    offsets: Range<Offset>,
    /// Created with the first batch, which may begin before the log start offset.
    outputs: Option<Outputs>,
    durable: Vec<Arc<Segment>>,
    producers: ProducerState,
    epochs: LeaderEpochs,
    size_bytes: u64,
    record_count: u64,
    lost: Option<Range<Offset>>,
}

impl Log {
    /// Begins a refill at the start of the first hole, or at the first local offset.
    pub fn begin_refill(&self, start: Offset, now: WallMs) -> Refill {
        Refill {
            view: self.view(),
            context: RewriteContext {
                disk: Arc::clone(&self.disk),
                dir: self.dir.clone(),
                config: self.config.clone(),
                suffix: COPIED,
                segment_bytes_max: self.config.segment_bytes as usize,
                buffer_bytes: BUFFER_BYTES,
                now,
            },
            generation: self.view.generation(),
            offsets: start..start,
            outputs: None,
            durable: Vec::new(),
            producers: ProducerState::default(),
            epochs: LeaderEpochs::default(),
            size_bytes: 0,
            record_count: 0,
            lost: None,
        }
    }

    /// Makes a [flushed](Refill::flush) refill the log's content below `end`, which is in the first hole or the base of a segment.
    /// Returns false if the log has changed so that the refill does not fit any more.
    ///
    /// # Errors
    /// If the swap fails halfway, the log is interrupted.
    pub fn finish_refill(&mut self, refill: &Refill, end: Offset) -> Result<bool, LogError> {
        self.check_not_poisoned()?;
        let (limits, segments) = self.view.load();
        let start = refill.offsets.start;
        let base = refill.durable.first().expect("the refill should be flushed").base_offset();
        let first = segments.partition_point(|segment| segment.base_offset() < base);
        let following = segments.partition_point(|segment| segment.base_offset() < end);

        let holes = self.view.holes();
        let is_in_hole = holes.first().is_some_and(|hole| hole.start == start && end <= hole.end);
        // Only committed records are the same on every replica.
        let is_all_committed = start == limits.log_start
            && end <= limits.high_watermark.offset
            && segments.get(following).is_some_and(|next| next.base_offset() == end);
        if refill.generation != limits.generation
            || refill.offsets.end > end
            || !(is_in_hole || is_all_committed)
        {
            return Ok(false);
        }

        self.pending_removals.rename_all()?;
        self.flush()?;
        self.adopt_epochs(&refill.epochs, end)?;
        self.unlist_all_but_holes(base..if is_in_hole { start } else { end })?;
        let group = CleanedGroup {
            sources: segments[first..following].to_vec(),
            outputs: refill.durable.clone(),
            tombstone_end: Offset(0),
        };
        let swapped = self.swap_staged(first, &group, COPIED).and_then(|replaced| {
            let remaining = holes.iter().map(|hole| hole.start.max(end)..hole.end);
            self.view.publish_holes(remaining.filter(|hole| !hole.is_empty()).collect());
            self.list_segments_durably()?;
            self.restore_positions(base..end, limits.high_watermark.offset, refill.context.now)?;
            replaced.remove()
        });
        swapped.map(|()| true).inspect_err(|error| self.interrupt(error))
    }

    /// Continues the log at `end`, because the offsets up to there were used, and their records are gone. No other replica may
    /// be the leader.
    ///
    /// Open transactions are aborted. A producer that still continues one is fenced, so it cannot commit the rest.
    pub fn skip_lost_end(&mut self, end: Offset, now: WallMs) -> Result<(), LogError> {
        let lost = self.view.limits().end.offset..end;
        let leader_epoch = self.view.latest_epoch().unwrap_or(LeaderEpoch(0));
        let open = self.producers.iter().filter(|(_, entry)| entry.current_txn_first_offset.is_some());
        let fenced = open.map(|(id, entry)| {
            let mut entry = *entry;
            entry.producer_epoch = ProducerEpoch(entry.producer_epoch.0.saturating_add(1));
            (id, entry)
        });
        for marker in loss_markers::build(&lost, fenced, |_| leader_epoch, now.0) {
            let context = AppendContext { now, leader_epoch, origin: AppendOrigin::Replication };
            let written = trusted_batch(marker).and_then(|batch| {
                let batches = [batch];
                let plan = self.plan(&context, &batches);
                self.write(plan).into_iter().try_for_each(|result| result.map(drop))
            });
            let source = |error: AppendError| {
                std::io::Error::new(
                    if error.is_full() { std::io::ErrorKind::StorageFull } else { std::io::ErrorKind::Other },
                    error,
                )
            };
            written.map_err(|error| LogError::io("mark the lost offsets in", &self.dir)(source(error)))?;
        }
        self.flush()
    }

    /// Returns the first offset of the oldest open transaction.
    pub fn first_open_transaction(&self) -> Option<Offset> {
        self.producers.iter().filter_map(|(_, entry)| entry.current_txn_first_offset).min()
    }

    /// Corrects the epochs below `end` if they contradict those of the `copied` batches. They may have been lost too.
    fn adopt_epochs(&mut self, copied: &LeaderEpochs, end: Offset) -> Result<(), LogError> {
        let log_start = self.view.limits().log_start;
        let entries = copied.entries();
        if entries.iter().all(|entry| {
            self.epochs.epoch_for_offset(entry.start_offset.max(log_start)) == Some(entry.leader_epoch)
        }) {
            return Ok(());
        }

        let mut later = self.epochs.clone();
        later.truncate_from_start(end);
        self.epochs.truncate_from_end(entries[0].start_offset);
        for entry in entries.iter().chain(later.entries()) {
            self.epochs.assign(entry.leader_epoch, entry.start_offset);
        }
        self.epochs.truncate_from_start(log_start);
        self.store_epochs()
    }

    /// Recomputes what points into the `refilled` offsets, or was derived without them.
    fn restore_positions(
        &mut self,
        refilled: Range<Offset>,
        high_watermark: Offset,
        now: WallMs,
    ) -> Result<(), LogError> {
        // Unlike those of the cleaner, these segments may have records that are not committed or not stable.
        let segments = self.view.segments();
        let reopened = segments.iter().map(|segment| match refilled.contains(&segment.base_offset()) {
            true => Arc::new(segment.without_cleaned_mark(&self.disk, &self.dir)),
            false => Arc::clone(segment),
        });
        self.view.publish_segments(Segments::new(reopened.collect()));
        if refilled.contains(&high_watermark) {
            let position =
                self.view.position_of(high_watermark).map_err(|error| error.into_log_error(&self.dir))?;
            let high_watermark = LogPosition { offset: high_watermark, ..position };
            self.view.advance(|current| Some(LogLimits { high_watermark, ..*current }));
        }

        // If a snapshot is missing, a startup may have replayed across a hole, which makes all later ones wrong.
        let snapshots = list_snapshots(&*self.disk, &self.dir).map_err(LogError::io("list", &self.dir))?;
        let mut bases = segments[1..].iter().map(|segment| segment.base_offset());
        let missing = bases
            .find(|base| snapshots.binary_search(base).is_err())
            .filter(|_| self.view.holes().is_empty());
        if let Some(missing) = missing {
            self.remove_snapshots_after(missing)?;
        }
        if missing.is_some() || self.producers.unstable().any(|open| open.first.offset < refilled.end) {
            self.rebuild_producers(&self.open_options(now))?;
        }
        Ok(())
    }
}

impl Refill {
    /// Returns the offset of the next batch.
    #[must_use]
    pub fn next_offset(&self) -> Offset {
        self.offsets.end
    }

    /// Returns the size of the batches so far.
    #[must_use]
    pub fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    /// Returns the number of records in those batches.
    #[must_use]
    pub fn record_count(&self) -> u64 {
        self.record_count
    }

    /// Returns the offsets from the first to the last [marker of a loss](crate::loss_markers) among those batches.
    #[must_use]
    pub fn lost(&self) -> Option<Range<Offset>> {
        self.lost.clone()
    }

    /// Adds those of the intact `batches` that end at or below `end`. Returns false if there were others.
    ///
    /// # Errors
    /// Fails if the disk does, or if a batch overlaps the earlier ones.
    pub fn append(&mut self, batches: &Bytes, end: Offset) -> Result<bool, LogError> {
        for scanned in scan_batches(batches) {
            let Ok(ScannedEntry::Batch(batch)) = scanned else { break };
            let header = batch.header;
            if header.base_offset >= end {
                return Ok(false);
            }
            let may_start_earlier = self.outputs.is_none() && self.is_at_head();
            if header.next_offset() > end || header.base_offset < self.offsets.end && !may_start_earlier {
                let reason = format!(
                    "the other replica's batch at offset {} overlaps this replica's",
                    header.base_offset
                );
                return Err(LogError::Corrupt { path: self.context.dir.clone(), position: 0, reason });
            }

            self.create_outputs(header.base_offset)?;
            let outputs = self.outputs.as_mut().expect("the outputs were just created");
            let entry = Entry::parse(batch.bytes, 0, batch.bytes.len() as u64)
                .map_err(|error| error.into_log_error(&self.context.dir))?;
            let start = outputs.pending().len();
            outputs.pending().extend_from_slice(batch.bytes);
            outputs.add_batch(&entry, start)?;

            let marker = end_marker(&header, &batches.slice_ref(batch.bytes));
            let first = LogPosition { offset: header.base_offset, ..LogPosition::default() };
            let completed = header
                .has_producer_id()
                .then(|| self.producers.apply(&header, first, marker.as_ref(), self.context.now));
            if let Some(completed) = completed.flatten().filter(|completed| completed.is_aborted) {
                outputs.add_aborted(AbortedTransaction::from(completed));
            }
            if let Some(start) = header.gap_start().filter(|_| header.has_producer_id()) {
                self.lost.get_or_insert(start..start).end = header.next_offset();
            }
            self.epochs.assign(header.leader_epoch, header.base_offset);
            self.offsets.end = header.next_offset();
            self.size_bytes += batch.bytes.len() as u64;
            self.record_count += u64::from(header.record_count.unsigned_abs());
        }
        Ok(true)
    }

    /// Adds markers instead of the records below `end`.
    ///
    /// # Errors
    /// Fails if the disk does.
    pub fn append_loss(&mut self, end: Offset) -> Result<(), LogError> {
        self.create_outputs(self.offsets.start)?;
        let segments = self.view.segments();
        let next = segments.iter().find(|segment| segment.base_offset() >= end).unwrap_or(segments.active());
        let path = snapshot_path(&self.context.dir, next.base_offset());
        let later = read_snapshot(&*self.context.disk, &path).ok().flatten().unwrap_or_default();
        let has_ended = |(id, entry): &(_, &ProducerEntry)| {
            let first = entry.current_txn_first_offset;
            first.is_some()
                && !later.iter().any(|(other, later)| other == id && later.current_txn_first_offset == first)
        };

        // A later time would hold back the retention of the segments that follow.
        let timestamp =
            next.max_timestamp().ok().filter(|timestamp| *timestamp >= 0).unwrap_or(self.context.now.0);
        let epochs = self.view.leader_epochs();
        let first_epoch = epochs.entries().first().map_or(LeaderEpoch(0), |first| first.leader_epoch);
        let epoch_at = |offset| epochs.epoch_for_offset(offset).unwrap_or(first_epoch);
        let markers = loss_markers::build(
            &(self.offsets.end..end),
            self.producers.iter().filter(has_ended).map(|(id, entry)| (id, *entry)),
            epoch_at,
            timestamp,
        );
        self.append(&markers.concat().into(), end).map(drop)
    }

    /// Makes the new segments durable.
    ///
    /// # Errors
    /// Fails if the disk does.
    pub fn flush(&mut self) -> Result<(), LogError> {
        self.create_outputs(self.offsets.start)?;
        self.durable = self.outputs.as_mut().expect("the outputs were just created").finish(true)?;
        Ok(())
    }

    /// Deletes the files that have not become part of the log.
    ///
    /// # Errors
    /// Fails if the disk does. The next startup deletes the files then.
    pub fn discard(self) -> Result<(), LogError> {
        self.outputs.map_or(Ok(()), |outputs| outputs.discard())
    }

    fn is_at_head(&self) -> bool {
        self.offsets.start <= self.view.local_start()
    }

    /// Creates the first segment, and finds the state of the producers at its start.
    fn create_outputs(&mut self, first_batch: Offset) -> Result<(), LogError> {
        if self.outputs.is_some() {
            return Ok(());
        }
        let RewriteContext { disk, dir, now, .. } = &self.context;
        let (limits, segments) = self.view.load();
        let mut base = self.offsets.start;
        if self.is_at_head() {
            base = base.min(first_batch).min(segments[0].base_offset());
        } else {
            let before = segments.floor(base.plus(-1));
            self.producers =
                replay_to(&segments, before, segments[before].size_bytes(), limits.log_start, *now)?
                    .producers;
            // The next refill then replays only this one.
            if !disk.exists(&snapshot_path(dir, base)).map_err(LogError::io("list", dir))? {
                write_snapshot(&**disk, dir, base, &self.producers, false)
                    .map_err(LogError::io("write a producer snapshot in", dir))?;
            }
        }
        self.outputs = Some(Outputs::create(self.context.clone(), base)?);
        Ok(())
    }
}
