//! The task that reads and renews the cluster's claim in the store. [`klamm_tiering::ownership`] explains the rules.
//!
//! **Invariant:** a token is on this node's disk before it is in the store. A crash could otherwise leave no broker that has it.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

use klamm_host::Pool;
use klamm_log::disk::{Disk, OpenMode, write_all_at};
use klamm_protocol::ids::Uuid;
use klamm_protocol::time::MonoMs;
use klamm_storage::partition::tiered::Doubt;
use klamm_tiering::documents::{self, Claim, Member};
use klamm_tiering::ownership::{Claimant, Proof};

use super::adoption::Unmarked;
use super::context::Remote;
use super::error::RemoteError;
use crate::broker::remote_storage::status::{Access, Check};

/// The file in the metadata log directory that holds the [`Proof`].
const PROOF_FILE: &str = ".klamm-store-proof";
/// The file has one sector, and is overwritten in place. It thereby keeps its creation time, and needs no free space.
const PROOF_BYTES: usize = 512;
/// How long a broker that the claim does not list waits for another one to add it.
const JOINING_MS_MAX: u64 = 5_000;
/// How long the wait for a store's first claim is not an error. The metadata topic needs its leaders first, and the broker
/// that should write the claim may have to be fenced. [`JOINING_MS_MAX`] cannot be as long, because it delays clients.
const FIRST_MARKER_MS_MAX: u64 = 60_000;
const JOINING_POLL_MS: u64 = 200;
/// The longest time between two checks while this broker is no owner.
const RETRY_MS_MAX: u64 = 5_000;

struct Ownership {
    remote: Remote,
    claimant: Claimant,
    /// The proof that is known to be on the disk.
    saved: Proof,
    owner_since: Option<MonoMs>,
    unlisted_since: Option<MonoMs>,
    was_read_only: bool,
    /// Whether the last check has found a take-over that this node has not seen before.
    is_taken_over: bool,
    /// The token that was last seen in the store, and since when.
    token: Option<(String, MonoMs)>,
    write_error: Option<String>,
    /// The last reason not to adopt a store without a claim, and when it was found.
    refusal: Option<(Unmarked, MonoMs)>,
}

/// Runs until the future is dropped.
pub(super) async fn run(remote: Remote) {
    let Remote { broker, storage } = &remote;
    let mut task = Ownership::load(remote.clone()).await;
    let mut failure_count = 0_u32;
    loop {
        let started_at = remote.now();
        let request_count = storage.status.request_count.load(Ordering::Acquire);
        let brokers = task.brokers();
        let checked = Box::pin(task.check(&brokers)).await;
        let awaits_first_claim = matches!(checked, Err(RemoteError::NoClaimYet | RemoteError::Metadata(_)))
            && task.unlisted_ms() < FIRST_MARKER_MS_MAX;
        let access = checked.unwrap_or_else(|error| Access::Unavailable(error.to_string()));
        task.publish(Check {
            access: access.clone(),
            write_error: task.write_error.clone().or_else(|| storage.store.upload_error()),
            started_at,
            request_count,
        });

        let problem = storage.store_problem();
        let subject = if access == Access::ReadOnly { "read-only store" } else { "claim" };
        if let Some(problem) = &problem
            && !awaits_first_claim
            && storage.record_error(subject, remote.now())
        {
            tracing::error!("{problem}");
        }

        let is_fine = problem.is_none();
        failure_count = if is_fine { 0 } else { failure_count.saturating_add(1) };
        let delay_ms = match access {
            Access::Joining => JOINING_POLL_MS,
            _ if is_fine => remote.interval_ms(),
            _ => remote.backoff_ms(failure_count).min(RETRY_MS_MAX),
        };
        tokio::select! { biased;
            () = storage.status.requested.notified() => {}
            () = broker.follower.wait_for(|| task.brokers() != brokers || access == Access::Unused && task.is_store_in_use()) => {}
            () = remote.sleep(delay_ms) => {}
        }
    }
}

impl Ownership {
    async fn load(remote: Remote) -> Self {
        let broker = &remote.broker;
        let incarnation = broker.image.load().broker(broker.config.node_id).map(|own| own.incarnation_id);
        let incarnation = incarnation.unwrap_or_else(|| Uuid::from_random(broker.host.random())).to_string();

        let disk = broker.host.disk();
        let path = proof_path(&remote);
        let proof =
            broker.host.offload(Pool::Flush, move || read_proof(&*disk, &path)).await.unwrap_or_default();
        remote
            .storage
            .status
            .is_copy
            .store(proof.has_seen_marker && proof.tokens.is_empty(), Ordering::Release);

        Self {
            remote,
            saved: proof.clone(),
            claimant: Claimant { incarnation, generation: None, proof },
            owner_since: None,
            unlisted_since: None,
            was_read_only: false,
            is_taken_over: false,
            token: None,
            write_error: None,
            refusal: None,
        }
    }

    fn brokers(&self) -> Vec<Member> {
        let image = self.remote.broker.image.load();
        let unfenced = image.brokers().values().filter(|broker| !broker.is_fenced);
        unfenced
            .map(|broker| Member {
                node: broker.id.0,
                epoch: broker.epoch.0,
                incarnation: broker.incarnation_id.to_string(),
            })
            .collect()
    }

    fn is_store_in_use(&self) -> bool {
        self.remote.broker.image.load().first_tiered_topic().is_some() || !self.remote.sources().is_empty()
    }

    async fn check(&mut self, brokers: &[Member]) -> Result<Access, RemoteError> {
        let found = self.remote.read_claim().await?;
        if self.remote.storage.is_read_only {
            let is_wrong_store = found.is_none() && self.claimant.proof.has_seen_marker;
            return if is_wrong_store {
                Err(self.remote.missing_claim().into())
            } else {
                Ok(Access::ReadOnly)
            };
        }
        let Some(found) = found else { return self.adopt(brokers).await };
        self.claimant.proof.has_seen_marker = true;
        let Some(wanted) = self.claimant.review(&found, brokers) else {
            return Ok(if self.is_joining() { Access::Joining } else { Access::ReadOnly });
        };

        let now = self.remote.now();
        self.token.take_if(|(token, _)| *token != found.token);
        let (_, seen_at) = self.token.get_or_insert((found.token.clone(), now));
        let is_due = now.since_ms(*seen_at) >= self.remote.interval_ms() || wanted != found;
        self.is_taken_over |= std::mem::replace(&mut self.claimant.proof.taken_over_ms, found.taken_over_ms)
            != found.taken_over_ms;
        self.claimant.proof.remember(&found.token);
        self.claimant.generation = Some(wanted.generation.clone());

        // A broker that is cut off from its cluster would take the others for strangers when they restart.
        let is_in_contact =
            self.remote.broker.membership.as_ref().is_none_or(|membership| membership.is_in_contact(now));
        self.write_error = None;
        if is_due && is_in_contact {
            self.write_error = self.write(wanted).await.err().map(|error| error.to_string());
        } else if wanted.generation != found.generation {
            return Ok(Access::Joining);
        } else {
            self.save_proof().await;
        }
        self.unlisted_since = None;
        Ok(Access::Owner(*self.owner_since.get_or_insert(now)))
    }

    /// Writes the first claim, if the store is the right one.
    async fn adopt(&mut self, brokers: &[Member]) -> Result<Access, RemoteError> {
        if !self.is_store_in_use() {
            self.claimant.proof.has_seen_marker = false;
            return Ok(Access::Unused);
        }
        if self.claimant.proof.has_seen_marker {
            return Err(self.remote.missing_claim().into());
        }

        let now = self.remote.now();
        self.refusal.take_if(|(unmarked, found_at)| {
            *unmarked != Unmarked::Ahead && now.since_ms(*found_at) >= self.remote.interval_ms()
        });
        let unmarked = match self.refusal {
            Some((unmarked, _)) => Ok(unmarked),
            None => self.remote.examine_unmarked().await,
        };

        match unmarked {
            Ok(Unmarked::Matching) => {}
            // If every broker marked its own store, a typo on one of them would go unnoticed.
            Ok(Unmarked::New) if self.remote.is_first_broker() => {}
            Ok(Unmarked::New) | Err(RemoteError::Metadata(_)) if self.is_joining() => {
                return Ok(Access::Joining);
            }
            refused => {
                let (unmarked, _) = *self.refusal.get_or_insert((refused?, now));
                return match unmarked {
                    Unmarked::Ahead => Ok(Access::ReadOnly),
                    Unmarked::New => Err(RemoteError::NoClaimYet),
                    Unmarked::Matching | Unmarked::Wrong => Err(self.remote.missing_claim().into()),
                };
            }
        }

        let generation = self.claimant.incarnation.clone();
        self.claimant.generation = Some(generation.clone());
        self.write(Claim { generation, brokers: brokers.to_vec(), ..Claim::default() }).await?;
        self.claimant.proof.has_seen_marker = true;
        self.save_proof().await;
        Ok(Access::Owner(*self.owner_since.get_or_insert(now)))
    }

    fn is_joining(&mut self) -> bool {
        let has_peers = self.remote.broker.image.load().brokers().len() > 1;
        has_peers && self.unlisted_ms() < JOINING_MS_MAX
    }

    /// Returns how long this broker has waited for a claim that lists it.
    fn unlisted_ms(&mut self) -> u64 {
        let now = self.remote.now();
        now.since_ms(*self.unlisted_since.get_or_insert(now))
    }

    async fn write(&mut self, mut claim: Claim) -> Result<(), RemoteError> {
        let Remote { broker, storage } = self.remote.clone();
        // The token of a failed write is not used again, because a backup may have it by now.
        let token = Uuid::from_random(broker.host.random()).to_string();
        self.claimant.proof.remember(&token);
        if self.save_proof().await || claim.token.is_empty() {
            claim.token = token;
        }

        claim.written_ms = broker.host.wall().0;
        claim.interval_ms = Some(self.remote.interval_ms());
        storage.archive.write(&Claim::key(&broker.cluster_id), &claim).await?;
        self.token = Some((claim.token, self.remote.now()));
        Ok(())
    }

    /// Returns whether the proof is durable.
    async fn save_proof(&mut self) -> bool {
        let Remote { broker, storage } = &self.remote;
        if self.saved != self.claimant.proof && !broker.dirs.node.is_stalled() {
            let disk = broker.host.disk();
            let path = proof_path(&self.remote);
            let proof = self.claimant.proof.clone();
            match broker.host.offload(Pool::Flush, move || write_proof(&*disk, &path, proof)).await {
                Ok(()) => self.saved = self.claimant.proof.clone(),
                Err(error) if storage.record_error(PROOF_FILE, self.remote.now()) => {
                    tracing::warn!(%error, "cannot write {PROOF_FILE}; retrying")
                }
                Err(_) => {}
            }
        }
        self.saved == self.claimant.proof
    }

    fn publish(&mut self, check: Check) {
        let storage = &self.remote.storage;
        let doubt = match check.access {
            Access::ReadOnly => {
                self.owner_since = None;
                (!std::mem::replace(&mut self.was_read_only, true)).then_some(Doubt::Opened)
            }
            Access::Owner(_) => {
                storage.status.is_copy.store(false, Ordering::Release);
                if std::mem::take(&mut self.was_read_only) {
                    tracing::info!(store = %storage.config.store, "this cluster now owns the remote store");
                }
                std::mem::take(&mut self.is_taken_over).then_some(Doubt::StoreTakenOver)
            }
            _ => None,
        };

        // The other copy of the cluster may have archived more records.
        if let Some(doubt) = doubt {
            let replicas = self.remote.tiered_replicas().into_iter();
            let unconfirmed =
                replicas.filter(|partition| partition.is_leader() || partition.tiered.doubt().is_some());
            unconfirmed.for_each(|partition| partition.tiered.raise_doubt(doubt));
        }

        storage.status.latest.send_replace(check);
    }
}

fn proof_path(remote: &Remote) -> PathBuf {
    remote.broker.config.metadata_log_dir.join(PROOF_FILE)
}

/// A copy of the file proves nothing, because its original may start later.
fn read_proof(disk: &dyn Disk, path: &Path) -> io::Result<Proof> {
    let mut proof: Proof = documents::decode(&disk.read_file(path, PROOF_BYTES as u64)?)?;
    let created_ms = disk.metadata(path)?.created_ms;
    if proof.created_ms != 0 && created_ms != 0 && proof.created_ms != created_ms {
        proof.tokens.clear();
    }
    Ok(proof)
}

fn write_proof(disk: &dyn Disk, path: &Path, mut proof: Proof) -> io::Result<()> {
    let file = disk.open(path, OpenMode::Create)?;
    let write = |proof: &Proof| {
        let mut bytes = documents::encode(proof).to_vec();
        bytes.resize(PROOF_BYTES, b' ');
        write_all_at(&*file, &bytes, 0).and_then(|()| file.sync_data())
    };

    proof.created_ms = disk.metadata(path)?.created_ms;
    write(&proof)?;
    // Some file systems report the time of the last change instead.
    if disk.metadata(path)?.created_ms != proof.created_ms {
        write(&Proof { created_ms: 0, ..proof })?;
    }
    path.parent().map_or(Ok(()), |dir| disk.sync_dir(dir))
}
