//! `cargo xtask code-size`: fails when the compiler has more code to generate than the checked-in budget allows.
//!
//! The size of the test build's machine code is a good measure of the compiler's work, and unlike a time, it is the same on
//! every run. `docs/dev/build-time.md` explains how to stay within the budget.

mod budget;
mod symbols;
mod units;

use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context, Result};

use self::budget::{FILE, Sizes};
use crate::test_command;

/// How many functions a report lists.
const LARGEST_COUNT: usize = 20;

#[derive(clap::Args)]
pub struct Options {
    /// Write the measured sizes to dev/xtask/budget/code-size.txt. The totals must still be within their limits
    #[arg(long)]
    record: bool,
    /// List the largest functions of one entry of that file, such as `broker` or `(tests)`
    #[arg(long, value_name = "ENTRY", conflicts_with = "record")]
    explain: Option<String>,
}

pub fn run(root: &Path, options: &Options) -> Result<ExitCode> {
    if !cfg!(all(target_os = "linux", target_arch = "x86_64", target_env = "gnu")) {
        println!("code size: not checked, because the budget is for x86-64 Linux with glibc");
        return Ok(ExitCode::SUCCESS);
    }

    let units = units::from_messages(root, &test_command::build_workspace(root)?);
    let entries = symbols::by_entry(units, symbols::read)?;
    let measured = Sizes(entries.iter().map(|(name, code)| (name.clone(), code.bytes() / 1024)).collect());
    let explain = |name: &str| {
        let code = entries.get(name).with_context(|| format!("{name} is not an entry of {FILE}"))?;
        println!("\nThe largest functions of {name}:\n{}", code.largest(LARGEST_COUNT));
        anyhow::Ok(())
    };
    if let Some(name) = &options.explain {
        return explain(name).map(|()| ExitCode::SUCCESS);
    }

    println!("code size: {}", measured.totals());
    let excesses = measured.excesses();
    if options.record && excesses.is_empty() {
        measured.save(root)?;
    }

    let changes = measured.changes_from(&Sizes::load(root)?);
    for change in changes.iter().filter(|change| change.is_growth()) {
        explain(&change.name)?;
    }

    for change in &changes {
        println!("{change}");
    }
    if !excesses.is_empty() {
        println!(
            "{}\nRemove at least that much code; docs/dev/build-time.md shows how.",
            excesses.join("\n")
        );
    } else if !changes.is_empty() {
        println!("If these changes are intended, run `cargo xtask code-size --record` and commit {FILE}.");
    }
    Ok(if changes.is_empty() && excesses.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
