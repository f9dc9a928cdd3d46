//! The representation of tasks and their roles in records and messages.

use std::sync::Arc;

pub(super) use klamm_assignment::task::{Role, Task, Tasks};
use klamm_protocol::wire::WireStr;

use super::super::record::wire;

/// The maximum number of tasks in a group. More would not fit in the batch that holds a target assignment,
/// and even a small topology can require billions of tasks.
pub(super) const TASKS_MAX: usize = 100_000;

/// All roles, in the order in which records and messages list them.
pub(super) const ROLES: [Role; 3] = [Role::Active, Role::Standby, Role::Warmup];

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
