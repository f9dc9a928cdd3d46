//! Completes a fetch with the records that are only in remote storage.
//!
//! A slow store delays a response by at most `remote.fetch.max.wait.ms`, and not at all if another partition has records.

use std::sync::Arc;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use klamm_host::Host;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::Offset;
use klamm_protocol::time::MonoMs;
use klamm_storage::read::plan::{self, FetchKey, FetchParams, ReadLimits, ReadResult};
use klamm_storage::read::span::{SpanRead, SpanRequest};

use super::context::Remote;
use crate::broker::Broker;

/// The size limit for the remote records of one response. Unlike local ones, they are sent from memory.
const RESPONSE_BYTES_MAX: u64 = 8 << 20;
/// How many partitions of one fetch are read. The others take their turn later.
const PARTITIONS_MAX: usize = 16;
/// How long the same partitions keep their turn. Their loads must be able to finish, and be found by a later fetch.
const TURN_MS: u64 = 2_000;

/// Returns when a wait for remote storage that starts now must end.
pub(crate) fn deadline<H: Host>(broker: &Broker<H>) -> MonoMs {
    broker
        .host
        .mono()
        .plus_ms(broker.config_layers.load().integer("remote.fetch.max.wait.ms").map_or(0, i64::unsigned_abs))
}

/// Replaces every `OFFSET_MOVED_TO_TIERED_STORAGE` in a consumer's result with records, another error, or nothing.
pub(crate) async fn complete<H: Host>(
    broker: &Arc<Broker<H>>,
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
    if positions.is_empty() {
        return;
    }
    if positions.len() > PARTITIONS_MAX {
        // Clients reorder their partitions between fetches.
        positions.sort_by_key(|position| &requested[*position].0);
        let first = (remote.now().0 / TURN_MS) as usize * PARTITIONS_MAX % positions.len();
        positions.rotate_left(first);
        positions.truncate(PARTITIONS_MAX);
        positions.sort_unstable();
    }
    let bytes_max = limits.bytes_max.min(result.bytes + RESPONSE_BYTES_MAX);
    let share_bytes = bytes_max.saturating_sub(result.bytes) / positions.len() as u64;
    let first_position = positions[0];
    let mut reads = FuturesUnordered::new();
    for position in positions {
        let (key, params) = &requested[position];
        let Ok(partition) = plan::find(&broker.topics.load(), key, limits) else { continue };
        let bytes_max = u64::try_from(params.bytes_max).unwrap_or(0).min(share_bytes);
        reads.push(async move {
            let offsets = Offset(params.fetch_offset)..Offset(i64::MAX);
            let read = remote.read(&partition, offsets, bytes_max, limits.isolation).await;
            (position, partition, read)
        });
    }
    let deadline = deadline(broker);
    // Even if the response is already full, the first poll starts the loads for the next fetch.
    loop {
        let finished = if result.bytes > 0 {
            reads.next().now_or_never().flatten()
        } else {
            // Errors do not end the wait, because the client would retry in a tight loop.
            tokio::select! { biased;
                Some(finished) = reads.next() => Some(finished),
                () = broker.host.sleep_until(deadline) => None,
            }
        };
        let Some((position, partition, read)) = finished else { return };
        match read {
            Ok(records)
                if result.bytes > 0 && result.bytes + records.bytes.len() as u64 > limits.bytes_max =>
            {
                // The first partition with records gets a batch, as on a local read. It could otherwise starve.
                if result.is_empty_before(position) && !records.bytes.is_empty() {
                    result.clear_records();
                    result.add_remote(position, &partition, records);
                }
            }
            Ok(records) => result.add_remote(position, &partition, records),
            Err(error) => result.partitions[position].error = error,
        }
        if result.bytes >= bytes_max && !result.is_empty_before(first_position + 1) {
            return;
        }
    }
}

/// Reads a span for a share group. Returns `None` if the records are not available yet.
pub(crate) async fn read_span<H: Host>(
    broker: &Arc<Broker<H>>,
    request: &SpanRequest,
    deadline: MonoMs,
) -> Option<SpanRead> {
    let remote = Remote::of(broker)?;
    let SpanRequest { partition, offsets, limits } = request;
    let read = async {
        let bytes_max = limits.bytes_max.min(RESPONSE_BYTES_MAX);
        let mut read = remote.read(partition, offsets.clone(), bytes_max, limits.isolation).await;
        if read.as_ref().is_ok_and(|records| records.bytes.is_empty()) {
            // The offsets lie in a gap, and the group needs the batch after it.
            read = remote.read(partition, offsets.start..Offset(i64::MAX), 0, limits.isolation).await;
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
