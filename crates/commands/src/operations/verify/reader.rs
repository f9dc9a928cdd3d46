//! Reads the batches of one replica, checks their checksums, and keeps to the throttle.

use std::cell::Cell;
use std::num::NonZeroU64;
use std::time::Duration;

use bytes::Bytes;
use klamm_client::{Admin, TopicPartition};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::records::{
    BatchHeader, BatchRewriter, Record, ScanError, ScannedEntry, check_crc, crc32c, scan_batches,
};
use tokio::time::{Instant, sleep, sleep_until};

use super::Finding;
use crate::operations::waiting::POLL_INTERVAL;
use crate::support::progress::Progress;

const FETCH_BYTES_MAX: u64 = 1 << 20;
const DECOMPRESSED_BYTES_MAX: usize = 1 << 30;
/// A follower of Apache Kafka serves records only once it has learned that they are committed.
const EMPTY_FETCHES_MAX: usize = 20;

/// Counts and paces the reads of all replicas.
pub(super) struct Meter {
    pub(super) progress: Progress,
    rate: Option<NonZeroU64>,
    read_bytes: Cell<u64>,
    /// When the bytes read so far will have been paid for.
    paid_at: Cell<Instant>,
}

impl Meter {
    pub(super) fn new(rate: Option<NonZeroU64>, progress: Progress) -> Self {
        Self { progress, rate, read_bytes: Cell::new(0), paid_at: Cell::new(Instant::now()) }
    }

    pub(super) fn read_bytes(&self) -> u64 {
        self.read_bytes.get()
    }

    fn fetch_bytes(&self) -> i32 {
        self.rate.map_or(FETCH_BYTES_MAX, |rate| rate.get().min(FETCH_BYTES_MAX)) as i32
    }

    async fn record(&self, bytes: usize, requested_at: Instant) {
        self.read_bytes.update(|total| total + bytes as u64);
        self.progress.set_detail(format!("{} MiB read", self.read_bytes() >> 20));

        if let Some(rate) = self.rate {
            let cost = Duration::from_secs_f64(bytes as f64 / rate.get() as f64);
            self.paid_at.update(|paid_at| paid_at.max(requested_at) + cost);
            sleep_until(self.paid_at.get()).await;
        }
    }
}

/// A batch, or an entry in the format of Kafka 0.10, which has no header.
pub(super) struct Batch {
    pub(super) broker: i32,
    pub(super) offset: i64,
    pub(super) crc: u32,
    pub(super) header: Option<BatchHeader>,
    bytes: Bytes,
}

impl Batch {
    pub(super) fn next_offset(&self) -> i64 {
        self.header.as_ref().map_or(self.offset.saturating_add(1), |header| header.next_offset().0)
    }

    pub(super) fn records<'a>(&'a self, buffer: &'a mut BatchRewriter) -> Result<Vec<Record<'a>>, Finding> {
        let header = self.header.as_ref().ok_or(Finding::OldFormat)?;
        let records = buffer.records(header, &self.bytes, DECOMPRESSED_BYTES_MAX).ok();
        let records = records.and_then(|records| records.map(Result::ok).collect());
        records.ok_or(Finding::Corrupt { broker: self.broker, offset: self.offset })
    }
}

pub(super) struct ReplicaReader<'a> {
    pub(super) admin: &'a Admin,
    pub(super) meter: &'a Meter,
    pub(super) name: &'a TopicPartition,
    pub(super) broker: i32,
    pub(super) next_offset: i64,
    pub(super) fetched: Bytes,
}

impl ReplicaReader<'_> {
    /// Returns the next batch that ends at or below `end`.
    pub(super) async fn next(&mut self, end: i64) -> Result<Option<Batch>, Finding> {
        let mut fetch_count = 0;
        let mut is_end_known = false;
        while self.next_offset < end {
            match self.take_fetched()? {
                Some(batch) if batch.next_offset() > end => break,
                Some(batch) => {
                    self.next_offset = batch.next_offset();
                    return Ok(Some(batch));
                }
                None if is_end_known && self.fetched.is_empty() => break,
                None if fetch_count == EMPTY_FETCHES_MAX => {
                    return Err(self.unavailable("its log ends there"));
                }
                None if fetch_count > 0 => sleep(POLL_INTERVAL).await,
                None => {}
            }
            is_end_known = self.fetch().await? >= end;
            fetch_count += 1;
        }

        // The rest was not known to be committed, so an election may still replace it.
        self.fetched.clear();
        Ok(None)
    }

    fn take_fetched(&mut self) -> Result<Option<Batch>, Finding> {
        let corrupt = Finding::Corrupt { broker: self.broker, offset: self.next_offset };
        let batch = match scan_batches(&self.fetched).next() {
            None | Some(Err(ScanError::Torn { .. })) => return Ok(None),
            Some(Ok(ScannedEntry::Batch(batch))) if check_crc(batch.bytes) => Batch {
                broker: self.broker,
                offset: batch.header.base_offset.0,
                crc: batch.header.crc,
                bytes: self.fetched.slice(batch.range),
                header: Some(batch.header),
            },
            Some(Ok(ScannedEntry::Legacy(entry))) => {
                let bytes = self.fetched.slice(entry.range);
                Batch {
                    broker: self.broker,
                    offset: entry.offset.0,
                    crc: crc32c(&bytes),
                    bytes,
                    header: None,
                }
            }
            Some(_) => return Err(corrupt),
        };

        self.fetched = self.fetched.slice(batch.bytes.len()..);
        if batch.next_offset() > self.next_offset { Ok(Some(batch)) } else { Err(corrupt) }
    }

    /// Returns the replica's high watermark.
    async fn fetch(&mut self) -> Result<i64, Finding> {
        let requested_at = Instant::now();
        let data = loop {
            match self
                .admin
                .read_replica(self.broker, self.name, self.next_offset, self.meter.fetch_bytes())
                .await?
            {
                Some(data) => break data,
                None => sleep(POLL_INTERVAL).await,
            }
        };
        ErrorCode::check(data.error_code).map_err(|code| match code {
            ErrorCode::CorruptMessage => Finding::Corrupt { broker: self.broker, offset: self.next_offset },
            _ => self.unavailable(code.name()),
        })?;

        self.fetched = data.records.and_then(|records| records.as_inline().cloned()).unwrap_or_default();
        self.meter.record(self.fetched.len(), requested_at).await;
        Ok(data.high_watermark)
    }

    fn unavailable(&self, cause: &'static str) -> Finding {
        Finding::Unavailable { broker: self.broker, offset: self.next_offset, cause }
    }
}
