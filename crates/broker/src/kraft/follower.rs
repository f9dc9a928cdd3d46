//! The task that applies each committed metadata image to this broker.
//!
//! The follower does not depend on which controller committed the records. Changes that accumulate while it
//! is busy are applied in one step.

use klamm_cluster::image::MetadataImage;
use klamm_protocol::ids::Offset;
use tokio::sync::{mpsc, oneshot, watch};

use super::applier::Applier;
use super::observed::Observed;
use klamm_host::Host;

/// A handle for observing the follower's progress and for waking it.
#[derive(Clone)]
pub(crate) struct FollowerHandle {
    /// All records below this offset have been applied.
    followed: watch::Receiver<Offset>,
    reopenings: mpsc::Sender<oneshot::Sender<()>>,
}

/// The error returned when the follower task has stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FollowerGone;

impl FollowerHandle {
    /// Returns the offset below which all records have been applied.
    pub(crate) fn followed(&self) -> Offset {
        *self.followed.borrow()
    }

    /// Waits until this broker has applied all records below `offset`.
    pub(super) async fn reached(&self, offset: Offset) -> Result<(), FollowerGone> {
        let mut followed = self.followed.clone();
        followed.wait_for(|followed| *followed >= offset).await.map(drop).map_err(|_| FollowerGone)
    }

    /// Waits until `condition` is true. It is checked whenever more metadata has been applied.
    pub(crate) async fn wait_for(&self, holds: impl Fn() -> bool) {
        if self.followed.clone().wait_for(|_| holds()).await.is_err() {
            // The metadata log has failed, which ends the process.
            std::future::pending::<()>().await;
        }
    }

    /// Reopens the partitions passed to [`LogDirs::reopen`](klamm_storage::log_dirs::LogDirs::reopen), and
    /// waits until they are open.
    pub(crate) async fn reopen(&self) {
        let (asker, done) = oneshot::channel();
        // If the follower has stopped, the broker is shutting down or reports that it is not ready.
        if self.reopenings.send(asker).await.is_ok() {
            let _ = done.await;
        }
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.followed.has_changed().is_err()
    }
}

/// Spawns the follower task, which applies the images from `observed`. `applier` must already have applied
/// `image`. The task ends when the sender of `observed` is dropped.
pub(crate) fn follow_observer<H: Host>(
    host: &H,
    applier: Applier<H>,
    image: &MetadataImage,
    mut observed: watch::Receiver<Observed>,
) -> FollowerHandle {
    let (reached, followed) = watch::channel(image.next_offset());
    let (reopenings, mut to_reopen) = mpsc::channel::<oneshot::Sender<()>>(1);
    // Pick up any change that arrived while the partitions were being opened.
    observed.mark_changed();
    host.spawn("metadata follower", async move {
        loop {
            let reopened = tokio::select! { biased;
                changed = observed.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    None
                }
                Some(asker) = to_reopen.recv() => Some(asker),
            };
            let image = observed.borrow_and_update().image.clone();
            if image.next_offset() == *reached.borrow() && reopened.is_none() {
                continue;
            }
            applier.follow(&image).await;
            reached.send_replace(image.next_offset());
            if let Some(asker) = reopened {
                let _ = asker.send(());
            }
        }
    });
    FollowerHandle { followed, reopenings }
}
