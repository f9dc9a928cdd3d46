//! Sets up logging. Log lines go to standard error, filtered by `KLAMM_LOG`. Lines at INFO and above are also
//! kept in memory for support bundles.

use std::collections::VecDeque;
use std::io::{self, IsTerminal as _};
use std::sync::Mutex;

use anyhow::Context as _;
use clap::ValueEnum;
use klamm_broker::loggers;
use klamm_util::sort::SharedSort;
use klamm_util::sync::Poison;
use tracing::level_filters::LevelFilter;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::{self, MakeWriter};
use tracing_subscriber::prelude::*;
use tracing_subscriber::{EnvFilter, reload};

use crate::server_log::CopiedStderr;

const LINES_MAX: usize = 10_000;
const RING_BYTES_MAX: usize = 2 << 20;
const LINE_BYTES_MAX: usize = 16 << 10;

/// The in-memory log buffers. Audit lines go to the second one, so that a client that is denied all day
/// cannot push warnings out of the first.
static RINGS: [Ring; 2] = [const { Ring(Mutex::new(Buffer { lines: VecDeque::new(), bytes: 0 })) }; 2];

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

/// Returns the buffered log lines, sorted by time.
pub fn recent_lines() -> Vec<String> {
    let mut lines: Vec<_> =
        RINGS.iter().flat_map(|ring| ring.0.lock().ignore_poison().lines.clone()).collect();
    lines.shared_sort();
    lines
}

/// A ring buffer of log lines.
struct Ring(Mutex<Buffer>);

struct Buffer {
    lines: VecDeque<String>,
    /// The total size of the lines.
    bytes: usize,
}

/// The subscriber passes each event in a single `write` call.
impl io::Write for &Ring {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        let line = String::from_utf8_lossy(&event[..event.len().min(LINE_BYTES_MAX)]).trim_end().to_owned();
        let Buffer { lines, bytes } = &mut *self.0.lock().ignore_poison();
        *bytes += line.len();
        lines.push_back(line);
        while lines.len() > LINES_MAX || *bytes > RING_BYTES_MAX {
            *bytes -= lines.pop_front().map_or(0, |line| line.len());
        }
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
