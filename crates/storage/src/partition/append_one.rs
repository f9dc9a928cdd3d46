//! Appends a single batch for a task that waits until the batch is written or committed.
//!
//! This module deliberately does not order batches. A caller keeps its batches in order by awaiting each one.

use std::sync::{Arc, Mutex};

use klamm_log::AppendOrigin;
use klamm_protocol::records::ValidatedBatch;
use klamm_protocol::time::MonoMs;
use klamm_util::sync::Poison;
use tokio::sync::oneshot;

use super::acks::AppendOwner;
use super::{AppendFailure, AppendGroup, AppendOutcome, AppendResult, Partition, Ticket};
use crate::partition::waker::Completion;
use klamm_host::Host;

impl Partition {
    /// Appends `batch` and waits until it is written, or until it is committed if `waits_for_commit` is true.
    /// Waiting for the other replicas times out at `deadline`.
    pub async fn append_one(
        self: &Arc<Self>,
        host: &Host,
        batch: ValidatedBatch,
        origin: AppendOrigin,
        waits_for_commit: bool,
        deadline: MonoMs,
    ) -> AppendResult {
        let ticket = Ticket { slot: 0, response_index: (0, 0), waits_for_commit, deadline };
        let group = AppendGroup { batches: &[batch], tickets: &[ticket], origin };
        let (owner, committed) = OneshotOwner::channel(None);
        if let AppendOutcome::Done(mut results) = self.append(host, group, &owner) {
            match results.pop().flatten() {
                Some(result) => return result,
                // Use the directory's flusher, so that concurrent writes to several partitions share its
                // rounds.
                None => self.commit_soon(host),
            }
        }
        committed.await.unwrap_or(Err(AppendFailure::Closed))
    }
}

/// An [`AppendOwner`] that sends one batch's result to a waiting task, and then to an optional second owner.
pub struct OneshotOwner {
    sender: Mutex<Option<oneshot::Sender<AppendResult>>>,
    next: Option<Arc<dyn AppendOwner>>,
}

impl OneshotOwner {
    /// Creates an owner and the receiver for its result. The result is also forwarded to `next`.
    pub fn channel(
        next: Option<Arc<dyn AppendOwner>>,
    ) -> (Arc<dyn AppendOwner>, oneshot::Receiver<AppendResult>) {
        let (sender, result) = oneshot::channel();
        (Arc::new(Self { sender: Mutex::new(Some(sender)), next }), result)
    }
}

impl AppendOwner for OneshotOwner {
    fn complete(&self, completion: Completion) {
        let sender = self.sender.lock().unpoisoned().take();
        if let Some(sender) = sender {
            // The receiver may have been dropped.
            let _ = sender.send(completion.result.clone());
        }
        if let Some(next) = &self.next {
            next.complete(completion);
        }
    }

    fn wake(&self) {
        if let Some(next) = &self.next {
            next.wake();
        }
    }

    // No accounting is needed: the task waits for one batch at a time, and has already reserved the memory
    // for data that came from the network.
    fn add_queued(&self, _bytes: usize) {}

    fn subtract_queued(&self, _bytes: usize) {}
}
