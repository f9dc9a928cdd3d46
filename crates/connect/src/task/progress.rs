//! What a task reports to the worker, and how the worker stops it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard};

use klamm_admin::connect::WARNING_PREFIX;
use klamm_util::ordered::CollectOrdered;
use klamm_util::sync::Poison as _;
use tokio::sync::{Notify, watch};

use crate::settings::Secrets;
use crate::store::{Cluster, OffsetStore, StatusStore};

const TRACE_CHARACTERS_MAX: usize = 8_000;

/// What the loops need for one attempt.
pub struct Attempt<'a> {
    pub name: &'a str,
    pub cluster: &'a Cluster,
    pub offsets: &'a OffsetStore,
    pub statuses: &'a StatusStore,
    pub task: u32,
    pub progress: &'a Arc<Progress>,
    pub secrets: &'a Secrets,
    pub stop: &'a Stop,
}

/// Becomes true when the task must end.
#[derive(Clone)]
pub struct Stop(pub watch::Receiver<bool>);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Phase {
    #[default]
    Active,
    Failed,
    Ended,
}

#[derive(Default)]
pub struct Progress {
    state: Mutex<State>,
    changed: Arc<Notify>,
    pub records: AtomicU64,
    pub skipped_records: AtomicU64,
    pub retries: AtomicU64,
    pub retained_wal_bytes: AtomicU64,
    pub lag_wal_bytes: AtomicU64,
    /// Whether the last attempt to measure the two values above has failed.
    pub is_wal_unknown: AtomicBool,
    pub stale_tables: AtomicU64,
    pub snapshot_tables: AtomicU64,
    pub snapshot_rows: AtomicU64,
    /// Whether an attempt of a source has come as far as its stream.
    pub has_started: AtomicBool,
}

#[derive(Default)]
struct State {
    phase: Phase,
    trace: Option<String>,
    /// What a person should look at although the task is running, by the part that reports it.
    warnings: BTreeMap<&'static str, Vec<String>>,
    recent_topics: BTreeSet<Arc<str>>,
}

impl Stop {
    pub async fn requested(&self) {
        // A closed channel means that the worker is gone.
        let _ = self.0.clone().wait_for(|is_requested| *is_requested).await;
    }

    /// Returns `None` if the task must end before `work` completes.
    pub async fn unless_requested<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            () = self.requested() => None,
            result = work => Some(result),
        }
    }
}

impl Progress {
    /// `changed` is notified whenever the phase or the trace changes.
    pub fn new(changed: Arc<Notify>) -> Self {
        Self { changed, ..Self::default() }
    }

    pub fn phase(&self) -> Phase {
        self.lock().phase
    }

    /// Returns the error that the task is retrying or has failed with.
    pub fn trace(&self) -> Option<String> {
        self.lock().trace.clone()
    }

    /// Returns the trace for the task's status: its error if it has one, or else its warnings, one on each line.
    pub fn status_trace(&self) -> Option<String> {
        self.trace().or_else(|| {
            let lines: Vec<String> =
                self.warnings().iter().map(|text| format!("{WARNING_PREFIX}{text}")).collect();
            (!lines.is_empty()).then(|| format!("{:.TRACE_CHARACTERS_MAX$}", lines.join("\n")))
        })
    }

    pub fn set_phase(&self, phase: Phase) {
        self.lock().phase = phase;
        self.changed.notify_one();
    }

    /// Returns whether the trace has changed. The caller must have removed secrets from it.
    pub fn set_trace(&self, trace: Option<&str>) -> bool {
        let trace = trace.map(|trace| format!("{trace:.TRACE_CHARACTERS_MAX$}"));
        let is_changed = std::mem::replace(&mut self.lock().trace, trace.clone()) != trace;
        if is_changed {
            self.changed.notify_one();
        }
        is_changed
    }

    pub fn warnings(&self) -> Vec<String> {
        self.lock().warnings.values().flatten().cloned().collect()
    }

    /// Replaces the warnings of one part of the task, and returns the new ones. They must contain no secrets.
    pub(super) fn set_warnings(&self, part: &'static str, warnings: &[String]) -> Vec<String> {
        let previous = self.lock().warnings.insert(part, warnings.to_vec()).unwrap_or_default();
        if previous == warnings {
            return Vec::new();
        }

        self.changed.notify_one();
        let previous = previous.into_iter().collect_ordered::<BTreeSet<_>>();
        warnings.iter().filter(|warning| !previous.contains(*warning)).cloned().collect()
    }

    pub fn note_topic(&self, topic: &Arc<str>) {
        self.lock().recent_topics.insert(topic.clone());
    }

    /// Returns the topics that the task has used since the last call.
    pub fn take_topics(&self) -> BTreeSet<Arc<str>> {
        std::mem::take(&mut self.lock().recent_topics)
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().ignore_poison()
    }
}

impl Attempt<'_> {
    /// Shows the error that the task is about to retry, and logs it if it is new.
    pub fn report_retry(&self, error: &str) {
        let message = self.secrets.redact(error);
        if self.progress.set_trace(Some(&message)) {
            tracing::warn!("task {}-{} will try again: {message}", self.name, self.task);
        }
    }

    /// Shows all current warnings of one part of the task in its status, and logs those that are new.
    pub fn warn(&self, part: &'static str, warnings: &[String]) {
        let warnings: Vec<String> = warnings.iter().map(|warning| self.secrets.redact(warning)).collect();
        for warning in self.progress.set_warnings(part, &warnings) {
            tracing::warn!("task {}-{}: {warning}", self.name, self.task);
        }
    }

    /// Clears the last error, because the task is working again.
    pub(super) fn mark_healthy(&self) {
        if self.progress.set_trace(None) {
            tracing::info!("task {}-{} has recovered", self.name, self.task);
        }
    }

    pub fn count_skipped(&self, error: &str, is_logged: bool) {
        // The first one is always logged, so that no task drops records without a word.
        if self.progress.skipped_records.fetch_add(1, Relaxed) == 0 || is_logged {
            tracing::warn!(
                "task {}-{} skipped a record: {}",
                self.name,
                self.task,
                self.secrets.redact(error)
            );
        }
    }
}
