//! A randomized simulation of a streams group. Threads join, reconcile late, miss responses and die. The
//! coordinator crashes and has its appends rejected, and topics and settings change.
//!
//! After every step, no task is active on two members, no process has a task twice, and a reload changes
//! nothing. At the end, the group is stable, every task is running with its standbys, and heartbeats write
//! nothing.

use std::collections::BTreeSet;

use klamm_protocol::error_code::ErrorCode;
use proptest::prelude::*;

use crate::streams_client::*;
use crate::world::World;

/// The process of each thread. The first two threads are static members.
const PROCESSES: [char; 5] = ['a', 'b', 'a', 'b', 'c'];

#[derive(Clone, Debug)]
enum Op {
    Heartbeat { thread: usize, reconciles: bool, gets_response: bool },
    Stop { thread: usize, sends_leave: bool },
    Grow,
    Standbys(usize),
    Wait(u64),
    RejectAppend,
    Crash,
}

/// `reliability` is the probability that a thread applies its assignment, receives a response, or leaves the
/// group when it stops.
fn op(reliability: f64) -> impl Strategy<Value = Op> {
    let thread = || 0..PROCESSES.len();
    let mostly = || prop::bool::weighted(reliability);
    prop_oneof![
        30 => (thread(), mostly(), mostly()).prop_map(|(thread, reconciles, gets_response)| Op::Heartbeat { thread, reconciles, gets_response }),
        4 => (thread(), mostly()).prop_map(|(thread, sends_leave)| Op::Stop { thread, sends_leave }),
        1 => Just(Op::Grow),
        2 => (0..3_usize).prop_map(Op::Standbys),
        3 => prop::sample::select(&[1_000, 1_000, 21_000][..]).prop_map(Op::Wait),
        1 => Just(Op::RejectAppend),
        1 => Just(Op::Crash),
    ]
}

#[derive(Default)]
struct Thread {
    start_count: u32,
    epoch: i32,
    /// The active and standby tasks.
    running: [Vec<i32>; 2],
    assigned: [Vec<i32>; 2],
    /// The tasks that the coordinator is known to have received in a report.
    reported: Option<[Vec<i32>; 2]>,
    /// Whether its last heartbeat was fenced and it missed the response.
    ///
    /// Such a thread may have started a task after reporting that it did not own it. No coordinator can
    /// distinguish that from a revoked task; it can only reject the thread's commits.
    is_fenced: bool,
}

struct Simulation {
    world: World,
    threads: [Thread; 5],
    task_count: i32,
    standby_count: usize,
}

impl Simulation {
    fn id(&self, index: usize) -> String {
        format!("{}{index}-{}", PROCESSES[index], self.threads[index].start_count)
    }

    fn send(&mut self, index: usize, request: Request) -> Response {
        send(
            &mut self.world,
            Request { instance_id: (index < 2).then(|| index.to_string().into()), ..request },
        )
        .response
    }

    fn step(&mut self, op: &Op) {
        match *op {
            Op::Heartbeat { thread, reconciles, gets_response } => {
                self.send_heartbeat(thread, reconciles, gets_response)
            }
            Op::Stop { thread, sends_leave } => {
                if sends_leave {
                    self.send(thread, heartbeat(&self.id(thread), if thread < 2 { -2 } else { -1 }));
                }
                self.threads[thread] =
                    Thread { start_count: self.threads[thread].start_count + 1, ..Thread::default() };
            }
            Op::Grow => {
                self.task_count += 1;
                self.world.create_topic("t", self.task_count);
                self.world.create_topic("log", self.task_count);
            }
            Op::Standbys(count) => {
                self.standby_count = count;
                self.world.set_group_config("streams.num.standby.replicas", &count.to_string());
            }
            Op::Wait(ms) => self.world.advance(ms),
            Op::RejectAppend => self.world.rejections_left = 1,
            Op::Crash => {
                let before = describe(&mut self.world);
                self.world.compact();
                self.world.crash();
                assert_eq!(describe(&mut self.world), before);
            }
        }
    }

    fn send_heartbeat(&mut self, index: usize, reconciles: bool, gets_response: bool) {
        let id = self.id(index);
        let thread = &mut self.threads[index];
        if reconciles {
            thread.running = thread.assigned.clone();
        }

        let request = match thread.reported.take() {
            _ if thread.epoch == 0 => join(&id),
            Some(reported) if reported == thread.running => heartbeat(&id, thread.epoch),
            _ => owning(&id, thread.epoch, &thread.running[0], &thread.running[1]),
        };
        let response = self.send(index, request);

        let thread = &mut self.threads[index];
        let error = ErrorCode::of(response.error_code);
        thread.is_fenced = error == ErrorCode::FencedMemberEpoch;
        match error {
            _ if !gets_response => {}
            ErrorCode::None => {
                thread.epoch = response.member_epoch;
                // Like the Java client, the thread reports its tasks after every assignment.
                match tasks(&response) {
                    Some(assigned) => thread.assigned = assigned,
                    None => thread.reported = Some(thread.running.clone()),
                }
            }
            ErrorCode::NotCoordinator | ErrorCode::UnreleasedInstanceId => {}
            ErrorCode::FencedMemberEpoch | ErrorCode::UnknownMemberId => {
                *thread = Thread { start_count: thread.start_count, ..Thread::default() };
            }
            other => panic!("{other:?}"),
        }
    }

    /// Checks for duplicate tasks, and returns the number of active tasks and of all tasks. Fenced threads
    /// are ignored: they keep running but cannot commit.
    fn check(&mut self) -> (usize, usize) {
        let members = describe(&mut self.world).members;
        let mut active = BTreeSet::new();
        let mut by_process = BTreeSet::new();
        for (index, thread) in self.threads.iter().enumerate() {
            if !thread.is_fenced && members.iter().any(|member| *member.member_id == self.id(index)) {
                assert!(
                    thread.running[0].iter().all(|task| active.insert(*task)),
                    "a task is active on two members"
                );
                let mut all = thread.running.iter().flatten();
                assert!(
                    all.all(|task| by_process.insert((PROCESSES[index], *task))),
                    "a process has the same task twice"
                );
            }
        }
        (active.len(), by_process.len())
    }

    fn round(&mut self) {
        self.world.advance(9_000);
        (0..PROCESSES.len()).for_each(|thread| self.send_heartbeat(thread, true, true));
    }
}

/// Runs the operations, and then lets the group settle without faults.
fn run(ops: &[Op], delay_ms: &str) {
    let mut simulation =
        Simulation { world: world(), threads: Default::default(), task_count: 2, standby_count: 0 };
    simulation.world.set_group_config("streams.assignment.interval.ms", delay_ms);
    simulation.world.set_group_config("streams.initial.rebalance.delay.ms", delay_ms);
    for op in ops {
        simulation.step(op);
        simulation.check();
    }
    simulation.world.rejections_left = 0;
    for _ in 0..12 {
        simulation.round();
        simulation.check();
    }
    let written = simulation.world.log.len();
    let task_count = simulation.task_count as usize;
    simulation.round();
    assert_eq!(simulation.world.log.len(), written);
    assert_eq!(state(&mut simulation.world), "Stable");
    assert_eq!(simulation.check(), (task_count, task_count * (1 + simulation.standby_count)));
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    #[ignore = "slow: the quick tier runs one seed"]
    fn no_task_runs_twice_and_eventually_all_run(
        ops in prop_oneof![prop::collection::vec(op(0.8), 1..120), prop::collection::vec(op(0.5), 1..120)],
        delay_ms in prop::sample::select(vec!["0", "0", "1000"]),
    ) {
        run(&ops, delay_ms);
    }
}
