//! Fuzzes what a broker reads from remote storage and from `__remote_log_metadata`.

use klamm_log::tiered::{RemoteState, StoredBatch, decode_aborted, offset_before_timestamp, position_before};
use klamm_protocol::ids::{LeaderEpoch, NodeId, Offset, PartitionIndex, TopicId, Uuid};
use klamm_protocol::time::WallMs;
use klamm_tiering::documents::{self, Claim, PartitionNote, TopicNote};
use klamm_tiering::{
    CHUNK_BYTES_MAX, Catalog, Change, EpochEntry, Event, Lineage, Manifest, ObjectKeys, PartitionId,
    RemoteSegment, Retention, SegmentState, parse_key,
};

const SEGMENT_BYTES: u32 = 600_000;
const NOW: WallMs = WallMs(1);
const EPOCHS: [EpochEntry; 2] = [
    EpochEntry { epoch: LeaderEpoch(0), start: Offset(0) },
    EpochEntry { epoch: LeaderEpoch(2), start: Offset(50) },
];

/// Passes the input to every parser.
pub fn run(data: &[u8]) {
    if let Ok(manifest) = Manifest::parse(data, SEGMENT_BYTES) {
        let _ = manifest.check_essential_indexes(data);
        for position in [0, SEGMENT_BYTES / 2, SEGMENT_BYTES - 1] {
            let block = manifest.block_at(position).expect("the position is within the segment");
            assert!(block.original.contains(&position) && block.stored.end <= manifest.log_bytes());
            assert!((1..=CHUNK_BYTES_MAX.into()).contains(&(block.stored.end - block.stored.start)));
        }
    }
    if let Ok((_, segment)) = Manifest::parse_alone(data) {
        apply(Event { partition: partition(), change: Change::Add(segment) });
    }

    if let Ok(note) = documents::decode::<PartitionNote>(data) {
        assert_eq!(documents::decode(&documents::encode(&note)).ok(), Some(note));
    }
    let _ = documents::decode::<Claim>(data);
    let _ = documents::decode::<TopicNote>(data);

    if let Ok(event) = Event::decode(data) {
        assert_eq!(Event::decode(&event.encode(NodeId(1), NOW)).ok().as_ref(), Some(&event));
        apply(event);
    }

    assert!(offset_before_timestamp(data, Offset(7), 1_000) >= Offset(7));
    assert_eq!(position_before(data, Offset(7), Offset(7)), 0);
    assert!(decode_aborted(data).iter().flatten().all(|aborted| aborted.first_offset < aborted.last_offset));
    assert!(
        StoredBatch::parse(data, 0, SEGMENT_BYTES).iter().all(|batch| batch.bytes().end <= SEGMENT_BYTES)
    );

    let _ = RemoteState::parse(Offset(100), data, data.to_vec().into());
    let _ = parse_key(&String::from_utf8_lossy(data));
}

fn apply(event: Event) {
    let partition = event.partition.clone();
    let Change::Add(segment) = event.change.clone() else { return };
    assert!(ObjectKeys::new("", &partition, &segment).log.ends_with(&format!("{}.log", segment.id)));
    let mut catalog = Catalog::default();
    catalog.apply(event);
    catalog.apply(Event { partition: partition.clone(), change: finish(&segment) });
    let catalog = catalog.partition(&partition);
    let lineage = Lineage {
        catalog,
        epochs: EPOCHS.into(),
        log_start: Offset(0),
        local_start: Offset(90),
        log_end: Offset(200),
        distrusted: Vec::new(),
    };
    assert!(lineage.remote_bytes() <= segment.size_bytes.into());
    assert!(lineage.copied_end() <= lineage.log_end);
    assert!(
        lineage.retained_start(Retention { bytes_max: Some(9), age_ms_max: Some(9) }, 0, NOW)
            <= lineage.local_start
    );
}

fn partition() -> PartitionId {
    PartitionId { topic: "t".into(), topic_id: TopicId(Uuid(500)), index: PartitionIndex(0) }
}

fn finish(segment: &RemoteSegment) -> Change {
    Change::Update {
        id: segment.id,
        state: SegmentState::CopyFinished,
        custom_metadata: segment.custom_metadata.clone(),
    }
}

/// Returns both kinds of record, both kinds of manifest, a key, an epoch file and two documents.
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    let partition = partition();
    let segment = RemoteSegment {
        id: Uuid(600),
        offsets: Offset(0)..Offset(100),
        max_timestamp_ms: 0,
        started_at: NOW,
        epochs: EPOCHS.into(),
        size_bytes: SEGMENT_BYTES,
        may_have_aborts: true,
        state: SegmentState::CopyStarted,
        custom_metadata: (*b"\x01\x01\x03\x03p/").into(),
    };

    let manifest = Manifest::encode(
        &partition,
        &segment,
        NodeId(1),
        262_144,
        [&[0; 8], &[0; 12], &[0; 10], &[0; 8], &[0; 34]],
        true,
    );
    let compressed = String::from_utf8_lossy(&manifest)
        .replace(r#""compression":false"#, r#""compression":true"#)
        .replace(r#""fixed""#, r#""variable","transformedChunks":"KLUv/SAPeQAAAAAAAwACSDMBCQAAAKeD""#);

    let key = ObjectKeys::new("", &partition, &segment).log;
    let mut seeds = vec![manifest.into(), compressed.into(), key.into(), b"0\n2\n0 0\n2 50\n".into()];
    let note = PartitionNote { inherited: [partition.folder()].into(), ..PartitionNote::default() };
    seeds.extend([documents::encode(&note).into(), documents::encode(&Claim::default()).into()]);
    for change in [finish(&segment), Change::Add(segment)] {
        seeds.push(Event { partition: partition.clone(), change }.encode(NodeId(1), NOW));
    }
    seeds
}
