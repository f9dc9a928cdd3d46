//! The assignor that the leader of the application's classic group runs.
//!
//! It uses the same sticky algorithm as the broker does for streams groups. Rebalances are cooperative: a task that
//! moves is first only taken from its owner. The owner commits and closes it, and then starts a second rebalance.
//!
//! Each member measures the lag of its own open tasks, so the leader needs no requests of its own.
//!
//! Releases of an application share the tasks if their subtopologies read the same topics, even if their stores differ.
//! A task does not return to an earlier release while the group has a member of a later one.
//!
//! **Invariant:** No member receives an active task that another member has active.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use klamm_assignment::assignor::{self, MemberSpec, Settings, StateReport};
use klamm_assignment::task::{Role, Task, Tasks};
use klamm_client::Partitions;
use klamm_client::streams::CustomAssignor;
use klamm_util::ordered::CollectOrdered;
use klamm_util::sync::Poison;

use super::topics::Layout;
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
        let layout = self.layout.lock().ignore_poison().clone();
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
                leader_topology_hash: if share.is_eligible { member.topology_hash } else { leader_hash },
                must_rejoin: share.must_rejoin || has_grown,
                standbys: share.standbys.clone(),
                warm_ups: share.warm_ups.clone(),
                hosts: hosts.clone(),
                takeovers: share.takeovers.clone(),
                upgraded: share.upgraded.clone(),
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
    takeovers: BTreeSet<TaskId>,
    upgraded: BTreeSet<TaskId>,
    /// Whether a task ID means the same partitions to the member as to the leader.
    is_eligible: bool,
    /// Whether the member has an active task that it must give up.
    must_rejoin: bool,
}

fn hosts(members: &[Subscription], shares: &[Share]) -> Vec<Host> {
    let mut hosts = BTreeMap::<&Endpoint, Host>::new();
    for (member, share) in members.iter().zip(shares) {
        let Some(endpoint) = &member.endpoint else {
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
    let compatible = compatible_topologies(members, leader_hash);
    let (eligible, others): (Vec<_>, Vec<_>) =
        members.iter().enumerate().partition(|(_, member)| compatible.contains(&member.topology_hash));
    // A task ID of another topology may stand for any partitions, so no task may start until all those are closed.
    let has_foreign_tasks = others.iter().any(|(_, member)| !member.tasks.is_empty());
    let subscriptions: Vec<&Subscription> = eligible.iter().map(|(_, member)| *member).collect();
    let targets = targets(&subscriptions, tasks, settings);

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

/// Returns the hashes of the topologies whose subtopologies read the same topics as the leader's.
fn compatible_topologies(members: &[Subscription], leader_hash: u64) -> BTreeSet<u64> {
    let known = members.iter().map(|member| (member.topology_hash, member.sources_hash));
    let sources: BTreeMap<u64, u64> = known.collect_ordered();
    let compatible = sources.keys().filter(|hash| sources.get(hash) == sources.get(&leader_hash));
    compatible.copied().chain([leader_hash]).collect_ordered()
}

/// Returns for each topology hash when its oldest member started, which is the order in which they were released.
fn release_times(members: &[&Subscription]) -> BTreeMap<u64, i64> {
    let mut times = BTreeMap::new();
    for member in members {
        let earliest = times.entry(member.topology_hash).or_insert(member.started_at_ms);
        *earliest = member.started_at_ms.min(*earliest);
    }
    times
}

/// Returns the tasks that each member should have once their owners have released them.
fn targets(members: &[&Subscription], tasks: &BTreeMap<TaskId, bool>, group: &GroupSettings) -> Vec<Share> {
    let owned: BTreeSet<TaskId> = members.iter().flat_map(|member| &member.tasks).copied().collect_ordered();
    let mut claims = Vec::from_iter(members.iter().map(|member| (roles(member, &owned), report(member))));
    let release_times = release_times(members);
    if release_times.len() > 1 {
        tracing::warn!(
            "the instances run versions of the application that have different stores; a store misses the records \
             that an instance without it processes"
        );
        adopt_upgraded_tasks(members, &release_times, &mut claims);
    }

    let specs = Vec::from_iter(members.iter().zip(&claims).map(|(member, (roles, report))| {
        let tag = |name: &String| member.tags.get(name).map(String::as_str);
        MemberSpec {
            process_id: &member.process_id,
            tags: group.spread_tags.iter().map(tag).collect(),
            previous: Some(roles),
            report,
            is_report_outdated: false,
            can_warm_up: true,
            release: release_times[&member.topology_hash],
        }
    }));

    // A member cannot warm up a task that has no changelogs in its own release.
    let stateless: BTreeSet<u32> =
        members.iter().flat_map(|member| &member.stateless).copied().collect_ordered();
    let wanted =
        tasks.iter().map(|(id, has_state)| (to_task(id), *has_state && !stateless.contains(&id.subtopology)));
    let settings = Settings {
        standby_count: group.standby_count,
        warm_ups_max: group.warm_ups_max,
        acceptable_lag: group.acceptable_lag,
    };
    let targets = assignor::assign(&specs, &wanted.collect_ordered(), settings);

    let ids: BTreeMap<Task, TaskId> = tasks.keys().map(|id| (to_task(id), *id)).collect_ordered();
    let shares = specs.iter().zip(&targets).map(|(spec, target)| {
        let later = specs.iter().zip(&targets).filter(|(other, _)| other.release > spec.release);
        let upgraded = later.flat_map(|(_, tasks)| tasks).filter(|(_, role)| *role == Role::Active);
        let with_role = |wanted: Role| {
            target.iter().filter(|(_, role)| *role == wanted).map(|(task, _)| ids[task]).collect_ordered()
        };
        Share {
            tasks: with_role(Role::Active),
            standbys: with_role(Role::Standby),
            warm_ups: with_role(Role::Warmup),
            takeovers: spec.takeovers(target, settings).iter().map(|task| ids[task]).collect_ordered(),
            upgraded: upgraded.map(|(task, _)| ids[task]).collect_ordered(),
            is_eligible: true,
            must_rejoin: false,
        }
    });
    shares.collect()
}

/// Finds an owner in a later release for each upgraded task that has lost its own. The sticky assignor then keeps the
/// task away from the earlier releases, even if they have more of its state.
fn adopt_upgraded_tasks(
    members: &[&Subscription],
    release_times: &BTreeMap<u64, i64>,
    claims: &mut [(Tasks, StateReport)],
) {
    let release = |member: &Subscription| release_times[&member.topology_hash];
    let mut outgrown_releases = BTreeMap::new();
    for member in members {
        for id in &member.upgraded {
            let outgrown = outgrown_releases.entry(id).or_insert(i64::MIN);
            *outgrown = release(member).max(*outgrown);
        }
    }

    for (id, outgrown) in outgrown_releases {
        let active = (to_task(id), Role::Active);
        if claims.iter().any(|(roles, _)| roles.contains(&active)) {
            continue;
        }

        let candidates = members.iter().zip(&mut *claims).filter(|(member, _)| release(member) > outgrown);
        let best =
            candidates.max_by_key(|(member, (roles, _))| (member.offset_sums.get(id), Reverse(roles.len())));
        if let Some((_, (roles, report))) = best {
            // An owner that reports no offset would count as running.
            report.offsets.entry(to_task(id)).or_insert(0);
            roles.retain(|(task, _)| *task != active.0);
            roles.insert(active);
        }
    }
}

/// Returns a member's tasks. One that was released for the member to take it over counts as active already.
fn roles(member: &Subscription, owned: &BTreeSet<TaskId>) -> Tasks {
    let mut roles = BTreeMap::new();
    roles.extend(member.standbys.iter().map(|id| (to_task(id), Role::Standby)));
    roles.extend(member.warm_ups.iter().map(|id| (to_task(id), Role::Warmup)));
    let released = member.takeovers.difference(owned);
    roles.extend(member.tasks.iter().chain(released).map(|id| (to_task(id), Role::Active)));
    roles.into_iter().collect_ordered()
}

fn report(member: &Subscription) -> StateReport {
    let by_task =
        |sums: &BTreeMap<TaskId, i64>| sums.iter().map(|(id, sum)| (to_task(id), *sum)).collect_ordered();
    StateReport {
        offsets: by_task(&member.offset_sums),
        end_offsets: by_task(&member.end_offset_sums),
        takeovers: member.takeovers.iter().map(to_task).collect_ordered(),
    }
}

/// The sticky assignor sorts subtopologies as text, which leading zeros make agree with their numbers.
fn to_task(id: &TaskId) -> Task {
    Task { subtopology: format!("{:010}", id.subtopology).into(), partition: id.partition }
}

#[cfg(test)]
mod tests {
    use proptest::collection::{btree_set, vec};
    use proptest::prelude::*;

    use super::*;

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
                    ..Subscription::default()
                }));
                for round in 0.. {
                    prop_assert!(round < 4 * tasks.len() + 4, "the assignment does not settle");
                    let shares = assign_tasks(&members, 0, &tasks, &settings);
                    prop_assert!(standby_count > 0 || shares.iter().map(|share| share.warm_ups.len()).sum::<usize>() <= 2);

                    let before = members.clone();
                    for (member, share) in members.iter_mut().zip(&shares) {
                        let has_state = |task| before.iter().any(|earlier| earlier.process_id == member.process_id && earlier.offset_sums.contains_key(task));
                        prop_assert!(is_first || share.tasks.iter().all(has_state));
                        member.tasks.clone_from(&share.tasks);
                        member.offset_sums.extend(share.tasks.iter().chain(&share.standbys).chain(&share.warm_ups).map(|id| (*id, END)));
                        member.standbys.clone_from(&share.standbys);
                        member.warm_ups.clone_from(&share.warm_ups);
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
            let mut members = vec![Subscription { topology_hash: 1, sources_hash: 1, ..Subscription::default() }];
            members.extend(drawn.into_iter().map(|(process, is_current, tasks)| Subscription {
                process_id: process.to_string(),
                topology_hash: if is_current { 1 } else { 2 },
                sources_hash: if is_current { 1 } else { 2 },
                tasks: tasks.into_iter().map(|(subtopology, partition)| TaskId { subtopology, partition }).collect(),
                ..Subscription::default()
            }));

            let mut rounds = 0;
            loop {
                rounds += 1;
                let shares = assign_tasks(&members, 1, &tasks(&[5, 3]), &GroupSettings::default());
                for (index, share) in shares.iter().enumerate() {
                    let others = members.iter().enumerate().filter(|(other, peer)| *other != index && peer.topology_hash == 1);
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
