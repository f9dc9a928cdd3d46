//! Compares a declaration with the state of a cluster. This module is pure.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use klamm_admin::acls::mistake_in;
use klamm_admin::risks::{self, Risk};
use klamm_admin::settings::{Setting, is_same_value};
use klamm_admin::toml_file::Problem;
use klamm_admin::topics::Role;
use klamm_client::admin::{
    Acl, ConfigKind, ConfigResource, Operation, Permission, ResourceType, ScramMechanism,
};
use klamm_util::nearest::nearest_key;
use klamm_util::ordered::CollectOrdered;

use crate::change::{Action, Change};
use crate::model::{
    DEFAULT_ITERATIONS, Declaration, REQUIRED_BROKER_KEY, Subject, Topic, User, all_brokers, topic_resource,
    user_entity,
};
use crate::settings::{is_operation_state, is_secret};
use crate::state::{State, TopicState};

/// The only settings of a listener that all brokers can share.
const LISTENER_KEYS: [&str; 3] =
    [".max.connections", ".max.connection.creation.rate", ".num.network.threads"];
const DEAD_LETTER_TOPIC: &str = "errors.deadletterqueue.topic.name";

/// The operator's choices for a plan.
#[derive(Clone, Copy, Debug, Default)]
pub struct PlanOptions {
    /// Whether the subjects and principals in the file lose what the file does not give them.
    pub prunes: bool,
    /// Whether existing passwords are set again. They cannot be compared.
    pub resets_passwords: bool,
}

/// What it takes to make a cluster match a file.
#[derive(Clone, Debug, Default)]
pub struct Plan {
    /// The changes that can be made.
    pub changes: Vec<Change>,
    /// The differences that no change can remove, such as too many partitions.
    pub conflicts: Vec<Problem>,
    /// The faults in the file that the cluster's state has revealed.
    pub faults: Vec<Problem>,
    /// What the file declares, but probably does not mean.
    pub warnings: Vec<Problem>,
    /// Whether a restored topic never expires, although the file leaves its retention to the defaults. A warning names it.
    pub has_lifted_retention: bool,
}

struct Planner<'a> {
    wanted: &'a Declaration,
    state: &'a State,
    options: PlanOptions,
    plan: Plan,
}

impl Plan {
    pub(crate) fn new(wanted: &Declaration, state: &State, options: PlanOptions) -> Self {
        let mut planner = Planner { wanted, state, options, plan: Self::default() };
        planner.compare_settings(&all_brokers());
        planner.compare_topics();
        for resource in wanted.settings.keys().filter(|resource| resource.kind == ConfigKind::Group) {
            planner.compare_settings(resource);
            planner.check_dead_letters(resource);
        }

        for (name, user) in wanted.users.iter().filter(|(_, user)| user.uses_scram()) {
            planner.compare_user(name, user);
        }
        for name in
            wanted.users.keys().filter(|name| name.starts_with("User:") && !state.users.contains_key(*name))
        {
            planner.plan.faults.push(planner.problem(
                &Subject::User(name.clone()),
                "",
                "write the name without User:",
            ));
        }
        planner.compare_quotas();
        planner.compare_acls();
        planner.plan.conflicts.dedup();
        planner.plan.warnings.dedup();
        planner.plan
    }

    /// Removes the conflicts, and all changes of the subjects that have a risky one. Returns the reasons.
    pub fn skip_unsafe(&mut self) -> Vec<Problem> {
        let skipped = [self.risks(), std::mem::take(&mut self.conflicts)].concat();
        // The remaining settings of such a subject might not be valid alone.
        let risky = self.changes.iter().filter(|change| change.risk.is_some());
        let subjects: BTreeSet<_> = risky.map(|change| change.action.subject()).collect_ordered();
        self.changes.retain(|change| !subjects.contains(&change.action.subject()));
        skipped
    }

    /// Describes the changes that need the operator's explicit consent.
    #[must_use]
    pub fn risks(&self) -> Vec<Problem> {
        let describe = |Change { action, line, risk }: &Change| {
            let verb = if action.verb() == "remove" { "removing " } else { "" };
            let message = format!(
                "{}: {verb}{} {}, so it needs `klamm apply --force`",
                action.subject(),
                action.detail(),
                (*risk)?
            );
            Some(Problem::new(*line, message))
        };
        self.changes.iter().filter_map(describe).collect()
    }
}

impl Planner<'_> {
    fn add(&mut self, action: Action, risk: Option<Risk>) {
        let (subject, key) = action.target();
        self.plan.changes.push(Change { line: self.wanted.line(&subject, key), action, risk });
    }

    fn problem(&self, subject: &Subject, key: &str, message: impl Display) -> Problem {
        Problem::new(self.wanted.line(subject, key), format_args!("{subject}: {message}"))
    }

    fn compare_topics(&mut self) {
        // Kafka's metrics do not distinguish dots from underscores. A dry run misses a collision between two new topics.
        let metric_name = |name: &String| name.replace('.', "_");
        let mut taken: BTreeMap<_, _> =
            self.state.topics.keys().map(|name| (metric_name(name), name)).collect_ordered();

        for (name, topic) in &self.wanted.topics {
            if let Some(existing) = self.state.topics.get(name) {
                self.compare_topic(name, *topic, existing);
            } else if self.state.roles.of(name).is_some_and(Role::is_internal) {
                self.plan.conflicts.push(self.problem(
                    &Subject::topic(name),
                    "",
                    "only the brokers create it, when it is first needed",
                ));
            } else if let Some(other) = taken.insert(metric_name(name), name) {
                let message =
                    format!("its name collides with {other}, because Kafka treats . and _ as equal");
                self.plan.conflicts.push(self.problem(&Subject::topic(name), "", message));
            } else {
                let Topic { partitions, replication_factor } = *topic;
                let settings = self.wanted.settings[&topic_resource(name)].clone();
                self.add(
                    Action::CreateTopic { name: name.clone(), partitions, replication_factor, settings },
                    None,
                );
            }
        }
    }

    fn compare_topic(&mut self, name: &str, topic: Topic, existing: &TopicState) {
        let subject = Subject::topic(name);
        let earlier_count = self.plan.changes.len();
        let from = existing.partitions;
        match topic.partitions {
            Some(to) if to > from => match risks::of_more_partitions(&self.state.roles, name) {
                Ok(concern) => {
                    self.add(Action::AddPartitions { name: name.to_owned(), from, to }, Some(concern.risk))
                }
                Err(refusal) => self.plan.conflicts.push(self.problem(&subject, "partitions", refusal)),
            },
            Some(to) if to < from => {
                let message = format!("it has {from} partitions, and none can be removed; correct the file");
                self.plan.conflicts.push(self.problem(&subject, "partitions", message));
            }
            _ => {}
        }

        if let Some(wanted) = topic.replication_factor.filter(|wanted| *wanted != existing.replication_factor)
        {
            let message = format!(
                "its replication factor is {}; correct the file, or run `klamm topic alter {name} --replication-factor {wanted}`",
                existing.replication_factor
            );
            self.plan.conflicts.push(self.problem(&subject, "replication-factor", message));
        }
        self.compare_settings(&topic_resource(name));
        if existing.is_restored && !self.options.prunes {
            self.check_lifted_retention(name);
        }

        if existing.is_copy && self.plan.changes.len() > earlier_count {
            self.plan.changes.truncate(earlier_count);
            let message =
                "it differs from the file, but cannot change while a mirror or a restore is writing it";
            self.plan.conflicts.push(self.problem(&subject, "", message));
        }
    }

    fn compare_settings(&mut self, resource: &ConfigResource) {
        let Some((wanted, existing)) =
            self.wanted.settings.get(resource).zip(self.state.settings.get(resource))
        else {
            return;
        };
        let is_brokers = resource.kind == ConfigKind::Broker;

        for (key, value) in wanted {
            match existing.get(key) {
                Some(Setting { own: Some(own), .. }) if is_same_value(own, value) => {}
                // Brokers accept any key for themselves, and then treat its value as a secret.
                None if is_brokers && !is_shared_listener_key(key) => {
                    let nearest = nearest_key(key, existing.keys().map(String::as_str));
                    let advice =
                        nearest.map_or(String::new(), |nearest| format!("; did you mean {nearest}?"));
                    let subject = Subject::Resource(resource.clone());
                    self.plan.faults.push(self.problem(
                        &subject,
                        key,
                        format_args!("they have no shared setting {key}{advice}"),
                    ));
                }
                setting => {
                    self.change_setting(resource, key, setting.unwrap_or(&Setting::default()), Some(value))
                }
            }
        }

        for (key, setting) in
            existing.iter().filter(|(key, setting)| setting.own.is_some() && !wanted.contains_key(*key))
        {
            // The controller gives this to new topics, so a file that has created one need not have it.
            let is_default = setting.own.as_deref() == Some("2")
                && setting.inherited.as_deref().is_none_or(|inherited| inherited == "1")
                && self.state.topics.get(&resource.name).is_some_and(|topic| topic.replication_factor >= 3);
            let is_required = key == REQUIRED_BROKER_KEY && (is_brokers || is_default);
            if self.options.prunes && !is_required && !is_operation_state(key) && !is_secret(key) {
                self.change_setting(resource, key, setting, None);
            }
        }
    }

    fn change_setting(
        &mut self,
        resource: &ConfigResource,
        key: &str,
        Setting { own, inherited }: &Setting,
        to: Option<&str>,
    ) {
        let before = own.as_deref().or(inherited.as_deref());
        let after = to.or(inherited.as_deref());
        let action = Action::Setting {
            resource: resource.clone(),
            key: key.to_owned(),
            from: own.clone(),
            to: to.map(str::to_owned),
        };

        let risk = match Risk::of_setting(key, before, after) {
            Some(risk @ Risk::LowersDurability) => {
                let message = format!("the change of {key} {risk}");
                self.plan.warnings.push(self.problem(&action.subject(), key, message));
                None
            }
            risk => risk.filter(|_| !self.state.has_no_topics),
        };
        self.add(action, risk);
    }

    fn check_lifted_retention(&mut self, name: &str) {
        let resource = topic_resource(name);
        for key in ["retention.bytes", "retention.ms"] {
            let Some(Setting { own, inherited }) = self.state.settings[&resource].get(key) else { continue };
            if own.as_deref() == Some("-1")
                && inherited != own
                && !self.wanted.settings[&resource].contains_key(key)
            {
                let message = format!(
                    "it has had {key}=-1 since its restore; declare that, or run `klamm config unset topic {name} {key}`"
                );
                self.plan.warnings.push(self.problem(&Subject::topic(name), "", message));
                self.plan.has_lifted_retention = true;
            }
        }
    }

    fn check_dead_letters(&mut self, group: &ConfigResource) {
        let is_missing = |name: &&String| {
            !name.is_empty()
                && !self.wanted.topics.contains_key(*name)
                && !self.state.topics.contains_key(*name)
        };
        if let Some(name) = self.wanted.settings[group].get(DEAD_LETTER_TOPIC).filter(is_missing) {
            let message = format!("its dead-letter topic {name} neither exists nor is declared");
            self.plan.warnings.push(self.problem(
                &Subject::Resource(group.clone()),
                DEAD_LETTER_TOPIC,
                message,
            ));
        }
    }

    fn compare_user(&mut self, name: &String, user: &User) {
        let existing = self.state.users.get(name).cloned().unwrap_or_default();
        let mechanisms: BTreeSet<_> = match (user.mechanisms.is_empty(), existing.is_empty()) {
            (false, _) => user.mechanisms.clone(),
            (true, false) => existing.keys().copied().collect_ordered(),
            (true, true) => ScramMechanism::ALL.iter().copied().collect_ordered(),
        };
        let resets = self.options.resets_passwords && user.password.is_some();

        for mechanism in mechanisms.iter().copied() {
            let current = existing.get(&mechanism).copied();
            let iterations = user.iterations.or(current).unwrap_or(DEFAULT_ITERATIONS);
            let conflict = match current {
                Some(current) if current == iterations && !resets => continue,
                _ if user.password.is_none() => {
                    "the cluster lacks these credentials; add password-file or password-env"
                }
                _ if !existing.is_empty() && !resets => {
                    "a new mechanism or iteration count needs `klamm apply --reset-passwords`"
                }
                _ => {
                    self.add(Action::SetPassword { user: name.clone(), mechanism, iterations }, None);
                    continue;
                }
            };
            self.plan.conflicts.push(self.problem(&Subject::User(name.clone()), "", conflict));
        }

        // A reset must not leave the previous password valid for another mechanism.
        for (mechanism, iterations) in
            existing.into_iter().filter(|(mechanism, _)| !mechanisms.contains(mechanism))
        {
            if self.options.prunes {
                self.add(Action::RemovePassword { user: name.clone(), mechanism }, Some(Risk::LocksOut));
            } else if resets {
                self.add(Action::SetPassword { user: name.clone(), mechanism, iterations }, None);
            }
        }
    }

    fn compare_quotas(&mut self) {
        let mut wanted = self.wanted.quotas.clone();
        for name in self.wanted.users.keys() {
            wanted.entry(user_entity(name)).or_default();
        }

        for (entity, values) in wanted {
            let existing = self.state.quotas.get(&entity).cloned().unwrap_or_default();
            let keys: BTreeSet<_> =
                values.keys().chain(existing.keys().filter(|_| self.options.prunes)).collect_ordered();
            for key in keys {
                let from = existing.get(key).copied();
                let to = values.get(key).copied();
                if from != to {
                    self.add(Action::Quota { entity: entity.clone(), key: key.clone(), from, to }, None);
                }
            }
        }
    }

    /// Returns why the cluster would reject an ACL, for which it has no dry run.
    fn fault_in(&self, acl: &Acl) -> Option<&'static str> {
        if !acl.host.contains('/') {
            None
        } else if acl.host.parse::<ipnet::IpNet>().is_err() {
            Some("a range of addresses must be in CIDR notation, such as 10.0.0.0/8")
        } else {
            (!self.state.has_address_ranges).then_some(
                "a range of addresses needs metadata.version 4.4-IV1; see `klamm cluster features`",
            )
        }
    }

    fn compare_acls(&mut self) {
        let wanted = self.wanted;
        let Some(existing) = &self.state.acls else {
            if let Some(line) =
                wanted.acls.iter().map(|acl| wanted.line(&Subject::Acl(acl.clone()), "")).min()
            {
                self.plan.faults.push(Problem::new(
                    line,
                    "the cluster cannot have ACLs; set authorizer.class.name on its nodes",
                ));
            }
            return;
        };

        for acl in wanted.acls.difference(existing) {
            let fault = self.fault_in(acl).map(|fault| self.problem(&Subject::Acl(acl.clone()), "", fault));
            self.plan.faults.extend(fault);
            // An export must be applicable even if its cluster has such ACLs, so they need at most `--force`.
            let warning =
                mistake_in(acl).map(|mistake| self.problem(&Subject::Acl(acl.clone()), "", mistake));
            let denies_nothing = warning.is_some() && acl.permission == Permission::Deny;
            self.plan.warnings.extend(warning);
            self.add(Action::AddAcl(acl.clone()), denies_nothing.then_some(Risk::GrantsAccess));
        }

        if self.options.prunes {
            let users = wanted.users.keys().map(|name| format!("User:{name}"));
            let principals: BTreeSet<_> =
                wanted.acls.iter().map(|acl| acl.principal.clone()).chain(users).collect_ordered();
            for acl in existing.difference(&wanted.acls).filter(|acl| principals.contains(&acl.principal)) {
                let risk = match acl.permission {
                    Permission::Deny => Some(Risk::GrantsAccess),
                    _ => is_administrative(acl).then_some(Risk::LocksOut),
                };
                self.add(Action::RemoveAcl(acl.clone()), risk);
            }
        }
    }
}

fn is_shared_listener_key(key: &str) -> bool {
    key.starts_with("listener.name.") && LISTENER_KEYS.iter().any(|suffix| key.ends_with(suffix))
}

/// Returns whether an ACL lets its principal change ACLs, or act as a node.
fn is_administrative(acl: &Acl) -> bool {
    acl.resource_type == ResourceType::Cluster
        && acl.permission == Permission::Allow
        && matches!(acl.operation, Operation::All | Operation::Alter | Operation::ClusterAction)
}
