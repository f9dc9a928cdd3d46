//! Checks that a partition on the target is a copy of the source's. Its last batch must have the stamp of the source's topic, and its last
//! records must equal the source's.

use klamm_client::wire::RawFetchLimits;
use klamm_client::{Admin, Error, TopicPartition};
use klamm_protocol::ids::Uuid;
use klamm_protocol::records::BatchHeader;
use klamm_util::ordered::singleton;

use crate::batches::stamp_of;
use crate::clusters::{Bounds, Sides, bounds, now_ms};
use crate::compare::{Agreement, compare_end};
use crate::findings::{Finding, Kind};
use crate::layout::Partition;
use crate::notes::Note;

/// How long a source may take to delete an expired segment.
const RETENTION_DELAY_MS: i64 = 3_600_000;

/// The bounds of a partition on both sides. The source starts after any records that the operator has left out.
pub(crate) type Extent = Sides<Bounds>;

/// How a partition differs from its source.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Divergence {
    #[error("the target has its own records at offset {0}")]
    OwnRecords(i64),
    #[error("the target ends at {target}, after the source's end at {source_end}")]
    Ahead { source_end: i64, target: i64 },
    #[error("the two sides differ at offset {0}")]
    DiffersAt(i64),
    #[error("the source has been truncated or created again")]
    SeenEarlier,
}

impl Divergence {
    pub(crate) fn finding(self, partition: &Partition) -> Finding {
        Kind::Stopped.about(
            &partition.source,
            format!("{self}; `klamm mirror repair --dry-run` shows what it would take to continue"),
        )
    }
}

/// Returns the extents of `partitions`, in the same order.
pub(crate) async fn extents(admins: &Sides<Admin>, partitions: &[Partition]) -> Vec<Result<Extent, Error>> {
    let led = || partitions.iter().filter(|partition| partition.leaders().is_ok());
    // The target is read first, so that a running mirror cannot make it seem ahead.
    let targets = bounds(&admins.target, led().map(|partition| partition.target.clone()).collect()).await;
    let sources = bounds(&admins.source, led().map(|partition| partition.source.clone()).collect()).await;

    let unavailable =
        |side: &str, error: Error| Error::Invalid(format!("it is not available on the {side}: {error}"));
    let extent = |partition: &Partition| {
        partition.leaders()?;
        let mut source = sources[&partition.source].clone().map_err(|error| unavailable("source", error))?;
        source.start = source.start.max(partition.skipped_end().min(source.end));
        Ok(Sides {
            source,
            target: targets[&partition.target].clone().map_err(|error| unavailable("target", error))?,
        })
    };
    partitions.iter().map(extent).collect()
}

pub(crate) async fn extent(admins: &Sides<Admin>, partition: &Partition) -> Result<Extent, Error> {
    extents(admins, std::slice::from_ref(partition)).await.remove(0)
}

/// Returns the stamp of a partition's copied batches.
pub(crate) fn stamp(partition: &Partition) -> i32 {
    stamp_of(partition.pair.target.link.as_ref().map_or(partition.pair.source.id, |link| link.source_topic))
}

/// Returns whether the mirror has written the target's batch at `offset`.
pub(crate) async fn is_copied(target: &Admin, partition: &Partition, offset: i64) -> Result<bool, Error> {
    let header = header_at(target, &partition.target, offset).await?;
    Ok(!header.has_producer_id() && header.base_sequence == stamp(partition))
}

/// Whether producers have written to an unlinked topic of the target.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Usage {
    None,
    Written,
    /// They have continued a copy that an earlier release made.
    WrittenAfterCopy,
}

pub(crate) async fn usage(admins: &Sides<Admin>, partitions: &[Partition]) -> Result<Usage, Error> {
    let mut usage = Usage::None;
    for (partition, extent) in partitions.iter().zip(extents(admins, partitions).await) {
        let Bounds { start, end } = extent?.target;
        if start < end && !is_copied(&admins.target, partition, end - 1).await? {
            let was_copy = is_copied(&admins.target, partition, start).await?;
            usage = usage.max(if was_copy { Usage::WrittenAfterCopy } else { Usage::Written });
        }
    }
    Ok(usage)
}

pub(crate) async fn find_divergence(
    admins: &Sides<Admin>,
    partition: &Partition,
    Sides { source, target }: Extent,
) -> Result<Option<Divergence>, Error> {
    // A topic that has been reversed keeps its own records up to the offsets in its link.
    let copy = &partition.pair.target;
    let own_end = if copy.link.is_some() { copy.link_offset(partition.index).unwrap_or(i64::MAX) } else { 0 };
    if target.end > target.start.max(own_end) && !is_copied(&admins.target, partition, target.end - 1).await?
    {
        return Ok(Some(Divergence::OwnRecords(target.end - 1)));
    }
    if target.end > source.end {
        return Ok(Some(Divergence::Ahead { source_end: source.end, target: target.end }));
    }

    Ok(match compare_end(admins, partition, source.start.max(target.start)..target.end).await? {
        Agreement::DiffersAt(offset) => Some(Divergence::DiffersAt(offset)),
        Agreement::Unknown if copy.notes.contains(&Note::Diverged { partition: partition.index }) => {
            Some(Divergence::SeenEarlier)
        }
        Agreement::Equal | Agreement::Unknown => None,
    })
}

/// Returns whether the target has deleted records that the source still has, and its retention does not explain that. A disk cap is one
/// possible cause.
pub(crate) async fn lacks_first_records(
    admins: &Sides<Admin>,
    partition: &Partition,
    Sides { source, target }: Extent,
) -> Result<bool, Error> {
    let copy = &partition.pair.target;
    if target.start <= source.start || target.start > source.end {
        return Ok(false);
    }
    if !copy.has_policy("delete") {
        return Ok(true);
    }

    // The two sides delete whole segments, which end at different offsets.
    let age_ms = now_ms()
        .saturating_sub(header_at(&admins.source, &partition.source, target.start - 1).await?.max_timestamp);
    if let Some(limit) = copy.limit("retention.ms").filter(|limit| age_ms > *limit) {
        // A source that keeps records much longer than that does not go by their timestamps. Redpanda can use the time of their arrival.
        return Ok(!copy.has_own_retention()
            && age_ms - limit - RETENTION_DELAY_MS > copy.limit("segment.ms").unwrap_or(0));
    }
    let Some(bytes_min) = copy.limit("retention.bytes") else { return Ok(true) };
    let directories = admins.target.describe_log_dirs().await?.successes().into_values().flatten();
    let sizes = directories.filter_map(|directory| {
        directory.replicas.get(&partition.target).map(|size| size.size_bytes + size.remote_bytes.unwrap_or(0))
    });
    Ok(sizes.max().is_some_and(|bytes| bytes < bytes_min))
}

pub(crate) async fn header_at(
    admin: &Admin,
    partition: &TopicPartition,
    offset: i64,
) -> Result<BatchHeader, Error> {
    let limits = RawFetchLimits { bytes_max: 1, reads_uncommitted: true, ..RawFetchLimits::default() };
    let fetch = admin.fetch_raw(singleton((partition.clone(), (Uuid::ZERO, offset))), limits).await?.one()?;
    BatchHeader::parse(&fetch.bytes)
        .map_err(|_| Error::Invalid(format!("offset {offset} of {partition} cannot be read yet")))
}
