//! Counts the records that go into and out of a partition, for the per-topic metrics.
//!
//! Each partition has its own counters, so that a request needs no lookup and no lock. A scrape moves their
//! values into per-topic totals, which therefore do not fall when a replica moves away.

use std::ops::AddAssign;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicI64, AtomicU64};

use klamm_protocol::ids::Offset;

/// A partition's traffic since the last [`TrafficCounters::take`].
#[derive(Debug, Default)]
pub struct TrafficCounters {
    produced_records: AtomicU64,
    produced_bytes: AtomicU64,
    fetched_records: AtomicU64,
    fetched_bytes: AtomicU64,
    evicted_bytes: AtomicU64,
    produces: AtomicU64,
    failed_produces: AtomicU64,
    fetches: AtomicU64,
    failed_fetches: AtomicU64,
    leader_watermark: AtomicI64,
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
    /// The batches that producers sent, whether or not they were accepted.
    pub produces: u64,
    /// Those that were rejected as invalid, out of sequence, or for lack of replicas.
    pub failed_produces: u64,
    /// The reads for consumers and followers. They are counted only while Kafka's metrics are served.
    pub fetches: u64,
    /// Those that failed because of the disk or damaged data.
    pub failed_fetches: u64,
}

impl TrafficCounters {
    /// Counts records that are sent to a consumer.
    pub fn record_fetched(&self, records: u64, bytes: u64) {
        self.fetched_records.fetch_add(records, Relaxed);
        self.fetched_bytes.fetch_add(bytes, Relaxed);
    }

    /// Counts batches that producers have sent.
    pub fn record_produces(&self, count: usize) {
        self.produces.fetch_add(count as u64, Relaxed);
    }

    /// Records that one of them has failed.
    pub fn record_failed_produce(&self) {
        self.failed_produces.fetch_add(1, Relaxed);
    }

    /// Counts a read.
    pub fn record_fetch(&self, has_failed: bool) {
        self.fetches.fetch_add(1, Relaxed);
        if has_failed {
            self.failed_fetches.fetch_add(1, Relaxed);
        }
    }

    /// Records the high watermark that the leader has reported to this follower.
    pub fn set_leader_watermark(&self, offset: Offset) {
        self.leader_watermark.store(offset.0, Relaxed);
    }

    /// Returns the high watermark that a leader has reported last.
    pub fn leader_watermark(&self) -> Offset {
        Offset(self.leader_watermark.load(Relaxed))
    }

    /// Returns the traffic since the last call.
    pub fn take(&self) -> Traffic {
        Traffic {
            produced_records: self.produced_records.swap(0, Relaxed),
            produced_bytes: self.produced_bytes.swap(0, Relaxed),
            fetched_records: self.fetched_records.swap(0, Relaxed),
            fetched_bytes: self.fetched_bytes.swap(0, Relaxed),
            evicted_bytes: self.evicted_bytes.swap(0, Relaxed),
            produces: self.produces.swap(0, Relaxed),
            failed_produces: self.failed_produces.swap(0, Relaxed),
            fetches: self.fetches.swap(0, Relaxed),
            failed_fetches: self.failed_fetches.swap(0, Relaxed),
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
        self.produces += other.produces;
        self.failed_produces += other.failed_produces;
        self.fetches += other.fetches;
        self.failed_fetches += other.failed_fetches;
    }
}
