//! Watches what happens to a node's files: segments that someone deletes, reports of losses that an operator accepts, and
//! replaced logs that are no longer needed.
//!
//! A follower or an idle leader never reads its old segments, so only a look at the directory shows that they are gone.

use std::sync::{Arc, Weak};

use klamm_host::Pool;
use klamm_storage::partition::Partition;
use tokio::sync::watch;

use crate::broker::Broker;

const CHECK_INTERVAL_MS: u64 = 500;
const SWEEP_INTERVAL_MS: u64 = 5_000;
/// One sweep lists the files of about this many segments, which takes some 15 ms. The next one continues where it has stopped.
const SWEEP_SEGMENTS_MAX: usize = 5_000;
/// Opening a directory costs as much as listing this many segments.
const SEGMENTS_PER_DIRECTORY: usize = 4;

/// Runs until the broker stops.
pub(crate) async fn run(broker: Arc<Broker>, mut stop: watch::Receiver<bool>) {
    let mut next_sweep = broker.host.mono().plus_ms(SWEEP_INTERVAL_MS);
    let mut unswept: Vec<Weak<Partition>> = Vec::new();
    loop {
        tokio::select! { biased;
            _ = stop.wait_for(|stop| *stop) => return,
            () = broker.host.sleep_until(broker.host.mono().plus_ms(CHECK_INTERVAL_MS)) => {}
        }

        let mut swept = Vec::new();
        if broker.host.mono() >= next_sweep {
            next_sweep = broker.host.mono().plus_ms(SWEEP_INTERVAL_MS);
            if unswept.is_empty() {
                for topic in broker.topics.load().topics() {
                    unswept.extend(topic.partitions.load().iter().flatten().map(Arc::downgrade));
                }
            }
            let mut cost = 0;
            while let Some(partition) = unswept.pop_if(|_| cost < SWEEP_SEGMENTS_MAX) {
                let partition = partition.upgrade().filter(|partition| !partition.is_offline());
                cost +=
                    partition.as_ref().map_or(0, |open| open.view.load().1.len() + SEGMENTS_PER_DIRECTORY);
                swept.extend(partition);
            }
        }
        let has_work = broker.dirs.has_losses() || broker.dirs.has_passing_strays();
        if broker.dirs.node.is_stalled() || swept.is_empty() && !has_work {
            continue;
        }

        let dirs = broker.dirs.clone();
        let image = broker.image.load_full();
        let topics = broker.topics.load_full();
        let now = broker.host.wall();
        let check = move || {
            dirs.check_losses(&image);
            dirs.release_replaced(&topics);
            dirs.expire_unconfirmed(now);
            for partition in swept {
                if partition.view.vanished_segments().is_ok_and(|vanished| !vanished.is_empty()) {
                    partition.report_vanished();
                }
            }
        };
        broker.host.offload(Pool::ColdRead, check).await;
    }
}
