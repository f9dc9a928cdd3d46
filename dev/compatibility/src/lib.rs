//! Checks the product against the snapshots of what users can depend on, so that no break is an accident.
//!
//! A snapshot is a file in `snapshots/` with one entry per line, such as a command line or the name of a metric. Each
//! is checked by a test whose name contains `compatibility`, in the crate that can list its entries. This crate has no
//! dependencies, so that any crate's tests can use it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// The entries of one snapshot file.
pub struct Snapshot {
    path: PathBuf,
    /// The lines that start with `#`.
    comments: Vec<String>,
    entries: Vec<String>,
}

/// Returns whether the snapshots are to be updated.
#[must_use]
pub fn is_recording() -> bool {
    std::env::var_os("KLAMM_RECORD").is_some_and(|value| value == "1")
}

/// Checks that a generated page has exactly this text. With `KLAMM_RECORD=1`, rewrites the page instead.
///
/// # Panics
/// Panics if the page differs, or if it cannot be read or written.
pub fn check_generated_page(path_from_root: &str, text: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(path_from_root);
    if is_recording() {
        std::fs::write(path, text).unwrap_or_else(|error| panic!("cannot write {path_from_root}: {error}"));
        return;
    }

    let page =
        std::fs::read_to_string(path).unwrap_or_else(|error| panic!("cannot read {path_from_root}: {error}"));
    let equal_count = page.lines().zip(text.lines()).take_while(|(old, new)| old == new).count();
    assert!(
        page.lines().eq(text.lines()),
        "{path_from_root} is out of date from line {} on. Do not edit it by hand, but generate it with \
         `KLAMM_RECORD=1 cargo xtask test compatibility`.",
        equal_count + 1
    );
}

impl Snapshot {
    /// Reads `snapshots/NAME.txt`.
    ///
    /// # Panics
    /// Panics if the file cannot be read, or if it has no entries and none are being recorded.
    #[must_use]
    pub fn load(name: &str) -> Self {
        let snapshot =
            Self::read(Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("snapshots/{name}.txt")));
        assert!(!snapshot.entries.is_empty() || is_recording(), "{} has no entries", snapshot.path.display());
        snapshot
    }

    /// Returns the entries in the order of the file.
    pub fn entries(&self) -> impl Iterator<Item = &str> {
        self.entries.iter().map(String::as_str)
    }

    /// Panics unless the snapshot has exactly the entries in `current`.
    pub fn assert_equals(&self, current: &BTreeSet<String>) {
        self.assert_accepted(|entry| if current.contains(entry) { Ok(()) } else { Err("it is missing") });
        self.assert_contains(current);
    }

    /// Passes each entry to `accept`, and panics if it rejects any. With `KLAMM_RECORD=1`, removes those instead.
    pub fn assert_accepted<E: ToString>(&self, mut accept: impl FnMut(&str) -> Result<(), E>) {
        let rejected: BTreeMap<&str, String> =
            self.entries().filter_map(|entry| Some((entry, accept(entry).err()?.to_string()))).collect();
        if is_recording() && !rejected.is_empty() {
            return self.write(self.entries().filter(|entry| !rejected.contains_key(entry)));
        }

        assert!(
            rejected.is_empty(),
            "these entries of {} have stopped working:\n{}\
             Restore them, unless their users gain from the break. Then add the upgrade step to the changelog, and run \
             `KLAMM_RECORD=1 cargo xtask test compatibility`.",
            self.path.display(),
            String::from_iter(
                rejected.iter().map(|(entry, reason)| format!("  {entry}\n    {}\n", reason.trim()))
            )
        );
    }

    /// Panics if `current` has entries that the snapshot lacks. With `KLAMM_RECORD=1`, adds them instead.
    pub fn assert_contains(&self, current: &BTreeSet<String>) {
        if is_recording() {
            return self.record(current);
        }

        let recorded: BTreeSet<&str> = self.entries().collect();
        let new: Vec<&str> =
            current.iter().map(String::as_str).filter(|entry| !recorded.contains(entry)).collect();
        assert!(
            new.is_empty(),
            "{} lacks these entries:\n  {}\n\
             Add them with `KLAMM_RECORD=1 cargo xtask test compatibility`.",
            self.path.display(),
            new.join("\n  ")
        );
    }

    fn read(path: PathBuf) -> Self {
        let text = std::fs::read_to_string(&path)
            .unwrap_or_else(|error| panic!("cannot read {}: {error}", path.display()));
        let lines = text.lines().filter(|line| !line.is_empty()).map(str::to_owned);
        let (comments, entries) = lines.partition(|line| line.starts_with("# "));
        Self { path, comments, entries }
    }

    fn record(&self, current: &BTreeSet<String>) {
        // The file is read again, because entries may have been removed from it.
        let stored = Self::read(self.path.clone());
        self.write(
            BTreeSet::from_iter(stored.entries().chain(current.iter().map(String::as_str))).into_iter(),
        );
    }

    fn write<'a>(&'a self, entries: impl Iterator<Item = &'a str>) {
        let lines = self.comments.iter().map(String::as_str).chain(entries);
        let text: String = lines.map(|line| format!("{line}\n")).collect();
        std::fs::write(&self.path, text)
            .unwrap_or_else(|error| panic!("cannot write {}: {error}", self.path.display()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn snapshot(folder: &tempfile::TempDir) -> Snapshot {
        let path = folder.path().join("snapshot.txt");
        std::fs::write(&path, "# A comment.\nkept\nremoved\n").unwrap();
        Snapshot::read(path)
    }

    #[test]
    #[should_panic(expected = "stopped working:\n  removed\n")]
    fn a_removed_entry_fails() {
        snapshot(&tempfile::tempdir().unwrap()).assert_equals(&["kept".to_owned()].into());
    }

    #[test]
    fn recording_adds_entries_in_order() {
        let folder = tempfile::tempdir().unwrap();
        let snapshot = snapshot(&folder);
        snapshot.record(&["new".to_owned()].into());
        assert_eq!(std::fs::read_to_string(snapshot.path).unwrap(), "# A comment.\nkept\nnew\nremoved\n");
    }
}
