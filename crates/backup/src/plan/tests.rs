//! Compares plans with a model that follows each offset of a tiered topic.

use std::collections::BTreeSet;

use klamm_protocol::ids::Uuid;
use klamm_protocol::predecessor::Predecessor;
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;

use super::*;
use crate::manifest::{PartitionBackup, Wholeness};

/// What the two sources have of one partition.
#[derive(Clone, Debug)]
struct Partition {
    backup: Range<i64>,
    damaged: Option<i64>,
    archive: Range<i64>,
    hole: Option<i64>,
    open_transaction: Option<i64>,
}

fn any_partition() -> impl Strategy<Value = Partition> {
    let offset = || option::weighted(0.15, 0..12_i64);
    (0..4_i64, 0..8_i64, 0..3_i64, 0..8_i64, offset(), offset(), offset()).prop_map(
        |(start, length, expired, archived, damaged, hole, open)| {
            let backup = start..start + length;
            let archive = start + expired..start + expired + archived;
            Partition {
                damaged: damaged.filter(|offset| backup.contains(offset)),
                hole: hole.filter(|offset| archive.contains(offset)),
                open_transaction: open.filter(|offset| archive.contains(offset)),
                backup,
                archive,
            }
        },
    )
}

fn hole_at(offset: i64) -> Hole {
    Hole { offsets: offset..offset + 1, cause: String::new() }
}

fn archive_of(partitions: &[Partition], has_transactions: bool) -> ArchivedTopic {
    let archived = partitions.iter().map(|partition| ArchivedPartition {
        offsets: partition.archive.clone(),
        holes: Vec::from_iter(partition.hole.map(hole_at)),
        open_transactions: Vec::from_iter(partition.open_transaction.filter(|_| has_transactions)),
        has_transactions,
    });
    let ends = partitions.iter().map(|partition| partition.archive.end).collect();
    ArchivedTopic {
        name: "t".to_owned(),
        folder: "folder".to_owned(),
        partitions: archived.collect(),
        lineage: Lineage(vec![Predecessor { topic: Uuid(7), ends }]),
        is_restored: false,
    }
}

/// Returns the offsets that a source should have and that are not restored, and where the restored log ends.
fn model(partition: &Partition, source: Source) -> (usize, i64) {
    let Partition { backup, damaged, archive, hole, .. } = partition.clone();
    let archived_end = if source == Source::Backup { 0 } else { archive.end };
    let from_archive = archive.clone().filter(|offset| *offset < archived_end && Some(*offset) != hole);
    let from_backup = backup.clone().filter(|offset| *offset >= archived_end && Some(*offset) != damaged);
    let restored = BTreeSet::from_iter(from_archive.chain(from_backup));
    let known = BTreeSet::from_iter(backup.clone().chain(archive));
    (known.difference(&restored).count(), archived_end.max(backup.end))
}

proptest! {
    #[test]
    fn every_offset_is_restored_or_counted_and_no_transaction_is_cut(
        partitions in vec(any_partition(), 1..3),
        has_transactions: bool,
        is_named: bool,
    ) {
        let backups = partitions.iter().map(|Partition { backup, .. }| {
            PartitionBackup { start: backup.start, end: backup.end, ..PartitionBackup::default() }
        });
        let backup = TopicBackup { id: Uuid(7).to_string(), partitions: backups.collect(), ..TopicBackup::default() };
        let damaged = Vec::from_iter(partitions.iter().enumerate().filter_map(|(index, partition)| Some((index, hole_at(partition.damaged?)))));
        let topic = SelectedTopic {
            name: "t", original: "t", backup: &backup, stage: Stage::Absent, until_ms: None, archived_ends: &[], damaged: &damaged,
        };
        let manifest = Manifest { transactions: Wholeness::Whole, ..Manifest::default() };
        let selection = Selection { manifest: &manifest, topics: vec![topic], is_named, has_acls: false, sets_positions: true };
        let plan = plan(Some(&selection), &[archive_of(&partitions, has_transactions)]);

        let source = plan.topics[0].source;
        let lost_count: usize = partitions.iter().map(|partition| model(partition, source).0).sum();
        let count_of = |is_counted: fn(&&Loss) -> bool| plan.all_losses().filter(is_counted).flat_map(|loss| loss.count).sum::<i64>();
        prop_assert_eq!(count_of(|_| true), lost_count as i64, "{:?}", plan);

        // Only what the original has deleted may go unasked.
        let expired_count = count_of(|loss| loss.cause == Cause::Expired);
        prop_assert_eq!(plan.check(false).is_ok(), lost_count as i64 == expired_count);
        prop_assert!(plan.check(true).is_ok() && (expired_count == 0 || !is_named));

        for partition in partitions.iter().filter(|_| has_transactions) {
            prop_assert_eq!(model(partition, source).1, partition.backup.end);
            prop_assert!(source == Source::Backup || partition.open_transaction.is_none());
        }
    }

    #[test]
    fn an_archive_alone_needs_consent_for_holes_and_for_transactions_across_partitions(
        partitions in vec(any_partition(), 1..3),
        has_transactions: bool,
    ) {
        let plan = Plan::of_archive(&[archive_of(&partitions, has_transactions)]);
        let is_lossy = partitions.iter().any(|partition| partition.hole.is_some()) || has_transactions && partitions.len() > 1;
        prop_assert_eq!(plan.check(false).is_err(), is_lossy);
    }
}
