//! One step of a plan. This module is pure.

use std::collections::BTreeMap;

use klamm_admin::risks::Risk;
use klamm_client::admin::{Acl, ConfigResource, QuotaEntity, ScramMechanism};

use crate::model::Subject;

/// A difference between a file and a cluster.
#[derive(Clone, Debug, PartialEq)]
pub struct Change {
    /// What removes the difference.
    pub action: Action,
    /// The line that requires it.
    pub line: Option<usize>,
    /// The harm that it can do, if it needs the operator's explicit consent.
    pub risk: Option<Risk>,
}

/// A request to a cluster.
#[derive(Clone, Debug, PartialEq)]
#[allow(missing_docs, reason = "the variants describe their fields")]
pub enum Action {
    /// Creates a topic. The cluster's defaults apply where a number is missing.
    CreateTopic {
        name: String,
        partitions: Option<i32>,
        replication_factor: Option<i16>,
        settings: BTreeMap<String, String>,
    },
    /// Raises a topic's number of partitions.
    AddPartitions { name: String, from: i32, to: i32 },
    /// Sets or removes a resource's own setting.
    Setting { resource: ConfigResource, key: String, from: Option<String>, to: Option<String> },
    /// Sets a user's password for one mechanism.
    SetPassword { user: String, mechanism: ScramMechanism, iterations: i32 },
    /// Removes a user's password for one mechanism.
    RemovePassword { user: String, mechanism: ScramMechanism },
    /// Sets or removes a quota.
    Quota { entity: QuotaEntity, key: String, from: Option<f64>, to: Option<f64> },
    /// Adds an ACL.
    AddAcl(Acl),
    /// Removes an ACL.
    RemoveAcl(Acl),
}

impl Action {
    /// Returns what the action changes.
    #[must_use]
    pub fn subject(&self) -> Subject {
        match self {
            Self::CreateTopic { name, .. } | Self::AddPartitions { name, .. } => Subject::topic(name),
            Self::Setting { resource, .. } => Subject::Resource(resource.clone()),
            Self::SetPassword { user, .. } | Self::RemovePassword { user, .. } => Subject::User(user.clone()),
            Self::Quota { entity, .. } => Subject::Quota(entity.clone()),
            Self::AddAcl(acl) | Self::RemoveAcl(acl) => Subject::Acl(acl.clone()),
        }
    }

    /// Returns the subject with the key that the action changes. The key is empty if it is the whole subject.
    pub(crate) fn target(&self) -> (Subject, &str) {
        let key = match self {
            Self::AddPartitions { .. } => "partitions",
            Self::Setting { key, .. } | Self::Quota { key, .. } => key,
            Self::SetPassword { .. } => "password",
            Self::CreateTopic { .. } | Self::RemovePassword { .. } | Self::AddAcl(_) | Self::RemoveAcl(_) => {
                ""
            }
        };
        (self.subject(), key)
    }

    /// Returns `create`, `set` or `remove`.
    #[must_use]
    pub fn verb(&self) -> &'static str {
        match self {
            Self::CreateTopic { .. } | Self::AddAcl(_) => "create",
            Self::Setting { to: None, .. }
            | Self::Quota { to: None, .. }
            | Self::RemovePassword { .. }
            | Self::RemoveAcl(_) => "remove",
            Self::AddPartitions { .. }
            | Self::Setting { .. }
            | Self::SetPassword { .. }
            | Self::Quota { .. } => "set",
        }
    }

    /// Describes the values that the action creates, sets or removes.
    #[must_use]
    pub fn detail(&self) -> String {
        match self {
            Self::CreateTopic { partitions, replication_factor, settings, .. } => {
                let mut words = Vec::from_iter(partitions.map(|count| format!("partitions={count}")));
                words.extend(replication_factor.map(|count| format!("replication-factor={count}")));
                words.extend(settings.iter().map(|(key, value)| format!("{key}={value}")));
                words.join(" ")
            }
            Self::AddPartitions { from, to, .. } => transition("partitions", Some(from), Some(to)),
            Self::Setting { key, from, to, .. } => transition(key, from.as_ref(), to.as_ref()),
            Self::Quota { key, from, to, .. } => transition(key, *from, *to),
            Self::SetPassword { mechanism, .. } | Self::RemovePassword { mechanism, .. } => {
                format!("password for {mechanism}")
            }
            Self::AddAcl(acl) | Self::RemoveAcl(acl) => {
                let Acl { permission, operation, resource_type, name, pattern_type, host, .. } = acl;
                format!("{permission} {operation} on {resource_type} {name} ({pattern_type}) from {host}")
            }
        }
    }
}

fn transition<T: std::fmt::Display>(key: &str, from: Option<T>, to: Option<T>) -> String {
    match (from, to) {
        (Some(from), Some(to)) => format!("{key}={to} (was {from})"),
        (Some(value), None) | (None, Some(value)) => format!("{key}={value}"),
        (None, None) => key.to_owned(),
    }
}
