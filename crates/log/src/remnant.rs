//! Classifies the bytes that follow the last valid batch in a segment, which are its *remnant*.
//!
//! A torn write leaves a prefix of its batches. Klamm up to 0.2.0, and Kafka with `preallocate`, prefill segments with
//! zeros. Both remnants can be truncated safely. A valid batch after an invalid one indicates corruption instead, and an
//! operator may need those bytes.
//!
//! The search tries every byte position, because a corrupt length field hides the start of the next batch. A
//! false positive only saves a remnant that could have been discarded.

use std::io;
use std::path::Path;

use klamm_protocol::ids::Offset;
use klamm_protocol::records::BATCH_HEADER_BYTES;

use crate::disk::{Disk, OpenMode, ReadAt, read_full_at, write_all_at};
use crate::segment::{Entry, is_intact};

/// The start of prefilled space: a batch header with base offset 0 and a length of 2 GiB.
const END_MARK: [u8; 12] = [0, 0, 0, 0, 0, 0, 0, 0, 0x7f, 0xff, 0xff, 0xff];
const CHUNK_BYTES: usize = 1 << 20;
/// The maximum distance from the expected offset at which a batch after invalid bytes is considered valid.
const OFFSETS_AHEAD_MAX: i64 = 1 << 31;

/// The classification of the bytes after the last valid batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Prefilled space.
    Zeros,
    /// An incomplete write.
    NothingValid,
    /// Corruption: a valid batch follows the invalid bytes.
    ValidBatchFollows,
}

/// Classifies the bytes from `position` to `len`. A batch with an offset of at least `expected` should start
/// at `position`, but does not.
pub fn examine(file: &dyn ReadAt, position: u64, len: u64, expected: Offset) -> io::Result<Kind> {
    let (is_zero, valid_batch) = scan(file, position, len, expected)?;
    Ok(match valid_batch {
        Some(_) => Kind::ValidBatchFollows,
        None if is_zero => Kind::Zeros,
        None => Kind::NothingValid,
    })
}

/// Returns whether the bytes from `position` to `len` are all prefilled space.
pub(crate) fn is_prefill(file: &dyn ReadAt, position: u64, len: u64) -> io::Result<bool> {
    let mut chunk = vec![0; CHUNK_BYTES];
    let mut at = position;
    while at < len {
        let chunk_bytes = ((len - at) as usize).min(CHUNK_BYTES);
        let read = read_full_at(file, &mut chunk[..chunk_bytes], at)?;
        if read == 0 || !is_blank(&chunk[..read], at == position) {
            return Ok(read == 0);
        }
        at += read as u64;
    }
    Ok(true)
}

/// Returns whether `bytes` are all zeros, ignoring an end mark at the start of the prefilled space. The mark
/// is optional because older releases did not write it.
pub(crate) fn is_blank(bytes: &[u8], is_at_start: bool) -> bool {
    let after_mark = bytes.strip_prefix(&END_MARK).filter(|_| is_at_start);
    after_mark.unwrap_or(bytes).iter().all(|byte| *byte == 0)
}

/// Returns the first valid batch after `position` whose offset is at least `expected`.
pub(crate) fn next_valid(
    file: &dyn ReadAt,
    position: u64,
    len: u64,
    expected: Offset,
) -> io::Result<Option<Entry>> {
    Ok(scan(file, position, len, expected)?.1)
}

/// Searches for a valid batch. Returns whether all bytes scanned were blank, and the batch if there is one.
fn scan(file: &dyn ReadAt, position: u64, len: u64, expected: Offset) -> io::Result<(bool, Option<Entry>)> {
    let mut is_zero = true;
    let mut at = position;
    let mut chunk = vec![0; CHUNK_BYTES + BATCH_HEADER_BYTES];

    while at < len {
        let read = read_full_at(file, &mut chunk, at)?;
        let bytes = &chunk[..read.min((len - at) as usize)];
        if bytes.is_empty() {
            break;
        }

        is_zero &= is_blank(bytes, at == position);
        if !is_zero {
            for start in 0..bytes.len().min(CHUNK_BYTES) {
                // Skip `position` itself, where the invalid batch starts.
                if at + start as u64 > position
                    && looks_like_batch(&bytes[start..])
                    && let Some(entry) = valid_at(file, at + start as u64, len, expected)?
                {
                    return Ok((is_zero, Some(entry)));
                }
            }
        }
        at += CHUNK_BYTES as u64;
    }
    Ok((is_zero, None))
}

/// Durably copies the bytes from `position` to `len` into a new file.
pub(crate) fn copy(disk: &dyn Disk, file: &dyn ReadAt, position: u64, len: u64, to: &Path) -> io::Result<()> {
    let target = disk.open(to, OpenMode::CreateNew)?;
    let mut chunk = vec![0; CHUNK_BYTES];
    let mut at = position;
    while at < len {
        let chunk_bytes = ((len - at) as usize).min(CHUNK_BYTES);
        let read = read_full_at(file, &mut chunk[..chunk_bytes], at)?;
        if read == 0 {
            break;
        }
        write_all_at(&*target, &chunk[..read], at - position)?;
        at += read as u64;
    }
    target.sync_all()
}

/// A cheap filter that rejects almost all positions. It requires magic 2, a base offset below 2^48 and a
/// non-negative length.
fn looks_like_batch(bytes: &[u8]) -> bool {
    bytes.len() >= BATCH_HEADER_BYTES
        && bytes[16] == 2
        && bytes[0] == 0
        && bytes[1] == 0
        && bytes[8] & 0x80 == 0
}

/// Returns the valid batch that starts at `position`, if there is one.
pub(crate) fn valid_at(
    file: &dyn ReadAt,
    position: u64,
    len: u64,
    expected: Offset,
) -> io::Result<Option<Entry>> {
    let mut head = [0; BATCH_HEADER_BYTES];
    if read_full_at(file, &mut head, position)? < head.len() {
        return Ok(None);
    }
    let Ok(entry) = Entry::parse(&head, position, len - position) else { return Ok(None) };
    let ahead = entry.base_offset.0.saturating_sub(expected.0);
    if !(0..OFFSETS_AHEAD_MAX).contains(&ahead) {
        return Ok(None);
    }
    Ok(is_intact(file, &entry)?.then_some(entry))
}
