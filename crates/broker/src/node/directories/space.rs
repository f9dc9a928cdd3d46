//! Detects when a log directory is full, and when it has space again (docs/adr/0010-full-disk.md). Its replicas
//! [resign](crate::replication::steps) in between.

use std::sync::Arc;

use klamm_host::Pool;
use klamm_storage::log_dir::DirState;
use tokio::sync::watch;

use crate::broker::Broker;

/// How often the directories' flags are read. The disk is only probed after a write has found it full.
const CHECK_INTERVAL_MS: u64 = 500;

/// Runs until the broker stops.
pub(crate) async fn run(broker: Arc<Broker>, mut stop: watch::Receiver<bool>) {
    loop {
        tokio::select! { biased;
            _ = stop.wait_for(|stop| *stop) => return,
            () = broker.host.sleep_until(broker.host.mono().plus_ms(CHECK_INTERVAL_MS)) => {}
        }
        for dir in broker.dirs.states().filter(|dir| dir.may_be_full()) {
            check(&broker, dir).await;
        }
    }
}

async fn check(broker: &Broker, dir: &Arc<DirState>) {
    let job_dir = dir.clone();
    let job_host = broker.host.clone();
    if !broker.host.offload(Pool::Flush, move || job_dir.check_space(&job_host)).await
        || broker.membership.is_none()
    {
        return;
    }
    let directory = dir.path.display();
    if dir.is_full() {
        tracing::error!(%directory, "the disk is full; its replicas leave their ISRs until it has space again");
    } else {
        tracing::warn!(%directory, "the disk has space again; its replicas catch up and rejoin their ISRs");
    }
}
