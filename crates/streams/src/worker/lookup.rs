//! Looks up the changelogs that are to be restored, and decides whether local state still fits them.

use std::collections::BTreeSet;
use std::sync::Arc;

use klamm_client::admin::{ConfigKind, ConfigResource};
use klamm_client::{ErrorCode, Position, TopicPartition};
use klamm_util::ordered::CollectOrdered;

use super::instance::Instance;
use super::interrupt::is_temporary;
use super::slot::Changelog;
use crate::error::Error;
use crate::state::{ChangelogPosition, StoreId, StoreKind};

const LOOKUP_RETRY_MS: u64 = 500;
/// How often a changelog topic may be missing before it counts as deleted rather than as not propagated yet.
const MISSING_ATTEMPTS_MAX: u32 = 20;
/// Kafka's default for `delete.retention.ms`. It applies if the application may not read the topic's settings.
const DEFAULT_DELETE_RETENTION_MS: i64 = 86_400_000;
/// The ID that brokers before Kafka 2.8 report for every topic.
pub(super) const NO_TOPIC_ID: &str = "AAAAAAAAAAAAAAAAAAAAAA";

/// Returns whether a store at `position` may lack a record that precedes `offset`.
pub(super) fn is_behind(position: &ChangelogPosition, offset: i64) -> bool {
    position.offset + i64::from(position.is_before_marker) < offset
}

/// Returns the reason why reading the rest of a changelog would not give the right state. The state at `position` may
/// have missed updates for `age_ms`.
pub(super) fn find_mismatch(
    position: &ChangelogPosition,
    changelog: &Changelog,
    age_ms: i64,
) -> Option<&'static str> {
    let ids = [&*position.topic_id, &*changelog.topic_id];
    if position.topic_id.is_empty() {
        None
    } else if ids[0] != ids[1] && !ids.contains(&NO_TOPIC_ID) {
        Some("its changelog topic was deleted and created again")
    } else if is_behind(position, changelog.start_offset) || position.offset > changelog.end_offset {
        Some("its offset is no longer in the changelog")
    } else if is_behind(position, changelog.end_offset) && age_ms > changelog.delete_retention_ms {
        Some("it is older than delete.retention.ms, so the changelog may have lost tombstones")
    } else {
        None
    }
}

/// Looks the changelogs up, and retries for as long as the cluster is unavailable.
pub(super) async fn look_up(
    instance: &Instance,
    wanted: &[(StoreId, TopicPartition)],
) -> Result<Vec<Changelog>, Error> {
    let mut missing_count = 0;
    loop {
        match try_look_up(instance, wanted).await {
            Err(klamm_client::Error::Refused {
                code: ErrorCode::UNKNOWN_TOPIC_OR_PARTITION, about, ..
            }) => {
                missing_count += 1;
                if missing_count == MISSING_ATTEMPTS_MAX {
                    let is_internal = instance.app.is_internal(&about)
                        || wanted.iter().all(|(_, partition)| instance.app.is_internal(&partition.topic));
                    return Err(if is_internal {
                        Error::InternalTopicDeleted(about)
                    } else {
                        Error::MissingTopics(vec![about])
                    });
                }
            }
            Err(error) if is_temporary(&error) => {
                tracing::warn!("cannot look up the changelogs, and will try again: {error}")
            }
            result => return result?,
        }
        instance.sleep_ms(LOOKUP_RETRY_MS).await;
    }
}

/// The inner error is a changelog that cannot be used.
async fn try_look_up(
    instance: &Instance,
    wanted: &[(StoreId, TopicPartition)],
) -> Result<Result<Vec<Changelog>, Error>, klamm_client::Error> {
    const DELETE_RETENTION: &str = "delete.retention.ms";
    const CLEANUP_POLICY: &str = "cleanup.policy";
    let admin = &instance.admin;
    let partitions = || wanted.iter().map(|(_, partition)| partition.clone());
    let names: BTreeSet<Arc<str>> = partitions().map(|partition| partition.topic).collect_ordered();
    let resource = |name: &str| ConfigResource::new(ConfigKind::Topic, name);

    let topics = admin.describe_topics(&names).await?.all()?;
    let configs = admin.describe_config_keys(
        names.iter().map(|name| resource(name)).collect(),
        &[DELETE_RETENTION, CLEANUP_POLICY, "retention.ms"],
    );
    let configs = configs.await?.successes();
    let starts = admin.offsets(partitions(), Position::Beginning).await?.all()?;
    // Anybody may have a transaction open in the topic of a global store, and a start must not wait for it.
    let ends = if wanted.iter().all(|(store, _)| instance.app.graph.stores[*store].is_global) {
        admin.stable_offsets(partitions().collect()).await?.all()?
    } else {
        admin.offsets(partitions(), Position::End).await?.all()?
    };

    let changelog = |(store, partition): &(StoreId, TopicPartition)| {
        let configs = configs.get(&resource(&partition.topic));
        let config = |key: &str| configs?.get(key)?.value.as_deref();
        let is_windowed = matches!(
            instance.app.graph.stores[*store].kind,
            StoreKind::Window { .. } | StoreKind::Session { .. }
        );
        if !is_windowed && config(CLEANUP_POLICY) == Some("delete") && config("retention.ms") != Some("-1") {
            let problem =
                "it is not compacted, so its store would lose rows; set cleanup.policy=compact on it";
            if instance.app.looks_internal(&partition.topic) {
                let offset = starts[partition];
                return Err(Error::Changelog {
                    partition: partition.clone(),
                    offset,
                    problem: problem.to_owned(),
                });
            }
            // The user has chosen to restore the store from a topic that has its own retention.
            if partition.partition == 0 {
                tracing::warn!("{}: {problem}", partition.topic);
            }
        }
        Ok(Changelog {
            store: *store,
            partition: partition.clone(),
            topic_id: topics[&*partition.topic].id.clone(),
            start_offset: starts[partition],
            end_offset: ends[partition],
            delete_retention_ms: config(DELETE_RETENTION)
                .and_then(|value| value.parse().ok())
                .unwrap_or(DEFAULT_DELETE_RETENTION_MS),
        })
    };
    Ok(wanted.iter().map(changelog).collect())
}
