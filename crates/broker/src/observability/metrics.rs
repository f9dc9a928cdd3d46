//! The broker's metrics, which the HTTP port serves in Prometheus' text format.
//!
//! Counters that are incremented on hot paths are relaxed atomics without labels.

use std::sync::{Arc, Mutex};

use klamm_protocol::records::ValidatedBatch;
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use klamm_storage::metrics::StorageMetrics;

use super::topics::TopicTotals;

/// Every metric of one broker.
#[derive(Debug)]
pub(crate) struct Metrics {
    registry: Registry,
    /// Only a scrape takes this lock.
    pub(crate) topic_totals: Mutex<TopicTotals>,
    pub(crate) connections_accepted: Counter,
    pub(crate) connections_refused: Counter,
    pub(crate) connections_throttled: Counter,
    pub(crate) connections: Gauge,
    pub(crate) bytes_in: Counter,
    pub(crate) bytes_out: Counter,
    pub(crate) requests: Counter,
    pub(crate) produced_records: Counter,
    pub(crate) produced_bytes: Counter,
    pub(crate) fetched_bytes: Counter,
    pub(crate) fetch_sessions: Gauge,
    pub(crate) request_memory_bytes: Gauge,
    pub(crate) topics: Gauge,
    pub(crate) isr_changes: Counter,
    /// These four are reported only as Kafka's MBeans.
    pub(crate) isr_shrinks: Counter,
    pub(crate) isr_expansions: Counter,
    pub(crate) replication_bytes_in: Counter,
    pub(crate) replication_bytes_out: Counter,
    pub(crate) replica_repairs: Counter,
    pub(crate) storage: Arc<StorageMetrics>,
}

impl Metrics {
    pub(crate) fn new(failed_logins: &Counter, failed_reloads: &Counter) -> Self {
        let mut registry = Registry::with_prefix("klamm");
        macro_rules! metric {
            ($name:literal, $help:literal) => {{
                let metric = Default::default();
                register(&mut registry, $name, $help, &metric);
                metric
            }};
        }
        fn register<M: prometheus_client::registry::Metric + Clone>(
            registry: &mut Registry,
            name: &str,
            help: &str,
            metric: &M,
        ) {
            registry.register(name, help, metric.clone());
        }

        register(
            &mut registry,
            "failed_logins",
            "Authentication attempts with a wrong user name or password",
            failed_logins,
        );
        register(
            &mut registry,
            "failed_reloads",
            "Changed key stores or credentials that could not be applied",
            failed_reloads,
        );

        Self {
            topic_totals: Mutex::default(),
            isr_shrinks: Counter::default(),
            isr_expansions: Counter::default(),
            replication_bytes_in: Counter::default(),
            replication_bytes_out: Counter::default(),
            connections_accepted: metric!("connections_accepted", "Connections accepted since startup"),
            connections_refused: metric!(
                "connections_refused",
                "Connections closed because of a connection limit"
            ),
            connections_throttled: metric!(
                "connections_throttled",
                "Connections closed because their IP address exceeded its connection rate quota"
            ),
            connections: metric!("connections", "Currently open connections"),
            bytes_in: metric!("received_bytes", "Bytes read from clients"),
            bytes_out: metric!("sent_bytes", "Bytes sent to clients"),
            requests: metric!("requests", "Requests handled"),
            produced_records: metric!("produced_records", "Records that passed validation"),
            produced_bytes: metric!("produced_bytes", "Bytes of batches that passed validation"),
            fetched_bytes: metric!("fetched_bytes", "Bytes of batches returned by Fetch"),
            fetch_sessions: metric!("fetch_sessions", "Currently open fetch sessions"),
            request_memory_bytes: metric!("request_memory_bytes", "Memory held by requests being read"),
            topics: metric!("topics", "Topics in the cluster"),
            isr_changes: metric!(
                "isr_changes",
                "ISR changes that the controller has accepted from this broker"
            ),
            replica_repairs: metric!(
                "replica_repairs",
                "Damaged replicas that were repaired from another replica"
            ),
            storage: Arc::new(StorageMetrics::register(&mut registry)),
            registry,
        }
    }

    pub(crate) fn record_batches<'a>(&self, batches: impl IntoIterator<Item = &'a ValidatedBatch>) {
        let mut record_count = 0;
        let mut size_bytes = 0;
        for batch in batches {
            record_count += u64::try_from(batch.header.record_count).unwrap_or(0);
            size_bytes += batch.bytes.len() as u64;
        }
        self.produced_records.inc_by(record_count);
        self.produced_bytes.inc_by(size_bytes);
    }

    /// Renders the metrics as text for `/metrics`.
    pub(crate) fn render(&self) -> String {
        let mut text = String::new();
        // Writing to a String cannot fail.
        let _ = encode(&mut text, &self.registry);
        text
    }
}
