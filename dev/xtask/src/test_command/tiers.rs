//! Which tests each tier runs, and the limit of the quick tier.
//!
//! The quick tier has every Rust test that is not marked as slow, and one seed of each simulation. CI adds the slow tests,
//! a fixed core of interop tests, and a slice of the other interop tests. The full tier has every test in its long form.
//!
//! The selection depends only on the source and the commit, so every machine runs the same tests.

use std::cmp::Reverse;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use super::report::Outcome;
use super::test::{Kind, Test};

/// The CPU time that the tests of the quick tier may use together. They need at most 425 s on a 2 GHz Xeon, so a slow or
/// busy machine alone does not exceed this.
const QUICK_CPU_MAX: Duration = Duration::from_secs(600);
/// How many tests are suggested for marking when the quick tier is over its limit.
const SUGGESTION_COUNT: usize = 10;

/// The interop tests outside the core are divided into this many slices. One slice takes about four minutes on two cores.
const SLICE_COUNT: usize = 8;

/// The interop tests that CI always runs. Each entry is the start of a test's label.
const INTEROP_CORE: &[&str] = &[
    "e2e exactly_once::transactions_are_exactly_once_under_kills",
    "e2e groups::",
    "e2e java_tools::the_quick_start",
    "e2e kafka_directory::a_kafka_directory_migrates",
    "e2e kcat::",
    "e2e mixed_cluster::no_record_is_lost",
];

/// Adds the short form of each simulation.
pub fn add_single_seeds(tests: &mut Vec<Test>) {
    let simulations = tests.iter().filter(|test| test.kind == Kind::Simulation);
    let single_seeds = Vec::from_iter(simulations.map(|test| Test { kind: Kind::OneSeed, ..test.clone() }));
    tests.extend(single_seeds);
}

pub fn quick(tests: &[Test]) -> Vec<&Test> {
    tests.iter().filter(|test| test.kind.is_quick()).collect()
}

/// Returns what CI adds to the quick tier. `tests` must be those of the whole workspace.
pub fn ci(tests: &[Test], slice: usize) -> Result<Vec<&Test>> {
    for prefix in INTEROP_CORE {
        let exists = tests.iter().any(|test| test.is_among(&[prefix]));
        ensure!(exists, "no test starts with \"{prefix}\"; update the list in {}", file!());
    }

    let (mut chosen, others): (Vec<_>, Vec<_>) = tests
        .iter()
        .filter(|test| !test.kind.is_quick())
        .partition(|test| test.kind != Kind::Interop || test.is_among(INTEROP_CORE));
    // The tests are sorted by name, so each slice has tests of many modules.
    chosen.extend(others.into_iter().skip(slice).step_by(SLICE_COUNT));
    Ok(chosen)
}

/// Returns the slice of interop tests that belongs to the checked-out commit.
pub fn slice_of_commit(root: &Path) -> Result<usize> {
    let output = Command::new("git").args(["rev-parse", "HEAD"]).current_dir(root).output();
    let output = output.context("cannot run git, whose commit chooses the interop tests")?;
    let hash = String::from_utf8_lossy(&output.stdout);
    let number = hash.get(..4).and_then(|digits| usize::from_str_radix(digits, 16).ok());
    let number = number
        .with_context(|| format!("git rev-parse failed: {}", String::from_utf8_lossy(&output.stderr)))?;
    Ok(number % SLICE_COUNT)
}

/// Describes the CPU time that a run of the quick tier has used, or fails if that is over the limit.
pub fn check_quick_limit(outcomes: &[Outcome]) -> Result<String> {
    let used: Duration = outcomes.iter().map(|outcome| outcome.cpu_time).sum();
    let usage =
        format!("the quick tier used {} of its {} s of CPU time", used.as_secs(), QUICK_CPU_MAX.as_secs());

    let mut heaviest = Vec::from_iter(outcomes);
    heaviest.sort_by_key(|outcome| Reverse(outcome.cpu_time));
    let rows = heaviest
        .iter()
        .take(SUGGESTION_COUNT)
        .map(|outcome| format!("\n{:8.1} s  {}", outcome.cpu_time.as_secs_f64(), outcome.label));
    ensure!(
        used <= QUICK_CPU_MAX,
        "{usage}; mark some of these tests with #[ignore = \"slow\"], and CI will still run them:{}",
        rows.collect::<String>()
    );
    Ok(usage)
}

#[cfg(test)]
mod tests {
    use super::super::report::Status;
    use super::*;

    fn labels(tests: &[&Test]) -> Vec<String> {
        tests.iter().map(|test| test.label()).collect()
    }

    fn core() -> Vec<Test> {
        INTEROP_CORE.iter().map(|label| Test::from_label(label, Kind::Interop)).collect()
    }

    #[test]
    fn each_rust_test_is_in_one_tier() {
        let mut tests = core();
        tests.extend([
            Test::from_label("log fast", Kind::Quick),
            Test::from_label("log slow", Kind::Slow),
            Test::from_label("log model", Kind::Simulation),
            Test::from_label("log doc_examples", Kind::DocExamples),
        ]);
        add_single_seeds(&mut tests);

        assert_eq!(labels(&quick(&tests)), ["log fast", "log model (one seed)"]);
        assert_eq!(
            labels(&ci(&tests, 0).unwrap()),
            [INTEROP_CORE, &["log slow", "log model", "log doc_examples"]].concat()
        );
    }

    #[test]
    fn each_interop_test_outside_the_core_is_in_one_slice() {
        let others = Vec::from_iter((10..30).map(|number| format!("e2e mirror::test_{number}")));
        let mut tests = core();
        tests.extend(others.iter().map(|label| Test::from_label(label, Kind::Interop)));

        let mut sliced = Vec::new();
        for slice in 0..SLICE_COUNT {
            let chosen = labels(&ci(&tests, slice).unwrap());
            let (core, rest) = chosen.split_at(INTEROP_CORE.len());
            assert_eq!(core, INTEROP_CORE);
            assert!((2..=3).contains(&rest.len()), "{rest:?}");
            sliced.extend_from_slice(rest);
        }
        sliced.sort();
        assert_eq!(sliced, others);
    }

    #[test]
    fn a_renamed_test_of_the_core_is_reported() {
        assert!(ci(&core()[1..], 0).unwrap_err().to_string().contains(INTEROP_CORE[0]));
    }

    #[test]
    fn only_cpu_time_counts_towards_the_limit_and_the_advice_is_to_mark_tests() {
        let outcome = |label: &str, cpu_time| Outcome {
            label: label.into(),
            status: Status::Passed,
            duration: QUICK_CPU_MAX * 10,
            cpu_time,
            output: String::new(),
        };
        let outcomes = [outcome("log light", Duration::from_secs(1)), outcome("log heavy", QUICK_CPU_MAX)];
        assert!(check_quick_limit(&outcomes[1..]).is_ok());

        let error = check_quick_limit(&outcomes).unwrap_err().to_string();
        assert!(error.contains(r#"#[ignore = "slow"]"#), "{error}");
        assert!(error.ends_with("log heavy\n     1.0 s  log light"), "{error}");
    }
}
