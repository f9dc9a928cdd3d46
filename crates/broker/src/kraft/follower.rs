//! The task that applies each committed metadata image to this broker.
//!
//! The follower does not depend on which controller committed the records. Changes that accumulate while it
//! is busy are applied in one step.

use std::sync::Arc;

use klamm_cluster::image::MetadataImage;
use klamm_protocol::ids::Offset;
use tokio::sync::{Notify, mpsc, oneshot, watch};

use super::applier::Applier;
use super::observed::ObservedCluster;
use klamm_host::Host;

/// A handle for observing the follower's progress and for waking it.
#[derive(Clone)]
pub(crate) struct FollowerHandle {
    /// All records below this offset have been applied.
    applied_offset: watch::Receiver<Offset>,
    /// Wakes the waiters in order. A watch channel does so at random, which would keep a simulation from repeating.
    applied: Arc<Notify>,
    reopen_requests: mpsc::Sender<oneshot::Sender<()>>,
}

/// The error returned when the follower task has stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FollowerStopped;

impl FollowerHandle {
    /// Returns the offset below which all records have been applied.
    pub(crate) fn applied_offset(&self) -> Offset {
        *self.applied_offset.borrow()
    }

    /// Waits until this broker has applied all records below `offset`.
    pub(super) async fn wait_for_offset(&self, offset: Offset) -> Result<(), FollowerStopped> {
        self.wait_unless_stopped(|| self.applied_offset() >= offset).await
    }

    /// Waits until `condition` is true. It is checked whenever more metadata has been applied.
    pub(crate) async fn wait_for(&self, condition: impl Fn() -> bool) {
        if self.wait_unless_stopped(condition).await.is_err() {
            // The metadata log has failed, which ends the process.
            std::future::pending::<()>().await;
        }
    }

    async fn wait_unless_stopped(&self, condition: impl Fn() -> bool) -> Result<(), FollowerStopped> {
        loop {
            let applied = self.applied.notified();
            if condition() {
                return Ok(());
            }
            tokio::select! { biased;
                () = applied => {}
                () = self.reopen_requests.closed() => return Err(FollowerStopped),
            }
        }
    }

    /// Reopens the partitions passed to [`LogDirs::reopen`](klamm_storage::log_dirs::LogDirs::reopen), and
    /// waits until they are open.
    pub(crate) async fn reopen(&self) {
        let (reply_to, done) = oneshot::channel();
        // If the follower has stopped, the broker is shutting down or reports that it is not ready.
        if self.reopen_requests.send(reply_to).await.is_ok() {
            let _ = done.await;
        }
    }

    /// Waits until the last image has been applied, after the quorum member has stopped.
    pub(crate) async fn wait_until_ended(&self) {
        self.reopen_requests.closed().await;
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.applied_offset.has_changed().is_err()
    }
}

/// Spawns the follower task, which applies the images from `observed`. `applier` must already have applied
/// `image`. The task ends when the sender of `observed` is dropped.
pub(crate) fn spawn_follower(
    host: &Host,
    applier: Applier,
    image: &MetadataImage,
    mut observed: watch::Receiver<ObservedCluster>,
) -> FollowerHandle {
    let (applied_sender, applied_offset) = watch::channel(image.next_offset());
    let (reopen_requests, mut to_reopen) = mpsc::channel::<oneshot::Sender<()>>(1);
    // Pick up any change that arrived while the partitions were being opened.
    observed.mark_changed();

    let applied = Arc::new(Notify::new());
    let handle = FollowerHandle { applied_offset, applied: applied.clone(), reopen_requests };
    host.spawn("metadata follower", async move {
        loop {
            let reopen_request = tokio::select! { biased;
                changed = observed.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    None
                }
                Some(reply_to) = to_reopen.recv() => Some(reply_to),
            };

            let image = observed.borrow_and_update().image.clone();
            if image.next_offset() == *applied_sender.borrow() && reopen_request.is_none() {
                continue;
            }

            applier.apply(&image).await;
            applied_sender.send_replace(image.next_offset());
            applied.notify_waiters();
            if let Some(reply_to) = reopen_request {
                let _ = reply_to.send(());
            }
        }
    });
    handle
}
