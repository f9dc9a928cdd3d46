//! Fails the requests that have waited too long for other replicas.
//!
//! One periodic sweep keeps timers off the request path. The task waits for nothing else, so requests also time out while
//! no controller can be reached.

use std::sync::Arc;

use klamm_storage::log_dir::ChangeFlag;
use tokio::sync::watch;

use crate::broker::Broker;

/// How often the sweep runs. A timeout may be late by this much.
const INTERVAL_MS: u64 = 500;

/// Runs until the broker stops.
pub(crate) async fn run(broker: Arc<Broker>, mut stop: watch::Receiver<bool>) {
    let write_timeout_ms =
        broker.config_layers.load().integer("offsets.commit.timeout.ms").unwrap_or(0).unsigned_abs();
    let mut swept_version = None;
    loop {
        tokio::select! { biased;
            _ = stop.wait_for(|stop| *stop) => return,
            () = broker.host.sleep_until(broker.host.mono().plus_ms(INTERVAL_MS)) => {}
        }
        let now = broker.host.mono();
        // A partition that has just gained followers may have had its acknowledgements parked before it was listed.
        let version = broker.replicated_partitions.version();
        let have_roles_changed = std::mem::replace(&mut swept_version, version) != version;
        let has_waiting_acks = ChangeFlag::take_all(broker.dirs.states().map(|dir| &dir.has_waiting_acks));
        if has_waiting_acks || have_roles_changed {
            for partition in broker.replicated_partitions.led().values() {
                partition.time_out(now);
            }
        }
        broker.coordinators.time_out(now, write_timeout_ms);
    }
}
