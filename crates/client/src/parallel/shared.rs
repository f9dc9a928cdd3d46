//! The parallel consumer's loop in a share group: it acquires what its handlers will soon have room for, and no more.

use futures_util::stream::StreamExt;

use super::Plan;
use super::work::{Handler, Work};
use crate::core::timing::Timer;
use crate::driver::runtime::BoxFuture;
use crate::error::Error;
use crate::share::ShareConsumer;

pub(super) fn run(
    mut consumer: ShareConsumer,
    plan: Plan,
    handler: (usize, Handler),
) -> BoxFuture<'static, Result<(), Error>> {
    Box::pin(async move {
        if plan.retry_topics.is_some() {
            return Err(Error::Invalid(
                "a share group delivers a record again by itself: leave retry topics out".to_owned(),
            ));
        }
        let (shared, handle) = (consumer.0.clone(), consumer.handle());
        shared.change(|core, _| (core.is_implicit, core.is_strict, core.renews) = (false, true, true));
        let mut work =
            Work::new(plan, handler, shared.cluster.runtime.clone(), shared.settings.group_id.to_string());
        work.share = Some(handle.clone());
        let Plan { concurrency, buffer_records, .. } = work.plan;
        let at_once = concurrency.saturating_mul(work.batch_records);
        let held_max = buffer_records.min(at_once.saturating_mul(2));
        while work.failure.is_none() {
            let mut timer = Timer::at(work.runtime.mono());
            work.start_handlers(&mut timer);
            let open: usize = work.scheduler.lanes.values().map(|lane| lane.progress.open.len()).sum();
            let held = open.saturating_sub(work.set_aside_count.min(buffer_records - held_max));
            // While handlers are busy and have as much waiting, a fetch for each record that is done would be a waste.
            let has_room = held < held_max && (held <= at_once || work.running < concurrency);
            consumer.set_max_poll_records(
                held_max.saturating_sub(held).min(shared.settings.consumer.poll_records_max),
            );
            tokio::select! {
                biased;
                () = handle.stopped() => break,
                Some(finished) = work.under_way.next() => work.handle_finished(finished),
                polled = consumer.poll(), if has_room => match polled {
                    Ok(Some(records)) => {
                        for record in &records {
                            // Offsets come in any order. One that comes again while it is at work here is not begun twice.
                            if !work.scheduler.lanes.contains_key(record.topic_partition()) {
                                work.scheduler.reach(record.topic_partition(), 0, || None);
                            }
                            work.push(&record, work.runtime.mono());
                        }
                    }
                    Ok(None) => break,
                    // What cannot be read is released, and given up when its attempts are spent.
                    Err(error) if error.is_retriable() || matches!(error, Error::Record { .. }) => tracing::warn!("{error}"),
                    Err(error) => work.failure = Some(error),
                },
                () = work.runtime.sleep_until(timer.next) => {}
            }
        }
        handle.stop();
        work.drain(|_| true, shared.settings.consumer.poll_interval_ms_max).await;
        let closed = consumer.close().await;
        work.failure.map_or(closed, Err)
    })
}
