//! The task that maintains one replica of a tiered partition.
//!
//! It does three things at once, so that a slow upload delays neither of the other two: it works in [`rounds`], serves the disk cap
//! ([`eviction`]), and compares a new leader's log with the store ([`recovery`]).

mod copying;
mod epochs;
mod eviction;
mod leadership;
mod recovery;
mod retention;
mod rounds;
mod shared;

use std::sync::Arc;

use klamm_storage::partition::Partition;
use tokio::sync::Notify;

use self::shared::Replica;
use super::context::Remote;

/// Runs until the log is closed or no longer tiered. `wake` starts a round before its time.
pub(super) async fn run(remote: Remote, partition: Arc<Partition>, wake: &Notify) {
    let replica = Replica::new(remote, partition, wake);
    tokio::select! { biased;
        () = replica.recover_when_held() => {}
        () = replica.serve_cap() => {}
        () = replica.work_in_rounds() => {}
    }
    replica.clear_failures();
}
