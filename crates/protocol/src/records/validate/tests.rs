//! Tests the passing and failing side of each produce check, and the changes made to a batch. The expected
//! results are those of Kafka 4.3.1, except where the module documentation says otherwise.

use super::*;
use crate::ids::{Offset, ProducerEpoch, ProducerId};
use crate::records::{BatchBuilder, RecordIter, crc32c, decompress};

const NOW: i64 = 1_700_000_000_000;

fn rules() -> ProduceRules {
    ProduceRules {
        max_message_bytes: 1_048_588,
        is_compacted: false,
        timestamp_type: TimestampType::CreateTime,
        timestamp_before_max_ms: i64::MAX,
        timestamp_after_max_ms: 3_600_000,
        compression: TopicCompression::Producer,
        now: WallMs(NOW),
        decompressed_bytes_max: 16 << 20,
        decompressed_record_bytes_max: i32::MAX,
        api_version: 13,
    }
}

fn batch(codec: Codec) -> Bytes {
    let mut builder = BatchBuilder::new().codec(codec);
    builder.push(NOW - 5, Some(b"a"), Some(b"one"), &[(b"h", None)]);
    builder.push(NOW + 7, Some(b"b"), Some(b"two"), &[]);
    builder.push(NOW + 7, None, None, &[]);
    builder.build()
}

/// Returns `batch` with a modified header and a recomputed CRC.
fn with_header_change(batch: &Bytes, change: impl FnOnce(&mut BatchHeader)) -> Bytes {
    let mut header = BatchHeader::parse(batch).unwrap();
    change(&mut header);
    let mut bytes = batch.to_vec();
    header.crc = header.crc_of(&bytes[BATCH_HEADER_BYTES..]);
    header.write_to(bytes.first_chunk_mut().unwrap());
    Bytes::from(bytes)
}

fn validate(bytes: &Bytes, rules: &ProduceRules) -> Result<ValidatedBatch, ProduceReject> {
    validate_produce(bytes, rules, &mut Scratch::new())
}

#[track_caller]
fn assert_rejected(bytes: &Bytes, rules: &ProduceRules, kind: Kind) -> ProduceReject {
    let reject = validate(bytes, rules).unwrap_err();
    assert_eq!(reject.kind, kind, "{reject}");
    reject
}

type RecordFields = (Option<Vec<u8>>, Option<Vec<u8>>, i64, i64);

fn records(validated: &ValidatedBatch) -> Vec<RecordFields> {
    let codec = validated.header.attributes.compression().unwrap();
    let body = validated.bytes.slice(BATCH_HEADER_BYTES..);
    let plain = decompress(codec, &body, 1 << 20, &mut Scratch::new()).unwrap();
    RecordIter::new(&validated.header, &plain)
        .map(|record| {
            let record = record.unwrap();
            (
                record.key.map(<[u8]>::to_vec),
                record.value.map(<[u8]>::to_vec),
                record.timestamp,
                record.offset.0,
            )
        })
        .collect()
}

#[test]
fn a_valid_batch_is_not_copied_or_changed() {
    for codec in Codec::ALL {
        let bytes = batch(codec);
        let validated = validate(&bytes, &rules()).unwrap();
        assert_eq!(
            validated.bytes.as_ptr(),
            bytes.as_ptr(),
            "{codec:?}: the batch should be a slice, not a copy"
        );
        assert_eq!(validated.header, BatchHeader::parse(&bytes).unwrap());
        assert_eq!((validated.max_timestamp, validated.offset_delta_of_max_timestamp), (NOW + 7, 1));
    }
}

#[test]
fn a_request_must_contain_exactly_one_magic_2_batch() {
    let one = batch(Codec::None);
    assert_rejected(&Bytes::new(), &rules(), Kind::InvalidRecord);
    assert_rejected(&Bytes::from([&one[..], &one[..]].concat()), &rules(), Kind::InvalidRecord);
    for end in 0..one.len() {
        assert_rejected(&one.slice(..end), &rules(), Kind::InvalidRecord);
    }
    for (magic, kind) in [
        (0, Kind::InvalidRecord),
        (1, Kind::InvalidRecord),
        (3, Kind::CorruptMessage),
        (-1, Kind::CorruptMessage),
    ] {
        assert_rejected(&with_header_change(&one, |h| h.magic = magic), &rules(), kind);
    }
    for batch_bytes in [12, 25, 26, 60] {
        assert_rejected(
            &with_header_change(&one, |h| h.batch_bytes = batch_bytes),
            &rules(),
            Kind::CorruptMessage,
        );
    }
}

#[test]
fn a_trailing_partial_batch_is_dropped() {
    let one = batch(Codec::None);
    for extra in [1, 11, 60, one.len() - 1] {
        let longer = Bytes::from([&one[..], &one[..extra]].concat());
        assert_eq!(validate(&longer, &rules()).unwrap().bytes, one);
    }
}

#[test]
fn zstd_needs_version_seven() {
    let bytes = batch(Codec::Zstd);
    assert_rejected(&bytes, &ProduceRules { api_version: 6, ..rules() }, Kind::UnsupportedCompressionType);
    assert!(validate(&bytes, &ProduceRules { api_version: 7, ..rules() }).is_ok());
    let unknown = with_header_change(&batch(Codec::None), |h| h.attributes.0 |= 5);
    assert_rejected(&unknown, &rules(), Kind::UnsupportedCompressionType);
}

#[test]
fn headers_that_a_producer_may_not_send_are_rejected() {
    let one = batch(Codec::None);
    assert_rejected(&with_header_change(&one, |h| h.base_offset = Offset(1)), &rules(), Kind::InvalidRecord);
    for delta in [-1, 0, 1, 3, i32::MAX, i32::MIN] {
        assert_rejected(
            &with_header_change(&one, |h| h.last_offset_delta = delta),
            &rules(),
            Kind::InvalidRecord,
        );
    }
    for count in [0, -1, 2, 4, i32::MAX] {
        assert_rejected(&with_header_change(&one, |h| h.record_count = count), &rules(), Kind::InvalidRecord);
    }
    assert_rejected(
        &with_header_change(&one, |h| h.attributes = h.attributes.with_control(true)),
        &rules(),
        Kind::InvalidRecord,
    );

    let idempotent = |sequence| {
        with_header_change(&one, |h| {
            h.producer_id = ProducerId(4);
            h.producer_epoch = ProducerEpoch(0);
            h.base_sequence = sequence;
        })
    };
    assert_rejected(&idempotent(-1), &rules(), Kind::InvalidRecord);
    assert!(validate(&idempotent(0), &rules()).is_ok());
}

#[test]
fn a_batch_may_reach_the_size_limit_but_not_exceed_it() {
    let one = batch(Codec::None);
    let small = ProduceRules { max_message_bytes: one.len() as u32 - 1, ..rules() };
    assert_rejected(&one, &small, Kind::MessageTooLarge);
    assert!(validate(&one, &ProduceRules { max_message_bytes: one.len() as u32, ..rules() }).is_ok());
}

#[test]
fn the_record_count_must_match_the_records() {
    for codec in Codec::ALL {
        let one = batch(codec);
        for count in [1, 2, 4, 1_000_000] {
            let other =
                with_header_change(&one, |h| (h.record_count, h.last_offset_delta) = (count, count - 1));
            assert_rejected(&other, &rules(), Kind::InvalidRecord);
        }
    }
}

#[test]
fn every_bit_flip_covered_by_the_crc_is_detected_and_none_panics() {
    for codec in Codec::ALL {
        let one = batch(codec);
        let mut scratch = Scratch::new();
        for bit in 0..one.len() * 8 {
            let mut flipped = one.to_vec();
            flipped[bit / 8] ^= 1 << (bit % 8);
            let flipped = Bytes::from(flipped);
            let result = validate_produce(&flipped, &rules(), &mut scratch);
            match bit / 8 {
                // The leader overwrites this field with its own epoch.
                12..=15 => assert!(result.is_ok()),
                17.. => assert_eq!(result.unwrap_err().kind, Kind::CorruptMessage, "{codec:?} bit {bit}"),
                _ => assert!(result.is_err(), "{codec:?} bit {bit}"),
            }
            // With a matching CRC, validation goes on to parse the corrupted bytes. It must not panic.
            if bit / 8 >= 21 {
                let _ = validate_produce(&with_header_change(&flipped, |_| ()), &rules(), &mut scratch);
            }
        }
    }
}

#[test]
fn a_compacted_topic_requires_keys_and_reports_the_invalid_records() {
    let compacted = ProduceRules { is_compacted: true, ..rules() };
    for codec in Codec::ALL {
        let reject = assert_rejected(&batch(codec), &compacted, Kind::InvalidRecord);
        assert_eq!(reject.record_errors.len(), 1);
        assert_eq!(reject.record_errors[0].0, 2);
    }
    let mut builder = BatchBuilder::new();
    for _ in 0..2_000 {
        builder.push(NOW, None, None, &[]);
    }
    let reject = assert_rejected(&builder.build(), &compacted, Kind::InvalidRecord);
    assert_eq!(reject.record_errors.len(), ProduceReject::RECORD_ERRORS_MAX);
    assert!(reject.message.contains("rejected due to 2000 record errors"), "{reject}");
}

#[test]
fn timestamps_must_be_within_the_topic_limits() {
    let strict = ProduceRules { timestamp_before_max_ms: 5, timestamp_after_max_ms: 7, ..rules() };
    assert!(validate(&batch(Codec::Lz4), &strict).is_ok());
    let early = ProduceRules { timestamp_before_max_ms: 4, ..strict.clone() };
    assert_eq!(assert_rejected(&batch(Codec::Lz4), &early, Kind::InvalidTimestamp).record_errors[0].0, 0);

    let late = ProduceRules { timestamp_after_max_ms: 6, is_compacted: true, ..strict.clone() };
    let indexes: Vec<i32> = assert_rejected(&batch(Codec::None), &late, Kind::InvalidTimestamp)
        .record_errors
        .iter()
        .map(|(index, _)| *index)
        .collect();
    assert_eq!(indexes, [1, 2], "the third record lacks a key");

    // A missing timestamp is not checked, and no timestamp is checked with `LogAppendTime`.
    let mut builder = BatchBuilder::new();
    builder.push(NO_TIMESTAMP, None, None, &[]);
    let none = validate(&builder.build(), &strict).unwrap();
    assert_eq!((none.max_timestamp, none.offset_delta_of_max_timestamp), (NO_TIMESTAMP, 0));
    let append = ProduceRules { timestamp_type: TimestampType::LogAppendTime, ..late };
    assert!(validate(&batch(Codec::None), &ProduceRules { is_compacted: false, ..append }).is_ok());

    // The base timestamp plus a delta overflows.
    let huge =
        with_header_change(&batch(Codec::None), |h| (h.base_timestamp, h.max_timestamp) = (i64::MAX, 0));
    assert_rejected(&huge, &strict, Kind::InvalidTimestamp);
}

#[test]
fn a_wrong_max_timestamp_is_corrected_and_the_crc_recomputed() {
    for codec in Codec::ALL {
        let wrong = with_header_change(&batch(codec), |h| h.max_timestamp = NOW + 1_000);
        let validated = validate(&wrong, &rules()).unwrap();
        assert_eq!(validated.header.max_timestamp, NOW + 7);
        assert_eq!(validated.bytes, wrong, "the bytes should be unchanged");
        assert_eq!(validated.header.crc, validated.header.crc_of(&wrong[BATCH_HEADER_BYTES..]));
        assert_ne!(validated.header.crc, BatchHeader::parse(&wrong).unwrap().crc);
    }
}

#[test]
fn with_log_append_time_the_header_has_the_broker_time() {
    let append = ProduceRules { timestamp_type: TimestampType::LogAppendTime, ..rules() };
    let validated = validate(&batch(Codec::Zstd), &append).unwrap();
    assert_eq!(validated.header.attributes.timestamp_type(), TimestampType::LogAppendTime);
    assert_eq!((validated.header.max_timestamp, validated.max_timestamp), (NOW, NOW));
    assert_eq!(validated.offset_delta_of_max_timestamp, 2);
    assert!(records(&validated).iter().all(|record| record.2 == NOW));
    let flagged_by_producer = with_header_change(&batch(Codec::None), |h| {
        h.attributes = h.attributes.with_timestamp_type(TimestampType::LogAppendTime);
    });
    assert_eq!(assert_rejected(&flagged_by_producer, &append, Kind::InvalidTimestamp).record_errors.len(), 3);
    // A `CreateTime` topic uses the records' own timestamps and clears the timestamp type bit.
    let cleared = validate(&flagged_by_producer, &rules()).unwrap();
    assert_eq!(cleared.header.attributes.timestamp_type(), TimestampType::CreateTime);
    assert_eq!(cleared.max_timestamp, NOW + 7);
}

#[test]
fn the_topic_codec_overrides_the_producer_codec() {
    for source in Codec::ALL {
        let bytes = batch(source);
        let expected = records(&validate(&bytes, &rules()).unwrap());
        for target in Codec::ALL {
            let target_rules =
                ProduceRules { compression: TopicCompression::To(target, target.level_default()), ..rules() };
            let validated = validate(&bytes, &target_rules).unwrap();
            assert_eq!(validated.header.attributes.compression(), Ok(target));
            assert_eq!(validated.bytes.as_ptr() == bytes.as_ptr(), source == target);
            assert_eq!(records(&validated), expected, "{source:?} to {target:?}");
            assert!(check_crc(&validated.bytes));
            assert_eq!(BatchHeader::parse(&validated.bytes).unwrap(), validated.header);
        }
    }
}

#[test]
fn a_batch_that_exceeds_the_limit_after_recompression_is_rejected() {
    let mut builder = BatchBuilder::new().codec(Codec::Zstd);
    builder.push(NOW, None, Some(&[0; 2_000_000]), &[]);
    let bytes = builder.build();
    let plain = ProduceRules { compression: TopicCompression::To(Codec::None, 0), ..rules() };
    assert_rejected(&bytes, &plain, Kind::MessageTooLarge);
    assert!(validate(&bytes, &rules()).is_ok());
}

#[test]
fn offset_deltas_with_gaps_are_made_consecutive() {
    for codec in Codec::ALL {
        let mut builder = BatchBuilder::new().codec(codec).producer(ProducerId(1), ProducerEpoch(2), 30);
        builder.push_at(0, NOW, Some(b"a"), Some(b"one"), &[(b"h", Some(b"x")), (b"h", None)]);
        builder.push_at(500, NOW + 9, Some(b"b"), None, &[]);
        builder.push_at(500, NOW + 1, None, Some(b"three"), &[]);
        let bytes = with_header_change(&builder.build(), |h| h.last_offset_delta = 2);
        let validated = validate(&bytes, &rules()).unwrap();
        assert_ne!(validated.bytes, bytes);
        assert!(check_crc(&validated.bytes));
        assert_eq!(validated.offset_delta_of_max_timestamp, 1);
        assert_eq!((validated.header.producer_id, validated.header.base_sequence), (ProducerId(1), 30));
        let actual = records(&validated);
        let expected: [RecordFields; 3] = [
            (Some(b"a".to_vec()), Some(b"one".to_vec()), NOW, 0),
            (Some(b"b".to_vec()), None, NOW + 9, 1),
            (None, Some(b"three".to_vec()), NOW + 1, 2),
        ];
        assert_eq!(actual, expected, "{codec:?}");
    }
}

#[test]
#[ignore = "slow"]
fn a_decompression_bomb_is_rejected_with_little_memory() {
    let mut builder = BatchBuilder::new();
    builder.push(NOW, None, Some(&vec![0; 64 << 20]), &[]);
    let plain = builder.build();

    for codec in [Codec::Gzip, Codec::Snappy, Codec::Lz4, Codec::Zstd] {
        let mut scratch = Scratch::new();
        let mut bomb = vec![0; BATCH_HEADER_BYTES];
        super::super::compress(
            codec,
            codec.level_default(),
            &plain[BATCH_HEADER_BYTES..],
            &mut bomb,
            &mut scratch,
        );
        bomb[..BATCH_HEADER_BYTES].copy_from_slice(&plain[..BATCH_HEADER_BYTES]);
        let bytes = bomb.len() as u32;
        let bomb = with_header_change(&Bytes::from(bomb), |h| {
            h.attributes = h.attributes.with_compression(codec);
            h.batch_bytes = bytes;
        });

        let no_size_limit = ProduceRules { max_message_bytes: u32::MAX, ..rules() };
        let reject = validate_produce(&bomb, &no_size_limit, &mut scratch).unwrap_err();
        assert_eq!(reject.kind, Kind::DecompressedTooLarge, "{codec:?}: {reject}");

        let enough = ProduceRules { decompressed_bytes_max: 65 << 20, ..no_size_limit };
        assert!(validate_produce(&bomb, &enough, &mut scratch).is_ok(), "{codec:?}");
        assert!(
            scratch.window.space(0).len() < 1 << 20,
            "{codec:?}: the value should be streamed, not buffered"
        );
    }
}

#[test]
fn an_invalid_compressed_payload_is_an_invalid_record() {
    for codec in [Codec::Gzip, Codec::Snappy, Codec::Lz4, Codec::Zstd] {
        let garbage =
            with_header_change(&batch(Codec::None), |h| h.attributes = h.attributes.with_compression(codec));
        assert_rejected(&garbage, &rules(), Kind::InvalidRecord);
    }
}

#[test]
fn the_crc_is_checked_before_the_other_fields() {
    let mut bytes = batch(Codec::None).to_vec();
    bytes[59] ^= 0xff;
    assert_ne!(crc32c(&bytes[21..]), BatchHeader::parse(&bytes).unwrap().crc);
    assert_rejected(&Bytes::from(bytes), &rules(), Kind::CorruptMessage);
}

/// As in Kafka 4.4, the limit applies to the length that a record declares. Uncompressed records are exempt,
/// because the batch size already shows how large they are.
#[test]
fn a_compressed_record_over_the_decompressed_size_limit_is_rejected() {
    for codec in [Codec::None, Codec::Gzip, Codec::Lz4, Codec::Snappy, Codec::Zstd] {
        for (value_bytes, is_accepted) in [(993, true), (994, codec == Codec::None)] {
            let mut builder = BatchBuilder::new().codec(codec);
            builder.push(NOW, None, Some(&vec![b'a'; value_bytes]), &[]);
            let strict = ProduceRules { decompressed_record_bytes_max: 1_000, ..rules() };
            let outcome = validate(&builder.build(), &strict);
            assert_eq!(outcome.is_ok(), is_accepted, "{codec:?} {value_bytes}");
            if let Err(reject) = outcome {
                assert_eq!(reject.kind, Kind::InvalidRecord);
            }
        }
    }
}
