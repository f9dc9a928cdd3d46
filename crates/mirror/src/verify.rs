//! Checks that a partition on the target is a copy of the source's. Its last batch must have the stamp of the source's
//! topic, and its last records must equal the source's.

use std::ops::Range;

use klamm_client::{Admin, ConsumedRecord, Error, Records, TopicPartition};
use klamm_protocol::ids::Uuid;
use klamm_protocol::ordered::singleton;
use klamm_protocol::records::BatchHeader;

use crate::clusters::{Bounds, Clusters};
use crate::rewrite::stamp_of;
use crate::topics::SourcePartition;

/// How many empty batches are passed in search of records.
const EMPTY_BATCHES_MAX: usize = 16;

/// Returns how the partition has diverged, if it has. `target` must have been read before `source`.
pub(crate) async fn find_problem(
    clusters: &Clusters,
    (partition, info): (&TopicPartition, &SourcePartition),
    (source, target): (Bounds, Bounds),
) -> Result<Option<String>, Error> {
    let headers = last_batches(&clusters.target, partition, target).await?;
    for header in &headers {
        if header.has_producer_id() || header.base_sequence < 0 {
            return Ok(Some(format!(
                "a producer has written to the target at offset {}",
                header.base_offset
            )));
        }
        if header.base_sequence != stamp_of(info.source_id) {
            return Ok(Some(
                "the target holds a copy of another topic, so the source topic has been deleted and recreated".to_owned(),
            ));
        }
    }
    if target.end > source.end {
        return Ok(Some(format!(
            "the target ends at {}, after the source's end at {}",
            target.end, source.end
        )));
    }
    let Some(header) = headers.last().filter(|header| header.record_count > 0) else { return Ok(None) };
    let range = header.base_offset.0.max(source.start).max(target.start)..header.next_offset().0;
    if range.is_empty() {
        return Ok(None);
    }
    let (copies, _) = clusters.target.read_batches(partition, range.start).await?;
    let (originals, _) = clusters.source.read_batches(partition, range.start).await?;
    let difference =
        first_difference(&within(&originals, &range), &within(&copies, &range), info.is_compacted);
    Ok(difference
        .map(|offset| format!("the two sides differ at offset {offset}, so the source has been truncated")))
}

/// Returns the headers from the end of the log back to the last batch that has records.
async fn last_batches(
    admin: &Admin,
    partition: &TopicPartition,
    bounds: Bounds,
) -> Result<Vec<BatchHeader>, Error> {
    let mut headers: Vec<BatchHeader> = Vec::new();
    let mut end = bounds.end;
    while end > bounds.start
        && headers.len() < EMPTY_BATCHES_MAX
        && headers.last().is_none_or(|last| last.record_count == 0)
    {
        let fetch =
            admin.fetch_raw(singleton((partition.clone(), (Uuid::ZERO, end - 1))), 0, 0).await?.one()?;
        let header = BatchHeader::parse(&fetch.bytes)
            .map_err(|_| Error::Invalid(format!("offset {} of the target cannot be read yet", end - 1)))?;
        end = header.base_offset.0.min(end - 1);
        headers.push(header);
    }
    Ok(headers)
}

fn within<'a>(records: &'a Records, range: &Range<i64>) -> Vec<ConsumedRecord<'a>> {
    records.iter().filter(|record| range.contains(&record.offset())).collect()
}

/// Each side of a compacted topic may lack records that the other still has.
fn first_difference(
    originals: &[ConsumedRecord<'_>],
    copies: &[ConsumedRecord<'_>],
    is_compacted: bool,
) -> Option<i64> {
    let differs = |record: &&ConsumedRecord<'_>, others: &[ConsumedRecord<'_>]| match others
        .binary_search_by_key(&record.offset(), ConsumedRecord::offset)
        .map(|index| &others[index])
    {
        Ok(other) => {
            (record.timestamp(), record.key(), record.value())
                != (other.timestamp(), other.key(), other.value())
        }
        Err(_) => !is_compacted,
    };
    let different = copies
        .iter()
        .find(|it| differs(it, originals))
        .or_else(|| originals.iter().find(|it| differs(it, copies)));
    different.map(ConsumedRecord::offset)
}
