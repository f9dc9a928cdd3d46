//! Remembers across a crash how much of the metadata log this node has seen committed.
//!
//! KRaft stores no high watermark, so a restarted node cannot tell the records that a majority never had from those that a disk has
//! forgotten. Only the latter are a loss (see [`super::forgotten`]).
//!
//! The offset is evidence only, and never decides what is applied. It is therefore written in the background, and no commit waits
//! for it. A crash can cost it the commits of the last two flushes.

use std::path::{Path, PathBuf};

use klamm_host::{Host, Pool};
use klamm_log::disk::Disk;
use klamm_protocol::ids::Offset;
use tokio::sync::watch;

/// The file in the metadata log's directory. Kafka ignores it.
const FILE_NAME: &str = "klamm-committed-offset";
/// Enough for any offset and a line break.
const FILE_BYTES_MAX: u64 = 32;

/// Returns the offset that an earlier process has stored for the log in `dir`, unless the file is missing or damaged. This blocks.
pub(super) fn read(disk: &dyn Disk, dir: &Path) -> Option<Offset> {
    let bytes = disk.read_file(&dir.join(FILE_NAME), FILE_BYTES_MAX).ok()?;
    str::from_utf8(&bytes).ok()?.strip_suffix('\n')?.parse().ok().map(Offset)
}

/// Starts a task that stores the latest offset that was sent to it. The task ends when the sender is dropped.
pub(super) fn spawn_writer(host: &Host, dir: PathBuf) -> watch::Sender<Offset> {
    let (sender, mut offsets) = watch::channel(Offset(0));
    let task_host = host.clone();
    host.spawn("committed metadata offset", async move {
        while offsets.changed().await.is_ok() {
            let text = format!("{}\n", *offsets.borrow_and_update());
            let disk = task_host.disk();
            let path = dir.join(FILE_NAME);
            let write = move || {
                // An outdated offset would hide a loss, whereas without one every record counts as committed.
                if disk.write_file_atomically(&path, text.as_bytes()).is_err() {
                    let _ = disk.remove_file(&path);
                }
            };
            task_host.offload(Pool::Flush, write).await;
        }
    });
    sender
}
