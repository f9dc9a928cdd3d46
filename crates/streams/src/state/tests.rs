//! Compares stores on both engines with a simple model, through commits, rollbacks, flushes and crashes.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;

const RETENTION_MS: i64 = 40;
const ROWS: StoreId = 0;
const WINDOWS: StoreId = 1;

#[derive(Clone, Debug)]
enum Operation {
    Put(Vec<u8>, Option<u8>),
    /// Writes many keys, so that scans need several pages.
    PutMany(u8, Option<u8>),
    PutWindow(Vec<u8>, i64, Option<u8>),
    /// Restores rows by staging them, while another store commits and the engine flushes. It may crash before they are written.
    Stage(Vec<(Vec<u8>, Option<u8>)>, bool),
    DiscardRows,
    Compact,
    Commit,
    RollBack,
    Flush,
    Crash,
}

#[derive(Clone, Default)]
struct Model {
    rows: BTreeMap<Vec<u8>, u8>,
    windows: BTreeMap<(i64, Vec<u8>), u8>,
    time: i64,
    /// The changelog offset of `rows`.
    offset: i64,
}

fn key() -> impl Strategy<Value = Vec<u8>> {
    vec(prop::sample::select(&[0, 1, 7, 0xff][..]), 0..3)
}

fn operation() -> impl Strategy<Value = Operation> {
    let value = || prop::option::weighted(0.7, any::<u8>());
    prop_oneof![
        4 => (key(), value()).prop_map(|(key, value)| Operation::Put(key, value)),
        2 => (1..5_u8, value()).prop_map(|(step, value)| Operation::PutMany(step, value)),
        4 => (key(), 0..120_i64, value()).prop_map(|(key, start, value)| Operation::PutWindow(key, start, value)),
        2 => (vec((key(), value()), 1..20), any::<bool>()).prop_map(|(rows, crashes)| Operation::Stage(rows, crashes)),
        1 => Just(Operation::DiscardRows),
        1 => Just(Operation::Compact),
        3 => Just(Operation::Commit),
        1 => Just(Operation::RollBack),
        2 => Just(Operation::Flush),
        1 => Just(Operation::Crash),
    ]
}

fn open_state(engine: Arc<dyn Engine>) -> TaskState {
    let window = StoreKind::Window { retention_ms: RETENTION_MS, segment_ms: 1, retains_duplicates: false };
    let definition = |name: &str, kind| StoreDefinition::new(name.to_owned(), kind);
    let definitions =
        [(ROWS, definition("rows", StoreKind::KeyValue)), (WINDOWS, definition("windows", window))];
    TaskState::open(definitions.into_iter().map(|(id, definition)| (id, Arc::new(definition))), Some(engine))
        .unwrap()
        .unwrap()
}

fn open_disk(path: &Path) -> Arc<DiskEngine> {
    Arc::new(DiskEngine::open(path, &SharedCaches::new(1 << 20), Arc::new(())).unwrap())
}

fn flush(disk: &DiskEngine) {
    disk.seal();
    disk.flush();
    while disk.compact() {}
    disk.check().unwrap();
}

fn scan(store: &Store, mut cursor: Cursor) -> Vec<(Vec<u8>, u8)> {
    let rows = std::iter::from_fn(|| cursor.next(store).unwrap());
    rows.map(|(key, row)| {
        (store.keys.changelog_to_table(&store.keys.to_changelog(&key)).to_vec(), row.value()[0])
    })
    .collect()
}

fn assert_equals_model(state: &TaskState, model: &Model, visibility: Visibility, from: &[u8], until: &[u8]) {
    let store = state.store(ROWS);
    assert_eq!(store.position.offset, model.offset);
    let all = Vec::from_iter(model.rows.clone());
    assert_eq!(scan(store, Cursor::forward(store.keys.key_range(&[], None), visibility)), all);
    let part = Vec::from_iter(all.into_iter().rev().filter(|(key, _)| (from..until).contains(&&key[..])));
    assert_eq!(scan(store, Cursor::backward(store.keys.key_range(from, Some(until)), visibility)), part);
    let row = store.get(&store.keys.of_table(from).unwrap(), visibility).unwrap();
    assert_eq!(row.map(|row| row.value()[0]), model.rows.get(from).copied());

    let store = state.store(WINDOWS);
    let retained = model.windows.iter().filter(|((start, _), _)| *start > model.time - RETENTION_MS);
    let retained = Vec::from_iter(
        retained.map(|((start, key), value)| ([&key[..], &start.to_be_bytes()].concat(), *value)),
    );
    assert_eq!(
        scan(store, store.all_windows(store.retained(i64::MIN..=i64::MAX, visibility), visibility)),
        retained
    );
    let of_key = Vec::from_iter(retained.into_iter().filter(|(key, _)| key[..key.len() - 8] == *from));
    assert_eq!(scan(store, store.key_windows(from, 0..=i64::MAX, visibility)), of_key);
}

fn put(state: &mut TaskState, model: &mut Model, key: Vec<u8>, value: Option<u8>) {
    let store = state.store_mut(ROWS);
    store.put(store.keys.of_table(&key).unwrap(), value.map(|value| Row::new(0, &[value])));
    model.rows.remove(&key);
    model.rows.extend(value.map(|value| (key, value)));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    #[ignore = "slow"]
    fn stores_equal_the_model(is_on_disk: bool, operations in vec(operation(), 0..60), from in key(), until in key()) {
        let directory = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
        let mut disk = is_on_disk.then(|| open_disk(directory.path()));
        let mut state = open_state(disk.clone().map_or(Arc::new(MemoryEngine::default()), |disk| disk as Arc<dyn Engine>));
        let mut latest = Model::default();
        let mut committed = Model::default();
        let mut flushed = Model::default();

        for operation in operations {
            match operation {
                Operation::Put(key, value) => put(&mut state, &mut latest, key, value),
                Operation::PutMany(step, value) => {
                    (0..60).step_by(step.into()).for_each(|byte| put(&mut state, &mut latest, vec![1, byte], value));
                }
                Operation::PutWindow(key, start, value) => {
                    let store = state.store_mut(WINDOWS);
                    store.put(store.next_window_key(&key, start).unwrap(), value.map(|value| Row::new(0, &[value])));
                    latest.time = latest.time.max(start);
                    latest.windows.remove(&(start, key.clone()));
                    latest.windows.extend(value.map(|value| ((start, key), value)));
                }
                Operation::Stage(rows, crashes) => {
                    state.commit(0);
                    flushed = latest.clone();
                    state.store_mut(ROWS).start_staging();
                    rows.into_iter().for_each(|(key, value)| put(&mut state, &mut latest, key, value));
                    latest.offset += 1;
                    state.store_mut(ROWS).position.offset += 1;
                    state.commit_restored(ROWS);
                    state.commit_restored(WINDOWS);
                    if crashes && let Some(crashed) = disk.take() {
                        flush(&crashed);
                        drop(crashed);
                        drop(state);
                        state = open_state(disk.insert(open_disk(directory.path())).clone());
                        latest = flushed.clone();
                    }
                    state.roll_back();
                    committed = latest.clone();
                    flushed = latest.clone();
                }
                Operation::DiscardRows => {
                    assert!(state.discard_store(ROWS));
                    for model in [&mut latest, &mut committed] {
                        model.rows.clear();
                        model.offset = 0;
                    }
                }
                Operation::Compact => _ = disk.as_ref().map(|disk| disk.compact()),
                Operation::Commit => {
                    state.commit(0);
                    committed = latest.clone();
                }
                Operation::RollBack => {
                    state.roll_back();
                    latest = committed.clone();
                }
                Operation::Flush => if let Some(disk) = &disk {
                    flush(disk);
                    flushed = committed.clone();
                },
                Operation::Crash => if disk.take().is_some() {
                    drop(state);
                    state = open_state(disk.insert(open_disk(directory.path())).clone());
                    committed = flushed.clone();
                    latest = flushed.clone();
                },
            }

            assert_equals_model(&state, &latest, Visibility::Latest, &from, &until);
            assert_equals_model(&state, &committed, Visibility::Committed, &from, &until);
        }
    }
}

#[test]
fn expired_windows_free_their_disk_space() {
    let directory = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
    let disk = open_disk(directory.path());
    let mut state = open_state(disk.clone());
    for round in 0..50 {
        let store = state.store_mut(WINDOWS);
        for key in 0..100_u32 {
            store.put(
                store.next_window_key(&key.to_be_bytes(), round * RETENTION_MS).unwrap(),
                Some(Row::new(0, &[7; 1_000])),
            );
        }
        state.commit(0);
        flush(&disk);
    }
    let tables = std::fs::read_dir(directory.path().join("tables")).unwrap();
    let size_bytes: u64 = tables.map(|table| table.unwrap().metadata().unwrap().len()).sum();
    assert!(size_bytes < 10 * 100 * 1_000, "{size_bytes} bytes remain of 50 rounds");
}

#[test]
fn the_windows_of_a_join_are_found_after_its_store_is_opened_again() {
    let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::default());
    let kind = StoreKind::Window { retention_ms: 100, segment_ms: 10, retains_duplicates: true };
    let definition = Arc::new(StoreDefinition::new("join".to_owned(), kind));
    for (count, start) in (1..).zip([15, 16, 25, 5, 45]) {
        let mut state =
            TaskState::open([(0, definition.clone())].into_iter(), Some(engine.clone())).unwrap().unwrap();
        let store = state.store_mut(0);
        store.put(store.next_window_key(b"k", start).unwrap(), Some(Row::new(0, &[1])));
        assert_eq!(scan(store, store.key_windows(b"k", 0..=99, Visibility::Latest)).len(), count);
        state.commit(0);
    }
}

#[test]
fn a_discarded_store_frees_its_disk_space_only_when_no_crash_can_bring_it_back() {
    let directory = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
    let disk = open_disk(directory.path());
    let mut state = open_state(disk.clone());
    let write_files = |state: &mut TaskState| {
        for _ in 0..4 {
            state.commit(0);
            disk.seal();
            disk.flush();
        }
    };
    let store = state.store_mut(ROWS);
    store.put(store.keys.of_table(b"k").unwrap(), Some(Row::new(0, &vec![7; 100_000])));
    write_files(&mut state);

    assert!(state.discard_store(ROWS));
    assert!(disk.compact());
    assert!(disk.disk_bytes() > 100_000);

    write_files(&mut state);
    assert!(disk.compact());
    assert!(disk.disk_bytes() < 10_000);
}
