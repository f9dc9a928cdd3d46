//! The process that stands between the runner and one test. It enforces the test's time limit, ends every process that
//! the test has started, removes their temporary files, and measures their CPU time.
//!
//! The test gets its own process group. On Linux, the supervisor also adopts orphans, so it finds the daemons that have
//! left that group. The runner holds the supervisor's standard input open. When the runner dies, even from SIGKILL, that
//! input ends, and the supervisor ends the test.

use std::ffi::OsString;
use std::fs::Permissions;
use std::io::{Read, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, ExitCode, Stdio};
use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;
use rustix::io::{Errno, retry_on_intr};
use rustix::process::{Pid, Signal, WaitOptions, getpid, kill_process, kill_process_group, wait};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

/// The start of the line that the test's output ends with if its time is up.
pub const TIMED_OUT: &str = "the test was ended at its time limit";

/// The unit of the times in `/proc/PID/stat`, which is part of Linux's ABI.
const TICK_MS: u64 = 10;
/// How long to wait before looking again for processes that are still exiting.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Options of the hidden command `xtask supervise`.
#[derive(Args)]
pub struct Options {
    limit_seconds: u64,
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

/// Runs the test with its output on standard error, and then prints its CPU time in milliseconds.
pub fn run(options: &Options) -> Result<ExitCode> {
    let mut command = Command::new(&options.command[0]);
    command.args(&options.command[1..]).stdin(Stdio::null()).stdout(std::io::stderr());
    let has_succeeded =
        supervise(&mut command, Duration::from_secs(options.limit_seconds), std::io::stdin())?;

    println!("{}", ProcessStat::read(getpid()).map_or(0, |stat| stat.children_cpu_ms));
    Ok(if has_succeeded { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Runs `command` until it exits, `limit` has passed or `lifeline` ends. Returns whether it exited with success.
fn supervise(
    command: &mut Command,
    limit: Duration,
    mut lifeline: impl Read + Send + 'static,
) -> Result<bool> {
    // Emulators and sandboxes may refuse this. The process group still covers everything but daemons.
    #[cfg(target_os = "linux")]
    let _ = rustix::process::set_child_subreaper(Some(getpid()));

    // The name is short, because the path of a socket has a limit. Root's tests run PostgreSQL as another user.
    let folder = tempfile::TempDir::with_prefix("klamm").context("cannot create a temporary directory")?;
    std::fs::set_permissions(&folder, Permissions::from_mode(0o1777))?;
    command.env("TMPDIR", folder.path());

    let mut signals = Signals::new([SIGHUP, SIGINT, SIGTERM]).context("cannot handle signals")?;
    let child = command.process_group(0).spawn().with_context(|| format!("cannot start {command:?}"))?;
    let test = Pid::from_child(&child);
    // This fails if the group is already empty.
    let end_group = move || _ = kill_process_group(test, Signal::KILL);

    std::thread::spawn(move || signals.forever().for_each(|_| end_group()));
    std::thread::spawn(move || {
        let _ = std::io::copy(&mut lifeline, &mut std::io::sink());
        end_group();
    });
    std::thread::spawn(move || {
        std::thread::sleep(limit);
        // Unlike eprintln, this does not panic if the test's output has filled the disk.
        let message = format!("\n{TIMED_OUT} of {} s; --time-limit changes it\n", limit.as_secs());
        let _ = std::io::stderr().write_all(message.as_bytes());
        end_group();
    });

    // Orphans are collected at once, because a test may be waiting for one to disappear.
    let status = loop {
        match retry_on_intr(|| wait(WaitOptions::empty())).context("cannot wait for the test")? {
            Some((pid, status)) if pid == test => break status,
            _ => {}
        }
    };

    end_group();
    end_orphans()?;

    if let Some(signal) = status.terminating_signal() {
        eprintln!("the test process was ended by signal {signal}");
    }
    Ok(status.exit_status() == Some(0))
}

/// Kills this process's children until none is left. The children of each are adopted in turn.
fn end_orphans() -> Result<()> {
    loop {
        match retry_on_intr(|| wait(WaitOptions::NOHANG)) {
            Err(Errno::CHILD) => return Ok(()),
            Err(error) => return Err(error).context("cannot wait for the test's processes"),
            Ok(Some(_)) => continue,
            Ok(None) => {}
        }

        let entries = std::fs::read_dir("/proc").context("cannot list /proc")?.flatten();
        for pid in entries.filter_map(|entry| Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)) {
            if ProcessStat::read(pid).is_some_and(|stat| stat.parent == Some(getpid())) {
                kill_process(pid, Signal::KILL).with_context(|| format!("cannot end process {pid}"))?;
            }
        }
        std::thread::sleep(EXIT_POLL_INTERVAL);
    }
}

/// What Linux reports about a process.
#[derive(Debug, PartialEq, Eq)]
struct ProcessStat {
    parent: Option<Pid>,
    /// The user and system time of the descendants that have been waited for.
    children_cpu_ms: u64,
}

impl ProcessStat {
    fn read(pid: Pid) -> Option<Self> {
        Self::parse(&String::from_utf8_lossy(&std::fs::read(format!("/proc/{pid}/stat")).ok()?))
    }

    fn parse(text: &str) -> Option<Self> {
        // The second field is the name, in parentheses, and may contain anything. proc(5) numbers the fields from 1.
        let (_, rest) = text.rsplit_once(") ")?;
        let field = |number: usize| rest.split(' ').nth(number - 3)?.parse::<u64>().ok();
        Some(Self {
            parent: Pid::from_raw(field(4)?.try_into().ok()?),
            children_cpu_ms: (field(16)? + field(17)?) * TICK_MS,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NO_LIMIT: Duration = Duration::from_secs(3_600);

    /// A supervisor ends all children of its process, which other tests share under `cargo test`.
    fn in_own_process(name: &str, check: impl FnOnce()) {
        const MARKER: &str = "KLAMM_IS_SUPERVISOR";
        if std::env::var_os(MARKER).is_some() {
            return check();
        }
        let output =
            Command::new(std::env::current_exe().unwrap()).arg(name).env(MARKER, "1").output().unwrap();
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(text.contains("test result: ok. 1 passed"), "{text}");
    }

    /// Supervises a script, and returns whether it succeeded and what it printed. The output ends only when every
    /// process that the script has started is gone.
    fn run_script(script: &str, limit: Duration, is_runner_alive: bool) -> (bool, String) {
        let (lifeline, runner) = std::io::pipe().unwrap();
        let _runner = is_runner_alive.then_some(runner);
        let (output, writer) = std::io::pipe().unwrap();

        let mut command = Command::new("/bin/sh");
        command.args(["-c", script]).env("PATH", "/usr/bin:/bin").stdout(writer);
        let has_succeeded = supervise(&mut command, limit, lifeline).unwrap();
        drop(command);
        (has_succeeded, std::io::read_to_string(output).unwrap())
    }

    #[test]
    fn a_test_and_its_children_end_at_the_limit() {
        in_own_process("end_at_the_limit", || {
            let script = "(sleep 60; echo survived) & wait";
            assert_eq!(run_script(script, Duration::from_millis(100), true), (false, String::new()));
        });
    }

    #[test]
    fn a_test_ends_with_the_runner() {
        in_own_process("ends_with_the_runner", || {
            assert_eq!(run_script("sleep 60; echo survived", NO_LIMIT, false), (false, String::new()));
        });
    }

    #[test]
    fn a_terminated_supervisor_ends_the_test_and_removes_its_files() {
        in_own_process("a_terminated_supervisor", || {
            let (has_succeeded, folder) =
                run_script(r#"touch "$TMPDIR/file" && echo "$TMPDIR"; kill $PPID; sleep 60"#, NO_LIMIT, true);
            assert!(!has_succeeded);
            assert!(folder.contains("/klamm") && !std::path::Path::new(folder.trim()).exists(), "{folder}");
        });
    }

    #[test]
    fn a_passing_test_leaves_no_process_behind() {
        in_own_process("leaves_no_process_behind", || {
            // The substitution returns when the daemon, already in its own session, gives up the pipe.
            let detach = if cfg!(target_os = "linux") { "setsid" } else { "" };
            let daemon = "echo started; exec >&3; (sleep 60; echo survived) & wait";
            let script = format!("exec 3>&1; echo $({detach} sh -c '{daemon}' &)");
            assert_eq!(run_script(&script, NO_LIMIT, true), (true, "started\n".to_owned()));
        });
    }

    #[test]
    fn a_process_name_does_not_shift_the_fields() {
        let stat = ProcessStat::parse("9 (a) b) S 7 9 9 0 -1 4194304 90 0 0 0 1 2 30 4 20 0 1 0");
        assert_eq!(stat, Some(ProcessStat { parent: Pid::from_raw(7), children_cpu_ms: 340 }));
    }
}
