//! Reads the part of a cluster that a file declares. Nothing else is requested, so no further permission is needed.

use std::collections::{BTreeMap, BTreeSet};

use klamm_admin::settings::{DESCRIBED_MAX, Settings, inherit_broker_defaults, settings_of};
use klamm_admin::topics::Roles;
use klamm_client::admin::{
    Acl, AclFilter, ConfigKind, ConfigResource, QuotaEntity, ScramMechanism, TopicDescription,
};
use klamm_client::{Admin, Error};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::mirror_link::{MIRROR_SETTINGS, MirrorLink};
use klamm_protocol::predecessor::Provenance;
use klamm_protocol::topics::MIN_INSYNC_CHOSEN_SETTING;
use klamm_util::ordered::CollectOrdered;

use crate::model::{Declaration, REQUIRED_BROKER_KEY, Topic, User, all_brokers, topic_resource};

/// The level of `metadata.version` 4.4-IV1.
const ADDRESS_RANGES_LEVEL: i16 = 32;
/// A name that only an ACL for all topics covers.
const PROBE_TOPIC: &str = "0-klamm-export-probe";

#[derive(Debug, Default)]
pub(crate) struct State {
    /// All topics, because a new name must not collide with any.
    pub topics: BTreeMap<String, TopicState>,
    /// Whether the cluster certainly has no topic, not even one that the caller cannot see.
    pub has_no_topics: bool,
    pub settings: BTreeMap<ConfigResource, Settings>,
    pub roles: Roles,
    pub users: BTreeMap<String, BTreeMap<ScramMechanism, i32>>,
    pub quotas: BTreeMap<QuotaEntity, BTreeMap<String, f64>>,
    /// `None` if the cluster has no authorizer.
    pub acls: Option<BTreeSet<Acl>>,
    /// Whether an ACL's host can be a range of addresses.
    pub has_address_ranges: bool,
}

#[derive(Debug)]
pub(crate) struct TopicState {
    pub partitions: i32,
    /// The smallest number of replicas of a partition.
    pub replication_factor: i16,
    /// Whether a mirror or a restore is writing the topic.
    pub is_copy: bool,
    pub is_restored: bool,
}

impl State {
    pub(crate) async fn read(admin: &Admin, wanted: &Declaration, prunes: bool) -> Result<Self, Error> {
        let mut state = Self::default();
        if !wanted.settings.is_empty() {
            let topics = list_topics(admin).await?;
            state.topics =
                topics.values().map(|topic| (topic.name.clone(), TopicState::of(topic))).collect_ordered();
            state.has_no_topics = topics.is_empty() && !hides_topics(admin).await?;
        }

        state.read_settings(admin, wanted).await?;
        state.find_copies(admin).await?;
        if prunes && !wanted.topics.is_empty() || wanted.settings.contains_key(&all_brokers()) {
            inherit_broker_defaults(admin, &mut state.settings).await?;
        }
        if wanted
            .settings
            .get(&all_brokers())
            .is_some_and(|settings| settings.contains_key(REQUIRED_BROKER_KEY))
        {
            state.disown_automatic_minimum(admin).await?;
        }
        let grows = |(name, topic): (&String, &Topic)| {
            state.topics.get(name).is_some_and(|existing| topic.partitions > Some(existing.partitions))
        };
        if wanted.topics.iter().any(grows) {
            state.roles = Roles::fetch(admin).await;
        }

        let prunes_users = prunes && !wanted.users.is_empty();
        if wanted.users.values().any(User::uses_scram) {
            state.users = admin.list_users().await?;
        }
        if !wanted.quotas.is_empty() || prunes_users {
            state.quotas = admin.describe_quotas(&QuotaEntity::default()).await?;
        }
        if !wanted.acls.is_empty() || prunes_users {
            state.acls = read_acls(admin).await?;
        }
        if wanted.acls.iter().any(|acl| acl.host.contains('/')) {
            let features = admin.describe_features().await?.features;
            state.has_address_ranges =
                features.get("metadata.version").is_some_and(|version| version.level >= ADDRESS_RANGES_LEVEL);
        }
        Ok(state)
    }

    async fn read_settings(&mut self, admin: &Admin, wanted: &Declaration) -> Result<(), Error> {
        let exists = |resource: &&ConfigResource| {
            resource.kind != ConfigKind::Topic || self.topics.contains_key(&resource.name)
        };
        let resources = Vec::from_iter(wanted.settings.keys().filter(exists).cloned());
        for chunk in resources.chunks(DESCRIBED_MAX) {
            for (resource, entries) in admin.describe_configs(chunk.to_vec()).await?.all()? {
                let settings = settings_of(entries, resource.own_source());
                self.settings.insert(resource, settings);
            }
        }
        Ok(())
    }

    /// The minimum that a cluster has stored by itself does not apply to new topics until someone sets it.
    async fn disown_automatic_minimum(&mut self, admin: &Admin) -> Result<(), Error> {
        let entries =
            admin.describe_config_keys(vec![all_brokers()], &[MIN_INSYNC_CHOSEN_SETTING]).await?.one()?;
        let is_automatic = entries
            .get(MIN_INSYNC_CHOSEN_SETTING)
            .is_some_and(|entry| entry.value.as_deref() == Some("false"));
        let stored =
            self.settings.get_mut(&all_brokers()).and_then(|settings| settings.get_mut(REQUIRED_BROKER_KEY));
        if let Some(setting) = stored.filter(|setting| is_automatic && setting.own.is_some()) {
            setting.inherited = setting.own.take();
        }
        Ok(())
    }

    async fn find_copies(&mut self, admin: &Admin) -> Result<(), Error> {
        let on_klamm = self.settings.iter().filter(|(resource, settings)| {
            resource.kind == ConfigKind::Topic && settings.contains_key("klamm.durability")
        });
        let links = admin
            .describe_config_keys(on_klamm.map(|(resource, _)| resource.clone()).collect(), &MIRROR_SETTINGS)
            .await?
            .all()?;
        for (name, topic) in &mut self.topics {
            let provenance =
                Provenance::of(&|key| links.get(&topic_resource(name))?.get(key)?.value.as_deref());
            topic.is_copy = provenance.is_read_only();
            topic.is_restored = !provenance.restored_from.0.is_empty()
                || provenance.link.as_ref().is_some_and(MirrorLink::is_restore);
        }
        Ok(())
    }
}

impl TopicState {
    pub(crate) fn of(topic: &TopicDescription) -> Self {
        let counts = topic.partitions.iter().map(|partition| partition.replicas.len() as i16);
        Self {
            partitions: topic.partitions.len() as i32,
            replication_factor: counts.min().unwrap_or(1),
            is_copy: false,
            is_restored: false,
        }
    }
}

/// Lists the topics with the replicas that they will have when their reassignments have finished.
///
/// # Errors
/// Fails if the cluster cannot be reached.
pub async fn list_topics(admin: &Admin) -> Result<BTreeMap<String, TopicDescription>, Error> {
    let mut topics = admin.list_topics().await?;
    // Without the permission for this, a topic seems to have more replicas while all its partitions are moving.
    for (name, reassignment) in admin.list_reassignments().await.unwrap_or_default() {
        let partition =
            topics.get_mut(&*name.topic).and_then(|topic| topic.partitions.get_mut(name.partition as usize));
        if let Some(partition) = partition {
            partition.replicas = reassignment.replicas;
            partition.replicas.retain(|replica| !reassignment.removing.contains(replica));
        }
    }
    Ok(topics)
}

/// Returns whether the caller may not describe all topics. A cluster silently leaves those out of its list.
///
/// # Errors
/// Fails if the cluster cannot be reached.
pub async fn hides_topics(admin: &Admin) -> Result<bool, Error> {
    let probe = admin.describe_topics([PROBE_TOPIC]).await?.one();
    Ok(probe.is_err_and(|error| has_code(&error, ErrorCode::TopicAuthorizationFailed)))
}

/// Returns `None` if the cluster has no authorizer.
pub(crate) async fn read_acls(admin: &Admin) -> Result<Option<BTreeSet<Acl>>, Error> {
    match admin.describe_acls(&AclFilter::default()).await {
        Err(error) if has_code(&error, ErrorCode::SecurityDisabled) => Ok(None),
        acls => Ok(Some(acls?.into_iter().collect_ordered())),
    }
}

pub(crate) fn has_code(error: &Error, code: ErrorCode) -> bool {
    error.code().is_some_and(|actual| actual.0 == code.code())
}
