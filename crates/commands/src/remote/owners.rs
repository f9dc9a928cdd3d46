//! Makes sure that a take-over takes nothing from a cluster that is running.
//!
//! An owner renews its marker regularly. The clocks of two machines can differ by any amount, so the marker is watched for as
//! long as two renewals take, however old it looks.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use klamm_archive::Archive;
use klamm_tiering::documents::Marker;
use tokio::time::{Instant, sleep};

/// The default of `remote.log.manager.task.interval.ms`, for a marker that does not name its interval.
const DEFAULT_INTERVAL_MS: u64 = 30_000;
/// The time that a renewal may take.
const MARGIN: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The markers of the clusters that a take-over replaces, by cluster ID. None of them was renewed while it was watched.
#[derive(Default)]
pub(super) struct Abandoned(Vec<(String, Marker)>);

impl Abandoned {
    /// Fails as soon as one of the clusters renews its marker.
    pub(super) async fn watch(archive: &Archive, clusters: BTreeSet<String>) -> Result<Self> {
        let mut markers = Self::default();
        for id in clusters {
            markers.0.extend(read(archive, &id).await?.map(|marker| (id, marker)));
        }
        let intervals = markers.0.iter().map(|(_, marker)| marker.interval_ms.unwrap_or(DEFAULT_INTERVAL_MS));
        let Some(interval_ms) = intervals.max() else { return Ok(markers) };

        let wait = Duration::from_millis(interval_ms.saturating_mul(2)).saturating_add(MARGIN);
        tracing::warn!("waiting for {} s to see that the store's owner no longer runs", wait.as_secs());
        let began = Instant::now();
        while began.elapsed() < wait {
            sleep(POLL_INTERVAL).await;
            markers.confirm(archive).await?;
        }
        Ok(markers)
    }

    /// Fails if a cluster has come back since.
    pub(super) async fn confirm(&self, archive: &Archive) -> Result<()> {
        for (id, marker) in &self.0 {
            ensure!(
                read(archive, id).await?.as_ref() == Some(marker),
                "the objects belong to a cluster that is running (ID {id}), so nothing was taken over. A drill only reads \
                 them, with `klamm backup restore --archive`, or `klamm remote restore` without --take-over. To replace that \
                 cluster, stop it first"
            );
        }
        Ok(())
    }
}

async fn read(archive: &Archive, cluster_id: &str) -> Result<Option<Marker>> {
    archive.read(&Marker::key(cluster_id)).await.context("cannot read the store's marker")
}
