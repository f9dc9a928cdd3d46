//! Delayed removal of the files of deleted partitions.
//!
//! The files are kept for `log.segment.delete.delay.ms`, so that an operator who deleted the wrong topic can
//! stop the broker and recover them. They are removed earlier if the disk runs low on space.
//!
//! **Invariant:** exactly one removal task runs while any deletion is pending.

use std::sync::{Arc, Mutex};

use klamm_protocol::time::MonoMs;

use klamm_host::{Host, Pool};
use klamm_storage::log_dirs::{LogDirs, Marked};

/// The interval between checks of whether low disk space requires an early removal.
const ROOM_CHECK_INTERVAL_MS: u64 = 1_000;

/// The deleted partitions whose files have not been removed yet.
#[derive(Default)]
pub(super) struct Deletions {
    waiting: Arc<Mutex<Waiting>>,
}

#[derive(Default)]
struct Waiting {
    /// Each deletion, with the time at which it is due.
    all: Vec<(MonoMs, Marked)>,
    has_task: bool,
}

impl Deletions {
    /// Schedules the files of `marked` for removal at `due`, or earlier if disk space is low.
    pub(super) fn add<H: Host>(&self, host: &H, dirs: &Arc<LogDirs>, marked: Vec<Marked>, due: MonoMs) {
        let mut waiting = self.waiting.lock().expect("the deletion queue lock is not poisoned");
        waiting.all.extend(marked.into_iter().map(|one| (due, one)));
        if waiting.all.is_empty() || std::mem::replace(&mut waiting.has_task, true) {
            return;
        }
        let looking = host.clone();
        let dirs = dirs.clone();
        let waiting = self.waiting.clone();
        host.spawn("deletion", async move {
            loop {
                let now = looking.mono();
                let dirs = dirs.clone();
                let of_job = waiting.clone();
                // Unlinking many gigabytes is slow, and the controller must not wait for it.
                looking.offload(Pool::Flush, move || remove_due(&dirs, &of_job, now)).await;
                let next = {
                    let mut waiting = waiting.lock().expect("the deletion queue lock is not poisoned");
                    let next = waiting.all.iter().map(|(due, _)| *due).min();
                    waiting.has_task = next.is_some();
                    next
                };
                let Some(next) = next else { return };
                looking.sleep_until(next.min(looking.mono().plus_ms(ROOM_CHECK_INTERVAL_MS))).await;
            }
        });
    }
}

fn remove_due(dirs: &LogDirs, waiting: &Mutex<Waiting>, now: MonoMs) {
    let short_of_room = dirs.short_of_room();
    let due: Vec<_> = {
        let mut waiting = waiting.lock().expect("the deletion queue lock is not poisoned");
        let is_due = |(due, one): &mut (MonoMs, Marked)| *due <= now || short_of_room.contains(&one.place());
        waiting.all.extract_if(.., is_due).collect()
    };
    for (_, one) in due {
        if let Err(error) = dirs.remove_marked(&one) {
            tracing::warn!(%error, "failed to remove the files of a deleted partition; the removal is retried at the next \
                 start");
        }
    }
}
