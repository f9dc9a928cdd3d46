//! A queue of locally led partitions whose ISR should change. The task that sends the changes to the
//! controller drains it.

use std::sync::{Arc, Mutex};

use tokio::sync::Notify;

use crate::partition::Partition;

/// The queue of partitions with a pending ISR change.
#[derive(Default)]
pub struct IsrChanges {
    due: Mutex<Vec<Arc<Partition>>>,
    arrived: Notify,
}

impl IsrChanges {
    /// Queues `partition` for an ISR change.
    pub fn leave(&self, partition: Arc<Partition>) {
        self.due.lock().expect("mutex poisoned").push(partition);
        self.arrived.notify_one();
    }

    /// Removes and returns all queued partitions.
    pub fn take(&self) -> Vec<Arc<Partition>> {
        std::mem::take(&mut *self.due.lock().expect("mutex poisoned"))
    }

    /// Waits until a partition has been queued.
    pub async fn arrived(&self) {
        self.arrived.notified().await;
    }
}
