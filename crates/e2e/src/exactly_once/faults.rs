//! What happens to the broker during a round, or to a node of a cluster, whenever clients have got on.

use super::journal::Journal;
use crate::cluster::Cluster;
use crate::random::Random;
use crate::server::Server;
use crate::wait;
use std::time::{Duration, Instant};

/// Between faults clients get on, or something hangs: many times what they wait for a broker that starts, and longer
/// than any transaction's timeout.
const PROGRESS_WITHIN: Duration = Duration::from_secs(60);

/// One thing that happens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// SIGKILL and a start.
    Kill,
    /// SIGSTOP, and SIGCONT after this many milliseconds.
    Suspend(u64),
}

impl Fault {
    /// Does it; the server runs afterwards.
    pub fn strike(&self, server: &mut Server<'_>) {
        match self {
            Self::Kill => {
                server.kill_9();
                server.start();
            }
            Self::Suspend(pause_ms) => {
                server.suspend();
                // The fault itself, not a wait for anything.
                std::thread::sleep(Duration::from_millis(*pause_ms));
                server.resume();
            }
        }
    }
}

/// One thing that happens to a node of a cluster.
#[derive(Clone, Copy, Debug)]
pub struct NodeFault {
    node: usize,
    kind: Absence,
    /// So long it is away: within its session, or past it.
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
    /// As [`plan`]: each kind in turn; nobody is cut off without `cuts`.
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

    /// Does it; all are in sync afterwards.
    pub fn strike(&self, cluster: &mut Cluster<'_>) {
        match self.kind {
            Absence::Killed => cluster.kill_9(self.node),
            Absence::Suspended => cluster.set_suspended(self.node, true),
            Absence::Stopped => cluster.stop(self.node),
            Absence::CutOff => cluster.set_cut_off(self.node, true),
        }
        // The fault itself, not a wait for anything.
        std::thread::sleep(Duration::from_millis(self.away_ms));
        match self.kind {
            Absence::Suspended => cluster.set_suspended(self.node, false),
            Absence::CutOff => cluster.set_cut_off(self.node, false),
            Absence::Killed | Absence::Stopped => {}
        }
        cluster.start_stopped();
    }
}

/// Which faults a round has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kinds {
    /// Kills and suspensions in turn.
    Both,
    /// No kills: Kafka, 4.4.0 too, takes a partition that has no leader yet, as all have right after a kill, for one that was
    /// deleted, and forgets its markers. The next commit of the producer then commits what was aborted.
    Suspensions,
}

/// What happens in a round, each after how many more transactions have ended.
pub fn plan(count: usize, kinds: Kinds, random: &mut Random) -> Vec<(u64, Fault)> {
    let faults = (0..count).map(|number| {
        let after = random.between(3..=40);
        // Past the clients' patience (1 s), or within it.
        let pause_ms = random.between(20..=2_000);
        (after, if kinds == Kinds::Both && number % 2 == 0 { Fault::Kill } else { Fault::Suspend(pause_ms) })
    });
    faults.collect()
}

/// Does it, and lets clients get on once more at the end.
///
/// # Panics
/// When they do not get on.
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
    assert!(reached.is_some(), "before {what:?}: {} of {finished} transactions ended", journal.finished());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plan_is_its_seed_and_its_kinds() {
        let draw = |seed, kinds| plan(6, kinds, &mut Random::of(seed));
        assert_eq!(draw(1, Kinds::Both), draw(1, Kinds::Both));
        assert_ne!(draw(1, Kinds::Both), draw(2, Kinds::Both));
        let kills = |kinds| draw(1, kinds).iter().filter(|(_, fault)| *fault == Fault::Kill).count();
        assert_eq!((kills(Kinds::Both), kills(Kinds::Suspensions)), (3, 0));
    }
}
