//! Online migration from a classic group to a consumer group and back.
//!
//! The first member that uses the consumer protocol upgrades a classic group of consumers. When the last such
//! member leaves, the group is downgraded to a classic group again. The assignment is carried over, so no
//! member loses its partitions.
//!
//! Invariants:
//! - One batch contains both the old group's tombstones and the new group's records.
//! - `apply` performs the change. A timer that fires immediately then starts a downgraded group in the same
//!   way as a load would.
//! - An upgraded member holds its assignment, and the unassigned partitions that it owned when it last joined. A
//!   cooperative member consumes those until it rejoins.
//! - After an upgrade, every partition that a member holds exists, and no other member holds it.
//! - A downgraded group records the partitions that its members hold. With their targets, a partition could go to a
//!   second member before the first has revoked it.
//! - If the members of a downgraded group must rejoin, its record names no leader, so this requirement
//!   survives a crash.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use klamm_cluster::image::MetadataImage;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::TopicId;
use klamm_protocol::messages::group_records::{GroupMetadataKey, GroupMetadataValue, MemberMetadata};
use klamm_protocol::wire::{DecodeError, WireStr};
use klamm_util::ordered::CollectOrdered;

use super::super::assignor::Assignment;
use super::super::classic::{ClassicGroup, UpgradeSnapshot};
use super::super::record::GroupRecord;
use super::super::{Group, GroupCoordinator, GroupCtx, GroupOutcome, GroupTimer};
use super::group::ConsumerGroup;
use super::heartbeat::cancel_timers;
use super::member::{ClassicMember, Member};
use super::{ConsumerTimer, Rejection, embedded, records, set_timer};

/// A classic group in the terms of a consumer group.
struct Converted {
    epoch: i32,
    members: BTreeMap<Arc<str>, Member>,
    /// Whether a finished rebalance has assigned every subscribed partition to exactly one member.
    is_settled: bool,
}

impl GroupCoordinator {
    /// Returns the consumer group that a joining member creates, either from scratch or by upgrading a
    /// classic group. Returns `None` if the consumer group already exists.
    pub(super) fn create_or_upgrade_consumer_group(
        &mut self,
        cx: &GroupCtx<'_>,
        id: &str,
        out: &mut GroupOutcome,
    ) -> Result<Option<Box<ConsumerGroup>>, Rejection> {
        match self.groups.get_key_value(id) {
            None => Ok(Some(Box::default())),
            Some((_, Group::Consumer(_))) => Ok(None),
            Some((_, Group::Classic(group))) if group.is_empty() => {
                group.write_tombstones(id, out);
                Ok(Some(Box::default()))
            }
            Some((id, Group::Classic(group))) => {
                let converted = self.convert_classic_members(cx, id, group)?;
                let id = id.clone();
                group.write_tombstones(&id, out);
                Ok(Some(self.upgrade(cx, &id, converted, out)))
            }
            Some((_, Group::Share(_) | Group::Streams(_))) => Err(Rejection::not_a_consumer_group(id)),
        }
    }

    /// Converts the members of a classic group into consumer group members.
    fn convert_classic_members(
        &self,
        cx: &GroupCtx<'_>,
        id: &str,
        group: &ClassicGroup,
    ) -> Result<Converted, Rejection> {
        let reject = |reason: &str| {
            let message = format!("Cannot upgrade classic group {id} to consumer group because {reason}");
            Rejection::new(ErrorCode::GroupIdNotFound, message)
        };

        let UpgradeSnapshot { generation, protocol, is_stable, members } = group.upgrade_snapshot();
        if !cx.settings.consumer.migration_policy.allows_upgrade() {
            return Err(reject("online upgrade is disabled."));
        }
        if group.protocol_type() != embedded::PROTOCOL_TYPE {
            return Err(reject("the group does not use the consumer embedded protocol."));
        }
        if members.len() > cx.settings.consumer.max_size {
            return Err(reject("the group size exceeds the consumer group maximum size."));
        }

        let malformed = |_: DecodeError| reject("the embedded consumer protocol is malformed.");
        let mut upgraded = BTreeMap::new();
        let mut claims = Vec::new();
        let mut held = BTreeSet::new();
        let mut has_overlap = false;
        for mut member in members {
            // A consumer group expects a member's first protocol in its SyncGroup, but the member will name the one
            // that the classic group has selected (KAFKA-21719).
            if let Some(index) = member.protocols.iter().position(|(name, _)| Some(name) == protocol.as_ref())
            {
                member.protocols[..=index].rotate_right(1);
            }
            let Some((_, metadata)) = member.protocols.first() else {
                return Err(reject("the embedded consumer protocol is malformed."));
            };
            let subscription = embedded::decode_subscription(metadata).map_err(malformed)?;
            claims.push((member.member_id.clone(), embedded::owned_partitions(cx.image, &subscription)));

            // A member that has not fetched an assignment yet has none.
            let mut assigned = if member.assignment.is_empty() {
                Assignment::new()
            } else {
                let assignment = embedded::decode_assignment(&member.assignment).map_err(malformed)?;
                if assignment.user_data.as_ref().is_some_and(|data| !data.is_empty()) {
                    return Err(reject(
                        "an unsupported custom assignor is in use. Please refer to the documentation or switch \
                         to a default assignor before re-attempting the upgrade.",
                    ));
                }
                embedded::with_ids(cx.image, &assignment)
            };

            // A client's assignor may have given a partition to two members. The first keeps it (KAFKA-21684).
            assigned.retain(|topic, partitions| {
                let count = partitions.len();
                partitions.retain(|partition| held.insert((*topic, *partition)));
                has_overlap |= partitions.len() < count;
                !partitions.is_empty()
            });

            let with_epoch = |partitions: &BTreeSet<i32>| {
                partitions.iter().map(|partition| (*partition, generation)).collect_ordered()
            };
            let rack_id = subscription.rack_id.as_deref().filter(|rack| !rack.is_empty());
            upgraded.insert(
                member.member_id,
                Member {
                    member_epoch: generation,
                    previous_member_epoch: generation,
                    instance_id: member.instance_id,
                    rack_id: rack_id.map(Arc::from),
                    rebalance_timeout_ms: member.rebalance_timeout_ms,
                    client_id: member.client_id,
                    client_host: member.client_host,
                    subscribed: Arc::new(embedded::topic_names(&subscription)),
                    assigned: Arc::new(
                        assigned
                            .iter()
                            .map(|(id, partitions)| (*id, with_epoch(partitions)))
                            .collect_ordered(),
                    ),
                    classic: Some(Arc::new(ClassicMember {
                        session_timeout_ms: member.session_timeout_ms,
                        protocols: member.protocols,
                    })),
                    ..Member::default()
                },
            );
        }

        let mut unassigned = unassigned_partitions(cx.image, &upgraded);
        let is_settled = is_stable && !has_overlap && unassigned.is_empty();
        for (member_id, owned) in claims {
            let member = upgraded.get_mut(&member_id).expect("it was added above");
            for topic in owned {
                let id = TopicId(topic.topic_id);
                for partition in topic.partitions {
                    if unassigned.remove(&(id, partition)) {
                        Arc::make_mut(&mut member.assigned)
                            .entry(id)
                            .or_default()
                            .insert(partition, generation);
                    }
                }
            }
        }
        Ok(Converted { epoch: generation, members: upgraded, is_settled })
    }

    /// Writes the records of a consumer group with these members, and returns the group that those records
    /// describe.
    fn upgrade(
        &mut self,
        cx: &GroupCtx<'_>,
        id: &Arc<str>,
        Converted { epoch, members, is_settled }: Converted,
        out: &mut GroupOutcome,
    ) -> Box<ConsumerGroup> {
        let hash = self.topics.hash(cx.image, subscribed_topics(&members).into_iter());
        // A wrong hash makes the joining member start a new epoch, even if it only replaces a static member.
        let hash = if is_settled { hash } else { !hash };

        let start = out.records.len();
        for (member_id, member) in &members {
            out.write(records::subscription(id, member_id, member));
        }
        out.write(records::epoch(id, epoch, hash));
        for (member_id, member) in &members {
            let assigned = member.assigned.iter();
            let target = assigned
                .map(|(id, partitions)| (*id, partitions.keys().copied().collect_ordered()))
                .collect_ordered();
            out.write(records::target(id, member_id, &target));
        }
        out.write(records::target_epoch(id, epoch, 0));
        for (member_id, member) in &members {
            out.write(records::current_assignment(id, member_id, member));
            if let Some(classic) = &member.classic {
                let timer = ConsumerTimer::Session(member_id.clone());
                set_timer(cx, id, timer, classic.session_timeout_ms, out);
            }
        }

        let mut scratch = Self::default();
        for record in &out.records[start..] {
            scratch.apply_consumer(record);
        }
        match scratch.groups.remove(id) {
            Some(Group::Consumer(group)) => group,
            _ => Box::default(),
        }
    }
}

fn subscribed_topics(members: &BTreeMap<Arc<str>, Member>) -> BTreeSet<&Arc<str>> {
    members.values().flat_map(|member| member.subscribed.iter()).collect_ordered()
}

/// Returns the partitions of the subscribed topics that no member holds.
fn unassigned_partitions(
    image: &MetadataImage,
    members: &BTreeMap<Arc<str>, Member>,
) -> BTreeSet<(TopicId, i32)> {
    let topics = subscribed_topics(members).into_iter().filter_map(|name| image.topic_by_name(name));
    let mut partitions: BTreeSet<_> =
        topics.flat_map(|topic| topic.partitions.keys().map(|index| (topic.id, index.0))).collect_ordered();
    for held in members.values().flat_map(Member::held) {
        partitions.remove(&held);
    }
    partitions
}

/// Downgrades the group to a classic group if the leaving members are the last that use the consumer
/// protocol. Returns `false`, without writing anything, if the group is not downgraded.
pub(super) fn try_downgrade_on_leave(
    cx: &GroupCtx<'_>,
    id: &Arc<str>,
    group: &ConsumerGroup,
    leaving: &BTreeSet<Arc<str>>,
    out: &mut GroupOutcome,
) -> bool {
    let remaining = || group.members().iter().filter(|(member_id, _)| !leaving.contains(*member_id));
    let is_possible = remaining().next().is_some()
        && remaining().all(|(_, member)| member.is_classic())
        && cx.settings.consumer.migration_policy.allows_downgrade()
        && remaining().count() <= cx.settings.max_size;
    if !is_possible {
        return false;
    }
    let members: Vec<_> = remaining().map(|(member_id, member)| (&**member_id, member)).collect();
    // If a subscription cannot be decoded, the group stays a consumer group.
    let Ok(record) = classic_group_record(cx, id, group, &members, true) else { return false };
    out.records.extend(records::group_tombstones(id, group, None));
    out.write(record);
    finish_downgrade(cx, id, group, out);
    true
}

/// Returns whether the group can be downgraded once a classic member replaces this static member.
pub(super) fn can_downgrade_on_replace(cx: &GroupCtx<'_>, group: &ConsumerGroup, replaced: &Member) -> bool {
    !replaced.is_classic()
        && group.classic_count() + 1 == group.members().len()
        && cx.settings.consumer.migration_policy.allows_downgrade()
        && group.members().len() <= cx.settings.max_size
}

/// Downgrades the group after a classic member has replaced the last member that used the consumer protocol. It
/// rebalances unless every member has the assignment of `epoch`. Returns the classic group's protocol.
pub(super) fn downgrade_on_replace(
    cx: &GroupCtx<'_>,
    id: &Arc<str>,
    group: &ConsumerGroup,
    (old_id, new_id, joining): (&str, &str, &Member),
    epoch: i32,
    out: &mut GroupOutcome,
) -> Result<Option<WireStr>, Rejection> {
    let remaining = group.members().iter().filter(|(member_id, _)| ***member_id != *old_id);
    let mut members: Vec<_> = remaining.map(|(member_id, member)| (&**member_id, member)).collect();
    members.push((new_id, joining));
    let must_rebalance = members.iter().any(|(_, member)| !member.is_reconciled_to(epoch));
    let record = classic_group_record(cx, id, group, &members, must_rebalance).map_err(|error| {
        let message = format!("Cannot downgrade the classic group {id}: {error}.");
        Rejection::new(ErrorCode::GroupIdNotFound, message)
    })?;
    out.records.extend(records::group_tombstones(id, group, Some((old_id, new_id))));
    out.write(record);
    finish_downgrade(cx, id, group, out);
    Ok(select_protocol(&members).map(records::wire))
}

fn finish_downgrade(cx: &GroupCtx<'_>, id: &Arc<str>, group: &ConsumerGroup, out: &mut GroupOutcome) {
    for member_id in group.members().keys() {
        cancel_timers(id, member_id, out);
    }
    out.set_timer(GroupTimer::Consumer(id.clone(), ConsumerTimer::Downgraded), cx.mono);
}

/// Builds the record of a classic group with these members, each of which is assigned what it holds.
fn classic_group_record(
    cx: &GroupCtx<'_>,
    id: &str,
    group: &ConsumerGroup,
    members: &[(&str, &Member)],
    must_rebalance: bool,
) -> Result<GroupRecord, DecodeError> {
    let protocol = select_protocol(members);
    let mut member_records = Vec::with_capacity(members.len());
    for (member_id, member) in members {
        let Some(classic) = &member.classic else { continue };
        let chosen = classic.protocols.iter().find(|(name, _)| Some(&**name) == protocol);
        let metadata = chosen.map_or(&[][..], |(_, metadata)| metadata);
        let mut held = Assignment::new();
        for (topic, partition) in member.held() {
            held.entry(topic).or_default().insert(partition);
        }
        member_records.push(MemberMetadata {
            member_id: records::wire(member_id),
            group_instance_id: member.instance_id.as_deref().map(records::wire),
            client_id: records::wire(&member.client_id),
            client_host: records::wire(&member.client_host),
            rebalance_timeout: member.rebalance_timeout_ms,
            session_timeout: classic.session_timeout_ms,
            subscription: Bytes::copy_from_slice(metadata),
            assignment: embedded::encode_assignment(cx.image, metadata, &held)?,
        });
    }

    let value = GroupMetadataValue {
        protocol_type: records::wire(embedded::PROTOCOL_TYPE),
        generation: group.epoch,
        protocol: protocol.map(records::wire),
        leader: if must_rebalance {
            None
        } else {
            member_records.first().map(|leader| leader.member_id.clone())
        },
        current_state_timestamp: cx.wall.0,
        members: member_records,
    };
    Ok((GroupMetadataKey { group: records::wire(id) }, Some(value)).into())
}

/// Selects the protocol that most members prefer among those that all members support.
fn select_protocol<'a>(members: &[(&str, &'a Member)]) -> Option<&'a str> {
    let classic = || members.iter().filter_map(|(_, member)| member.classic.as_deref());
    let supports = |member: &ClassicMember, name: &str| {
        member.protocols.iter().any(|(supported, _)| **supported == *name)
    };
    let mut votes = BTreeMap::<&str, usize>::new();
    for member in classic() {
        let names = member.protocols.iter().map(|(name, _)| &**name);
        if let Some(name) = names.into_iter().find(|name| classic().all(|other| supports(other, name))) {
            *votes.entry(name).or_default() += 1;
        }
    }
    votes.into_iter().rev().max_by_key(|(_, count)| *count).map(|(name, _)| name)
}
