//! Tasks, the roles in which a member can own them, and their representation in records and messages.

use std::collections::BTreeSet;
use std::sync::Arc;

use klamm_protocol::wire::WireStr;

use super::super::record::wire;

/// The maximum number of tasks in a group. More would not fit in the batch that holds a target assignment,
/// and even a small topology can require billions of tasks.
pub(super) const TASKS_MAX: usize = 100_000;

/// A task, which processes the partition with the same index in every source topic of a subtopology.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Task {
    pub subtopology: Arc<str>,
    pub partition: i32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Role {
    /// Processes records.
    Active,
    /// Keeps a copy of the state.
    Standby,
    /// Restores the state in order to take over the task. Klamm's assignor never assigns this role.
    Warmup,
}

/// All roles, in the order in which records and messages list them.
pub(super) const ROLES: [Role; 3] = [Role::Active, Role::Standby, Role::Warmup];

pub(super) type Tasks = BTreeSet<(Task, Role)>;

/// Converts `tasks` to one list for each of [`ROLES`], with one entry per subtopology.
pub(super) fn to_task_lists<T>(tasks: &Tasks, entry: impl Fn(WireStr, Vec<i32>) -> T) -> [Vec<T>; 3] {
    ROLES.map(|role| {
        let tasks: Vec<&Task> =
            tasks.iter().filter(|(_, task_role)| *task_role == role).map(|(task, _)| task).collect();
        let runs = tasks.chunk_by(|task, next| task.subtopology == next.subtopology);
        runs.map(|run| entry(wire(&run[0].subtopology), run.iter().map(|task| task.partition).collect()))
            .collect()
    })
}

/// The inverse of [`to_task_lists`].
pub(super) fn from_task_lists<T>(lists: [&Vec<T>; 3], entry: impl Fn(&T) -> (&str, &[i32])) -> Tasks {
    let mut tasks = Tasks::new();
    for (role, list) in ROLES.into_iter().zip(lists) {
        for (id, partitions) in list.iter().map(&entry) {
            tasks.extend(subtopology_tasks(id, partitions.iter().copied()).map(|task| (task, role)));
        }
    }
    tasks
}

pub(super) fn subtopology_tasks(
    id: &str,
    partitions: impl Iterator<Item = i32>,
) -> impl Iterator<Item = Task> {
    let id = Arc::<str>::from(id);
    partitions.map(move |partition| Task { subtopology: id.clone(), partition })
}
