//! A member's way to its target: it gives up what is not its any more, then takes what others have given up.
//!
//! A task that stays with a member in another role changes in one step, so that its state is not closed in between.
//!
//! Invariant: a member gets the target's epoch only when it has given up all that the target does not have.

use std::collections::BTreeMap;

use klamm_protocol::ordered::CollectOrdered;

use super::tasks::{ROLES, Role, Task, Tasks};

/// The epoch of a member that leaves.
pub(super) const LEAVE_EPOCH: i32 = -1;
/// Of a static member that will be back.
pub(super) const STATIC_LEAVE_EPOCH: i32 = -2;

/// With the numbers that records have.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum State {
    #[default]
    Stable = 1,
    /// It has to give tasks up.
    UnrevokedTasks = 2,
    /// It waits for others to.
    UnreleasedTasks = 3,
}

/// What a member has.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Progress {
    pub epoch: i32,
    pub previous_epoch: i32,
    pub state: State,
    pub assigned: Tasks,
    pub revoking: Tasks,
    /// The epoch in which it got each active task of both.
    pub active_since: BTreeMap<Task, i32>,
}

/// What one step depends on.
pub(super) struct Step<'a> {
    pub target_epoch: i32,
    pub target: &'a Tasks,
    /// What the member says it has, if it does.
    pub owned: Option<&'a Tasks>,
    /// Whether no other member stands in the way.
    pub is_free: &'a dyn Fn(&Task, Role) -> bool,
}

impl Progress {
    pub fn is_at(&self, target_epoch: i32) -> bool {
        self.state == State::Stable && self.epoch == target_epoch
    }

    pub fn held(&self) -> impl Iterator<Item = &(Task, Role)> {
        self.assigned.iter().chain(&self.revoking)
    }

    /// A static member keeps its tasks for whoever comes with its instance id.
    pub fn left_for_a_while(&self) -> Self {
        let mut left = Self { epoch: STATIC_LEAVE_EPOCH, assigned: self.assigned.clone(), ..Self::default() };
        left.date_active_tasks(|_| 0);
        left
    }

    pub fn date_active_tasks(&mut self, since: impl Fn(&Task) -> i32) {
        let active = self.held().filter(|(_, role)| *role == Role::Active);
        self.active_since = active.map(|(task, _)| (task.clone(), since(task))).collect_ordered();
    }
}

impl Step<'_> {
    /// `None` if the member stays as it is.
    pub fn take(&self, from: &Progress) -> Option<Progress> {
        if from.is_at(self.target_epoch) || self.may_have(&from.revoking, &from.assigned) {
            return None;
        }
        let (mut assigned, mut revoking): (Tasks, Tasks) =
            from.assigned.iter().cloned().partition(|one| self.target.contains(one));
        let wanted = self.target.difference(&from.assigned).cloned();
        let (free, blocked): (Tasks, Tasks) = wanted.partition(|(task, role)| (self.is_free)(task, *role));
        // A copy of the state is kept up until its task comes in the new role.
        let is_kept_up = |(task, role): &(Task, Role)| *role != Role::Active && has(self.target, task);
        let kept_up: Tasks = revoking.extract_if(.., is_kept_up).collect_ordered();
        let (state, epoch) = if self.may_have(&revoking, &free) {
            assigned.extend(
                free.into_iter().filter(|(task, role)| *role != Role::Active && has(&from.assigned, task)),
            );
            // A second revocation in a row has an epoch of its own, so that the member's reports can be told apart.
            (State::UnrevokedTasks, from.epoch + i32::from(from.state == State::UnrevokedTasks))
        } else {
            revoking.clear();
            assigned.extend(free);
            (if blocked.is_empty() { State::Stable } else { State::UnreleasedTasks }, self.target_epoch)
        };
        for copy in kept_up {
            if !has(&assigned, &copy.0) {
                assigned.insert(copy);
            }
        }
        let previous_epoch = if epoch == from.epoch { from.previous_epoch } else { from.epoch };
        let mut next =
            Progress { epoch, previous_epoch, state, assigned, revoking, active_since: BTreeMap::new() };
        next.date_active_tasks(|task| {
            let is_kept = from.assigned.contains(&(task.clone(), Role::Active));
            from.active_since.get(task).copied().filter(|_| is_kept).unwrap_or(epoch)
        });
        (next != *from).then_some(next)
    }

    /// Whether the member may still have one of `revoked`: as that, or in a role that it is not `left` with, because it
    /// has missed an answer.
    fn may_have(&self, revoked: &Tasks, left: &Tasks) -> bool {
        let mut forms = revoked.iter().flat_map(|(task, _)| ROLES.map(|role| (task.clone(), role)));
        forms.any(|one| !left.contains(&one) && self.owned.is_none_or(|owned| owned.contains(&one)))
    }
}

/// In whichever role.
fn has(tasks: &Tasks, task: &Task) -> bool {
    ROLES.into_iter().any(|role| tasks.contains(&(task.clone(), role)))
}
