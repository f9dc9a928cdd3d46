//! Replaces an empty topic that is in the way, usually because `klamm apply` has created it. Only a new topic can be restored.
//!
//! **Invariant:** the topic is deleted only if it is still empty after its leaders have locked the producers out.

use std::collections::BTreeMap;

use anyhow::{Result, bail, ensure};
use klamm_client::admin::{ConfigKind, ConfigResource};
use klamm_client::{Admin, TopicPartition};
use klamm_declaration::own_settings;
use klamm_mirror::parts::{Topic, in_state, set_link, wait_for_leaders};
use klamm_protocol::ids::Uuid;
use klamm_protocol::mirror_link::{LinkState, MirrorLink, RESTORE_PREFIX};
use klamm_util::ordered::CollectOrdered;

/// A topic that has never had a record.
pub(super) struct Placeholder(Topic);

impl Placeholder {
    pub(super) async fn find(admin: &Admin, name: &str) -> Result<Option<Self>> {
        let described = admin.describe_topics([name]).await?.one()?;
        let Some(topic) = Topic::read_all(admin, vec![described]).await?.remove(name) else {
            return Ok(None);
        };
        let found = Self(topic?);
        let is_free = found.0.link.as_ref().is_none_or(|link| *link == fence());
        Ok((is_free && found.is_empty(admin).await?).then_some(found))
    }

    pub(super) fn partition_count(&self) -> i32 {
        self.0.partitions.len() as i32
    }

    pub(super) fn replication_factor(&self) -> i16 {
        self.0.replica_count() as i16
    }

    pub(super) fn settings(&self) -> BTreeMap<String, String> {
        own_settings(&ConfigResource::new(ConfigKind::Topic, &self.0.name), &self.0.configs)
    }

    pub(super) async fn delete(&self, admin: &Admin) -> Result<()> {
        let name = &self.0.name;
        let link = fence();
        let current = admin.describe_topics([name]).await?.one()?;
        ensure!(
            current.id == self.0.id.to_string() && current.partitions.len() == self.0.partitions.len(),
            "it has changed meanwhile; run the command again"
        );

        set_link(admin, name, &link, BTreeMap::new()).await?;
        let late = wait_for_leaders(
            admin,
            self.partitions().map(|name| (name, link.epoch)).collect_ordered(),
            link.state,
        )
        .await;
        ensure!(late.is_empty(), "{} has no leader that responds; run the command again", late[0]);
        if !self.is_empty(admin).await? {
            set_link(admin, name, &in_state(&link, LinkState::Promoted, Vec::new()), BTreeMap::new()).await?;
            bail!(
                "a producer has written to it meanwhile; stop the producers, save those records and delete the topic"
            );
        }
        Ok(admin.delete_topics([name]).await?.one()?)
    }

    async fn is_empty(&self, admin: &Admin) -> Result<bool> {
        Ok(admin.log_ends(self.partitions().collect()).await?.all()?.values().all(|end| *end == 0))
    }

    fn partitions(&self) -> impl Iterator<Item = TopicPartition> {
        (0..self.partition_count()).map(|index| TopicPartition::new(&self.0.name, index))
    }
}

/// Returns a link that lets nobody write.
fn fence() -> MirrorLink {
    MirrorLink {
        state: LinkState::Stopped,
        epoch: 1,
        offsets: Vec::new(),
        source_topic: Uuid::ZERO,
        source_cluster: RESTORE_PREFIX.to_owned(),
    }
}
