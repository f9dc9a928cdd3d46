//! LZ4 frames. This module reads and writes the frame, and the C lz4 library handles the blocks, so a batch
//! needs no frame context and no copy between buffers.
//!
//! As in Kafka, blocks must be independent, dictionaries are not supported, and a batch holds one frame.

use ::lz4::block::{self, CompressionMode};

use xxhash_rust::xxh32::{Xxh32, xxh32};

use super::CodecError;
use crate::records::scratch::Window;

const NAME: &str = "lz4";
const MAGIC: [u8; 4] = [0x04, 0x22, 0x4d, 0x18];

const FLAG_VERSION: u8 = 0x40;
const FLAG_INDEPENDENT: u8 = 0x20;
const FLAG_BLOCK_CHECKSUM: u8 = 0x10;
const FLAG_CONTENT_SIZE: u8 = 0x08;
const FLAG_CONTENT_CHECKSUM: u8 = 0x04;
const FLAGS_VERSION_MASK: u8 = 0xc0;
/// One reserved bit and the dictionary ID flag, which Kafka also treats as reserved.
const FLAGS_RESERVED: u8 = 0x03;

/// The bit in a block's length field that marks the block as uncompressed.
const STORED: u32 = 1 << 31;
/// The block size that Kafka writes. ID 4 means 64 KiB.
const WRITE_BLOCK_ID: u8 = 4;
const WRITE_BLOCK_BYTES: usize = 64 << 10;
/// Kafka's default level 9 selects the fast compressor. Every other level is an LZ4 HC level.
const LEVEL_FAST: i32 = 9;

/// The parsed header of a frame.
pub(super) struct FrameHeader {
    flags: u8,
    pub(super) block_bytes_max: usize,
    pub(super) content_bytes: Option<u64>,
}

pub(super) struct Reader<'a> {
    frame: FrameHeader,
    input: &'a [u8],
    content_hasher: Option<Xxh32>,
    content_bytes: u64,
    is_done: bool,
}

impl<'a> Reader<'a> {
    pub(super) fn new(payload: &'a [u8]) -> Result<Self, CodecError> {
        let (frame, input) = read_header(payload)?;
        let content_hasher = (frame.flags & FLAG_CONTENT_CHECKSUM != 0).then(|| Xxh32::new(0));
        Ok(Self { frame, input, content_hasher, content_bytes: 0, is_done: false })
    }

    pub(super) fn fill(&mut self, window: &mut Window) -> Result<usize, CodecError> {
        while !self.is_done {
            let Some((is_stored, data)) = next_block(&self.frame, &mut self.input)? else {
                self.finish()?;
                self.is_done = true;
                break;
            };
            if self.frame.flags & FLAG_BLOCK_CHECKSUM != 0 && take_u32(&mut self.input)? != xxh32(data, 0) {
                return Err(CodecError::Corrupt(NAME, "block checksum mismatch"));
            }

            let space = &mut window.space(self.frame.block_bytes_max)[..self.frame.block_bytes_max];
            let filled = if is_stored {
                space[..data.len()].copy_from_slice(data);
                data.len()
            } else {
                block::decompress_to_buffer(data, Some(space.len() as i32), space)
                    .map_err(|_| CodecError::Corrupt(NAME, "a block cannot be decompressed"))?
            };

            if let Some(content_hasher) = &mut self.content_hasher {
                content_hasher.update(&space[..filled]);
            }
            self.content_bytes += filled as u64;
            if filled > 0 {
                window.commit(filled);
                return Ok(filled);
            }
        }
        Ok(0)
    }

    fn finish(&mut self) -> Result<(), CodecError> {
        if let Some(content_hasher) = &self.content_hasher
            && take_u32(&mut self.input)? != content_hasher.digest()
        {
            return Err(CodecError::Corrupt(NAME, "content checksum mismatch"));
        }
        if self.frame.content_bytes.is_some_and(|declared| declared != self.content_bytes) {
            return Err(CodecError::Corrupt(NAME, "content size mismatch"));
        }
        if !self.input.is_empty() {
            return Err(CodecError::Corrupt(NAME, "trailing bytes after the frame"));
        }
        Ok(())
    }
}

pub(super) fn read_header(payload: &[u8]) -> Result<(FrameHeader, &[u8]), CodecError> {
    let corrupt = |reason| CodecError::Corrupt(NAME, reason);
    let (head, _) = payload.split_first_chunk::<6>().ok_or(CodecError::Truncated(NAME))?;
    let flags = head[4];
    let descriptor = head[5];

    if head[..4] != MAGIC {
        return Err(corrupt("it does not start with the LZ4 frame magic number"));
    }
    if flags & FLAGS_VERSION_MASK != FLAG_VERSION || flags & FLAGS_RESERVED != 0 {
        return Err(corrupt("unsupported flags"));
    }
    if flags & FLAG_INDEPENDENT == 0 {
        return Err(corrupt("it uses linked blocks, which Kafka clients cannot read"));
    }

    let block_bytes_max = match descriptor {
        0x40 => 64 << 10,
        0x50 => 256 << 10,
        0x60 => 1 << 20,
        0x70 => 4 << 20,
        _ => return Err(corrupt("the frame declares an invalid maximum block size")),
    };

    let has_size = flags & FLAG_CONTENT_SIZE != 0;
    let end = if has_size { 14 } else { 6 };
    let checksum = *payload.get(end).ok_or(CodecError::Truncated(NAME))?;
    if checksum != (xxh32(&payload[4..end], 0) >> 8) as u8 {
        return Err(corrupt("header checksum mismatch"));
    }

    let content_bytes = has_size
        .then(|| u64::from_le_bytes(payload[6..14].try_into().expect("the slice is eight bytes long")));
    Ok((FrameHeader { flags, block_bytes_max, content_bytes }, &payload[end + 1..]))
}

/// Returns whether the next block is uncompressed and its data, or `None` at the end mark. The block's
/// checksum, if it has one, is left in `input`.
fn next_block<'a>(frame: &FrameHeader, input: &mut &'a [u8]) -> Result<Option<(bool, &'a [u8])>, CodecError> {
    let word = take_u32(input)?;
    if word == 0 {
        return Ok(None);
    }
    let len = (word & !STORED) as usize;
    if len > frame.block_bytes_max {
        return Err(CodecError::Corrupt(NAME, "a block exceeds the frame's maximum block size"));
    }
    let (data, rest) = input.split_at_checked(len).ok_or(CodecError::Truncated(NAME))?;
    *input = rest;
    Ok(Some((word & STORED != 0, data)))
}

fn take_u32(input: &mut &[u8]) -> Result<u32, CodecError> {
    let (word, rest) = input.split_first_chunk::<4>().ok_or(CodecError::Truncated(NAME))?;
    *input = rest;
    Ok(u32::from_le_bytes(*word))
}

/// Returns an upper bound on the decompressed size of `payload`: the smaller of its declared content size and
/// the most that its blocks can hold.
pub(super) fn decompressed_bytes_bound(payload: &[u8]) -> Option<u64> {
    let (frame, mut input) = read_header(payload).ok()?;
    let mut sum = 0u64;
    while let Ok(Some((is_stored, data))) = next_block(&frame, &mut input) {
        // Each byte of an LZ4 sequence produces at most 255 bytes of output.
        let output_bytes_max = data.len().saturating_mul(255).min(frame.block_bytes_max);
        sum += if is_stored { data.len() as u64 } else { output_bytes_max as u64 };
        if frame.flags & FLAG_BLOCK_CHECKSUM != 0 {
            take_u32(&mut input).ok()?;
        }
    }
    Some(frame.content_bytes.map_or(sum, |declared| declared.min(sum)))
}

pub(super) fn compress(level: i32, payload: &[u8], out: &mut Vec<u8>) {
    let mode = (level != LEVEL_FAST).then_some(CompressionMode::HIGHCOMPRESSION(level));
    let descriptor = [FLAG_VERSION | FLAG_INDEPENDENT, WRITE_BLOCK_ID << 4];
    out.extend_from_slice(&MAGIC);
    out.extend_from_slice(&descriptor);
    out.push((xxh32(&descriptor, 0) >> 8) as u8);

    let bound = block::compress_bound(WRITE_BLOCK_BYTES).expect("64 KiB is within LZ4's input limit");
    for data in payload.chunks(WRITE_BLOCK_BYTES) {
        let start = out.len();
        out.resize(start + 4 + bound, 0);
        let len = block::compress_to_buffer(data, mode, false, &mut out[start + 4..])
            .expect("the buffer has the size that `compress_bound` requires");

        // A block that compression does not shrink is stored as it is.
        let word = if len < data.len() {
            out.truncate(start + 4 + len);
            len as u32
        } else {
            out.truncate(start + 4);
            out.extend_from_slice(data);
            data.len() as u32 | STORED
        };
        out[start..start + 4].copy_from_slice(&word.to_le_bytes());
    }

    // A length of zero ends the frame.
    out.extend_from_slice(&0u32.to_le_bytes());
}
