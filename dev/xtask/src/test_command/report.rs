//! What a test run prints: a line for each test, then the times, the failures and the totals.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::Duration;

use klamm_long_runs::NEEDS_LONG;

use super::supervisor::TIMED_OUT;

/// How many of the slowest tests are listed.
const SLOWEST_COUNT: usize = 20;
/// How many lines of a failed test's output the summary repeats.
const PANIC_LINES_MAX: usize = 12;

/// How a test ended.
#[derive(Debug, PartialEq, Eq)]
pub enum Status {
    Passed,
    Failed,
    /// The test did not run, for this reason.
    Skipped(String),
}

/// The result of one test.
pub struct Outcome {
    /// The crate and the test's path in it.
    pub label: String,
    pub status: Status,
    pub duration: Duration,
    /// This includes the processes that the test has started. Only Linux reports it.
    pub cpu_time: Duration,
    /// The test's stdout and stderr.
    pub output: String,
}

/// The results of a run.
#[derive(Default)]
pub struct Report {
    outcomes: Vec<Outcome>,
    /// Failures that belong to no test, such as code that does not compile.
    other_failure_count: usize,
}

impl Status {
    /// Whether the test was skipped because it has only a long form.
    pub fn needs_long_run(&self) -> bool {
        matches!(self, Self::Skipped(reason) if reason == NEEDS_LONG)
    }
}

impl Outcome {
    fn crate_name(&self) -> &str {
        self.label.split(' ').next().unwrap_or_default()
    }

    /// The start of the first panic's message, indented. A CI system may keep only the end of a long log.
    fn panic_excerpt(&self) -> String {
        let lines = self
            .output
            .lines()
            .skip_while(|line| !line.contains(" panicked at ") && !line.starts_with(TIMED_OUT));
        lines.take(PANIC_LINES_MAX).flat_map(|line| ["    ", line, "\n"]).collect()
    }
}

impl Report {
    /// Prints the result, with the test's output if it failed.
    pub fn add(&mut self, outcome: Outcome) {
        let word = match outcome.status {
            Status::Passed => "ok",
            Status::Failed => "FAILED",
            Status::Skipped(_) => "skipped",
        };
        println!("{word:<7} {:6.1} s  {}", outcome.duration.as_secs_f64(), outcome.label);
        if outcome.status == Status::Failed {
            print!("{}", outcome.output);
        }
        self.outcomes.push(outcome);
    }

    pub fn count_failure(&mut self) {
        self.other_failure_count += 1;
    }

    pub fn outcomes(&self) -> &[Outcome] {
        &self.outcomes
    }

    pub fn has_failures(&self) -> bool {
        self.failure_count() > 0
    }

    /// Whether a test was skipped because this machine lacks something.
    pub fn has_skipped(&self) -> bool {
        self.count(|status| matches!(status, Status::Skipped(_)) && !status.needs_long_run()) > 0
    }

    /// The time of each crate, the slowest tests, and every test that did not pass.
    pub fn details(&self) -> String {
        if self.outcomes.is_empty() {
            return String::new();
        }

        let mut by_crate: BTreeMap<&str, (usize, Duration)> = BTreeMap::new();
        for outcome in &self.outcomes {
            let (count, duration) = by_crate.entry(outcome.crate_name()).or_default();
            *count += 1;
            *duration += outcome.duration;
        }
        // Writing to a String cannot fail.
        let mut text = "\nTime by crate, summed over tests that ran in parallel:\n".to_owned();
        for (name, (count, duration)) in by_crate {
            let _ = writeln!(text, "{:8.1} s  {name} ({count} tests)", duration.as_secs_f64());
        }

        text += "\nSlowest tests:\n";
        let mut slowest: Vec<&Outcome> = self.outcomes.iter().collect();
        slowest.sort_by_key(|outcome| Reverse(outcome.duration));
        for outcome in slowest.into_iter().take(SLOWEST_COUNT) {
            let _ = writeln!(text, "{:8.1} s  {}", outcome.duration.as_secs_f64(), outcome.label);
        }

        text += "\n";
        for outcome in &self.outcomes {
            let _ = match &outcome.status {
                Status::Passed => Ok(()),
                Status::Failed => write!(text, "failed: {}\n{}", outcome.label, outcome.panic_excerpt()),
                Status::Skipped(reason) => writeln!(text, "skipped: {}: {reason}", outcome.label),
            };
        }
        text
    }

    /// The last line of a run.
    pub fn totals(&self) -> String {
        let passed = self.count(|status| *status == Status::Passed);
        let skipped = self.count(|status| matches!(status, Status::Skipped(_)));
        format!("{passed} passed, {} failed, {skipped} skipped", self.failure_count())
    }

    fn failure_count(&self) -> usize {
        self.count(|status| *status == Status::Failed) + self.other_failure_count
    }

    fn count(&self, is_counted: fn(&Status) -> bool) -> usize {
        self.outcomes.iter().filter(|outcome| is_counted(&outcome.status)).count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_summary_counts_and_names_every_kind_of_outcome() {
        let mut report = Report::default();
        let skipped = Status::Skipped("no java".to_owned());
        for (name, status, seconds) in [("a", Status::Passed, 1), ("b", Status::Failed, 3), ("c", skipped, 2)]
        {
            let duration = Duration::from_secs(seconds);
            report.add(Outcome {
                label: format!("log {name}"),
                cpu_time: duration,
                status,
                duration,
                output: "starting\nthread panicked at a.rs:1:\nwrong".to_owned(),
            });
        }
        assert_eq!(report.totals(), "1 passed, 1 failed, 1 skipped");
        assert!(report.has_failures() && report.has_skipped());
        let details = report.details();
        assert!(details.contains("     6.0 s  log (3 tests)\n"), "{details}");
        assert!(details.contains("     3.0 s  log b\n     2.0 s  log c\n     1.0 s  log a\n"), "{details}");
        let end = "failed: log b\n    thread panicked at a.rs:1:\n    wrong\nskipped: log c: no java\n";
        assert!(details.ends_with(end), "{details}");
    }
}
