//! One cleaning pass over one log, done in steps. It first builds the key map from the dirty section and then
//! rewrites the segments group by group.
//!
//! Each step reads or writes about one buffer and then returns, so that the caller can throttle, stop or do
//! other work. Cleaning runs concurrently with appends: it reads closed segments, which are flushed first,
//! and writes `.cleaned` files. A finished group is returned to the caller, which swaps it in while it has
//! exclusive access to the log.

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;
use std::sync::Arc;

use klamm_protocol::ids::{Offset, ProducerId};
use klamm_protocol::records::BatchRewriter;
use klamm_protocol::time::Clocks;

use super::filter::{DECOMPRESSED_BYTES_MAX, Filter, ProducerLastRecord, producer_last_records};
use super::group::{SegmentSizes, group};
use super::key_map::KeyMap;
use super::last_offsets::LastOffsets;
use super::outputs::{RewriteContext, SEGMENT_BYTES_MAX};
use super::range::CleanableRange;
use super::reader::BatchReader;
use super::rewrite::Rewrite;
use super::swap::CleanedGroup;
use super::transactions::TransactionTracker;
use crate::disk::BlockingMode;
use crate::error::LogError;
use crate::files::{self, CLEANED, INDEX, TIME_INDEX, remove_if_exists};
use crate::log::Log;
use crate::producer::end_marker;
use crate::read::{BufferedBytes, PartitionView};
use crate::segment::{Entry, Segment, WalkError};

/// The settings for one cleaning.
#[derive(Clone, Debug)]
pub struct CleanSettings {
    /// The memory for the key map: `log.cleaner.dedupe.buffer.size` divided by the number of cleaner threads.
    pub map_bytes: u64,
    /// `log.cleaner.io.buffer.load.factor`.
    pub load_factor: f64,
    /// The number of bytes that are read or written at a time.
    pub buffer_bytes: usize,
    /// `delete.retention.ms`.
    pub delete_retention_ms: i64,
    /// The current time. If the clocks disagree, tombstones and markers stay for as long as either one requires.
    pub clocks: Clocks,
    /// Every replica has the batches below this offset. Later tombstones and markers stay, whatever their age.
    pub replicated_end: Offset,
    /// A random key for the function that hashes record keys.
    pub hash_key: u128,
}

/// Statistics about the progress of a cleaning.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct CleanStats {
    /// The number of bytes read to build the key map.
    pub mapped_bytes: u64,
    /// The number of keys in the map.
    pub key_count: u64,
    /// The fraction of the map's slots that is in use, from 0 to 1.
    pub map_utilization: f64,
    /// The number of bytes read for filtering.
    pub read_bytes: u64,
    /// The number of bytes retained.
    pub written_bytes: u64,
    /// The number of records read for filtering.
    pub read_records: u64,
    /// The number of records retained.
    pub kept_records: u64,
    /// The end of the last expired batch that was kept because a replica may lack it.
    pub held_end: Option<Offset>,
}

/// The outcome of one cleaning step.
pub enum Step {
    /// There is more work to do.
    Working {
        /// The number of bytes that this step read and wrote, for throttling.
        io_bytes: u64,
    },
    /// A group is ready to be swapped in. Call [`Cleaning::step`] again after the swap.
    Swap(CleanedGroup),
    /// The cleaning is complete. Everything below this offset is clean.
    Done(Offset),
    /// Retention or truncation removed segments that were being cleaned. The caller must abandon the
    /// cleaning.
    Invalidated,
}

/// A cleaning in progress.
pub struct Cleaning {
    context: RewriteContext,
    settings: CleanSettings,
    range: CleanableRange,
    view: Arc<PartitionView>,
    /// The closed segments below the first uncleanable offset.
    segments: Vec<Arc<Segment>>,
    producers: BTreeMap<ProducerId, ProducerLastRecord>,
    high_watermark: Offset,
    /// The log end offset when the cleaning began. Its decisions depend only on records below this offset.
    log_end: Offset,
    map: KeyMap,
    phase: Phase,
    reader: BatchReader,
    rewriter: BatchRewriter,
    stats: CleanStats,
    repaired: Vec<PathBuf>,
}

enum Phase {
    Begin,
    Map { segment: usize, position: u32, transactions: TransactionTracker },
    Groups(Box<Groups>),
}

struct Groups {
    remaining: VecDeque<Vec<Arc<Segment>>>,
    rewrite: Option<Rewrite>,
    transactions: TransactionTracker,
    last_offsets: LastOffsets,
}

impl Log {
    /// Begins cleaning `range`. This does no I/O.
    pub fn begin_cleaning(
        &self,
        range: CleanableRange,
        settings: CleanSettings,
    ) -> Result<Cleaning, LogError> {
        self.check_not_poisoned()?;

        let (limits, segments) = self.view.load();

        // Since the range was computed, a truncation may have removed a marker and so opened a transaction again.
        let stable_end = segments[segments.floor(limits.last_stable.offset)].base_offset();
        let first_uncleanable = range.first_uncleanable.min(stable_end.max(range.first_dirty));
        let range = CleanableRange { first_uncleanable, ..range };

        let is_below = |segment: &&Arc<Segment>| segment.base_offset() < range.first_uncleanable;
        let closed = &segments[..segments.len() - 1];

        Ok(Cleaning {
            context: RewriteContext {
                disk: Arc::clone(&self.disk),
                dir: self.dir.clone(),
                config: self.config.clone(),
                suffix: CLEANED,
                segment_bytes_max: SEGMENT_BYTES_MAX,
                buffer_bytes: settings.buffer_bytes,
                now: settings.clocks.wall,
            },
            view: Arc::clone(&self.view),
            segments: closed.iter().take_while(is_below).cloned().collect(),
            producers: producer_last_records(&self.producers, limits.high_watermark.offset),
            high_watermark: limits.high_watermark.offset,
            log_end: limits.end.offset,
            map: KeyMap::new(settings.map_bytes, settings.load_factor, &range.dirty(), settings.hash_key),
            phase: Phase::Begin,
            reader: BatchReader::new(
                settings.buffer_bytes,
                segments.iter().map(|segment| segment.base_offset()).collect(),
            ),
            rewriter: BatchRewriter::new(),
            stats: CleanStats::default(),
            repaired: Vec::new(),
            settings,
            range,
        })
    }
}

impl Cleaning {
    /// Performs the next step. This may block on I/O.
    ///
    /// # Errors
    /// Returns an error if a file cannot be read or written. After that, the only valid call is
    /// [`Cleaning::abandon`].
    pub fn step(&mut self) -> Result<Step, LogError> {
        let step = match &mut self.phase {
            Phase::Begin => self.begin(),
            Phase::Map { .. } => self.map_keys(),
            Phase::Groups(_) => self.rewrite(),
        };
        match step {
            // The files of a segment that has left the view can be deleted while the cleaner is reading them.
            Err(_) if self.is_invalidated() => Ok(Step::Invalidated),
            step => step,
        }
    }

    fn is_invalidated(&self) -> bool {
        let is_removed = |segment: &Arc<Segment>| !self.view.is_current(segment);
        match &self.phase {
            Phase::Begin | Phase::Map { .. } => self.segments.iter().any(is_removed),
            Phase::Groups(groups) => {
                let Groups { remaining, rewrite, .. } = &**groups;
                let in_progress = rewrite.iter().flat_map(Rewrite::sources);
                remaining.iter().flatten().chain(in_progress).any(is_removed)
            }
        }
    }

    /// Returns the statistics so far.
    #[must_use]
    pub fn stats(&self) -> CleanStats {
        CleanStats { key_count: self.map.key_count(), map_utilization: self.map.utilization(), ..self.stats }
    }

    /// Returns the transaction indexes that were missing aborted transactions and have been rebuilt.
    #[must_use]
    pub fn repaired(&self) -> &[PathBuf] {
        &self.repaired
    }

    /// Deletes the files of the unfinished group. The log is unchanged, except for groups that were already
    /// swapped in.
    pub fn abandon(self) -> Result<(), LogError> {
        match self.phase {
            Phase::Groups(groups) => groups.rewrite.map_or(Ok(()), |rewrite| rewrite.discard()),
            _ => Ok(()),
        }
    }

    fn begin(&mut self) -> Result<Step, LogError> {
        let RewriteContext { disk, dir, .. } = &self.context;
        // Delete any files that an earlier cleaning failed to delete.
        let entries = disk.list_dir(dir).map_err(LogError::io("list", dir))?;
        for entry in entries.iter().filter(|entry| entry.name.ends_with(CLEANED)) {
            remove_if_exists(&**disk, &dir.join(&entry.name))?;
        }

        // The new segments are durable from the start. Everything that justifies removing a record from the
        // old ones, such as a producer's later batch or the end of a transaction, must therefore be durable
        // too, with no gap in between.
        let flushed = self.view.limits().flushed;
        if flushed.offset < self.log_end || flushed.segment_base < self.range.first_uncleanable {
            self.view.begin_flush().run()?;
        }

        // If a transaction index lacked an aborted transaction, its records could be taken for the last
        // records of their keys.
        let first_dirty =
            self.segments.partition_point(|segment| segment.base_offset() <= self.range.first_dirty);
        for segment in &self.segments[first_dirty.saturating_sub(1)..] {
            let all = 0..segment.size_bytes();
            let checked = self.view.check_aborted_in(
                segment.base_offset(),
                all,
                BufferedBytes::default(),
                &mut self.repaired,
            );
            checked.map_err(|error| error.into_log_error(&self.context.dir))?;
        }

        let transactions = self.transactions(self.range.first_dirty)?;
        self.phase = Phase::Map { segment: first_dirty.saturating_sub(1), position: 0, transactions };
        Ok(Step::Working { io_bytes: 0 })
    }

    /// Collects the aborted transactions whose marker is at or after `from`. This includes later segments,
    /// because a transaction may end in one of them.
    fn transactions(&self, from: Offset) -> Result<TransactionTracker, LogError> {
        let mut aborted = Vec::new();
        for segment in self.view.load().1.iter() {
            let listed = segment
                .transactions
                .entries()
                .map_err(LogError::io("read the .txnindex of", segment.file().path()))?;
            aborted.extend(listed.iter().filter(|entry| entry.last_offset >= from).copied());
        }
        Ok(TransactionTracker::new(aborted))
    }

    fn map_keys(&mut self) -> Result<Step, LogError> {
        let Phase::Map { segment: index, position, transactions } = &mut self.phase else {
            unreachable!("only called in the map phase")
        };
        let Some(segment) = self.segments.get(*index).cloned() else {
            return self.begin_groups();
        };

        let path = segment.file().path();
        let limit = segment.size_bytes();
        let first_dirty = self.range.first_dirty;
        if *position == 0 && first_dirty > segment.base_offset() {
            let first_entry =
                segment.locate(first_dirty, limit).map_err(|error| error.into_log_error(path))?;
            *position = first_entry.map_or(limit, |entry| entry.position);
        }

        let mut is_full = false;
        let start_position = *position;
        if start_position < limit {
            let map = &mut self.map;
            let rewriter = &mut self.rewriter;
            let file = segment.reader(BlockingMode::Blocking).map_err(LogError::io("open", path))?;
            let read =
                self.reader.read(&file, segment.base_offset(), start_position, limit, |entry, bytes| {
                    let is_mapped = map_batch(map, rewriter, transactions, first_dirty, entry, bytes)?;
                    if is_mapped && entry.last_offset >= first_dirty {
                        map.cover(entry.last_offset);
                    }
                    is_full |= !is_mapped;
                    Ok(is_mapped)
                });
            *position = read.map_err(|error| error.into_log_error(path))?;
        }

        let io_bytes = u64::from(*position - start_position);
        self.stats.mapped_bytes += io_bytes;
        if is_full {
            return self.begin_groups();
        }

        if *position == limit {
            *index += 1;
            *position = 0;
            let next = self
                .segments
                .get(*index)
                .map_or(self.range.first_uncleanable, |segment| segment.base_offset());
            self.map.cover(Offset(next.0 - 1));
        }
        Ok(Step::Working { io_bytes })
    }

    fn begin_groups(&mut self) -> Result<Step, LogError> {
        let RewriteContext { disk, dir, config, .. } = &self.context;
        let end = self.end();
        let count = self.segments.partition_point(|segment| segment.base_offset() < end);

        let mut sizes = Vec::with_capacity(count);
        for segment in &self.segments[..count] {
            let base = segment.base_offset();
            let index_bytes = |suffix| {
                let path = files::segment_file(dir, base, suffix);
                match disk.metadata(&path) {
                    Ok(metadata) => Ok(metadata.len_bytes),
                    Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(0),
                    Err(error) => Err(LogError::io("stat", &path)(error)),
                }
            };
            sizes.push(SegmentSizes {
                base,
                log_bytes: u64::from(segment.size_bytes()),
                index_bytes: index_bytes(INDEX)?,
                time_index_bytes: index_bytes(TIME_INDEX)?,
            });
        }

        let bytes = u64::from(config.segment_bytes);
        let index_bytes = u64::from(config.segment_index_bytes);
        let groups = group(&sizes, bytes, index_bytes, self.range.first_uncleanable);
        let remaining = groups.into_iter().map(|range| self.segments[range].to_vec()).collect();

        let transactions = self.transactions(Offset(0))?;
        let last_offsets = self.map.last_offsets();
        let groups = Groups { remaining, rewrite: None, transactions, last_offsets };
        self.phase = Phase::Groups(Box::new(groups));
        Ok(Step::Working { io_bytes: 0 })
    }

    fn rewrite(&mut self) -> Result<Step, LogError> {
        let end = self.end();
        let Phase::Groups(groups) = &mut self.phase else { unreachable!("only called in the groups phase") };
        let Groups { remaining, rewrite, transactions, last_offsets } = &mut **groups;

        let Some(current) = rewrite else {
            let Some(sources) = remaining.pop_front() else { return Ok(Step::Done(end)) };
            *rewrite = Some(Rewrite::begin(self.context.clone(), sources)?);
            return Ok(Step::Working { io_bytes: 0 });
        };
        if current.is_done() {
            let group = current.finish()?;
            *rewrite = None;
            return Ok(group.map_or(Step::Working { io_bytes: 0 }, Step::Swap));
        }

        let CleanSettings { clocks, delete_retention_ms, replicated_end, .. } = self.settings;
        let filter = Filter {
            map: &self.map,
            last_offsets,
            producers: &self.producers,
            high_watermark: self.high_watermark,
            now_ms: clocks.earlier().0,
            new_horizon_ms: clocks.wall.max(clocks.unadjusted_wall).0.saturating_add(delete_retention_ms),
            replicated_end,
            held_end: Cell::from_mut(&mut self.stats.held_end),
        };
        let progress = current.step(&mut self.reader, &mut self.rewriter, &filter, transactions)?;

        self.stats.read_bytes += progress.read_bytes;
        self.stats.written_bytes += progress.written_bytes;
        self.stats.read_records += progress.read_records;
        self.stats.kept_records += progress.kept_records;
        Ok(Step::Working { io_bytes: progress.read_bytes + progress.written_bytes })
    }

    fn end(&self) -> Offset {
        Offset(self.map.latest().0 + 1)
    }
}

/// Adds the keys of a batch to the map. Returns `false` if they do not all fit.
fn map_batch(
    map: &mut KeyMap,
    rewriter: &mut BatchRewriter,
    transactions: &mut TransactionTracker,
    first_dirty: Offset,
    entry: &Entry,
    bytes: &[u8],
) -> Result<bool, WalkError> {
    // Entries in older message formats are always retained, so their keys are not mapped.
    let Some(header) = &entry.header else { return Ok(true) };
    if header.attributes.is_control() {
        let marker = end_marker(header, &bytes::Bytes::copy_from_slice(bytes));
        transactions.on_control(header, marker.as_ref());
        return Ok(true);
    }
    if transactions.on_batch(header) || header.record_count == 0 {
        return Ok(true);
    }

    let position = u64::from(entry.position);
    let invalid = |reason: String| WalkError::Invalid { position, reason };
    let records = rewriter.records(header, bytes, DECOMPRESSED_BYTES_MAX);
    let records = records.map_err(|error| invalid(error.to_string()))?;

    let mut failure = None;
    let records = records.map_while(|record| {
        failure = record.as_ref().err().copied();
        record.ok()
    });
    let dirty = records.filter(|record| record.offset >= first_dirty);
    let all_fit = map.put_all(dirty.map(|record| (record.key, record.offset)));

    match failure {
        Some(error) => Err(invalid(error.to_string())),
        None => Ok(all_fit),
    }
}
