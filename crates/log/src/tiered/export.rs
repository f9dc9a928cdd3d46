//! Reads a closed segment for its copy to remote storage.
//!
//! The copy will be the only one, so every batch is verified in the same bytes that are uploaded. The offset and time
//! indexes are built from those batches, because the local index files are only hints and may be corrupt.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use klamm_protocol::ids::Offset;
use klamm_protocol::records::BATCH_HEADER_BYTES;
use klamm_protocol::time::WallMs;

use crate::disk::{DIRECT_ALIGN_BYTES, Residency, read_full_at, read_full_direct};
use crate::error::LogError;
use crate::producer::{encode_snapshot, intact_snapshot};
use crate::read::{BufferedBytes, PartitionView, replay_to};
use crate::segment::{Entry, IndexEntry, OffsetEntry, Segment, TimeEntry, WalkError, encode_transaction};

/// The distance between index entries. Remote segments are read in much larger blocks, so a denser index would only
/// take longer to load.
const INDEX_INTERVAL_BYTES: u32 = 32 << 10;

/// The contents of the files that accompany a segment, in Kafka's formats.
#[derive(Debug, Default)]
pub struct ExportedIndexes {
    /// The offset index.
    pub offsets: Vec<u8>,
    /// The time index.
    pub timestamps: Vec<u8>,
    /// The producer state at the end of the segment.
    pub producers: Vec<u8>,
    /// The log's leader epochs up to the end of the segment.
    pub epochs: Vec<u8>,
    /// The transaction index.
    pub transactions: Vec<u8>,
    /// Whether any batch belongs to a transaction.
    pub has_transactions: bool,
}

/// A closed segment that is being read from start to end. All methods may block.
pub struct SegmentExport {
    segment: Arc<Segment>,
    end: Offset,
    read_bytes: u32,
    verified_bytes: u32,
    /// The start of a batch that continues in the next part.
    partial_batch: Vec<u8>,
    next_offset: Offset,
    indexed_position: u32,
    max_timestamp: i64,
    /// The batch with the largest timestamp so far, unless the time index already has it.
    unindexed_time: Option<TimeEntry>,
    indexes: ExportedIndexes,
}

impl SegmentExport {
    /// Starts to read `segment`. Returns `None` unless it is a closed segment of the log.
    pub fn begin(view: &PartitionView, segment: Arc<Segment>, now: WallMs) -> Result<Option<Self>, LogError> {
        let segments = view.segments();
        let base = segment.base_offset();
        let index = segments.floor(base);
        let Some(end) = segments.get(index + 1).map(|next| next.base_offset()) else { return Ok(None) };
        let path = segment.file().path();
        let dir = path.parent().expect("a segment file has a parent directory");

        // The other replicas would take the copy for a complete one, and evict their segments.
        view.check_skipped(Offset(0)..end).map_err(|error| error.into_log_error(dir))?;
        view.check_aborted_in(base, 0..segment.size_bytes(), BufferedBytes::default(), &mut Vec::new())
            .map_err(|error| error.into_log_error(dir))?;
        let aborted = segment.transactions.entries().map_err(LogError::io("read the .txnindex of", path))?;

        let producers = match intact_snapshot(&**segment.transactions.disk(), dir, end) {
            Some(snapshot) => snapshot,
            None => {
                encode_snapshot(&replay_to(&segments, index, segment.size_bytes(), Offset(0), now)?.producers)
            }
        };

        let mut epochs = Arc::unwrap_or_clone(view.leader_epochs());
        epochs.truncate_from_end(end);
        let indexes = ExportedIndexes {
            producers,
            epochs: epochs.encode().into_bytes(),
            transactions: aborted.iter().flat_map(encode_transaction).collect(),
            ..ExportedIndexes::default()
        };

        Ok(view.is_current(&segment).then_some(Self {
            segment,
            end,
            read_bytes: 0,
            verified_bytes: 0,
            partial_batch: Vec::new(),
            next_offset: base,
            indexed_position: 0,
            max_timestamp: -1,
            unindexed_time: None,
            indexes,
        }))
    }

    /// Returns whether the segment has abort markers.
    #[must_use]
    pub fn has_aborts(&self) -> bool {
        !self.indexes.transactions.is_empty()
    }

    /// Returns whether the whole segment has been read.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.read_bytes == self.segment.size_bytes()
    }

    /// Reads the next `bytes_max` bytes, or the rest of the segment, and verifies the batches that end in them.
    pub fn next_part(&mut self, bytes_max: u32) -> Result<Bytes, LogError> {
        let size_bytes = bytes_max.min(self.segment.size_bytes() - self.read_bytes);
        let part =
            self.read(size_bytes as usize).map_err(LogError::io("read", self.segment.file().path()))?;
        self.read_bytes += size_bytes;
        self.verify(&part).map_err(|error| error.into_log_error(self.segment.file().path()))?;
        Ok(part)
    }

    /// Returns the indexes, after the whole segment has been read.
    #[must_use]
    pub fn finish(mut self) -> ExportedIndexes {
        assert_eq!(self.verified_bytes, self.segment.size_bytes());
        self.index_time();
        self.indexes
    }

    /// Data that is not in the page cache is read with direct I/O, so that a backlog does not evict what consumers need.
    fn read(&self, size_bytes: usize) -> io::Result<Bytes> {
        let file = self.segment.file().get()?;
        let position = u64::from(self.read_bytes);
        let aligned_bytes = size_bytes.next_multiple_of(DIRECT_ALIGN_BYTES);
        let mut buffer = vec![0; aligned_bytes + DIRECT_ALIGN_BYTES];
        let start = buffer.as_ptr().align_offset(DIRECT_ALIGN_BYTES).min(DIRECT_ALIGN_BYTES);
        let target = &mut buffer[start..start + aligned_bytes];
        let is_read = file.residency(position, size_bytes as u64) == Residency::Cold
            && read_full_direct(&*file, target, position).is_ok_and(|count| count >= size_bytes);
        if !is_read && read_full_at(&*file, &mut target[..size_bytes], position)? < size_bytes {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(Bytes::from(buffer).slice(start..start + size_bytes))
    }

    fn verify(&mut self, mut part: &[u8]) -> Result<(), WalkError> {
        let mut partial = std::mem::take(&mut self.partial_batch);
        while !part.is_empty() {
            if partial.is_empty() {
                self.verify_complete_batches(&mut part)?;
                partial.extend_from_slice(part);
                break;
            }
            let needed_bytes =
                self.header(&partial)?.map_or(BATCH_HEADER_BYTES, |entry| entry.size_bytes as usize);
            let (taken, rest) = part.split_at((needed_bytes - partial.len()).min(part.len()));
            partial.extend_from_slice(taken);
            part = rest;
            let mut unverified = &partial[..];
            self.verify_complete_batches(&mut unverified)?;
            partial.drain(..partial.len() - unverified.len());
        }
        self.partial_batch = partial;
        Ok(())
    }

    /// Parses the next unverified batch, which starts at `bytes`. Returns `None` if its header is not complete yet.
    fn header(&self, bytes: &[u8]) -> Result<Option<Entry>, WalkError> {
        let available = self.segment.size_bytes() - self.verified_bytes;
        let has_header = !bytes.is_empty() && bytes.len() >= BATCH_HEADER_BYTES.min(available as usize);
        has_header.then(|| Entry::parse(bytes, self.verified_bytes.into(), available.into())).transpose()
    }

    /// Verifies and indexes the complete batches at the start of `bytes`, and advances past them.
    fn verify_complete_batches(&mut self, bytes: &mut &[u8]) -> Result<(), WalkError> {
        while let Some(entry) = self.header(bytes)?
            && let Some(batch) = bytes.split_off(..entry.size_bytes as usize)
        {
            let invalid = |reason: &str| WalkError::Invalid {
                position: entry.position.into(),
                reason: reason.to_owned(),
            };
            if !entry.is_intact(batch) {
                return Err(invalid("a wrong CRC"));
            }

            let is_in_order = entry.base_offset >= self.next_offset && entry.next_offset() <= self.end;
            let relative_offset = u32::try_from(entry.last_offset.0 - self.segment.base_offset().0).ok();
            let relative_offset =
                relative_offset.filter(|_| is_in_order).ok_or_else(|| invalid("a wrong offset"))?;

            self.next_offset = entry.next_offset();
            self.verified_bytes = entry.end();
            self.indexes.has_transactions |=
                entry.header.is_some_and(|header| header.attributes.is_transactional());

            if entry.max_timestamp > self.max_timestamp {
                self.max_timestamp = entry.max_timestamp;
                self.unindexed_time = Some(TimeEntry { timestamp: entry.max_timestamp, relative_offset });
            }
            if entry.position - self.indexed_position >= INDEX_INTERVAL_BYTES {
                self.indexed_position = entry.position;
                OffsetEntry { relative_offset, position: entry.position }.encode(&mut self.indexes.offsets);
                self.index_time();
            }
        }
        Ok(())
    }

    fn index_time(&mut self) {
        if let Some(entry) = self.unindexed_time.take() {
            entry.encode(&mut self.indexes.timestamps);
        }
    }
}
