//! What may be done to a share consumer from any task.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::task::Shared;
use crate::admin::Admin;
use crate::consumer::Commit;
use crate::core::share::acknowledgements::Acknowledge;
use crate::error::Error;
use crate::partition::Partitions;
use crate::records::ConsumedRecord;

/// Acknowledges, commits and stops, also while another task polls.
#[derive(Clone)]
pub struct ShareHandle(pub(crate) Arc<Shared>);

impl ShareHandle {
    /// Says what becomes of a record. That leaves with the next fetch, or by itself soon; [`commit`](Self::commit) tells
    /// whether it has counted.
    ///
    /// # Errors
    /// [`Error::NotAssigned`]: it is acknowledged already, or its lock or the connection to its leader has ended. In those two
    /// cases it comes again, to any member.
    pub fn acknowledge(&self, record: &ConsumedRecord<'_>, kind: Acknowledge) -> Result<(), Error> {
        self.0.change(|core, now| core.acknowledge(now, (record.topic_partition(), record.offset()), kind))
    }

    /// Ends when the leaders have answered all that was acknowledged so far. It fails if any acknowledgement since the last
    /// commit has: those records may come again. What was accepted before a commit that succeeds never does.
    pub fn commit(&self) -> Commit {
        Commit::of(Ok(Some(self.0.change(|core, now| core.commit(now)))))
    }

    /// Makes every poll, one that waits too, give `None`. Acknowledgements work until `close`.
    pub fn stop(&self) {
        if !self.0.change(|core, _| std::mem::replace(&mut core.is_stopped, true)) {
            self.0.stopped.keep(());
        }
        self.0.news.raise();
    }

    pub(crate) async fn stopped(&self) {
        self.0.stopped.wait().await;
    }

    /// The partitions that it fetches from; other members may have them too.
    #[must_use]
    pub fn assignment(&self) -> Partitions {
        self.0.change(|core, _| core.assignment())
    }

    /// Counts under Kafka's names: `records-consumed-total`, `acknowledgements-error-total` and others. An acknowledgement
    /// counts once it is answered, or has failed.
    #[must_use]
    pub fn metrics(&self) -> BTreeMap<&'static str, u64> {
        self.0.change(|core, _| core.metrics())
    }

    /// Over this consumer's connections: [`Admin::share_group_offsets`] has the group's lag.
    #[must_use]
    pub fn admin(&self) -> Admin {
        Admin::over(self.0.cluster.clone())
    }
}

impl std::fmt::Debug for ShareHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ShareHandle")
            .field("group", &self.0.settings.group_id)
            .field("cluster", &self.0.cluster)
            .finish_non_exhaustive()
    }
}
