//! The classic group protocol: all members join, the group leader computes the assignment, and all members
//! sync.
//!
//! Rebalances are cooperative (KIP-429) with a custom assignor, or if the cooperative assignor is this member's
//! only assignor. Otherwise, they are eager.

use std::collections::BTreeSet;
use std::sync::Arc;

use klamm_protocol::error_code::ErrorCode as Code;
use klamm_protocol::messages::heartbeat::HeartbeatRequest;
use klamm_protocol::messages::join_group::{
    JoinGroupRequest, JoinGroupRequestProtocol, JoinGroupResponse, JoinGroupResponseMember,
};
use klamm_protocol::messages::leave_group::{LeaveGroupRequest, MemberIdentity};
use klamm_protocol::messages::sync_group::{SyncGroupRequest, SyncGroupRequestAssignment, SyncGroupResponse};
use klamm_protocol::time::MonoMs;
use klamm_protocol::wire::WireStr;
use klamm_util::ordered::CollectOrdered;

use super::{Member, Request, Target};
use crate::core::consumer::assignor::{Assignor, MemberSubscription, PartitionCounts};
use crate::core::consumer::embedded;
use crate::core::metadata::View;
use crate::core::timing::Timer;
use crate::error::Error;

const PROTOCOL_TYPE: &str = "consumer";

#[derive(Default)]
pub(super) struct State {
    phase: Phase,
    pub(super) must_rejoin: bool,
    joined_topics: BTreeSet<Arc<str>>,
    /// The generation of the last assignment.
    pub(super) synced_generation: Option<i32>,
    /// If this member is the leader, the topics of all members, with the partition counts that it used for
    /// the assignment.
    pub(super) group_topics: PartitionCounts,
}

#[derive(Default)]
enum Phase {
    /// The member revokes the partitions that it must give up before it joins. Heartbeats continue.
    #[default]
    Preparing,
    /// The member is joining or syncing. If either step fails, it joins again.
    Joining,
    /// The member has joined. The list holds the group's members if this member must compute the assignment.
    Joined(WireStr, Vec<JoinGroupResponseMember>),
    Stable,
}

impl State {
    pub(super) fn is_preparing(&self) -> bool {
        matches!(self.phase, Phase::Preparing)
    }

    pub(super) fn is_joining(&self) -> bool {
        matches!(self.phase, Phase::Joining | Phase::Joined(..))
    }
}

impl Member {
    pub(super) fn poll_classic(&mut self, timer: &mut Timer, view: &View) -> Option<Request> {
        if self.is_leaving {
            return Some(Request::Leave(LeaveGroupRequest {
                group_id: self.group_id(),
                members: vec![MemberIdentity {
                    member_id: self.member_id.clone(),
                    group_instance_id: self.settings.instance_id.clone(),
                    ..Default::default()
                }],
                ..Default::default()
            }));
        }

        let is_settled = self.target.is_none() && self.knows_topics(view);
        match self.classic.phase {
            Phase::Stable if is_settled && self.is_outdated(view) => {
                let is_cooperative = self.settings.custom_assignor.is_some()
                    || self
                        .settings
                        .assignors
                        .iter()
                        .all(|assignor| *assignor == Assignor::CooperativeSticky);
                let kept = self
                    .owned
                    .iter()
                    .filter(|topic_partition| is_cooperative && self.topics.contains(&topic_partition.topic));
                self.target =
                    Some(Target { partitions: kept.cloned().collect_ordered(), is_assignment: false });
                self.classic.phase = Phase::Preparing;
            }
            Phase::Preparing | Phase::Joining if is_settled && !self.needs_user_data() => {
                return Some(self.join());
            }
            Phase::Joined(..) if is_settled => return self.sync(view),
            _ => {}
        }

        self.due_heartbeat(timer).map(Request::Heartbeat)
    }

    pub(super) fn due_heartbeat(&self, timer: &mut Timer) -> Option<HeartbeatRequest> {
        let is_due = self.generation >= 0
            && timer.is_due(self.last_heartbeat_at.plus_ms(self.settings.heartbeat_interval_ms));
        is_due.then(|| HeartbeatRequest {
            group_id: self.group_id(),
            generation_id: self.generation,
            member_id: self.member_id.clone(),
            group_instance_id: self.settings.instance_id.clone(),
        })
    }

    fn is_outdated(&self, view: &View) -> bool {
        let State { must_rejoin, joined_topics, group_topics, .. } = &self.classic;
        *must_rejoin
            || *joined_topics != self.topics
            || group_topics.iter().any(|(topic, count)| view.partition_count(topic) != *count)
    }

    fn join(&mut self) -> Request {
        self.classic.phase = Phase::Joining;
        self.classic.must_rejoin = false;
        self.classic.joined_topics = self.topics.clone();

        let claims = self.assigned.clone().unwrap_or_default();
        let generation = self.classic.synced_generation.unwrap_or(-1);
        let subscription = MemberSubscription {
            topics: self.topics.clone(),
            claimed_partitions: claims,
            generation,
            ..MemberSubscription::default()
        };

        let settings = &self.settings;
        let protocol = |assignor: &Assignor| JoinGroupRequestProtocol {
            name: assignor.name().into(),
            metadata: embedded::encode_subscription(
                *assignor,
                &subscription,
                &self.owned,
                settings.rack.clone(),
            ),
        };

        Request::Join(JoinGroupRequest {
            group_id: self.group_id(),
            session_timeout_ms: settings.session_timeout_ms as i32,
            rebalance_timeout_ms: settings.poll_interval_ms_max as i32,
            member_id: self.member_id.clone(),
            group_instance_id: settings.instance_id.clone(),
            protocol_type: PROTOCOL_TYPE.into(),
            protocols: match &settings.custom_assignor {
                Some(assignor) => vec![self.custom_protocol(&**assignor)],
                None => settings.assignors.iter().map(protocol).collect(),
            },
            reason: None,
        })
    }

    pub(super) fn handle_joined(&mut self, now: MonoMs, response: JoinGroupResponse) -> Result<(), Error> {
        // The coordinator has assigned a member ID, with which the member must join again (KIP-394).
        if response.error_code == Code::MemberIdRequired.code()
            && self.member_id.is_empty()
            && !response.member_id.is_empty()
        {
            self.member_id = response.member_id;
            return Ok(());
        }

        self.check(response.error_code, None)?;
        let is_known = |name: &WireStr| match &self.settings.custom_assignor {
            Some(assignor) => **name == *assignor.name(),
            None => Assignor::from_name(name).is_some(),
        };
        let protocol = response
            .protocol_name
            .filter(is_known)
            .ok_or_else(|| Error::missing_from_response("the group's assignor"))?;

        let topics =
            response.members.iter().flat_map(|member| embedded::decode_topics(member.metadata.clone()));
        self.classic.group_topics = topics.map(|topic| (topic, 0)).collect_ordered();

        // A static leader that rejoins watches the group's topics, but leaves the assignment unchanged
        // (KIP-814).
        let members = if response.skip_assignment { Vec::new() } else { response.members };
        self.classic.phase = Phase::Joined(protocol, members);
        self.member_id = response.member_id;
        // A running session is not renewed, because the response may be old.
        if self.generation < 0 {
            self.last_heartbeat_at = now;
        }
        self.generation = response.generation_id;
        self.classic.must_rejoin = false;
        Ok(())
    }

    fn sync(&mut self, view: &View) -> Option<Request> {
        let Phase::Joined(protocol, members) = std::mem::replace(&mut self.classic.phase, Phase::Joining)
        else {
            return None;
        };
        for (topic, count) in &mut self.classic.group_topics {
            *count = view.partition_count(topic);
        }
        let counts = &self.classic.group_topics;
        let assignments = match &self.settings.custom_assignor {
            Some(assignor) => super::custom::assign(&**assignor, members, counts),
            None => assign(Assignor::from_name(&protocol)?, members, counts),
        };
        Some(Request::Sync(SyncGroupRequest {
            group_id: self.group_id(),
            generation_id: self.generation,
            member_id: self.member_id.clone(),
            group_instance_id: self.settings.instance_id.clone(),
            protocol_type: Some(PROTOCOL_TYPE.into()),
            protocol_name: Some(protocol),
            assignments,
        }))
    }

    pub(super) fn handle_synced(&mut self, response: SyncGroupResponse) -> Result<(), Error> {
        self.check(response.error_code, None)?;
        let (mut partitions, user_data) =
            embedded::decode_assignment(response.assignment).ok_or_else(|| {
                Error::Invalid("the group leader sent an assignment that cannot be decoded".to_owned())
            })?;
        partitions.retain(|topic_partition| self.topics.contains(&topic_partition.topic));
        // The partitions that this member gives up are only reassigned in the next round, so it must rejoin.
        self.classic.must_rejoin |= !self.owned.is_subset(&partitions);
        self.classic.phase = Phase::Stable;
        self.custom.handle_synced(user_data);
        self.classic.synced_generation = Some(self.generation);
        self.assigned = None;
        self.set_assignment(partitions);
        Ok(())
    }

    pub(super) fn handle_heartbeat(&mut self, code: i16) -> Result<(), Error> {
        let is_rebalancing = code == Code::RebalanceInProgress.code();
        self.classic.must_rejoin |= is_rebalancing;
        if is_rebalancing { Ok(()) } else { self.check(code, None) }
    }
}

/// Computes the group's assignment with one of Kafka's assignors.
fn assign(
    assignor: Assignor,
    members: Vec<JoinGroupResponseMember>,
    counts: &PartitionCounts,
) -> Vec<SyncGroupRequestAssignment> {
    let members = members.into_iter().map(|member| MemberSubscription {
        member_id: member.member_id.to_string(),
        instance_id: member.group_instance_id.as_ref().map(String::from),
        ..embedded::decode_subscription(assignor, member.metadata)
    });
    let mut members: Vec<_> = members.collect();
    let member_partitions = assignor.assign(&mut members, counts);
    let assignments =
        members.into_iter().zip(member_partitions).map(|(member, partitions)| SyncGroupRequestAssignment {
            member_id: member.member_id.into(),
            assignment: embedded::encode_assignment(&partitions, None),
        });
    assignments.collect()
}
