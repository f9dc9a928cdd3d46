//! Closes idle segment files, so that the number of open files depends on activity and not on the amount of
//! data.
//!
//! A file is idle if it was not appended to or read between two checks, which are [`INTERVAL_MS`] apart. While files
//! or connections take more than half of their descriptors, they are only [`SHORT_INTERVAL_MS`] apart.
//!
//! The same task frees the memory that chains no longer need.
//!
//! This module does not cap the number of open files. Beyond that half, a read or an append closes the file that it has opened,
//! and this task makes room for the files that are in use now.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use klamm_log::disk::BlockingMode;
use tokio::sync::watch;

use crate::partition::Readers;
use crate::storage::Storage;

/// The interval between checks of every partition.
const INTERVAL_MS: u64 = 30_000;
/// The interval while many files are open.
const SHORT_INTERVAL_MS: u64 = 1_000;
/// The shortest interval between two warnings about the limit on open files.
const WARNING_INTERVAL_MS: u64 = 3_600_000;

/// Closes idle files periodically until the broker stops.
pub async fn run(storage: Arc<Storage>, mut stop: watch::Receiver<bool>) {
    let disk = storage.host.disk();
    let mut checked_at = storage.host.mono();
    let mut next_warning_at = checked_at;
    loop {
        let next = storage.host.mono().plus_ms(SHORT_INTERVAL_MS);
        tokio::select! { biased;
            _ = stop.wait_for(|stop| *stop) => return,
            () = storage.host.sleep_until(next) => {}
        }

        storage.dirs.states().filter_map(|dir| dir.chains()).for_each(|chains| chains.trim());

        let now = storage.host.mono();
        let has_lacked_descriptor = storage.dirs.node.has_lacked_descriptor.take();
        if has_lacked_descriptor && now >= next_warning_at {
            next_warning_at = now.plus_ms(WARNING_INTERVAL_MS);
            tracing::warn!(
                limit = storage.host.descriptors_max(),
                "appends are slow, because the partitions in use need more than half of the limit on open files; raise the \
                 hard limit (`ulimit -Hn`)"
            );
        }

        let is_urgent = has_lacked_descriptor
            || disk.has_many_open_files()
            || storage.dirs.node.is_short_of_descriptors.load(Ordering::Relaxed);
        let is_due = now.since_ms(checked_at) >= INTERVAL_MS;
        if is_due {
            checked_at = now;
        } else if !is_urgent {
            continue;
        }

        for topic in storage.topics.load_full().topics() {
            for partition in topic.partitions.load_full().iter().flatten() {
                // Take exclusive access to the log, so that no append is using a handle that is dropped here.
                partition.submit(&storage.host, Readers::LeaveWaiting, BlockingMode::NonBlocking, |log| {
                    log.close_idle_files()
                });
                tokio::task::coop::consume_budget().await;
            }
        }
    }
}
