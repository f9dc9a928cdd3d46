//! The batches that take the place of records that no replica has any more.
//!
//! They are ordinary abort markers, so clients, coordinators, compaction and Kafka all skip the lost offsets without knowing
//! about the loss. A transaction that may have ended there is aborted, because its real marker may have been an abort too.
//!
//! **Invariant:** there is a marker at the first and at the last lost offset. Every reader therefore finds a next batch, and the
//! segments around them continue each other. All are [gap markers](klamm_protocol::records::BatchHeader::gap_start).

use std::ops::Range;

use bytes::Bytes;
use klamm_protocol::ids::{LeaderEpoch, Offset, ProducerEpoch, ProducerId};
use klamm_protocol::records::BatchBuilder;

use crate::producer::ProducerEntry;

/// The producer of a marker that ends no transaction. No cluster assigns this ID.
const NOBODY: ProducerId = ProducerId(i64::MAX);

/// Returns the markers for `lost`, which abort the transactions of the `ended` producers.
pub(crate) fn build(
    lost: &Range<Offset>,
    ended: impl Iterator<Item = (ProducerId, ProducerEntry)>,
    epoch_at: impl Fn(Offset) -> LeaderEpoch,
    timestamp: i64,
) -> Vec<Bytes> {
    let marker = |start: Offset, offset: Offset, (id, epoch, coordinator_epoch)| {
        let builder = BatchBuilder::new().gap_start(start).base_offset(offset).leader_epoch(epoch_at(offset));
        builder.end_transaction(false, coordinator_epoch, id, epoch, timestamp).build()
    };
    let nobody = (NOBODY, ProducerEpoch(0), 0);

    let mut producers =
        Vec::from_iter(ended.map(|(id, entry)| (id, entry.producer_epoch, entry.coordinator_epoch.max(0))));
    producers.sort_unstable();
    if producers.is_empty() {
        producers.push(nobody);
    }
    let offsets = (lost.start.0..lost.end.0).map(Offset);
    let mut markers =
        Vec::from_iter(offsets.zip(producers).map(|(offset, producer)| marker(offset, offset, producer)));
    let rest = lost.start.plus(markers.len() as i64);
    if rest < lost.end {
        markers.push(marker(rest, lost.end.plus(-1), nobody));
    }
    markers
}
