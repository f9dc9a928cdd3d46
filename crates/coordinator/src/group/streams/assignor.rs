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

use super::tasks::{Role, Task, Tasks};

/// The assignor name that StreamsGroupDescribe reports.
pub(super) const NAME: &str = "sticky";
/// How many of the least loaded processes are searched for one with different tags. This bounds the work per
/// standby.
const COMPARED_MAX: usize = 256;

/// The assignor's view of a member.
pub(super) struct Worker<'a> {
    pub process_id: &'a str,
    /// The member's value for each tag that the group spreads standbys over.
    pub tags: Vec<Option<&'a str>>,
    /// The member's current target assignment.
    pub had: Option<&'a Tasks>,
    /// The offset up to which the member has each task's state on disk.
    pub restored: Option<&'a BTreeMap<Task, i64>>,
}

/// Returns the target assignment of each of `members`, in the same order. `tasks` gives the desired number of
/// standbys for each task.
pub(super) fn assign(workers: &[Worker<'_>], tasks: &BTreeMap<Task, usize>) -> Vec<Tasks> {
    if workers.is_empty() {
        return Vec::new();
    }
    let mut table = Table::new(workers);
    let mut slots = slots(workers, tasks, table.processes.len());
    table.deal_active(&mut slots);
    table.deal_standbys(&mut slots);
    table.hands
}

/// A task while it is being assigned.
struct Slot<'a> {
    task: &'a Task,
    holders_wanted: usize,
    /// The members that have the task's state, best first, with their previous role.
    claims: Vec<(Role, Reverse<i64>, usize)>,
    /// The members that the task is assigned to. The first has the active task.
    holders: Vec<usize>,
}

fn slots<'a>(
    workers: &[Worker<'_>],
    tasks: &'a BTreeMap<Task, usize>,
    process_count: usize,
) -> Vec<Slot<'a>> {
    let mut claims = BTreeMap::<&Task, Vec<_>>::new();
    for (index, worker) in workers.iter().enumerate() {
        let had = worker.had.into_iter().flatten().map(|(task, role)| (task, *role));
        // State that is only on disk ranks below state that is kept up to date.
        let on_disk = worker.restored.into_iter().flatten().map(|(task, _)| (task, Role::Warmup));
        for (task, role) in had.chain(on_disk) {
            let offset = worker.restored.and_then(|offsets| offsets.get(task)).copied().unwrap_or(0);
            claims.entry(task).or_default().push((role, Reverse(offset), index));
        }
    }
    let slot = |(task, standby_count): (&'a Task, &usize)| {
        let mut claims = claims.remove(task).unwrap_or_default();
        claims.sort_unstable();
        Slot {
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
    workers: BTreeSet<(usize, usize)>,
}

impl Process {
    /// Returns the number of tasks per member, in fixed point.
    fn load(&self) -> u64 {
        ((self.task_count as u64) << 32) / self.workers.len() as u64
    }
}

struct Table<'a> {
    workers: &'a [Worker<'a>],
    hands: Vec<Tasks>,
    process_of: Vec<usize>,
    processes: Vec<Process>,
    by_load: BTreeSet<(u64, usize)>,
    /// The number of tasks that every member may have.
    quota: usize,
    /// How many members may still get one task more than the quota.
    extra_count: usize,
}

impl<'a> Table<'a> {
    fn new(workers: &'a [Worker<'a>]) -> Self {
        let mut places = BTreeMap::new();
        let mut processes = Vec::new();
        let mut process_of = Vec::new();
        for (index, worker) in workers.iter().enumerate() {
            let place = *places.entry(worker.process_id).or_insert(processes.len());
            processes.resize_with(places.len(), Process::default);
            processes[place].workers.insert((0, index));
            process_of.push(place);
        }
        let by_load = (0..processes.len()).map(|place| (0, place)).collect_ordered();
        let hands = vec![Tasks::new(); workers.len()];
        Self { workers, hands, process_of, processes, by_load, quota: 0, extra_count: 0 }
    }

    fn deal_active(&mut self, slots: &mut [Slot<'_>]) {
        self.set_quota(slots.len());
        // A member over its quota keeps some tasks of each subtopology, because subtopologies differ in their
        // workload.
        slots.sort_by_key(|slot| slot.task.partition);
        for rank in [Role::Active, Role::Standby, Role::Warmup] {
            for slot in slots.iter_mut().filter(|slot| slot.holders.is_empty()) {
                let claim =
                    slot.claims.iter().find(|(role, _, worker)| *role == rank && self.has_room(*worker));
                if let Some(&(.., worker)) = claim {
                    self.give(slot, worker);
                }
            }
        }
        slots.sort_by_key(|slot| slot.task);
        for slot in slots.iter_mut().filter(|slot| slot.holders.is_empty()) {
            let worker =
                self.neighbours(slot).chain(self.least_loaded()).find(|worker| self.has_room(*worker));
            self.give(slot, worker.expect("the quotas add up to the number of tasks"));
        }
    }

    fn deal_standbys(&mut self, slots: &mut [Slot<'_>]) {
        self.set_quota(slots.iter().map(|slot| slot.holders_wanted).sum());
        for slot in slots.iter_mut() {
            while let Some(best) = self.best_standby(slot) {
                let mut claims = slot.claims.iter().map(|(.., worker)| *worker);
                let Some(worker) = claims.find(|&worker| {
                    self.has_room(worker)
                        && self.is_apart(slot, worker)
                        && self.clashes(slot, worker) <= self.clashes(slot, best)
                }) else {
                    break;
                };
                self.give(slot, worker);
            }
        }
        // Exceed the quota if necessary, because a standby matters more than an even load (KAFKA-20899).
        for slot in slots {
            while let Some(worker) = self.best_standby(slot) {
                self.give(slot, worker);
            }
        }
    }

    /// Returns the best member for the task's next standby if no member has its state, or `None` if the task
    /// has all of its standbys.
    fn best_standby(&self, slot: &Slot<'_>) -> Option<usize> {
        if slot.holders.len() >= slot.holders_wanted {
            return None;
        }
        let apart = || self.least_loaded().filter(|worker| self.is_apart(slot, *worker)).take(COMPARED_MAX);
        let clashes = |worker: &usize| self.clashes(slot, *worker);
        apart().find(|worker| clashes(worker) == 0).or_else(|| apart().min_by_key(clashes))
    }

    fn is_apart(&self, slot: &Slot<'_>, worker: usize) -> bool {
        slot.holders.iter().all(|holder| self.process_of[*holder] != self.process_of[worker])
    }

    /// Counts how often one of the member's tags is not known to differ from that of a holder of the task.
    fn clashes(&self, slot: &Slot<'_>, worker: usize) -> usize {
        let pairs = slot
            .holders
            .iter()
            .flat_map(|holder| self.workers[*holder].tags.iter().zip(&self.workers[worker].tags));
        pairs.filter(|(theirs, own)| own.is_none() || theirs == own).count()
    }

    /// Returns one member of each process that has the task's state. The members of a process share a disk.
    fn neighbours(&self, slot: &Slot<'_>) -> impl Iterator<Item = usize> {
        slot.claims.iter().filter_map(|(.., worker)| self.idlest_of(self.process_of[*worker]))
    }

    /// Returns one member of each process, starting with the least loaded process.
    fn least_loaded(&self) -> impl Iterator<Item = usize> {
        self.by_load.iter().filter_map(|(_, place)| self.idlest_of(*place))
    }

    fn idlest_of(&self, place: usize) -> Option<usize> {
        self.processes[place].workers.first().map(|(_, worker)| *worker)
    }

    fn set_quota(&mut self, total: usize) {
        self.quota = total / self.hands.len();
        let above_count = self.hands.iter().filter(|hand| hand.len() > self.quota).count();
        self.extra_count = (total % self.hands.len()).saturating_sub(above_count);
    }

    fn has_room(&self, worker: usize) -> bool {
        self.hands[worker].len() < self.quota + usize::from(self.extra_count > 0)
    }

    fn give(&mut self, slot: &mut Slot<'_>, worker: usize) {
        let count = self.hands[worker].len();
        let place = self.process_of[worker];
        let role = if slot.holders.is_empty() { Role::Active } else { Role::Standby };
        self.hands[worker].insert((slot.task.clone(), role));
        slot.holders.push(worker);
        self.extra_count = self.extra_count.saturating_sub(usize::from(count >= self.quota));
        let process = &mut self.processes[place];
        self.by_load.remove(&(process.load(), place));
        process.workers.remove(&(count, worker));
        process.workers.insert((count + 1, worker));
        process.task_count += 1;
        self.by_load.insert((process.load(), place));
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

    fn workers<'a>(processes: &[&'a str], had: &'a [Tasks]) -> Vec<Worker<'a>> {
        let worker = |(index, id): (usize, &&'a str)| Worker {
            process_id: id,
            tags: Vec::new(),
            had: had.get(index),
            restored: None,
        };
        processes.iter().enumerate().map(worker).collect()
    }

    fn active(hand: &Tasks) -> Vec<i32> {
        hand.iter().filter(|(_, role)| *role == Role::Active).map(|(task, _)| task.partition).collect()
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
            let had: Vec<Tasks> = drawn.iter().map(|(_, had)| had.iter().map(held).collect()).collect();
            let hands = assign(&workers(&processes, &had), &tasks(count, standby_count));

            let mut all: Vec<_> = hands.iter().flat_map(active).collect();
            all.sort_unstable();
            prop_assert_eq!(all, Vec::from_iter(0..count));
            let sizes = || hands.iter().map(|hand| active(hand).len());
            prop_assert!(sizes().max().unwrap() - sizes().min().unwrap() <= 1);
            let wanted = BTreeSet::from_iter(&processes).len().min(standby_count + 1);
            for partition in 0..count {
                let holders = hands.iter().zip(&processes).flat_map(|(hand, process)| {
                    hand.iter().filter(|(task, _)| task.partition == partition).map(move |_| process)
                });
                prop_assert_eq!((holders.clone().count(), BTreeSet::from_iter(holders).len()), (wanted, wanted));
            }
            let again = assign(&workers(&processes, &hands), &tasks(count, standby_count));
            prop_assert!(again.iter().map(active).eq(hands.iter().map(active)));
        }
    }

    #[test]
    fn task_of_a_departed_member_goes_to_its_standby_and_other_standbys_stay() {
        let had = [[(task(0), Role::Standby)].into(), Tasks::new(), [(task(0), Role::Standby)].into()];
        let hands = assign(&workers(&["a", "b", "c"], &had), &tasks(1, 1));
        assert_eq!(hands, [[(task(0), Role::Active)].into(), Tasks::new(), had[2].clone()]);
        assert_eq!(active(&assign(&workers(&["b", "c"], &had[1..]), &tasks(1, 0))[1]), [0]);
    }

    #[test]
    fn after_a_restart_a_task_goes_to_the_member_with_most_of_its_state() {
        let little = [(task(0), 5)].into();
        let much = [(task(0), 50)].into();
        let mut workers = workers(&["a", "b", "c"], &[]);
        workers[1].restored = Some(&little);
        workers[2].restored = Some(&much);
        assert_eq!(active(&assign(&workers, &tasks(1, 0))[2]), [0]);
    }

    #[test]
    fn new_tasks_are_spread_over_processes() {
        let hands = assign(&workers(&["a", "a", "b", "b"], &[]), &tasks(2, 0));
        assert_eq!(Vec::from_iter(hands.iter().map(Tasks::len)), [1, 0, 1, 0]);
    }

    #[test]
    fn standby_moves_to_another_zone() {
        let had = [[(task(0), Role::Active)].into(), [(task(0), Role::Standby)].into()];
        let mut workers = workers(&["a", "b", "c"], &had);
        workers
            .iter_mut()
            .zip(["east", "east", "west"])
            .for_each(|(worker, zone)| worker.tags.push(Some(zone)));
        assert_eq!(assign(&workers, &tasks(1, 1)), [had[0].clone(), Tasks::new(), had[1].clone()]);
    }
}
