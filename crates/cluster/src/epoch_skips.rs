//! Skips epochs after an election that may have overlooked records, so that none is used twice.
//!
//! A majority of voters may include a disk that has forgotten committed metadata, while the voter that has it is down. Such a
//! majority continues in the next *era*, which is a multiple of [`EPOCH_MARGIN`]. Its controller then raises the epochs of all
//! partitions, and the producer IDs. When the absent node returns, its records therefore diverge by their epochs, like any others.
//!
//! A partition skips a smaller number if one crashed replica is elected without the others. The distance between two of its epochs
//! thus tells a returning replica that its last records may have been committed, and needs no record that Kafka does not know.
//! The same skip tells a leader from outside the ISR that the replica it replaces has lost records.

use klamm_protocol::ids::{LeaderEpoch, Offset, PartitionIndex, TopicId};
use klamm_protocol::messages::metadata_records::ProducerIdsRecord;

use crate::history::{EPOCH_MARGIN, OFFSET_MARGIN, config_record, config_value};
use crate::image::{MetadataImage, PartitionImage};
use crate::record::MetadataRecord;
use crate::snapshot::partition_record;

const KEY: &str = "klamm.metadata.epoch.skips";
/// A node that has missed more skips than this cannot tell whether it had lost metadata.
const SKIPS_KEPT_MAX: usize = 100;
/// The epochs that a partition skips after an election without a comparison.
const ELECTION_MARGIN: i32 = EPOCH_MARGIN / 10;

/// The beginning of an era in the metadata log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EpochSkip {
    /// The first epoch of the era.
    pub epoch: LeaderEpoch,
    /// The epoch of the record before it.
    pub previous_epoch: LeaderEpoch,
    /// The offset of the era's first record.
    pub offset: Offset,
}

/// What has happened between two leader epochs of a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SkippedEpochs {
    /// Whether a crashed replica was elected without a comparison.
    pub for_election: bool,
    /// Whether the quorum has begun an era.
    pub for_quorum: bool,
}

/// Returns the first epoch of an era that is far beyond `last_epoch`.
#[must_use]
pub fn next_era(last_epoch: LeaderEpoch) -> LeaderEpoch {
    LeaderEpoch(last_epoch.0.saturating_add(EPOCH_MARGIN * 3 / 2) / EPOCH_MARGIN * EPOCH_MARGIN)
}

impl EpochSkip {
    /// Returns the skips that `image` has recorded, oldest first.
    #[must_use]
    pub fn recorded(image: &MetadataImage) -> Vec<Self> {
        let parse = |entry: &str| {
            let (epoch, rest) = entry.split_once(':')?;
            let (previous, offset) = rest.split_once(':')?;
            Some(Self {
                epoch: LeaderEpoch(epoch.parse().ok()?),
                previous_epoch: LeaderEpoch(previous.parse().ok()?),
                offset: Offset(offset.parse().ok()?),
            })
        };
        config_value(image, KEY).unwrap_or_default().split(',').filter_map(parse).collect()
    }

    /// Returns the recorded skips, followed by those that only a log with these `epochs` and start offsets shows so far.
    #[must_use]
    pub fn all(image: &MetadataImage, epochs: &[(LeaderEpoch, Offset)]) -> Vec<Self> {
        let mut skips = Self::recorded(image);
        for pair in epochs.windows(2) {
            let [(previous_epoch, _), (epoch, offset)] = *pair else { continue };
            let is_new = skips.last().is_none_or(|last| last.epoch < epoch);
            if is_new && epoch.0 / EPOCH_MARGIN > previous_epoch.0 / EPOCH_MARGIN {
                skips.push(Self { epoch, previous_epoch, offset });
            }
        }
        skips
    }

    /// Returns whether the era was begun without a record of an earlier one, which has this epoch and ends at this offset.
    #[must_use]
    pub fn lacks(&self, epoch: LeaderEpoch, end: Offset) -> bool {
        epoch < self.epoch && (epoch, end) > (self.previous_epoch, self.offset)
    }
}

impl SkippedEpochs {
    /// Compares an earlier leader epoch of a partition with a later one.
    #[must_use]
    pub fn between(earlier: LeaderEpoch, later: LeaderEpoch) -> Self {
        // A forgotten history may have got further than the one from which the epochs were raised.
        let distance = later.0.saturating_sub(earlier.0).saturating_add(ELECTION_MARGIN / 2);
        Self {
            for_election: distance % EPOCH_MARGIN >= ELECTION_MARGIN,
            for_quorum: distance >= EPOCH_MARGIN,
        }
    }
}

/// Returns the records that raise every counter and record `skips`, unless `image` has recorded them.
pub(crate) fn era_records(image: &MetadataImage, skips: &[EpochSkip]) -> Vec<MetadataRecord> {
    let mut records = Vec::new();
    if skips.last() == EpochSkip::recorded(image).last() {
        return records;
    }

    for topic in image.topics().values() {
        records.extend(
            topic.partitions.iter().map(|(index, state)| raised(topic.id, *index, state, EPOCH_MARGIN)),
        );
    }
    let next_producer_id = image.next_producer_id().0.saturating_add(OFFSET_MARGIN);
    records.push(ProducerIdsRecord { broker_id: -1, broker_epoch: -1, next_producer_id }.into());

    let kept = &skips[skips.len().saturating_sub(SKIPS_KEPT_MAX)..];
    let entries = Vec::from_iter(
        kept.iter().map(|skip| format!("{}:{}:{}", skip.epoch, skip.previous_epoch, skip.offset)),
    );
    records.push(config_record(KEY, entries.join(",")));
    records
}

/// Returns whether `record` only raises a partition's epochs or lists the skips, which no operator has asked for.
#[must_use]
pub fn is_skip_record(record: &MetadataRecord) -> bool {
    match record {
        MetadataRecord::Partition(partition) => partition.partition_epoch >= ELECTION_MARGIN,
        MetadataRecord::Config(config) => *config.name == *KEY,
        _ => false,
    }
}

/// Returns the record that marks a partition's last election as one without a comparison.
pub(crate) fn election_record(
    topic: TopicId,
    index: PartitionIndex,
    state: &PartitionImage,
) -> MetadataRecord {
    raised(topic, index, state, ELECTION_MARGIN)
}

/// A change record can raise an epoch only by one, so this writes the whole partition again.
fn raised(topic: TopicId, index: PartitionIndex, state: &PartitionImage, margin: i32) -> MetadataRecord {
    let mut record = partition_record(topic.0, index.0, state);
    record.leader_epoch = record.leader_epoch.saturating_add(margin);
    record.partition_epoch = record.partition_epoch.saturating_add(margin);
    record.into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::snapshot::image_from_records;

    #[test]
    fn a_skip_is_recorded_once_and_in_its_first_format() {
        let epochs = [(3, 0), (7, 40), (10_000, 50), (10_001, 60)]
            .map(|(epoch, offset)| (LeaderEpoch(epoch), Offset(offset)));
        let skips = EpochSkip::all(&MetadataImage::default(), &epochs);
        let image = image_from_records(Offset(70), &era_records(&MetadataImage::default(), &skips));
        assert_eq!(config_value(&image, "klamm.metadata.epoch.skips"), Some("10000:7:50"));
        assert_eq!(image.next_producer_id().0, 100_000_000);
        assert_eq!(era_records(&image, &EpochSkip::all(&image, &epochs)), []);

        let lacks = |epoch, end| skips[0].lacks(LeaderEpoch(epoch), Offset(end));
        assert_eq!(
            [lacks(7, 50), lacks(7, 51), lacks(8, 45), lacks(3, 55), lacks(10_000, 55)],
            [false, true, true, false, false]
        );
    }

    #[test]
    fn the_distance_between_two_epochs_shows_each_kind_of_skip() {
        assert_eq!(
            [0, 4_999, 5_000, 10_003].map(|last| next_era(LeaderEpoch(last)).0),
            [10_000, 10_000, 20_000, 20_000]
        );
        for (later, for_election, for_quorum) in
            [(20, false, false), (1_008, true, false), (10_003, false, true), (11_003, true, true)]
        {
            assert_eq!(
                SkippedEpochs::between(LeaderEpoch(7), LeaderEpoch(later)),
                SkippedEpochs { for_election, for_quorum }
            );
        }
    }
}
