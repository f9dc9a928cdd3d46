//! Copies the committed offsets of consumer groups.
//!
//! **Invariants:** a copied offset never passes the target's end. A group that has members on the target is left alone.

use std::collections::{BTreeMap, BTreeSet};

use klamm_client::admin::GroupListing;
use klamm_client::{Admin, CommittedOffset, Error, Offsets, TopicPartition};

use crate::clusters::Clusters;

/// Remembers the source's offsets, in order to tell a reset on the source from progress on the target.
#[derive(Default)]
pub struct GroupCopier {
    seen: BTreeMap<String, Offsets>,
    /// Whether an offset that is ahead on the target is always overwritten.
    always_rewinds: bool,
}

/// The groups that are not ready to switch over.
#[derive(Debug, Default)]
pub struct UnsettledGroups {
    /// These have members on the source, or have committed there since the previous call.
    pub reading: Vec<String>,
    /// These have other offsets on the target, which have not been overwritten.
    pub differing: Vec<String>,
}

impl GroupCopier {
    /// Returns a copier that also moves offsets backwards.
    #[must_use]
    pub fn rewinding() -> Self {
        Self { always_rewinds: true, ..Self::default() }
    }

    /// Copies the offsets in the partitions of `ends`, which are the target's.
    ///
    /// # Errors
    /// Fails if a group's offsets cannot be read or written. The other groups are still copied.
    pub async fn copy(
        &mut self,
        clusters: &Clusters,
        ends: &BTreeMap<TopicPartition, i64>,
    ) -> Result<UnsettledGroups, Error> {
        let mut groups = list(&clusters.source).await?;
        groups.retain(|group| clusters.selection.groups.is_match(&group.group_id));
        let busy: BTreeSet<String> =
            list(&clusters.target).await?.into_iter().filter(has_members).map(|it| it.group_id).collect();
        let ids = || groups.iter().map(|group| &group.group_id);
        let mut originals = clusters.source.group_offsets(ids()).await?.0;
        let mut copies = clusters.target.group_offsets(ids()).await?.0;
        let mut unsettled = UnsettledGroups::default();
        let mut outcome = Ok(());
        for group in &groups {
            let id = &group.group_id;
            let (Some(source), Some(target)) = (originals.remove(id), copies.remove(id)) else { continue };
            let copying = async {
                let mut source = source?;
                let mut target = target?;
                source.retain(|partition, _| ends.contains_key(partition));
                let previous = self.seen.get(id);
                let is_reading = has_members(group) && !source.is_empty()
                    || previous.is_some_and(|previous| *previous != source);
                unsettled.reading.extend(is_reading.then(|| id.clone()));
                let is_reset = |partition: &TopicPartition| {
                    let before = previous.and_then(|previous| previous.get(partition));
                    self.always_rewinds
                        || before.is_some_and(|before| source[partition].offset < before.offset)
                };
                let changes = changed_offsets(&source, &target, &is_reset, ends);
                if !changes.is_empty() && !busy.contains(id) {
                    clusters.target.alter_group_offsets(id, changes.clone()).await?.all()?;
                    target.extend(changes);
                }
                let differs = !changed_offsets(&source, &target, &|_| true, ends).is_empty();
                unsettled.differing.extend(differs.then(|| id.clone()));
                self.seen.insert(id.clone(), source);
                Ok(())
            };
            outcome = copying.await.and(outcome);
        }
        outcome.map(|()| unsettled)
    }
}

/// Returns the groups that can have committed offsets.
async fn list(admin: &Admin) -> Result<Vec<GroupListing>, Error> {
    let groups = admin.list_groups().await?.all()?.into_values().flatten();
    Ok(groups.filter(|group| group.group_type != "share" && group.protocol_type != "connect").collect())
}

fn has_members(group: &GroupListing) -> bool {
    !["", "Empty", "Dead"].contains(&group.state.as_str())
}

/// An offset moves backwards only after a reset on the source. Otherwise the group has been consuming on the target.
fn changed_offsets(
    source: &Offsets,
    target: &Offsets,
    is_reset: &dyn Fn(&TopicPartition) -> bool,
    ends: &BTreeMap<TopicPartition, i64>,
) -> Offsets {
    let mut changes = Offsets::new();
    for (partition, original) in source {
        let offset = original.offset.min(ends[partition]);
        if target
            .get(partition)
            .is_none_or(|copy| offset > copy.offset || offset < copy.offset && is_reset(partition))
        {
            // The source's leader epoch can be higher than the target's. Consumers would then wait for it forever.
            let metadata = if offset == original.offset { original.metadata.clone() } else { String::new() };
            changes.insert(partition.clone(), CommittedOffset { offset, leader_epoch: None, metadata });
        }
    }
    changes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_offset_stays_within_the_copy_and_goes_back_only_after_a_reset() {
        let partition = TopicPartition::new("t", 0);
        let offsets = |offset: i64| Offsets::from([(partition.clone(), offset.into())]);
        let change = |(source, target, is_reset)| {
            let changes = changed_offsets(
                &offsets(source),
                &offsets(target),
                &|_| is_reset,
                &[(partition.clone(), 10)].into(),
            );
            changes.get(&partition).map(|it| it.offset)
        };
        assert_eq!(
            [(5, 2, false), (15, 2, false), (5, 8, false), (3, 5, true)].map(change),
            [Some(5), Some(10), None, Some(3)]
        );
    }
}
