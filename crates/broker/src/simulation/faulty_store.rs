//! An object store for simulations, with delays, outages, failed requests and lost responses.

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};

use klamm_objects::{Directory, ObjectInfo, ObjectStore, StoreError, StoreFuture, Upload};

use super::*;
use klamm_tiering::documents::{self, Claim, Member};

use crate::broker::Broker;

pub(super) const URL: &str = "klamm.remote.storage.url=file:///remote";

pub(super) struct FaultyStore {
    host: SimHost,
    directory: Directory,
    failure_percent: AtomicU64,
    latency_ms: AtomicU64,
}

impl FaultyStore {
    pub(super) fn new(host: &SimHost) -> Arc<Self> {
        let directory = Directory::new(host.to_host(), "/remote".as_ref());
        Arc::new(Self { host: host.clone(), directory, failure_percent: 0.into(), latency_ms: 0.into() })
    }

    pub(super) fn set_faults(&self, failure_percent: u64, latency_ms: u64) {
        self.failure_percent.store(failure_percent, Ordering::Relaxed);
        self.latency_ms.store(latency_ms, Ordering::Relaxed);
    }

    /// Returns the sorted keys of the segments' objects.
    pub(super) async fn keys(&self) -> Vec<String> {
        let mut keys =
            Vec::from_iter(self.directory.list("t-").await.unwrap().into_iter().map(|object| object.key));
        keys.sort();
        keys
    }

    /// Does what `klamm remote take-over` does.
    pub(super) async fn hand_over_to(&self, broker: &Broker) {
        let incarnation =
            broker.image.load().broker(broker.config.node_id).unwrap().incarnation_id.to_string();
        let brokers =
            vec![Member { node: broker.config.node_id.0, epoch: -1, incarnation: incarnation.clone() }];
        let claim = Claim {
            generation: incarnation.clone(),
            token: incarnation,
            taken_over_ms: self.host.wall().0,
            brokers,
            ..Claim::default()
        };
        self.directory.put(&Claim::key(&broker.cluster_id), documents::encode(&claim)).await.unwrap();
    }

    fn disturb<'a, T: Send + 'a>(&'a self, operation: StoreFuture<'a, T>) -> StoreFuture<'a, T> {
        let transmit = || async {
            self.host
                .sleep_until(self.host.mono().plus_ms(self.latency_ms.load(Ordering::Relaxed) / 2))
                .await;
            let is_lost = self.host.random() as u64 % 100 < self.failure_percent.load(Ordering::Relaxed);
            if is_lost { Err(StoreError::Failed("injected failure".to_owned())) } else { Ok(()) }
        };
        Box::pin(async move {
            transmit().await?;
            let result = operation.await;
            transmit().await.and(result)
        })
    }
}

impl ObjectStore for FaultyStore {
    fn put<'a>(&'a self, key: &'a str, bytes: Bytes) -> StoreFuture<'a, ()> {
        self.disturb(self.directory.put(key, bytes))
    }

    fn begin_upload<'a>(&'a self, key: &'a str) -> StoreFuture<'a, Box<dyn Upload>> {
        self.disturb(self.directory.begin_upload(key))
    }

    fn get<'a>(&'a self, key: &'a str, range: Range<u64>) -> StoreFuture<'a, Bytes> {
        self.disturb(self.directory.get(key, range))
    }

    fn delete<'a>(&'a self, key: &'a str) -> StoreFuture<'a, ()> {
        self.disturb(self.directory.delete(key))
    }

    fn list<'a>(&'a self, prefix: &'a str) -> StoreFuture<'a, Vec<ObjectInfo>> {
        self.disturb(self.directory.list(prefix))
    }
}
