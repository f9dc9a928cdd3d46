//! Computes the target assignment of a streams group by running the assignor, and writes the changes.
//!
//! A member that never had a task has no target record, so that a large number of idle members cannot
//! overflow a batch.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::super::settings::StreamsGroupSettings;
use super::super::{GroupCoordinator, GroupCtx, GroupOutcome};
use super::assignor::{self, Worker};
use super::group::{Profile, Soft, StreamsGroup};
use super::layout::Layout;
use super::tasks::{Task, Tasks, of_subtopology};
use super::topology::Topology;
use super::{configs, existing, records};

/// A group together with all the inputs that determine its tasks.
pub(super) struct Plan<'a, 'c> {
    pub cx: &'a GroupCtx<'c>,
    pub id: &'a Arc<str>,
    pub group: &'a StreamsGroup,
    pub configs: &'a StreamsGroupSettings,
    pub topology: &'a Topology,
    pub layout: &'a Layout,
}

/// A member's id, metadata and previous target assignment.
pub(super) type Entrant<'a> = (&'a Arc<str>, &'a Profile, Option<&'a Tasks>);

impl<'a> Plan<'a, '_> {
    pub fn entrants(&self) -> impl Iterator<Item = Entrant<'a>> {
        let group = self.group;
        group.members().iter().map(|(id, member)| (id, &member.profile, group.targets.get(id)))
    }

    /// Computes and writes the target assignment for `epoch`, and returns it in the order of `members`.
    pub fn assign(
        &self,
        epoch: i32,
        entrants: &[Entrant<'_>],
        soft: &Soft,
        out: &mut GroupOutcome,
    ) -> Vec<Tasks> {
        let workers = entrants.iter().map(|&(id, profile, had)| {
            let value = |key: &String| {
                profile.client_tags.iter().find(|tag| *tag.key == **key).map(|tag| &*tag.value)
            };
            let tags = self.configs.rack_tags.iter().map(value).collect();
            let restored = soft.restored.get(id).map(|restored| &restored.offsets);
            Worker { process_id: &profile.process_id, tags, had, restored }
        });
        let targets = assignor::assign(&workers.collect::<Vec<_>>(), &self.tasks());
        for ((id, _, had), target) in entrants.iter().zip(&targets) {
            if had.unwrap_or(&Tasks::new()) != target {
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
            let has_state =
                self.topology.subtopology(id).is_some_and(|part| !part.state_changelog_topics.is_empty());
            let standby_count = if has_state { self.configs.standby_count } else { 0 };
            tasks.extend(of_subtopology(id, 0..*count).map(|task| (task, standby_count)));
        }
        tasks
    }
}

impl GroupCoordinator {
    /// Computes the first assignment for the members that have joined so far. If topics have changed since
    /// the last heartbeat, this is left to the next heartbeat.
    pub(super) fn end_initial_delay(&mut self, cx: &GroupCtx<'_>, id: &Arc<str>, out: &mut GroupOutcome) {
        let Some(soft) = self.streams_soft.get_mut(id) else { return };
        soft.is_gathering = false;
        if let Ok(group) = existing(&self.groups, id)
            && let (Some(topology), Some(survey)) = (&group.topology, &soft.survey)
            && survey.topics_version == self.topics.version()
            && group.epoch > group.assignment_epoch
        {
            let plan =
                Plan { cx, id, group, configs: &configs::of(cx, id), topology, layout: &survey.layout };
            if configs::of_assignment(plan.configs) == group.basis.configs {
                plan.assign(group.epoch, &plan.entrants().collect::<Vec<_>>(), soft, out);
            }
        }
    }
}
