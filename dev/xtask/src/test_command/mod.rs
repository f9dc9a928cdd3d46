//! `cargo xtask test`: builds the tests, runs them on all cores, and prints one summary.
//!
//! A *Rust test* needs only the toolchain and a C compiler. An *interop test* uses external programs, such as Java, Python,
//! kcat or a browser. The module [`tiers`] divides both kinds among the quick, the CI and the full tier.
//!
//! Each test runs in its own process. That keeps every core busy until the last test, whichever crate it
//! belongs to, and gives each test a measured duration.
//!
//! Invariant: a run ends with `N passed, N failed, N skipped`, and the exit code is 0 only if nothing failed.

mod compile;
mod doctests;
mod machine;
mod options;
mod report;
mod runner;
pub mod supervisor;
mod test;
mod tiers;
mod workspace;

use std::path::Path;
use std::process::{Command, ExitCode, Stdio};
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

pub use self::options::Options;
use self::report::Report;
use self::runner::Runner;
use self::test::{Kind, Test};
use self::workspace::Selection;

/// Runs the selected tests.
pub fn run(root: &Path, mut options: Options) -> ExitCode {
    let mut report = Report::default();
    if let Err(error) = options.absorb_trailing().and_then(|()| build_and_run(root, &options, &mut report)) {
        println!("error: {error:#}");
        report.count_failure();
    }
    if !options.list {
        println!("{}", report.totals());
    }
    if report.has_failures() { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

/// Builds what a run of all crates needs, and returns cargo's JSON messages.
pub fn build_workspace(root: &Path) -> Result<String> {
    check_build_tools()?;
    let path = compile::build(root, &Selection::load(root, &[], false)?)?.messages_path;
    std::fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))
}

fn build_and_run(root: &Path, options: &Options, report: &mut Report) -> Result<()> {
    check_build_tools()?;
    raise_open_files_limit()?;
    // Look this up before the long build. Linux reports a wrong path once another cargo command has replaced the file.
    let xtask = std::env::current_exe().context("cannot find the path of xtask")?;

    let started = Instant::now();
    let mut selection = Selection::load(root, &options.packages, options.release)?;
    selection.is_portable = options.portable;
    let build = compile::build(root, &selection)?;
    let compile_time = started.elapsed();

    let started = Instant::now();
    let runner = Runner::new(root, &selection, &build, options, xtask);
    let mut tests = runner.list()?;
    tests.extend(doctests::list(&selection.crates)?);
    tiers::add_single_seeds(&mut tests);

    let chosen = choose(root, options, &tests)?;
    if options.list {
        chosen.iter().for_each(|test| println!("{}", test.label()));
        return Ok(());
    }

    let omissions = describe_omissions(options, &tests, &chosen);
    runner.run_all(chosen, |outcome| report.add(outcome));
    print!("{}", report.details());
    println!(
        "compiled in {:.0} s, tested in {:.0} s",
        compile_time.as_secs_f64(),
        started.elapsed().as_secs_f64()
    );
    print!("{omissions}");

    // Other systems report no CPU time, and always skip the tests that need Linux.
    let is_linux = cfg!(target_os = "linux");
    let is_ci = is_linux && std::env::var("CI").is_ok_and(|value| value == "true");
    if is_linux && !options.chooses_tests() && !options.ci {
        match tiers::check_quick_limit(report.outcomes()) {
            Ok(usage) => println!("{usage}"),
            Err(error) if is_ci => return Err(error),
            // Outside CI, the machine may be of any speed.
            Err(error) => println!("warning: {error}"),
        }
    }
    ensure!(
        !(is_ci && report.has_skipped()),
        "with CI=true no test may be skipped; .ci/install tools installs the programs that tests need"
    );
    Ok(())
}

fn choose<'a>(root: &Path, options: &Options, tests: &'a [Test]) -> Result<Vec<&'a Test>> {
    if options.chooses_tests() {
        let chosen = Vec::from_iter(
            tests.iter().filter(|test| options.matches_name(test) && options.includes(test.kind)),
        );
        ensure!(!chosen.is_empty(), "no test matches; check the name, -p and --interop");
        return Ok(chosen);
    }

    if options.ci { tiers::ci(tests, tiers::slice_of_commit(root)?) } else { Ok(tiers::quick(tests)) }
}

/// Says how to run the tests that match the names but were not chosen.
fn describe_omissions(options: &Options, tests: &[Test], chosen: &[&Test]) -> String {
    let describe = |kinds: &[Kind], option: &str| {
        let matching = tests.iter().filter(|test| kinds.contains(&test.kind) && options.matches_name(test));
        match matching.count() - chosen.iter().filter(|test| kinds.contains(&test.kind)).count() {
            0 => String::new(),
            count => format!("{count} more tests run with {option}\n"),
        }
    };
    let interop = describe(&[Kind::Interop], "--interop");
    let slow = describe(&[Kind::Quick, Kind::Slow, Kind::Simulation, Kind::DocExamples], "--slow");
    if options.ci { interop } else { slow + &interop }
}

/// Gives the tests at least Linux's usual limit. On macOS, it is only 256.
fn raise_open_files_limit() -> Result<()> {
    let limit = getrlimit(Resource::Nofile);
    let current = limit.current.map(|current| current.max(1_024).min(limit.maximum.unwrap_or(u64::MAX)));
    Ok(setrlimit(Resource::Nofile, Rlimit { current, ..limit })?)
}

/// The C libraries (lz4, zstd, and librdkafka for the end-to-end tests) are compiled from source.
fn check_build_tools() -> Result<()> {
    for program in ["cc", "make"] {
        let status =
            Command::new(program).arg("--version").stdout(Stdio::null()).stderr(Stdio::null()).status();
        ensure!(
            status.is_ok(),
            "{program} is not installed (Debian: apt-get install build-essential; macOS: xcode-select --install)"
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Cargo's test discovery is turned off, so a file that its crate's `tests/main.rs` does not declare
    /// would never run.
    #[test]
    fn every_test_file_is_part_of_its_executable() {
        let selection = Selection::load(&crate::workspace_root(), &[], false).unwrap();
        for folder in selection.crates.iter().map(|member| member.directory.join("tests")) {
            let Ok(main) = std::fs::read_to_string(folder.join("main.rs")) else { continue };
            for file in std::fs::read_dir(&folder).unwrap().map(|entry| entry.unwrap().path()) {
                let name = file.file_stem().unwrap().to_str().unwrap();
                let is_test = file.extension().is_some_and(|extension| extension == "rs") && name != "main";
                assert!(!is_test || main.contains(&format!("mod {name};")), "{}", file.display());
            }
        }
    }
}
