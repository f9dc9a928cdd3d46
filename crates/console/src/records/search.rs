//! Computes one page of a search through a topic, forwards or backwards, with the partitions merged by
//! timestamp.
//!
//! A log can only be read forwards, so a backward search reads it in windows. The size of each window adapts
//! to the data in the previous one.
//!
//! # Invariants
//!
//! - Every offset that has been neither shown nor ruled out stays in `remaining`, so consecutive pages return
//!   each hit exactly once.
//! - Every page makes progress, however small its budget is.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::time::Duration;

use klamm_admin::records::{Decoder, Problem, RecordPart};
use klamm_client::admin::Fetched;
use klamm_client::{Admin, ConsumedRecord, Error, TopicPartition};
use klamm_util::sort::SharedSort;
use tokio::time::Instant;

use super::display::cell_text;
use super::filter::Filter;

const FETCH_BYTES: Range<i32> = 32 << 10..2 << 20;
/// The limit on bytes fetched from all partitions in one step.
const STEP_BYTES_MAX: i32 = 8 << 20;
/// The time that a fetch may take in addition to the console's short timeout. A broker always returns a whole
/// batch, and one of 100 MiB needs 17 seconds at 50 Mbit/s.
pub(crate) const TRANSFER_TIME_MAX: Duration = Duration::from_secs(25);
const WINDOW_BYTES: i64 = 4 << 20;
/// The cost of a record in addition to its key and value.
const RECORD_OVERHEAD_BYTES: i64 = 16;
/// How long a search runs before it yields. It shares its thread with all pages and monitors.
pub(super) const TIME_SLICE: Duration = Duration::from_millis(1);
const KEY_SHOWN_BYTES: usize = 60;
const VALUE_SHOWN_BYTES: usize = 200;

pub(crate) struct Search<'a> {
    pub(crate) admin: &'a Admin,
    pub(crate) decoder: Decoder<'a>,
    pub(crate) topic: &'a str,
    pub(crate) filter: Filter,
    pub(crate) is_backward: bool,
    pub(crate) reads_committed: bool,
    /// A partition to search completely before any other.
    pub(crate) first_partition: Option<i32>,
    pub(crate) hits_max: usize,
    pub(crate) bytes_max: i64,
    pub(crate) deadline: Instant,
}

pub(crate) struct Hit {
    pub(crate) partition: i32,
    pub(crate) offset: i64,
    pub(crate) time: i64,
    pub(crate) key: Option<String>,
    pub(crate) value: Option<String>,
    /// Why the value could not be decoded.
    pub(crate) problem: Option<Problem>,
}

#[derive(Default)]
pub(crate) struct SearchResult {
    pub(crate) hits: Vec<Hit>,
    /// The offsets that remain for the next page.
    pub(crate) remaining: BTreeMap<i32, Range<i64>>,
    /// The timestamp up to which all partitions have been read.
    pub(crate) reached: Option<i64>,
    /// The last error in each partition.
    pub(crate) errors: BTreeMap<i32, Error>,
    /// How many records could only be searched as raw bytes, and the reason for the first of them.
    pub(crate) undecoded: Option<(usize, String)>,
    bytes: i64,
    has_progressed: bool,
}

/// The state of the search in one partition.
#[derive(Default)]
struct Cursor {
    partition: i32,
    remaining: Range<i64>,
    /// The hits that have not been returned yet, in the direction of the search.
    hits: VecDeque<Hit>,
    /// The timestamp of the last record that was read, in the direction of the search.
    time: Option<i64>,
    window: Option<Window>,
    window_length: i64,
    fetch_bytes: i32,
    has_failed: bool,
}

/// The progress in reading the offsets from `start` to the end of a cursor's remaining range.
#[derive(Default)]
struct Window {
    start: i64,
    next: i64,
    hits: VecDeque<Hit>,
    time: Option<i64>,
    bytes: i64,
}

impl Cursor {
    fn has_more(&self) -> bool {
        !self.remaining.is_empty() && !self.has_failed
    }
}

impl Search<'_> {
    pub(crate) async fn run(&self, offsets: BTreeMap<i32, Range<i64>>) -> Result<SearchResult, Error> {
        let cursor = |(partition, remaining)| Cursor {
            partition,
            remaining,
            window_length: 4,
            fetch_bytes: FETCH_BYTES.start,
            ..Cursor::default()
        };
        let mut cursors: Vec<_> = offsets.into_iter().map(cursor).collect();
        let mut result = SearchResult::default();

        // The complement reverses the order without overflowing, and applying it again restores the time.
        let order = |time: i64| if self.is_backward { !time } else { time };
        while result.hits.len() < self.hits_max {
            let first = cursors.iter().position(|cursor| {
                Some(cursor.partition) == self.first_partition
                    && (cursor.has_more() || !cursor.hits.is_empty())
            });
            let cursors =
                if let Some(index) = first { &mut cursors[index..=index] } else { &mut cursors[..] };

            let best = cursors
                .iter()
                .zip(0..)
                .filter_map(|(cursor, index)| Some((order(cursor.hits.front()?.time), index)))
                .min();
            let may_have_better = |cursor: &&mut Cursor| {
                cursor.has_more()
                    && cursor.hits.is_empty()
                    && best.is_none_or(|(best_time, _)| cursor.time.map(order) < Some(best_time))
            };
            let mut lagging: Vec<_> = cursors.iter_mut().filter(may_have_better).collect();

            if !lagging.is_empty() && !self.is_budget_spent(&result) {
                lagging.shared_sort_by_key(|cursor| cursor.time.map(order));
                self.step(lagging, &mut result).await?;
            } else if let Some((_, index)) = best {
                result.hits.extend(cursors[index].hits.pop_front());
            } else {
                break;
            }
        }

        let unfinished =
            || cursors.iter().filter(|cursor| !cursor.remaining.is_empty() || !cursor.hits.is_empty());
        result.reached = unfinished()
            .map(|cursor| cursor.hits.front().map(|hit| hit.time).or(cursor.time).map(order))
            .min()
            .flatten()
            .map(order);
        for cursor in unfinished() {
            let offsets = match cursor.hits.front() {
                Some(hit) if self.is_backward => cursor.remaining.start..hit.offset + 1,
                Some(hit) => hit.offset..cursor.remaining.end,
                None => cursor.remaining.clone(),
            };
            result.remaining.insert(cursor.partition, offsets);
        }
        Ok(result)
    }

    fn is_budget_spent(&self, result: &SearchResult) -> bool {
        result.has_progressed && (result.bytes >= self.bytes_max || Instant::now() >= self.deadline)
    }

    async fn step(&self, mut cursors: Vec<&mut Cursor>, result: &mut SearchResult) -> Result<(), Error> {
        let mut requests = BTreeMap::new();
        let mut bytes_left = STEP_BYTES_MAX;
        for cursor in &mut cursors {
            bytes_left -= cursor.fetch_bytes;
            if bytes_left < 0 {
                break;
            }

            let start = if self.is_backward {
                cursor.remaining.start.max(cursor.remaining.end - cursor.window_length)
            } else {
                cursor.remaining.start
            };
            let window = cursor.window.get_or_insert(Window { start, next: start, ..Window::default() });
            requests.insert(
                TopicPartition::new(self.topic, cursor.partition),
                (window.next..cursor.remaining.end, cursor.fetch_bytes),
            );
            cursor.fetch_bytes = FETCH_BYTES.end.min(cursor.fetch_bytes * 4);
        }

        let admin = self.admin.with_extra_timeout(TRANSFER_TIME_MAX);
        let mut responses = admin.fetch(requests, self.reads_committed).await?.0;
        for cursor in cursors {
            match responses.remove(&TopicPartition::new(self.topic, cursor.partition)) {
                Some(Ok(_)) if self.is_budget_spent(result) => {}
                Some(Ok(fetched)) => self.read(cursor, fetched, result).await,
                Some(Err(error)) => {
                    cursor.has_failed = true;
                    result.errors.insert(cursor.partition, error);
                }
                None => break,
            }
        }
        Ok(())
    }

    async fn read(&self, cursor: &mut Cursor, mut fetched: Fetched, result: &mut SearchResult) {
        let mut window = cursor.window.take().expect("every fetched partition has a window");
        let is_full = |window: &Window| !self.is_backward && window.hits.len() >= self.hits_max;
        let mut slice_start = Instant::now();

        window.next = 'reading: loop {
            let records = match fetched.next() {
                None => break fetched.next_offset(),
                Some(Ok(records)) => records,
                Some(Err(error)) => {
                    result.errors.insert(cursor.partition, error);
                    continue;
                }
            };

            for record in &records {
                if self.is_budget_spent(result) || is_full(&window) {
                    break 'reading record.offset();
                }
                self.examine(&record, &mut window, result).await;
                if slice_start.elapsed() > TIME_SLICE {
                    tokio::task::yield_now().await;
                    slice_start = Instant::now();
                }
            }
        };

        if self.is_backward && window.next < cursor.remaining.end {
            cursor.window = Some(window);
            return;
        }

        cursor.time = window.time.or(cursor.time);
        cursor.hits = window.hits;
        result.has_progressed |= window.next > window.start;
        if self.is_backward {
            cursor.hits.make_contiguous().reverse();
            cursor.remaining.end = window.start;
            let growth = (WINDOW_BYTES as f64 / window.bytes as f64).min(4.0);
            cursor.window_length = (cursor.window_length as f64 * growth).ceil() as i64;
        } else {
            cursor.remaining.start = window.next;
        }
    }

    async fn examine(&self, record: &ConsumedRecord<'_>, window: &mut Window, result: &mut SearchResult) {
        let bytes = RECORD_OVERHEAD_BYTES
            + record.key().into_iter().chain(record.value()).map(|bytes| bytes.len() as i64).sum::<i64>();
        window.bytes += bytes;
        result.bytes += bytes;
        window.time = window.time.filter(|_| self.is_backward).or(Some(record.timestamp()));
        result.has_progressed |= !self.is_backward;
        match self.filter.matches(record, self.decoder).await {
            Ok(true) => window.hits.push_back(self.hit(record).await),
            Ok(false) => {}
            Err(reason) => {
                let (count, _) = result.undecoded.get_or_insert_with(|| (0, reason.to_string()));
                *count += 1;
            }
        }
        // Keep one hit more than a page holds, to mark where the next page starts.
        if window.hits.len() > self.hits_max + 1 {
            window.hits.pop_front();
        }
    }

    async fn hit(&self, record: &ConsumedRecord<'_>) -> Hit {
        let key = self.decoder.decode(record, RecordPart::Key).await;
        let value = self.decoder.decode(record, RecordPart::Value).await;
        Hit {
            partition: record.partition(),
            offset: record.offset(),
            time: record.timestamp(),
            key: key.map(|key| cell_text(&key, self.decoder.form, KEY_SHOWN_BYTES)),
            value: value.as_ref().map(|value| cell_text(value, self.decoder.form, VALUE_SHOWN_BYTES)),
            problem: value.and_then(|value| value.problem).filter(|problem| *problem != Problem::NoRegistry),
        }
    }
}
