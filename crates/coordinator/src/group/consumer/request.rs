//! The interpretation of a ConsumerGroupHeartbeat request: validation, the epoch check, and the resulting
//! changes to the member.

use std::collections::BTreeSet;
use std::sync::Arc;

use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::TopicId;
use klamm_protocol::messages::consumer_group_heartbeat::{
    ConsumerGroupHeartbeatRequest, RequestTopicPartitions,
};
use klamm_util::ordered::CollectOrdered;

use super::super::{Client, GroupCtx};
use super::Rejection;
use super::member::{LEAVE_EPOCH, Member, Partitions, STATIC_LEAVE_EPOCH};

/// The first version in which the member generates its own ID.
const MEMBER_ID_VERSION_MIN: i16 = 1;
/// The value of a timeout that the request does not set.
pub(super) const NO_TIMEOUT: i32 = -1;

/// Performs the checks that do not depend on the group's state.
pub(super) fn validate(
    cx: &GroupCtx<'_>,
    request: &ConsumerGroupHeartbeatRequest,
    version: i16,
) -> Result<(), Rejection> {
    if !cx.settings.serves_consumer_groups {
        return Err(Rejection::unsupported_version());
    }

    let reject = |message: &str| Err(Rejection::new(ErrorCode::InvalidRequest, message));
    let is_blank = |text: Option<&str>| text.is_some_and(|text| text.trim().is_empty());
    let needs_member_id =
        version >= MEMBER_ID_VERSION_MIN || request.member_epoch > 0 || request.member_epoch == LEAVE_EPOCH;
    if needs_member_id && is_blank(Some(&*request.member_id)) {
        return reject("MemberId can't be empty.");
    }
    if is_blank(Some(&*request.group_id)) {
        return reject("GroupId can't be empty.");
    }
    if is_blank(request.instance_id.as_deref()) {
        return reject("InstanceId can't be empty.");
    }
    if is_blank(request.rack_id.as_deref()) {
        return reject("RackId can't be empty.");
    }

    if request.member_epoch == 0 {
        if request.rebalance_timeout_ms == NO_TIMEOUT {
            return reject("RebalanceTimeoutMs must be provided in first request.");
        }
        if request.topic_partitions.as_ref().is_none_or(|owned| !owned.is_empty()) {
            return reject("TopicPartitions must be empty when (re-)joining.");
        }
        if request.subscribed_topic_names.is_none() && request.subscribed_topic_regex.is_none() {
            return reject(
                "Either SubscribedTopicNames or SubscribedTopicRegex must be non-null when (re-)joining.",
            );
        }
    } else if request.member_epoch == STATIC_LEAVE_EPOCH {
        if request.instance_id.is_none() {
            return reject("InstanceId can't be null.");
        }
    } else if request.member_epoch < STATIC_LEAVE_EPOCH {
        return reject("MemberEpoch is invalid.");
    }

    let supported = &cx.settings.consumer.assignors;
    match request.server_assignor.as_deref() {
        Some(assignor) if !supported.iter().any(|name| name == assignor) => {
            let message = format!(
                "ServerAssignor {assignor} is not supported. Supported assignors: {}.",
                supported.join(", ")
            );
            Err(Rejection::new(ErrorCode::UnsupportedAssignor, message))
        }
        _ => Ok(()),
    }
}

/// Checks that the request has the member's current epoch. The previous epoch is also accepted, because the
/// response that bumped it may have been lost.
pub(super) fn check_epoch(member: &Member, request: &ConsumerGroupHeartbeatRequest) -> Result<(), Rejection> {
    let received = request.member_epoch;
    let current = member.member_epoch;
    if received == 0 || received == current {
        return Ok(());
    }
    let owned = request.topic_partitions.as_deref();
    if received < current
        && received == member.previous_member_epoch
        && owns_only_assigned(owned, &member.assigned)
    {
        return Ok(());
    }
    Err(Rejection::fenced_epoch("consumer", received, current))
}

/// Returns whether `owned` is a subset of `assigned`. A member that did not report its partitions may own
/// more.
fn owns_only_assigned(owned: Option<&[RequestTopicPartitions]>, assigned: &Partitions) -> bool {
    owned.is_some_and(|owned| {
        owned.iter().all(|topic| {
            let topic_partitions = assigned.get(&TopicId(topic.topic_id));
            topic_partitions.is_some_and(|topic_partitions| {
                topic.partitions.iter().all(|partition| topic_partitions.contains_key(partition))
            })
        })
    })
}

/// Returns the member as updated by the request, with its assignment unchanged.
pub(super) fn updated_member(
    old: &Member,
    request: &ConsumerGroupHeartbeatRequest,
    client: &Client,
) -> Member {
    let mut member = old.clone();
    if request.member_epoch == 0 {
        // A static member's previous process may have had a rack.
        member.rack_id = None;
    }

    let replace = |old: &mut Option<Arc<str>>, new: Option<&str>| {
        if new.is_some() && old.as_deref() != new {
            *old = new.map(Arc::from);
        }
    };
    replace(&mut member.instance_id, request.instance_id.as_deref());
    replace(&mut member.rack_id, request.rack_id.as_deref());
    replace(&mut member.assignor, request.server_assignor.as_deref());
    replace(&mut member.regex, request.subscribed_topic_regex.as_deref());

    if request.rebalance_timeout_ms != NO_TIMEOUT {
        member.rebalance_timeout_ms = request.rebalance_timeout_ms;
    }
    if let Some(names) = &request.subscribed_topic_names {
        let names: BTreeSet<Arc<str>> = names.iter().map(|name| Arc::from(&**name)).collect_ordered();
        if names != *member.subscribed {
            member.subscribed = Arc::new(names);
        }
    }

    member.set_client(client);
    member.classic = None;
    member
}
