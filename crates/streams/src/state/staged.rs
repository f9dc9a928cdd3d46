//! Collects the rows of a long restore, and sorts them so that the engine can write them directly to a file.
//!
//! This avoids the overlay and the memtable, which each search a tree for every row and keep it in an allocation of its
//! own. Staged rows cannot be read.

use super::engine::Blob;
use super::keys::PREFIX_BYTES;

/// The size of the blocks that hold the rows. One growing buffer would need up to twice the memory.
const BLOCK_BYTES: usize = 64 << 10;

/// Writes to one store, in their order.
#[derive(Default)]
pub(super) struct StagedRows {
    blocks: Vec<Vec<u8>>,
    block_bytes: usize,
    entries: Vec<Entry>,
}

struct Entry {
    /// The first bytes of the key after its prefix, padded with zeros. Most comparisons need nothing else.
    head: u128,
    block: u32,
    start: u32,
    value_bytes: u32,
    key_bytes: u16,
    is_deleted: bool,
}

impl StagedRows {
    pub(super) fn push(&mut self, key: &[u8], value: Option<&[u8]>) {
        let is_deleted = value.is_none();
        let value = value.unwrap_or_default();
        let size_bytes = key.len() + value.len();
        if self.blocks.last().is_none_or(|block| block.capacity() - block.len() < size_bytes) {
            let capacity = BLOCK_BYTES.max(size_bytes);
            self.blocks.push(Vec::with_capacity(capacity));
            self.block_bytes += capacity;
        }

        let mut head = [0; size_of::<u128>()];
        let head_bytes = head.len().min(key.len() - PREFIX_BYTES);
        head[..head_bytes].copy_from_slice(&key[PREFIX_BYTES..][..head_bytes]);

        let index = self.blocks.len() - 1;
        let block = &mut self.blocks[index];
        self.entries.push(Entry {
            head: u128::from_be_bytes(head),
            block: index as u32,
            start: block.len() as u32,
            value_bytes: value.len().try_into().expect("a record is smaller than 4 GiB"),
            key_bytes: key.len().try_into().expect("a store limits the size of its keys"),
            is_deleted,
        });
        block.extend_from_slice(key);
        block.extend_from_slice(value);
    }

    pub(super) fn size_bytes(&self) -> usize {
        self.block_bytes + self.entries.capacity() * size_of::<Entry>()
    }

    /// Returns the last write of each key, in the order of the keys.
    pub(super) fn into_sorted(self) -> impl Iterator<Item = (Blob, Option<Blob>)> {
        let Self { blocks, mut entries, .. } = self;
        let by_key = |one: &Entry, other: &Entry| {
            one.head.cmp(&other.head).then_with(|| one.row(&blocks).0.cmp(other.row(&blocks).0))
        };
        entries.sort_unstable_by(|one, other| {
            by_key(one, other).then_with(|| (other.block, other.start).cmp(&(one.block, one.start)))
        });
        entries.dedup_by(|older, newest| by_key(older, newest).is_eq());

        entries.into_iter().map(move |entry| {
            let (key, value) = entry.row(&blocks);
            (Blob::new(key), (!entry.is_deleted).then(|| Blob::new(value)))
        })
    }
}

impl Entry {
    /// Returns the key and the value.
    fn row<'b>(&self, blocks: &'b [Vec<u8>]) -> (&'b [u8], &'b [u8]) {
        let (key, rest) = blocks[self.block as usize][self.start as usize..].split_at(self.key_bytes.into());
        (key, &rest[..self.value_bytes as usize])
    }
}
