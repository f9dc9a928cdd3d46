//! The metrics of this worker's tasks, in Prometheus's text format.

use std::sync::atomic::Ordering::Relaxed;

use klamm_util::prometheus::{kind_of, write_family, write_sample};

use crate::task::{Phase, Progress};
use crate::worker::Roster;

struct Metric {
    name: &'static str,
    help: &'static str,
    read: fn(&Progress) -> u64,
}

const METRICS: [Metric; 12] = [
    Metric {
        name: "failed",
        help: "1 if the task has failed.",
        read: |task| (task.phase() == Phase::Failed).into(),
    },
    Metric {
        name: "retrying",
        help: "1 if the task is waiting for an error to pass.",
        read: |task| (task.phase() == Phase::Active && task.trace().is_some()).into(),
    },
    Metric {
        name: "records_total",
        help: "Records that were written.",
        read: |task| task.records.load(Relaxed),
    },
    Metric {
        name: "skipped_records_total",
        help: "Records that were skipped or sent to the dead letter queue.",
        read: |task| task.skipped_records.load(Relaxed),
    },
    Metric {
        name: "retries_total",
        help: "Attempts that ended with a transient error.",
        read: |task| task.retries.load(Relaxed),
    },
    Metric {
        name: "retained_wal_bytes",
        help: "The WAL that PostgreSQL keeps for a source's replication slot.",
        read: |task| task.retained_wal_bytes.load(Relaxed),
    },
    Metric {
        name: "lag_wal_bytes",
        help: "The WAL that a source has not confirmed yet.",
        read: |progress| progress.lag_wal_bytes.load(Relaxed),
    },
    Metric {
        name: "wal_unknown",
        help: "1 if a source's WAL cannot be measured, so that its values are out of date.",
        read: |progress| progress.is_wal_unknown.load(Relaxed).into(),
    },
    Metric {
        name: "warnings",
        help: "The warnings in the task's status.",
        read: |progress| progress.warnings().len() as u64,
    },
    Metric {
        name: "stale_tables",
        help: "A source's tables whose records may not add up to their rows.",
        read: |progress| progress.stale_tables.load(Relaxed),
    },
    Metric {
        name: "snapshot_tables",
        help: "A source's tables whose snapshots are not complete.",
        read: |progress| progress.snapshot_tables.load(Relaxed),
    },
    Metric {
        name: "snapshot_rows_total",
        help: "Rows that snapshots have read.",
        read: |progress| progress.snapshot_rows.load(Relaxed),
    },
];

pub fn render(roster: &Roster, is_healthy: bool) -> String {
    let name = "klamm_connect_worker_healthy";
    let help = "1 if the worker can reach its cluster and is in its group.";
    let mut text = String::new();
    write_family(&mut text, name, kind_of(name), help);
    write_sample(&mut text, name, &[], &u8::from(is_healthy));

    for Metric { name, help, read } in METRICS {
        let name = format!("klamm_connect_task_{name}");
        write_family(&mut text, &name, kind_of(&name), help);
        for ((connector, task), (_, progress)) in &roster.tasks {
            write_sample(&mut text, &name, &[("connector", connector), ("task", task)], &read(progress));
        }
    }
    text
}
