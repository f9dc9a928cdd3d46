//! A streams group as its records say it, and what is known of it beside them.
//!
//! Invariant: the indexes say what the members say, in whichever order their records come.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use klamm_protocol::messages::streams_group_records::StreamsGroupMemberMetadataValue;
use klamm_protocol::time::MonoMs;

use super::layout::Layout;
use super::reconcile::Progress;
use super::tasks::{Role, Task, Tasks};
use super::topology::Topology;

/// Where Kafka's groups begin: there is an assignment, of nothing, to nobody.
pub(super) const FIRST_EPOCH: i32 = 1;
/// In the place of a topology's epoch.
pub(super) const NOT_VALIDATED: i32 = -1;

/// A streams group.
#[derive(Debug)]
pub struct StreamsGroup {
    /// Rises whenever the target must be computed again.
    pub(super) epoch: i32,
    pub(super) basis: Basis,
    pub(super) topology: Option<Arc<Topology>>,
    /// The group epoch that the target was computed for.
    pub(super) assignment_epoch: i32,
    /// When it was, wall clock, or when the last member went; 0 if that is not known.
    pub(super) assignment_timestamp: i64,
    /// Who is not in it shall have nothing.
    pub(super) targets: BTreeMap<Arc<str>, Tasks>,
    members: BTreeMap<Arc<str>, Member>,
    /// Member ids by instance id.
    static_members: BTreeMap<Arc<str>, Arc<str>>,
    /// Who has a task, or has not given it up yet.
    holders: BTreeMap<Task, Vec<(Arc<str>, Role)>>,
    with_endpoint: BTreeSet<Arc<str>>,
}

/// What a target depends on beside the members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Basis {
    pub metadata_hash: i64,
    /// The topology's epoch while all its topics are as it needs them.
    pub validated_topology_epoch: i32,
    pub configs: BTreeMap<String, String>,
}

/// What a member says of itself; its tags are in order.
pub(super) type Profile = StreamsGroupMemberMetadataValue;

/// One thread of the application.
#[derive(Clone, Debug, Default)]
pub(super) struct Member {
    pub profile: Profile,
    pub progress: Arc<Progress>,
}

/// What a reload forgets, and the going of the last member. Kept beside the group: it begins before the group's first
/// record is applied.
#[derive(Debug, Default)]
pub(in crate::group) struct Soft {
    pub(super) survey: Option<Survey>,
    /// The initial delay is not over.
    pub(super) is_gathering: bool,
    /// The member that has asked all to stop.
    pub(super) shutdown_by: Option<Arc<str>>,
    /// Why internal topics were not created, and until when nobody tries again.
    pub(super) creation_failure: Option<(String, MonoMs)>,
    /// Of the members as they are applied; `None` if it is to be computed.
    pub(super) endpoint_epoch: Option<i32>,
    /// By member id.
    pub(super) restored: BTreeMap<Arc<str>, Restored>,
}

/// The topology beside one version of the cluster's topics.
#[derive(Clone, Debug)]
pub(super) struct Survey {
    pub topics_version: u64,
    pub metadata_hash: i64,
    pub layout: Arc<Layout>,
}

/// How far a member has the state of tasks, and how far their changelogs go: sums of offsets.
#[derive(Debug, Default)]
pub(super) struct Restored {
    pub offsets: BTreeMap<Task, i64>,
    pub end_offsets: BTreeMap<Task, i64>,
}

impl Default for StreamsGroup {
    fn default() -> Self {
        Self {
            epoch: FIRST_EPOCH,
            basis: Basis {
                metadata_hash: 0,
                validated_topology_epoch: NOT_VALIDATED,
                configs: BTreeMap::new(),
            },
            topology: None,
            assignment_epoch: FIRST_EPOCH,
            assignment_timestamp: 0,
            targets: BTreeMap::new(),
            members: BTreeMap::new(),
            static_members: BTreeMap::new(),
            holders: BTreeMap::new(),
            with_endpoint: BTreeSet::new(),
        }
    }
}

impl StreamsGroup {
    pub(super) fn members(&self) -> &BTreeMap<Arc<str>, Member> {
        &self.members
    }

    pub(super) fn static_member(&self, instance_id: &str) -> Option<(&Arc<str>, &Member)> {
        self.members.get_key_value(self.static_members.get(instance_id)?)
    }

    pub(super) fn holders(&self, task: &Task) -> impl Iterator<Item = (&Arc<str>, &Member, Role)> {
        self.holders.get(task).into_iter().flatten().map(|(id, role)| (id, &self.members[id], *role))
    }

    pub(super) fn with_endpoint(&self) -> impl Iterator<Item = (&Arc<str>, &Member)> {
        self.with_endpoint.iter().map(|id| (id, &self.members[id]))
    }

    /// Makes the member if it is not there.
    pub(super) fn change_member(&mut self, id: &str, change: impl FnOnce(&mut Member)) {
        let mut member = self.remove_member(id).unwrap_or_default();
        change(&mut member);
        let id = Arc::<str>::from(id);
        for (task, role) in member.progress.held() {
            self.holders.entry(task.clone()).or_default().push((id.clone(), *role));
        }
        if let Some(instance_id) = member.profile.instance_id.as_deref() {
            self.static_members.insert(instance_id.into(), id.clone());
        }
        if member.profile.user_endpoint.is_some() {
            self.with_endpoint.insert(id.clone());
        }
        self.members.insert(id, member);
    }

    pub(super) fn remove_member(&mut self, id: &str) -> Option<Member> {
        let (id, member) = self.members.remove_entry(id)?;
        for (task, _) in member.progress.held() {
            let Some(holders) = self.holders.get_mut(task) else { continue };
            holders.retain(|(holder, _)| *holder != id);
            if holders.is_empty() {
                self.holders.remove(task);
            }
        }
        if let Some(instance_id) = member.profile.instance_id.as_deref()
            && self.static_members.get(instance_id) == Some(&id)
        {
            self.static_members.remove(instance_id);
        }
        self.with_endpoint.remove(&id);
        Some(member)
    }
}
