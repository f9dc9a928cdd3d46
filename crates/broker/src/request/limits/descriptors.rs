//! Keeps client connections from taking the file descriptors that logs and other nodes need.
//!
//! Nodes and clients may share a listener, and only a request tells them apart. A connection beyond the limit is therefore
//! accepted on probation. It stays if it turns out to be a node's, and is otherwise closed soon. That also leaves an operator
//! time to run a command.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use klamm_host::Host;
use klamm_protocol::time::MonoMs;
use tokio::sync::Notify;

const PROBATION_MS: u64 = 10_000;
/// A connection gives way to a newer one only after this time, in which a node can authenticate and send a request.
const PROBATION_MS_MIN: u64 = 500;
/// The descriptors for listeners, outgoing connections, the HTTP ports and connections on probation.
const OTHER_DESCRIPTORS_MIN: usize = 64;

/// Returns how many connections a broker may keep.
pub(crate) fn connections_max(descriptors_max: usize, partition_count: usize) -> usize {
    let files = (descriptors_max / 8 + 2 * partition_count).min(descriptors_max / 2);
    let others = (descriptors_max / 8).max(OTHER_DESCRIPTORS_MIN).min(descriptors_max / 3);
    descriptors_max - files - others
}

/// The state of a connection beyond the limit.
pub(crate) struct Probation {
    since: MonoMs,
    has_passed: AtomicBool,
    displaced: Notify,
}

impl Probation {
    /// Lets the connection stay.
    pub(crate) fn pass(&self) {
        self.has_passed.store(true, Ordering::Relaxed);
    }

    /// Resolves if the connection must close. `has_room` says whether the broker is within its limit again.
    pub(crate) async fn failed(&self, host: &Host, has_room: impl Fn() -> bool) {
        tokio::select! { biased;
            () = self.displaced.notified() => {}
            () = host.sleep_until(self.since.plus_ms(PROBATION_MS)) => {}
        }
        if has_room() || self.has_passed.load(Ordering::Relaxed) {
            self.pass();
            std::future::pending::<()>().await;
        }
    }
}

/// The connections of one listener that are on probation, oldest first.
#[derive(Default)]
pub(crate) struct Probations(VecDeque<Weak<Probation>>);

impl Probations {
    /// Begins a probation, after displacing the oldest one if there are too many.
    pub(crate) async fn begin(&mut self, host: &Host) -> Arc<Probation> {
        self.0.retain(|probation| {
            probation.upgrade().is_some_and(|running| !running.has_passed.load(Ordering::Relaxed))
        });
        if self.0.len() >= (host.descriptors_max() / 32).min(1_024)
            && let Some(oldest) = self.0.pop_front().and_then(|oldest| oldest.upgrade())
        {
            host.sleep_until(oldest.since.plus_ms(PROBATION_MS_MIN)).await;
            oldest.displaced.notify_one();
        }

        let probation =
            Arc::new(Probation { since: host.mono(), has_passed: false.into(), displaced: Notify::new() });
        self.0.push_back(Arc::downgrade(&probation));
        probation
    }
}
