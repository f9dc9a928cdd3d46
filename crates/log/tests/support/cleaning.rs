//! Test helpers for cleaning a log, reading all of its records, and computing the state that a consumer would
//! see.

use std::collections::BTreeMap;

use klamm_log::cleaner::{CleanSettings, CleanStats, CleanableRange, CompactionLags, Step};
use klamm_log::{Log, LogError};
use klamm_protocol::ids::Offset;
use klamm_protocol::records::{
    BATCH_HEADER_BYTES, BatchHeader, BatchRewriter, RecordIter, ScannedEntry, check_crc, scan_batches,
};
use klamm_protocol::time::WallMs;

/// A decoded record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DecodedRecord {
    pub offset: i64,
    pub timestamp: i64,
    pub key: Option<Vec<u8>>,
    pub value: Option<Vec<u8>>,
    pub producer: i64,
    pub is_control: bool,
    pub is_transactional: bool,
}

pub fn settings(now_ms: i64, delete_retention_ms: i64) -> CleanSettings {
    CleanSettings {
        map_bytes: 1 << 20,
        load_factor: 0.9,
        // The buffer is small so that batches exceed it.
        buffer_bytes: 64,
        delete_retention_ms,
        clocks: WallMs(now_ms).into(),
        replicated_end: Offset(i64::MAX),
        hash_key: 77,
    }
}

pub fn cleanable_range(log: &Log, checkpoint: Option<i64>, now_ms: i64) -> CleanableRange {
    let lags = CompactionLags { min_ms: 0, max_ms: i64::MAX, now: WallMs(now_ms) };
    CleanableRange::compute(&log.view(), checkpoint.map(Offset), Offset(i64::MAX), &lags).unwrap()
}

/// Cleans the entire cleanable range, and returns the new checkpoint and the statistics.
pub fn clean(
    log: &mut Log,
    checkpoint: Option<i64>,
    settings: CleanSettings,
) -> Result<(i64, CleanStats), LogError> {
    let range = cleanable_range(log, checkpoint, settings.clocks.wall.0);
    let mut cleaning = log.begin_cleaning(range, settings)?;
    loop {
        match cleaning.step()? {
            Step::Working { .. } => {}
            Step::Swap(group) => {
                log.replace_segments(&group)?
                    .expect("the log should not change during the cleaning")
                    .remove()?;
            }
            Step::Done(end) => return Ok((end.0, cleaning.stats())),
            Step::Invalidated => panic!("the log should not change during the cleaning"),
        }
    }
}

/// Reads every batch header and every record through the log's read path.
pub fn read_all(log: &Log) -> (Vec<BatchHeader>, Vec<DecodedRecord>) {
    let view = log.view();
    let limits = view.limits();
    let mut headers = Vec::new();
    let mut records = Vec::new();
    let mut from = limits.log_start;
    while let Some(region) = view.read(from, limits.end, 600, true).unwrap() {
        let bytes = region.read().unwrap();
        let mut next = from;
        for entry in scan_batches(&bytes) {
            let Ok(ScannedEntry::Batch(batch)) = entry else { break };
            assert!(check_crc(batch.bytes), "at {}", batch.header.base_offset);
            assert!(batch.header.base_offset >= next || next == from, "offsets should increase");
            next = batch.header.next_offset();
            records.extend(records_of(&batch.header, batch.bytes));
            headers.push(batch.header);
        }
        assert!(next > from, "no batch at {from}");
        from = next;
    }
    (headers, records)
}

pub fn records_of(header: &BatchHeader, batch: &[u8]) -> Vec<DecodedRecord> {
    let mut rewriter = BatchRewriter::new();
    let decode = |record: klamm_protocol::records::Record<'_>| DecodedRecord {
        offset: record.offset.0,
        timestamp: record.timestamp,
        key: record.key.map(<[u8]>::to_vec),
        value: record.value.map(<[u8]>::to_vec),
        producer: header.producer_id.0,
        is_control: header.attributes.is_control(),
        is_transactional: header.attributes.is_transactional(),
    };
    if header.attributes.compression() == Ok(klamm_protocol::records::Codec::None) {
        return RecordIter::new(header, &batch[BATCH_HEADER_BYTES..]).map(|r| decode(r.unwrap())).collect();
    }
    rewriter.records(header, batch, 1 << 20).unwrap().map(|r| decode(r.unwrap())).collect()
}

/// Returns the latest value of each key, as seen by a `read_committed` consumer.
pub fn committed_view(log: &Log) -> BTreeMap<Vec<u8>, Vec<u8>> {
    let view = log.view();
    let limits = view.limits();
    let (headers, records) = read_all(log);
    let region = view.read(limits.log_start, limits.end, u32::MAX, true).unwrap();

    let mut aborted_transactions = Vec::new();
    // Kafka returns the aborted transactions with each fetch response. Collect them one segment at a time.
    let mut from = limits.log_start;
    while let Some(region) = view.read(from, limits.end, u32::MAX, true).unwrap() {
        aborted_transactions.extend(view.aborted_transactions(from, &region, limits.end).unwrap());
        let bytes = region.read().unwrap();
        let last = scan_batches(&bytes).filter_map(|entry| match entry {
            Ok(ScannedEntry::Batch(batch)) => Some(batch.header.next_offset()),
            _ => None,
        });
        from = last.last().unwrap();
    }
    drop(region);

    let mut state = BTreeMap::new();
    for record in &records {
        if record.offset >= limits.last_stable.offset.0 {
            break;
        }

        let header = headers
            .iter()
            .find(|h| h.base_offset.0 <= record.offset && record.offset <= h.last_offset().0)
            .unwrap();
        let is_aborted = record.is_transactional
            && aborted_transactions.iter().any(|aborted| {
                aborted.producer_id.0 == record.producer
                    && aborted.first_offset <= header.base_offset
                    && header.base_offset < aborted.last_offset
            });
        if record.is_control || is_aborted {
            continue;
        }

        let Some(key) = record.key.clone() else { continue };
        match record.value.clone() {
            Some(value) => state.insert(key, value),
            None => state.remove(&key),
        };
    }
    state
}
