//! Rewrites one group of segments into `.cleaned` files.
//!
//! The source segments are only read. The output is one segment, or several if the size or the offset range
//! exceeds what a segment can hold. The output is durable before [`Rewrite::finish`] returns it, and it has
//! all its index files. That includes a transaction index even if it is empty, so that it replaces the old
//! one.

use std::path::PathBuf;
use std::sync::Arc;

use klamm_protocol::ids::Offset;
use klamm_protocol::records::BatchRewriter;
use klamm_protocol::time::WallMs;

use super::filter::{Fate, Filter};
use super::reader::Reader;
use super::swap::CleanedGroup;
use super::transactions::Transactions;
use crate::active::ActiveSegment;
use crate::config::LogConfig;
use crate::disk::{Disk, DiskFile, OpenMode, Patience, write_all_at};
use crate::error::LogError;
use crate::files::{self, CLEANED, INDEX, LOG, TIME_INDEX, TXN_INDEX, remove_if_there};
use crate::segment::{AbortedTransaction, Entry, Segment, SegmentFile, TransactionIndex, WalkError};

/// Kafka stores a segment's size and its relative offsets in 31 bits.
const SEGMENT_BYTES_MAX: usize = i32::MAX as usize;
const OFFSETS_MAX: i64 = i32::MAX as i64;

/// The location of the files and the settings for writing them.
#[derive(Clone)]
pub(super) struct Place {
    pub disk: Arc<dyn Disk>,
    pub dir: PathBuf,
    pub config: LogConfig,
    pub buffer_bytes: usize,
    pub now: WallMs,
}

pub(super) struct Rewrite {
    place: Place,
    sources: Vec<Arc<Segment>>,
    source: usize,
    position: u32,
    outputs: Vec<Output>,
    is_changed: bool,
}

/// The work done by one step.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Rewritten {
    pub read_bytes: u64,
    pub written_bytes: u64,
    pub read_records: u64,
    pub kept_records: u64,
}

struct Output {
    file: Arc<dyn DiskFile>,
    path: PathBuf,
    active: ActiveSegment,
    aborted: Vec<AbortedTransaction>,
    /// Buffered bytes that have not been written to the file yet.
    pending: Vec<u8>,
    written: u64,
}

impl Place {
    pub(super) fn cleaned(&self, base: Offset, suffix: &str) -> PathBuf {
        files::segment_file(&self.dir, base, &format!("{suffix}{CLEANED}"))
    }
}

impl Rewrite {
    /// Returns the segments that are being rewritten.
    pub(super) fn sources(&self) -> &[Arc<Segment>] {
        &self.sources
    }

    /// Begins a rewrite. `sources` must be adjacent segments.
    pub(super) fn begin(place: Place, sources: Vec<Arc<Segment>>) -> Result<Self, LogError> {
        let first = Output::create(&place, sources[0].base_offset())?;
        let is_changed = sources.len() > 1;
        Ok(Self { place, sources, source: 0, position: 0, outputs: vec![first], is_changed })
    }

    /// Returns whether every source segment has been read.
    pub(super) fn is_done(&self) -> bool {
        self.source == self.sources.len()
    }

    /// Filters one buffer of batches from the current source segment.
    pub(super) fn step(
        &mut self,
        reader: &mut Reader,
        rewriter: &mut BatchRewriter,
        filter: &Filter<'_>,
        transactions: &mut Transactions,
    ) -> Result<Rewritten, LogError> {
        let mut done = Rewritten::default();
        let Some(source) = self.sources.get(self.source).cloned() else { return Ok(done) };
        let limit = source.size_bytes();
        if self.position < limit {
            let path = source.file().path();
            let file = source.reader(Patience::Waits).map_err(LogError::io("open", path))?;
            let mut failure = None;
            let read = reader.read(&file, self.position, limit, |entry, bytes| {
                let mut appended = Ok(());
                let pending = &mut self.output().pending;
                let start = pending.len();
                let Some(header) = &entry.header else {
                    pending.extend_from_slice(bytes);
                    appended = self.take(entry, start);
                    return Ok(appended.map_err(|error| failure = Some(error)).is_ok());
                };
                let filtered =
                    filter.filter(header, bytes, transactions, rewriter, pending).map_err(|error| {
                        WalkError::Invalid { position: u64::from(entry.position), reason: error.to_string() }
                    })?;
                if filtered.fate == Fate::Same {
                    pending.extend_from_slice(bytes);
                }
                done.read_records += u64::try_from(header.record_count).unwrap_or(0);
                done.kept_records += u64::from(filtered.kept_count);
                done.written_bytes += (pending.len() - start) as u64;
                self.is_changed |= filtered.fate != Fate::Same;
                if filtered.fate != Fate::Gone {
                    appended = self.take(entry, start);
                }
                if let Some(aborted) = filtered.aborted {
                    self.output().aborted.push(aborted);
                }
                Ok(appended.map_err(|error| failure = Some(error)).is_ok())
            });
            let position = read.map_err(|error| error.into_log_error(path))?;
            if let Some(error) = failure {
                return Err(error);
            }
            done.read_bytes = u64::from(position - self.position);
            self.position = position;
        }
        if self.position == limit {
            self.source += 1;
            self.position = 0;
        }
        Ok(done)
    }

    /// Makes the output durable and returns it. Returns `None`, and deletes the output, if it is identical to
    /// the source.
    pub(super) fn finish(&mut self) -> Result<Option<CleanedGroup>, LogError> {
        if !self.is_changed {
            self.discard()?;
            return Ok(None);
        }
        let is_checked = |source: &Arc<Segment>| source.transactions.has_checked(&(0..source.size_bytes()));
        let are_checked = self.sources.iter().all(is_checked);
        let mut outputs = Vec::with_capacity(self.outputs.len());
        for output in &mut self.outputs {
            let segment = output.finish(&self.place)?;
            if are_checked {
                segment.transactions.note_all_checked();
            }
            outputs.push(segment);
        }
        Ok(Some(CleanedGroup { sources: std::mem::take(&mut self.sources), outputs }))
    }

    /// Deletes the output files.
    pub(super) fn discard(&self) -> Result<(), LogError> {
        let mut bases = self.outputs.iter().map(|output| output.active.shape.base_offset);
        bases.try_for_each(|base| {
            [LOG, INDEX, TIME_INDEX, TXN_INDEX]
                .into_iter()
                .try_for_each(|suffix| remove_if_there(&*self.place.disk, &self.place.cleaned(base, suffix)))
        })
    }

    fn output(&mut self) -> &mut Output {
        self.outputs.last_mut().expect("a rewrite always has an output")
    }

    /// Adds the retained part of `original`, which begins at index `start` of the pending bytes, to the
    /// output. Starts a new output segment if the current one cannot hold it.
    fn take(&mut self, original: &Entry, start: usize) -> Result<(), LogError> {
        let Self { place, outputs, .. } = self;
        let output = outputs.last_mut().expect("a rewrite always has an output");
        let size = output.active.size as usize + output.pending.len() - start;
        let span = original.last_offset.0 - output.active.shape.base_offset.0;
        if output.active.size == 0 || size <= SEGMENT_BYTES_MAX && span <= OFFSETS_MAX {
            return output.take(place, start);
        }
        let pending = output.pending.split_off(start);
        output.flush_pending()?;
        outputs.push(Output { pending, ..Output::create(place, original.base_offset)? });
        outputs.last_mut().expect("an output was just pushed").take(place, 0)
    }
}

impl Output {
    fn create(place: &Place, base: Offset) -> Result<Self, LogError> {
        let path = place.cleaned(base, LOG);
        let file = place.disk.open(&path, OpenMode::Create).map_err(LogError::io("create", &path))?;
        file.set_len(0).map_err(LogError::io("truncate", &path))?;
        // The segment uses its final name. Readers never open that path, because the file is already open.
        let name = files::segment_file(&place.dir, base, LOG);
        let segment_file = SegmentFile::growing(Arc::clone(&place.disk), name, Arc::clone(&file), 0);
        let segment = Segment::cleaned(&place.disk, &place.dir, Arc::new(segment_file), base);
        let active = ActiveSegment::new(Arc::new(segment), place.now, false);
        Ok(Self { file, path, active, aborted: Vec::new(), pending: Vec::new(), written: 0 })
    }

    /// Indexes the batch that begins at index `start` of the pending bytes, and writes the buffer once it is
    /// full.
    fn take(&mut self, place: &Place, start: usize) -> Result<(), LogError> {
        let at = u64::from(self.active.size);
        let bytes = &self.pending[start..];
        let entry =
            Entry::parse(bytes, at, bytes.len() as u64).map_err(|error| error.into_log_error(&self.path))?;
        self.active.add(&place.config, &entry);
        if self.pending.len() >= place.buffer_bytes { self.flush_pending() } else { Ok(()) }
    }

    fn flush_pending(&mut self) -> Result<(), LogError> {
        write_all_at(&*self.file, &self.pending, self.written).map_err(LogError::io("write", &self.path))?;
        self.written += self.pending.len() as u64;
        self.pending.clear();
        Ok(())
    }

    fn finish(&mut self, place: &Place) -> Result<Arc<Segment>, LogError> {
        self.flush_pending()?;
        self.file.sync_data().map_err(LogError::io("flush", &self.path))?;
        let base = self.active.shape.base_offset;
        self.active
            .finish_as(&*place.disk, &place.dir, CLEANED)
            .map_err(LogError::io("write the indexes of", &self.path))?;
        let path = place.cleaned(base, TXN_INDEX);
        TransactionIndex::new(Arc::clone(&place.disk), path.clone())
            .create(&self.aborted)
            .map_err(LogError::io("write", &path))?;
        for suffix in [INDEX, TIME_INDEX, TXN_INDEX] {
            let path = place.cleaned(base, suffix);
            let file = place.disk.open(&path, OpenMode::Write).map_err(LogError::io("open", &path))?;
            file.sync_data().map_err(LogError::io("flush", &path))?;
        }
        let segment = Arc::clone(&self.active.segment);
        segment.grow_to(self.active.size, self.active.max_timestamp());
        segment.transactions.remember(std::mem::take(&mut self.aborted));
        Ok(segment)
    }
}
