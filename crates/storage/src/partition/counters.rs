//! Counts the records that go into and out of a partition, for the per-topic metrics.
//!
//! Each partition has its own counters, so that a request needs no lookup and no lock. A scrape moves their
//! values into per-topic totals, which therefore do not fall when a replica moves away.

use std::ops::AddAssign;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

/// A partition's traffic since the last [`TrafficCounters::take`].
#[derive(Debug, Default)]
pub struct TrafficCounters {
    produced_records: AtomicU64,
    produced_bytes: AtomicU64,
    fetched_records: AtomicU64,
    fetched_bytes: AtomicU64,
    evicted_bytes: AtomicU64,
}

/// An amount of traffic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    /// The records that the leader appended, without duplicates and transaction markers.
    pub produced_records: u64,
    /// The size of their batches.
    pub produced_bytes: u64,
    /// The records that were sent to consumers.
    pub fetched_records: u64,
    /// The size of their batches.
    pub fetched_bytes: u64,
    /// The size of the segments that the disk cap deleted.
    pub evicted_bytes: u64,
}

impl TrafficCounters {
    /// Counts records that are sent to a consumer.
    pub fn record_fetched(&self, records: u64, bytes: u64) {
        self.fetched_records.fetch_add(records, Relaxed);
        self.fetched_bytes.fetch_add(bytes, Relaxed);
    }

    /// Returns the traffic since the last call.
    pub fn take(&self) -> Traffic {
        Traffic {
            produced_records: self.produced_records.swap(0, Relaxed),
            produced_bytes: self.produced_bytes.swap(0, Relaxed),
            fetched_records: self.fetched_records.swap(0, Relaxed),
            fetched_bytes: self.fetched_bytes.swap(0, Relaxed),
            evicted_bytes: self.evicted_bytes.swap(0, Relaxed),
        }
    }

    pub(crate) fn record_produced(&self, records: u64, bytes: u64) {
        self.produced_records.fetch_add(records, Relaxed);
        self.produced_bytes.fetch_add(bytes, Relaxed);
    }

    pub(crate) fn record_evicted(&self, bytes: u64) {
        self.evicted_bytes.fetch_add(bytes, Relaxed);
    }
}

impl AddAssign for Traffic {
    fn add_assign(&mut self, other: Self) {
        self.produced_records += other.produced_records;
        self.produced_bytes += other.produced_bytes;
        self.fetched_records += other.fetched_records;
        self.fetched_bytes += other.fetched_bytes;
        self.evicted_bytes += other.evicted_bytes;
    }
}
