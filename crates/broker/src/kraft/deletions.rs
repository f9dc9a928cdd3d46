//! Deleted partitions whose files are still there: whoever deleted the wrong topic has `log.segment.delete.delay.ms` to
//! stop the broker and take them, unless the disk needs the room.
//!
//! **Invariant:** while something waits there is one task that looks after it.

use std::sync::{Arc, Mutex};

use klamm_protocol::time::MonoMs;

use klamm_host::{Host, Pool};
use klamm_storage::log_dirs::{LogDirs, Marked};

/// How often the disk is asked whether the files may stay a little longer.
const ROOM_CHECK_INTERVAL_MS: u64 = 1_000;

/// What waits.
#[derive(Default)]
pub(super) struct Deletions {
    waiting: Arc<Mutex<Waiting>>,
}

#[derive(Default)]
struct Waiting {
    /// Each until then.
    all: Vec<(MonoMs, Marked)>,
    has_task: bool,
}

impl Deletions {
    /// Has the files of `marked` removed at `due`, or before.
    pub(super) fn add<H: Host>(&self, host: &H, dirs: &Arc<LogDirs>, marked: Vec<Marked>, due: MonoMs) {
        let mut waiting = self.waiting.lock().expect("nothing panics in here");
        waiting.all.extend(marked.into_iter().map(|one| (due, one)));
        if waiting.all.is_empty() || std::mem::replace(&mut waiting.has_task, true) {
            return;
        }
        let (looking, dirs, waiting) = (host.clone(), dirs.clone(), self.waiting.clone());
        host.spawn("deletion", async move {
            loop {
                let now = looking.mono();
                let (dirs, of_job) = (dirs.clone(), waiting.clone());
                // Many gigabytes take a while to unlink: the controller does not wait for it.
                looking.offload(Pool::Flush, move || remove_due(&dirs, &of_job, now)).await;
                let next = {
                    let mut waiting = waiting.lock().expect("nothing panics in here");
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
        let mut waiting = waiting.lock().expect("nothing panics in here");
        let is_due = |(due, one): &mut (MonoMs, Marked)| *due <= now || short_of_room.contains(&one.place());
        waiting.all.extract_if(.., is_due).collect()
    };
    for (_, one) in due {
        if let Err(error) = dirs.remove_marked(&one) {
            tracing::warn!(%error, "cannot remove a deleted partition's files; the next start tries again");
        }
    }
}
