//! Measures the functions in compiled files with `nm`, which comes with the linker.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashSet};
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use super::units::Unit;

/// The symbols of some functions, each with its size in bytes.
#[derive(Default)]
pub struct Code(Vec<(String, u64)>);

impl Code {
    pub fn bytes(&self) -> u64 {
        self.0.iter().map(|(_, bytes)| bytes).sum()
    }

    /// Returns a table of the largest functions, with all copies of a generic function in one row.
    pub fn largest(&self, count: usize) -> String {
        let mut functions = BTreeMap::<String, (u64, usize)>::new();
        for (symbol, bytes) in &self.0 {
            let name = format!("{:#}", rustc_demangle::demangle(symbol));
            let (total_bytes, copies) = functions.entry(name).or_default();
            *total_bytes += bytes;
            *copies += 1;
        }

        let mut functions = Vec::from_iter(functions);
        functions.sort_by_key(|(_, (bytes, _))| Reverse(*bytes));
        let rows = functions
            .iter()
            .take(count)
            .map(|(name, (bytes, copies))| format!("{:6} {copies:7}  {name}\n", bytes / 1024));
        format!("   KiB  copies  function\n{}", rows.collect::<String>())
    }
}

/// Lists the symbols of a file, one on each line: name, type, address and size.
pub fn read(path: &Path) -> Result<String> {
    let mut nm = Command::new("nm");
    // With the format given, nm does not offer the file to a linker plugin, which would report no sizes.
    nm.args(["--portability", "--defined-only", "--no-sort", "--target=elf64-x86-64"]);
    let output = nm.arg(path).output().context("cannot run nm; install binutils")?;
    ensure!(
        output.status.success(),
        "nm cannot read {}: {}",
        path.display(),
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Returns the code that was generated for each entry. A function counts once, however many executables it is linked into.
pub fn by_entry(
    mut units: Vec<Unit>,
    read: impl Fn(&Path) -> Result<String>,
) -> Result<BTreeMap<String, Code>> {
    // Cargo reports the units in the order in which they finish.
    units.sort_by_key(|unit| (!unit.is_library(), unit.entry.clone()));

    let mut entries = BTreeMap::<String, Code>::new();
    let mut counted = HashSet::new();
    for unit in units {
        let code = entries.entry(unit.entry).or_default();
        for (symbol, bytes) in functions(&read(&unit.path)?) {
            if counted.insert(symbol.to_owned()) {
                code.0.push((symbol.to_owned(), bytes));
            }
        }
    }
    Ok(entries)
}

/// Parses the output of [`read`]. C functions are left out, because their size depends on the machine's C compiler.
fn functions(listing: &str) -> impl Iterator<Item = (&str, u64)> {
    listing.lines().filter_map(|line| {
        let (rest, size) = line.rsplit_once(' ')?;
        let (rest, _address) = rest.rsplit_once(' ')?;
        let (symbol, "t" | "T" | "W") = rest.rsplit_once(' ')? else { return None };
        let is_rust = symbol.starts_with("_ZN") || symbol.starts_with("_R");
        is_rust.then_some((symbol, u64::from_str_radix(size, 16).ok()?))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIBRARY: &str = "a.rlib[a.o]:
_ZN1a7generic17h0000000000000001E T 0 800
_ZN1a7generic17h0000000000000002E t 0 800
_ZN5plainE T 0 c00
deflate T 0 c00
_ZN5TABLEE R 0 9000
label t 0
a.rlib[b.o]:
_ZN1a7generic17h0000000000000002E t 0 800
";

    #[test]
    fn each_function_counts_where_it_was_compiled() {
        let units = [("(tests)", "program"), ("a", "a.rlib")]
            .map(|(entry, path)| Unit { entry: entry.into(), path: path.into() });
        let read = |path: &Path| {
            Ok(if path == "a.rlib" { LIBRARY } else { "_ZN5plainE t 10 c00\n_ZN4mainE T f00 20" }.into())
        };
        let entries = by_entry(units.into(), read).unwrap();

        assert_eq!(entries["(tests)"].bytes(), 32);
        assert_eq!(entries["a"].bytes(), 7 * 1024);
        assert_eq!(entries["a"].largest(1), "   KiB  copies  function\n     4       2  a::generic\n");
    }
}
