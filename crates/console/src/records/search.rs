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

use klamm_client::admin::Fetched;
use klamm_client::{Admin, ConsumedRecord, Error, TopicPartition};
use klamm_registry::Remote;
use tokio::time::Instant;

use super::decode::Part;
use super::filter::Filter;

const FETCH_BYTES: Range<i32> = 32 << 10..2 << 20;
/// The limit on bytes fetched from all partitions in one step.
const STEP_BYTES_MAX: i32 = 8 << 20;
const WINDOW_BYTES: i64 = 4 << 20;
/// The cost of a record in addition to its key and value.
const RECORD_BYTES: i64 = 16;
/// How long a search runs before it yields. It shares its thread with all pages and monitors.
const TURN: Duration = Duration::from_millis(1);
const KEY_SHOWN_BYTES: usize = 60;
const VALUE_SHOWN_BYTES: usize = 200;

pub(crate) struct Search<'a> {
    pub(crate) admin: &'a Admin,
    pub(crate) registry: Option<&'a Remote>,
    pub(crate) topic: &'a str,
    pub(crate) filter: Filter,
    pub(crate) goes_back: bool,
    pub(crate) reads_committed: bool,
    /// A partition to search completely before any other.
    pub(crate) first: Option<i32>,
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
    pub(crate) problem: Option<String>,
}

#[derive(Default)]
pub(crate) struct Found {
    pub(crate) hits: Vec<Hit>,
    /// The offsets that remain for the next page.
    pub(crate) rest: BTreeMap<i32, Range<i64>>,
    /// The timestamp up to which all partitions have been read.
    pub(crate) reached: Option<i64>,
    /// The last error in each partition.
    pub(crate) errors: BTreeMap<i32, Error>,
    /// How many records could only be searched as raw bytes, and the reason for the first of them.
    pub(crate) undecoded: Option<(usize, String)>,
    bytes: i64,
    has_moved: bool,
}

/// The state of the search in one partition.
#[derive(Default)]
struct Lane {
    partition: i32,
    rest: Range<i64>,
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

impl Lane {
    fn is_open(&self) -> bool {
        !self.rest.is_empty() && !self.has_failed
    }
}

impl Search<'_> {
    pub(crate) async fn run(&self, offsets: BTreeMap<i32, Range<i64>>) -> Result<Found, Error> {
        let lane = |(partition, rest)| Lane {
            partition,
            rest,
            window_length: 4,
            fetch_bytes: FETCH_BYTES.start,
            ..Lane::default()
        };
        let mut lanes: Vec<_> = offsets.into_iter().map(lane).collect();
        let mut found = Found::default();
        let order = |time: i64| if self.goes_back { !time } else { time };
        while found.hits.len() < self.hits_max {
            let first = lanes
                .iter()
                .position(|it| Some(it.partition) == self.first && (it.is_open() || !it.hits.is_empty()));
            let lanes = if let Some(index) = first { &mut lanes[index..=index] } else { &mut lanes[..] };
            let best = lanes
                .iter()
                .zip(0..)
                .filter_map(|(lane, index)| Some((order(lane.hits.front()?.time), index)))
                .min();
            let may_have_better = |it: &&mut Lane| {
                it.is_open()
                    && it.hits.is_empty()
                    && best.is_none_or(|best| it.time.map(order) < Some(best.0))
            };
            let mut behind: Vec<_> = lanes.iter_mut().filter(may_have_better).collect();
            if !behind.is_empty() && !self.is_spent(&found) {
                behind.sort_by_key(|it| it.time.map(order));
                self.step(behind, &mut found).await?;
            } else if let Some((_, index)) = best {
                found.hits.extend(lanes[index].hits.pop_front());
            } else {
                break;
            }
        }
        let unfinished = || lanes.iter().filter(|it| !it.rest.is_empty() || !it.hits.is_empty());
        found.reached = unfinished()
            .map(|it| it.hits.front().map(|hit| hit.time).or(it.time).map(order))
            .min()
            .flatten()
            .map(order);
        found.rest.extend(unfinished().map(|it| {
            (
                it.partition,
                match it.hits.front() {
                    Some(hit) if self.goes_back => it.rest.start..hit.offset + 1,
                    Some(hit) => hit.offset..it.rest.end,
                    None => it.rest.clone(),
                },
            )
        }));
        Ok(found)
    }

    fn is_spent(&self, found: &Found) -> bool {
        found.has_moved && (found.bytes >= self.bytes_max || Instant::now() >= self.deadline)
    }

    async fn step(&self, mut lanes: Vec<&mut Lane>, found: &mut Found) -> Result<(), Error> {
        let mut wanted = BTreeMap::new();
        let mut room = STEP_BYTES_MAX;
        for lane in &mut lanes {
            room -= lane.fetch_bytes;
            if room < 0 {
                break;
            }
            let start = if self.goes_back {
                lane.rest.start.max(lane.rest.end - lane.window_length)
            } else {
                lane.rest.start
            };
            let window = lane.window.get_or_insert(Window { start, next: start, ..Window::default() });
            wanted.insert(
                TopicPartition::new(self.topic, lane.partition),
                (window.next..lane.rest.end, lane.fetch_bytes),
            );
            lane.fetch_bytes = FETCH_BYTES.end.min(lane.fetch_bytes * 4);
        }
        let mut answers = self.admin.fetch(wanted, self.reads_committed).await?.0;
        for lane in lanes {
            match answers.remove(&TopicPartition::new(self.topic, lane.partition)) {
                Some(Ok(_)) if self.is_spent(found) => {}
                Some(Ok(fetched)) => self.read(lane, fetched, found).await,
                Some(Err(error)) => {
                    lane.has_failed = true;
                    found.errors.insert(lane.partition, error);
                }
                None => break,
            }
        }
        Ok(())
    }

    async fn read(&self, lane: &mut Lane, mut fetched: Fetched, found: &mut Found) {
        let mut window = lane.window.take().expect("every fetched partition has a window");
        let is_full = |window: &Window| !self.goes_back && window.hits.len() >= self.hits_max;
        let mut turn = Instant::now();
        window.next = 'reading: loop {
            let Some(records) = fetched.next() else { break fetched.next_offset() };
            for record in
                &records.map_err(|error| found.errors.insert(lane.partition, error)).unwrap_or_default()
            {
                if self.is_spent(found) || is_full(&window) {
                    break 'reading record.offset();
                }
                self.look_at(&record, &mut window, found).await;
                if turn.elapsed() > TURN {
                    tokio::task::yield_now().await;
                    turn = Instant::now();
                }
            }
        };
        if self.goes_back && window.next < lane.rest.end {
            lane.window = Some(window);
            return;
        }
        lane.time = window.time.or(lane.time);
        lane.hits = window.hits;
        found.has_moved |= window.next > window.start;
        if self.goes_back {
            lane.hits.make_contiguous().reverse();
            lane.rest.end = window.start;
            lane.window_length = (lane.window_length as f64
                * (WINDOW_BYTES as f64 / window.bytes as f64).min(4.0))
            .ceil() as i64;
        } else {
            lane.rest.start = window.next;
        }
    }

    async fn look_at(&self, record: &ConsumedRecord<'_>, window: &mut Window, found: &mut Found) {
        let bytes = RECORD_BYTES
            + record.key().into_iter().chain(record.value()).map(|it| it.len() as i64).sum::<i64>();
        window.bytes += bytes;
        found.bytes += bytes;
        window.time = window.time.filter(|_| self.goes_back).or(Some(record.timestamp()));
        found.has_moved |= !self.goes_back;
        match self.filter.fits(record, self.registry).await {
            Ok(true) => window.hits.push_back(self.hit(record).await),
            Ok(false) => {}
            Err(why) => found.undecoded.get_or_insert((0, why)).0 += 1,
        }
        // Keep one hit more than a page holds, to mark where the next page starts.
        if window.hits.len() > self.hits_max + 1 {
            window.hits.pop_front();
        }
    }

    async fn hit(&self, record: &ConsumedRecord<'_>) -> Hit {
        let value = Part::Value.decode(record, self.registry).await;
        Hit {
            partition: record.partition(),
            offset: record.offset(),
            time: record.timestamp(),
            key: Part::Key.decode(record, self.registry).await.map(|it| it.line(KEY_SHOWN_BYTES)),
            value: value.as_ref().map(|it| it.line(VALUE_SHOWN_BYTES)),
            problem: value.and_then(|it| it.problem),
        }
    }
}
