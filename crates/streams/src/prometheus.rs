//! Writes an instance's metrics in the text format of Prometheus.

use std::fmt::Display;

use klamm_util::prometheus::{Label, kind_of, write_family, write_sample};

use crate::metrics::{StoreMetrics, TaskMetrics, TaskStatus};
use crate::worker::{Counter, State, WorkerReport};

/// A family's name, its help text, and how to read its value. It is a counter if its name ends with `_total`.
type Family<T> = (&'static str, &'static str, fn(&T) -> Option<f64>);

/// The labels of a sample, other than the application ID.
type Labels = Vec<(&'static str, String)>;

const STATES: [(State, &str); 4] = [
    (State::Rebalancing, "rebalancing"),
    (State::Restoring, "restoring"),
    (State::Running, "running"),
    (State::Stopped, "stopped"),
];

const TASK_STATUSES: [(TaskStatus, &str); 4] = [
    (TaskStatus::Restoring, "restoring"),
    (TaskStatus::Running, "running"),
    (TaskStatus::Standby, "standby"),
    (TaskStatus::WarmingUp, "warming_up"),
];

const TASK_FAMILIES: &[Family<TaskMetrics>] = &[
    ("task_process_total", "Input records that the task has processed.", |task| {
        Some(task.processed_total as f64)
    }),
    ("task_dropped_records_total", "Records that the task has dropped or skipped.", |task| {
        Some(task.dropped_total as f64)
    }),
    ("task_lag", "Input offsets that are left to process, as of the last fetch.", |task| {
        Some(task.lag? as f64)
    }),
    ("task_stream_time_seconds", "The highest timestamp of the task's input.", |task| {
        task.stream_time.map(seconds)
    }),
    (
        "task_watermark_lag_seconds",
        "How far the time that closes windows trails the highest timestamp.",
        |task| Some(seconds(task.watermark_lag_ms as i64)),
    ),
    ("task_running_calls", "Asynchronous calls that are running.", |task| Some(task.running_calls as f64)),
    ("task_disk_bytes", "The size of the task's files.", |task| Some(task.disk_bytes as f64)),
];

const STORE_FAMILIES: &[Family<StoreMetrics>] = &[
    ("store_read_total", "Lookups and steps in scans by the task.", |store| Some(store.read_total as f64)),
    ("store_write_total", "Rows that the task has written or deleted.", |store| {
        Some(store.write_total as f64)
    }),
    ("store_uncommitted_bytes", "The memory of the writes since the last commit.", |store| {
        Some(store.uncommitted_bytes as f64)
    }),
    ("store_changelog_offset", "The offset up to which the store is committed or restored.", |store| {
        Some(store.changelog_offset as f64)
    }),
    ("store_restore_lag", "Changelog offsets that are left to restore.", |store| {
        Some(store.restore_lag as f64)
    }),
];

/// The metrics of one instance.
pub(crate) struct Scrape<'a> {
    pub(crate) application_id: &'a str,
    pub(crate) state: State,
    pub(crate) counters: Vec<Counter>,
    pub(crate) workers: Vec<WorkerReport>,
    /// The time on the monotonic clock.
    pub(crate) now_ms: u64,
}

impl Scrape<'_> {
    pub(crate) fn to_text(&self) -> String {
        let mut page = Page { text: String::new(), application_id: self.application_id };
        self.write_instance(&mut page);
        self.write_tasks(&mut page);
        page.text
    }

    fn write_instance(&self, page: &mut Page<'_>) {
        let states =
            STATES.map(|(state, name)| (labelled(&[], "state", name), f64::from(state == self.state)));
        page.write("state", "1 for the state that the instance is in.", states);

        for Counter { name, help, value } in &self.counters {
            page.write(&name.replace('-', "_"), help, [(Vec::new(), *value as f64)]);
        }

        let ages = (1..).zip(&self.workers).map(|(number, report)| {
            (labelled(&[], "worker", number), seconds(self.now_ms.saturating_sub(report.at_ms) as i64))
        });
        page.write(
            "worker_report_age_seconds",
            "The time since the worker last reported on its tasks.",
            ages,
        );
    }

    fn write_tasks(&self, page: &mut Page<'_>) {
        // While a task moves within the instance, the reports of two workers may have it.
        let tasks = self.workers.iter().flat_map(|report| &report.tasks);
        let tasks = Vec::from_iter(
            tasks.map(|task| (labelled(&labelled(&[], "worker", task.worker), "task", task.id), task)),
        );

        let statuses = tasks.iter().flat_map(|(labels, task)| {
            TASK_STATUSES
                .map(|(status, name)| (labelled(labels, "status", name), f64::from(status == task.status)))
        });
        page.write("task_status", "1 for the status that the task has.", statuses);
        page.write_each(TASK_FAMILIES, &tasks);

        let stores = tasks.iter().flat_map(|(labels, task)| {
            task.stores.iter().map(|store| (labelled(labels, "store", &store.name), store))
        });
        page.write_each(STORE_FAMILIES, &Vec::from_iter(stores));
    }
}

struct Page<'a> {
    text: String,
    application_id: &'a str,
}

impl Page<'_> {
    fn write_each<T>(&mut self, families: &[Family<T>], items: &[(Labels, &T)]) {
        for (name, help, read) in families {
            self.write(
                name,
                help,
                items.iter().filter_map(|(labels, item)| Some((labels.clone(), read(item)?))),
            );
        }
    }

    fn write(&mut self, name: &str, help: &str, samples: impl IntoIterator<Item = (Labels, f64)>) {
        let name = format!("klamm_streams_{name}");
        write_family(&mut self.text, &name, kind_of(&name), help);

        for (labels, value) in samples {
            let mut all: Vec<Label<'_>> = vec![("application_id", &self.application_id)];
            all.extend(labels.iter().map(|(name, text)| -> Label<'_> { (name, text) }));
            write_sample(&mut self.text, &name, &all, &value);
        }
    }
}

/// Returns `labels` with one more.
fn labelled(labels: &[(&'static str, String)], name: &'static str, value: impl Display) -> Labels {
    [labels, &[(name, value.to_string())]].concat()
}

fn seconds(time_ms: i64) -> f64 {
    time_ms as f64 / 1_000.0
}
