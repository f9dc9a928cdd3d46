//! Closes idle segment files, so that the number of open files depends on activity and not on the amount of
//! data.
//!
//! A file is idle if it was not appended to or read between two checks, which are [`INTERVAL_MS`] apart. This
//! module does not cap the number of open files. That number is determined by the files used within the last
//! minute, and by the operating system's limit.

use std::sync::Arc;

use tokio::sync::watch;

use crate::storage::Storage;
use klamm_host::Host;

/// The interval between checks of every partition.
const INTERVAL_MS: u64 = 30_000;

/// Closes idle files periodically until the broker stops.
pub async fn run<H: Host>(storage: Arc<Storage<H>>, mut stop: watch::Receiver<bool>) {
    loop {
        let next = storage.host.mono().plus_ms(INTERVAL_MS);
        tokio::select! { biased;
            _ = stop.wait_for(|stop| *stop) => return,
            () = storage.host.sleep_until(next) => {}
        }
        for topic in storage.topics.load_full().topics() {
            for partition in topic.partitions.load().iter().flatten() {
                // Take exclusive access to the log, so that no append is using a handle that is dropped here.
                partition.with_log(&storage.host, |log| log.close_idle_files()).await;
            }
        }
    }
}
