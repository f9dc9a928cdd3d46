//! Tests the formats against values from Kafka and its plugin, and the lineage against a model with one epoch per offset.

use std::ops::Range;

use klamm_protocol::ids::{LeaderEpoch, NodeId, Offset, PartitionIndex, TopicId, Uuid};
use klamm_protocol::time::WallMs;
use proptest::prelude::*;

use crate::SegmentState::{CopyFinished, CopyStarted, DeleteFinished, DeleteStarted};
use crate::*;

const LATER: WallMs = WallMs(4_000_000);
const INDEXES: [&[u8]; 5] = [&[1; 8], &[2; 12], &[3; 10], &[4; 8], &[]];

fn partition() -> PartitionId {
    let topic_id = TopicId(Uuid::parse("IxzjyasxTaWknKWa5r_peg").unwrap());
    PartitionId { topic: "t".into(), topic_id, index: PartitionIndex(0) }
}

/// A history lists the epoch of each offset.
fn epochs(history: &[i32], offsets: Range<usize>) -> Vec<EpochEntry> {
    let mut entries = Vec::from_iter(
        offsets.map(|at| EpochEntry { epoch: LeaderEpoch(history[at]), start: Offset(at as i64) }),
    );
    entries.dedup_by_key(|entry| entry.epoch);
    entries
}

/// Each record has ten bytes, and its offset as its timestamp.
fn segment(id: u128, history: &[i32], offsets: Range<usize>) -> RemoteSegment {
    RemoteSegment {
        id: Uuid(id),
        offsets: Offset(offsets.start as i64)..Offset(offsets.end as i64),
        max_timestamp_ms: offsets.end as i64 - 1,
        started_at: WallMs(0),
        size_bytes: 10 * offsets.len() as u32,
        epochs: epochs(history, offsets).into(),
        may_have_aborts: false,
        state: CopyStarted,
        custom_metadata: [].into(),
    }
}

fn add(catalog: &mut Catalog, segment: RemoteSegment, states: &[SegmentState]) {
    let id = segment.id;
    let updates = states.iter().map(|state| Change::Update { id, state: *state, custom_metadata: [].into() });
    for change in [Change::Add(segment)].into_iter().chain(updates) {
        let event = Event { partition: partition(), change };
        assert_eq!(Event::decode(&event.encode(NodeId(1), LATER)).unwrap(), event);
        catalog.apply(event);
        catalog.assert_invariants();
    }
}

fn lineage(catalog: &Catalog, history: &[i32], log_start: usize, local_start: usize) -> Lineage {
    Lineage {
        catalog: catalog.partition(&partition()),
        epochs: epochs(history, log_start..history.len()),
        log_start: Offset(log_start as i64),
        local_start: Offset(local_start as i64),
        log_end: Offset(history.len() as i64),
        distrusted: Vec::new(),
    }
}

#[test]
fn the_metadata_partition_is_the_one_that_kafka_chooses() {
    assert_eq!(partition().metadata_partition(5), PartitionIndex(4));
}

#[test]
fn repeated_and_impossible_events_change_nothing() {
    let cases: [(&[SegmentState], _); 4] = [
        (&[CopyFinished, CopyFinished, CopyStarted], Some(CopyFinished)),
        (&[DeleteStarted, CopyFinished], Some(DeleteStarted)),
        (&[CopyFinished, DeleteFinished], Some(CopyFinished)),
        (&[DeleteStarted, DeleteFinished, CopyFinished], None),
    ];
    for (states, expected) in cases {
        let mut catalog = Catalog::default();
        add(&mut catalog, segment(1, &[0], 0..1), &[]);
        add(&mut catalog, segment(1, &[0], 0..1), states);
        assert_eq!(catalog.partition(&partition()).state(Uuid(1)), expected);
        assert_eq!(catalog.partition(&partition()).segments().count(), expected.iter().count());
    }
}

#[test]
fn retention_counts_neither_failed_copies_nor_overlaps() {
    let history = [0; 40];
    let mut catalog = Catalog::default();
    add(&mut catalog, segment(9, &history, 0..30), &[]);
    for (id, offsets) in [(1, 0..10), (2, 5..20), (3, 20..35)] {
        add(&mut catalog, segment(id, &history, offsets), &[CopyFinished]);
    }

    let lineage = lineage(&catalog, &history, 0, 30);
    let start = |bytes_max, age_ms_max| {
        lineage.retained_start(Retention { bytes_max, age_ms_max }, 100, WallMs(100)).0
    };
    assert_eq!([301, 300, 200, 0].map(|bytes| start(Some(bytes), None)), [0, 10, 20, 30]);
    assert_eq!([91, 90, 80].map(|age_ms| start(None, Some(age_ms))), [0, 10, 20]);
}

#[test]
fn the_start_passes_deleted_records_but_not_unknown_ones() {
    let history = [0; 30];
    let start = |lineage: Lineage| lineage.retained_start(Retention::default(), 0, LATER).0;
    let mut catalog = Catalog::default();
    add(&mut catalog, segment(2, &history, 10..20), &[CopyFinished]);
    assert_eq!(start(lineage(&catalog, &history, 0, 20)), 0);
    assert_eq!(start(Lineage { epochs: epochs(&history, 25..30), ..lineage(&catalog, &history, 0, 20) }), 0);
    add(&mut catalog, segment(1, &history, 0..10), &[CopyFinished, DeleteStarted]);
    assert_eq!(start(lineage(&catalog, &history, 0, 20)), 10);
}

#[test]
fn a_leader_deletes_only_what_no_replica_can_need() {
    let history = [1; 30];
    let mut catalog = Catalog::default();
    add(&mut catalog, segment(1, &history, 0..10), &[CopyFinished]);
    add(&mut catalog, segment(2, &[2; 10], 0..10), &[CopyFinished]);
    add(&mut catalog, segment(3, &history, 10..20), &[CopyFinished]);
    add(&mut catalog, segment(4, &history, 10..20), &[]);
    add(&mut catalog, segment(5, &history, 20..25), &[]);
    add(&mut catalog, segment(6, &[0; 50], 5..50), &[CopyFinished]);

    let lineage = lineage(&catalog, &history, 10, 10);
    let deletable = |now| {
        Vec::from_iter(
            lineage
                .deletable(LeaderEpoch(1), Retention { age_ms_max: Some(99), bytes_max: None }, now)
                .map(|segment| segment.id.0),
        )
    };
    assert_eq!(deletable(WallMs(1)), [1]);
    assert_eq!(deletable(LATER), [1, 4, 6]);
}

#[test]
fn an_epoch_may_start_anywhere_within_a_gap() {
    let mut catalog = Catalog::default();
    add(&mut catalog, segment(1, &[0, 1, 2, 2, 2, 2], 0..6), &[CopyFinished]);
    assert_eq!(lineage(&catalog, &[0, 0, 0, 0, 2, 2], 0, 0).copied_end(), Offset(6));
}

#[test]
fn the_start_of_a_diverged_segment_is_a_copy_once_another_continues_it() {
    let history = [0, 0, 0, 1, 1, 1];
    let mut catalog = Catalog::default();
    add(&mut catalog, segment(1, &[0; 4], 0..4), &[CopyFinished]);
    assert_eq!(lineage(&catalog, &history, 0, 0).copied_end(), Offset(0));
    add(&mut catalog, segment(2, &history, 2..5), &[CopyFinished]);
    let lineage = lineage(&catalog, &history, 0, 0);
    assert_eq!(Vec::from_iter(lineage.copies_from(Offset(0)).map(|extent| extent.offsets.end.0)), [3, 5]);
}

#[test]
fn earlier_epochs_come_only_from_segments_that_share_an_epoch_with_the_log() {
    let history = [0, 1, 1, 1, 3, 3, 3, 4];
    let mut catalog = Catalog::default();
    add(&mut catalog, segment(1, &[2; 6], 0..6), &[CopyFinished]);
    let earlier = |catalog: &Catalog| {
        Lineage { log_start: Offset(0), ..lineage(catalog, &history, 5, 8) }.earlier_epochs()
    };
    assert_eq!(earlier(&catalog), []);
    add(&mut catalog, segment(2, &history, 0..2), &[CopyFinished]);
    add(&mut catalog, segment(3, &history, 2..8), &[CopyFinished]);
    assert_eq!(earlier(&catalog), epochs(&history, 0..5));
}

#[test]
fn either_copy_lag_ends_the_wait() {
    let lag = CopyLag { bytes: Some(10), age_ms: Some(5) };
    assert_eq!(
        [(4, 9), (5, 0), (0, 10), (-1, 0)].map(|(ms, bytes)| lag.has_passed(ms, bytes)),
        [false, true, true, true]
    );
    assert!(CopyLag { bytes: None, age_ms: None }.has_passed(0, 0));
}

#[test]
fn custom_metadata_replaces_the_prefix_of_a_key() {
    let mut segment = segment(0, &[0; 9], 7..9);
    let stem = "t-IxzjyasxTaWknKWa5r_peg/0/00000000000000000007-AAAAAAAAAAAAAAAAAAAAAA";
    assert_eq!(ObjectKeys::new("p/", &partition(), &segment).log, format!("p/{stem}.log"));
    segment.custom_metadata = (*b"\x02\x00\x01\x07\x01\x05\x05old/").into();
    let key = ObjectKeys::new("p/", &partition(), &segment).manifest;
    assert_eq!(key, format!("old/{stem}.rsm-manifest"));
    assert_eq!(parse_key(&key), Some((partition().topic_id, segment.id)));
    assert_eq!(parse_key("backups/0/server.log"), None);
}

#[test]
fn a_manifest_locates_indexes_and_compressed_chunks() {
    let segment = RemoteSegment { size_bytes: 600_000, ..segment(1, &[0], 0..1) };
    let bytes = Manifest::encode(&partition(), &segment, NodeId(1), 262_144, INDEXES, false);
    let manifest = Manifest::parse(&bytes, 600_000).unwrap();
    assert_eq!(manifest.index(IndexKind::ProducerSnapshot), 20..30);
    assert_eq!(manifest.log_bytes(), 600_000);
    assert!(Manifest::parse(&bytes, 600_001).is_err());

    let mut json: serde_json::Value = serde_json::from_slice(&bytes).unwrap();
    assert_eq!(json["chunkIndex"]["finalTransformedChunkSize"], 75_712);
    json["compression"] = true.into();
    json["chunkIndex"]["transformedChunks"] = "KLUv/SAPeQAAAAAAAwACSDMBCQAAAKeD".into();
    let manifest = Manifest::parse(json.to_string().as_bytes(), 600_000).unwrap();
    let stored = [0, 262_144, 599_999].map(|position| manifest.block_at(position).unwrap().stored);
    assert_eq!(stored, [0..149_564, 149_564..299_119, 299_119..342_002]);
    json["encryption"] = "key".into();
    assert!(matches!(Manifest::parse(json.to_string().as_bytes(), 600_000), Err(ManifestError::Encrypted)));
}

#[test]
fn a_damaged_manifest_field_is_named_unless_it_is_not_needed() {
    let bytes = Manifest::encode(&partition(), &segment(1, &[0], 0..1), NodeId(1), 99, INDEXES, false);
    let parse_with =
        |old, new| Manifest::parse(String::from_utf8_lossy(&bytes).replace(old, new).as_bytes(), 10);

    assert!(matches!(parse_with("transaction", "transactiom"), Err(ManifestError::Field("segmentIndexes"))));
    assert!(matches!(parse_with("false", "0"), Err(ManifestError::Field("compression"))));
    assert!(parse_with("startOffset", "other").is_ok());
    assert!(parse_with(":99", ":[]").is_ok(), "an uncompressed segment needs no chunk size");
}

#[test]
fn a_changed_or_lost_index_fails_its_checksum() {
    let mut indexes = INDEXES;
    indexes[4] = &[5; 34];
    let bytes = Manifest::encode(&partition(), &segment(1, &[0], 0..1), NodeId(1), 99, indexes, false);
    let manifest = Manifest::parse(&bytes, 10).unwrap();
    assert_eq!(manifest.essential_indexes(), Some(20..72));

    let stored = indexes[2..].concat();
    assert_eq!(manifest.check_essential_indexes(&stored), Ok(()));
    for position in 0..stored.len() {
        let mut changed = stored.clone();
        changed[position] ^= 1;
        assert!(manifest.check_essential_indexes(&changed).is_err());
        assert!(manifest.check_essential_indexes(&stored[..position]).is_err());
    }

    let mut json: serde_json::Value = serde_json::from_slice(&bytes).unwrap();
    json["segmentIndexes"]["transaction"].take();
    let (manifest, segment) = Manifest::parse_alone(json.to_string().as_bytes()).unwrap();
    assert!(segment.may_have_aborts);
    assert_eq!(manifest.check_essential_indexes(&stored), Err(CorruptIndex(IndexKind::Transaction)));
}

#[test]
fn a_manifest_of_release_e8b06434_is_readable_and_lacks_only_the_checksums() {
    let old = br#"{"version":"1","compression":false,
        "chunkIndex":{"type":"fixed","originalChunkSize":99,"originalFileSize":10,"transformedChunkSize":99,
            "finalTransformedChunkSize":10},
        "segmentIndexes":{"offset":{"position":0,"size":8},"timestamp":{"position":8,"size":12},
            "producerSnapshot":{"position":20,"size":10},"leaderEpoch":{"position":30,"size":8},"transaction":null},
        "remoteLogSegmentMetadata":{
            "remoteLogSegmentId":{"id":"AAAAAAAAAAAAAAAAAAAAAQ",
                "topicIdPartition":{"topicId":"IxzjyasxTaWknKWa5r_peg","topicPartition":{"topic":"t","partition":0}}},
            "startOffset":0,"endOffset":0,"maxTimestampMs":0,"brokerId":1,"eventTimestampMs":0,
            "segmentLeaderEpochs":{"0":0},"txnIdxEmpty":true}}"#;
    let (manifest, described) = Manifest::parse_alone(old).unwrap();
    assert_eq!(described, segment(1, &[0], 0..1));
    assert_eq!(manifest.essential_indexes(), None);
    assert!(manifest.is_index_intact(IndexKind::LeaderEpoch, b"anything"));

    let parse = |bytes: &[u8]| serde_json::from_slice::<serde_json::Value>(bytes).unwrap();
    let mut new = parse(&Manifest::encode(&partition(), &described, NodeId(1), 99, INDEXES, false));
    for field in ["klammIndexChecksums", "klammHasTransactions"] {
        new["remoteLogSegmentMetadata"].as_object_mut().unwrap().remove(field).unwrap();
    }
    assert_eq!(new, parse(old));
}

#[test]
fn a_segment_is_rebuilt_from_its_manifest_and_keeps_its_keys_in_another_topic() {
    let original = segment(7, &[2, 2, 10, 10], 1..4);
    let bytes = Manifest::encode(&partition(), &original, NodeId(1), 99, INDEXES, false);
    let (_, mut rebuilt) = Manifest::parse_alone(&bytes).unwrap();
    assert_eq!(rebuilt, original);
    assert!(!rebuilt.is_foreign());

    for name_bytes in 1..=249 {
        let origin =
            PartitionId { topic: "x".repeat(name_bytes).into(), topic_id: TopicId(Uuid(9)), ..partition() };
        rebuilt.mark_foreign(&origin);
        assert_eq!(ObjectKeys::new("p/", &partition(), &rebuilt), ObjectKeys::new("p/", &origin, &original));
        assert_eq!(
            [&partition(), &origin].map(|id| rebuilt.inherited_from(id)),
            [Some(origin.folder()), None]
        );
        assert!(rebuilt.is_foreign());
    }
}

#[test]
fn a_noted_start_passes_neither_later_epochs_nor_local_records() {
    let lineage = lineage(&Catalog::default(), &[0, 0, 0, 5, 5, 5], 1, 5);
    let start = |(start, leader_epoch)| {
        lineage.noted_start(&documents::PartitionNote { start, leader_epoch, ..Default::default() }).0
    };
    assert_eq!([(0, 5), (2, 0), (9, 4), (9, 5)].map(start), [1, 2, 3, 5]);
}

proptest! {
    #[test]
    fn the_catalog_stays_consistent_whatever_the_order_of_events(
        events in prop::collection::vec((0..6_u128, 1..5_usize, 0..4_usize), 0..60),
    ) {
        let states = [CopyStarted, CopyFinished, DeleteStarted, DeleteFinished];
        let mut catalog = Catalog::default();

        for (id, end, state) in events {
            let deleted_end = catalog.partition(&partition()).deleted_end();
            add(&mut catalog, segment(id, &[0; 4], 0..end), &[states[state]]);
            prop_assert!(catalog.partition(&partition()).deleted_end() >= deleted_end);
        }
    }

    /// Each leader continues a prefix of an earlier leader's history, and copies some of its records.
    #[test]
    fn the_lineage_has_exactly_the_records_of_the_log(
        leaders in prop::collection::vec(any::<[u8; 3]>(), 0..6),
        copies in prop::collection::vec(any::<[u8; 3]>(), 0..12),
        start in 0..20_usize,
    ) {
        let mut histories = vec![vec![0; 10]];
        for [parent, kept, added] in leaders.into_iter().map(|choices| choices.map(usize::from)) {
            let mut history = histories[parent % histories.len()].clone();
            history.truncate(kept % 30);
            history.extend(vec![histories.len() as i32; 1 + added % 9]);
            histories.push(history);
        }

        let mut catalog = Catalog::default();
        let mut model = Vec::new();
        for [leader, first, count] in copies.into_iter().map(|choices| choices.map(usize::from)) {
            let history = &histories[leader % histories.len()];
            let first = first % history.len();
            let offsets = first..history.len().min(first + 1 + count % 12);
            add(&mut catalog, segment(model.len() as u128, history, offsets.clone()), &[CopyFinished]);
            model.push((history, offsets));
        }

        let log = histories.last().unwrap();
        let start = start % log.len();
        let holds = |id: usize, at: usize| model[id].1.contains(&at) && log.get(at) == Some(&model[id].0[at]);
        let lineage = lineage(&catalog, log, start, start);

        let mut found = Vec::new();
        for extent in lineage.extents(lineage.log_start..lineage.log_end) {
            for at in extent.offsets.start.0 as usize..extent.offsets.end.0 as usize {
                prop_assert!(holds(extent.segment.id.0 as usize, at));
                found.push(at);
            }
        }
        prop_assert_eq!(lineage.remote_bytes(), 10 * found.len() as u64);
        prop_assert_eq!(found, Vec::from_iter((start..log.len()).filter(|at| (0..model.len()).any(|id| holds(id, *at)))));

        let is_in_whole_copy = |at| (0..model.len()).any(|id| holds(id, at) && holds(id, model[id].1.end - 1));
        let mut copied_end = start;
        let mut at = start;
        while let Some(last_held) = (at..log.len()).rfind(|last| (0..model.len()).any(|id| holds(id, at) && holds(id, *last))) {
            if is_in_whole_copy(at) {
                at += 1;
                copied_end = at;
            } else {
                at = last_held + 1;
            }
        }
        prop_assert_eq!(lineage.copied_end().0 as usize, copied_end);
    }
}
