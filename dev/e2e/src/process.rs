//! Helpers for child processes: capturing output line by line while they run, and running them to completion
//! with a timeout.

use klamm_util::sync::Poison;
use std::io::{BufRead, BufReader, Read, Write};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Arc, Condvar, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// The lines that a process has written so far. A dedicated thread reads them, so that the process never
/// blocks on a full pipe.
#[derive(Clone, Default)]
pub struct Lines {
    state: Arc<(Mutex<LineState>, Condvar)>,
}

#[derive(Default)]
struct LineState {
    lines: Vec<String>,
    ended: bool,
}

impl Lines {
    /// Starts a thread that reads `from` to its end.
    pub fn read(from: impl Read + Send + 'static) -> Self {
        let lines = Self::default();
        let state = lines.state.clone();
        std::thread::spawn(move || {
            for line in BufReader::new(from).split(b'\n') {
                let Ok(line) = line else { break };
                state.0.lock().unpoisoned().lines.push(String::from_utf8_lossy(&line).into_owned());
                state.1.notify_all();
            }
            state.0.lock().unpoisoned().ended = true;
            state.1.notify_all();
        });
        lines
    }

    /// Waits for a line for which `pick` returns `Some`. Returns `None` if the output ends or the deadline
    /// passes first.
    pub fn wait_for<T>(&self, deadline: Instant, pick: impl Fn(&str) -> Option<T>) -> Option<T> {
        let (mutex, changed) = &*self.state;
        let mut state = mutex.lock().unpoisoned();
        let mut seen = 0;
        loop {
            if let Some(found) = state.lines[seen..].iter().find_map(|line| pick(line)) {
                return Some(found);
            }
            seen = state.lines.len();
            let remaining = deadline.saturating_duration_since(Instant::now());
            if state.ended || remaining.is_zero() {
                return None;
            }
            state = changed.wait_timeout(state, remaining).unpoisoned().0;
        }
    }

    /// Returns all lines so far as one string.
    pub fn text(&self) -> String {
        self.state.0.lock().unpoisoned().lines.join("\n")
    }
}

/// The exit status and output of a finished process.
#[derive(Debug)]
pub struct Finished {
    /// The exit status.
    pub status: ExitStatus,
    /// The entire standard output.
    pub stdout: String,
    /// The entire standard error.
    pub stderr: String,
}

impl Finished {
    /// Asserts that the process succeeded and returns its standard output.
    ///
    /// # Panics
    /// Panics with the process's output if it failed.
    pub fn success(self) -> String {
        assert!(self.status.success(), "{}\nstdout:\n{}\nstderr:\n{}", self.status, self.stdout, self.stderr);
        self.stdout
    }
}

/// Runs `command` to completion with `stdin` as its standard input.
///
/// # Panics
/// Panics if the process does not start. If it does not exit within `timeout`, kills it and panics.
pub fn run(command: &mut Command, stdin: &[u8], timeout: Duration) -> Finished {
    let deadline = Instant::now() + timeout;
    // Cargo adds its own build of librdkafka to this path, and kcat would load that instead of the system's.
    command.env_remove("LD_LIBRARY_PATH");
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap_or_else(|error| panic!("start {command:?}: {error}"));
    feed(&mut child, stdin.to_vec());
    let stdout = Collector::start(child.stdout.take().expect("piped"));
    let stderr = Collector::start(child.stderr.take().expect("piped"));

    // A descendant can keep the pipes open after the process has exited, so the deadline covers them too.
    let status = crate::wait::until_by(deadline, || {
        let status = child.try_wait().expect("wait for a child");
        status.filter(|_| stdout.reader.is_finished() && stderr.reader.is_finished())
    });

    let stdout = stdout.text();
    let stderr = stderr.text();
    let Some(status) = status else {
        child.kill().ok();
        let status = child.wait().expect("wait for a child");
        panic!(
            "{command:?} did not finish within {timeout:?} ({status})\nstdout:\n{stdout}\nstderr:\n{stderr}"
        )
    };
    Finished { status, stdout, stderr }
}

fn feed(child: &mut Child, bytes: Vec<u8>) {
    let mut stdin = child.stdin.take().expect("piped");
    // Ignore write errors, because a process may close the pipe without reading its input.
    std::thread::spawn(move || drop(stdin.write_all(&bytes)));
}

/// A thread that reads a pipe to its end, and the exact bytes that it has read so far.
struct Collector {
    reader: JoinHandle<()>,
    bytes: Arc<Mutex<Vec<u8>>>,
}

impl Collector {
    fn start(mut from: impl Read + Send + 'static) -> Self {
        let bytes = Arc::new(Mutex::new(Vec::new()));
        let shared = bytes.clone();
        let reader = std::thread::spawn(move || {
            let mut chunk = [0; 8_192];
            while let Ok(count @ 1..) = from.read(&mut chunk) {
                shared.lock().unpoisoned().extend_from_slice(&chunk[..count]);
            }
        });
        Self { reader, bytes }
    }

    fn text(&self) -> String {
        String::from_utf8_lossy(&self.bytes.lock().unpoisoned()).into_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[should_panic(expected = "did not finish within")]
    fn the_timeout_covers_a_descendant_that_keeps_the_output_open() {
        run(Command::new("/bin/sh").args(["-c", "/bin/sleep 20 &"]), b"", Duration::from_millis(200));
    }
}
