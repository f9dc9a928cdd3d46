//! Finds the *holes* of a log: offsets that it once had, and whose files were deleted, shortened or replaced with older versions
//! while it was closed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use klamm_protocol::ids::{LeaderEpoch, Offset};
use klamm_util::ordered::CollectOrdered;

use super::contract::{OpenLogOptions, RecoveryReport};
use super::recovery::set_segment_aside;
use crate::disk::BlockingMode;
use crate::error::LogError;
use crate::leader_epochs::LeaderEpochs;
use crate::log::Log;
use crate::read::Segments;
use crate::segment::{Segment, WalkError, scan_buffer};
use crate::segment_list::ListedSegment;

/// Where the complete batches of a segment end.
#[derive(Clone, Copy)]
struct SegmentEnd {
    offset: Offset,
    position: u32,
    last_epoch: Option<LeaderEpoch>,
}

/// Returns the start offset of a log whose first segment begins at `first_base`. A lower one is the start of a hole.
pub(super) fn log_start(
    options: &OpenLogOptions,
    epochs: &LeaderEpochs,
    listed: &[ListedSegment],
    first_base: Offset,
) -> Offset {
    // The records that a tiered log lacks are in remote storage. Raising its start offset would delete them.
    if options.config.is_tiered {
        return options.log_start;
    }

    // A hole in the only replica is a loss, so only the list may prove one.
    let first_listed = listed.iter().map(|entry| entry.base).min();
    if !options.config.detects_holes || options.high_watermark.is_none() {
        return options.log_start.max(first_listed.unwrap_or(first_base).min(first_base));
    }

    // Kafka checkpoints only a start offset inside the first segment, but its leader epochs always begin there. If they are
    // gone too, someone has probably deleted all old files.
    let first_epoch = epochs.entries().first().map(|first| first.start_offset);
    let first_trace = first_listed.into_iter().chain(first_epoch).min();
    options.log_start.max(first_trace.unwrap_or_default().min(first_base))
}

impl Log {
    /// Compares the recovered segments with their list, publishes the holes, and brings the list up to date.
    pub(super) fn find_holes(
        &mut self,
        options: &OpenLogOptions,
        listed: &[ListedSegment],
        report: &mut RecoveryReport,
    ) -> Result<(), LogError> {
        let (limits, segments) = self.view.load();
        let active_base = segments.active().base_offset();
        let sizes: BTreeSet<(Offset, u32)> =
            listed.iter().map(|entry| (entry.base, entry.size_bytes)).collect_ordered();
        let is_intact = |entry: &ListedSegment| {
            let segment = &segments[segments.floor(entry.base)];
            entry.size_bytes == if segment.base_offset() == entry.base { segment.size_bytes() } else { 0 }
        };
        let changed = listed
            .iter()
            .filter(|entry| limits.log_start < entry.end && entry.end <= active_base && !is_intact(entry));

        let mut holes =
            Vec::from_iter((!self.config.is_tiered).then_some(limits.log_start..segments[0].base_offset()));
        let mut kept = Vec::from_iter(segments.iter().cloned().map(Some));
        let mut ends = BTreeMap::new();
        for entry in changed {
            for index in
                (segments.floor(entry.base)..).take_while(|index| segments[*index].base_offset() < entry.end)
            {
                let segment = &segments[index];
                let base = segment.base_offset();
                let end = match ends.get(&index) {
                    Some(end) => *end,
                    None => *ends.entry(index).or_insert(end_of(segment)?),
                };

                let is_replaced = base == entry.base && !sizes.contains(&(base, segment.size_bytes()));
                let has_grown = sizes.range((base, end.position)..=(base, u32::MAX)).next().is_none();
                let mut start = end.offset;
                if is_replaced
                    && has_grown
                    && options.high_watermark.is_some()
                    && self.is_outdated(end, entry)
                {
                    start = base;
                    if kept[index].take().is_some() {
                        set_segment_aside(
                            options,
                            base,
                            "the segment is an earlier version".to_owned(),
                            report,
                        )?;
                    }
                } else if is_replaced && end.position < segment.size_bytes() && end.offset < entry.end {
                    let file = Arc::clone(segment.file());
                    kept[index] =
                        Some(Arc::new(Segment::closed(&self.disk, &self.dir, file, base, end.position)));
                }
                holes.push(start.max(entry.base)..entry.end.min(segments[index + 1].base_offset()));
            }
        }
        self.view.publish_segments(Segments::new(kept.into_iter().flatten().collect()));
        self.add_holes(holes);

        // The first start after an upgrade lists every log, and must not flush each of them.
        let current = self.listed_segments();
        let has_lost_entries =
            !options.was_clean && current.last().is_some_and(|last| !listed.contains(last));
        if has_lost_entries || !ends.is_empty() || listed.iter().any(|entry| entry.end > active_base) {
            self.list_segments_durably()?;
        } else if listed != current {
            self.list_segments();
        }
        Ok(())
    }

    /// Returns whether a file that is larger than its `entry` dates from before a compaction or a truncation. Its values would
    /// then outlive their tombstones, or differ from the leader's.
    fn is_outdated(&self, end: SegmentEnd, entry: &ListedSegment) -> bool {
        self.config.is_compacted
            || end.offset > entry.end
            || end.last_epoch != self.epochs.epoch_for_offset(end.offset.plus(-1))
    }
}

fn end_of(segment: &Segment) -> Result<SegmentEnd, LogError> {
    let path = segment.file().path();
    let file = segment.reader(BlockingMode::Blocking).map_err(LogError::io("open", path))?;
    let mut buffer = scan_buffer(segment.size_bytes().into());
    let mut walk = segment.walk(&file, 0, segment.size_bytes(), &mut buffer);

    let mut end = SegmentEnd { offset: segment.base_offset(), position: 0, last_epoch: None };
    loop {
        match walk.next() {
            Ok(Some(entry)) => {
                let last_epoch = entry.header.map(|header| header.leader_epoch);
                end = SegmentEnd { offset: entry.next_offset(), position: entry.end(), last_epoch };
            }
            Err(error @ WalkError::Io { .. }) => return Err(error.into_log_error(path)),
            _ => return Ok(end),
        }
    }
}
