//! One store of one task: its uncommitted writes, its record cache, and the engine below them.
//!
//! The record cache holds no rows of its own. Writes always go to the overlay, and the cache only remembers which of
//! them have not been passed to the changelog and to downstream operators yet.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use super::checkpoint::{ChangelogPosition, Counters, StoreCheckpoint};
use super::definition::{StoreDefinition, StoreKind, default_segment_ms};
use super::engine::{Blob, Engine};
use super::filters::KeyFilters;
use super::keys::{KeyError, Keys, StoreKey, concat};
use super::staged::StagedRows;
use crate::error::Error;
use crate::record::{Headers, RecordOrigin};

/// The memory of an overlay entry in addition to its key and value, including the unused half of a B-tree node.
const SLOT_OVERHEAD_BYTES: usize = 112;

/// The value of a row in a key-value or window store, preceded by its timestamp.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Row(pub(super) Blob);

impl Row {
    pub(crate) fn new(timestamp: i64, value: &[u8]) -> Self {
        Self(concat(&timestamp.to_be_bytes(), &[value]))
    }

    pub(crate) fn timestamp(&self) -> i64 {
        self.0.first_chunk().map_or(-1, |timestamp| i64::from_be_bytes(*timestamp))
    }

    pub(crate) fn value(&self) -> &[u8] {
        self.0.get(size_of::<i64>()..).unwrap_or_default()
    }

    /// Returns the whole content, which in a buffer has no timestamp.
    pub(crate) fn bytes(&self) -> &[u8] {
        &self.0
    }
}

/// Which writes a read sees.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Visibility {
    /// All writes.
    Latest,
    /// The writes that downstream operators have received, which excludes those that the record cache holds back.
    Forwarded,
    /// Only committed writes.
    Committed,
    /// In a versioned store, the version that was valid at this time. In other stores, all writes.
    AsOf(i64),
}

/// The record that caused an update.
#[derive(Clone, Debug, Default)]
pub(crate) struct UpdateContext {
    pub(crate) timestamp: i64,
    pub(crate) origin: Option<RecordOrigin>,
    pub(crate) headers: Headers,
}

/// The updates of one key that the record cache is holding back, merged into one.
#[derive(Debug)]
pub(crate) struct PendingUpdate {
    pub(crate) key: StoreKey,
    pub(crate) old: Option<Row>,
    pub(crate) new: Option<Row>,
    pub(crate) context: UpdateContext,
    /// Orders the pending updates by their latest write.
    write_number: u64,
}

#[derive(Default)]
pub(super) struct Slot {
    /// The row, or `None` if it was deleted.
    pub(super) row: Option<Row>,
    /// The number of the key's last pending update. See [`Store::flushed_count`].
    pending_number: Option<u64>,
}

pub(crate) struct Store {
    pub(crate) definition: Arc<StoreDefinition>,
    pub(crate) keys: Keys,
    /// How much of the changelog the store contains.
    pub(crate) position: ChangelogPosition,
    /// How much of the changelog the engine contains.
    committed_position: ChangelogPosition,
    /// The wall-clock time since which the store may have missed updates.
    pub(crate) current_at_ms: i64,
    /// During a long restore, the writes go here instead of to the overlay.
    pub(super) staged: Option<StagedRows>,
    /// In the store of a windowed aggregate or a join, that operator's stream time. It caps the time that expires windows.
    ///
    /// Under at-least-once, a restore may include writes that were never committed. Their records are then processed
    /// again, and so are earlier ones whose windows those writes would have expired.
    pub(crate) time_max: i64,
    /// Another cap for that time, while records that need the store may still be in a repartition topic.
    pub(crate) watermark: i64,
    /// The lowest window start that had not expired at the last commit.
    committed_oldest_start: i64,
    /// The first segment that has not been handed to the engine for deletion.
    expired_until: i64,
    pub(super) counters: Counters,
    pub(super) committed_counters: Counters,
    /// In a buffer, a lower bound for the first index entry. It lets scans skip the deleted entries.
    pub(super) index_from: Blob,
    /// Only the stores of joins and sessions have filters, because they are scanned for every record.
    pub(super) filters: Option<KeyFilters>,
    pub(super) engine: Arc<dyn Engine>,
    pub(super) overlay: BTreeMap<Blob, Slot>,
    overlay_bytes: usize,
    pending: Vec<PendingUpdate>,
    pending_bytes: usize,
    /// The number of pending updates that have been taken, which is also the number of the first one in `pending`.
    flushed_count: u64,
    write_count: u64,
}

impl Store {
    pub(super) fn new(definition: Arc<StoreDefinition>, prefix: u16, engine: Arc<dyn Engine>) -> Self {
        let keys = Keys::new(prefix, definition.kind);
        Self {
            time_max: i64::MAX,
            watermark: i64::MAX,
            committed_oldest_start: 0,
            expired_until: 0,
            definition,
            keys,
            position: ChangelogPosition::default(),
            committed_position: ChangelogPosition::default(),
            current_at_ms: 0,
            staged: None,
            counters: Counters::default(),
            committed_counters: Counters::default(),
            index_from: keys.index_start(),
            filters: None,
            engine,
            overlay: BTreeMap::new(),
            overlay_bytes: 0,
            pending: Vec::new(),
            pending_bytes: 0,
            flushed_count: 0,
            write_count: 0,
        }
    }

    /// Continues from the commit that `checkpoint` describes.
    pub(super) fn resume(&mut self, checkpoint: StoreCheckpoint) {
        self.position = checkpoint.position.clone();
        self.committed_position = checkpoint.position;
        self.current_at_ms = checkpoint.current_at_ms;
        self.counters = checkpoint.counters;
        self.committed_counters = checkpoint.counters;
    }

    /// Describes the last commit.
    pub(super) fn checkpoint(&self) -> StoreCheckpoint {
        StoreCheckpoint {
            fingerprint: self.definition.fingerprint(),
            prefix: self.keys.prefix(),
            current_at_ms: self.current_at_ms,
            position: self.committed_position.clone(),
            counters: self.committed_counters,
        }
    }

    /// Stages the writes of a restore, unless the store is in memory or must read its rows to restore them.
    pub(crate) fn start_staging(&mut self) {
        assert!(self.overlay.is_empty(), "staged rows must not overtake earlier writes");
        let reads_rows = matches!(self.definition.kind, StoreKind::Buffer | StoreKind::Versioned { .. });
        if !self.definition.is_in_memory && !reads_rows {
            self.staged.get_or_insert_default();
        }
    }

    pub(super) fn staged_bytes(&self) -> usize {
        self.staged.as_ref().map_or(0, StagedRows::size_bytes)
    }

    /// Returns for how long the store may have missed updates.
    pub(crate) fn age_ms(&self, now_ms: i64) -> i64 {
        now_ms.saturating_sub(self.current_at_ms)
    }

    /// Prepares the store for writes. Its counters must describe the rows in its engine.
    pub(super) fn create_filters(&mut self) {
        if let StoreKind::Window { retains_duplicates: true, .. } | StoreKind::Session { .. } =
            self.definition.kind
        {
            self.filters = Some(KeyFilters::new(self.keys.segment_of(self.counters.time).saturating_add(1)));
        }
    }

    /// Returns a store that reads the committed rows of this one, and can do so from any thread.
    pub(super) fn view(&self) -> Self {
        Self { keys: self.keys, ..Self::new(self.definition.clone(), 1, self.engine.clone()) }
    }

    /// Returns a row, unless it does not exist or its window has expired.
    pub(crate) fn get(&self, key: &StoreKey, visibility: Visibility) -> Result<Option<Row>, Error> {
        if let (Visibility::AsOf(time), StoreKind::Versioned { .. }) = (visibility, self.definition.kind) {
            return self.get_as_of(key, time, Visibility::Latest);
        }
        if self.keys.window_of(key).is_some_and(|(start, _)| start < self.oldest_start(visibility)) {
            return Ok(None);
        }
        self.get_even_if_expired(key, visibility)
    }

    /// Returns the timestamp that a row has in its table. That of a session is its end.
    pub(crate) fn timestamp_of(&self, key: &StoreKey, row_timestamp: i64) -> i64 {
        match self.definition.kind {
            StoreKind::Session { .. } => self.keys.window_of(key).map_or(row_timestamp, |(end, _)| end),
            _ => row_timestamp,
        }
    }

    /// Like [`get`](Self::get), but also returns a window that has expired since the last commit.
    pub(crate) fn get_even_if_expired(
        &self,
        key: &StoreKey,
        visibility: Visibility,
    ) -> Result<Option<Row>, Error> {
        let slot = if visibility == Visibility::Committed { None } else { self.overlay.get(&key.0) };
        let Some(slot) = slot else { return Ok(self.engine.get(&key.0)?.map(Row)) };
        Ok(match self.pending_index(slot.pending_number) {
            Some(index) if visibility == Visibility::Forwarded => self.pending[index].old.clone(),
            _ => slot.row.clone(),
        })
    }

    /// Writes or deletes a row.
    pub(crate) fn put(&mut self, key: StoreKey, row: Option<Row>) {
        self.note_window(&key, row.is_some());
        self.write(key.0, row);
    }

    /// Writes or deletes a row, and holds the update back in the record cache. `old` is the row's current value.
    pub(crate) fn put_cached(
        &mut self,
        key: StoreKey,
        old: Option<Row>,
        new: Option<Row>,
        context: UpdateContext,
    ) {
        let size_bytes = |update: &PendingUpdate| {
            let rows = update.old.iter().chain(&update.new).map(|row| row.0.len()).sum::<usize>();
            size_of::<PendingUpdate>() + update.key.0.len() + rows + update.context.headers.size_bytes()
        };
        self.note_window(&key, new.is_some());
        self.write_count += 1;
        let flushed_count = self.flushed_count;
        let next_number = flushed_count + self.pending.len() as u64;
        let slot = self.slot(key.0.clone(), new.clone());
        let number = slot.pending_number.filter(|number| *number >= flushed_count).unwrap_or(next_number);
        slot.pending_number = Some(number);
        let mut update = PendingUpdate { key, old, new, context, write_number: self.write_count };
        if let Some(earlier) = self.pending.get_mut((number - flushed_count) as usize) {
            self.pending_bytes -= size_bytes(earlier);
            update.old = earlier.old.take();
            self.pending_bytes += size_bytes(&update);
            *earlier = update;
        } else {
            self.pending_bytes += size_bytes(&update);
            self.pending.push(update);
        }
    }

    /// Empties the record cache, and returns its updates in the order of their latest writes.
    ///
    /// The order matters to a downstream suppression: an update that closes a window must follow all updates of
    /// that window.
    pub(crate) fn take_pending(&mut self) -> Vec<PendingUpdate> {
        let mut pending = std::mem::take(&mut self.pending);
        self.flushed_count += pending.len() as u64;
        self.pending_bytes = 0;
        pending.sort_unstable_by_key(|update| update.write_number);
        pending
    }

    /// Returns the key for a new row in a window store, with the next sequence number if it retains duplicates.
    pub(crate) fn next_window_key(&self, key: &[u8], start: i64) -> Result<StoreKey, KeyError> {
        let sequence = match self.definition.kind {
            StoreKind::Window { retains_duplicates: true, .. } => {
                self.counters.sequence.wrapping_add(1) & 0x7fff_ffff
            }
            _ => 0,
        };
        self.keys.of_window(key, start, sequence.into())
    }

    /// Returns whether a write to a window is so late that Java would count it as dropped.
    pub(crate) fn is_segment_expired(&self, key: &StoreKey) -> bool {
        let Some(((time, _), retention_ms)) =
            self.keys.window_of(key).zip(self.definition.kind.retention_ms())
        else {
            return false;
        };
        let segment_ms = default_segment_ms(retention_ms);
        time / segment_ms < (self.oldest_start(Visibility::Latest) - 1).max(0) / segment_ms
    }

    /// Returns the time by which the store's rows expire.
    pub(crate) fn time(&self) -> i64 {
        self.counters.time.min(self.time_max).min(self.watermark)
    }

    /// Returns the retained part of a range of window starts.
    pub(crate) fn retained(
        &self,
        starts: RangeInclusive<i64>,
        visibility: Visibility,
    ) -> RangeInclusive<i64> {
        self.oldest_start(visibility).max(*starts.start())..=self.counters.time.min(*starts.end())
    }

    /// Returns the memory that the uncommitted writes take.
    pub(crate) fn uncommitted_bytes(&self) -> usize {
        self.overlay_bytes + self.pending_bytes
    }

    /// Returns the memory that counts against the size of the record cache.
    pub(crate) fn cached_bytes(&self) -> usize {
        if self.definition.is_cached { self.pending_bytes } else { 0 }
    }

    /// Applies the uncommitted writes to the engine.
    pub(super) fn commit(&mut self) {
        assert!(self.pending.is_empty(), "the record cache is flushed before a commit");
        let overlay = std::mem::take(&mut self.overlay);
        self.engine.apply(&mut overlay.into_iter().map(|(key, slot)| (key, slot.row.map(|row| row.0))));
        self.overlay_bytes = 0;
        self.committed_counters = self.counters;
        self.committed_position.clone_from(&self.position);
        self.committed_oldest_start = self.oldest_start(Visibility::Committed);
        // A session or sliding window that has just expired may not have closed yet, and must still be emitted.
        let kept_from = (self.committed_oldest_start - i64::from(self.definition.has_time_index)).max(0);
        let expired = self.keys.segment_of(kept_from);
        if expired > self.expired_until {
            self.expired_until = expired;
            if let Some(filters) = &mut self.filters {
                filters.forget_before(expired);
            }
            self.engine.expire(self.keys.segment_range(0, expired as u64));
            if self.definition.has_time_index {
                self.engine.expire(self.keys.time_index_at(0)..self.keys.time_index_at(kept_from));
            }
        }
    }

    /// Discards the uncommitted writes.
    pub(super) fn roll_back(&mut self) {
        self.take_pending();
        self.overlay.clear();
        self.overlay_bytes = 0;
        self.counters = self.committed_counters;
        self.index_from = self.keys.index_start();
    }

    /// Writes a key that is neither cached nor logged, such as an index entry.
    pub(super) fn put_internal(&mut self, key: Blob, exists: bool) {
        self.write(key, exists.then(|| Row(Blob::empty())));
    }

    /// Returns the lowest window start that has not expired.
    pub(super) fn oldest_start(&self, visibility: Visibility) -> i64 {
        let Some(retention_ms) = self.definition.kind.retention_ms() else { return 0 };
        let counters =
            if visibility == Visibility::Committed { &self.committed_counters } else { &self.counters };
        let time = counters.time.min(self.time_max).min(self.watermark);
        let oldest_start = (time.saturating_sub(retention_ms) + 1).max(0);

        // A record cache can hold an update back until the next commit, and a join then still needs the other table's row.
        if visibility == Visibility::Forwarded {
            oldest_start.min(self.committed_oldest_start)
        } else {
            oldest_start
        }
    }

    /// Returns whether a null value neither advances the store's time nor counts as expired. As in Java, this holds for
    /// the stores of a stream-stream join.
    pub(crate) fn ignores_nulls(&self) -> bool {
        matches!(self.definition.kind, StoreKind::Window { retains_duplicates: true, .. })
    }

    fn note_window(&mut self, key: &StoreKey, exists: bool) {
        let Some((time, suffix)) = self.keys.window_of(key) else { return };
        if exists || !self.ignores_nulls() {
            self.counters.time = self.counters.time.max(time);
        }
        if let Some(filters) = &mut self.filters {
            filters.add(self.keys.segment_of(time), self.keys.without_window(&key.0));
        }
        if let StoreKind::Window { .. } = self.definition.kind {
            self.counters.sequence = suffix as u32;
        }
        if self.definition.has_time_index
            && let Some(entry) = self.keys.time_index_of(key)
        {
            self.put_internal(entry, exists);
        }
    }

    fn write(&mut self, key: Blob, row: Option<Row>) {
        match &mut self.staged {
            Some(staged) => staged.push(&key, row.as_ref().map(Row::bytes)),
            None => _ = self.slot(key, row),
        }
    }

    fn slot(&mut self, key: Blob, row: Option<Row>) -> &mut Slot {
        let size_bytes = |row: &Option<Row>| row.as_ref().map_or(0, |row| row.0.len());
        let slot = self.overlay.entry(key).or_insert_with_key(|key| {
            self.overlay_bytes += SLOT_OVERHEAD_BYTES + key.len();
            Slot::default()
        });
        self.overlay_bytes = self.overlay_bytes + size_bytes(&row) - size_bytes(&slot.row);
        slot.row = row;
        slot
    }

    fn pending_index(&self, number: Option<u64>) -> Option<usize> {
        number?.checked_sub(self.flushed_count).map(|index| index as usize)
    }
}
