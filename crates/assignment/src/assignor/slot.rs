//! A task while it is being assigned, and how far behind each copy of its state is.

use std::collections::BTreeMap;

use super::input::MemberSpec;
use super::loads::Loads;
use crate::task::{Role, Task};

pub(super) struct TaskSlot<'a> {
    pub(super) task: &'a Task,
    pub(super) has_changelogs: bool,
    /// At most one for each process. Those that are open come first, in the order of their roles.
    pub(super) copies: Vec<StateCopy>,
    /// The lag of a process that has no copy, or `i64::MAX` if that is not known.
    pub(super) full_lag: i64,
    /// The copy from which the task can run soonest.
    pub(super) home: Option<StateCopy>,
    pub(super) active: Option<usize>,
    pub(super) standbys: Vec<usize>,
    pub(super) warm_up: Option<usize>,
}

/// The state that one process has of a task.
#[derive(Clone, Copy)]
pub(super) struct StateCopy {
    pub(super) process: usize,
    pub(super) member: usize,
    /// The member's previous role, or `None` if the state is only on disk.
    pub(super) role: Option<Role>,
    pub(super) lag: i64,
}

impl TaskSlot<'_> {
    pub(super) fn owner(&self) -> Option<StateCopy> {
        self.copies.first().copied().filter(|copy| copy.role == Some(Role::Active))
    }

    pub(super) fn copy_on(&self, process: usize) -> Option<StateCopy> {
        self.copies.iter().copied().find(|copy| copy.process == process)
    }
}

/// Returns a slot for each task, in the order of the tasks.
pub(super) fn slots<'a>(
    members: &[MemberSpec<'_>],
    tasks: &'a BTreeMap<Task, bool>,
    loads: &Loads,
) -> Vec<TaskSlot<'a>> {
    let mut copies = BTreeMap::<&Task, Vec<StateCopy>>::new();
    for (member, spec) in members.iter().enumerate() {
        let open = spec.previous.into_iter().flatten().map(|(task, role)| (task, Some(*role)));
        let on_disk = spec.report.offsets.keys().map(|task| (task, None));
        for (task, role) in open.chain(on_disk) {
            copies.entry(task).or_default().push(StateCopy {
                process: loads.process_of(member),
                member,
                role,
                lag: 0,
            });
        }
    }

    let slot = |(task, &has_changelogs): (&'a Task, &bool)| {
        let mut copies = copies.remove(task).unwrap_or_default();
        let full_lag = if has_changelogs { estimate_lags(members, task, &mut copies) } else { 0 };

        let rank = |copy: &StateCopy| (copy.role.is_none(), copy.role, copy.lag, copy.member);
        copies.sort_unstable_by_key(|copy| (copy.process, rank(copy)));
        copies.dedup_by_key(|copy| copy.process);
        copies.sort_unstable_by_key(rank);
        TaskSlot {
            task,
            has_changelogs,
            copies,
            full_lag,
            home: None,
            active: None,
            standbys: Vec::new(),
            warm_up: None,
        }
    };
    tasks.iter().map(slot).collect()
}

/// Sets the lag of each copy, and returns the lag of a process that has none.
fn estimate_lags(members: &[MemberSpec<'_>], task: &Task, copies: &mut [StateCopy]) -> i64 {
    // Java reports nothing about a running task, and reports its standbys only once a minute.
    let has_owner = copies.iter().any(|copy| copy.role == Some(Role::Active));
    let leading_role = if has_owner { Role::Active } else { Role::Standby };
    let is_presumed_current = |copy: &StateCopy| {
        let member = &members[copy.member];
        copy.role == Some(leading_role) && (member.is_report_outdated || member.report.offset(task).is_none())
    };
    let highest_offset = |copy: &StateCopy| {
        let report = members[copy.member].report;
        if is_presumed_current(copy) {
            Some(i64::MAX)
        } else {
            report.offset(task).max(report.end_offset(task))
        }
    };
    let end = copies.iter().filter_map(highest_offset).max().unwrap_or(0);

    for copy in copies {
        let report = members[copy.member].report;
        let is_taking_over = copy.role == Some(Role::Active) && report.takeovers.contains(task);
        if !is_taking_over && !is_presumed_current(copy) {
            let measured = copy.role.and(report.lag(task));
            copy.lag = measured.unwrap_or(end - report.offset(task).unwrap_or(0));
        }
    }
    end
}
