//! Share state operations that are waiting for a connection to another broker. Operations that wait together
//! are sent as one request.
//!
//! The number of callers bounds the queue: each caller waits for its one response, and an operation whose
//! caller is gone is not sent.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use klamm_coordinator::share_state::{Operated, Operation, ShareKey};
use klamm_protocol::ids::NodeId;
use tokio::sync::{Semaphore, oneshot};

/// The limit on in-flight requests to one broker. Each request uses a connection.
const REQUESTS_PER_NODE_MAX: usize = 8;

/// Identifies the operations that can be combined into one request.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Lane {
    pub(crate) node: NodeId,
    pub(crate) group: Arc<str>,
    pub(crate) api_key: i16,
}

pub(crate) struct Outgoing {
    pub(crate) key: ShareKey,
    pub(crate) operation: Operation,
    pub(crate) asker: oneshot::Sender<Operated>,
}

#[derive(Default)]
pub(crate) struct Outbox(Mutex<Inner>);

#[derive(Default)]
struct Inner {
    lanes: BTreeMap<Lane, Vec<Outgoing>>,
    connections: BTreeMap<NodeId, Arc<Semaphore>>,
}

impl Outbox {
    /// Queues an operation. The first caller for a batch gets the semaphore for that node's connections, and
    /// must arrange for the batch to be taken once a connection is free.
    pub(crate) fn push(&self, lane: &Lane, outgoing: Outgoing) -> Option<Arc<Semaphore>> {
        let Inner { lanes, connections } = &mut *self.locked();
        let waiting = lanes.entry(lane.clone()).or_default();
        waiting.push(outgoing);
        let fresh = || Arc::new(Semaphore::new(REQUESTS_PER_NODE_MAX));
        (waiting.len() == 1).then(|| connections.entry(lane.node).or_insert_with(fresh).clone())
    }

    pub(crate) fn take(&self, lane: &Lane) -> Vec<Outgoing> {
        let mut waiting = self.locked().lanes.remove(lane).unwrap_or_default();
        waiting.retain(|outgoing| !outgoing.asker.is_closed());
        waiting
    }

    fn locked(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().expect("lock is not poisoned")
    }
}
