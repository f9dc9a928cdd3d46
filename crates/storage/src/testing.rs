//! Test helpers that create partitions and log directories on an in-memory disk. Other crates enable them
//! with the `sim` feature.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use klamm_cluster::config::{Durability, TopicConfig};
use klamm_host::{DirPressure, Host};
use klamm_log::disk::MemoryDisk;
use klamm_log::{AppendOrigin, JournaledBatches, Log, LogConfig, OpenLogOptions, Reserve, trusted_batch};
use klamm_protocol::ids::{DirectoryId, LeaderEpoch, Offset, PartitionIndex, TopicId, Uuid};
use klamm_protocol::records::BatchBuilder;
use klamm_protocol::time::WallMs;

use crate::log_dir::flusher::DirFlusher;
use crate::log_dir::{CapState, DirState};
use crate::partition::acks::AppendOwner;
use crate::partition::waker::ProduceWaker;
use crate::partition::{AppendGroup, AppendOutcome, FlushPolicy, Partition, Role, Ticket};

/// Marks the directory as slow for longer than any test runs.
pub fn slow_down(dir: &DirState, host: &Host) {
    let now = host.mono();
    dir.pressure.record_write(now, now.plus_ms(3_600_000), Some(true));
    assert!(dir.is_slow(host));
}

/// Creates the log directory `/d`, which only [`slow_down`] can make slow.
pub fn directory_on(disk: &MemoryDisk) -> Arc<DirState> {
    let path = Path::new("/d");
    let reserve = Arc::new(Reserve::load(Arc::new(disk.clone()), path));
    let mut dir = DirState::new(
        path,
        DirectoryId(Uuid(1)),
        Arc::default(),
        DirFlusher::new(disk, path, 1),
        reserve,
        CapState::default(),
        Arc::default(),
    );
    Arc::get_mut(&mut dir).expect("the directory is not shared yet").pressure = DirPressure::never_watched();
    dir
}

/// Creates a partition in `dir`, at `/d/t-<index>`.
pub fn partition_in(
    dir: &Arc<DirState>,
    disk: &MemoryDisk,
    index: i32,
    durability: Durability,
) -> Arc<Partition> {
    let log = Log::create(OpenLogOptions {
        disk: Arc::new(disk.clone()),
        dir: PathBuf::from(format!("/d/t-{index}")),
        topic_id: TopicId(Uuid(7)),
        config: LogConfig::default(),
        recovery_point: Offset(0),
        log_start: Offset(0),
        high_watermark: None,
        was_clean: true,
        journaled_batches: JournaledBatches::default(),
        now: WallMs(1),
    })
    .expect("the log can be created");
    let policy = FlushPolicy::from(&TopicConfig { durability, ..TopicConfig::default() });
    let topic = TopicId(Uuid(7));
    let role = Role::sole_replica(LeaderEpoch(1));
    Partition::new("t".into(), topic, PartitionIndex(index), &role, log, policy, dir.clone())
}

/// Appends one batch with `acks=all`. Returns true if its acknowledgement is waiting for a flush.
pub fn append_one(host: &Host, partition: &Arc<Partition>, waker: &Arc<ProduceWaker>) -> bool {
    append_value(host, partition, waker, b"one")
}

/// Like [`append_one`], with the given record value.
pub fn append_value(
    host: &Host,
    partition: &Arc<Partition>,
    waker: &Arc<ProduceWaker>,
    value: &[u8],
) -> bool {
    let mut batch = BatchBuilder::new();
    batch.push(1, None, Some(value), &[]);
    let group = AppendGroup {
        batches: &[trusted_batch(batch.build()).expect("a batch")],
        tickets: &[Ticket {
            slot: 0,
            response_index: (0, 0),
            waits_for_commit: true,
            deadline: Ticket::NO_DEADLINE,
        }],
        origin: AppendOrigin::Client,
    };
    let owner: Arc<dyn AppendOwner> = waker.clone();
    match partition.append_blocking(host, group, &owner) {
        AppendOutcome::Done(results) => results.iter().any(Option::is_none),
        AppendOutcome::Queued => panic!("the append was queued, but no other thread should hold the log"),
    }
}
