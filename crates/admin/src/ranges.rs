//! Reads a few records from many partitions, without a consumer.

use std::collections::BTreeMap;
use std::ops::Range;

use klamm_client::{Admin, ConsumedRecord, Error, Partitions, TopicPartition};
use klamm_util::ordered::CollectOrdered;

use crate::offsets::fetch_bounds;

const FETCH_BYTES: i32 = 64 << 10;

/// Passes each partition's records to `visit` in order, until that returns false for one of them.
pub(crate) async fn read_ranges(
    admin: &Admin,
    mut ranges: BTreeMap<TopicPartition, Range<i64>>,
    reads_committed: bool,
    visit: &mut (dyn FnMut(&ConsumedRecord<'_>) -> bool + Send),
) -> Result<(), Error> {
    loop {
        ranges.retain(|_, range| !range.is_empty());
        if ranges.is_empty() {
            return Ok(());
        }

        let wanted =
            ranges.iter().map(|(partition, range)| (partition.clone(), (range.clone(), FETCH_BYTES)));
        for (partition, mut fetched) in admin.fetch(wanted.collect_ordered(), reads_committed).await?.all()? {
            let mut wants_more = true;
            while wants_more && let Some(records) = fetched.next() {
                wants_more = records?.iter().all(|record| visit(&record));
            }
            ranges
                .entry(partition)
                .and_modify(|range| range.start = if wants_more { fetched.next_offset() } else { range.end });
        }
    }
}

/// Returns where the last `count` records of each partition begin. Markers, aborted records and compaction leave offsets
/// without a record.
///
/// # Errors
/// Fails if a partition cannot be read.
pub async fn start_of_last(
    admin: &Admin,
    partitions: &Partitions,
    count: i64,
    reads_committed: bool,
) -> Result<BTreeMap<TopicPartition, i64>, Error> {
    struct Search {
        /// The offsets that have not been read.
        unread: Range<i64>,
        missing_count: i64,
        /// How many offsets the next step reads.
        step: i64,
    }

    let bounds = fetch_bounds(admin, partitions).await?.into_iter();
    let mut searches: BTreeMap<_, _> = bounds
        .map(|(partition, unread)| (partition, Search { unread, missing_count: count, step: count }))
        .collect_ordered();
    loop {
        let mut ranges = BTreeMap::new();
        for (partition, search) in searches.iter_mut().filter(|(_, search)| search.missing_count > 0) {
            let Range { start, end } = search.unread;
            search.unread.end = start.max(end.saturating_sub(search.step));
            search.step = search.step.saturating_mul(2);
            // If all that is left is wanted, it need not be counted.
            if end - start > search.missing_count {
                ranges.insert(partition.clone(), search.unread.end..end);
            } else {
                search.unread.end = start;
            }
        }
        if ranges.is_empty() {
            return Ok(searches
                .into_iter()
                .map(|(partition, search)| (partition, search.unread.end))
                .collect_ordered());
        }

        let mut found = BTreeMap::<TopicPartition, Vec<i64>>::new();
        read_ranges(admin, ranges, reads_committed, &mut |record| {
            found.entry(record.topic_partition().clone()).or_default().push(record.offset());
            true
        })
        .await?;
        for (partition, search) in &mut searches {
            let offsets = found.remove(partition).unwrap_or_default();
            search.missing_count -= offsets.len() as i64;
            if search.missing_count <= 0 && !offsets.is_empty() {
                search.unread.end = offsets[-search.missing_count as usize];
            }
        }
    }
}
