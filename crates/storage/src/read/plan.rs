//! Determines what a fetch request reads, partition by partition, within the request's limits.
//!
//! A read locates regions of segment files and does not copy data that is in the page cache. Some reads are
//! deferred to [`read_from_disk`], which may block: those whose data or index is cold, and those whose data
//! came from the disk and has not been verified since. Every partition after a deferred one is deferred too,
//! because its byte budget depends on the earlier result. This module deliberately does not wait for new
//! records, which is the handler's job, and does not decode records.
//!
//! **Invariants:**
//! - Limits are loaded before segments.
//! - Nothing above the limit of the isolation level is returned.
//! - The first partition that has records returns at least one complete batch, however small the limits are.
//! - A returned region was written or verified by this process since it was last seen to be cold.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use klamm_log::disk::{BlockingMode, Residency};
use klamm_log::{CheckedRead, Corruption, EpochEnd, FileRegion, LogLimits, LogPosition, ReadError};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{LeaderEpoch, Offset, PartitionIndex, TopicId};

use super::buffers::{BUFFERS_PER_REQUEST_MAX, ReadBuffers};
use super::tally::Tally;
use crate::partition::Partition;
use crate::partition::registry::{PartitionUnavailable, Topic, TopicIndex};

/// Regions up to this size are copied into the response, which takes one system call less than `sendfile`. In
/// measurements, `sendfile` pays off from about 16 KiB.
pub const COPY_BYTES_MAX: u32 = 16 * 1024;
/// The most cached but unverified data per request that is verified on the calling thread. Verifying 1 MiB
/// takes about as long as sending it (0.1 ms).
const INLINE_CHECK_BYTES_MAX: u64 = 1024 * 1024;
/// A region this close to the end of the log is assumed to be in the page cache, unless the kernel shows otherwise.
const RECENT_BYTES: u64 = 8 * 1024 * 1024;

/// The most files that one request holds open by itself, while the process has too many open to keep more.
const OWN_FILES_MAX: usize = 32;

/// Identifies a partition, by topic ID from Fetch version 13 on and by topic name in earlier versions.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FetchKey {
    /// The topic's ID, if the request has one.
    pub topic_id: TopicId,
    /// The topic's name, if the request has one.
    pub topic: Arc<str>,
    /// The partition index.
    pub partition: PartitionIndex,
}

/// A client's fetch parameters for one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FetchParams {
    /// The offset to read from.
    pub fetch_offset: i64,
    /// The maximum number of bytes to return for this partition.
    pub bytes_max: i32,
    /// The leader epoch that the client knows, or -1 if it knows none (KIP-320).
    pub current_leader_epoch: i32,
    /// The epoch of the last record that the replica has, or -1 if it has none (KIP-595).
    pub last_fetched_epoch: i32,
    /// The follower's log start offset.
    pub log_start_offset: i64,
    /// True if only the partition's offsets are returned, because the reader is throttled or sent to another replica.
    pub omits_records: bool,
}

/// The offset up to which a reader may read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Isolation {
    /// Up to the high watermark.
    ReadUncommitted,
    /// Up to the last stable offset. The aborted transactions in the range are returned too.
    ReadCommitted,
    /// Up to the log end offset, as for Kafka's debugging consumer (replica ID -2).
    LogEnd,
}

/// The limits that apply to a whole request.
#[derive(Clone, Copy, Debug)]
pub struct ReadLimits {
    /// The isolation level.
    pub isolation: Isolation,
    /// The maximum number of bytes across all partitions.
    pub bytes_max: u64,
    /// True if the request identifies topics by ID.
    pub uses_topic_ids: bool,
    /// True for `klamm.fetch.check.crcs=always`, which verifies data even if it was verified before.
    pub checks_always: bool,
    /// The replicas that may serve the request.
    pub replicas: ServingReplicas,
}

/// The replicas that may serve a request. The leader always may.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServingReplicas {
    /// No follower.
    Leader,
    /// The in-sync followers, except for former leaders, which consumers reach through stale metadata.
    InSyncExceptFormerLeaders,
    /// The in-sync followers (KIP-392).
    InSync,
    /// Every follower.
    All,
}

/// The result of reading one partition.
#[derive(Debug)]
pub struct PartitionRead {
    /// The error that prevented the read, if any.
    pub error: ErrorCode,
    /// The partition's limits when it was read.
    pub limits: Option<LogLimits>,
    /// The file region that holds the records.
    pub region: Option<FileRegion>,
    /// The region's contents, if it was read with direct I/O. Records from remote storage have no region.
    pub bytes: Option<Bytes>,
    /// The records in the region, for the metrics.
    pub tally: Option<Tally>,
    /// The aborted transactions as (producer ID, first offset), for `read_committed`.
    pub aborted: Option<Vec<(i64, i64)>>,
    /// The point at which the reader's log diverges from this one.
    pub diverging: Option<EpochEnd>,
}

/// Complete and verified batches from remote storage.
#[derive(Clone, Debug, Default)]
pub struct RemoteRecords {
    /// The batches.
    pub bytes: Bytes,
    /// The number of offsets that they span.
    pub offset_count: u64,
    /// The aborted transactions as (producer ID, first offset), for `read_committed`.
    pub aborted: Option<Vec<(i64, i64)>>,
}

/// The result of reading all partitions of a request.
#[derive(Default)]
pub struct ReadResult {
    /// The result for each partition, in request order.
    pub partitions: Vec<PartitionRead>,
    /// The total number of bytes found.
    pub bytes: u64,
    /// True if the response must be sent immediately, because of an error, a diverging epoch, or more records
    /// in a newer segment.
    pub is_urgent: bool,
    /// The number of unknown partitions. As in Kafka, they do not make the response urgent, because a
    /// consumer with a deleted topic in its assignment would then fetch in a tight loop.
    pub unknown_count: usize,
    /// The partitions that must be read from disk or verified before the response is sent.
    pub from_disk: Vec<DeferredRead>,
    /// The request's remaining byte budget.
    pub bytes_left: u64,
    /// True if a partition has `OFFSET_MOVED_TO_TIERED_STORAGE`. Consumers get its records from remote storage instead.
    pub has_remote: bool,
}

/// A partition read that is deferred to a thread that may block.
#[derive(Clone)]
pub struct DeferredRead {
    /// The partition's position in the request.
    position: usize,
    partition: Arc<Partition>,
    params: FetchParams,
}

impl ReadResult {
    /// Replaces the result of the partition at `position` with an error, and makes the response urgent.
    pub fn reject(&mut self, position: usize, error: ErrorCode) {
        self.from_disk.retain(|deferred| deferred.position != position);
        let read = std::mem::replace(&mut self.partitions[position], failed(error, None));
        self.bytes -= read.region.map_or(0, |region| u64::from(region.len_bytes));
        self.is_urgent = true;
    }

    /// Returns whether no partition before `position` has records.
    pub fn is_empty_before(&self, position: usize) -> bool {
        self.partitions[..position].iter().all(|read| read.region.is_none() && read.bytes.is_none())
    }

    /// Removes the records of all partitions.
    pub fn clear_records(&mut self) {
        self.bytes = 0;
        for read in &mut self.partitions {
            read.region = None;
            read.bytes = None;
            read.tally = None;
            read.aborted.iter_mut().for_each(Vec::clear);
        }
    }

    /// Sets the result of the partition at `position` to records from remote storage.
    pub fn add_remote(&mut self, position: usize, partition: &Partition, records: RemoteRecords) {
        let size_bytes = records.bytes.len() as u64;
        self.bytes += size_bytes;
        let read = &mut self.partitions[position];
        read.error = ErrorCode::None;
        read.tally = Some(Tally::exact(partition, records.offset_count, size_bytes));
        read.bytes = Some(records.bytes).filter(|bytes| !bytes.is_empty());
        read.aborted = records.aborted;
    }

    /// Removes the incomplete batch at the end of the records at `position`, which the reader would discard.
    pub fn drop_partial_batch(&mut self, position: usize) {
        let PartitionRead { region: Some(region), bytes, .. } = &mut self.partitions[position] else {
            return;
        };
        let len_before = region.len_bytes;
        region.drop_partial_batch(bytes.as_deref());
        self.bytes -= u64::from(len_before - region.len_bytes);
        if let Some(bytes) = bytes {
            bytes.truncate(region.len_bytes as usize);
        }
    }

    /// Adds one partition's result to the totals.
    fn account_for(&mut self, read: &PartitionRead, isolation: Isolation) {
        let len = read.region.as_ref().map_or(0, |region| u64::from(region.len_bytes));
        self.bytes += len;
        self.bytes_left = self.bytes_left.saturating_sub(len);

        if read.error == ErrorCode::OffsetMovedToTieredStorage && !self.has_remote {
            // Local partitions are read first, and must leave some of the budget.
            self.has_remote = true;
            self.bytes_left /= 2;
        }

        let is_unknown = matches!(read.error, ErrorCode::UnknownTopicOrPartition | ErrorCode::UnknownTopicId);
        self.unknown_count += usize::from(is_unknown);

        let has_newer_segment = match (&read.region, &read.limits) {
            (Some(region), Some(limits)) => region.segment_base < isolation.limit(limits).segment_base,
            _ => false,
        };
        let needs_client_action = read.error != ErrorCode::None && !is_unknown || read.diverging.is_some();
        self.is_urgent |= needs_client_action || has_newer_segment;
    }
}

impl Isolation {
    /// Returns the log position up to which this isolation level may read.
    pub fn limit(self, limits: &LogLimits) -> LogPosition {
        match self {
            Self::ReadUncommitted => limits.high_watermark,
            Self::ReadCommitted => limits.last_stable,
            Self::LogEnd => limits.end,
        }
    }
}

/// Returns whether copying a region into the response is cheaper than sending it from its file.
pub fn is_worth_copying(region: &FileRegion) -> bool {
    region.len_bytes <= COPY_BYTES_MAX
}

/// Looks up the partition that a key identifies, if this node may serve a request with these limits.
pub fn find(index: &TopicIndex, key: &FetchKey, limits: ReadLimits) -> Result<Arc<Partition>, ErrorCode> {
    let topic = if limits.uses_topic_ids {
        index.by_id(key.topic_id).ok_or(ErrorCode::UnknownTopicId)?
    } else {
        index.by_name(&key.topic).ok_or(ErrorCode::UnknownTopicOrPartition)?
    };

    let partition = topic.serving_replica(key.partition).map_err(PartitionUnavailable::error_code)?;
    let may_serve = partition.is_leader()
        || match limits.replicas {
            ServingReplicas::Leader => false,
            ServingReplicas::InSyncExceptFormerLeaders => {
                partition.is_in_isr() && partition.last_led_epoch().0 < 0
            }
            ServingReplicas::InSync => partition.is_in_isr(),
            ServingReplicas::All => true,
        };
    if may_serve { Ok(partition) } else { Err(ErrorCode::NotLeaderOrFollower) }
}

/// Reads all partitions as far as that is possible without blocking.
pub fn read_all(index: &TopicIndex, requested: &[(FetchKey, FetchParams)], limits: ReadLimits) -> ReadResult {
    let mut result = ReadResult {
        partitions: Vec::with_capacity(requested.len()),
        bytes_left: limits.bytes_max,
        ..Default::default()
    };
    let mut check_bytes_left = INLINE_CHECK_BYTES_MAX;

    for (position, (key, params)) in requested.iter().enumerate() {
        let read = match find(index, key, limits) {
            Err(error) => failed(error, None),
            Ok(partition) => match read_inline(&partition, params, limits, &result, &mut check_bytes_left) {
                Ok(read) => read,
                Err(NeedsDiskRead { is_urgent }) => {
                    result.is_urgent |= is_urgent;
                    result.from_disk.push(DeferredRead { position, partition, params: params.clone() });
                    // `read_from_disk` replaces this placeholder.
                    result.partitions.push(failed(ErrorCode::None, None));
                    continue;
                }
            },
        };

        result.account_for(&read, limits.isolation);
        result.partitions.push(read);
    }
    result
}

/// Reads one partition on the calling thread, within the budget that the `earlier` partitions have left.
fn read_inline(
    partition: &Partition,
    params: &FetchParams,
    limits: ReadLimits,
    earlier: &ReadResult,
    check_bytes_left: &mut u64,
) -> Result<PartitionRead, NeedsDiskRead> {
    // After a deferred read, the remaining budget is unknown.
    if !earlier.from_disk.is_empty() {
        return Err(NeedsDiskRead { is_urgent: false });
    }

    let ReadLimits { isolation, checks_always, .. } = limits;
    let bytes_left = earlier.bytes_left;
    let at_least_one = earlier.bytes == 0;
    let read = match read_one(partition, params, isolation, bytes_left, at_least_one, read_cached, None) {
        // Nothing more fits into the response, so there is no need to read from disk.
        Err(NeedsDiskRead { is_urgent: false }) if bytes_left == 0 && !at_least_one => {
            without_records(partition.view.limits(), isolation)
        }
        read => read?,
    };

    let Some(region) = &read.region else { return Ok(read) };
    let has_checked_aborted = read.aborted.is_none() || partition.view.has_checked_aborted(region);
    if has_checked_aborted
        && is_ready(partition, region, read.limits.as_ref(), checks_always, check_bytes_left)
    {
        Ok(read)
    } else {
        Err(NeedsDiskRead { is_urgent: false })
    }
}

/// Performs the reads that [`read_all`] deferred, using `buffers` for cold data. Verifies all data and logs
/// any corruption. This blocks.
pub fn read_from_disk(
    buffers: &Arc<ReadBuffers>,
    mut result: ReadResult,
    isolation: Isolation,
) -> ReadResult {
    let mut buffers_left = BUFFERS_PER_REQUEST_MAX;
    let mut own_file_count = 0;
    for DeferredRead { position, partition, mut params } in
        in_fair_order(std::mem::take(&mut result.from_disk))
    {
        if own_file_count == OWN_FILES_MAX {
            // The reader gets the other partitions' records with its next requests.
            params.omits_records = true;
            result.is_urgent = true;
        }

        let mut corruptions = Vec::new();
        let mut repaired = Vec::new();

        let read_verified = |Partition { view, .. }: &Partition, from, up_to, bytes_max, at_least_one| {
            let pooled = if buffers_left > 0 { buffers.take() } else { None };
            let Some(mut pooled) = pooled else {
                let region = view.read_checked(from, up_to, bytes_max, at_least_one, &mut corruptions)?;
                return Ok(region.map(|region| (region, None)));
            };

            let read =
                view.read_into(from, up_to, bytes_max, at_least_one, pooled.buffer(), &mut corruptions)?;
            let Some(CheckedRead { region, buffer_range }) = read else { return Ok(None) };
            let bytes = match buffer_range {
                None => None,
                // A small region is copied, which returns the buffer to the pool.
                Some(range) if region.len_bytes <= COPY_BYTES_MAX => {
                    Some(Bytes::copy_from_slice(pooled.buffer().bytes(range)))
                }
                Some(range) => {
                    buffers_left -= 1;
                    Some(pooled.into_bytes(range))
                }
            };
            Ok(Some((region, bytes)))
        };
        let at_least_one = result.bytes == 0;
        let read = read_one(
            &partition,
            &params,
            isolation,
            result.bytes_left,
            at_least_one,
            read_verified,
            Some(&mut repaired),
        );

        for corruption in &corruptions {
            log_corruption(&partition, corruption);
        }
        for path in repaired {
            tracing::warn!(path = %path.display(), "rebuilt a transaction index that was missing aborted transactions");
        }

        // If even the blocking read did not find the batches, report a storage error.
        let read = read.unwrap_or_else(|NeedsDiskRead { .. }| failed(ErrorCode::KafkaStorageError, None));
        own_file_count += usize::from(read.region.as_ref().is_some_and(|region| !region.file.is_open()));
        result.account_for(&read, isolation);
        result.partitions[position] = read;
    }
    result
}

/// Begins at another partition each time if only some may be read. A client may always list them in the same order.
fn in_fair_order(mut reads: Vec<DeferredRead>) -> Vec<DeferredRead> {
    if reads.len() > OWN_FILES_MAX && reads[0].partition.view.has_many_open_files() {
        let start = reads[0].partition.dir().node.next_read_start.fetch_add(OWN_FILES_MAX, Ordering::Relaxed)
            % reads.len();
        reads.rotate_left(start);
    }
    reads
}

fn log_corruption(partition: &Partition, Corruption { path, range }: &Corruption) {
    tracing::error!(
        topic = %partition.topic, partition = %partition.index, path = %path.display(),
        position = range.position, len_bytes = range.len_bytes(), offset = %range.offset,
        readable_from = %range.end_offset, cause = range.cause,
        "found corrupt data, which cannot be read until it is repaired from another replica or a backup"
    );
    partition.report_corruption();
}

/// Indicates that the read must be repeated on a thread that may block.
struct NeedsDiskRead {
    /// True if batches are not where they should be. Locating them may take a while, so the fetch stops
    /// waiting.
    is_urgent: bool,
}

fn read_cached(
    partition: &Partition,
    from: Offset,
    up_to: LogPosition,
    bytes_max: u32,
    at_least_one: bool,
) -> Result<Option<RegionData>, ReadError> {
    let region =
        partition.view.read_with_mode(BlockingMode::NonBlocking, from, up_to, bytes_max, at_least_one)?;
    Ok(region.map(|region| (region, None)))
}

/// A region, and its contents if it was read with direct I/O.
type RegionData = (FileRegion, Option<Bytes>);

/// Reads one partition with `read_region`. A caller that may block passes `repaired`, which collects the paths of
/// the transaction indexes that had to be rebuilt.
fn read_one(
    partition: &Partition,
    params: &FetchParams,
    isolation: Isolation,
    bytes_left: u64,
    at_least_one: bool,
    read_region: impl FnOnce(&Partition, Offset, LogPosition, u32, bool) -> Result<Option<RegionData>, ReadError>,
    repaired: Option<&mut Vec<PathBuf>>,
) -> Result<PartitionRead, NeedsDiskRead> {
    if let Err(error) = check_leader_epoch(partition, params.current_leader_epoch) {
        return Ok(failed(error, None));
    }

    let limits = partition.view.limits();
    let mut read = without_records(limits, isolation);

    // A reader whose log has diverged gets no records, only the point to truncate to (KIP-595).
    if params.last_fetched_epoch >= 0 {
        let epoch_end = partition.view.end_offset_for_epoch(LeaderEpoch(params.last_fetched_epoch));
        if epoch_end.leader_epoch.0 < 0 || epoch_end.end_offset.0 < 0 {
            return Ok(failed(ErrorCode::OffsetOutOfRange, None));
        }
        if epoch_end.leader_epoch.0 < params.last_fetched_epoch
            || epoch_end.end_offset.0 < params.fetch_offset
        {
            read.diverging = Some(epoch_end);
            return Ok(read);
        }
    }

    if params.omits_records {
        return Ok(read);
    }

    if params.fetch_offset < 0 {
        return Ok(failed(ErrorCode::OffsetOutOfRange, None));
    }

    let from = Offset(params.fetch_offset);
    let up_to = isolation.limit(&limits);
    // A negative limit from the client is treated as 0.
    let bytes_max = u64::try_from(params.bytes_max).unwrap_or(0).min(bytes_left);
    let bytes_max = u32::try_from(bytes_max).unwrap_or(u32::MAX);
    match read_region(partition, from, up_to, bytes_max, at_least_one) {
        // An empty region means that the first batch exceeds the remaining budget and that an earlier
        // partition already returned records.
        Ok(found) => {
            if let Some((region, bytes)) = found.filter(|(region, _)| region.len_bytes > 0) {
                read.tally = Some(Tally::new(partition, &region, up_to));
                read.region = Some(region);
                read.bytes = bytes;
            }
        }
        Err(error) => {
            defer_if_disk_may_help(partition, &error)?;

            let code = report(partition, &error, isolation);
            if matches!(error, ReadError::Io { .. }) {
                tracing::error!(topic = %partition.topic, partition = %partition.index, %error, "cannot read the partition");
            }
            return Ok(failed(code, (code != ErrorCode::OffsetOutOfRange).then_some(limits)));
        }
    }

    if let (Some(aborted), Some(region)) = (&mut read.aborted, &read.region) {
        match find_aborted(partition, from, up_to, region, read.bytes.as_deref(), repaired) {
            Ok(transactions) => *aborted = transactions,
            Err(error) => {
                defer_if_disk_may_help(partition, &error)?;
                return Ok(failed(report(partition, &error, isolation), Some(limits)));
            }
        }
    }
    Ok(read)
}

/// Returns the aborted transactions that overlap `region`, as (producer ID, first offset).
fn find_aborted(
    Partition { view, .. }: &Partition,
    from: Offset,
    up_to: LogPosition,
    region: &FileRegion,
    contents: Option<&[u8]>,
    repaired: Option<&mut Vec<PathBuf>>,
) -> Result<Vec<(i64, i64)>, ReadError> {
    let blocking_mode = if repaired.is_some() { BlockingMode::Blocking } else { BlockingMode::NonBlocking };
    if let Some(repaired) = repaired {
        view.check_aborted(region, contents, repaired)?;
    }

    let transactions = view.aborted_transactions_with_mode(blocking_mode, from, region, up_to)?;
    Ok(transactions.iter().map(|aborted| (aborted.producer_id.0, aborted.first_offset.0)).collect())
}

/// Defers a read that found cold data, or corrupt data that a verified read can quarantine.
fn defer_if_disk_may_help(partition: &Partition, error: &ReadError) -> Result<(), NeedsDiskRead> {
    if matches!(error, ReadError::Corrupt { .. }) {
        partition.report_read_error(error);
        return Err(NeedsDiskRead { is_urgent: true });
    }
    if error.would_block() { Err(NeedsDiskRead { is_urgent: false }) } else { Ok(()) }
}

/// Returns a partition that this node leads in the client's epoch. As in Kafka, a follower checks the epoch too.
pub fn leader_in_epoch(
    topic: &Topic,
    index: PartitionIndex,
    current_leader_epoch: i32,
) -> Result<Arc<Partition>, ErrorCode> {
    let partition = topic.serving_replica(index).map_err(PartitionUnavailable::error_code)?;
    check_leader_epoch(&partition, current_leader_epoch)?;
    if partition.is_leader() { Ok(partition) } else { Err(ErrorCode::NotLeaderOrFollower) }
}

/// Fences a client whose leader epoch differs from this broker's (KIP-320).
pub fn check_leader_epoch(partition: &Partition, current_leader_epoch: i32) -> Result<(), ErrorCode> {
    let ours = partition.leader_epoch().0;
    match current_leader_epoch {
        -1 => Ok(()),
        theirs if theirs < ours => Err(ErrorCode::FencedLeaderEpoch),
        theirs if theirs > ours => Err(ErrorCode::UnknownLeaderEpoch),
        _ => Ok(()),
    }
}

fn failed(error: ErrorCode, limits: Option<LogLimits>) -> PartitionRead {
    PartitionRead { error, limits, region: None, bytes: None, tally: None, aborted: None, diverging: None }
}

fn without_records(limits: LogLimits, isolation: Isolation) -> PartitionRead {
    let aborted = (isolation == Isolation::ReadCommitted).then(Vec::new);
    PartitionRead { aborted, ..failed(ErrorCode::None, Some(limits)) }
}

/// Returns true if the region can be sent as it is, because it is in memory and verified.
fn is_ready(
    partition: &Partition,
    region: &FileRegion,
    limits: Option<&LogLimits>,
    checks_always: bool,
    check_bytes_left: &mut u64,
) -> bool {
    let is_recent = limits.is_some_and(|limits| {
        limits.end.segment_base == region.segment_base
            && u64::from(limits.end.position).saturating_sub(region.position) <= RECENT_BYTES
    });
    let is_checked = region.is_checked() && !checks_always;
    if is_recent && is_checked {
        // The first header was just read without blocking, but a quiet log's later pages may have been evicted.
        return !region.is_partly_cached();
    }

    let len = u64::from(region.len_bytes);
    match region.residency() {
        Residency::Cold => false,
        _ if is_checked => true,
        Residency::Hot if len <= *check_bytes_left => {
            *check_bytes_left -= len;
            if checks_always {
                region.mark_unchecked();
            }
            partition.view.check_in_memory(region)
        }
        Residency::Hot | Residency::Unknown => false,
    }
}

/// Reports a failed read to its partition, and returns the reader's error.
fn report(partition: &Partition, error: &ReadError, isolation: Isolation) -> ErrorCode {
    partition.report_read_error(error);
    match error {
        // Consumers retry this error, so they do not notice a repair.
        ReadError::Hole(_) if isolation != Isolation::LogEnd => ErrorCode::KafkaStorageError,
        ReadError::Quarantined { .. } if isolation != Isolation::LogEnd && partition.expects_repair() => {
            ErrorCode::KafkaStorageError
        }
        ReadError::OffsetOutOfRange { .. } => ErrorCode::OffsetOutOfRange,
        ReadError::Tiered { .. } => ErrorCode::OffsetMovedToTieredStorage,
        ReadError::Io { .. } => ErrorCode::KafkaStorageError,
        // Clients stop and report this error, whereas they would silently retry a storage error forever.
        ReadError::Corrupt { .. } | ReadError::Quarantined { .. } | ReadError::Hole(_) => {
            ErrorCode::CorruptMessage
        }
        ReadError::Truncated { .. } => ErrorCode::OffsetNotAvailable,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use arc_swap::ArcSwap;
    use klamm_cluster::config::Durability;
    use klamm_host::Host;
    use klamm_log::disk::{Disk, MemoryDisk, OpenMode};

    use super::*;
    use crate::partition::registry::{LocalReplica, Topic};
    use crate::testing::{append_one, directory_on, partition_in};

    const LIMITS: ReadLimits = ReadLimits {
        isolation: Isolation::LogEnd,
        bytes_max: 1 << 20,
        uses_topic_ids: true,
        checks_always: false,
        replicas: ServingReplicas::Leader,
    };

    /// Creates a topic with one record in each partition, and a request for them all.
    fn topic_with_records(disk: &MemoryDisk, count: i32) -> (TopicIndex, Vec<(FetchKey, FetchParams)>) {
        let host = Host::real();
        let dir = directory_on(disk);
        let partitions = Vec::from_iter((0..count).map(|index| {
            let partition = partition_in(&dir, disk, index, Durability::PageCache);
            append_one(&host, &partition, &Arc::default());
            partition
        }));
        let id = partitions[0].topic_id;
        let mut index = TopicIndex::default();
        index.insert(Arc::new(Topic {
            name: "t".into(),
            id,
            is_internal: false,
            headers_sampled_at_ms: 0.into(),
            config: ArcSwap::default(),
            partitions: ArcSwap::from_pointee(partitions.into_iter().map(LocalReplica::Open).collect()),
        }));

        let requested = (0..count).map(|partition| {
            let key = FetchKey { topic_id: id, topic: "t".into(), partition: PartitionIndex(partition) };
            let params = FetchParams {
                fetch_offset: 0,
                bytes_max: 1 << 20,
                current_leader_epoch: -1,
                last_fetched_epoch: -1,
                log_start_offset: 0,
                omits_records: false,
            };
            (key, params)
        });
        (index, requested.collect())
    }

    #[test]
    fn with_too_many_open_files_a_fetch_holds_few_and_the_partitions_take_turns() {
        let disk = MemoryDisk::new();
        disk.set_many_open_files(true);
        let (index, requested) = topic_with_records(&disk, 80);

        let mut served = std::collections::BTreeSet::new();
        for _ in 0..3 {
            let result =
                read_from_disk(&Arc::default(), read_all(&index, &requested, LIMITS), LIMITS.isolation);
            let with_records =
                Vec::from_iter((0..80).filter(|position| result.partitions[*position].region.is_some()));
            assert!(with_records.len() == OWN_FILES_MAX && result.is_urgent, "{with_records:?}");
            served.extend(with_records);
        }
        assert_eq!(served.len(), 80);
    }

    #[test]
    fn partly_evicted_end_of_a_quiet_log_is_read_from_disk() {
        let disk = MemoryDisk::new();
        let (index, requested) = topic_with_records(&disk, 1);
        let partition = find(&index, &requested[0].0, LIMITS).unwrap();
        (0..150).for_each(|_| _ = append_one(&Host::real(), &partition, &Arc::default()));
        assert!(read_all(&index, &requested, LIMITS).from_disk.is_empty());

        let path = partition.view.load().1[0].file().path().to_owned();
        disk.evict(&path);
        disk.open(&path, OpenMode::Read).unwrap().read_at(&mut [0; 8192], 0).unwrap();
        assert_eq!(read_all(&index, &requested, LIMITS).from_disk.len(), 1);
    }

    /// This matters because a follower adopts the log limits in the response.
    #[test]
    fn rejecting_one_partition_does_not_affect_another() {
        let (index, requested) = topic_with_records(&MemoryDisk::new(), 2);
        let mut result = read_all(&index, &requested, LIMITS);
        let bytes = result.bytes;
        result.reject(0, ErrorCode::UnknownLeaderEpoch);

        let [rejected, other] = &result.partitions[..] else { panic!("expected two partitions") };
        assert_eq!(rejected.error, ErrorCode::UnknownLeaderEpoch);
        assert!(rejected.region.is_none() && result.is_urgent);
        assert!(
            other.region.is_some() && other.limits.is_some_and(|limits| limits.high_watermark.offset.0 == 1)
        );
        assert_eq!(result.bytes, bytes / 2);
    }
}
