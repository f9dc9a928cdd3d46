//! `klamm topic scheduled`, which reads the pending records of a schedule topic. The broker's last cursor tells them from the
//! delivered ones.

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::ops::Range;

use anyhow::{Context, Result};
use clap::Args;
use klamm_client::{Admin, ConsumedRecord, Position, TopicPartition};
use klamm_protocol::ids::Offset;
use klamm_protocol::schedule::{
    CURSOR_HEADER, Cursor, DueKey, Step, UnknownStep, due_ms, schedule_topic_of, target_of,
};
use klamm_util::ordered::singleton;

use super::{format_time, require_schedule};
use crate::support::report::row;
use crate::support::session::{Selection, Session, partitions_of};

const FETCH_BYTES: i32 = 1 << 20;
/// The search for a cursor goes backwards in growing steps, of which this is the first.
const FIRST_SEARCH_OFFSETS: i64 = 1_000;
/// How much of a key or a value a table shows.
const SHOWN_CHARACTERS_MAX: usize = 60;

#[derive(Args)]
pub struct ListPending {
    #[arg(value_name = "TOPIC[:0,1]")]
    topic: Selection,
    /// Show this many of the records that are due first.
    #[arg(short = 'n', long, value_name = "N", default_value = "100")]
    limit: NonZeroUsize,
}

impl ListPending {
    pub(crate) async fn run(self, admin: &Admin, session: &mut Session) -> Result<()> {
        let Selection { topic, partitions } = self.topic;
        require_schedule(admin, &topic).await?;
        let schedule =
            Selection { topic: schedule_topic_of(target_of(&topic).unwrap_or(&topic)), partitions };

        let text = |bytes: &[u8]| {
            let text = String::from_utf8_lossy(bytes);
            match text.char_indices().nth(SHOWN_CHARACTERS_MAX).filter(|_| !session.report.is_json) {
                Some((end, _)) => format!("{}…", &text[..end]),
                None => text.into_owned(),
            }
        };
        let mut soonest = BTreeMap::new();
        let mut count = 0;
        for name in partitions_of(admin, &[schedule]).await? {
            warn_of_open_transaction(admin, &name).await?;
            for_each_pending(admin, &name, i64::MAX, &mut |key, record| {
                count += 1;
                soonest.insert(
                    (key, name.partition),
                    [record.key(), record.value()].map(|bytes| bytes.map(text)),
                );
                if soonest.len() > self.limit.get() {
                    soonest.pop_last();
                }
            })
            .await?;
        }

        if count > soonest.len() {
            tracing::warn!("showing {} of {count} pending records; --limit shows more", soonest.len());
        } else if count == 0 {
            session.hint("no record is pending");
        }
        let rows = soonest.iter().map(|((due, index), [key, value])| {
            row![format_time(due.due_ms), index, due.offset.0, key, value]
        });
        session.report.table("pending", "due partition offset key value", rows);
        Ok(())
    }
}

/// Visits the committed records before the offset `before` whose delivery the broker has not confirmed.
pub(super) async fn for_each_pending(
    admin: &Admin,
    name: &TopicPartition,
    before: i64,
    visit: &mut dyn FnMut(DueKey, &ConsumedRecord<'_>),
) -> Result<()> {
    let start = admin.offsets([name.clone()], Position::Beginning).await?.one()?;
    let end = admin.offsets([name.clone()], Position::End).await?.one()?;
    let delivered = last_cursor(admin, name, start..end).await?;

    scan(admin, name, start.max(delivered.start().0)..end.min(before), true, &mut |record| {
        let key = DueKey {
            due_ms: due_ms(&mut record.headers(), record.timestamp()),
            offset: Offset(record.offset()),
        };
        if record.header(CURSOR_HEADER).is_none() && !delivered.covers(key) {
            visit(key, record);
        }
    })
    .await
}

/// Neither the broker nor a listing looks past an open transaction.
pub(super) async fn warn_of_open_transaction(admin: &Admin, name: &TopicPartition) -> Result<()> {
    let end = admin.offsets([name.clone()], Position::End).await?.one()?;
    let stable_end = admin.stable_offsets(vec![name.clone()]).await?.one()?;
    if stable_end < end {
        tracing::warn!("an open transaction hides up to {} more pending records in {name}", end - stable_end);
    }
    Ok(())
}

async fn last_cursor(admin: &Admin, name: &TopicPartition, mut unread: Range<i64>) -> Result<Cursor> {
    let mut last = None;
    let mut offset_count = FIRST_SEARCH_OFFSETS;
    while last.is_none() && !unread.is_empty() {
        let start = unread.start.max(unread.end - offset_count);
        // An open transaction must not hide the cursors that follow it.
        scan(admin, name, start..unread.end, false, &mut |record| {
            if let Some(header) = record.header(CURSOR_HEADER) {
                last = Some(
                    str::from_utf8(header)
                        .ok()
                        .and_then(Step::parse)
                        .ok_or(UnknownStep(Offset(record.offset()))),
                );
            }
        })
        .await?;
        unread.end = start;
        offset_count = offset_count.saturating_mul(2);
    }
    Ok(last
        .transpose()
        .with_context(|| format!("cannot read {name}"))?
        .map(|step| step.from.delivered)
        .unwrap_or_default())
}

async fn scan(
    admin: &Admin,
    name: &TopicPartition,
    mut offsets: Range<i64>,
    reads_committed: bool,
    visit: &mut dyn FnMut(&ConsumedRecord<'_>),
) -> Result<()> {
    while !offsets.is_empty() {
        let mut fetched = admin
            .fetch(singleton((name.clone(), (offsets.clone(), FETCH_BYTES))), reads_committed)
            .await?
            .one()?;
        for records in &mut fetched {
            records?.iter().for_each(|record| visit(&record));
        }
        offsets.start = fetched.next_offset();
    }
    Ok(())
}
