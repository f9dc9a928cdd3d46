//! Writes no-op records while the metadata log is idle (KIP-835).
//!
//! Kafka's brokers derive their metadata lag from the age of the last record. Klamm's do not, so a cluster without
//! Kafka brokers writes these records only if `metadata.max.idle.interval.ms` is set.

use std::sync::Arc;

use klamm_cluster::controller::requests;
use klamm_cluster::features::KLAMM_BROKER;

use super::ControllerNode;

const SETTING: &str = "metadata.max.idle.interval.ms";

pub(super) async fn run(node: Arc<ControllerNode>) {
    let layers = &node.config.layers;
    let Some(interval_ms) = layers.integer(SETTING).filter(|ms| *ms > 0) else { return };
    let is_configured = layers.text(SETTING).is_some();
    loop {
        let offset_before = node.observed.borrow().image.next_offset();
        tokio::select! { biased;
            () = node.member_commands.closed() => return,
            () = node.host.sleep_until(node.host.mono().plus_ms(interval_ms.unsigned_abs())) => {}
        }
        let Some(active) = node.active() else { continue };
        let image = node.observed.borrow().image.clone();
        let has_kafka_broker = image
            .brokers()
            .values()
            .any(|broker| !broker.is_fenced && !broker.features.contains_key(KLAMM_BROKER));
        if image.next_offset() == offset_before && (is_configured || has_kafka_broker) {
            // An error is ignored, because the next leader runs the same task.
            let _ = active.call(requests::write_no_op()).await;
        }
    }
}
