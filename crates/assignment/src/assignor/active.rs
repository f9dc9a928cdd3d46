//! Decides where each task runs now, and where it should run once its state has followed.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::input::{MemberSpec, Settings};
use super::loads::Loads;
use super::slot::{StateCopy, TaskSlot};
use crate::task::Role;

/// Gives each task that has state somewhere to the member that can run it soonest, whatever that member's load.
pub(super) fn find_homes(
    members: &[MemberSpec<'_>],
    settings: Settings,
    slots: &mut [TaskSlot<'_>],
    loads: &mut Loads,
) {
    // The tasks that have owners come first, so that the others can go by the resulting loads.
    let (owned, unowned): (Vec<_>, Vec<_>) = slots.iter_mut().partition(|slot| slot.owner().is_some());
    for slot in owned.into_iter().chain(unowned) {
        let copies = slot.copies.iter().filter(|copy| !is_downgrade(members, slot, copy.member));
        let copies = copies.map(|copy| match copy.role {
            Some(_) => *copy,
            None => StateCopy { member: loads.least_loaded_member_of(copy.process), ..*copy },
        });
        let best = copies.min_by_key(|copy| {
            let lag_on_disk = copy.role.is_none().then_some(copy.lag);
            (copy.lag.max(settings.acceptable_lag), lag_on_disk, loads.count(copy.member))
        });
        let Some(best) = best else { continue };

        // Two members that are both restoring report at different times, so a small lead means nothing.
        let yields = |owner: &StateCopy| {
            owner.lag > settings.acceptable_lag
                && best.lag <= owner.lag / 2
                && can_warm_up(&members[owner.member], settings)
        };
        let home = slot.owner().filter(|owner| !yields(owner)).unwrap_or(best);
        slot.home = Some(home);
        move_task(slot, Some(home.member), loads);
    }
}

/// Moves as few tasks as are needed for the members' counts to differ by at most one.
pub(super) fn balance(settings: Settings, slots: &mut [TaskSlot<'_>], loads: &mut Loads) {
    move_to_copies(settings, slots, loads);
    release_excess(slots, loads);

    for slot in slots.iter_mut().filter(|slot| slot.active.is_none()) {
        let member = loads.least_loaded().find(|member| loads.has_capacity(*member));
        move_task(slot, Some(member.expect("the quotas add up to the number of tasks")), loads);
    }
}

/// Leaves each task at home whose planned member is too far behind, and has that member warm it up.
pub(super) fn postpone_moves(
    members: &[MemberSpec<'_>],
    settings: Settings,
    slots: &mut [TaskSlot<'_>],
    loads: &Loads,
) {
    let mut moves = Vec::new();
    for (index, slot) in slots.iter().enumerate() {
        let Some((home, planned)) = slot.home.zip(slot.active) else { continue };
        let copy = slot.copy_on(loads.process_of(planned));
        let lag = copy.map_or(slot.full_lag, |copy| copy.lag);
        let must_wait = !is_ready(lag, home, settings) && can_warm_up(&members[planned], settings);
        if must_wait || is_downgrade(members, slot, planned) {
            let is_new = copy.is_none_or(|copy| copy.role != Some(Role::Warmup));
            moves.push((is_new, lag, index, home.member, planned));
        }
    }

    // The warm-ups that have begun go on, and those that are nearly done come next.
    moves.sort_unstable();
    let mut warm_up_count = 0;
    for (is_new, _, index, home, planned) in moves {
        let slot = &mut slots[index];
        slot.active = Some(home);
        let is_at_home = |standby: &mut usize| loads.process_of(*standby) == loads.process_of(home);
        let replaces_standby = slot.standbys.extract_if(.., is_at_home).count() > 0;
        if is_downgrade(members, slot, planned) {
            slot.standbys.extend(replaces_standby.then_some(planned));
        } else if replaces_standby || !is_new || warm_up_count < settings.warm_ups_max {
            warm_up_count += usize::from(!replaces_standby);
            slot.warm_up = Some(planned);
        }
    }
}

/// Moves tasks from overloaded members to processes that have some of their state.
fn move_to_copies(settings: Settings, slots: &mut [TaskSlot<'_>], loads: &mut Loads) {
    let mut totals = BTreeMap::<&str, usize>::new();
    let mut counts = BTreeMap::<(usize, &str), usize>::new();
    let mut moves = Vec::new();
    for (index, slot) in slots.iter().enumerate() {
        *totals.entry(&slot.task.subtopology).or_default() += 1;
        let Some(home) = slot.home else { continue };
        *counts.entry((home.member, &slot.task.subtopology)).or_default() += 1;
        for copy in slot.copies.iter().filter(|_| loads.is_overloaded(home.member)) {
            let is_ready = is_ready(copy.lag, home, settings);
            let has_begun = copy.role == Some(Role::Warmup) || is_ready && slot.owner().is_none();
            let rank = (!is_ready, !has_begun, copy.lag - home.lag, Reverse(slot.task.partition));
            moves.push((rank, index, *copy, has_begun));
        }
    }
    moves.sort_by_key(|(rank, ..)| *rank);

    // Subtopologies differ in their workload, so a member gets no more than its share of each.
    for (_, index, copy, has_begun) in moves {
        let slot = &mut slots[index];
        let Some(source) = slot.active.filter(|member| loads.is_overloaded(*member)) else { continue };
        let subtopology = &*slot.task.subtopology;
        let share = totals[subtopology].div_ceil(loads.member_count());
        let fits = |member: &usize| {
            loads.has_capacity(*member)
                && (has_begun || counts.get(&(*member, subtopology)).is_none_or(|count| *count < share))
        };
        let holder = copy.role.map(|_| copy.member);
        if let Some(member) =
            holder.into_iter().chain([loads.least_loaded_member_of(copy.process)]).find(fits)
        {
            *counts.entry((source, subtopology)).or_default() -= 1;
            *counts.entry((member, subtopology)).or_default() += 1;
            move_task(slot, Some(member), loads);
        }
    }
}

/// Takes tasks from the members that are still overloaded. Each gives up the tasks that it does not run yet, and then
/// those of the subtopology of which it has most.
fn release_excess(slots: &mut [TaskSlot<'_>], loads: &mut Loads) {
    let mut counts = BTreeMap::<(usize, &str), usize>::new();
    let mut candidates = Vec::new();
    for (index, slot) in slots.iter().enumerate() {
        let Some(member) = slot.active else { continue };
        let count = counts.entry((member, &slot.task.subtopology)).or_default();
        *count += 1;
        candidates.push((slot.owner().is_none(), *count, index, member));
    }

    candidates.sort_unstable();
    for (.., index, member) in candidates.into_iter().rev() {
        if loads.is_overloaded(member) {
            move_task(&mut slots[index], None, loads);
        }
    }
}

/// Returns whether a member with this lag has caught up, or has hardly more to restore than the task's home.
fn is_ready(lag: i64, home: StateCopy, settings: Settings) -> bool {
    lag <= settings.acceptable_lag || lag - home.lag <= home.lag / 4
}

fn can_warm_up(member: &MemberSpec<'_>, settings: Settings) -> bool {
    member.can_warm_up && settings.warm_ups_max > 0
}

fn is_downgrade(members: &[MemberSpec<'_>], slot: &TaskSlot<'_>, member: usize) -> bool {
    slot.owner().is_some_and(|owner| members[member].release < members[owner.member].release)
}

fn move_task(slot: &mut TaskSlot<'_>, member: Option<usize>, loads: &mut Loads) {
    if let Some(previous) = std::mem::replace(&mut slot.active, member) {
        loads.remove(previous);
    }
    if let Some(member) = member {
        loads.add(member);
    }
}
