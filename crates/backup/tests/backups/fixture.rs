//! A cluster with the topic `t`, and a store for its backups.

use std::num::NonZeroU64;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use klamm_backup::{
    BackupError, CreateOptions, Job, Keep, Manifest, Pruning, Repository, Restore, RestoreOptions, Restored,
};
use klamm_client::{Admin, Bootstrap, NewTopic, Position, Producer, Record, TopicPartition};
use klamm_mirror::NameFilter;
use klamm_objects::StoreConfig;
use klamm_testing::Cluster;

use crate::store::MemoryStore;

/// The size of a record from [`Fixture::produce`]. A slow job transfers one in a second.
pub const VALUE_BYTES: u64 = 20_000;

pub struct Fixture {
    pub cluster: Cluster,
    pub admin: Admin,
    pub store: Arc<MemoryStore>,
    pub producer: Producer,
}

/// The bounds of a partition, and the offset, timestamp and trimmed value of each committed record.
#[derive(Debug, PartialEq)]
pub struct Contents {
    pub offsets: Range<i64>,
    pub records: Vec<(i64, i64, String)>,
}

pub fn simulate(test: impl AsyncFnOnce(&Fixture)) {
    simulate_with(1, 1, test);
}

pub fn simulate_with(seed: u64, broker_count: i32, test: impl AsyncFnOnce(&Fixture)) {
    Cluster::builder().brokers(broker_count).set("log.retention.ms", -1).simulate(seed, async |cluster| {
        let fixture = Fixture {
            admin: cluster.admin().clone(),
            store: Arc::new(MemoryStore::new(cluster.runtime())),
            producer: Producer::connect(Bootstrap::from(&cluster).set("compression.type", "none"))
                .await
                .unwrap(),
            cluster,
        };
        fixture.create_topic(NewTopic::new("t").partitions(2).replication_factor(broker_count as i16)).await;
        Box::pin(test(&fixture)).await;
    });
}

pub fn names(pattern: &str) -> NameFilter {
    NameFilter { include: regex::Regex::new(&format!("^({pattern})$")).unwrap(), exclude: Vec::new() }
}

pub fn everything() -> CreateOptions {
    CreateOptions {
        topics: names("t|u"),
        groups: names(".*"),
        schemas_topic: "_schemas".to_owned(),
        is_full: false,
        accepts_other_topics: false,
    }
}

/// Returns the options that restore `t` as `name`.
pub fn named(name: &str) -> RestoreOptions {
    RestoreOptions {
        topics: names("t"),
        groups: names(".*"),
        renames: [("t".to_owned(), name.to_owned())].into(),
        names_groups: true,
        until_ms: None,
        replication_factor: None,
        overrides: [].into(),
        has_acls: false,
        accepts_missing: false,
        names_backup: false,
        checks_schemas: true,
        uses_archive: false,
    }
}

#[track_caller]
pub fn assert_fails<T>(outcome: Result<T, impl ToString>, expected: &str) {
    let message = outcome.err().map_or("a success".to_owned(), |error| error.to_string());
    assert!(message.contains(expected), "expected {expected:?}, but got: {message}");
}

impl Fixture {
    pub fn job(&self) -> Job {
        let config = StoreConfig::from_url("s3://memory").unwrap();
        Job::new(Repository::new(&config, self.store.clone(), self.cluster.runtime()))
    }

    pub fn slow_job(&self) -> Job {
        let mut job = self.job();
        job.bytes_per_second_max = NonZeroU64::new(VALUE_BYTES);
        job
    }

    pub async fn back_up(&self) -> Manifest {
        self.back_up_with(self.job(), everything()).await.unwrap()
    }

    pub async fn back_up_with(&self, job: Job, options: CreateOptions) -> Result<Manifest, BackupError> {
        Box::pin(klamm_backup::create(&job, &(&self.cluster).into(), &options)).await
    }

    /// Runs `event` a few records into a slow backup.
    pub async fn back_up_during(&self, event: impl Future<Output = ()>) -> Result<Manifest, BackupError> {
        let delayed = Box::pin(async {
            self.sleep(3_000).await;
            event.await;
        });
        tokio::join!(self.back_up_with(self.slow_job(), everything()), delayed).0
    }

    pub async fn restore(&self, options: RestoreOptions) -> Result<Restored, BackupError> {
        self.restore_with(self.job(), options).await
    }

    pub async fn restore_with(&self, job: Job, options: RestoreOptions) -> Result<Restored, BackupError> {
        let manifest = klamm_backup::choose(&job.repository, None, &options).await?;
        let target = (&self.cluster).into();
        let restore = Box::pin(Restore::read(&job, &target, &manifest, &options)).await?;
        restore.plan(&[]).check(options.accepts_missing)?;
        restore.run().await
    }

    pub async fn assert_restores_equally(&self) {
        self.restore(named("copy")).await.unwrap();
        for index in 0..2 {
            assert_eq!(self.read("copy", index).await, self.read("t", index).await);
        }
    }

    pub async fn prune(&self, count: usize) -> Result<Pruning, BackupError> {
        let job = self.job();
        klamm_backup::prune(&job, &Keep { age: None, count }.expired(&job).await?).await
    }

    /// Returns the faults of all backups.
    pub async fn faults(&self) -> Vec<String> {
        let job = self.job();
        let results = klamm_backup::verify(&job, &job.repository.backups().await.unwrap()).await.unwrap();
        results.into_iter().flat_map(|result| result.faults).collect()
    }

    /// Drops `work` after `ms`, as a kill would.
    pub async fn kill_after<T>(&self, ms: u64, work: impl Future<Output = T>) -> Option<T> {
        let runtime = self.cluster.runtime();
        runtime.timeout_at(runtime.deadline_after(Duration::from_millis(ms)), Box::pin(work)).await
    }

    pub async fn sleep(&self, ms: u64) {
        self.kill_after(ms, std::future::pending::<()>()).await;
    }

    pub async fn create_topic(&self, topic: NewTopic) {
        self.admin.create_topics([topic]).await.unwrap().one().unwrap();
    }

    pub async fn delete_topic(&self, name: &str) {
        self.admin.delete_topics([name]).await.unwrap().one().unwrap();
    }

    pub async fn delete_before(&self, offset: i64) {
        self.admin
            .delete_records([(TopicPartition::new("t", 0), offset)].into())
            .await
            .unwrap()
            .one()
            .unwrap();
    }

    /// Writes a batch for each number, which is also its timestamp in seconds.
    pub async fn produce(&self, partition: i32, numbers: Range<i64>) {
        for number in numbers {
            let value = format!("{number:width$}", width = VALUE_BYTES as usize);
            self.producer
                .send(Record::to("t").partition(partition).timestamp(number * 1_000).value(value))
                .await
                .unwrap();
        }
    }

    pub async fn commit(&self, group: &str, offset: i64) {
        self.admin
            .alter_group_offsets(group, [(TopicPartition::new("t", 0), offset.into())].into())
            .await
            .unwrap()
            .one()
            .unwrap();
    }

    pub async fn committed(&self, group: &str, topic: &str) -> i64 {
        self.admin.group_offsets([group]).await.unwrap().one().unwrap()[&TopicPartition::new(topic, 0)].offset
    }

    pub async fn read(&self, topic: &str, index: i32) -> Contents {
        let name = TopicPartition::new(topic, index);
        let offset =
            async |position| self.admin.offsets([name.clone()], position).await.unwrap().one().unwrap();
        let mut contents = Contents {
            offsets: offset(Position::Beginning).await..offset(Position::End).await,
            records: Vec::new(),
        };

        let mut next = contents.offsets.start;
        while next < contents.offsets.end {
            let records;
            (records, next) = self.admin.read_committed_batches(&name, next).await.unwrap();
            for record in records.iter() {
                let value = String::from_utf8_lossy(record.value().unwrap_or_default()).trim().to_owned();
                contents.records.push((record.offset(), record.timestamp(), value));
            }
            self.sleep(10).await;
        }
        contents
    }
}
