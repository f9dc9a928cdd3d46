//! What is logged of each part of Klamm, as the subscriber that the process set up decides it.
//!
//! A logger is a part by the name that `KLAMM_LOG` gives it. The names are a promise to who has set them, and do not
//! follow the code: each stands for the modules that do its part's work. Finer names than these count where they stand, and
//! are not listed. What it deliberately does not do: change a level.

use tracing::{Level, enabled};

macro_rules! level {
    ($module:expr) => {
        if enabled!(target: $module, Level::TRACE) {
            "TRACE"
        } else if enabled!(target: $module, Level::DEBUG) {
            "DEBUG"
        } else if enabled!(target: $module, Level::INFO) {
            "INFO"
        } else if enabled!(target: $module, Level::WARN) {
            "WARN"
        } else if enabled!(target: $module, Level::ERROR) {
            "ERROR"
        } else {
            // Nothing here is ever as bad, so nothing is logged.
            "FATAL"
        }
    };
}

macro_rules! loggers {
    ($($name:literal: [$first:literal $(, $other:literal)*]),* $(,)?) => {
        &[$(Logger { name: $name, modules: &[$first $(, $other)*], level: || level!($first) }),*]
    };
}

struct Logger {
    name: &'static str,
    /// The first tells the level.
    modules: &'static [&'static str],
    level: fn() -> &'static str,
}

const LOGGERS: &[Logger] = loggers![
    "klamm": ["klamm"],
    "klamm_broker": ["klamm_broker", "klamm_storage", "klamm_host"],
    "klamm_broker::broker": ["klamm_broker::broker", "klamm_broker::node", "klamm_broker::boot", "klamm_broker::membership"],
    "klamm_broker::cleaner": ["klamm_storage::cleaner"],
    "klamm_broker::controller": ["klamm_broker::controller"],
    "klamm_broker::coordinator": ["klamm_broker::coordinator"],
    "klamm_broker::directory_move": ["klamm_broker::directories::moving"],
    "klamm_broker::directory_watch": ["klamm_broker::directories::watching"],
    "klamm_broker::fetch": ["klamm_storage::read"],
    "klamm_broker::flusher": ["klamm_storage::log_dir::flusher", "klamm_storage::checkpoints"],
    "klamm_broker::handlers": ["klamm_broker::handlers", "klamm_broker::request"],
    "klamm_broker::log_dirs": ["klamm_storage::log_dirs", "klamm_storage::log_dir"],
    "klamm_broker::log_manager": ["klamm_storage::retention"],
    "klamm_broker::metadata": ["klamm_broker::metadata"],
    "klamm_broker::net": ["klamm_broker::net", "klamm_broker::limits"],
    "klamm_broker::partition": ["klamm_storage::partition"],
    "klamm_broker::replication": ["klamm_broker::replication", "klamm_broker::brokers"],
    "klamm_broker::security": ["klamm_broker::security"],
    "klamm_broker::transactions": ["klamm_broker::transactions"],
    // What decides wherever no directive names a part.
    "root": ["root"],
];

/// Each logger with its level, in Kafka's words, by name.
pub(crate) fn levels() -> impl Iterator<Item = (&'static str, &'static str)> {
    LOGGERS.iter().map(|logger| (logger.name, (logger.level)()))
}

/// What `KLAMM_LOG` says, with a directive of its own for each module that a logger in it stands for.
#[must_use]
pub fn directives(of_loggers: &str) -> String {
    let directives = of_loggers.split(',').flat_map(|directive| {
        let (name, rest) = directive.split_at(directive.find(['=', '[']).unwrap_or(directive.len()));
        // The longest logger that the name begins with; what follows is a finer name within it.
        let within = |logger: &Logger| {
            let finer = name.trim().strip_prefix(logger.name)?;
            (finer.is_empty() || finer.starts_with("::")).then(|| (finer.to_owned(), logger.modules))
        };
        let found = LOGGERS.iter().filter_map(within).min_by_key(|(finer, _)| finer.len());
        let modules = found
            .iter()
            .flat_map(|(finer, modules)| modules.iter().map(move |module| format!("{module}{finer}{rest}")));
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
        let filter = EnvFilter::builder().parse(directives(filter)).expect("a filter");
        let subscriber = tracing_subscriber::fmt().with_env_filter(filter).finish();
        tracing::subscriber::with_default(subscriber, || levels().collect())
    }

    #[test]
    fn levels_are_those_of_the_filter() {
        let found =
            levels_with("info,klamm_broker=error,klamm_broker::net=debug,klamm_broker::log_manager=trace");
        let level = |wanted: &str| found.iter().find(|(name, _)| *name == wanted).expect("is listed").1;
        assert_eq!(level("root"), "INFO");
        assert_eq!(level("klamm_broker"), "ERROR");
        assert_eq!(level("klamm_broker::fetch"), "ERROR");
        assert_eq!(level("klamm_broker::net"), "DEBUG");
        assert_eq!(level("klamm_broker::log_manager"), "TRACE");
        assert!(levels_with("off").iter().all(|(_, level)| *level == "FATAL"));
        assert!(levels_with("trace").iter().all(|(_, level)| *level == "TRACE"));
    }

    #[test]
    fn a_logger_stands_for_the_modules_that_do_its_work() {
        assert_eq!(directives("warn"), "warn");
        assert_eq!(
            directives("warn,klamm_broker::log_manager=info"),
            "warn,klamm_broker::log_manager=info,klamm_storage::retention=info"
        );
        let finer = "klamm_broker::partition::acks[append]=trace";
        assert_eq!(directives(finer), format!("{finer},klamm_storage::partition::acks[append]=trace"));
        assert_eq!(directives("klamm_storage=debug,klamm_brokers"), "klamm_storage=debug,klamm_brokers");
    }

    fn logs(path: &Path) -> bool {
        if path.is_dir() {
            return fs::read_dir(path).expect("a module").any(|entry| logs(&entry.expect("a file").path()));
        }
        let text = fs::read_to_string(path).expect("a source file");
        ["error", "warn", "info", "debug", "trace"]
            .iter()
            .any(|level| text.contains(&format!("tracing::{level}!(")))
    }

    #[test]
    fn every_module_that_logs_has_a_logger() {
        for folder in ["broker", "storage"] {
            let sources = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(folder).join("src");
            for entry in fs::read_dir(sources).expect("the sources") {
                let path = entry.expect("a module").path();
                let module = path.file_stem().expect("a name").to_str().expect("in ASCII");
                // Tests only.
                if ["simulation", "loggers"].contains(&module) || module.ends_with("_tests") {
                    continue;
                }
                let name = format!("klamm_{folder}::{module}");
                let mut known = LOGGERS.iter().flat_map(|logger| logger.modules);
                assert!(!logs(&path) || known.any(|known| known.starts_with(&name)), "list {name} above");
            }
        }
    }
}
