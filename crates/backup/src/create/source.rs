//! Reads the groups and the topics of the source, without their records.
//!
//! **Invariant:** whatever cannot be read is an error. A cluster leaves some things out of its lists silently, so those
//! cases are looked for.

use std::collections::BTreeMap;
use std::time::Duration;

use klamm_client::admin::{ConfigKind, ConfigResource, TopicDescription};
use klamm_client::{Admin, Position, TopicPartition};
use klamm_declaration::{hides_topics, is_internal, list_topics, own_settings};
use klamm_mirror::NameFilter;
use klamm_mirror::parts::{
    Doubt, Group, INHERITED_KEYS, RETENTION_KEYS, Snapshot, Topic, hides_groups, stamp_of, while_quiet,
    with_current_names,
};
use klamm_protocol::commit_hold::HOLD_MS_MAX;
use klamm_protocol::ids::Uuid;
use klamm_protocol::mirror_link::LinkState;
use klamm_protocol::schedule::{ENABLE_SETTING, schedule_topic_of};
use klamm_util::ordered::CollectOrdered;

use super::CreateOptions;
use super::cursor::Goal;
use crate::error::BackupError;
use crate::job::Job;
use crate::manifest::{Commit, GroupBackup, PartitionBackup, TopicBackup};
use crate::origin::Origin;

/// How many topics one request describes. Each takes about 10 KB of memory.
const DESCRIBED_MAX: usize = 500;
/// While a group's coordinator moves, no broker lists it. A second listing after this pause finds it.
const RELISTING_PAUSE: Duration = Duration::from_millis(100);
/// How long a run tries to find the source quiet. That outlasts a broker's rest after the longest hold.
const QUIET_WAIT: Duration = Duration::from_secs(30);
/// Defaults that a restored topic keeps, although a mirrored one does not.
const SAFETY_KEYS: [&str; 1] = ["min.insync.replicas"];

/// A topic of the source.
pub(super) struct SourceTopic {
    /// Its partitions are empty.
    pub backup: TopicBackup,
    pub goals: Vec<Goal>,
    /// The ID of the topic that it was restored or mirrored from.
    pub predecessor: Option<Uuid>,
    /// The backup that it was restored from.
    pub origin: Option<Origin>,
    /// Whether it is a mirror's copy that may have transactions in part.
    pub is_unsettled: bool,
}

/// Where the selected topics and groups stood.
pub(super) struct Reading {
    pub began_at_ms: i64,
    pub groups: BTreeMap<String, GroupBackup>,
    pub ends: Ends,
    /// Why a transaction may have committed during the reading.
    pub doubt: Option<Doubt>,
    pub has_insisted: bool,
}

/// Topics with their high watermarks.
pub(super) struct Ends {
    topics: Vec<TopicDescription>,
    pub offsets: BTreeMap<TopicPartition, i64>,
}

/// Reads the groups and then the high watermarks. If it `insists`, it tries for a while to do that without a commit in between.
pub(super) async fn read(
    job: &Job,
    admin: &Admin,
    options: &CreateOptions,
    insists: bool,
) -> Result<Reading, BackupError> {
    let mut earlier = job.retrying(async || read_snapshot(admin, &options.groups).await).await?;
    let quiet_wait = job.wait.min(QUIET_WAIT);
    let deadline = job.runtime.deadline_after(job.wait.saturating_add(quiet_wait));
    let mut waited = Duration::ZERO;
    loop {
        let attempted_at = job.runtime.mono();
        job.sleep(RELISTING_PAUSE).await;
        let began_at_ms = job.now_ms();
        let reading = job.retrying(async || {
            let snapshot = read_snapshot(admin, &options.groups).await?;
            Ok((snapshot, read_ends(admin, &|name| options.topics.contains(name)).await?))
        });
        let (read, doubt) = while_quiet(admin, &*job.runtime, Box::pin(reading)).await;
        let (snapshot, ends) = read?;
        // An attempt counts as at most one hold, so that an outage leaves time for attempts after it.
        waited += Duration::from_millis(job.runtime.mono().since_ms(attempted_at).min(HOLD_MS_MAX));

        // A group that has vanished was deleted, or its coordinator is moving.
        earlier.groups.retain(|id, _| !snapshot.groups.contains_key(id));
        let doubt = doubt.or((!earlier.groups.is_empty()).then_some(Doubt::Busy));
        if !insists || doubt != Some(Doubt::Busy) || waited >= quiet_wait || job.runtime.mono() >= deadline {
            let groups =
                earlier.groups.into_iter().chain(snapshot.groups).map(|(id, group)| (id, backup_of(group)));
            return Ok(Reading {
                began_at_ms,
                groups: groups.collect_ordered(),
                ends,
                doubt,
                has_insisted: insists,
            });
        }
        earlier = snapshot;
    }
}

fn backup_of(group: Group) -> GroupBackup {
    let mut backup = GroupBackup { is_share: group.is_share, ..GroupBackup::default() };
    for (name, committed) in group.offsets {
        let commit = Commit { offset: committed.offset, metadata: committed.metadata };
        backup.offsets.entry(name.topic.to_string()).or_default().insert(name.partition, commit);
    }
    backup
}

async fn read_snapshot(admin: &Admin, selected: &NameFilter) -> Result<Snapshot, BackupError> {
    let coordinators = read_coordinators(admin).await?;
    let snapshot = Snapshot::read(admin, "source", &|id| selected.contains(id)).await?;
    if let Some(failure) = snapshot.failures.first() {
        let classify = if snapshot.is_denied { BackupError::Refused } else { BackupError::Unavailable };
        return Err(classify(failure.to_string()));
    }

    if coordinators.contains(&None) || coordinators != read_coordinators(admin).await? {
        return Err(BackupError::Unavailable("some groups have no coordinator".to_owned()));
    }
    Ok(snapshot)
}

async fn read_coordinators(admin: &Admin) -> Result<Vec<Option<i32>>, BackupError> {
    let topics = admin.describe_topics([klamm_protocol::topics::OFFSETS_TOPIC]).await?.successes();
    Ok(topics.values().flat_map(|topic| &topic.partitions).map(|partition| partition.leader).collect())
}

/// Fails if all topics or groups are selected, but the cluster would list only some.
pub(super) async fn check_permissions(
    admin: &Admin,
    topics: &NameFilter,
    groups: &NameFilter,
) -> Result<(), BackupError> {
    for (kind, filter, is_hidden) in
        [("topics", topics, hides_topics(admin).await?), ("groups", groups, hides_groups(admin).await?)]
    {
        if is_hidden && filter.selects_any_name() {
            return Err(BackupError::Refused(format!(
                "the cluster may hide some {kind} from this user; allow Describe on all {kind}, or name them with --{kind}"
            )));
        }
        if is_hidden {
            tracing::warn!(
                "the backup has only the {kind} that this user may describe, even if others match --{kind}"
            );
        }
    }
    Ok(())
}

pub(super) async fn read_ends(
    admin: &Admin,
    is_selected: &dyn Fn(&str) -> bool,
) -> Result<Ends, BackupError> {
    let listed = list_topics(admin).await?.into_values();
    let topics = Vec::from_iter(listed.filter(|topic| !is_internal(topic) && is_selected(&topic.name)));
    let names = Vec::from_iter(topics.iter().flat_map(TopicDescription::topic_partitions));
    Ok(Ends { offsets: admin.offsets(names, Position::End).await?.all()?, topics })
}

/// Reads what else a backup needs of the topics in `ends`, apart from those that have been deleted since.
pub(super) async fn read_topics(
    admin: &Admin,
    ends: &Ends,
) -> Result<BTreeMap<String, SourceTopic>, BackupError> {
    let current = admin.list_topics().await?;
    let mut listed = ends.topics.clone();
    listed.retain(|topic| current.get(&topic.name).is_some_and(|current| current.id == topic.id));
    let names = Vec::from_iter(listed.iter().flat_map(TopicDescription::topic_partitions));
    let starts = admin.offsets(names, Position::Beginning).await?.all()?;
    let ends = &ends.offsets;

    let mut topics = BTreeMap::new();
    for chunk in listed.chunks(DESCRIBED_MAX) {
        for (name, topic) in Topic::read_all(admin, chunk.to_vec()).await? {
            let topic = topic?;
            let origin = topic.link.as_ref().and_then(Origin::of);
            if let Some(origin) = origin.as_ref().filter(|_| topic.state() != Some(LinkState::Promoted)) {
                // A look at an earlier state must not stop the backups of the whole cluster.
                if origin.topic != name {
                    tracing::warn!("{name} is left out, because it is still being restored");
                    continue;
                }
                return Err(BackupError::Refused(format!(
                    "{name} is only partly restored; finish `klamm backup restore`, delete the topic, or leave it out with --exclude-topics"
                )));
            }

            let backup = describe(&topic);
            let tombstone_ms = backup.is_compacted().then(|| topic.limit("delete.retention.ms").unwrap_or(0));
            let goal = |partition: TopicPartition| Goal {
                offsets: starts[&partition].clamp(0, ends[&partition].max(0))..ends[&partition].max(0),
                copied_end: 0,
                tombstone_ms,
                stamp: stamp_of(topic.id),
            };
            let goals = backup.partitions_as(&name).map(|(partition, _)| goal(partition)).collect();
            let origin = topic.link.as_ref().and_then(Origin::of);
            let is_unsettled = topic.has_unsettled_transactions();
            let predecessor = topic
                .restored_from
                .0
                .first()
                .map(|old| old.topic)
                .or(topic.link.map(|link| link.source_topic));
            topics.insert(name, SourceTopic { backup, goals, predecessor, origin, is_unsettled });
        }
    }
    Ok(topics)
}

/// Fails if one of the `topics` has scheduled records that the backup would leave out by accident.
pub(super) async fn check_schedules(
    admin: &Admin,
    topics: &BTreeMap<String, SourceTopic>,
    filter: &NameFilter,
) -> Result<(), BackupError> {
    for (name, topic) in topics.iter().filter(|(_, topic)| topic.backup.setting(ENABLE_SETTING).is_some()) {
        if let Some(loss) = filter.missing_schedule(name, &|name| topics.contains_key(name))
            && (topic.backup.has_flag(ENABLE_SETTING)
                || admin.describe_topics([schedule_topic_of(name)]).await?.one().is_ok())
        {
            return Err(BackupError::Refused(format!("{name}: {loss}")));
        }
    }
    Ok(())
}

fn describe(topic: &Topic) -> TopicBackup {
    let entries = with_current_names(&topic.configs);
    let settings = own_settings(&ConfigResource::new(ConfigKind::Topic, &topic.name), &entries);
    let inherited = RETENTION_KEYS
        .iter()
        .chain(&INHERITED_KEYS)
        .chain(&SAFETY_KEYS)
        .filter(|key| !settings.contains_key(**key));
    TopicBackup {
        id: topic.id.to_string(),
        replication_factor: topic.replica_count() as i16,
        defaults: inherited
            .filter_map(|key| Some(((*key).to_owned(), entries.get(*key)?.value.clone()?)))
            .collect_ordered(),
        settings,
        partitions: vec![PartitionBackup::default(); topic.partitions.len()],
        missed: BTreeMap::new(),
    }
}
