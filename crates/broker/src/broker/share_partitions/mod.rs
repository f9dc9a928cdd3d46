//! What this broker has in memory of share groups' work (KIP-932): sessions, and share partitions with who waits for them.
//!
//! What it deliberately does not do: read, write, wait, or keep time; [`crate::share`] does.
//!
//! **Invariant:** of each key at most one share partition has not ended.

pub(crate) mod metrics;
pub(crate) mod outbox;
pub(crate) mod partition;
pub(crate) mod sessions;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use klamm_coordinator::share_state::ShareKey;
use klamm_protocol::ids::{PartitionIndex, TopicId};
use klamm_storage::partition::{Complaints, Partition};

use crate::observability::exposition::Exposition;
use metrics::ShareMetrics;
use outbox::Outbox;
use partition::LivePartition;
use sessions::{ConnectionId, Member, Sessions};

/// See the module.
#[derive(Default)]
pub(crate) struct InFlight {
    sessions: Mutex<Sessions>,
    partitions: Mutex<BTreeMap<ShareKey, Arc<LivePartition>>>,
    pub(crate) outbox: Outbox,
    pub(crate) metrics: ShareMetrics,
    /// Of what goes wrong for many share partitions at once.
    pub(crate) complaints: Complaints,
}

impl InFlight {
    pub(crate) fn sessions(&self) -> MutexGuard<'_, Sessions> {
        self.sessions.lock().expect("nothing panics in here")
    }

    /// The share partition of `key`, if somebody has fetched from it.
    pub(crate) fn get(&self, key: &ShareKey) -> Option<Arc<LivePartition>> {
        self.partitions().get(key).cloned()
    }

    /// The one over `log` as it is led now, and whether it is new: then the caller has it loaded.
    pub(crate) fn get_or_add(&self, key: &ShareKey, log: Arc<Partition>) -> (Arc<LivePartition>, bool) {
        loop {
            let mut partitions = self.partitions();
            let Some(known) = partitions.get(key).cloned() else {
                let added = Arc::new(LivePartition::new(key.clone(), log));
                partitions.insert(key.clone(), added.clone());
                return (added, true);
            };
            drop(partitions);
            if known.is_current() {
                return (known, false);
            }
            self.remove(&known);
        }
    }

    /// Ends it, if it has not ended yet: the next fetch loads another.
    pub(crate) fn remove(&self, live: &Arc<LivePartition>) {
        live.end(None);
        let mut partitions = self.partitions();
        if partitions.get(&live.key).is_some_and(|known| Arc::ptr_eq(known, live)) {
            partitions.remove(&live.key);
        }
    }

    /// Releases all that `member` has, also in partitions that its session had forgotten.
    pub(crate) fn release_all(&self, member: &Member) {
        let first = member.key((TopicId::default(), PartitionIndex(0)));
        let of_group: Vec<_> = {
            let partitions = self.partitions();
            partitions
                .range(first..)
                .take_while(|(key, _)| key.group == member.group)
                .map(|(_, it)| it.clone())
                .collect()
        };
        for live in of_group {
            live.change(|machine| machine.release_all(&member.id));
        }
    }

    /// The metrics of share groups.
    pub(crate) fn render(&self, out: &mut Exposition) {
        let session_count = self.sessions().count();
        self.metrics.render(out, session_count, &self.all());
    }

    pub(crate) fn all(&self) -> Vec<Arc<LivePartition>> {
        self.partitions().values().cloned().collect()
    }

    fn partitions(&self) -> MutexGuard<'_, BTreeMap<ShareKey, Arc<LivePartition>>> {
        self.partitions.lock().expect("nothing panics in here")
    }
}

/// Lives as long as a connection, and closes the share sessions which that has opened (F4).
#[derive(Default)]
pub(crate) struct SessionOwner(OnceLock<(Arc<InFlight>, ConnectionId)>);

impl SessionOwner {
    pub(crate) fn id(&self, in_flight: &Arc<InFlight>) -> ConnectionId {
        self.0.get_or_init(|| (in_flight.clone(), in_flight.sessions().draw_connection_id())).1
    }
}

impl Drop for SessionOwner {
    fn drop(&mut self) {
        let Some((in_flight, id)) = self.0.get() else { return };
        let closed = in_flight.sessions().close_all_of(*id);
        closed.iter().for_each(|member| in_flight.release_all(member));
    }
}
