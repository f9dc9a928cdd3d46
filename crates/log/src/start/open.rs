//! Creates a new log or opens an existing one.
//!
//! After a clean shutdown, file sizes are trusted and only the last segment is read. Otherwise, everything
//! after the recovery point is verified (see [`super::recovery`]). As in Kafka, leftovers from an interrupted
//! deletion, cleaning or swap are handled first.
//!
//! This module does not log. It returns a [`RecoveryReport`], which the caller logs.

use std::path::Path;
use std::sync::Arc;

use klamm_protocol::ids::Offset;
use klamm_util::sort::SharedSort;

use super::contract::{OpenLogOptions, RecoveryReport};
use super::holes;
use super::leftovers;
use super::producers::{readable_position, rebuild_producers};
use super::recovery::{Recovered, Recovery, set_segment_aside};
use crate::active::ActiveSegment;
use crate::directory::partition_metadata;
use crate::disk::Disk;
use crate::error::LogError;
use crate::files::{self, INDEX, LOG, TIME_INDEX, TXN_INDEX, remove_if_exists};
use crate::flush_state::FlushState;
use crate::leader_epochs::LeaderEpochs;
use crate::limits::{LogLimits, LogPosition};
use crate::log::Log;
use crate::producer::{Verifications, list_snapshots, snapshot_path};
use crate::read::{PartitionView, Segments};
use crate::removal::PendingRemovals;
use crate::segment::Segment;
use crate::segment_list;

impl Log {
    /// Creates the partition directory and an empty log that starts at `log_start`.
    pub fn create(options: OpenLogOptions) -> Result<Self, LogError> {
        let disk = Arc::clone(&options.disk);
        let dir = options.dir.clone();
        disk.create_dir_all(&dir).map_err(LogError::io("create", &dir))?;
        // The file must be durable before the first append, because Kafka treats a log without it as a stray.
        partition_metadata::create(&*disk, &dir, options.topic_id)?;
        let (log, _) = Self::open(OpenLogOptions { was_clean: true, ..options })?;
        disk.sync_dir(&dir).map_err(LogError::io("sync", &dir))?;
        log.view.mark_dir_durable();
        Ok(log)
    }

    /// Opens the log in an existing directory, and recovers it if necessary.
    pub fn open(options: OpenLogOptions) -> Result<(Self, RecoveryReport), LogError> {
        let OpenLogOptions { disk, dir, .. } = &options;
        let mut report = RecoveryReport::default();
        report.ignored_files.extend(partition_metadata::check(&**disk, dir, options.topic_id)?);
        report.leftovers = leftovers::clean_up(&**disk, dir)?;
        let existing_segments = segment_bases(&**disk, dir)?;

        let torn = if options.was_clean || !options.config.defers_epochs {
            None
        } else {
            LeaderEpochs::load_torn(&**disk, dir)
        };
        let is_torn = torn.is_some();
        report.rebuilt_indexes.extend(is_torn.then(|| dir.join(files::LEADER_EPOCH_CHECKPOINT)));
        let mut epochs = torn.map_or_else(|| load_epochs(&**disk, dir, &mut report), Ok)?;
        let stored = epochs.clone();

        let mut recovery = Recovery::new(&options, &mut epochs, &mut report);
        recovery.is_checkpoint_torn = is_torn;
        let Recovered { mut segments, mut active, end, below_log_start } = recovery.run(existing_segments)?;

        let first_base = segments.first().map_or(active.shape.base_offset, |segment| segment.base_offset());
        let listed =
            if options.config.detects_holes { segment_list::read(&**disk, dir)? } else { Vec::new() };
        let log_start = holes::log_start(&options, &stored, &listed, first_base);
        if end.offset < log_start {
            // According to the checkpoint, all data was deleted. Reset the log to the log start offset, but
            // set the segments aside instead of removing them, because the checkpoint itself may be corrupt.
            let reason =
                format!("the log start offset {log_start} is past the log end offset {}", end.offset);
            let bases = segments.iter().map(|segment| segment.base_offset());
            for base in below_log_start.into_iter().chain(bases).chain([active.shape.base_offset]) {
                set_segment_aside(&options, base, reason.clone(), &mut report)?;
                remove_if_exists(&**disk, &snapshot_path(dir, base))?;
            }
            segments.clear();
            active = ActiveSegment::create(disk, dir, log_start, options.now)?;
        }

        segments.push(Arc::clone(&active.segment));
        let end = match active.size {
            0 => LogPosition {
                offset: end.offset.max(log_start),
                segment_base: active.shape.base_offset,
                position: 0,
            },
            _ => end,
        };

        // A log whose records were all deleted keeps the epoch at its start offset, so that a leader can still detect that it has
        // diverged. The metadata log has no checkpointed start offset, and takes that epoch from its snapshot.
        let is_emptied = options.log_start > Offset(0) && log_start == end.offset;
        epochs.truncate_from_end(if is_emptied { end.offset.plus(1) } else { end.offset });
        epochs.truncate_from_start(log_start);
        let may_be_unflushed = options.config.defers_epochs
            && !options.was_clean
            && stored.latest().is_some_and(|latest| latest.start_offset >= options.recovery_point);
        if epochs != stored || is_torn || may_be_unflushed {
            epochs.store(&**disk, dir)?;
        }

        let is_elsewhere = is_elsewhere(&**disk, dir, active.segment.file().path())?;
        let flush = FlushState::new(Arc::clone(disk), dir.clone(), is_elsewhere);
        let view = durable_view(&options, flush, log_start, end, segments, epochs.clone());
        let rebuilt = rebuild_producers(&options, &view, &mut report)?;
        let name = dir.file_name().map_or_else(String::new, |name| name.to_string_lossy().into_owned());
        let mut log = Self {
            disk: Arc::clone(disk),
            dir: dir.clone(),
            name,
            config: options.config.clone(),
            view,
            active,
            producers: rebuilt.state,
            verifications: Verifications::default(),
            epochs,
            version: 0,
            last_snapshot: rebuilt.last_snapshot,
            snapshot_position: (Offset(-1), 0),
            has_unwritten_epoch: false,
            has_stale_checkpoint: false,
            poisoned: None,
            is_interrupted: false,
            pending_removals: PendingRemovals::new(Arc::clone(disk), dir.clone()),
        };

        log.remove_untrusted_snapshots(rebuilt.trusted)?;
        log.remove_stray_snapshots(end.offset)?;
        log.set_high_watermark(options.high_watermark, &mut report)?;
        if options.config.detects_holes {
            log.find_holes(&options, &listed, &mut report)?;
        }

        // Everything is durable, so close the file. Most partitions are idle, and an append or read reopens
        // it.
        log.active.segment.file().close();
        Ok((log, report))
    }

    fn set_high_watermark(
        &mut self,
        checkpointed: Option<Offset>,
        report: &mut RecoveryReport,
    ) -> Result<(), LogError> {
        self.publish_unstable();
        let limits = self.view.limits();
        let position = match checkpointed {
            None => limits.end,
            Some(offset) if offset >= limits.end.offset => limits.end,
            // Never exceed the checkpointed value: it is unknown how much of a corrupt range was committed.
            Some(offset) => {
                readable_position(&self.view, &self.dir, offset.max(self.view.local_start()), report)?
            }
        };
        let floor = LogPosition { offset: position.offset.max(self.view.local_start()), ..position };
        self.view.advance(|current| Some(LogLimits { high_watermark: floor, ..*current }));
        self.producers.remove_stable(floor.offset);
        self.publish_unstable();
        Ok(())
    }

    /// Removes the snapshots above `trusted`, because the records that they cover may have been lost. In a
    /// compacted log there may be a hole below them. The removal is durable, because the next startup would
    /// otherwise trust them.
    fn remove_untrusted_snapshots(&self, trusted: Offset) -> Result<(), LogError> {
        let offsets = list_snapshots(&*self.disk, &self.dir).map_err(LogError::io("list", &self.dir))?;
        let lost: Vec<Offset> = offsets.into_iter().filter(|offset| *offset > trusted).collect();
        for offset in &lost {
            remove_if_exists(&*self.disk, &snapshot_path(&self.dir, *offset))?;
        }
        if lost.is_empty() {
            Ok(())
        } else {
            self.disk.sync_dir(&self.dir).map_err(LogError::io("sync", &self.dir))
        }
    }

    /// Removes unneeded snapshots, which would otherwise accumulate. Only those at a segment's base offset or
    /// at the log end are useful.
    fn remove_stray_snapshots(&self, end: Offset) -> Result<(), LogError> {
        let offsets = list_snapshots(&*self.disk, &self.dir).map_err(LogError::io("list", &self.dir))?;
        let segments = self.view.segments();
        for offset in offsets {
            let is_base = segments.iter().any(|segment| segment.base_offset() == offset);
            if offset > end || !(is_base || offset == self.last_snapshot) {
                remove_if_exists(&*self.disk, &snapshot_path(&self.dir, offset))?;
            }
        }
        Ok(())
    }
}

/// Loads the leader epoch checkpoint. A malformed one is reported and counts as empty.
fn load_epochs(disk: &dyn Disk, dir: &Path, report: &mut RecoveryReport) -> Result<LeaderEpochs, LogError> {
    match LeaderEpochs::load(disk, dir) {
        Err(LogError::Malformed { path, .. }) => {
            report.ignored_files.push(path);
            Ok(LeaderEpochs::default())
        }
        loaded => loaded,
    }
}

/// Returns whether a partition's directory or its active segment is on another file system than the log directory.
fn is_elsewhere(disk: &dyn Disk, dir: &Path, active: &Path) -> Result<bool, LogError> {
    let device =
        |path: &Path| disk.metadata(path).map(|found| found.device).map_err(LogError::io("stat", path));
    let Some(log_dir) = dir.parent().filter(|parent| !parent.as_os_str().is_empty()) else { return Ok(true) };
    let expected = device(log_dir)?;
    Ok(device(dir)? != expected || device(active)? != expected)
}

/// Creates the readers' view of a recovered log, all of which is durable.
fn durable_view(
    options: &OpenLogOptions,
    flush: FlushState,
    log_start: Offset,
    end: LogPosition,
    segments: Vec<Arc<Segment>>,
    epochs: LeaderEpochs,
) -> Arc<PartitionView> {
    let limits = LogLimits {
        log_start,
        end,
        flushed: end,
        durable: end,
        high_watermark: end,
        last_stable: end,
        generation: 0,
    };

    let view = Arc::new(PartitionView::new(flush, limits, Segments::new(segments), epochs));
    view.publish_tiered(options.config.is_tiered);
    view
}

/// Returns the base offset and size of each segment in `dir`, in ascending order. Also removes index files
/// that have no log file.
fn segment_bases(disk: &dyn Disk, dir: &Path) -> Result<Vec<(Offset, u32)>, LogError> {
    let entries = disk.list_dir(dir).map_err(LogError::io("list", dir))?;
    let mut bases = Vec::new();
    for entry in entries.iter().filter(|entry| !entry.is_dir) {
        if let Some(base) = files::parse_base_offset(&entry.name, LOG) {
            let path = dir.join(&entry.name);
            let len = disk.metadata(&path).map_err(LogError::io("stat", &path))?.len_bytes;
            let size = u32::try_from(len).map_err(|_| LogError::Corrupt {
                path,
                position: u64::from(u32::MAX),
                reason: "segment exceeds 4 GiB".to_owned(),
            })?;
            bases.push((base, size));
        }
    }
    bases.shared_sort();

    for entry in &entries {
        for suffix in [INDEX, TIME_INDEX, TXN_INDEX] {
            if let Some(base) = files::parse_base_offset(&entry.name, suffix)
                && bases.binary_search_by_key(&base, |(base, _)| *base).is_err()
            {
                remove_if_exists(disk, &dir.join(&entry.name))?;
            }
        }
    }
    Ok(bases)
}
