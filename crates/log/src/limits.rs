//! Positions in a log, and the six limits that bound what readers see.
//!
//! [`LimitsCell`] is a seqlock, which lets readers load the limits without locking. The writer holds a mutex
//! and keeps a sequence number odd while it writes. A reader that sees the number change retries. A reader of
//! a single offset needs only its word.
//!
//! **Invariants:** by offset, `log_start <= high_watermark <= end`, `last_stable <= high_watermark` and
//! `flushed <= durable <= end`. Every limit except `log_start` is on a batch boundary.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering, fence};

use klamm_protocol::ids::Offset;
use klamm_util::sync::Poison;

/// The largest offset that is accepted, so that adding to an offset never overflows. No real log comes close
/// to it.
pub(crate) const OFFSET_MAX: Offset = Offset(1 << 62);

/// The location of an offset: its segment and the byte position in that segment's file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogPosition {
    /// The offset of the first record at or after this position.
    pub offset: Offset,
    /// The base offset of the segment.
    pub segment_base: Offset,
    /// The byte position in the segment's file.
    pub position: u32,
}

/// The boundaries of a log for its different kinds of reader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogLimits {
    /// The log start offset, which is the first offset that may be read.
    pub log_start: Offset,
    /// The position after the last batch (the log end offset).
    pub end: LogPosition,
    /// The position up to which the segment files are durable. Recovery starts here.
    pub flushed: LogPosition,
    /// The position up to which data survives a power failure, either in the segments or as copies in the
    /// commit journal.
    pub durable: LogPosition,
    /// The high watermark, up to which clients may read.
    pub high_watermark: LogPosition,
    /// The last stable offset, up to which `read_committed` clients may read.
    pub last_stable: LogPosition,
    /// Incremented by every truncation. Work that was prepared with the limits of an older generation is
    /// invalid.
    pub generation: u64,
}

const WORDS: usize = 17;

/// The words that can be read alone.
#[derive(Clone, Copy)]
pub(crate) enum Word {
    LogStart = 0,
    End = 1,
    Durable = 7,
    HighWatermark = 10,
    Generation = 16,
}

/// The number of times that a reader retries during a write before it blocks on the writer's mutex.
const SPINS_MAX: usize = 64;

pub(crate) struct LimitsCell {
    sequence: AtomicU64,
    words: [AtomicU64; WORDS],
    writer: Mutex<()>,
}

impl LimitsCell {
    pub(crate) fn new(limits: LogLimits) -> Self {
        Self {
            sequence: AtomicU64::new(0),
            words: to_words(&limits).map(AtomicU64::new),
            writer: Mutex::new(()),
        }
    }

    pub(crate) fn load(&self) -> LogLimits {
        for _ in 0..SPINS_MAX {
            let before = self.sequence.load(Ordering::Acquire);
            if before & 1 == 0 {
                let limits = self.read_words();
                fence(Ordering::Acquire);
                if self.sequence.load(Ordering::Relaxed) == before {
                    return limits;
                }
            }
            std::hint::spin_loop();
        }
        // The writer was preempted during its update. Block on it instead of wasting CPU time.
        let _writer = self.writer.lock().unpoisoned();
        self.read_words()
    }

    pub(crate) fn word(&self, word: Word) -> u64 {
        self.words[word as usize].load(Ordering::Acquire)
    }

    /// Updates the limits, which is the only way to change them. `compute` receives the current limits and
    /// returns the new ones, or `None` to leave them unchanged.
    pub(crate) fn update(&self, compute: impl FnOnce(&LogLimits) -> Option<LogLimits>) -> Option<LogLimits> {
        let _writer = self.writer.lock().unpoisoned();
        let next = compute(&self.read_words())?;
        let sequence = self.sequence.load(Ordering::Relaxed);
        self.sequence.store(sequence + 1, Ordering::Relaxed);
        fence(Ordering::Release);
        for (word, value) in self.words.iter().zip(to_words(&next)) {
            word.store(value, Ordering::Release);
        }
        self.sequence.store(sequence + 2, Ordering::Release);
        Some(next)
    }

    #[inline(always)]
    fn read_words(&self) -> LogLimits {
        from_words(&std::array::from_fn(|index| self.words[index].load(Ordering::Relaxed)))
    }
}

#[inline(always)]
fn to_words(limits: &LogLimits) -> [u64; WORDS] {
    let mut words = [0; WORDS];
    words[0] = limits.log_start.0 as u64;
    let log_positions =
        [limits.end, limits.flushed, limits.durable, limits.high_watermark, limits.last_stable];
    for (log_position, words) in log_positions.iter().zip(words[1..].as_chunks_mut::<3>().0) {
        words[0] = log_position.offset.0 as u64;
        words[1] = log_position.segment_base.0 as u64;
        words[2] = u64::from(log_position.position);
    }
    words[16] = limits.generation;
    words
}

#[inline(always)]
fn from_words(words: &[u64; WORDS]) -> LogLimits {
    let log_position = |at: usize| LogPosition {
        offset: Offset(words[at] as i64),
        segment_base: Offset(words[at + 1] as i64),
        position: words[at + 2] as u32,
    };
    LogLimits {
        log_start: Offset(words[0] as i64),
        end: log_position(1),
        flushed: log_position(4),
        durable: log_position(7),
        high_watermark: log_position(10),
        last_stable: log_position(13),
        generation: words[16],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn uniform(value: i64) -> LogLimits {
        let log_position =
            LogPosition { offset: Offset(value), segment_base: Offset(value), position: value as u32 };
        LogLimits {
            log_start: Offset(value),
            end: log_position,
            flushed: log_position,
            durable: log_position,
            high_watermark: log_position,
            last_stable: log_position,
            generation: value as u64,
        }
    }

    #[test]
    fn every_field_round_trips() {
        let log_position =
            |n: i64| LogPosition { offset: Offset(n), segment_base: Offset(-n), position: n as u32 };
        let limits = LogLimits {
            log_start: Offset(-1),
            end: log_position(2),
            flushed: log_position(3),
            durable: log_position(4),
            high_watermark: log_position(i64::from(u32::MAX)),
            last_stable: log_position(6),
            generation: 14,
        };
        let cell = LimitsCell::new(limits);
        assert_eq!(cell.load(), limits);

        let words = [Word::LogStart, Word::End, Word::Durable, Word::HighWatermark, Word::Generation];
        assert_eq!(words.map(|word| cell.word(word)), [u64::MAX, 2, 4, u32::MAX.into(), 14]);
    }

    #[test]
    fn reader_never_sees_a_torn_update() {
        let cell = LimitsCell::new(uniform(0));
        std::thread::scope(|scope| {
            for _ in 0..2 {
                scope.spawn(|| {
                    for _ in 0..20_000 {
                        cell.update(|current| Some(uniform(current.log_start.0 + 1)));
                    }
                });
            }
            let mut last = 0;
            while last < 40_000 {
                let seen = cell.load();
                assert_eq!(seen, uniform(seen.log_start.0));
                assert!(seen.log_start.0 >= last, "the limits went backwards");
                last = seen.log_start.0;
            }
        });
    }
}
