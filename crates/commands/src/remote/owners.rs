//! Makes sure that a take-over takes nothing from a cluster that is running.
//!
//! An owner renews its claim regularly. The clocks of two machines can differ by any amount, so the claim is watched for as
//! long as two renewals take, however old it looks.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use klamm_archive::Archive;
use klamm_tiering::documents::Claim;
use tokio::time::{Instant, sleep};

/// The default of `remote.log.manager.task.interval.ms`, for a claim that does not name its interval.
const DEFAULT_INTERVAL_MS: u64 = 30_000;
/// The time that a renewal may take.
const MARGIN: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The claims of the clusters that a take-over replaces, by cluster ID. None of them was renewed while it was watched.
#[derive(Default)]
pub(super) struct Abandoned(Vec<(String, Claim)>);

impl Abandoned {
    /// Fails as soon as one of the clusters renews its claim.
    pub(super) async fn watch(archive: &Archive, clusters: BTreeSet<String>) -> Result<Self> {
        let mut claims = Self::default();
        for id in clusters {
            claims.0.extend(read(archive, &id).await?.map(|claim| (id, claim)));
        }
        let intervals = claims.0.iter().map(|(_, claim)| claim.interval_ms.unwrap_or(DEFAULT_INTERVAL_MS));
        let Some(interval_ms) = intervals.max() else { return Ok(claims) };

        let wait = Duration::from_millis(interval_ms.saturating_mul(2)).saturating_add(MARGIN);
        tracing::warn!("waiting for {} s to see that the store's owner no longer runs", wait.as_secs());
        let began = Instant::now();
        while began.elapsed() < wait {
            sleep(POLL_INTERVAL).await;
            claims.confirm(archive).await?;
        }
        Ok(claims)
    }

    /// Fails if a cluster has come back since.
    pub(super) async fn confirm(&self, archive: &Archive) -> Result<()> {
        for (id, claim) in &self.0 {
            ensure!(
                read(archive, id).await?.as_ref() == Some(claim),
                "the objects belong to a cluster that is running (ID {id}), so nothing was taken over. A drill only reads \
                 them, with `klamm backup restore --archive`, or `klamm remote restore` without --take-over. To replace that \
                 cluster, stop it first"
            );
        }
        Ok(())
    }
}

async fn read(archive: &Archive, cluster_id: &str) -> Result<Option<Claim>> {
    archive.read(&Claim::key(cluster_id)).await.context("cannot read the store's claim")
}
