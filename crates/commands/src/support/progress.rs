//! A progress line on stderr for long-running commands. It appears only on a terminal, and only after one
//! second.
//!
//! **Invariant:** The line is erased before anything else is written to the terminal through [`suspended`].

use std::io::{IsTerminal, Write};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use klamm_util::sync::Poison;

use crate::support::terminal::is_in_foreground;

const DELAY: Duration = Duration::from_secs(1);
const INTERVAL: Duration = Duration::from_millis(200);
const BAR_WIDTH: usize = 10;
/// The escape sequence that returns to the start of the line and erases it.
const ERASE: &str = "\r\x1b[K";

/// Whether the line is currently on the screen. Holding the lock prevents it from being drawn.
static IS_DRAWN: Mutex<bool> = Mutex::new(false);

/// A counter of completed work. It is displayed until it is dropped.
pub(crate) struct Progress {
    counts: Arc<Counts>,
    drawing: Option<tokio::task::JoinHandle<()>>,
}

#[derive(Default)]
struct Counts {
    done: AtomicU64,
    /// Zero while the total is unknown.
    total: AtomicU64,
    /// More about the remaining work. A line that has this also has a bar.
    detail: Mutex<String>,
}

impl Progress {
    /// Starts a progress line. `label` follows the count, as in `120 records written`.
    pub(crate) fn start(label: &'static str, is_enabled: bool) -> Self {
        let counts = Arc::<Counts>::default();
        let is_shown = is_enabled
            && std::io::stderr().is_terminal()
            && std::env::var_os("TERM").is_none_or(|terminal| terminal != "dumb");
        Self { drawing: is_shown.then(|| tokio::spawn(draw(label, counts.clone()))), counts }
    }

    /// Returns a counter that is never displayed.
    pub(crate) fn hidden() -> Self {
        Self { counts: Arc::default(), drawing: None }
    }

    pub(crate) fn set(&self, done: u64) {
        self.counts.done.store(done, Relaxed);
    }

    pub(crate) fn set_detail(&self, detail: String) {
        *self.counts.detail.lock().ignore_poison() = detail;
    }

    pub(crate) fn set_total(&self, total: u64) {
        self.counts.total.store(total, Relaxed);
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if let Some(drawing) = &self.drawing {
            // The task may be about to draw once more. The `u64::MAX` sentinel tells it to stop instead.
            suspended(|| self.counts.done.store(u64::MAX, Relaxed));
            drawing.abort();
        }
    }
}

/// Erases the progress line and keeps it hidden while `write` runs.
pub(crate) fn suspended<T>(write: impl FnOnce() -> T) -> T {
    let mut is_drawn = IS_DRAWN.lock().ignore_poison();
    if std::mem::take(&mut *is_drawn) {
        let _ = std::io::stderr().write_all(ERASE.as_bytes());
    }
    write()
}

/// A stderr writer for log lines, which erases the progress line before each write.
pub(crate) struct Stderr;

impl Write for Stderr {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        suspended(|| std::io::stderr().write_all(klamm_util::text::for_terminal(bytes).as_bytes()))
            .map(|()| bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

async fn draw(label: &'static str, counts: Arc<Counts>) {
    let started = Instant::now();
    tokio::time::sleep(DELAY).await;

    let mut last_done = 0;
    loop {
        // This task shares its thread with heartbeats, so it must never wait for a blocked write.
        if let Ok(mut is_drawn) = IS_DRAWN.try_lock() {
            let done = counts.done.load(Relaxed);
            if done == u64::MAX {
                return;
            }

            // The line is not redrawn while a command waits for input, because the program that feeds it may
            // be using the terminal, for example to prompt for a password. A background job must not draw either.
            let total = counts.total.load(Relaxed);
            if (done != last_done || total > 0) && is_in_foreground(std::io::stderr()) != Some(false) {
                let detail = counts.detail.lock().ignore_poison().clone();
                let text = if detail.is_empty() {
                    line(label, done, total, started.elapsed())
                } else {
                    format!("{} {done}/{total}, {detail}", bar(done, total))
                };
                *is_drawn = write!(std::io::stderr(), "{ERASE}{text}").is_ok();
                last_done = done;
            }
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

fn bar(done: u64, total: u64) -> String {
    let filled = done.min(total).saturating_mul(BAR_WIDTH as u64) / total.max(1);
    format!("[{:-<BAR_WIDTH$}]", "#".repeat(filled as usize))
}

fn line(label: &str, done: u64, total: u64, elapsed: Duration) -> String {
    let seconds = elapsed.as_secs();
    match total {
        0 => format!("{done} {label}, {seconds} s"),
        _ => format!(
            "{done} of {total} {label} ({}%), {seconds} s",
            u128::from(done.min(total)) * 100 / u128::from(total)
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_shows_a_percentage_when_the_total_is_known() {
        let elapsed = Duration::from_millis(2_500);
        assert_eq!(line("records written", 7, 0, elapsed), "7 records written, 2 s");
        assert_eq!(line("partitions moved", 1, 3, elapsed), "1 of 3 partitions moved (33%), 2 s");
        assert_eq!(bar(1, 3), "[###-------]");
    }
}
