//! The assignor that the leader of the application's classic group runs.
//!
//! It uses the same sticky algorithm as the broker does for streams groups. Rebalances are cooperative: a task that
//! moves is first only taken from its owner. The owner commits and closes it, and then starts a second rebalance.
//!
//! **Invariant:** No member receives a task that another member has open.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use klamm_assignment::assignor::{self, MemberSpec};
use klamm_assignment::task::{Role, Task, Tasks};
use klamm_client::streams::CustomAssignor;
use klamm_client::{Partitions, TopicPartition};
use klamm_protocol::ordered::CollectOrdered;

use super::topics::Layout;
use super::watch::lock;
use crate::formats::membership::{Assignment, Subscription};
use crate::graph::Application;
use crate::internal_topics::topology_hash;
use crate::record::TaskId;

pub(super) struct Assignor {
    pub(super) app: Arc<Application>,
    pub(super) layout: Arc<Mutex<Layout>>,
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
        let shares = assign_tasks(&members, leader_hash, &layout.task_counts);
        let assignments = members.iter().zip(shares).map(|(member, share)| {
            let partitions = share.tasks.iter().flat_map(|task| self.partitions_of(*task, &layout));
            let assignment = Assignment {
                member_layout_hash: member.layout_hash,
                leader_topology_hash: leader_hash,
                must_rejoin: share.must_rejoin || has_grown,
            };
            (partitions.collect_ordered(), assignment.encode().into())
        });
        assignments.collect()
    }
}

impl Assignor {
    fn partitions_of(&self, task: TaskId, layout: &Layout) -> Vec<TopicPartition> {
        let topics =
            self.app.subtopology(task).sources.iter().map(|(topic, _)| self.app.topics[*topic].clone());
        let topics = topics.filter(|topic| task.partition < layout.partition_counts[&**topic]);
        topics.map(|topic| TopicPartition { topic, partition: task.partition }).collect()
    }
}

/// One member's part of an assignment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Share {
    tasks: Vec<TaskId>,
    /// Whether the member has a task open that it must give up.
    must_rejoin: bool,
}

fn assign_tasks(members: &[Subscription], leader_hash: u64, task_counts: &[i32]) -> Vec<Share> {
    let (eligible, others): (Vec<_>, Vec<_>) =
        members.iter().enumerate().partition(|(_, member)| member.topology_hash == leader_hash);
    // A task id of another topology may stand for any partitions, so no task may start until all those are closed.
    let has_foreign_tasks = others.iter().any(|(_, member)| !member.tasks.is_empty());
    let mut owner_counts = BTreeMap::<TaskId, usize>::new();
    for task in eligible.iter().flat_map(|(_, member)| &member.tasks) {
        *owner_counts.entry(*task).or_default() += 1;
    }
    let mut shares = vec![Share::default(); members.len()];
    let subscriptions: Vec<&Subscription> = eligible.iter().map(|(_, member)| *member).collect();
    for ((index, member), target) in eligible.into_iter().zip(targets(&subscriptions, task_counts)) {
        let is_available = |task: &TaskId| {
            let owner_count = owner_counts.get(task).copied().unwrap_or(0);
            if member.tasks.contains(task) {
                owner_count == 1
            } else {
                owner_count == 0 && !has_foreign_tasks
            }
        };
        shares[index].tasks = target.into_iter().filter(is_available).collect();
    }
    for (member, share) in members.iter().zip(&mut shares) {
        share.must_rejoin = member.tasks.iter().any(|task| share.tasks.binary_search(task).is_err());
    }
    shares
}

/// Returns the sorted tasks that each member should have in the end.
fn targets(members: &[&Subscription], task_counts: &[i32]) -> Vec<Vec<TaskId>> {
    // The sticky assignor sorts subtopologies as text, which leading zeros make agree with their numbers.
    let to_task =
        |id: &TaskId| Task { subtopology: format!("{:010}", id.subtopology).into(), partition: id.partition };
    let ids = (0..)
        .zip(task_counts)
        .flat_map(|(subtopology, count)| (0..*count).map(move |partition| TaskId { subtopology, partition }));
    let ids: BTreeMap<Task, TaskId> = ids.map(|id| (to_task(&id), id)).collect_ordered();
    let claims = members.iter().map(|member| {
        let owned: Tasks = member.tasks.iter().map(|id| (to_task(id), Role::Active)).collect_ordered();
        let on_disk: BTreeMap<Task, i64> =
            member.offset_sums.iter().map(|(id, sum)| (to_task(id), *sum)).collect_ordered();
        (owned, on_disk)
    });
    let claims: Vec<_> = claims.collect();
    let specs = members.iter().zip(&claims).map(|(member, (owned, on_disk))| MemberSpec {
        process_id: &member.process_id,
        tags: Vec::new(),
        previous: Some(owned),
        task_offsets: Some(on_disk),
    });
    let standby_counts = ids.keys().map(|task| (task.clone(), 0)).collect_ordered();
    let assigned = assignor::assign(&specs.collect::<Vec<_>>(), &standby_counts);
    assigned.into_iter().map(|tasks| tasks.iter().map(|(task, _)| ids[task]).collect()).collect()
}

#[cfg(test)]
mod tests {
    use proptest::collection::{btree_set, vec};
    use proptest::prelude::*;

    use super::*;

    proptest! {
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
                let shares = assign_tasks(&members, 1, &[5, 3]);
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
