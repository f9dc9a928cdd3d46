//! Computes the target assignment of a streams group by running the assignor, and writes the changes.
//!
//! A member that never had a task has no target record, so that a large number of idle members cannot
//! overflow a batch.

use std::collections::BTreeMap;
use std::sync::Arc;

use klamm_assignment::assignor::{self, MemberSpec};

use super::super::settings::StreamsGroupSettings;
use super::super::{GroupCoordinator, GroupCtx, GroupOutcome};
use super::group::{Profile, SoftState, StreamsGroup};
use super::layout::Layout;
use super::tasks::{Task, Tasks, subtopology_tasks};
use super::topology::Topology;
use super::{configs, records, require_group};

/// A group together with all the inputs that determine its tasks.
pub(super) struct AssignmentContext<'a, 'c> {
    pub cx: &'a GroupCtx<'c>,
    pub id: &'a Arc<str>,
    pub group: &'a StreamsGroup,
    pub configs: &'a StreamsGroupSettings,
    pub topology: &'a Topology,
    pub layout: &'a Layout,
}

/// A member's id, metadata and previous target assignment.
pub(super) type AssignorMember<'a> = (&'a Arc<str>, &'a Profile, Option<&'a Tasks>);

impl<'a> AssignmentContext<'a, '_> {
    pub fn members(&self) -> impl Iterator<Item = AssignorMember<'a>> {
        let group = self.group;
        group.members().iter().map(|(id, member)| (id, &member.profile, group.targets.get(id)))
    }

    /// Computes and writes the target assignment for `epoch`, and returns it in the order of `members`.
    pub fn assign(
        &self,
        epoch: i32,
        members: &[AssignorMember<'_>],
        soft: &SoftState,
        out: &mut GroupOutcome,
    ) -> Vec<Tasks> {
        let specs = members.iter().map(|&(id, profile, previous)| {
            let value = |key: &String| {
                profile.client_tags.iter().find(|tag| *tag.key == **key).map(|tag| &*tag.value)
            };
            let tags = self.configs.rack_tags.iter().map(value).collect();
            let task_offsets = soft.task_offsets.get(id).map(|task_offsets| &task_offsets.offsets);
            MemberSpec { process_id: &profile.process_id, tags, previous, task_offsets }
        });
        let targets = assignor::assign(&specs.collect::<Vec<_>>(), &self.tasks());
        for ((id, _, previous), target) in members.iter().zip(&targets) {
            if previous.unwrap_or(&Tasks::new()) != target {
                out.write(records::target(self.id, id, Some(target)));
            }
        }
        out.write(records::target_epoch(self.id, epoch, self.cx.wall.0));
        targets
    }

    /// Returns every task with its number of standby replicas.
    fn tasks(&self) -> BTreeMap<Task, usize> {
        let mut tasks = BTreeMap::new();
        for (id, count) in &self.layout.task_counts {
            let has_state = self
                .topology
                .subtopology(id)
                .is_some_and(|subtopology| !subtopology.state_changelog_topics.is_empty());
            let standby_count = if has_state { self.configs.standby_count } else { 0 };
            tasks.extend(subtopology_tasks(id, 0..*count).map(|task| (task, standby_count)));
        }
        tasks
    }
}

impl GroupCoordinator {
    /// Computes the first assignment for the members that have joined so far. If topics have changed since
    /// the last heartbeat, this is left to the next heartbeat.
    pub(super) fn end_initial_delay(&mut self, cx: &GroupCtx<'_>, id: &Arc<str>, out: &mut GroupOutcome) {
        let Some(soft) = self.streams_soft.get_mut(id) else { return };
        soft.is_in_initial_delay = false;
        if let Ok(group) = require_group(&self.groups, id)
            && let (Some(topology), Some(cached_layout)) = (&group.topology, &soft.cached_layout)
            && cached_layout.topics_version == self.topics.version()
            && group.epoch > group.assignment_epoch
        {
            let context = AssignmentContext {
                cx,
                id,
                group,
                configs: &configs::for_group(cx, id),
                topology,
                layout: &cached_layout.layout,
            };
            if configs::assignment_configs(context.configs) == group.inputs.configs {
                context.assign(group.epoch, &context.members().collect::<Vec<_>>(), soft, out);
            }
        }
    }
}
