//! The state shared by the background tasks that maintain this node's logs.

use std::sync::Arc;

use arc_swap::ArcSwap;
use klamm_cluster::config::ConfigLayers;
use klamm_host::Host;

use crate::log_dirs::LogDirs;
use crate::metrics::StorageMetrics;
use crate::partition::registry::TopicIndex;
use crate::removals::Removals;

/// One node's logs, and everything that is needed to maintain them.
pub struct Storage {
    /// The host, which provides clocks, tasks and the disk.
    pub host: Host,
    /// The log directories.
    pub dirs: Arc<LogDirs>,
    /// The topics and partitions that this node serves.
    pub topics: Arc<ArcSwap<TopicIndex>>,
    /// The effective broker configuration.
    pub layers: Arc<ArcSwap<ConfigLayers>>,
    /// The segments that are waiting to be deleted.
    pub removals: Arc<Removals>,
    /// The storage metrics.
    pub metrics: Arc<StorageMetrics>,
}
