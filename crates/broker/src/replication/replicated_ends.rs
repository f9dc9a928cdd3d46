//! Tells each compacted replica which records all other replicas have, so that it may remove their tombstones.
//!
//! The task notes the high watermark, and waits for longer than current metadata can lag. If the partition has not changed in
//! that time and all its replicas are in the ISR, they all had the records below the noted offset.

use std::sync::{Arc, Weak};

use klamm_protocol::ids::Offset;
use klamm_storage::partition::Partition;
use tokio::sync::watch;

use crate::broker::Broker;
use crate::kraft::remote::RemoteController;

/// Covers the time that it takes to notice a hanging metadata log.
const SLACK_MS: u64 = 1_000;

struct Note {
    partition: Weak<Partition>,
    partition_epoch: i32,
    high_watermark: Offset,
}

/// Runs until the broker stops.
pub(crate) async fn run(
    broker: Arc<Broker>,
    controller: Arc<RemoteController>,
    mut stop: watch::Receiver<bool>,
) {
    let fetch_timeout_ms =
        broker.config.controller_quorum.as_ref().map_or(0, |quorum| quorum.fetch_timeout_ms);
    loop {
        let notes = take_notes(&broker);
        tokio::select! { biased;
            _ = stop.wait_for(|stop| *stop) => return,
            () = broker.host.sleep_until(broker.host.mono().plus_ms(2 * fetch_timeout_ms + SLACK_MS)) => {}
        }

        let now = broker.host.mono();
        let is_disk_prompt = broker.dirs.longest_wait_ms() < fetch_timeout_ms;
        let image = controller.observed().borrow().image.clone();
        for note in notes.iter().filter(|_| is_disk_prompt) {
            if let Some(partition) = note.partition.upgrade()
                && let Some(state) = image.partition(partition.topic_id, partition.index)
                && state.partition_epoch == note.partition_epoch
                && broker.is_role_current(&partition, now)
            {
                partition.confirm_replicated(note.partition_epoch, note.high_watermark);
            }
        }
    }
}

fn take_notes(broker: &Broker) -> Vec<Note> {
    let image = broker.image.load();
    let mut notes = Vec::new();
    for topic in broker.topics.load().topics().filter(|topic| topic.config.load().cleanup_policy.compact) {
        for partition in topic.partitions.load().iter().flatten() {
            let state = image.partition(topic.id, partition.index);
            notes.extend(state.filter(|state| state.isr.len() == state.replicas.len()).map(|state| Note {
                partition: Arc::downgrade(partition),
                partition_epoch: state.partition_epoch,
                high_watermark: partition.view.limits().high_watermark.offset,
            }));
        }
    }
    notes
}
