//! A least-recently-used cache for the parts of remote objects. Readers that miss the same part share one request.
//!
//! Loads belong to the cache, not to a reader. A fetch that stops waiting therefore finds the part when it is repeated.

use std::collections::BTreeMap;

use bytes::Bytes;
use klamm_objects::StoreError;
use klamm_protocol::ids::Uuid;
use klamm_protocol::time::MonoMs;
use klamm_tiering::IndexKind;
use tokio::sync::watch;

/// The memory that an entry takes in addition to its data.
const ENTRY_BYTES: u64 = 512;
/// How many loads may be unfinished. This bounds the queue while the store hangs.
const LOADS_MAX: usize = 256;
/// How long a failure is returned without a new request.
const FAILURE_MS: u64 = 2_000;

/// What is cached of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Part {
    Manifest,
    Index(IndexKind),
    /// The block that starts at this position.
    Block(u32),
}

pub(crate) type Key = (Uuid, Part);
pub(crate) type Loaded = Result<Bytes, StoreError>;

pub(crate) struct Cache {
    capacity_bytes: u64,
    used_bytes: u64,
    /// The size of the parts that were loaded ahead, and that no reader has requested yet.
    unread_bytes: u64,
    entries: BTreeMap<Key, Entry>,
    /// The finished entries, by the time of their last use.
    by_use: BTreeMap<u64, Key>,
    use_count: u64,
}

struct Entry {
    result: watch::Sender<Option<Loaded>>,
    size_bytes: u64,
    unread_bytes: u64,
    /// This is `None` while the part is loading.
    last_use: Option<u64>,
    expires_at: Option<MonoMs>,
}

/// The result of a lookup.
pub(crate) struct Lookup {
    pub(crate) result: watch::Receiver<Option<Loaded>>,
    /// Whether the caller must load the part and call [`Cache::finish`].
    pub(crate) must_load: bool,
}

impl Cache {
    pub(crate) fn new(capacity_bytes: u64) -> Self {
        Self {
            capacity_bytes,
            used_bytes: 0,
            unread_bytes: 0,
            entries: BTreeMap::new(),
            by_use: BTreeMap::new(),
            use_count: 0,
        }
    }

    /// Looks up a part that a reader needs. Returns `None` if it is missing and too many loads are unfinished.
    pub(crate) fn get(&mut self, key: Key, now: MonoMs) -> Option<Lookup> {
        if self.entries.get(&key).and_then(|entry| entry.expires_at).is_some_and(|at| at <= now) {
            self.remove(key);
        }
        let must_load = self.insert(key, 0);
        let entry = self.entries.get_mut(&key)?;
        self.unread_bytes -= std::mem::take(&mut entry.unread_bytes);
        if let Some(last_use) = &mut entry.last_use {
            self.use_count += 1;
            self.by_use.remove(&std::mem::replace(last_use, self.use_count));
            self.by_use.insert(self.use_count, key);
        }
        Some(Lookup { result: entry.result.subscribe(), must_load })
    }

    /// Returns whether the caller must load a part ahead of its reader. Such parts take at most a quarter of the cache,
    /// so that many readers do not evict each other's data before it is used.
    pub(crate) fn reserve_ahead(&mut self, key: Key, size_bytes: u64) -> bool {
        self.unread_bytes + size_bytes <= self.capacity_bytes / 4 && self.insert(key, size_bytes)
    }

    /// Stores the result of a load, and wakes its readers.
    pub(crate) fn finish(&mut self, key: Key, loaded: Loaded, now: MonoMs) {
        let loaded = loaded.map(in_own_allocation);
        let size_bytes = ENTRY_BYTES + loaded.as_ref().map_or(0, |bytes| bytes.len() as u64);
        self.used_bytes += size_bytes;
        while self.used_bytes > self.capacity_bytes
            && let Some(oldest) = self.by_use.values().next()
        {
            self.remove(*oldest);
        }
        self.use_count += 1;
        self.by_use.insert(self.use_count, key);
        let entry = self.entries.get_mut(&key).expect("an entry is not removed while it loads");
        entry.size_bytes = size_bytes;
        entry.last_use = Some(self.use_count);
        entry.expires_at = loaded.is_err().then(|| now.plus_ms(FAILURE_MS));
        entry.result.send_replace(Some(loaded));
    }

    /// Lets the parts of a corrupt segment expire, so that a restored object is noticed.
    pub(crate) fn expire(&mut self, segment: Uuid, now: MonoMs) {
        let entries = self.entries.range_mut((segment, Part::Manifest)..=(segment, Part::Block(u32::MAX)));
        for (_, entry) in entries.filter(|(_, entry)| entry.last_use.is_some()) {
            entry.expires_at.get_or_insert(now.plus_ms(FAILURE_MS));
        }
    }

    fn insert(&mut self, key: Key, unread_bytes: u64) -> bool {
        if self.entries.contains_key(&key) || self.entries.len() - self.by_use.len() >= LOADS_MAX {
            return false;
        }
        self.unread_bytes += unread_bytes;
        let result = watch::Sender::new(None);
        self.entries
            .insert(key, Entry { result, size_bytes: 0, unread_bytes, last_use: None, expires_at: None });
        true
    }

    fn remove(&mut self, key: Key) {
        let entry = self.entries.remove(&key).expect("the entry exists");
        self.by_use.remove(&entry.last_use.expect("the entry has been loaded"));
        self.used_bytes -= entry.size_bytes;
        self.unread_bytes -= entry.unread_bytes;
    }
}

/// A small response is a slice of its connection's read buffer, and would keep all of that in memory. This does not copy
/// a part that already fills its allocation.
fn in_own_allocation(part: Bytes) -> Bytes {
    let buffer = Vec::from(part);
    if buffer.capacity() > buffer.len() { Bytes::copy_from_slice(&buffer) } else { buffer.into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: MonoMs = MonoMs(0);

    fn key(position: u32) -> Key {
        (Uuid(1), Part::Block(position))
    }

    #[test]
    fn readers_share_a_load_and_the_least_recently_used_part_is_evicted() {
        let mut cache = Cache::new(4_000);
        let misses = [0, 1, 0, 2, 0, 1].map(|position| {
            let lookup = cache.get(key(position), NOW).unwrap();
            assert!(!cache.get(key(position), NOW).unwrap().must_load);
            if lookup.must_load {
                cache.finish(key(position), Ok(vec![0; 1_000].into()), NOW);
            }
            assert!(lookup.result.borrow().is_some());
            lookup.must_load
        });
        assert_eq!(misses, [true, true, false, true, false, true]);
    }

    #[test]
    fn a_part_does_not_keep_the_buffer_that_it_was_read_into() {
        for is_shared in [false, true] {
            let mut cache = Cache::new(4_000);
            let lookup = cache.get(key(0), NOW).unwrap();
            let mut buffer = Bytes::from(vec![7; 100_000]);
            let part = buffer.slice(500..600);
            if !is_shared {
                buffer = Bytes::new();
            }
            cache.finish(key(0), Ok(part), NOW);

            let cached = lookup.result.borrow().clone().unwrap().unwrap();
            drop((cache, lookup, buffer));
            assert_eq!(cached, [7; 100][..]);
            assert_eq!(Vec::from(cached).capacity(), 100);
        }
    }

    #[test]
    fn reading_ahead_is_limited_and_failures_expire() {
        let mut cache = Cache::new(4_000);
        assert!(cache.reserve_ahead(key(0), 1_000));
        assert!(!cache.reserve_ahead(key(1), 1_000));
        cache.finish(key(0), Err(StoreError::Missing), NOW);
        assert!(!cache.get(key(0), NOW).unwrap().must_load);
        assert!(cache.reserve_ahead(key(1), 1_000));
        assert!(cache.get(key(0), NOW.plus_ms(FAILURE_MS)).unwrap().must_load);
    }
}
