//! Reads a whole cluster as a declaration.
//!
//! **Invariant:** whatever the cluster refuses to show, or a file cannot express, is listed as an omission.

use std::collections::BTreeMap;

use klamm_admin::settings::DESCRIBED_MAX;
use klamm_admin::topics::is_internal;
use klamm_client::admin::{
    Acl, ConfigKind, ConfigResource, Operation, PatternType, Permission, QuotaEntity, ResourceType,
    ScramMechanism,
};
use klamm_client::{Admin, Class, Error};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::schedule::IS_SCHEDULE_SETTING;
use klamm_util::ordered::CollectOrdered;

use crate::model::{
    CLUSTER_RESOURCE, DEFAULT_ITERATIONS, Declaration, QUOTA_PARTS, REQUIRED_BROKER_KEY, Topic, User,
    all_brokers, topic_resource,
};
use crate::settings::own_settings;
use crate::state::{TopicState, has_code, list_topics, read_acls};

/// The topics, settings, users, quotas and ACLs of a cluster, without any secret.
#[derive(Debug, Default)]
pub struct Export {
    /// What could be read.
    pub declaration: Declaration,
    /// What is missing from it, each with the reason.
    pub omissions: BTreeMap<String, Error>,
}

impl Export {
    /// Reads the selected topics, and everything else that a file can declare.
    ///
    /// # Errors
    /// Fails if the cluster cannot be reached, or a topic is deleted meanwhile.
    pub async fn read(admin: &Admin, is_selected: &dyn Fn(&str) -> bool) -> Result<Self, Error> {
        let mut export = Self::default();
        let mut resources = vec![all_brokers()];
        for topic in
            list_topics(admin).await?.values().filter(|topic| !is_internal(topic) && is_selected(&topic.name))
        {
            let TopicState { partitions, replication_factor, .. } = TopicState::of(topic);
            let size = Topic { partitions: Some(partitions), replication_factor: Some(replication_factor) };
            export.declaration.topics.insert(topic.name.clone(), size);
            resources.push(topic_resource(&topic.name));
        }

        resources.extend(
            export
                .optional("the settings of groups", admin.list_config_resources(ConfigKind::Group).await)?,
        );
        for chunk in resources.chunks(DESCRIBED_MAX) {
            export.read_settings(admin, chunk).await?;
        }

        for (name, credentials) in export.optional("the users", admin.list_users().await)? {
            export.declaration.users.insert(name, user_with(&credentials));
        }
        for (entity, values) in
            export.optional("the quotas", admin.describe_quotas(&QuotaEntity::default()).await)?
        {
            let is_known = |kind: &String| QUOTA_PARTS.iter().any(|(_, known)| known == kind);
            if entity.0.keys().all(is_known) && values.values().all(|value| value.is_finite()) {
                export.declaration.quotas.insert(entity, values);
            } else {
                export.omit_inexpressible(format!("the quotas of {entity}"));
            }
        }
        for acl in export.optional("the ACLs", read_acls(admin).await)?.unwrap_or_default() {
            if is_expressible(&acl) {
                export.declaration.acls.insert(acl);
            } else {
                export.omit_inexpressible(format!("the ACL {acl}"));
            }
        }
        Ok(export)
    }

    async fn read_settings(&mut self, admin: &Admin, resources: &[ConfigResource]) -> Result<(), Error> {
        for (resource, entries) in admin.describe_configs(resources.to_vec()).await? {
            let mut settings =
                own_settings(&resource, &self.optional(&format!("the settings of {resource}"), entries)?);
            // The controller stores Kafka's default by itself. In a file, it could only weaken another cluster.
            settings
                .retain(|key, value| resource != all_brokers() || key != REQUIRED_BROKER_KEY || value != "1");
            if settings.contains_key(IS_SCHEDULE_SETTING) {
                // The brokers create a schedule topic together with its target.
                self.declaration.topics.remove(&resource.name);
            } else if resource.kind == ConfigKind::Topic || !settings.is_empty() {
                self.declaration.settings.insert(resource, settings);
            }
        }
        Ok(())
    }

    /// Returns nothing if the cluster lacks the feature, or refuses to show `what`.
    fn optional<T: Default>(&mut self, what: &str, result: Result<T, Error>) -> Result<T, Error> {
        match result {
            Err(Error::Unsupported { .. }) => Ok(T::default()),
            Err(error) if has_code(&error, ErrorCode::UnsupportedVersion) => Ok(T::default()),
            Err(error @ Error::Refused { .. }) if error.class() != Class::Retriable => {
                self.omissions.insert(what.to_owned(), error);
                Ok(T::default())
            }
            result => result,
        }
    }

    fn omit_inexpressible(&mut self, what: String) {
        self.omissions.insert(what, Error::Invalid("a file cannot express this".to_owned()));
    }
}

fn user_with(credentials: &BTreeMap<ScramMechanism, i32>) -> User {
    let most = credentials.values().max();
    User {
        password: None,
        mechanisms: credentials
            .keys()
            .copied()
            .filter(|mechanism| *mechanism != ScramMechanism::Unknown)
            .collect_ordered(),
        // A file has one count for all mechanisms, and without one it accepts any.
        iterations: most
            .copied()
            .filter(|count| *count > DEFAULT_ITERATIONS && most == credentials.values().min()),
    }
}

/// Other products have further kinds of resource, and brokers accept some ACLs that can never apply.
fn is_expressible(acl: &Acl) -> bool {
    acl.resource_type != ResourceType::Unknown
        && (acl.resource_type != ResourceType::Cluster || acl.name == CLUSTER_RESOURCE)
        && matches!(acl.pattern_type, PatternType::Literal | PatternType::Prefixed)
        && acl.operation != Operation::Unknown
        && acl.permission != Permission::Unknown
        && acl.principal.contains(':')
        && !acl.name.is_empty()
        && !acl.host.is_empty()
}
