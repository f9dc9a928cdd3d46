//! Keeps an idempotent producer's later batches from overtaking its first one.
//!
//! A log accepts any sequence number from a producer that it does not know. Suppose that the first batch is rejected because the
//! partition is not ready, as just after a topic is created, and that the partition is ready when the second batch arrives. The log
//! would store the second batch. librdkafka would then report both as delivered, although the first one is lost.
//!
//! After a retriable rejection of a first batch, a connection therefore also rejects the batches that were sent behind it.
//! This covers the checks that precede the append. It does not cover an append that fails, or a producer that the log has forgotten.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::Uuid;
use klamm_protocol::messages::produce::PartitionProduceData;
use klamm_protocol::records::BatchHeader;
use klamm_protocol::time::MonoMs;
use klamm_protocol::wire::Records;

/// An idempotent producer has at most five batches of a partition in flight.
const LATER_BATCHES_MAX: u8 = 4;
/// The clients' default request timeout. By then, a producer has seen the rejection.
const EXPIRY_MS: u64 = 30_000;
/// Limits the memory of one connection to about 100 KiB.
const PARTITIONS_MAX: usize = 2_048;
const RETRIABLE: [ErrorCode; 5] = [
    ErrorCode::UnknownTopicOrPartition,
    ErrorCode::UnknownTopicId,
    ErrorCode::NotLeaderOrFollower,
    ErrorCode::NotEnoughReplicas,
    ErrorCode::KafkaStorageError,
];

/// A batch of an idempotent producer, and the request that carries it.
pub(super) struct IdempotentBatch<'a> {
    topic: (&'a str, Uuid),
    partition: i32,
    header: BatchHeader,
    slot: u64,
}

impl<'a> IdempotentBatch<'a> {
    /// Returns `None` for a batch without a producer id.
    pub(super) fn of(topic: (&'a str, Uuid), data: &PartitionProduceData, slot: u64) -> Option<Self> {
        let Some(Records::Inline(records)) = &data.records else { return None };
        let header = BatchHeader::parse(records).ok()?;
        (header.producer_id.0 >= 0).then_some(Self { topic, partition: data.index, header, slot })
    }

    /// Identifies the producer and the partition. A collision only costs a retry.
    fn key(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        (self.topic, self.partition, self.header.producer_id.0, self.header.producer_epoch.0)
            .hash(&mut hasher);
        hasher.finish()
    }
}

/// The first batches that one connection has rejected, and that the producer has not sent again.
#[derive(Default)]
pub(super) struct RejectedFirstBatches(BTreeMap<u64, Rejection>);

struct Rejection {
    error: ErrorCode,
    expires_at: MonoMs,
    later_batch_count: u8,
    /// The base sequence number of the last batch that was rejected.
    sequence: i32,
    /// A request may be examined twice, but must count only once.
    last_slot: u64,
}

impl RejectedFirstBatches {
    /// Returns the error for a batch that would overtake a rejected one.
    pub(super) fn check(
        &mut self,
        batch: &IdempotentBatch<'_>,
        now: impl FnOnce() -> MonoMs,
    ) -> Result<(), ErrorCode> {
        if self.0.is_empty() {
            return Ok(());
        }
        let key = batch.key();
        let Some(rejection) = self.0.get_mut(&key) else { return Ok(()) };
        if rejection.last_slot == batch.slot {
            return Err(rejection.error);
        }
        // A producer repeats its batches in order. If it repeats a later one, another connection has stored the first.
        let is_repeated = batch.header.base_sequence <= rejection.sequence;
        if is_repeated || rejection.later_batch_count == LATER_BATCHES_MAX || now() >= rejection.expires_at {
            self.0.remove(&key);
            return Ok(());
        }
        rejection.later_batch_count += 1;
        rejection.sequence = batch.header.base_sequence;
        rejection.last_slot = batch.slot;
        Err(rejection.error)
    }

    pub(super) fn record(
        &mut self,
        batch: &IdempotentBatch<'_>,
        error: ErrorCode,
        now: impl FnOnce() -> MonoMs,
    ) {
        if batch.header.base_sequence != 0 || !RETRIABLE.contains(&error) {
            return;
        }
        let now = now();
        if self.0.len() >= PARTITIONS_MAX
            && self.0.first_key_value().is_some_and(|(_, it)| now >= it.expires_at)
        {
            self.0.retain(|_, rejection| now < rejection.expires_at);
        }
        if self.0.len() < PARTITIONS_MAX {
            self.0.insert(
                batch.key(),
                Rejection {
                    error,
                    expires_at: now.plus_ms(EXPIRY_MS),
                    later_batch_count: 0,
                    sequence: 0,
                    last_slot: batch.slot,
                },
            );
        }
    }
}
