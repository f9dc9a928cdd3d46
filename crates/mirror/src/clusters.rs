//! The two clusters, and what is to be copied between them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, PoisonError};

use klamm_client::admin::{ConfigKind, ConfigResource, TopicDescription};
use klamm_client::{Admin, Bootstrap, Error, Position, TopicPartition};
use regex::Regex;

/// A setting that only Klamm's brokers have.
const KLAMM_SETTING: &str = "klamm.durability";
pub(crate) const NOT_KLAMM: &str =
    "the target must be a Klamm cluster of this release, because Kafka cannot append at given offsets";

/// What to copy. Each pattern must match a whole name.
pub struct Selection {
    /// The topics. Those whose names begin with two underscores are never copied.
    pub topics: Regex,
    /// The groups whose offsets are copied.
    pub groups: Regex,
    /// Whether the source's ACLs are added to the target.
    pub has_acls: bool,
}

/// Connections to the source and the target.
pub struct Clusters {
    pub(crate) source: Admin,
    pub(crate) target: Admin,
    pub(crate) bootstraps: [Bootstrap; 2],
    pub(crate) selection: Selection,
    warnings: Mutex<BTreeSet<String>>,
}

/// The offsets between which a partition has records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Bounds {
    pub start: i64,
    pub end: i64,
}

impl Clusters {
    /// Connects to both clusters.
    ///
    /// # Errors
    /// Fails if one cannot be reached, if they are the same, or if the target is not Klamm.
    pub async fn connect(source: Bootstrap, target: Bootstrap, selection: Selection) -> Result<Self, Error> {
        let source = source.set("allow.auto.create.topics", false);
        let target = target.set("allow.auto.create.topics", false);
        let clusters = Self {
            source: Admin::connect(source.clone()).await?,
            target: Admin::connect(target.clone()).await?,
            bootstraps: [source, target],
            selection,
            warnings: Mutex::default(),
        };
        clusters.check_target().await?;
        Ok(clusters)
    }

    async fn check_target(&self) -> Result<(), Error> {
        let source = self.source.describe_cluster().await?;
        let target = self.target.describe_cluster().await?;
        // Container images give unrelated clusters the same id.
        let is_shared = source
            .brokers
            .iter()
            .any(|one| target.brokers.iter().any(|other| (&one.host, one.port) == (&other.host, other.port)));
        if source.cluster_id == target.cluster_id && is_shared {
            return Err(Error::Invalid("the source and the target are the same cluster".to_owned()));
        }
        // Without the right to read these settings, the first write shows whether the target is Klamm.
        let brokers =
            target.brokers.iter().map(|broker| ConfigResource::new(ConfigKind::Broker, broker.id)).collect();
        let configs = self.target.describe_config_keys(brokers, &[KLAMM_SETTING]).await?.successes();
        if configs.values().any(|configs| !configs.contains_key(KLAMM_SETTING)) {
            return Err(Error::Invalid(NOT_KLAMM.to_owned()));
        }
        Ok(())
    }

    /// Returns the partitions that have an open transaction on the source.
    ///
    /// # Errors
    /// Fails if the source cannot be reached.
    pub async fn open_transactions(
        &self,
        partitions: Vec<TopicPartition>,
    ) -> Result<Vec<TopicPartition>, Error> {
        let ends = self.source.offsets(partitions.clone(), Position::End).await?.all()?;
        let stable_ends = self.source.stable_offsets(partitions).await?.all()?;
        Ok(ends
            .into_iter()
            .filter(|(partition, end)| stable_ends[partition] < *end)
            .map(|(partition, _)| partition)
            .collect())
    }

    /// Returns the selected topics of the source.
    pub(crate) async fn source_topics(&self) -> Result<BTreeMap<String, TopicDescription>, Error> {
        let mut topics = self.source.list_topics().await?;
        topics.retain(|name, topic| {
            !topic.is_internal && !name.starts_with("__") && self.selection.topics.is_match(name)
        });
        Ok(topics)
    }

    /// Logs a warning, unless it has been logged before.
    pub(crate) fn warn_once(&self, message: String) {
        /// Messages can contain offsets, so the set is emptied at this size.
        const WARNINGS_MAX: usize = 10_000;
        let mut warnings = self.warnings.lock().unwrap_or_else(PoisonError::into_inner);
        if warnings.len() == WARNINGS_MAX {
            warnings.clear();
        }
        if !warnings.contains(&message) {
            tracing::warn!("{message}");
            warnings.insert(message);
        }
    }
}

/// Returns the bounds of those partitions that respond. The end is the high watermark.
pub(crate) async fn bounds(
    admin: &Admin,
    partitions: &[TopicPartition],
) -> Result<BTreeMap<TopicPartition, Bounds>, Error> {
    let starts = admin.offsets(partitions.to_vec(), Position::Beginning).await?.successes();
    let ends = admin.offsets(partitions.to_vec(), Position::End).await?.successes();
    let both = starts.into_iter().filter_map(|(partition, start)| {
        let end = *ends.get(&partition)?;
        Some((partition, Bounds { start, end }))
    });
    Ok(both.collect())
}
