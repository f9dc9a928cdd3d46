//! Notices segment files that were deleted while the log is open, and turns them into holes.
//!
//! **Invariant:** the log end offset stays. A log that became shorter in the same leader epoch would use offsets twice.

use std::io::ErrorKind;
use std::sync::Arc;

use klamm_protocol::ids::{Offset, TopicId};
use klamm_protocol::time::WallMs;

use crate::active::ActiveSegment;
use crate::directory::partition_metadata;
use crate::error::LogError;
use crate::files::{self, INDEX, LOG, TIME_INDEX, remove_if_exists};
use crate::log::Log;
use crate::read::{PartitionView, Segments};
use crate::remnant;
use crate::segment::{Segment, SegmentFile};

impl PartitionView {
    /// Returns the base offsets of the segments whose files are not in the directory. This blocks. Without the log's lock, a
    /// concurrent change can add to the result.
    ///
    /// # Errors
    /// Fails if the directory exists but cannot be read.
    pub fn vanished_segments(&self) -> Result<Vec<Offset>, LogError> {
        let segments = self.segments();
        let entries = match self.flush.disk.list_dir(&self.flush.dir) {
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            listed => listed.map_err(LogError::io("list", &self.flush.dir))?,
        };
        // Names are padded with zeros, so they are in the order of their offsets.
        let present =
            Vec::from_iter(entries.iter().filter_map(|entry| files::parse_base_offset(&entry.name, LOG)));
        let bases = segments.iter().map(|segment| segment.base_offset());
        Ok(bases.filter(|base| present.binary_search(base).is_err()).collect())
    }
}

impl Log {
    /// Turns the segments whose files have vanished into holes. Returns whether there were any.
    ///
    /// # Errors
    /// Fails if the disk does. The call may be repeated.
    pub fn drop_vanished(&mut self, topic_id: TopicId, now: WallMs) -> Result<bool, LogError> {
        self.check_not_poisoned()?;
        let vanished = self.view.vanished_segments()?;
        if vanished.is_empty() {
            return Ok(false);
        }

        // The partition's directory may be gone too. If the log directory is, its path may now lead to another disk.
        let properties = self.dir.with_file_name("meta.properties");
        self.disk.metadata(&properties).map_err(LogError::io("find", &properties))?;
        self.disk.create_dir_all(&self.dir).map_err(LogError::io("create", &self.dir))?;
        partition_metadata::check(&*self.disk, &self.dir, topic_id)?;
        self.store_epochs()?;
        self.flush()?;
        if vanished.contains(&self.active.segment.base_offset()) {
            self.replace_vanished_active(now)?;
        }

        let vanished = self.view.vanished_segments()?;
        let is_gone = |segment: &Segment| vanished.binary_search(&segment.base_offset()).is_ok();
        let segments = self.view.segments();
        let gone = segments.windows(2).filter(|pair| is_gone(&pair[0]) && pair[0].size_bytes() > 0);

        // A reader must find the hole before it can skip the segments.
        self.add_holes(gone.map(|pair| pair[0].base_offset()..pair[1].base_offset()).collect());
        let kept =
            segments.iter().filter(|segment| !is_gone(segment) || Arc::ptr_eq(segment, segments.active()));
        self.view.publish_segments(Segments::new(kept.cloned().collect()));
        self.version += 1;
        self.list_segments_durably().map(|()| true)
    }

    /// Starts a new segment. The old one's records are saved if its file is still open, because the last ones may exist nowhere
    /// else.
    fn replace_vanished_active(&mut self, now: WallMs) -> Result<(), LogError> {
        let old = Arc::clone(&self.active.segment);
        let base = old.base_offset();
        let mut segments = self.view.segments().to_vec();
        if self.active.size == 0 {
            self.active = ActiveSegment::create(&self.disk, &self.dir, base, now)?;
            *segments.last_mut().expect("a log has an active segment") = Arc::clone(&self.active.segment);
            self.view.publish_segments(Segments::new(segments));
            self.view.record_dir_change();
            return Ok(());
        }

        let open = old.file().get();
        self.roll(self.view.limits().end.offset, now)?;
        let Ok(open) = open else { return Ok(()) };
        let path = old.file().path();
        if remnant::copy(&*self.disk, &*open, 0, old.size_bytes().into(), path).is_err() {
            return remove_if_exists(&*self.disk, path);
        }

        // The roll has written only the last entries of the indexes. The next startup rebuilds them.
        for suffix in [INDEX, TIME_INDEX] {
            remove_if_exists(&*self.disk, &files::segment_file(&self.dir, base, suffix))?;
        }
        let file = Arc::new(SegmentFile::new(Arc::clone(&self.disk), path.to_owned()));
        let saved = Segment::closed(&self.disk, &self.dir, file, base, old.size_bytes());
        *segments.last_mut().expect("a log has an active segment") = Arc::new(saved);
        segments.push(Arc::clone(&self.active.segment));
        self.view.publish_segments(Segments::new(segments));
        Ok(())
    }
}
