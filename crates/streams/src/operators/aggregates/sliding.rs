//! Aggregates records in sliding windows (KIP-450).
//!
//! Each record has a *left* window, which ends at it, and a *right* window, which begins just after it. A right window
//! exists only once it has a record. No records are kept: a new window starts with the aggregate of the neighbouring
//! window that has the same records, and a window's timestamp tells which record is its last.
//!
//! The left window of an early record would begin before time 0. All such records share the window that begins at 0.

use super::{Outcome, indexed};
use crate::data::BoxError;
use crate::graph::{Fold, NodeContext};
use crate::record::Headers;
use crate::state::{Row, Visibility};
use crate::windows::SlidingWindows;

/// Adds the current record to its windows that end at or after `close_time`, and creates those that it defines.
pub(super) fn add(
    cx: &mut NodeContext<'_>,
    windows: SlidingWindows,
    close_time: i64,
    (key, headers): (&[u8], &Headers),
    fold: Fold<'_>,
) -> Result<Outcome, BoxError> {
    let timestamp = cx.timestamp;
    if windows.end_of(timestamp) < close_time {
        cx.count_dropped("its window has closed");
        return Ok(Outcome::DROPPED);
    }
    let id = cx.own_store();
    let keys = cx.store(id).keys;
    let starts =
        timestamp.saturating_sub(windows.difference_ms.saturating_mul(2))..=timestamp.saturating_add(1);
    let mut cursor = cx.store(id).key_windows(key, starts, Visibility::Latest);
    let mut nearby = Vec::new();
    while let Some((window, row)) = cx.next_row(id, &mut cursor)? {
        nearby.push((keys.window_of(&window).ok_or("a window has a malformed key")?.0, row));
    }

    let mut outcome = Outcome::default();
    for change in plan(&nearby, windows, timestamp) {
        let window = keys.of_window(key, change.start, 0)?;
        indexed::note_window(cx, change.start);
        let (value, old, last_timestamp) = match change.kind {
            Kind::Copy(later) => (Some(later.value().to_vec()), None, later.timestamp()),
            _ if windows.end_of(change.start) < close_time => {
                cx.count_dropped("its window has closed");
                outcome.is_late = true;
                continue;
            }
            Kind::Update(old) => (fold(&[old.value()])?, Some(old.clone()), timestamp.max(old.timestamp())),
            Kind::Create(earlier) => (fold(earlier.map(Row::value).as_slice())?, None, timestamp),
        };
        cx.write_own_row(window, old, value.as_deref(), last_timestamp, headers.clone())?;
        outcome.is_added |= change.start <= timestamp;
    }
    Ok(outcome)
}

struct WindowChange<'r> {
    start: i64,
    kind: Kind<'r>,
}

enum Kind<'r> {
    /// The record is added to the existing window.
    Update(&'r Row),
    /// The window is new, and has the record and those of this earlier window, if there is one.
    Create(Option<&'r Row>),
    /// The window is new, and has only the records of this other window.
    Copy(&'r Row),
}

/// Returns the changes that a record causes, in Java's order. `nearby` has the key's windows by ascending start.
fn plan(nearby: &[(i64, Row)], windows: SlidingWindows, timestamp: i64) -> Vec<WindowChange<'_>> {
    let find =
        |start: i64| nearby.binary_search_by_key(&start, |(start, _)| *start).ok().map(|at| &nearby[at].1);
    let left_start = (timestamp - windows.difference_ms).max(0);
    let left = find(left_start);
    let inner = || nearby.iter().filter(|(start, _)| left_start < *start && *start <= timestamp);
    let update = |&(start, ref row)| WindowChange { start, kind: Kind::Update(row) };
    let is_early = timestamp < windows.difference_ms;

    let before = nearby.iter().rfind(|(start, _)| *start < left_start).map(|(_, row)| row);
    let previous_timestamp = if is_early { left } else { before.or(left) }.map(Row::timestamp);
    let previous_timestamp = previous_timestamp.filter(|previous| *previous < timestamp);
    let previous_right = previous_timestamp
        .map(|previous| previous + 1)
        .filter(|start| *start >= left_start && find(*start).is_none())
        .map(|start| WindowChange { start, kind: Kind::Create(None) });
    let latest = inner().next_back().map(|(_, row)| row).or(left.filter(|_| is_early));
    let right = latest
        .filter(|latest| latest.timestamp() > timestamp && find(timestamp + 1).is_none())
        .map(|latest| WindowChange { start: timestamp + 1, kind: Kind::Copy(latest) });
    let earlier = before.filter(|before| before.timestamp() >= left_start);
    let left_change =
        WindowChange { start: left_start, kind: left.map_or(Kind::Create(earlier), Kind::Update) };

    if is_early {
        return inner().map(update).chain(right).chain(previous_right).chain([left_change]).collect();
    }
    let mut changes: Vec<_> = inner().rev().map(update).collect();
    match left {
        // An earlier record with the same timestamp has created the other windows.
        Some(left) if left.timestamp() >= timestamp => changes.push(left_change),
        Some(_) => changes.extend([left_change].into_iter().chain(previous_right).chain(right)),
        None => changes.extend(previous_right.into_iter().chain([left_change]).chain(right)),
    }
    changes
}
