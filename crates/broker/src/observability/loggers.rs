//! The log level of each part of Klamm, from `KLAMM_LOG` and from changes made at run time.
//!
//! A logger is a name that `KLAMM_LOG` uses for one part of the broker. Operators depend on these names, so
//! they stay stable when code moves, and each maps to the modules that implement its part. More specific
//! names also work in a directive, but are not listed. Logging is global to the process, so this state is
//! too.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};

use klamm_util::sync::Poison;
use tracing::level_filters::LevelFilter;

/// The logger that applies wherever no directive matches.
pub(crate) const ROOT: &str = "root";
/// Kafka's level names. Klamm logs nothing as fatal, so `FATAL` turns logging off.
const LEVELS: [(&str, LevelFilter); 6] = [
    ("FATAL", LevelFilter::OFF),
    ("ERROR", LevelFilter::ERROR),
    ("WARN", LevelFilter::WARN),
    ("INFO", LevelFilter::INFO),
    ("DEBUG", LevelFilter::DEBUG),
    ("TRACE", LevelFilter::TRACE),
];

/// This is `None` when the broker is embedded in a program that configures its own logging.
static ACTIVE_FILTER: Mutex<Option<ActiveFilter>> = Mutex::new(None);

struct ActiveFilter {
    initial: String,
    overrides: BTreeMap<&'static str, LevelFilter>,
    apply: Box<dyn Fn(&str) + Send>,
}

macro_rules! loggers {
    ($($name:literal: [$first:literal $(, $other:literal)*]),* $(,)?) => {
        &[$(Logger { name: $name, modules: &[$first $(, $other)*] }),*]
    };
}

struct Logger {
    name: &'static str,
    /// The first module determines the level that is reported for the logger.
    modules: &'static [&'static str],
}

const LOGGERS: &[Logger] = loggers![
    "klamm": ["klamm"],
    "klamm::audit": ["klamm::audit", "klamm_broker::observability::audit"],
    "klamm_broker": ["klamm_broker", "klamm_storage", "klamm_host"],
    "klamm_broker::broker": [
        "klamm_broker::broker", "klamm_broker::config", "klamm_broker::node::running", "klamm_broker::node::boot",
        "klamm_broker::node::warnings", "klamm_broker::node::initial_topics", "klamm_broker::observability::quorum"
    ],
    "klamm_broker::cleaner": ["klamm_storage::cleaner"],
    "klamm_broker::controller": ["klamm_broker::controller_listener"],
    "klamm_broker::coordinator": ["klamm_broker::coordinator"],
    "klamm_broker::directory_move": ["klamm_broker::node::directories::moving"],
    "klamm_broker::directory_watch": ["klamm_broker::node::directories::watching"],
    "klamm_broker::fetch": ["klamm_storage::read"],
    "klamm_broker::flusher": ["klamm_storage::log_dir::flusher", "klamm_storage::checkpoints"],
    "klamm_broker::handlers": ["klamm_broker::handlers", "klamm_broker::request"],
    "klamm_broker::log_dirs": ["klamm_storage::log_dirs", "klamm_storage::log_dir", "klamm_storage::idle_files"],
    "klamm_broker::log_manager": ["klamm_storage::retention"],
    "klamm_broker::metadata": ["klamm_broker::kraft"],
    "klamm_broker::net": ["klamm_broker::net", "klamm_broker::request::limits"],
    "klamm_broker::partition": ["klamm_storage::partition"],
    "klamm_broker::remote": ["klamm_broker::remote"],
    "klamm_broker::replication": ["klamm_broker::replication", "klamm_broker::peers::brokers"],
    "klamm_broker::schedule": ["klamm_broker::schedule"],
    "klamm_broker::security": ["klamm_broker::security"],
    "klamm_broker::share": ["klamm_broker::share"],
    "klamm_broker::transactions": ["klamm_broker::transactions"],
    "root": ["root"],
];

/// Enables changing log levels at run time. `initial` is the value of `KLAMM_LOG`. After each change, `apply`
/// receives the complete [`directives`].
pub fn install(initial: String, apply: impl Fn(&str) + Send + 'static) {
    *active_filter() = Some(ActiveFilter { initial, overrides: BTreeMap::new(), apply: Box::new(apply) });
}

/// Returns each logger with the Kafka name of its level, sorted by logger name.
pub(crate) fn levels() -> impl Iterator<Item = (&'static str, &'static str)> {
    effective_levels(
        active_filter().as_ref().map_or_else(|| LevelFilter::current().to_string(), ActiveFilter::directives),
    )
}

/// The reason why no log level was changed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LevelChangeError {
    #[error("Log levels cannot be changed because the program that embeds this broker controls logging")]
    Embedded,
    #[error("Logger {0:.200} does not exist!")]
    UnknownLogger(String),
    #[error("The level of {logger} must be one of {}", LEVELS.map(|(name, _)| name).join(", "))]
    UnknownLevel { logger: String },
}

/// Sets the levels of loggers. A level of `None` restores the level from `KLAMM_LOG`. Either all changes are
/// applied or none.
pub(crate) fn change(changes: &[(&str, Option<&str>)], validate_only: bool) -> Result<(), LevelChangeError> {
    let mut active_filter = active_filter();
    let active_filter = active_filter.as_mut().ok_or(LevelChangeError::Embedded)?;

    let mut overrides = active_filter.overrides.clone();
    for (name, level) in changes {
        let logger = LOGGERS
            .iter()
            .find(|logger| logger.name == name.replace('.', "::"))
            .ok_or_else(|| LevelChangeError::UnknownLogger((*name).to_owned()))?;
        match level.map(|level| LEVELS.iter().find(|(level_name, _)| level_name.eq_ignore_ascii_case(level)))
        {
            Some(Some((_, level))) => overrides.insert(logger.name, *level),
            Some(None) => return Err(LevelChangeError::UnknownLevel { logger: (*name).to_owned() }),
            None => overrides.remove(logger.name),
        };
    }

    if !validate_only {
        active_filter.overrides = overrides;
        (active_filter.apply)(&active_filter.directives());
    }
    Ok(())
}

impl ActiveFilter {
    fn directives(&self) -> String {
        let overrides = self.overrides.iter().map(|(name, level)| {
            if *name == ROOT { format!(",{level}") } else { format!(",{name}={level}") }
        });
        directives(&format!("{}{}", self.initial, overrides.collect::<String>()))
    }
}

fn active_filter() -> MutexGuard<'static, Option<ActiveFilter>> {
    ACTIVE_FILTER.lock().unpoisoned()
}

/// Computes each logger's level. The longest name that is a prefix of the module wins, and among equal names
/// the last.
fn effective_levels(directives: String) -> impl Iterator<Item = (&'static str, &'static str)> {
    LOGGERS.iter().map(move |logger| {
        let parsed =
            directives.split(',').map(str::trim).filter(|directive| !directive.is_empty()).map(|directive| {
                match directive.split_once('=') {
                    Some((name, level)) => (name, level.parse().unwrap_or(LevelFilter::TRACE)),
                    None => directive.parse().map_or((directive, LevelFilter::TRACE), |level| ("", level)),
                }
            });
        let nearest =
            parsed.filter(|(name, _)| logger.modules[0].starts_with(name)).max_by_key(|(name, _)| name.len());
        let named_level = nearest.and_then(|(_, level)| LEVELS.iter().find(|(_, filter)| *filter == level));
        (logger.name, named_level.unwrap_or(&LEVELS[0]).0)
    })
}

/// Expands a `KLAMM_LOG` value by adding a directive for each module of every logger that it names.
#[must_use]
pub fn directives(filter: &str) -> String {
    let directives = filter.split(',').flat_map(|directive| {
        let (name, rest) = directive.split_at(directive.find(['=', '[']).unwrap_or(directive.len()));
        // Find the longest logger name that is a prefix. The remainder is a submodule path within that
        // logger.
        let within = |logger: &Logger| {
            let suffix = name.trim().strip_prefix(logger.name)?;
            (suffix.is_empty() || suffix.starts_with("::")).then(|| (suffix.to_owned(), logger.modules))
        };
        let best_match = LOGGERS.iter().filter_map(within).min_by_key(|(suffix, _)| suffix.len());
        let modules = best_match.iter().flat_map(|(suffix, modules)| {
            modules.iter().map(move |module| format!("{module}{suffix}{rest}"))
        });
        std::iter::once(directive.to_owned()).chain(modules).collect::<Vec<_>>()
    });
    directives.collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use tracing_subscriber::EnvFilter;

    use super::*;

    fn levels_with(filter: &str) -> Vec<(&'static str, &'static str)> {
        EnvFilter::builder().parse(directives(filter)).expect("the directives should parse");
        effective_levels(directives(filter)).collect()
    }

    #[test]
    fn levels_follow_the_filter() {
        let levels =
            levels_with("info,klamm_broker=error,klamm_broker::net=debug,klamm_broker::log_manager=trace");
        let level = |logger: &str| {
            levels.iter().find(|(name, _)| *name == logger).expect("the logger should be listed").1
        };
        assert_eq!(level("root"), "INFO");
        assert_eq!(level("klamm_broker"), "ERROR");
        assert_eq!(level("klamm_broker::fetch"), "ERROR");
        assert_eq!(level("klamm_broker::net"), "DEBUG");
        assert_eq!(level("klamm_broker::log_manager"), "TRACE");
        assert!(levels_with("off").iter().all(|(_, level)| *level == "FATAL"));
        assert!(levels_with("trace").iter().all(|(_, level)| *level == "TRACE"));
    }

    #[test]
    fn a_logger_expands_to_its_modules() {
        assert_eq!(directives("warn"), "warn");
        assert_eq!(
            directives("warn,klamm_broker::log_manager=info"),
            "warn,klamm_broker::log_manager=info,klamm_storage::retention=info"
        );
        let finer = "klamm_broker::partition::acks[append]=trace";
        assert_eq!(directives(finer), format!("{finer},klamm_storage::partition::acks[append]=trace"));
        assert_eq!(directives("klamm_storage=debug,klamm_brokers"), "klamm_storage=debug,klamm_brokers");
    }

    fn contains_logging(path: &Path) -> bool {
        if path.is_dir() {
            return fs::read_dir(path)
                .expect("the directory should be readable")
                .any(|entry| contains_logging(&entry.expect("the entry should be readable").path()));
        }
        let text = fs::read_to_string(path).expect("the source file should be readable");
        ["error", "warn", "info", "debug", "trace"]
            .iter()
            .any(|level| text.contains(&format!("tracing::{level}!(")))
    }

    #[test]
    fn every_module_that_logs_has_a_logger() {
        for folder in ["broker", "storage"] {
            let sources = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(folder).join("src");
            for entry in fs::read_dir(sources).expect("the source directory should be readable") {
                let path = entry.expect("the entry should be readable").path();
                let module = path
                    .file_stem()
                    .expect("the path should have a file name")
                    .to_str()
                    .expect("the name should be ASCII");
                // These modules log only in tests.
                if ["simulation", "loggers"].contains(&module) || module.ends_with("_tests") {
                    continue;
                }
                let name = format!("klamm_{folder}::{module}");
                let mut known = LOGGERS.iter().flat_map(|logger| logger.modules);
                assert!(
                    !contains_logging(&path) || known.any(|known| known.starts_with(&name)),
                    "add {name} to LOGGERS"
                );
            }
        }
    }
}
