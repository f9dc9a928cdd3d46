//! Runs the steps that [`klamm_replication::replica`] finds due for this node's replicas.
//!
//! Every cause for which a replica must not lead becomes the same request, with which the controller removes it from the ISR if
//! another one can lead. The last replica therefore keeps serving what it can. A replica stays outside by not fetching.
//!
//! | Cause | Reported by | The replica returns when |
//! |---|---|---|
//! | Its disk is full. | This task | There is space again. |
//! | Its log is not open. | This task | The log opens, or has been replaced. |
//! | It has lost its end. | The startup, or else this task | It has caught up. |
//! | Its log is corrupt and cannot be patched. | [`repair`] | The log has been replaced. |
//! | Its log has missed tombstones, or has a hole that only remote storage can fill. | [`repair`] | The log has been replaced. |
//! | A disk hangs. | The heartbeat | The disk has recovered. |

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures_util::future::{BoxFuture, join_all};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use klamm_cluster::controller::{BrokerIdentity, WithdrawalCause};
use klamm_cluster::image::PartitionImage;
use klamm_log::Log;
use klamm_replication::replica::{Health, Replica, ReplicaRecord, Resignation, Standing, Step};
use klamm_storage::partition::registry::LocalReplica;
use klamm_storage::partition::{Partition, membership};
use klamm_storage::shared::Key;
use tokio::sync::{Semaphore, oneshot, watch};

use super::repair::{self, Repair, RepairError};
use crate::broker::Broker;
use crate::transactions::cut;

/// How often the replicas are checked while one of them has a fault.
const CHECK_INTERVAL_MS: u64 = 500;
/// How often they are checked otherwise, for corruption that its reader has not reported.
const SWEEP_INTERVAL_MS: u64 = 30_000;
/// The number of repairs that may read at the same time. Each can hold the batches of one corrupt range.
const READING_REPAIRS_MAX: usize = 4;

/// The work that may wait for a disk or another node, and therefore runs in a task of its own. No job runs twice at a time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Job {
    Repair(Key),
    SettleEnds,
    AbortTransactions,
}

/// The steps that are due.
#[derive(Default)]
struct DueSteps {
    jobs: BTreeMap<Job, Vec<Key>>,
    withdrawals: [Vec<Key>; WITHDRAWAL_CAUSES.len()],
    /// Whether a change of the metadata could add any.
    may_grow: bool,
}

const WITHDRAWAL_CAUSES: [(Step, WithdrawalCause); 3] = [
    (Step::Resign(Resignation::Full), WithdrawalCause::FullDisk),
    (Step::Resign(Resignation::Unopened), WithdrawalCause::Unopened),
    (Step::GiveWay, WithdrawalCause::Corrupt),
];

/// Runs until the broker stops.
pub(crate) async fn run(broker: Arc<Broker>, identity: BrokerIdentity, mut stop: watch::Receiver<bool>) {
    let permits = Arc::new(Semaphore::new(READING_REPAIRS_MAX));
    let mut running = BTreeSet::new();
    let mut ends = FuturesUnordered::new();
    let mut next_sweep = broker.host.mono();
    let mut has_warned = false;
    loop {
        let now = broker.host.mono();
        let is_due = broker.dirs.node.has_new_fault.take()
            || now >= next_sweep
            || broker.dirs.states().any(|dir| dir.is_full());
        let mut due = DueSteps::default();
        if is_due {
            due = DueSteps::find(&broker);
            next_sweep = now.plus_ms(if due.may_grow { 0 } else { SWEEP_INTERVAL_MS });
        }

        for (job, keys) in due.jobs.into_iter().filter(|(job, _)| running.insert(*job)) {
            let broker_for_job = broker.clone();
            let work: BoxFuture<'static, ()> = match job {
                Job::Repair(key) => {
                    let repair = Repair { broker: broker_for_job, identity, key, permits: permits.clone() };
                    async move { repair.run().await }.boxed()
                }
                Job::SettleEnds => settle_ends(broker_for_job, keys).boxed(),
                Job::AbortTransactions => abort_transactions(broker_for_job).boxed(),
            };
            let (done, ended) = oneshot::channel();
            ends.push(ended);
            let mut stop = stop.clone();
            broker.host.spawn("repair", async move {
                tokio::select! { biased;
                    _ = stop.wait_for(|stop| *stop) => {}
                    () = work => drop(done.send(job)),
                }
            });
        }

        for ((_, cause), partitions) in WITHDRAWAL_CAUSES.into_iter().zip(due.withdrawals) {
            if !partitions.is_empty()
                && let Err(error @ RepairError::Unsupported) =
                    repair::withdraw(&broker, identity, cause, partitions).await
                && !std::mem::replace(&mut has_warned, true)
            {
                tracing::warn!(?cause, "{error}");
            }
        }

        let next_check = broker.host.mono().plus_ms(CHECK_INTERVAL_MS);
        loop {
            tokio::select! { biased;
                _ = stop.wait_for(|stop| *stop) => return,
                Some(Ok(job)) = ends.next() => drop(running.remove(&job)),
                () = broker.dirs.node.abort_due.notified() => break,
                () = broker.host.sleep_until(next_check) => break,
            }
        }
    }
}

async fn settle_ends(broker: Arc<Broker>, keys: Vec<Key>) {
    let replicas = Vec::from_iter(keys.into_iter().filter_map(|key| open_replica(&broker, key)));
    join_all(replicas.iter().map(|replica| broker.dirs.settle_end(&broker.host, replica))).await;
}

async fn abort_transactions(broker: Arc<Broker>) {
    let pending = broker.dirs.node.pending_aborts().clone();
    if !cut::abort_everywhere(&broker, &pending).await {
        return;
    }

    let broker = &broker;
    let confirmations = pending.into_iter().map(async |(key, (_, time))| {
        let Some(partition) = open_replica(broker, key) else {
            // If the replica is still on this node, its record asks again when the log is opened.
            return broker.dirs.node.pending_aborts().remove(&key).map(drop);
        };
        let replica = partition.clone();
        let confirm = move |log: &mut Log| {
            replica.update_record(log, |record| _ = record.aborts_before.take_if(|before| *before == time))
        };
        let confirmed = partition.with_log_blocking(&broker.host, confirm).await?;
        confirmed.inspect_err(|error| partition.report_error(error)).ok()
    });
    join_all(confirmations).await;
}

fn open_replica(broker: &Broker, (topic, index): Key) -> Option<Arc<Partition>> {
    broker.topics.load().by_id(topic)?.replica(index).ok()
}

impl DueSteps {
    fn find(broker: &Broker) -> Self {
        let mut due = Self::default();
        let image = broker.image.load();
        for local in broker.topics.load().topics() {
            let Some(topic) = image.topic(local.id) else { continue };
            for ((index, state), replica) in topic.partitions.iter().zip(local.partitions.load().iter()) {
                let key = (topic.id, *index);
                if let Some(replica) = describe(broker, key, state, replica) {
                    due.add(key, &replica);
                }
            }
        }

        // A replica may have been reassigned before all coordinators have responded.
        if !broker.dirs.node.pending_aborts().is_empty() {
            due.jobs.entry(Job::AbortTransactions).or_default();
            due.may_grow = true;
        }
        due
    }

    fn add(&mut self, key: Key, replica: &Replica) {
        self.may_grow |= !matches!(replica.health, Health::Open { is_damaged: false, .. })
            || replica.record.lost_end.is_some()
            || replica.record.aborts_before.is_some();

        for step in replica.next_steps() {
            let job = match step {
                Step::Repair => Job::Repair(key),
                Step::Heal | Step::Forget | Step::GiveUp => Job::SettleEnds,
                Step::AbortTransactions => Job::AbortTransactions,
                Step::Resign(_) | Step::GiveWay => {
                    let position = WITHDRAWAL_CAUSES.iter().position(|(withdrawal, _)| *withdrawal == step);
                    self.withdrawals[position.expect("each of these steps has a cause")].push(key);
                    continue;
                }
            };
            self.jobs.entry(job).or_default().push(key);
        }
    }
}

/// Collects the inputs of the decision about a replica, if this node has one.
fn describe(broker: &Broker, key: Key, state: &PartitionImage, replica: &LocalReplica) -> Option<Replica> {
    let node = broker.config.node_id;
    let partition = match replica {
        LocalReplica::NotHosted => return None,
        LocalReplica::Open(partition) => partition,
        LocalReplica::Unopened => {
            let is_damaged = broker.dirs.open_failure(key).is_some_and(|failure| failure.is_damaged);
            return Some(Replica {
                record: ReplicaRecord::default(),
                standing: Standing::Unproven,
                membership: membership(node, state),
                health: Health::Unopened { is_damaged },
                is_copy: false,
            });
        }
    };

    let health = if partition.is_offline() {
        Health::Offline { is_location_known: state.directory_of(node) == partition.dir().id }
    } else {
        // A leader waits until its successor has all its records. The successor may be full, too.
        let is_full = !partition.can_replicate() && (!partition.is_leader() || partition.is_committed());
        Health::Open { is_full, is_damaged: partition.may_be_damaged() && !partition.is_closed() }
    };
    // A replica in a failed directory gets no new roles, so the image decides.
    Some(Replica { membership: membership(node, state), ..partition.describe(health) })
}
