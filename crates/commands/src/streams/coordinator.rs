//! The requests to a group's coordinator that `Admin` does not have: reading a topology, and removing members.

use std::collections::BTreeSet;

use anyhow::{Context, Result, anyhow};
use klamm_client::admin::{Broker, GroupDescription};
use klamm_client::wire::Connection;
use klamm_client::{Admin, Properties};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::messages::leave_group::{LeaveGroupRequest, MemberIdentity};
use klamm_protocol::messages::streams_group_describe::StreamsGroupDescribeRequest;
use klamm_protocol::messages::streams_group_heartbeat::StreamsGroupHeartbeatRequest;

use super::ownership::GroupTopics;

/// The first version that can remove static members. It needs Kafka 2.4.
const LEAVE_GROUP_VERSION: i16 = 3;
/// The version of both streams requests that every broker with streams groups has.
const STREAMS_VERSION: i16 = 0;
/// The member epoch with which a member leaves for good.
const LEAVE_EPOCH: i32 = -1;

/// A connection to the coordinator of one group.
pub(super) struct Coordinator {
    connection: Connection,
    group_id: String,
}

pub(super) fn is_streams_group(group: &GroupDescription) -> bool {
    group.group_type == "streams"
}

impl Coordinator {
    pub(super) async fn connect(admin: &Admin, properties: &Properties, group_id: &str) -> Result<Self> {
        let Broker { host, port, .. } = admin.group_coordinator(group_id).await?;
        let address = if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
        let connection = Connection::open(properties.clone().set("bootstrap.servers", address)).await?;
        Ok(Self { connection, group_id: group_id.to_owned() })
    }

    /// Returns the topics in the topology of a streams group.
    pub(super) async fn topology(&self) -> Result<GroupTopics> {
        let request = StreamsGroupDescribeRequest {
            group_ids: vec![self.group_id.clone().into()],
            ..Default::default()
        };
        let response = self.connection.call(&request, STREAMS_VERSION).await?;
        let group = response.groups.into_iter().next().context("the coordinator's response is empty")?;
        self.check("read the topology", group.error_code)?;
        let Some(subtopologies) = group.topology.and_then(|topology| topology.subtopologies) else {
            return Ok(GroupTopics::default());
        };

        let mut read = BTreeSet::new();
        let mut internal = BTreeSet::new();
        for subtopology in &subtopologies {
            read.extend(subtopology.source_topics.iter().map(String::from));
            let topics =
                subtopology.state_changelog_topics.iter().chain(&subtopology.repartition_source_topics);
            internal.extend(topics.map(|topic| topic.name.to_string()));
        }

        // An input topic can serve as the changelog of its table.
        internal.retain(|topic| !read.contains(topic));
        Ok(GroupTopics { read, internal: Some(internal) })
    }

    pub(super) async fn remove_members(&self, group: &GroupDescription) -> Result<()> {
        for member in &group.members {
            let group_id = self.group_id.clone().into();
            let member_id = member.member_id.clone().into();
            let instance_id = member.instance_id.clone().map(Into::into);

            let code = if is_streams_group(group) {
                let request = StreamsGroupHeartbeatRequest {
                    group_id,
                    member_id,
                    instance_id,
                    member_epoch: LEAVE_EPOCH,
                    ..Default::default()
                };
                self.connection.call(&request, STREAMS_VERSION).await?.error_code
            } else {
                let members =
                    vec![MemberIdentity { member_id, group_instance_id: instance_id, reason: None }];
                let request = LeaveGroupRequest { group_id, members, ..Default::default() };
                let response = self.connection.call(&request, LEAVE_GROUP_VERSION).await?;
                response.members.first().map_or(response.error_code, |member| member.error_code)
            };

            // The member's session may have expired in the meantime.
            if code != ErrorCode::UnknownMemberId.code() {
                self.check("remove a member", code)?;
            }
        }
        Ok(())
    }

    fn check(&self, action: &str, code: i16) -> Result<()> {
        ErrorCode::check(code)
            .map_err(|error| anyhow!("cannot {action} of group {}: {}", self.group_id, error.name()))
    }
}
