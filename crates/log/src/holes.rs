//! Keeps track of a log's *holes*: offsets that it should have, but whose files are gone.
//!
//! Reading a hole fails, so that no consumer or follower skips records that another replica may still have. A lost head is a
//! hole too, and does not raise the log start offset, which the followers would adopt.
//!
//! **Invariants:** a hole survives restarts. It ends when its offsets are deleted, truncated or [refilled](crate::refill). No
//! segment has a batch in a hole.

use std::ops::Range;

use klamm_protocol::ids::Offset;
use klamm_util::sort::SharedSort;

use crate::error::LogError;
use crate::log::Log;
use crate::segment_list::{self, ListedSegment};

impl Log {
    /// Ends tiering without raising the log start offset, so that the remote records become a hole. A follower does this,
    /// because only the leader's first segment decides where the partition starts from now on.
    pub fn end_tiering_as_follower(&mut self) {
        let remote = self.view.limits().log_start..self.view.local_start();
        let later = self.view.holes().into_iter().filter(|hole| hole.end > remote.end);
        self.view.publish_holes([remote.clone()].into_iter().chain(later).collect());

        self.config.is_tiered = false;
        self.view.publish_copied_end(Offset(0));
        self.view.publish_tiered(false);
    }

    /// Adds holes, and joins those that touch.
    pub(crate) fn add_holes(&self, mut holes: Vec<Range<Offset>>) {
        holes.extend(self.view.holes());
        holes.retain(|hole| !hole.is_empty());
        holes.shared_sort_by_key(|hole| hole.start);
        holes.dedup_by(|next, hole| {
            let touches = next.start <= hole.end;
            if touches {
                hole.end = hole.end.max(next.end);
            }
            touches
        });
        self.view.publish_holes(holes);
    }

    /// Lists the closed segments after they have changed. A failure only leaves the new ones unlisted until the next call.
    pub(crate) fn list_segments(&self) {
        if self.config.detects_holes {
            let _ = segment_list::write(&*self.disk, &self.dir, &self.listed_segments());
        }
    }

    /// Adds the segment that a roll has closed to the list.
    pub(crate) fn list_last_closed(&self) {
        let segments = self.view.segments();
        let [.., closed, active] = &segments[..] else { return };
        let entry = ListedSegment {
            base: closed.base_offset(),
            end: active.base_offset(),
            size_bytes: closed.size_bytes(),
        };
        if self.config.detects_holes
            && !segment_list::append(&*self.disk, &self.dir, entry, segments.len() - 1).unwrap_or(false)
        {
            self.list_segments();
        }
    }

    pub(crate) fn list_segments_durably(&self) -> Result<(), LogError> {
        self.unlist_segments(Offset(0)..Offset(0))
    }

    /// Durably removes the segments and holes with these offsets from the list, before their files change.
    pub(crate) fn unlist_segments(&self, offsets: Range<Offset>) -> Result<(), LogError> {
        self.list_only(&|entry| entry.end <= offsets.start || offsets.end <= entry.base)
    }

    /// Durably removes the segments that begin at these offsets from the list, before they are replaced.
    pub(crate) fn unlist_all_but_holes(&self, offsets: Range<Offset>) -> Result<(), LogError> {
        self.list_only(&|entry| entry.is_hole() || !offsets.contains(&entry.base))
    }

    fn list_only(&self, is_kept: &dyn Fn(&ListedSegment) -> bool) -> Result<(), LogError> {
        if !self.config.detects_holes {
            return Ok(());
        }
        let mut entries = self.listed_segments();
        entries.retain(is_kept);
        match segment_list::write_durably(&*self.disk, &self.dir, &entries) {
            Err(error) if error.is_full() && self.view.holes().is_empty() => {
                segment_list::remove(&*self.disk, &self.dir)
            }
            written => written,
        }
    }

    pub(crate) fn listed_segments(&self) -> Vec<ListedSegment> {
        let segments = self.view.segments();
        let closed = segments.iter().zip(&segments[1..]).map(|(segment, next)| ListedSegment {
            base: segment.base_offset(),
            end: next.base_offset(),
            size_bytes: segment.size_bytes(),
        });

        // The next process must find the holes again.
        closed.chain(self.view.holes().into_iter().map(ListedSegment::hole)).collect()
    }
}
