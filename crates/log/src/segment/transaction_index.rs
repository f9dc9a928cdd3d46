//! The aborted transactions of one segment, stored in Kafka's `.txnindex` format with 34 bytes per entry.
//!
//! Entries are small, so the entire file is read on first use and cached. An aborted transaction is
//! listed in the segment that contains its marker. The first entry that is unreadable or out of order ends the list. The file has no
//! checksum, and does not exist if the segment has no aborted transactions. A list read from disk is
//! therefore trusted only for the byte ranges whose transactions have been compared with their markers (see
//! [`crate::read`]).
//!
//! **Invariant:** entries that could not be written or flushed stay in memory, and the entire file is
//! rewritten before a producer snapshot depends on it.

use std::io;
use std::ops::{Deref, Range};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use klamm_protocol::ids::{Offset, ProducerId};
use klamm_util::sync::Poison;

use crate::disk::{BlockingMode, Disk, DiskMutex, OpenMode, write_all_at};

pub(crate) const ENTRY_BYTES: usize = 34;
/// Enough for more aborted transactions than there can be markers in a 2 GiB segment.
const FILE_BYTES_MAX: u64 = 1 << 30;

/// A transaction that ended with an abort marker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AbortedTransaction {
    /// The producer that wrote the transaction.
    pub producer_id: ProducerId,
    /// The offset of the transaction's first record.
    pub first_offset: Offset,
    /// The offset of the abort marker.
    pub last_offset: Offset,
    /// The last stable offset when the marker was written.
    pub last_stable_offset: Offset,
}

/// The aborted transactions of a segment, in the order of their markers.
#[derive(Clone, Default)]
pub(crate) struct AbortedList {
    entries: Vec<AbortedTransaction>,
    /// The largest distance between a transaction's first record and its marker.
    span_max: i64,
}

impl AbortedList {
    fn from_entries(entries: impl IntoIterator<Item = AbortedTransaction>) -> Arc<Self> {
        let mut list = Self::default();
        entries.into_iter().for_each(|entry| list.push(entry));
        Arc::new(list)
    }

    fn push(&mut self, entry: AbortedTransaction) {
        self.span_max = self.span_max.max(entry.last_offset.0.saturating_sub(entry.first_offset.0));
        self.entries.push(entry);
    }

    /// Returns the transactions that start before the end of `offsets`, and whose markers are not before their start.
    pub(crate) fn overlapping(&self, offsets: Range<Offset>) -> impl Iterator<Item = &AbortedTransaction> {
        let first = self.entries.partition_point(|entry| entry.last_offset < offsets.start);
        let last_marker = Offset(offsets.end.0.saturating_add(self.span_max));
        let near = self.entries[first..].iter().take_while(move |entry| entry.last_offset < last_marker);
        near.filter(move |entry| entry.first_offset < offsets.end)
    }
}

impl Deref for AbortedList {
    type Target = [AbortedTransaction];

    fn deref(&self) -> &Self::Target {
        &self.entries
    }
}

pub(crate) struct TransactionIndex {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    /// `None` until the file has been read.
    entries: DiskMutex<Option<Arc<AbortedList>>>,
    /// Whether the file may have unflushed data.
    is_dirty: AtomicBool,
    /// Whether the file lacks entries that are in memory.
    is_file_stale: AtomicBool,
    /// The byte range of the segment for which the list is known to be complete.
    checked: Mutex<Range<u32>>,
}

impl TransactionIndex {
    pub(crate) fn new(disk: Arc<dyn Disk>, path: PathBuf) -> Self {
        // Start dirty, because the file may have been written just before a crash and never flushed.
        Self {
            disk,
            path,
            entries: DiskMutex::new(None),
            is_dirty: AtomicBool::new(true),
            is_file_stale: AtomicBool::new(false),
            checked: Mutex::new(0..0),
        }
    }

    pub(crate) fn disk(&self) -> &Arc<dyn Disk> {
        &self.disk
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns whether the list is known to include every aborted transaction in this byte range.
    pub(crate) fn has_checked(&self, bytes: &Range<u32>) -> bool {
        let checked = self.checked.lock().unpoisoned();
        checked.start <= bytes.start && bytes.end <= checked.end
    }

    pub(crate) fn mark_checked(&self, bytes: Range<u32>) {
        let mut checked = self.checked.lock().unpoisoned();
        let touches = bytes.start <= checked.end && checked.start <= bytes.end;
        *checked = if touches { checked.start.min(bytes.start)..checked.end.max(bytes.end) } else { bytes };
    }

    /// Marks the entire list as checked, because this process wrote it or rebuilt it from all the markers.
    pub(crate) fn mark_all_checked(&self) {
        self.mark_checked(0..u32::MAX);
    }

    pub(crate) fn entries(&self) -> io::Result<Arc<AbortedList>> {
        self.load(&mut self.entries.lock().unpoisoned())
    }

    /// Like `entries`, but in non-blocking mode it neither reads the file nor waits for another thread that
    /// is reading it.
    pub(crate) fn entries_with_mode(&self, blocking_mode: BlockingMode) -> io::Result<Arc<AbortedList>> {
        match blocking_mode {
            BlockingMode::Blocking => self.entries(),
            BlockingMode::NonBlocking => {
                let entries = self.entries.try_lock().ok().and_then(|entries| entries.clone());
                entries.ok_or_else(|| io::ErrorKind::WouldBlock.into())
            }
        }
    }

    fn load(&self, slot: &mut Option<Arc<AbortedList>>) -> io::Result<Arc<AbortedList>> {
        if let Some(entries) = slot {
            return Ok(Arc::clone(entries));
        }
        let bytes = match self.disk.read_file(&self.path, FILE_BYTES_MAX) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            Err(error) => return Err(error),
        };
        let mut previous = Offset(-1);
        let is_in_order = |entry: &AbortedTransaction| {
            std::mem::replace(&mut previous, entry.last_offset) < entry.last_offset
        };
        let entries =
            AbortedList::from_entries(bytes.as_chunks().0.iter().map_while(decode).take_while(is_in_order));
        *slot = Some(Arc::clone(&entries));
        Ok(entries)
    }

    /// Appends an entry. The existing entries must already be loaded. If the write fails, the entry is kept
    /// in memory only.
    pub(crate) fn append(&self, entry: AbortedTransaction) {
        let mut slot = self.entries.lock().unpoisoned();
        // This copies the list only while a reader has it.
        let entries =
            Arc::make_mut(slot.as_mut().expect("existing entries should be loaded before an append"));
        entries.push(entry);
        self.is_dirty.store(true, Ordering::Release);
        if !self.is_file_stale.load(Ordering::Acquire) {
            let position = ((entries.len() - 1) * ENTRY_BYTES) as u64;
            let file = self.disk.open(&self.path, OpenMode::Create);
            if file.and_then(|file| write_all_at(&*file, &encode(&entry), position)).is_err() {
                self.is_file_stale.store(true, Ordering::Release);
            }
        }
    }

    /// Replaces the entries below `up_to` with `listed`, which was rebuilt from the markers.
    ///
    /// This changes only the in-memory list, because the path may refer to a different file by now. The log's
    /// writer writes the file later.
    pub(crate) fn repair(&self, mut listed: Vec<AbortedTransaction>, up_to: Offset) -> io::Result<()> {
        let mut slot = self.entries.lock().unpoisoned();
        let existing = self.load(&mut slot)?;
        listed.extend(existing.iter().filter(|entry| entry.last_offset >= up_to));
        self.is_file_stale.store(true, Ordering::Release);
        *slot = Some(AbortedList::from_entries(listed));
        Ok(())
    }

    /// Writes any entries that exist only in memory. Only the log's writer may call this.
    pub(crate) fn write_missing(&self) -> io::Result<()> {
        if self.is_file_stale.load(Ordering::Acquire) { self.sync() } else { Ok(()) }
    }

    /// Makes all entries durable. This must precede a producer snapshot, because recovery does not look for
    /// markers below a snapshot. Only the log's writer may call this.
    pub(crate) fn sync(&self) -> io::Result<()> {
        if self.is_file_stale.load(Ordering::Acquire) {
            self.create(&self.entries()?)?;
            self.is_dirty.store(true, Ordering::Release);
            self.is_file_stale.store(false, Ordering::Release);
        }
        if self.is_dirty.load(Ordering::Acquire) {
            match self.disk.open(&self.path, OpenMode::Write) {
                // After a failed flush, only data that is written again will be flushed again.
                Ok(file) => {
                    file.sync_data().inspect_err(|_| self.is_file_stale.store(true, Ordering::Release))?
                }
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
            self.is_dirty.store(false, Ordering::Release);
        }
        Ok(())
    }

    /// Writes a new file, even if there are no entries.
    pub(crate) fn create(&self, entries: &[AbortedTransaction]) -> io::Result<()> {
        let file = self.disk.open(&self.path, OpenMode::Create)?;
        file.set_len(0)?;
        write_all_at(&*file, &entries.iter().flat_map(encode).collect::<Vec<u8>>(), 0)
    }

    /// Caches the entries that the file will contain once it has its final name.
    pub(crate) fn set_cached_entries(&self, entries: Vec<AbortedTransaction>) {
        *self.entries.lock().unpoisoned() = Some(AbortedList::from_entries(entries));
    }

    /// Durably replaces all entries. Recovery uses this to rebuild the index from the markers.
    pub(crate) fn replace(&self, entries: Vec<AbortedTransaction>) -> io::Result<()> {
        if **self.entries()? != entries || entries.is_empty() {
            if entries.is_empty() && !self.disk.exists(&self.path)? {
                return Ok(());
            }
            let file = self.disk.open(&self.path, OpenMode::Create)?;
            file.set_len(0)?;
            write_all_at(&*file, &entries.iter().flat_map(encode).collect::<Vec<u8>>(), 0)?;
            file.sync_data()?;
        }
        self.is_file_stale.store(false, Ordering::Release);
        *self.entries.lock().unpoisoned() = Some(AbortedList::from_entries(entries));
        Ok(())
    }
}

pub(crate) fn encode(entry: &AbortedTransaction) -> [u8; ENTRY_BYTES] {
    let mut bytes = [0; ENTRY_BYTES];
    // The first two bytes are the version, 0.
    let fields = [entry.producer_id.0, entry.first_offset.0, entry.last_offset.0, entry.last_stable_offset.0];
    for (out, field) in bytes[2..].as_chunks_mut().0.iter_mut().zip(fields) {
        *out = field.to_be_bytes();
    }
    bytes
}

pub(crate) fn decode(bytes: &[u8; ENTRY_BYTES]) -> Option<AbortedTransaction> {
    let field = |at: usize| {
        i64::from_be_bytes(bytes[at..at + 8].try_into().expect("slice should be eight bytes long"))
    };
    let entry = AbortedTransaction {
        producer_id: ProducerId(field(2)),
        first_offset: Offset(field(10)),
        last_offset: Offset(field(18)),
        last_stable_offset: Offset(field(26)),
    };
    // A marker always comes after the transaction's first record. This also rejects the zeros of a lost
    // write.
    (bytes[..2] == [0, 0] && entry.first_offset < entry.last_offset).then_some(entry)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::MemoryDisk;
    use std::path::Path;

    proptest::proptest! {
        #[test]
        fn the_search_finds_what_a_scan_finds(spans in proptest::collection::vec(1..30_i64, 0..20), start in 0..70_i64, len in 1..20_i64) {
            let entry = |(marker, span): (i64, i64)| AbortedTransaction {
                producer_id: ProducerId(0),
                first_offset: Offset(marker - span),
                last_offset: Offset(marker),
                last_stable_offset: Offset(0),
            };
            let list = AbortedList::from_entries((30..).step_by(2).zip(spans).map(entry));
            let scanned = list.iter().filter(|entry| entry.last_offset.0 >= start && entry.first_offset.0 < start + len);
            proptest::prop_assert!(list.overlapping(Offset(start)..Offset(start + len)).eq(scanned));
        }
    }

    #[test]
    fn entries_persist_and_a_torn_entry_is_dropped() {
        let disk = MemoryDisk::new();
        let path = Path::new("/0.txnindex");
        let open = || TransactionIndex::new(Arc::new(disk.clone()), path.to_owned());
        let entry = |n| AbortedTransaction {
            producer_id: ProducerId(n),
            first_offset: Offset(n),
            last_offset: Offset(n + 1),
            last_stable_offset: Offset(n + 2),
        };
        let index = open();
        assert!(index.entries().unwrap().is_empty());
        index.append(entry(1));
        index.append(entry(2));
        disk.tamper(path, |bytes| bytes.extend([0; 20])).unwrap();
        assert_eq!(**open().entries().unwrap(), [entry(1), entry(2)]);
        open().replace(vec![entry(2)]).unwrap();
        assert_eq!(**open().entries().unwrap(), [entry(2)]);
        assert_eq!(disk.metadata(path).unwrap().len_bytes, 34);
    }

    #[test]
    fn failed_writes_are_retried_by_the_next_sync() {
        let disk = MemoryDisk::new();
        let path = Path::new("/0.txnindex");
        let open = || TransactionIndex::new(Arc::new(disk.clone()), path.to_owned());
        let first_offset = Offset(1);
        let last_offset = Offset(2);
        let last_stable_offset = Offset(3);
        let entry =
            AbortedTransaction { producer_id: ProducerId(0), first_offset, last_offset, last_stable_offset };
        let index = open();
        assert!(index.entries().unwrap().is_empty());
        disk.set_capacity_bytes(Some(0));
        let later = AbortedTransaction { last_offset: Offset(5), ..entry };
        index.append(entry);
        index.append(later);
        assert!(index.sync().is_err() && open().entries().unwrap().is_empty());
        disk.set_capacity_bytes(None);
        disk.inject(crate::disk::Fault::Sync(io::ErrorKind::Other));
        assert!(index.sync().is_err());
        index.sync().unwrap();
        disk.sync_dir(Path::new("/")).unwrap();
        let reopened = TransactionIndex::new(Arc::new(disk.after_power_cut(0)), path.to_owned());
        assert_eq!(**reopened.entries().unwrap(), [entry, later]);
    }
}
