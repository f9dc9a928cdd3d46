//! Fetches and sets the progress of consumer groups and queues.

use std::collections::BTreeMap;

use futures_util::future::BoxFuture;
use klamm_client::admin::{AdminResults, GroupDescription};
use klamm_client::{Admin, Error, TopicPartition};
use klamm_util::ordered::CollectOrdered;

use crate::progress::Progress;

/// A group's partitions. One has no progress if the group has neither committed nor started in it.
pub type GroupProgress = BTreeMap<TopicPartition, Option<Progress>>;

/// Returns whether a group is a queue.
#[must_use]
pub fn is_share(group: &GroupDescription) -> bool {
    group.group_type == "share"
}

/// Explains a negative lag.
#[must_use]
pub fn describe_beyond_end(committed: i64, end: i64) -> String {
    format!(
        "the committed offset {committed} is beyond the end offset {end}, so the group can skip the next {} records; \
         reset its offsets",
        committed.abs_diff(end)
    )
}

/// Fetches the progress of consumer groups, or of queues if `is_share` is set.
///
/// # Errors
/// Fails if no coordinator can be reached.
pub fn fetch_progress(
    admin: &Admin,
    groups: Vec<String>,
    is_share: bool,
) -> BoxFuture<'_, Result<AdminResults<String, GroupProgress>, Error>> {
    Box::pin(async move {
        let mut results = BTreeMap::new();
        if is_share {
            for (group, states) in admin.share_group_states(groups).await? {
                let convert =
                    |(partition, (state, finished))| (partition, Progress::of_queue(state, finished));
                results.insert(group, states.map(|states| states.into_iter().map(convert).collect_ordered()));
            }
        } else {
            for (group, commits) in admin.group_offsets(groups).await? {
                let progress = commits.map(|commits| {
                    let commits = commits.into_iter();
                    commits
                        .map(|(partition, commit)| (partition, Some(Progress::committed(commit.offset))))
                        .collect_ordered()
                });
                results.insert(group, progress);
            }
        }
        Ok(AdminResults(results))
    })
}

/// Adds the partitions that are assigned to a member, but have no progress yet.
pub fn add_assigned(progress: &mut GroupProgress, group: &GroupDescription) {
    for partition in group.members.iter().flat_map(|member| &member.assignment) {
        progress.entry(partition.clone()).or_default();
    }
}

/// Returns the committed offsets of a consumer group, or the start offsets of a queue.
#[must_use]
pub fn offsets_of(progress: &GroupProgress) -> BTreeMap<TopicPartition, i64> {
    let offsets =
        progress.iter().filter_map(|(partition, known)| Some((partition.clone(), known.as_ref()?.offset)));
    offsets.collect_ordered()
}

/// Moves a group that has no members.
///
/// # Errors
/// Fails if the group's coordinator refuses or cannot be reached.
pub async fn set_positions(
    admin: &Admin,
    group: &str,
    is_share: bool,
    positions: BTreeMap<TopicPartition, i64>,
) -> Result<AdminResults<TopicPartition, ()>, Error> {
    if is_share {
        return admin.alter_share_group_offsets(group, positions).await;
    }
    let commits = positions.into_iter().map(|(partition, offset)| (partition, offset.into()));
    admin.alter_group_offsets(group, commits.collect_ordered()).await
}
