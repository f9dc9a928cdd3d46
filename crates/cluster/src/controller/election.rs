//! Computes how a partition's leader, ISR, ELR (KIP-966) and replicas (KIP-455) change when a broker starts
//! or stops, or when replicas are reassigned.
//!
//! Any change to a partition also completes a reassignment whose conditions are met.
//!
//! **Invariants:**
//! - The leader, if there is one, is in the ISR. The ISR and the ELR are disjoint sets of replicas.
//! - Without ELR, the last in-sync replica stays in the ISR unless its log is lost, so that the controller
//!   knows which replica may lead.
//! - A replica with an intact log leaves the ISR only in favour of one that is known to be alive. Brokers
//!   that crash together are fenced one by one, and the last of them must not end up as the only candidate.

use std::collections::BTreeSet;

use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{DirectoryId, NodeId, PartitionIndex, TopicId, Uuid};
use klamm_protocol::messages::metadata_records::PartitionChangeRecord;
use klamm_util::ordered::CollectOrdered;

use super::Controller;
use super::command::WithdrawalCause;
use crate::features::KLAMM_BROKER;
use crate::image::{MetadataImage, NO_LEADER_CHANGE, PartitionImage, RecoveryState, TopicImage};
use crate::record::MetadataRecord;

/// An event that affects the partitions of one broker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NodeEvent {
    /// The broker may lead again.
    Activated,
    /// The broker leaves the ISR and gives up leadership.
    Deactivated,
    /// The broker's process has ended, but its log is intact. The broker gives up leadership, and it leaves
    /// the ISR unless all other members may also be dead.
    Interrupted,
    /// The broker shut down uncleanly. It may have lost unflushed records, so it is not eligible to lead.
    StoppedUncleanly,
    /// The replica's log is lost. If the replica became leader, the other replicas would truncate all of
    /// their records.
    LogLost,
}

/// Returns the candidates that could lead a partition, but are kept waiting for another one (see [`super::returning`]).
pub(super) fn deferred_candidates<'a>(
    image: &'a MetadataImage,
    partition: &'a PartitionImage,
) -> impl Iterator<Item = NodeId> + 'a {
    partition.isr.iter().chain(&partition.elr).copied().filter(|node| {
        !partition.has_leader()
            && image.is_active(*node)
            && image
                .broker(*node)
                .is_some_and(|broker| broker.is_directory_online(partition.directory_of(*node)))
    })
}

/// Returns whether a partition has such a candidate.
pub(super) fn is_deferred(image: &MetadataImage, partition: &PartitionImage) -> bool {
    deferred_candidates(image, partition).next().is_some()
}

/// Returns the records that apply `event` to every partition with a replica on `node`.
pub(super) fn partition_changes(
    controller: &Controller,
    node: NodeId,
    event: NodeEvent,
) -> Vec<MetadataRecord> {
    partition_changes_by(controller, node, &[], |_, _| Some(event))
}

/// Like [`partition_changes`], but `choose_event` chooses the event, if any, for each partition. The `silent`
/// brokers are unfenced but may be dead.
pub(super) fn partition_changes_by(
    controller: &Controller,
    node: NodeId,
    silent: &[NodeId],
    choose_event: impl Fn(&TopicImage, &PartitionImage) -> Option<NodeEvent>,
) -> Vec<MetadataRecord> {
    let mut records = Vec::new();
    for topic in controller.image().topics().values() {
        let mut elector = None;
        for (index, partition) in &topic.partitions {
            if partition.replicas.contains(&node)
                && let Some(event) = choose_event(topic, partition)
            {
                let elector =
                    elector.get_or_insert_with(|| Elector::new(controller, topic).with_silent(silent));
                let target = elector.target(partition, node, event);
                records
                    .extend(elector.record(topic.id, *index, partition, &target).map(MetadataRecord::from));
            }
        }
    }
    records
}

/// Returns the record that assigns the replica on `node` to `directory`, or `None` if it is already assigned
/// there. If the directory is online, a leaderless partition gets a leader. If it is offline, the replica
/// gives up leadership and leaves the ISR.
pub(super) fn directory_change(
    controller: &Controller,
    node: NodeId,
    topic: &TopicImage,
    index: PartitionIndex,
    directory: DirectoryId,
) -> Option<PartitionChangeRecord> {
    let partition = topic.partitions.get(&index)?;
    let replica_index = partition.replicas.iter().position(|replica| *replica == node)?;
    if partition.directories[replica_index] == directory {
        return None;
    }

    let mut updated = PartitionImage::clone(partition);
    updated.directories[replica_index] = directory;
    let mut record =
        PartitionChangeRecord { topic_id: topic.id.0, partition_id: index.0, ..Default::default() };

    let elector = Elector::new(controller, topic);
    let image = controller.image();
    let may_lead = !partition.has_leader() && image.is_active(node) && !is_deferred(image, partition);
    let event = if directory == DirectoryId::LOST && partition.replicas.len() > 1 {
        Some(NodeEvent::LogLost)
    } else {
        (may_lead || !elector.is_online(&updated, node)).then_some(NodeEvent::Activated)
    };
    if let Some(event) = event {
        let target = elector.target(&updated, node, event);
        record = elector.record(topic.id, index, &updated, &target).unwrap_or(record);
    }

    record.directories = Some(updated.directories.iter().map(|directory| directory.0).collect());
    Some(record)
}

/// Returns the record that removes `node` from a partition's ISR and takes away its leadership. Returns
/// `None` if nothing changes, or if no other replica could lead.
pub(super) fn withdrawal(
    controller: &Controller,
    topic: &TopicImage,
    index: PartitionIndex,
    node: NodeId,
    cause: WithdrawalCause,
    silent: &[NodeId],
) -> Option<PartitionChangeRecord> {
    let partition = topic.partitions.get(&index)?;
    let elector = Elector::new(controller, topic).with_silent(silent);
    let has_successor =
        |among: &[NodeId]| among.iter().any(|other| *other != node && elector.is_alive(partition, *other));
    let can_leave = partition.isr.contains(&node) && has_successor(&partition.isr);
    let is_accepted = match cause {
        // Below the minimum ISR size nothing is committed, and a new leader could not even report its high watermark.
        WithdrawalCause::FullDisk => can_leave && partition.isr.len() > elector.min_insync_replicas,
        WithdrawalCause::StalledDisk => can_leave,
        WithdrawalCause::Unopened => can_leave || partition.isr == [node] && has_successor(&partition.elr),
        WithdrawalCause::Corrupt => partition.replicas.contains(&node) && has_successor(&partition.isr),
    };
    if !is_accepted {
        return None;
    }

    let target = match cause {
        WithdrawalCause::Corrupt => {
            Target { bumps_leader_epoch: true, ..elector.target(partition, node, NodeEvent::LogLost) }
        }
        _ => elector.target(partition, node, NodeEvent::Deactivated),
    };
    elector.record(topic.id, index, partition, &target)
}

/// Returns the record that sets a partition's ISR to `isr`, or `None` if nothing changes.
pub(super) fn isr_change(
    controller: &Controller,
    topic: &TopicImage,
    index: PartitionIndex,
    partition: &PartitionImage,
    isr: &[NodeId],
    recovery_state: RecoveryState,
) -> Option<PartitionChangeRecord> {
    let is_shrunk = partition.isr.iter().any(|node| !isr.contains(node));
    let target = Target {
        isr: isr.to_vec(),
        recovery_state,
        bumps_leader_epoch: is_shrunk
            && controller.image().metadata_version().bumps_leader_epoch_on_isr_shrink(),
        ..Target::from_partition(partition)
    };
    Elector::new(controller, topic).record(topic.id, index, partition, &target)
}

/// Returns the record that sets a partition's replicas to `assignment`, which may start a reassignment.
/// Returns `None` if nothing changes.
pub(super) fn replica_set_change(
    controller: &Controller,
    topic: &TopicImage,
    index: PartitionIndex,
    partition: &PartitionImage,
    assignment: Assignment,
) -> Option<PartitionChangeRecord> {
    let mut target = Target::from_partition(partition);
    target.isr.retain(|node| assignment.replicas.contains(node));
    target.assignment = assignment;
    Elector::new(controller, topic).record(topic.id, index, partition, &target)
}

/// Returns the record that makes a partition's preferred (first) replica its leader.
///
/// # Errors
/// Returns `ElectionNotNeeded` if that replica already leads, and `PreferredLeaderNotAvailable` if it cannot
/// lead.
pub(super) fn preferred_election(
    controller: &Controller,
    topic: &TopicImage,
    index: PartitionIndex,
    partition: &PartitionImage,
) -> Result<PartitionChangeRecord, ErrorCode> {
    let preferred = partition.replicas.first().copied().unwrap_or(NodeId(-1));
    if partition.leader == preferred {
        return Err(ErrorCode::ElectionNotNeeded);
    }
    let elector = Elector::new(controller, topic);
    let may_lead = partition.isr.contains(&preferred)
        && !is_deferred(controller.image(), partition)
        && controller.image().is_active(preferred)
        && elector.is_online(partition, preferred);
    let target = Target { leader: preferred, ..Target::from_partition(partition) };
    let record = may_lead.then(|| elector.record(topic.id, index, partition, &target)).flatten();
    record.ok_or(ErrorCode::PreferredLeaderNotAvailable)
}

/// The reason for an unclean election.
#[derive(Clone, Copy)]
pub(super) enum UncleanElection {
    /// The controller's periodic round, which follows the topic's config.
    Periodic,
    /// A client's request, for which any live replica can be elected. With a `choice`, no other replica is elected
    /// unless it has all committed records.
    Requested { choice: Option<NodeId> },
}

/// Returns the record that elects a leader for a leaderless partition.
///
/// # Errors
/// Returns `ElectionNotNeeded` if the partition has a leader, and `EligibleLeadersNotAvailable` if no replica
/// can lead.
pub(super) fn unclean_election(
    controller: &Controller,
    topic: &TopicImage,
    index: PartitionIndex,
    partition: &PartitionImage,
    election: UncleanElection,
) -> Result<PartitionChangeRecord, ErrorCode> {
    if partition.has_leader() {
        return Err(ErrorCode::ElectionNotNeeded);
    }

    if matches!(election, UncleanElection::Periodic) && is_deferred(controller.image(), partition) {
        return Err(ErrorCode::EligibleLeadersNotAvailable);
    }

    let mut elector = Elector::new(controller, topic);
    elector.is_unclean_allowed |= matches!(election, UncleanElection::Requested { .. });
    let mut target = Target::from_partition(partition);
    let is_chosen = |node| match election {
        UncleanElection::Requested { choice: Some(chosen) } => chosen == node,
        _ => true,
    };
    let may_lead = |node| {
        let is_complete = partition.isr.contains(&node) || partition.elr.contains(&node);
        (is_complete || is_chosen(node)) && elector.is_alive(partition, node)
    };

    elector.elect(partition, &may_lead, &mut target);

    // A Klamm broker reports no directory for a replica that it has lost until the partition has a leader. Such a replica
    // is therefore the last resort, because the others would truncate their logs to match it.
    if target.leader.0 < 0 {
        let is_emptied = |node| {
            let is_klamm =
                elector.image.broker(node).is_some_and(|broker| broker.features.contains_key(KLAMM_BROKER));
            is_klamm && elector.image.is_active(node) && partition.directory_of(node) == DirectoryId::LOST
        };
        elector.elect(partition, &|node| is_chosen(node) && is_emptied(node), &mut target);
    }
    let record = elector.record(topic.id, index, partition, &target).filter(|_| target.leader.0 >= 0);
    record.ok_or(ErrorCode::EligibleLeadersNotAvailable)
}

#[derive(Clone, Copy)]
pub(super) struct Elector<'a> {
    image: &'a MetadataImage,
    elr_enabled: bool,
    min_insync_replicas: usize,
    pub(super) is_unclean_allowed: bool,
    /// Brokers that are unfenced but may be dead.
    silent: &'a [NodeId],
}

/// The target state of a partition. The ELR is derived from it.
#[derive(Clone)]
struct Target {
    leader: NodeId,
    isr: Vec<NodeId>,
    recovery_state: RecoveryState,
    /// Whether to write the leader even if it does not change, which bumps the leader epoch.
    bumps_leader_epoch: bool,
    /// A replica that must not stay in the ELR.
    unclean: Option<NodeId>,
    /// A replica that has lost its log and must not be the last known leader.
    log_lost: Option<NodeId>,
    assignment: Assignment,
}

/// A partition's replicas, including those that a reassignment is adding or removing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Assignment {
    pub(super) replicas: Vec<NodeId>,
    pub(super) adding: Vec<NodeId>,
    pub(super) removing: Vec<NodeId>,
}

impl Assignment {
    pub(super) fn from_partition(partition: &PartitionImage) -> Self {
        Self {
            replicas: partition.replicas.clone(),
            adding: partition.adding_replicas.clone(),
            removing: partition.removing_replicas.clone(),
        }
    }

    /// Returns the final assignment and ISR if a reassignment is in progress and can complete, and `None`
    /// otherwise. It can complete once all added replicas are in the ISR. If it adds fewer replicas than it
    /// removes, all remaining replicas must be in the ISR.
    fn completed(&self, isr: &[NodeId]) -> Option<(Self, Vec<NodeId>)> {
        if self.adding.is_empty() && self.removing.is_empty() {
            return None;
        }
        let stays = |node: &&NodeId| !self.removing.contains(node);
        let replicas: Vec<NodeId> = self.replicas.iter().filter(stays).copied().collect();
        let isr: Vec<NodeId> = isr.iter().filter(stays).copied().collect();
        let awaited = if self.adding.len() < self.removing.len() { &replicas } else { &self.adding };
        let is_done = !isr.is_empty() && awaited.iter().all(|node| isr.contains(node));
        is_done.then(|| (Self { replicas, adding: Vec::new(), removing: Vec::new() }, isr))
    }
}

impl Target {
    /// Returns a target that leaves the partition unchanged.
    fn from_partition(partition: &PartitionImage) -> Self {
        Self {
            leader: partition.leader,
            isr: partition.isr.clone(),
            recovery_state: partition.recovery_state,
            bumps_leader_epoch: false,
            unclean: None,
            log_lost: None,
            assignment: Assignment::from_partition(partition),
        }
    }
}

impl<'a> Elector<'a> {
    pub(super) fn new(controller: &'a Controller, topic: &TopicImage) -> Self {
        const UNCLEAN: &str = "unclean.leader.election.enable";
        let image = controller.image();
        let static_value = || controller.settings.static_config.get(UNCLEAN).map(String::as_str);
        let unclean = image.topic_setting(&topic.name, UNCLEAN).map(|value| &**value).or_else(static_value);
        Self {
            image,
            elr_enabled: image.has_eligible_leader_replicas(),
            min_insync_replicas: image.min_insync_replicas(&topic.name),
            is_unclean_allowed: unclean.is_some_and(|value| value.trim().eq_ignore_ascii_case("true")),
            silent: &[],
        }
    }

    pub(super) fn with_silent(self, silent: &'a [NodeId]) -> Self {
        Self { silent, ..self }
    }

    /// Returns the record that makes `leader` lead. Only the `equal` replicas stay in the ISR, and `forgetful` is not eligible
    /// either.
    pub(super) fn appoint(
        &self,
        topic: TopicId,
        index: PartitionIndex,
        partition: &PartitionImage,
        leader: NodeId,
        equal: &[NodeId],
        forgetful: Option<NodeId>,
    ) -> Option<PartitionChangeRecord> {
        let mut target = Target { unclean: forgetful, ..Target::from_partition(partition) };
        target.isr.retain(|node| equal.contains(node));
        Self { is_unclean_allowed: true, ..*self }.elect(partition, &|node| node == leader, &mut target);
        self.record(topic, index, partition, &target)
    }

    fn target(&self, partition: &PartitionImage, node: NodeId, event: NodeEvent) -> Target {
        let mut target = Target::from_partition(partition);
        let is_online = |node| self.is_online(partition, node);
        // A replica in an offline directory is unavailable, even if its broker is active.
        let event = match event {
            NodeEvent::Activated if !is_online(node) => NodeEvent::Deactivated,
            event => event,
        };

        let is_deferred = is_deferred(self.image, partition);
        match event {
            NodeEvent::Activated => {
                if partition.leader == node {
                    // The broker was the leader before it stopped. It needs a new leader epoch, because
                    // otherwise the same (offset, epoch) pairs could be reused for different data after a
                    // power failure.
                    target.bumps_leader_epoch = true;
                } else if !partition.has_leader() {
                    let may_lead = |other| (other == node || self.image.is_active(other)) && is_online(other);
                    self.elect(partition, &may_lead, &mut target);
                }
            }
            // Nothing is committed without a leader, so an intact replica stays a candidate.
            NodeEvent::Deactivated | NodeEvent::Interrupted if is_deferred && is_online(node) => {}
            NodeEvent::Deactivated
            | NodeEvent::Interrupted
            | NodeEvent::StoppedUncleanly
            | NodeEvent::LogLost => {
                target.unclean =
                    matches!(event, NodeEvent::StoppedUncleanly | NodeEvent::LogLost).then_some(node);
                target.log_lost =
                    (event == NodeEvent::LogLost && partition.replicas.len() > 1).then_some(node);

                target.isr.retain(|replica| *replica != node);
                let stays_in_isr = if target.isr.is_empty() {
                    !self.elr_enabled && target.log_lost.is_none()
                } else {
                    event == NodeEvent::Interrupted
                        && !target.isr.iter().any(|other| self.is_alive(partition, *other))
                };
                if stays_in_isr {
                    target.isr.clone_from(&partition.isr);
                }

                // A leaderless partition also needs an election, because the last known leader may have been
                // waiting for this replica.
                if partition.leader == node || !partition.has_leader() && !is_deferred {
                    target.leader = NodeId(-1);
                    let may_lead = |other| other != node && self.image.is_active(other) && is_online(other);
                    self.elect(partition, &may_lead, &mut target);
                }
            }
        }
        target
    }

    pub(super) fn is_online(&self, partition: &PartitionImage, node: NodeId) -> bool {
        let directory = partition.directory_of(node);
        self.image.broker(node).is_none_or(|broker| broker.is_directory_online(directory))
    }

    /// Returns whether the replica on `node` could lead right now.
    pub(super) fn is_alive(&self, partition: &PartitionImage, node: NodeId) -> bool {
        self.image.is_active(node) && !self.silent.contains(&node) && self.is_online(partition, node)
    }

    /// Elects a leader in the order defined by KIP-966: the ISR, the ELR, the last known leader if both are
    /// empty, and finally any live replica if unclean election is allowed.
    fn elect(&self, partition: &PartitionImage, may_lead: &dyn Fn(NodeId) -> bool, target: &mut Target) {
        let best_candidate = |among: &[NodeId]| {
            let candidates =
                partition.replicas.iter().copied().filter(|node| among.contains(node) && may_lead(*node));
            // Brokers that have stopped sending heartbeats come last.
            candidates.min_by_key(|node| self.silent.contains(node))
        };
        if let Some(leader) = best_candidate(&target.isr) {
            target.leader = leader;
            return;
        }

        if let Some(leader) = best_candidate(&partition.elr) {
            target.leader = leader;
            target.isr = vec![leader];
            target.recovery_state = RecoveryState::Recovered;
            return;
        }

        // While the partition has a leader, any `last_known_elr` is an earlier leader, which may lack later
        // records.
        let has_no_candidates =
            target.isr.is_empty() && partition.elr.iter().all(|node| target.unclean == Some(*node));
        let last_known = match partition.last_known_elr[..] {
            [last] if !partition.has_leader() && has_no_candidates => Some(last),
            _ => None,
        };
        let last_known = last_known.filter(|node| may_lead(*node));
        let any_live_replica =
            || self.is_unclean_allowed.then(|| best_candidate(&partition.replicas)).flatten();
        if let Some(leader) = last_known.or_else(any_live_replica) {
            target.leader = leader;
            target.isr = vec![leader];
            target.recovery_state = RecoveryState::Recovering;
        }
    }

    fn record(
        &self,
        topic: TopicId,
        index: PartitionIndex,
        partition: &PartitionImage,
        target: &Target,
    ) -> Option<PartitionChangeRecord> {
        let mut target = target.clone();
        if let Some((assignment, isr)) = target.assignment.completed(&target.isr) {
            target.assignment = assignment;
            target.isr = isr;
        }

        let Assignment { replicas, adding, removing } = target.assignment.clone();
        // A change of replicas may have removed the leader.
        if target.leader.0 >= 0 && !replicas.contains(&target.leader) {
            let reassigned = PartitionImage { replicas: replicas.clone(), ..partition.clone() };
            let may_lead = |node| self.image.is_active(node) && self.is_online(partition, node);
            target.leader = NodeId(-1);
            self.elect(&reassigned, &may_lead, &mut target);
        }

        let (mut elr, last_known_elr) = self.target_elr(partition, &target);
        elr.retain(|node| replicas.contains(node));

        // Another implementation may have written the metadata, so assert only that this change preserves
        // consistency.
        if is_consistent(partition.leader, &partition.replicas, &partition.isr, &partition.elr) {
            let Target { leader, isr, .. } = &target;
            assert!(
                is_consistent(*leader, &replicas, isr, &elr),
                "{partition:?} would get leader {leader}, replicas {replicas:?}, ISR {isr:?} and ELR {elr:?}"
            );
        }
        let elected = target.leader;
        assert!(
            elected == partition.leader || Some(elected) != target.log_lost,
            "replica {elected} has lost its log but would lead {partition:?}"
        );

        let changed =
            |from: &[NodeId], to: &[NodeId]| (from != to).then(|| to.iter().map(|id| id.0).collect());
        // Removing a replica bumps the leader epoch, so that the removed replica cannot keep writing in the
        // current one.
        let has_removed = partition.replicas.iter().any(|node| !replicas.contains(node));
        let is_leader_written = target.bumps_leader_epoch || has_removed || partition.leader != target.leader;
        let record = PartitionChangeRecord {
            directories: self.directories(partition, &replicas),
            replicas: changed(&partition.replicas, &replicas),
            adding_replicas: changed(&partition.adding_replicas, &adding),
            removing_replicas: changed(&partition.removing_replicas, &removing),
            isr: changed(&partition.isr, &target.isr),
            leader: if is_leader_written { target.leader.0 } else { NO_LEADER_CHANGE },
            leader_recovery_state: if partition.recovery_state == target.recovery_state {
                -1
            } else {
                target.recovery_state.code()
            },
            eligible_leader_replicas: changed(&partition.elr, &elr),
            last_known_elr: changed(&partition.last_known_elr, &last_known_elr),
            ..PartitionChangeRecord::default()
        };

        let is_change = record != PartitionChangeRecord::default();
        is_change.then_some(PartitionChangeRecord { topic_id: topic.0, partition_id: index.0, ..record })
    }

    /// Returns the directories of `replicas`, if the replicas change and the metadata version can store
    /// directories.
    fn directories(&self, partition: &PartitionImage, replicas: &[NodeId]) -> Option<Vec<Uuid>> {
        if partition.replicas == replicas || !self.image.metadata_version().has_directories() {
            return None;
        }
        let directory = |node: &NodeId| {
            if partition.replicas.contains(node) {
                partition.directory_of(*node).0
            } else {
                self.image.broker(*node).map_or(Uuid::ZERO, |broker| broker.default_directory().0)
            }
        };
        Some(replicas.iter().map(directory).collect())
    }

    /// Returns the ELR and the last known leader for the target state.
    fn target_elr(&self, partition: &PartitionImage, target: &Target) -> (Vec<NodeId>, Vec<NodeId>) {
        if !self.elr_enabled {
            // An ELR left over from before the feature was disabled would go stale and could elect a replica
            // that lacks records.
            return (Vec::new(), Vec::new());
        }

        // After an unclean election, the logs of the eligible replicas are no longer authoritative.
        let is_unclean = target.leader.0 >= 0
            && !partition.isr.contains(&target.leader)
            && !partition.elr.contains(&target.leader);
        if is_unclean || target.isr.len() >= self.min_insync_replicas.min(partition.replicas.len()) {
            return (Vec::new(), Vec::new());
        }

        let isr: BTreeSet<NodeId> = target.isr.iter().copied().collect_ordered();
        let mut elr: Vec<NodeId> = partition.elr.clone();
        elr.extend(partition.isr.iter().filter(|node| !partition.elr.contains(node)));
        elr.retain(|node| !isr.contains(node) && target.unclean != Some(*node));

        // The last known leader can only be recorded by the change that removes the leader.
        let mut last_known = match partition.isr.first() {
            Some(_) if target.isr.is_empty() && partition.has_leader() => vec![partition.leader],
            // The leader was lost earlier, while fenced replicas stayed in the ISR.
            Some(last) if target.isr.is_empty() => vec![*last],
            _ if target.leader.0 >= 0 => Vec::new(),
            _ => partition.last_known_elr.clone(),
        };
        last_known.retain(|node| target.log_lost != Some(*node));
        (elr, last_known)
    }
}

/// Returns whether the leader, if there is one, is in the ISR, and every ISR member is a replica that is not
/// in the ELR.
fn is_consistent(leader: NodeId, replicas: &[NodeId], isr: &[NodeId], elr: &[NodeId]) -> bool {
    (leader.0 < 0 || isr.contains(&leader))
        && isr.iter().all(|node| replicas.contains(node) && !elr.contains(node))
}
