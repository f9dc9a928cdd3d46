//! The `sticky` assignor, which keeps tasks where their state is, as far as an even load allows.
//!
//! An active task goes to its previous owner, or else to a member with a copy of its state, or else to the
//! least loaded process. Standby tasks follow the same order, but above all prefer a process whose tags
//! differ from those of the task's other holders.
//!
//! These invariants hold regardless of the previous assignment:
//! - Every task is active on exactly one member, and the members' active task counts differ by at most one.
//! - A stateful task has the configured number of standbys, limited by the number of other processes, and
//!   each is on a different process.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use klamm_protocol::ordered::CollectOrdered;

use crate::task::{Role, Task, Tasks};

/// The assignor name that StreamsGroupDescribe reports.
pub const NAME: &str = "sticky";
/// How many of the least loaded processes are searched for one with different tags. This bounds the work per
/// standby.
const COMPARED_MAX: usize = 256;

/// The assignor's view of a member.
pub struct MemberSpec<'a> {
    /// Identifies the member's process. The members of a process share its local state.
    pub process_id: &'a str,
    /// The member's value for each tag that the group spreads standbys over.
    pub tags: Vec<Option<&'a str>>,
    /// The member's current target assignment.
    pub previous: Option<&'a Tasks>,
    /// The offset up to which the member has each task's state on disk.
    pub task_offsets: Option<&'a BTreeMap<Task, i64>>,
}

/// Returns the target assignment of each of `members`, in the same order. `tasks` gives the desired number of
/// standbys for each task.
#[must_use]
pub fn assign(members: &[MemberSpec<'_>], tasks: &BTreeMap<Task, usize>) -> Vec<Tasks> {
    if members.is_empty() {
        return Vec::new();
    }
    let mut builder = AssignmentBuilder::new(members);
    let mut slots = slots(members, tasks, builder.processes.len());
    builder.assign_active(&mut slots);
    builder.assign_standbys(&mut slots);
    builder.assignments
}

/// A task while it is being assigned.
struct TaskSlot<'a> {
    task: &'a Task,
    holders_wanted: usize,
    /// The members that have the task's state, best first, with their previous role.
    claims: Vec<(Role, Reverse<i64>, usize)>,
    /// The members that the task is assigned to. The first has the active task.
    holders: Vec<usize>,
}

fn slots<'a>(
    members: &[MemberSpec<'_>],
    tasks: &'a BTreeMap<Task, usize>,
    process_count: usize,
) -> Vec<TaskSlot<'a>> {
    let mut claims = BTreeMap::<&Task, Vec<_>>::new();
    for (index, member) in members.iter().enumerate() {
        let previous = member.previous.into_iter().flatten().map(|(task, role)| (task, *role));
        // State that is only on disk ranks below state that is kept up to date.
        let on_disk = member.task_offsets.into_iter().flatten().map(|(task, _)| (task, Role::Warmup));
        for (task, role) in previous.chain(on_disk) {
            let offset = member.task_offsets.and_then(|offsets| offsets.get(task)).copied().unwrap_or(0);
            claims.entry(task).or_default().push((role, Reverse(offset), index));
        }
    }
    let slot = |(task, standby_count): (&'a Task, &usize)| {
        let mut claims = claims.remove(task).unwrap_or_default();
        claims.sort_unstable();
        TaskSlot {
            task,
            holders_wanted: standby_count.saturating_add(1).min(process_count),
            claims,
            holders: Vec::new(),
        }
    };
    tasks.iter().map(slot).collect()
}

#[derive(Default)]
struct Process {
    task_count: usize,
    /// The process's members, ordered by their task count.
    members: BTreeSet<(usize, usize)>,
}

impl Process {
    /// Returns the number of tasks per member, in fixed point.
    fn load(&self) -> u64 {
        ((self.task_count as u64) << 32) / self.members.len() as u64
    }
}

struct AssignmentBuilder<'a> {
    members: &'a [MemberSpec<'a>],
    assignments: Vec<Tasks>,
    process_by_member: Vec<usize>,
    processes: Vec<Process>,
    by_load: BTreeSet<(u64, usize)>,
    /// The number of tasks that every member may have.
    quota: usize,
    /// How many members may still get one task more than the quota.
    extra_count: usize,
}

impl<'a> AssignmentBuilder<'a> {
    fn new(members: &'a [MemberSpec<'a>]) -> Self {
        let mut process_indexes = BTreeMap::new();
        let mut processes = Vec::new();
        let mut process_by_member = Vec::new();
        for (index, member) in members.iter().enumerate() {
            let process_index = *process_indexes.entry(member.process_id).or_insert(processes.len());
            processes.resize_with(process_indexes.len(), Process::default);
            processes[process_index].members.insert((0, index));
            process_by_member.push(process_index);
        }
        let by_load = (0..processes.len()).map(|process_index| (0, process_index)).collect_ordered();
        let assignments = vec![Tasks::new(); members.len()];
        Self { members, assignments, process_by_member, processes, by_load, quota: 0, extra_count: 0 }
    }

    fn assign_active(&mut self, slots: &mut [TaskSlot<'_>]) {
        self.set_quota(slots.len());
        // A member over its quota keeps some tasks of each subtopology, because subtopologies differ in their
        // workload.
        slots.sort_by_key(|slot| slot.task.partition);
        for rank in [Role::Active, Role::Standby, Role::Warmup] {
            for slot in slots.iter_mut().filter(|slot| slot.holders.is_empty()) {
                let claim =
                    slot.claims.iter().find(|(role, _, member)| *role == rank && self.has_capacity(*member));
                if let Some(&(.., member)) = claim {
                    self.assign_task(slot, member);
                }
            }
        }
        slots.sort_by_key(|slot| slot.task);
        for slot in slots.iter_mut().filter(|slot| slot.holders.is_empty()) {
            let member = self
                .colocated_with_state(slot)
                .chain(self.least_loaded())
                .find(|member| self.has_capacity(*member));
            self.assign_task(slot, member.expect("the quotas add up to the number of tasks"));
        }
    }

    fn assign_standbys(&mut self, slots: &mut [TaskSlot<'_>]) {
        self.set_quota(slots.iter().map(|slot| slot.holders_wanted).sum());
        for slot in slots.iter_mut() {
            while let Some(best) = self.best_standby(slot) {
                let mut claims = slot.claims.iter().map(|(.., member)| *member);
                let Some(member) = claims.find(|&member| {
                    self.has_capacity(member)
                        && self.is_on_other_process(slot, member)
                        && self.tag_conflicts(slot, member) <= self.tag_conflicts(slot, best)
                }) else {
                    break;
                };
                self.assign_task(slot, member);
            }
        }
        // Exceed the quota if necessary, because a standby matters more than an even load (KAFKA-20899).
        for slot in slots {
            while let Some(member) = self.best_standby(slot) {
                self.assign_task(slot, member);
            }
        }
    }

    /// Returns the best member for the task's next standby if no member has its state, or `None` if the task
    /// has all of its standbys.
    fn best_standby(&self, slot: &TaskSlot<'_>) -> Option<usize> {
        if slot.holders.len() >= slot.holders_wanted {
            return None;
        }
        let candidates = || {
            self.least_loaded().filter(|member| self.is_on_other_process(slot, *member)).take(COMPARED_MAX)
        };
        let conflicts = |member: &usize| self.tag_conflicts(slot, *member);
        candidates().find(|member| conflicts(member) == 0).or_else(|| candidates().min_by_key(conflicts))
    }

    fn is_on_other_process(&self, slot: &TaskSlot<'_>, member: usize) -> bool {
        slot.holders.iter().all(|holder| self.process_by_member[*holder] != self.process_by_member[member])
    }

    /// Counts how often one of the member's tags is not known to differ from that of a holder of the task.
    fn tag_conflicts(&self, slot: &TaskSlot<'_>, member: usize) -> usize {
        let pairs = slot
            .holders
            .iter()
            .flat_map(|holder| self.members[*holder].tags.iter().zip(&self.members[member].tags));
        pairs.filter(|(holder_tag, member_tag)| member_tag.is_none() || holder_tag == member_tag).count()
    }

    /// Returns one member of each process that has the task's state. The members of a process share a disk.
    fn colocated_with_state(&self, slot: &TaskSlot<'_>) -> impl Iterator<Item = usize> {
        slot.claims
            .iter()
            .filter_map(|(.., member)| self.least_loaded_member_of(self.process_by_member[*member]))
    }

    /// Returns one member of each process, starting with the least loaded process.
    fn least_loaded(&self) -> impl Iterator<Item = usize> {
        self.by_load.iter().filter_map(|(_, process_index)| self.least_loaded_member_of(*process_index))
    }

    fn least_loaded_member_of(&self, process_index: usize) -> Option<usize> {
        self.processes[process_index].members.first().map(|(_, member)| *member)
    }

    fn set_quota(&mut self, total: usize) {
        self.quota = total / self.assignments.len();
        let above_count = self.assignments.iter().filter(|assignment| assignment.len() > self.quota).count();
        self.extra_count = (total % self.assignments.len()).saturating_sub(above_count);
    }

    fn has_capacity(&self, member: usize) -> bool {
        self.assignments[member].len() < self.quota + usize::from(self.extra_count > 0)
    }

    fn assign_task(&mut self, slot: &mut TaskSlot<'_>, member: usize) {
        let count = self.assignments[member].len();
        let process_index = self.process_by_member[member];
        let role = if slot.holders.is_empty() { Role::Active } else { Role::Standby };
        self.assignments[member].insert((slot.task.clone(), role));
        slot.holders.push(member);
        self.extra_count = self.extra_count.saturating_sub(usize::from(count >= self.quota));
        let process = &mut self.processes[process_index];
        self.by_load.remove(&(process.load(), process_index));
        process.members.remove(&(count, member));
        process.members.insert((count + 1, member));
        process.task_count += 1;
        self.by_load.insert((process.load(), process_index));
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn task(partition: i32) -> Task {
        Task { subtopology: "0".into(), partition }
    }

    fn tasks(count: i32, standby_count: usize) -> BTreeMap<Task, usize> {
        (0..count).map(|partition| (task(partition), standby_count)).collect()
    }

    fn members<'a>(processes: &[&'a str], previous: &'a [Tasks]) -> Vec<MemberSpec<'a>> {
        let member = |(index, id): (usize, &&'a str)| MemberSpec {
            process_id: id,
            tags: Vec::new(),
            previous: previous.get(index),
            task_offsets: None,
        };
        processes.iter().enumerate().map(member).collect()
    }

    fn active(assignment: &Tasks) -> Vec<i32> {
        assignment.iter().filter(|(_, role)| *role == Role::Active).map(|(task, _)| task.partition).collect()
    }

    proptest! {
        /// Also covers KAFKA-20899: no standby is left unassigned while a process could take it.
        #[test]
        fn every_task_has_its_holders_on_distinct_processes(
            count in 0..20_i32,
            standby_count in 0..3_usize,
            drawn in vec((0..4_usize, vec((0..22_i32, any::<bool>()), 0..8)), 1..9),
        ) {
            let processes: Vec<_> = drawn.iter().map(|(process, _)| ["a", "b", "c", "d"][*process]).collect();
            let held = |one: &(i32, bool)| (task(one.0), if one.1 { Role::Active } else { Role::Standby });
            let previous: Vec<Tasks> = drawn.iter().map(|(_, previous)| previous.iter().map(held).collect()).collect();
            let assignments = assign(&members(&processes, &previous), &tasks(count, standby_count));

            let mut all: Vec<_> = assignments.iter().flat_map(active).collect();
            all.sort_unstable();
            prop_assert_eq!(all, Vec::from_iter(0..count));
            let sizes = || assignments.iter().map(|assignment| active(assignment).len());
            prop_assert!(sizes().max().unwrap() - sizes().min().unwrap() <= 1);
            let wanted = BTreeSet::from_iter(&processes).len().min(standby_count + 1);
            for partition in 0..count {
                let holders = assignments.iter().zip(&processes).flat_map(|(assignment, process)| {
                    assignment.iter().filter(|(task, _)| task.partition == partition).map(move |_| process)
                });
                prop_assert_eq!((holders.clone().count(), BTreeSet::from_iter(holders).len()), (wanted, wanted));
            }
            let again = assign(&members(&processes, &assignments), &tasks(count, standby_count));
            prop_assert!(again.iter().map(active).eq(assignments.iter().map(active)));
        }
    }

    #[test]
    fn task_of_a_departed_member_goes_to_its_standby_and_other_standbys_stay() {
        let previous = [[(task(0), Role::Standby)].into(), Tasks::new(), [(task(0), Role::Standby)].into()];
        let assignments = assign(&members(&["a", "b", "c"], &previous), &tasks(1, 1));
        assert_eq!(assignments, [[(task(0), Role::Active)].into(), Tasks::new(), previous[2].clone()]);
        assert_eq!(active(&assign(&members(&["b", "c"], &previous[1..]), &tasks(1, 0))[1]), [0]);
    }

    #[test]
    fn after_a_restart_a_task_goes_to_the_member_with_most_of_its_state() {
        let little = [(task(0), 5)].into();
        let much = [(task(0), 50)].into();
        let mut members = members(&["a", "b", "c"], &[]);
        members[1].task_offsets = Some(&little);
        members[2].task_offsets = Some(&much);
        assert_eq!(active(&assign(&members, &tasks(1, 0))[2]), [0]);
    }

    #[test]
    fn new_tasks_are_spread_over_processes() {
        let assignments = assign(&members(&["a", "a", "b", "b"], &[]), &tasks(2, 0));
        assert_eq!(Vec::from_iter(assignments.iter().map(Tasks::len)), [1, 0, 1, 0]);
    }

    #[test]
    fn standby_moves_to_another_zone() {
        let previous = [[(task(0), Role::Active)].into(), [(task(0), Role::Standby)].into()];
        let mut members = members(&["a", "b", "c"], &previous);
        for (member, zone) in members.iter_mut().zip(["east", "east", "west"]) {
            member.tags.push(Some(zone));
        }
        assert_eq!(assign(&members, &tasks(1, 1)), [previous[0].clone(), Tasks::new(), previous[1].clone()]);
    }
}
