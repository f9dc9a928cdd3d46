//! Chooses the partition of a record.

use std::sync::Arc;

use klamm_protocol::murmur::murmur2;
use klamm_util::random::Rng;

use crate::record::EncodedRecord;

pub(crate) type CustomPartitioner = Arc<dyn Fn(&EncodedRecord<'_>, i32) -> Option<i32> + Send + Sync>;

#[derive(Clone)]
pub(crate) enum Partitioner {
    /// Hashes the key. If the function returns `None`, the record goes to the sticky partition.
    Hashing(fn(Option<&[u8]>) -> Option<u32>),
    RoundRobin,
    Custom(CustomPartitioner),
}

impl Partitioner {
    /// Returns the partitioner with this librdkafka name. `murmur2_random` is the Java client's default.
    pub(crate) fn from_name(name: &str) -> Self {
        Self::Hashing(match name {
            "roundrobin" => return Self::RoundRobin,
            "random" => |_| None,
            "consistent" => |key| Some(crc_fast::crc32_iso_hdlc(key.unwrap_or_default())),
            "consistent_random" => |key| key.filter(|key| !key.is_empty()).map(crc_fast::crc32_iso_hdlc),
            "fnv1a" => |key| Some(fnv1a(key.unwrap_or_default())),
            "fnv1a_random" => |key| key.map(fnv1a),
            "murmur2" => |key| Some(murmur2(key.unwrap_or_default())),
            _ => |key| key.map(murmur2),
        })
    }

    /// Returns the record's partition, or `None` to use the sticky partition. `counter` is the topic's
    /// round-robin counter.
    pub(crate) fn choose(&self, record: &EncodedRecord<'_>, count: i32, counter: &mut i32) -> Option<i32> {
        record.partition.or_else(|| match self {
            Self::Hashing(hash) => Some((hash(record.key)? % count as u32) as i32),
            Self::RoundRobin => Some(std::mem::replace(counter, (*counter + 1) % count) % count),
            Self::Custom(custom) => custom(record, count),
        })
    }
}

/// Picks a partition at random from pairs of partition and queue length. A shorter queue is more likely to be
/// picked (KIP-794).
pub(crate) fn choose_by_queue_length(queues: &[(i32, usize)], rng: &mut Rng) -> Option<i32> {
    let longest = queues.iter().map(|(_, length)| *length).max()?;
    let weight = |(_, length): &(i32, usize)| (longest + 1 - *length) as i64;
    let mut remaining = rng.below(queues.iter().map(weight).sum::<i64>() as u64) as i64;
    let chosen = queues.iter().find(|queue| {
        remaining -= weight(queue);
        remaining < 0
    });
    chosen.map(|(partition, _)| *partition)
}

/// Computes FNV-1a in the same way as Sarama.
fn fnv1a(key: &[u8]) -> u32 {
    key.iter()
        .fold(0x811c_9dc5, |hash, byte| (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193))
        .cast_signed()
        .unsigned_abs()
}

/// Returns the partition that the partitioner with this librdkafka name chooses for `key`, unless that is left to chance.
#[cfg(feature = "wire")]
#[must_use]
pub fn partition_by(name: &str, key: &[u8], count: i32) -> Option<i32> {
    let Partitioner::Hashing(hash) = Partitioner::from_name(name) else { return None };
    Some((hash(Some(key))? % count.max(1) as u32) as i32)
}

/// Returns the partition that Kafka's default partitioner chooses for `key` in a topic with `count` partitions.
///
/// A [`Producer`](crate::Producer) sends a record with this key to the same partition, and so does the Java client.
///
/// ```
/// assert_eq!(klamm_client::partition_of(b"any key", 1), 0);
/// ```
#[must_use]
pub fn partition_of(key: &[u8], count: i32) -> i32 {
    (murmur2(key) % count.max(1) as u32) as i32
}
