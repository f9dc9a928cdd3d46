//! Decides what the copy of one partition consists of. This module is pure.
//!
//! Compaction can falsify a copy in two ways, and both show as missing offsets in a fetch:
//! - It removes a value whose successor lies beyond the goal. The goal therefore moves to the log's stable end.
//! - It removes a tombstone whose key the copy already has. A copy that was complete therefore starts again, whatever
//!   `delete.retention.ms` is now. A first pass expects missing offsets, and is safe for that long. After it, the pass must
//!   [count](Recount) its records on the source, which still has them all unless it has been compacted meanwhile.

use std::ops::Range;

use bytes::Bytes;
use klamm_client::wire::RawFetch;
use klamm_mirror::parts::{Position, RewriteError, Rewriter, fill_with_markers};
use klamm_protocol::records::{BatchHeader, BatchSlice, Scratch};

use crate::batches::{batches, write_without_horizon};
use crate::job::REQUEST_BYTES_MAX;
use crate::keys::Tag;
use crate::manifest::{Anchor, Compaction, Object, PartitionBackup, sha256};

/// The size of a full object, unless its last batch is larger than a fetch. It is held in memory to verify its checksum.
const OBJECT_BYTES: usize = 16 << 20;
/// Every run adds an object to each active partition. This many small ones are merged, which keeps manifests short.
const MERGED_OBJECTS_MIN: usize = 8;
/// A copy that gains on its source reaches the part that has not been compacted within a few laps.
const LAPS_MAX: u32 = 10;

/// What a run must copy of a partition.
#[derive(Clone, Debug)]
pub(super) struct Goal {
    /// From the log start offset to the high watermark.
    pub offsets: Range<i64>,
    /// The offset up to which the previous backup has the records, so that their expiry is no gap.
    pub copied_end: i64,
    /// `delete.retention.ms`, if the topic is compacted.
    pub tombstone_ms: Option<i64>,
    pub stamp: i32,
}

/// How many records the source had in the batches that were read, including aborted ones.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Recount {
    pub offsets: Range<i64>,
    pub record_count: u64,
}

pub(super) struct Cursor {
    goal: Goal,
    /// Ends where `buffer` begins.
    backup: PartitionBackup,
    buffer: Vec<u8>,
    position: Position,
    /// What this run has read, or `None` if it continues the copy of another.
    counted: Option<Recount>,
    due_recount: Option<Recount>,
    /// The goal when the current lap began. Each lap copies what was written during the previous one.
    lap_end: i64,
    lap_count: u32,
    scratch: Scratch,
}

impl Cursor {
    /// Continues `previous` as far as it is of use. The caller must then check the [anchor](Cursor::anchor).
    pub(super) fn new(mut previous: PartitionBackup, goal: Goal) -> Self {
        let Range { start, end } = goal.offsets;
        previous.objects.retain(|object| object.end > start);
        previous.gaps.retain(|gap| gap.end > start);
        previous.ledger.trim(start);
        previous.start = start;

        // Superseded values pile up in the copy of a compacted partition.
        let first_size_bytes = previous.compaction.and_then(|compaction| compaction.first_size_bytes);
        let is_bloated =
            first_size_bytes.is_some_and(|first| previous.size_bytes() / 2 > first.max(OBJECT_BYTES as u64));
        let is_usable = previous.is_valid()
            && !previous.objects.is_empty()
            && previous.gaps.is_empty()
            && previous.anchor.is_some_and(|anchor| anchor.last_offset < end)
            && previous.compaction.is_some() == goal.tombstone_ms.is_some()
            && !is_bloated;

        let mut cursor = Self {
            goal,
            position: Position { end: previous.end, next: previous.end },
            backup: previous,
            buffer: Vec::new(),
            counted: None,
            due_recount: None,
            lap_end: end,
            lap_count: 0,
            scratch: Scratch::new(),
        };
        if !is_usable {
            cursor.restart();
        }
        cursor
    }

    /// Discards everything that has been copied.
    pub(super) fn restart(&mut self) {
        let start = self.goal.offsets.start;
        let compaction = Compaction { began_at_ms: 0, missed_at_ms: None, first_size_bytes: None };
        self.backup = PartitionBackup {
            start,
            end: start,
            compaction: self.goal.tombstone_ms.and(Some(compaction)),
            ..PartitionBackup::default()
        };
        self.buffer.clear();
        self.position = Position { end: start, next: start };
        self.counted = Some(Recount { offsets: start..start, record_count: 0 });
        self.due_recount = None;
    }

    /// Returns the offsets that remain to be fetched.
    pub(super) fn remaining(&self) -> Range<i64> {
        self.position.next..self.goal.offsets.end
    }

    /// Returns whether the partition is written and compacted faster than it is copied.
    pub(super) fn is_outrun(&self) -> bool {
        self.lap_count >= LAPS_MAX
    }

    pub(super) fn is_full(&self) -> bool {
        self.buffer.len() + REQUEST_BYTES_MAX > OBJECT_BYTES
    }

    pub(super) fn anchor(&self) -> Option<Anchor> {
        self.backup.anchor
    }

    /// Returns whether `found`, which a fetch at the anchor's offset returns now, belongs to the log that was copied.
    pub(super) fn recognizes(&self, found: &BatchHeader) -> bool {
        let Some(anchor) = self.backup.anchor else { return true };
        let is_compacted = found.base_offset.0 > anchor.last_offset
            || found.record_count <= found.last_offset_delta
            || found.attributes.has_delete_horizon();
        // Two logs that have an offset in the same leader epoch are equal up to there.
        Anchor::of(found) == anchor
            || self.backup.compaction.is_some() && is_compacted && found.leader_epoch.0 == anchor.leader_epoch
    }

    /// Returns the small objects at the end that should become part of the next one. None is larger than all later ones
    /// together, so a byte is rewritten only a few times.
    pub(super) fn mergeable(&self) -> &[Object] {
        let objects = &self.backup.objects;
        let mut first = objects.len();
        let mut later_bytes = 0;
        for (index, object) in objects.iter().enumerate().rev() {
            let bytes = object.size_bytes as usize;
            if later_bytes + bytes > OBJECT_BYTES / 2 {
                break;
            }
            if bytes <= later_bytes {
                first = index;
            }
            later_bytes += bytes;
        }

        let is_due = objects.len() - first >= MERGED_OBJECTS_MIN && !self.remaining().is_empty();
        if is_due { &objects[first..] } else { &[] }
    }

    /// Begins the next object with the contents of the last ones, which it replaces.
    pub(super) fn merge(&mut self, contents: &[Bytes]) {
        assert!(self.buffer.is_empty());
        let merged = self.backup.objects.split_off(self.backup.objects.len() - contents.len());
        self.backup.end = merged.first().map_or(self.backup.end, |first| first.start);

        // Leave out what has expired, which would otherwise be carried along for ever.
        for batch in contents.iter().flat_map(|bytes| batches(bytes)) {
            match batch.header.next_offset().0 {
                next if next <= self.backup.start => self.backup.end = next,
                _ => self.buffer.extend_from_slice(batch.bytes),
            }
        }
    }

    /// Takes in the response to a fetch of the first remaining offset.
    pub(super) fn accept(
        &mut self,
        fetch: &RawFetch,
        sent_at_ms: i64,
        now_ms: i64,
    ) -> Result<(), RewriteError> {
        let mut wanted = fetch.clone();
        if let Some(last) =
            batches(&fetch.bytes).find(|batch| batch.header.next_offset().0 >= self.goal.offsets.end)
        {
            wanted.bytes.truncate(last.range.end);
            wanted.stable_end = last.header.next_offset().0;
        }
        let rewritten =
            Rewriter::unlimited(self.goal.stamp, &mut self.scratch).rewrite(&wanted, self.position)?;
        if rewritten.position.next == self.position.next {
            return Ok(());
        }

        if let Some((compaction, tombstone_ms)) = self.backup.compaction.as_mut().zip(self.goal.tombstone_ms)
        {
            let is_first = self.backup.anchor.is_none();
            if is_first {
                compaction.began_at_ms = sent_at_ms;
            }
            if rewritten.is_sparse {
                compaction.missed_at_ms = Some(now_ms);
                self.goal.offsets.end = self.goal.offsets.end.max(fetch.stable_end);
            }

            // Half of the time is left for the differences between the clocks.
            let is_late = compaction.first_size_bytes.is_some()
                || !(0..tombstone_ms / 2).contains(&now_ms.saturating_sub(compaction.began_at_ms));
            if rewritten.is_sparse && is_late && !is_first {
                self.due_recount.clone_from(&self.counted);
                if self.counted.is_none() {
                    self.restart();
                    return Ok(());
                }
            }
        }

        if let Some(counted) = &mut self.counted {
            counted.add(&wanted.bytes, rewritten.position.next);
        }
        self.backup.anchor = batches(&wanted.bytes).last().map(|batch| Anchor::of(&batch.header));
        rewritten.events.iter().for_each(|event| self.backup.ledger.apply(*event));
        self.position = rewritten.position;
        if self.position.next >= self.lap_end {
            self.lap_end = self.goal.offsets.end;
            self.lap_count += 1;
        }
        self.append(&rewritten.bytes);
        Ok(())
    }

    /// Records that the source has deleted everything before `log_start`.
    pub(super) fn skip_to(&mut self, log_start: i64) {
        assert!(log_start > self.position.next);
        let end = log_start.min(self.goal.offsets.end);

        // In a compacted topic, the tombstones for what has been copied may be among the deleted records.
        if self.backup.compaction.is_some() || self.position.next < self.goal.copied_end {
            self.goal.offsets.start = self.goal.offsets.start.max(self.goal.copied_end.min(end));
            self.restart();
        }
        if self.position.next == end {
            return;
        }

        match self.backup.gaps.last_mut() {
            Some(last) if last.end == self.position.next => last.end = end,
            _ => self.backup.gaps.push(self.position.next..end),
        }
        self.position.next = end;
        self.backup.anchor = None;
        self.counted = Some(Recount { offsets: end..end, record_count: 0 });
    }

    /// Records that the topic has been deleted. What has been copied is kept, because no other copy may be left.
    pub(super) fn abandon(&mut self) {
        let missing =
            if self.due_recount.take().is_some() { self.goal.offsets.clone() } else { self.remaining() };
        self.position.next = self.position.next.max(missing.end);
        self.backup.gaps.extend(Some(missing).filter(|missing| !missing.is_empty()));
    }

    pub(super) fn due_recount(&self) -> Option<Recount> {
        self.due_recount.clone()
    }

    pub(super) fn confirm_recount(&mut self) {
        self.due_recount = None;
    }

    /// Ends the current object, and returns it unless it is empty.
    pub(super) fn seal(&mut self, tag: Tag) -> Option<(Object, Bytes)> {
        if self.remaining().is_empty() {
            let Position { end, next } = self.position;
            self.position.end = fill_with_markers(end..next, self.goal.stamp, usize::MAX, &mut self.buffer);
        }
        if self.buffer.is_empty() {
            return None;
        }

        let bytes = Bytes::from(std::mem::take(&mut self.buffer));
        let size_bytes = u32::try_from(bytes.len()).expect("a response is smaller than 2 GiB");
        let object = Object {
            start: self.backup.end,
            end: self.position.end,
            size_bytes,
            tag,
            sha256: sha256(&bytes),
        };
        self.backup.objects.push(object);
        self.backup.end = object.end;
        Some((object, bytes))
    }

    /// Returns the state that another run may continue from, once the sealed objects are in the store.
    pub(super) fn checkpoint(&self) -> Option<PartitionBackup> {
        assert!(self.buffer.is_empty() && self.backup.is_valid());
        let mut backup = self.backup.clone();
        if let Some(compaction) = backup.compaction.as_mut().filter(|_| self.remaining().is_empty()) {
            compaction.first_size_bytes.get_or_insert(self.backup.size_bytes());
        }
        self.due_recount.is_none().then_some(backup)
    }

    fn append(&mut self, bytes: &[u8]) {
        // Growing by doubling would copy the object several times, and could take twice its size.
        let room =
            if self.remaining().is_empty() { 0 } else { OBJECT_BYTES.saturating_sub(self.buffer.len()) };
        self.buffer.reserve_exact(room.max(bytes.len()));
        for batch in batches(bytes) {
            write_without_horizon(&batch, &mut self.buffer);
        }
    }
}

impl Recount {
    /// Counts the batches of a fetch that follow the counted offsets and begin before `end`.
    pub(super) fn add(&mut self, bytes: &[u8], end: i64) {
        for BatchSlice { header, .. } in batches(bytes) {
            let next = header.next_offset().0;
            if next > self.offsets.end && header.base_offset.0 < end && !header.attributes.is_control() {
                self.record_count += u64::from(header.record_count.unsigned_abs());
            }
            self.offsets.end = self.offsets.end.max(next.min(end));
        }
    }
}

impl Anchor {
    fn of(header: &BatchHeader) -> Self {
        Self { last_offset: header.last_offset().0, leader_epoch: header.leader_epoch.0, crc: header.crc }
    }
}
