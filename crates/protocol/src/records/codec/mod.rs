//! Streaming decompression with a size limit, and compression at a given level, for the five codecs.
//!
//! A decompressor appends to a window in chunks of tens of kilobytes, so memory use depends on the data
//! actually read and not on the size that a stream declares. Every container is checked to its end. Trailing
//! bytes are an error, and checksums are verified if the container has them.

mod gzip;
mod hint;
#[cfg(feature = "lz4")]
mod lz4;
mod snappy;
#[cfg(feature = "zstd")]
mod zstd;

use bytes::Bytes;

pub use self::hint::decompressed_bytes_hint;
use super::scratch::{Scratch, Window};

/// The compression codec of a batch. The discriminants are the numbers used in the batch attributes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Default)]
pub enum Codec {
    /// No compression.
    #[default]
    None = 0,
    /// Deflate in a gzip member.
    Gzip = 1,
    /// Snappy in the snappy-java (xerial) framing. Raw snappy is also accepted when reading.
    Snappy = 2,
    /// LZ4 frames with independent blocks.
    Lz4 = 3,
    /// Zstandard frames (KIP-110).
    Zstd = 4,
}

impl Codec {
    /// All codecs, in numeric order.
    pub const ALL: [Self; 5] = [Self::None, Self::Gzip, Self::Snappy, Self::Lz4, Self::Zstd];

    /// Returns the codec's number in the batch attributes.
    #[must_use]
    pub fn id(self) -> u8 {
        self as u8
    }

    /// Returns the codec for a number from the batch attributes.
    #[must_use]
    pub fn from_id(id: u8) -> Option<Self> {
        Self::ALL.get(usize::from(id)).copied()
    }

    /// Returns the name used in configuration: `none`, `gzip`, `snappy`, `lz4` or `zstd`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Gzip => "gzip",
            Self::Snappy => "snappy",
            Self::Lz4 => "lz4",
            Self::Zstd => "zstd",
        }
    }

    /// Returns whether this build includes the codec. LZ4 and zstd are Cargo features.
    #[must_use]
    pub fn is_available(self) -> bool {
        (self != Self::Lz4 || cfg!(feature = "lz4")) && (self != Self::Zstd || cfg!(feature = "zstd"))
    }

    /// Returns the level that Kafka uses when none is configured (KIP-390), or 0 for codecs without levels.
    #[must_use]
    pub fn level_default(self) -> i32 {
        match self {
            Self::None | Self::Snappy => 0,
            Self::Gzip => -1,
            Self::Lz4 => 9,
            Self::Zstd => 3,
        }
    }
}

/// An error from decompressing a payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CodecError {
    /// The decompressed data exceeds the caller's limit.
    #[error("the decompressed data exceeds {bytes_max} bytes")]
    TooLarge {
        /// The caller's limit.
        bytes_max: usize,
    },
    /// The compressed bytes end too early.
    #[error("the {0} stream is truncated")]
    Truncated(&'static str),
    /// The compressed bytes are not valid for the codec.
    #[error("invalid {0} stream: {1}")]
    Corrupt(&'static str, &'static str),
    /// This build does not include the codec.
    #[error("the batch is compressed with {0}, but this build does not include the `{0}` feature")]
    Unavailable(&'static str),
}

/// Decompresses `payload`, the bytes after a batch's header. For [`Codec::None`] the result shares the input
/// buffer. Otherwise it is a new buffer of at most `bytes_max` bytes.
///
/// # Errors
/// Returns a [`CodecError`] if the payload is invalid or too large. Memory use stays within `bytes_max` plus
/// one block of the codec.
pub fn decompress(
    codec: Codec,
    payload: &Bytes,
    bytes_max: usize,
    scratch: &mut Scratch,
) -> Result<Bytes, CodecError> {
    if codec == Codec::None {
        return Ok(payload.clone());
    }
    let result = decompress_into_window(codec, payload, bytes_max, scratch)
        .map(|()| Bytes::copy_from_slice(scratch.window.unread()));
    scratch.trim();
    result
}

/// Decompresses all of `payload` into the scratch window.
pub(super) fn decompress_into_window(
    codec: Codec,
    payload: &[u8],
    bytes_max: usize,
    scratch: &mut Scratch,
) -> Result<(), CodecError> {
    scratch.window.clear();
    let mut stream = Stream::open(codec, payload, bytes_max, &mut scratch.contexts)?;
    while stream.fill(&mut scratch.window)? {}
    Ok(())
}

/// Appends the compressed form of `payload` to `out`. `level` uses the scale of Kafka's
/// `compression.<codec>.level` and is clamped to the codec's range.
///
/// # Panics
/// Panics if the codec is not [available](Codec::is_available).
pub fn compress(codec: Codec, level: i32, payload: &[u8], out: &mut Vec<u8>, scratch: &mut Scratch) {
    match codec {
        Codec::None => out.extend_from_slice(payload),
        Codec::Gzip => gzip::compress(level, payload, out, &mut scratch.contexts.deflate),
        Codec::Snappy => snappy::compress(payload, out, &mut scratch.contexts.snappy),
        #[cfg(feature = "lz4")]
        Codec::Lz4 => lz4::compress(level, payload, out),
        #[cfg(feature = "zstd")]
        Codec::Zstd => zstd::compress(level, payload, out, &mut scratch.contexts.zstd_compress),
        #[cfg(not(all(feature = "lz4", feature = "zstd")))]
        absent => panic!("this build does not include the {} codec", absent.name()),
    }
}

/// Codec state that is reused across batches. Each context is created on first use.
#[derive(Default)]
pub(super) struct Contexts {
    inflate: Option<flate2::Decompress>,
    deflate: Option<gzip::Deflate>,
    snappy: Option<snap::raw::Encoder>,
    #[cfg(feature = "zstd")]
    zstd_decompress: Option<zstd::DecompressContext>,
    #[cfg(feature = "zstd")]
    zstd_compress: Option<zstd::CompressContext>,
}

impl Contexts {
    pub(super) fn trim(&mut self) {
        #[cfg(feature = "zstd")]
        zstd::trim(&mut self.zstd_decompress, &mut self.zstd_compress);
    }
}

/// A streaming decompressor for one payload, with a limit on its output.
pub(super) struct Stream<'a> {
    codec_reader: CodecReader<'a>,
    bytes_out: u64,
    bytes_max: usize,
}

enum CodecReader<'a> {
    Gzip(Box<gzip::Reader<'a>>),
    Snappy(snappy::Reader<'a>),
    #[cfg(feature = "lz4")]
    Lz4(Box<lz4::Reader<'a>>),
    #[cfg(feature = "zstd")]
    Zstd(zstd::Reader<'a>),
}

impl<'a> Stream<'a> {
    pub(super) fn open(
        codec: Codec,
        payload: &'a [u8],
        bytes_max: usize,
        contexts: &'a mut Contexts,
    ) -> Result<Self, CodecError> {
        let codec_reader = match codec {
            Codec::Gzip => CodecReader::Gzip(Box::new(gzip::Reader::new(payload, &mut contexts.inflate))),
            Codec::Snappy => CodecReader::Snappy(snappy::Reader::new(payload)?),
            #[cfg(feature = "lz4")]
            Codec::Lz4 => CodecReader::Lz4(Box::new(lz4::Reader::new(payload)?)),
            #[cfg(feature = "zstd")]
            Codec::Zstd => CodecReader::Zstd(zstd::Reader::new(payload, &mut contexts.zstd_decompress)?),
            Codec::None => unreachable!("callers read uncompressed payloads in place"),
            #[cfg(not(all(feature = "lz4", feature = "zstd")))]
            absent => return Err(CodecError::Unavailable(absent.name())),
        };
        Ok(Self { codec_reader, bytes_out: 0, bytes_max })
    }

    /// Appends the next decompressed chunk to `window`. Returns false at the end of a complete stream.
    pub(super) fn fill(&mut self, window: &mut Window) -> Result<bool, CodecError> {
        let remaining_bytes = self.bytes_max - self.bytes_out as usize;
        let filled = match &mut self.codec_reader {
            CodecReader::Gzip(reader) => reader.fill(window)?,
            CodecReader::Snappy(reader) => match reader.fill(window, remaining_bytes)? {
                snappy::FillOutcome::Bytes(filled) => filled,
                snappy::FillOutcome::LimitExceeded => {
                    return Err(CodecError::TooLarge { bytes_max: self.bytes_max });
                }
            },
            #[cfg(feature = "lz4")]
            CodecReader::Lz4(reader) => reader.fill(window)?,
            #[cfg(feature = "zstd")]
            CodecReader::Zstd(reader) => reader.fill(window)?,
        };
        if filled > remaining_bytes {
            return Err(CodecError::TooLarge { bytes_max: self.bytes_max });
        }
        self.bytes_out += filled as u64;
        Ok(filled > 0)
    }

    /// Returns the number of bytes decompressed so far.
    pub(super) fn bytes_out(&self) -> u64 {
        self.bytes_out
    }
}

#[cfg(test)]
mod tests;
