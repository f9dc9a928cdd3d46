//! Copies the committed offsets of consumer groups and the start offsets of share groups.
//!
//! **Invariants:** a copied offset never passes the target's end. A group that has members on the target is left alone.

use std::collections::BTreeMap;

use klamm_client::wire::all;
use klamm_client::{Admin, CommittedOffset, Error, ErrorCode, Offsets, TopicPartition};
use klamm_util::ordered::CollectOrdered;

use crate::clusters::{Bounds, CONCURRENT_ITEMS_MAX, Clusters, now_ms};
use crate::findings::{Finding, Kind};
use crate::heartbeat;

/// A consumer group or a share group.
#[derive(Clone, Debug, Default)]
pub struct Group {
    /// Whether it is a share group.
    pub is_share: bool,
    /// Whether it is in use.
    pub has_members: bool,
    /// The committed offsets, or the start offsets of a share group.
    pub offsets: Offsets,
}

/// The groups of one cluster.
#[derive(Debug, Default)]
pub struct Snapshot {
    /// The snapshot has every commit from before the first of these times, and none from after the second.
    pub(crate) begun_at_ms: i64,
    pub(crate) read_at_ms: i64,
    /// The groups, by ID.
    pub groups: BTreeMap<String, Group>,
    /// The brokers and groups that could not be read.
    pub failures: Vec<Finding>,
    /// Whether one of those failures is for lack of a permission.
    pub is_denied: bool,
}

/// The name and the bounds of each partition's copy, by the partition's name on the source.
pub(crate) type Copies = BTreeMap<TopicPartition, (TopicPartition, Bounds)>;

/// Which of the target's offsets are replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    /// Those that are behind, and those that have been seen to move on the source. Otherwise the group has been consuming on
    /// the target.
    Follow,
    All,
    /// Those that are missing or before the start of the log. They are set to that start, because the group may otherwise begin at the end.
    OnlyMissing,
}

/// Remembers the source's offsets, in order to tell a reset on the source from progress on the target.
#[derive(Default)]
pub(crate) struct GroupCopier {
    seen: BTreeMap<String, Offsets>,
}

/// The state of the groups after their offsets have been copied.
#[derive(Debug, Default)]
pub struct GroupReport {
    /// The number of consumer groups that have offsets in the copied topics.
    pub consumer_count: usize,
    /// The number of such share groups.
    pub share_count: usize,
    /// These have members on the source, or have committed there since the previous call.
    pub reading: Vec<String>,
    /// These have other offsets on the target, which have not been overwritten.
    pub differing: Vec<String>,
    /// The groups that could not be read or written.
    pub failures: Vec<Finding>,
}

impl Snapshot {
    /// Reads the selected groups. `side` names the cluster in messages.
    ///
    /// # Errors
    /// Fails if the cluster cannot be reached.
    pub async fn read(admin: &Admin, side: &str, is_selected: &dyn Fn(&str) -> bool) -> Result<Self, Error> {
        let mut snapshot = Self { begun_at_ms: now_ms(), ..Self::default() };
        for (broker, listed) in admin.list_groups().await?.0 {
            if let Err(error) = &listed {
                let message = format!("cannot list the {side}'s groups: {error}");
                snapshot.failures.push(Kind::Groups.about(format!("broker {broker}"), message));
            }

            for group in listed.into_iter().flatten() {
                if is_selected(&group.group_id)
                    && group.group_id != heartbeat::GROUP
                    && group.protocol_type != "connect"
                {
                    let has_members = !["", "Empty", "Dead"].contains(&group.state.as_str());
                    snapshot.groups.insert(
                        group.group_id,
                        Group {
                            is_share: group.group_type.eq_ignore_ascii_case("share"),
                            has_members,
                            offsets: Offsets::new(),
                        },
                    );
                }
            }
        }

        let ids = |is_share: bool| {
            Vec::from_iter(
                snapshot
                    .groups
                    .iter()
                    .filter(|(_, group)| group.is_share == is_share)
                    .map(|(id, _)| id.clone()),
            )
        };
        let mut results = admin.group_offsets(ids(false)).await?.0;
        for (id, result) in admin.share_group_offsets(ids(true)).await?.0 {
            let starts = result.map(|offsets| {
                offsets
                    .into_iter()
                    .filter_map(|(name, offset)| Some((name, offset.start_offset?.into())))
                    .collect_ordered()
            });
            results.insert(id, starts);
        }

        for (id, result) in results {
            match result {
                Ok(offsets) => snapshot.groups.entry(id).or_default().offsets = offsets,
                Err(error) => {
                    snapshot.groups.remove(&id);
                    snapshot.is_denied |= error.code() == Some(ErrorCode::GROUP_AUTHORIZATION_FAILED);
                    snapshot.failures.push(
                        Kind::Groups
                            .about(id, format!("cannot read the group's offsets on the {side}: {error}")),
                    );
                }
            }
        }

        snapshot.read_at_ms = now_ms();
        Ok(snapshot)
    }

    /// Returns the groups that have an offset in a relevant partition, and that `other` lacks.
    pub(crate) fn absent_from(
        &self,
        other: &Self,
        is_relevant: impl Fn(&TopicPartition) -> bool,
    ) -> Vec<&String> {
        let absent = self
            .groups
            .iter()
            .filter(|(id, group)| !other.groups.contains_key(*id) && group.offsets.keys().any(&is_relevant));
        absent.map(|(id, _)| id).collect()
    }

    pub(crate) async fn of_source(clusters: &Clusters) -> Result<Self, Error> {
        Self::read(&clusters.admins.source, "source", &|id| clusters.selection.groups.contains(id)).await
    }
}

impl Group {
    /// Sets some of the group's offsets on the target.
    ///
    /// # Errors
    /// Fails if any offset is rejected, as it is while the group has members.
    pub async fn write(&self, target: &Admin, id: &str, offsets: Offsets) -> Result<(), Error> {
        let results = if self.is_share {
            target
                .alter_share_group_offsets(
                    id,
                    offsets.into_iter().map(|(name, offset)| (name, offset.offset)).collect_ordered(),
                )
                .await
        } else {
            target.alter_group_offsets(id, offsets).await
        };
        results?.all().map(drop)
    }
}

impl GroupCopier {
    /// Copies the offsets that the groups of `source` have in `copies`. One group's failure does not affect the others.
    pub(crate) async fn copy(
        &mut self,
        target: &Admin,
        source: &Snapshot,
        copies: &Copies,
        mode: Mode,
    ) -> Result<GroupReport, Error> {
        let existing = Snapshot::read(target, "target", &|id| source.groups.contains_key(id)).await?;
        let mut report = GroupReport {
            failures: [&source.failures[..], &existing.failures].concat(),
            ..GroupReport::default()
        };
        let absent = Group::default();
        let mut writes = Vec::new();

        for (id, group) in source
            .groups
            .iter()
            .filter(|(_, group)| group.offsets.keys().any(|name| copies.contains_key(name)))
        {
            *(if group.is_share { &mut report.share_count } else { &mut report.consumer_count }) += 1;
            let previous = self.seen.get(id);
            let has_moved = |(name, offset)| {
                copies.contains_key(name)
                    && previous.is_some_and(|previous| previous.get(name) != Some(offset))
            };
            report
                .reading
                .extend((group.has_members || group.offsets.iter().any(has_moved)).then(|| id.clone()));

            // A group that could not be read may be ahead.
            let Some(copy) = existing.groups.get(id).or(existing.failures.is_empty().then_some(&absent))
            else {
                continue;
            };
            let changes = |mode| changed_offsets(&group.offsets, previous, &copy.offsets, copies, mode);
            let allowed = if copy.has_members { Offsets::new() } else { changes(mode) };
            report.differing.extend((allowed != changes(Mode::All)).then(|| id.clone()));
            writes.push(async move { (id, group, group.write(target, id, allowed).await) });
        }

        for (id, group, result) in all(CONCURRENT_ITEMS_MAX, writes).await {
            match result {
                Ok(()) if mode == Mode::OnlyMissing => {}
                // A reset in a partition that is not being copied must still be recognized later.
                Ok(()) => {
                    self.seen.entry(id.clone()).or_default().extend(
                        group.offsets.clone().into_iter().filter(|(name, _)| copies.contains_key(name)),
                    )
                }
                Err(error) => report.failures.push(
                    Kind::Groups.about(id, format!("cannot set the group's offsets on the target: {error}")),
                ),
            }
        }
        self.seen.retain(|id, _| source.groups.contains_key(id) || !source.failures.is_empty());
        Ok(report)
    }
}

fn changed_offsets(
    source: &Offsets,
    previous: Option<&Offsets>,
    target: &Offsets,
    copies: &Copies,
    mode: Mode,
) -> Offsets {
    let change = |(name, original): (&TopicPartition, &CommittedOffset)| {
        let (target_name, bounds) = copies.get(name)?;
        let offset = original.offset.min(if mode == Mode::OnlyMissing {
            bounds.start.min(bounds.end)
        } else {
            bounds.end
        });
        let metadata = if offset == original.offset { original.metadata.clone() } else { String::new() };

        let has_moved = previous
            .and_then(|previous| previous.get(name))
            .is_some_and(|before| original.offset != before.offset);
        let is_due = match (target.get(target_name), mode) {
            (None, _) => true,
            (Some(copy), Mode::OnlyMissing) => copy.offset < offset,
            (Some(copy), _) if offset < copy.offset => has_moved || mode == Mode::All,
            (Some(copy), _) => offset > copy.offset || metadata != copy.metadata,
        };
        // The source's leader epoch can be higher than the target's. Consumers would then wait for it forever.
        is_due.then(|| (target_name.clone(), CommittedOffset { offset, leader_epoch: None, metadata }))
    };
    source.iter().filter_map(change).collect_ordered()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_offset_stays_within_the_copy_and_goes_back_only_if_the_source_moves() {
        let partition = TopicPartition::new("t", 0);
        let offsets =
            |offset: Option<i64>| Offsets::from_iter(offset.map(|offset| (partition.clone(), offset.into())));
        let copies = [(partition.clone(), (partition.clone(), Bounds { start: 1, end: 10 }))].into();
        let change = |source, previous, target, mode| {
            changed_offsets(&offsets(Some(source)), Some(&offsets(previous)), &offsets(target), &copies, mode)
                .get(&partition)
                .map(|offset| offset.offset)
        };

        assert_eq!(change(5, None, Some(2), Mode::Follow), Some(5));
        assert_eq!(change(15, None, Some(2), Mode::Follow), Some(10));
        assert_eq!(change(5, Some(5), Some(8), Mode::Follow), None);
        assert_eq!(change(5, Some(8), Some(8), Mode::Follow), Some(5));
        assert_eq!(change(5, Some(4), Some(8), Mode::Follow), Some(5));
        assert_eq!(change(5, None, Some(0), Mode::OnlyMissing), Some(1));
        assert_eq!(change(5, None, Some(8), Mode::All), Some(5));
        assert_eq!(change(5, None, None, Mode::OnlyMissing), Some(1));
        assert_eq!(change(5, None, Some(2), Mode::OnlyMissing), None);
    }
}
