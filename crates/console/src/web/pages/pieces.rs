//! Helpers that several pages share.

use std::collections::BTreeMap;
use std::ops::Range;

use axum::http::StatusCode;
use bytes::Bytes;
use klamm_client::admin::TopicDescription;
use klamm_client::{Error, OwnedRecord, Position, TopicPartition};
use klamm_gate::Slot;
use klamm_protocol::ordered::{CollectOrdered, singleton};

use crate::lag::pair::Status;
use crate::page::input::{self, Mistake};
use crate::page::link::Link;
use crate::page::model::{Cell, Page, Table, Tone, cells};
use crate::records::decode::Part;
use crate::survey::risk::Risk;
use crate::survey::rows::Risks;
use crate::survey::sight::Missing;
use crate::web::visit::{Stop, Visit};
use crate::words::beginning;

const TOPIC_NAME_BYTES_MAX: usize = 249;

pub(super) type Bounds = BTreeMap<TopicPartition, Range<i64>>;
/// A sortable column and its sort key. Rows are sorted in descending order.
pub(super) type Order<T> = (&'static str, fn(&T) -> Option<i64>);

impl From<Status> for Cell {
    fn from(status: Status) -> Self {
        let tone = match status {
            Status::Ok => Tone::Good,
            Status::Warn => Tone::Warn,
            _ => Tone::Bad,
        };
        Self::Badge(tone, format!("{status:?}").to_uppercase())
    }
}

impl From<Risk> for Cell {
    fn from(risk: Risk) -> Self {
        Self::Badge(tone_of(risk), risk.name().to_owned())
    }
}

impl From<&Risks> for Cell {
    fn from(risks: &Risks) -> Self {
        Self::Row(risks.keys().map(|risk| Self::from(*risk)).collect())
    }
}

pub(super) fn tone_of(risk: Risk) -> Tone {
    if risk.is_acute() { Tone::Bad } else { Tone::Warn }
}

/// Adds a note that lists the data that could not be fetched.
pub(super) fn say_missing(page: &mut Page, missing: &Missing) {
    if !missing.0.is_empty() {
        let all: Vec<_> = missing.0.iter().map(|(what, why)| format!("{what}: {why}")).collect();
        page.note(Tone::Plain, format!("Some information is unavailable – {}.", all.join("; ")));
    }
}

/// A record, with the reader slot that limits how many records are held in memory.
pub(super) struct Held {
    pub(super) record: OwnedRecord,
    _place: Slot,
}

impl Held {
    /// Returns the key or the value as a response body. It swaps the reader slot for a download slot, because
    /// a slow browser may hold it for minutes.
    pub(super) fn into_download(self, visit: &Visit<'_>, part: Part) -> Result<Bytes, Stop> {
        struct Owner {
            record: OwnedRecord,
            part: Part,
            _place: Slot,
        }
        impl AsRef<[u8]> for Owner {
            fn as_ref(&self) -> &[u8] {
                self.part.of(&self.record.get()).unwrap_or_default()
            }
        }
        let busy = || {
            Stop::Failure(
                StatusCode::SERVICE_UNAVAILABLE,
                "Too many downloads are in progress. Try again when one has finished.".to_owned(),
            )
        };
        Ok(Bytes::from_owner(Owner {
            record: self.record,
            part,
            _place: visit.cluster.downloads.try_take(visit.caller).ok_or_else(busy)?,
        }))
    }
}

impl Visit<'_> {
    /// Returns a link to an item of a list, labelled with its name.
    pub(super) fn item(&self, list: &str, name: &str) -> Cell {
        self.link(&[list, name]).named(beginning(name, 250))
    }

    pub(super) fn record_link(&self, at: &TopicPartition, offset: i64) -> Link {
        self.link(&["topics", &at.topic, "messages", &at.partition.to_string(), &offset.to_string()])
    }

    /// Sets the title and the breadcrumbs of a page that is under a list, or under one of the list's items.
    pub(super) fn head(&self, page: &mut Page, list: &str, parent: Option<&str>, title: impl Into<String>) {
        let path = list.to_lowercase();
        page.title = title.into();
        page.trail = cells![self.link(&[&path]).named(list)];
        page.trail.extend(parent.map(|name| self.item(&path, name)));
    }

    pub(super) fn topic_head(&self, page: &mut Page, topic: &str) {
        self.head(page, "Topics", None, topic);
        page.tabs = vec![
            ("Partitions", self.link(&["topics", topic])),
            ("Messages", self.link(&["topics", topic, "messages"])),
            ("Configuration", self.link(&["configs", "topic", topic])),
        ];
        page.tabs.extend(self.may_change.then(|| ("Produce", self.link(&["topics", topic, "produce"]))));
    }

    /// Adds a note for each kind of data that the monitor cannot fetch, with the time since when.
    pub(super) fn say_unwatched(&self, page: &mut Page) {
        let lag = self.cluster.lag.get();
        if lag.grain.interval_ms == 0 {
            page.note(Tone::Plain, "Statuses, rates and history are disabled by klamm.lag.interval.ms=0.");
        }
        for (what, (since, why)) in &lag.missing {
            let why = if self.cluster.is_cut { String::new() } else { format!("({why})") };
            page.note(
                Tone::Plain,
                cells![
                    format!("The lag monitor has been unable to fetch the {what} since"),
                    Cell::Time(*since),
                    why
                ],
            );
        }
    }

    /// Like [`RequestContext::paginate`], but sorts by the column in the `sort` parameter.
    ///
    /// Without that parameter the rows keep their order, whose column and direction are given by `natural`.
    pub(super) fn sorted<T>(
        &self,
        name: &'static str,
        columns: &[&'static str],
        natural: (&'static str, &'static str),
        orders: &[Order<T>],
        mut all: Vec<&T>,
        row: impl Fn(&T) -> Vec<Cell>,
    ) -> Result<Table, Stop> {
        let names = Vec::from_iter([natural.0].into_iter().chain(orders.iter().map(|it| it.0)));
        let by = self.input.one_of("sort", &names)?;
        let mut direction = natural.1;
        if let Some((_, key)) = orders.iter().find(|it| it.0 == by) {
            all.sort_by_cached_key(|it| std::cmp::Reverse(key(it)));
            direction = "descending";
        }
        let order = |column: &'static str| {
            (
                column,
                self.again(&["sort", name]).with("sort", column.to_lowercase()),
                (column == by).then_some(direction),
            )
        };
        Ok(Table {
            orders: names.into_iter().map(order).collect(),
            ..self.paged(name, columns, &all, |it| row(it))?
        })
    }

    pub(super) async fn topic(&self, name: &str) -> Result<TopicDescription, Error> {
        if name.len() > TOPIC_NAME_BYTES_MAX {
            return Err(Error::Invalid(format!(
                "a topic name can have at most {TOPIC_NAME_BYTES_MAX} characters"
            )));
        }
        self.admin.describe_topics([name]).await?.one()
    }

    /// Returns the partition that `parameter` selects, or all partitions.
    pub(super) fn chosen(
        &self,
        parameter: &'static str,
        topic: &TopicDescription,
    ) -> Result<Vec<TopicPartition>, Mistake> {
        let one = match self.input.text(parameter) {
            Some("all") => None,
            _ => self.input.number(parameter, 0..=topic.partitions.len() as i64 - 1)?,
        };
        Ok(topic
            .topic_partitions()
            .filter(|at| one.is_none_or(|one| one == i64::from(at.partition)))
            .collect())
    }

    /// Returns the range from the start offset to the end offset of each partition. Partitions without a
    /// leader are skipped instead of waited for.
    pub(super) async fn bounds(&self, mut partitions: Vec<TopicPartition>, missing: &mut Missing) -> Bounds {
        let names =
            partitions.iter().map(|at| at.topic.clone()).collect_ordered::<std::collections::BTreeSet<_>>();
        let topics = missing.note_each("offsets", self.admin.describe_topics(names).await);
        for at in partitions.extract_if(.., |at| {
            topics.get(&*at.topic).and_then(|it| it.partitions.get(at.partition as usize)?.leader).is_none()
        }) {
            missing.0.entry("offsets").or_insert_with(|| format!("{at} has no leader"));
        }
        let starts = missing.note_each("offsets", self.admin.offsets(partitions, Position::Beginning).await);
        let ends = missing.note_each(
            "offsets",
            self.admin.offsets(Vec::from_iter(starts.keys().cloned()), Position::End).await,
        );
        ends.into_iter().map(|(at, end)| (at.clone(), starts[&at].min(end)..end)).collect_ordered()
    }

    /// Like [`Self::bounds`], but fails if any partition is missing. A change must not be planned on partial
    /// data.
    pub(super) async fn all_bounds(&self, partitions: Vec<TopicPartition>) -> Result<Bounds, Stop> {
        let mut missing = Missing::default();
        let bounds = self.bounds(partitions, &mut missing).await;
        missing
            .0
            .into_values()
            .next()
            .map_or(Ok(bounds), |why| Err(Stop::Failure(StatusCode::SERVICE_UNAVAILABLE, why)))
    }

    /// Fetches the first record at or after an offset, as a consumer would receive it.
    pub(super) async fn record(&self, [topic, partition, offset]: [&str; 3]) -> Result<Held, Stop> {
        let number = |name, text| {
            input::number(text)
                .filter(|it| *it >= 0)
                .ok_or_else(|| Mistake(name, "must be a non-negative number".to_owned()))
        };
        let at = TopicPartition::new(topic, number("partition", partition)?.try_into().unwrap_or(i32::MAX));
        let mut offset = number("offset", offset)?;
        let place = self.cluster.readers.take(self.caller).await;
        while offset < i64::MAX {
            let mut fetched = self
                .admin
                .fetch(singleton((at.clone(), (offset..i64::MAX, 64 << 10))), !self.input.is_set("aborted"))
                .await?
                .one()?;
            if let Some(record) = fetched.next().transpose()?.iter().flatten().next() {
                return Ok(Held { record: record.detach(), _place: place });
            }
            offset = fetched.next_offset();
        }
        Err(Stop::not_found("There is no committed record at or after this offset."))
    }
}

/// Returns the offsets that the preview showed, one per partition. The form carries them to the change,
/// because end offsets move in between.
pub(super) fn pinned(visit: &Visit<'_>, count: usize) -> Result<Vec<i64>, Mistake> {
    let all: Option<Vec<_>> =
        visit.input.exact("offsets").split(' ').map(|it| it.parse().ok().filter(|it| *it >= 0)).collect();
    all.filter(|all| all.len() == count)
        .ok_or_else(|| Mistake("offsets", "these offsets do not come from a preview".to_owned()))
}

pub(super) fn joined(all: impl IntoIterator<Item: ToString>, by: &str) -> String {
    all.into_iter().map(|it| it.to_string()).collect::<Vec<_>>().join(by)
}

/// Fails if a change failed for any partition. The message lists the partitions for which it succeeded.
pub(super) fn all_done<T>(each: klamm_client::admin::Each<TopicPartition, T>) -> Result<(), Stop> {
    let done = joined(each.iter().filter(|it| it.1.is_ok()).map(|it| it.0), ", ");
    each.all().map(drop).map_err(|error| match Stop::from(error) {
        Stop::Failure(status, why) if !done.is_empty() => {
            Stop::Failure(status, format!("{why}. The change was applied to {done}."))
        }
        stop => stop,
    })
}
