//! Aggregates the records of a stream, with or without windows. Everything here works on bytes.

mod indexed;
mod sessions;
mod sliding;
mod time;

use crate::data::BoxError;
use crate::graph::{Fold, NodeContext};
use crate::record::{Headers, Record};
use crate::windows::Windowing;

/// Adds a record to the current node's aggregate. The record's value only says whether the real one is null.
pub(crate) fn add(
    cx: &mut NodeContext<'_>,
    windowing: Option<Windowing>,
    record: Record<Option<&[u8]>, bool>,
    fold: Fold<'_>,
) -> Result<(), BoxError> {
    let Record { key, value: is_null, timestamp, headers } = record;
    // As in Java, it depends on the kind of window whether a null value is aggregated.
    let accepts_null = matches!(windowing, Some(Windowing::Time(_) | Windowing::Session(_)));
    let Some(key) = key.filter(|_| accepts_null || !is_null) else {
        cx.count_dropped(if key.is_none() { "its key is null" } else { "its value is null" });
        return Ok(());
    };
    let Some(windowing) = windowing else {
        return cx.aggregate_row(cx.store(cx.own_store()).keys.of_table(key)?, headers, fold);
    };
    let close_time = cx.observe(cx.node_id, timestamp) - windowing.closing_delay_ms();
    // The windows that this record closes are emitted first. Its own windows may be so much later that the others
    // expire, and it may fail.
    emit_closed(cx, windowing, &headers)?;
    match windowing {
        Windowing::Time(windows) => time::add(cx, windows, close_time, (key, &headers), fold),
        Windowing::Sliding(windows) => sliding::add(cx, windows, close_time, (key, &headers), fold),
        Windowing::Session(windows) => sessions::add(cx, windows, close_time, (key, &headers), fold),
    }
}

/// Emits the windows that have closed since the last call, if the current node emits on close.
pub(crate) fn emit_closed(
    cx: &mut NodeContext<'_>,
    windowing: Windowing,
    headers: &Headers,
) -> Result<(), BoxError> {
    if !cx.node().emits_on_close {
        return Ok(());
    }
    let close_time = cx.times().observed.saturating_sub(windowing.closing_delay_ms());
    match windowing {
        Windowing::Time(windows) => time::emit_closed(cx, windows, close_time, headers),
        Windowing::Sliding(windows) => indexed::emit_closed(cx, windows.difference_ms, close_time, headers),
        Windowing::Session(_) => indexed::emit_closed(cx, 0, close_time, headers),
    }
}
