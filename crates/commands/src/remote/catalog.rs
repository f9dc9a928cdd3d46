//! Reads what a cluster knows about its tiered topics.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use klamm_client::admin::{ConfigKind, ConfigResource};
use klamm_client::{Admin, ErrorCode, Position, TopicPartition};
use klamm_protocol::ids::{PartitionIndex, TopicId, Uuid};
use klamm_protocol::offset_times::EARLIEST_LOCAL;
use klamm_protocol::topics::REMOTE_LOG_METADATA_TOPIC;
use klamm_tiering::{Catalog, Event, PartitionId};
use klamm_util::ordered::CollectOrdered;

/// The part of the metadata topic that has been read.
#[derive(Default)]
pub(super) struct Metadata {
    pub(super) catalog: Catalog,
    positions: BTreeMap<TopicPartition, i64>,
    /// Whether records cannot be decoded.
    pub(super) is_incomplete: bool,
}

impl Metadata {
    pub(super) async fn catch_up(&mut self, admin: &Admin) -> Result<()> {
        let topic = match admin.describe_topics([REMOTE_LOG_METADATA_TOPIC]).await?.one() {
            Err(error) if error.code() == Some(ErrorCode::UNKNOWN_TOPIC_OR_PARTITION) => return Ok(()),
            topic => topic?,
        };

        let starts = admin.offsets(topic.topic_partitions(), Position::Beginning).await?.all()?;
        for (partition, end) in admin.offsets(topic.topic_partitions(), Position::End).await?.all()? {
            let position = self.positions.entry(partition.clone()).or_insert(starts[&partition]);
            while *position < end {
                let (records, next) = admin.read_batches(&partition, *position).await?;
                ensure!(next > *position, "cannot read {partition} to its end; run the command again");
                *position = next;

                for record in &records {
                    match Event::decode(record.value().unwrap_or_default()) {
                        // Brokers do not find a record in another partition, as after an increase of the partition count.
                        Ok(event)
                            if event.partition.metadata_partition(topic.partitions.len()).0
                                == partition.partition =>
                        {
                            self.catalog.apply(event)
                        }
                        _ => self.is_incomplete = true,
                    }
                }
            }
        }
        Ok(())
    }
}

/// Returns each partition's first offset on its leader's disk.
pub(crate) async fn local_starts(
    admin: &Admin,
    partitions: impl IntoIterator<Item = TopicPartition>,
) -> Result<BTreeMap<TopicPartition, i64>> {
    let queries = partitions.into_iter().map(|partition| (partition, EARLIEST_LOCAL)).collect_ordered();
    let listed = admin.offsets_for_times(queries).await?.all()?;
    Ok(listed
        .into_iter()
        .map(|(partition, found)| (partition, found.map_or(0, |record| record.offset)))
        .collect_ordered())
}

pub(super) async fn tiered_partitions(admin: &Admin) -> Result<BTreeMap<TopicPartition, PartitionId>> {
    const ENABLE: &str = "remote.storage.enable";
    let topics = admin.list_topics().await?;
    let resource = |name: &String| ConfigResource::new(ConfigKind::Topic, name);
    let configs =
        admin.describe_config_keys(topics.keys().map(resource).collect(), &[ENABLE]).await?.successes();
    let is_tiered = |name: &String| {
        configs.get(&resource(name)).and_then(|entries| entries.get(ENABLE)?.value.as_deref()) == Some("true")
    };
    let mut partitions = BTreeMap::new();
    for topic in topics.values().filter(|topic| is_tiered(&topic.name)) {
        let topic_id = TopicId(Uuid::parse(&topic.id)?);
        for name in topic.topic_partitions() {
            let id = PartitionId {
                topic: topic.name.as_str().into(),
                topic_id,
                index: PartitionIndex(name.partition),
            };
            partitions.insert(name, id);
        }
    }
    Ok(partitions)
}
