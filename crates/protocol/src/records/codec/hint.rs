//! Estimates the decompressed size of a payload from its framing alone.

use super::{Codec, snappy};

/// Estimates the decompressed size of `payload` without decompressing it. The result is an upper bound for
/// snappy, LZ4 and zstd, and the size that the writer declared for gzip. Use it only to choose where to do
/// the work. Memory is protected by the limit on the decompression itself.
///
/// If the framing is invalid, this returns the length of the payload, because decompression will fail
/// immediately.
#[must_use]
pub fn decompressed_bytes_hint(codec: Codec, payload: &[u8]) -> u64 {
    let estimate = match codec {
        Codec::None => None,
        // The trailer holds the size of the last member, modulo 4 GiB.
        Codec::Gzip => payload.last_chunk::<4>().map(|size| u64::from(u32::from_le_bytes(*size))),
        Codec::Snappy => snappy::decompressed_bytes_bound(payload),
        #[cfg(feature = "lz4")]
        Codec::Lz4 => super::lz4::decompressed_bytes_bound(payload),
        #[cfg(feature = "zstd")]
        Codec::Zstd => super::zstd::decompressed_bytes_bound(payload),
        #[cfg(not(all(feature = "lz4", feature = "zstd")))]
        _ => None,
    };
    estimate.unwrap_or(payload.len() as u64)
}
