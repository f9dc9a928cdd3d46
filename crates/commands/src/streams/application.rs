//! Collects what a cluster knows about a streams application. This module changes nothing.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, bail, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use klamm_client::admin::{GroupDescription, GroupMember, TopicDescription};
use klamm_client::{Admin, Error, ErrorCode, Offsets, Properties, TopicPartition};
use klamm_util::ordered::{CollectOrdered, singleton};

use super::coordinator::{Coordinator, is_streams_group};
use super::ownership::{self, GroupTopics, Owner};
use crate::support::exit::usage_error;

/// The commit metadata of a task begins with a version and the partition's time.
const METADATA_BYTES_MIN: usize = 9;

pub(crate) struct Application {
    pub(crate) id: String,
    pub(crate) admin: Admin,
    pub(super) properties: Properties,
    pub(crate) members: Vec<GroupMember>,
    /// All topics of the cluster.
    pub(crate) topics: BTreeMap<String, TopicDescription>,
    /// The topics that are named like the application's internal topics.
    pub(crate) owners: BTreeMap<String, Owner>,
    offsets: Offsets,
    read: BTreeSet<String>,
}

impl Application {
    /// Describes an application, whose group does not have to exist. `properties` are those of `admin`.
    pub(crate) async fn describe(admin: Admin, properties: &Properties, id: &str) -> Result<Self> {
        ensure!(!id.is_empty(), usage_error("the application id is empty"));
        let group = describe_group(&admin, id).await?;
        if let Some(other) = group.as_ref().filter(|group| !can_be_application(group)) {
            bail!("{id} is a {} group, not a streams application; use `klamm group reset`", other.group_type);
        }
        let offsets = admin.group_offsets([id]).await?.one()?;
        let topics = admin.list_topics().await?;

        let candidates = topics.keys().filter(|topic| ownership::internal_name(id, topic).is_some());
        let ids =
            candidates.flat_map(|topic| ownership::possible_owners(topic)).chain([id]).collect_ordered();
        let mut groups = topics_of_groups(&admin, properties, ids).await?;
        for shorter in ownership::shorter_ids(id, topics.keys()) {
            groups.entry(shorter.to_owned()).or_default();
        }
        let owners =
            topics.keys().filter_map(|topic| Some((topic.clone(), ownership::owner(id, topic, &groups)?)));

        Ok(Self {
            id: id.to_owned(),
            admin,
            properties: properties.clone(),
            members: group.map(|group| group.members).unwrap_or_default(),
            owners: owners.collect_ordered(),
            topics,
            offsets,
            read: groups.remove(id).unwrap_or_default().read,
        })
    }

    pub(crate) fn committed(&self, partition: &TopicPartition) -> Option<i64> {
        self.offsets.get(partition).map(|committed| committed.offset)
    }

    /// Returns the existing topics that the application is known to read, including repartition topics.
    pub(crate) fn read_topics(&self) -> impl Iterator<Item = &String> {
        self.read.iter().filter(|topic| self.topics.contains_key(*topic))
    }

    /// Checks a topic that the user wants deleted. It may be gone already, so that a reset can be repeated.
    pub(crate) fn check_deletable(&self, topic: &str) -> Result<()> {
        let id = &self.id;
        ensure!(ownership::internal_name(id, topic).is_some(), "{topic} is not an internal topic of {id}");
        match self.owners.get(topic) {
            Some(Owner::Other(other)) => bail!("{topic} belongs to the application {other}"),
            Some(_) => {}
            None => tracing::warn!("topic {topic} does not exist"),
        }
        Ok(())
    }
}

/// Fails if a group is a streams application, for a command that would make it read records again.
pub(crate) async fn check_has_no_state(admin: &Admin, ids: &[String]) -> anyhow::Result<()> {
    // If the cluster cannot be asked, the command reports that itself.
    let (groups, offsets, topics) =
        tokio::join!(admin.describe_groups(ids), admin.group_offsets(ids), admin.list_topics());
    let (Ok(groups), Ok(offsets)) = (groups, offsets) else { return Ok(()) };
    let groups = groups.successes();
    let topics = topics.unwrap_or_default();

    for (id, offsets) in offsets.successes() {
        let Some(group) = groups.get(&id).filter(|group| can_be_application(group)) else { continue };
        let known = singleton((id.clone(), GroupTopics { read: topics_of(&offsets), internal: None }));
        if is_streams_group(group)
            || offsets.values().any(|committed| has_task_times(&committed.metadata))
            || topics.keys().any(|topic| ownership::owner(&id, topic, &known) == Some(Owner::This))
        {
            anyhow::bail!(
                "nothing was changed: {id} is a streams application, and its state would count replayed records twice; \
                 reset its offsets and state together with `klamm streams reset {id}`, or add --keep-state"
            );
        }
    }
    Ok(())
}

pub(super) async fn describe_group(admin: &Admin, id: &str) -> Result<Option<GroupDescription>, Error> {
    match admin.describe_groups([id]).await?.one() {
        Err(error) if error.code() == Some(ErrorCode::GROUP_ID_NOT_FOUND) => Ok(None),
        described => described.map(Some),
    }
}

/// Returns whether the metadata of an offset was committed by a task of a streams application.
pub(super) fn has_task_times(metadata: &str) -> bool {
    STANDARD
        .decode(metadata)
        .is_ok_and(|bytes| bytes.len() >= METADATA_BYTES_MIN && matches!(bytes[0], 1 | 2))
}

fn can_be_application(group: &GroupDescription) -> bool {
    group.group_type == "classic" || is_streams_group(group)
}

fn topics_of(offsets: &Offsets) -> BTreeSet<String> {
    offsets.keys().map(|partition| partition.topic.to_string()).collect_ordered()
}

/// Returns the topics of those groups that exist, and that the user may see.
async fn topics_of_groups(
    admin: &Admin,
    properties: &Properties,
    ids: BTreeSet<&str>,
) -> Result<BTreeMap<String, GroupTopics>> {
    let mut groups = BTreeMap::new();
    for (id, described) in admin.describe_groups(ids).await? {
        let mut topics = match described {
            Ok(group) if !can_be_application(&group) => continue,
            Ok(group) if is_streams_group(&group) => {
                Coordinator::connect(admin, properties, &id).await?.topology().await?
            }
            Ok(_) => GroupTopics::default(),
            Err(error) => match error.code() {
                Some(ErrorCode::GROUP_ID_NOT_FOUND | ErrorCode::GROUP_AUTHORIZATION_FAILED) => continue,
                Some(ErrorCode::TOPIC_AUTHORIZATION_FAILED) => GroupTopics::default(),
                _ => return Err(error.into()),
            },
        };
        topics.read.extend(topics_of(&admin.group_offsets([&id]).await?.one()?));
        groups.insert(id, topics);
    }
    Ok(groups)
}
