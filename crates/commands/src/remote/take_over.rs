//! `klamm remote take-over`: writes a claim that lists this cluster's brokers, which makes every other copy of the cluster a reader.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use klamm_archive::Archive;
use klamm_client::Admin;
use klamm_tiering::PartitionId;
use klamm_tiering::documents::{Claim, Handover, TopicNote};
use klamm_util::ordered::CollectOrdered;

use super::catalog::tiered_partitions;
use super::check::compare;
use super::owners::Abandoned;
use super::store::{Standing, StoreArgs, StoreOpener, ensure_writable, last_seen};
use crate::support::report::{counted, row};
use crate::support::session::{Consent, Session};

/// Brokers that do not own the store read its claim every five seconds.
const POLLS_MAX: u32 = 120;
const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub(super) const EXAMPLES: &str = "\
Examples:
  klamm remote take-over --dry-run                      show who owns the store
  klamm remote take-over --config server.properties     use the store and the keys in a broker's file

A cluster that was restored from a backup only reads its store. After this command, its retention and its
deleted topics delete objects there. The command refuses while the owner is running.";

#[derive(Args)]
pub(super) struct TakeOver {
    #[command(flatten)]
    store: StoreArgs,
    /// Accept a store that has neither this cluster's claim nor all of its segments.
    #[arg(long)]
    accept_missing: bool,
    #[command(flatten)]
    consent: Consent,
}

pub(super) async fn run(args: TakeOver, open: StoreOpener, session: &mut Session) -> Result<()> {
    let (config, archive) = args.store.open(open, session).await?;
    let admin = session.admin().await?;
    let standing = Standing::read(&admin, &archive).await?;
    ensure!(
        !standing.members.is_empty(),
        "no broker of this cluster checks who owns a store; upgrade them, and set klamm.remote.storage.url"
    );
    ensure_writable(&admin, &standing).await?;

    let owner = match &standing.claim {
        None => "nobody",
        Some(_) if standing.is_owner() => "this cluster",
        Some(_) => "another copy of this cluster",
    };
    session.report.table(
        "store",
        "url owner last_seen",
        [row![config.to_string(), owner, standing.claim.as_ref().map(last_seen)]],
    );

    let (reclaimed, mut owners) = lost_folders(&admin, &archive).await?;
    if !reclaimed.is_empty() {
        let rows = reclaimed.iter().map(|handover| {
            row![handover.folder.to_string(), handover.heir.as_ref().map(|heir| &*heir.topic)]
        });
        session.report.table("folders", "folder returns_to", rows);
    } else if standing.is_owner() {
        return wait_for_brokers(&admin, &archive, None).await;
    }

    if standing.claim.is_none() && !args.accept_missing {
        let comparison = compare(&admin, &archive)
            .await
            .context("cannot check the store's objects; --accept-missing skips that")?;
        ensure!(
            comparison.damaged.is_empty(),
            "{config} lacks {} of this cluster, so it may be the wrong store; if they are lost, add --accept-missing",
            counted(comparison.damaged.len(), "segment")
        );
    }

    owners.retain(|id| *id != standing.cluster_id);
    owners.extend(standing.is_copy().then(|| standing.cluster_id.clone()));
    let abandoned = Abandoned::watch(&archive, owners).await?;
    if session
        .confirm(args.consent, "let this cluster, and no other copy of it, write and delete in the store")?
    {
        abandoned.confirm(&archive).await?;
        claim_store(&admin, &archive).await?;
        for handover in &reclaimed {
            archive.hand_over(handover).await.context("cannot write to the store")?;
        }
        session.report.done_one("took over", config.to_string());
    }
    Ok(())
}

/// Returns the handovers that give this cluster's topics the objects back that a restore elsewhere has taken over, and the
/// clusters that have those objects now.
async fn lost_folders(admin: &Admin, archive: &Archive) -> Result<(Vec<Handover>, BTreeSet<String>)> {
    let topics =
        tiered_partitions(admin).await?.values().map(PartitionId::folder).collect_ordered::<BTreeSet<_>>();
    let handovers = archive.handovers().await?;
    let mut reclaimed = Vec::new();
    let mut owners = BTreeSet::new();
    for lost in handovers.iter().filter(|handover| {
        topics.contains(&handover.folder) && handover.heir.as_ref() != Some(&handover.folder)
    }) {
        if let Some(heir) = &lost.heir {
            owners.extend(
                archive.read(&TopicNote::key(heir.topic_id)).await?.map(|note: TopicNote| note.cluster_id),
            );
        }
        let taken_together = handovers
            .iter()
            .filter(|other| *other == lost || other.heir.is_some() && other.heir == lost.heir);
        reclaimed.extend(
            taken_together.map(|other| Handover { heir: Some(lost.folder.clone()), ..other.clone() }),
        );
    }
    Ok((reclaimed, owners))
}

/// Writes the claim, and waits until all brokers have read it.
pub(super) async fn claim_store(admin: &Admin, archive: &Archive) -> Result<()> {
    let brokers = Standing::read(admin, archive).await?.members;
    let written_ms = jiff::Timestamp::now().as_millisecond();
    let generation = format!("{}-{written_ms}", brokers.first().context("no broker is running")?.incarnation);
    let claim = Claim {
        token: generation.clone(),
        generation,
        previous: None,
        taken_over_ms: written_ms,
        written_ms,
        brokers,
        interval_ms: None,
    };
    wait_for_brokers(admin, archive, Some(&claim)).await
}

async fn wait_for_brokers(admin: &Admin, archive: &Archive, wanted: Option<&Claim>) -> Result<()> {
    let mut problems = Vec::new();
    for _ in 0..POLLS_MAX {
        let standing = Standing::read(admin, archive).await?;
        if standing.is_owner() && standing.readers.is_empty() {
            return Ok(());
        }

        // The old owner can overwrite the claim if it has read its own just before.
        if let Some(wanted) = wanted
            && standing.claim.is_none_or(|found| found.generation != wanted.generation)
        {
            archive
                .write(&Claim::key(&standing.cluster_id), wanted)
                .await
                .context("cannot write the store's claim")?;
        }
        problems = standing.problems;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    bail!("not all brokers have found the claim; check that they use this store. {}", problems.join("; "))
}
