//! The state that makes a run reproducible: its clock, its random number generator and its event trace.

use std::fmt::Arguments;
use std::sync::{Arc, Mutex, MutexGuard};

use klamm_protocol::time::MonoMs;
use klamm_util::random::Rng;
use klamm_util::sync::Poison;
use tokio::time::Instant;

/// The clock, random number generator and trace of one run. Clones share them.
#[derive(Clone)]
pub(crate) struct Timeline {
    run: Arc<Mutex<Run>>,
    started: Instant,
    /// The node whose events are recorded. It is empty in a run with only one node.
    node: Arc<str>,
}

struct Run {
    rng: Rng,
    trace: Vec<String>,
}

impl Timeline {
    /// Creates a timeline that starts now. This must be called within a runtime, whose clock it uses.
    pub(crate) fn new(seed: u64) -> Self {
        let run = Run { rng: Rng::new(seed), trace: Vec::new() };
        Self { run: Arc::new(Mutex::new(run)), started: Instant::now(), node: "".into() }
    }

    /// Returns a handle to the same timeline that prefixes its events with a node's name.
    pub(crate) fn for_node(&self, name: &str) -> Self {
        Self { node: name.into(), ..self.clone() }
    }

    pub(crate) fn now(&self) -> MonoMs {
        MonoMs(u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX))
    }

    pub(crate) fn next_random(&self) -> u64 {
        self.run().rng.next_u64()
    }

    pub(crate) fn trace(&self, event: Arguments<'_>) {
        let now = self.now().0;
        let node = &self.node;
        let space = if node.is_empty() { "" } else { " " };
        self.run().trace.push(format!("{now:>8} {node}{space}{event}"));
    }

    pub(crate) fn take_trace(&self) -> Vec<String> {
        std::mem::take(&mut self.run().trace)
    }

    fn run(&self) -> MutexGuard<'_, Run> {
        self.run.lock().unpoisoned()
    }
}
