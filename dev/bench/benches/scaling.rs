//! Benchmarks operations whose cost must not grow with the state around them, at two sizes that are ten times apart.

use std::hint::black_box;
use std::sync::Arc;
use std::time::Instant;

use klamm_cluster::controller::{
    AclFilter, Controller, ControllerCommand, ControllerSettings, DecisionContext,
};
use klamm_cluster::image::AclEntry;
use klamm_cluster::replay::Replay;
use klamm_log::disk::RealDisk;
use klamm_log::{
    AppendContext, AppendOrigin, JournaledBatches, Log, LogConfig, OpenLogOptions, trusted_batch,
};
use klamm_protocol::ids::{LeaderEpoch, NodeId, Offset, ProducerEpoch, ProducerId, TopicId, Uuid};
use klamm_protocol::records::BatchBuilder;
use klamm_protocol::time::WallMs;
use klamm_util::random::Rng;

const REPETITIONS: u32 = 1_000;

#[allow(clippy::disallowed_methods, reason = "a benchmark needs the real clock")]
fn measure(name: &str, size: impl std::fmt::Display, mut operation: impl FnMut()) {
    let start = Instant::now();
    (0..REPETITIONS).for_each(|_| operation());
    println!("{name} among {size}: {:.1?}", start.elapsed() / REPETITIONS);
}

fn execute(controller: &mut Controller, rng: &mut Rng, command: ControllerCommand) {
    let next_offset = controller.image().next_offset();
    let random = &mut || rng.below(u64::MAX);
    let decision = controller.decide(&mut DecisionContext { next_offset, random }, command);
    assert!(!decision.records.is_empty(), "the command should change something");
    for (offset, record) in (next_offset.0..).map(Offset).zip(&decision.records) {
        controller.apply(offset, record);
    }
}

fn acl(number: u64) -> AclEntry {
    AclEntry {
        resource_type: 2,
        resource_name: format!("topic-{number}").into(),
        pattern_type: 3,
        principal: format!("User:{}", number % 100).into(),
        host: "*".into(),
        operation: 3,
        permission_type: 3,
    }
}

fn acls() {
    for count in [10_000, 100_000] {
        let settings =
            ControllerSettings { node: NodeId(1), partition_count_default: 1, static_config: Arc::default() };
        let (mut controller, mut rng) = (Controller::new(settings, Replay::default()), Rng::new(1));
        execute(&mut controller, &mut rng, ControllerCommand::Bootstrap(None));
        for first in (0..count).step_by(1_000) {
            execute(
                &mut controller,
                &mut rng,
                ControllerCommand::CreateAcls((first..first + 1_000).map(acl).collect()),
            );
        }

        measure("create and delete an ACL", count, || {
            let new = acl(count + rng.below(count));
            let filter = AclFilter {
                resource_type: 2,
                resource_name: Some(new.resource_name.to_string()),
                pattern_type: 3,
                principal: None,
                host: None,
                operation: 1,
                permission_type: 1,
            };
            execute(&mut controller, &mut rng, ControllerCommand::CreateAcls(vec![new]));
            execute(&mut controller, &mut rng, ControllerCommand::DeleteAcls(vec![filter]));
        });
    }
}

/// Writes one record in a transaction, and aborts it.
fn abort(log: &mut Log, sequence: i32) {
    let (id, epoch) = (ProducerId(1), ProducerEpoch(0));
    let mut data = BatchBuilder::new().producer(id, epoch, sequence).transactional();
    data.push(1, None, Some(b"value"), &[]);
    for batch in [data, BatchBuilder::end_transaction_marker(false, 0, id, epoch, 1)] {
        let context =
            AppendContext { now: WallMs(1), leader_epoch: LeaderEpoch(0), origin: AppendOrigin::Coordinator };
        let plan = log.plan(&context, &[trusted_batch(batch.build()).expect("a batch")]);
        log.write(plan).remove(0).expect("a writable log");
        log.view().raise_high_watermark_to_end();
    }
}

fn with_aborts(dir: &std::path::Path, count: i32) -> Log {
    let options = OpenLogOptions {
        disk: Arc::new(RealDisk),
        dir: dir.join("bench-0"),
        topic_id: TopicId(Uuid(1000)),
        config: LogConfig { verifies_transactions: false, ..LogConfig::default() },
        recovery_point: Offset(0),
        log_start: Offset(0),
        high_watermark: None,
        was_clean: true,
        journaled_batches: JournaledBatches::default(),
        now: WallMs(1),
    };
    let mut log = Log::create(options).expect("a log in an empty directory");
    (0..count).for_each(|sequence| abort(&mut log, sequence));
    log
}

fn aborted_transactions() {
    for count in [4_000, 40_000] {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let mut log = with_aborts(dir.path(), count);
        let view = log.view();
        let end = view.limits().end;
        measure("read_committed", count, || {
            let region = view.read(Offset(100), end, 1_000, true).ok().flatten().expect("a readable log");
            black_box(view.aborted_transactions(Offset(100), &region, end).expect("a checked index"));
        });

        let mut sequence = count;
        measure("abort", count, || {
            abort(&mut log, sequence);
            sequence += 1;
        });
    }
}

fn main() {
    acls();
    aborted_transactions();
}
