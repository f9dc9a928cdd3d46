//! Periodically checkpoints how far each log is durable, so that recovery after a kill has little to scan.
//!
//! The directory flushers keep each log's durable end close to its end offset. This task writes the offsets
//! to `recovery-point-offset-checkpoint` and `log-start-offset-checkpoint`, and expires idle producers. It
//! does not flush logs itself.

use std::sync::Arc;

use klamm_log::disk::BlockingMode;
use tokio::sync::watch;

use crate::log_dir::ChangeFlag;
use crate::partition::{ErrorThrottle, Readers};
use crate::rejected_batches;
use crate::storage::Storage;
use klamm_host::Pool;

/// The longest interval between checkpoints. `log.flush.offset.checkpoint.interval.ms` can only shorten it,
/// because Kafka's default of 60 s would leave too much to scan.
const INTERVAL_MS_MAX: u64 = 1_000;
/// The shortest interval between checkpoints, regardless of the configuration. Each checkpoint writes and
/// flushes a file.
const INTERVAL_MS_MIN: u64 = 100;
/// Kafka's default for `producer.id.expiration.check.interval.ms`.
const EXPIRATION_INTERVAL_MS: u64 = 600_000;

/// Prepares the logs that have grown, so that recovery can start quickly at the checkpointed offsets.
async fn prepare_recovery_points(storage: &Storage, error_throttle: &Arc<ErrorThrottle>) {
    if !ChangeFlag::take_all(storage.dirs.states().map(|dir| &dir.has_appended)) {
        return;
    }

    let topics = storage.topics.load_full();
    let partitions = topics.topics().flat_map(|topic| topic.partitions.load().to_vec()).flatten();
    let grown: Vec<_> = partitions.filter(|partition| partition.has_grown_since_prepared()).collect();
    if grown.is_empty() {
        return;
    }

    let host = storage.host.clone();
    let error_throttle = error_throttle.clone();
    // This writes files, so it must not run on a network worker.
    let prepare = move || {
        for partition in grown {
            let job_host = host.clone();
            let error_throttle = error_throttle.clone();
            partition.submit(&host, Readers::LeaveWaiting, BlockingMode::Blocking, move |log| {
                // Throttle the warning, because the same error is likely to affect thousands of partitions.
                if let Err(error) = log.prepare_recovery_point()
                    && error_throttle.should_log_error(job_host.mono())
                {
                    tracing::warn!(%error, "cannot prepare a recovery point; recovery after an unclean shutdown will take \
                         longer");
                }
            });
        }
    };
    storage.host.offload(Pool::Flush, prepare).await;
}

/// Writes checkpoints and expires producers until the broker stops.
pub async fn run(storage: Arc<Storage>, mut stop: watch::Receiver<bool>) {
    let configured_ms = |name, default_ms| match storage.layers.load().integer(name) {
        Some(ms) => u64::try_from(ms).unwrap_or(0),
        None => default_ms,
    };
    let interval_ms = configured_ms("log.flush.offset.checkpoint.interval.ms", INTERVAL_MS_MAX);
    let interval_ms = interval_ms.clamp(INTERVAL_MS_MIN, INTERVAL_MS_MAX);
    let expiration_ms = configured_ms("producer.id.expiration.check.interval.ms", EXPIRATION_INTERVAL_MS);
    let preparation_errors = Arc::default();
    let checkpoint_errors = ErrorThrottle::default();
    let mut next_expiration = storage.host.mono().plus_ms(expiration_ms);
    let mut next_rejection_expiry = storage.host.mono().plus_ms(rejected_batches::PERIOD_MS);
    loop {
        let producers_max =
            storage.layers.load().integer("klamm.producer.ids.max").and_then(|max| usize::try_from(max).ok());
        storage.dirs.node.producers.set_limit(producers_max.unwrap_or(usize::MAX));

        let next = storage.host.mono().plus_ms(interval_ms);
        tokio::select! { biased;
            _ = stop.wait_for(|stop| *stop) => return,
            () = storage.host.sleep_until(next) => {}
        }
        if storage.host.mono() >= next_rejection_expiry {
            next_rejection_expiry = storage.host.mono().plus_ms(rejected_batches::PERIOD_MS);
            storage.dirs.node.rejected_batches.expire();
            if storage.dirs.node.producers.is_used_up() {
                next_expiration = storage.host.mono();
            }
        }

        let topics = storage.topics.load_full();
        if storage.host.mono() >= next_expiration {
            next_expiration = storage.host.mono().plus_ms(expiration_ms);
            let clocks = storage.host.clocks();
            let partitions: Vec<_> = topics.topics().map(|topic| topic.partitions.load_full()).collect();
            for partition in partitions.iter().flat_map(|topic_partitions| topic_partitions.iter().flatten())
            {
                partition.submit(
                    &storage.host,
                    Readers::LeaveWaiting,
                    BlockingMode::NonBlocking,
                    move |log| _ = log.expire_producers(clocks),
                );
                tokio::task::coop::consume_budget().await;
            }
        }

        prepare_recovery_points(&storage, &preparation_errors).await;
        let dirs = storage.dirs.clone();
        if let Err(error) = storage.host.offload(Pool::Flush, move || dirs.checkpoint_flushed(&topics)).await
            && checkpoint_errors.should_log_error(storage.host.mono())
        {
            tracing::error!(%error, "cannot write the checkpoints; recovery after an unclean shutdown will take longer");
        }
    }
}
