//! A segment's manifest, a JSON document that locates the indexes and the chunks within the other two objects.
//!
//! Klamm stores segments unchanged. Kafka's plugin can also compress each chunk with zstd, which Klamm reads, or encrypt
//! it, which Klamm rejects. Only Klamm adds checksums of the indexes, and its releases up to e8b06434 do not.

mod document;

use std::ops::Range;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::{Buf, Bytes};
use klamm_protocol::ids::{NodeId, Uuid};
use klamm_protocol::records::{Codec, Scratch, crc32c, decompress};
use klamm_protocol::time::WallMs;
use serde_json::{Map, Value, json};

use crate::segment::{PartitionId, RemoteSegment, SegmentState, checked_offsets};
use document::{Document, IndexLocations};

/// The size limit of a manifest. That of a compressed segment with 100,000 chunks fits.
pub const MANIFEST_BYTES_MAX: u64 = 1 << 20;
/// The size limit of a compressed chunk or an index, because each is read as a whole.
pub const CHUNK_BYTES_MAX: u32 = 128 << 20;
/// The unit in which an uncompressed segment is read and cached. It equals a consumer's default fetch size for one
/// partition, so that a consumer of many partitions does not load data that is evicted before its next fetch.
const BLOCK_BYTES: u32 = 1 << 20;
const INDEX_NAMES: [&str; 5] = ["offset", "timestamp", "producerSnapshot", "leaderEpoch", "transaction"];

/// The parts of the `.indexes` object, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum IndexKind {
    /// The offset index.
    Offset,
    /// The time index.
    Timestamp,
    /// The producer state at the end of the segment.
    ProducerSnapshot,
    /// The log's leader epochs up to the end of the segment.
    LeaderEpoch,
    /// The aborted transactions.
    Transaction,
}

/// A parsed manifest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Manifest {
    /// Whether the segment is known to have records of transactions. Kafka and releases up to 0.3.0 do not note that.
    pub has_transactions: bool,
    segment_bytes: u32,
    block_bytes: u32,
    /// Where each compressed chunk ends in the object, or `None` if the segment is not compressed.
    chunk_ends: Option<Vec<u64>>,
    indexes: [Range<u64>; 5],
    checksums: Option<[u32; 5]>,
}

/// A part of a segment that is read with one request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Block {
    /// The byte range in the original segment.
    pub original: Range<u32>,
    /// The byte range in the `.log` object.
    pub stored: Range<u64>,
    /// Whether the stored bytes need [`Block::decompress`].
    pub is_compressed: bool,
}

/// The reason why a manifest cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ManifestError {
    /// The manifest is not JSON.
    #[error("it is not valid JSON: {0}")]
    Json(#[from] serde_json::Error),
    /// The plugin has encrypted the segment.
    #[error("the segment is encrypted by the storage plugin, which Klamm does not support")]
    Encrypted,
    /// A field is missing, or has a value that is impossible for this segment.
    #[error("its field {0} is missing or has an unexpected value")]
    Field(&'static str),
}

/// An index differs from the one that was stored.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("its {} index does not match the checksum in its manifest", INDEX_NAMES[*.0 as usize])]
pub struct CorruptIndex(pub IndexKind);

impl Manifest {
    /// Returns the manifest of an unchanged copy of `segment`. `index_contents` is in the order of [`IndexKind`].
    #[must_use]
    pub fn encode(
        partition: &PartitionId,
        segment: &RemoteSegment,
        broker: NodeId,
        chunk_bytes: u32,
        index_contents: [&[u8]; 5],
        has_transactions: bool,
    ) -> Bytes {
        let mut indexes = Map::new();
        let mut position = 0;
        for (name, size) in INDEX_NAMES.into_iter().zip(index_contents.map(<[u8]>::len)) {
            let is_absent = name == "transaction" && size == 0;
            let location = if is_absent { Value::Null } else { json!({"position": position, "size": size}) };
            indexes.insert(name.to_owned(), location);
            position += size;
        }

        let epochs = Map::from_iter(
            segment.epochs.iter().map(|entry| (entry.epoch.to_string(), entry.start.0.into())),
        );
        let manifest = json!({
            "version": "1",
            "chunkIndex": {
                "type": "fixed",
                "originalChunkSize": chunk_bytes,
                "originalFileSize": segment.size_bytes,
                "transformedChunkSize": chunk_bytes,
                "finalTransformedChunkSize": segment.size_bytes.checked_sub(1).map_or(0, |last| last % chunk_bytes + 1),
            },
            "segmentIndexes": indexes,
            "compression": false,
            "remoteLogSegmentMetadata": {
                "remoteLogSegmentId": {
                    "topicIdPartition": {
                        "topicId": partition.topic_id.to_string(),
                        "topicPartition": {"topic": &*partition.topic, "partition": partition.index.0},
                    },
                    "id": segment.id.to_string(),
                },
                "startOffset": segment.offsets.start.0,
                "endOffset": segment.offsets.end.0 - 1,
                "maxTimestampMs": segment.max_timestamp_ms,
                "brokerId": broker.0,
                "eventTimestampMs": segment.started_at.0,
                "segmentLeaderEpochs": epochs,
                "txnIdxEmpty": !segment.may_have_aborts,
                "klammIndexChecksums": index_contents.map(crc32c),
                "klammHasTransactions": has_transactions,
            },
        });
        manifest.to_string().into()
    }

    /// Parses the manifest of a segment whose size is `segment_bytes` according to the metadata topic.
    pub fn parse(bytes: &[u8], segment_bytes: u32) -> Result<Self, ManifestError> {
        Self::from_document(&Document::parse(bytes)?, segment_bytes)
    }

    /// Parses a manifest without the metadata topic, and also returns the segment that it describes.
    pub fn parse_alone(bytes: &[u8]) -> Result<(Self, RemoteSegment), ManifestError> {
        let document = Document::parse(bytes)?;
        let mut segment =
            described_segment(&document).ok_or(ManifestError::Field("remoteLogSegmentMetadata"))?;
        let manifest = Self::from_document(&document, segment.size_bytes)?;
        // Readers must not skip a transaction index that has been lost.
        segment.may_have_aborts |= !manifest.is_index_intact(IndexKind::Transaction, &[]);
        Ok((manifest, segment))
    }

    fn from_document(document: &Document, segment_bytes: u32) -> Result<Self, ManifestError> {
        let chunks = &document.chunk_index;
        if document.version != "1" {
            return Err(ManifestError::Field("version"));
        }
        if document.encryption.is_some() {
            return Err(ManifestError::Encrypted);
        }
        if chunks.original_file_size != Some(segment_bytes) {
            return Err(ManifestError::Field("originalFileSize"));
        }

        let indexes = document.segment_indexes.as_ref().and_then(index_ranges);
        let indexes = indexes.ok_or(ManifestError::Field("segmentIndexes"))?;
        let metadata = document.remote_log_segment_metadata.as_ref();
        let checksums = metadata.and_then(|metadata| metadata.klamm_index_checksums);
        let has_transactions = metadata.is_some_and(|metadata| metadata.klamm_has_transactions);
        if !document.compression.ok_or(ManifestError::Field("compression"))? {
            return Ok(Self {
                has_transactions,
                segment_bytes,
                block_bytes: BLOCK_BYTES,
                chunk_ends: None,
                indexes,
                checksums,
            });
        }

        let block_bytes = chunks.original_chunk_size.filter(|bytes| (1..=CHUNK_BYTES_MAX).contains(bytes));
        let block_bytes = block_bytes.ok_or(ManifestError::Field("originalChunkSize"))?;
        let count = segment_bytes.div_ceil(block_bytes);
        let chunk_ends = chunks.transformed_chunks.as_ref().and_then(|encoded| chunk_ends(encoded, count));
        let chunk_ends = chunk_ends.ok_or(ManifestError::Field("transformedChunks"))?;
        Ok(Self {
            has_transactions,
            segment_bytes,
            block_bytes,
            chunk_ends: Some(chunk_ends),
            indexes,
            checksums,
        })
    }

    /// Returns the byte range of an index in the `.indexes` object. It is empty if the segment has no such index.
    #[must_use]
    pub fn index(&self, kind: IndexKind) -> Range<u64> {
        self.indexes[kind as usize].clone()
    }

    /// Returns whether `index` matches its checksum, or the manifest has none. An absent index must be passed as empty.
    #[must_use]
    pub fn is_index_intact(&self, kind: IndexKind, index: &[u8]) -> bool {
        self.checksums.is_none_or(|checksums| checksums[kind as usize] == crc32c(index))
    }

    /// Returns the byte range of the producer snapshot, the leader epochs and the transaction index, if they have
    /// checksums. They end the `.indexes` object. The other two indexes are larger, and readers can do without them.
    #[must_use]
    pub fn essential_indexes(&self) -> Option<Range<u64>> {
        self.checksums.map(|_| self.index(IndexKind::ProducerSnapshot).start..self.indexes_bytes())
    }

    /// Checks the bytes in the range that [`Self::essential_indexes`] has returned.
    pub fn check_essential_indexes(&self, mut bytes: &[u8]) -> Result<(), CorruptIndex> {
        for kind in [IndexKind::ProducerSnapshot, IndexKind::LeaderEpoch, IndexKind::Transaction] {
            let range = self.index(kind);
            let index = bytes.split_off(..(range.end - range.start) as usize);
            if !index.is_some_and(|index| self.is_index_intact(kind, index)) {
                return Err(CorruptIndex(kind));
            }
        }
        Ok(())
    }

    /// Returns the block that contains this position of the original segment, or `None` at its end.
    #[must_use]
    pub fn block_at(&self, position: u32) -> Option<Block> {
        if position >= self.segment_bytes {
            return None;
        }
        let start = position - position % self.block_bytes;
        let end = start.saturating_add(self.block_bytes).min(self.segment_bytes);
        let number = (position / self.block_bytes) as usize;
        let stored = match &self.chunk_ends {
            Some(ends) => ends[..number].last().copied().unwrap_or(0)..ends[number],
            None => start.into()..end.into(),
        };
        Some(Block { original: start..end, stored, is_compressed: self.chunk_ends.is_some() })
    }

    /// Returns the size of the `.log` object.
    #[must_use]
    pub fn log_bytes(&self) -> u64 {
        self.block_at(self.segment_bytes.saturating_sub(1)).map_or(0, |block| block.stored.end)
    }

    /// Returns the size of the `.indexes` object.
    #[must_use]
    pub fn indexes_bytes(&self) -> u64 {
        self.indexes.iter().map(|range| range.end).max().unwrap_or(0)
    }
}

impl Block {
    /// Returns the original bytes of a compressed block, or `None` if it is corrupt.
    #[must_use]
    pub fn decompress(&self, stored: &Bytes) -> Option<Bytes> {
        let original = decompress(Codec::Zstd, stored, self.original.len(), &mut Scratch::new()).ok()?;
        (original.len() == self.original.len()).then_some(original)
    }
}

fn described_segment(document: &Document) -> Option<RemoteSegment> {
    let metadata = document.remote_log_segment_metadata.as_ref()?;
    let epochs = metadata.segment_leader_epochs.iter().map(|(epoch, start)| (*epoch, *start));
    let (offsets, epochs) = checked_offsets(metadata.start_offset, metadata.end_offset, epochs).ok()?;

    Some(RemoteSegment {
        id: Uuid::parse(&metadata.remote_log_segment_id.id).ok()?,
        offsets,
        max_timestamp_ms: metadata.max_timestamp_ms,
        started_at: WallMs(metadata.event_timestamp_ms),
        epochs,
        size_bytes: document.chunk_index.original_file_size.filter(|size| i32::try_from(*size).is_ok())?,
        may_have_aborts: document
            .segment_indexes
            .as_ref()
            .is_some_and(|indexes| indexes.transaction.is_some()),
        state: SegmentState::CopyStarted,
        custom_metadata: Box::default(),
    })
}

/// The indexes must follow each other without gaps, which reveals most changes to their numbers.
fn index_ranges(locations: &IndexLocations) -> Option<[Range<u64>; 5]> {
    let mut ranges: [Range<u64>; 5] = Default::default();
    let mut position = 0_u64;
    for (location, range) in locations.in_order().zip(&mut ranges) {
        if location.position != position || location.size > CHUNK_BYTES_MAX {
            return None;
        }
        *range = position..position + u64::from(location.size);
        position = range.end;
    }
    Some(ranges)
}

/// Decodes the sizes of `count` compressed chunks. Within base64 and zstd, the format is: the count, a base, a width in
/// bytes, every size but the last as its difference from the base, and the last size. One chunk has no base or width.
fn chunk_ends(encoded: &str, count: u32) -> Option<Vec<u64>> {
    let compressed = BASE64_STANDARD.decode(encoded).ok()?.into();
    let mut bytes =
        decompress(Codec::Zstd, &compressed, MANIFEST_BYTES_MAX as usize, &mut Scratch::new()).ok()?;
    if bytes.try_get_u32().ok()? != count {
        return None;
    }

    let mut sizes = Vec::new();
    if count > 1 {
        let base = u64::from(bytes.try_get_u32().ok()?);
        let width = bytes.try_get_u8().ok().filter(|width| (1..=4).contains(width))?;
        for _ in 1..count {
            sizes.push(base + bytes.try_get_uint(width.into()).ok()?);
        }
    }
    if count > 0 {
        sizes.push(bytes.try_get_u32().ok()?.into());
    }

    let mut end = 0;
    let mut ends = Vec::with_capacity(sizes.len());
    for size in sizes {
        if !(1..=CHUNK_BYTES_MAX.into()).contains(&size) {
            return None;
        }
        end += size;
        ends.push(end);
    }
    Some(ends)
}
