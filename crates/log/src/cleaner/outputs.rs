//! Writes batches to new segments, whose files have a suffix until they are swapped into a log.
//!
//! The output is one segment, or several if the size or the offset range exceeds what a segment can hold. Each has all its index
//! files. That includes a transaction index even if it is empty, so that it replaces the old one.

use std::path::PathBuf;
use std::sync::Arc;

use klamm_protocol::ids::Offset;
use klamm_protocol::time::WallMs;

use crate::active::ActiveSegment;
use crate::config::LogConfig;
use crate::disk::{Disk, DiskFile, OpenMode, write_all_at};
use crate::error::LogError;
use crate::files::{self, INDEX, LOG, TIME_INDEX, TXN_INDEX, remove_if_exists};
use crate::segment::{AbortedTransaction, Entry, Segment, SegmentFile, TransactionIndex};

/// Kafka stores a segment's size and its relative offsets in 31 bits.
pub(super) const SEGMENT_BYTES_MAX: usize = i32::MAX as usize;
const OFFSETS_MAX: i64 = i32::MAX as i64;

/// The location of the files and the settings for writing them.
#[derive(Clone)]
pub(crate) struct RewriteContext {
    pub disk: Arc<dyn Disk>,
    pub dir: PathBuf,
    pub config: LogConfig,
    /// What the files' names end in.
    pub suffix: &'static str,
    pub segment_bytes_max: usize,
    pub buffer_bytes: usize,
    pub now: WallMs,
}

/// The segments that are being written. There is at least one.
pub(crate) struct Outputs {
    context: RewriteContext,
    all: Vec<Output>,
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

impl RewriteContext {
    fn staged_path(&self, base: Offset, suffix: &str) -> PathBuf {
        files::segment_file(&self.dir, base, &format!("{suffix}{}", self.suffix))
    }
}

impl Outputs {
    pub(crate) fn create(context: RewriteContext, base: Offset) -> Result<Self, LogError> {
        let first = Output::create(&context, base)?;
        Ok(Self { context, all: vec![first] })
    }

    /// Returns the buffer to which the next batch is appended before [`Outputs::add_batch`].
    pub(crate) fn pending(&mut self) -> &mut Vec<u8> {
        &mut self.last().pending
    }

    /// Adds what remains of `original`, which begins at index `start` of the pending bytes. Starts a new segment if the current
    /// one cannot hold it.
    pub(crate) fn add_batch(&mut self, original: &Entry, start: usize) -> Result<(), LogError> {
        let Self { context, all } = self;
        let output = all.last_mut().expect("there is always an output");
        let size = output.active.size as usize + output.pending.len() - start;
        let span = original.last_offset.0 - output.active.shape.base_offset.0;
        if span <= OFFSETS_MAX && (output.active.size == 0 || size <= context.segment_bytes_max) {
            return output.add_batch(context, start);
        }
        let pending = output.pending.split_off(start);
        output.flush_pending()?;
        all.push(Output { pending, ..Output::create(context, original.base_offset)? });
        all.last_mut().expect("an output was just pushed").add_batch(context, 0)
    }

    /// Lists a transaction whose marker was the last batch.
    pub(crate) fn add_aborted(&mut self, aborted: AbortedTransaction) {
        self.last().aborted.push(aborted);
    }

    /// Makes the segments durable. `are_checked` says that no aborted transaction is missing from their lists.
    pub(crate) fn finish(&mut self, are_checked: bool) -> Result<Vec<Arc<Segment>>, LogError> {
        let mut segments = Vec::with_capacity(self.all.len());
        for output in &mut self.all {
            let segment = output.finish(&self.context)?;
            if are_checked {
                segment.transactions.mark_all_checked();
            }
            segments.push(segment);
        }
        Ok(segments)
    }

    /// Deletes the files.
    pub(crate) fn discard(&self) -> Result<(), LogError> {
        let mut bases = self.all.iter().map(|output| output.active.shape.base_offset);
        bases.try_for_each(|base| {
            [LOG, INDEX, TIME_INDEX, TXN_INDEX].into_iter().try_for_each(|suffix| {
                remove_if_exists(&*self.context.disk, &self.context.staged_path(base, suffix))
            })
        })
    }

    fn last(&mut self) -> &mut Output {
        self.all.last_mut().expect("there is always an output")
    }
}

impl Output {
    fn create(context: &RewriteContext, base: Offset) -> Result<Self, LogError> {
        let path = context.staged_path(base, LOG);
        let file = context.disk.open(&path, OpenMode::Create).map_err(LogError::io("create", &path))?;
        file.set_len(0).map_err(LogError::io("truncate", &path))?;
        // The segment uses its final name. Readers never open that path, because the file is already open.
        let name = files::segment_file(&context.dir, base, LOG);
        let segment_file = SegmentFile::growing(Arc::clone(&context.disk), name, Arc::clone(&file), 0);
        let segment = Segment::cleaned(&context.disk, &context.dir, Arc::new(segment_file), base);
        let active = ActiveSegment::new(Arc::new(segment), context.now, false);
        Ok(Self { file, path, active, aborted: Vec::new(), pending: Vec::new(), written: 0 })
    }

    /// Indexes the batch that begins at index `start` of the pending bytes, and writes the buffer once it is
    /// full.
    fn add_batch(&mut self, context: &RewriteContext, start: usize) -> Result<(), LogError> {
        let at = u64::from(self.active.size);
        let bytes = &self.pending[start..];
        let entry =
            Entry::parse(bytes, at, bytes.len() as u64).map_err(|error| error.into_log_error(&self.path))?;
        self.active.add(&context.config, &entry);
        if self.pending.len() >= context.buffer_bytes { self.flush_pending() } else { Ok(()) }
    }

    fn flush_pending(&mut self) -> Result<(), LogError> {
        write_all_at(&*self.file, &self.pending, self.written).map_err(LogError::io("write", &self.path))?;
        self.written += self.pending.len() as u64;
        self.pending.clear();
        Ok(())
    }

    fn finish(&mut self, context: &RewriteContext) -> Result<Arc<Segment>, LogError> {
        self.flush_pending()?;
        self.file.sync_data().map_err(LogError::io("flush", &self.path))?;
        let base = self.active.shape.base_offset;
        self.active
            .finish_as(&*context.disk, &context.dir, context.suffix)
            .map_err(LogError::io("write the indexes of", &self.path))?;
        let path = context.staged_path(base, TXN_INDEX);
        TransactionIndex::new(Arc::clone(&context.disk), path.clone())
            .create(&self.aborted)
            .map_err(LogError::io("write", &path))?;
        for suffix in [INDEX, TIME_INDEX, TXN_INDEX] {
            let path = context.staged_path(base, suffix);
            let file = context.disk.open(&path, OpenMode::Write).map_err(LogError::io("open", &path))?;
            file.sync_data().map_err(LogError::io("flush", &path))?;
        }
        let segment = Arc::clone(&self.active.segment);
        segment.grow_to(self.active.size, self.active.max_timestamp());
        segment.transactions.set_cached_entries(std::mem::take(&mut self.aborted));
        Ok(segment)
    }
}
