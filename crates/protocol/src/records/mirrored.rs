//! Validates the batches that a mirror has copied from another cluster.
//!
//! They keep their offsets, timestamps and compression, so a topic's rules for new records do not apply. They may be
//! empty or have gaps, as after compaction. They must be readable, and only a transaction marker may belong to a producer.

use bytes::Bytes;

use super::attributes::TimestampType;
use super::codec::Codec;
use super::header::{BATCH_HEADER_BYTES, BatchHeader, check_crc};
use super::record::{Record, RecordIter};
use super::reject::{ProduceReject, ProduceRejectKind as Kind};
use super::scan::{BatchSlice, ScannedEntry, scan_batches};
use super::scratch::Scratch;
use super::validate::{ProduceRules, ValidatedBatch, check_records, reject};

/// The most mirrored batches in one request. A broker needs several times an empty batch's size to track it.
pub const MIRRORED_BATCHES_MAX: usize = 20_000;

/// Validates up to `batches_max` batches, each of which must begin where the previous one ends. Of `rules`, only the
/// limits on decompression apply.
///
/// # Errors
/// Returns a [`ProduceReject`] if any batch is invalid.
pub fn validate_mirrored(
    records: &Bytes,
    batches_max: usize,
    rules: &ProduceRules,
    scratch: &mut Scratch,
) -> Result<Vec<ValidatedBatch>, ProduceReject> {
    let mut batches: Vec<ValidatedBatch> = Vec::new();
    for entry in scan_batches(records) {
        let ScannedEntry::Batch(batch) =
            entry.map_err(|error| reject(Kind::CorruptMessage, error.to_string()))?
        else {
            return Err(invalid("must have magic 2"));
        };

        if batches.len() == batches_max {
            return Err(invalid(&format!("must not be more than {MIRRORED_BATCHES_MAX} in one request")));
        }
        if batches.last().is_some_and(|last| last.header.next_offset() != batch.header.previous_end()) {
            return Err(invalid("must each begin where the previous one ends"));
        }
        check_batch(&batch, rules, scratch)?;

        let BatchHeader { max_timestamp, last_offset_delta, .. } = batch.header;
        let bytes = records.slice(batch.range);
        batches.push(ValidatedBatch {
            bytes,
            header: batch.header,
            max_timestamp,
            offset_delta_of_max_timestamp: last_offset_delta,
        });
    }
    Ok(batches)
}

fn check_batch(
    BatchSlice { header, bytes, .. }: &BatchSlice<'_>,
    rules: &ProduceRules,
    scratch: &mut Scratch,
) -> Result<(), ProduceReject> {
    if !check_crc(bytes) {
        return Err(reject(
            Kind::CorruptMessage,
            format!("the record batch does not match its CRC {:#010x}", header.crc),
        ));
    }

    if header.attributes.is_control() {
        if !is_marker(header, &bytes[BATCH_HEADER_BYTES..]) {
            return Err(invalid("must not have other control records than one transaction marker"));
        }
    } else if header.has_producer_id() || header.attributes.is_transactional() {
        return Err(invalid("must not have a producer id, and must not belong to a transaction"));
    }
    if header.base_offset.0 < 0 || header.last_offset_delta < 0 || header.record_count < 0 {
        return Err(invalid("must not have a negative offset or count"));
    }

    let codec = header
        .attributes
        .compression()
        .map_err(|error| reject(Kind::UnsupportedCompressionType, error.to_string()))?;

    // These rules accept any key and any timestamp.
    let lenient =
        ProduceRules { is_compacted: false, timestamp_type: TimestampType::LogAppendTime, ..rules.clone() };
    let plain = BatchHeader {
        attributes: header.attributes.with_timestamp_type(TimestampType::CreateTime),
        ..*header
    };
    if !check_records(&plain, codec, &bytes[BATCH_HEADER_BYTES..], &lenient, scratch)?.are_offsets_ordered {
        return Err(invalid("must have records whose offsets rise, and stay within their batch"));
    }
    Ok(())
}

fn is_marker(header: &BatchHeader, body: &[u8]) -> bool {
    let is_valid = |record: Record<'_>| {
        matches!(record.key, Some([0, 0, 0, 0 | 1]))
            && matches!(record.value, Some([0, 0, _, _, _, _]))
            && record.headers.count() == 0
    };
    header.record_count == 1
        && header.attributes.compression() == Ok(Codec::None)
        && RecordIter::new(header, body).all(|record| record.is_ok_and(is_valid))
}

fn invalid(requirement: &str) -> ProduceReject {
    reject(Kind::InvalidRecord, format!("mirrored batches {requirement}"))
}

#[cfg(test)]
mod tests {
    use super::super::{BatchBuilder, TopicCompression};
    use super::*;
    use crate::ids::{Offset, ProducerEpoch, ProducerId};
    use crate::time::WallMs;

    fn batch(base: i64, deltas: &[i32], builder: BatchBuilder) -> Bytes {
        let mut builder = builder.base_offset(Offset(base)).last_offset_delta(4);
        deltas.iter().for_each(|delta| builder.push_at(*delta, i64::MAX / 2, None, Some(b"value"), &[]));
        builder.build()
    }

    fn validate(batches: &[Bytes]) -> Result<usize, String> {
        let rules = ProduceRules {
            max_message_bytes: 1,
            is_compacted: true,
            timestamp_type: TimestampType::CreateTime,
            timestamp_before_max_ms: 0,
            timestamp_after_max_ms: 0,
            compression: TopicCompression::To(Codec::Gzip, 1),
            now: WallMs(0),
            decompressed_bytes_max: 1 << 20,
            decompressed_record_bytes_max: i32::MAX,
            api_version: 12,
        };
        let validated = validate_mirrored(&batches.concat().into(), 3, &rules, &mut Scratch::new());
        validated.map(|batches| batches.len()).map_err(|reject| reject.message)
    }

    #[test]
    fn contiguous_batches_may_be_empty_or_have_gaps() {
        let plain = BatchBuilder::new;
        let batches = [
            batch(7, &[1, 3], plain().codec(Codec::Lz4)),
            batch(12, &[], plain()),
            batch(17, &[0], plain().log_append_time(5)),
        ];
        assert_eq!(validate(&batches), Ok(3));
        assert!(
            validate(&[&batches[..], &[batch(22, &[], plain())]].concat())
                .unwrap_err()
                .contains("in one request")
        );
        assert!(
            validate(&[batches[0].clone(), batches[2].clone()]).unwrap_err().contains("previous one ends")
        );
        assert!(
            validate(&[batch(0, &[0], plain().producer(ProducerId(1), ProducerEpoch(0), 0))])
                .unwrap_err()
                .contains("producer id")
        );
    }

    #[test]
    fn a_record_must_be_within_its_batch() {
        let mut bytes = batch(0, &[3], BatchBuilder::new()).to_vec();
        let mut header = BatchHeader { last_offset_delta: 2, ..BatchHeader::parse(&bytes).unwrap() };
        header.crc = header.crc_of(&bytes[BATCH_HEADER_BYTES..]);
        header.write_to(bytes.first_chunk_mut().unwrap());
        assert!(validate(&[bytes.into()]).unwrap_err().contains("within their batch"));
    }

    #[test]
    fn the_only_control_batch_is_a_marker() {
        let marker = BatchBuilder::end_transaction_marker(true, 0, ProducerId(-1), ProducerEpoch(-1), 5);
        assert_eq!(validate(&[marker.build()]), Ok(1));
        assert!(
            validate(&[batch(0, &[0], BatchBuilder::new().control())])
                .unwrap_err()
                .contains("control records")
        );
    }
}
