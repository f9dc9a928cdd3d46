//! What this broker may do with the store. `crate::remote::ownership` is the only writer.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use klamm_protocol::time::MonoMs;
use tokio::sync::{Notify, watch};

/// The result of reading the cluster's claim in the store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum Access {
    /// The store has not responded yet.
    #[default]
    Unknown,
    /// The cluster has never tiered a topic, and so has no claim.
    Unused,
    /// Another broker is expected to list this one within seconds.
    Joining,
    /// The store does not respond, or is not the cluster's.
    Unavailable(String),
    /// Another copy of the cluster owns the store, or `klamm.remote.read.only` is set.
    ReadOnly,
    /// This broker has been an owner since that time, apart from outages.
    Owner(MonoMs),
}

/// One check of the claim.
#[derive(Clone, Default)]
pub(crate) struct Check {
    pub(crate) access: Access,
    /// Why an owner cannot write the claim or a part of a segment. It may still delete objects, which a full store needs.
    pub(crate) write_error: Option<String>,
    pub(crate) started_at: MonoMs,
    /// The number of requests for a check that were made before this one started.
    pub(crate) request_count: u64,
}

#[derive(Default)]
pub(crate) struct StoreStatus {
    pub(crate) latest: watch::Sender<Check>,
    pub(crate) requested: Notify,
    pub(crate) request_count: AtomicU64,
    /// Set while this node's files are known to be a copy, and it has not been an owner since.
    pub(crate) is_copy: AtomicBool,
}

impl StoreStatus {
    pub(crate) fn access(&self) -> Access {
        self.latest.borrow().access.clone()
    }

    pub(crate) fn is_owner(&self) -> bool {
        matches!(self.latest.borrow().access, Access::Owner(_))
    }

    /// Returns the result of a check that starts after this call.
    pub(crate) async fn check_now(&self) -> Access {
        let count = self.request_count.fetch_add(1, Ordering::AcqRel) + 1;
        self.requested.notify_one();
        self.wait_for(|check| check.request_count >= count).await
    }

    pub(crate) async fn wait_for(&self, condition: impl FnMut(&Check) -> bool) -> Access {
        self.latest.subscribe().wait_for(condition).await.expect("this value holds the sender").access.clone()
    }
}
