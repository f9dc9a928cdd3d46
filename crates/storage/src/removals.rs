//! A queue of segments that were removed from a log's view. The retention task deletes their files.

use std::sync::{Arc, Mutex, MutexGuard};

use klamm_log::Removal;
use tokio::sync::Notify;

use crate::partition::Partition;

/// The segments whose files are waiting to be deleted. The queue is bounded by what the logs held.
#[derive(Default)]
pub struct Removals {
    left: Mutex<Vec<Leaving>>,
    arrived: Notify,
}

/// Segments of one partition that have been removed from its view.
pub(crate) struct Leaving {
    pub(crate) partition: Arc<Partition>,
    pub(crate) removal: Removal,
    pub(crate) delay_ms: u64,
}

impl Removals {
    /// Queues segments that were removed from `partition`'s view. Their files are deleted `delay_ms` after
    /// they are renamed.
    pub fn leave(&self, partition: Arc<Partition>, removal: Removal, delay_ms: u64) {
        if !removal.is_empty() {
            self.left().push(Leaving { partition, removal, delay_ms });
            self.arrived.notify_one();
        }
    }

    /// Takes everything that was queued since the last call.
    pub(crate) fn take(&self) -> Vec<Leaving> {
        std::mem::take(&mut *self.left())
    }

    /// Waits until something has been queued.
    pub(crate) async fn arrived(&self) {
        self.arrived.notified().await;
    }

    fn left(&self) -> MutexGuard<'_, Vec<Leaving>> {
        self.left.lock().expect("the lock is not poisoned")
    }
}
