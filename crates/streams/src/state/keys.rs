//! The keys under which stores keep their rows in an engine.
//!
//! Every key begins with two bytes that identify the store. Prefix 0 is reserved for the checkpoint.
//!
//! | Store | After the prefix |
//! |---|---|
//! | Key-value | The key. |
//! | Window | The segment (8 bytes), the escaped key, the window start (8) and a sequence number (4). |
//! | Session | The segment (8), the escaped key, the end (8) and the start (8). |
//! | Versioned | `80` and the key for the latest version. The history has the keys of a window store. |
//! | Buffer | 0 and the key for a row; 1, the buffer time (8) and the key for its index entry. |
//!
//! An escaped key has `00 FF` for each zero byte and ends with `00 00`, so that keys sort as they do unescaped.
//! Times are never negative, so their big-endian bytes sort as the numbers do.
//!
//! An entry of a time index has the window start or session end with its highest bit set (8), the session start or 0
//! (8), and the key. That bit sorts the index after all segments.

use std::borrow::Cow;
use std::ops::Range;

use super::definition::{StoreKind, default_segment_ms};
use super::engine::Blob;

/// The size limit of a key in the engine, in bytes. It leaves space for a buffer's index below the engine's own
/// limit of 65,535.
const KEY_BYTES_MAX: usize = 65_000;
pub(super) const PREFIX_BYTES: usize = 2;
const TIME_BYTES: usize = 8;
const SEQUENCE_BYTES: usize = 4;
const BUFFER_ROW: u8 = 0;
const BUFFER_INDEX: u8 = 1;
const LATEST_VERSION: u8 = 0x80;
const TIME_INDEX: u64 = 1 << 63;

/// The key of a row in its engine.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct StoreKey(pub(super) Blob);

impl StoreKey {
    /// Returns the bytes by which the rows of a store sort. They leave out the prefix, which can differ between tasks.
    pub(crate) fn sort_bytes(&self) -> &[u8] {
        &self.0[PREFIX_BYTES..]
    }

    /// Returns the key's size, which is at least that of its form in the changelog.
    pub(crate) fn size_bytes(&self) -> usize {
        self.0.len()
    }
}

/// The reason why a store cannot hold a key.
#[derive(Debug, thiserror::Error)]
pub(crate) enum KeyError {
    #[error("the key needs {0} bytes in its store, but the limit is {KEY_BYTES_MAX}")]
    TooLong(usize),
    #[error("the key is too short for a {0} store")]
    NoWindow(&'static str),
    #[error("the window start {0} is negative")]
    NegativeStart(i64),
}

/// Converts between the keys of one store and those in its engine.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Keys {
    prefix: u16,
    kind: StoreKind,
}

impl Keys {
    pub(super) fn new(prefix: u16, kind: StoreKind) -> Self {
        assert!((1..u16::MAX).contains(&prefix), "a store's prefix has a predecessor and a successor");
        Self { prefix, kind }
    }

    pub(super) fn prefix(&self) -> u16 {
        self.prefix
    }

    /// Returns the engine key for the encoded key of a table, which ends with the window if the store has windows.
    pub(crate) fn of_table(&self, key: &[u8]) -> Result<StoreKey, KeyError> {
        let too_short = || KeyError::NoWindow(self.kind.name());
        match self.kind {
            StoreKind::KeyValue | StoreKind::Join(_) | StoreKind::Buffer | StoreKind::Versioned { .. } => {
                checked(self.prefixed(&[self.marker(), key]))
            }
            StoreKind::Window { .. } => {
                let (key, start) = key.split_last_chunk().ok_or_else(too_short)?;
                self.of_window(key, i64::from_be_bytes(*start), 0)
            }
            StoreKind::Session { .. } => {
                let (rest, start) = key.split_last_chunk().ok_or_else(too_short)?;
                let (key, end) = rest.split_last_chunk().ok_or_else(too_short)?;
                self.of_window(key, i64::from_be_bytes(*end), i64::from_be_bytes(*start))
            }
        }
    }

    /// Returns the engine key for a window's start and sequence number, or for a session's end and start.
    pub(crate) fn of_window(&self, key: &[u8], time: i64, suffix: i64) -> Result<StoreKey, KeyError> {
        if time.min(suffix) < 0 {
            return Err(KeyError::NegativeStart(time.min(suffix)));
        }
        checked(self.window_key(self.segment_of(time), key, time, suffix))
    }

    /// Returns the engine key for the key of a changelog record.
    pub(super) fn of_changelog(&self, key: &[u8]) -> Result<StoreKey, KeyError> {
        let StoreKind::Window { retains_duplicates, .. } = self.kind else { return self.of_table(key) };
        let too_short = || KeyError::NoWindow(self.kind.name());
        let (key, sequence) = key.split_last_chunk().ok_or_else(too_short)?;
        let (key, start) = key.split_last_chunk().ok_or_else(too_short)?;
        let sequence = if retains_duplicates { u32::from_be_bytes(*sequence) } else { 0 };
        self.of_window(key, i64::from_be_bytes(*start), sequence.into())
    }

    /// Returns the key of a row in the changelog. In a window store, it ends with the start and the sequence number.
    pub(crate) fn to_changelog<'k>(self, key: &'k StoreKey) -> Cow<'k, [u8]> {
        let key = &key.0[PREFIX_BYTES..];
        if !matches!(self.kind, StoreKind::Window { .. } | StoreKind::Session { .. }) {
            return Cow::Borrowed(&key[self.marker().len()..]);
        }
        let (escaped, window) = key[TIME_BYTES..].split_at(key.len() - 2 * TIME_BYTES - self.suffix_bytes());
        let mut out = Vec::with_capacity(key.len());
        let mut bytes = escaped[..escaped.len() - 2].iter();
        while let Some(&byte) = bytes.next() {
            out.push(byte);
            if byte == 0 {
                bytes.next();
            }
        }
        out.extend_from_slice(window);
        Cow::Owned(out)
    }

    /// Shortens a key from [`to_changelog`](Self::to_changelog) to the encoded key of the table.
    pub(crate) fn changelog_to_table(self, key: &[u8]) -> &[u8] {
        if matches!(self.kind, StoreKind::Window { .. }) { &key[..key.len() - SEQUENCE_BYTES] } else { key }
    }

    /// Returns the two numbers that were passed to [`of_window`](Self::of_window), if the key has them.
    pub(crate) fn window_of(self, key: &StoreKey) -> Option<(i64, i64)> {
        self.kind.retention_ms()?;
        key.0.get(PREFIX_BYTES).filter(|first| **first < LATEST_VERSION)?;
        let (rest, suffix) = key.0.split_at_checked(key.0.len().checked_sub(self.suffix_bytes())?)?;
        let suffix = suffix.iter().fold(0, |number, byte| number << 8 | i64::from(*byte));
        Some((i64::from_be_bytes(*rest.last_chunk()?), suffix))
    }

    /// Returns the part of a window's key that all windows of the same key share.
    pub(super) fn without_window<'k>(&self, key: &'k [u8]) -> &'k [u8] {
        &key[PREFIX_BYTES + TIME_BYTES..key.len() - TIME_BYTES - self.suffix_bytes()]
    }

    pub(super) fn segment_of(&self, time: i64) -> i64 {
        match self.kind {
            StoreKind::Window { segment_ms, .. } => time / segment_ms,
            kind => kind.retention_ms().map_or(0, |retention_ms| time / default_segment_ms(retention_ms)),
        }
    }

    /// Returns the range of the keys from `from` up to but excluding `until`, in a store without windows.
    pub(crate) fn key_range(&self, from: &[u8], until: Option<&[u8]>) -> Range<Blob> {
        // No key is this long, so shortening a bound does not change which keys it includes.
        let bound = |key: &[u8]| self.prefixed(&[self.marker(), &key[..key.len().min(KEY_BYTES_MAX)]]);
        bound(from)..until.map_or_else(|| self.end(), bound)
    }

    /// Returns the range of the keys that begin with `prefix`, in a store without windows.
    pub(crate) fn prefix_range(&self, prefix: &[u8]) -> Range<Blob> {
        let last = prefix.iter().rposition(|byte| *byte != u8::MAX);
        let until = last.map(|last| [&prefix[..last], &[prefix[last] + 1]].concat());
        self.key_range(prefix, until.as_deref())
    }

    /// Returns the key of a window's entry in the time index.
    pub(super) fn time_index_of(&self, row: &StoreKey) -> Option<Blob> {
        let (time, suffix) = self.window_of(row)?;
        let logged = self.to_changelog(row);
        let key = &logged[..logged.len() - TIME_BYTES - self.suffix_bytes()];
        Some(concat(&self.time_index_at(time), &[&suffix.to_be_bytes(), key]))
    }

    /// Returns a lower bound for the entries of the time index that have at least this time.
    pub(super) fn time_index_at(&self, time: i64) -> Blob {
        self.prefixed(&[&(TIME_INDEX | time as u64).to_be_bytes()])
    }

    /// Returns the time in an entry of the time index, and the key of the row that it refers to.
    pub(crate) fn indexed_window(&self, entry: &StoreKey) -> Option<(i64, StoreKey)> {
        let (time, rest) = entry.0.get(PREFIX_BYTES..)?.split_first_chunk()?;
        let (suffix, key) = rest.split_first_chunk()?;
        let time = (u64::from_be_bytes(*time) & !TIME_INDEX) as i64;
        Some((time, self.of_window(key, time, i64::from_be_bytes(*suffix)).ok()?))
    }

    /// Returns the range of the segments from `first` up to but excluding `until`.
    pub(super) fn segment_range(&self, first: i64, until: u64) -> Range<Blob> {
        self.prefixed(&[&first.to_be_bytes()])..self.prefixed(&[&until.to_be_bytes()])
    }

    /// Returns the range of one key's windows in a segment whose starts are between `from` and `to`, inclusive.
    pub(super) fn window_range(&self, segment: i64, key: &[u8], from: i64, to: i64) -> Range<Blob> {
        self.window_key(segment, key, from, 0)..successor(&self.window_key(segment, key, to, i64::MAX))
    }

    /// Returns the key of the index entry for a row in a buffer.
    pub(super) fn index_of(&self, row: &StoreKey, buffer_time: i64) -> Blob {
        self.prefixed(&[&[BUFFER_INDEX], &buffer_time.to_be_bytes(), &row.0[PREFIX_BYTES + 1..]])
    }

    /// Returns the key of the row that an index entry refers to, and its buffer time.
    pub(super) fn row_of(&self, index: &Blob) -> Option<(StoreKey, i64)> {
        let (time, key) = index.get(PREFIX_BYTES + 1..)?.split_first_chunk()?;
        Some((StoreKey(self.prefixed(&[&[BUFFER_ROW], key])), i64::from_be_bytes(*time)))
    }

    pub(super) fn index_start(&self) -> Blob {
        self.prefixed(&[&[BUFFER_INDEX]])
    }

    /// Returns a key that is greater than all keys of the store.
    pub(super) fn end(&self) -> Blob {
        (self.prefix + 1).to_be_bytes().into()
    }

    /// Returns the bytes that precede the key of a row without a window.
    fn marker(&self) -> &'static [u8] {
        match self.kind {
            StoreKind::Buffer => &[BUFFER_ROW],
            StoreKind::Versioned { .. } => &[LATEST_VERSION],
            _ => &[],
        }
    }

    fn suffix_bytes(&self) -> usize {
        if matches!(self.kind, StoreKind::Session { .. }) { TIME_BYTES } else { SEQUENCE_BYTES }
    }

    fn window_key(&self, segment: i64, key: &[u8], time: i64, suffix: i64) -> Blob {
        let mut escaped = Cow::Borrowed(key);
        if key.contains(&0) {
            escaped = Cow::Owned(key.split(|byte| *byte == 0).collect::<Vec<_>>().join(&[0, 0xff][..]));
        }
        self.prefixed(&[
            &segment.to_be_bytes(),
            &escaped,
            &[0, 0],
            &time.to_be_bytes(),
            &suffix.to_be_bytes()[TIME_BYTES - self.suffix_bytes()..],
        ])
    }

    fn prefixed(&self, parts: &[&[u8]]) -> Blob {
        concat(&self.prefix.to_be_bytes(), parts)
    }
}

/// Concatenates byte strings, without a temporary allocation if the result is short.
pub(super) fn concat(first: &[u8], rest: &[&[u8]]) -> Blob {
    const STACK_BYTES: usize = 256;
    let size_bytes = first.len() + rest.iter().map(|part| part.len()).sum::<usize>();
    if size_bytes > STACK_BYTES {
        return Blob::from([&[first], rest].concat().concat());
    }
    let mut buffer = [0; STACK_BYTES];
    let mut position = 0;
    for part in std::iter::once(&first).chain(rest) {
        buffer[position..position + part.len()].copy_from_slice(part);
        position += part.len();
    }
    Blob::new(&buffer[..size_bytes])
}

/// Returns the smallest key that is greater than `key`.
pub(super) fn successor(key: &[u8]) -> Blob {
    concat(key, &[&[0]])
}

fn checked(key: Blob) -> Result<StoreKey, KeyError> {
    if key.len() > KEY_BYTES_MAX { Err(KeyError::TooLong(key.len())) } else { Ok(StoreKey(key)) }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn window() -> impl Strategy<Value = (Vec<u8>, i64, u32)> {
        (vec(prop::sample::select(&[0, 1, 0xff][..]), 0..4), 0..30_i64, 0..3_u32)
    }

    proptest! {
        #[test]
        fn window_keys_sort_by_segment_key_start_and_sequence(one in window(), other in window()) {
            let keys = Keys::new(1, StoreKind::Window { retention_ms: 50, segment_ms: 10, retains_duplicates: true });
            let encode = |(key, start, sequence): &(Vec<u8>, i64, u32)| keys.of_window(key, *start, (*sequence).into()).unwrap();
            let expected = (one.1 / 10, &one).cmp(&(other.1 / 10, &other));
            prop_assert_eq!(encode(&one).0.cmp(&encode(&other).0), expected);

            let in_changelog = [&one.0[..], &one.1.to_be_bytes(), &one.2.to_be_bytes()].concat();
            prop_assert_eq!(keys.to_changelog(&encode(&one)).into_owned(), in_changelog.clone());
            prop_assert_eq!(keys.of_changelog(&in_changelog).unwrap(), encode(&one));
        }
    }
}
