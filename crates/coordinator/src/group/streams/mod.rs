//! Streams groups (KIP-1071), in which the coordinator assigns the tasks of a Kafka Streams application.
//!
//! The first member supplies the application's `topology`. Combined with the cluster's topics, it yields a
//! `layout`: the number of tasks and the internal topics that they need. Once all topics exist, the
//! `assignor` computes a `target` assignment, and each member converges on its part through its own
//! `heartbeat`s (`reconcile`).
//!
//! This module deliberately does not:
//! - authorize requests;
//! - create topics (it returns them to the handler, which knows the member's permissions);
//! - update a group's topology, which Kafka 4.4 does not do either.
//!
//! Invariants: a task is active on at most one member, and no two members of the same process have the same
//! task.

mod configs;
mod describe;
mod endpoints;
mod fence;
mod group;
mod heartbeat;
mod layout;
mod reconcile;
mod records;
mod replay;
mod request;
mod status;
mod status_code;
mod target;
mod tasks;
mod topology;

use std::collections::BTreeMap;
use std::sync::Arc;

use klamm_cluster::controller::NewTopic;
use klamm_cluster::features::STREAMS_VERSION;
use klamm_cluster::image::MetadataImage;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::messages::streams_group_heartbeat::StreamsGroupHeartbeatResponse;

pub(super) use self::group::SoftState;
pub use self::group::StreamsGroup;
pub use self::request::topology_topic_names;

use super::offsets::{Committer, EPOCH_COMMIT_VERSION_MIN, Expiration};
use super::rejection::Rejection;
use super::settings::GroupSettings;
use super::{Group, GroupCtx, GroupOutcome, GroupTimer};
use tasks::Task;

/// The result of a StreamsGroupHeartbeat.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct StreamsHeartbeat {
    /// The response for the member.
    pub response: StreamsGroupHeartbeatResponse,
    /// The internal topics to create, if the member is authorized to create them.
    pub missing_topics: Vec<NewTopic>,
}

/// A timer of a streams group.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum StreamsTimer {
    /// The deadline for the member's next heartbeat.
    Session(Arc<str>),
    /// The deadline for the member to revoke its tasks.
    Rebalance(Arc<str>),
    /// The end of the delay during which a previously empty group waits for more members.
    InitialDelay,
}

/// Returns whether streams groups are enabled both on this broker and in the cluster.
#[must_use]
pub fn is_enabled(settings: &GroupSettings, image: &MetadataImage) -> bool {
    settings.serves_streams_groups && image.feature_level(STREAMS_VERSION) >= 1
}

impl StreamsGroup {
    pub(super) fn is_empty(&self) -> bool {
        self.members().is_empty()
    }

    pub(super) fn state_name(&self) -> &'static str {
        if self.is_empty() {
            "Empty"
        } else if self
            .topology
            .as_ref()
            .is_none_or(|topology| topology.epoch() != self.inputs.validated_topology_epoch)
        {
            "NotReady"
        } else if self.epoch > self.assignment_epoch {
            "Assigning"
        } else if self.members().values().all(|member| member.current.is_reconciled_to(self.assignment_epoch))
        {
            "Stable"
        } else {
            "Reconciling"
        }
    }

    pub(super) fn validate_delete(&self) -> Result<(), ErrorCode> {
        if self.is_empty() { Ok(()) } else { Err(ErrorCode::NonEmptyGroup) }
    }

    /// Writes the tombstones of an empty group.
    pub(super) fn write_tombstones(&self, id: &str, out: &mut GroupOutcome) {
        out.records.extend(records::group_tombstones(id));
    }

    /// Checks whether `committer` may commit offsets for these partitions.
    pub(super) fn validate_commit<'a>(
        &self,
        committer: &Committer<'_>,
        mut partitions: impl Iterator<Item = (&'a str, i32)>,
    ) -> Result<(), ErrorCode> {
        if committer.needs_no_member(self.is_empty()) {
            return Ok(());
        }
        let progress = &self.members().get(committer.member_id).ok_or(ErrorCode::UnknownMemberId)?.current;
        if !committer.is_transactional && committer.version < EPOCH_COMMIT_VERSION_MIN {
            return Err(ErrorCode::UnsupportedVersion);
        }
        // A commit that was in flight when the epoch was bumped is valid for the tasks that the member kept.
        let still_owns = |(topic, partition)| {
            let reader = self.topology.as_ref().and_then(|topology| topology.reading_subtopology(topic));
            let since =
                reader.and_then(|id| progress.active_since.get(&Task { subtopology: id.clone(), partition }));
            since.is_some_and(|epoch| committer.generation >= *epoch)
        };
        let has_older_epoch = committer.generation < progress.epoch;
        if committer.generation == progress.epoch || has_older_epoch && partitions.all(still_owns) {
            Ok(())
        } else {
            Err(ErrorCode::StaleMemberEpoch)
        }
    }

    /// Checks whether a member may fetch offsets. A request that names no member is always allowed.
    pub(super) fn validate_fetch(&self, member_id: Option<&str>, epoch: i32) -> Result<(), ErrorCode> {
        if member_id.is_none() && epoch < 0 {
            return Ok(());
        }
        let member = member_id.and_then(|id| self.members().get(id)).ok_or(ErrorCode::UnknownMemberId)?;
        if member.current.epoch == epoch { Ok(()) } else { Err(ErrorCode::StaleMemberEpoch) }
    }

    /// Returns the expiration rule for offsets of unsubscribed topics.
    pub(super) fn expiration(&self) -> Expiration {
        if self.is_empty() {
            Expiration::SinceEmpty(self.assignment_timestamp)
        } else {
            Expiration::SinceCommit
        }
    }

    /// Returns whether the topology reads `topic`. The topology of an empty group does not prevent offsets
    /// from expiring (KAFKA-19372).
    pub(super) fn is_subscribed_to(&self, topic: &str) -> bool {
        !self.is_empty()
            && self.topology.as_ref().is_some_and(|topology| topology.reading_subtopology(topic).is_some())
    }
}

fn require_group<'a>(groups: &'a BTreeMap<Arc<str>, Group>, id: &str) -> Result<&'a StreamsGroup, Rejection> {
    match groups.get(id) {
        Some(Group::Streams(group)) => Ok(group),
        Some(_) => {
            Err(Rejection::new(ErrorCode::GroupIdNotFound, format!("Group {id} is not a streams group.")))
        }
        None => Err(Rejection::group_not_found(id)),
    }
}

fn set_timer(cx: &GroupCtx<'_>, id: &Arc<str>, timer: StreamsTimer, in_ms: i32, out: &mut GroupOutcome) {
    out.set_timer(GroupTimer::Streams(id.clone(), timer), cx.mono.plus_ms(u64::try_from(in_ms).unwrap_or(0)));
}
