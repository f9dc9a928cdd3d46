//! Finds one partition's segments in the store, and chooses one history among them.
//!
//! Copies overlap, and can diverge. The segment with the highest epoch and offset, the *tip*, decides: it stores the epochs of the whole
//! log up to its end, and only the records that agree with them count.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use klamm_log::LeaderEpochs;
use klamm_log::tiered::RemoteState;
use klamm_objects::StoreError;
use klamm_protocol::ids::{Offset, Uuid};
use klamm_protocol::time::WallMs;
use klamm_tiering::documents::PartitionNote;
use klamm_tiering::{
    EpochEntry, Folder, IndexKind, Lineage, MANIFEST_BYTES_MAX, Manifest, ManifestError, PartitionCatalog,
    PartitionId, RemoteSegment, SegmentState, parse_key,
};
use klamm_util::sort::SharedSort;

use crate::store::{Archive, READS_MAX};

/// The tip is among this many segments with the highest offsets, or among this many that were written last.
const TIP_CANDIDATES: usize = 16;
const ATTEMPTS_MAX: u32 = 4;

/// The listing of a partition's folder, and of those that it has inherited.
pub struct Survey {
    /// The partition's note.
    pub note: PartitionNote,
    /// The reason why a segment that has been read cannot be used, by its key without the suffix.
    pub unusable: BTreeMap<String, String>,
    /// The object and the problem of each segment in which [`Self::complete`] has found a corrupt index. Such a segment
    /// stays in the history, because its records would otherwise be dropped and their offsets used again.
    pub damaged: BTreeMap<Uuid, String>,
    /// Whether a segment that has been read is known to have records of transactions.
    pub has_transactions: bool,
    archive: Archive,
    partition: PartitionId,
    is_foreign: bool,
    entries: Vec<Entry>,
}

/// The last segment of a partition.
pub struct Tip {
    /// The segment.
    pub segment: RemoteSegment,
    /// The state of the log at its end.
    pub state: RemoteState,
}

/// A segment whose manifest is listed.
#[derive(Clone)]
struct Entry {
    origin: PartitionId,
    stem: String,
    id: Uuid,
    base: Offset,
    modified_at: WallMs,
    log_bytes: Option<u64>,
    indexes_bytes: Option<u64>,
}

struct Found {
    entry: Entry,
    manifest: Manifest,
    segment: RemoteSegment,
}

/// The reason why a listed segment cannot be used.
#[derive(Debug, thiserror::Error)]
enum Unusable {
    #[error("it has just been deleted")]
    Deleted,
    #[error("its manifest is unusable: {0}")]
    Manifest(ManifestError),
    #[error("its manifest describes another segment")]
    OtherSegment,
    #[error("its .log or .indexes object is missing or has the wrong size")]
    Incomplete,
    #[error("its leader epochs or its producer snapshot are corrupt")]
    CorruptState,
}

/// Converts a log's epochs for a [`Lineage`].
#[must_use]
pub fn epoch_entries(epochs: &LeaderEpochs) -> Vec<EpochEntry> {
    epochs
        .entries()
        .iter()
        .map(|entry| EpochEntry { epoch: entry.leader_epoch, start: entry.start_offset })
        .collect()
}

impl Archive {
    /// Lists a partition's segments. `is_foreign` marks all of them as [foreign](RemoteSegment::is_foreign), and not only the
    /// inherited ones.
    pub async fn survey(
        &self,
        partition: &PartitionId,
        inherited: BTreeSet<Folder>,
        is_foreign: bool,
    ) -> Result<Survey, StoreError> {
        let mut note: PartitionNote =
            self.read(&PartitionNote::key(partition.topic_id, partition.index)).await?.unwrap_or_default();
        note.inherited.extend(inherited);

        let mut entries = Vec::new();
        for folder in note.inherited.iter().chain([&partition.folder()]) {
            let start = format!("{folder}/{}/", partition.index);
            let objects = self.list(&start).await?;
            let size_of = |key: String| {
                Some(objects[objects.binary_search_by(|object| object.key.cmp(&key)).ok()?].size_bytes)
            };
            entries.extend(objects.iter().filter_map(|object| {
                let stem = object.key.strip_suffix(".rsm-manifest")?;
                Some(Entry {
                    origin: folder.partition(partition.index),
                    stem: stem.to_owned(),
                    id: parse_key(&object.key)?.1,
                    base: Offset(stem.strip_prefix(&start)?.split('-').next()?.parse().ok()?),
                    modified_at: object.modified_at,
                    log_bytes: size_of(format!("{stem}.log")),
                    indexes_bytes: size_of(format!("{stem}.indexes")),
                })
            }));
        }

        entries.shared_sort_by_key(|entry| entry.base);
        Ok(Survey {
            note,
            unusable: BTreeMap::new(),
            damaged: BTreeMap::new(),
            has_transactions: false,
            archive: self.clone(),
            partition: partition.clone(),
            is_foreign,
            entries,
        })
    }
}

impl Survey {
    /// Returns the ID and the base offset of each listed segment, in the order of the offsets.
    pub fn listed(&self) -> impl Iterator<Item = (Uuid, Offset)> {
        self.entries.iter().map(|entry| (entry.id, entry.base))
    }

    /// Returns the last usable segment that has records above the noted start offset. This usually reads only a few manifests.
    pub async fn tip(&mut self) -> Result<Option<Tip>, StoreError> {
        let own_id = self.partition.topic_id;
        let mut remaining = self.entries.clone();
        while !remaining.is_empty() {
            // A topic that this one was restored from may have continued since.
            remaining.shared_sort_by_key(|entry| (entry.origin.topic_id == own_id, entry.base));
            let mut candidates = remaining.split_off(remaining.len().saturating_sub(TIP_CANDIDATES));
            remaining.shared_sort_by_key(|entry| entry.modified_at);
            candidates.extend(remaining.split_off(remaining.len().saturating_sub(TIP_CANDIDATES)));

            let mut found = self.read_all(candidates).await?;
            found.shared_sort_by_key(|Found { entry, segment, .. }| {
                Reverse((entry.origin.topic_id == own_id, segment.last_epoch(), segment.offsets.end))
            });

            for candidate in found {
                if candidate.segment.last_epoch().0 > self.note.leader_epoch
                    && candidate.segment.offsets.end.0 <= self.note.start
                {
                    // The note is about a history that an unclean election has discarded.
                    self.note.start = 0;
                }
                if candidate.segment.offsets.end.0 <= self.note.start {
                    return Ok(None);
                }

                if let Some(state) = self.read_state(&candidate).await? {
                    self.has_transactions |= state.has_transactions();
                    return Ok(Some(Tip { segment: candidate.segment, state }));
                }
                self.unusable.insert(candidate.entry.stem, Unusable::CorruptState.to_string());
            }
        }
        Ok(None)
    }

    /// Returns `known` together with the usable segments that it lacks.
    pub async fn complete(&mut self, known: &PartitionCatalog) -> Result<Arc<PartitionCatalog>, StoreError> {
        let mut unknown = self.entries.clone();
        unknown.retain(|entry| matches!(known.state(entry.id), None | Some(SegmentState::CopyStarted)));
        let found = self.read_all(unknown).await?;

        let checks = Vec::from_iter(found.iter().map(|found| self.find_corrupt_index(found)));
        let damaged: Vec<_> = stream::iter(checks).buffered(READS_MAX).try_collect().await?;
        self.damaged.extend(damaged.into_iter().flatten());
        Ok(known.with_finished(found.into_iter().map(|found| found.segment).collect()))
    }

    /// Returns the log that ends with `tip`. It starts at the first record that is in the store and has not been deleted.
    pub async fn history(&mut self, tip: &Tip, known: &PartitionCatalog) -> Result<Lineage, StoreError> {
        let end = tip.segment.offsets.end;
        let mut history = Lineage {
            catalog: self.complete(known).await?,
            epochs: epoch_entries(tip.state.epochs()),
            log_start: self.entries[0].base,
            local_start: end,
            log_end: end,
            distrusted: self.damaged.keys().copied().collect(),
        };
        let first = history.extents(history.noted_start(&self.note)..end).next();
        history.log_start = first.map_or(end, |extent| extent.offsets.start);
        Ok(history)
    }

    async fn read_all(&mut self, entries: Vec<Entry>) -> Result<Vec<Found>, StoreError> {
        let reads = Vec::from_iter(entries.iter().map(|entry| self.read(entry)));
        let results: Vec<_> = stream::iter(reads).buffered(READS_MAX).try_collect().await?;

        let mut found = Vec::new();
        for (entry, result) in entries.into_iter().zip(results) {
            match result {
                Ok((manifest, segment)) => {
                    self.has_transactions |=
                        manifest.has_transactions || !manifest.index(IndexKind::Transaction).is_empty();
                    found.push(Found { entry, manifest, segment });
                }
                Err(reason) => {
                    self.unusable.insert(entry.stem, reason.to_string());
                }
            }
        }
        Ok(found)
    }

    async fn read(&self, entry: &Entry) -> Result<Result<(Manifest, RemoteSegment), Unusable>, StoreError> {
        let key = format!("{}{}.rsm-manifest", self.archive.prefix, entry.stem);
        let bytes = match self.get(&key, 0..MANIFEST_BYTES_MAX).await {
            Err(StoreError::Missing) => return Ok(Err(Unusable::Deleted)),
            bytes => bytes?,
        };
        let (manifest, mut segment) = match Manifest::parse_alone(&bytes) {
            Ok(parsed) => parsed,
            Err(error) => return Ok(Err(Unusable::Manifest(error))),
        };

        if (segment.id, segment.offsets.start) != (entry.id, entry.base) {
            return Ok(Err(Unusable::OtherSegment));
        }
        if entry.log_bytes != Some(manifest.log_bytes())
            || entry.indexes_bytes != Some(manifest.indexes_bytes())
        {
            return Ok(Err(Unusable::Incomplete));
        }
        if self.is_foreign || entry.origin != self.partition {
            segment.mark_foreign(&entry.origin);
        }
        Ok(Ok((manifest, segment)))
    }

    async fn find_corrupt_index(
        &self,
        Found { entry, manifest, .. }: &Found,
    ) -> Result<Option<(Uuid, String)>, StoreError> {
        let Some(range) = manifest.essential_indexes() else { return Ok(None) };
        let key = format!("{}{}.indexes", self.archive.prefix, entry.stem);
        let indexes = match self.get(&key, range).await {
            // Retention has just deleted the segment.
            Err(StoreError::Missing) => return Ok(None),
            indexes => indexes?,
        };
        let error = manifest.check_essential_indexes(&indexes).err();
        Ok(error.map(|error| (entry.id, format!("{key} is damaged: {error}"))))
    }

    /// One failure would otherwise repeat the reads of a whole archive.
    async fn get(&self, key: &str, range: Range<u64>) -> Result<Bytes, StoreError> {
        for _ in 1..ATTEMPTS_MAX {
            match self.archive.store.get(key, range.clone()).await {
                Err(StoreError::Failed(_)) => {}
                result => return result,
            }
        }
        self.archive.store.get(key, range).await
    }

    async fn read_state(
        &self,
        Found { entry, manifest, segment }: &Found,
    ) -> Result<Option<RemoteState>, StoreError> {
        let [epochs, producers] =
            [IndexKind::LeaderEpoch, IndexKind::ProducerSnapshot].map(|kind| manifest.index(kind));
        if epochs.is_empty() || producers.is_empty() {
            return Ok(None);
        }

        let key = format!("{}{}.indexes", self.archive.prefix, entry.stem);
        let epochs = self.get(&key, epochs).await?;
        let producers = self.get(&key, producers).await?;
        if !manifest.is_index_intact(IndexKind::LeaderEpoch, &epochs)
            || !manifest.is_index_intact(IndexKind::ProducerSnapshot, &producers)
        {
            return Ok(None);
        }

        let state = RemoteState::parse(segment.offsets.end, &epochs, producers);
        Ok(state.filter(|state| {
            state.epochs().latest().is_some_and(|last| last.leader_epoch == segment.last_epoch())
        }))
    }
}
