//! Injects faults into a broker or a cluster node during a round, each after the clients have made progress.

use super::journal::Journal;
use crate::cluster::Cluster;
use crate::random::Random;
use crate::server::Server;
use crate::wait;
use std::time::{Duration, Instant};

/// If clients make no progress for this long between faults, the round is considered hung. This is many times
/// the startup time of a broker, and longer than any transaction timeout.
const PROGRESS_WITHIN: Duration = Duration::from_secs(60);

/// A fault of a single broker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// SIGKILL, followed by a restart.
    Kill,
    /// SIGSTOP, followed by SIGCONT after this many milliseconds.
    Suspend(u64),
}

impl Fault {
    /// Injects the fault. The server is running again when this returns.
    pub fn strike(&self, server: &mut Server<'_>) {
        match self {
            Self::Kill => {
                server.kill_9();
                server.start();
            }
            Self::Suspend(pause_ms) => {
                server.suspend();
                // This sleep is the duration of the fault, not a wait for a condition.
                std::thread::sleep(Duration::from_millis(*pause_ms));
                server.resume();
            }
        }
    }
}

/// A fault of one node in a cluster.
#[derive(Clone, Copy, Debug)]
pub struct NodeFault {
    node: usize,
    kind: Absence,
    /// How long the node is unavailable, which may be shorter or longer than its session timeout.
    away_ms: u64,
}

#[derive(Clone, Copy, Debug)]
enum Absence {
    Killed,
    Suspended,
    Stopped,
    CutOff,
}

impl NodeFault {
    /// Like [`plan`], but cycles through the kinds of node fault. Nodes are isolated only if `isolates` is
    /// set.
    pub fn plan(count: usize, node_count: usize, cuts: bool, random: &mut Random) -> Vec<(u64, Self)> {
        let kinds = [Absence::Killed, Absence::Suspended, Absence::Stopped]
            .into_iter()
            .chain(cuts.then_some(Absence::CutOff));
        let faults = kinds.cycle().take(count).map(|kind| {
            let node = random.between(0..=node_count as u64 - 1) as usize;
            (random.between(3..=40), Self { node, kind, away_ms: random.between(20..=7_000) })
        });
        faults.collect()
    }

    /// Injects the fault. All replicas are in sync again when this returns.
    pub fn strike(&self, cluster: &mut Cluster<'_>) {
        match self.kind {
            Absence::Killed => cluster.kill_9(self.node),
            Absence::Suspended => cluster.set_suspended(self.node, true),
            Absence::Stopped => cluster.stop(self.node),
            Absence::CutOff => cluster.set_cut_off(self.node, true),
        }
        // This sleep is the duration of the fault, not a wait for a condition.
        std::thread::sleep(Duration::from_millis(self.away_ms));
        match self.kind {
            Absence::Suspended => cluster.set_suspended(self.node, false),
            Absence::CutOff => cluster.set_cut_off(self.node, false),
            Absence::Killed | Absence::Stopped => {}
        }
        cluster.start_stopped();
    }
}

/// The kinds of fault that a round uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kinds {
    /// Alternating kills and suspensions.
    Both,
    /// Suspensions only, which avoids a bug in Kafka (including 4.4.0).
    ///
    /// Right after a kill, no partition has a leader yet. Kafka treats such a partition as deleted and
    /// discards its transaction markers. The producer's next commit then commits the aborted records.
    Suspensions,
}

/// Plans the faults of a round. Each comes with the number of additional transactions that must end before it
/// is injected.
pub fn plan(count: usize, kinds: Kinds, random: &mut Random) -> Vec<(u64, Fault)> {
    let faults = (0..count).map(|number| {
        let after = random.between(3..=40);
        // The pause may be shorter or longer than the clients' socket timeout of 1 s.
        let pause_ms = random.between(20..=2_000);
        (after, if kinds == Kinds::Both && number % 2 == 0 { Fault::Kill } else { Fault::Suspend(pause_ms) })
    });
    faults.collect()
}

/// Injects the planned faults, and then waits for the clients to make progress once more.
///
/// # Panics
/// Panics if the clients stop making progress.
pub fn run<F: std::fmt::Debug>(journal: &Journal, plan: &[(u64, F)], mut suffer: impl FnMut(&F)) {
    let mut awaited = journal.finished();
    for (after, fault) in plan {
        awaited += after;
        wait_for(journal, awaited, fault);
        suffer(fault);
        awaited = journal.finished();
    }
    wait_for(journal, awaited + 20, &"the end");
    journal.end_faults();
}

fn wait_for(journal: &Journal, finished: u64, what: &dyn std::fmt::Debug) {
    let reached =
        wait::until_by(Instant::now() + PROGRESS_WITHIN, || (journal.finished() >= finished).then_some(()));
    assert!(
        reached.is_some(),
        "timed out before {what:?}: only {} of {finished} transactions ended",
        journal.finished()
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_seed_and_fault_kinds_determine_the_plan() {
        let draw = |seed, kinds| plan(6, kinds, &mut Random::of(seed));
        assert_eq!(draw(1, Kinds::Both), draw(1, Kinds::Both));
        assert_ne!(draw(1, Kinds::Both), draw(2, Kinds::Both));
        let kills = |kinds| draw(1, kinds).iter().filter(|(_, fault)| *fault == Fault::Kill).count();
        assert_eq!((kills(Kinds::Both), kills(Kinds::Suspensions)), (3, 0));
    }
}
