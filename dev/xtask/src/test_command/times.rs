//! The recorded time of each test, which decides its tier, its place in the queue and its time limit.
//!
//! The times are checked in, so every machine selects the same tests, however fast or busy it is. A time says how long
//! the test occupies one core of the reference machine, a 2 GHz Xeon.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};

use super::machine::TESTS_PER_CORE;
use super::report::{Outcome, Status};
use super::test::{Kind, Test};

pub const FILE: &str = "dev/xtask/budget/test-times.txt";
const HEADER: &str =
    "# Seconds of one core for each test. `cargo xtask test --record-times` writes this file.\n";

/// The time of a test that has no record. Most tests take much less, so a few new ones fit into a tier's budget, and many
/// have to be measured.
const UNRECORDED: Duration = Duration::from_secs(1);
const UNRECORDED_INTEROP: Duration = Duration::from_secs(60);

/// The times by the tests' labels.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Times(BTreeMap<String, Duration>);

impl Times {
    pub fn load(root: &Path) -> Result<Self> {
        Self::parse(&std::fs::read_to_string(root.join(FILE)).with_context(|| format!("cannot read {FILE}"))?)
    }

    pub fn parse(text: &str) -> Result<Self> {
        let entry = |line: &str| {
            let (seconds, label) = line.split_once(' ')?;
            Some((label.to_owned(), Duration::try_from_secs_f64(seconds.parse().ok()?).ok()?))
        };
        let lines = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
        let entries = lines.map(|line| {
            entry(line).with_context(|| format!("{FILE}: expected SECONDS CRATE TEST, but found {line:?}"))
        });
        entries.collect::<Result<_>>().map(Self)
    }

    pub fn save(&self, root: &Path) -> Result<()> {
        std::fs::write(root.join(FILE), self.render()).with_context(|| format!("cannot write {FILE}"))
    }

    fn render(&self) -> String {
        let lines = self.0.iter().map(|(label, time)| format!("{:6.2} {label}\n", time.as_secs_f64()));
        HEADER.to_owned() + &lines.collect::<String>()
    }

    pub fn has(&self, test: &Test) -> bool {
        self.0.contains_key(&test.label())
    }

    pub fn of(&self, test: &Test) -> Duration {
        let unrecorded = if test.kind == Kind::Interop { UNRECORDED_INTEROP } else { UNRECORDED };
        self.0.get(&test.label()).copied().unwrap_or(unrecorded)
    }

    pub fn sum(&self, tests: &[&Test]) -> Duration {
        tests.iter().map(|test| self.of(test)).sum()
    }

    /// Records a test that ran on a machine `speed` times as fast as the reference machine.
    pub fn record(&mut self, outcome: &Outcome, speed: f64) {
        if outcome.status == Status::Passed || outcome.status.needs_long_run() {
            // A test that mostly waits still takes one of its core's places in the queue.
            let time = outcome.cpu_time.mul_f64(speed).max(outcome.duration / TESTS_PER_CORE);
            self.0.insert(outcome.label.clone(), time);
        }
    }

    /// Drops the records of deleted and renamed tests. `tests` must be those of the whole workspace.
    pub fn retain(&mut self, tests: &[Test]) {
        let labels: BTreeSet<String> = tests.iter().map(Test::label).collect();
        self.0.retain(|label, _| labels.contains(label));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_tests_that_exist_and_have_passed_are_recorded() {
        let mut times = Times::parse("# note\r\n  7.00 log fails\r\n\n1 log deleted\n").unwrap();
        let runs = [("log computes", 4, 3), ("log waits", 9, 0), ("log fails", 0, 0)];
        for (label, seconds, cpu_seconds) in runs {
            let outcome = Outcome {
                label: label.into(),
                status: if label == "log fails" { Status::Failed } else { Status::Passed },
                duration: Duration::from_secs(seconds),
                cpu_time: Duration::from_secs(cpu_seconds),
                output: String::new(),
            };
            times.record(&outcome, 2.0);
        }
        times.retain(&runs.map(|(label, ..)| Test::from_label(label, Kind::Rust)));

        assert_eq!(
            times.render(),
            format!("{HEADER}  6.00 log computes\n  7.00 log fails\n  4.50 log waits\n")
        );
        assert_eq!(Times::parse(&times.render()).unwrap(), times);
    }

    #[test]
    fn a_damaged_line_is_named() {
        for line in ["<<<<<<< HEAD", "-1 log a", "NaN log a", "7"] {
            assert!(Times::parse(line).unwrap_err().to_string().contains(line), "{line}");
        }
    }
}
