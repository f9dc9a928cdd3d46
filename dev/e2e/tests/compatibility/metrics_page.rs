//! Generates `docs/reference/metrics.md` from the help texts that running processes export.
//!
//! The labels come from the snapshots, because a scrape shows only those of the series that exist at that moment.

use std::collections::{BTreeMap, BTreeSet};

use klamm_compatibility::{Snapshot, check_generated_page};
use klamm_e2e::node;

use super::connect::Worker;
use super::{http, start_broker};

const INTRODUCTION: &str = "# Metrics

This page is generated from the help texts in `/metrics`. [Monitoring](../operate/monitoring.md) explains how to \
collect the metrics and what to alert on. The [mirror](../migrate/mirror.md#monitoring) and \
[streams applications](../rust/running-streams.md) have their own, and a node can also serve \
[Kafka's metrics](../migrate/kafka-metrics.md).
";

/// The labels of the families that have no series on the idle broker from which the snapshot is recorded.
const UNRECORDED_LABELS: &[(&str, &[&str])] = &[
    ("klamm_certificate_remaining_seconds", &["listener"]),
    ("klamm_client_throttled_seconds", &["client_id", "quota", "user"]),
    ("klamm_follower_lag_records", &["follower"]),
    ("klamm_log_directory_cap_bytes", &["directory"]),
    ("klamm_log_directory_cap_used_bytes", &["directory"]),
    ("klamm_logins", &["listener", "mechanism", "outcome"]),
    ("klamm_own_token_remaining_seconds", &["listener"]),
    ("klamm_schedule_overdue_seconds", &["topic"]),
    ("klamm_schedule_pending_records", &["topic"]),
    ("klamm_share_available_records", &["group", "topic"]),
    ("klamm_share_in_flight_records", &["group", "topic"]),
    ("klamm_share_lag", &["group", "topic"]),
    ("klamm_share_waiting_records", &["group", "topic"]),
    ("klamm_telemetry_counter", &["client_id", "name", "software"]),
    ("klamm_telemetry_gauge", &["client_id", "name", "software"]),
];

/// Returns the type of each family in a snapshot.
fn families(snapshot: &Snapshot) -> BTreeMap<&str, &str> {
    snapshot.entries().filter_map(|entry| entry.split_once(' ')).collect()
}

/// Returns the name that a query uses. OpenMetrics leaves `_total` out of a counter's family name.
fn series_name(family: &str, kind: &str) -> String {
    let suffix = if kind == "counter" && !family.ends_with("_total") { "_total" } else { "" };
    format!("{family}{suffix}")
}

fn labels(snapshot: &Snapshot, family: &str) -> String {
    let recorded = snapshot.entries().filter_map(|entry| {
        let (suffix, label) = entry.strip_prefix(family)?.strip_suffix('}')?.split_once('{')?;
        ["", "_total", "_count"].contains(&suffix).then_some(label)
    });
    let unrecorded = UNRECORDED_LABELS
        .iter()
        .filter(|(name, _)| *name == family)
        .flat_map(|(_, labels)| labels.iter().copied());

    let labels: BTreeSet<_> = recorded.chain(unrecorded).map(|label| format!("`{label}`")).collect();
    Vec::from_iter(labels).join(", ")
}

fn table(snapshot: &Snapshot, exposition: &str, is_included: impl Fn(&str) -> bool) -> String {
    let mut table = String::from("| Metric | Type | Labels | Meaning |\n|---|---|---|---|\n");
    for (family, kind) in families(snapshot).into_iter().filter(|(family, _)| is_included(family)) {
        let prefix = format!("# HELP {family} ");
        let help = exposition.lines().find_map(|line| line.strip_prefix(&prefix));
        let help = help.unwrap_or_else(|| panic!("{family} has no help text"));

        let name = series_name(family, kind);
        let labels = labels(snapshot, family);
        let has_bare_series = exposition.contains(&format!("\n{name} "));
        assert!(has_bare_series || !labels.is_empty(), "add the labels of {family} to UNRECORDED_LABELS");

        table += &format!("| `{name}` | {kind} | {labels} | {help} |\n");
    }
    table
}

/// The lag monitor's families have no help texts, because nearly all of them are defined by other exporters.
fn lag_table() -> String {
    let snapshot = Snapshot::load("metrics/lag");
    let mut table = String::from("| Metric | Labels |\n|---|---|\n");
    for family in families(&snapshot).into_keys().filter(|family| !family.starts_with("klamm_")) {
        table += &format!("| `{family}` | {} |\n", labels(&snapshot, family));
    }
    table
}

#[test]
fn the_reference_of_the_metrics_is_up_to_date() {
    let folder = node::temp_dir();
    let broker = start_broker(folder.path());
    let worker = Worker::start(&broker);
    let broker_metrics = broker.http_get("/metrics");
    let worker_metrics = http(worker.address, "GET /metrics HTTP/1.1", "");

    let controller = Snapshot::load("metrics/controller");
    let on_every_node = families(&controller);
    let snapshot = Snapshot::load("metrics/broker");
    let sections = [
        (
            "Every node",
            "Dedicated controllers export these as well as brokers.",
            table(&snapshot, &broker_metrics, |family| on_every_node.contains_key(family)),
        ),
        (
            "Brokers",
            "The `klamm_remote_…` metrics exist only on a broker that has a remote store.",
            table(&snapshot, &broker_metrics, |family| !on_every_node.contains_key(family)),
        ),
        (
            "Connect workers",
            "Each worker reports its own tasks.",
            table(&Snapshot::load("metrics/connect"), &worker_metrics, |_| true),
        ),
        (
            "Consumer lag",
            "`/metrics/lag` has these gauges of other lag exporters, and \
             [a few metrics of its own](../tools/lag-monitor.md#metrics-and-http-api).",
            lag_table(),
        ),
    ];

    let sections = sections.map(|(heading, text, table)| format!("\n## {heading}\n\n{text}\n\n{table}"));
    check_generated_page("docs/reference/metrics.md", &format!("{INTRODUCTION}{}", sections.concat()));
}
