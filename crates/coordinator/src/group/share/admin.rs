//! AlterShareGroupOffsets, DeleteShareGroupOffsets, and DeleteGroups for a share group.
//!
//! Each of these requires an empty group, queues behind the group's other state changes, and gets its
//! response once the state has changed. A group is deleted only after its state, so that a new group with the
//! same id never sees leftovers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{PartitionIndex, TopicId};
use klamm_protocol::messages::alter_share_group_offsets::{
    AlterShareGroupOffsetsRequest, AlterShareGroupOffsetsResponse, AlterShareGroupOffsetsResponsePartition,
    AlterShareGroupOffsetsResponseTopic,
};
use klamm_protocol::messages::delete_groups::DeletableGroupResult;
use klamm_protocol::messages::delete_share_group_offsets::{
    DeleteShareGroupOffsetsRequest, DeleteShareGroupOffsetsResponse, DeleteShareGroupOffsetsResponseTopic,
};
use klamm_protocol::ordered::CollectOrdered;
use klamm_protocol::wire::WireStr;

use super::super::record::wire;
use super::super::refusal::Refusal;
use super::super::{GroupCoordinator, GroupCtx, GroupOutcome, GroupReply};
use super::group::ShareGroup;
use super::state::{Change, Failures};
use super::target::Turn;
use super::{check_served, find, records};
use crate::contract::ReplyKey;

/// The maximum number of requests queued for one group. Further requests get a retriable error.
const QUEUED_MAX: usize = 64;
const UNKNOWN_PARTITION: &str = "This server does not host this topic-partition.";

/// An admin request for a share group.
#[derive(Debug)]
pub(in crate::group) enum Admin {
    Alter(AlterShareGroupOffsetsRequest),
    DeleteOffsets(DeleteShareGroupOffsetsRequest),
    DeleteGroup(WireStr),
}

/// The part of the response to an [`AdminRequest`] that is known before the state changes.
#[derive(Debug)]
pub(super) enum Answer {
    Alter(Vec<AlterShareGroupOffsetsResponseTopic>),
    DeleteOffsets(Vec<DeleteShareGroupOffsetsResponseTopic>),
    DeleteGroup,
}

impl GroupCoordinator {
    pub(in crate::group) fn administer_share(
        &mut self,
        cx: &GroupCtx<'_>,
        key: ReplyKey,
        admin: Admin,
        out: &mut GroupOutcome,
    ) {
        let id = Arc::from(admin.group_id());
        match self.share_work.get_mut(&id).filter(|work| work.is_running() || !work.queue.is_empty()) {
            Some(work) if work.queue.len() < QUEUED_MAX => work.queue.push_back((key, admin)),
            Some(_) => {
                let busy = Refusal::new(
                    ErrorCode::CoordinatorLoadInProgress,
                    "Too many requests are queued for this group. Try again later.",
                );
                out.reply(key, admin.blank_answer().refuse(&id, busy));
            }
            None => self.begin_admin(cx, &id, key, &admin, out),
        }
    }

    pub(super) fn begin_admin(
        &mut self,
        cx: &GroupCtx<'_>,
        id: &Arc<str>,
        key: ReplyKey,
        admin: &Admin,
        out: &mut GroupOutcome,
    ) {
        let new_group = ShareGroup::default();
        let found = admin.validate(cx).and_then(|()| match find(&self.groups, id)? {
            Some(group) if group.is_empty() => Ok(group),
            Some(_) => Err(Refusal::new(ErrorCode::NonEmptyGroup, "The group is not empty.")),
            None if matches!(admin, Admin::Alter(_)) => Ok(&new_group),
            None => Err(Refusal::group_not_found(id)),
        });
        let turn = match found {
            Ok(group) => Turn { cx, id, group },
            Err(refusal) => return out.reply(key, admin.blank_answer().refuse(id, refusal)),
        };
        let (change, answer) = match admin {
            Admin::Alter(request) => turn.alter(request, out),
            Admin::DeleteOffsets(request) => turn.delete_offsets(request, out),
            Admin::DeleteGroup(_) => (turn.delete(turn.group.partitions.topics(), out), Answer::DeleteGroup),
        };
        match change {
            Some(change) => self.share_work.entry(id.clone()).or_default().begin(change, Some((key, answer))),
            None => {
                let reply = answer.finish(turn, &Failures::new(), out);
                out.reply(key, reply);
            }
        }
    }
}

impl Turn<'_, '_> {
    fn alter(
        self,
        request: &AlterShareGroupOffsetsRequest,
        out: &mut GroupOutcome,
    ) -> (Option<Change>, Answer) {
        let mut start_offsets = BTreeMap::new();
        let mut topics = Vec::new();
        for topic in &request.topics {
            let id = self.cx.image.topic_by_name(&topic.topic_name).map(|topic| topic.id).unwrap_or_default();
            let partitions = topic.partitions.iter().map(|partition| {
                let partition_index = partition.partition_index;
                let mut told =
                    AlterShareGroupOffsetsResponsePartition { partition_index, ..Default::default() };
                if self.cx.image.partition(id, PartitionIndex(partition_index)).is_some() {
                    start_offsets.insert((id, partition_index), partition.start_offset);
                } else {
                    told.error_code = ErrorCode::UnknownTopicOrPartition.code();
                    told.error_message = Some(WireStr::from_static(UNKNOWN_PARTITION));
                }
                told
            });
            let topic_name = topic.topic_name.clone();
            let partitions = partitions.collect();
            topics.push(AlterShareGroupOffsetsResponseTopic { topic_name, topic_id: id.0, partitions });
        }
        let change =
            (!start_offsets.is_empty()).then(|| self.initialize(self.raise_epoch(out), start_offsets, out));
        (change, Answer::Alter(topics))
    }

    fn delete_offsets(
        self,
        request: &DeleteShareGroupOffsetsRequest,
        out: &mut GroupOutcome,
    ) -> (Option<Change>, Answer) {
        let known: BTreeSet<TopicId> = self.group.partitions.topics().collect_ordered();
        let topics = request.topics.iter().map(|topic| {
            let told = DeleteShareGroupOffsetsResponseTopic {
                topic_name: topic.topic_name.clone(),
                ..Default::default()
            };
            let message = match self.cx.image.topic_by_name(&topic.topic_name) {
                Some(topic) if known.contains(&topic.id) => {
                    return DeleteShareGroupOffsetsResponseTopic { topic_id: topic.id.0, ..told };
                }
                Some(_) => "There is no offset information to delete.",
                None => UNKNOWN_PARTITION,
            };
            let error_code = ErrorCode::UnknownTopicOrPartition.code();
            DeleteShareGroupOffsetsResponseTopic {
                error_code,
                error_message: Some(WireStr::from_static(message)),
                ..told
            }
        });
        let topics: Vec<_> = topics.collect();
        let ids = topics.iter().filter(|topic| topic.error_code == 0).map(|topic| TopicId(topic.topic_id));
        (self.delete(ids, out), Answer::DeleteOffsets(topics))
    }
}

impl Admin {
    fn group_id(&self) -> &str {
        match self {
            Self::Alter(request) => &request.group_id,
            Self::DeleteOffsets(request) => &request.group_id,
            Self::DeleteGroup(id) => id,
        }
    }

    fn validate(&self, cx: &GroupCtx<'_>) -> Result<(), Refusal> {
        if matches!(self, Self::DeleteGroup(_)) {
            return Ok(());
        }
        check_served(cx)?;
        if self.group_id().is_empty() {
            return Err(Refusal::new(ErrorCode::InvalidGroupId, "The group id is invalid."));
        }
        Ok(())
    }

    pub(super) fn blank_answer(&self) -> Answer {
        match self {
            Self::Alter(_) => Answer::Alter(Vec::new()),
            Self::DeleteOffsets(_) => Answer::DeleteOffsets(Vec::new()),
            Self::DeleteGroup(_) => Answer::DeleteGroup,
        }
    }
}

impl Answer {
    /// Completes the response after the state has changed for all partitions except those in `failed`.
    pub fn finish(self, turn: Turn<'_, '_>, failed: &Failures, out: &mut GroupOutcome) -> GroupReply {
        match self {
            Self::Alter(mut responses) => {
                for topic in &mut responses {
                    for partition in &mut topic.partitions {
                        let error = failed.get(&(TopicId(topic.topic_id), partition.partition_index));
                        partition.error_code = error.map_or(partition.error_code, |error| error.code());
                    }
                }
                GroupReply::AlterShareGroupOffsets(AlterShareGroupOffsetsResponse {
                    responses,
                    ..Default::default()
                })
            }
            Self::DeleteOffsets(mut responses) => {
                for topic in &mut responses {
                    let id = TopicId(topic.topic_id);
                    let first = failed.range((id, 0)..=(id, i32::MAX)).next();
                    topic.error_code = first.map_or(topic.error_code, |(_, error)| error.code());
                }
                GroupReply::DeleteShareGroupOffsets(DeleteShareGroupOffsetsResponse {
                    responses,
                    ..Default::default()
                })
            }
            Self::DeleteGroup => {
                // A member may have joined in the meantime.
                let joined = (!turn.group.is_empty()).then_some(ErrorCode::NonEmptyGroup);
                let error = failed.values().next().copied().or(joined);
                if error.is_none() {
                    out.records.extend(records::group_tombstones(turn.id));
                }
                deletion(turn.id, error.unwrap_or_default())
            }
        }
    }

    /// Builds the error response for a request that changed nothing.
    pub fn refuse(self, id: &str, refusal: Refusal) -> GroupReply {
        let error_code = refusal.error.code();
        let error_message = Some(refusal.message.into());
        match self {
            Self::Alter(_) => GroupReply::AlterShareGroupOffsets(AlterShareGroupOffsetsResponse {
                error_code,
                error_message,
                ..Default::default()
            }),
            Self::DeleteOffsets(_) => GroupReply::DeleteShareGroupOffsets(DeleteShareGroupOffsetsResponse {
                error_code,
                error_message,
                ..Default::default()
            }),
            Self::DeleteGroup => deletion(id, refusal.error),
        }
    }
}

fn deletion(id: &str, error: ErrorCode) -> GroupReply {
    GroupReply::DeleteGroup(DeletableGroupResult {
        group_id: wire(id),
        error_code: error.code(),
        ..Default::default()
    })
}
