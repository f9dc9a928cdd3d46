//! Tests that a power cut at any I/O step of any log mutation loses no acknowledged data.

use klamm_log_sim::every_step::{Mutation, Thoroughness, cut_at_every_step};

/// For a more thorough check, run `cargo run --release -p klamm-log-sim -- --every-step 20`.
const THOROUGHNESS: Thoroughness = Thoroughness { outcomes_per_step: 3, recovery_stride: 13 };

fn check(mutation: Mutation, steps_min: u64) {
    let report = cut_at_every_step(mutation, THOROUGHNESS).unwrap_or_else(|error| panic!("{error}"));
    println!("{mutation:?}: {report:?}");
    assert!(report.steps >= steps_min, "{mutation:?} takes only {} steps", report.steps);
}

#[test]
#[ignore = "slow"]
fn append_with_roll_is_crash_safe() {
    check(Mutation::AppendAndRoll, 4);
}

#[test]
fn ending_a_transaction_is_crash_safe() {
    check(Mutation::EndOfTransaction, 2);
}

#[test]
#[ignore = "slow"]
fn flush_is_crash_safe() {
    check(Mutation::Flush, 2);
}

#[test]
#[ignore = "slow"]
fn commit_is_crash_safe() {
    check(Mutation::Commit, 4);
}

#[test]
fn roll_is_crash_safe() {
    check(Mutation::Roll, 4);
}

#[test]
#[ignore = "slow"]
fn truncation_is_crash_safe() {
    check(Mutation::Truncation, 10);
}

#[test]
#[ignore = "slow"]
fn reset_is_crash_safe() {
    check(Mutation::Reset, 10);
}

#[test]
#[ignore = "slow"]
fn delete_records_is_crash_safe() {
    check(Mutation::DeleteRecords, 10);
}

#[test]
#[ignore = "slow"]
fn retention_is_crash_safe() {
    check(Mutation::Retention, 10);
}

#[test]
fn checkpoint_is_crash_safe() {
    check(Mutation::Checkpoint, 10);
}

#[test]
fn producer_snapshot_is_crash_safe() {
    check(Mutation::Snapshot, 4);
}

#[test]
#[ignore = "slow"]
fn clean_shutdown_is_crash_safe() {
    check(Mutation::CleanStop, 10);
}

#[test]
#[ignore = "slow"]
fn compaction_is_crash_safe() {
    check(Mutation::Compaction, 20);
}

#[test]
#[ignore = "slow"]
fn second_compaction_is_crash_safe() {
    check(Mutation::SecondCompaction, 20);
}

#[test]
#[ignore = "slow"]
fn move_is_crash_safe() {
    check(Mutation::Move, 20);
}

#[test]
#[ignore = "slow"]
fn log_with_quarantined_batches_is_crash_safe() {
    check(Mutation::Quarantine, 20);
}

#[test]
#[ignore = "slow"]
fn saving_a_corrupt_remnant_is_crash_safe() {
    check(Mutation::SaveCorruptRemnant, 10);
}
