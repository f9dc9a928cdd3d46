//! Applies the commits and the queues' progress that one round has fetched. This module does no I/O.

use std::collections::BTreeMap;

use klamm_admin::groups::GroupProgress;
use klamm_client::admin::{GroupListing, ListedOffset};
use klamm_client::{Offsets, TopicPartition};

use super::commit_log::Commits;
use crate::lag::cluster::ClusterLag;

/// The group data that one round has fetched.
pub(super) struct FetchedGroups {
    pub(super) listed: BTreeMap<String, GroupListing>,
    /// Whether every broker that coordinates a group has responded.
    pub(super) is_list_complete: bool,
    pub(super) offsets: BTreeMap<String, Offsets>,
    pub(super) queues: BTreeMap<String, GroupProgress>,
    pub(super) commits: Option<Commits>,
}

impl FetchedGroups {
    /// Detects share groups that have lost their delivery state.
    ///
    /// A share partition has no start offset until a member first fetches a record from it. Its state is lost if it had one
    /// before, or if it still has none after records have arrived for the members.
    pub(super) fn check_share_state(
        &self,
        lag: &mut ClusterLag,
        ends: &BTreeMap<TopicPartition, Option<ListedOffset>>,
        now: i64,
    ) {
        let timing = lag.timing;
        for (name, listing) in self.listed.iter().filter(|(_, listing)| listing.group_type == "share") {
            let group = lag.groups.entry(name.clone()).or_default();
            let Some(partitions) = self.queues.get(name) else {
                group.handle_share_state(now, true, timing);
                continue;
            };

            let unstarted = partitions.iter().filter(|(_, progress)| progress.is_none());
            let unstarted = unstarted.map(|(partition, _)| {
                (partition, ends.get(partition).copied().flatten().map(|end| end.offset))
            });
            let is_missing = group.handle_unstarted(&Vec::from_iter(unstarted), listing.state != "Empty");
            group.handle_share_state(now, is_missing, timing);
        }
    }

    /// Derives offsets for queues, which do not commit any. `starts` and `ends` are those of this round, which are not in `lag` yet.
    pub(super) fn derive_share_offsets(
        &mut self,
        lag: &mut ClusterLag,
        starts: &BTreeMap<TopicPartition, i64>,
        ends: &BTreeMap<TopicPartition, Option<ListedOffset>>,
    ) {
        for (name, partitions) in &self.queues {
            let offsets = self.offsets.entry(name.clone()).or_default();
            for (partition, progress) in partitions {
                let Some(progress) = progress else { continue };
                let known = lag.end_offsets(partition).and_then(|known| known.bounds());
                let group = lag.groups.entry(name.clone()).or_default();
                let before = group
                    .pairs
                    .get(&(partition.topic.clone(), partition.partition))
                    .map(|pair| pair.last().offset);
                let Some(Some(ListedOffset { offset: end, .. })) = ends.get(partition).copied() else {
                    offsets.insert(partition.clone(), before.unwrap_or(progress.offset).into());
                    continue;
                };

                let start = starts.get(partition).copied().or(known.as_ref().map(|log| log.start));
                let log = start.unwrap_or(0).min(end)..end;
                // No consumer could take a record that is waiting for a retry.
                let due_count = (progress.lag(&log) - progress.waiting(&log)).max(0);
                group.has_retries |= progress.waiting(&log) > 0;

                // With a list of the finished records, the count belongs to this very end offset.
                let earlier_end =
                    progress.finished_count(None).map_or(known.map(|log| log.end), |_| Some(end));
                let position = share_position(progress.offset, due_count, earlier_end, end, before);
                offsets.insert(partition.clone(), position.into());
            }
        }
    }

    pub(super) fn apply(self, lag: &mut ClusterLag, now: i64, ahead_ms: i64) {
        // A coordinator that has just moved may briefly omit a group.
        let timing = lag.timing;
        lag.groups.retain(|name, group| {
            self.listed.contains_key(name)
                || !self.is_list_complete
                || now - group.seen_at <= 2 * timing.interval_ms
        });

        for (name, listing) in self.listed {
            let offsets = self.offsets.get(&name);
            let group = lag.groups.entry(name).or_default();
            group.is_simple = listing.protocol_type.is_empty();
            if offsets.is_some() || self.commits.is_some() && group.seen_at == lag.time {
                group.seen_at = now;
            }
            group.pairs.retain(|(topic, partition), pair| {
                pair.is_uncommitted
                    || offsets.is_none_or(|offsets| {
                        offsets.contains_key(&TopicPartition { topic: topic.clone(), partition: *partition })
                    })
            });
        }

        // A pair accepts one offset per round. The log was read last, so apply its commits first to give them
        // precedence.
        let Commits { is_backfill, commits } = self.commits.unwrap_or_default();
        if !is_backfill {
            for (name, partition, commit) in &commits {
                if let Some(offset) = commit.offset {
                    lag.handle_offset(now, name, partition, offset, true);
                }
            }
        }
        for (name, offsets) in &self.offsets {
            for (partition, committed) in offsets {
                if let Some(pair) = lag.handle_offset(now, name, partition, committed.offset, false) {
                    let queue =
                        self.queues.get(name).and_then(|partitions| partitions.get(partition)?.clone());
                    pair.queue = queue.map(Box::new);
                }
            }
        }

        for (name, topic_partition, commit) in commits {
            let Some(group) = lag.groups.get_mut(&name) else { continue };
            let key = (topic_partition.topic, topic_partition.partition);
            match (commit.offset, group.pairs.get_mut(&key)) {
                (None, _) if !is_backfill => {
                    group.pairs.remove(&key);
                }
                (_, Some(pair)) if is_backfill => {
                    let (length_ms, ended_at) = commit.pause;
                    pair.record_pause(length_ms, now.min(ended_at.saturating_add(ahead_ms)).max(0));
                }
                _ => {}
            }
        }
    }
}

/// Returns the equivalent of a committed offset for a share partition: the end offset minus `due_count`.
///
/// The broker counted at some time between the observations of `earlier_end` and `end`, so the result stays at
/// `before` as far as they allow. The start offset alone is not enough, because Kafka's start offset trails
/// by one write even when every record has been acknowledged.
fn share_position(
    start: i64,
    due_count: i64,
    earlier_end: Option<i64>,
    end: i64,
    before: Option<i64>,
) -> i64 {
    let highest = end - due_count;
    let lowest = earlier_end.map(|earlier| earlier - due_count);
    [lowest, before.min(Some(highest))].into_iter().flatten().fold(start, i64::max)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn share_position_follows_the_lag_and_moves_back_only_on_a_reset() {
        let position = |start, due_count, [earlier_end, end]: [i64; 2], before| {
            share_position(start, due_count, Some(earlier_end), end, Some(before))
        };
        assert_eq!(
            [position(3, 0, [8, 8], 3), position(3, 1, [8, 9], 8), position(0, 9, [9, 9], 8)],
            [8, 8, 0]
        );
    }
}
