//! Opens the brokers' store, and finds out whether they own it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use clap::Args;
use klamm_archive::Archive;
use klamm_client::Admin;
use klamm_client::admin::{ConfigEntry, ConfigKind, ConfigResource, ConfigSource};
use klamm_objects::{ObjectStore, StoreConfig};
use klamm_protocol::ids::Uuid;
use klamm_tiering::documents::{Claim, Member};

use crate::support::session::Session;

/// Opens the store that a `server.properties` file and further `key=value` settings describe.
pub type StoreOpener = fn(Option<&Path>, &[String]) -> Result<(StoreConfig, Arc<dyn ObjectStore>)>;

#[derive(Args)]
pub(super) struct StoreArgs {
    /// A broker's server.properties. Without it, a broker reports the store, and the keys come from the environment.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
}

/// A cluster's relation to its store.
pub(super) struct Standing {
    pub(super) cluster_id: String,
    pub(super) claim: Option<Claim>,
    /// The live brokers that check the claim.
    pub(super) members: Vec<Member>,
    /// Those among them that may not write to the store.
    pub(super) readers: Vec<i32>,
    /// The brokers that run Kafka or have no store.
    pub(super) unaware: Vec<i32>,
    /// What the brokers report about remote storage.
    pub(super) problems: Vec<String>,
}

impl StoreArgs {
    pub(super) async fn open(&self, open: StoreOpener, session: &Session) -> Result<(StoreConfig, Archive)> {
        let found = find_store(self.config.as_deref(), open, session).await?;
        found.context("the cluster does not report klamm.remote.storage.url; pass a broker's server.properties with --config")
    }
}

/// Opens the store in a broker's `file`, or else the one that a broker reports, if any.
pub(super) async fn find_store(
    file: Option<&Path>,
    open: StoreOpener,
    session: &Session,
) -> Result<Option<(StoreConfig, Archive)>> {
    let settings = if file.is_some() { Vec::new() } else { broker_settings(&session.admin().await?).await? };
    if file.is_none() && settings.is_empty() {
        return Ok(None);
    }

    let (config, store) = open(file, &settings)?;
    let archive = Archive { store, prefix: config.prefix.clone() };
    Ok(Some((config, archive)))
}

impl Standing {
    pub(super) async fn read(admin: &Admin, archive: &Archive) -> Result<Self> {
        let cluster_id = admin.describe_cluster().await?.cluster_id;
        let claim = archive.read(&Claim::key(&cluster_id)).await.context("cannot read the store's claim")?;
        let mut standing = Self {
            cluster_id,
            claim,
            members: Vec::new(),
            readers: Vec::new(),
            unaware: Vec::new(),
            problems: Vec::new(),
        };
        for (node, state) in admin.broker_reports().await?.all()? {
            if state.store_incarnation == Uuid::ZERO {
                standing.unaware.push(node);
                continue;
            }

            standing.members.push(Member {
                node,
                epoch: -1,
                incarnation: state.store_incarnation.to_string(),
            });
            standing.readers.extend((!state.owns_store).then_some(node));
            let conditions = state.conditions.iter().filter(|condition| &*condition.kind == "remote_storage");
            standing
                .problems
                .extend(conditions.map(|condition| format!("broker {node}: {}", &*condition.message)));
        }
        Ok(standing)
    }

    /// Returns whether the claim lists a broker of this cluster that is allowed to write.
    pub(super) fn is_owner(&self) -> bool {
        let listed = || self.claim.iter().flat_map(|claim| &claim.brokers);
        let mut writers = self.members.iter().filter(|member| !self.readers.contains(&member.node));
        writers.any(|member| listed().any(|other| other.incarnation == member.incarnation))
    }

    /// Returns whether the store has a claim for this cluster ID that belongs to another copy of the cluster.
    pub(super) fn is_copy(&self) -> bool {
        self.claim.is_some() && !self.members.is_empty() && !self.is_owner()
    }
}

/// Says how long ago the owner has renewed its claim.
pub(super) fn last_seen(claim: &Claim) -> String {
    let age_ms = jiff::Timestamp::now().as_millisecond().saturating_sub(claim.written_ms).max(0);
    format!("{:#} ago", jiff::SignedDuration::from_secs(age_ms / 1_000))
}

/// Fails if the brokers are told never to write to the store.
pub(super) async fn ensure_writable(admin: &Admin, standing: &Standing) -> Result<()> {
    for node in &standing.readers {
        let entries = broker_config(admin, *node).await?;
        let is_read_only =
            entries.get("klamm.remote.read.only").is_some_and(|entry| entry.value.as_deref() == Some("true"));
        ensure!(
            !is_read_only,
            "broker {node} has klamm.remote.read.only=true; remove that setting, and restart it"
        );
    }
    Ok(())
}

async fn broker_config(admin: &Admin, broker: i32) -> Result<BTreeMap<String, ConfigEntry>> {
    Ok(admin.describe_configs([ConfigResource::new(ConfigKind::Broker, broker)]).await?.one()?)
}

async fn broker_settings(admin: &Admin) -> Result<Vec<String>> {
    let broker = admin.describe_cluster().await?.brokers.first().context("the cluster has no broker")?.id;
    let entries = broker_config(admin, broker).await?;
    let own = entries.into_iter().filter(|(key, entry)| {
        key.starts_with("klamm.remote.storage.") && entry.source != ConfigSource::Default
    });
    // Which of this machine's credentials to use is not for a broker to decide.
    let own = own.filter(|(key, _)| {
        ![".credentials", ".credentials.file", ".profile"].iter().any(|suffix| key.ends_with(suffix))
    });
    Ok(own.filter_map(|(key, entry)| Some(format!("{key}={}", entry.value?))).collect())
}
