//! Delayed removal of the files of deleted partitions.
//!
//! The files are kept for `log.segment.delete.delay.ms`, so that an operator who deleted the wrong topic can
//! stop the broker and recover them. They are removed earlier if the disk runs low on space.
//!
//! **Invariant:** exactly one removal task runs while any deletion is pending.

use std::sync::{Arc, Mutex};

use klamm_protocol::time::MonoMs;
use klamm_util::sync::Poison;

use klamm_host::{Host, Pool};
use klamm_storage::log_dirs::{LogDirs, PendingDeletion};

/// The interval between checks of whether low disk space requires an early removal.
const SPACE_CHECK_INTERVAL_MS: u64 = 1_000;

/// The deleted partitions whose files have not been removed yet.
#[derive(Default)]
pub(super) struct DeletionQueue {
    pending: Arc<Mutex<PendingDeletions>>,
}

#[derive(Default)]
struct PendingDeletions {
    /// Each deletion, with the time at which it is due.
    entries: Vec<(MonoMs, PendingDeletion)>,
    has_task: bool,
}

impl DeletionQueue {
    /// Schedules the files of `marked` for removal at `due`, or earlier if disk space is low.
    pub(super) fn add(&self, host: &Host, dirs: &Arc<LogDirs>, marked: Vec<PendingDeletion>, due: MonoMs) {
        let mut pending = self.pending.lock().unpoisoned();
        pending.entries.extend(marked.into_iter().map(|deletion| (due, deletion)));
        if pending.entries.is_empty() || std::mem::replace(&mut pending.has_task, true) {
            return;
        }

        let task_host = host.clone();
        let dirs = dirs.clone();
        let pending = self.pending.clone();
        host.spawn("deletion", async move {
            loop {
                let now = task_host.mono();
                let dirs = dirs.clone();
                let job_pending = pending.clone();
                // Unlinking many gigabytes is slow, and the controller must not wait for it.
                task_host.offload(Pool::Flush, move || remove_due(&dirs, &job_pending, now)).await;

                let next = {
                    let mut pending = pending.lock().unpoisoned();
                    let next = pending.entries.iter().map(|(due, _)| *due).min();
                    pending.has_task = next.is_some();
                    next
                };
                let Some(next) = next else { return };
                task_host.sleep_until(next.min(task_host.mono().plus_ms(SPACE_CHECK_INTERVAL_MS))).await;
            }
        });
    }
}

fn remove_due(dirs: &LogDirs, pending: &Mutex<PendingDeletions>, now: MonoMs) {
    let low_space_dirs = dirs.dirs_low_on_space();
    let due: Vec<_> = {
        let mut pending = pending.lock().unpoisoned();
        let is_due = |(due, deletion): &mut (MonoMs, PendingDeletion)| {
            *due <= now || low_space_dirs.contains(&deletion.dir_index())
        };
        pending.entries.extract_if(.., is_due).collect()
    };
    for (_, deletion) in due {
        if let Err(error) = dirs.remove_marked(&deletion) {
            tracing::warn!(%error, "failed to remove the files of a deleted partition; the removal is retried at the next \
                 start");
        }
    }
}
