//! Sets up logging. Log lines go to standard error, filtered by `KLAMM_LOG`. Lines at INFO and above are also
//! kept in memory for support bundles.

use std::collections::VecDeque;
use std::io::{self, BufRead as _, IsTerminal as _};
use std::sync::Mutex;

use anyhow::Context as _;
use clap::ValueEnum;
use klamm_broker::loggers;
use klamm_util::sort::SharedSort;
use klamm_util::sync::Poison;
use tracing::level_filters::LevelFilter;
use tracing_subscriber::field::MakeExt as _;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::{self, MakeWriter};
use tracing_subscriber::prelude::*;
use tracing_subscriber::{EnvFilter, reload};

use crate::server_log::CopiedStderr;

const RING_BYTES_MAX: usize = 2 << 20;
const LINE_BYTES_MAX: usize = 16 << 10;
/// Ends each buffered line. A message can contain line breaks, but UTF-8 never contains this byte.
const LINE_END: u8 = 0xff;

/// The in-memory log buffers. Audit lines go to the second one, so that a client that is denied all day
/// cannot push warnings out of the first.
static RINGS: [Ring; 2] = [const { Ring(Mutex::new(VecDeque::new())) }; 2];

#[derive(Clone, Copy, ValueEnum)]
pub enum LogFormat {
    /// One human-readable line per event.
    Text,
    /// One JSON object per event.
    Json,
}

/// Installs the global subscriber. Call this once, before anything is logged.
pub fn init(format: LogFormat) -> anyhow::Result<()> {
    let log_spec = match std::env::var("KLAMM_LOG") {
        Err(std::env::VarError::NotPresent) => "warn".to_owned(),
        value => value.context("KLAMM_LOG")?,
    };
    let filter = EnvFilter::builder().parse(loggers::directives(&log_spec)).with_context(|| {
        format!(
            "KLAMM_LOG: invalid value \"{log_spec}\"; expected a level, or levels by module, such as \
             warn,klamm_broker=debug"
        )
    })?;
    // Colours are used only on a terminal, because a file or the systemd journal would store them as control
    // characters. `NO_COLOR` is respected.
    let is_colourful =
        io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());

    let stderr_layer = fmt::layer().with_ansi(is_colourful).with_writer(|| CopiedStderr);
    let stderr_layer = match format {
        LogFormat::Text if io::stderr().is_terminal() => stderr_layer
            .with_target(false)
            .fmt_fields(fmt::format::debug_fn(write_escaped).delimited(" "))
            .boxed(),
        LogFormat::Text => stderr_layer.with_target(false).boxed(),
        LogFormat::Json => stderr_layer.json().boxed(),
    };
    let (filter, handle) = reload::Layer::new(filter);
    // The console and the registry use the client library, whose routine connection messages would push
    // warnings out of the buffer.
    let buffered_levels =
        Targets::new().with_default(LevelFilter::INFO).with_target("klamm_client", LevelFilter::WARN);
    let buffer_layer = fmt::layer().with_ansi(false).with_writer(Rings).with_filter(buffered_levels);
    tracing_subscriber::registry().with(stderr_layer.with_filter(filter)).with(buffer_layer).init();
    // The subscriber lives as long as the process.
    loggers::install(log_spec, move |directives| {
        drop(handle.reload(EnvFilter::builder().parse_lossy(directives)))
    });
    Ok(())
}

/// Fields hold names that clients have chosen, which must not control the terminal.
fn write_escaped(
    out: &mut fmt::format::Writer<'_>,
    field: &tracing::field::Field,
    value: &dyn std::fmt::Debug,
) -> std::fmt::Result {
    let text = if field.name() == "message" { format!("{value:?}") } else { format!("{field}={value:?}") };
    out.write_str(&klamm_util::text::for_terminal(text.as_bytes()))
}

/// Returns the buffered log lines, sorted by time.
pub fn recent_lines() -> Vec<String> {
    let mut lines: Vec<_> = RINGS.iter().flat_map(Ring::lines).collect();
    lines.shared_sort();
    lines
}

/// A ring buffer of log lines, in one allocation. Separate lines would be scattered over the heap, where each could keep
/// an otherwise free page resident for hours.
struct Ring(Mutex<VecDeque<u8>>);

impl Ring {
    fn lines(&self) -> Vec<String> {
        let bytes = Vec::from(self.0.lock().ignore_poison().clone());
        let lines = bytes.split(|byte| *byte == LINE_END).filter(|line| !line.is_empty());
        lines.map(|line| String::from_utf8_lossy(line).into_owned()).collect()
    }
}

/// The subscriber passes each event in a single `write` call.
impl io::Write for &Ring {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(&event[..event.len().min(LINE_BYTES_MAX)]);
        let line = text.trim_end().as_bytes();

        let ring = &mut *self.0.lock().ignore_poison();
        // The pages become resident only when they are written.
        ring.reserve_exact(RING_BYTES_MAX - ring.len());
        while ring.len() + line.len() >= RING_BYTES_MAX {
            ring.skip_until(LINE_END)?;
        }
        ring.extend(line);
        ring.push_back(LINE_END);
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

struct Rings;

impl MakeWriter<'_> for Rings {
    type Writer = &'static Ring;

    fn make_writer(&self) -> Self::Writer {
        &RINGS[0]
    }

    fn make_writer_for(&self, event: &tracing::Metadata<'_>) -> Self::Writer {
        &RINGS[usize::from(event.target() == "klamm::audit")]
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[test]
    fn a_full_ring_has_the_latest_whole_lines_in_one_allocation() {
        let ring = Ring(Mutex::default());
        let written = Vec::from_iter((0..5_000).map(|number| format!("{number}\n{}", "é".repeat(500))));
        for line in &written {
            (&ring).write_all(format!("{line}\n").as_bytes()).unwrap();
        }

        let kept_count = RING_BYTES_MAX / (written[4_999].len() + 1);
        assert!(ring.lines() == written[written.len() - kept_count..]);
        assert_eq!(ring.0.lock().unwrap().capacity(), RING_BYTES_MAX);
    }
}
