//! What the source knows about each table: its shape, whether it is stale, and how far its snapshot has come. This
//! module is pure.
//!
//! Each table is one entry of the source's state, which is written only when it changes.
//!
//! **Invariant:** a table stops being stale only through a user's decision, or through a whole snapshot that began
//! after the last finding.

use std::collections::{BTreeMap, BTreeSet};

use klamm_util::ordered::CollectOrdered;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::shape::Shape;
use super::visibility::Visibility;
use crate::postgres::Lsn;
use crate::store::SourceState;
use crate::task::{SKIPS_KEY, Skips, TableReport, TableStatus};

/// The name of a table always has a period, so it cannot be this key.
const SUMMARY_KEY: &str = "summary";
const FORMER_KEYS_MAX: usize = 200;
/// Beyond this length, a new reason replaces the earlier ones.
const REASONS_BYTES_MAX: usize = 300;

#[derive(Default)]
pub struct Ledger {
    pub summary: Summary,
    stored_summary: Summary,
    /// The selected tables, by `SCHEMA.TABLE`.
    entries: BTreeMap<String, Entry>,
    changed: BTreeSet<String>,
    /// The published tables that need a snapshot.
    queued: BTreeSet<String>,
    stale: BTreeSet<String>,
    /// The tables whose snapshots have been started again or cancelled, until their reader has noticed.
    pub interrupted: BTreeSet<String>,
}

#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Summary {
    /// A random number that the offset repeats. An offset with another one has been copied from elsewhere.
    pub id: u32,
    pub handled_request: i64,
    /// The highest OID of a table that the source has seen.
    pub newest_oid: u32,
    /// The last request that can no longer decide about a gap.
    pub decided_gap: i64,
    /// The keys of tables that the catalog no longer has in that form, newest first.
    pub former_keys: Vec<FormerKey>,
    /// The warnings about lost changes that no snapshot can bring back, by their tables.
    pub losses: BTreeMap<String, String>,
    pub are_snapshots_paused: bool,
    /// The skipped records that the entries account for.
    pub skips: Skips,
    /// The ID of the signal topic, which is empty while that does not exist, and the next offset in it.
    pub signal_position: Option<(String, i64)>,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormerKey {
    pub oid: u32,
    pub columns: Vec<String>,
}

#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    pub shape: Shape,
    /// Whether the table has ever had a replica identity with which it could be updated.
    pub was_safe: bool,
    /// Why the table's records may not add up to its rows.
    pub stale: Option<String>,
    pub snapshot: Option<Job>,
    pub shown: Option<Shown>,
}

/// A snapshot that has not been completed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Job {
    /// Whether it is taken before the stream starts.
    pub is_initial: bool,
    /// Whether the stream waits while the whole table is read.
    pub is_blocking: bool,
    /// Whether the topic may have records of rows that no longer exist.
    pub is_repeat: bool,
    /// Whether the table has not had a snapshot since it was captured.
    pub is_first: bool,
    /// Whether a record has been skipped since it began, so that it cannot tell which rows are stale.
    pub has_skipped: bool,
    /// A condition on the rows, as SQL.
    pub filter: Option<String>,
    /// The names and values of the key's columns in the last row that has been written.
    pub after: Vec<(String, String)>,
    /// The ID of the snapshot's range in its topic.
    pub range: Option<i64>,
    /// Whether all rows have been written, so that only the range remains to be closed.
    pub is_read: bool,
}

/// The transactions that the snapshot of a table without a key has already shown. The stream must not repeat them.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shown {
    pub visibility: Visibility,
    /// They all committed before this position.
    pub until: Lsn,
}

impl Entry {
    pub fn add_reason(&mut self, reason: &str) {
        match &mut self.stale {
            Some(reasons) if reasons.contains(reason) => {}
            Some(reasons) if reasons.len() < REASONS_BYTES_MAX => *reasons += &format!(", and {reason}"),
            reasons => *reasons = Some(reason.to_owned()),
        }
    }
}

impl Job {
    pub fn repeat() -> Self {
        Self { is_repeat: true, ..Self::default() }
    }
}

impl Ledger {
    pub fn from_state(state: &SourceState) -> serde_json::Result<Self> {
        let mut ledger = Self::default();
        for (key, value) in state {
            match key.as_str() {
                SUMMARY_KEY => ledger.summary = Summary::deserialize(value)?,
                SKIPS_KEY => {}
                name => ledger.set(name, Some(Entry::deserialize(value)?)),
            }
        }

        ledger.stored_summary = ledger.summary.clone();
        ledger.changed.clear();
        Ok(ledger)
    }

    pub fn get(&self, name: &str) -> Option<&Entry> {
        self.entries.get(name)
    }

    pub fn job(&self, name: &str) -> Option<&Job> {
        self.get(name)?.snapshot.as_ref()
    }

    pub fn names(&self) -> Vec<String> {
        self.entries.keys().cloned().collect()
    }

    pub fn name_of(&self, oid: u32) -> Option<&str> {
        self.entries.iter().find(|(_, entry)| entry.shape.oid == oid).map(|(name, _)| name.as_str())
    }

    pub fn queued(&self) -> &BTreeSet<String> {
        &self.queued
    }

    pub fn stale(&self) -> impl Iterator<Item = (&String, &Entry)> {
        self.stale.iter().map(|name| (name, &self.entries[name]))
    }

    pub fn set(&mut self, name: &str, entry: Option<Entry>) {
        if self.entries.get(name) == entry.as_ref() {
            return;
        }
        self.changed.insert(name.to_owned());
        self.queued.remove(name);
        self.stale.remove(name);
        if let Some(Entry { shape: old, .. }) = self.entries.remove(name)
            && old.has_key()
            && entry.as_ref().is_none_or(|new| new.shape.oid != old.oid || new.shape.key != old.key)
        {
            self.summary.former_keys.insert(0, FormerKey { oid: old.oid, columns: old.key });
            self.summary.former_keys.truncate(FORMER_KEYS_MAX);
        }

        let Some(entry) = entry else {
            self.summary.losses.remove(name);
            return;
        };
        self.queued.extend((entry.snapshot.is_some() && entry.shape.is_published()).then(|| name.to_owned()));
        self.stale.extend(entry.stale.is_some().then(|| name.to_owned()));
        self.entries.insert(name.to_owned(), entry);
    }

    /// Changes a table's entry, if it has one.
    pub fn edit(&mut self, name: &str, change: impl FnOnce(&mut Entry)) {
        let mut entry = self.get(name).cloned();
        entry.as_mut().map(change);
        self.set(name, entry);
    }

    pub fn edit_job(&mut self, name: &str, change: impl FnOnce(&mut Job)) {
        self.edit(name, |entry| _ = entry.snapshot.as_mut().map(change));
    }

    /// Replaces a table's snapshot. One of some rows does not replace one of others, but widens it.
    pub fn queue(&mut self, name: &str, mut job: Job) {
        if let Some(previous) = self.job(name) {
            job.is_first |= previous.is_first;
            job.filter =
                job.filter.zip(previous.filter.as_ref()).map(|(new, old)| format!("({new}\n) or ({old}\n)"));
        }
        self.edit(name, |entry| entry.snapshot = Some(job));
        self.interrupted.insert(name.to_owned());
    }

    /// Records that rows have changed without records. A snapshot of the whole table then starts again.
    pub fn mark_stale(&mut self, name: &str, reason: &str, wants_snapshot: bool) {
        self.edit(name, |entry| entry.add_reason(reason));
        if wants_snapshot || self.job(name).is_some_and(|job| job.filter.is_none()) {
            self.queue(name, Job::repeat());
        }
    }

    pub fn cancel(&mut self, name: &str) {
        self.edit(name, |entry| entry.snapshot = None);
        self.interrupted.insert(name.to_owned());
    }

    /// Dismisses the warnings about a table, unless it has become stale for more than `reasons`.
    pub fn accept(&mut self, name: &str, reasons: Option<&String>) {
        self.edit(name, |entry| _ = entry.stale.take_if(|current| Some(&*current) == reasons));
        self.summary.losses.remove(name);
    }

    pub fn complete(&mut self, name: &str) {
        self.edit(name, |entry| {
            // Older changes follow an initial snapshot, so it repairs nothing.
            if entry
                .snapshot
                .take()
                .is_some_and(|job| job.filter.is_none() && !job.is_initial && !job.has_skipped)
            {
                entry.stale = None;
                entry.shape.retire_former_columns();
            }
        });
    }

    pub fn has_changes(&self) -> bool {
        !self.changed.is_empty() || self.summary != self.stored_summary
    }

    /// Returns the entries that have changed since the last call. A removed one is null.
    pub fn take_changes(&mut self) -> SourceState {
        let changed = std::mem::take(&mut self.changed);
        let mut changes: SourceState =
            changed.iter().map(|name| (name.clone(), json!(self.entries.get(name)))).collect_ordered();
        if self.summary != self.stored_summary {
            self.stored_summary = self.summary.clone();
            changes.insert(SUMMARY_KEY.to_owned(), json!(self.summary));
        }
        changes
    }

    /// Returns whether something would be forgotten if the offset were moved without this ledger.
    pub fn has_unfinished_tables(&self) -> bool {
        !self.queued.is_empty() || !self.stale.is_empty()
    }

    pub fn report(&self) -> TableReport {
        let tables = self.entries.iter().map(|(name, entry)| TableStatus {
            name: name.clone(),
            state: match entry {
                _ if !entry.shape.is_published() => "unpublished",
                Entry { snapshot: Some(_), .. } => "snapshotting",
                Entry { stale: Some(_), .. } => "stale",
                _ => "current",
            },
            reason: entry.stale.clone(),
        });
        TableReport { tables: tables.collect(), handled_request: self.summary.handled_request }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STORED: &str = r#"{
        "summary": {"id": 5, "handled_request": 9, "decided_gap": 0, "losses": {}, "skips": {},
            "former_keys": [{"oid": 16999, "columns": ["id"]}], "newest_oid": 17000, "are_snapshots_paused": false},
        "public.t": {
            "shape": {"oid": 17000, "file": 0, "toast": 0, "publication_version": 7, "memberships": ["all"], "column_count": 2,
                "columns": [{"number": 1, "name": "id", "type_oid": 23, "modifier": -1, "version": 6, "is_key": true,
                    "has_filled_rows": false, "labels": []}],
                "key": ["id"],
                "leaves": {"17001": {"file": 17001, "attached_by": [6], "is_born_here": true}},
                "former_columns": [{"name": "a", "column_type": [25, -1]}]},
            "was_safe": true,
            "stale": "it was truncated",
            "snapshot": {"is_initial": false, "is_blocking": false, "is_repeat": true, "filter": null,
                "after": [["id", "5"]], "range": 3, "is_read": false, "is_first": false, "has_skipped": false},
            "shown": {"visibility": {"oldest_open": 6, "next": 8, "open": [6]}, "until": 80}}}"#;

    fn stored() -> Ledger {
        Ledger::from_state(&serde_json::from_str(STORED).unwrap()).unwrap()
    }

    #[test]
    fn only_changed_entries_are_written() {
        let mut ledger = stored();
        ledger.edit_job("public.t", |job| job.range = Some(3));
        assert!(ledger.take_changes().is_empty());
        ledger.set("public.t", None);
        assert!(ledger.take_changes()["public.t"].is_null());
    }

    #[test]
    fn a_user_accepts_only_what_was_shown() {
        let mut ledger = stored();
        let shown = ledger.report().tables[0].reason.clone();
        ledger.mark_stale("public.t", "again", false);
        ledger.accept("public.t", shown.as_ref());
        assert_eq!(ledger.report().tables[0].reason.as_deref(), Some("it was truncated, and again"));
    }

    #[test]
    fn only_a_whole_snapshot_after_the_last_finding_repairs_a_table() {
        let mut ledger = stored();
        ledger.mark_stale("public.t", "again", false);
        assert_eq!(ledger.job("public.t"), Some(&Job::repeat()));

        let filtered = Job { filter: Some("id < 3".into()), ..Job::repeat() };
        ledger.cancel("public.t");
        ledger.queue("public.t", filtered.clone());
        ledger.complete("public.t");
        assert_eq!(ledger.report().tables[0].state, "stale");

        ledger.queue("public.t", Job::repeat());
        ledger.queue("public.t", filtered);
        ledger.complete("public.t");
        assert!(!ledger.has_unfinished_tables());
    }
}
