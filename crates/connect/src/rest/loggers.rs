//! The log levels of this worker. A logger is `root` or the path of a Rust module, such as `klamm_client`.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};

use klamm_util::ordered::CollectOrdered;
use klamm_util::sync::Poison as _;
use serde_json::{Value as Json, json};
use tracing::level_filters::LevelFilter;
use tracing_subscriber::filter::Targets;

use super::request::{ApiError, ApiResult, Reply, Request};

const ROOT: &str = "root";
const LOGGERS_MAX: usize = 100;

/// Each logger's level, and when it was last changed.
type Levels = BTreeMap<String, (LevelFilter, Option<i64>)>;

/// The log levels that the REST API shows and changes.
pub struct Loggers {
    levels: Mutex<Levels>,
    apply: Box<dyn Fn(Targets) + Send + Sync>,
}

impl Loggers {
    /// `apply` installs the new filter after each change.
    pub fn new(initial: &Targets, apply: Box<dyn Fn(Targets) + Send + Sync>) -> Self {
        let root = (ROOT, initial.default_level().unwrap_or(LevelFilter::OFF));
        let levels = initial.iter().chain([root]).map(|(name, level)| (name.to_owned(), (level, None)));
        Self { levels: Mutex::new(levels.collect_ordered()), apply }
    }

    pub(super) fn list(&self) -> ApiResult {
        Reply::ok(serde_json::Value::Object(
            self.lock().iter().map(|(name, level)| (name.clone(), describe(level))).collect_ordered(),
        ))
    }

    pub(super) fn get(&self, name: &str) -> ApiResult {
        Reply::ok(describe(
            self.lock().get(name).ok_or_else(|| ApiError::new(404, format!("Logger {name} not found")))?,
        ))
    }

    pub(super) fn set(&self, name: &str, request: &Request, now_ms: i64) -> ApiResult {
        if request.has_parameter("scope", "cluster") {
            return Err(ApiError::bad_request(
                "scope=cluster is not supported; send the request to each worker",
            ));
        }
        let level = request.body["level"]
            .as_str()
            .filter(|level| !level.is_empty())
            .and_then(|level| level.parse().ok());
        let level = level.ok_or_else(|| {
            ApiError::bad_request("The level must be OFF, ERROR, WARN, INFO, DEBUG or TRACE")
        })?;

        let mut levels = self.lock();
        if levels.len() >= LOGGERS_MAX && !levels.contains_key(name) {
            return Err(ApiError::bad_request(format!(
                "At most {LOGGERS_MAX} loggers can have their own level"
            )));
        }

        levels.insert(name.to_owned(), (level, None));
        let mut changed = Vec::new();
        for (logger, entry) in
            levels.iter_mut().filter(|(logger, _)| name == ROOT || logger.starts_with(name))
        {
            *entry = (level, Some(now_ms));
            changed.push(logger.clone());
        }

        let modules =
            levels.iter().filter(|(name, _)| *name != ROOT).map(|(name, (level, _))| (name.clone(), *level));
        (self.apply)(Targets::new().with_default(levels[ROOT].0).with_targets(modules));
        Reply::ok(changed.into())
    }

    fn lock(&self) -> MutexGuard<'_, Levels> {
        self.levels.lock().ignore_poison()
    }
}

fn describe((level, modified_ms): &(LevelFilter, Option<i64>)) -> Json {
    json!({ "level": level.to_string().to_uppercase(), "last_modified": modified_ms })
}
