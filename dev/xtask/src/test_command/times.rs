//! The order in which tests start: the longest first, so that no core is idle while one slow test finishes.
//!
//! The durations come from earlier runs and are kept in the target directory. They only affect the order.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use super::compile::END_TO_END;
use super::report::Outcome;
use super::runner::Test;

/// A test without a recorded duration is assumed to be slow if its name contains one of these.
const SLOW_WORDS: [&str; 3] = ["simulation", "histories", "model"];
const SLOW_GUESS_MS: u128 = 10_000;
const END_TO_END_GUESS_MS: u128 = 20_000;

/// How long each test took when it last ran, in milliseconds, by its label.
pub struct Durations {
    path: PathBuf,
    milliseconds: BTreeMap<String, u128>,
}

impl Durations {
    /// Loads the durations, ignoring a missing file and any line that cannot be parsed.
    pub fn load(target_directory: &Path) -> Self {
        let path = target_directory.join("test-durations.txt");
        let text = std::fs::read_to_string(&path).unwrap_or_default();
        let entry = |line: &str| {
            let (milliseconds, label) = line.split_once(' ')?;
            Some((label.to_owned(), milliseconds.parse().ok()?))
        };
        Self { milliseconds: text.lines().filter_map(entry).collect(), path }
    }

    pub fn sort_longest_first(&self, tests: &mut [Test<'_>]) {
        tests.sort_by_cached_key(|test| Reverse(self.expected_ms(&test.label())));
    }

    pub fn record(&mut self, outcome: &Outcome) {
        self.milliseconds.insert(outcome.label(), outcome.duration.as_millis());
    }

    pub fn save(&self) -> Result<()> {
        let text: String = self.milliseconds.iter().map(|(label, ms)| format!("{ms} {label}\n")).collect();
        std::fs::write(&self.path, text).with_context(|| format!("cannot write {}", self.path.display()))
    }

    fn expected_ms(&self, label: &str) -> u128 {
        match self.milliseconds.get(label) {
            Some(milliseconds) => *milliseconds,
            None if label.starts_with(END_TO_END) => END_TO_END_GUESS_MS,
            None if SLOW_WORDS.iter().any(|word| label.contains(word)) => SLOW_GUESS_MS,
            None => 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_recorded_duration_replaces_the_guess() {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("test-durations.txt"), "7 e2e quick\ndamaged\n900 log slow\n")
            .unwrap();
        Durations::load(directory.path()).save().unwrap();
        let durations = Durations::load(directory.path());
        let labels = ["e2e quick", "log slow", "e2e new", "broker simulation::new", "log new"];
        assert_eq!(
            labels.map(|label| durations.expected_ms(label)),
            [7, 900, END_TO_END_GUESS_MS, SLOW_GUESS_MS, 0]
        );
    }
}
