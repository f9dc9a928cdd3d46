//! Makes copies writable. This needs only the target.
//!
//! A topic is first stopped, so that its end offsets stand still, and then promoted with those offsets in its link. An interrupted
//! promotion can be repeated. In between, a failover [rolls back](crate::rollback) the topics that have transactions.

use std::collections::BTreeMap;

use klamm_client::wire::all;
use klamm_client::{Admin, Error, TopicPartition};
use klamm_protocol::mirror_link::{LinkState, MirrorLink};
use klamm_util::ordered::CollectOrdered;
use klamm_util::sort::SharedSort;

use crate::clusters::CONCURRENT_ITEMS_MAX;
use crate::findings::{Finding, Kind};
use crate::groups::Snapshot;
use crate::heartbeat::{self, Heartbeat, Heartbeats};
use crate::layout::Topic;
use crate::links::{adding, in_state, set_link, wait_for_leaders};
use crate::notes::Note;
use crate::options::NameFilter;
use crate::rollback::{PartialTransactions, Rollback};
use crate::topics::explain;

/// The copies on a target.
pub struct Standby {
    target: Admin,
    /// Each has a link.
    topics: Vec<Topic>,
    heartbeats: Heartbeats,
    omissions: Vec<Finding>,
    rollback: Rollback,
}

/// How far a partition has been copied, as far as the target knows.
#[derive(Clone, Debug)]
pub struct CopyPosition {
    /// The partition on the target.
    pub partition: TopicPartition,
    /// The first offset that was not copied, unless the partition is unavailable.
    pub end: Option<i64>,
    /// The number of copied offsets that a failover removes to keep transactions whole.
    pub removed_count: i64,
    /// The source's end when the mirror last reported it.
    pub source_end: Option<i64>,
    /// The copy has every record that the source had at this time.
    pub complete_at_ms: Option<i64>,
    /// The copied group offsets include every commit from before this time.
    pub groups_at_ms: Option<i64>,
}

impl Standby {
    /// Finds the copies among `names`, including those that have been promoted.
    ///
    /// # Errors
    /// Fails if the target cannot be reached.
    pub async fn read(target: Admin, names: &NameFilter) -> Result<Self, Error> {
        let listed = target
            .list_topics()
            .await?
            .into_values()
            .filter(|topic| !topic.name.starts_with("__") && names.contains(&topic.name));
        // A failover must not open a topic that a restore has only begun.
        let is_mirrored = |link: &MirrorLink| !link.is_restore();

        let mut topics = Vec::new();
        let mut omissions = Vec::new();
        for (name, topic) in Topic::read_all(&target, listed.collect()).await? {
            match topic {
                Ok(topic) => topics.extend(topic.link.as_ref().is_some_and(is_mirrored).then_some(topic)),
                Err(error) => omissions
                    .push(Kind::Stopped.about(name, format!("cannot tell whether it is a copy: {error}"))),
            }
        }

        for topic in topics.iter().filter(|topic| topic.has_schedule()) {
            let loss =
                names.missing_schedule(&topic.name, &|name| topics.iter().any(|other| other.name == name));
            omissions.extend(loss.map(|loss| Kind::Gaps.about(&topic.name, loss)));
        }
        Ok(Self { omissions, ..Self::of(target, topics).await })
    }

    pub(crate) async fn of(target: Admin, topics: Vec<Topic>) -> Self {
        Self {
            heartbeats: heartbeat::read(&target).await.unwrap_or_default(),
            target,
            topics,
            omissions: Vec::new(),
            rollback: Rollback::default(),
        }
    }

    /// Returns the names of the copies that are still read-only.
    #[must_use]
    pub fn read_only(&self) -> Vec<String> {
        self.topics
            .iter()
            .filter(|topic| topic.state() != Some(LinkState::Promoted))
            .map(|topic| topic.name.clone())
            .collect()
    }

    /// Returns what is known to be wrong with the copies.
    #[must_use]
    pub fn findings(&self) -> Vec<Finding> {
        let mut findings = self.omissions.clone();
        for topic in &self.topics {
            findings.extend(topic.losses());
            findings.extend(topic.notes.iter().filter_map(|note| match note {
                Note::Unchecked { .. } | Note::UncheckedTopic => {
                    Some(Kind::Warning.about(&topic.name, "it may have keys that the source has deleted"))
                }
                Note::Diverged { partition } => Some(Kind::Gaps.about(
                    TopicPartition::new(&topic.name, *partition),
                    "it differed from the source, and was no longer copied",
                )),
                _ => None,
            }));
            if topic.state() == Some(LinkState::Rewinding) && topic.rolled_back_to().is_none() {
                findings.push(Kind::Gaps.about(
                    &topic.name,
                    "its truncation was interrupted, which can leave hanging transactions",
                ));
            }
        }

        findings.extend(
            self.heartbeats
                .values()
                .filter_map(Heartbeat::other_finding)
                .map(|finding| Finding { kind: Kind::Warning, ..finding }),
        );

        findings.shared_sort();
        findings.dedup();
        findings
    }

    /// Returns each partition's position.
    pub async fn positions(&self) -> Vec<CopyPosition> {
        let ends = self.log_ends(self.led(|state| state != LinkState::Promoted)).await;
        let position = |topic: &Topic, index: i32| {
            let partition = TopicPartition::new(&topic.name, index);
            let rollback = self.rollback.partitions.get(&partition);
            let end = if topic.state() == Some(LinkState::Promoted) {
                topic.link_offset(index)
            } else {
                rollback.map(|rollback| rollback.end()).or(ends.get(&partition).copied())
            };
            let heartbeat = self
                .heartbeats
                .get(&partition)
                .filter(|heartbeat| heartbeat.epoch == topic.epoch() || rollback.is_some())
                .cloned()
                .unwrap_or_default();

            let point_ms = rollback.map(|rollback| rollback.at_ms);
            CopyPosition {
                source_end: heartbeat.source_end.map(|source_end| source_end.max(end.unwrap_or(0))),
                removed_count: rollback.map_or(0, |rollback| rollback.removed_count()),
                complete_at_ms: point_ms
                    .or(heartbeat.complete_at_ms.filter(|_| end >= Some(heartbeat.target_end))),
                groups_at_ms: point_ms.or(heartbeat.groups_at_ms),
                partition,
                end,
            }
        };

        self.topics
            .iter()
            .flat_map(|topic| topic.partitions.iter().map(|partition| position(topic, partition.partition)))
            .collect()
    }

    /// Finds out what a failover removes to keep transactions whole, for [`Standby::positions`].
    ///
    /// # Errors
    /// Fails if they cannot be kept whole, or only at a cost that the operator has not chosen.
    pub async fn plan(&mut self, choice: PartialTransactions) -> Result<(), Error> {
        self.rollback = Rollback::plan(&self.target, &self.topics, &self.heartbeats, choice).await?;
        Ok(())
    }

    /// Fences the mirror and promotes the copies. Returns the topics and partitions that are not writable afterwards.
    ///
    /// # Errors
    /// Fails like [`Standby::plan`], or if the rollback fails. No topic has then been promoted.
    pub async fn fail_over(&mut self, choice: PartialTransactions) -> Result<Vec<Finding>, Error> {
        let mut failures = self.stop().await;
        wait_for_leaders(&self.target, self.led(|state| state == LinkState::Stopped), LinkState::Stopped)
            .await;

        // The mirror may have copied a topic's first transaction just before it was fenced.
        let described =
            self.target.describe_topics(self.topics.iter().map(|topic| &topic.name)).await?.successes();
        let mut current = Topic::read_all(&self.target, described.into_values().collect()).await?;
        for topic in &mut self.topics {
            topic
                .notes
                .extend(current.remove(&topic.name).into_iter().flatten().flat_map(|current| current.notes));
        }

        self.plan(choice).await?;
        if let Some(failure) = failures.first().filter(|_| !self.rollback.partitions.is_empty()) {
            return Err(Error::Invalid(failure.to_string()));
        }
        self.rollback.apply(&self.target, &mut self.topics).await?;

        // The brokers accept the mirror's offsets until the promotion, so a late write is corrected after it.
        self.rollback.move_groups(&self.target).await?;
        failures.extend(self.promote_stopped(&[]).await);
        for id in self.rollback.move_groups(&self.target).await? {
            failures.push(
                Kind::Warning.about(id, "the group has members on the target, so it keeps its offsets"),
            );
        }
        Ok(failures)
    }

    /// Promotes copies that lack nothing of an idle source, and notes that for the topics in `complete`.
    pub(crate) async fn promote(&mut self, complete: &[String]) -> Vec<Finding> {
        [self.stop().await, self.promote_stopped(complete).await].concat()
    }

    /// Leaves an interrupted rollback as it is.
    async fn stop(&mut self) -> Vec<Finding> {
        let stopped = |topic: &Topic, link: &MirrorLink| {
            (!link.state.is_fenced() && topic.rolled_back_to().is_none())
                .then(|| in_state(link, LinkState::Stopped, link.offsets.clone()))
        };
        self.change_links(&[], stopped).await
    }

    async fn promote_stopped(&mut self, complete: &[String]) -> Vec<Finding> {
        let mut stopped = self.led(|state| state == LinkState::Stopped);
        for name in wait_for_leaders(&self.target, stopped.clone(), LinkState::Stopped).await {
            stopped.remove(&name);
        }

        let ends = self.log_ends(stopped).await;
        let promoted = |topic: &Topic, link: &MirrorLink| {
            let offsets = topic.partitions.iter().map(|partition| {
                ends.get(&TopicPartition::new(&topic.name, partition.partition)).copied().unwrap_or(-1)
            });
            (link.state == LinkState::Stopped).then(|| in_state(link, LinkState::Promoted, offsets.collect()))
        };
        let mut failures = self.change_links(complete, promoted).await;

        // A producer gives up if it reaches a leader that has not heard of the promotion.
        let mut late = wait_for_leaders(
            &self.target,
            self.led(|state| state == LinkState::Promoted),
            LinkState::Promoted,
        )
        .await;
        let mut reported = Vec::new();
        for topic in self.topics.iter().filter(|topic| topic.state() == Some(LinkState::Promoted)) {
            for partition in &topic.partitions {
                let name = TopicPartition::new(&topic.name, partition.partition);
                reported.extend(self.heartbeats.contains_key(&name).then(|| name.clone()));
                late.extend(partition.leader.is_none().then_some(name));
            }
        }
        failures.extend(
            late.into_iter()
                .map(|name| Kind::Waiting.about(name, "it is promoted, but has no leader that confirms it")),
        );

        if let Err(error) = self.clamp_groups().await {
            failures.push(
                Kind::Warning
                    .about("groups", format!("cannot check that their offsets are within the logs: {error}")),
            );
        }

        // A second attempt needs the heartbeats for its report.
        if failures.iter().all(|failure| failure.kind == Kind::Warning)
            && !reported.is_empty()
            && let Err(error) = heartbeat::remove(&self.target, reported).await
        {
            tracing::warn!("cannot remove the offsets of the group {}: {error}", heartbeat::GROUP);
        }
        failures
    }

    /// Moves back the groups that are past the end of a log, as after an unclean election. They would skip the next records.
    async fn clamp_groups(&self) -> Result<(), Error> {
        let snapshot = Snapshot::read(&self.target, "target", &|_| true).await?;
        let ends = self.log_ends(self.led(|state| state == LinkState::Promoted)).await;
        for (id, group) in &snapshot.groups {
            let clamped = group.offsets.iter().filter_map(|(name, offset)| {
                ends.get(name).filter(|end| offset.offset > **end).map(|end| (name.clone(), (*end).into()))
            });
            group.write(&self.target, id, clamped.collect_ordered()).await?;
        }
        snapshot.failures.first().map_or(Ok(()), |failure| Err(Error::Invalid(failure.to_string())))
    }

    async fn change_links(
        &mut self,
        complete: &[String],
        change: impl Fn(&Topic, &MirrorLink) -> Option<MirrorLink>,
    ) -> Vec<Finding> {
        let target = &self.target;
        let results = self.topics.iter_mut().map(async |topic| {
            let link = change(topic, topic.link.as_ref()?)?;
            let note = complete.contains(&topic.name).then_some(Note::Complete);
            if let Err(error) = set_link(target, &topic.name, &link, adding(note.as_slice())).await {
                return Some(
                    Kind::Stopped.about(&topic.name, format!("cannot promote it: {}", explain(error))),
                );
            }
            topic.link = Some(link);
            None
        });
        all(CONCURRENT_ITEMS_MAX, results).await.into_iter().flatten().collect()
    }

    /// Returns the partitions that have a leader, with their links' epochs.
    fn led(&self, has_state: fn(LinkState) -> bool) -> BTreeMap<TopicPartition, i64> {
        let topics = self.topics.iter().filter(|topic| topic.state().is_some_and(has_state));
        let partitions = topics.flat_map(|topic| {
            let led = topic.partitions.iter().filter(|partition| partition.leader.is_some());
            led.map(|partition| (TopicPartition::new(&topic.name, partition.partition), topic.epoch()))
        });
        partitions.collect_ordered()
    }

    async fn log_ends(&self, partitions: BTreeMap<TopicPartition, i64>) -> BTreeMap<TopicPartition, i64> {
        self.target
            .log_ends(partitions.into_keys().collect())
            .await
            .map(|results| results.successes())
            .unwrap_or_default()
    }
}
