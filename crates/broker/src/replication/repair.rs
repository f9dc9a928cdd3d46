//! Repairs one damaged replica from the others.
//!
//! Lost files are [copied again](holes). Corrupt batches are patched in place if another replica has the same ones. That takes
//! milliseconds, and works even if every replica is damaged somewhere. Otherwise the log is replaced:
//!
//! 1. The replica stops fetching and leaves the ISR, with a new leader epoch in which it has never fetched.
//! 2. It reads the leader's whole log, to prove that the damaged one is not needed.
//! 3. It starts again with an empty log. The old files stay until it has copied their records.
//!
//! **Invariant:** a replica that could be elected cleanly is never emptied.

mod holes;

use std::ops::Range;
use std::sync::Arc;

use klamm_cluster::config::TopicConfig;
use klamm_cluster::controller::{BrokerIdentity, WithdrawalCause, requests};
use klamm_cluster::image::PartitionImage;
use klamm_host::Pool;
use klamm_log::{Corruption, LogError};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{LeaderEpoch, NodeId, Offset, Uuid};
use klamm_protocol::offset_times::{EARLIEST, EARLIEST_LOCAL};
use klamm_storage::partition::Partition;
use klamm_storage::shared::Key;
use klamm_util::backoff::Backoff;
use tokio::sync::Semaphore;

use super::replica_reads;
use crate::broker::Broker;

/// How long the controller may take to respond, and the metadata to show its decision.
const CONTROLLER_WAIT_MS: u64 = 5_000;
const RETRY_MS: u64 = 5_000;
/// The pause between two attempts to replace a log grows, because each one shrinks the ISR.
const REPLACEMENT_BACKOFF: Backoff = Backoff::from_ms(RETRY_MS, 600_000);
/// A new leader may not know of its election yet, so a read is repeated this often.
const READ_ATTEMPTS_MAX: u32 = 20;
const POLL_MS: u64 = 250;
/// No further batches are fetched for one patch once they have this size.
const PATCH_BYTES_MAX: usize = 16 << 20;

/// The reason why a replica cannot resign or be repaired at present.
#[derive(Debug, thiserror::Error)]
pub(super) enum RepairError {
    #[error(
        "no other replica is in sync and has the records; start one, restore the file, or seek past them"
    )]
    NoHealthyReplica,
    #[error(
        "the controller cannot move leadership away from a single replica; reassign the partition, or stop this broker"
    )]
    Unsupported,
    #[error("the controller has not let the replica leave the ISR")]
    NotWithdrawn,
    #[error("the other replica cannot be read either: {}", .0.name())]
    Unreadable(ErrorCode),
    #[error(
        "the other replica lacks offset {0}; run `klamm cluster verify`, and replace the replica that is wrong"
    )]
    Incomplete(Offset),
    #[error(
        "broker {0} may have the records; start it, or run `klamm cluster unregister {0}` if it is gone for good"
    )]
    Unasked(NodeId),
    #[error("the partition commits no records; start its other replicas")]
    Uncommitted,
    #[error("the log directory is full; free some disk space")]
    NoSpace,
    #[error("the partition's directory cannot be written; check the disk and its free space")]
    Unwritable,
    #[error("remote storage has the records, but cannot be read: {}", .0.name())]
    Archive(ErrorCode),
    #[error(
        "the other replica was compacted during a copy that outlasted delete.retention.ms; raise that setting"
    )]
    Compacted,
    #[error("the partition changed during the repair")]
    Changed,
    #[error(transparent)]
    Log(#[from] LogError),
}

/// The result of one step of a repair.
enum Outcome {
    Repaired,
    NeedsReplacement,
    /// The damage has changed, or must wait for another replica.
    LookAgain,
}

/// Requests that these replicas leave their ISRs. The metadata shows which of them did.
pub(super) async fn withdraw(
    broker: &Broker,
    identity: BrokerIdentity,
    cause: WithdrawalCause,
    partitions: Vec<Key>,
) -> Result<(), RepairError> {
    let deadline = broker.host.mono().plus_ms(CONTROLLER_WAIT_MS);
    let request = requests::withdraw_replicas(identity, cause, partitions, Vec::new());
    match broker.controller.call_with_deadline(&broker.host, deadline, request).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(error)) if error.code == ErrorCode::UnsupportedVersion => Err(RepairError::Unsupported),
        _ => Err(RepairError::NotWithdrawn),
    }
}

pub(super) struct Repair {
    pub(super) broker: Arc<Broker>,
    pub(super) identity: BrokerIdentity,
    pub(super) key: Key,
    pub(super) permits: Arc<Semaphore>,
}

impl Repair {
    /// Runs until the replica is intact or gone.
    pub(super) async fn run(&self) {
        let mut replacement_count = 0;
        let mut replace_at = self.broker.host.mono();
        let mut logged = String::new();
        loop {
            let open = self.open();
            let Some(damage) = self.examine(open.as_ref()).await else {
                if let Some(partition) = open {
                    self.hand_over_unarchived(&partition).await;
                    partition.end_repair(None);
                }
                return;
            };
            let is_expected =
                open.as_ref().is_some_and(|partition| self.lacks_only_remote_records(partition));

            let examined = match &open {
                Some(partition) if partition.lacks_files() => Err(RepairError::Unwritable),
                Some(partition) if partition.view.holes().is_empty() => self.patch_all(partition).await,
                Some(partition) => self.examine_hole(partition).await,
                None => Ok(Outcome::NeedsReplacement),
            };
            let result = match examined {
                Ok(Outcome::NeedsReplacement) if self.in_sync_peers().is_empty() => {
                    Err(RepairError::NoHealthyReplica)
                }
                Ok(Outcome::NeedsReplacement) if self.broker.host.mono() >= replace_at => {
                    let replaced = self.replace(open.as_ref(), &damage).await;
                    replacement_count += 1;
                    replace_at =
                        self.broker.host.mono().plus_ms(REPLACEMENT_BACKOFF.delay_ms(replacement_count));
                    replaced.map(|()| Outcome::Repaired)
                }
                examined => examined,
            };
            if let Some(partition) = open {
                partition.end_repair(match &result {
                    Ok(Outcome::Repaired | Outcome::LookAgain) => None,
                    Ok(Outcome::NeedsReplacement) => Some("its log will be copied again later".to_owned()),
                    Err(error) => Some(error.to_string()),
                });
            }

            match result {
                Ok(Outcome::LookAgain) => continue,
                Ok(Outcome::Repaired) if is_expected => return self.sleep(POLL_MS).await,
                Ok(Outcome::Repaired) => {
                    self.broker.dirs.node.has_repaired.set();
                    self.broker.metrics.replica_repairs.inc();
                    tracing::warn!(
                        partition = self.name(),
                        damage,
                        "repaired a replica from another one; check the disk"
                    );
                    return self.sleep(POLL_MS).await;
                }
                Err(error) if error.to_string() != logged => {
                    logged = error.to_string();
                    tracing::error!(partition = self.name(), damage, "cannot repair a replica yet: {error}");
                }
                _ => {}
            }
            self.sleep(RETRY_MS).await;
        }
    }

    /// Returns whether the end of tiering explains the replica's holes, so that its disk is not to blame.
    fn lacks_only_remote_records(&self, partition: &Partition) -> bool {
        self.config().is_some_and(|config| config.remote_log_delete_on_disable)
            && partition.view.holes().last().is_some_and(|hole| hole.end <= partition.view.local_start())
    }

    /// Returns a description of the damage, if there is any.
    async fn examine(&self, open: Option<&Arc<Partition>>) -> Option<String> {
        let Some(partition) = open else {
            return self
                .broker
                .dirs
                .open_failure(self.key)
                .filter(|failure| failure.is_damaged)
                .map(|failure| failure.message);
        };

        // A read also fails while a truncation or a compaction replaces its file, so wait for that and check again.
        let _permit = self.permits.acquire().await;
        let replica = partition.clone();
        let now = self.broker.host.wall();
        partition.with_log_blocking(&self.broker.host, move |log| replica.drop_vanished(log, now)).await?;
        for _ in 0..2 {
            let suspected = partition.clone();
            self.broker.host.offload(Pool::ColdRead, move || suspected.check_suspects()).await;
            partition.with_log(&self.broker.host, |_| ()).await?;
        }
        partition.known_damage()
    }

    /// Patches the corrupt batches. Fails if replacing the log would not help either.
    async fn patch_all(&self, partition: &Arc<Partition>) -> Result<Outcome, RepairError> {
        let _permit = self.permits.acquire().await;
        let corruptions = partition.view.corruptions();
        let mut outcome: Result<bool, RepairError> = Ok(!corruptions.is_empty());
        for corruption in corruptions {
            let patched = self.patch(partition, &corruption).await;
            outcome = outcome.and_then(|are_earlier_patched| Ok(patched? && are_earlier_patched));
        }
        Ok(if outcome? { Outcome::Repaired } else { Outcome::NeedsReplacement })
    }

    async fn patch(&self, partition: &Arc<Partition>, corruption: &Corruption) -> Result<bool, RepairError> {
        let state = self.state().ok_or(RepairError::Changed)?;
        let start = corruption.range.offset.max(partition.view.limits().log_start);
        let mut has_healthy_peer = false;
        for peer in state.replicas.iter().copied().filter(|node| self.is_live_peer(*node)) {
            let copies = self.read_range(peer, start, corruption.range.end_offset).await;
            let has_failed = matches!(
                copies,
                Err(ErrorCode::CorruptMessage | ErrorCode::KafkaStorageError | ErrorCode::NetworkException)
            );
            has_healthy_peer |= !has_failed && state.isr.contains(&peer);
            let Ok(copies) = copies else { continue };

            let corruption = corruption.clone();
            let now = self.broker.host.wall();
            let repaired = partition
                .with_log_blocking(&self.broker.host, move |log| log.repair(&corruption, &copies, now))
                .await;
            if repaired
                .ok_or(RepairError::Changed)?
                .inspect_err(|error| partition.dir().record_error(error))?
            {
                return Ok(true);
            }
        }
        if has_healthy_peer { Ok(false) } else { Err(RepairError::NoHealthyReplica) }
    }

    async fn read_range(&self, peer: NodeId, mut next: Offset, end: Offset) -> Result<Vec<u8>, ErrorCode> {
        let mut copies = Vec::new();
        while next < end && copies.len() < PATCH_BYTES_MAX {
            let read = replica_reads::read(&self.broker, peer, self.key, next).await?;
            if read.next_offset <= next {
                break;
            }
            copies.extend_from_slice(&read.batches);
            next = read.next_offset;
        }
        Ok(copies)
    }

    async fn replace(&self, open: Option<&Arc<Partition>>, damage: &str) -> Result<(), RepairError> {
        let Broker { host, dirs, follower, .. } = &*self.broker;
        // Resigning may stop writes then, which must not happen in vain.
        if let [only] = self.in_sync_peers()[..]
            && open.is_some()
        {
            self.read_whole_log(only).await?;
        }

        let last_epoch = match open {
            Some(partition) => partition.resign(),
            None => self.state().ok_or(RepairError::Changed)?.leader_epoch,
        };
        withdraw(&self.broker, self.identity, WithdrawalCause::Corrupt, vec![self.key]).await?;
        tokio::select! { biased;
            () = follower.wait_for(|| self.successor(last_epoch).is_some()) => {}
            () = self.sleep(CONTROLLER_WAIT_MS) => {}
        }
        let leader = self.successor(last_epoch).ok_or(RepairError::NotWithdrawn)?;

        tracing::warn!(partition = self.name(), damage, %leader, "a damaged or incomplete replica has left the ISR, and will copy its log again");
        self.read_whole_log(leader).await?;
        self.successor(last_epoch).ok_or(RepairError::Changed)?;

        if let Some(partition) = open {
            let log = partition.close(host).await.ok_or(RepairError::Changed)?;
            partition.mark_discarded();
            host.offload(Pool::Flush, move || log.discard()).await;
        }
        let high_watermark =
            open.map_or(Offset(0), |partition| partition.view.limits().high_watermark.offset);
        dirs.request_replacement(self.key, Uuid(host.random()), high_watermark);
        follower.reopen().await;
        if !dirs.end_replacement(self.key) {
            return Err(RepairError::Changed);
        }

        while self.open().is_some_and(|partition| !partition.is_in_isr() && !partition.may_be_damaged()) {
            self.sleep(POLL_MS).await;
        }
        Ok(())
    }

    async fn read_whole_log(&self, peer: NodeId) -> Result<(), RepairError> {
        // If the other replica has lost its head, reading from its log start offset fails.
        let start = if self.config().is_some_and(|config| config.remote_storage_enable) {
            EARLIEST_LOCAL
        } else {
            EARLIEST
        };
        let mut next = Offset(0);
        let mut end = Offset(i64::MAX);
        let mut attempt_count = 0;
        while next < end {
            let _permit = self.permits.acquire().await;
            let read = async {
                // Retention may have overtaken the reads.
                if next == Offset(0) || attempt_count > 0 {
                    next = next.max(replica_reads::offset(&self.broker, peer, self.key, start).await?);
                }
                replica_reads::read(&self.broker, peer, self.key, next).await
            };

            match read.await {
                Ok(read) if read.next_offset <= next => {
                    return self.check_gap(next..read.high_watermark).await;
                }
                Ok(read) => {
                    for gap in read.gaps {
                        self.check_gap(gap).await?;
                    }
                    next = read.next_offset;
                    end = end.min(read.high_watermark);
                    attempt_count = 0;
                }
                Err(error) if attempt_count == READ_ATTEMPTS_MAX || !self.is_live_peer(peer) => {
                    return Err(RepairError::Unreadable(error));
                }
                Err(_) => {
                    attempt_count += 1;
                    self.sleep(POLL_MS).await;
                }
            }
        }
        Ok(())
    }

    /// Fails if this replica may have records in a gap of the other one's log that compaction does not explain.
    async fn check_gap(&self, gap: Range<Offset>) -> Result<(), RepairError> {
        if self.is_compacted() || gap.is_empty() {
            return Ok(());
        }

        let partition = self.open().ok_or(RepairError::Incomplete(gap.start))?;
        let lacks_them_too = move || {
            let start = gap.start.max(partition.view.local_start());
            let end = gap.end.min(partition.view.limits().end.offset);
            start >= end || partition.view.position_of(start).is_ok_and(|next| next.offset >= end)
        };
        if self.broker.host.offload(Pool::ColdRead, lacks_them_too).await {
            Ok(())
        } else {
            Err(RepairError::Incomplete(gap.start))
        }
    }

    /// Returns the leader, if no fetch up to `last_epoch` can make this replica a candidate for leadership.
    fn successor(&self, last_epoch: LeaderEpoch) -> Option<NodeId> {
        let state = self.state()?;
        let is_candidate = state.isr.contains(&self.identity.node) || state.elr.contains(&self.identity.node);
        (state.leader_epoch > last_epoch && state.has_leader() && !is_candidate).then_some(state.leader)
    }

    fn in_sync_peers(&self) -> Vec<NodeId> {
        self.state().into_iter().flat_map(|state| state.isr).filter(|node| self.is_live_peer(*node)).collect()
    }

    fn is_live_peer(&self, node: NodeId) -> bool {
        node != self.identity.node && self.broker.image.load().is_active(node)
    }

    fn config(&self) -> Option<Arc<TopicConfig>> {
        Some(self.broker.topics.load().by_id(self.key.0)?.config.load_full())
    }

    fn is_compacted(&self) -> bool {
        self.config().is_some_and(|config| config.cleanup_policy.compact)
    }

    fn name(&self) -> Option<String> {
        Some(format!("{}-{}", self.broker.topics.load().by_id(self.key.0)?.name, self.key.1))
    }

    fn state(&self) -> Option<PartitionImage> {
        self.broker.image.load().partition(self.key.0, self.key.1).map(|state| PartitionImage::clone(state))
    }

    fn open(&self) -> Option<Arc<Partition>> {
        self.broker.topics.load().by_id(self.key.0)?.replica(self.key.1).ok()
    }

    async fn sleep(&self, ms: u64) {
        self.broker.host.sleep_until(self.broker.host.mono().plus_ms(ms)).await;
    }
}
