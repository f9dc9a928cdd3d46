//! Charges a client's requests to its quotas and its usage counters (ADR 0024).
//!
//! **Invariants:**
//! - The broker does the work first, and the client pays afterwards by waiting, so no client waits forever.
//!   Only partition mutations are ever rejected.
//! - A connection's first records are delayed until its user's earlier debt is paid, so reconnecting does not
//!   avoid a quota.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use imbl::OrdMap;
use klamm_cluster::image::{MetadataImage, QuotaEntity};
use klamm_cluster::quota::Quota;
use klamm_host::{Host, Pool};
use klamm_protocol::time::MonoMs;
use klamm_security::acl::ClientIdentity;
use klamm_security::quota::{Bucket, Quotas};

use crate::observability::activity::ClientCounts;

/// The longest that a throttled ShareFetch delays the acknowledgement that follows it.
const SHARE_THROTTLE_MS_MAX: u64 = 500;

/// The quota state of one connection under one client ID. The default value belongs to no client and limits
/// nothing.
#[derive(Default)]
pub(crate) struct QuotaAccount {
    /// The quota settings from which the buckets were selected.
    settings: Option<OrdMap<QuotaEntity, OrdMap<Arc<str>, f64>>>,
    buckets: [Option<Arc<Bucket>>; 4],
    window_ms: u32,
    is_node: AtomicBool,
    /// When the share records that the client has acquired will be paid for.
    acquires_from_ms: AtomicU64,
    /// True once the client has been charged for records, which queues it among the clients that share its
    /// quota.
    has_fetched: AtomicBool,
    /// Bytes that the client has paid for but not yet received.
    prepaid_bytes: AtomicU64,
    prepaid_at_ms: AtomicU64,
    pub(crate) counts: Arc<ClientCounts>,
}

/// How a fetch is paid for. In both cases, the client waits for the throttle time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FetchPayment {
    /// The records are sent now.
    Afterwards { throttle_ms: u32 },
    /// The response is empty. Unless the debt is very high, the next response carries the records at no
    /// further charge.
    InAdvance { throttle_ms: u32 },
}

impl QuotaAccount {
    pub(crate) fn open(
        quotas: &Quotas,
        image: &MetadataImage,
        identity: &ClientIdentity,
        client_id: &str,
        counts: Arc<ClientCounts>,
        now: MonoMs,
    ) -> Self {
        let is_internal = [ClientIdentity::MONITOR, ClientIdentity::REGISTRY, ClientIdentity::SETUP]
            .contains(&&*identity.principal);
        Self {
            settings: Some(image.quotas().clone()),
            buckets: Quota::CLIENT_QUOTAS.map(|quota| {
                quotas.client_bucket(image, quota, identity.name(), client_id, now).filter(|_| !is_internal)
            }),
            window_ms: quotas.window_ms,
            is_node: false.into(),
            acquires_from_ms: 0.into(),
            has_fetched: false.into(),
            prepaid_bytes: 0.into(),
            prepaid_at_ms: 0.into(),
            counts,
        }
    }

    /// Returns true if the account was opened with the quota settings in `image`.
    pub(crate) fn is_current(&self, image: &MetadataImage) -> bool {
        self.settings.as_ref().is_some_and(|settings| settings.ptr_eq(image.quotas()))
    }

    /// Records that the peer has made a request that only nodes may make. Its request time is then not
    /// charged, because a default quota would otherwise delay replication and transactions.
    pub(crate) fn mark_as_node(&self) {
        self.is_node.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_node(&self) -> bool {
        self.is_node.load(Ordering::Relaxed)
    }

    /// Charges `amount` to `quota`, and returns the throttle time in milliseconds.
    pub(crate) fn charge(&self, quota: Quota, amount: u64, now: impl FnOnce() -> MonoMs) -> u32 {
        let Some(bucket) = self.bucket(quota) else { return 0 };
        let owed_ms = bucket.spend(amount as f64, now());
        // The request quota also delays heartbeats, so its throttle time is capped at one window.
        let throttle_ms = if quota == Quota::Request { owed_ms.min(self.window_ms) } else { owed_ms };
        if throttle_ms > 0 {
            self.counts.record_throttle(quota, throttle_ms);
        }
        throttle_ms
    }

    /// Charges the thread time since `began_us` to the request quota. The client's next request pays for it.
    pub(crate) fn charge_thread_time(&self, host: &Host, began_us: u64) {
        if let Some(bucket) = self.bucket(Quota::Request) {
            let now_us = host.mono_us();
            bucket.spend((now_us - began_us) as f64, MonoMs(now_us / 1_000));
        }
    }

    /// Runs `work` outside the connection's task, and charges its time to the client.
    pub(crate) fn timed<T>(&self, host: &Host, work: impl FnOnce() -> T) -> T {
        let began_us = self.bucket(Quota::Request).map(|_| host.mono_us());
        let result = work();
        if let Some(began_us) = began_us {
            self.charge_thread_time(host, began_us);
        }
        result
    }

    /// Like [`QuotaAccount::timed`], but runs `work` on a thread of `pool`.
    pub(crate) async fn offload<T: Send + 'static>(
        self: &Arc<Self>,
        host: &Host,
        pool: Pool,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        let account = self.clone();
        let worker_host = host.clone();
        host.offload(pool, move || account.timed(&worker_host, work)).await
    }

    /// Returns how many bytes a fetch can take and still pay for within one window. The result is at least 1,
    /// which is enough to get one batch.
    pub(crate) fn fetch_bytes_max(&self, host: &Host) -> u64 {
        let window_end = || host.mono().plus_ms(self.window_ms.into());
        self.bucket(Quota::Fetch).map_or(u64::MAX, |bucket| (bucket.credit(window_end()) as u64).max(1))
    }

    /// Charges a fetch that found `bytes` of records.
    pub(crate) fn pay_for_fetch(&self, bytes: u64, now: impl FnOnce() -> MonoMs) -> FetchPayment {
        let Some(bucket) = self.bucket(Quota::Fetch) else {
            return FetchPayment::Afterwards { throttle_ms: 0 };
        };
        let now = now();
        if bytes > 0 && !self.has_fetched.load(Ordering::Relaxed) {
            let owed_ms = bucket.spend(0.0, now);
            if owed_ms > 0 && !bucket.is_refundable(bytes as f64, now) {
                return FetchPayment::InAdvance { throttle_ms: self.charge(Quota::Fetch, 0, || now) };
            }
            self.has_fetched.store(true, Ordering::Relaxed);
            if owed_ms > 0 {
                self.prepaid_bytes.store(bytes, Ordering::Relaxed);
                self.prepaid_at_ms.store(now.0, Ordering::Relaxed);
                return FetchPayment::InAdvance { throttle_ms: self.charge(Quota::Fetch, bytes, || now) };
            }
        }
        let covered_bytes = bytes.min(self.prepaid_bytes.load(Ordering::Relaxed));
        self.prepaid_bytes.fetch_sub(covered_bytes, Ordering::Relaxed);
        FetchPayment::Afterwards { throttle_ms: self.charge(Quota::Fetch, bytes - covered_bytes, || now) }
    }

    /// Like [`QuotaAccount::fetch_bytes_max`], but for a ShareFetch. Returns 0 until the previous ShareFetch
    /// is paid for.
    pub(crate) fn acquired_bytes_max(&self, host: &Host) -> u64 {
        if let Some(bucket) = self.bucket(Quota::Fetch)
            && !self.has_fetched.swap(true, Ordering::Relaxed)
        {
            let owed_ms = bucket.spend(0.0, host.mono());
            self.acquires_from_ms.store(host.mono().plus_ms(owed_ms.into()).0, Ordering::Relaxed);
        }
        let is_paid = host.mono().0 >= self.acquires_from_ms.load(Ordering::Relaxed);
        if is_paid { self.fetch_bytes_max(host) } else { 0 }
    }

    /// Charges a ShareFetch, and returns its throttle time.
    ///
    /// The client's next records are delayed until the debt is paid, but the connection is not. If it were,
    /// acquisition locks would expire while their acknowledgements were still unread, and records that were
    /// already processed would use up their delivery attempts.
    pub(crate) fn charge_acquired(&self, bytes: u64, now: MonoMs) -> u32 {
        if bytes > 0 {
            let paid_at = now.plus_ms(self.charge(Quota::Fetch, bytes, || now).into());
            self.acquires_from_ms.store(paid_at.0, Ordering::Relaxed);
        }
        MonoMs(self.acquires_from_ms.load(Ordering::Relaxed)).since_ms(now).min(SHARE_THROTTLE_MS_MAX) as u32
    }

    /// Starts the accounting for a request that creates or deletes partitions. `may_be_rejected` is true if
    /// the request's version supports `THROTTLING_QUOTA_EXCEEDED`.
    pub(crate) fn mutations(&self, may_be_rejected: bool, now: MonoMs) -> MutationCharges<'_> {
        MutationCharges { account: self, may_be_rejected, now, admitted_count: 0, has_rejected: false }
    }

    fn bucket(&self, quota: Quota) -> Option<&Bucket> {
        self.buckets[quota as usize]
            .as_deref()
            .filter(|_| quota != Quota::Request || !self.is_node.load(Ordering::Relaxed))
    }
}

impl Drop for QuotaAccount {
    /// Refunds the records that the connection paid for and never received.
    fn drop(&mut self) {
        let prepaid_bytes = *self.prepaid_bytes.get_mut();
        let prepaid_at = MonoMs(*self.prepaid_at_ms.get_mut());
        if prepaid_bytes > 0
            && let Some(bucket) = self.bucket(Quota::Fetch)
        {
            bucket.spend(-(prepaid_bytes as f64), prepaid_at);
        }
    }
}

/// The partition mutations of one request.
///
/// They are charged before the request goes to the controller, so that many connections cannot get more than
/// a single one. Mutations that the controller rejects are refunded.
pub(crate) struct MutationCharges<'a> {
    account: &'a QuotaAccount,
    may_be_rejected: bool,
    now: MonoMs,
    admitted_count: u64,
    has_rejected: bool,
}

impl MutationCharges<'_> {
    /// Returns true if a change to `count` partitions of a topic may proceed, and charges for it.
    pub(crate) fn admit(&mut self, count: u64) -> bool {
        if count == 0 {
            return true;
        }
        let Some(bucket) = self.account.bucket(Quota::Mutation) else { return true };
        if self.may_be_rejected && bucket.spend(0.0, self.now) > 0 {
            self.has_rejected = true;
            return false;
        }
        bucket.spend(count as f64, self.now);
        self.admitted_count += count;
        true
    }

    /// Refunds all but the `done_count` mutations that were applied, and returns the response's throttle
    /// time.
    pub(crate) fn settle(self, done_count: u64) -> i32 {
        let Some(bucket) = self.account.bucket(Quota::Mutation) else { return 0 };
        bucket.spend(-(self.admitted_count.saturating_sub(done_count) as f64), self.now);
        let reports_throttle = self.has_rejected || !self.may_be_rejected;
        if reports_throttle { self.account.charge(Quota::Mutation, 0, || self.now).cast_signed() } else { 0 }
    }
}
