//! Reconciles a member with its target assignment. The member first revokes the tasks that it is losing, and
//! then receives the tasks that other members have released.
//!
//! A task that stays on the same member in a different role switches roles in one step, so that its state is
//! not closed in between.
//!
//! Invariant: a member reaches the target epoch only after it has revoked every task that is not in its
//! target.

use std::collections::BTreeMap;

use klamm_protocol::ordered::CollectOrdered;

use super::tasks::{ROLES, Role, Task, Tasks};

/// The member epoch that a member sends to leave the group.
pub(super) const LEAVE_EPOCH: i32 = -1;
/// The member epoch that a static member sends to leave temporarily.
pub(super) const STATIC_LEAVE_EPOCH: i32 = -2;

/// A member's reconciliation state. The discriminants are the values stored in records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum State {
    #[default]
    Stable = 1,
    /// The member must revoke some of its tasks.
    UnrevokedTasks = 2,
    /// The member is waiting for other members to release tasks.
    UnreleasedTasks = 3,
}

/// A member's current assignment and epochs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Progress {
    pub epoch: i32,
    pub previous_epoch: i32,
    pub state: State,
    pub assigned: Tasks,
    pub revoking: Tasks,
    /// The epoch in which the member received each active task in `assigned` and `revoking`.
    pub active_since: BTreeMap<Task, i32>,
}

/// The inputs of one reconciliation step.
pub(super) struct Step<'a> {
    pub target_epoch: i32,
    pub target: &'a Tasks,
    /// The tasks that the member reports as owned, if its heartbeat includes them.
    pub owned: Option<&'a Tasks>,
    /// Returns whether the member can take the task in this role without conflicting with another member.
    pub is_free: &'a dyn Fn(&Task, Role) -> bool,
}

impl Progress {
    pub fn is_at(&self, target_epoch: i32) -> bool {
        self.state == State::Stable && self.epoch == target_epoch
    }

    pub fn held(&self) -> impl Iterator<Item = &(Task, Role)> {
        self.assigned.iter().chain(&self.revoking)
    }

    /// Returns the state of a static member that has left temporarily. Its tasks are kept for the next member
    /// that joins with its instance id.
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
    /// Returns the member's next state, or `None` if it does not change.
    pub fn take(&self, from: &Progress) -> Option<Progress> {
        if from.is_at(self.target_epoch) || self.may_have(&from.revoking, &from.assigned) {
            return None;
        }
        let (mut assigned, mut revoking): (Tasks, Tasks) =
            from.assigned.iter().cloned().partition(|one| self.target.contains(one));
        let wanted = self.target.difference(&from.assigned).cloned();
        let (free, blocked): (Tasks, Tasks) = wanted.partition(|(task, role)| (self.is_free)(task, *role));
        // A standby or warm-up task is retained until the member receives that task in its new role.
        let is_kept_up = |(task, role): &(Task, Role)| *role != Role::Active && has(self.target, task);
        let kept_up: Tasks = revoking.extract_if(.., is_kept_up).collect_ordered();
        let (state, epoch) = if self.may_have(&revoking, &free) {
            assigned.extend(
                free.into_iter().filter(|(task, role)| *role != Role::Active && has(&from.assigned, task)),
            );
            // A second consecutive revocation gets a new epoch, so that the member's reports for the two can
            // be distinguished.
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

    /// Returns whether the member may still own one of the `revoked` tasks. It may own the task in the
    /// revoked role or, if it missed a response, in any other role that is not in `remaining`.
    fn may_have(&self, revoked: &Tasks, left: &Tasks) -> bool {
        let mut forms = revoked.iter().flat_map(|(task, _)| ROLES.map(|role| (task.clone(), role)));
        forms.any(|one| !left.contains(&one) && self.owned.is_none_or(|owned| owned.contains(&one)))
    }
}

/// Returns whether `tasks` contains `task` in any role.
fn has(tasks: &Tasks, task: &Task) -> bool {
    ROLES.into_iter().any(|role| tasks.contains(&(task.clone(), role)))
}
