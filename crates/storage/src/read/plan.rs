//! What one fetch request reads: partition by partition, within its limits.
//!
//! Reading finds regions of segment files and copies nothing of what lies in memory. What lies cold,
//! the index on the way to it included, or came from the disk and was not checked since, is left to
//! [`read_from_disk`], which may block. So is everything behind a partition of which nobody knows yet how much there is:
//! what is left for the others depends on it. What it deliberately does not do: wait (that is the handler's), or decode records.
//!
//! **Invariants:** limits are loaded before segments; nothing above the limit of the
//! isolation level is returned; the first partition with records gives at least one
//! whole batch, however small the limits; a region that is answered was written or
//! checked by this process since it was last seen cold.

use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use klamm_log::disk::{Patience, Residency};
use klamm_log::{CheckedRead, Corruption, EpochEnd, FileRegion, Limits, LogPosition, ReadError};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{LeaderEpoch, Offset, PartitionIndex, TopicId};

use super::buffers::{BUFFERS_PER_REQUEST_MAX, ReadBuffers};
use crate::partition::Partition;
use crate::partition::registry::{Missing, TopicIndex};

/// Regions up to this size are copied into the response: one system call less than sendfile
/// (measured: sendfile pays from about 16 KiB).
pub const COPY_BYTES_MAX: u32 = 16 * 1024;
/// Up to so much of a request that lies in memory unchecked is checked on this thread: 1 MiB takes
/// about as long as sending it (0.1 ms).
const CHECK_HERE_BYTES_MAX: u64 = 1024 * 1024;
/// This close to the end of the log a region was just written and is taken to be in memory.
const RECENT_BYTES: u64 = 8 * 1024 * 1024;

/// Names a partition: by id since Fetch 13, by name before.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FetchKey {
    /// The topic's id, if the request names one.
    pub topic_id: TopicId,
    /// The topic's name, if the request names one.
    pub topic: Arc<str>,
    /// The partition's number.
    pub partition: PartitionIndex,
}

/// What a client wants of one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FetchWanted {
    /// Where to read from.
    pub fetch_offset: i64,
    /// At most so much of this partition.
    pub bytes_max: i32,
    /// The leader epoch that the client knows; -1 for none (KIP-320).
    pub current_leader_epoch: i32,
    /// The epoch of the last record that a replica has; -1 for none (KIP-595).
    pub last_fetched_epoch: i32,
    /// Where a follower's log starts.
    pub log_start_offset: i64,
}

/// Up to where a reader may read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Isolation {
    /// To the high watermark.
    ReadUncommitted,
    /// To the last stable offset, with the aborted transactions on the way.
    ReadCommitted,
    /// To the log's end: Kafka's debugging consumer (replica id -2).
    LogEnd,
}

/// The limits of a whole request.
#[derive(Clone, Copy, Debug)]
pub struct ReadLimits {
    /// Up to where.
    pub isolation: Isolation,
    /// At most so much in all.
    pub bytes_max: u64,
    /// Topics are named by id.
    pub uses_topic_ids: bool,
    /// `klamm.fetch.check.crcs=always`: also what was checked before.
    pub checks_always: bool,
}

/// What one partition gave.
#[derive(Debug)]
pub struct PartitionRead {
    /// Why there is nothing, if so.
    pub error: ErrorCode,
    /// The partition's limits when it was read.
    pub limits: Option<Limits>,
    /// Where the records lie.
    pub region: Option<FileRegion>,
    /// What the region holds, if it was read past the page cache.
    pub bytes: Option<Bytes>,
    /// (producer id, first offset), for read committed.
    pub aborted: Option<Vec<(i64, i64)>>,
    /// Where the reader's log parts from this one.
    pub diverging: Option<EpochEnd>,
}

/// What a request's partitions gave, in their order.
#[derive(Default)]
pub struct ReadResult {
    /// In the order of the request.
    pub partitions: Vec<PartitionRead>,
    /// What was found.
    pub bytes: u64,
    /// An error, a diverging epoch, or records that others follow in a newer segment: answered at once.
    pub is_urgent: bool,
    /// Partitions that are not here. They alone hurry nobody, or a consumer with a deleted topic
    /// in its assignment would ask in a loop (as in Kafka).
    pub unknown_count: usize,
    /// What must come from the disk, or be checked, before it is answered.
    pub from_disk: Vec<FromDisk>,
    /// What the request has room for yet.
    pub bytes_left: u64,
}

/// A partition that is to be read where that may block.
#[derive(Clone)]
pub struct FromDisk {
    /// Its place in the request.
    place: usize,
    partition: Arc<Partition>,
    want: FetchWanted,
}

impl ReadResult {
    /// Gives nothing of the partition at `place`, and says why at once.
    pub fn refuse(&mut self, place: usize, error: ErrorCode) {
        self.from_disk.retain(|one| one.place != place);
        let read = std::mem::replace(&mut self.partitions[place], failed(error, None));
        self.bytes -= read.region.map_or(0, |region| u64::from(region.len_bytes));
        self.is_urgent = true;
    }

    /// Takes the next partition's answer into account.
    fn note(&mut self, read: &PartitionRead, isolation: Isolation) {
        let len = read.region.as_ref().map_or(0, |region| u64::from(region.len_bytes));
        self.bytes += len;
        self.bytes_left = self.bytes_left.saturating_sub(len);
        let is_unknown = matches!(read.error, ErrorCode::UnknownTopicOrPartition | ErrorCode::UnknownTopicId);
        self.unknown_count += usize::from(is_unknown);
        let is_followed = match (&read.region, &read.limits) {
            (Some(region), Some(limits)) => region.segment_base < isolation.limit(limits).segment_base,
            _ => false,
        };
        let is_special = read.error != ErrorCode::None && !is_unknown || read.diverging.is_some();
        self.is_urgent |= is_special || is_followed;
    }
}

impl Isolation {
    /// Up to where that is.
    pub fn limit(self, limits: &Limits) -> LogPosition {
        match self {
            Self::ReadUncommitted => limits.high_watermark,
            Self::ReadCommitted => limits.last_stable,
            Self::LogEnd => limits.end,
        }
    }
}

/// The partition that a key names.
pub fn find(index: &TopicIndex, key: &FetchKey, uses_topic_ids: bool) -> Result<Arc<Partition>, ErrorCode> {
    let topic = if uses_topic_ids {
        index.by_id(key.topic_id).ok_or(ErrorCode::UnknownTopicId)?
    } else {
        index.by_name(&key.topic).ok_or(ErrorCode::UnknownTopicOrPartition)?
    };
    topic.partition(key.partition).map_err(Missing::error_code)
}

/// Reads all partitions, as far as that needs no wait.
pub fn read_all(index: &TopicIndex, wanted: &[(FetchKey, FetchWanted)], limits: ReadLimits) -> ReadResult {
    let mut result = ReadResult {
        partitions: Vec::with_capacity(wanted.len()),
        bytes_left: limits.bytes_max,
        ..Default::default()
    };
    let mut check_bytes_left = CHECK_HERE_BYTES_MAX;
    for (place, (key, want)) in wanted.iter().enumerate() {
        let partition = match find(index, key, limits.uses_topic_ids) {
            Ok(partition) => partition,
            Err(error) => {
                let read = failed(error, None);
                result.note(&read, limits.isolation);
                result.partitions.push(read);
                continue;
            }
        };
        let at_least_one = result.bytes == 0;
        let read = if result.from_disk.is_empty() {
            read_one(&partition, want, limits.isolation, result.bytes_left, at_least_one, look, None)
        } else {
            Err(MustLook { is_urgent: false })
        };
        let read = match read {
            Ok(read) => {
                let is_ready = read.region.as_ref().is_none_or(|region| {
                    let knows_aborted = read.aborted.is_none() || partition.view.knows_aborted(region);
                    let of_partition = read.limits.as_ref();
                    let always = limits.checks_always;
                    knows_aborted && is_ready(&partition, region, of_partition, always, &mut check_bytes_left)
                });
                if is_ready { Some(read) } else { None }
            }
            // Nothing of it would fit: nobody need look.
            Err(MustLook { is_urgent: false })
                if result.from_disk.is_empty() && result.bytes_left == 0 && !at_least_one =>
            {
                let aborted = (limits.isolation == Isolation::ReadCommitted).then(Vec::new);
                let of_partition = Some(partition.view.limits());
                Some(PartitionRead { aborted, ..failed(ErrorCode::None, of_partition) })
            }
            Err(MustLook { is_urgent }) => {
                result.is_urgent |= is_urgent;
                None
            }
        };
        match read {
            Some(read) => {
                result.note(&read, limits.isolation);
                result.partitions.push(read);
            }
            None => {
                result.from_disk.push(FromDisk { place, partition, want: want.clone() });
                result.partitions.push(failed(ErrorCode::None, None));
            }
        }
    }
    result
}

/// Reads what [`read_all`] left over, into `buffers` what lies cold, checks all of it, and tells the log of what
/// is corrupt. Blocks.
pub fn read_from_disk(
    buffers: &Arc<ReadBuffers>,
    mut result: ReadResult,
    isolation: Isolation,
) -> ReadResult {
    let mut buffers_left = BUFFERS_PER_REQUEST_MAX;
    for FromDisk { place, partition, want } in std::mem::take(&mut result.from_disk) {
        let (mut found, mut repaired) = (Vec::new(), Vec::new());
        let read = read_one(
            &partition,
            &want,
            isolation,
            result.bytes_left,
            result.bytes == 0,
            |Partition { view, .. }, from, up_to, bytes_max, at_least_one| {
                let pooled = if buffers_left > 0 { buffers.take() } else { None };
                let Some(mut pooled) = pooled else {
                    let region = view.read_checked(from, up_to, bytes_max, at_least_one, &mut found)?;
                    return Ok(region.map(|region| (region, None)));
                };
                let read =
                    view.read_into(from, up_to, bytes_max, at_least_one, pooled.buffer(), &mut found)?;
                Ok(read.map(|CheckedRead { region, place }| {
                    let bytes = place.map(|place| match region.len_bytes {
                        ..=COPY_BYTES_MAX => Bytes::copy_from_slice(pooled.buffer().bytes(place)),
                        _ => {
                            buffers_left -= 1;
                            pooled.into_bytes(place)
                        }
                    });
                    (region, bytes)
                }))
            },
            Some(&mut repaired),
        );
        found.iter().for_each(|corruption| report(&partition, corruption));
        for path in repaired {
            tracing::warn!(path = %path.display(), "aborted transactions were not listed: listed anew");
        }
        // Looked for and not found: as unreadable as before.
        let read = read.unwrap_or_else(|MustLook { .. }| failed(ErrorCode::KafkaStorageError, None));
        result.note(&read, isolation);
        result.partitions[place] = read;
    }
    result
}

fn report(partition: &Partition, Corruption { path, range }: &Corruption) {
    tracing::error!(
        topic = %partition.topic, partition = %partition.index, path = %path.display(),
        position = range.position, len_bytes = range.len_bytes(), offset = %range.offset,
        readable_from = %range.end_offset, cause = range.cause,
        "corrupt: these offsets are answered with CORRUPT_MESSAGE; seek behind them, or restore the file"
    );
}

/// The disk must be looked at where that may block.
struct MustLook {
    /// Batches are not where they should be: looking for them may take a while, waiting is over.
    is_urgent: bool,
}

fn look(
    partition: &Partition,
    from: Offset,
    up_to: LogPosition,
    bytes_max: u32,
    at_least_one: bool,
) -> Result<Option<Found>, ReadError> {
    let region = partition.view.read_as(Patience::OnlyMemory, from, up_to, bytes_max, at_least_one)?;
    Ok(region.map(|region| (region, None)))
}

/// A region, and what it holds if it was read past the page cache.
type Found = (FileRegion, Option<Bytes>);

fn read_one(
    partition: &Partition,
    want: &FetchWanted,
    isolation: Isolation,
    bytes_left: u64,
    at_least_one: bool,
    by: impl FnOnce(&Partition, Offset, LogPosition, u32, bool) -> Result<Option<Found>, ReadError>,
    repaired: Option<&mut Vec<PathBuf>>,
) -> Result<PartitionRead, MustLook> {
    if let Err(error) = check_leader_epoch(partition, want.current_leader_epoch) {
        return Ok(failed(error, None));
    }
    let limits = partition.view.limits();
    let mut read = PartitionRead {
        error: ErrorCode::None,
        limits: Some(limits),
        region: None,
        bytes: None,
        aborted: (isolation == Isolation::ReadCommitted).then(Vec::new),
        diverging: None,
    };
    if want.last_fetched_epoch >= 0 {
        let known = partition.view.end_offset_for_epoch(LeaderEpoch(want.last_fetched_epoch));
        if known.leader_epoch.0 < 0 || known.end_offset.0 < 0 {
            return Ok(failed(ErrorCode::OffsetOutOfRange, None));
        }
        if known.leader_epoch.0 < want.last_fetched_epoch || known.end_offset.0 < want.fetch_offset {
            read.diverging = Some(known);
            return Ok(read);
        }
    }
    let up_to = isolation.limit(&limits);
    // A negative limit of the client's reads as 0.
    let bytes_max = u64::try_from(want.bytes_max).unwrap_or(0).min(bytes_left);
    let bytes_max = u32::try_from(bytes_max).unwrap_or(u32::MAX);
    if want.fetch_offset < 0 {
        return Ok(failed(ErrorCode::OffsetOutOfRange, None));
    }
    let from = Offset(want.fetch_offset);
    match by(partition, from, up_to, bytes_max, at_least_one) {
        // A region of no bytes: the first batch exceeds what is left, and others were found before.
        Ok(found) => {
            (read.region, read.bytes) = found
                .filter(|(region, _)| region.len_bytes > 0)
                .map_or((None, None), |(region, bytes)| (Some(region), bytes));
        }
        Err(ReadError::Corrupt { .. }) => return Err(MustLook { is_urgent: true }),
        Err(error) if error.is_wait() => return Err(MustLook { is_urgent: false }),
        Err(error) => {
            let code = error_code(&error);
            if code == ErrorCode::KafkaStorageError {
                tracing::error!(topic = %partition.topic, partition = %partition.index, %error, "cannot read");
            }
            return Ok(failed(code, Some(limits).filter(|_| code != ErrorCode::OffsetOutOfRange)));
        }
    }
    if let (Some(aborted), Some(region)) = (&mut read.aborted, &read.region) {
        let patience = if repaired.is_some() { Patience::Waits } else { Patience::OnlyMemory };
        let checked = repaired
            .map_or(Ok(()), |repaired| partition.view.check_aborted(region, read.bytes.as_deref(), repaired));
        match checked.and_then(|()| partition.view.aborted_transactions_as(patience, from, region, up_to)) {
            Ok(found) => *aborted = found.iter().map(|txn| (txn.producer_id.0, txn.first_offset.0)).collect(),
            Err(ReadError::Corrupt { .. }) => return Err(MustLook { is_urgent: true }),
            Err(error) if error.is_wait() => return Err(MustLook { is_urgent: false }),
            Err(error) => return Ok(failed(error_code(&error), Some(limits))),
        }
    }
    Ok(read)
}

/// Fences a client that knows another leader epoch than this broker leads in (KIP-320).
pub fn check_leader_epoch(partition: &Partition, current_leader_epoch: i32) -> Result<(), ErrorCode> {
    let ours = partition.leader_epoch().0;
    match current_leader_epoch {
        -1 => Ok(()),
        theirs if theirs < ours => Err(ErrorCode::FencedLeaderEpoch),
        theirs if theirs > ours => Err(ErrorCode::UnknownLeaderEpoch),
        _ => Ok(()),
    }
}

fn failed(error: ErrorCode, limits: Option<Limits>) -> PartitionRead {
    PartitionRead { error, limits, region: None, bytes: None, aborted: None, diverging: None }
}

/// True if the region may be answered as it is: in memory, and checked.
fn is_ready(
    partition: &Partition,
    region: &FileRegion,
    limits: Option<&Limits>,
    checks_always: bool,
    check_bytes_left: &mut u64,
) -> bool {
    let is_recent = limits.is_some_and(|limits| {
        limits.end.segment_base == region.segment_base
            && u64::from(limits.end.position).saturating_sub(region.position) <= RECENT_BYTES
    });
    let is_checked = region.is_checked() && !checks_always;
    if is_recent && is_checked {
        return true;
    }
    let len = u64::from(region.len_bytes);
    match region.residency() {
        Residency::Cold => false,
        _ if is_checked => true,
        Residency::Hot if len <= *check_bytes_left => {
            *check_bytes_left -= len;
            if checks_always {
                region.forget_checked();
            }
            partition.view.check(region)
        }
        Residency::Hot | Residency::Unknown => false,
    }
}

fn error_code(error: &ReadError) -> ErrorCode {
    match error {
        ReadError::OffsetOutOfRange { .. } => ErrorCode::OffsetOutOfRange,
        ReadError::Io { .. } => ErrorCode::KafkaStorageError,
        // Clients stop at it and say so; a storage error they would ask again, silently and for ever.
        ReadError::Corrupt { .. } | ReadError::Quarantined { .. } => ErrorCode::CorruptMessage,
        ReadError::Truncated { .. } => ErrorCode::OffsetNotAvailable,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use arc_swap::ArcSwap;
    use klamm_cluster::config::Durability;
    use klamm_host::RealHost;
    use klamm_log::disk::MemoryDisk;

    use super::*;
    use crate::partition::registry::{LocalReplica, Topic};
    use crate::testing::{append_one, directory_on, partition_in};

    /// A follower takes over what it is told of the log's limits.
    #[test]
    fn what_is_refused_of_one_partition_says_nothing_of_another() {
        let (disk, host) = (MemoryDisk::new(), RealHost::new());
        let dir = directory_on(&disk);
        let partitions = [0, 1].map(|index| {
            let partition = partition_in(&dir, &disk, index, Durability::PageCache);
            append_one(&host, &partition, &Arc::default());
            partition
        });
        let id = partitions[0].topic_id;
        let mut index = TopicIndex::default();
        index.insert(Arc::new(Topic {
            name: "t".into(),
            id,
            is_internal: false,
            config: ArcSwap::default(),
            partitions: ArcSwap::from_pointee(partitions.map(LocalReplica::Open).to_vec()),
        }));
        let wanted = [0, 1].map(|partition| {
            let key = FetchKey { topic_id: id, topic: "t".into(), partition: PartitionIndex(partition) };
            let want = FetchWanted {
                fetch_offset: 0,
                bytes_max: 1 << 20,
                current_leader_epoch: -1,
                last_fetched_epoch: -1,
                log_start_offset: 0,
            };
            (key, want)
        });
        let limits = ReadLimits {
            isolation: Isolation::LogEnd,
            bytes_max: 1 << 20,
            uses_topic_ids: true,
            checks_always: false,
        };
        let mut result = read_all(&index, &wanted, limits);
        let bytes = result.bytes;
        result.refuse(0, ErrorCode::UnknownLeaderEpoch);
        let [refused, other] = &result.partitions[..] else { panic!("two") };
        assert_eq!(refused.error, ErrorCode::UnknownLeaderEpoch);
        assert!(refused.region.is_none() && result.is_urgent);
        assert!(
            other.region.is_some() && other.limits.is_some_and(|limits| limits.high_watermark.offset.0 == 1)
        );
        assert_eq!(result.bytes, bytes / 2);
    }
}
