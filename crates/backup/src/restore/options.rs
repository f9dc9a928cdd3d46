//! What the operator has chosen to restore, and how.

use std::collections::BTreeMap;

use klamm_mirror::NameFilter;

/// What to restore.
#[derive(Clone, Debug)]
pub struct RestoreOptions {
    /// The topics, by their names in the backup.
    pub topics: NameFilter,
    /// The groups whose offsets and settings are restored.
    pub groups: NameFilter,
    /// The new names of topics, by their names in the backup.
    pub renames: BTreeMap<String, String>,
    /// Whether the groups were asked for by name. They then also get offsets in renamed topics, and those that they lack in
    /// topics that have already been restored.
    pub names_groups: bool,
    /// Each partition ends before its first batch with a later record.
    pub until_ms: Option<i64>,
    /// The number of replicas, instead of the one that each topic had.
    pub replication_factor: Option<i16>,
    /// Topic settings that replace those in the backup.
    pub overrides: BTreeMap<String, String>,
    /// Whether ACLs and quotas are restored.
    pub has_acls: bool,
    /// Whether to go ahead although the backup is known to lack something.
    pub accepts_missing: bool,
    /// Whether the operator has chosen the backup by its ID.
    pub names_backup: bool,
    /// Whether a topic is refused if the target's schema registry has given its schemas' IDs to others.
    pub checks_schemas: bool,
    /// Whether tiered topics come from remote storage first, where they may begin later than in the backup.
    pub uses_archive: bool,
}

impl RestoreOptions {
    /// Returns the name that a topic of the backup gets on the target.
    pub(super) fn renamed<'a>(&'a self, original: &'a str) -> &'a str {
        self.renames.get(original).map_or(original, String::as_str)
    }

    /// A renamed topic is usually only looked at.
    pub(super) fn sets_positions_in(&self, original: &str) -> bool {
        self.names_groups || self.renamed(original) == original
    }
}
