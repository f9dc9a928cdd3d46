//! Holds the updates of a table back, and emits only the latest value of each key.

use crate::data::BoxError;
use crate::error::Error;
use crate::formats::buffered::Buffered;
use crate::graph::NodeContext;
use crate::record::{Change, Record};
use crate::state::{Row, StoreKey, Visibility};
use crate::windows::Windowing;

/// The number of due rows that are looked up at a time.
const DUE_COUNT_MAX: usize = 256;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Suppression {
    /// The windows if a row is held until its window has closed. Otherwise, it is held from its first update.
    pub(crate) windows: Option<Windowing>,
    /// How much stream time must pass after a row's buffer time.
    pub(crate) delay_ms: i64,
    pub(crate) records_max: u64,
    pub(crate) bytes_max: u64,
    pub(crate) emits_when_full: bool,
}

impl Suppression {
    /// Buffers an update, and emits the rows that are due.
    pub(crate) fn process(
        &self,
        cx: &mut NodeContext<'_>,
        record: Record<&[u8], Change<&[u8]>>,
    ) -> Result<(), BoxError> {
        cx.observe(cx.node_id, record.timestamp);
        let buffered = self.buffer(cx, record);
        self.emit_due(cx)?;
        self.enforce_limits(cx)?;
        buffered
    }

    fn buffer(&self, cx: &mut NodeContext<'_>, record: Record<&[u8], Change<&[u8]>>) -> Result<(), BoxError> {
        let id = cx.own_store();
        let key = cx.store(id).keys.of_table(record.key)?;
        let stored = cx.get_row(id, &key, Visibility::Latest)?;
        let earlier = stored.as_ref().map(decode).transpose()?;
        let window_end = self.windows.and_then(|windows| windows.end_in(record.key));
        let value = Buffered {
            timestamp: record.timestamp,
            origin: cx.origin.clone(),
            headers: record.headers,
            prior: earlier.as_ref().map_or(record.value.old, |earlier| earlier.prior),
            old: record.value.old,
            new: record.value.new,
            buffer_time: earlier
                .map_or(window_end.unwrap_or(record.timestamp), |earlier| earlier.buffer_time),
        };
        let value = value.encode();
        cx.check_row_size(id, &key, Some(&value))?;
        cx.task.state.store_mut(id).put_buffered(key, stored, Some(&value));
        Ok(())
    }

    pub(crate) fn emit_due(&self, cx: &mut NodeContext<'_>) -> Result<(), BoxError> {
        let time_max = cx.times().observed - self.delay_ms;
        while self.emit_first(cx, time_max, DUE_COUNT_MAX)? == DUE_COUNT_MAX {}
        Ok(())
    }

    fn enforce_limits(&self, cx: &mut NodeContext<'_>) -> Result<(), BoxError> {
        loop {
            let (record_count, byte_count) = cx.store(cx.own_store()).buffered_size();
            if record_count <= self.records_max && byte_count <= self.bytes_max {
                return Ok(());
            }
            if cx.times().is_held && !self.is_full_without_waiting_rows(cx)? {
                return Ok(());
            }
            if !self.emits_when_full || self.emit_first(cx, i64::MAX, 1)? == 0 {
                let node = cx.node().name.clone();
                return Err(cx.fail(Error::BufferFull { node, task: cx.task.id, record_count, byte_count }));
            }
        }
    }

    /// Returns whether the buffer exceeds its limits even without the rows that only wait for upstream tasks. Those do not
    /// count, because a backlog would otherwise stop the application at every start.
    fn is_full_without_waiting_rows(&self, cx: &mut NodeContext<'_>) -> Result<bool, BoxError> {
        // The rows are counted only once for as many updates as there were rows, which keeps the cost per update constant.
        let times = cx.times();
        times.counter -= 1;
        if times.counter >= 0 {
            return Ok(false);
        }

        let closed_until = times.highest.saturating_sub(self.delay_ms);
        let size = cx.store(cx.own_store()).buffered_size_after(closed_until);
        let (record_count, byte_count) = size.map_err(|error| cx.fail(error))?;
        cx.times().counter = record_count as i64;
        Ok(record_count > self.records_max || byte_count > self.bytes_max)
    }

    /// Emits up to `count_max` rows whose buffer time is at most `time_max`, and returns their number.
    fn emit_first(
        &self,
        cx: &mut NodeContext<'_>,
        time_max: i64,
        count_max: usize,
    ) -> Result<usize, BoxError> {
        let id = cx.own_store();
        let due =
            cx.task.state.store_mut(id).take_due(time_max, count_max).map_err(|error| cx.fail(error))?;
        let count = due.len();
        for key in due {
            self.emit(cx, key)?;
        }
        Ok(count)
    }

    fn emit(&self, cx: &mut NodeContext<'_>, key: StoreKey) -> Result<(), BoxError> {
        let id = cx.own_store();
        cx.task.has_written = true;
        let stored = cx.get_row(id, &key, Visibility::Latest)?.expect("every index entry has its row");
        cx.task.state.store_mut(id).put_buffered(key.clone(), Some(stored.clone()), None);
        let Buffered { timestamp, origin, headers, prior, new, .. } = decode(&stored)?;
        // No earlier value of a closed window was emitted, so there is nothing for a tombstone to delete.
        if new.is_none() && self.windows.is_some() {
            return Ok(());
        }
        let outer_origin = std::mem::replace(&mut cx.origin, origin);
        let outer_source = cx.source.take();
        let key = cx.store(id).keys.to_changelog(&key);
        // Downstream operators last saw the prior value, so that is the one which they must subtract.
        let old = prior.filter(|_| self.windows.is_none());
        cx.emit(Record { key: &key, value: Change { new, old }, timestamp, headers });
        cx.origin = outer_origin;
        cx.source = outer_source;
        Ok(())
    }
}

/// Decodes a row of a buffer, which was validated before it was stored.
pub(crate) fn decode(row: &Row) -> Result<Buffered<'_>, BoxError> {
    Buffered::decode(row.bytes()).ok_or_else(|| "a row of the suppression buffer is malformed".into())
}
