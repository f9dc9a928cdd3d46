//! The two options that make a test run longer: `cargo xtask test --seeds N` and `--long`.
//!
//! The test command passes them in two environment variables, which scripts read as well. Tests define no other
//! variables for their length.

use std::ops::Range;

/// The variable with the chosen seeds, as `FIRST..END`.
pub const SEEDS_VARIABLE: &str = "KLAMM_SEEDS";
/// The variable that is set for the long form of the tests.
pub const LONG_VARIABLE: &str = "KLAMM_LONG";
/// The reason with which [`require_long`] skips a test.
pub const NEEDS_LONG: &str = "runs only with --long";

/// The error for a text that names no seeds.
#[derive(Debug, PartialEq, Eq)]
pub struct InvalidSeeds;

impl std::fmt::Display for InvalidSeeds {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("expected a number of seeds, such as 100, or a range without its end, such as 7..8")
    }
}

impl std::error::Error for InvalidSeeds {}

/// Parses `COUNT`, which starts at seed 0, or `FIRST..END`.
///
/// # Errors
/// Fails for any other text, and for an empty range, with which every test would pass.
pub fn parse_seeds(text: &str) -> Result<Range<u64>, InvalidSeeds> {
    let (first, end) = text.split_once("..").unwrap_or(("0", text));
    match (first.parse(), end.parse()) {
        (Ok(first), Ok(end)) if first < end => Ok(first..end),
        _ => Err(InvalidSeeds),
    }
}

/// Returns the seeds that `--seeds` has chosen, if it was given.
///
/// # Panics
/// Panics if the variable was set by hand to an invalid value.
#[must_use]
pub fn chosen_seeds() -> Option<Range<u64>> {
    let text = std::env::var(SEEDS_VARIABLE).ok()?;
    Some(parse_seeds(&text).unwrap_or_else(|error| panic!("{SEEDS_VARIABLE}: {error}")))
}

/// Returns the chosen seeds, or else `default`. If the test panics, the iterator prints how to repeat the current seed.
#[must_use]
pub fn seeds(default: Range<u64>) -> Seeds {
    Seeds { remaining: chosen_seeds().unwrap_or(default), current: None }
}

/// Returns whether `--long` was given.
#[must_use]
pub fn is_long() -> bool {
    std::env::var_os(LONG_VARIABLE).is_some()
}

/// Like [`is_long`], for a test that has no short form. Without `--long`, it reports the test as skipped.
#[must_use]
pub fn require_long() -> bool {
    if !is_long() {
        // The message must start a line, and libtest may have left its own line unfinished.
        eprintln!("\nskipped: {NEEDS_LONG}");
    }
    is_long()
}

/// The iterator that [`seeds`] returns.
pub struct Seeds {
    remaining: Range<u64>,
    current: Option<u64>,
}

impl Iterator for Seeds {
    type Item = u64;

    fn next(&mut self) -> Option<u64> {
        self.current = self.remaining.next();
        self.current
    }
}

impl Drop for Seeds {
    fn drop(&mut self) {
        if let Some(seed) = self.current
            && std::thread::panicking()
        {
            println!("seed {seed} failed; repeat it with --seeds {seed}..{}", seed + 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeds_are_a_count_or_a_range() {
        assert_eq!(parse_seeds("100"), Ok(0..100));
        assert_eq!(parse_seeds("7..8"), Ok(7..8));
    }

    #[test]
    fn a_run_without_seeds_is_refused() {
        for text in ["", "0", "7..7", "8..7", "7..", "many"] {
            assert_eq!(parse_seeds(text), Err(InvalidSeeds), "{text}");
        }
    }
}
