//! What is wrong with this broker, beyond what the cluster's metadata shows.
//!
//! This one list feeds `klamm cluster health`, the console and the metrics. Collecting it queries the free space of the disks
//! that respond, and does no other I/O.
//!
//! **Invariant:** a cause is one condition, however many partitions it affects.

use std::borrow::Cow;
use std::collections::BTreeMap;

use klamm_cluster::config::validate_cordons;
use klamm_cluster::config::{ConfigLayers, broker_synonyms};
use klamm_config::BrokerConfig;
use klamm_host::JumpProbation;
use klamm_protocol::ids::PartitionIndex;
use klamm_protocol::topics::PartitionNames;
use klamm_storage::log_dirs::{DiskState, LogDirs};
use klamm_storage::partition::registry::{LocalReplica, TopicIndex};
use klamm_util::sync::Poison;

use super::Broker;
use super::write_conditions::full_disk_conditions;
use crate::observability::exposition::Exposition;

/// The file in which a standalone node keeps the time that it trusts. Deleting it confirms a jump of the clock.
pub(crate) const CLOCK_FILE: &str = ".klamm-clock";

/// Compaction waits for a few seconds in every healthy cluster.
const HELD_BACK_MS_MIN: u64 = 30_000;
/// The share of a limit above which it is reported.
const NEAR_LIMIT_PERCENT: usize = 80;

const ZOOKEEPER_IGNORED: &str = "zookeeper.connect has no effect, so any other broker with that setting is a separate cluster; \
    configure KRaft with process.roles, or remove it if this is the only broker and no tool uses --zookeeper";

/// The kinds of condition. Their names are labels of a metric, so they must not change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ConditionKind {
    StalledDisk,
    FullDisk,
    FailedMetadata,
    UnavailableCoordinator,
    UnopenedReplica,
    CorruptReplica,
    LostRecords,
    LimitReached,
    LimitNear,
    WrongClock,
    CompactionHeldBack,
    Misconfigured,
    RemoteStorage,
    ScheduleBlocked,
    QueueBlocked,
    UnconfirmedRecords,
}

impl ConditionKind {
    pub(crate) const ALL: [Self; 16] = [
        Self::StalledDisk,
        Self::FullDisk,
        Self::FailedMetadata,
        Self::UnavailableCoordinator,
        Self::UnopenedReplica,
        Self::CorruptReplica,
        Self::LostRecords,
        Self::LimitReached,
        Self::LimitNear,
        Self::WrongClock,
        Self::CompactionHeldBack,
        Self::Misconfigured,
        Self::RemoteStorage,
        Self::ScheduleBlocked,
        Self::QueueBlocked,
        Self::UnconfirmedRecords,
    ];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::StalledDisk => "stalled_disk",
            Self::FullDisk => "full_disk",
            Self::FailedMetadata => "failed_metadata",
            Self::UnavailableCoordinator => "unavailable_coordinator",
            Self::UnopenedReplica => "unopened_replica",
            Self::CorruptReplica => "corrupt_replica",
            Self::LostRecords => "lost_records",
            Self::LimitReached => "limit_reached",
            Self::LimitNear => "limit_near",
            Self::WrongClock => "wrong_clock",
            Self::CompactionHeldBack => "compaction_held_back",
            Self::Misconfigured => "misconfigured",
            Self::RemoteStorage => "remote_storage",
            Self::ScheduleBlocked => "schedule_blocked",
            Self::QueueBlocked => "queue_blocked",
            Self::UnconfirmedRecords => "unconfirmed_records",
        }
    }

    /// Returns whether the cluster is unhealthy, and not only in need of attention.
    pub(crate) fn is_problem(self) -> bool {
        matches!(
            self,
            Self::StalledDisk
                | Self::FullDisk
                | Self::FailedMetadata
                | Self::UnavailableCoordinator
                | Self::UnopenedReplica
                | Self::CorruptReplica
                | Self::LostRecords
                | Self::LimitReached
                | Self::RemoteStorage
                | Self::ScheduleBlocked
        )
    }

    pub(super) fn with(self, message: String) -> Condition {
        Condition { kind: self, message }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Condition {
    pub(crate) kind: ConditionKind,
    /// What is wrong, and what to do.
    pub(crate) message: String,
}

/// Combines what is wrong with single partitions into one condition for each cause.
#[derive(Default)]
pub(super) struct ByCause(BTreeMap<(ConditionKind, String), (PartitionNames, String)>);

impl ByCause {
    /// Adds a partition. `cause` continues a sentence about several partitions. `message` describes this one alone, and is
    /// called only for the first.
    pub(super) fn add(
        &mut self,
        kind: ConditionKind,
        cause: &str,
        topic: &str,
        index: PartitionIndex,
        message: impl FnOnce() -> String,
    ) {
        let (names, _) =
            self.0.entry((kind, cause.to_owned())).or_insert_with(|| (PartitionNames::default(), message()));
        names.add(topic, index.0);
    }

    pub(super) fn into_conditions(self) -> Vec<Condition> {
        let condition =
            |((kind, cause), (names, first)): ((ConditionKind, String), (PartitionNames, String))| {
                kind.with(if names.count() == 1 {
                    first
                } else {
                    format!("{names} {cause}; for example, {first}")
                })
            };
        self.0.into_iter().map(condition).collect()
    }
}

/// Something that clients can use up.
struct Limit {
    resource: &'static str,
    used: usize,
    max: usize,
    /// The setting that raises the limit.
    setting: Cow<'static, str>,
}

impl Broker {
    pub(crate) fn conditions(&self) -> Vec<Condition> {
        let mut conditions = self.replica_conditions();
        conditions.extend(disk_conditions(&self.dirs));
        conditions.extend(self.write_conditions());
        conditions.extend(self.limit_conditions());
        conditions.extend(self.clock_condition());
        conditions.extend(self.remote_conditions());
        conditions.extend(self.schedule_conditions());
        conditions.extend(self.queue_conditions());

        let settings = overridden_settings(&self.config_layers.load(), &self.config)
            .into_iter()
            .chain(self.lone_bootstrap_server())
            .chain(self.config.zookeeper.as_ref().map(|_| ZOOKEEPER_IGNORED.to_owned()))
            .chain(validate_cordons(&self.config_layers.load()).err().map(|error| error.to_string()));
        conditions.extend(settings.map(|message| ConditionKind::Misconfigured.with(message)));
        conditions
    }

    fn remote_conditions(&self) -> Vec<Condition> {
        let is_in_use = self.image.load().first_tiered_topic().is_some();
        let Some(storage) = self.remote_storage.as_ref().filter(|_| is_in_use) else { return Vec::new() };
        let mut problems = Vec::from_iter(storage.store_problem());
        // A directory that rejects all producers is reported as full.
        for dir in self
            .dirs
            .states()
            .filter(|dir| dir.cap.rejects_tiered_producers() && !dir.cap.rejects_producers())
        {
            problems.push(format!(
                "{} is at its cap and rejects producers of tiered topics; their segments stay there while the store is slow, down or \
                 read-only, a transaction is open, or their topic has remote.log.copy.disable",
                dir.path.display()
            ));
        }

        let mut conditions =
            Vec::from_iter(problems.into_iter().map(|message| ConditionKind::RemoteStorage.with(message)));
        let topics = self.topics.load();
        let mut failing = ByCause::default();
        for (((id, index), part), message) in storage.failures.lock().unpoisoned().iter() {
            let Some(topic) = topics.by_id(*id) else { continue };
            let cause = if *part == "recovery" { "are unavailable" } else { "cannot use remote storage" };
            failing.add(ConditionKind::RemoteStorage, cause, &topic.name, *index, || message.clone());
        }
        conditions.extend(failing.into_conditions());

        for topic in topics.topics().filter(|topic| topic.config.load().remote_restore_from.is_some()) {
            let message = format!(
                "the restore of {} has not finished; if `klamm remote restore` was interrupted, run it again",
                topic.name
            );
            conditions.push(ConditionKind::Misconfigured.with(message));
        }
        conditions
    }

    fn replica_conditions(&self) -> Vec<Condition> {
        let now = self.host.mono();
        let mut found = ByCause::default();
        for topic in self.topics.load().topics() {
            for (index, replica) in (0..).map(PartitionIndex).zip(topic.partitions.load().iter()) {
                let name = &topic.name;
                if let LocalReplica::Unopened = replica {
                    let (cause, detail) = match self.dirs.open_failure((topic.id, index)) {
                        None => ("are in an offline log directory", "a log directory is offline".to_owned()),
                        Some(failure) if failure.is_damaged => {
                            ("are too damaged to be opened", failure.message)
                        }
                        Some(failure) => ("cannot be opened", failure.message),
                    };
                    let message = || format!("{name}-{index} cannot be opened: {detail}");
                    found.add(ConditionKind::UnopenedReplica, cause, name, index, message);
                }

                let Some(partition) = replica.open() else { continue };
                if let Some(damage) = partition.known_damage() {
                    let (cause, advice) = if partition.expects_repair() {
                        ("are damaged, and being repaired", "it is being repaired")
                    } else {
                        (
                            "are damaged, and no other replica could repair them",
                            "no other replica could repair it",
                        )
                    };
                    found.add(ConditionKind::CorruptReplica, cause, name, index, || {
                        let failure = partition
                            .repair_failure()
                            .map_or_else(String::new, |failure| format!("; {failure}"));
                        format!("{name}-{index} is damaged, and {advice}: {damage}{failure}")
                    });
                }
                if partition.held_back_since().is_some_and(|since| now.since_ms(since) >= HELD_BACK_MS_MIN) {
                    found.add(ConditionKind::CompactionHeldBack, "wait for a replica before they are compacted", name, index, || format!(
                        "compaction of {name}-{index} keeps tombstones or markers for a replica that is not in sync; start that replica, or reassign it"
                    ));
                }
            }
        }
        found.into_conditions()
    }

    pub(crate) fn limit_conditions(&self) -> impl Iterator<Item = Condition> {
        let listeners =
            self.listener_limits.lock().unpoisoned().clone().into_iter().map(|(name, limits)| Limit {
                resource: "connections",
                used: limits.count(),
                max: self.listener_setting(&name, "max.connections"),
                setting: format!("listener.name.{}.max.connections", name.to_lowercase()).into(),
            });
        let limits = self.limits().into_iter().chain(listeners);
        let near =
            limits.filter(|limit| limit.used > 0 && limit.used * 100 / NEAR_LIMIT_PERCENT >= limit.max);
        near.map(|Limit { resource, used, max, setting }| {
            // A consumer without a fetch session is only less efficient.
            let kind = if used >= max && resource != "fetch_sessions" { ConditionKind::LimitReached } else { ConditionKind::LimitNear };
            kind.with(format!("{used} of at most {max} {} are in use; find the clients that create them, or raise {setting}", resource.replace('_', " ")))
        })
    }

    /// Returns the limit `listener.name.<listener>.<key>`, which applies in addition to the broker-wide `<key>`.
    pub(crate) fn listener_setting(&self, listener: &str, key: &str) -> usize {
        let key = format!("listener.name.{}.{key}", listener.to_lowercase());
        self.config_layers.load().text(&key).and_then(|text| text.trim().parse().ok()).unwrap_or(usize::MAX)
    }

    fn limits(&self) -> [Limit; 6] {
        let layers = self.config_layers.load();
        let configured = |resource, used, setting| {
            let max = layers.integer(setting).and_then(|max| usize::try_from(max).ok()).unwrap_or(usize::MAX);
            Limit { resource, used, max, setting: Cow::Borrowed(setting) }
        };

        let mut connections = configured("connections", self.connection_limits.count(), "max.connections");
        if self.connections_max() < connections.max {
            connections = Limit {
                max: self.connections_max(),
                setting: "the hard limit on open files".into(),
                ..connections
            };
        }

        let groups = self.coordinators.groups.stored();
        [
            configured("groups", groups.ids, "klamm.groups.max"),
            configured("group_offsets", groups.offsets, "klamm.group.offsets.max"),
            configured(
                "transactional_ids",
                self.coordinators.transactions.stored().ids,
                "klamm.transactional.ids.max",
            ),
            configured("producer_ids", self.dirs.node.producers.count(), "klamm.producer.ids.max"),
            configured(
                "fetch_sessions",
                self.fetch_sessions.count(),
                "max.incremental.fetch.session.cache.slots",
            ),
            connections,
        ]
    }

    /// In a cluster, a wrong clock would delete the records of the other replicas too.
    pub(crate) fn accepts_clock_jumps(&self) -> bool {
        self.controller.remote().is_none()
    }

    pub(crate) fn clock_skew_ms(&self) -> i64 {
        self.host.reference_clock().skew_ms(self.host.system_wall(), self.host.boot_time())
    }

    pub(crate) fn clock_condition(&self) -> Option<Condition> {
        let skew_ms = Some(self.clock_skew_ms()).filter(|skew_ms| *skew_ms != 0)?;
        let seconds = skew_ms / 1_000;
        let minutes = JumpProbation::LENGTH_MS / 60_000;
        let clock = self.host.reference_clock();
        let file = self.config.metadata_log_dir.join(CLOCK_FILE);
        Some(ConditionKind::WrongClock.with(if clock.is_from_cluster() {
            format!("the clock differs from the other nodes' by {seconds:+} s; synchronize the clocks")
        } else if clock.is_from_last_run() {
            format!("the clock says that this node was off for {} hours, so records will expire by it only after {minutes} minutes; correct the clock if it is wrong, or delete {} to end the wait", seconds / 3_600, file.display())
        } else if self.accepts_clock_jumps() && JumpProbation::covers(clock, skew_ms) {
            format!("the clock has jumped by {seconds:+} s; if the new time is wrong, correct it within {minutes} minutes of the jump, or records will expire by it")
        } else if self.accepts_clock_jumps() && skew_ms > 0 {
            format!("the clock has jumped by {seconds:+} s, which expires no records; correct it, or delete {} if the new time is right", file.display())
        } else {
            format!("the clock has jumped by {seconds:+} s, which expires no records; correct it, or restart the node if the new time is right")
        }))
    }

    fn queue_conditions(&self) -> Vec<Condition> {
        let mut blocked = ByCause::default();
        for live in self.share_partitions.all() {
            let Some(obstacle) = live.obstacle() else { continue };
            let (topic, index) = (&live.log.topic, live.log.index);
            let group = format!("group {:.200}", live.key.group);
            let message = || format!("{group} is held up in {topic}-{index}: {obstacle}");
            blocked.add(ConditionKind::QueueBlocked, &format!("hold up {group}"), topic, index, message);
        }
        blocked.into_conditions()
    }

    /// A voter that lists only itself cannot tell a lost disk from a new cluster.
    fn lone_bootstrap_server(&self) -> Option<String> {
        let [server] = &self.config.controller_quorum.as_ref()?.servers[..] else { return None };
        let voters = self.controller.remote()?.observed().borrow().voters.clone();
        let local = voters.all.iter().find(|voter| voter.node == self.config.node_id)?;
        let is_local =
            local.endpoints.iter().any(|(_, host, port)| **host == *server.host && *port == server.port);
        (is_local && voters.is_dynamic && voters.all.len() > 1).then(|| {
            "controller.quorum.bootstrap.servers lists only this node, which would start a second cluster after losing its disk; \
             list all controllers".to_owned()
        })
    }

    pub(super) fn render_conditions(&self, out: &mut Exposition) {
        render_counts(out, &self.conditions());

        let limits = self.limits();
        out.family("limit_used", "gauge", "Use of a resource that clients can exhaust");
        limits.iter().for_each(|limit| out.sample("", &[("resource", limit.resource)], limit.used));
        out.family("limit_max", "gauge", "Limit on a resource that clients can exhaust");
        limits.iter().for_each(|limit| out.sample("", &[("resource", limit.resource)], limit.max));

        out.family(
            "clock_skew_seconds",
            "gauge",
            "Time by which the system's clock is ahead, or 0 within 10 seconds",
        );
        out.sample("", &[], self.clock_skew_ms() / 1_000);

        let topics = self.topics.load();
        let held_since = topics
            .topics()
            .filter_map(|topic| {
                topic
                    .partitions
                    .load()
                    .iter()
                    .flatten()
                    .filter_map(|partition| partition.held_back_since())
                    .min()
            })
            .min();
        out.family(
            "cleaner_held_back_seconds",
            "gauge",
            "Longest time for which expired tombstones have waited for another replica",
        );
        out.sample("", &[], held_since.map_or(0, |since| self.host.mono().since_ms(since) / 1_000));
    }
}

/// Returns the conditions of a dedicated controller. This blocks, unless its disk is stalled.
pub(crate) fn controller_conditions(dirs: &LogDirs) -> Vec<Condition> {
    if !dirs.node.is_stalled() {
        dirs.scan_metadata_losses();
    }
    [disk_conditions(dirs), full_disk_conditions(dirs, &TopicIndex::default())].concat()
}

fn disk_conditions(dirs: &LogDirs) -> Vec<Condition> {
    let mut conditions = Vec::from_iter(
        dirs.describe_losses().into_iter().map(|message| ConditionKind::LostRecords.with(message)),
    );
    let unconfirmed = dirs.unconfirmed();
    if let Some(example) = unconfirmed.keys().next() {
        conditions.push(ConditionKind::UnconfirmedRecords.with(format!(
            "after a crash, this broker has set aside the last records of {} partition(s), for example in {}; they were never \
             acknowledged with acks=all unless another broker's disk has forgotten flushed writes, and are deleted after a week",
            unconfirmed.len(),
            example.display()
        )));
    }
    for disk in dirs.disks() {
        let state = match disk.state {
            DiskState::Healthy => continue,
            DiskState::Stalled => "does not respond; check or replace it",
            DiskState::Recovering(_) => "is recovering from a stall",
        };
        conditions
            .push(ConditionKind::StalledDisk.with(format!("the disk of {} {state}", disk.path.display())));
    }
    conditions
}

pub(crate) fn render_counts(out: &mut Exposition, conditions: &[Condition]) {
    out.family("conditions", "gauge", "Conditions of this node that need attention");
    for kind in ConditionKind::ALL {
        let count = conditions.iter().filter(|condition| condition.kind == kind).count();
        out.sample("", &[("kind", kind.name())], count);
    }
}

/// Describes each setting in the node's configuration that has no effect. Values are not shown, because they may be secret.
pub(crate) fn overridden_settings(layers: &ConfigLayers, config: &BrokerConfig) -> Vec<String> {
    let scopes = [(&layers.broker, config.node_id.to_string()), (&layers.cluster, "default".to_owned())];
    let describe = |key| {
        let (stored_key, scope) = scopes.iter().find_map(|(layer, scope)| {
            let mut names = std::iter::once(key).chain(broker_synonyms(key));
            Some((names.find(|name| layer.contains_key(*name))?, scope))
        })?;
        Some(format!(
            "{key} in this node's configuration has no effect, because a value that is stored in the cluster \
             overrides it; remove the setting, or change the stored value with \
             `klamm config set broker {scope} {stored_key}=VALUE`"
        ))
    };
    // The other static values are defaults for this machine.
    let is_configured = |key: &&str| config.layers.static_config.contains_key(*key);
    layers.overridden_static_keys().into_iter().filter(is_configured).filter_map(describe).collect()
}
