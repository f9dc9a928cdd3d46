//! Completes a fetch with the records that are only in remote storage.
//!
//! A slow store delays a response by at most `remote.fetch.max.wait.ms`, and not at all if another partition has records. A read
//! that is not waited for goes on, and the next fetch gets its result.

use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, select_all};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::Offset;
use klamm_protocol::time::MonoMs;
use klamm_storage::partition::Partition;
use klamm_storage::read::plan::{self, FetchKey, FetchParams, Isolation, ReadLimits, ReadResult};
use klamm_storage::read::span::{SpanRead, SpanRequest};
use klamm_util::sync::Poison;

use super::context::Remote;
use super::read::ReadOptions;
use crate::broker::Broker;
use crate::broker::remote_storage::kept_reads::{ReadKey, ReadOutcome};

/// The size limit for the remote records of one response. Unlike local ones, they are sent from memory.
const RESPONSE_BYTES_MAX: u64 = 8 << 20;
/// How many partitions of one fetch are read. The others take their turn later.
const PARTITIONS_MAX: usize = 16;
/// A response is divided among at most this many partitions, so that each can use the whole block that it has loaded.
const SHARES_MAX: usize = 8;
/// How long the same partitions keep their turn. Their loads must be able to finish, and be found by a later fetch.
const TURN_MS: u64 = 2_000;

/// Returns when a wait for remote storage that starts now must end.
pub(crate) fn deadline(broker: &Broker) -> MonoMs {
    broker
        .host
        .mono()
        .plus_ms(broker.config_layers.load().integer("remote.fetch.max.wait.ms").map_or(0, i64::unsigned_abs))
}

/// Replaces every `OFFSET_MOVED_TO_TIERED_STORAGE` in a consumer's result with records, another error, or nothing.
pub(crate) async fn complete(
    broker: &Arc<Broker>,
    requested: &[(FetchKey, FetchParams)],
    limits: ReadLimits,
    result: &mut ReadResult,
) {
    let Some(remote) = &Remote::of(broker) else { return };
    let mut positions = Vec::new();
    for (position, read) in result.partitions.iter_mut().enumerate() {
        if read.error == ErrorCode::OffsetMovedToTieredStorage {
            read.error = ErrorCode::None;
            positions.push(position);
        }
    }
    let bytes_max = limits.bytes_max.min(result.bytes + RESPONSE_BYTES_MAX);
    let mut reads =
        choose_reads(remote, requested, limits, positions, bytes_max.saturating_sub(result.bytes));
    let Some(first_position) = reads.iter().map(|read| read.position).min() else { return };

    let deadline = deadline(broker);
    while result.bytes < bytes_max || result.is_empty_before(first_position + 1) {
        let finished = if result.bytes > 0 {
            next_finished(&mut reads).now_or_never()
        } else {
            // Errors do not end the wait, because the client would retry in a tight loop.
            tokio::select! { biased;
                finished = next_finished(&mut reads) => Some(finished),
                () = broker.host.sleep_until(deadline) => None,
            }
        };
        let Some((read, outcome)) = finished else { break };

        match outcome {
            Ok(records)
                if result.bytes > 0 && result.bytes + records.bytes.len() as u64 > limits.bytes_max =>
            {
                // The first partition with records gets a batch, as on a local read. It could otherwise starve.
                if !result.is_empty_before(read.position) || records.bytes.is_empty() {
                    continue;
                }
                result.clear_records();
                result.add_remote(read.position, &read.partition, records);
            }
            Ok(records) => result.add_remote(read.position, &read.partition, records),
            Err(error) => result.partitions[read.position].error = error,
        }
        remote.storage.kept_reads.lock().unpoisoned().remove(&read.key);
    }
    reads.into_iter().for_each(|read| read.keep(remote));
}

/// The remote read of one partition of a fetch.
struct Read {
    position: usize,
    partition: Arc<Partition>,
    key: ReadKey,
    bytes_max: u64,
    outcome: BoxFuture<'static, ReadOutcome>,
}

impl Read {
    /// Lets the read finish for the next fetch.
    fn keep(self, remote: &Remote) {
        let Self { key, bytes_max, outcome, .. } = self;
        let reserved = remote.storage.kept_reads.lock().unpoisoned().reserve(key, bytes_max, remote.now());
        let Some(sender) = reserved else {
            // One poll starts a load into the cache.
            return drop(outcome.now_or_never());
        };

        let storage = remote.storage.clone();
        remote.broker.host.spawn_isolated("remote fetch", async move {
            let outcome = outcome.await;
            // Any other error may have passed by the next fetch.
            if outcome.as_ref().is_err_and(|error| *error != ErrorCode::CorruptMessage) {
                storage.kept_reads.lock().unpoisoned().remove(&key);
            }
            sender.send_replace(Some(outcome));
        });
    }
}

/// Prepares the reads of a limited number of partitions. Those that an earlier fetch has started come first.
fn choose_reads(
    remote: &Remote,
    requested: &[(FetchKey, FetchParams)],
    limits: ReadLimits,
    mut positions: Vec<usize>,
    bytes_left: u64,
) -> Vec<Read> {
    // With more partitions, what is read ahead would be evicted before its turn.
    let reads_ahead = positions.len() <= PARTITIONS_MAX;
    if !reads_ahead {
        // Clients reorder their partitions between fetches.
        positions.sort_by_key(|position| &requested[*position].0);
        let first = (remote.now().0 / TURN_MS) as usize * PARTITIONS_MAX % positions.len();
        positions.rotate_left(first);
    }

    let mut candidates = Vec::from_iter(positions.into_iter().filter_map(|position| {
        let (key, params) = &requested[position];
        let partition = plan::find(&remote.broker.topics.load(), key, limits).ok()?;
        let key = ReadKey {
            partition: (partition.topic_id, partition.index),
            generation: partition.view.generation(),
            offset: Offset(params.fetch_offset),
            bytes_max: params.bytes_max,
            is_read_committed: limits.isolation == Isolation::ReadCommitted,
        };
        Some((position, partition, key, remote.storage.kept_reads.lock().unpoisoned().get(&key)))
    }));
    candidates.sort_by_key(|(.., kept)| kept.is_none());
    candidates.truncate(PARTITIONS_MAX);

    let share_bytes = bytes_left / candidates.len().clamp(1, SHARES_MAX) as u64;
    let mut reads = Vec::new();
    for (position, partition, key, kept) in candidates {
        let bytes_max = u64::try_from(key.bytes_max).unwrap_or(0).min(share_bytes);
        let remote = remote.clone();
        let source = partition.clone();
        let outcome = Box::pin(async move {
            let Some(mut kept) = kept else {
                let options = ReadOptions { bytes_max, isolation: limits.isolation, reads_ahead };
                return remote.read(&source, key.offset..Offset(i64::MAX), options).await;
            };
            let outcome = tokio::task::unconstrained(kept.wait_for(Option::is_some)).await;
            outcome.ok().and_then(|outcome| outcome.clone()).unwrap_or(Err(ErrorCode::KafkaStorageError))
        });
        reads.push(Read { position, partition, key, bytes_max, outcome });
    }
    reads
}

/// Removes the first read that finishes.
async fn next_finished(reads: &mut Vec<Read>) -> (Read, ReadOutcome) {
    if reads.is_empty() {
        return std::future::pending().await;
    }
    let (outcome, index, _) = select_all(reads.iter_mut().map(|read| &mut read.outcome)).await;
    (reads.remove(index), outcome)
}

/// Reads a span for a share group. Returns `None` if the records are not available yet.
pub(crate) async fn read_span(
    broker: &Arc<Broker>,
    request: &SpanRequest,
    deadline: MonoMs,
) -> Option<SpanRead> {
    let remote = Remote::of(broker)?;
    let SpanRequest { partition, offsets, limits } = request;
    let read = async {
        let options = ReadOptions {
            bytes_max: limits.bytes_max.min(RESPONSE_BYTES_MAX),
            isolation: limits.isolation,
            reads_ahead: true,
        };
        let mut read = remote.read(partition, offsets.clone(), options).await;
        if read.as_ref().is_ok_and(|records| records.bytes.is_empty()) {
            // The offsets lie in a gap, and the group needs the batch after it.
            read = remote
                .read(partition, offsets.start..Offset(i64::MAX), ReadOptions { bytes_max: 0, ..options })
                .await;
        }

        match read {
            Ok(records) if records.bytes.is_empty() => Ok(None),
            Ok(records) => request.scan_remote(records),
            // These errors are transient, so the member only sees a delay.
            Err(ErrorCode::ReplicaNotAvailable | ErrorCode::KafkaStorageError) => {
                std::future::pending().await
            }
            Err(error) => Err(error),
        }
    };

    tokio::select! { biased;
        read = read => Some(read),
        () = broker.host.sleep_until(deadline) => None,
    }
}
