//! Rolls stopped copies back to a [point](crate::points), so that a failover leaves no transaction in part.
//!
//! Transactions overlap, so a truncation is not enough. Suppose that A was open at the point, and that B was committed:
//!
//! ```text
//! 0: record of A    1: record of B    2: marker of B    | point |    3: marker of A
//! ```
//!
//! The log is truncated to 0, and B's record is appended again at its offset. It is first saved in a topic of its own, and
//! only then does the link change to `rewinding`, with a note that names the point. An interrupted rollback can therefore be
//! repeated.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use klamm_client::wire::try_all;
use klamm_client::wire::{MirroredDeletion, RawFetch};
use klamm_client::{Admin, Error, Offsets, TopicPartition};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::mirror_link::{LinkState, MirrorLink};
use klamm_protocol::records::{BatchBuilder, MIRRORED_BATCHES_MAX, Scratch};
use klamm_util::ordered::{CollectOrdered, singleton};

use crate::batches::{batches, stamp_of};
use crate::clusters::{Bounds, CONCURRENT_ITEMS_MAX, bounds, fetch, has_code, now_ms};
use crate::groups::Snapshot;
use crate::heartbeat::Heartbeats;
use crate::layout::Topic;
use crate::links::{adding, in_state, set_link, wait_for_leaders};
use crate::notes::Note;
use crate::own_topics;
use crate::points::{AGE_MS_MAX, PartitionPoint, Point};
use crate::rewrite::{Position, Rewriter};
use crate::truncation::APPEND_WAIT_MS;

/// Has the batches that are appended again, until the rollback has finished.
const SAVED_TOPIC: &str = "__klamm_mirror_rollback";
/// This many notes fit in a setting, beside the others.
const EMPTIED_NOTES_MAX: usize = 500;
/// A truncation changes the leader epoch, so the next request can fail.
const ATTEMPTS_MAX: u32 = 5;
const RETRY_PAUSE: Duration = Duration::from_millis(300);

/// What a failover does with the transactions that a copy may have only in part.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PartialTransactions {
    /// Rolls back to a recent point, and refuses if there is none.
    #[default]
    DropIfRecent,
    /// Rolls back to a point of any age.
    Drop,
    /// Removes nothing.
    Keep,
}

/// The rollback of some topics.
#[derive(Default)]
pub(crate) struct Rollback {
    points: Vec<Point>,
    /// The index of each topic's point. A topic without transactions has one only for its groups.
    point_indexes: BTreeMap<String, usize>,
    /// The partitions of the topics with transactions.
    pub partitions: BTreeMap<TopicPartition, PartitionRollback>,
}

pub(crate) struct PartitionRollback {
    pub at_ms: i64,
    point: PartitionPoint,
    log: Bounds,
}

/// The batches that each partition keeps after its truncation, by the offset at which each part ends.
type Saved = BTreeMap<TopicPartition, BTreeMap<i64, Bytes>>;

impl Rollback {
    /// Finds the point of each topic, and changes nothing.
    pub(crate) async fn plan(
        target: &Admin,
        topics: &[Topic],
        heartbeats: &Heartbeats,
        choice: PartialTransactions,
    ) -> Result<Self, Error> {
        let topics = Vec::from_iter(topics.iter().filter(|topic| topic.state() != Some(LinkState::Promoted)));
        let beats = |topic: &Topic| Vec::from_iter(names(topic).filter_map(|name| heartbeats.get(&name)));
        // The mirror of release 0.3.0 leaves no note.
        let has_transactions = |topic: &Topic| {
            topic.has_unsettled_transactions()
                || beats(topic).iter().any(|heartbeat| heartbeat.has_transactions)
        };
        let due = Vec::from_iter(topics.iter().filter(|topic| {
            topic.rolled_back_to().is_some() || choice != PartialTransactions::Keep && has_transactions(topic)
        }));
        if due.is_empty() {
            return Ok(Self::default());
        }

        let pinned = Vec::from_iter(topics.iter().filter_map(|topic| topic.rolled_back_to()));
        let mut rollback = Self { points: Point::read(target, &pinned).await?, ..Self::default() };
        for topic in &topics {
            let is_suitable = |point: &Point| match topic.rolled_back_to() {
                Some(at_ms) => point.at_ms == at_ms,
                None => point.covers(topic),
            };
            let suitable = rollback.points.iter().enumerate().filter(|(_, point)| is_suitable(point));
            let best = suitable.max_by_key(|(_, point)| {
                (pinned.contains(&point.at_ms), point.topics.contains_key(&topic.name), point.at_ms)
            });
            rollback.point_indexes.extend(best.map(|(index, _)| (topic.name.clone(), index)));
        }

        // An outdated point's groups may need input that the source has deleted since, also in topics without transactions.
        for topic in topics.iter().filter(|_| pinned.is_empty()) {
            let point = rollback.point_indexes.get(&topic.name).map(|index| &rollback.points[*index]);
            if let Some(point) = point.filter(|point| point.is_outdated) {
                check_input(target, topic, point).await?;
            }
        }

        for topic in due {
            let is_begun = topic.rolled_back_to().is_some();
            let complete_at_ms = beats(topic).iter().filter_map(|heartbeat| heartbeat.complete_at_ms).max();
            let checks_age = choice == PartialTransactions::DropIfRecent && pinned.is_empty();
            rollback.add(target, topic, checks_age.then_some(complete_at_ms.unwrap_or(0))).await.map_err(
                |cause| {
                    let advice = if is_begun {
                        "its rollback has begun, so run the command again when that is fixed"
                    } else {
                        "to promote the copies as they are, add --partial-transactions keep"
                    };
                    Error::Invalid(format!(
                        "{} may have only a part of some transactions, and {cause}; {advice}",
                        topic.name
                    ))
                },
            )?;
        }
        Ok(rollback)
    }

    /// With `complete_at_ms`, this refuses a point that is much older.
    async fn add(
        &mut self,
        target: &Admin,
        topic: &Topic,
        complete_at_ms: Option<i64>,
    ) -> Result<(), String> {
        let index = self
            .point_indexes
            .get(&topic.name)
            .ok_or("the mirror has recorded no state in which all are whole")?;
        let whole @ Point { at_ms, is_outdated, .. } = &self.points[*index];
        if let Some(leaderless) = topic.partitions.iter().find(|partition| partition.leader.is_none()) {
            return Err(format!("its partition {} has no leader", leaderless.partition));
        }

        for (name, log) in bounds(target, names(topic).collect()).await {
            let log = log.map_err(|error| format!("{name} cannot be read: {error}"))?;
            let point = whole.partition(&name);
            if topic.rolled_back_to().is_none() && !has_state(topic, whole, &name, log) {
                return Err(format!("{name} no longer has the last state in which all were whole"));
            }

            let partition = PartitionRollback { at_ms: *at_ms, point, log };
            let age_ms = complete_at_ms.map_or(0, |complete_at_ms| complete_at_ms - at_ms);
            if complete_at_ms.is_some() && (*is_outdated || age_ms > AGE_MS_MAX) && partition.is_needed() {
                return Err("the last state in which all were whole is over a minute older than the copy; \
                    --partial-transactions drop removes the later records"
                    .to_owned());
            }
            self.partitions.insert(name, partition);
        }
        Ok(())
    }

    /// Leaves each of the stopped `topics` at its point, and stopped again.
    pub(crate) async fn apply(&self, target: &Admin, topics: &mut [Topic]) -> Result<(), Error> {
        let mut saved = Saved::new();
        if topics
            .iter()
            .any(|topic| topic.state() == Some(LinkState::Rewinding) && topic.rolled_back_to().is_some())
        {
            self.read_saved(target, &mut saved).await?;
        }

        for topic in topics {
            let partitions =
                Vec::from_iter(names(topic).filter_map(|name| self.partitions.get_key_value(&name)));
            let is_rewinding = topic.state() == Some(LinkState::Rewinding);
            if partitions.is_empty() || topic.rolled_back_to().is_some() && !is_rewinding {
                continue;
            }

            let mut link = topic.link.clone().expect("a copy has a link");
            if !is_rewinding {
                link = self.begin(target, topic, &partitions, &mut saved).await?;
            }
            let changed = Vec::from_iter(partitions.iter().filter(|(name, _)| saved.contains_key(name)));
            let epochs = changed.iter().map(|(name, _)| (TopicPartition::clone(name), link.epoch));
            wait_for_leaders(target, epochs.collect_ordered(), LinkState::Rewinding).await;
            if let Some((name, _)) =
                partitions.iter().find(|(name, plan)| plan.is_needed() && !saved.contains_key(name))
            {
                return Err(Error::Invalid(format!("{SAVED_TOPIC} lacks the records of {name}")));
            }

            let rewrites =
                changed.into_iter().map(|(name, plan)| plan.rewrite(target, name, &link, &saved[*name]));
            try_all(CONCURRENT_ITEMS_MAX, rewrites).await?;
            let stopped = in_state(&link, LinkState::Stopped, link.offsets.clone());
            set_link(target, &topic.name, &stopped, BTreeMap::new()).await?;
            topic.link = Some(stopped);
        }

        if self.partitions.is_empty() {
            return Ok(());
        }
        match target.delete_topics([SAVED_TOPIC]).await?.one() {
            Err(error) if !has_code(&error, ErrorCode::UnknownTopicOrPartition) => Err(error),
            _ => Ok(()),
        }
    }

    /// Saves what the partitions keep, and returns the link that allows their truncation.
    async fn begin(
        &self,
        target: &Admin,
        topic: &Topic,
        partitions: &[(&TopicPartition, &PartitionRollback)],
        saved: &mut Saved,
    ) -> Result<MirrorLink, Error> {
        let mut notes = vec![Note::RolledBack(partitions[0].1.at_ms)];
        for (name, plan) in partitions.iter().filter(|(_, plan)| plan.is_needed()) {
            saved.insert(TopicPartition::clone(name), plan.save(target, name).await?);
            let emptied = plan.point.uncommitted.first_from(0);
            notes.extend(emptied.map(|offset| Note::Emptied { partition: name.partition, offset }));
        }
        notes.truncate(EMPTIED_NOTES_MAX);

        let earlier = topic.link.as_ref().expect("a copy has a link");
        let offsets = partitions.iter().map(|(_, plan)| plan.point.first_removed()).collect();
        let link =
            MirrorLink { epoch: earlier.epoch + 1, ..in_state(earlier, LinkState::Rewinding, offsets) };
        set_link(target, &topic.name, &link, adding(&notes)).await?;
        Ok(link)
    }

    /// A partition counts only if all its parts are there.
    async fn read_saved(&self, target: &Admin, saved: &mut Saved) -> Result<(), Error> {
        let add = |key: &[u8], value: Option<&[u8]>| {
            let Ok((at_ms, topic, index, end)) = serde_json::from_slice::<(i64, String, i32, i64)>(key)
            else {
                return;
            };
            let name = TopicPartition::new(&topic, index);
            if self.partitions.get(&name).is_some_and(|plan| plan.at_ms == at_ms) {
                saved.entry(name).or_default().insert(end, Bytes::copy_from_slice(value.unwrap_or_default()));
            }
        };
        own_topics::read(target, SAVED_TOPIC, add).await?;
        saved.retain(|name, parts| parts.contains_key(&self.partitions[name].end()));
        Ok(())
    }

    /// Gives the groups the offsets that they had at the point. Returns those that have members on the target, and keep theirs.
    pub(crate) async fn move_groups(&self, target: &Admin) -> Result<Vec<String>, Error> {
        let mut busy = Vec::new();
        if self.partitions.is_empty() {
            return Ok(busy);
        }

        let existing = Snapshot::read(target, "target", &|_| true).await?;
        for (index, point) in self.points.iter().enumerate() {
            let ids: BTreeSet<_> = point.groups.keys().chain(existing.groups.keys()).collect_ordered();
            for id in ids {
                let group = existing.groups.get(id).cloned().unwrap_or_default();
                // The mirror has gone past an outdated point, so a position that it lacks may be that of removed output.
                let later = group.offsets.keys().filter(|_| point.is_outdated && !group.is_share);
                let mut offsets: Offsets =
                    later.map(|name| (name.clone(), point.partition(name).start.into())).collect_ordered();
                offsets.extend(point.offsets_of(id));
                offsets.retain(|name, offset| {
                    self.point_indexes.get(&*name.topic) == Some(&index)
                        && group.offsets.get(name) != Some(offset)
                });
                if group.has_members || group.is_share {
                    busy.extend((!offsets.is_empty()).then(|| id.clone()));
                } else {
                    group.write(target, id, offsets).await?;
                }
            }
        }
        Ok(busy)
    }
}

impl PartitionRollback {
    /// Returns where the log ends afterwards.
    pub(crate) fn end(&self) -> i64 {
        self.point.end.max(self.log.start)
    }

    /// Returns the number of offsets that are removed or emptied.
    pub(crate) fn removed_count(&self) -> i64 {
        (self.log.end - self.end()).max(0) + self.point.uncommitted.count()
    }

    fn is_needed(&self) -> bool {
        self.removed_count() > 0 || self.log.end < self.end()
    }

    async fn save(&self, target: &Admin, name: &TopicPartition) -> Result<BTreeMap<i64, Bytes>, Error> {
        let mut parts = BTreeMap::new();
        // The last batch is appended again in any case, because its acknowledgement shows that the followers have truncated too.
        let mut next = self.point.first_removed().min(self.end() - 1).max(self.log.start);
        while !parts.contains_key(&self.end()) {
            let mut kept = Vec::new();
            if next < self.end() {
                for batch in batches(&fetch(target, name, next, false).await?.bytes) {
                    next = batch.header.next_offset().0;
                    // A batch with a producer is from the time when this cluster was the source, and must stay as it is.
                    if next <= self.end()
                        && !batch.header.has_producer_id()
                        && !self.point.uncommitted.contains(&batch)
                    {
                        kept.extend_from_slice(batch.bytes);
                    }
                }
            }

            let end = next.min(self.end());
            let key = serde_json::json!([self.at_ms, &*name.topic, name.partition, end]).to_string();
            let mut batch = BatchBuilder::new();
            batch.push(now_ms(), Some(key.as_bytes()), Some(&kept), &[]);
            own_topics::append(target, SAVED_TOPIC, batch.build()).await?;
            parts.insert(end, kept.into());
        }
        Ok(parts)
    }

    async fn rewrite(
        &self,
        target: &Admin,
        name: &TopicPartition,
        link: &MirrorLink,
        parts: &BTreeMap<i64, Bytes>,
    ) -> Result<(), Error> {
        for _ in 1..ATTEMPTS_MAX {
            if self.try_rewrite(target, name, link, parts).await.is_ok() {
                return Ok(());
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        let outcome = self.try_rewrite(target, name, link, parts).await;
        outcome.map_err(|error| Error::Invalid(format!("cannot roll {name} back: {error}")))
    }

    async fn try_rewrite(
        &self,
        target: &Admin,
        name: &TopicPartition,
        link: &MirrorLink,
        parts: &BTreeMap<i64, Bytes>,
    ) -> Result<(), Error> {
        let first_saved =
            parts.values().find_map(|bytes| Some(batches(bytes).next()?.header.last_offset().0));
        let first = self.point.first_removed().max(self.log.start).min(first_saved.unwrap_or(i64::MAX));
        let removal = singleton((name.clone(), (link.epoch, MirroredDeletion::From(first))));
        let end = target.delete_mirrored(removal).await?.one()?;

        let mut scratch = Scratch::new();
        let mut rewriter = Rewriter {
            batches_max: MIRRORED_BATCHES_MAX,
            ..Rewriter::unlimited(stamp_of(link.source_topic), &mut scratch)
        };
        let mut position = Position { end, next: end };
        // The last, empty part uses up the remaining offsets.
        for bytes in parts.values().cloned().map(Some).chain([None]) {
            position.next = if bytes.is_some() { position.next } else { self.end() };
            let part =
                RawFetch { bytes: bytes.unwrap_or_default(), stable_end: self.end(), ..RawFetch::default() };
            loop {
                let rewritten =
                    rewriter.rewrite(&part, position).map_err(|error| Error::Invalid(error.to_string()))?;
                position = rewritten.position;
                if rewritten.batch_count == 0 {
                    break;
                }
                let request = singleton((name.clone(), (link.epoch, rewritten.bytes.into())));
                target.append_mirrored(request, APPEND_WAIT_MS).await?.one()?;
            }
        }
        Ok(())
    }
}

/// Returns whether a partition still has the records of a point, and compaction has not replaced any with later ones.
fn has_state(topic: &Topic, point: &Point, name: &TopicPartition, log: Bounds) -> bool {
    let point = point.partition(name);
    let mut settled = topic.notes.iter().filter_map(|note| match note {
        Note::Settled(offsets) => offsets.get(name.partition as usize),
        _ => None,
    });
    log.end >= point.end && settled.all(|offset| *offset <= point.first_removed())
}

/// Fails if a topic has lost records that a group would have to read again after a rollback.
async fn check_input(target: &Admin, topic: &Topic, point: &Point) -> Result<(), Error> {
    let positions = Vec::from_iter(point.groups.keys().map(|id| point.offsets_of(id)));
    for (name, log) in bounds(target, names(topic).collect()).await {
        let needed = positions.iter().filter_map(|offsets| Some(offsets.get(&name)?.offset)).min();
        if needed.unwrap_or(0).max(point.partition(&name).start) < log?.start {
            return Err(Error::Invalid(format!(
                "{name} has deleted records since the last state in which all transactions were whole, so they could not be \
                 processed again; to promote the copies as they are, add --partial-transactions keep"
            )));
        }
    }
    Ok(())
}

fn names(topic: &Topic) -> impl Iterator<Item = TopicPartition> {
    topic.partitions.iter().map(|partition| TopicPartition::new(&topic.name, partition.partition))
}
