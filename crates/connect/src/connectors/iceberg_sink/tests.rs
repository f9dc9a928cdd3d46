//! Runs writers against a store in memory that fails at random, in virtual time.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use klamm_client::runtime::{BoxFuture, Runtime, SocketBuffers, Stream, TokioRuntime};
use klamm_objects::{ObjectInfo, ObjectStore, StoreConfig, StoreError, StoreFuture, Upload};
use klamm_protocol::time::{MonoMs, WallMs};
use klamm_util::random::Rng;

use super::store::Store;
use super::tables::Lake;
use super::upkeep::{UNREFERENCED_MS_MIN, expire, find_garbage};
use super::writer::{Row, Writer};
use crate::data::{Datum, Value};
use crate::error::TaskResult;

const HOUR_MS: i64 = 3_600_000;

/// The store, the clock and the random numbers.
struct World {
    tokio: TokioRuntime,
    objects: Mutex<BTreeMap<String, (Bytes, WallMs)>>,
    rng: Mutex<Rng>,
    /// One in this many requests fails, before or after it has taken effect.
    failure_odds: Mutex<u64>,
    has_conditional_writes: bool,
}

impl World {
    fn new(seed: u64, has_conditional_writes: bool) -> (Arc<Self>, Lake) {
        let world = Arc::new(Self {
            tokio: TokioRuntime::current(),
            objects: Mutex::default(),
            rng: Mutex::new(Rng::new(seed)),
            failure_odds: Mutex::new(u64::MAX),
            has_conditional_writes,
        });
        let store = Store::new(world.clone(), &StoreConfig::from_url("s3://b/p").unwrap(), world.clone());
        (world, Lake { store, catalog: None })
    }

    fn below(&self, bound: u64) -> u64 {
        self.random() as u64 % bound
    }

    fn request<'a, T: Send>(
        &'a self,
        action: impl FnOnce(&mut BTreeMap<String, (Bytes, WallMs)>) -> Result<T, StoreError> + Send + 'a,
    ) -> StoreFuture<'a, T> {
        let may_fail = || match self.below(*self.failure_odds.lock().unwrap()) {
            0 => Err(StoreError::Failed("injected".to_owned())),
            _ => Ok(()),
        };
        Box::pin(async move {
            tokio::time::sleep(Duration::from_millis(self.below(20))).await;
            may_fail()?;
            let result = action(&mut self.objects.lock().unwrap());
            may_fail().and(result)
        })
    }
}

impl Runtime for World {
    fn mono(&self) -> MonoMs {
        self.tokio.mono()
    }

    fn wall(&self) -> WallMs {
        WallMs(1_000 * HOUR_MS + self.mono().0 as i64)
    }

    fn random(&self) -> u128 {
        let mut rng = self.rng.lock().unwrap();
        u128::from(rng.next_u64()) << 64 | u128::from(rng.next_u64())
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.tokio.spawn(task);
    }

    fn sleep_until(&self, at: MonoMs) -> BoxFuture<'static, ()> {
        self.tokio.sleep_until(at)
    }

    fn connect<'a>(
        &'a self,
        _: &'a str,
        _: u16,
        _: SocketBuffers,
    ) -> BoxFuture<'a, std::io::Result<Box<dyn Stream>>> {
        unreachable!("the store is in memory")
    }
}

impl ObjectStore for World {
    fn put<'a>(&'a self, key: &'a str, bytes: Bytes) -> StoreFuture<'a, ()> {
        self.request(move |objects| {
            objects.insert(key.to_owned(), (bytes, self.wall()));
            Ok(())
        })
    }

    /// A client that repeats a request after a lost response is told that its own object exists.
    fn create<'a>(&'a self, key: &'a str, bytes: Bytes) -> StoreFuture<'a, bool> {
        self.request(move |objects| {
            let is_free = !objects.contains_key(key) || !self.has_conditional_writes;
            objects.extend(is_free.then(|| (key.to_owned(), (bytes, self.wall()))));
            Ok(is_free && self.below(10) > 0)
        })
    }

    fn begin_upload<'a>(&'a self, _: &'a str) -> StoreFuture<'a, Box<dyn Upload>> {
        unreachable!("files are written at once")
    }

    fn get<'a>(&'a self, key: &'a str, _: Range<u64>) -> StoreFuture<'a, Bytes> {
        self.request(move |objects| {
            objects.get(key).map(|(bytes, _)| bytes.clone()).ok_or(StoreError::Missing)
        })
    }

    fn delete<'a>(&'a self, key: &'a str) -> StoreFuture<'a, ()> {
        self.request(move |objects| {
            objects.remove(key);
            Ok(())
        })
    }

    fn list<'a>(&'a self, prefix: &'a str) -> StoreFuture<'a, Vec<ObjectInfo>> {
        self.request(move |objects| {
            let info = |(key, (_, modified_at)): (&String, &(Bytes, WallMs))| ObjectInfo {
                key: key.clone(),
                size_bytes: 0,
                modified_at: *modified_at,
            };
            Ok(objects.iter().filter(|(key, _)| key.starts_with(prefix)).map(info).collect())
        })
    }
}

/// Adds the next records of partition 0. Each has its offset as its timestamp, so a manifest shows which ones a file has.
async fn add_rows(lake: &Lake, writer: &mut Writer, count: i64) -> TaskResult<()> {
    let value = Datum::schemaless(Value::string("x"));
    let start = writer.position(0).offset;
    for offset in start..start + count {
        let row = Row {
            partition: 0,
            offset,
            stored_timestamp_ms: offset,
            timestamp_ms: Some(offset),
            key: &value,
            headers: &[],
            value: Ok(&value),
            stored_value: None,
            has_schema_header: false,
        };
        writer.add(lake, row).await?;
    }
    writer.position(0).offset = start + count;
    Ok(())
}

async fn clean_up(lake: &Lake, uuid: &str, retention_ms: Option<i64>) -> TaskResult<()> {
    expire(lake, &lake.load_known("t", uuid).await?, retention_ms).await?;
    for key in find_garbage(lake, "t", uuid).await?.iter().rev() {
        lake.store.delete(key).await?;
    }
    Ok(())
}

/// Checks that the files exist and hold each offset from `start` on once. Returns the stored offset.
async fn check_table(lake: &Lake, start: i64) -> i64 {
    let table = lake.load("t").await.unwrap().unwrap();
    let mut files = Vec::new();
    for manifest in table.manifests().await.unwrap() {
        for entry in table.read_entries(&manifest).await.unwrap() {
            lake.store.get_referenced(entry.path()).await.unwrap();
            files.push((entry.newest_micros().unwrap() / 1_000 + 1, entry.row_count()));
        }
    }

    files.sort_unstable();
    let end = files.iter().fold(start, |next, (end, count)| {
        assert_eq!(end - count, next);
        *end
    });
    assert_eq!(table.positions().unwrap()[&0].offset, end);
    end
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: the quick tier runs one seed"]
async fn rival_writers_that_fail_and_freeze_commit_each_record_once() {
    for seed in klamm_long_runs::seeds(0..2) {
        let (world, lake) = World::new(seed, true);
        let attempt = async || -> TaskResult<()> {
            let mut writer = Writer::open(&lake, "t".into()).await?;
            for _ in 0..3 {
                add_rows(&lake, &mut writer, 1 + world.below(5) as i64).await?;
                writer.write_file(&lake).await?;
                let hours = [0, 0, 0, 0, 1, 7, 30][world.below(7) as usize];
                tokio::time::sleep(Duration::from_hours(hours)).await;
                writer.commit(&lake).await?;
            }
            clean_up(&lake, &writer.uuid, None).await
        };
        let task = async || {
            for _ in 0..12 {
                let _ = attempt().await;
            }
        };

        *world.failure_odds.lock().unwrap() = 150;
        tokio::join!(task(), task(), task());
        *world.failure_odds.lock().unwrap() = u64::MAX;
        assert!(check_table(&lake, 0).await > 0, "seed {seed}");
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_table_that_runs_for_long_stops_growing() {
    let (commit_count, interval_ms) =
        if klamm_long_runs::is_long() { (10_000, HOUR_MS / 12) } else { (105, HOUR_MS * 4) };
    let (world, lake) = World::new(0, true);
    lake.store.put("p/t/data/notes.parquet", Bytes::new()).await.unwrap();
    let mut writer = Writer::open(&lake, "t".into()).await.unwrap();
    for commit in 1..=commit_count {
        add_rows(&lake, &mut writer, 1).await.unwrap();
        writer.commit(&lake).await.unwrap();
        tokio::time::sleep(Duration::from_millis(interval_ms as u64)).await;
        if commit % 500 == 0 || commit == commit_count {
            clean_up(&lake, &writer.uuid, None).await.unwrap();
        }
    }

    assert_eq!(check_table(&lake, 0).await, commit_count);
    let table = lake.load("t").await.unwrap().unwrap();
    let manifest_count = table.manifests().await.unwrap().len() as i64;
    let metadata_count = lake.store.list("p/t/metadata/").await.unwrap().len() as i64;
    println!(
        "{} bytes of metadata, {manifest_count} manifests, {metadata_count} metadata files",
        table.metadata.to_bytes().len()
    );
    assert!(table.metadata.to_bytes().len() < 64 << 10 && manifest_count <= 100 + commit_count / 1_000);
    assert!(metadata_count < 4 * UNREFERENCED_MS_MIN / interval_ms + 120);

    // Retention drops all but the last two records, and their files go once no snapshot has them.
    let retention_ms = world.wall().0 - (commit_count - 2);
    expire(&lake, &table, Some(retention_ms)).await.unwrap();
    assert_eq!(check_table(&lake, commit_count - 2).await, commit_count);
    tokio::time::sleep(Duration::from_hours(25)).await;
    clean_up(&lake, &writer.uuid, None).await.unwrap();
    assert_eq!(lake.store.list("p/t/data/").await.unwrap().len(), 3);
}

#[tokio::test(start_paused = true)]
async fn a_commit_under_the_name_of_a_deleted_version_is_discarded() {
    let (_, lake) = World::new(0, true);
    let mut writer = Writer::open(&lake, "t".into()).await.unwrap();
    let frozen = lake.load("t").await.unwrap().unwrap();
    for _ in 0..15 {
        add_rows(&lake, &mut writer, 1).await.unwrap();
        writer.commit(&lake).await.unwrap();
    }
    tokio::time::sleep(Duration::from_hours(25)).await;
    clean_up(&lake, &writer.uuid, None).await.unwrap();

    assert!(!lake.store.exists("p/t/metadata/v2.metadata.json").await.unwrap());
    assert!(!frozen.commit(&crate::lake::Change::default()).await.unwrap());
    assert_eq!(check_table(&lake, 0).await, 15);
}

#[tokio::test(start_paused = true)]
async fn a_store_that_accepts_a_second_put_is_refused() {
    assert!(World::new(0, true).1.check().await.is_ok());
    assert!(World::new(0, false).1.check().await.unwrap_err().to_string().contains("second PUT"));
}
