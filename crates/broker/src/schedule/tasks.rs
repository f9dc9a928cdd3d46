//! Starts a task for each schedule partition that this broker leads, and ends it with the leadership.
//!
//! A read-only copy has no task, so a standby delivers nothing.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use klamm_host::Pool;
use klamm_protocol::schedule::TOPIC_SUFFIX;
use klamm_storage::partition::registry::{Topic, TopicIndex};
use klamm_util::backoff::Backoff;
use tokio::sync::watch;

use super::context::{Context, ScheduleError};
use super::scratch::ScratchDir;
use super::{delivery, trimming};
use crate::broker::Broker;
use crate::broker::schedules::{LiveSchedule, Status};

/// The shortest time between two looks at all topics.
const PAUSE_MS: u64 = 50;
/// How often the partitions are checked while there are any, because a log can be reopened without new metadata.
const CHECK_INTERVAL_MS: u64 = 1_000;
/// The delays before a log is read again after an error.
const RELOAD_BACKOFF: Backoff = Backoff::from_ms(50, 10_000);

/// Runs until the broker stops.
pub(crate) async fn run(broker: Arc<Broker>, mut stop: watch::Receiver<bool>) {
    let after = |ms| broker.host.sleep_until(broker.host.mono().plus_ms(ms));
    let supervising = async {
        loop {
            let applied_offset = broker.follower.applied_offset();
            let is_in_use = update(&broker, &broker.topics.load());
            after(PAUSE_MS).await;
            tokio::select! { biased;
                () = broker.follower.wait_for(|| broker.follower.applied_offset() != applied_offset) => {}
                () = broker.schedules.vacated.notified() => {}
                () = after(CHECK_INTERVAL_MS), if is_in_use => {}
            }
        }
    };
    tokio::select! { biased;
        _ = stop.changed() => {}
        () = supervising => {}
    }
    broker.schedules.partitions().values().for_each(|live| live.closed.notify_one());
}

/// Starts, wakes and ends tasks. Returns whether the cluster has a schedule topic.
fn update(broker: &Arc<Broker>, topics: &TopicIndex) -> bool {
    let is_active = |topic: &&Arc<Topic>| {
        topic.name.ends_with(TOPIC_SUFFIX) && {
            let config = topic.config.load();
            config.is_schedule_topic && !config.is_read_only_copy()
        }
    };

    let mut running = broker.schedules.partitions();
    for live in running.values() {
        let is_current = live.is_current() && topics.by_id(live.log.topic_id).filter(is_active).is_some();
        if is_current { &live.changed } else { &live.closed }.notify_one();
        live.observe_transactions(broker.host.mono());
    }

    let active = Vec::from_iter(topics.topics().filter(is_active));
    for topic in &active {
        for log in topic.partitions.load().iter().flatten().filter(|log| log.is_leader()) {
            if let Entry::Vacant(entry) = running.entry((topic.id, log.index))
                && let Some(live) = Some(LiveSchedule::new(log.clone())).filter(LiveSchedule::is_current)
            {
                let live = entry.insert(Arc::new(live)).clone();
                broker.host.spawn("schedule", lead(Context { broker: broker.clone(), live }));
            }
        }
    }

    broker.schedules.crowded_dirs.store(Arc::new(crowded_dirs(&active)));
    !active.is_empty()
}

/// Returns the directories in which these topics take more than half of the disk cap. If they filled it, no record could be
/// delivered, and so none would ever be deleted.
fn crowded_dirs(topics: &[&Arc<Topic>]) -> BTreeSet<PathBuf> {
    let mut sizes_bytes = BTreeMap::<_, u64>::new();
    let mut crowded = BTreeSet::new();
    for topic in topics {
        for log in topic.partitions.load().iter().flatten() {
            let dir = log.dir();
            let Some(cap_bytes) = dir.cap.usage().map(|usage| usage.cap_bytes) else { continue };
            let size_bytes = sizes_bytes.entry(dir.id).or_default();
            *size_bytes += log.view.size_bytes();
            crowded.extend((*size_bytes > cap_bytes / 2).then(|| dir.path.clone()));
        }
    }
    crowded
}

async fn lead(cx: Context) {
    tokio::select! { biased;
        () = cx.live.closed.notified() => {}
        () = deliver(&cx) => {}
        () = trimming::run(&cx) => {}
    }

    *cx.live.status() = Status::default();
    remove_scratch_files(&cx).await;
    cx.broker.schedules.partitions().remove(&(cx.live.log.topic_id, cx.live.log.index));
    cx.broker.schedules.vacated.notify_one();
}

async fn deliver(cx: &Context) {
    let mut distrusts_target = false;
    let mut failure_count = 0;
    while cx.live.is_current() {
        let Err(error) = Box::pin(delivery::run(cx, distrusts_target)).await;
        distrusts_target = matches!(error, ScheduleError::TargetTruncated);

        // The counts stay, so that the overdue time keeps growing. Nothing is trimmed until the log has been read again.
        let previous = cx.live.status().clone();
        failure_count = if previous.failure.is_some() { failure_count + 1 } else { 1 };
        *cx.live.status() = Status { hold: None, needed_from: Default::default(), ..previous };
        cx.report(&error);

        remove_scratch_files(cx).await;
        cx.sleep_ms(RELOAD_BACKOFF.delay_ms(failure_count)).await;
    }
}

async fn remove_scratch_files(cx: &Context) {
    let files = ScratchDir::new(&cx.broker.host, &cx.live.log);
    cx.broker.host.offload(Pool::ColdRead, move || files.clear()).await;
}
