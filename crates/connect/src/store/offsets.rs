//! The offsets topic, in which sources record their positions. Its partitions also divide the tasks among workers.

use std::collections::BTreeMap;

use klamm_client::{Bootstrap, Producer, Record, Transaction, TransactionalProducer, partition_of};
use klamm_util::ordered::CollectOrdered;
use serde_json::{Value as Json, json};

use super::configs::{Change, ConfigStore};
use super::log::CompactedLog;
use super::topic::{Cluster, TopicSpec};
use crate::error::{TaskError, TaskResult};

/// What a source keeps beside its offset, because it is large and rarely changes. Each entry is a record with the key
/// `[CONNECTOR, PARTITION, NAME]`, in the same partition of the topic as the offset.
pub type SourceState = BTreeMap<String, Json>;

pub struct OffsetStore {
    group: String,
    /// One log for each partition that is in use.
    logs: Vec<CompactedLog>,
}

impl OffsetStore {
    /// Creates the topic if it is missing. The first worker fixes the number of partitions in the config topic, because
    /// a different number would move offsets and tasks to other partitions.
    pub async fn open(
        cluster: &Cluster,
        topic: &TopicSpec,
        group: &str,
        configs: &ConfigStore,
    ) -> TaskResult<Self> {
        let partitions = match configs.read().await?.offset_partitions {
            Some(count) => count,
            None => pin_partitions(configs, topic.ensure(cluster).await?.partitions.len() as i32).await?,
        };
        let topic = TopicSpec { partitions, ..topic.clone() };
        let logs = (0..partitions).map(|partition| CompactedLog::new(cluster, &topic, partition)).collect();
        let store = Self { group: group.to_owned(), logs };
        store.ensure_topic().await?;
        Ok(store)
    }

    pub fn topic(&self) -> &str {
        &self.logs[0].topic.name
    }

    /// Records the number of partitions again, if the config topic has been deleted.
    pub async fn pin(&self, configs: &ConfigStore) -> TaskResult<()> {
        pin_partitions(configs, self.logs.len() as i32).await.map(drop)
    }

    pub async fn ensure_topic(&self) -> TaskResult<()> {
        let CompactedLog { cluster, topic, .. } = &self.logs[0];
        if topic.ensure(cluster).await?.partitions.len() < self.logs.len() {
            return Err(TaskError::Fatal(format!(
                "{} must have at least {} partitions",
                topic.name,
                self.logs.len()
            )));
        }
        topic.check_policy(cluster).await
    }

    /// Returns the partition whose owner runs a task.
    pub fn slot_of(&self, connector: &str, task: u32) -> i32 {
        /// A worker often owns adjacent partitions, so a connector's tasks are placed this far apart. It is prime.
        const STRIDE: i64 = 7;
        let count = self.logs.len() as i64;
        let stride = if count % STRIDE == 0 { 1 } else { STRIDE };
        ((i64::from(partition_of(connector.as_bytes(), count as i32)) + stride * i64::from(task)) % count)
            as i32
    }

    /// Connects the only producer that may write a source's records and offsets. Earlier producers are fenced.
    pub async fn take_over(
        &self,
        bootstrap: Bootstrap,
        connector: &str,
    ) -> TaskResult<TransactionalProducer> {
        Ok(Producer::builder(bootstrap)
            .connect_transactional(&format!("{}-{connector}-0", self.group))
            .await?)
    }

    /// Returns the offset of one source partition.
    pub async fn read(&self, connector: &str, partition: &Json) -> TaskResult<Option<Json>> {
        let key = json!([connector, partition]).to_string();
        Ok(self.log_of(&key).read().await?.entries.get(&key).map(|entry| entry.value.clone()))
    }

    pub async fn read_state(&self, connector: &str, partition: &Json) -> TaskResult<SourceState> {
        let view = self.log_of(&json!([connector, partition]).to_string()).read().await?;
        let entries = view.entries.iter().filter_map(|(key, entry)| {
            let (owner, owner_partition, name) = serde_json::from_str::<(String, Json, String)>(key).ok()?;
            (owner == connector && owner_partition == *partition).then(|| (name, entry.value.clone()))
        });
        Ok(entries.collect_ordered())
    }

    /// Returns all of a connector's source partitions, with their offsets.
    pub async fn read_all(&self, connector: &str) -> TaskResult<Vec<(Json, Json)>> {
        let mut offsets = Vec::new();
        for log in &self.logs {
            for (key, entry) in &log.read().await?.entries {
                if let Ok((name, partition)) = serde_json::from_str::<(String, Json)>(key)
                    && name == connector
                {
                    offsets.push((partition, entry.value.clone()));
                }
            }
        }
        Ok(offsets)
    }

    /// Adds an offset and changed entries of the state to a transaction. Null deletes either.
    pub async fn write(
        &self,
        transaction: &Transaction<'_>,
        connector: &str,
        partition: &Json,
        offset: &Json,
        state: &SourceState,
    ) -> TaskResult<()> {
        let key = json!([connector, partition]).to_string();
        let index = self.log_of(&key).partition.partition;
        let entries =
            state.iter().map(|(name, value)| (json!([connector, partition, name]).to_string(), value));
        for (key, value) in Vec::from_iter(entries.chain([(key, offset)])) {
            let value = (!value.is_null()).then(|| value.to_string());
            let record = Record::to(self.topic()).partition(index).key(key.as_bytes());
            transaction.enqueue(record.value(value.as_deref().map(str::as_bytes))).await?;
        }
        Ok(())
    }

    fn log_of(&self, key: &str) -> &CompactedLog {
        &self.logs[partition_of(key.as_bytes(), self.logs.len() as i32) as usize]
    }
}

/// Records `count` unless a number has been recorded before, and returns the recorded number.
async fn pin_partitions(configs: &ConfigStore, count: i32) -> TaskResult<i32> {
    let before = configs
        .update::<TaskError>(&|configs| {
            Ok(Vec::from_iter(
                configs.offset_partitions.is_none().then_some(Change::PinOffsetPartitions(count)),
            ))
        })
        .await?;
    Ok(before.offset_partitions.unwrap_or(count))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_offset_of_an_unfinished_transaction_is_ignored_after_a_takeover() {
        klamm_testing::Cluster::builder().simulate(1, async |brokers| {
            let cluster = Cluster::connect((&brokers).into(), brokers.runtime()).await.unwrap();
            let topic = |name: &str| TopicSpec {
                name: name.to_owned(),
                partitions: 1,
                replication_factor: None,
                configs: Vec::new(),
            };
            let configs = ConfigStore::new(&cluster, &topic("configs"));
            let store = OffsetStore::open(&cluster, &topic("offsets"), "workers", &configs).await.unwrap();
            let partition = json!({ "server": "shop" });
            let state = |number: i32| SourceState::from([("table".to_owned(), number.into())]);

            let mut producer = store.take_over(cluster.bootstrap.clone(), "source").await.unwrap();
            let committed = producer.begin().await.unwrap();
            store.write(&committed, "source", &partition, &json!({ "lsn": 1 }), &state(1)).await.unwrap();
            committed.commit().await.unwrap();
            let unfinished = producer.begin().await.unwrap();
            store.write(&unfinished, "source", &partition, &json!({ "lsn": 2 }), &state(2)).await.unwrap();
            cluster.sleep(1_000).await;
            let (written, _) = cluster.admin.read_batches(&store.logs[0].partition, 0).await.unwrap();
            assert_eq!(written.iter().count(), 4, "both offsets and both states must have reached the log");

            let _successor = store.take_over(cluster.bootstrap.clone(), "source").await.unwrap();
            assert_eq!(store.read("source", &partition).await.unwrap(), Some(json!({ "lsn": 1 })));
            assert_eq!(store.read_state("source", &partition).await.unwrap(), state(1));
            assert_eq!(store.read_all("source").await.unwrap().len(), 1);
        });
    }
}
