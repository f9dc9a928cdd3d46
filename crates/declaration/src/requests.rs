//! Groups the changes of a plan into requests, and sends those.
//!
//! **Invariant:** ACLs are added after everything else and removed last, because either can end the caller's own access.

use std::collections::BTreeMap;

use klamm_client::admin::{
    Acl, AclFilter, AdminResults, ConfigChange, ConfigKind, ConfigResource, NewPartitions, QuotaEntity,
    ResourceType, ScramChange,
};
use klamm_client::{Admin, Error, NewTopic};
use klamm_util::ordered::{CollectOrdered, singleton};
use klamm_util::sort::SharedSort;

use crate::change::{Action, Change};
use crate::model::{REQUIRED_BROKER_KEY, Subject};
use crate::passwords::Passwords;

/// The controller refuses a request that needs more than 10,000 metadata records. This leaves room for default partitions.
const RECORDS_MAX: usize = 5_000;
const ASSUMED_PARTITIONS: i32 = 50;

/// The subjects whose changes the cluster has refused.
pub(crate) type Refusals = Vec<(Subject, Error)>;

/// Changes that one API can make together.
pub(crate) struct Request<'a> {
    kind: Kind,
    pub(crate) actions: Vec<&'a Action>,
}

/// The kinds of request, in the order in which they are sent.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    /// New topics get their own `min.insync.replicas` until someone has set the cluster's.
    FirstMinimum,
    Topics,
    Partitions,
    /// A topic gets its own retention before the default is shortened.
    Settings,
    BrokerSettings,
    Passwords,
    Quotas,
    NewAcls,
    OldAcls,
}

impl<'a> Request<'a> {
    pub(crate) fn group(changes: &'a [Change]) -> Vec<Self> {
        let mut actions = Vec::from_iter(changes.iter().map(|change| &change.action));
        actions.shared_sort_by_key(|action| (Kind::of(action), is_cluster_acl(action)));

        // Some settings are valid only together, so a subject is never split.
        let mut requests = Vec::<Self>::new();
        let mut total = 0;
        for same in
            actions.chunk_by(|one, next| Kind::of(one) == Kind::of(next) && one.subject() == next.subject())
        {
            let kind = Kind::of(same[0]);
            let count: usize = same.iter().map(|action| record_count(action)).sum();
            total += count;
            match requests.last_mut() {
                Some(last) if last.kind == kind && (total <= RECORDS_MAX || is_cluster_acl(same[0])) => {
                    last.actions.extend(same)
                }
                _ => {
                    requests.push(Self { kind, actions: same.to_vec() });
                    total = count;
                }
            }
        }
        requests
    }

    /// Returns the first subject if the API has no dry run. Those APIs need `Alter` on the cluster.
    pub(crate) fn without_dry_run(&self) -> Option<Subject> {
        matches!(self.kind, Kind::Passwords | Kind::NewAcls | Kind::OldAcls)
            .then(|| self.actions[0].subject())
    }

    pub(crate) async fn dry_run(&self, admin: &Admin) -> Result<Refusals, Error> {
        let admin = admin.dry_run();
        Ok(match self.kind {
            Kind::Topics => refusals(admin.create_topics(self.topics()).await?, |name| Subject::topic(&name)),
            Kind::Partitions => {
                refusals(admin.create_partitions(self.partitions()).await?, |name| Subject::topic(&name))
            }
            Kind::FirstMinimum | Kind::Settings | Kind::BrokerSettings => {
                refusals(admin.alter_configs(self.settings()).await?, Subject::Resource)
            }
            Kind::Quotas => refusals(admin.alter_quotas(self.quotas()).await?, Subject::Quota),
            Kind::Passwords | Kind::NewAcls | Kind::OldAcls => Vec::new(),
        })
    }

    pub(crate) async fn send(&self, admin: &Admin, passwords: &Passwords) -> Result<Refusals, Error> {
        Ok(match self.kind {
            Kind::Topics => refusals(admin.create_topics(self.topics()).await?, |name| Subject::topic(&name)),
            Kind::Partitions => {
                refusals(admin.create_partitions(self.partitions()).await?, |name| Subject::topic(&name))
            }
            Kind::FirstMinimum | Kind::Settings | Kind::BrokerSettings => {
                refusals(admin.alter_configs(self.settings()).await?, Subject::Resource)
            }
            Kind::Passwords => self.send_passwords(admin, passwords).await?,
            Kind::Quotas => refusals(admin.alter_quotas(self.quotas()).await?, Subject::Quota),
            Kind::NewAcls => refusals(admin.create_acls(self.acls()).await?, Subject::Acl),
            Kind::OldAcls => {
                let acls: BTreeMap<_, _> =
                    self.acls().map(|acl| (AclFilter::from(acl.clone()), acl)).collect_ordered();
                refusals(admin.delete_acls(acls.keys().cloned()).await?, |filter| {
                    Subject::Acl(acls[&filter].clone())
                })
            }
        })
    }

    /// A request can name a user only once, so each mechanism takes its own.
    async fn send_passwords(&self, admin: &Admin, passwords: &Passwords) -> Result<Refusals, Error> {
        for action in &self.actions {
            let (user, change) = match action {
                Action::SetPassword { user, mechanism, iterations } => {
                    (user, ScramChange::Set(*mechanism, passwords.0[user].clone(), *iterations))
                }
                Action::RemovePassword { user, mechanism } => (user, ScramChange::Delete(*mechanism)),
                _ => continue,
            };
            if let Err(error) = admin.alter_users(singleton((user.clone(), change))).await?.one() {
                return Ok(vec![(action.subject(), error)]);
            }
        }
        Ok(Vec::new())
    }

    fn topics(&self) -> impl Iterator<Item = NewTopic> {
        self.actions.iter().filter_map(|action| {
            let Action::CreateTopic { name, partitions, replication_factor, settings } = action else {
                return None;
            };
            let topic = NewTopic::new(name).partitions(*partitions).replication_factor(*replication_factor);
            Some(settings.iter().fold(topic, |topic, (key, value)| topic.config(key, value)))
        })
    }

    fn partitions(&self) -> impl Iterator<Item = NewPartitions> {
        self.actions.iter().filter_map(|action| {
            let Action::AddPartitions { name, to, .. } = action else { return None };
            Some(NewPartitions { topic: name.clone(), count: *to, replicas: Vec::new() })
        })
    }

    fn settings(&self) -> BTreeMap<ConfigResource, BTreeMap<String, ConfigChange>> {
        let mut changes = BTreeMap::<_, BTreeMap<_, _>>::new();
        for action in &self.actions {
            if let Action::Setting { resource, key, to, .. } = action {
                changes
                    .entry(resource.clone())
                    .or_default()
                    .insert(key.clone(), to.clone().map_or(ConfigChange::Delete, ConfigChange::Set));
            }
        }
        changes
    }

    fn quotas(&self) -> BTreeMap<QuotaEntity, BTreeMap<String, Option<f64>>> {
        let mut changes = BTreeMap::<_, BTreeMap<_, _>>::new();
        for action in &self.actions {
            if let Action::Quota { entity, key, to, .. } = action {
                changes.entry(entity.clone()).or_default().insert(key.clone(), *to);
            }
        }
        changes
    }

    fn acls(&self) -> impl Iterator<Item = Acl> {
        self.actions.iter().filter_map(|action| match action {
            Action::AddAcl(acl) | Action::RemoveAcl(acl) => Some(acl.clone()),
            _ => None,
        })
    }
}

impl Kind {
    fn of(action: &Action) -> Self {
        match action {
            Action::CreateTopic { .. } => Self::Topics,
            Action::AddPartitions { .. } => Self::Partitions,
            Action::Setting { resource, key, from: None, .. }
                if resource.kind == ConfigKind::Broker && key == REQUIRED_BROKER_KEY =>
            {
                Self::FirstMinimum
            }
            Action::Setting { resource, .. } if resource.kind == ConfigKind::Broker => Self::BrokerSettings,
            Action::Setting { .. } => Self::Settings,
            Action::SetPassword { .. } | Action::RemovePassword { .. } => Self::Passwords,
            Action::Quota { .. } => Self::Quotas,
            Action::AddAcl(_) => Self::NewAcls,
            Action::RemoveAcl(_) => Self::OldAcls,
        }
    }
}

/// These decide who may change ACLs, so they all go into the last request of their kind.
fn is_cluster_acl(action: &Action) -> bool {
    matches!(action, Action::AddAcl(acl) | Action::RemoveAcl(acl) if acl.resource_type == ResourceType::Cluster)
}

fn record_count(action: &Action) -> usize {
    match action {
        Action::CreateTopic { partitions, settings, .. } => {
            1 + partitions.unwrap_or(ASSUMED_PARTITIONS) as usize + settings.len()
        }
        Action::AddPartitions { from, to, .. } => (to - from) as usize,
        _ => 1,
    }
}

fn refusals<K, T>(results: AdminResults<K, T>, subject: impl Fn(K) -> Subject) -> Refusals {
    results.into_iter().filter_map(|(key, result)| result.err().map(|error| (subject(key), error))).collect()
}
