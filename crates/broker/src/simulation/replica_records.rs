//! Tests the file with a replica's record: its conversion from the files of release 0.4.0, moves, damage and removal.

use std::path::{Path, PathBuf};

use klamm_protocol::ids::{LeaderEpoch, Offset};
use klamm_replication::follower::FirstCopy;
use klamm_replication::replica::{ReplicaRecord, StartOrigin};

use super::lost_end::append;
use super::moves::{request_move, start_on, wait_ms};
use super::recreated_topics::delete_topic;
use super::retention::alter;
use super::*;

/// What the files in [`OLD_FILES`] say.
const CONVERTED: ReplicaRecord = ReplicaRecord {
    lost_end: None,
    aborts_before: None,
    start: StartOrigin::Own(Offset(0)),
    first_copy: Some(FirstCopy { leader_epoch: LeaderEpoch(3), end: Offset(17) }),
    tombstone_end: Offset(2),
};
const OLD_FILES: [(&str, &str); 3] =
    [("t-0/klamm-own-start", "0\n"), ("t-0/klamm-first-copy", "3 17\n"), ("t-0/klamm-tombstone-end", "2\n")];

/// Returns the disk of a stopped node with three records in `/a/t-0`, and these files beside it. `KEY` in a name stands for the
/// partition.
fn disk_with(files: &[(&str, &str)]) -> Arc<MemoryDisk> {
    let disk = Arc::new(MemoryDisk::default());
    let (id, _) = sim::run_on(1, disk.clone(), |host| async move {
        let running = start_on(&host).await;
        let mut client = Client::connect(&host, &running);
        client.create_topic("t", 1).await;
        for _ in 0..3 {
            append(&mut client).await;
        }
        alter(&mut client, codes::TOPIC_RESOURCE, "t", "cleanup.policy", "compact,delete").await;
        let id = running.broker().topics.load().by_name("t").unwrap().id;
        assert!(running.stop().await);
        id
    });
    for (name, text) in files {
        let path = Path::new("/a").join(name.replace("KEY", &format!("{:x}-0", id.0.0)));
        disk.write_file_atomically(&path, text.as_bytes()).unwrap();
    }
    disk
}

/// Returns the record, the log end offset and the number of reports after a start.
fn after_start(disk: &Arc<MemoryDisk>) -> (ReplicaRecord, i64, usize) {
    let run = |host: SimHost| async move {
        let running = start_on(&host).await;
        wait_ms(&host, 1_000).await;
        let replica =
            running.broker().topics.load().by_name("t").unwrap().replica(PartitionIndex(0)).unwrap();
        let state =
            (replica.record(), replica.view.limits().end.offset.0, running.broker().dirs.losses().len());
        assert!(running.stop().await);
        state
    };
    sim::run_on(2, disk.clone(), run).0
}

fn record_files(disk: &MemoryDisk) -> Vec<PathBuf> {
    let files = ["/a", "/b"].into_iter().flat_map(|dir| {
        disk.list_dir(Path::new(dir)).unwrap().into_iter().map(move |entry| Path::new(dir).join(entry.name))
    });
    files.filter(|path| path.to_string_lossy().contains(".klamm-replica-")).collect()
}

#[test]
#[ignore = "slow"]
fn the_files_of_release_0_4_0_are_converted_whenever_the_power_is_cut() {
    let old = disk_with(&OLD_FILES);
    for step in 0.. {
        let disk = Arc::new(old.fork());
        disk.cut_power_after(step);
        sim::run_on(2, disk.clone(), |host| async move {
            drop(start_with(&host, &["log.dirs=/a,/b".to_owned()]).await);
        });
        let restarted = Arc::new(disk.after_power_cut(step));
        assert_eq!(after_start(&restarted), (CONVERTED, 3, 0), "step {step}");
        assert!(OLD_FILES.iter().all(|(name, _)| !restarted.exists(&Path::new("/a").join(name)).unwrap()));
        if !disk.is_off() {
            break;
        }
    }

    let recreated = after_start(&disk_with(&[("t-0/klamm-recreated", "0\n")]));
    assert_eq!(recreated.0.start, StartOrigin::Recreated(Offset(0)));
}

#[test]
fn a_lost_end_of_release_0_4_0_is_still_skipped_and_reported() {
    let lost = (".klamm-lost-tail-KEY", "0 8 9 1000000009\n");
    let shortened = (".klamm-shortened-KEY", "");
    assert_eq!(after_start(&disk_with(&[lost, shortened])), (ReplicaRecord::default(), 1_000_000_009, 1));

    let (_, end, report_count) = after_start(&disk_with(&[shortened]));
    assert!(end > 1_000_000_009 && report_count == 1, "offset {end}, {report_count} reports");

    // This log has copied all that it had lost.
    let healed = disk_with(&[(".klamm-lost-tail-KEY", "0 3 3 1000000003\n")]);
    assert_eq!(after_start(&healed), (ReplicaRecord::default(), 3, 0));
}

#[test]
fn a_record_follows_its_log_to_another_directory_and_goes_with_its_topic() {
    let disk = disk_with(&OLD_FILES);
    sim::run_on(2, disk.clone(), |host| async move {
        let running = start_on(&host).await;
        assert_eq!(request_move(&mut Client::connect(&host, &running), 0, "/b").await, 0);
        wait_ms(&host, 3_000).await;
        assert!(running.stop().await);
    });
    assert!(matches!(&record_files(&disk)[..], [only] if only.starts_with("/b")));
    assert_eq!(after_start(&disk), (CONVERTED, 3, 0));

    disk.rename(Path::new("/b/t-0"), Path::new("/a/t-0")).unwrap();
    assert_eq!(after_start(&disk), (CONVERTED, 3, 0));
    let [file] = &record_files(&disk)[..] else { panic!("one directory should have the record") };
    assert!(file.starts_with("/a"));

    let bytes = disk.read_file(file, u64::MAX).unwrap();
    sim::run_on(3, disk.clone(), |host| async move {
        let running = start_on(&host).await;
        delete_topic(&mut Client::connect(&host, &running), "t").await;
    });
    assert_eq!(record_files(&disk), [] as [PathBuf; 0]);

    // A crash can undo that removal.
    disk.write_file_atomically(file, &bytes).unwrap();
    sim::run_on(4, disk.clone(), |host| async move { drop(start_on(&host).await) });
    assert_eq!(record_files(&disk), [] as [PathBuf; 0]);
}

#[test]
fn a_damaged_record_counts_as_the_worst_case() {
    let disk = disk_with(&OLD_FILES);
    after_start(&disk);
    disk.tamper(&record_files(&disk)[0], |bytes| bytes[104] ^= 1).unwrap();

    let (record, end, report_count) = after_start(&disk);
    assert_eq!((record.first_copy, record.tombstone_end), (Some(FirstCopy::UNKNOWN), Offset(3)));
    assert!(end > 3 && report_count == 1, "offset {end}, {report_count} reports");
}
