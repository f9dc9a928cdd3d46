//! Tests of starting on a directory that another implementation wrote, or that is corrupt. The broker either
//! accepts the directory as it is, or refuses to start and leaves every byte unchanged.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use klamm_cluster::features::MetadataVersion;
use klamm_cluster::metadata_log::batches::{decode_batches, encode_control, encode_records};
use klamm_cluster::metadata_log::checkpoint::{Checkpoint, CheckpointId};
use klamm_cluster::metadata_log::control::{ControlRecord, LeaderChange, Voter};
use klamm_cluster::record::MetadataRecord;
use klamm_log::directory::meta_properties::{self, MetaProperties};
use klamm_log::disk::{Disk, MemoryDisk};
use klamm_protocol::ids::{DirectoryId, LeaderEpoch, NodeId, Offset, Uuid};
use klamm_protocol::messages::metadata_records::{
    AccessControlEntryRecord, BeginTransactionRecord, ConfigRecord, FeatureLevelRecord, NoOpRecord,
    RegisterBrokerRecord, UserScramCredentialRecord,
};
use klamm_protocol::records::BatchBuilder;
use klamm_protocol::time::WallMs;

use super::error::MetadataError;
use crate::node::boot::StartError;
use crate::simulation::{
    Client, batch, fetch_request, produce_request, start, start_with, try_start, values,
};
use klamm_host::sim;

const DIR: &str = "/data/__cluster_metadata-0";
const LOG: &str = "/data/__cluster_metadata-0/00000000000000000000.log";
const QUORUM_STATE: &str = "/data/__cluster_metadata-0/quorum-state";
const DIRECTORY: DirectoryId = DirectoryId(Uuid(0x1234_5678_9abc_4def_8123_4567_89ab_cdef));
const EPOCH: LeaderEpoch = LeaderEpoch(1);

/// Returns the disk of a cleanly stopped broker that has one topic with one record.
fn stopped_broker_disk() -> Arc<MemoryDisk> {
    let disk = Arc::new(MemoryDisk::default());
    sim::run_on(1, disk.clone(), |host| async move {
        let running = start(&host).await;
        let mut client = Client::connect(&host, &running);
        client.create_topic("t", 1).await;
        client.call(&produce_request("t", 0, batch(&["a"])), 9).await;
        running.stop().await;
    });
    disk
}

fn read(disk: &MemoryDisk, path: &str) -> Vec<u8> {
    disk.read_file(Path::new(path), 1 << 30).unwrap()
}

fn write(disk: &MemoryDisk, path: &str, bytes: &[u8]) {
    let path = Path::new(path);
    let dir = path.parent().unwrap();
    disk.create_dir_all(dir).unwrap();
    disk.write_file_atomically(path, bytes).unwrap();
    disk.sync_dir(dir.parent().unwrap()).unwrap();
}

/// Returns the contents of every file.
fn files(disk: &MemoryDisk) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut contents = BTreeMap::new();
    let mut dirs = vec![PathBuf::from("/")];
    while let Some(dir) = dirs.pop() {
        for entry in disk.list_dir(&dir).unwrap() {
            let path = dir.join(entry.name);
            if entry.is_dir {
                dirs.push(path);
            } else {
                contents.insert(path.clone(), disk.read_file(&path, 1 << 30).unwrap());
            }
        }
    }
    contents
}

fn log_end_offset(disk: &MemoryDisk) -> Offset {
    let bytes = Bytes::from(read(disk, LOG));
    decode_batches(&bytes).last().unwrap().unwrap().end_offset
}

fn append_bytes(disk: &MemoryDisk, bytes: &[u8]) {
    disk.tamper(Path::new(LOG), |log| log.extend_from_slice(bytes)).unwrap();
}

fn append(disk: &MemoryDisk, records: &[MetadataRecord]) {
    let at = log_end_offset(disk);
    for batch in encode_records(at, EPOCH, WallMs(1), MetadataVersion::LATEST, records).unwrap() {
        append_bytes(disk, &batch.bytes);
    }
}

fn append_control(disk: &MemoryDisk, records: &[ControlRecord]) {
    append_bytes(disk, &encode_control(log_end_offset(disk), EPOCH, WallMs(1), records).unwrap().bytes);
}

/// Returns the error of a start that must fail, and asserts that no file was changed.
fn start_error(disk: &Arc<MemoryDisk>) -> StartError {
    let before = files(disk);
    let broker_disk = disk.clone();
    let (sender, receiver) = std::sync::mpsc::channel();
    sim::run_on(2, broker_disk, move |host| async move {
        sender.send(try_start(&host).await.map(drop)).unwrap();
    });
    let error = receiver.recv().unwrap().expect_err("the broker must refuse to start");
    assert_eq!(before, files(disk), "a failed start changed a file: {error}");
    error
}

/// Starts and stops the broker, and returns the values in topic `t`.
fn start_and_fetch(disk: &Arc<MemoryDisk>) -> Vec<String> {
    let (sender, receiver) = std::sync::mpsc::channel();
    sim::run_on(3, disk.clone(), move |host| async move {
        let running = start(&host).await;
        let mut client = Client::connect(&host, &running);
        sender.send(values(&client.call(&fetch_request("t", 0, 0, 0), 11).await)).unwrap();
        running.stop().await;
    });
    receiver.recv().unwrap()
}

#[test]
fn an_unsupported_cluster_is_rejected_without_changes() {
    let config = ConfigRecord {
        resource_type: 2,
        resource_name: "t".into(),
        name: "remote.storage.enable".into(),
        value: Some("true".into()),
    };
    let level = FeatureLevelRecord { name: "metadata.version".into(), feature_level: 34 };
    let feature = FeatureLevelRecord { name: "later.version".into(), feature_level: 1 };
    let cases: [(MetadataRecord, &str); 5] = [
        (RegisterBrokerRecord { broker_id: 2, ..Default::default() }.into(), "broker 2 is registered"),
        (config.into(), "the topic t has remote.storage.enable=true"),
        (AccessControlEntryRecord { id: Uuid(3), ..Default::default() }.into(), "1 ACLs"),
        (level.into(), "metadata.version finalized at level 34"),
        (feature.into(), "later.version finalized at level 1"),
    ];
    for (record, expected) in cases {
        let disk = stopped_broker_disk();
        append(&disk, &[record]);
        let error = start_error(&disk).to_string();
        assert!(error.contains(expected) && error.contains(DIR), "{error}");
    }
}

#[test]
fn a_log_with_other_voters_is_rejected_without_changes() {
    let voter = |node, id| Voter { node: NodeId(node), directory: id, endpoints: Vec::new() };
    let disk = stopped_broker_disk();
    append_control(&disk, &[ControlRecord::KraftVoters(vec![voter(1, DIRECTORY), voter(2, DIRECTORY)])]);
    assert!(start_error(&disk).to_string().contains("voters 1, 2"));

    let disk = stopped_broker_disk();
    append_control(&disk, &[ControlRecord::KraftVoters(vec![voter(1, DIRECTORY)])]);
    assert!(start_error(&disk).to_string().contains(&DIRECTORY.to_string()));

    // A static quorum of three voters, which are listed in `quorum-state`.
    let disk = formatted_disk(None, &[]);
    let change = LeaderChange { leader: NodeId(1), voters: vec![NodeId(1)], granting_voters: Vec::new() };
    let log = encode_control(Offset(0), EPOCH, WallMs(1), &[ControlRecord::LeaderChange(change)]).unwrap();
    write(&disk, LOG, &log.bytes);
    write(
        &disk,
        QUORUM_STATE,
        br#"{"clusterId":"","leaderId":1,"leaderEpoch":1,"votedId":-1,"appliedOffset":0,"currentVoters":[{"voterId":1},{"voterId":2},{"voterId":3}],"data_version":0}"#,
    );
    assert!(start_error(&disk).to_string().contains("voters 1, 2, 3"));
}

#[test]
fn an_unknown_record_is_rejected_in_the_log_and_in_a_snapshot() {
    // Frame version 1, api key 99, version 0.
    let unknown = |at: Offset| {
        let mut builder = BatchBuilder::new().base_offset(at).leader_epoch(EPOCH);
        builder.push(1, None, Some(&[1, 99, 0, 0]), &[]);
        builder.build()
    };
    let disk = stopped_broker_disk();
    append_bytes(&disk, &unknown(log_end_offset(&disk)));
    let error = start_error(&disk);
    assert!(matches!(error, StartError::Metadata(MetadataError::UnsupportedRecord { .. })), "{error}");

    let disk = stopped_broker_disk();
    let id = CheckpointId { end_offset: log_end_offset(&disk), epoch: EPOCH };
    let snapshot = Checkpoint::default().encode(EPOCH, WallMs(1), MetadataVersion::LATEST).unwrap();
    let [header, footer] = &snapshot[..] else { panic!("an empty snapshot has two batches") };
    let path = format!("{DIR}/{}", id.file_name());
    write(&disk, &path, &[&header[..], &unknown(Offset(1)), footer].concat());
    let error = start_error(&disk);
    assert!(matches!(error, StartError::Metadata(MetadataError::UnsupportedRecord { .. })), "{error}");
}

#[test]
fn a_torn_write_is_truncated_but_corruption_in_the_middle_is_rejected() {
    let disk = stopped_broker_disk();
    let original = read(&disk, LOG);
    let torn = encode_records(
        log_end_offset(&disk),
        EPOCH,
        WallMs(1),
        MetadataVersion::LATEST,
        &[NoOpRecord::default().into()],
    )
    .unwrap();
    append_bytes(&disk, &torn[0].bytes[..40]);
    assert_eq!(start_and_fetch(&disk), ["a"]);
    let after = read(&disk, LOG);
    assert_eq!(after[..original.len()], original[..], "the data before the torn write is kept");
    assert!(decode_batches(&Bytes::from(after)).all(|batch| batch.is_ok()));

    let disk = stopped_broker_disk();
    let second = decode_batches(&Bytes::from(original.clone())).next().unwrap().unwrap().size_bytes;
    disk.tamper(Path::new(LOG), |log| log[second + 70] ^= 1).unwrap();
    let error = start_error(&disk);
    let StartError::Metadata(MetadataError::Corrupt { position, .. }) = error else { panic!("{error}") };
    assert_eq!(position, second as u64);

    // A whole batch is missing before the end of the log.
    let disk = stopped_broker_disk();
    disk.tamper(Path::new(LOG), |log| drop(log.drain(..second))).unwrap();
    let error = start_error(&disk);
    assert!(matches!(error, StartError::Metadata(MetadataError::Corrupt { position: 0, .. })), "{error}");
}

/// The checksum does not cover a batch's base offset, so those bytes of the last batch may be unwritten.
#[test]
fn a_zeroed_last_offset_is_a_torn_write_but_a_higher_one_is_a_gap() {
    let last = |disk: &MemoryDisk| {
        let bytes = Bytes::from(read(disk, LOG));
        bytes.len() - decode_batches(&bytes).last().unwrap().unwrap().size_bytes
    };
    let disk = stopped_broker_disk();
    let at = last(&disk);
    disk.tamper(Path::new(LOG), |log| log[at..at + 8].fill(0)).unwrap();
    assert_eq!(start_and_fetch(&disk), ["a"]);

    let disk = stopped_broker_disk();
    disk.tamper(Path::new(LOG), |log| log[at + 6] += 1).unwrap();
    let error = start_error(&disk);
    assert!(matches!(error, StartError::Metadata(MetadataError::Corrupt { .. })), "{error}");
}

#[test]
fn a_corrupt_last_batch_is_a_torn_write_even_after_a_clean_shutdown() {
    let disk = stopped_broker_disk();
    disk.tamper(Path::new(LOG), |log| *log.last_mut().unwrap() ^= 1).unwrap();
    assert_eq!(start_and_fetch(&disk), ["a"]);
}

/// Returns a disk as `kafka-storage.sh format` leaves it: with `--standalone` if `voter` is set, and
/// otherwise for a static quorum.
fn formatted_disk(voter: Option<Voter>, records: &[MetadataRecord]) -> Arc<MemoryDisk> {
    let disk = Arc::new(MemoryDisk::default());
    disk.create_dir_all(Path::new("/data")).unwrap();
    let properties = MetaProperties {
        cluster_id: "kLaMmPeErKaFkA0000000A".to_owned(),
        node_id: NodeId(1),
        directory_id: Some(DIRECTORY),
        others: BTreeMap::new(),
    };
    meta_properties::write(&*disk, Path::new("/data"), &properties).unwrap();
    let encode = |checkpoint: Checkpoint| {
        checkpoint.encode(LeaderEpoch(0), WallMs(1), MetadataVersion::LATEST).unwrap().concat()
    };
    let bootstrap = Checkpoint { records: records.to_vec(), ..Default::default() };
    write(&disk, "/data/bootstrap.checkpoint", &encode(bootstrap));
    if let Some(voter) = voter {
        let first = Checkpoint { kraft_version: Some(1), voters: Some(vec![voter]), ..Checkpoint::default() };
        let id = CheckpointId { end_offset: Offset(0), epoch: LeaderEpoch(0) };
        write(&disk, &format!("{DIR}/{}", id.file_name()), &encode(first));
    }
    disk
}

#[test]
fn the_metadata_log_can_use_a_separate_directory() {
    let disk = Arc::new(MemoryDisk::default());
    let properties = ["log.dirs=/data,/more".to_owned(), "metadata.log.dir=/meta".to_owned()];
    for round in 0..3 {
        let properties = properties.clone();
        sim::run_on(round, disk.clone(), move |host| async move {
            let running = start_with(&host, &properties).await.expect("the broker starts");
            let mut client = Client::connect(&host, &running);
            if round == 0 {
                client.create_topic("t", 2).await;
                client.call(&produce_request("t", 0, batch(&["a"])), 9).await;
            }
            assert_eq!(values(&client.call(&fetch_request("t", 0, 0, 0), 11).await), ["a"]);
            // The second run is killed instead of stopped.
            if round != 1 {
                running.stop().await;
            }
        });
    }

    let contents = files(&disk);
    assert!(contents.contains_key(Path::new("/meta/__cluster_metadata-0/quorum-state")));
    assert!(contents.keys().all(|path| path.starts_with("/meta") || !path.starts_with(DIR)));
    let id =
        |dir: &str| meta_properties::read(&*disk, Path::new(dir)).unwrap().unwrap().directory_id.unwrap();
    assert!(id("/meta") != id("/data") && id("/data") != id("/more"));

    // Without the setting, the broker would create a new cluster on top of the same partitions.
    let error = start_error(&disk).to_string();
    assert!(error.contains("metadata.log.dir"), "{error}");
}

fn bootstrap_records() -> Vec<MetadataRecord> {
    let level =
        |name: &str, feature_level| FeatureLevelRecord { name: name.to_owned().into(), feature_level }.into();
    let credential = UserScramCredentialRecord {
        name: "alice".into(),
        mechanism: 1,
        iterations: 4096,
        ..Default::default()
    };
    vec![level("metadata.version", 21), level("group.version", 1), credential.into()]
}

fn records_in_log(disk: &MemoryDisk) -> (Vec<MetadataRecord>, Vec<ControlRecord>) {
    use klamm_cluster::metadata_log::batches::BatchContent;
    let mut records = Vec::new();
    let mut control = Vec::new();
    for (_, bytes) in files(disk).into_iter().filter(|(path, _)| {
        path.starts_with(DIR) && path.extension().is_some_and(|extension| extension == "log")
    }) {
        for batch in decode_batches(&Bytes::from(bytes)) {
            match batch.unwrap().content {
                BatchContent::Records(decoded) => {
                    records.extend(decoded.into_iter().map(|(_, record)| record))
                }
                BatchContent::Control(decoded) => {
                    control.extend(decoded.into_iter().map(|(_, record)| record))
                }
            }
        }
    }
    (records, control)
}

#[test]
fn a_directory_formatted_as_standalone_starts_with_its_bootstrap_records() {
    let endpoints = vec![("CONTROLLER".to_owned(), "other.example".to_owned(), 19_093)];
    let voter = Voter { node: NodeId(1), directory: DIRECTORY, endpoints };
    let disk = formatted_disk(Some(voter.clone()), &bootstrap_records());
    let before = files(&disk);
    start_and_fetch(&disk);
    let after = files(&disk);
    for name in ["meta.properties", "bootstrap.checkpoint"] {
        let path = Path::new("/data").join(name);
        assert_eq!(before[&path], after[&path], "{name}");
    }
    let first = Path::new(DIR).join("00000000000000000000-0000000000.checkpoint");
    assert_eq!(before[&first], after[&first]);
    let (records, control) = records_in_log(&disk);
    assert_eq!(control[1..], [ControlRecord::KraftVersion(1), ControlRecord::KraftVoters(vec![voter])]);
    assert!(matches!(records[0], MetadataRecord::BeginTransaction(_)));
    // This metadata version has no eligible leader replicas, so no `min.insync.replicas` record is written
    // for them.
    assert_eq!(records[1..4], bootstrap_records()[..]);
    assert!(matches!(records[4], MetadataRecord::EndTransaction(_)));
    assert!(String::from_utf8(read(&disk, QUORUM_STATE)).unwrap().contains(r#""data_version":1"#));
}

/// Returns a disk as `kafka-storage.sh format --standalone` of Kafka 4.4 leaves it, with the bootstrap
/// records in the first snapshot.
fn formatted_with_snapshot() -> (Arc<MemoryDisk>, PathBuf) {
    let voter = Voter { node: NodeId(1), directory: DIRECTORY, endpoints: Vec::new() };
    let disk = formatted_disk(Some(voter.clone()), &[]);
    disk.remove_file(Path::new("/data/bootstrap.checkpoint")).unwrap();
    let first = Checkpoint {
        kraft_version: Some(1),
        voters: Some(vec![voter]),
        records: bootstrap_records(),
        ..Default::default()
    };
    let id = CheckpointId { end_offset: Offset(0), epoch: LeaderEpoch(0) };
    let path = Path::new(DIR).join(id.file_name());
    let bytes = first.encode(LeaderEpoch(0), WallMs(1), MetadataVersion::LATEST).unwrap().concat();
    write(&disk, path.to_str().unwrap(), &bytes);
    (disk, path)
}

#[test]
fn bootstrap_records_in_the_first_snapshot_are_written_to_the_log_once() {
    let (disk, snapshot) = formatted_with_snapshot();
    let before = read(&disk, snapshot.to_str().unwrap());
    start_and_fetch(&disk);
    assert_eq!(records_in_log(&disk).0[1..4], bootstrap_records()[..]);
    start_and_fetch(&disk);
    let (records, _) = records_in_log(&disk);
    let levels = records.iter().filter(|record| matches!(record, MetadataRecord::FeatureLevel(_)));
    assert_eq!(levels.count(), 2, "{records:?}");
    assert_eq!(before, read(&disk, snapshot.to_str().unwrap()));
}

/// The first release left directories like this, because it treated the snapshot's records as state.
#[test]
fn missing_bootstrap_records_are_added_to_a_non_empty_log() {
    let (disk, _) = formatted_with_snapshot();
    let earlier = ConfigRecord {
        resource_type: 4,
        name: "message.max.bytes".into(),
        value: Some("5000".into()),
        ..Default::default()
    };
    let log = encode_records(Offset(0), EPOCH, WallMs(1), MetadataVersion(21), &[earlier.clone().into()]);
    write(&disk, LOG, &log.unwrap()[0].bytes);
    start_and_fetch(&disk);
    let (records, _) = records_in_log(&disk);
    assert_eq!(records[0], earlier.into());
    assert_eq!(records[2..5], bootstrap_records()[..]);
}

#[test]
fn a_directory_formatted_for_a_static_quorum_stays_static() {
    let disk = formatted_disk(None, &bootstrap_records());
    start_and_fetch(&disk);
    let (records, control) = records_in_log(&disk);
    assert!(matches!(control[..], [ControlRecord::LeaderChange(_)]), "{control:?}");
    assert_eq!(records[1..4], bootstrap_records()[..]);
    let names: Vec<_> = disk.list_dir(Path::new(DIR)).unwrap().into_iter().map(|entry| entry.name).collect();
    assert!(names.iter().all(|name| !name.ends_with(".checkpoint")), "{names:?}");
    assert_eq!(
        String::from_utf8(read(&disk, QUORUM_STATE)).unwrap(),
        r#"{"clusterId":"","leaderId":1,"leaderEpoch":1,"votedId":1,"appliedOffset":0,"currentVoters":[{"voterId":1}],"data_version":0}"#
    );
    // Start again, this time with an existing log.
    start_and_fetch(&disk);
    assert!(String::from_utf8(read(&disk, QUORUM_STATE)).unwrap().contains(r#""leaderEpoch":3"#));
}

#[test]
fn a_corrupt_bootstrap_checkpoint_is_ignored_once_the_cluster_exists() {
    let disk = stopped_broker_disk();
    write(&disk, "/data/bootstrap.checkpoint", b"not a snapshot");
    assert_eq!(start_and_fetch(&disk), ["a"]);
}

#[test]
fn an_unknown_feature_level_in_the_bootstrap_records_is_rejected() {
    let level = FeatureLevelRecord { name: "metadata.version".into(), feature_level: 34 };
    let disk = formatted_disk(None, &[level.into()]);
    assert!(start_error(&disk).to_string().contains("metadata.version finalized at level 34"));
}

#[test]
fn an_interrupted_bootstrap_is_repeated() {
    let disk = formatted_disk(None, &bootstrap_records());
    let begin = BeginTransactionRecord { name: Some("Bootstrap records".into()) };
    let opening = [begin.into(), bootstrap_records()[0].clone()];
    let batches = encode_records(Offset(0), EPOCH, WallMs(1), MetadataVersion(21), &opening).unwrap();
    write(&disk, LOG, &batches[0].bytes);
    start_and_fetch(&disk);
    let (records, _) = records_in_log(&disk);
    assert!(matches!(records[2], MetadataRecord::AbortTransaction(_)), "{records:?}");
    assert_eq!(records[4..7], bootstrap_records()[..]);
}

/// Cuts the power at every step of startup, restarts, and passes the resulting disk to `check`.
fn with_power_cuts(disk: &Arc<MemoryDisk>, check: impl Fn(&Arc<MemoryDisk>, u64)) {
    for step in 0.. {
        // In the fork, all data is durable.
        let cut = Arc::new(disk.fork());
        cut.cut_power_after(step);
        sim::run_on(step, cut.clone(), |host| async move {
            if let Ok(running) = try_start(&host).await {
                running.stop().await;
            }
        });
        if !cut.is_off() {
            assert!(step > 20, "startup took only {step} steps");
            return;
        }
        for seed in 0..3 {
            let after = Arc::new(cut.after_power_cut(step * 1_000 + seed));
            start_and_fetch(&after);
            check(&after, step);
        }
    }
}

#[test]
#[ignore = "slow"]
fn power_loss_during_the_first_start_keeps_the_formatted_quorum_type() {
    let voter = Voter { node: NodeId(1), directory: DIRECTORY, endpoints: Vec::new() };
    with_power_cuts(&formatted_disk(Some(voter.clone()), &bootstrap_records()), |disk, step| {
        let (_, control) = records_in_log(disk);
        let is_voter = |record: &ControlRecord| *record == ControlRecord::KraftVoters(vec![voter.clone()]);
        assert!(control.iter().any(is_voter), "step {step}: {control:?}");
        let state = String::from_utf8(read(disk, QUORUM_STATE)).unwrap();
        assert!(state.contains(r#""data_version":1"#), "step {step}: {state}");
    });
    with_power_cuts(&formatted_disk(None, &bootstrap_records()), |disk, step| {
        let state = String::from_utf8(read(disk, QUORUM_STATE)).unwrap();
        assert!(state.contains(r#""data_version":0"#), "step {step}: {state}");
        let (records, _) = records_in_log(disk);
        let level = bootstrap_records()[0].clone();
        assert!(records.contains(&level), "step {step}: {records:?}");
    });
}

#[test]
#[ignore = "slow"]
fn power_loss_during_startup_loses_no_data() {
    with_power_cuts(&stopped_broker_disk(), |disk, step| {
        assert_eq!(start_and_fetch(disk), ["a"], "step {step}");
    });
}

#[test]
fn a_flipped_epoch_is_rejected_at_every_start_without_cutting_the_log() {
    let disk = stopped_broker_disk();
    let second = decode_batches(&Bytes::from(read(&disk, LOG))).next().unwrap().unwrap().size_bytes;
    disk.tamper(Path::new(LOG), |log| log[second + 15] ^= 4).unwrap();
    append_bytes(&disk, &[0; 9]);

    let damaged = read(&disk, LOG);
    for _ in 0..2 {
        let error = start_error(&disk);
        assert!(matches!(error, StartError::Metadata(MetadataError::Corrupt { .. })), "{error}");
        assert_eq!(read(&disk, LOG), damaged);
    }
}

#[test]
fn a_stale_leader_epoch_checkpoint_does_not_discard_the_log_after_a_snapshot() {
    let disk = stopped_broker_disk();
    // The first start writes snapshots in a later epoch, and the second one adds a topic after the last of them.
    for (topic, snapshot_bytes) in [("before", 1), ("after", 1 << 20)] {
        sim::run_on(4, disk.clone(), move |host| async move {
            let setting = format!("metadata.log.max.record.bytes.between.snapshots={snapshot_bytes}");
            let running = start_with(&host, &[setting]).await.unwrap();
            Client::connect(&host, &running).create_topic(topic, 1).await;
            running.stop().await;
        });
    }
    write(&disk, &format!("{DIR}/leader-epoch-checkpoint"), b"0\n1\n1 0\n");
    sim::run_on(5, disk, |host| async move {
        assert!(start(&host).await.broker().topics.load().by_name("after").is_some());
    });
}

#[test]
#[ignore = "slow"]
fn restarts_of_a_single_node_do_not_pile_up_metadata_without_a_snapshot() {
    let disk = stopped_broker_disk();
    let snapshots = |disk: &dyn Disk| {
        let names = super::snapshots::file_names(disk, Path::new(DIR)).unwrap();
        Vec::from_iter(names.into_iter().filter(|name| name.ends_with(".checkpoint")))
    };
    let before = snapshots(&*disk);
    for restart in 0..6 {
        sim::run_on(restart, disk.clone(), move |host| async move {
            let running = start(&host).await;
            if restart == 0 {
                Client::connect(&host, &running).create_topic("wide", 1_000).await;
            }
            running.stop().await;
        });
    }
    assert_ne!(snapshots(&*disk), before);
}

#[test]
fn topics_can_be_created_at_a_metadata_version_without_directories() {
    let level = FeatureLevelRecord { name: "metadata.version".into(), feature_level: 14 };
    let disk = formatted_disk(None, &[level.into()]);
    sim::run_on(1, disk.clone(), |host| async move {
        let running = start_with(&host, &["metadata.log.max.record.bytes.between.snapshots=1".to_owned()])
            .await
            .unwrap();
        let mut client = Client::connect(&host, &running);
        client.create_topic("t", 1).await;
        client.call(&produce_request("t", 0, batch(&["a"])), 9).await;
        running.stop().await;
    });
    assert_eq!(start_and_fetch(&disk), ["a"]);
}
