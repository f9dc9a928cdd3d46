//! Truncates one partition of the target to the offset up to which it equals the source.
//!
//! The target may be a former source, whose log has real transactions. Removing a marker opens its transaction again, and the source's
//! records leave no free offset for a new one. Suppose that producers A and B have written this, and that the common offset is 3:
//!
//! ```text
//! 0: record of A    1: record of B    2: marker of A    3: marker of B
//! ```
//!
//! B's transaction is open at 3, so the log is truncated further, to its first record at 1. That record is copied back without its
//! producer. A's transaction is open at 1, but its marker lies before the common offset, and is written again in its old place.
//!
//! After an interruption, the same steps start from the first transaction that is then open.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use klamm_client::wire::{MirroredDeletion, RawFetch};
use klamm_client::{Admin, Error, TopicPartition};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::mirror_link::MirrorLink;
use klamm_protocol::records::{MIRRORED_BATCHES_MAX, Scratch};
use klamm_util::ordered::singleton;

use crate::batches::{batches, stamp_of};
use crate::clusters::{Sides, fetch, has_code};
use crate::layout::Partition;
use crate::rewrite::{Position, Rewriter};
use crate::verify::{extent, header_at};

pub(crate) const ONLY_REMOTE: &str = "the records to remove are in remote storage, which cannot be truncated. If you delete the topic on \
    the target, the mirror copies it again; first save all records that the source lacks, including older ones";
pub(crate) const APPEND_WAIT_MS: i32 = 10_000;

pub(crate) async fn truncate(
    admins: &Sides<Admin>,
    partition: &Partition,
    link: &MirrorLink,
    common: i64,
) -> Result<(), Error> {
    let name = &partition.target;
    let Sides { source, target } = extent(admins, partition).await?;
    let stable_end = async || admins.target.stable_offsets(vec![name.clone()]).await?.one();
    let remove_from = async |offset: i64| {
        let request = singleton((name.clone(), (link.epoch, MirroredDeletion::From(offset))));
        admins.target.delete_mirrored(request).await?.one()
    };

    // At least one batch is copied back if possible. Its acknowledgement shows that the followers have truncated too, and its leader epoch
    // supersedes any segments in remote storage. A marker could reopen a transaction whose records only the target has.
    let steps_back = common > source.start.max(target.start)
        && (source.start <= target.start || {
            let last = header_at(&admins.target, name, common - 1).await?;
            last.base_offset.0 >= source.start && !last.attributes.is_control()
        });
    let mut end = match remove_from(if steps_back { common - 1 } else { common }).await {
        Err(error) if has_code(&error, ErrorCode::OffsetMovedToTieredStorage) => {
            remove_from(common).await.map_err(explain)?
        }
        end => end?,
    };

    let mut own_markers = BTreeMap::new();
    let first_open = stable_end().await?;
    if first_open < end {
        own_markers = read_markers(&admins.target, name, first_open..end).await?;
        // A transaction that began before the log's start only ends with the whole log.
        end = remove_from(if first_open > target.start { first_open } else { (target.start - 1).max(0) })
            .await
            .map_err(explain)?;
    }

    let lost = end.max(target.start)..source.start.min(common);
    if !lost.is_empty() {
        tracing::warn!(
            "{name}: offsets {} to {} were removed too, and the source does not have them",
            lost.start,
            lost.end - 1
        );
    }

    let mut scratch = Scratch::new();
    let mut rewriter = Rewriter {
        stamp: stamp_of(link.source_topic),
        batches_max: MIRRORED_BATCHES_MAX,
        own_markers: &own_markers,
        scratch: &mut scratch,
    };

    let mut position = Position { end, next: end.max(source.start.min(common)) };
    while position.end < common {
        let fetched = if position.next < common {
            fetch(&admins.source, &partition.source, position.next, false).await?
        } else {
            position.next = common;
            RawFetch { stable_end: common, ..RawFetch::default() }
        };

        let rewritten =
            rewriter.rewrite(&fetched, position).map_err(|error| Error::Invalid(error.to_string()))?;
        admins
            .target
            .append_mirrored(singleton((name.clone(), (link.epoch, rewritten.bytes.into()))), APPEND_WAIT_MS)
            .await?
            .one()?;
        position = rewritten.position;
    }

    if stable_end().await? != position.end {
        return Err(Error::Invalid(
            "it has changed during the truncation, or still has an open transaction".to_owned(),
        ));
    }
    Ok(())
}

async fn read_markers(
    target: &Admin,
    name: &TopicPartition,
    mut offsets: Range<i64>,
) -> Result<BTreeMap<i64, Bytes>, Error> {
    let mut markers = BTreeMap::new();
    while !offsets.is_empty() {
        let fetched = fetch(target, name, offsets.start, true).await?;
        for batch in batches(&fetched.bytes) {
            let header = &batch.header;
            if header.attributes.is_control() && header.has_producer_id() && header.record_count > 0 {
                markers.insert(header.base_offset.0, Bytes::copy_from_slice(batch.bytes));
            }
            offsets.start = header.next_offset().0;
        }
    }
    Ok(markers)
}

/// Returns the first offsets of the aborted transactions that overlap `offsets`.
pub(crate) async fn aborted_starts(
    target: &Admin,
    name: &TopicPartition,
    mut offsets: Range<i64>,
) -> Result<BTreeSet<i64>, Error> {
    let mut starts = BTreeSet::new();
    while !offsets.is_empty() {
        let fetched = fetch(target, name, offsets.start, false).await?;
        starts.extend(fetched.aborted.iter().map(|(first_offset, _)| first_offset));
        for batch in batches(&fetched.bytes) {
            offsets.start = batch.header.next_offset().0;
        }
    }
    Ok(starts)
}

fn explain(error: Error) -> Error {
    if has_code(&error, ErrorCode::OffsetMovedToTieredStorage) {
        return Error::Invalid(ONLY_REMOTE.to_owned());
    }
    error
}
