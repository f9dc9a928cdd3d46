//! The identity of a metadata log, and the recovery of a log after its quorum is rebuilt.
//!
//! A cluster ID does not identify a log. If controllers lose their disks and restart with the same cluster
//! ID, they write a different log with the same offsets and epochs. The first leader therefore writes a
//! random [`HistoryId`] into the log, and a node never follows a leader with a different one
//! (docs/adr/0027-cluster-safety.md).

use std::fmt;
use std::str::FromStr;

use klamm_protocol::ids::{LeaderEpoch, NodeId, Offset};
use klamm_protocol::messages::metadata_records::{ConfigRecord, ProducerIdsRecord};

use crate::image::{ConfigResource, MetadataImage};
use crate::record::MetadataRecord;
use crate::snapshot::records_from_image;

/// The history ID is stored as a config of this nonexistent broker. Kafka and every release of Klamm preserve
/// such a config in their snapshots, but never act on it or list it.
const PLACEHOLDER_BROKER: NodeId = NodeId(i32::MAX);
const KEY: &str = "klamm.metadata.history.id";
const ANCESTORS_KEY: &str = "klamm.metadata.history.ancestors";

/// The amount by which a recovery advances every epoch, so that it exceeds any epoch that the lost part of
/// the log may have used.
pub(crate) const EPOCH_MARGIN: i32 = 10_000;
/// The equivalent margin for producer IDs and for offsets, which also serve as broker epochs.
pub(crate) const OFFSET_MARGIN: i64 = 100_000_000;

/// A positive number that identifies one metadata log among all logs ever written under a cluster ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HistoryId(i64);

impl HistoryId {
    /// Creates an ID from random bits.
    #[must_use]
    pub fn from_random(random: u64) -> Self {
        Self((random >> 1).cast_signed().max(1))
    }

    /// Returns the ID with this number, if the number is positive.
    #[must_use]
    pub fn from_number(number: i64) -> Option<Self> {
        (number > 0).then_some(Self(number))
    }

    /// Returns the ID as a number.
    #[must_use]
    pub fn number(self) -> i64 {
        self.0
    }

    /// Returns the ID of the log that `image` was replayed from.
    #[must_use]
    pub fn from_image(image: &MetadataImage) -> Option<Self> {
        config_value(image, KEY)?.parse().ok()
    }

    /// Returns the ID that `record` sets, if it sets one.
    #[must_use]
    pub fn from_record(record: &MetadataRecord) -> Option<Self> {
        let MetadataRecord::Config(config) = record else { return None };
        let is_id = &*config.name == KEY && config.resource_name.parse() == Ok(PLACEHOLDER_BROKER.0);
        if is_id { config.value.as_deref()?.parse().ok() } else { None }
    }

    /// Returns the record that sets this ID.
    #[must_use]
    pub fn record(self) -> MetadataRecord {
        config_record(KEY, self.to_string())
    }
}

/// Returns a value that the controller has stored for itself.
pub(crate) fn config_value<'a>(image: &'a MetadataImage, key: &str) -> Option<&'a str> {
    image.config_value(&ConfigResource::broker(PLACEHOLDER_BROKER), key).map(|value| &**value)
}

/// Returns the record that stores such a value.
pub(crate) fn config_record(key: &'static str, value: String) -> MetadataRecord {
    let resource = ConfigResource::broker(PLACEHOLDER_BROKER);
    let record = ConfigRecord {
        resource_type: resource.resource_type.code(),
        resource_name: resource.name.to_string().into(),
        name: key.into(),
        value: Some(value.into()),
    };
    record.into()
}

/// A log from which a rebuilt quorum was recovered. A copy of that log that extends past `end` contains
/// decisions that the quorum lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ancestor {
    /// The history ID of that log.
    pub id: HistoryId,
    /// The end offset of the copy from which the quorum was rebuilt.
    pub end: Offset,
}

impl Ancestor {
    /// Returns the ancestors of the log that `image` was replayed from, oldest first.
    #[must_use]
    pub fn all_from_image(image: &MetadataImage) -> Vec<Self> {
        let parse = |entry: &str| {
            let (id, end) = entry.split_once(':')?;
            Some(Self { id: id.parse().ok()?, end: Offset(end.parse().ok()?) })
        };
        let list = config_value(image, ANCESTORS_KEY);
        list.map(|list| list.split(',').filter_map(parse).collect()).unwrap_or_default()
    }
}

impl fmt::Display for HistoryId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// The error for text that is not a valid history ID.
#[derive(Debug, thiserror::Error)]
#[error("a history id must be a positive hexadecimal number")]
pub struct InvalidHistoryId;

impl FromStr for HistoryId {
    type Err = InvalidHistoryId;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        i64::from_str_radix(text.trim(), 16).ok().and_then(Self::from_number).ok_or(InvalidHistoryId)
    }
}

/// The state from which a quorum continues after it is rebuilt from one copy of its log.
#[derive(Clone, Debug, PartialEq)]
pub struct RecoveredState {
    /// The offset at which the log continues.
    pub end_offset: Offset,
    /// The quorum's epoch.
    pub epoch: LeaderEpoch,
    /// The records of the snapshot.
    pub records: Vec<MetadataRecord>,
}

impl RecoveredState {
    /// Builds the state that continues from `image` under the new history `id`. The copy may lack recent
    /// changes that brokers and clients have already seen, so every counter skips far past the latest known
    /// `offset` and `epoch`. This ensures that no number is used twice.
    #[must_use]
    pub fn from_image(image: &MetadataImage, id: HistoryId, offset: Offset, epoch: LeaderEpoch) -> Self {
        let mut records = records_from_image(image);
        records.retain(|record| !matches!(record, MetadataRecord::ProducerIds(_)));
        let parent = HistoryId::from_image(image).map(|id| Ancestor { id, end: image.next_offset() });
        let ancestors = Ancestor::all_from_image(image).into_iter().chain(parent);
        let ancestors: Vec<String> =
            ancestors.map(|ancestor| format!("{}:{}", ancestor.id, ancestor.end)).collect();
        records.extend([id.record(), config_record(ANCESTORS_KEY, ancestors.join(","))]);
        for record in &mut records {
            if let MetadataRecord::Partition(partition) = record {
                partition.leader_epoch = partition.leader_epoch.saturating_add(EPOCH_MARGIN);
                partition.partition_epoch = partition.partition_epoch.saturating_add(EPOCH_MARGIN);
            }
        }
        let next_producer_id = image.next_producer_id().0.saturating_add(OFFSET_MARGIN);
        records.push(ProducerIdsRecord { broker_id: -1, broker_epoch: -1, next_producer_id }.into());
        Self {
            end_offset: Offset(offset.0.saturating_add(OFFSET_MARGIN)),
            epoch: LeaderEpoch(epoch.0.saturating_add(EPOCH_MARGIN)),
            records,
        }
    }
}

#[cfg(test)]
mod tests {
    use klamm_protocol::ids::{PartitionIndex, TopicId, Uuid};
    use klamm_protocol::messages::metadata_records::{PartitionRecord, TopicRecord};

    use super::*;
    use crate::snapshot::image_from_records;

    #[test]
    fn a_recovery_starts_a_new_history_and_skips_every_counter_ahead() {
        let id = HistoryId::from_random(u64::MAX);
        assert_eq!(HistoryId::from_record(&id.record()), Some(id));

        let new_id = HistoryId::from_random(8);
        let topic_id = Uuid(7);
        let partition = PartitionRecord {
            topic_id,
            partition_id: 0,
            replicas: vec![1],
            leader_epoch: 3,
            ..Default::default()
        };
        let records = [id.record(), TopicRecord { name: "t".into(), topic_id }.into(), partition.into()];

        let recovered = RecoveredState::from_image(
            &image_from_records(Offset(50), &records),
            new_id,
            Offset(50),
            LeaderEpoch(2),
        );
        assert_eq!((recovered.end_offset, recovered.epoch), (Offset(100_000_050), LeaderEpoch(10_002)));

        let image = image_from_records(recovered.end_offset, &recovered.records);
        assert_eq!(HistoryId::from_image(&image), Some(new_id));
        assert_eq!(Ancestor::all_from_image(&image), [Ancestor { id, end: Offset(50) }]);
        assert_eq!(image.next_producer_id().0, 100_000_000);
        let partition = image.partition(TopicId(topic_id), PartitionIndex(0)).unwrap();
        assert_eq!(partition.leader_epoch, LeaderEpoch(10_003));
    }
}
