//! The task that checks whether the node's disks respond. A broker reports the result with its heartbeats.

use std::sync::Weak;

use klamm_cluster::config::ConfigLayers;
use klamm_host::{Host, Pool};
use klamm_storage::log_dirs::LogDirs;

const CHECK_INTERVAL_MS: u64 = 1_000;

/// Runs until the directories are released or `layers` returns `None`.
pub(crate) async fn run(host: Host, dirs: Weak<LogDirs>, layers: impl Fn() -> Option<ConfigLayers>) {
    let pause = || host.sleep_until(host.mono().plus_ms(CHECK_INTERVAL_MS));
    let checking = async {
        loop {
            pause().await;
            let Some((dirs, layers)) = dirs.upgrade().zip(layers()) else { return };
            dirs.set_stall_timeout(
                layers.integer("klamm.disk.stall.timeout.ms").unwrap_or(i64::MAX).unsigned_abs(),
            );
            dirs.check_stalls(host.mono());
        }
    };

    // The checks must go on while a probe hangs.
    let probing = async {
        loop {
            pause().await;
            if let Some(dirs) = dirs.upgrade().filter(|dirs| dirs.node.is_stalled_or_recovering()) {
                host.offload(Pool::Flush, move || dirs.probe_recovering_disks()).await;
            }
        }
    };
    tokio::select! { biased;
        () = checking => {}
        () = probing => {}
    }
}
