//! The newest events of a feed, and each viewer's place among them. This module is pure.
//!
//! Gateways interleave the partitions differently, so a viewer's [`Position`] has an offset for each. A ring can serve a
//! position if it has dropped nothing at or after any of those offsets. The viewer then walks the whole ring, and skips
//! what it has seen.
//!
//! **Invariants:** between two `gap` events, a viewer receives each record once, and those of a partition in order. A
//! viewer holds no reference into the ring, so a slow one costs only the chunk that it is being sent.

use std::collections::VecDeque;

use crate::events::{Mark, Position};

pub(crate) const RING_BYTES_MAX: usize = 8 << 20;
/// A read ends after about this many bytes, also in the middle of an event.
const CHUNK_BYTES: usize = 16 << 10;
/// An entry's slot and the headers of its two allocations.
const ENTRY_OVERHEAD_BYTES: usize = 128;

/// A record, or a damaged batch.
pub(crate) struct Entry {
    pub(crate) partition: usize,
    /// The position after the entry.
    pub(crate) end: Mark,
    pub(crate) audience: Audience,
    pub(crate) content: Content,
}

/// The viewers with a key to whom an entry matters. Those without one get every entry.
pub(crate) enum Audience {
    None,
    Key(Box<[u8]>),
    All,
}

pub(crate) enum Content {
    /// The `data` fields of the event.
    Event(Box<str>),
    /// A binary value or a tombstone.
    Skipped,
    /// Something that should have been an event.
    Lost,
}

pub(crate) struct Ring {
    /// Where a new viewer starts. It is ahead of `read` while the ring is being filled with earlier records.
    end: Position,
    read: Vec<Mark>,
    /// For each partition, the offset from which no entry is missing.
    floors: Vec<i64>,
    /// A position that has not passed this one may be from before the log went back.
    doubtful: Option<Position>,
    entries: VecDeque<Entry>,
    /// The number of the first entry. Numbers are never reused within a feed.
    first_number: u64,
    size_bytes: usize,
    size_bytes_max: usize,
}

/// One viewer's place.
pub(crate) struct Cursor {
    /// `None` for a new viewer, until it has read a ring.
    position: Option<Position>,
    key: Option<String>,
    next_number: u64,
    /// The part of the next event that has been sent.
    sent_bytes: usize,
    has_missed: bool,
    /// Whether the position has moved past the last ID that was sent.
    has_moved: bool,
    /// The `gap` events that the caller has not counted yet.
    pub(crate) gap_count: u64,
}

/// The ring has dropped an event that was sent in part. The stream must end, so that the viewer discards that part.
#[derive(Debug)]
pub(crate) struct Overtaken;

impl Entry {
    fn size_bytes(&self) -> usize {
        let key_bytes = if let Audience::Key(key) = &self.audience { key.len() } else { 0 };
        let text_bytes = if let Content::Event(text) = &self.content { text.len() } else { 0 };
        ENTRY_OVERHEAD_BYTES + key_bytes + text_bytes
    }

    fn is_for(&self, wanted: Option<&str>) -> bool {
        wanted.is_none_or(|wanted| match &self.audience {
            Audience::None => false,
            Audience::Key(key) => **key == *wanted.as_bytes(),
            Audience::All => true,
        })
    }
}

impl Ring {
    /// Creates a ring that will be filled from the offsets `floors`. The viewers of `predecessor` find their places again.
    pub(crate) fn new(end: Position, floors: Vec<i64>, predecessor: Option<&Self>) -> Self {
        assert_eq!(end.marks.len(), floors.len());
        Self {
            end,
            read: floors.iter().map(|&offset| Mark { offset, epoch: 0 }).collect(),
            floors,
            doubtful: predecessor.and_then(|ring| ring.doubtful.clone()),
            entries: VecDeque::new(),
            first_number: predecessor.map_or(0, Self::end_number) + 1,
            size_bytes: 0,
            size_bytes_max: RING_BYTES_MAX,
        }
    }

    pub(crate) fn push(&mut self, entry: Entry) {
        advance(&mut self.read[entry.partition], entry.end);
        advance(&mut self.end.marks[entry.partition], entry.end);
        if matches!(entry.content, Content::Skipped) {
            return;
        }

        self.size_bytes += entry.size_bytes();
        self.entries.push_back(entry);
        while self.size_bytes > self.size_bytes_max {
            let dropped = self.entries.pop_front().expect("only entries have a size");
            self.size_bytes -= dropped.size_bytes();
            self.floors[dropped.partition] = dropped.end.offset;
            self.first_number += 1;
        }
    }

    /// Notes that the log has gone back, perhaps without a new epoch, as after a restore of its disk.
    pub(crate) fn doubt_positions(&mut self) {
        self.doubtful = Some(self.end.clone());
    }

    fn end_number(&self) -> u64 {
        self.first_number + self.entries.len() as u64
    }

    fn can_serve(&self, position: &Position) -> bool {
        let is_doubtful = |last: &Position| last.topic_id == position.topic_id && !position.is_ahead_of(last);
        position.topic_id == self.end.topic_id
            && !self.doubtful.as_ref().is_some_and(is_doubtful)
            && self.floors.iter().zip(&position.marks).all(|(floor, mark)| *floor <= mark.offset)
    }
}

fn advance(mark: &mut Mark, to: Mark) {
    if to.offset > mark.offset {
        *mark = Mark { offset: to.offset, epoch: to.epoch.max(mark.epoch) };
    }
}

impl Cursor {
    pub(crate) fn new(last_id: Option<&str>, key: Option<String>) -> Self {
        let position = last_id.and_then(|id| id.parse().ok());
        let has_missed = last_id.is_some() && position.is_none();
        Self { position, key, next_number: 0, sent_bytes: 0, has_missed, has_moved: false, gap_count: 0 }
    }

    /// Appends the next chunk of the stream. It appends nothing if the viewer has everything.
    pub(crate) fn read(&mut self, ring: Option<&Ring>, out: &mut Vec<u8>) -> Result<(), Overtaken> {
        let Some(ring) = ring else {
            // The ring will start at a later end than this viewer has asked for.
            self.has_missed |= self.position.is_none();
            return Ok(());
        };
        if self.next_number < ring.first_number {
            if self.sent_bytes > 0 {
                return Err(Overtaken);
            }
            self.enter(ring, out);
        }

        for entry in ring.entries.range((self.next_number - ring.first_number) as usize..) {
            let mark = self.marks()[entry.partition];
            if entry.end.offset > mark.offset {
                if out.len() >= CHUNK_BYTES || !self.send(entry, out) {
                    return Ok(());
                }
            } else if entry.end.epoch > mark.epoch {
                self.has_missed = true;
                self.start_at_end(ring, out);
                return Ok(());
            }
            self.next_number += 1;
        }

        for (partition, read) in ring.read.iter().enumerate() {
            self.has_moved |= read.offset > self.marks()[partition].offset;
            advance(&mut self.marks()[partition], *read);
        }
        Ok(())
    }

    /// Sends a gap if the viewer is ahead of a ring that has had time to catch up. Its log has then gone back.
    pub(crate) fn check_lead(&mut self, ring: &Ring, out: &mut Vec<u8>) {
        if self.sent_bytes == 0
            && self.position.as_ref().is_some_and(|position| position.is_ahead_of(&ring.end))
        {
            self.has_missed = true;
            self.start_at_end(ring, out);
        }
    }

    /// Appends what an idle or ending stream sends. Without its position, a viewer with a key would soon be too old to resume.
    pub(crate) fn write_heartbeat(&mut self, out: &mut Vec<u8>) {
        match self.has_moved {
            _ if self.sent_bytes > 0 => {}
            true => self.write_named_event("position", out),
            false => out.extend_from_slice(b":\n\n"),
        }
    }

    fn enter(&mut self, ring: &Ring, out: &mut Vec<u8>) {
        let Some(position) = &mut self.position else { return self.start_at_end(ring, out) };

        // The viewer has seen nothing of a partition that was added since.
        position.marks.resize(position.marks.len().max(ring.floors.len()), Mark::default());
        if ring.can_serve(position) {
            self.next_number = ring.first_number;
        } else {
            self.has_missed = true;
            self.start_at_end(ring, out);
        }
    }

    fn start_at_end(&mut self, ring: &Ring, out: &mut Vec<u8>) {
        self.position = Some(ring.end.clone());
        self.next_number = ring.end_number();
        let has_missed = std::mem::take(&mut self.has_missed);
        self.gap_count += u64::from(has_missed);
        self.write_named_event(if has_missed { "gap" } else { "position" }, out);
    }

    /// Returns whether the entry is done. Otherwise, the chunk is full.
    fn send(&mut self, entry: &Entry, out: &mut Vec<u8>) -> bool {
        let content = if entry.is_for(self.key.as_deref()) { &entry.content } else { &Content::Skipped };
        if let Content::Event(text) = content {
            let rest = &text.as_bytes()[self.sent_bytes..];
            let part = &rest[..rest.len().min(CHUNK_BYTES - out.len())];
            out.extend_from_slice(part);
            self.sent_bytes += part.len();
            if part.len() < rest.len() {
                return false;
            }
        }

        self.sent_bytes = 0;
        advance(&mut self.marks()[entry.partition], entry.end);
        match content {
            Content::Event(_) => self.end_event(out),
            Content::Skipped => self.has_moved = true,
            Content::Lost => {
                self.gap_count += 1;
                self.write_named_event("gap", out);
            }
        }
        true
    }

    fn end_event(&mut self, out: &mut Vec<u8>) {
        self.has_moved = false;
        self.position.as_ref().expect("the cursor has entered a ring").end_event(out);
    }

    fn write_named_event(&mut self, name: &str, out: &mut Vec<u8>) {
        self.has_moved = false;
        self.position.as_ref().expect("the cursor has entered a ring").write_named_event(name, out);
    }

    fn marks(&mut self) -> &mut [Mark] {
        &mut self.position.as_mut().expect("the cursor has entered a ring").marks
    }
}

#[cfg(test)]
mod tests;
