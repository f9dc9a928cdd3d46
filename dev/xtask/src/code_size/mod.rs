//! `cargo xtask code-size`: reports how much code the compiler generates for each crate.
//!
//! The size of the test build's machine code is a good measure of the compiler's work, and unlike a time, it is the same on
//! every run. The report deliberately has no limits. `docs/dev/build-time.md` explains how to keep the code small.

mod symbols;
mod units;

use std::path::Path;

use anyhow::{Context, Result};

use self::units::{DEPENDENCIES, TESTS};
use crate::test_command;

/// How many functions `--explain` lists.
const LARGEST_COUNT: usize = 20;

#[derive(clap::Args)]
pub struct Options {
    /// List the largest functions of one entry of the report, such as `broker` or `(tests)`
    #[arg(long, value_name = "ENTRY")]
    explain: Option<String>,
}

pub fn run(root: &Path, options: &Options) -> Result<()> {
    if !cfg!(all(target_os = "linux", target_arch = "x86_64")) {
        println!("code size: not measured, because the report needs x86-64 Linux");
        return Ok(());
    }

    let units = units::from_messages(root, &test_command::build_workspace(root)?);
    let entries = symbols::by_entry(units, symbols::read)?;
    if let Some(name) = &options.explain {
        let code = entries.get(name).with_context(|| format!("the report has no entry {name}"))?;
        print!("{}", code.largest(LARGEST_COUNT));
        return Ok(());
    }

    println!("   KiB  machine code in the test build");
    let mut product_bytes = 0;
    for (name, code) in &entries {
        println!("{:6}  {name}", code.bytes() / 1024);
        if name != DEPENDENCIES && name != TESTS {
            product_bytes += code.bytes();
        }
    }
    println!("{:6}  all crates of the product", product_bytes / 1024);
    Ok(())
}
