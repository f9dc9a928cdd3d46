//! Finds out from the target itself which records have been delivered.
//!
//! A mirror or a backup copies the two logs at different times, and without their producer IDs. The target can therefore
//! lack records that the steps call delivered, and it can have records of steps that were not copied. [`rewind`] finds a step
//! that the target has reached, and [`search`] adds what follows it there.

use std::ops::Range;

use bytes::Bytes;
use klamm_coordinator::schedule::{Delivered, Landmark, Progress};
use klamm_host::Pool;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::Offset;
use klamm_protocol::records::{BatchRewriter, BatchSlice, ScannedEntry, check_crc, scan_batches};
use klamm_protocol::time::WallMs;
use klamm_storage::partition::registry::DECOMPRESSED_BYTES_MAX;

use super::context::{Context, ScheduleError};
use super::source::LogReader;
use super::target::Target;

/// By how much a copy's timestamp can precede its due time, if the target's leader has set it. Nodes correct clocks that
/// are off by a third of this.
const CLOCK_SKEW_MS_MAX: i64 = 30_000;

/// Returns the progress of the latest step below `end` that the target has reached.
pub(super) async fn rewind(
    cx: &Context,
    target: &Target<'_>,
    mut end: Offset,
) -> Result<Progress, ScheduleError> {
    let log = &cx.live.log;
    let offsets = target.offsets().await?;
    let mut undone_count = 0;
    let progress = loop {
        let reader = LogReader::new(&cx.broker, log);
        let found = cx.broker.host.offload(Pool::ColdRead, move || reader.last_step(Offset(0)..end)).await?;
        let Some((offset, step)) = found else { break Progress::default() };
        if !target.was_promoted_before(&step) && has_reached(cx, target, &offsets, step.from.last).await? {
            break step.from;
        }
        end = offset;
        undone_count += 1;
    };

    let log_start = log.view.limits().log_start;
    if undone_count > 0 && progress.delivered.start() < log_start {
        tracing::error!(
            topic = %log.topic, partition = %log.index, offset = log_start.0,
            "the target lacks scheduled records that were delivered; those below this offset have been deleted, and only \
             the later ones are delivered again"
        );
    } else if undone_count > 0 {
        tracing::info!(topic = %log.topic, partition = %log.index, "delivering the scheduled records that the target lacks");
    }
    Ok(progress)
}

/// Adds the copies that the target has beyond `progress`. None of them was due before `first_due`.
pub(super) async fn search(
    cx: &Context,
    target: &Target<'_>,
    mut progress: Progress,
    first_due: WallMs,
) -> Result<Progress, ScheduleError> {
    let end = target.offsets().await?.end;
    let first = target.offset_at(first_due.0.saturating_sub(CLOCK_SKEW_MS_MAX).max(0)).await?.unwrap_or(end);
    let mut next = first.max(progress.last.map_or(first, |last| last.target.plus(1)));

    while next < end {
        let bytes = target.read(next..end).await?;
        let reader = LogReader::new(&cx.broker, &cx.live.log);
        let add_all = move || {
            for batch in batches(&bytes)? {
                add_copies(&reader, &batch, &mut progress)?;
                next = batch.header.next_offset();
            }
            Ok::<_, ScheduleError>((progress, next))
        };
        (progress, next) = cx.broker.host.offload(Pool::ColdRead, add_all).await?;
    }
    Ok(progress)
}

/// Returns whether the target has or had the record `last`. Since a promotion, its offset may have been given to another.
async fn has_reached(
    cx: &Context,
    target: &Target<'_>,
    offsets: &Range<Offset>,
    last: Option<Landmark>,
) -> Result<bool, ScheduleError> {
    let Some(last) = last.filter(|last| last.target >= offsets.start) else { return Ok(true) };
    if last.target >= offsets.end {
        return Ok(false);
    }

    let bytes = target.read(last.target..last.target.plus(1)).await?;
    let compare = move || {
        let batch = &batches(&bytes)?[0];
        // A mirror puts such markers where the source had no records left.
        let is_filler = batch.header.attributes.is_control() && !batch.header.has_producer_id();
        let found = records(batch)?.into_iter().find(|(offset, _)| *offset == last.target && !is_filler);
        Ok(found.is_none_or(|(_, copy)| copy.is_some_and(|copy| copy.key.offset == last.source)))
    };
    cx.broker.host.offload(Pool::Cpu, compare).await
}

/// Adds the step that has written `batch`, if any has. Only the two records that decide its bound are looked up. This blocks.
fn add_copies(
    reader: &LogReader,
    batch: &BatchSlice<'_>,
    progress: &mut Progress,
) -> Result<(), ScheduleError> {
    let mut copies =
        Vec::from_iter(records(batch)?.into_iter().filter_map(|(offset, copy)| Some((offset, copy?))));
    copies.retain(|(_, copy)| !progress.delivered.covers(copy.key));
    let last_genuine = |copies: &mut Vec<(Offset, Delivered)>| {
        while let Some((_, copy)) = copies.last()
            && !reader.has_original(copy)?
        {
            copies.pop();
        }
        Ok::<_, ScheduleError>(copies.last().map(|(offset, copy)| (*offset, copy.key)))
    };

    let Some((target, last)) = last_genuine(&mut copies)? else { return Ok(()) };
    copies.sort_unstable_by_key(|(_, copy)| copy.key.offset);
    let newest = last_genuine(&mut copies)?.map_or(last, |(_, key)| key);

    progress.delivered.advance(last, newest.offset);
    progress.last = Some(Landmark { target, source: last.offset });
    Ok(())
}

/// Returns the complete batches of a read, of which there is at least one.
fn batches(bytes: &Bytes) -> Result<Vec<BatchSlice<'_>>, ScheduleError> {
    let batches = Vec::from_iter(scan_batches(bytes).map_while(|entry| match entry {
        Ok(ScannedEntry::Batch(batch)) => Some(batch),
        _ => None,
    }));
    if batches.is_empty() { Err(ScheduleError::Target(ErrorCode::OffsetNotAvailable)) } else { Ok(batches) }
}

/// Returns the offset of each record, and what it claims to be a copy of.
fn records(batch: &BatchSlice<'_>) -> Result<Vec<(Offset, Option<Delivered>)>, ScheduleError> {
    let mut decoder = BatchRewriter::new();
    let records = decoder.records(&batch.header, batch.bytes, DECOMPRESSED_BYTES_MAX).ok();
    let described = records.filter(|_| check_crc(batch.bytes)).and_then(|records| {
        records.map(|record| record.ok().map(|record| (record.offset, Delivered::of_copy(&record)))).collect()
    });
    described.ok_or(ScheduleError::Target(ErrorCode::CorruptMessage))
}
