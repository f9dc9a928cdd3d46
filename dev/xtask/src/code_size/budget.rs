//! The recorded size of each crate, and the limits of the totals.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::Path;

use anyhow::{Context, Result};

use super::units::{DEPENDENCIES, TESTS};

pub const FILE: &str = "dev/xtask/budget/code-size.txt";
const HEADER: &str =
    "# KiB of machine code in the test build. `cargo xtask code-size --record` writes this file.\n";

/// The limits are fixed. A change that does not fit must remove other code.
const PRODUCT_KIB_MAX: u64 = 92_140;
const DEPENDENCIES_KIB_MAX: u64 = 52_370;
const TESTS_KIB_MAX: u64 = 113_580;

/// How far an entry may be from its record. A loss must be recorded too, or it would leave room for unnoticed growth.
const GROWTH_PERCENT_MAX: u64 = 3;
const LOSS_PERCENT_MAX: u64 = 5;
/// Any entry may differ by this much, so that a small edit of a small crate needs no new record.
const SLACK_KIB: u64 = 64;

/// The size of each entry, in KiB.
#[derive(Debug, PartialEq, Eq)]
pub struct Sizes(pub BTreeMap<String, u64>);

/// An entry that is too far from its record.
pub struct Change {
    pub name: String,
    recorded_kib: u64,
    measured_kib: u64,
}

struct Total {
    name: &'static str,
    kib: u64,
    kib_max: u64,
}

impl Sizes {
    pub fn load(root: &Path) -> Result<Self> {
        Self::parse(&std::fs::read_to_string(root.join(FILE)).with_context(|| format!("cannot read {FILE}"))?)
    }

    pub fn save(&self, root: &Path) -> Result<()> {
        std::fs::write(root.join(FILE), self.render()).with_context(|| format!("cannot write {FILE}"))
    }

    pub fn changes_from(&self, recorded: &Self) -> Vec<Change> {
        let names: BTreeSet<&String> = self.0.keys().chain(recorded.0.keys()).collect();
        let changes = names.into_iter().map(|name| Change {
            name: name.clone(),
            recorded_kib: recorded.kib(name),
            measured_kib: self.kib(name),
        });
        changes.filter(Change::is_large).collect()
    }

    /// Describes each total with its limit.
    pub fn totals(&self) -> String {
        self.sums().map(|Total { name, kib, kib_max }| format!("{name} {kib} of {kib_max} KiB")).join(", ")
    }

    /// Describes the totals that are over their limits.
    pub fn excesses(&self) -> Vec<String> {
        let over = self.sums().into_iter().filter(|total| total.kib > total.kib_max);
        over.map(|total| format!("{}: {} KiB over the limit", total.name, total.kib - total.kib_max))
            .collect()
    }

    /// The totals are separate, so that deleting tests makes no room for a slower release build.
    fn sums(&self) -> [Total; 3] {
        let product_kib = self.0.values().sum::<u64>() - self.kib(DEPENDENCIES) - self.kib(TESTS);
        [
            Total { name: "product", kib: product_kib, kib_max: PRODUCT_KIB_MAX },
            Total { name: "dependencies", kib: self.kib(DEPENDENCIES), kib_max: DEPENDENCIES_KIB_MAX },
            Total { name: "tests", kib: self.kib(TESTS), kib_max: TESTS_KIB_MAX },
        ]
    }

    fn kib(&self, name: &str) -> u64 {
        self.0.get(name).copied().unwrap_or(0)
    }

    fn parse(text: &str) -> Result<Self> {
        let entry = |line: &str| {
            let (kib, name) = line.split_once(char::is_whitespace)?;
            Some((name.trim().to_owned(), u64::from(kib.parse::<u32>().ok()?)))
        };
        let lines = text.trim_start_matches('\u{feff}').lines().map(str::trim);
        let entries = lines.filter(|line| !line.is_empty() && !line.starts_with('#')).map(|line| {
            entry(line).with_context(|| {
                format!("{FILE}: expected KIB NAME, but found {line:?}; `--record` writes the file again")
            })
        });
        entries.collect::<Result<_>>().map(Self)
    }

    fn render(&self) -> String {
        HEADER.to_owned() + &self.0.iter().map(|(name, kib)| format!("{kib:6} {name}\n")).collect::<String>()
    }
}

impl Change {
    pub fn is_growth(&self) -> bool {
        self.measured_kib > self.recorded_kib
    }

    fn is_large(&self) -> bool {
        let percent_max = if self.is_growth() { GROWTH_PERCENT_MAX } else { LOSS_PERCENT_MAX };
        self.measured_kib.abs_diff(self.recorded_kib) > SLACK_KIB.max(self.recorded_kib * percent_max / 100)
    }
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verb = if self.is_growth() { "grown" } else { "shrunk" };
        write!(f, "{} has {verb} from {} to {} KiB", self.name, self.recorded_kib, self.measured_kib)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn growth_and_loss_beyond_the_tolerance_are_reported() {
        let recorded = Sizes::parse("10000 large\n100 small").unwrap();
        let changes = |text| {
            Vec::from_iter(Sizes::parse(text).unwrap().changes_from(&recorded).iter().map(Change::to_string))
        };
        assert!(changes("10300 large\n164 small").is_empty());
        assert!(changes("9500 large\n36 small").is_empty());
        assert_eq!(
            changes("10301 large\n165 small"),
            ["large has grown from 10000 to 10301 KiB", "small has grown from 100 to 165 KiB"]
        );
        assert_eq!(
            changes("9499 large\n100 new"),
            [
                "large has shrunk from 10000 to 9499 KiB",
                "new has grown from 0 to 100 KiB",
                "small has shrunk from 100 to 0 KiB"
            ]
        );
    }

    #[test]
    fn each_total_has_its_own_limit() {
        let excesses = |text: String| Sizes::parse(&text).unwrap().excesses();
        assert!(excesses(format!("{PRODUCT_KIB_MAX} a\n{TESTS_KIB_MAX} {TESTS}")).is_empty());
        assert_eq!(excesses(format!("{PRODUCT_KIB_MAX} a\n1 b")), ["product: 1 KiB over the limit"]);
        assert_eq!(
            excesses(format!("{} {TESTS}\n{} {DEPENDENCIES}", TESTS_KIB_MAX + 2, DEPENDENCIES_KIB_MAX + 3)),
            ["dependencies: 3 KiB over the limit", "tests: 2 KiB over the limit"]
        );
    }

    #[test]
    fn the_file_survives_an_editor_and_names_a_merge_conflict() {
        let sizes = Sizes::parse("5 a\n7 b").unwrap();
        let edited = format!("\u{feff}{}", sizes.render().replace('\n', " \r\n").replace(' ', "\t "));
        assert_eq!(Sizes::parse(&edited).unwrap(), sizes);
        assert!(Sizes::parse("<<<<<<< HEAD").unwrap_err().to_string().contains("<<<<<<< HEAD"));
    }
}
