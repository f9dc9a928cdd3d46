//! The command line of `cargo xtask test`, and the tests that it asks for.

use std::num::NonZeroU64;
use std::ops::Range;

use anyhow::{Result, bail};
use clap::Args;

use super::test::{Kind, Test};

/// Options of `cargo xtask test`.
#[derive(Args)]
#[command(
    after_help = "Without options, this runs the quick tier. A name, -p, --seeds or --long also selects slow tests.\n\n\
                  RUST_TEST_THREADS sets how many tests run at once; the default is two for each core, if memory allows.\n\
                  KLAMM_BIN gives the end-to-end tests the absolute path of another klamm binary."
)]
pub struct Options {
    /// Run only the tests whose names contain one of these
    #[arg(value_name = "NAME")]
    filters: Vec<String>,
    /// Build and test only this crate, named by its folder (broker) or its package (klamm-broker); may be repeated
    #[arg(short, long = "package", value_name = "CRATE")]
    pub packages: Vec<String>,
    /// Run all tests that need only Rust, including the slow ones
    #[arg(long)]
    slow: bool,
    /// Run the tests that need Java, Python, kcat, Prometheus or a browser
    #[arg(long)]
    pub interop: bool,
    /// Run what CI adds to the quick tier
    #[arg(long, conflicts_with_all = ["filters", "trailing", "packages", "slow", "interop", "full", "seeds", "long"])]
    pub ci: bool,
    /// Run every test, in its long form
    #[arg(long, conflicts_with_all = ["slow", "interop"])]
    full: bool,
    /// Print the chosen tests instead of running them
    #[arg(long)]
    pub list: bool,
    /// End each test after this time [default: depends on the kind of test]
    #[arg(long, value_name = "SECONDS")]
    pub time_limit: Option<NonZeroU64>,
    /// Run seeded tests with this many seeds or a range such as 7..8, and property tests with as many cases
    #[arg(long, value_name = "N|FIRST..END", value_parser = klamm_long_runs::parse_seeds)]
    pub seeds: Option<Range<u64>>,
    /// Run the long form of the tests that have one: more cases, clients and versions
    #[arg(long)]
    long: bool,
    /// Build with the release profile, for long runs
    #[arg(long)]
    pub release: bool,
    /// On Linux, use the fallbacks for the system calls that macOS lacks
    #[arg(long)]
    pub portable: bool,
    /// Print the output of every test while it runs
    #[arg(long, alias = "no-capture")]
    pub nocapture: bool,
    /// Names and --nocapture are also accepted after `--`, as in `cargo test`
    #[arg(last = true, hide = true)]
    trailing: Vec<String>,
}

impl Options {
    pub fn absorb_trailing(&mut self) -> Result<()> {
        for argument in std::mem::take(&mut self.trailing) {
            match argument.as_str() {
                "--nocapture" | "--no-capture" | "--show-output" => self.nocapture = true,
                _ if argument.starts_with('-') => {
                    bail!("{argument} is not supported; see cargo xtask test --help")
                }
                _ => self.filters.push(argument),
            }
        }
        Ok(())
    }

    pub fn is_long(&self) -> bool {
        self.long || self.full
    }

    /// Whether tests are chosen by their names and kinds, whatever their tier.
    pub fn chooses_tests(&self) -> bool {
        let names_tests = !self.filters.is_empty() || !self.packages.is_empty();
        names_tests || self.slow || self.interop || self.is_long() || self.seeds.is_some()
    }

    pub fn matches_name(&self, test: &Test) -> bool {
        self.filters.is_empty() || self.filters.iter().any(|filter| test.name.contains(filter))
    }

    pub fn includes(&self, kind: Kind) -> bool {
        match kind {
            Kind::Quick | Kind::Slow | Kind::Simulation | Kind::DocExamples => self.slow || !self.interop,
            Kind::OneSeed => false,
            Kind::Interop => self.interop || self.full,
        }
    }

    #[cfg(test)]
    pub fn parse(arguments: &str) -> Result<Self> {
        let command = Self::augment_args(clap::Command::new("test").no_binary_name(true));
        let matches = command.try_get_matches_from(arguments.split_whitespace())?;
        let mut options: Self = clap::FromArgMatches::from_arg_matches(&matches)?;
        options.absorb_trailing()?;
        Ok(options)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_choice_of_tests_replaces_the_quick_tier() {
        for arguments in ["", "--release --nocapture", "--portable"] {
            assert!(!Options::parse(arguments).unwrap().chooses_tests(), "{arguments}");
        }
        for arguments in ["name", "-- name", "-p log", "--slow", "--interop", "--full", "--long", "--seeds 9"]
        {
            assert!(Options::parse(arguments).unwrap().chooses_tests(), "{arguments}");
        }
    }

    #[test]
    fn options_choose_the_kinds_of_test() {
        let kinds = |arguments| {
            let options = Options::parse(arguments).unwrap();
            let all =
                [Kind::Quick, Kind::Slow, Kind::Simulation, Kind::DocExamples, Kind::OneSeed, Kind::Interop];
            Vec::from_iter(all.into_iter().filter(|kind| options.includes(*kind)))
        };
        let rust = [Kind::Quick, Kind::Slow, Kind::Simulation, Kind::DocExamples];
        let both = [&rust[..], &[Kind::Interop]].concat();
        assert_eq!(kinds("-p log"), rust);
        assert_eq!(kinds("--interop"), [Kind::Interop]);
        assert_eq!(kinds("--full"), both);
        assert_eq!(kinds("--slow --interop"), both);
    }

    #[test]
    fn options_that_contradict_each_other_are_refused() {
        for arguments in ["--ci -p log", "--ci -- name", "--full --interop"] {
            assert!(Options::parse(arguments).is_err(), "{arguments}");
        }
    }
}
