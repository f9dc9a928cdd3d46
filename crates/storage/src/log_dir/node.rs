//! The state that all log directories of a node share, and that each partition reaches through its directory.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use klamm_log::LogError;
use klamm_protocol::ids::{PartitionIndex, TopicId};
use klamm_protocol::time::{MonoMs, WallMs};
use klamm_util::sync::Poison;
use tokio::sync::Notify;

use super::ChangeFlag;
use crate::producer_budget::ProducerBudget;
use crate::rejected_batches::RejectedBatches;

/// The partitions that have given offsets up, each with its topic's name and the time of that.
pub type PendingAborts = BTreeMap<(TopicId, PartitionIndex), (Arc<str>, WallMs)>;

/// See the module's documentation.
#[derive(Default)]
pub struct NodeState {
    /// The batches that their producers will send again.
    pub rejected_batches: RejectedBatches,
    /// The limit on producer state.
    pub producers: Arc<ProducerBudget>,
    /// Set when a replica may have become unable to serve.
    pub has_new_fault: ChangeFlag,
    /// Set when a damaged replica has been repaired, so that compaction is worth another attempt.
    pub has_repaired: ChangeFlag,
    /// Notified when a replica has given offsets up, so that transactions must be aborted at once.
    pub abort_due: Notify,
    /// Notified when a healthy disk stalls.
    pub stall_began: Notify,
    /// Set while connections leave few descriptors for files.
    pub is_short_of_descriptors: AtomicBool,
    /// Set when an append has had to flush and close its file, because too many are open.
    pub(crate) has_lacked_descriptor: ChangeFlag,
    /// The position among a fetch's partitions at which the next fetch begins, if it may not open files for all of them.
    pub(crate) next_read_start: AtomicUsize,
    pub(crate) is_stalled: AtomicBool,
    pub(crate) is_unwell: AtomicBool,
    interrupted_logs: Mutex<BTreeSet<(TopicId, PartitionIndex)>>,
    pending_aborts: Mutex<PendingAborts>,
    last_shortage: Mutex<Option<(MonoMs, String)>>,
}

impl NodeState {
    /// Returns the logs that were closed in the middle of a change, and must be recovered as after a crash.
    pub(crate) fn interrupted_logs(&self) -> MutexGuard<'_, BTreeSet<(TopicId, PartitionIndex)>> {
        self.interrupted_logs.lock().unpoisoned()
    }

    /// Returns the partitions whose earlier transactions must not commit.
    pub fn pending_aborts(&self) -> MutexGuard<'_, PendingAborts> {
        self.pending_aborts.lock().unpoisoned()
    }

    /// Returns the time and the error of the last write or flush that lacked a file descriptor.
    pub fn last_shortage(&self) -> Option<(MonoMs, String)> {
        self.last_shortage.lock().unpoisoned().clone()
    }

    pub(crate) fn record_shortage(&self, now: MonoMs, error: &LogError) {
        *self.last_shortage.lock().unpoisoned() = Some((now, error.to_string()));
    }

    /// Returns true while a call to one of the node's disks hangs.
    pub fn is_stalled(&self) -> bool {
        self.is_stalled.load(Ordering::Relaxed)
    }

    /// Returns true while a disk hangs, and until it has worked for a while afterwards.
    pub fn is_stalled_or_recovering(&self) -> bool {
        self.is_unwell.load(Ordering::Relaxed)
    }
}
