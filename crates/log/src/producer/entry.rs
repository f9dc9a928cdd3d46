//! The state of one producer: its epoch, its last five batches and its open transaction. This module does no
//! I/O.

use klamm_protocol::ids::{Offset, ProducerEpoch};
use klamm_protocol::records::{BatchHeader, NO_SEQUENCE};
use klamm_protocol::time::WallMs;

/// The number of batches that are retained per producer, which is the most that a client can have in flight.
const BATCHES_MAX: usize = 5;

/// The metadata that is needed to recognise a retry of a batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BatchMetadata {
    /// The sequence number of the last record.
    pub last_sequence: i32,
    /// The offset of the last record.
    pub last_offset: Offset,
    /// The number of records in the batch minus one.
    pub offset_delta: i32,
    /// The batch's largest timestamp, or its append time if the metadata was loaded from a snapshot.
    pub timestamp: i64,
}

/// The state of one producer.
#[derive(Clone, Copy, Debug)]
pub struct ProducerEntry {
    /// The producer's latest epoch.
    pub producer_epoch: ProducerEpoch,
    /// The epoch of the transaction coordinator that wrote the last marker, or -1 if there is no marker.
    pub coordinator_epoch: i32,
    /// The largest timestamp of the producer's last batch or marker. After a restart, this is the append time
    /// instead until the producer writes again.
    pub last_timestamp: i64,
    /// When the last batch or marker was appended according to this broker's clock, or a later time. This
    /// differs from the record timestamps: a producer that backfills old records is still active.
    pub last_append: WallMs,
    /// The first offset of the producer's open transaction.
    pub current_txn_first_offset: Option<Offset>,
    batches: [BatchMetadata; BATCHES_MAX],
    batch_count: u8,
}

impl BatchMetadata {
    fn from_header(header: &BatchHeader) -> Self {
        Self {
            last_sequence: header.last_sequence(),
            last_offset: header.last_offset(),
            offset_delta: header.last_offset_delta,
            timestamp: header.max_timestamp,
        }
    }

    /// Returns the sequence number of the first record.
    #[must_use]
    pub fn first_sequence(&self) -> i32 {
        (i64::from(self.last_sequence) - i64::from(self.offset_delta)).rem_euclid(1 << 31) as i32
    }

    /// Returns the offset of the first record.
    #[must_use]
    pub fn first_offset(&self) -> Offset {
        Offset(self.last_offset.0.saturating_sub(i64::from(self.offset_delta)))
    }
}

impl Default for ProducerEntry {
    fn default() -> Self {
        Self::NEW
    }
}

/// Compares only what is stored in the log. `last_append` is ignored, because replaying the log cannot
/// recover it.
impl PartialEq for ProducerEntry {
    fn eq(&self, other: &Self) -> bool {
        self.producer_epoch == other.producer_epoch
            && self.coordinator_epoch == other.coordinator_epoch
            && self.last_timestamp == other.last_timestamp
            && self.current_txn_first_offset == other.current_txn_first_offset
            && self.batches() == other.batches()
    }
}

impl Eq for ProducerEntry {}

impl ProducerEntry {
    /// The state of a producer that has not written yet.
    pub(crate) const NEW: Self = Self {
        producer_epoch: ProducerEpoch(-1),
        coordinator_epoch: -1,
        last_timestamp: -1,
        last_append: WallMs(-1),
        current_txn_first_offset: None,
        batches: [BatchMetadata { last_sequence: 0, last_offset: Offset(0), offset_delta: 0, timestamp: 0 };
            BATCHES_MAX],
        batch_count: 0,
    };

    /// Returns the retained batches of the current epoch, oldest first.
    #[must_use]
    pub fn batches(&self) -> &[BatchMetadata] {
        &self.batches[..usize::from(self.batch_count)]
    }

    /// Returns the sequence number of the last record, or -1 if no batch of this epoch is known.
    #[must_use]
    pub fn last_sequence(&self) -> i32 {
        self.batches().last().map_or(NO_SEQUENCE, |batch| batch.last_sequence)
    }

    /// Returns whether a transaction is open in `epoch`. A later epoch would belong to a different
    /// transaction.
    #[must_use]
    pub fn has_open_transaction(&self, epoch: ProducerEpoch) -> bool {
        self.current_txn_first_offset.is_some() && self.producer_epoch == epoch
    }

    /// Returns the retained batch of which `header` is a duplicate, if any.
    #[must_use]
    pub fn duplicate_of(&self, header: &BatchHeader) -> Option<BatchMetadata> {
        if header.producer_epoch != self.producer_epoch {
            return None;
        }
        let last_sequence = header.last_sequence();
        let has_same_sequences = |batch: &&BatchMetadata| {
            batch.last_sequence == last_sequence && batch.first_sequence() == header.base_sequence
        };
        self.batches().iter().find(has_same_sequences).copied()
    }

    pub(crate) fn adopt_epoch(&mut self, epoch: ProducerEpoch) {
        if epoch != self.producer_epoch {
            self.producer_epoch = epoch;
            self.batch_count = 0;
        }
    }

    /// Records a data batch that was appended.
    pub(crate) fn add_batch(&mut self, header: &BatchHeader) {
        self.adopt_epoch(header.producer_epoch);
        self.push_batch(BatchMetadata::from_header(header));
        self.last_timestamp = header.max_timestamp;
    }

    /// Retains `batch` as the newest one.
    pub(crate) fn push_batch(&mut self, batch: BatchMetadata) {
        if self.is_full() {
            self.batches.copy_within(1.., 0);
            self.batch_count -= 1;
        }
        self.batches[usize::from(self.batch_count)] = batch;
        self.batch_count += 1;
    }

    /// Fills in what a snapshot omits, while the log is read backwards. `header` supplies either the
    /// timestamp of a known batch or the batch directly before the oldest one.
    pub(crate) fn restore_older_batch(&mut self, header: &BatchHeader) {
        let count = usize::from(self.batch_count);
        let older = BatchMetadata::from_header(header);
        if count == 0 || header.producer_epoch != self.producer_epoch {
            return;
        }
        let first = self.batches[0];
        if let Some(known) =
            self.batches[..count].iter_mut().find(|known| known.last_offset == older.last_offset)
        {
            known.timestamp = older.timestamp;
        } else if !self.is_full()
            && next_sequence(older.last_sequence) == first.first_sequence()
            && older.last_offset < first.first_offset()
        {
            self.batches.rotate_right(1);
            self.batches[0] = older;
            self.batch_count += 1;
        }
    }

    /// Returns whether a backward search that has reached `offset` can stop for this entry.
    pub(crate) fn is_complete_from(&self, offset: Offset) -> bool {
        match self.batches() {
            [] => true,
            [only] => only.first_sequence() == 0,
            [first, ..] => first.last_offset >= offset && (self.is_full() || first.first_sequence() == 0),
        }
    }

    pub(crate) fn is_full(&self) -> bool {
        usize::from(self.batch_count) == BATCHES_MAX
    }
}

/// Returns the next sequence number, wrapping around after 2^31 - 1.
pub(super) fn next_sequence(sequence: i32) -> i32 {
    sequence.checked_add(1).unwrap_or(0)
}
