//! Aggregates the records of a stream, with or without windows. Everything here works on bytes.

mod indexed;
mod sessions;
mod sliding;
mod time;

use crate::data::BoxError;
use crate::graph::{Fold, Lateness, NodeContext};
use crate::record::{Headers, Record};
use crate::windows::Windowing;

/// What has become of a record in its windows.
#[derive(Clone, Copy, Default)]
struct Outcome {
    is_added: bool,
    is_late: bool,
}

impl Outcome {
    const ADDED: Self = Self { is_added: true, is_late: false };
    const DROPPED: Self = Self { is_added: false, is_late: true };
}

/// Adds a record to the current node's aggregate. The record's value only says whether the real one is null.
///
/// Returns how the record was late, if any of its windows had closed.
pub(crate) fn add(
    cx: &mut NodeContext<'_>,
    windowing: Option<Windowing>,
    record: Record<Option<&[u8]>, bool>,
    fold: Fold<'_>,
) -> Result<Option<Lateness>, BoxError> {
    let Record { key, value: is_null, timestamp, headers } = record;
    // As in Java, it depends on the kind of window whether a null value is aggregated.
    let accepts_null = matches!(windowing, Some(Windowing::Time(_) | Windowing::Session(_)));
    let Some(key) = key.filter(|_| accepts_null || !is_null) else {
        cx.count_dropped(if key.is_none() { "its key is null" } else { "its value is null" });
        return Ok(None);
    };
    let Some(windowing) = windowing else {
        return cx.aggregate_row(cx.store(cx.own_store()).keys.of_table(key)?, headers, fold).map(|()| None);
    };

    cx.check_not_ahead(cx.own_store(), timestamp)?;
    let time = cx.observe(cx.node_id, timestamp).max(cx.sender_time().unwrap_or(-1));
    let close_time = time.saturating_sub(windowing.closing_delay_ms());
    // The windows that this record closes are emitted first. Its own windows may be so much later that the others
    // expire, and it may fail.
    emit_closed(cx, windowing, &headers)?;

    let outcome = match windowing {
        Windowing::Time(windows) => time::add(cx, windows, close_time, (key, &headers), fold),
        Windowing::Sliding(windows) => sliding::add(cx, windows, close_time, (key, &headers), fold),
        Windowing::Session(windows) => sessions::add(cx, windows, close_time, (key, &headers), fold),
    }?;
    Ok(outcome.is_late.then(|| Lateness { store: cx.own_store(), time, is_partial: outcome.is_added }))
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
