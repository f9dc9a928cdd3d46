//! Deletes the start of a schedule partition once its records have been delivered for `delete.retention.ms`.
//!
//! The delay is for mirrors and backups. They must be able to read every offset, and a copy of the target that is behind
//! needs the records again.

use klamm_host::Pool;
use klamm_protocol::ids::Offset;

use super::context::Context;
use super::source::LogReader;

const INTERVAL_MS: u64 = 30_000;

/// Runs until the future is dropped. After an error, the next round tries again.
pub(super) async fn run(cx: &Context) {
    let Context { broker, live } = cx;
    let mut searched_to = Offset(0);
    let mut expired_end = Offset(0);
    loop {
        cx.sleep_ms(INTERVAL_MS).await;
        let needed_from = live.status().needed_from;
        let Some(topic) = broker.topics.load().by_id(live.log.topic_id).cloned() else { continue };
        if needed_from <= live.log.view.limits().log_start {
            continue;
        }

        let cutoff_ms =
            broker.host.clocks().earlier().0.saturating_sub(topic.config.load().delete_retention_ms);
        let reader = LogReader::new(broker, &live.log);
        let search = move || {
            let committed = reader.log.view.limits().high_watermark;
            let first_recent = reader.log.view.offset_for_timestamp(cutoff_ms.max(0), committed).ok()?;
            let end = first_recent.map_or(committed.offset, |record| record.offset);
            Some((end, reader.last_step(searched_to..end).ok()?))
        };
        let Some((end, found)) = broker.host.offload(Pool::ColdRead, search).await else { continue };
        searched_to = end;
        expired_end = found.map_or(expired_end, |(offset, step)| step.from.delivered.start().min(offset));

        let start = expired_end.min(live.status().needed_from);
        if start > live.log.view.limits().log_start && live.is_current() {
            broker.delete_records(&live.log, start).await;
        }
    }
}
