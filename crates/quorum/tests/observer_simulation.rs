//! A simulation of an observer through elections, truncations, snapshots, lost responses and its own
//! restarts. It checks that every record that the observer considers committed was committed by the quorum,
//! and that the observer catches up in the end.
//!
//! `cargo xtask test -p quorum --seeds N` runs more seeds.

use klamm_protocol::ids::{DirectoryId, LeaderEpoch, NodeId, Offset, Uuid};
use klamm_protocol::time::MonoMs;
use klamm_quorum::observer::{Address, FollowerRequest, LogChange, Observer, ObserverSettings, Step};
use klamm_util::random::Rng;

use crate::controllers::{Log, Quorum};

const STEPS: usize = 300;

pub fn settings(controllers: usize) -> ObserverSettings {
    ObserverSettings {
        cluster_id: "kLaMmPeErKaFkA0000000A".to_owned(),
        node: NodeId(7),
        directory: DirectoryId(Uuid(77)),
        bootstrap_servers: (0..controllers).map(Quorum::address).collect(),
        fetch_timeout_ms: 2_000,
        retry_backoff_ms: 20,
        fetch_bytes_max: 400,
        fetch_snapshot_bytes_max: 100,
    }
}

/// A node with its log on disk.
struct Node {
    observer: Observer,
    log: Log,
    /// The offset after the last record that the node has considered committed.
    committed: i64,
    download: Vec<u8>,
    controllers: usize,
}

impl Node {
    fn new(controllers: usize) -> Self {
        let observer = Observer::new(settings(controllers), LeaderEpoch(0), Offset(0), 0);
        Self { observer, log: Log::default(), committed: 0, download: Vec::new(), controllers }
    }

    /// After a restart, only the records in the snapshot are known to be committed.
    fn restart(&mut self, first_server: usize) {
        let epoch = LeaderEpoch(self.log.last_epoch());
        let committed = Offset(self.log.start());
        self.observer = Observer::new(settings(self.controllers), epoch, committed, first_server);
        self.committed = committed.0;
    }

    fn change(&mut self, change: LogChange) {
        if let LogChange::Truncate(to) = change {
            assert!(to.0 >= self.committed);
        }
        self.log.change(change, &mut self.download);
        self.observer.log_changed(Offset(self.log.end()));
    }

    fn check(&mut self, quorum: &Quorum) {
        self.observer.assert_invariants(&self.log.summary());

        let committed = self.observer.committed().0;
        assert!(committed >= self.committed, "{committed} after {}", self.committed);
        self.committed = committed;
        let own = &self.log.records[..committed as usize];
        let theirs = &quorum.committed;
        assert!(theirs.starts_with(own), "{own:?} is not a prefix of {theirs:?}");
    }
}

/// Sends one request if it is due. The response may be lost.
fn step(node: &mut Node, quorum: &Quorum, now: &mut u64, is_lost: impl FnOnce(&Address) -> bool) {
    let summary = node.log.summary();
    match node.observer.next(MonoMs(*now), &summary) {
        Step::Wait(time) => *now = time.0,
        Step::SendRequest(to, request) => {
            let response = (!is_lost(&to)).then(|| quorum.respond(quorum.index_of(&to), &request));
            if let FollowerRequest::Fetch(fetch) = &request {
                assert_eq!(fetch.topics[0].partitions[0].fetch_offset, node.log.end());
            }
            *now += if response.is_some() { 5 } else { 2_000 };
            let change = node.observer.handle_response(MonoMs(*now), &summary, response);
            node.change(change.expect("the model controllers send only valid responses"));
        }
    }
    node.check(quorum);
}

fn run(seed: u64) {
    let mut rng = Rng::new(seed);
    let count = [1, 3, 5][rng.below(3) as usize];
    let mut quorum = Quorum::new(count);
    let mut node = Node::new(count);
    let mut now = 1;

    for _ in 0..STEPS {
        let index = rng.below(count as u64) as usize;
        match rng.below(20) {
            0 => quorum.elect(index),
            1..=4 => quorum.append(),
            5..=9 => {
                let records = 1 + rng.below(4) as usize;
                quorum.replicate(index, records);
            }
            10 => quorum.snapshot(index),
            11 if rng.below(4) == 0 => node.restart(index),
            _ => step(&mut node, &quorum, &mut now, |_| rng.below(8) == 0),
        }
    }

    // The faults stop: there is a leader, all others follow it, and no response is lost.
    while quorum.leader.is_none() {
        quorum.elect(rng.below(count as u64) as usize);
    }
    quorum.append();
    (0..count).for_each(|index| quorum.replicate(index, usize::MAX));
    quorum.commit();

    for _ in 0..200 {
        step(&mut node, &quorum, &mut now, |_| false);
    }
    assert_eq!(node.committed as usize, quorum.committed.len(), "the observer has not caught up");
    assert_eq!(node.observer.lag(), 0);
}

#[test]
#[ignore = "slow: the quick tier runs one seed"]
fn observer_commits_only_committed_records_and_catches_up() {
    for seed in klamm_long_runs::seeds(0..400) {
        run(seed);
    }
}
