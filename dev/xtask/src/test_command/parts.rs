//! Chooses the interop tests of the parts that changed last.
//!
//! A part is a top-level module of interop tests, together with the code and the pages that those tests are about. The
//! choice needs no base commit, and is the same in every run on one commit. Dependencies between crates are deliberately
//! ignored, because nearly every change touches a crate that all tests depend on.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use super::test::Test;
use super::times::Times;

/// A part stops taking tests when it has used this fraction of the time, so that a change to several parts tests several.
const SHARE_DIVISOR: u32 = 4;

/// A merge counts as one change, so that a pull request is newer than everything on the branch that it is merged into.
const LIST_COMMITS: &[&str] = &["rev-list", "--first-parent", "HEAD"];

/// The paths of each part besides its own module in `dev/e2e/tests`, as git's pathspecs.
const PATHS: &[(&str, &str)] = &[
    ("authorization", "crates/security/src/acl.rs crates/broker/src/handlers"),
    ("backup", "crates/backup crates/declaration crates/commands/src/backup docs/*/backup* docs/*/apply.md"),
    ("client", "crates/client crates/commands crates/admin crates/console/src/lag docs/*/quick-start.md"),
    ("cluster", "crates/cluster crates/broker/src/controller_listener"),
    ("compaction", "crates/*/src/cleaner/*"),
    ("connect", "crates/connect docs/connectors"),
    ("connecting", "crates/broker/src/net docs/*/connecting.md"),
    ("console", "crates/console crates/http"),
    ("containers", "packaging crates/config/src/image dev/xtask/src/package"),
    ("delays", "crates/*/src/schedule* crates/commands/src/redrive"),
    ("drop_in", "crates/exporter crates/cli crates/config/src dev/e2e/tests/moving/metrics.py"),
    ("exactly_once", "crates/*/src/transaction* crates/log/src/producer dev/e2e/src/exactly_once"),
    ("full_disk", "crates/log crates/storage"),
    ("gateway", "crates/gateway crates/http crates/cli/src/gateway.rs docs/*/gateway.md"),
    ("iceberg", "crates/connect/src/lake crates/connect/src/connectors/iceberg_sink docs/*/iceberg-sink.md"),
    ("identity", "crates/kerberos crates/security crates/cli/src/identity_provider.rs"),
    ("java_tools", "crates/protocol crates/coordinator crates/broker dev/e2e/src"),
    ("kafka_directory", "crates/log crates/broker/src/kraft crates/coordinator/*record.rs"),
    ("kafka_tests", "dev/kafka-tests crates/broker crates/cluster crates/coordinator crates/protocol"),
    ("mirror", "crates/mirror crates/commands/src/mirror docs/*/mirror.md docs/*/standby-cluster.md"),
    ("mixed_cluster", "crates/broker/src/kraft crates/broker/src/node crates/broker/src/peers"),
    ("monitoring", "packaging/prometheus-alerts.yml"),
    ("moving", "crates/quorum crates/cli/src/migrate.rs docs/*/replace-in-place.md"),
    ("multi_tenancy", "crates/*quota* crates/broker/src/observability dev/e2e/tests/tenants"),
    ("observer", "crates/quorum"),
    ("operations", "crates/balance crates/commands/src/operations"),
    ("oracles", "crates/schema"),
    ("package", "packaging dev/xtask/src/package docs/applications/testing.md"),
    ("partitions", "crates/replication crates/broker/src/replication crates/host"),
    ("qualify", "dev/qualify dev/python"),
    ("queues", "crates/*/share/* crates/*/share_* docs/*/queues.md"),
    ("recovery", "crates/archive docs/*-recovery.md"),
    ("registry", "crates/registry crates/schema crates/client/src/schema_registry docs/*/schema-registry.md"),
    (
        "security",
        "crates/security crates/broker/src/security crates/cli/src/secure.rs crates/cli/src/secure_cluster.rs",
    ),
    ("stream_processing", "crates/streams crates/commands/src/streams"),
    ("streams", "crates/assignment crates/coordinator/src/group/streams"),
    ("test_cluster", "crates/cli packaging/python"),
    ("tiered", "crates/tiering crates/objects crates/buckets crates/*/src/remote/* docs/*/tiered-storage.md"),
];

/// How a part has changed.
#[derive(Clone, Copy)]
struct History {
    /// The number of commits since the last change, or `None` if a change is not committed yet.
    age: Option<usize>,
    change_count: usize,
}

/// Returns those of `tests` that fit into `budget`.
pub fn choose<'a>(root: &Path, tests: &[&'a Test], times: &Times, budget: Duration) -> Result<Vec<&'a Test>> {
    if git(root, &["rev-parse", "--is-shallow-repository"], &[])?.trim() == "true" {
        println!(
            "warning: a shallow clone may not show which parts changed last; run `git fetch --unshallow`"
        );
    }

    let mut by_part: BTreeMap<&str, Vec<&Test>> = BTreeMap::new();
    for test in tests {
        by_part.entry(test.name.split("::").next().unwrap_or_default()).or_default().push(test);
    }

    let commits = git(root, LIST_COMMITS, &[])?;
    let mut parts = Vec::new();
    for (name, tests) in by_part {
        parts.push((history(root, name, &commits)?, tests));
    }
    Ok(fill(parts, times, budget))
}

fn fill<'a>(mut parts: Vec<(History, Vec<&'a Test>)>, times: &Times, budget: Duration) -> Vec<&'a Test> {
    parts.sort_by_key(|(history, tests)| (history.age, times.sum(tests)));

    let mut chosen = Vec::new();
    let mut remaining = budget;
    for (history, mut tests) in parts {
        // Each change starts with another test, so that all tests of a large part get their turn. New tests go first.
        let first = history.change_count % tests.len();
        tests.rotate_left(first);
        tests.sort_by_key(|test| times.has(test));

        let share_end = remaining.saturating_sub(budget / SHARE_DIVISOR);
        for test in tests {
            if remaining > share_end && times.of(test) <= remaining {
                remaining -= times.of(test);
                chosen.push(test);
            }
        }
    }
    chosen
}

/// `commits` lists all commits, starting with the newest.
fn history(root: &Path, part: &str, commits: &str) -> Result<History> {
    let (_, listed) = PATHS.iter().find(|(name, _)| *name == part).with_context(|| {
        format!("list the paths that the interop tests {part}:: are about in {}", file!())
    })?;
    for path in listed.split(' ') {
        ensure!(!git(root, &["ls-files"], &[path])?.is_empty(), "no file matches {path}; update {}", file!());
    }

    let paths = format!("{listed} dev/e2e/tests/{part} dev/e2e/tests/{part}.rs");
    let paths = Vec::from_iter(paths.split(' '));
    let changes = git(root, LIST_COMMITS, &paths)?;
    let is_modified = !git(root, &["status", "--porcelain"], &paths)?.is_empty();
    let age = commits.lines().position(|commit| changes.starts_with(commit));
    Ok(History {
        age: age.filter(|_| !is_modified),
        change_count: changes.lines().count() + usize::from(is_modified),
    })
}

fn git(root: &Path, arguments: &[&str], paths: &[&str]) -> Result<String> {
    let mut command = Command::new("git");
    command.args(arguments).args((!paths.is_empty()).then_some("--")).args(paths).current_dir(root);
    let output = command.output().context("cannot run git, whose history chooses the interop tests")?;
    ensure!(
        output.status.success(),
        "git {} failed: {}",
        arguments[0],
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use super::super::test::Kind;
    use super::*;

    /// Each part is its age, its number of changes and the names of its tests.
    fn chosen(parts: &[(Option<usize>, usize, &str)]) -> String {
        let times = Times::parse("60 e2e a\n60 e2e b\n60 e2e c\n250 e2e large\n10 e2e small").unwrap();
        let test = |name| Test::from_label(&format!("e2e {name}"), Kind::Interop);
        let tests =
            Vec::from_iter(parts.iter().map(|(.., names)| Vec::from_iter(names.split(' ').map(test))));
        let histories = parts.iter().map(|&(age, change_count, _)| History { age, change_count });
        let parts = histories.zip(tests.iter().map(Vec::from_iter)).collect();

        let chosen = fill(parts, &times, Duration::from_secs(300));
        Vec::from_iter(chosen.iter().map(|test| test.name.as_str())).join(" ")
    }

    #[test]
    fn the_latest_changes_fill_the_budget() {
        assert_eq!(chosen(&[(Some(9), 0, "small"), (Some(5), 0, "large"), (Some(0), 0, "a")]), "a small");
        assert_eq!(chosen(&[(Some(9), 0, "small"), (None, 0, "large"), (Some(0), 0, "a")]), "large small");
    }

    #[test]
    fn a_large_part_leaves_time_for_others_and_its_tests_take_turns() {
        assert_eq!(chosen(&[(Some(0), 0, "a b c"), (Some(1), 0, "small")]), "a b small");
        assert_eq!(chosen(&[(Some(0), 5, "a b c")]), "c a");
        assert_eq!(chosen(&[(Some(0), 0, "a b c new")]), "new a");
    }
}
