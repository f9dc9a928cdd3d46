//! The parameters that select records, which the search, its export and the live view share.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use klamm_admin::records::{DataFormat, Decoder, JsonForm};
use klamm_client::TopicPartition;
use klamm_util::ordered::{CollectOrdered, TryCollectOrdered};

use super::components::{Bounds, joined};
use crate::display::pluralize;
use crate::page::form::Form;
use crate::page::link::Link;
use crate::page::model::{Cell, Page, Table, Tone, cells, labels};
use crate::records::filter::Filter;
use crate::records::search::{Search, SearchResult};
use crate::snapshot::visibility::is_authorization_error;
use crate::web::context::{PageResult, RequestContext};

const HITS_MAX: i64 = 500;
/// After this time a search shows what it has found so far.
const SEARCH_TIME_MAX: Duration = Duration::from_secs(3);
const SEARCH_BYTES_MAX: i64 = 64 << 20;

const FORMAT_PARAMETERS: [&str; 2] = ["key-format", "value-format"];

pub(super) type OffsetRanges = BTreeMap<i32, Range<i64>>;

#[derive(Debug, thiserror::Error)]
#[error("this is not a valid position from an earlier search")]
pub(super) struct InvalidCursor;

/// Encodes one offset per partition, in partition order. A partition without one has an empty entry.
pub(super) fn encode_cursor(partition_count: i32, offset: impl Fn(i32) -> Option<i64>) -> String {
    let entries = (0..partition_count)
        .map(|partition| offset(partition).map_or(String::new(), |offset| format!("{offset:x}")));
    joined(entries, ".").trim_end_matches('.').to_owned()
}

pub(super) fn parse_cursor(text: &str) -> Result<BTreeMap<i32, i64>, InvalidCursor> {
    let entries = (0..).zip(text.split('.')).filter(|(_, text)| !text.is_empty());
    entries
        .map(|(partition, text)| Ok((partition, i64::from_str_radix(text, 16).map_err(|_| InvalidCursor)?)))
        .try_collect_ordered()
}

/// Returns the offsets before or after a start offset in each partition.
pub(super) fn ranges_from(
    bounds: &Bounds,
    is_backward: bool,
    start_offset: impl Fn(&TopicPartition) -> Option<i64>,
) -> OffsetRanges {
    let entries = bounds.iter().filter_map(|(topic_partition, range)| {
        let offset = start_offset(topic_partition)?.clamp(range.start, range.end);
        Some((topic_partition.partition, if is_backward { range.start..offset } else { offset..range.end }))
    });
    entries.collect_ordered()
}

pub(super) fn offset_count(offsets: &OffsetRanges) -> i64 {
    offsets.values().map(|range| range.end - range.start).sum()
}

/// Adds the request's parameters that decide which records are read, and how they are shown.
pub(super) fn with_view(context: &RequestContext<'_>, link: Link) -> Link {
    let link = if context.input.is_set("aborted") { link.with("aborted", "on") } else { link };
    FORMAT_PARAMETERS.into_iter().fold(link, |link, name| match context.input.text(name) {
        None | Some("auto") => link,
        Some(format) => link.with(name, format),
    })
}

pub(super) fn filter_form(context: &RequestContext<'_>, button: &str) -> Form {
    Form::query(context.self_link(), button)
        .text("key", "Key")
        .text("text", "Text")
        .text("path", "JSON path")
        .text("equals", "Equals")
        .text("p", "Partition")
        .value("all")
        .select("key-format", "Key format", DataFormat::NAMES)
        .select("value-format", "Value format", DataFormat::NAMES)
}

/// Scripts get the standard form, and bytes that are not text in hexadecimal.
pub(super) fn decoder<'a>(context: &'a RequestContext<'_>) -> PageResult<Decoder<'a>> {
    let form = if context.input.wants_json() { JsonForm::Standard } else { JsonForm::Readable };
    let [key, value] =
        FORMAT_PARAMETERS.map(|name| context.input.one_of(name, &DataFormat::NAMES).map(DataFormat::named));
    Ok(Decoder { registry: context.registry.as_deref(), form, formats: [key?, value?] })
}

/// Returns a backward search with the request's filter. Its time begins to run now.
pub(super) fn search<'a>(
    context: &'a RequestContext<'_>,
    topic: &'a str,
    filter: Filter,
    hits_max: usize,
) -> PageResult<Search<'a>> {
    Ok(Search {
        admin: context.admin,
        decoder: decoder(context)?,
        topic,
        filter,
        is_backward: true,
        reads_committed: !context.input.is_set("aborted"),
        first_partition: None,
        hits_max,
        bytes_max: SEARCH_BYTES_MAX,
        deadline: tokio::time::Instant::now() + SEARCH_TIME_MAX,
    })
}

/// A page that continues a live view has as many rows as that view keeps, so that a burst is not skipped.
pub(super) fn hits_max(context: &RequestContext<'_>) -> PageResult<usize> {
    let default = if context.input.text("after").is_some() { HITS_MAX } else { 50 };
    Ok(context.input.number("limit", 1..=HITS_MAX)?.unwrap_or(default) as usize)
}

/// Ends the bounds at the first open transaction, unless the request includes aborted records. Returns how many offsets that hides.
pub(super) async fn hide_unstable(context: &RequestContext<'_>, bounds: &mut Bounds) -> PageResult<i64> {
    if context.input.is_set("aborted") {
        return Ok(0);
    }

    let stable = context.admin.stable_offsets(bounds.keys().cloned().collect()).await?.all()?;
    let mut hidden = 0;
    for (partition, range) in bounds {
        let end = stable[partition].clamp(range.start, range.end);
        hidden += std::mem::replace(&mut range.end, end) - end;
    }
    Ok(hidden)
}

pub(super) fn show_hidden(page: &mut Page, hidden: i64) {
    if hidden > 0 {
        let count = pluralize(hidden, "record");
        page.note(
            Tone::Plain,
            format!("An open transaction hides up to {count}. Select “Include aborted” to show them."),
        );
    }
}

/// Shows why partitions could not be read. Fails if the user may not read them.
pub(super) fn show_errors(page: &mut Page, result: &SearchResult) -> PageResult {
    for error in result.errors.values().take(10) {
        if is_authorization_error(error) {
            return Err(error.clone().into());
        }
        page.note(Tone::Bad, error.to_string());
    }
    Ok(())
}

pub(super) fn show_hits(context: &RequestContext<'_>, page: &mut Page, topic: &str, result: &SearchResult) {
    if let Some((count, reason)) = &result.undecoded {
        let count = pluralize(*count, "record");
        page.note(
            Tone::Warn,
            format!("{count} could not be decoded, so matches may have been missed: {reason}"),
        );
    }
    if let Some((hit, reason)) = result.hits.iter().find_map(|hit| Some((hit, hit.problem.as_ref()?))) {
        page.note(
            Tone::Warn,
            format!(
                "Offset {} of partition {} is shown undecoded, because decoding it with a schema \
                 failed: {reason}",
                hit.offset, hit.partition
            ),
        );
    }

    let rows = result.hits.iter().map(|hit| {
        let link = context.record_link(&TopicPartition::new(topic, hit.partition), hit.offset);
        cells![
            with_view(context, link).named(hit.offset),
            hit.partition,
            Cell::Time(hit.time),
            hit.key.clone().map(Cell::Code),
            hit.value.clone().map(Cell::Code),
        ]
    });
    page.table(Table::new("messages", &labels!["Offset", "Partition", "Timestamp", "Key", "Value"], rows));
}
