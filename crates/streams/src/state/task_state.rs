//! All stores of one task, which commit and roll back together.

use std::sync::Arc;

use klamm_client::TopicPartition;

use super::checkpoint::{self, ChangelogPosition, Checkpoint, StoreCheckpoint};
use super::definition::{StoreDefinition, StoreId, StoreKind};
use super::engine::{Blob, Engine, MemoryEngine};
use super::store::{Row, Store};
use crate::error::Error;
use crate::formats::buffered::{Buffered, VERSION_HEADER};
use crate::record::Record;

#[derive(Default)]
pub(crate) struct TaskState {
    /// The stores, sorted by id.
    stores: Vec<(StoreId, Store)>,
    /// The engine of the persistent stores.
    engine: Option<Arc<dyn Engine>>,
    /// The wall-clock time since which the state may have missed updates, or `None` if it is new.
    current_at_ms: Option<i64>,
}

impl TaskState {
    /// Opens the stores in `engine`, which is needed only if some of them are persistent.
    ///
    /// Returns `None` if the engine holds other stores, or was written by another version of this library.
    pub(crate) fn open(
        definitions: impl Iterator<Item = (StoreId, Arc<StoreDefinition>)>,
        engine: Option<Arc<dyn Engine>>,
    ) -> Result<Option<Self>, Error> {
        let mut state = Self { engine, ..Self::default() };
        let mut persistent_count = 0;
        for (id, definition) in definitions {
            let mut store = if definition.is_in_memory {
                Store::new(definition, 1, Arc::new(MemoryEngine::default()))
            } else {
                persistent_count += 1;
                let engine = state.engine.clone().expect("a task with a persistent store has an engine");
                Store::new(definition, persistent_count, engine)
            };
            store.create_filters();
            state.stores.push((id, store));
        }
        assert!(state.stores.is_sorted_by_key(|(id, _)| *id));
        let Some(engine) = &state.engine else { return Ok(Some(state)) };
        let Some(stored) = engine.get(&checkpoint::KEY.into())? else { return Ok(Some(state)) };
        let Some(checkpoint) = Checkpoint::decode(&stored) else { return Ok(None) };
        let fingerprints = state.persistent().map(|store| store.definition.fingerprint());
        if !fingerprints.eq(checkpoint.stores.iter().map(|store| store.fingerprint.clone())) {
            return Ok(None);
        }
        state.current_at_ms = Some(checkpoint.current_at_ms);
        let persistent = state.stores.iter_mut().filter(|(_, store)| !store.definition.is_in_memory);
        for ((_, store), stored) in persistent.zip(checkpoint.stores) {
            store.position = stored.position;
            store.counters = stored.counters;
            store.committed_counters = stored.counters;
            store.create_filters();
        }
        Ok(Some(state))
    }

    /// Returns read-only views of the stores of `states`.
    pub(crate) fn views<'s>(states: impl Iterator<Item = &'s Self>) -> Self {
        let mut stores: Vec<_> =
            states.flat_map(Self::stores).map(|(id, store)| (id, store.view())).collect();
        stores.sort_by_key(|(id, _)| *id);
        Self { stores, ..Self::default() }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.stores.is_empty()
    }

    pub(crate) fn store(&self, id: StoreId) -> &Store {
        &self.stores[self.index_of(id)].1
    }

    pub(crate) fn store_mut(&mut self, id: StoreId) -> &mut Store {
        let index = self.index_of(id);
        &mut self.stores[index].1
    }

    pub(crate) fn stores(&self) -> impl Iterator<Item = (StoreId, &Store)> {
        self.stores.iter().map(|(id, store)| (*id, store))
    }

    /// Returns how far a global store has read each partition of its topic, as of the last commit that reached disk.
    pub(crate) fn input_positions(&self) -> Result<Vec<ChangelogPosition>, Error> {
        let Some(engine) = &self.engine else { return Ok(Vec::new()) };
        let stored = engine.get(&checkpoint::INPUTS_KEY.into())?;
        Ok(stored.and_then(|stored| checkpoint::decode_positions(&stored)).unwrap_or_default())
    }

    /// Records a global store's positions. They must be those of the commit that immediately precedes or follows.
    pub(crate) fn save_input_positions(&self, positions: &[ChangelogPosition]) {
        if let Some(engine) = &self.engine {
            let row =
                (checkpoint::INPUTS_KEY.into(), Some(Blob::from(checkpoint::encode_positions(positions))));
            engine.apply(&mut std::iter::once(row));
        }
    }

    pub(crate) fn current_at_ms(&self) -> Option<i64> {
        self.current_at_ms
    }

    /// Returns for how long the state may have missed updates.
    pub(crate) fn age_ms(&self, now_ms: i64) -> i64 {
        now_ms.saturating_sub(self.current_at_ms.unwrap_or(now_ms))
    }

    pub(crate) fn uncommitted_bytes(&self) -> usize {
        self.stores().map(|(_, store)| store.uncommitted_bytes()).sum()
    }

    pub(crate) fn cached_bytes(&self) -> usize {
        self.stores().map(|(_, store)| store.cached_bytes()).sum()
    }

    /// Returns the sum of the changelog offsets of the persistent stores.
    pub(crate) fn offset_sum(&self) -> i64 {
        self.persistent().fold(0, |sum, store| sum.saturating_add(store.position.offset))
    }

    /// Like [`offset_sum`](Self::offset_sum), but includes the stores in memory.
    pub(crate) fn total_offset_sum(&self) -> i64 {
        self.stores().fold(0, |sum, (_, store)| sum.saturating_add(store.position.offset))
    }

    /// Writes a changelog record to its store. Like any write, it reaches the engine with the next
    /// [`commit`](Self::commit).
    pub(crate) fn restore(
        &mut self,
        id: StoreId,
        (partition, offset): (&TopicPartition, i64),
        record: &Record<Option<&[u8]>, Option<&[u8]>>,
    ) -> Result<(), Error> {
        let unreadable = |problem: String| Error::Changelog { partition: partition.clone(), offset, problem };
        let store = self.store_mut(id);
        // Java skips records without a key, too.
        let Some(key) = record.key else { return Ok(()) };
        let logged_key = key;
        let key = store.keys.of_changelog(key).map_err(|error| unreadable(error.to_string()))?;
        match store.definition.kind {
            StoreKind::Buffer => {}
            StoreKind::Versioned { .. } => {
                let entry = store.keys.of_window(logged_key, record.timestamp, 0);
                let entry = entry.map_err(|error| unreadable(error.to_string()))?;
                return store.put_version(key, (record.timestamp, entry), record.value).map(drop);
            }
            StoreKind::Join(rows) if record.value.is_some_and(|value| !rows.is_valid(logged_key, value)) => {
                return Err(unreadable(
                    "the record does not have the format of this join's store".to_owned(),
                ));
            }
            _ => {
                store.put(key, record.value.map(|value| Row::new(record.timestamp, value)));
                return Ok(());
            }
        }
        let (name, version) = VERSION_HEADER;
        let is_valid =
            |value| record.headers.get(name) == Some(&version[..]) && Buffered::decode(value).is_some();
        if !record.value.is_none_or(is_valid) {
            return Err(unreadable(
                "the value is not a suppressed record of Kafka Streams 2.6 or later".to_owned(),
            ));
        }
        store.restore_buffered(key, record.value)
    }

    /// Applies the uncommitted writes, which the stores' changelog positions must already cover. The state had
    /// missed no update at `current_at_ms`.
    pub(crate) fn commit(&mut self, current_at_ms: i64) {
        self.current_at_ms = Some(current_at_ms);
        for (_, store) in &mut self.stores {
            store.commit();
        }
        let Some(engine) = &self.engine else { return };
        let stores = self.persistent().map(|store| StoreCheckpoint {
            fingerprint: store.definition.fingerprint(),
            position: store.position.clone(),
            counters: store.committed_counters,
        });
        let checkpoint = Checkpoint { current_at_ms, stores: stores.collect() };
        engine.apply(&mut std::iter::once((checkpoint::KEY.into(), Some(Blob::from(checkpoint.encode())))));
    }

    pub(crate) fn roll_back(&mut self) {
        for (_, store) in &mut self.stores {
            store.roll_back();
        }
    }

    fn persistent(&self) -> impl Iterator<Item = &Store> {
        self.stores().map(|(_, store)| store).filter(|store| !store.definition.is_in_memory)
    }

    fn index_of(&self, id: StoreId) -> usize {
        self.stores
            .binary_search_by_key(&id, |(id, _)| *id)
            .expect("a task has all stores of its subtopology")
    }
}
