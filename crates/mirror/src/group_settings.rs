//! Copies the settings of groups, such as where a share group starts and how often it delivers a record.

use std::collections::BTreeSet;

use klamm_client::admin::{ConfigChange, ConfigKind, ConfigResource, ConfigSource, Operation};
use klamm_client::{Admin, Error};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::topics::OFFSETS_TOPIC;
use klamm_util::ordered::{CollectOrdered, singleton};

use crate::clusters::{Clusters, Sides, has_code};
use crate::features::{feature_levels, missing_levels};
use crate::findings::{Finding, Kind};
use crate::groups::{Copies, Snapshot};
use crate::options::PROBE_NAME;

const DEAD_LETTER_TOPIC: &str = "errors.deadletterqueue.topic.name";

/// Copies the groups' own settings, and returns the differences that remain.
pub(crate) async fn copy(
    clusters: &Clusters,
    snapshot: &Snapshot,
    copies: &Copies,
) -> Result<Vec<Finding>, Error> {
    let Sides { source, target } = &clusters.admins;
    // A group can have settings before it exists. Listing them needs Kafka 4.1, and more permissions.
    let mut resources = source
        .list_config_resources(ConfigKind::Group)
        .await
        .unwrap_or_default()
        .into_iter()
        .collect_ordered::<BTreeSet<_>>();
    resources.extend(
        snapshot
            .groups
            .iter()
            .filter(|(_, group)| group.is_share)
            .map(|(id, _)| ConfigResource::new(ConfigKind::Group, id)),
    );

    resources.retain(|resource| {
        let offsets = snapshot
            .groups
            .get(&resource.name)
            .map(|group| &group.offsets)
            .filter(|offsets| !offsets.is_empty());
        clusters.selection.groups.contains(&resource.name)
            && offsets.is_none_or(|offsets| offsets.keys().any(|name| copies.contains_key(name)))
    });

    let originals = source.describe_configs(resources.clone()).await?.0;
    let existing = target.describe_configs(resources).await?.0;

    // Groups depend on features too.
    let missing = missing_levels(&feature_levels(source).await?, &feature_levels(target).await?);
    let mut findings = Vec::from_iter(missing.map(|advice| Kind::Warning.about("features", advice)));
    for (resource, original) in &originals {
        let (original, copy) = match (original, &existing[resource]) {
            (Ok(original), Ok(copy)) => (original, copy),
            (Err(error), _) | (_, Err(error)) => {
                findings.push(
                    Kind::Groups.about(&resource.name, format!("cannot read the group's settings: {error}")),
                );
                continue;
            }
        };

        for (key, entry) in original {
            let Some(value) = &entry.value else { continue };
            let value = if key == DEAD_LETTER_TOPIC && !value.is_empty() {
                clusters.selection.target_name(value)
            } else {
                value.clone()
            };
            let current = copy.get(key);
            if current.is_some_and(|current| current.value.as_ref() == Some(&value)) {
                continue;
            }

            if entry.source == ConfigSource::Group {
                let change = singleton((key.clone(), ConfigChange::Set(value)));
                let result = target.alter_configs(singleton((resource.clone(), change))).await?.one();
                findings.extend(result.err().map(|error| {
                    Kind::Groups.about(&resource.name, format!("cannot copy the group's {key}: {error}"))
                }));
            } else if current.is_some_and(|current| current.source == ConfigSource::Group) {
                findings.push(
                    Kind::Warning
                        .about(&resource.name, format!("the group has its own {key} only on the target")),
                );
            }
        }
    }
    Ok(findings)
}

/// Checks that the source lists all selected groups. It silently leaves out those that the mirror may not describe.
pub(crate) async fn check_visibility(
    clusters: &Clusters,
    snapshot: &Snapshot,
) -> Result<Option<Finding>, Error> {
    let source = &clusters.admins.source;
    let stores = source.describe_topics([OFFSETS_TOPIC]).await?.successes();
    if stores.values().flat_map(|topic| &topic.partitions).any(|partition| partition.leader.is_none()) {
        return Ok(Some(Kind::Groups.about(
            "groups",
            format!(
                "some cannot be listed, because a partition of the source's {OFFSETS_TOPIC} has no leader"
            ),
        )));
    }

    if !hides_groups(source).await? {
        return Ok(None);
    }

    // With a pattern, the rights probably cover the same groups.
    let has_pattern = !clusters.selection.groups.selects_any_name();
    let kind = if has_pattern && !snapshot.groups.is_empty() { Kind::Warning } else { Kind::Groups };
    let message = format!(
        "the source shows {}, and may hide others; give the mirror Describe on all groups, or name them with --groups",
        snapshot.groups.len()
    );
    Ok(Some(kind.about("groups", message)))
}

/// Returns whether the caller may not list all groups.
///
/// # Errors
/// Fails if the cluster cannot be reached.
pub async fn hides_groups(admin: &Admin) -> Result<bool, Error> {
    if admin.cluster_operations().await.is_ok_and(|operations| operations.contains(&Operation::Describe)) {
        return Ok(false);
    }
    let probe = admin.group_offsets([PROBE_NAME]).await?.one();
    Ok(probe.is_err_and(|error| has_code(&error, ErrorCode::GroupAuthorizationFailed)))
}
