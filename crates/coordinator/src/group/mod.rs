//! Groups and their offsets: what one partition of `__consumer_offsets` says.
//!
//! A group is classic (the members' leader assigns; also Connect, schema registries and consumers
//! that only commit), a consumer group (KIP-848: the coordinator assigns), a share group (KIP-932) or a
//! streams group (KIP-1071). Offsets are kept beside the groups, because a group may be gone or
//! have another kind while its offsets stay.
//!
//! What it deliberately does not do: choose the partition of a group (the host hashes its id), look
//! up topic ids (the handlers do), authorize.
//!
//! Invariants: see [`crate::contract`]; and a group's members never outlive it.

pub mod assignor;
pub mod classic;
pub mod consumer;
pub mod offsets;
pub mod questions;
pub mod record;
mod refusal;
pub mod settings;
pub mod share;
pub mod streams;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use klamm_cluster::image::MetadataDelta;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{ProducerId, TopicId};
use klamm_protocol::messages::alter_share_group_offsets::{
    AlterShareGroupOffsetsRequest, AlterShareGroupOffsetsResponse,
};
use klamm_protocol::messages::consumer_group_describe;
use klamm_protocol::messages::consumer_group_heartbeat::{
    ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse,
};
use klamm_protocol::messages::delete_groups::DeletableGroupResult;
use klamm_protocol::messages::delete_share_group_offsets::{
    DeleteShareGroupOffsetsRequest, DeleteShareGroupOffsetsResponse,
};
use klamm_protocol::messages::describe_groups;
use klamm_protocol::messages::heartbeat::{HeartbeatRequest, HeartbeatResponse};
use klamm_protocol::messages::join_group::{JoinGroupRequest, JoinGroupResponse};
use klamm_protocol::messages::leave_group::{LeaveGroupRequest, LeaveGroupResponse};
use klamm_protocol::messages::list_groups::ListedGroup;
use klamm_protocol::messages::offset_commit::{OffsetCommitRequest, OffsetCommitResponse};
use klamm_protocol::messages::offset_delete::{OffsetDeleteRequest, OffsetDeleteResponse};
use klamm_protocol::messages::offset_fetch::{OffsetFetchRequestGroup, OffsetFetchResponseGroup};
use klamm_protocol::messages::share_group_describe;
use klamm_protocol::messages::share_group_heartbeat::{
    ShareGroupHeartbeatRequest, ShareGroupHeartbeatResponse,
};
use klamm_protocol::messages::streams_group_describe;
use klamm_protocol::messages::streams_group_heartbeat::StreamsGroupHeartbeatRequest;
use klamm_protocol::messages::sync_group::{SyncGroupRequest, SyncGroupResponse};
use klamm_protocol::messages::txn_offset_commit::{TxnOffsetCommitRequest, TxnOffsetCommitResponse};
use klamm_protocol::ordered::CollectOrdered;
use klamm_protocol::wire::WireStr;

use crate::contract::{At, Coordinator, Ctx, Outcome, ReplyKey};
use assignor::Assignment;
use classic::{ClassicGroup, ClassicTimer};
use consumer::{ConsumerGroup, ConsumerTimer, Topics};
use offsets::Offsets;
use record::{GroupRecord, Subject};
use settings::GroupSettings;
use share::{Admin, ShareGroup, ShareStateOutcome, ShareTimer, Ticket};
use streams::{StreamsGroup, StreamsHeartbeat, StreamsTimer};

/// What a group coordinator sees of the world.
pub type GroupCtx<'a> = Ctx<'a, GroupSettings>;
/// What follows from a command to a group coordinator.
pub type GroupOutcome = Outcome<GroupCoordinator>;

/// Who sent a request.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Client {
    /// Its client id; empty without one.
    pub id: WireStr,
    /// Its address as Java writes it: `/127.0.0.1`.
    pub host: WireStr,
    /// Which topics its expressions find, where that is not all.
    pub sight: Option<Sight>,
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Client").field("id", &self.id).field("host", &self.host).finish()
    }
}

/// Whether somebody may describe the topic of a name.
#[derive(Clone)]
pub struct Sight(pub Arc<dyn Fn(&str) -> bool + Send + Sync>);

impl std::fmt::Debug for Sight {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Sight")
    }
}

impl PartialEq for Sight {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for Sight {}

/// What a group coordinator is asked. All but the lists concern one group; the topics of offsets have
/// their names, and ids where they are known.
#[derive(Clone, Debug)]
pub enum GroupCommand {
    /// JoinGroup.
    JoinGroup {
        /// As it came.
        request: JoinGroupRequest,
        /// Of the request.
        version: i16,
        /// Who sent it.
        client: Client,
    },
    /// SyncGroup.
    SyncGroup(SyncGroupRequest),
    /// Heartbeat.
    Heartbeat(HeartbeatRequest),
    /// LeaveGroup; before version 3 its one member is in the list, too.
    LeaveGroup(LeaveGroupRequest),
    /// ConsumerGroupHeartbeat.
    ConsumerGroupHeartbeat {
        /// As it came.
        request: ConsumerGroupHeartbeatRequest,
        /// Of the request.
        version: i16,
        /// Who sent it.
        client: Client,
    },
    /// OffsetCommit.
    OffsetCommit {
        /// With names of topics.
        request: OffsetCommitRequest,
        /// Of the request.
        version: i16,
    },
    /// TxnOffsetCommit.
    TxnOffsetCommit {
        /// As it came.
        request: TxnOffsetCommitRequest,
        /// Of the request.
        version: i16,
    },
    /// One group of OffsetFetch.
    OffsetFetch {
        /// With names of topics; without topics all offsets of the group.
        group: OffsetFetchRequestGroup,
        /// Offsets that an open transaction may replace are refused.
        require_stable: bool,
    },
    /// OffsetDelete.
    OffsetDelete(OffsetDeleteRequest),
    /// One group of DescribeGroups.
    DescribeGroup {
        /// Its id.
        group_id: WireStr,
        /// Of the request.
        version: i16,
    },
    /// One group of ConsumerGroupDescribe.
    ConsumerGroupDescribe(WireStr),
    /// ShareGroupHeartbeat; the answer to who joins may take a second.
    ShareGroupHeartbeat {
        /// As it came.
        request: ShareGroupHeartbeatRequest,
        /// Who sent it.
        client: Client,
    },
    /// One group of ShareGroupDescribe.
    ShareGroupDescribe(WireStr),
    /// The partitions for which a share group has state; none if there is no such group.
    ShareGroupPartitions(WireStr),
    /// AlterShareGroupOffsets; answered once the state has changed.
    AlterShareGroupOffsets(AlterShareGroupOffsetsRequest),
    /// DeleteShareGroupOffsets; answered once the state is gone.
    DeleteShareGroupOffsets(DeleteShareGroupOffsetsRequest),
    /// What came of an effect.
    ShareStateChanged(ShareStateOutcome),
    /// StreamsGroupHeartbeat.
    StreamsGroupHeartbeat {
        /// As it came.
        request: Box<StreamsGroupHeartbeatRequest>,
        /// Of the request.
        version: i16,
        /// Who sent it.
        client: Client,
    },
    /// One group of StreamsGroupDescribe.
    StreamsGroupDescribe(WireStr),
    /// A streams group's missing topics could not be created.
    StreamsTopicsRefused {
        /// Its id.
        group_id: WireStr,
        /// What its members are told.
        reason: String,
    },
    /// ListGroups.
    ListGroups {
        /// Only those in one of these states; all if empty. In lower case.
        states: Vec<String>,
        /// Only those of these types; all if empty. In lower case.
        types: Vec<String>,
    },
    /// One group of DeleteGroups.
    DeleteGroup(WireStr),
}

/// What a group coordinator answers.
#[derive(Clone, Debug, PartialEq)]
pub enum GroupReply {
    /// To [`GroupCommand::JoinGroup`].
    JoinGroup(JoinGroupResponse),
    /// To [`GroupCommand::SyncGroup`].
    SyncGroup(SyncGroupResponse),
    /// To [`GroupCommand::Heartbeat`].
    Heartbeat(HeartbeatResponse),
    /// To [`GroupCommand::LeaveGroup`].
    LeaveGroup(LeaveGroupResponse),
    /// To [`GroupCommand::ConsumerGroupHeartbeat`].
    ConsumerGroupHeartbeat(ConsumerGroupHeartbeatResponse),
    /// To [`GroupCommand::OffsetCommit`].
    OffsetCommit(OffsetCommitResponse),
    /// To [`GroupCommand::TxnOffsetCommit`].
    TxnOffsetCommit(TxnOffsetCommitResponse),
    /// To [`GroupCommand::OffsetFetch`].
    OffsetFetch(OffsetFetchResponseGroup),
    /// To [`GroupCommand::OffsetDelete`].
    OffsetDelete(OffsetDeleteResponse),
    /// To [`GroupCommand::DescribeGroup`].
    DescribeGroup(describe_groups::DescribedGroup),
    /// To [`GroupCommand::ConsumerGroupDescribe`].
    ConsumerGroupDescribe(consumer_group_describe::DescribedGroup),
    /// To [`GroupCommand::ShareGroupHeartbeat`].
    ShareGroupHeartbeat(ShareGroupHeartbeatResponse),
    /// To [`GroupCommand::ShareGroupDescribe`].
    ShareGroupDescribe(share_group_describe::DescribedGroup),
    /// To [`GroupCommand::ShareGroupPartitions`].
    ShareGroupPartitions(Assignment),
    /// To [`GroupCommand::AlterShareGroupOffsets`].
    AlterShareGroupOffsets(AlterShareGroupOffsetsResponse),
    /// To [`GroupCommand::DeleteShareGroupOffsets`].
    DeleteShareGroupOffsets(DeleteShareGroupOffsetsResponse),
    /// To [`GroupCommand::ShareStateChanged`].
    ShareStateChanged,
    /// To [`GroupCommand::StreamsGroupHeartbeat`].
    StreamsGroupHeartbeat(Box<StreamsHeartbeat>),
    /// To [`GroupCommand::StreamsGroupDescribe`].
    StreamsGroupDescribe(Box<streams_group_describe::DescribedGroup>),
    /// To [`GroupCommand::StreamsTopicsRefused`].
    StreamsTopicsRefused,
    /// To [`GroupCommand::ListGroups`].
    ListGroups(Vec<ListedGroup>),
    /// To [`GroupCommand::DeleteGroup`].
    DeleteGroup(DeletableGroupResult),
}

/// What a group coordinator wants done in `__share_group_state`. Who does it tells what came of it, by
/// [`GroupCommand::ShareStateChanged`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GroupEffect {
    /// InitializeShareGroupState.
    InitializeShareState {
        /// Whose state.
        group_id: Arc<str>,
        /// For the outcome.
        ticket: Ticket,
        /// Higher than that of the group's last initialization.
        state_epoch: i32,
        /// By partition; -1 leaves it to `share.auto.offset.reset`.
        start_offsets: BTreeMap<(TopicId, i32), i64>,
    },
    /// DeleteShareGroupState.
    DeleteShareState {
        /// Whose state.
        group_id: Arc<str>,
        /// For the outcome.
        ticket: Ticket,
        /// Some may have none.
        partitions: BTreeSet<(TopicId, i32)>,
    },
}

/// A timer of a group coordinator.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum GroupTimer {
    /// Offsets, and groups without any, are looked at.
    OffsetExpiration,
    /// Of a classic group.
    Classic(Arc<str>, ClassicTimer),
    /// Of a consumer group.
    Consumer(Arc<str>, ConsumerTimer),
    /// Of a share group.
    Share(Arc<str>, ShareTimer),
    /// Of a streams group.
    Streams(Arc<str>, StreamsTimer),
}

/// A group by its kind.
#[derive(Debug)]
pub enum Group {
    /// Its members' leader assigns.
    Classic(Box<ClassicGroup>),
    /// The coordinator assigns (KIP-848).
    Consumer(Box<ConsumerGroup>),
    /// Its members share partitions (KIP-932).
    Share(Box<ShareGroup>),
    /// The coordinator assigns the tasks of a Streams application (KIP-1071).
    Streams(Box<StreamsGroup>),
}

/// The groups of one partition.
#[derive(Debug, Default)]
pub struct GroupCoordinator {
    groups: BTreeMap<Arc<str>, Group>,
    offsets: Offsets,
    topics: Topics,
    share_work: BTreeMap<Arc<str>, share::Work>,
    streams_soft: BTreeMap<Arc<str>, streams::Soft>,
}

impl Coordinator for GroupCoordinator {
    type Command = GroupCommand;
    type Reply = GroupReply;
    type Record = GroupRecord;
    type Timer = GroupTimer;
    type Effect = GroupEffect;
    type Settings = GroupSettings;

    const OUTLIVES_REFUSALS: bool = true;

    fn decide(&mut self, cx: &GroupCtx<'_>, key: ReplyKey, command: GroupCommand, out: &mut GroupOutcome) {
        match command {
            GroupCommand::JoinGroup { request, version, client } => {
                self.join_group(cx, key, &request, version, &client, out);
            }
            GroupCommand::SyncGroup(request) => self.sync_group(cx, key, &request, out),
            GroupCommand::Heartbeat(request) => {
                let reply = self.heartbeat(cx, &request, out);
                out.reply(key, GroupReply::Heartbeat(reply));
            }
            GroupCommand::LeaveGroup(request) => {
                let reply = self.leave_group(cx, &request, out);
                out.reply(key, GroupReply::LeaveGroup(reply));
            }
            GroupCommand::ConsumerGroupHeartbeat { request, version, client } => {
                let reply = self.consumer_group_heartbeat(cx, &request, version, &client, out);
                out.reply(key, GroupReply::ConsumerGroupHeartbeat(reply));
            }
            GroupCommand::OffsetCommit { request, version } => {
                let reply = self.commit_offsets(cx, &request, version, out);
                out.reply(key, GroupReply::OffsetCommit(reply));
            }
            GroupCommand::TxnOffsetCommit { request, version } => {
                let reply = self.commit_transactional_offsets(cx, &request, version, out);
                out.reply(key, GroupReply::TxnOffsetCommit(reply));
            }
            GroupCommand::OffsetFetch { group, require_stable } => {
                out.reply(key, GroupReply::OffsetFetch(self.fetch_offsets(&group, require_stable)));
            }
            GroupCommand::OffsetDelete(request) => {
                let reply = self.delete_offsets(&request, out);
                out.reply(key, GroupReply::OffsetDelete(reply));
            }
            GroupCommand::DescribeGroup { group_id, version } => {
                out.reply(key, GroupReply::DescribeGroup(self.describe_classic(&group_id, version)));
            }
            GroupCommand::ConsumerGroupDescribe(group_id) => {
                out.reply(key, GroupReply::ConsumerGroupDescribe(self.describe_consumer(cx, &group_id)));
            }
            GroupCommand::ShareGroupHeartbeat { request, client } => {
                self.share_group_heartbeat(cx, key, &request, &client, out);
            }
            GroupCommand::ShareGroupDescribe(id) => {
                out.reply(key, GroupReply::ShareGroupDescribe(self.describe_share(cx, &id)));
            }
            GroupCommand::ShareGroupPartitions(id) => {
                out.reply(key, GroupReply::ShareGroupPartitions(self.share_partitions(cx, &id)));
            }
            GroupCommand::AlterShareGroupOffsets(request) => {
                self.administer_share(cx, key, Admin::Alter(request), out);
            }
            GroupCommand::DeleteShareGroupOffsets(request) => {
                self.administer_share(cx, key, Admin::DeleteOffsets(request), out);
            }
            GroupCommand::ShareStateChanged(outcome) => {
                self.share_state_changed(cx, outcome, out);
                out.reply(key, GroupReply::ShareStateChanged);
            }
            GroupCommand::DeleteGroup(id) if matches!(self.groups.get(&*id), Some(Group::Share(_))) => {
                self.administer_share(cx, key, Admin::DeleteGroup(id), out);
            }
            GroupCommand::StreamsGroupHeartbeat { request, version, client } => {
                let reply = self.streams_group_heartbeat(cx, &request, version, &client, out);
                out.reply(key, GroupReply::StreamsGroupHeartbeat(Box::new(reply)));
            }
            GroupCommand::StreamsGroupDescribe(id) => {
                out.reply(key, GroupReply::StreamsGroupDescribe(Box::new(self.describe_streams(cx, &id))));
            }
            GroupCommand::StreamsTopicsRefused { group_id, reason } => {
                self.note_creation_failure(cx, &group_id, reason);
                out.reply(key, GroupReply::StreamsTopicsRefused);
            }
            GroupCommand::ListGroups { states, types } => {
                out.reply(key, GroupReply::ListGroups(self.list(&states, &types)));
            }
            GroupCommand::DeleteGroup(group_id) => {
                let result = self.delete(&group_id, out);
                out.reply(key, GroupReply::DeleteGroup(result));
            }
        }
    }

    fn expire(&mut self, cx: &GroupCtx<'_>, timer: GroupTimer, out: &mut GroupOutcome) {
        match timer {
            GroupTimer::OffsetExpiration => {
                self.expire_offsets(cx, out);
                self.delete_offsets_of_lost_topics(cx, out);
                self.set_expiration_timer(cx, out);
            }
            GroupTimer::Classic(group, timer) => self.expire_classic(cx, &group, timer, out),
            GroupTimer::Consumer(group, timer) => self.expire_consumer(cx, &group, timer, out),
            GroupTimer::Share(group, timer) => self.expire_share(cx, &group, timer, out),
            GroupTimer::Streams(group, timer) => self.expire_streams(cx, &group, timer, out),
        }
    }

    fn follow_image(&mut self, cx: &GroupCtx<'_>, delta: &MetadataDelta, out: &mut GroupOutcome) {
        self.delete_offsets_of(delta.topics_deleted.values(), out);
        self.follow_topics(cx, delta, out);
        self.forget_share_topics(cx, delta, out);
    }

    fn loaded(&mut self, cx: &GroupCtx<'_>, out: &mut GroupOutcome) {
        self.delete_offsets_of_lost_topics(cx, out);
        self.set_expiration_timer(cx, out);
        let ids: Vec<Arc<str>> = self.groups.keys().cloned().collect();
        for id in ids {
            match self.groups.get_mut(&id) {
                Some(Group::Classic(group)) => group.loaded(cx, &id, out),
                Some(Group::Consumer(group)) => group.loaded(cx, &id, out),
                Some(Group::Share(group)) => group.loaded(cx, &id, out),
                Some(Group::Streams(group)) => group.loaded(cx, &id, out),
                None => {}
            }
        }
    }

    fn refused(&mut self, cx: &GroupCtx<'_>, records: &[GroupRecord], out: &mut GroupOutcome) {
        let mut by_group = BTreeMap::<_, Vec<_>>::new();
        for record in records {
            match record {
                GroupRecord::GroupMetadata(key, Some(_)) => self.refused_classic(cx, &key.group, out),
                _ => by_group.entry(record.subject()).or_default().push(record),
            }
        }
        for ((subject, id), records) in by_group {
            if let (Subject::Consumer | Subject::Streams, Some(Group::Classic(group))) =
                (subject, self.groups.get_mut(id))
            {
                group.owe_tombstones(&records);
            }
            match subject {
                // Offsets have nothing beside their records, and what was to be deleted stays.
                Subject::Offset | Subject::Classic => {}
                Subject::Consumer => {
                    let members: BTreeSet<_> =
                        records.into_iter().filter_map(consumer::member_of).collect_ordered();
                    self.refused_consumer(cx, id, members, out);
                }
                Subject::Share => self.refused_share(cx, id, &records, out),
                Subject::Streams => self.refused_streams(cx, id, &records, out),
            }
        }
    }

    fn apply(&mut self, at: At, record: &GroupRecord) {
        match (record, record.subject()) {
            (GroupRecord::OffsetCommit(key, value), _) => self.apply_offset_commit(at, key, value.as_ref()),
            (GroupRecord::GroupMetadata(key, value), _) => self.apply_classic(&key.group, value.as_ref()),
            (_, (Subject::Share, id)) => self.apply_share(id, record),
            (_, (Subject::Streams, id)) => self.apply_streams(id, record),
            _ => self.apply_consumer(record),
        }
    }

    fn end_transaction(&mut self, producer: ProducerId, is_committed: bool) {
        self.offsets.end_transaction(producer, is_committed);
    }
}

impl Group {
    fn is_empty(&self) -> bool {
        match self {
            Self::Classic(group) => group.is_empty(),
            Self::Consumer(group) => group.is_empty(),
            Self::Share(group) => group.is_empty(),
            Self::Streams(group) => group.is_empty(),
        }
    }

    fn is_subscribed_to(&self, topic: &str) -> bool {
        match self {
            Self::Classic(group) => group.is_subscribed_to(topic),
            Self::Consumer(group) => group.is_subscribed_to(topic),
            Self::Streams(group) => group.is_subscribed_to(topic),
            Self::Share(_) => false,
        }
    }

    fn write_tombstones(&self, id: &str, out: &mut GroupOutcome) {
        match self {
            Self::Classic(group) => group.write_tombstones(id, out),
            Self::Consumer(group) => group.write_tombstones(id, out),
            Self::Streams(group) => group.write_tombstones(id, out),
            // It goes only after its state.
            Self::Share(_) => {}
        }
    }
}

impl GroupCoordinator {
    fn set_expiration_timer(&self, cx: &GroupCtx<'_>, out: &mut GroupOutcome) {
        let at = cx.mono.plus_ms(cx.settings.offsets_retention_check_interval_ms);
        out.set_timer(GroupTimer::OffsetExpiration, at);
    }

    fn list(&self, states: &[String], types: &[String]) -> Vec<ListedGroup> {
        let is_wanted = |wanted: &[String], has: &str| {
            wanted.is_empty() || wanted.iter().any(|one| one.eq_ignore_ascii_case(has))
        };
        self.groups
            .iter()
            .filter_map(|(id, group)| {
                let (group_type, protocol_type, state) = match group {
                    Group::Classic(group) => ("classic", group.protocol_type(), group.state_name()),
                    Group::Consumer(group) => ("consumer", "consumer", group.state_name()),
                    Group::Share(group) => ("share", "share", group.state_name()),
                    Group::Streams(group) => ("streams", "streams", group.state_name()),
                };
                (is_wanted(states, state) && is_wanted(types, group_type)).then(|| ListedGroup {
                    group_id: WireStr::from(id.to_string()),
                    protocol_type: WireStr::from(protocol_type.to_owned()),
                    group_state: WireStr::from(state.to_owned()),
                    group_type: WireStr::from(group_type.to_owned()),
                })
            })
            .collect()
    }

    /// Deletes a group without members, and its offsets.
    fn delete(&mut self, id: &str, out: &mut GroupOutcome) -> DeletableGroupResult {
        let result = match self.groups.get(id) {
            None | Some(Group::Share(_)) => Err(ErrorCode::GroupIdNotFound),
            Some(Group::Streams(group)) => group.validate_delete(),
            Some(Group::Classic(group)) => group.validate_delete(),
            Some(Group::Consumer(group)) => group.validate_delete(),
        };
        if result.is_ok() {
            // A crash in between leaves a group with fewer offsets, to be deleted again.
            out.is_divisible = true;
            self.offsets.write_tombstones(id, out);
            self.groups[id].write_tombstones(id, out);
        }
        DeletableGroupResult {
            group_id: WireStr::from(id.to_owned()),
            error_code: result.err().unwrap_or(ErrorCode::None).code(),
            ..Default::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use klamm_protocol::ids::Offset;
    use klamm_protocol::messages::share_group_records::ShareGroupMetadataKey;
    use klamm_protocol::messages::streams_group_records::StreamsGroupMetadataKey;

    use super::*;

    #[test]
    fn a_late_tombstone_of_another_kind_takes_no_group() {
        let mut machine = GroupCoordinator::default();
        let at = At { offset: Offset(0), transaction: None };
        let share = ShareGroupMetadataKey { group_id: "g".into() };
        machine.apply(at, &GroupRecord::ShareGroupMetadata(share.clone(), Some(Default::default())));
        machine.apply(at, &(StreamsGroupMetadataKey { group_id: "g".into() }, None).into());
        assert!(machine.groups.contains_key("g"));
        machine.apply(at, &(share, None).into());
        assert!(machine.groups.is_empty());
    }
}
