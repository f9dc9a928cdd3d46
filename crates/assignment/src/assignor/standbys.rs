//! Places the standby tasks.
//!
//! A standby begins on a process that has the task's state. It moves only if that gives the task's holders more distinct
//! tags, or else evens out the members' task counts. A placement that cannot be improved therefore stays as it is.

use super::input::{MemberSpec, Settings};
use super::loads::Loads;
use super::slot::TaskSlot;
use crate::task::Role;

/// How many of the least loaded processes are searched for one with different tags. This bounds the work per
/// standby.
const COMPARED_MAX: usize = 256;
/// How often all standbys are examined for a better place. This bounds the work; a few passes are usually enough.
const PASSES_MAX: usize = 8;

/// What is lost if a standby moves to another process.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Loss {
    Nothing,
    StateOnDisk,
    OpenState,
}

pub(super) fn place(
    members: &[MemberSpec<'_>],
    settings: Settings,
    slots: &mut [TaskSlot<'_>],
    loads: &mut Loads,
) {
    let mut placer = Placer { members, loads, standby_count: settings.standby_count };
    let mut slots = Vec::from_iter(slots.iter_mut().filter(|slot| slot.has_changelogs));
    slots.iter_mut().for_each(|slot| placer.place_on_copies(slot));
    slots.iter_mut().for_each(|slot| placer.place_remaining(slot));

    for loss_max in [Loss::Nothing, Loss::StateOnDisk, Loss::OpenState] {
        for _ in 0..PASSES_MAX {
            let move_count: usize = slots.iter_mut().map(|slot| placer.improve(slot, loss_max)).sum();
            if move_count == 0 {
                break;
            }
        }
    }
}

struct Placer<'a> {
    members: &'a [MemberSpec<'a>],
    loads: &'a mut Loads,
    standby_count: usize,
}

impl Placer<'_> {
    fn place_on_copies(&mut self, slot: &mut TaskSlot<'_>) {
        // A standby comes before the previous owner, which may have to run the task until a warm-up has ended.
        let mut copies = slot.copies.clone();
        copies.sort_by_key(|copy| copy.role != Some(Role::Standby));
        for copy in copies {
            let member = copy.role.map_or(self.loads.least_loaded_member_of(copy.process), |_| copy.member);
            if slot.standbys.len() < self.standby_count && self.is_on_other_process(slot, member) {
                self.add(slot, member);
            }
        }
    }

    /// There is no quota, because a standby matters more than an even load (KAFKA-20899).
    fn place_remaining(&mut self, slot: &mut TaskSlot<'_>) {
        while slot.standbys.len() < self.standby_count
            && let Some(member) = self.best_member(slot)
        {
            self.add(slot, member);
        }
    }

    /// Moves the task's standbys to better members, and returns how many have moved.
    fn improve(&mut self, slot: &mut TaskSlot<'_>, loss_max: Loss) -> usize {
        let mut move_count = 0;
        for current in slot.standbys.clone() {
            let process = self.loads.process_of(current);
            let loss = match slot.copy_on(process) {
                None => Loss::Nothing,
                Some(copy) if copy.role.is_none() => Loss::StateOnDisk,
                Some(_) => Loss::OpenState,
            };
            if loss > loss_max {
                continue;
            }

            slot.standbys.retain(|member| *member != current);
            self.loads.remove(current);
            // Of equally good members, the first is chosen.
            let with_state = slot.copies.iter().map(|copy| self.loads.least_loaded_member_of(copy.process));
            let best = [current, self.loads.least_loaded_member_of(process)]
                .into_iter()
                .chain(with_state.filter(|member| self.is_on_other_process(slot, *member)))
                .chain(self.best_member(slot))
                .min_by_key(|member| (self.tag_conflicts(slot, *member), self.loads.count(*member)))
                .unwrap_or(current);
            self.add(slot, best);
            move_count += usize::from(best != current);
        }
        move_count
    }

    /// Returns the best member for another standby, without regard to state.
    fn best_member(&self, slot: &TaskSlot<'_>) -> Option<usize> {
        let candidates = || {
            self.loads
                .least_loaded()
                .filter(|member| self.is_on_other_process(slot, *member))
                .take(COMPARED_MAX)
        };
        let conflicts = |member: &usize| self.tag_conflicts(slot, *member);
        candidates().find(|member| conflicts(member) == 0).or_else(|| candidates().min_by_key(conflicts))
    }

    fn is_on_other_process(&self, slot: &TaskSlot<'_>, member: usize) -> bool {
        holders(slot).all(|holder| self.loads.process_of(holder) != self.loads.process_of(member))
    }

    /// Counts how often one of the member's tags is not known to differ from that of a holder of the task.
    fn tag_conflicts(&self, slot: &TaskSlot<'_>, member: usize) -> usize {
        let pairs =
            holders(slot).flat_map(|holder| self.members[holder].tags.iter().zip(&self.members[member].tags));
        pairs.filter(|(holder_tag, member_tag)| member_tag.is_none() || holder_tag == member_tag).count()
    }

    fn add(&mut self, slot: &mut TaskSlot<'_>, member: usize) {
        slot.standbys.push(member);
        self.loads.add(member);
    }
}

fn holders(slot: &TaskSlot<'_>) -> impl Iterator<Item = usize> {
    slot.active.iter().chain(&slot.standbys).copied()
}
