//! The assignor that the leader of the application's classic group runs.
//!
//! It uses the same sticky algorithm as the broker does for streams groups. Rebalances are cooperative: a task that
//! moves is first only taken from its owner. The owner commits and closes it, and then starts a second rebalance.
//!
//! A task with state moves only to a member that has nearly all of that state. Until then it stays where it is, and
//! the member restores it as a warm-up task. A member's lag is how far its offsets are behind the highest that any
//! member reports, so the leader needs no requests of its own.
//!
//! **Invariant:** No member receives an active task that another member has active.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use klamm_assignment::assignor::{self, MemberSpec};
use klamm_assignment::task::{Role, Task, Tasks};
use klamm_client::Partitions;
use klamm_client::streams::CustomAssignor;
use klamm_protocol::ordered::CollectOrdered;

use super::topics::Layout;
use super::watch::lock;
use crate::config::GroupSettings;
use crate::formats::membership::{Assignment, Subscription};
use crate::graph::Application;
use crate::internal_topics::topology_hash;
use crate::location::{Endpoint, Host};
use crate::record::TaskId;

pub(super) struct Assignor {
    pub(super) app: Arc<Application>,
    pub(super) layout: Arc<Mutex<Layout>>,
    pub(super) settings: GroupSettings,
}

impl CustomAssignor for Assignor {
    fn name(&self) -> &'static str {
        "klamm-streams"
    }

    fn assign(&self, members: &[Bytes], partition_count: &dyn Fn(&str) -> i32) -> Vec<(Partitions, Bytes)> {
        let layout = lock(&self.layout).clone();
        let leader_hash = topology_hash(&self.app);
        let members: Vec<Subscription> =
            members.iter().map(|data| Subscription::decode(data).unwrap_or_default()).collect();
        // The consumer starts no further rebalance for partitions that its metadata already has.
        let has_grown = layout.partition_counts.iter().any(|(topic, count)| partition_count(topic) > *count);
        let mut tasks = BTreeMap::new();
        for (subtopology, definition) in self.app.graph.partitioned_subtopologies() {
            let has_state = self.app.stores_of(definition).any(|(_, store)| store.has_changelog);
            let partitions = 0..layout.task_counts[subtopology as usize];
            tasks.extend(partitions.map(|partition| (TaskId { subtopology, partition }, has_state)));
        }
        let shares = assign_tasks(&members, leader_hash, &tasks, &self.settings);
        let hosts = hosts(&members, &shares);
        let assignments = members.iter().zip(shares).map(|(member, share)| {
            let partitions = share.tasks.iter().flat_map(|task| layout.partitions_of(*task));
            let assignment = Assignment {
                member_layout_hash: member.layout_hash,
                leader_topology_hash: leader_hash,
                must_rejoin: share.must_rejoin || has_grown,
                standbys: share.standbys.clone(),
                warm_ups: share.warm_ups.clone(),
                hosts: hosts.clone(),
            };
            (partitions.collect_ordered(), assignment.encode().into())
        });
        assignments.collect()
    }
}

/// One member's part of an assignment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Share {
    tasks: BTreeSet<TaskId>,
    standbys: BTreeSet<TaskId>,
    warm_ups: BTreeSet<TaskId>,
    /// Whether the member has an active task that it must give up.
    must_rejoin: bool,
}

fn hosts(members: &[Subscription], shares: &[Share]) -> Vec<Host> {
    let mut hosts = BTreeMap::<&Endpoint, Host>::new();
    for (member, share) in members.iter().zip(shares) {
        let Some(endpoint) = member.details.as_ref().and_then(|details| details.endpoint.as_ref()) else {
            continue;
        };
        let new_host =
            || Host { endpoint: endpoint.clone(), active: BTreeSet::new(), standbys: BTreeSet::new() };
        let host = hosts.entry(endpoint).or_insert_with(new_host);
        host.active.extend(&share.tasks);
        host.standbys.extend(&share.standbys);
    }
    hosts.into_values().collect()
}

/// Assigns `tasks`, for each of which the map says whether it has state.
fn assign_tasks(
    members: &[Subscription],
    leader_hash: u64,
    tasks: &BTreeMap<TaskId, bool>,
    settings: &GroupSettings,
) -> Vec<Share> {
    let (eligible, others): (Vec<_>, Vec<_>) =
        members.iter().enumerate().partition(|(_, member)| member.topology_hash == leader_hash);
    // A task id of another topology may stand for any partitions, so no task may start until all those are closed.
    let has_foreign_tasks = others.iter().any(|(_, member)| !member.tasks.is_empty());
    let subscriptions: Vec<&Subscription> = eligible.iter().map(|(_, member)| *member).collect();
    let mut targets = targets(&subscriptions, tasks, settings);
    keep_tasks_with_their_state(&subscriptions, tasks, settings, &mut targets);

    let mut owner_counts = BTreeMap::<TaskId, usize>::new();
    for task in subscriptions.iter().flat_map(|member| &member.tasks) {
        *owner_counts.entry(*task).or_default() += 1;
    }
    let mut shares = vec![Share::default(); members.len()];
    for ((index, member), mut target) in eligible.into_iter().zip(targets) {
        let is_taken = |task: &TaskId| {
            let owner_count = owner_counts.get(task).copied().unwrap_or(0);
            if member.tasks.contains(task) { owner_count > 1 } else { owner_count > 0 || has_foreign_tasks }
        };
        // The member goes on following a task until its owner has released it.
        let awaited: Vec<TaskId> = target.tasks.extract_if(.., is_taken).collect();
        target.standbys.extend(awaited);
        shares[index] = target;
    }
    for (member, share) in members.iter().zip(&mut shares) {
        share.must_rejoin = !member.tasks.is_subset(&share.tasks);
    }
    shares
}

/// Moves each task whose target member is too far behind back to the member that has its state, and adds warm-ups.
fn keep_tasks_with_their_state(
    members: &[&Subscription],
    tasks: &BTreeMap<TaskId, bool>,
    settings: &GroupSettings,
    shares: &mut [Share],
) {
    // For each task, the member that runs it, or else the one with the most state.
    let mut holders = BTreeMap::<TaskId, (bool, i64, usize)>::new();
    for (index, member) in members.iter().enumerate() {
        for (task, sum) in &member.offset_sums {
            let claim = (member.tasks.contains(task), *sum, index);
            holders.entry(*task).and_modify(|best| *best = claim.max(*best)).or_insert(claim);
        }
    }
    let mut moves = Vec::new();
    for (target, member) in members.iter().enumerate() {
        // A member of version 1 cannot warm up.
        let Some(details) = &member.details else { continue };
        for task in shares[target].tasks.iter().filter(|task| tasks[task] && !member.tasks.contains(task)) {
            let Some(&(_, highest, holder)) = holders.get(task) else { continue };
            let lag = highest.saturating_sub(member.offset_sums.get(task).copied().unwrap_or(0));
            // The workers of one instance share its disk.
            if lag > settings.acceptable_lag && members[holder].process_id != member.process_id {
                moves.push((!details.warm_ups.contains(task), lag, *task, target, holder));
            }
        }
    }
    // The warm-ups that have begun go on, and those that are nearly done come next.
    moves.sort_unstable();
    let mut warm_up_count = 0;
    for (_, _, task, target, holder) in moves {
        shares[target].tasks.remove(&task);
        let mut replaces_standby = false;
        for (member, share) in members.iter().zip(&mut *shares) {
            replaces_standby |=
                member.process_id == members[holder].process_id && share.standbys.remove(&task);
        }
        shares[holder].tasks.insert(task);
        // A warm-up that takes the place of a standby costs nothing extra.
        if replaces_standby || warm_up_count < settings.warm_ups_max {
            warm_up_count += usize::from(!replaces_standby);
            shares[target].warm_ups.insert(task);
        }
    }
}

/// Returns the tasks that each member should have in the end.
fn targets(
    members: &[&Subscription],
    tasks: &BTreeMap<TaskId, bool>,
    settings: &GroupSettings,
) -> Vec<Share> {
    // The sticky assignor sorts subtopologies as text, which leading zeros make agree with their numbers.
    let to_task =
        |id: &TaskId| Task { subtopology: format!("{:010}", id.subtopology).into(), partition: id.partition };
    let ids: BTreeMap<Task, TaskId> = tasks.keys().map(|id| (to_task(id), *id)).collect_ordered();
    let claims = members.iter().map(|member| {
        let copies =
            member.details.iter().flat_map(|details| details.standbys.iter().chain(&details.warm_ups));
        let open = member.tasks.iter().map(|id| (to_task(id), Role::Active));
        let open: Tasks = open.chain(copies.map(|id| (to_task(id), Role::Standby))).collect_ordered();
        let sums: BTreeMap<Task, i64> =
            member.offset_sums.iter().map(|(id, sum)| (to_task(id), *sum)).collect_ordered();
        (open, sums)
    });
    let claims: Vec<_> = claims.collect();
    let specs = members.iter().zip(&claims).map(|(member, (open, sums))| {
        let tag = |name: &String| member.details.as_ref()?.tags.get(name).map(String::as_str);
        MemberSpec {
            process_id: &member.process_id,
            tags: settings.spread_tags.iter().map(tag).collect(),
            previous: Some(open),
            task_offsets: Some(sums),
        }
    });
    let standby_counts =
        ids.iter().map(|(task, id)| (task.clone(), if tasks[id] { settings.standby_count } else { 0 }));
    let assigned = assignor::assign(&specs.collect::<Vec<_>>(), &standby_counts.collect_ordered());
    let to_share = |assigned: Tasks| {
        let with_role =
            |wanted: Role| assigned.iter().filter(|it| it.1 == wanted).map(|it| ids[&it.0]).collect_ordered();
        Share { tasks: with_role(Role::Active), standbys: with_role(Role::Standby), ..Share::default() }
    };
    assigned.into_iter().map(to_share).collect()
}

#[cfg(test)]
mod tests {
    use proptest::collection::{btree_set, vec};
    use proptest::prelude::*;

    use super::*;
    use crate::formats::membership::Details;

    fn tasks(counts: &[i32]) -> BTreeMap<TaskId, bool> {
        let ids = |(subtopology, count): (u32, &i32)| {
            (0..*count).map(move |partition| TaskId { subtopology, partition })
        };
        (0..).zip(counts).flat_map(ids).map(|id| (id, true)).collect()
    }

    proptest! {
        #[test]
        fn a_task_moves_only_after_its_warm_up_and_the_load_evens_out(
            old_count in 1..4_usize,
            new_count in 1..4_usize,
            workers_each in 1..3_usize,
            standby_count in 0..3_usize,
            counts in vec(1..8_i32, 1..3),
        ) {
            const END: i64 = 1_000;
            let settings = GroupSettings { standby_count, warm_ups_max: 2, acceptable_lag: 10, ..GroupSettings::default() };
            let tasks = tasks(&counts);
            let mut members: Vec<Subscription> = Vec::new();
            for process_count in [old_count, old_count + new_count] {
                let is_first = members.is_empty();
                members.extend((members.len()..process_count * workers_each).map(|index| Subscription {
                    process_id: (index / workers_each).to_string(),
                    details: Some(Details::default()),
                    ..Subscription::default()
                }));
                for round in 0.. {
                    prop_assert!(round < 4 * tasks.len() + 4, "the assignment does not settle");
                    let shares = assign_tasks(&members, 0, &tasks, &settings);
                    prop_assert!(standby_count > 0 || shares.iter().map(|share| share.warm_ups.len()).sum::<usize>() <= 2);
                    let before = members.clone();
                    for (member, share) in members.iter_mut().zip(&shares) {
                        let has_state = |task| before.iter().any(|it| it.process_id == member.process_id && it.offset_sums.contains_key(task));
                        prop_assert!(is_first || share.tasks.iter().all(has_state));
                        member.tasks.clone_from(&share.tasks);
                        member.offset_sums.extend(share.tasks.iter().chain(&share.standbys).chain(&share.warm_ups).map(|id| (*id, END)));
                        member.details = Some(Details { standbys: share.standbys.clone(), warm_ups: share.warm_ups.clone(), ..Details::default() });
                    }
                    if shares.iter().all(|share| !share.must_rejoin && share.warm_ups.is_empty()) {
                        break;
                    }
                }
                let loads = Vec::from_iter(members.iter().map(|member| member.tasks.len()));
                prop_assert_eq!(loads.iter().sum::<usize>(), tasks.len());
                prop_assert!(loads.iter().max().unwrap() - loads.iter().min().unwrap() <= 1);
            }
        }

        #[test]
        fn tasks_move_only_after_they_were_closed_and_two_rounds_assign_all(
            drawn in vec((0..3_u8, prop::bool::weighted(0.85), btree_set((0..2_u32, 0..6_i32), 0..5)), 0..5),
        ) {
            let mut members = vec![Subscription { topology_hash: 1, ..Subscription::default() }];
            members.extend(drawn.into_iter().map(|(process, is_current, tasks)| Subscription {
                process_id: process.to_string(),
                topology_hash: if is_current { 1 } else { 2 },
                tasks: tasks.into_iter().map(|(subtopology, partition)| TaskId { subtopology, partition }).collect(),
                ..Subscription::default()
            }));
            let mut rounds = 0;
            loop {
                rounds += 1;
                let shares = assign_tasks(&members, 1, &tasks(&[5, 3]), &GroupSettings::default());
                for (index, share) in shares.iter().enumerate() {
                    let others = members.iter().enumerate().filter(|(other, it)| *other != index && it.topology_hash == 1);
                    prop_assert!(others.flat_map(|(_, other)| &other.tasks).all(|task| !share.tasks.contains(task)));
                    prop_assert!(share.tasks.is_empty() || members[index].topology_hash == 1);
                }
                for (member, share) in members.iter_mut().zip(&shares) {
                    member.tasks = share.tasks.iter().copied().collect();
                }
                if !shares.iter().any(|share| share.must_rejoin) {
                    prop_assert_eq!(members.iter().map(|member| member.tasks.len()).sum::<usize>(), 8);
                    break;
                }
                prop_assert!(rounds < 2);
            }
        }
    }
}
