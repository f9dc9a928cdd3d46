//! Where log lines go: to standard error by `KLAMM_LOG`, and from INFO on into memory, for a support bundle.

use std::collections::VecDeque;
use std::io::{self, IsTerminal as _};
use std::sync::{Mutex, PoisonError};

use anyhow::Context as _;
use clap::ValueEnum;
use klamm_broker::loggers;
use tracing::level_filters::LevelFilter;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::{self, MakeWriter};
use tracing_subscriber::prelude::*;
use tracing_subscriber::{EnvFilter, reload};

const LINES_MAX: usize = 10_000;
const RING_BYTES_MAX: usize = 2 << 20;
const LINE_BYTES_MAX: usize = 16 << 10;

/// The audit's lines have the second, so that a client which is refused all day pushes no warning out.
static RINGS: [Ring; 2] = [const { Ring(Mutex::new((VecDeque::new(), 0))) }; 2];

#[derive(Clone, Copy, ValueEnum)]
pub enum LogFormat {
    /// One line an event, for people.
    Text,
    /// One JSON object an event, for machines.
    Json,
}

/// Once, before anything is logged.
pub fn init(format: LogFormat) -> anyhow::Result<()> {
    let wanted = match std::env::var("KLAMM_LOG") {
        Err(std::env::VarError::NotPresent) => "warn".to_owned(),
        given => given.context("KLAMM_LOG")?,
    };
    let filter = EnvFilter::builder().parse(loggers::directives(&wanted)).with_context(|| {
        format!("KLAMM_LOG: \"{wanted}\" is not allowed; allowed: a level, or levels by module, such as warn,klamm_broker=debug")
    })?;
    // Colours are for people: a file or a journal would keep them as control characters. NO_COLOR counts as ever.
    let is_colourful =
        io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());

    let printing = fmt::layer().with_ansi(is_colourful).with_writer(io::stderr);
    let printing = match format {
        LogFormat::Text => printing.with_target(false).boxed(),
        LogFormat::Json => printing.json().boxed(),
    };
    let (filter, handle) = reload::Layer::new(filter);
    // The console and the registry are clients, whose routine connections would push warnings out.
    let kept_levels =
        Targets::new().with_default(LevelFilter::INFO).with_target("klamm_client", LevelFilter::WARN);
    let keeping = fmt::layer().with_ansi(false).with_writer(Rings).with_filter(kept_levels);
    tracing_subscriber::registry().with(printing.with_filter(filter)).with(keeping).init();
    // The subscriber lives as long as the process.
    loggers::install(wanted, move |directives| {
        drop(handle.reload(EnvFilter::builder().parse_lossy(directives)))
    });
    Ok(())
}

/// The last lines, by their time.
pub fn kept() -> Vec<String> {
    let mut lines: Vec<_> = RINGS
        .iter()
        .flat_map(|ring| ring.0.lock().unwrap_or_else(PoisonError::into_inner).0.clone())
        .collect();
    lines.sort();
    lines
}

/// Lines, and their bytes.
struct Ring(Mutex<(VecDeque<String>, usize)>);

/// Each event comes in one write.
impl io::Write for &Ring {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        let line = String::from_utf8_lossy(&event[..event.len().min(LINE_BYTES_MAX)]).trim_end().to_owned();
        let (lines, bytes) = &mut *self.0.lock().unwrap_or_else(PoisonError::into_inner);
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
