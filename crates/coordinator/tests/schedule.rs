//! Checks the index and the cursor of scheduled records against plain sets, and the format of a step.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex};

use klamm_coordinator::schedule::*;
use klamm_protocol::ids::Offset;
use klamm_protocol::records::{BATCH_HEADER_BYTES, BatchBuilder, BatchHeader, RecordIter};
use klamm_protocol::schedule::COPY_GROWTH_BYTES_MAX;
use klamm_protocol::time::WallMs;
use proptest::prelude::*;

/// A step in format 1.
const STEP: &str = "1 target=AAAAAAAAAAAAAAAAAAATiA links=0:7 producer=1000:42 last=99:17 from=5/2000:17:20 \
                    to=5/2000:17:20/1500:21:23";

#[derive(Clone, Default)]
struct Files(Arc<Mutex<BTreeMap<u64, Vec<u8>>>>);

impl ScratchFiles for Files {
    fn write(&mut self, file: u64, position: u64, bytes: &[u8]) -> io::Result<()> {
        self.0.lock().unwrap().entry(file).or_default().splice(position as usize.., bytes.iter().copied());
        Ok(())
    }

    fn read(&mut self, file: u64, position: u64, buffer: &mut [u8]) -> io::Result<()> {
        buffer.copy_from_slice(&self.0.lock().unwrap()[&file][position as usize..][..buffer.len()]);
        Ok(())
    }

    fn remove(&mut self, file: u64) {
        self.0.lock().unwrap().remove(&file).unwrap();
    }
}

fn entry(due_ms: i64, offset: i64) -> Entry {
    Entry { key: DueKey { due_ms, offset: Offset(offset) }, position: 1, len_bytes: 20, checksum: 3 }
}

fn index_of(files: &Files, bytes_max: usize, entries: impl IntoIterator<Item = Entry>) -> Index {
    let mut index = Index::new(Box::new(files.clone()));
    index.limit_memory(bytes_max).unwrap();
    entries.into_iter().for_each(|entry| index.push(entry).unwrap());
    index
}

proptest! {
    /// The clock jumps in both directions, and records arrive overdue.
    #[test]
    fn records_are_taken_once_and_in_order_across_reloads(
        steps in prop::collection::vec((0..10u8, 0..50i64, 1..5usize), 0..200),
    ) {
        let mut log = Vec::new();
        let mut pending = BTreeSet::new();
        let mut cursor = Cursor::default();
        let mut index = index_of(&Files::default(), 64, []);

        for (kind, time, count) in steps {
            match kind {
                0 => {
                    let uncovered = log.iter().copied().filter(|entry: &Entry| !cursor.covers(entry.key));
                    index = index_of(&Files::default(), 64, uncovered);
                }
                1..4 => {
                    let due = pending.iter().copied().take_while(|entry: &Entry| entry.key.due_ms <= time);
                    let expected = Vec::from_iter(due.take(count));
                    pending.retain(|entry| !expected.contains(entry));
                    prop_assert_eq!(index.take_due(WallMs(time), (20 + COPY_GROWTH_BYTES_MAX) * count, &mut cursor).unwrap(), expected);
                    cursor.raise_start(index.start().unwrap_or(Offset(300 * log.len() as i64)));
                }
                _ => {
                    let added = entry(time, 300 * log.len() as i64);
                    log.push(added);
                    pending.insert(added);
                    index.push(added).unwrap();
                }
            }

            prop_assert_eq!(index.count(), pending.len() as u64);
            prop_assert!(log.iter().all(|entry| cursor.covers(entry.key) != pending.contains(entry)));
        }
    }
}

#[test]
fn a_large_index_keeps_few_files_and_leaves_none() {
    let files = Files::default();
    let mut entries = Vec::from_iter((0..50_000).map(|offset| entry(offset * 7_919 % 10_007, offset)));
    let mut index = index_of(&files, 8 << 10, entries.clone());
    assert_eq!(files.0.lock().unwrap().len(), 6);

    entries.sort_unstable();
    assert!(index.take_due(WallMs(i64::MAX), usize::MAX, &mut Cursor::default()).unwrap() == entries);
    assert_eq!((files.0.lock().unwrap().len(), index.start()), (0, None));
}

#[test]
fn a_damaged_scratch_file_is_an_error() {
    let files = Files::default();
    let mut index = index_of(&files, 8 << 10, (0..256).map(|offset| entry(0, offset)));
    files.0.lock().unwrap().values_mut().for_each(|bytes| bytes[5_000] ^= 1);
    assert!(index.take_due(WallMs(0), usize::MAX, &mut Cursor::default()).is_err());
}

#[test]
fn a_step_of_format_1_is_read_and_written() {
    let step = Step::parse(STEP).unwrap();
    assert_eq!(step.to_string(), STEP);
    assert_eq!(step.from.last, Some(Landmark { target: Offset(99), source: Offset(17) }));

    let is_in_step = |(due_ms, offset)| {
        let key = entry(due_ms, offset).key;
        step.to.covers(key) && !step.from.delivered.covers(key)
    };
    assert_eq!([(1400, 19), (1400, 22), (1600, 22), (1400, 23)].map(is_in_step), [false, true, false, false]);
    assert_eq!(Step::parse(&STEP.replacen('1', "2", 1)), None);
}

#[test]
fn a_copy_replaces_the_scheduling_headers_and_matches_its_original() {
    let mut batch = BatchBuilder::new().base_offset(Offset(i64::MAX - 9)).log_append_time(1_700_000_000_000);
    let headers = [("klamm-due-at", "1"), ("klamm-delay-ms", "5"), ("trace", "a")];
    batch.push(0, Some(b"k"), None, &headers.map(|(name, value)| (name.as_bytes(), Some(value.as_bytes()))));
    batch.push(0, None, Some(b"without a header"), &[]);
    let batch = batch.build();
    let header = BatchHeader::parse(&batch).unwrap();

    let mut copies = BatchBuilder::new();
    for entry in entries(&header, &batch, 0).unwrap() {
        let mut bytes = batch[entry.position as usize..][..entry.len_bytes as usize].to_vec();
        let size_bytes = copies.size_bytes();
        assert!(push_copy(&mut copies, &entry, &bytes, WallMs(7)));
        assert!(copies.size_bytes() - size_bytes <= bytes.len() + COPY_GROWTH_BYTES_MAX);
        bytes[9] ^= 1;
        assert!(!push_copy(&mut copies, &entry, &bytes, WallMs(7)));
    }

    let copies = copies.build();
    let [originals, copies] = [&batch, &copies].map(|bytes| {
        Vec::from_iter(
            RecordIter::new(&BatchHeader::parse(bytes).unwrap(), &bytes[BATCH_HEADER_BYTES..]).flatten(),
        )
    });
    let names = Vec::from_iter(copies[0].headers.map(|(name, _)| name.escape_ascii().to_string()));
    assert_eq!(names, ["trace", "klamm-due-at", "klamm-scheduled-offset"]);
    for (index, due_ms) in [1_700_000_000_005, 1_700_000_000_000].into_iter().enumerate() {
        let copy = Delivered::of_copy(&copies[index]).unwrap();
        assert_eq!((copy, copy.key.due_ms), (Delivered::of_original(&originals[index]), due_ms));
    }
}
