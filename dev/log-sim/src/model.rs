//! The test oracle, which models a log as a list of batches, a log start offset and a durable offset.
//!
//! After a power cut, recovery may find one of a few branches: the current log, or a version with an end that
//! was truncated or failed to write and has not been superseded by a flush. Recovery must find one branch or
//! a prefix of it. It must never find less than what was reported as durable, nor a mixture of branches. A
//! compacted log may also have a hole after the durable offset ([`compacted`]).

use std::collections::BTreeMap;

use klamm_protocol::records::{BATCH_HEADER_BYTES, BatchHeader, RecordIter};

use crate::compacted::{self, AllowedGaps};

/// A batch as it is stored in the log.
#[derive(Clone, PartialEq, Eq)]
pub struct Batch {
    /// The parsed header.
    pub header: BatchHeader,
    /// The whole batch, including the header.
    pub bytes: Vec<u8>,
}

impl Batch {
    /// Parses a batch with magic 2.
    ///
    /// # Errors
    /// Fails if the bytes are not a batch or their CRC is wrong.
    pub fn read(bytes: &[u8]) -> Result<Self, String> {
        let header = BatchHeader::parse(bytes).map_err(|error| error.to_string())?;
        let bytes = bytes.get(..header.batch_bytes as usize).ok_or("the batch is incomplete")?;
        if !klamm_protocol::records::check_crc(bytes) {
            return Err(format!("the batch at {} is served with a wrong CRC", header.base_offset));
        }
        Ok(Self { header, bytes: bytes.to_vec() })
    }

    /// Returns the batch as it is stored when appended at `base_offset` in `leader_epoch`.
    #[must_use]
    pub fn appended_at(bytes: &[u8], base_offset: i64, leader_epoch: i32) -> Self {
        let mut header = BatchHeader::parse(bytes).expect("the simulator builds valid batches");
        header.base_offset.0 = base_offset;
        header.leader_epoch.0 = leader_epoch;
        let mut bytes = bytes.to_vec();
        header.write_to(bytes.first_chunk_mut().expect("a batch has a header"));
        Self { header, bytes }
    }

    /// The offset of the first record.
    #[must_use]
    pub fn base(&self) -> i64 {
        self.header.base_offset.0
    }

    /// The offset after the last record.
    #[must_use]
    pub fn next_offset(&self) -> i64 {
        self.header.next_offset().0
    }

    fn timestamps(&self) -> impl Iterator<Item = (i64, i64)> {
        let records = RecordIter::new(&self.header, &self.bytes[BATCH_HEADER_BYTES..]);
        records
            .map(|record| record.expect("the simulator builds valid batches"))
            .map(|record| (record.offset.0, record.timestamp))
    }
}

impl std::fmt::Debug for Batch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let header = &self.header;
        write!(f, "{}..{} e{} crc {:08x}", self.base(), self.next_offset(), header.leader_epoch, header.crc)
    }
}

/// The contents of a log, either read from the real log or maintained by the model.
#[derive(Clone, Debug, Default)]
pub struct Contents {
    /// The batches in order. Those below the log start offset may reappear until that offset is checkpointed.
    pub batches: Vec<Batch>,
    /// The first readable offset.
    pub log_start: i64,
    /// The log end offset.
    pub end: i64,
}

/// A producer's epoch, and the (first sequence, last sequence, base offset) of its last five batches.
pub type Producer = (i16, Vec<(i32, i32, i64)>);

impl Contents {
    /// Appends a batch.
    pub fn append(&mut self, batch: Batch) {
        assert_eq!(batch.base(), self.end, "the model's batches must be contiguous");
        self.end = batch.next_offset();
        self.batches.push(batch);
    }

    /// Truncates at `offset`, or at the start of the batch that contains it.
    pub fn truncate(&mut self, offset: i64) {
        let kept = self.batches.partition_point(|batch| batch.next_offset() <= offset);
        // There may be a hole before that batch, in which case the log ends inside the hole.
        let end = self.batches.get(kept).map_or(offset, |batch| batch.base().min(offset));
        self.end = end.min(self.end).max(self.log_start);
        self.batches.truncate(kept);
    }

    /// The batches that hold readable records.
    pub fn readable(&self) -> impl Iterator<Item = &Batch> {
        self.batches.iter().filter(|batch| batch.next_offset() > self.log_start)
    }

    /// Returns each producer's epoch and last batches.
    #[must_use]
    pub fn producers(&self) -> BTreeMap<i64, Producer> {
        let mut producers: BTreeMap<i64, Producer> = BTreeMap::new();
        let with_sequence =
            |batch: &&Batch| batch.header.has_producer_id() && !batch.header.attributes.is_control();
        for batch in self.batches.iter().filter(with_sequence) {
            let header = &batch.header;
            let (_, last) = producers
                .entry(header.producer_id.0)
                .or_insert_with(|| (header.producer_epoch.0, Vec::new()));
            last.push((header.base_sequence, header.last_sequence(), batch.base()));
            if last.len() > 5 {
                last.remove(0);
            }
        }
        producers
    }

    /// Returns the (producer id, first offset, marker offset) of each aborted transaction.
    #[must_use]
    pub fn aborted(&self) -> Vec<(i64, i64, i64)> {
        let mut open: BTreeMap<i64, i64> = BTreeMap::new();
        let mut aborted = Vec::new();
        for batch in self.batches.iter().filter(|batch| batch.header.attributes.is_transactional()) {
            let id = batch.header.producer_id.0;
            if !batch.header.attributes.is_control() {
                open.entry(id).or_insert(batch.base());
            } else if let Some(first) = open.remove(&id)
                && is_abort(batch)
            {
                aborted.push((id, first, batch.base()));
            }
        }
        aborted
    }

    /// Returns the first offset of the oldest open transaction.
    #[must_use]
    pub fn first_unstable(&self) -> Option<i64> {
        let mut open: BTreeMap<i64, i64> = BTreeMap::new();
        for batch in self.batches.iter().filter(|batch| batch.header.attributes.is_transactional()) {
            let id = batch.header.producer_id.0;
            if batch.header.attributes.is_control() {
                open.remove(&id);
            } else {
                open.entry(id).or_insert(batch.base());
            }
        }
        open.into_values().min()
    }

    /// Returns true if there is a record with this offset and timestamp.
    #[must_use]
    pub fn has_record(&self, offset: i64, timestamp: i64) -> bool {
        self.batches.iter().flat_map(Batch::timestamps).any(|record| record == (offset, timestamp))
    }

    /// Returns true if any record has this timestamp.
    #[must_use]
    pub fn has_timestamp(&self, timestamp: i64) -> bool {
        self.batches.iter().flat_map(Batch::timestamps).any(|(_, actual)| actual == timestamp)
    }

    /// Returns the offset and timestamp of the first record at or after the given time.
    #[must_use]
    pub fn record_for_timestamp(&self, target: i64) -> Option<(i64, i64)> {
        let records = self.batches.iter().flat_map(Batch::timestamps);
        records.filter(|(offset, _)| *offset >= self.log_start).find(|(_, timestamp)| *timestamp >= target)
    }
}

fn is_abort(marker: &Batch) -> bool {
    let mut records = RecordIter::new(&marker.header, &marker.bytes[BATCH_HEADER_BYTES..]);
    let record =
        records.next().expect("a marker holds a record").expect("the simulator builds valid markers");
    record.key.expect("a marker has a key")[2..4] == [0, 0]
}

/// The model of a log: what was written to it and what it reported as durable.
#[derive(Clone, Debug, Default)]
pub struct LogModel {
    /// The contents that the log currently serves.
    pub live: Contents,
    /// The offset up to which records were reported as durable.
    pub durable_end: i64,
    /// Versions of the log with ends that were truncated or failed, but may still be on the device.
    branches: Vec<Contents>,
    /// The log start offset that is durably checkpointed.
    pub log_start_durable: i64,
    /// The log may have been compacted below this offset. The model itself is never compacted.
    pub cleaned_to: i64,
    /// The high watermark that compaction used. The log is never truncated below it.
    pub cleaned_watermark: i64,
    /// True if the log is compacted.
    pub is_compacted: bool,
}

impl LogModel {
    /// Creates the model of an empty log.
    #[must_use]
    pub fn new(is_compacted: bool) -> Self {
        Self { is_compacted, ..Self::default() }
    }

    /// Records an attempted append. The batches may reappear after a crash even if the append fails.
    pub fn attempt(&mut self, batches: &[Batch]) {
        let mut branch = self.live.clone();
        for batch in batches {
            branch.append(batch.clone());
        }
        self.branches.push(branch);
    }

    /// Truncates the log. The truncated batches may reappear until the next flush.
    pub fn truncate(&mut self, offset: i64) {
        self.branches.push(self.live.clone());
        self.live.truncate(offset);
        self.durable_end = self.durable_end.min(self.live.end);
    }

    /// Resets the log to be empty and start at `offset`.
    pub fn reset(&mut self, offset: i64) {
        self.branches.push(self.live.clone());
        self.live = Contents { batches: Vec::new(), log_start: offset, end: offset };
        self.durable_end = 0;
    }

    /// Records a flush. Everything up to `end` is durable, and truncated batches can no longer reappear.
    pub fn flushed(&mut self, end: i64) {
        self.durable_end = self.durable_end.max(end);
        self.branches.clear();
    }

    /// Records that the log may be compacted below `offset`, based on the records below `high_watermark`.
    pub fn cleaned(&mut self, offset: i64, high_watermark: i64) {
        self.cleaned_to = self.cleaned_to.max(offset);
        self.cleaned_watermark = self.cleaned_watermark.max(high_watermark);
    }

    /// Makes the contents that were accepted after a restart the current log.
    pub fn restart(&mut self, accepted: Contents, durable_end: i64) {
        self.live = accepted;
        self.durable_end = durable_end;
        self.branches.clear();
    }

    /// Checks that recovery may legitimately produce `found`, and returns those contents as they would be
    /// without compaction. If `is_lossless` is true, unflushed data must have survived too.
    ///
    /// # Errors
    /// Describes why `found` matches no branch.
    pub fn accept(&self, found: &Contents, is_lossless: bool) -> Result<Contents, String> {
        let mut reasons = Vec::new();
        for branch in std::iter::once(&self.live).chain(&self.branches) {
            let required_end = if is_lossless { self.live.end.min(branch.end) } else { self.durable_end };
            let starts = self.log_start_durable.min(self.live.log_start).min(branch.log_start)
                ..=self.live.log_start.max(branch.log_start);
            if !starts.contains(&found.log_start) {
                reasons.push(format!("the log start offset {} was never requested", found.log_start));
                continue;
            }

            let from = if self.is_compacted { required_end } else { i64::MAX };
            // A log end offset inside a hole exists only in memory.
            let kept =
                branch.batches.iter().map(Batch::next_offset).take_while(|next| *next <= required_end).last();
            let required_end = required_end.min(kept.unwrap_or(branch.log_start));

            match check_matches_branch(
                found,
                branch,
                required_end,
                AllowedGaps { below: self.cleaned_to, from },
            ) {
                Ok(accepted) => return Ok(accepted),
                Err(reason) => reasons.push(reason),
            }
        }

        Err(format!(
            "the log was recovered as {found:?}, but everything below {} of {:?} had to survive: {}",
            if is_lossless { self.live.end } else { self.durable_end },
            self.live,
            reasons.join("; or ")
        ))
    }
}

/// Checks that `found` is `branch` minus a prefix, a suffix and the allowed gaps.
fn check_matches_branch(
    found: &Contents,
    branch: &Contents,
    required_end: i64,
    gaps: AllowedGaps,
) -> Result<Contents, String> {
    if found.end < required_end {
        return Err(format!("the log end offset {} is below the required {required_end}", found.end));
    }

    let visible = |batch: &&Batch| batch.next_offset() > found.log_start && batch.next_offset() <= found.end;
    let expected: Vec<&Batch> = branch.batches.iter().filter(visible).collect();
    let end = expected
        .last()
        .map_or(found.log_start.max(required_end), |batch| batch.next_offset())
        .max(found.log_start);
    let visible = compacted::check_matches(&found.batches, &expected, gaps)
        .map_err(|reason| format!("expected {expected:?}: {reason}"))?;

    // Batches below the log start offset may still reappear.
    let hidden = branch.batches.iter().filter(|batch| batch.next_offset() <= found.log_start);
    let batches = hidden.cloned().chain(visible).collect();

    // After a hole, the log may end at the base offset of an empty segment.
    let is_base = || {
        let bases = branch.batches.iter().map(Batch::base).chain([branch.end]);
        gaps.from < i64::MAX && found.end >= end && bases.into_iter().any(|base| base == found.end)
    };
    if found.end != end && !is_base() {
        return Err(format!("the log end offset is not {end}"));
    }
    Ok(Contents { batches, log_start: found.log_start, end: found.end })
}
