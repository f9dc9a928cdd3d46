//! Every kind of state that a cluster has, and what each tool does with it.
//!
//! The list is `inventory.txt`. The commands name what they leave out from it, and the manual's table is generated from it.

use crate::support::report::row;
use crate::support::session::Session;

const INVENTORY: &str = include_str!("inventory.txt");

/// What applications must do when the cluster has gone back in time, but their own state has not.
const APPLICATION_STEPS: [&str; 4] = [
    "Delete the local state of stream processors, such as Kafka Streams' state.dir, or their results will be wrong.",
    "Move offsets that are stored outside the cluster back to at most the ends in `klamm topic offsets`. postgres-sink does that itself.",
    "Restart all clients. Consumers and queues repeat the work after their restored positions, so results that are not part of a transaction can appear twice.",
    "Check `klamm connector status`. A source whose last changes are lost needs a snapshot.",
];

/// A way to bring state into another cluster. The order is that of the inventory's columns.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Tool {
    Backup,
    Mirror,
    Export,
    Archive,
}

impl Tool {
    /// Names the kinds of state that the tool does not carry.
    pub(crate) fn omissions(self) -> String {
        let subject = ["A restore", "A mirror", "An export", "The archive"][self as usize];
        let missing = kinds().filter(|(cells, _)| cells[1 + self as usize].starts_with("no"));
        format!("{subject} does not bring {}.", Vec::from_iter(missing.map(|(cells, _)| cells[0])).join(", "))
    }

    /// Ends the report of a recovery. `is_whole` says that the cluster replaces another.
    pub(crate) fn show_next_steps(self, is_whole: bool, session: &mut Session) {
        let schemas = match self {
            Self::Archive => {
                "Restore the schemas from a backup, or import them with their IDs, before a producer registers a new one."
            }
            _ => {
                "The newest schemas may be lost; import them with their IDs to read their records. Only Klamm's registry avoids reusing those IDs, and only if _schemas has come back."
            }
        };
        let omissions = self.omissions();
        let steps = [&*omissions, schemas].into_iter().filter(|_| is_whole).chain(APPLICATION_STEPS);
        session.report.table("next_steps", "before_applications_continue", steps.map(|step| row![step]));
    }
}

/// Returns each kind's name with a cell for each tool, and the topics and metadata records that store it.
fn kinds() -> impl Iterator<Item = (Vec<&'static str>, &'static str)> {
    INVENTORY.split("\n\n").skip(1).map(|entry| {
        let (cells, stores) = entry.split_once('\n').unwrap_or((entry, ""));
        (cells.split(" | ").collect(), stores)
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::path::Path;

    use regex::Regex;

    use super::*;

    /// Adds the first group of each match in the Rust files below `path`.
    fn find_in_sources(path: &Path, pattern: &Regex, found: &mut BTreeSet<String>) {
        if path.extension().is_some_and(|extension| extension == "rs") {
            for line in std::fs::read_to_string(path)
                .unwrap()
                .lines()
                .filter(|line| line.contains("\"_") || line.ends_with("Record),"))
            {
                found.extend(pattern.captures_iter(line).map(|groups| groups[1].to_owned()));
            }
        }
        for entry in path.read_dir().into_iter().flatten() {
            find_in_sources(&entry.unwrap().path(), pattern, found);
        }
    }

    #[test]
    fn every_internal_topic_and_metadata_record_has_an_entry() {
        let mut found = BTreeSet::new();
        for (path, pattern) in [
            ("cluster/src/record.rs", r"^    \w+\((\w+Record)\),$"),
            ("cluster/src/controller/names.rs", r#""(__\w+)""#),
            ("", r#"const \w*(?:TOPIC|GROUP)\w*: &str = "(_\w+)""#),
        ] {
            find_in_sources(
                &Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path),
                &Regex::new(pattern).unwrap(),
                &mut found,
            );
        }
        assert!(found.len() > 30, "{found:?}");

        found.retain(|name| !kinds().any(|(_, stores)| stores.split_whitespace().any(|store| store == name)));
        assert!(found.is_empty(), "decide how each tool carries {found:?}, and add that to inventory.txt");
    }

    #[test]
    fn compatibility_page_on_cluster_state_is_current() {
        let mut page = "# Cluster state\n\n\
            <!-- Generated from crates/commands/src/inventory.txt by `KLAMM_RECORD=1 cargo xtask test compatibility`. -->\n\n\
            This table lists every kind of state that a cluster has, and whether each tool brings it into another cluster. \
            [Backup and recovery](../operate/backup-and-recovery.md) has the procedures. A copy of all disks has everything.\n\n\
            | State | `klamm backup` | `klamm mirror` | `klamm export` | `klamm remote restore` |\n|---|---|---|---|---|\n"
            .to_owned();
        for (cells, _) in kinds() {
            assert!(
                cells.len() == 5
                    && cells[1..].iter().all(|cell| ["yes", "no", "only", "its own"]
                        .iter()
                        .any(|word| cell.starts_with(word))),
                "{cells:?}"
            );
            page += &format!("| {} |\n", cells.join(" | "));
        }
        klamm_compatibility::check_generated_page("docs/reference/cluster-state.md", &page);
    }
}
