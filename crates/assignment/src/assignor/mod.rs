//! The `sticky` assignor, which runs each task where its state is, and evens out the load as the state follows.
//!
//! An assignment has four steps:
//!
//! 1. Each task gets a *home*, which is the member that can run it soonest. That is its owner, unless it has none, or
//!    the owner is still restoring and another member is far ahead.
//! 2. Members with too many tasks pass some on, preferably to members that have their state.
//! 3. The standbys are placed around this plan.
//! 4. A task whose planned member is too far behind stays at home, and that member gets a warm-up task. The caller
//!    runs the assignor again when the warm-up task has caught up.
//!
//! These invariants hold regardless of the previous assignment:
//! - Every task is active on exactly one member, and no process has a task twice.
//! - If all members run the same release, their active task counts differ by at most one or a task is warming up.
//! - A stateful task has the configured number of standbys, limited by the number of other processes. A warm-up task
//!   may take the place of one.

mod active;
mod input;
mod loads;
mod slot;
mod standbys;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

pub use self::input::{MemberSpec, Settings, StateReport};
use self::loads::Loads;
use crate::task::{Role, Task, Tasks};

/// The assignor name that StreamsGroupDescribe reports.
pub const NAME: &str = "sticky";

/// Returns the target assignment of each of `members`, in the same order. `tasks` says for each task whether it has
/// changelogs.
#[must_use]
pub fn assign(members: &[MemberSpec<'_>], tasks: &BTreeMap<Task, bool>, settings: Settings) -> Vec<Tasks> {
    if members.is_empty() {
        return Vec::new();
    }
    let mut loads = Loads::new(members, tasks.len());
    let mut slots = slot::slots(members, tasks, &loads);

    active::find_homes(members, settings, &mut slots, &mut loads);
    active::balance(settings, &mut slots, &mut loads);
    standbys::place(members, settings, &mut slots, &mut loads);
    active::postpone_moves(members, settings, &mut slots, &loads);

    let mut assignments = vec![Tasks::new(); members.len()];
    for slot in slots {
        let active = slot.active.map(|member| (member, Role::Active));
        let warm_up = slot.warm_up.map(|member| (member, Role::Warmup));
        let standbys = slot.standbys.iter().map(|member| (*member, Role::Standby));
        for (member, role) in standbys.chain(active).chain(warm_up) {
            assignments[member].insert((slot.task.clone(), role));
        }
    }
    assignments
}
