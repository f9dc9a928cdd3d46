//! The download cache for Kafka's jars and Python packages. All test runs on a machine share it.

use std::fs::File;
use std::path::{Path, PathBuf};

/// Returns `~/.cache/klamm-interop`, creating it if it is missing. If it is not writable, the cache is in `target`.
///
/// # Panics
/// Panics if neither directory is writable.
pub fn folder() -> PathBuf {
    let in_home = std::env::home_dir().map(|home| home.join(".cache/klamm-interop"));
    let in_target = crate::binary::workspace_root().join("target/klamm-interop");
    let is_writable = |folder: &PathBuf| {
        std::fs::create_dir_all(folder).and_then(|()| tempfile::tempfile_in(folder)).is_ok()
    };
    in_home.into_iter().chain([in_target]).find(is_writable).expect("create the cache folder")
}

/// Runs `fill` unless an earlier call for the same `entry` has completed. Tests in other processes block
/// while it runs.
///
/// Returns `None` if `fill` does, which leaves the entry unfilled.
///
/// # Panics
/// Panics if the lock file cannot be written.
pub fn fill_once(entry: &Path, fill: impl FnOnce() -> Option<()>) -> Option<()> {
    let lock = File::create(entry.with_added_extension("lock")).expect("create a lock file");
    lock.lock().expect("lock a cache entry");
    let marker = entry.with_added_extension("complete");
    if !marker.exists() || !entry.exists() {
        let _ = std::fs::remove_file(&marker);
        fill()?;
        std::fs::write(marker, "").expect("mark a cache entry as complete");
    }
    Some(())
}
