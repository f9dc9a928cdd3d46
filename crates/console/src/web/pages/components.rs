//! Helpers that several pages share.

use std::collections::BTreeMap;
use std::ops::Range;

use axum::http::StatusCode;
use bytes::Bytes;
use klamm_admin::records::RecordPart;
use klamm_client::admin::TopicDescription;
use klamm_client::{Error, OwnedRecord, Position, TopicPartition};
use klamm_http::Slot;
use klamm_protocol::topics::TOPIC_NAME_BYTES_MAX;
use klamm_util::ordered::{CollectOrdered, singleton};
use klamm_util::sort::SharedSort;

use crate::display::truncate;
use crate::lag::pair::Status;
use crate::lag::throughput;
use crate::page::input::{self, ValidationError};
use crate::page::link::Link;
use crate::page::model::{Block, Cell, Chart, Label, Page, Table, Tone, cells};
use crate::snapshot::risk::Risk;
use crate::snapshot::rows::Risks;
use crate::snapshot::visibility::MissingData;
use crate::web::context::{PageError, RequestContext};

pub(super) type Bounds = BTreeMap<TopicPartition, Range<i64>>;
/// The JSON key of a sortable column, and the value to sort by. Rows are sorted in descending order.
pub(super) type SortColumn<T> = (&'static str, fn(&T) -> Option<i64>);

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
        Self::Badge(risk_tone(risk), risk.label().to_owned())
    }
}

impl From<&Risks> for Cell {
    fn from(risks: &Risks) -> Self {
        Self::Row(risks.keys().map(|risk| Self::from(*risk)).collect())
    }
}

pub(super) fn risk_tone(risk: Risk) -> Tone {
    if risk.is_acute() { Tone::Bad } else { Tone::Warn }
}

/// Adds a note that lists the data that could not be fetched.
pub(super) fn show_missing(page: &mut Page, missing: &MissingData) {
    if !missing.0.is_empty() {
        let items: Vec<_> = missing.0.iter().map(|(what, reason)| format!("{what}: {reason}")).collect();
        page.note(Tone::Plain, format!("Some information is unavailable – {}.", items.join("; ")));
    }
}

/// Shows how a time that the user has typed was understood.
pub(super) fn show_time(page: &mut Page, lead: &str, position: Position) {
    if let Position::Time(time_ms) = position {
        page.text(cells![lead, Cell::Time(time_ms)]);
    }
}

/// Shows why a change is risky. `concern` is a sentence without a capital and a full stop.
pub(super) fn show_concern(page: &mut Page, tone: Tone, concern: impl ToString) {
    page.note(tone, format!("Take care: {}.", concern.to_string()));
}

/// Adds a chart of `points`, which are in records per minute, unless the monitor has none yet.
pub(super) fn show_throughput(page: &mut Page, points: Vec<(i64, i64)>) {
    if !points.is_empty() {
        page.add(Block::Chart(Chart {
            title: Label::new("One-minute average of writes"),
            unit: |per_minute| Cell::Rate(per_minute as f64 / 60.0),
            step_ms: throughput::STEP_MS,
            points,
        }));
    }
}

/// A record, with the reader slot that limits how many records are held in memory.
pub(super) struct FetchedRecord {
    pub(super) record: OwnedRecord,
    _slot: Slot,
}

impl FetchedRecord {
    /// Returns the key or the value as a response body. It swaps the reader slot for a download slot, because
    /// a slow browser may hold it for minutes.
    pub(super) fn into_download(
        self,
        context: &RequestContext<'_>,
        part: RecordPart,
    ) -> Result<Bytes, PageError> {
        struct Owner {
            record: OwnedRecord,
            part: RecordPart,
            _slot: Slot,
        }
        impl AsRef<[u8]> for Owner {
            fn as_ref(&self) -> &[u8] {
                self.part.bytes(&self.record.get()).unwrap_or_default()
            }
        }
        Ok(Bytes::from_owner(Owner { record: self.record, part, _slot: context.download_slot()? }))
    }
}

impl RequestContext<'_> {
    /// Returns whether a form that usually needs no confirmation may be applied. With a concern, it does need one.
    pub(super) fn accepts(
        &self,
        page: &mut Page,
        concern: Option<String>,
        button: &str,
    ) -> Result<bool, PageError> {
        let Some(concern) = concern else { return Ok(true) };
        show_concern(page, Tone::Bad, &concern);
        self.confirm(page, button, &concern, None)
    }

    /// Returns a link to an item of a list, labelled with its name.
    pub(super) fn item_link(&self, list: &str, name: &str) -> Cell {
        self.link(&[list, name]).named(truncate(name, 250))
    }

    pub(super) fn record_link(&self, topic_partition: &TopicPartition, offset: i64) -> Link {
        self.link(&[
            "topics",
            &topic_partition.topic,
            "messages",
            &topic_partition.partition.to_string(),
            &offset.to_string(),
        ])
    }

    /// Sets the title and the breadcrumbs of a page that is under a list, or under one of the list's items.
    pub(super) fn set_header(
        &self,
        page: &mut Page,
        list: &str,
        parent: Option<&str>,
        title: impl Into<String>,
    ) {
        let path = list.to_lowercase();
        page.title = title.into();
        page.breadcrumbs = cells![self.link(&[&path]).named(list)];
        page.breadcrumbs.extend(parent.map(|name| self.item_link(&path, name)));
    }

    pub(super) fn set_topic_header(&self, page: &mut Page, topic: &str) {
        self.set_header(page, "Topics", None, topic);
        page.tabs = vec![
            ("Partitions", self.link(&["topics", topic])),
            ("Messages", self.link(&["topics", topic, "messages"])),
            ("Live", self.link(&["topics", topic, "live"])),
            ("Configuration", self.link(&["configs", "topic", topic])),
        ];
        page.tabs.extend(self.may_change.then(|| ("Produce", self.link(&["topics", topic, "produce"]))));
    }

    /// Adds a note for each kind of data that the monitor cannot fetch, with the time since when.
    pub(super) fn show_monitor_gaps(&self, page: &mut Page) {
        let lag = self.cluster.lag.get();
        if lag.timing.interval_ms == 0 {
            page.note(Tone::Plain, "Statuses, rates and history are disabled by klamm.lag.interval.ms=0.");
        }

        for (what, (since, reason)) in &lag.missing {
            // The monitor's own names are metric label values, which are too terse for a sentence.
            let what = match *what {
                "cluster" => "cluster metadata",
                "starts" => "log start offsets",
                "ends" => "log end offsets",
                "offsets" => "committed offsets",
                "members" => "group members",
                "records" => "record timestamps",
                "commit log" => "commits in __consumer_offsets",
                other => other,
            };
            let reason = if self.cluster.needs_filtering { String::new() } else { format!("({reason})") };
            page.note(
                Tone::Plain,
                cells![
                    format!("The lag monitor has been unable to fetch the {what} since"),
                    Cell::Time(*since),
                    reason
                ],
            );
        }
    }

    /// Like [`RequestContext::paginate`], but sorts by the column whose key is in the `sort` parameter.
    ///
    /// Without that parameter the rows keep their order, whose column and direction are given by `natural`.
    pub(super) fn sorted<T>(
        &self,
        name: &'static str,
        columns: &[Label],
        natural: (&'static str, &'static str),
        sort_columns: &[SortColumn<T>],
        mut items: Vec<&T>,
        row: impl Fn(&T) -> Vec<Cell>,
    ) -> Result<Table, PageError> {
        let (natural_column, mut direction) = natural;
        let names = Vec::from_iter(
            [natural_column].into_iter().chain(sort_columns.iter().map(|(column, _)| *column)),
        );
        let sort_column = self.input.one_of("sort", &names)?;
        if let Some((_, key)) = sort_columns.iter().find(|(column, _)| *column == sort_column) {
            items.shared_sort_by_key(|item| std::cmp::Reverse(key(item)));
            direction = "descending";
        }
        let sort_link = |column: &'static str| {
            (
                column,
                self.self_link_with_params(&["sort", name]).with("sort", column),
                (column == sort_column).then_some(direction),
            )
        };
        Ok(Table {
            sort_links: names.into_iter().map(sort_link).collect(),
            ..self.paginate(name, columns, &items, |item| row(item))?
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
    pub(super) fn selected_partitions(
        &self,
        parameter: &'static str,
        topic: &TopicDescription,
    ) -> Result<Vec<TopicPartition>, ValidationError> {
        let selected = match self.input.text(parameter) {
            Some("all") => None,
            _ => self.input.number(parameter, 0..=topic.partitions.len() as i64 - 1)?,
        };
        Ok(topic
            .topic_partitions()
            .filter(|topic_partition| selected.is_none_or(|one| one == i64::from(topic_partition.partition)))
            .collect())
    }

    /// Returns the range from the start offset to the end offset of each partition. Partitions without a
    /// leader are skipped instead of waited for.
    pub(super) async fn bounds(
        &self,
        mut partitions: Vec<TopicPartition>,
        missing: &mut MissingData,
    ) -> Bounds {
        let names = partitions
            .iter()
            .map(|topic_partition| topic_partition.topic.clone())
            .collect_ordered::<std::collections::BTreeSet<_>>();
        let topics = missing.ok_or_record_each("offsets", self.admin.describe_topics(names).await);
        let is_leaderless = |topic_partition: &mut TopicPartition| {
            topics
                .get(&*topic_partition.topic)
                .and_then(|topic| topic.partitions.get(topic_partition.partition as usize)?.leader)
                .is_none()
        };
        for topic_partition in partitions.extract_if(.., is_leaderless) {
            missing.0.entry("offsets").or_insert_with(|| format!("{topic_partition} has no leader"));
        }

        let starts =
            missing.ok_or_record_each("offsets", self.admin.offsets(partitions, Position::Beginning).await);
        let ends = missing.ok_or_record_each(
            "offsets",
            self.admin.offsets(Vec::from_iter(starts.keys().cloned()), Position::End).await,
        );
        ends.into_iter()
            .map(|(topic_partition, end)| (topic_partition.clone(), starts[&topic_partition].min(end)..end))
            .collect_ordered()
    }

    /// Like [`Self::bounds`], but fails if any partition is missing. A change must not be planned on partial
    /// data.
    pub(super) async fn all_bounds(&self, partitions: Vec<TopicPartition>) -> Result<Bounds, PageError> {
        let mut missing = MissingData::default();
        let bounds = self.bounds(partitions, &mut missing).await;
        missing
            .0
            .into_values()
            .next()
            .map_or(Ok(bounds), |reason| Err(PageError::Failure(StatusCode::SERVICE_UNAVAILABLE, reason)))
    }

    pub(super) fn download_slot(&self) -> Result<Slot, PageError> {
        let busy =
            || PageError::unavailable("Too many downloads are in progress. Try again when one has finished.");
        self.cluster.downloads.try_take(self.caller).ok_or_else(busy)
    }

    /// Fetches the first record at or after an offset, as a consumer would receive it.
    pub(super) async fn fetch_record(
        &self,
        [topic, partition, offset]: [&str; 3],
    ) -> Result<FetchedRecord, PageError> {
        let number = |name, text| {
            input::parse_number(text)
                .filter(|number| *number >= 0)
                .ok_or_else(|| ValidationError(name, "must be a non-negative number".to_owned()))
        };
        let topic_partition =
            TopicPartition::new(topic, number("partition", partition)?.try_into().unwrap_or(i32::MAX));
        let mut offset = number("offset", offset)?;

        let slot = self.cluster.readers.take(self.caller).await;
        while offset < i64::MAX {
            let mut fetched = self
                .admin
                .with_extra_timeout(crate::records::search::TRANSFER_TIME_MAX)
                .fetch(
                    singleton((topic_partition.clone(), (offset..i64::MAX, 64 << 10))),
                    !self.input.is_set("aborted"),
                )
                .await?
                .one()?;
            if let Some(record) = fetched.next().transpose()?.iter().flatten().next() {
                return Ok(FetchedRecord { record: record.detach(), _slot: slot });
            }
            offset = fetched.next_offset();
        }
        Err(PageError::not_found("There is no committed record at or after this offset."))
    }
}

/// Returns the offsets that the preview showed, one per partition. The form carries them to the change,
/// because end offsets move in between.
pub(super) fn previewed_offsets(
    context: &RequestContext<'_>,
    count: usize,
) -> Result<Vec<i64>, ValidationError> {
    let offsets: Option<Vec<_>> = context
        .input
        .raw_or_empty("offsets")
        .split(' ')
        .map(|text| text.parse().ok().filter(|offset| *offset >= 0))
        .collect();
    offsets
        .filter(|offsets| offsets.len() == count)
        .ok_or_else(|| ValidationError("offsets", "these offsets do not come from a preview".to_owned()))
}

pub(super) fn joined(items: impl IntoIterator<Item: ToString>, separator: &str) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(separator)
}

/// Fails if a change failed for any partition. The message lists the partitions for which it succeeded.
pub(super) fn require_all_succeeded<T>(
    results: klamm_client::admin::AdminResults<TopicPartition, T>,
) -> Result<(), PageError> {
    let succeeded =
        joined(results.iter().filter(|(_, result)| result.is_ok()).map(|(partition, _)| partition), ", ");
    results.all().map(drop).map_err(|error| match PageError::from(error) {
        PageError::Failure(status, reason) if !succeeded.is_empty() => {
            PageError::Failure(status, format!("{reason}. The change was applied to {succeeded}."))
        }
        other => other,
    })
}
