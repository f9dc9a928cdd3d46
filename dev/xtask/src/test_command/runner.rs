//! Lists the tests of each executable, and runs each test in its own process, under a
//! [supervisor](super::supervisor).

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::File;
use std::io::Write as _;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use klamm_long_runs::{LONG_VARIABLE, SEEDS_VARIABLE};

use super::compile::Build;
use super::machine::{Machine, TESTS_PER_CORE};
use super::options::Options;
use super::report::{Outcome, Status};
use super::test::{Kind, Test};
use super::workspace::{FULL_PATH, Selection};

/// If no test finishes for this long, the running tests are listed, each with the end of its output.
const QUIET_MAX: Duration = Duration::from_secs(60);
const TAIL_BYTES: u64 = 1_000;
/// How often output is copied to the terminal with `--nocapture`.
const COPY_INTERVAL: Duration = Duration::from_millis(50);
const PROPTEST_SEED: &str = "PROPTEST_RNG_SEED";
const PROPTEST_CASES: &str = "PROPTEST_CASES";

/// The time limits only end tests that hang, so they allow for a machine that is slow and busy. An interop test may first
/// have to download its programs, and documentation examples may have to wait for cargo's lock.
const QUICK_TEST_LIMIT: Duration = Duration::from_mins(5);
const OTHER_TEST_LIMIT: Duration = Duration::from_mins(20);
/// The limit is this many times as long with `--long`, which multiplies the work of several tests by ten.
const LONG_FACTOR: u32 = 10;

/// Starts test processes.
pub struct Runner<'a> {
    root: &'a Path,
    selection: &'a Selection,
    build: &'a Build,
    options: &'a Options,
    /// This program, which also acts as the supervisor.
    xtask: PathBuf,
    /// The output file of each running test, by its label.
    running: Mutex<BTreeMap<String, File>>,
}

impl<'a> Runner<'a> {
    pub fn new(
        root: &'a Path,
        selection: &'a Selection,
        build: &'a Build,
        options: &'a Options,
        xtask: PathBuf,
    ) -> Self {
        Self { root, selection, build, options, xtask, running: Mutex::default() }
    }

    /// Returns every test function that was built.
    pub fn list(&self) -> Result<Vec<Test>> {
        let mut tests = Vec::new();
        for executable in &self.build.executables {
            let ignored = list_names(&executable.path, "--ignored")?;
            let marked = marked_kinds(&executable.path, &ignored)?;
            for name in list_names(&executable.path, "--include-ignored")? {
                let kind = marked.get(&name).copied().unwrap_or(Kind::Quick);
                tests.push(Test {
                    owner: executable.owner.clone(),
                    name,
                    kind,
                    executable: Some(executable.path.clone()),
                });
            }
        }
        Ok(tests)
    }

    /// Runs the tests, and passes each outcome to `finished` as it arrives.
    pub fn run_all(&self, mut tests: Vec<&Test>, mut finished: impl FnMut(Outcome)) {
        // The slow kinds start first, so that no core is idle while a long test finishes.
        tests.sort_by_key(|test| test.kind);

        // A long form keeps a whole cluster busy, and misses its deadlines on half a core.
        let (long, short): (Vec<_>, Vec<_>) =
            tests.into_iter().partition(|test| self.options.is_long() && test.kind == Kind::Interop);
        self.run_together(&long, worker_count(&long, 1), &mut finished);
        self.run_together(&short, worker_count(&short, TESTS_PER_CORE), &mut finished);
    }

    fn run_together(&self, tests: &[&Test], worker_count: u64, finished: &mut dyn FnMut(Outcome)) {
        let queue = Mutex::new(tests.iter());
        std::thread::scope(|scope| {
            // If printing panics because the output is closed, the receiver is dropped, which stops the workers.
            let (sender, outcomes) = sync_channel(tests.len());
            for _ in 0..worker_count {
                let queue = &queue;
                let sender = sender.clone();
                scope.spawn(move || {
                    let next = || queue.lock().expect("no worker panics").next();
                    while let Some(test) = next() {
                        let limit = time_limit(test.kind, self.options);
                        if sender.send(self.run(test, limit)).is_err() {
                            break;
                        }
                    }
                });
            }
            drop(sender);

            loop {
                match outcomes.recv_timeout(QUIET_MAX) {
                    Ok(outcome) => finished(outcome),
                    Err(RecvTimeoutError::Timeout) => self.print_running(),
                    Err(RecvTimeoutError::Disconnected) => break,
                }
            }
        });
    }

    fn print_running(&self) {
        for (label, file) in self.running.lock().expect("no worker panics").iter() {
            println!("still running: {label}");
            let length = file.metadata().map_or(0, |metadata| metadata.len());
            let tail = read_from(file, length.saturating_sub(TAIL_BYTES)).unwrap_or_default();
            let tail = String::from_utf8_lossy(&tail);
            let is_shown = |line: &&str| !self.options.nocapture && !["", "running 1 test"].contains(line);
            tail.lines().filter(is_shown).for_each(|line| println!("    {line}"));
        }
    }

    fn run(&self, test: &Test, limit: Duration) -> Outcome {
        let outcome = self.capture(test, limit).unwrap_or_else(|error| Outcome {
            label: test.label(),
            status: Status::Failed,
            duration: Duration::ZERO,
            cpu_time: Duration::ZERO,
            output: format!("{error:#}\n"),
        });
        self.running.lock().expect("no worker panics").remove(&test.label());
        outcome
    }

    /// Runs the test. The outcome has the part of its output that has not been printed yet.
    fn capture(&self, test: &Test, limit: Duration) -> Result<Outcome> {
        // A file rather than a pipe, so that nothing has to read it while the test runs.
        let file = tempfile::tempfile().context("cannot create a file for the test's output")?;
        self.running.lock().expect("no worker panics").insert(test.label(), file.try_clone()?);

        let started = Instant::now();
        let mut supervisor = self.supervised(&self.command(test), limit);
        let mut child = supervisor.stderr(file.try_clone()?).spawn().context("cannot start the test")?;
        // Waiting would close the supervisor's input, which tells it to end the test.
        let _lifeline = child.stdin.take();
        let printed_bytes = if self.options.nocapture { print_until_exit(&mut child, &file)? } else { 0 };
        let exit = child.wait_with_output().context("cannot wait for the test")?;

        let output = read_from(&file, 0)?;
        let cpu_ms = String::from_utf8_lossy(&exit.stdout).trim().parse().unwrap_or(0);
        Ok(Outcome {
            label: test.label(),
            status: status_of(test.kind, exit.status.success(), &String::from_utf8_lossy(&output)),
            duration: started.elapsed(),
            cpu_time: Duration::from_millis(cpu_ms),
            output: String::from_utf8_lossy(&output[printed_bytes..]).into_owned(),
        })
    }

    fn supervised(&self, test: &Command, limit: Duration) -> Command {
        let mut command = Command::new(&self.xtask);
        command
            .args(["supervise", &limit.as_secs().to_string(), "--"])
            .arg(test.get_program())
            .args(test.get_args());
        command.envs(test.get_envs().filter_map(|(name, value)| Some((name, value?))));
        command.current_dir(test.get_current_dir().unwrap_or(self.root));
        // In its own process group, the supervisor survives Ctrl-C and can clean up.
        command.process_group(0).stdin(Stdio::piped()).stdout(Stdio::piped());
        command
    }

    /// Creates a command with the working directory and environment that `cargo test` would set.
    fn command(&self, test: &Test) -> Command {
        let Some(executable) = &test.executable else {
            let arguments = ["test", "--doc", "--color=never"];
            let mut cargo = self.selection.cargo(self.root, &arguments, &[&test.owner.package]);
            cargo.arg("--").args(self.options.nocapture.then_some("--show-output"));
            return cargo;
        };

        let mut command = Command::new(executable);
        command.args(["--exact", &test.name, "--include-ignored", "--nocapture", "--color=never"]);
        command.current_dir(&test.owner.directory).env("CARGO_MANIFEST_DIR", &test.owner.directory);
        // Without this, insta asks cargo for the root in every process.
        command.env("INSTA_WORKSPACE_ROOT", self.root).env("KLAMM_BUILD_MESSAGES", &self.build.messages_path);
        let klamm = self.build.klamm.as_ref().filter(|_| std::env::var_os("KLAMM_BIN").is_none());
        command.envs(klamm.map(|path| ("KLAMM_BIN", path)));

        let seeds = if test.kind == Kind::OneSeed { Some(&(0..1)) } else { self.options.seeds.as_ref() };
        command.envs(seeds.map(|seeds| (SEEDS_VARIABLE, format!("{}..{}", seeds.start, seeds.end))));
        command.envs(self.options.is_long().then_some((LONG_VARIABLE, "1")));
        // A developer who sets one of proptest's own variables keeps control of both.
        if [PROPTEST_SEED, PROPTEST_CASES].iter().all(|name| std::env::var_os(name).is_none()) {
            command.envs(proptest_environment(seeds));
        }

        // A Rust test sees only the toolchain, so one that needs more fails on every machine.
        let cargo = std::env::var_os("CARGO").map(PathBuf::from);
        if let Some(toolchain) =
            cargo.as_deref().and_then(Path::parent).filter(|_| test.kind != Kind::Interop)
        {
            command.env("PATH", toolchain).envs(std::env::var_os("PATH").map(|path| (FULL_PATH, path)));
        }
        command
    }
}

fn list_names(executable: &Path, filter_flag: &str) -> Result<BTreeSet<String>> {
    let list = output_of(Command::new(executable).args(["--list", "--format=terse", filter_flag]))?;
    Ok(list.lines().filter_map(|line| line.strip_suffix(": test")).map(str::to_owned).collect())
}

/// Returns the kind of each ignored test. libtest does not list the reasons, but prints them when it is asked to run such
/// tests.
fn marked_kinds(executable: &Path, ignored: &BTreeSet<String>) -> Result<BTreeMap<String, Kind>> {
    // Without a name, libtest would run every test.
    if ignored.is_empty() {
        return Ok(BTreeMap::new());
    }

    let options = ["--exact", "--format=pretty", "--color=never", "--test-threads=1"];
    let output = output_of(Command::new(executable).args(options).args(ignored))?;
    ignored.iter().map(|name| Ok((name.clone(), marked_kind(name, &output)?))).collect()
}

fn marked_kind(name: &str, output: &str) -> Result<Kind> {
    let start = format!("test {name} ... ignored, ");
    let reason = output.lines().find_map(|line| line.strip_prefix(&start));
    reason.and_then(Kind::from_ignore_reason).with_context(|| {
        format!("the test {name} is ignored without a known reason; docs/dev/test-tiers.md lists the marks")
    })
}

fn output_of(command: &mut Command) -> Result<String> {
    let output = command.output().with_context(|| format!("cannot run {command:?}"))?;
    ensure!(output.status.success(), "{command:?} failed: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

fn time_limit(kind: Kind, options: &Options) -> Duration {
    if let Some(seconds) = options.time_limit {
        return Duration::from_secs(seconds.get());
    }

    let limit = if kind.is_quick() { QUICK_TEST_LIMIT } else { OTHER_TEST_LIMIT };
    let seed_count = options.seeds.as_ref().map_or(1, |seeds| seeds.end - seeds.start);
    limit.saturating_mul(seed_count.try_into().unwrap_or(u32::MAX)).saturating_mul(if options.is_long() {
        LONG_FACTOR
    } else {
        1
    })
}

/// Copies the output to the terminal as it grows, and returns the number of bytes copied.
fn print_until_exit(child: &mut Child, file: &File) -> Result<usize> {
    let mut printed_bytes = 0;
    loop {
        let has_exited = child.try_wait().context("wait for the test")?.is_some();
        let new_output = read_from(file, printed_bytes as u64)?;
        std::io::stdout().write_all(&new_output)?;
        printed_bytes += new_output.len();
        if has_exited {
            return Ok(printed_bytes);
        }
        std::thread::sleep(COPY_INTERVAL);
    }
}

/// Reads to the end without moving the file's position, which the test process shares.
fn read_from(file: &File, offset: u64) -> Result<Vec<u8>> {
    let mut bytes = vec![0; usize::try_from(file.metadata()?.len().saturating_sub(offset))?];
    file.read_exact_at(&mut bytes, offset).context("cannot read the test's output")?;
    Ok(bytes)
}

/// `RUST_TEST_THREADS` overrides what the machine allows.
fn worker_count(tests: &[&Test], tests_per_core: u32) -> u64 {
    let requested = std::env::var("RUST_TEST_THREADS").ok().and_then(|count| count.parse().ok());
    let has_interop_tests = tests.iter().any(|test| test.kind == Kind::Interop);
    requested
        .filter(|count| *count > 0)
        .unwrap_or_else(|| Machine::detect().test_jobs(has_interop_tests, tests_per_core))
}

/// libtest cannot skip a test at run time, so a test that lacks a program prints `skipped: REASON` and passes.
fn status_of(kind: Kind, has_succeeded: bool, output: &str) -> Status {
    if kind == Kind::DocExamples && has_succeeded {
        return match output.lines().find(|line| line.contains(" ... ignored")) {
            Some(line) => Status::Skipped(line.to_owned()),
            None if output.contains(" ... ok") => Status::Passed,
            None => Status::Skipped("rustdoc found no example; mark other code blocks as `text`".to_owned()),
        };
    }

    // A test that calls `exit(0)` has succeeded without reaching its end.
    if !has_succeeded || !output.contains("test result: ok. 1 passed") {
        return Status::Failed;
    }
    match output.lines().find_map(|line| line.strip_prefix("skipped: ")) {
        Some(reason) => Status::Skipped(reason.to_owned()),
        None => Status::Passed,
    }
}

/// Property tests use the same inputs in every run, so that a failure is caused by the change under test and can be
/// reproduced. With `--seeds`, they run one case for each seed, in a series that the first seed determines.
fn proptest_environment(seeds: Option<&Range<u64>>) -> Vec<(&'static str, OsString)> {
    let Some(seeds) = seeds else { return vec![(PROPTEST_SEED, "1".into())] };
    let cases = u32::try_from(seeds.end - seeds.start).unwrap_or(u32::MAX);
    vec![(PROPTEST_SEED, seeds.start.to_string().into()), (PROPTEST_CASES, cases.to_string().into())]
}

#[cfg(test)]
mod tests {
    use super::*;

    const PASSED: &str = "test result: ok. 1 passed; 0 failed; 0 ignored\n";

    #[test]
    fn a_test_passes_only_if_libtest_and_the_exit_code_agree() {
        assert_eq!(status_of(Kind::Quick, true, PASSED), Status::Passed);
        assert_eq!(status_of(Kind::Quick, false, PASSED), Status::Failed);
        assert_eq!(status_of(Kind::Quick, true, "running 1 test\n"), Status::Failed);
        assert_eq!(status_of(Kind::Quick, true, "test result: ok. 0 passed; 0 failed\n"), Status::Failed);
    }

    #[test]
    fn a_skipped_test_did_not_pass() {
        let output = format!("running 1 test\nskipped: java is not installed\n{PASSED}");
        assert_eq!(
            status_of(Kind::Quick, true, &output),
            Status::Skipped("java is not installed".to_owned())
        );
    }

    #[test]
    fn doc_examples_pass_only_if_all_have_run() {
        let status = |has_succeeded, output| status_of(Kind::DocExamples, has_succeeded, output);
        assert_eq!(status(true, "test a.rs - (line 1) ... ok\n"), Status::Passed);
        assert_eq!(status(false, "test a.rs - (line 1) ... ok\nerror: could not compile\n"), Status::Failed);
        assert!(matches!(status(true, "test a ... ok\ntest b ... ignored\n"), Status::Skipped(_)));
        assert!(matches!(status(true, "running 0 tests\n"), Status::Skipped(_)));
    }

    #[test]
    fn the_time_limit_grows_with_the_work() {
        let seconds = |arguments| time_limit(Kind::Quick, &Options::parse(arguments).unwrap()).as_secs();
        assert_eq!(
            ["", "--seeds 5..8", "--full", "--long --time-limit 7"].map(seconds),
            [300, 900, 3_000, 7]
        );
    }

    #[test]
    fn the_reason_for_ignoring_a_test_decides_its_kind() {
        let output = "running 5 tests\n\
                      test a ... ignored, slow\n\
                      test a::b ... ignored, slow: the quick tier runs one seed\n\
                      test c ... ignored, interop: needs Java\n\
                      test d ... ignored, flaky\n\
                      test e ... ignored\n";
        assert_eq!(
            ["a", "a::b", "c", "d", "e"].map(|name| marked_kind(name, output).ok()),
            [Some(Kind::Slow), Some(Kind::Simulation), Some(Kind::Interop), None, None]
        );
    }

    #[test]
    fn seeds_choose_the_cases_of_property_tests() {
        assert_eq!(proptest_environment(None), [(PROPTEST_SEED, "1".into())]);
        assert_eq!(
            proptest_environment(Some(&(7..107))),
            [(PROPTEST_SEED, "7".into()), (PROPTEST_CASES, "100".into())]
        );
    }
}
