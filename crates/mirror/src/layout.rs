//! Reads the topics of both clusters, and pairs each topic of the source with its copy. This module changes nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use klamm_client::admin::{Broker, ConfigKind, ConfigResource, PartitionDescription, TopicDescription};
use klamm_client::{Admin, Error, TopicPartition};
use klamm_protocol::ids::Uuid;
use klamm_protocol::mirror_link::{LinkState, MIRROR_SETTINGS, MirrorLink, NOTES_SETTING};
use klamm_protocol::predecessor::{Lineage, Provenance, SchemaOrigin};
use klamm_protocol::schedule::{ENABLE_SETTING, IS_SCHEDULE_SETTING, schedule_topic_of};
use klamm_protocol::topics::SCHEMAS_TOPIC;
use klamm_util::ordered::CollectOrdered;

use crate::clusters::{Clusters, Registries, Sides, has_other_schema_ids, now_ms};
use crate::findings::{Finding, Kind};
use crate::notes::Note;
use crate::schemas::OTHER_IDS;
use crate::settings::{Configs, is_own};

/// A topic of either cluster.
#[derive(Clone, Debug)]
pub struct Topic {
    /// Its name.
    pub name: String,
    /// Zero before Kafka 2.8.
    pub id: Uuid,
    /// Its partitions, by index.
    pub partitions: Vec<PartitionDescription>,
    /// All its settings, including the defaults.
    pub configs: Configs,
    /// What it is or was a copy of.
    pub link: Option<MirrorLink>,
    /// The topics that it was restored from.
    pub restored_from: Lineage,
    pub(crate) notes: BTreeSet<Note>,
}

/// How a topic of the target relates to the source's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Relation {
    /// It has never had a link. It may be empty, a copy from an earlier release, or unrelated.
    Unlinked,
    /// It is or was a copy of the source's topic.
    Linked(LinkState),
    /// The source's topic is or was a copy of it.
    Original(LinkState),
    /// It is or was a copy of a different topic.
    Foreign,
}

/// A topic that both clusters have.
#[derive(Debug)]
pub(crate) struct Pair {
    pub source: Topic,
    pub target: Topic,
    pub relation: Relation,
}

/// A partition that both clusters have.
#[derive(Clone, Debug)]
pub(crate) struct Partition {
    pub pair: Rc<Pair>,
    pub index: i32,
    pub source: TopicPartition,
    pub target: TopicPartition,
}

/// The selected topics.
#[derive(Debug, Default)]
pub(crate) struct Layout {
    pub read_at_ms: i64,
    pub pairs: Vec<Rc<Pair>>,
    pub only_on_source: Vec<Topic>,
    pub only_on_target: Vec<Topic>,
    /// The copies whose original is gone.
    pub orphans: Vec<Topic>,
    /// The names of the source's topics that are not selected.
    pub unselected: Vec<String>,
    pub unreadable: Vec<Finding>,
    /// The topics whose scheduled records are not copied.
    pub missing_schedules: Vec<Finding>,
    pub brokers: Sides<Vec<Broker>>,
    /// Whether the target's registry has schemas that are not being copied, so that any new one of the source may conflict.
    pub has_own_schemas: bool,
    /// The source's registry, if its topic is not being copied. The target's registry must not assign its IDs.
    pub absent_schemas: Option<SchemaOrigin>,
}

impl Topic {
    /// Reads the settings of these topics. Returns a result for each name.
    ///
    /// # Errors
    /// Fails if the cluster cannot be reached.
    pub async fn read_all(
        admin: &Admin,
        topics: Vec<TopicDescription>,
    ) -> Result<BTreeMap<String, Result<Self, Error>>, Error> {
        let resource = |topic: &TopicDescription| ConfigResource::new(ConfigKind::Topic, &topic.name);
        let mut configs = admin.describe_configs(topics.iter().map(resource)).await?.0;
        let is_klamm =
            configs.values().flatten().any(|configs| configs.keys().any(|key| key.starts_with("klamm.")));
        let mut states = admin
            .describe_config_keys(
                topics.iter().filter(|_| is_klamm).map(resource).collect(),
                &MIRROR_SETTINGS,
            )
            .await?
            .0;

        let mut read = |topic: TopicDescription| {
            let configs = configs.remove(&resource(&topic)).expect("every resource has a result")?;
            let state = states.remove(&resource(&topic)).transpose()?.unwrap_or_default();
            let value =
                |key: &str| state.get(key).and_then(|entry| entry.value.as_deref()).unwrap_or_default();
            let Provenance { link, restored_from, .. } = Provenance::of(&|key| Some(value(key)));
            Ok(Self {
                id: id_of(&topic),
                name: topic.name,
                partitions: topic.partitions,
                configs,
                link,
                restored_from,
                notes: value(NOTES_SETTING).split(',').filter_map(Note::parse).collect_ordered(),
            })
        };
        Ok(topics.into_iter().map(|topic| (topic.name.clone(), read(topic))).collect_ordered())
    }

    /// Returns the value of a setting.
    #[must_use]
    pub fn setting(&self, key: &str) -> Option<&str> {
        self.configs.get(key)?.value.as_deref()
    }

    /// Returns the value of a setting for which a negative number means no limit.
    #[must_use]
    pub fn limit(&self, key: &str) -> Option<i64> {
        self.setting(key)?.parse().ok().filter(|limit| *limit >= 0)
    }

    /// Returns whether the brokers deliver scheduled records to it, once it is writable.
    pub(crate) fn has_schedule(&self) -> bool {
        self.setting(ENABLE_SETTING) == Some("true")
    }

    /// Returns whether its scheduling has been turned off, and one of `topics` still holds its records.
    fn has_paused_schedule(&self, topics: &[String]) -> bool {
        self.configs.get(ENABLE_SETTING).is_some_and(is_own)
            && topics.contains(&schedule_topic_of(&self.name))
    }

    /// Returns whether old records can matter as much as new ones.
    pub(crate) fn needs_old_records(&self) -> bool {
        self.has_policy("compact") || self.setting(IS_SCHEDULE_SETTING) == Some("true")
    }

    pub(crate) fn has_policy(&self, policy: &str) -> bool {
        self.setting("cleanup.policy").is_some_and(|policies| policies.contains(policy))
    }

    /// Returns the state of the link.
    #[must_use]
    pub fn state(&self) -> Option<LinkState> {
        self.link.as_ref().map(|link| link.state)
    }

    /// Returns whether it is a read-only copy with records of transactions, which it may have only in part.
    #[must_use]
    pub fn has_unsettled_transactions(&self) -> bool {
        self.notes.contains(&Note::Transactions) && self.state() != Some(LinkState::Promoted)
    }

    /// Returns the time of the point to which a failover has begun to roll the topic back.
    pub(crate) fn rolled_back_to(&self) -> Option<i64> {
        self.notes
            .iter()
            .find_map(|note| if let Note::RolledBack(at_ms) = note { Some(*at_ms) } else { None })
    }

    /// Returns whether it is the topic with this ID, or was copied from it.
    #[must_use]
    pub fn descends_from(&self, id: Uuid) -> bool {
        self.id == id
            || self.restored_from.find(id).is_some()
            || self.link.as_ref().is_some_and(|link| link.source_topic == id)
    }

    /// Returns the offset up to which a partition was equal to its source when it entered the link's state.
    pub(crate) fn parted_at(&self, partition: i32) -> Option<i64> {
        let emptied = self.notes.iter().find_map(|note| match *note {
            Note::Emptied { partition: index, offset } if index == partition => Some(offset),
            _ => None,
        });
        emptied.or(self.link_offset(partition))
    }

    /// Returns the link's epoch, or 0 if there is no link.
    pub(crate) fn epoch(&self) -> i64 {
        self.link.as_ref().map_or(0, |link| link.epoch)
    }

    /// Returns where a partition entered the link's state.
    pub(crate) fn link_offset(&self, partition: i32) -> Option<i64> {
        self.link.as_ref()?.offset(partition)
    }

    /// Returns the smallest number of replicas of a partition.
    #[must_use]
    pub fn replica_count(&self) -> usize {
        self.partitions.iter().map(|partition| partition.replicas.len()).min().unwrap_or(1)
    }

    /// Returns whether the copy decides by itself when to delete records.
    pub(crate) fn has_own_retention(&self) -> bool {
        self.notes.iter().any(Note::is_own_retention)
    }

    /// Returns the losses that the notes record.
    pub(crate) fn losses(&self) -> Vec<Finding> {
        let describe = |note: &Note| match *note {
            Note::Gap { partition, start, end } => Some(Kind::Gaps.about(
                TopicPartition::new(&self.name, partition),
                format!("the source deleted offsets {start} to {} before they were copied", end - 1),
            )),
            Note::MoreGaps => Some(
                Kind::Gaps.about(&self.name, "the source deleted further offsets before they were copied"),
            ),
            Note::WrongKeys { partition, count } => {
                Some(wrong_keys(&TopicPartition::new(&self.name, partition), count))
            }
            _ => None,
        };
        self.notes.iter().filter_map(describe).collect()
    }

    /// Returns the link if it leads to `other`, which is a topic of `cluster`.
    fn link_to(&self, other: &Self, cluster: &str) -> Option<&MirrorLink> {
        self.link.as_ref().filter(|link| {
            if link.source_topic == Uuid::ZERO {
                link.source_cluster == cluster
            } else {
                link.source_topic == other.id
            }
        })
    }
}

pub(crate) fn wrong_keys(partition: &TopicPartition, count: i64) -> Finding {
    Kind::Gaps.about(partition, format!("{count} keys differ from the source, which may have deleted them; `klamm mirror repair` copies the partition again"))
}

impl Pair {
    fn new(source: Topic, target: Topic, ids: &Sides<String>) -> Self {
        let backward = source.link_to(&target, &ids.target).filter(|link| link.epoch > target.epoch());
        let relation = match (backward, target.link_to(&source, &ids.source)) {
            (Some(link), _) => Relation::Original(link.state),
            (None, Some(link)) => Relation::Linked(link.state),
            (None, None) if target.link.is_some() => Relation::Foreign,
            (None, None) => Relation::Unlinked,
        };
        Self { source, target, relation }
    }

    pub(crate) fn partitions(self: &Rc<Self>) -> Vec<Partition> {
        let count = self.source.partitions.len().min(self.target.partitions.len()) as i32;
        let partition = |index| Partition {
            pair: self.clone(),
            index,
            source: TopicPartition::new(&self.source.name, index),
            target: TopicPartition::new(&self.target.name, index),
        };
        (0..count).map(partition).collect()
    }

    pub(crate) fn is_mirroring(&self) -> bool {
        self.relation == Relation::Linked(LinkState::Mirroring)
    }

    /// Returns whether the target's topic has been taken out of the mirror's hands.
    pub(crate) fn is_fenced(&self) -> bool {
        match self.relation {
            Relation::Linked(state) => state.is_fenced(),
            Relation::Original(_) => true,
            Relation::Foreign => self.target.state().is_some_and(LinkState::is_fenced),
            Relation::Unlinked => false,
        }
    }

    /// Returns why the topic as a whole is not a complete copy.
    pub(crate) fn obstacle(&self) -> Option<Finding> {
        let stopped = |message: &str| Some(Kind::Stopped.about(&self.source.name, message));
        match self.relation {
            Relation::Linked(LinkState::Promoted) => None,
            Relation::Linked(LinkState::Rewinding) if self.target.rolled_back_to().is_some() => {
                stopped("`klamm mirror failover` has not completed; if it was interrupted, run it again")
            }
            Relation::Linked(LinkState::Rewinding) => stopped(
                "`klamm mirror reverse` or `repair` has not completed; if it was interrupted, run it again",
            ),
            Relation::Original(LinkState::Promoted) => {
                stopped("the source has taken over from the target; run `klamm mirror reverse` first")
            }
            Relation::Original(_) => {
                stopped("the source is a mirror of the target; check which cluster --from names")
            }
            Relation::Foreign if self.is_fenced() => {
                stopped("the target's topic is in use, and was promoted from another topic with this name")
            }
            Relation::Foreign => stopped(
                "the target holds a copy of another topic with this name, which may have been deleted and created again. That copy may be \
                 the only one; to use it, run `klamm mirror failover` with --topics. The new topic is copied once the name is free on the target",
            ),
            Relation::Linked(_) | Relation::Unlinked => self.count_difference(),
        }
    }

    pub(crate) fn count_difference(&self) -> Option<Finding> {
        let source = self.source.partitions.len();
        let target = self.target.partitions.len();
        let kind = if target > source { Kind::Stopped } else { Kind::Waiting };
        let message = format!(
            "it has {source} partitions on the source and {target} on the target, so keys would change their partition"
        );
        (source != target).then(|| kind.about(&self.source.name, message))
    }
}

impl Partition {
    pub(crate) fn leaders(&self) -> Result<Sides<i32>, Error> {
        let leader = |topic: &Topic, side: &str| {
            topic.partitions[self.index as usize]
                .leader
                .ok_or_else(|| Error::Invalid(format!("it has no leader on the {side}")))
        };
        Ok(Sides {
            source: leader(&self.pair.source, "source")?,
            target: leader(&self.pair.target, "target")?,
        })
    }

    /// Returns the offset before which the operator wants no records.
    pub(crate) fn skipped_end(&self) -> i64 {
        let note = |end| Note::Skipped { partition: self.index, end };
        match self.pair.target.notes.range(note(0)..note(i64::MAX)).next() {
            Some(Note::Skipped { end, .. }) => *end,
            _ => 0,
        }
    }
}

impl Layout {
    pub(crate) async fn read(clusters: &Clusters) -> Result<Self, Error> {
        let Clusters { admins, selection, ids, .. } = clusters;
        let mut layout = Self { read_at_ms: now_ms(), ..Self::default() };
        let (selected, unselected): (Vec<_>, Vec<_>) = admins
            .source
            .list_topics()
            .await?
            .into_values()
            .partition(|topic| !topic.is_internal && selection.has_topic(&topic.name));
        let source_ids: BTreeSet<Uuid> =
            selected.iter().chain(&unselected).map(id_of).filter(|id| *id != Uuid::ZERO).collect_ordered();
        layout.unselected = unselected.into_iter().map(|topic| topic.name).collect();
        layout.brokers.source = admins.source.describe_cluster().await?.brokers;
        let sources = Topic::read_all(&admins.source, selected).await?;
        for topic in sources
            .values()
            .flatten()
            .filter(|topic| topic.has_schedule() || topic.has_paused_schedule(&layout.unselected))
        {
            let loss = selection.topics.missing_schedule(&topic.name, &|name| sources.contains_key(name));
            layout.missing_schedules.extend(loss.map(|loss| Kind::Gaps.about(&topic.name, loss)));
        }

        // The target is read last, so that a slow source cannot make its links out of date. A copy is paired with its original, whatever
        // their names.
        let origin = |source: &Topic| source.link.as_ref().map(|link| link.source_topic);
        let origins: BTreeSet<Uuid> = sources.values().flatten().filter_map(origin).collect_ordered();
        let mut listed: Vec<_> = admins.target.list_topics().await?.into_values().collect();
        listed.retain(|topic| {
            origins.contains(&id_of(topic))
                || topic.name.strip_prefix(&selection.prefix).is_some_and(|name| selection.has_topic(name))
        });
        let names: BTreeMap<Uuid, String> =
            listed.iter().map(|topic| (id_of(topic), topic.name.clone())).collect_ordered();
        layout.brokers.target = admins.target.describe_cluster().await?.brokers;
        let mut targets = Topic::read_all(&admins.target, listed).await?;

        for (name, source) in sources {
            let original = source.as_ref().ok().and_then(origin).and_then(|id| names.get(&id).cloned());
            let unreadable = |side: &str, error: Error| {
                Kind::Waiting.about(&name, format!("its settings cannot be read on the {side}: {error}"))
            };
            match (source, targets.remove(&original.unwrap_or_else(|| selection.target_name(&name)))) {
                (Err(error), _) => layout.unreadable.push(unreadable("source", error)),
                (_, Some(Err(error))) => layout.unreadable.push(unreadable("target", error)),
                (Ok(source), None) => layout.only_on_source.push(source),
                (Ok(source), Some(Ok(target))) => layout.pairs.push(Rc::new(Pair::new(source, target, ids))),
            }
        }

        // Two clusters can mirror each other with prefixes. Neither copies the other's copies back.
        layout.pairs.retain(|pair| {
            selection.prefix.is_empty()
                || !matches!(pair.relation, Relation::Original(state) if !state.is_fenced())
        });

        if selection.checks_schemas {
            layout.hold_back_schema_conflicts(clusters).await?;
        }

        let is_orphan = |topic: &Topic| {
            topic.link.as_ref().is_some_and(|link| {
                link.source_cluster == ids.source && !source_ids.contains(&link.source_topic)
            })
        };
        (layout.orphans, layout.only_on_target) = targets.into_values().flatten().partition(is_orphan);
        Ok(layout)
    }

    /// Takes out the topics whose records the target's registry would decode with other schemas.
    async fn hold_back_schema_conflicts(&mut self, clusters: &Clusters) -> Result<(), Error> {
        let unreadable =
            |error| Registries::Unknown(format!("the schema IDs cannot be compared yet: {error}"));
        let (problem, stops_copies) = match clusters.compare_schemas().await.unwrap_or_else(unreadable) {
            Registries::Agree { source, is_target_empty } => {
                return self.place_schemas(clusters, source, is_target_empty).await;
            }
            Registries::Conflict(conflict) => (conflict, true),
            // A standby must not fall behind for lack of one partition or ACL.
            Registries::Unknown(denial) => (denial, false),
        };

        self.has_own_schemas = stops_copies && self.mirroring().all(|pair| pair.target.name != SCHEMAS_TOPIC);
        self.only_on_source.clear();
        self.pairs.retain(|pair| {
            pair.source.name == SCHEMAS_TOPIC
                || pair.is_fenced()
                || !stops_copies && pair.relation != Relation::Unlinked
        });
        self.unreadable.push(Kind::Stopped.about("the mirror", problem));
        Ok(())
    }

    /// Finds out whether the source's schemas come along, and keeps them from a target whose records have other IDs.
    async fn place_schemas(
        &mut self,
        clusters: &Clusters,
        source: Option<SchemaOrigin>,
        is_target_empty: bool,
    ) -> Result<(), Error> {
        if self.mirroring().any(|pair| pair.target.name == SCHEMAS_TOPIC) {
            return Ok(());
        }
        self.has_own_schemas = !is_target_empty;
        self.absent_schemas = source;

        let Some(origin) = source.filter(|_| is_target_empty) else { return Ok(()) };
        if clusters.selection.prefix.is_empty() && clusters.selection.has_topic(SCHEMAS_TOPIC) {
            if has_other_schema_ids(&clusters.admins.target, origin.registry).await? {
                self.only_on_source.retain(|topic| topic.name != SCHEMAS_TOPIC);
                self.pairs.retain(|pair| pair.source.name != SCHEMAS_TOPIC);
                self.unreadable.push(Kind::Stopped.about(SCHEMAS_TOPIC, OTHER_IDS));
            } else {
                self.absent_schemas = None;
            }
        }
        Ok(())
    }

    /// Returns whether the copy would deliver scheduled records that the source has discarded with their topic.
    pub(crate) fn has_discarded_schedule(&self, Pair { source, target, .. }: &Pair) -> bool {
        target.has_schedule()
            && !source.has_schedule()
            && !target.notes.contains(&Note::Own(ENABLE_SETTING.to_owned()))
            && self.orphans.iter().any(|orphan| orphan.name == schedule_topic_of(&target.name))
    }

    pub(crate) fn mirroring(&self) -> impl Iterator<Item = &Rc<Pair>> {
        self.pairs.iter().filter(|pair| pair.is_mirroring())
    }

    /// Returns whether the target has taken over. The mirror then changes nothing, not even for new topics.
    pub(crate) fn is_fenced(&self) -> bool {
        let has_promoted = self.pairs.iter().any(|pair| pair.is_fenced())
            || self.orphans.iter().filter_map(Topic::state).any(LinkState::is_fenced);
        has_promoted && self.mirroring().next().is_none()
    }

    /// Returns what the topics' metadata shows to be wrong.
    pub(crate) fn findings(&self) -> Vec<Finding> {
        let mut findings = [&self.unreadable[..], &self.missing_schedules].concat();
        findings.extend(self.pairs.iter().filter_map(|pair| pair.obstacle()));
        findings.extend(self.pairs.iter().flat_map(|pair| pair.target.losses()));
        for topic in self.orphans.iter().filter(|topic| topic.state() != Some(LinkState::Promoted)) {
            findings.push(
                Kind::Warning.about(&topic.name, "the source no longer shows this topic; its copy is kept"),
            );
        }
        findings
    }
}

fn id_of(topic: &TopicDescription) -> Uuid {
    Uuid::parse(&topic.id).unwrap_or(Uuid::ZERO)
}
