//! The results of remote reads that a fetch has not waited for. They are kept until the consumer fetches again, because other readers
//! could turn over the whole cache before that.

use std::collections::BTreeMap;

use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::Offset;
use klamm_protocol::time::MonoMs;
use klamm_storage::read::plan::RemoteRecords;
use klamm_storage::shared::Key;
use tokio::sync::watch;

/// A result that has not been collected for this long gives way to a new one.
const ABANDONED_AFTER_MS: u64 = 30_000;
/// How long records are kept. This is a consumer's default `max.poll.interval.ms`.
const RECORDS_AGE_MS_MAX: u64 = 300_000;
/// How long an error is kept. The object may have been restored by then.
const ERROR_AGE_MS_MAX: u64 = 5_000;
/// A small result can keep a whole block in memory.
const RESULT_BYTES_MIN: u64 = 1 << 20;

pub(crate) type ReadOutcome = Result<RemoteRecords, ErrorCode>;

/// What makes two reads equal.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ReadKey {
    pub(crate) partition: Key,
    pub(crate) generation: u64,
    pub(crate) offset: Offset,
    pub(crate) bytes_max: i32,
    pub(crate) is_read_committed: bool,
}

pub(crate) struct KeptReads {
    capacity_bytes: u64,
    reads: BTreeMap<ReadKey, KeptRead>,
}

struct KeptRead {
    outcome: watch::Receiver<Option<ReadOutcome>>,
    size_bytes: u64,
    kept_at: MonoMs,
}

impl KeptReads {
    pub(crate) fn new(capacity_bytes: u64) -> Self {
        Self { capacity_bytes, reads: BTreeMap::new() }
    }

    pub(crate) fn get(&self, key: &ReadKey) -> Option<watch::Receiver<Option<ReadOutcome>>> {
        self.reads.get(key).map(|read| read.outcome.clone())
    }

    pub(crate) fn expire(&mut self, now: MonoMs) {
        self.reads.retain(|_, read| {
            let is_error = matches!(*read.outcome.borrow(), Some(Err(_)));
            now.since_ms(read.kept_at) < if is_error { ERROR_AGE_MS_MAX } else { RECORDS_AGE_MS_MAX }
        });
    }

    pub(crate) fn remove(&mut self, key: &ReadKey) {
        self.reads.remove(key);
    }

    /// Returns where to put the outcome of a read, or `None` if it is kept already or there is no space.
    pub(crate) fn reserve(
        &mut self,
        key: ReadKey,
        size_bytes: u64,
        now: MonoMs,
    ) -> Option<watch::Sender<Option<ReadOutcome>>> {
        if self.reads.contains_key(&key) {
            return None;
        }
        while self.reads.values().map(|read| read.size_bytes).sum::<u64>() >= self.capacity_bytes {
            let oldest = self.reads.iter().min_by_key(|(_, read)| read.kept_at);
            let (&abandoned, _) =
                oldest.filter(|(_, read)| now.since_ms(read.kept_at) >= ABANDONED_AFTER_MS)?;
            self.reads.remove(&abandoned);
        }

        let (sender, outcome) = watch::channel(None);
        self.reads
            .insert(key, KeptRead { outcome, size_bytes: size_bytes.max(RESULT_BYTES_MIN), kept_at: now });
        Some(sender)
    }
}
