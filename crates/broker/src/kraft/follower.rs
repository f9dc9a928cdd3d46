//! Follows the metadata log: committed records become an image, and this broker does what the image says.
//!
//! Whoever committed them: it knows no controller. What came meanwhile is followed in one step.

use klamm_cluster::image::MetadataImage;
use klamm_protocol::ids::Offset;
use tokio::sync::{mpsc, oneshot, watch};

use super::applier::Applier;
use super::observed::Observed;
use klamm_host::Host;

/// What the follower has reached, and a way to wake it.
#[derive(Clone)]
pub(crate) struct FollowerHandle {
    /// Below it everything is followed.
    followed: watch::Receiver<Offset>,
    reopenings: mpsc::Sender<oneshot::Sender<()>>,
}

/// The follower's task has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FollowerGone;

impl FollowerHandle {
    /// Below it everything is followed.
    pub(crate) fn followed(&self) -> Offset {
        *self.followed.borrow()
    }

    /// Returns once this broker follows everything below `offset`.
    pub(super) async fn reached(&self, offset: Offset) -> Result<(), FollowerGone> {
        let mut followed = self.followed.clone();
        followed.wait_for(|followed| *followed >= offset).await.map(drop).map_err(|_| FollowerGone)
    }

    /// Returns once `holds` is true. It is checked whenever more metadata has been applied.
    pub(crate) async fn wait_for(&self, holds: impl Fn() -> bool) {
        if self.followed.clone().wait_for(|_| holds()).await.is_err() {
            // The metadata log has failed, which ends the process.
            std::future::pending::<()>().await;
        }
    }

    /// Returns once the partitions are open that [`LogDirs::reopen`](klamm_storage::log_dirs::LogDirs::reopen) names.
    pub(crate) async fn reopen(&self) {
        let (asker, done) = oneshot::channel();
        // Without a follower the broker stops, or reports itself not ready.
        if self.reopenings.send(asker).await.is_ok() {
            let _ = done.await;
        }
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.followed.has_changed().is_err()
    }
}

/// Makes this broker follow what an observer sees, from `image` on, which `applier` follows already. Ends with the observer.
pub(crate) fn follow_observer<H: Host>(
    host: &H,
    applier: Applier<H>,
    image: &MetadataImage,
    mut observed: watch::Receiver<Observed>,
) -> FollowerHandle {
    let (reached, followed) = watch::channel(image.next_offset());
    let (reopenings, mut to_reopen) = mpsc::channel::<oneshot::Sender<()>>(1);
    // What came while the partitions were opened is news.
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
