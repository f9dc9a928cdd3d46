//! The two clusters, and what is to be copied between them.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::UNIX_EPOCH;

use klamm_client::admin::{ConfigKind, ConfigResource};
use klamm_client::wire::{RawFetch, RawFetchLimits};
use klamm_client::{Admin, Bootstrap, Error, Position, TopicPartition};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::Uuid;
use klamm_protocol::mirror_link::NOTES_SETTING;
use klamm_protocol::predecessor::SchemaOrigin;
use klamm_protocol::topics::{HIGHEST_SCHEMA_SETTING, SCHEMAS_TOPIC};
use klamm_util::ordered::{CollectOrdered, singleton};
use tokio::sync::Mutex;

use crate::batches::batches;
use crate::options::Selection;
use crate::schemas::SchemaIds;

/// How many partitions or groups are examined at the same time.
pub(crate) const CONCURRENT_ITEMS_MAX: usize = 16;
/// A setting that only Klamm's brokers have.
const KLAMM_SETTING: &str = "klamm.durability";
const FETCH_BYTES: i32 = 1 << 20;
const FETCH_WAIT_MS: i32 = 5_000;
const NOT_KLAMM: &str = "the target must be a Klamm cluster, because Kafka cannot append at given offsets";

/// Connections to the source and the target.
pub struct Clusters {
    pub(crate) admins: Sides<Admin>,
    pub(crate) bootstraps: Sides<Bootstrap>,
    pub(crate) ids: Sides<String>,
    pub(crate) selection: Selection,
    /// What has been read of the two registries.
    schemas: Mutex<Sides<SchemaIds>>,
}

/// One value for each cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Sides<T> {
    pub source: T,
    pub target: T,
}

/// How the schema registries of the two clusters compare.
pub(crate) enum Registries {
    /// No ID has two schemas so far.
    Agree {
        source: Option<SchemaOrigin>,
        is_target_empty: bool,
    },
    Conflict(String),
    /// One of them cannot be read.
    Unknown(String),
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
        let admins = Sides {
            target: Admin::connect(target.clone()).await?.as_mirror(),
            source: Admin::connect(source.clone()).await?,
        };
        let ids = Self::identify(&admins).await?;
        Ok(Self { admins, bootstraps: Sides { source, target }, ids, selection, schemas: Mutex::default() })
    }

    /// Compares the two schema registries, and reads only what is new in them.
    pub(crate) async fn compare_schemas(&self) -> Result<Registries, Error> {
        let mut schemas = self.schemas.lock().await;
        let mut denial = None;
        let mut is_any_empty = false;
        let Sides { source, target } = &mut *schemas;
        for (admin, ids) in [(&self.admins.target, target), (&self.admins.source, source)] {
            match read_schemas(admin, SCHEMAS_TOPIC, ids).await {
                Err(error) if has_code(&error, ErrorCode::TopicAuthorizationFailed) => denial = Some(error),
                read => is_any_empty |= read?.is_none() || ids.is_empty(),
            }
        }
        if let Some(error) = denial.filter(|_| !is_any_empty) {
            return Ok(Registries::Unknown(format!(
                "the schema IDs cannot be compared; allow Read on {SCHEMAS_TOPIC} in both clusters, or add --no-schema-check: {error}"
            )));
        }

        let Some(conflict) = schemas.source.conflict_with(&schemas.target) else {
            let registry = schemas.source.topic_id.as_deref().map(|id| Uuid::parse(id).unwrap_or(Uuid::ZERO));
            let source = registry.and_then(|registry| schemas.source.origin(registry));
            return Ok(Registries::Agree { source, is_target_empty: schemas.target.is_empty() });
        };
        // A repair may remove the conflict by truncating the topic.
        *schemas = Sides::default();
        Ok(Registries::Conflict(conflict))
    }

    async fn identify(admins: &Sides<Admin>) -> Result<Sides<String>, Error> {
        let source = admins.source.describe_cluster().await?;
        let target = admins.target.describe_cluster().await?;

        // Container images give unrelated clusters the same ID.
        let is_shared = source
            .brokers
            .iter()
            .any(|one| target.brokers.iter().any(|other| (&one.host, one.port) == (&other.host, other.port)));
        if source.cluster_id == target.cluster_id && is_shared {
            return Err(Error::Invalid("the source and the target are the same cluster".to_owned()));
        }

        check_is_klamm(&admins.target).await?;
        Ok(Sides { source: source.cluster_id, target: target.cluster_id })
    }
}

/// Checks that a cluster can append at given offsets. Without the right to read the brokers' settings, the first write shows it.
///
/// # Errors
/// Fails if a broker is not Klamm.
pub async fn check_is_klamm(target: &Admin) -> Result<(), Error> {
    let brokers = target.list_config_resources(ConfigKind::Broker).await?;
    let configs = target.describe_config_keys(brokers, &[KLAMM_SETTING]).await?.successes();
    if configs.values().any(|configs| !configs.contains_key(KLAMM_SETTING)) {
        return Err(Error::Invalid(NOT_KLAMM.to_owned()));
    }
    Ok(())
}

/// Returns each partition's bounds. The end is the high watermark.
pub(crate) async fn bounds(
    admin: &Admin,
    partitions: Vec<TopicPartition>,
) -> BTreeMap<TopicPartition, Result<Bounds, Error>> {
    let (starts, ends) = tokio::join!(
        admin.offsets(partitions.clone(), Position::Beginning),
        admin.offsets(partitions.clone(), Position::End)
    );
    let of = |partition: &TopicPartition| {
        let start = starts.as_ref().map_err(Error::clone)?.0[partition].clone()?;
        let end = ends.as_ref().map_err(Error::clone)?.0[partition].clone()?;
        Ok(Bounds { start: start.min(end), end })
    };
    partitions.iter().map(|partition| (partition.clone(), of(partition))).collect_ordered()
}

/// Brings `ids` up to date with a registry's topic, and returns the topic's ID if it exists.
///
/// # Errors
/// Fails if the topic cannot be read.
pub async fn read_schemas(admin: &Admin, topic: &str, ids: &mut SchemaIds) -> Result<Option<String>, Error> {
    let topic_id = match admin.describe_topics([topic]).await?.one() {
        Err(error) if has_code(&error, ErrorCode::UnknownTopicOrPartition) => None,
        Ok(described) if described.partitions.iter().any(|partition| partition.leader.is_none()) => {
            return Err(Error::Invalid(format!("{topic} has no leader")));
        }
        described => Some(described?.id),
    };
    if ids.topic_id != topic_id {
        *ids = SchemaIds::of_topic(topic_id.clone());
    }

    if topic_id.is_some() {
        let name = TopicPartition::new(topic, 0);
        let Bounds { start, end } = bounds(admin, vec![name.clone()]).await[&name].clone()?;
        while ids.end.max(start) < end {
            ids.add(&fetch(admin, &name, ids.end.max(start), true).await?.bytes);
        }
    }
    Ok(topic_id)
}

/// Returns whether a cluster's records may have the IDs of other registries than the one whose topic has the ID `registry`.
/// What the user may not describe does not count.
///
/// # Errors
/// Fails if the cluster cannot be reached.
pub async fn has_other_schema_ids(admin: &Admin, registry: Uuid) -> Result<bool, Error> {
    let topics =
        admin.list_topics().await?.into_keys().map(|name| ConfigResource::new(ConfigKind::Topic, name));
    let resources = topics.chain([ConfigResource::new(ConfigKind::Broker, "")]).collect();
    let described =
        admin.describe_config_keys(resources, &[NOTES_SETTING, HIGHEST_SCHEMA_SETTING]).await?.successes();

    let values = described.values().flat_map(BTreeMap::values).filter_map(|entry| entry.value.as_deref());
    let mut origins = values.flat_map(|value| value.split(',')).filter_map(|item| {
        SchemaOrigin::from_note(item).or_else(|| Some(SchemaOrigin::from_setting(item)?.1))
    });
    Ok(origins.any(|origin| origin.registry != registry && origin.highest_id > 0))
}

/// Fetches at least one batch.
pub(crate) async fn fetch(
    admin: &Admin,
    name: &TopicPartition,
    offset: i64,
    reads_uncommitted: bool,
) -> Result<RawFetch, Error> {
    let limits =
        RawFetchLimits { wait_ms: FETCH_WAIT_MS, bytes_max: FETCH_BYTES, after: None, reads_uncommitted };
    let fetched = admin.fetch_raw(singleton((name.clone(), (Uuid::ZERO, offset))), limits).await?.one()?;
    let has_batch = batches(&fetched.bytes).next().is_some();
    if has_batch { Ok(fetched) } else { Err(Error::Invalid(format!("offset {offset} cannot be read yet"))) }
}

pub(crate) fn has_code(error: &Error, code: ErrorCode) -> bool {
    error.code().is_some_and(|actual| actual.0 == code.code())
}

/// Returns the wall clock time. It stands still rather than going backwards, so that it orders this process's events.
pub(crate) fn now_ms() -> i64 {
    static LATEST_MS: AtomicI64 = AtomicI64::new(0);
    let now = UNIX_EPOCH.elapsed().map_or(0, |elapsed| elapsed.as_millis() as i64);
    LATEST_MS.fetch_max(now, Ordering::Relaxed).max(now)
}
