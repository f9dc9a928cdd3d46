//! Codec tests: round trips, compatibility with the C library's LZ4 frames, and truncated, corrupt and
//! malicious input.

use super::*;
use crate::records::scratch::RETAINED_BYTES_MAX;
use proptest::prelude::*;

const COMPRESSING_CODECS: [Codec; 4] = [Codec::Gzip, Codec::Snappy, Codec::Lz4, Codec::Zstd];

fn compressed(codec: Codec, level: i32, plain: &[u8], scratch: &mut Scratch) -> Bytes {
    let mut out = b"kept".to_vec();
    compress(codec, level, plain, &mut out, scratch);
    assert_eq!(&out[..4], b"kept", "`compress` should append to the buffer");
    Bytes::from(out).slice(4..)
}

/// Generates moderately compressible bytes: random words from a small set.
fn text(len: usize) -> Vec<u8> {
    let mut state = 1u32;
    let words = (0..).flat_map(|_| {
        state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        format!("word{} ", state >> 22).into_bytes()
    });
    words.take(len).collect()
}

#[test]
#[ignore = "slow"]
fn every_codec_and_level_round_trips() {
    let mut scratch = Scratch::new();
    let plain = text(300_000);
    for codec in COMPRESSING_CODECS {
        for level in [-1, 1, 3, 6, 9, 12, 17, 22, codec.level_default()] {
            let compressed = compressed(codec, level, &plain, &mut scratch);
            assert!(compressed.len() < plain.len() * 2 / 3, "{codec:?} {level}: {}", compressed.len());
            let decompressed = decompress(codec, &compressed, plain.len(), &mut scratch).unwrap();
            assert!(decompressed == plain, "{codec:?} {level}");
        }
    }
}

#[test]
fn an_empty_payload_round_trips() {
    let mut scratch = Scratch::new();
    for codec in COMPRESSING_CODECS {
        let compressed = compressed(codec, codec.level_default(), b"", &mut scratch);
        assert_eq!(decompress(codec, &compressed, 0, &mut scratch).unwrap(), "", "{codec:?}");
    }
}

#[test]
fn higher_levels_compress_better() {
    let mut scratch = Scratch::new();
    let plain = text(200_000);
    for (codec, low, high) in [(Codec::Gzip, 1, 9), (Codec::Lz4, 9, 12), (Codec::Zstd, 1, 19)] {
        let low_level_bytes = compressed(codec, low, &plain, &mut scratch).len();
        let high_level_bytes = compressed(codec, high, &plain, &mut scratch).len();
        assert!(high_level_bytes < low_level_bytes, "{codec:?}: {high_level_bytes} {low_level_bytes}");
    }
}

#[test]
fn output_at_the_limit_is_accepted_and_one_more_byte_is_rejected() {
    let mut scratch = Scratch::new();
    let plain = text(200_001);
    for codec in COMPRESSING_CODECS {
        let compressed = compressed(codec, codec.level_default(), &plain, &mut scratch);
        assert!(decompress(codec, &compressed, 200_001, &mut scratch).is_ok());
        let result = decompress(codec, &compressed, 200_000, &mut scratch);
        assert_eq!(result, Err(CodecError::TooLarge { bytes_max: 200_000 }), "{codec:?}");
        // A context that was abandoned mid-stream still works for the next batch.
        assert!(decompress(codec, &compressed, 200_001, &mut scratch).is_ok(), "{codec:?}");
    }
}

#[test]
fn a_stream_truncated_at_any_byte_is_an_error() {
    let mut scratch = Scratch::new();
    let plain = text(3_000);
    for codec in COMPRESSING_CODECS {
        let compressed = compressed(codec, codec.level_default(), &plain, &mut scratch);
        for end in 0..compressed.len() {
            let result = decompress(codec, &compressed.slice(..end), 10_000, &mut scratch);
            // Snappy's framing has no end mark, so a stream that is truncated at a block boundary is still
            // complete.
            let is_complete = codec == Codec::Snappy && end == 16;
            assert_eq!(result.is_err(), !is_complete, "{codec:?} {end}");
        }
    }
}

#[test]
fn trailing_bytes_after_the_stream_are_an_error() {
    let mut scratch = Scratch::new();
    for codec in COMPRESSING_CODECS {
        let mut longer = compressed(codec, codec.level_default(), b"payload", &mut scratch).to_vec();
        longer.push(7);
        let result = decompress(codec, &Bytes::from(longer), 1_000, &mut scratch);
        assert!(result.is_err(), "{codec:?}");
    }
}

#[test]
fn concatenated_streams_are_accepted_where_java_accepts_them() {
    let mut scratch = Scratch::new();
    for codec in [Codec::Gzip, Codec::Snappy, Codec::Zstd] {
        let one = compressed(codec, codec.level_default(), b"one,", &mut scratch);
        let two = compressed(codec, codec.level_default(), b"two", &mut scratch);
        let both = Bytes::from([one, two].concat());
        assert_eq!(decompress(codec, &both, 100, &mut scratch).unwrap(), "one,two", "{codec:?}");
    }
}

#[test]
fn raw_snappy_is_read() {
    let raw = snap::raw::Encoder::new().compress_vec(&text(70_000)).unwrap();
    let decompressed = decompress(Codec::Snappy, &Bytes::from(raw), 70_000, &mut Scratch::new()).unwrap();
    assert!(decompressed == text(70_000));
}

#[test]
fn a_snappy_block_that_declares_gigabytes_allocates_nothing() {
    let mut scratch = Scratch::new();
    // A declared length of 2^32 - 1, followed by a few bytes.
    let raw = Bytes::from_static(&[0xff, 0xff, 0xff, 0xff, 0x0f, 0, 0]);
    let result = decompress(Codec::Snappy, &raw, usize::MAX, &mut scratch);
    assert_eq!(result, Err(CodecError::Corrupt("snappy", "bad decompressed length")));
}

#[test]
fn every_byte_of_a_gzip_trailer_is_checked() {
    let mut scratch = Scratch::new();
    let member = compressed(Codec::Gzip, 6, b"payload", &mut scratch);
    for index in member.len() - 8..member.len() {
        let mut corrupted = member.to_vec();
        corrupted[index] ^= 1;
        let result = decompress(Codec::Gzip, &Bytes::from(corrupted), 100, &mut scratch);
        assert_eq!(result, Err(CodecError::Corrupt("gzip", "checksum mismatch")), "{index}");
    }
}

#[test]
fn gzip_members_may_carry_every_optional_field() {
    let mut scratch = Scratch::new();
    let plain = compressed(Codec::Gzip, 6, b"payload", &mut scratch);
    let mut member = vec![0x1f, 0x8b, 8, 0x1e, 0, 0, 0, 0, 0, 3, 2, 0, b'x', b'y'];
    member.extend_from_slice(b"name\0comment\0\x12\x34");
    member.extend_from_slice(&plain[10..]);
    assert_eq!(decompress(Codec::Gzip, &Bytes::from(member), 100, &mut scratch).unwrap(), "payload");
}

#[test]
fn lz4_frames_from_the_c_library_are_read_unless_their_blocks_are_linked() {
    use ::lz4::{BlockMode, BlockSize, ContentChecksum, EncoderBuilder};
    use std::io::Write;

    let plain = text(600_000);
    let frame = |size: BlockSize, mode: BlockMode, block_checksum, content_bytes: u64| {
        let mut encoder = EncoderBuilder::new()
            .block_size(size)
            .block_mode(mode)
            .block_checksum(block_checksum)
            .checksum(ContentChecksum::ChecksumEnabled)
            .content_size(content_bytes)
            .build(Vec::new())
            .unwrap();
        encoder.write_all(&plain).unwrap();
        let (frame, result) = encoder.finish();
        result.unwrap();
        Bytes::from(frame)
    };

    let mut scratch = Scratch::new();
    for size in [BlockSize::Max64KB, BlockSize::Max256KB, BlockSize::Max1MB, BlockSize::Max4MB] {
        use ::lz4::liblz4::BlockChecksum::{BlockChecksumEnabled, NoBlockChecksum};
        for (checksum, content) in [(NoBlockChecksum, 0), (BlockChecksumEnabled, plain.len() as u64)] {
            let frame = frame(size.clone(), BlockMode::Independent, checksum, content);
            let decompressed = decompress(Codec::Lz4, &frame, plain.len(), &mut scratch).unwrap();
            assert!(decompressed == plain);

            let mut corrupted = frame.to_vec();
            *corrupted.last_mut().unwrap() ^= 1;
            let result = decompress(Codec::Lz4, &Bytes::from(corrupted), plain.len(), &mut scratch);
            assert_eq!(result, Err(CodecError::Corrupt("lz4", "content checksum mismatch")));
        }
    }

    let linked =
        frame(BlockSize::Max64KB, BlockMode::Linked, ::lz4::liblz4::BlockChecksum::NoBlockChecksum, 0);
    assert!(decompress(Codec::Lz4, &linked, plain.len(), &mut scratch).is_err());
}

#[test]
fn the_c_library_reads_our_lz4_frames() {
    use std::io::Read;
    for len in [1, 100, 65_536, 65_537, 300_000] {
        let plain = text(len);
        let frame = compressed(Codec::Lz4, 9, &plain, &mut Scratch::new());
        let mut decompressed = Vec::new();
        ::lz4::Decoder::new(&frame[..]).unwrap().read_to_end(&mut decompressed).unwrap();
        assert!(decompressed == plain, "{len}");
    }
}

#[test]
#[ignore = "slow"]
fn decompression_bombs_stop_at_the_limit_with_constant_memory() {
    let mut scratch = Scratch::new();
    let zeros = vec![0u8; 64 << 20];
    for codec in COMPRESSING_CODECS {
        let bomb = compressed(codec, codec.level_default(), &zeros, &mut scratch);
        let limit = 1 << 20;
        let mut window_bytes_max = 0;
        let mut stream = Stream::open(codec, &bomb, limit, &mut scratch.contexts).unwrap();
        let mut window = Window::default();
        let error = loop {
            match stream.fill(&mut window) {
                Ok(true) => window.consume(window.unread().len()),
                Ok(false) => panic!("{codec:?}: the stream ended without exceeding the limit"),
                Err(error) => break error,
            }
            window_bytes_max = window_bytes_max.max(window.space(0).len());
        };
        assert_eq!(error, CodecError::TooLarge { bytes_max: limit }, "{codec:?}");
        assert!(window_bytes_max <= 256 << 10, "{codec:?}: {window_bytes_max}");
        assert!(decompressed_bytes_hint(codec, &bomb) >= 64 << 20, "{codec:?}");
    }
}

#[test]
fn large_buffers_and_contexts_are_released() {
    let mut scratch = Scratch::new();
    let zeros = vec![0u8; 8 << 20];
    for codec in COMPRESSING_CODECS {
        let compressed = compressed(codec, 22, &zeros, &mut scratch);
        decompress(codec, &compressed, zeros.len(), &mut scratch).unwrap();
        assert!(scratch.window.space(0).len() <= RETAINED_BYTES_MAX);
    }
    scratch.trim();
    assert!(scratch.contexts.zstd_compress.is_none(), "level 22 takes hundreds of megabytes");
}

proptest! {
    #[test]
    #[ignore = "slow"]
    fn hints_are_never_below_the_decompressed_size(plain in proptest::collection::vec(0u8..4, 0..100_000), codec in 1u8..5) {
        let codec = Codec::from_id(codec).unwrap();
        let mut scratch = Scratch::new();
        let compressed = compressed(codec, codec.level_default(), &plain, &mut scratch);
        prop_assert!(decompressed_bytes_hint(codec, &compressed) >= plain.len() as u64);
        prop_assert_eq!(decompress(codec, &compressed, plain.len(), &mut scratch).unwrap(), plain);
    }

    #[test]
    fn any_bytes_decompress_or_fail(
        mut bytes in proptest::collection::vec(any::<u8>(), 0..300),
        start in 0usize..4,
        codec in 1u8..5,
    ) {
        let codec = Codec::from_id(codec).unwrap();
        let mut scratch = Scratch::new();
        // Most cases start with a prefix of a valid stream.
        let real = compressed(codec, codec.level_default(), &text(200), &mut scratch);
        let prefix_len = (real.len() * start / 4).min(bytes.len());
        bytes[..prefix_len].copy_from_slice(&real[..prefix_len]);
        let bytes = Bytes::from(bytes);
        let _ = decompressed_bytes_hint(codec, &bytes);
        if let Ok(plain) = decompress(codec, &bytes, 5_000, &mut scratch) {
            prop_assert!(plain.len() <= 5_000);
        }
    }
}
