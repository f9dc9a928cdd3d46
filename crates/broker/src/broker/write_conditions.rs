//! The reasons why a running node refuses writes although its partitions have leaders, as conditions.

use std::path::Path;

use klamm_cluster::controller::{NewTopic, is_internal};
use klamm_protocol::topics::{PartitionNames, TRANSACTION_TOPIC};
use klamm_storage::log_dirs::LogDirs;
use klamm_storage::partition::registry::TopicIndex;
use klamm_util::sync::Poison;

use super::Broker;
use super::conditions::{ByCause, Condition, ConditionKind};

/// A file system with less free space is full even if no write has failed yet. Some never report their last blocks as used.
const FREE_BYTES_MIN: u64 = 64 << 10;
/// How long a write that lacked a file descriptor is reported. Producers retry much sooner.
const SHORTAGE_MS: u64 = 10_000;
/// How long a request that lacked a coordinator's topic is reported. Clients retry much sooner.
const NEED_MS: u64 = 60_000;

impl Broker {
    /// Remembers an attempt to create one of the coordinators' topics.
    pub(crate) fn record_needed(&self, topic: &NewTopic) {
        if is_internal(&topic.name) {
            self.needed_topics
                .lock()
                .unpoisoned()
                .insert(topic.name.clone(), (topic.replication_factor, self.host.mono()));
        }
    }

    pub(super) fn write_conditions(&self) -> Vec<Condition> {
        let mut conditions = full_disk_conditions(&self.dirs, &self.topics.load());
        conditions.extend(self.coordinator_conditions());

        if let Some((at, error)) = self.dirs.node.last_shortage()
            && self.host.mono().since_ms(at) < SHORTAGE_MS
        {
            let message = format!("writes fail: {error}; raise the hard limit on open files");
            conditions.push(ConditionKind::LimitReached.with(message));
        }
        if self.controller.has_failed() && !self.is_stopping() {
            let message = "the metadata log has failed, so topics, settings and producer IDs cannot change; check its \
                 disk, and restart the node";
            conditions.push(ConditionKind::FailedMetadata.with(message.to_owned()));
        }
        conditions
    }

    fn coordinator_conditions(&self) -> Vec<Condition> {
        let kind = ConditionKind::UnavailableCoordinator;
        let mut unloaded = ByCause::default();
        for (partition, failure) in self.coordinators.load_failures() {
            let message = || format!("{}-{} cannot be loaded: {failure}", partition.topic, partition.index);
            unloaded.add(kind, "cannot be loaded", &partition.topic, partition.index, message);
        }
        let mut conditions = unloaded.into_conditions();

        // A topic that nobody has needed may well be impossible to create.
        let image = self.image.load();
        let usable =
            image.brokers().iter().filter(|(id, broker)| !broker.is_fenced && !image.is_cordoned(**id));
        let broker_count = usable.count();
        for (topic, (factor, needed_at)) in self.needed_topics.lock().unpoisoned().iter() {
            if self.host.mono().since_ms(*needed_at) < NEED_MS
                && image.topic_by_name(topic).is_none()
                && usize::try_from(*factor).is_ok_and(|factor| factor > broker_count)
            {
                let setting = match topic.as_str() {
                    crate::coordinator::OFFSETS_TOPIC => "offsets.topic.replication.factor",
                    TRANSACTION_TOPIC => "transaction.state.log.replication.factor",
                    _ => "share.coordinator.state.topic.replication.factor",
                };
                conditions.push(kind.with(format!(
                    "clients need {topic}, which cannot be created with {factor} replicas; start more brokers, undo a drain, or lower {setting}"
                )));
            }
        }
        conditions
    }
}

/// Returns one condition for each directory that rejects writes for lack of space. This queries the file systems.
pub(super) fn full_disk_conditions(dirs: &LogDirs, topics: &TopicIndex) -> Vec<Condition> {
    let mut conditions = Vec::new();
    for (path, volume) in dirs.volumes() {
        let Some(volume) = volume else { continue };
        let dir = dirs.states().find(|dir| dir.path == path);
        // Some network file systems report no size at all.
        let is_exhausted = volume.total_bytes > 0 && volume.usable_bytes < FREE_BYTES_MIN;

        let (state, advice) = if is_exhausted || dir.is_some_and(|dir| dir.is_full()) {
            ("is on a full disk", "add space, or delete topics, records or other programs' files")
        } else if dir.is_some_and(|dir| dir.cap.rejects_producers()) {
            (
                "is at its cap",
                "raise the cap, or delete topics or records; the node's log says why it evicts none",
            )
        } else {
            continue;
        };
        let names = partitions_in(path, topics);
        let effect = if names.count() == 0 { "writes".to_owned() } else { format!("producers of {names}") };
        let message = format!("{} {state}, and rejects {effect}; {advice}", path.display());
        conditions.push(ConditionKind::FullDisk.with(message));
    }
    conditions
}

fn partitions_in(dir: &Path, topics: &TopicIndex) -> PartitionNames {
    let mut names = PartitionNames::default();
    for topic in topics.topics().filter(|topic| !topic.is_internal) {
        for partition in
            topic.partitions.load().iter().flatten().filter(|partition| partition.dir().path == dir)
        {
            names.add(&topic.name, partition.index.0);
        }
    }
    names
}
