//! What the broker counts, in Prometheus' text format on the HTTP port.
//!
//! Counters are bumped on hot paths: relaxed atomics, no labels there.

use std::sync::{Arc, Mutex};

use klamm_protocol::records::ValidatedBatch;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use klamm_storage::metrics::StorageMetrics;

/// Whose figure it is.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct TopicLabel {
    pub(crate) topic: String,
}

/// Every metric of one broker.
#[derive(Debug)]
pub(crate) struct Metrics {
    registry: Registry,
    /// Held while the gauges are set and read.
    pub(crate) scrape: Mutex<()>,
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
    pub(crate) partitions: Gauge,
    pub(crate) under_replicated_partitions: Gauge,
    pub(crate) under_min_isr_partitions: Gauge,
    pub(crate) offline_partitions: Gauge,
    pub(crate) isr_changes: Counter,
    pub(crate) metadata_offset: Gauge,
    pub(crate) metadata_lag: Gauge,
    pub(crate) quorum_epoch: Gauge,
    pub(crate) quorum_leads: Gauge,
    pub(crate) log_size_bytes: Family<TopicLabel, Gauge>,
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
        register(&mut registry, "failed_logins", "Logins with a wrong user or password", failed_logins);
        register(
            &mut registry,
            "failed_reloads",
            "Changed stores or logins that were not put in force",
            failed_reloads,
        );
        Self {
            scrape: Mutex::default(),
            connections_accepted: metric!("connections_accepted", "Connections accepted since the start"),
            connections_refused: metric!("connections_refused", "Connections closed at once by a limit"),
            connections_throttled: metric!(
                "connections_throttled",
                "Connections closed by the quota of their address"
            ),
            connections: metric!("connections", "Connections now open"),
            bytes_in: metric!("received_bytes", "Bytes read from clients"),
            bytes_out: metric!("sent_bytes", "Bytes sent to clients"),
            requests: metric!("requests", "Requests handled"),
            produced_records: metric!("produced_records", "Records that passed validation"),
            produced_bytes: metric!("produced_bytes", "Bytes of batches that passed validation"),
            fetched_bytes: metric!("fetched_bytes", "Bytes of batches returned by Fetch"),
            fetch_sessions: metric!("fetch_sessions", "Fetch sessions now open"),
            request_memory_bytes: metric!("request_memory_bytes", "Memory held by requests being read"),
            topics: metric!("topics", "Topics"),
            partitions: metric!("partitions", "Partitions led by this broker"),
            under_replicated_partitions: metric!(
                "under_replicated_partitions",
                "Partitions led by this broker of which some replica is not in sync"
            ),
            under_min_isr_partitions: metric!(
                "under_min_isr_partitions",
                "Partitions led by this broker that refuse acks=all by min.insync.replicas"
            ),
            offline_partitions: metric!("offline_partitions", "Partitions of the cluster that nobody leads"),
            isr_changes: metric!(
                "isr_changes",
                "Changes of in-sync replicas that the controller has made for this broker"
            ),
            metadata_offset: metric!("metadata_offset", "Offset of the last applied metadata record"),
            metadata_lag: metric!(
                "metadata_lag",
                "Committed metadata records that this broker does not have yet"
            ),
            quorum_epoch: metric!(
                "quorum_epoch",
                "Latest epoch of the controllers' quorum: each election begins one"
            ),
            quorum_leads: metric!("quorum_leads", "1 while this controller decides for a cluster"),
            log_size_bytes: metric!("log_size_bytes", "Bytes of a topic's segments on this broker"),
            storage: Arc::new(StorageMetrics::register(&mut registry)),
            registry,
        }
    }

    pub(crate) fn note_batches<'a>(&self, batches: impl IntoIterator<Item = &'a ValidatedBatch>) {
        for batch in batches {
            self.produced_records.inc_by(u64::try_from(batch.header.record_count).unwrap_or(0));
            self.produced_bytes.inc_by(batch.bytes.len() as u64);
        }
    }

    /// The text that `/metrics` answers.
    pub(crate) fn render(&self) -> String {
        let mut text = String::new();
        // Writing to a String cannot fail.
        let _ = encode(&mut text, &self.registry);
        text
    }
}
