//! The incidents of a run. Each starts from a healthy cluster, draws its details at random, and ends with a healthy one.

use std::path::{Path, PathBuf};

use klamm_log::disk::Disk;
use klamm_protocol::messages::create_topics::CreateTopicsRequest;
use klamm_protocol::messages::unregister_broker::UnregisterBrokerRequest;

use super::super::CONTROLLER;
use super::super::client::{create_topic_request, send_request};
use super::{Cluster, ConditionKind, DETECTION_MS, NODES, Run, TOPIC, pick};

#[derive(Clone, Copy, Debug)]
pub(super) enum Incident {
    /// All nodes crash while one is behind. Another comes back with an earlier disk, and the third boots late.
    LateController,
    /// The same with a controller that forgets nothing.
    LateBroker,
    /// Several nodes lose segments, and a disk may die during the repair.
    LostSegments,
    /// The same while the nodes run.
    VanishedSegments,
    /// The only in-sync replica loses segments, of which a lagging follower has some.
    LaggingFollower,
    /// The in-sync replicas crash, and an operator asks for an unclean election while one of them waits for the other.
    ImpatientOperator,
    /// The last broker to stop loses its partitions and checkpoints, and starts first.
    EmptiedBroker,
    /// Two nodes lose the same segment, and the third is gone for good.
    DeadNode,
    /// Two nodes die, and the active controller follows within a second. It boots last, after the wait. No disk forgets anything.
    StaggeredPowerCut,
    /// The followers die before their leader. One of them boots first, and is elected alone. No disk forgets anything.
    LoneSurvivor,
}

impl Incident {
    pub(super) const ALL: [Self; 10] = [
        Self::LateController,
        Self::LateBroker,
        Self::LostSegments,
        Self::VanishedSegments,
        Self::LaggingFollower,
        Self::ImpatientOperator,
        Self::EmptiedBroker,
        Self::DeadNode,
        Self::StaggeredPowerCut,
        Self::LoneSurvivor,
    ];

    /// Returns `None` if the incident works with either kind of controller.
    pub(super) fn needs_dedicated_controller(self) -> Option<bool> {
        match self {
            Self::LateController | Self::StaggeredPowerCut => Some(false),
            Self::LostSegments | Self::VanishedSegments => None,
            _ => Some(true),
        }
    }
}

impl Run<'_> {
    pub(super) async fn suffer(&mut self, incident: Incident) {
        let mut nodes = NODES;
        nodes.sort_by_cached_key(|_| self.rng.below(100));
        let may_lose = match incident {
            Incident::LateController | Incident::LateBroker => Box::pin(self.boot_late(nodes)).await,
            Incident::LostSegments => Box::pin(self.lose_segments(nodes, true)).await,
            Incident::VanishedSegments => Box::pin(self.lose_segments(nodes, false)).await,
            Incident::LaggingFollower => Box::pin(self.lag_behind_a_hole(nodes)).await,
            Incident::ImpatientOperator => Box::pin(self.elect_impatiently(nodes)).await,
            Incident::EmptiedBroker => Box::pin(self.empty_a_broker(nodes)).await,
            Incident::DeadNode => Box::pin(self.outlive_a_node(nodes)).await,
            Incident::StaggeredPowerCut => Box::pin(self.stagger_a_power_cut()).await,
            Incident::LoneSurvivor => Box::pin(self.elect_a_lone_survivor(nodes)).await,
        };
        Box::pin(self.recover(may_lose)).await;
    }

    async fn boot_late(&mut self, [forgetful, late, behind]: [i32; 3]) -> bool {
        self.cluster.cut_power(behind);
        let earlier = self.cluster.machine(forgetful).disk.after_power_cut(self.rng.below(u64::MAX));
        self.until_out_of_sync(late, behind).await;
        for _ in 0..self.rng.below(4) {
            let first = pick(&mut self.rng, &[forgetful, late]);
            self.prefer(first).await;
            self.pass(1_000).await;
        }

        let unused = ["u", "v"].into_iter().find(|name| !self.witness.created_topics.contains(name));
        if let Some(name) = unused.filter(|_| self.rng.below(2) == 0) {
            let created = self.cluster.send_request(late, &create_topic_request(name, &[late])).await;
            self.witness
                .created_topics
                .extend(created.filter(|created| created.topics[0].error_code == 0).map(|_| name));
        }
        // A replica learns only later that its last records were committed.
        self.write_some().await;
        let pause_ms = pick(&mut self.rng, &[0, 3_000]);
        self.pass(pause_ms).await;

        self.cluster.nodes.clone().into_iter().for_each(|node| self.cluster.cut_power(node));
        self.cluster.machine(forgetful).disk = earlier.into();
        self.witness.record_fault(self.cluster);
        self.cluster
            .nodes
            .clone()
            .into_iter()
            .filter(|node| *node != late)
            .for_each(|node| self.cluster.start(node));

        // A dedicated controller remembers that the forgetful node is the only other candidate. If the late one has crashed before
        // it could store its high watermark, it cannot tell its records from ones that were never committed.
        self.witness.has_lone_leader = pause_ms == 0 && self.cluster.nodes.contains(&CONTROLLER);

        let is_too_late = self.rng.below(3) > 0;
        if is_too_late {
            self.write_some().await;
            self.is_operator_active = true;
            self.write_some().await;
            self.pass(3_000).await;
        } else {
            self.pass(22_000).await;
        }
        is_too_late
    }

    async fn stagger_a_power_cut(&mut self) -> bool {
        let late = self.cluster.describe_quorum(1).await.expect("the quorum should have a leader").leader_id;
        let others = Vec::from_iter(NODES.into_iter().filter(|node| *node != late));
        self.die_one_after_another(&others, late).await;

        others.iter().for_each(|node| self.cluster.start(*node));
        self.write_some().await;
        false
    }

    async fn elect_a_lone_survivor(&mut self, [late, first, second]: [i32; 3]) -> bool {
        // The controller dies too, because it would otherwise take the followers out of the ISR.
        self.die_one_after_another(&[CONTROLLER, first, second], late).await;

        self.witness.has_lone_leader = true;
        [CONTROLLER, first].into_iter().for_each(|node| self.cluster.start(node));
        self.until("the survivor leads", |cluster| cluster.leading_node() == Some(first)).await;
        self.cluster.start(second);
        self.write_some().await;
        false
    }

    /// Ends the `early` nodes, and then the `late` one, which meanwhile takes requests that it cannot commit.
    async fn die_one_after_another(&mut self, early: &[i32], late: i32) {
        self.prefer(late).await;
        self.write_some().await;

        // The controller fences a broker at once only if its machine still refuses connections.
        let is_killed = self.rng.below(4) > 0;
        for node in early {
            if is_killed { self.cluster.kill(*node) } else { self.cluster.cut_power(*node) }
        }
        if self.rng.below(3) == 0 {
            let request = CreateTopicsRequest { timeout_ms: 100, ..create_topic_request("w", &NODES) };
            let client = self.cluster.client.clone();
            let sent = async {
                tokio::select! { biased;
                    _ = send_request(&client, late, &request) => {}
                    () = client.sleep_until(client.mono().plus_ms(100)) => {}
                }
            };
            self.cluster.drive(sent).await;
        }
        let gap_ms = self.rng.between(300..=900);
        assert!(!self.try_write_within(gap_ms).await, "a write was acknowledged without the followers");
        self.cluster.cut_power(late);
    }

    async fn lose_segments(&mut self, [first, second, third]: [i32; 3], while_stopped: bool) -> bool {
        let victims = &[first, second, third][..self.rng.between(1..=3) as usize];
        let is_third_down = victims.len() < 3 && self.rng.below(3) == 0;
        if is_third_down {
            self.cluster.cut_power(third);
            self.until_out_of_sync(first, third).await;
        }

        if while_stopped {
            self.cluster.nodes.clone().into_iter().for_each(|node| self.cluster.cut_power(node));
        }
        let is_same = self.rng.below(2) == 0;
        let mut positions = self.any_closed_segments(first);
        for node in victims {
            self.delete_segments(*node, positions.clone());
            if !is_same {
                positions = self.any_closed_segments(first);
            }
        }
        self.cluster
            .nodes
            .clone()
            .into_iter()
            .filter(|node| !is_third_down || *node != third)
            .for_each(|node| self.cluster.start(node));

        // A repair must not cost the partition its availability.
        self.write_some().await;
        for _ in 0..self.rng.below(40) {
            assert!(
                self.try_write().await
                    || self.cluster.serving().len() < 2
                    || while_stopped && self.is_starting(),
                "a repair has stopped writes"
            );
            self.pass(250).await;
        }

        self.is_operator_active = true;
        if !is_third_down && self.rng.below(2) == 0 {
            self.cluster.lose_disk(third);
            self.witness.record_fault(self.cluster);
            let down_ms = self.rng.below(15_000);
            self.pass(down_ms).await;
        }
        false
    }

    async fn lag_behind_a_hole(&mut self, [leader, follower, other]: [i32; 3]) -> bool {
        self.cluster.set_config(Some(TOPIC), "min.insync.replicas", Some("1")).await;
        for node in [other, follower] {
            self.cluster.stop_and_wait(node).await;
            self.write_some().await;
        }
        self.cluster.stop_and_wait(leader).await;

        let end = self.cluster.segments(leader, TOPIC, 0).len() - 1;
        let start = self.rng.below(self.cluster.segments(follower, TOPIC, 0).len() as u64) as usize;
        self.delete_segments(leader, start..end);
        self.cluster.start_all();
        self.until("every replica is whole", Cluster::is_repaired).await;
        self.cluster.set_config(Some(TOPIC), "min.insync.replicas", Some("2")).await;
        false
    }

    async fn elect_impatiently(&mut self, [complete, gone, stale]: [i32; 3]) -> bool {
        self.cluster.stop_and_wait(stale).await;
        self.write_some().await;
        self.pass(2_000).await;
        self.cluster.cut_power(complete);
        self.cluster.lose_disk(gone);
        self.witness.record_fault(self.cluster);

        self.cluster.start(stale);
        self.pass(12_000).await;
        self.cluster.start(complete);
        let patience_ms = self.rng.between(3_000..=25_000);
        self.pass(patience_ms).await;
        self.elect(true).await;
        self.pass(3_000).await;
        assert_eq!(self.cluster.leading_node(), Some(complete));
        false
    }

    async fn empty_a_broker(&mut self, nodes @ [.., last]: [i32; 3]) -> bool {
        for node in nodes {
            self.cluster.stop_and_wait(node).await;
        }
        let disk = self.cluster.machine(last).disk.clone();
        for entry in
            disk.list_dir(Path::new("/data")).unwrap().into_iter().filter(|entry| entry.name.contains('-'))
        {
            let path = Path::new("/data").join(entry.name);
            if entry.is_dir { disk.remove_dir_all(&path) } else { disk.remove_file(&path) }.unwrap();
        }
        self.witness.record_fault(self.cluster);

        self.cluster.start(last);
        let lead_ms = self.rng.between(2_000..=6_000);
        self.pass(lead_ms).await;
        false
    }

    async fn outlive_a_node(&mut self, [first, second, dead]: [i32; 3]) -> bool {
        self.cluster.lose_disk(dead);
        self.witness.record_fault(self.cluster);
        self.until_out_of_sync(first, dead).await;
        let positions = self.any_closed_segments(first);
        let mut deleted = Vec::new();
        for node in [first, second] {
            self.cluster.stop_and_wait(node).await;
            deleted.push(self.delete_segments(node, positions.clone()));
        }
        // Compaction and earlier repairs may have given the replicas different segments.
        let is_hole_shared = deleted[0].iter().any(|segment| deleted[1].contains(segment));
        [first, second, CONTROLLER].into_iter().for_each(|node| self.cluster.start(node));

        let is_damaged = |cluster: &mut Cluster| {
            cluster.serving().len() < 2
                || [first, second].iter().any(|node| cluster.reports(*node, ConditionKind::CorruptReplica))
        };
        self.pass(2 * DETECTION_MS).await;
        assert!(
            !is_hole_shared || is_damaged(self.cluster),
            "records were given up although a replica may have them"
        );
        self.cluster.send_request(first, &UnregisterBrokerRequest { broker_id: dead }).await;
        self.until("the hole is given up", |cluster| !is_damaged(cluster)).await;
        false
    }

    /// Returns whether a node that runs has not joined the ISR yet.
    fn is_starting(&mut self) -> bool {
        let running =
            Vec::from_iter(NODES.into_iter().filter(|node| self.cluster.machine(*node).process.is_some()));
        running.into_iter().any(|node| !self.cluster.machine(node).status.is_serving())
    }

    async fn until_out_of_sync(&mut self, observer: i32, node: i32) {
        self.until("the node has left the ISR", |cluster| {
            cluster
                .state_of(observer)
                .is_some_and(|state| state.has_leader() && state.isr.iter().all(|member| member.0 != node))
        })
        .await;
    }

    fn any_closed_segments(&mut self, node: i32) -> std::ops::Range<usize> {
        let count = self.cluster.segments(node, TOPIC, 0).len().max(2) as u64 - 1;
        let start = self.rng.below(count) * self.rng.below(2);
        start as usize..self.rng.between(start + 1..=count) as usize
    }

    /// Deletes all files of the closed segments at these positions, and returns those segments.
    fn delete_segments(&mut self, node: i32, positions: std::ops::Range<usize>) -> Vec<PathBuf> {
        self.witness.check(self.cluster);
        let disk = self.cluster.machine(node).disk.clone();
        let mut segments = self.cluster.segments(node, TOPIC, 0);
        segments.pop();
        let deleted = Vec::from_iter(segments.into_iter().take(positions.end).skip(positions.start));
        for segment in &deleted {
            tracing::warn!(node, ?segment, "deleting a segment");
            for suffix in ["log", "index", "timeindex", "txnindex", "snapshot"] {
                let _ = disk.remove_file(&segment.with_extension(suffix));
            }
            disk.sync_dir(segment.parent().unwrap()).unwrap();
        }
        self.witness.record_fault(self.cluster);
        deleted
    }
}
