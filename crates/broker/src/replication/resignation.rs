//! Finds the replicas that cannot serve, has other replicas take over, and starts their repair.
//!
//! Every cause leads to the same request, with which the controller removes a replica from the ISR if another one can lead.
//! The last replica therefore keeps serving what it can. A replica stays outside by not fetching.
//!
//! | Cause | Reported by | The replica returns when |
//! |---|---|---|
//! | Its disk is full. | This task | There is space again. |
//! | Its log is not open. | This task | The log opens, or has been replaced. |
//! | Its log is corrupt and cannot be patched. | [`repair`] | The log has been replaced. |
//! | Its log has missed tombstones, or has a hole that only remote storage can fill. | [`repair`] | The log has been replaced. |
//! | A disk hangs. | The heartbeat | The disk has recovered. |

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use klamm_cluster::controller::{BrokerIdentity, WithdrawalCause};
use klamm_cluster::image::PartitionImage;
use klamm_storage::partition::registry::LocalReplica;
use klamm_storage::shared::Key;
use tokio::sync::{Semaphore, oneshot, watch};

use super::repair::{self, Repair, RepairError};
use crate::broker::Broker;

/// How often the replicas are checked while one of them has a fault.
const CHECK_INTERVAL_MS: u64 = 500;
/// How often they are checked otherwise, for corruption that its reader has not reported.
const SWEEP_INTERVAL_MS: u64 = 30_000;
/// The number of repairs that may read at the same time. Each can hold the batches of one corrupt range.
const READING_REPAIRS_MAX: usize = 4;

#[derive(Default)]
struct Faults {
    /// The replicas that should leave their ISRs because their disk is full.
    full: Vec<Key>,
    /// The replicas that should leave their ISRs because they are not open.
    unopened: Vec<Key>,
    damaged: Vec<Key>,
    /// Whether a change of the metadata could add to these lists.
    has_any: bool,
}

/// Runs until the broker stops.
pub(crate) async fn run(broker: Arc<Broker>, identity: BrokerIdentity, mut stop: watch::Receiver<bool>) {
    let permits = Arc::new(Semaphore::new(READING_REPAIRS_MAX));
    let mut in_repair = BTreeSet::new();
    let mut repairs = FuturesUnordered::new();
    let mut next_sweep = broker.host.mono();
    let mut has_warned = false;
    loop {
        tokio::select! { biased;
            _ = stop.wait_for(|stop| *stop) => return,
            Some(Ok(key)) = repairs.next() => drop(in_repair.remove(&key)),
            () = broker.host.sleep_until(broker.host.mono().plus_ms(CHECK_INTERVAL_MS)) => {}
        }

        let now = broker.host.mono();
        if !broker.dirs.node.has_new_fault.take()
            && now < next_sweep
            && !broker.dirs.states().any(|dir| dir.is_full())
        {
            continue;
        }
        let faults = Faults::find(&broker);
        next_sweep = now.plus_ms(if faults.has_any { 0 } else { SWEEP_INTERVAL_MS });

        for key in faults.damaged.into_iter().filter(|key| in_repair.insert(*key)) {
            let repair = Repair { broker: broker.clone(), identity, key, permits: permits.clone() };
            let (done, ended) = oneshot::channel();
            repairs.push(ended);
            let mut stop = stop.clone();
            broker.host.spawn("repair", async move {
                tokio::select! { biased;
                    _ = stop.wait_for(|stop| *stop) => {}
                    () = repair.run() => drop(done.send(key)),
                }
            });
        }

        for (cause, partitions) in
            [(WithdrawalCause::FullDisk, faults.full), (WithdrawalCause::Unopened, faults.unopened)]
        {
            if !partitions.is_empty()
                && let Err(error @ RepairError::Unsupported) =
                    repair::withdraw(&broker, identity, cause, partitions).await
                && !std::mem::replace(&mut has_warned, true)
            {
                tracing::warn!(?cause, "{error}");
            }
        }
    }
}

impl Faults {
    fn find(broker: &Broker) -> Self {
        let mut faults = Self::default();
        let image = broker.image.load();
        for local in broker.topics.load().topics() {
            let Some(topic) = image.topic(local.id) else { continue };
            for ((index, state), replica) in topic.partitions.iter().zip(local.partitions.load().iter()) {
                faults.add(broker, (topic.id, *index), state, replica);
            }
        }
        faults
    }

    fn add(&mut self, broker: &Broker, key: Key, state: &PartitionImage, replica: &LocalReplica) {
        let node = broker.config.node_id;
        let may_leave = (state.isr.contains(&node) && state.isr.len() + state.elr.len() > 1).then_some(key);
        match replica {
            LocalReplica::NotHosted => {}
            LocalReplica::Unopened => {
                self.has_any = true;
                self.unopened.extend(may_leave);
                // An older controller knows only this cause.
                self.full.extend(may_leave.filter(|_| broker.dirs.states().any(|dir| dir.is_full())));
                self.damaged
                    .extend(broker.dirs.open_failure(key).filter(|failure| failure.is_damaged).map(|_| key));
            }
            // The report of the failed directory covers a replica only if the controller knows that it is there.
            LocalReplica::Open(partition) if partition.is_offline() => {
                self.has_any = true;
                self.unopened.extend(may_leave.filter(|_| state.directory_of(node) != partition.dir().id));
            }
            LocalReplica::Open(partition) => {
                // A leader waits until its successor has all its records. The successor may be full, too.
                if !partition.can_replicate() && (!partition.is_leader() || partition.is_committed()) {
                    self.full.extend(may_leave);
                }
                if partition.may_be_damaged() && !partition.is_closed() {
                    self.has_any = true;
                    self.damaged.push(key);
                }
            }
        }
    }
}
