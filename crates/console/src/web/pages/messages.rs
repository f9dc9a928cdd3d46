//! The message pages: searching a topic, and showing a single record in full.

use klamm_admin::records::{Decoded, NumberType, Problem, RecordPart};
use klamm_client::{ConsumedRecord, Position, TopicPartition};

use super::components::{show_missing, show_time};
use super::query::{self, OffsetRanges, offset_count, ranges_from, with_view};
use crate::display::{format_bytes, format_number, pluralize, truncate};
use crate::page::input;
use crate::page::model::{Block, Cell, Label, Page, Tone, cells, labels};
use crate::records::display::{cell_text, hex_dump, pretty_json};
use crate::records::export::{Export, ExportError};
use crate::records::filter::Filter;
use crate::records::search::{Search, SearchResult};
use crate::snapshot::visibility::MissingData;
use crate::web::context::{Outcome, PageError, PageResult, RequestContext};

const TEXT_SHOWN_BYTES: usize = 32 << 10;
/// A longer text can only be downloaded.
const COPIED_BYTES_MAX: usize = 1 << 20;
const DUMP_SHOWN_BYTES: usize = 1 << 10;

/// The reason why a parameter does not name a position in a topic.
#[derive(Debug, thiserror::Error)]
enum PositionError {
    #[error("enter end, end:-100, start, an offset, a time such as 2026-01-31 12:00, or an age such as 2h")]
    Start,
    #[error(transparent)]
    Time(#[from] input::InvalidTime),
}

/// Parses the start of a search into a position and a number of offsets before that position.
fn parse_start(text: &str) -> Result<(Position, i64), PositionError> {
    let lowercase = text.to_lowercase();
    let number = |text: &str| {
        input::parse_number(text.trim()).filter(|number| *number >= 0).ok_or(PositionError::Start)
    };
    Ok(match lowercase.split_once(':').unwrap_or((&lowercase, "")) {
        ("start" | "beginning" | "earliest", "") => (Position::Beginning, 0),
        ("end" | "latest", "") => (Position::End, 0),
        ("end", count) => (Position::End, number(count.trim_start_matches('-'))?),
        ("offset", offset) => (Position::Offset(number(offset)?), 0),
        ("time", time) => (Position::Time(input::parse_time_ms(time)?), 0),
        _ => match number(text) {
            Ok(offset) => (Position::Offset(offset), 0),
            Err(error) => (Position::Time(input::parse_time_ms(text).map_err(|_| error)?), 0),
        },
    })
}

pub(super) async fn list(context: &RequestContext<'_>, page: &mut Page, name: &str) -> PageResult<Outcome> {
    context.set_topic_header(page, name);
    page.form(
        query::filter_form(context, "Search")
            .text("from", "From")
            .value("end")
            .hint("end, start, an offset, a time, or an age such as 2h")
            .select("dir", "Direction", ["", "older", "newer"])
            .checkbox("aborted", "Include aborted"),
    );

    let input = context.input;
    let filter = Filter::from_input(input)?;
    let (mut position, before) = input.parsed("from", parse_start)?.unwrap_or((Position::End, 0));
    let directions =
        if (position, before) == (Position::End, 0) { ["older", "newer"] } else { ["newer", "older"] };
    let is_backward = input.one_of("dir", &directions)? == "older";
    let hits_max = query::hits_max(context)?;
    let cursors = input.parsed("resume", query::parse_cursor)?;

    let topic = context.topic(name).await?;
    let mut missing = MissingData::default();
    let mut bounds = context.bounds(context.selected_partitions("p", &topic)?, &mut missing).await;
    query::show_hidden(page, query::hide_unstable(context, &mut bounds).await?);
    // A bare number that is no offset of the topic may be a time in milliseconds.
    if let Position::Offset(number) = position
        && bounds.values().all(|range| range.end < number)
        && input::parse_time_ms(input.raw_or_empty("from")) == Ok(number)
    {
        position = Position::Time(number);
    }
    let start_offsets = missing.ok_or_record_each(
        "offsets",
        context.admin.offsets(Vec::from_iter(bounds.keys().cloned()), position).await,
    );
    show_missing(page, &missing);

    // A backward search from an offset includes that offset.
    let shift = i64::from(is_backward && matches!(position, Position::Offset(_))) - before;
    let full_ranges = ranges_from(&bounds, is_backward, |topic_partition| {
        Some(start_offsets.get(topic_partition)?.saturating_add(shift))
    });
    if input.is_set("export") {
        return export(context, name, filter, full_ranges, &missing).await;
    }

    let ranges = cursors.as_ref().map_or(full_ranges.clone(), |offsets| {
        ranges_from(&bounds, is_backward, |topic_partition| offsets.get(&topic_partition.partition).copied())
    });
    let partition_count = topic.partitions.len() as i32;
    let key = filter.key.as_ref().filter(|_| bounds.len() > 1);
    let first_partition = key.map(|key| klamm_client::partition_of(key.as_str().as_bytes(), partition_count));

    let _slot = context.cluster.readers.take(context.caller).await;
    let search = Search { is_backward, first_partition, ..query::search(context, name, filter, hits_max)? };
    let mut result = search.run(ranges).await?;

    // A partition that is unavailable for this page keeps its position for the next page.
    let unavailable = cursors.into_iter().flatten().filter(|(partition, _)| {
        *partition < partition_count && !bounds.contains_key(&TopicPartition::new(name, *partition))
    });
    result.remaining.extend(unavailable.map(|(partition, offset)| (partition, offset..offset)));

    query::show_errors(page, &result)?;
    show_progress(page, &search, &result, offset_count(&full_ranges));
    show_time(page, "The search starts at", position);
    query::show_hits(context, page, name, &result);

    let resume = query::encode_cursor(partition_count, |partition| {
        result.remaining.get(&partition).map(|range| if is_backward { range.end } else { range.start })
    });
    let link = || context.self_link_with_params(&["resume"]);
    let export_link =
        |kind| context.self_link_with_params(&["resume", "format", "limit"]).with("export", kind);
    let next = (Label::new("Continue"), link().with("resume", resume));
    let exports = [
        (Label::new("Export as JSON lines"), export_link("jsonl")),
        (Label::new("Export as CSV"), export_link("csv")),
    ];
    page.add(Block::Actions(
        (!result.remaining.is_empty()).then_some(next).into_iter().chain(exports).collect(),
    ));
    Ok(Outcome::Page)
}

async fn export(
    context: &RequestContext<'_>,
    topic: &str,
    filter: Filter,
    offsets: OffsetRanges,
    missing: &MissingData,
) -> PageResult<Outcome> {
    let extension = context.input.one_of("export", &["jsonl", "csv"])?;
    if !missing.0.is_empty() {
        return Err(PageError::unavailable("Nothing was exported, because some partitions cannot be read."));
    }

    let export = Export {
        admin: context.admin.clone(),
        registry: context.registry.clone(),
        topic: topic.to_owned(),
        filter,
        formats: query::decoder(context)?.formats,
        reads_committed: !context.input.is_set("aborted"),
        is_csv: extension == "csv",
        offsets,
    };
    match export.start(context.download_slot()?).await {
        Ok(body) => Ok(Outcome::Export(format!("{topic}.{extension}"), body)),
        Err(ExportError::Cluster(error)) => Err(error.into()),
        Err(error) => Err(PageError::unavailable(format!("Nothing was exported, because {error}."))),
    }
}

fn show_progress(page: &mut Page, search: &Search<'_>, result: &SearchResult, total: i64) {
    let read = format_number((total - offset_count(&result.remaining)).max(0));
    let mut progress = cells![format!(
        "{} found; searched {read} of {}",
        format_number(result.hits.len() as i64),
        pluralize(total, "record")
    )];
    if let Some(time) = result.reached {
        progress.extend(cells![if search.is_backward { "back to" } else { "up to" }, Cell::Time(time)]);
    }
    if let Some(partition) = search.first_partition {
        let reason = "Kafka's default partitioner assigns this key to it";
        progress.push(format!("(searching partition {partition} first, because {reason})").into());
    }
    page.text(progress);
}

pub(super) async fn detail(
    context: &RequestContext<'_>,
    page: &mut Page,
    location @ [topic, partition, requested]: [&str; 3],
) -> PageResult<Outcome> {
    context.set_header(page, "Topics", Some(topic), format!("Offset {requested} of {topic}-{partition}"));
    page.breadcrumbs.push(context.link(&["topics", topic, "messages"]).named("Messages"));

    let fetched = context.fetch_record(location).await?;
    let record = fetched.record.get();
    let topic_partition = record.topic_partition();
    let offset = record.offset();
    let is_exact = input::parse_number(requested) == Some(record.offset());

    if context.input.is_set("download") {
        let part = context.input.one_of("download", &["key", "value"])?;
        if !is_exact {
            return Err(PageError::not_found("This record no longer exists."));
        }
        let file = format!("{topic_partition}-{offset}.{part}");
        let part = if part == "key" { RecordPart::Key } else { RecordPart::Value };
        if part == RecordPart::Value && klamm_admin::connect::value_without_secrets(&record).is_some() {
            return Err(PageError::not_found(
                "This value has a connector's secrets, which the console does not show.",
            ));
        }
        return Ok(Outcome::Download(file, fetched.into_download(context, part)?));
    }

    page.title = format!("Offset {offset} of {topic_partition}");
    if !is_exact {
        page.note(
            Tone::Plain,
            format!(
                "Offset {requested} was removed by compaction, was aborted, or is a transaction marker. This is \
             the next record."
            ),
        );
    }

    let mut actions = Vec::new();
    if let Some(group) = context.input.raw("group") {
        page.breadcrumbs =
            cells![context.link(&["groups"]).named("Groups"), context.item_link("groups", group)];
        page.text(
            "The group has not committed this record. A consumer that commits in batches may be stuck on \
             a later record.",
        );
        let reset = context.link(&["groups", group, "reset"]).with("topic", topic).with("p", partition);
        actions.push((Label::new("Skip this record"), reset.with("to", "offset").with("at", offset + 1)));
    }
    actions.push((
        Label::new("Resend"),
        with_view(
            context,
            context.link(&["topics", topic, "messages", partition, &offset.to_string(), "again"]),
        ),
    ));
    if !context.may_change {
        actions.clear();
    }

    let around = with_view(context, context.link(&["topics", topic, "messages"]))
        .with("p", partition)
        .with("from", offset);
    actions.extend([
        (Label::new("Older messages"), around.clone().with("dir", "older")),
        (Label::new("Newer messages"), around),
    ]);
    page.add(Block::Actions(actions));
    show_record(context, page, &record).await?;
    Ok(Outcome::Page)
}

pub(super) async fn show_record(
    context: &RequestContext<'_>,
    page: &mut Page,
    record: &ConsumedRecord<'_>,
) -> PageResult {
    let clock = if record.is_log_append_time() {
        Cell::from("broker (LogAppendTime)")
    } else {
        Cell::from("producer (CreateTime)")
    };
    page.facts(
        labels!["Timestamp", "Timestamp source", "Partition", "Offset",],
        cells![Cell::Time(record.timestamp()), clock, record.partition(), record.offset()],
    );

    let decoder = query::decoder(context)?;
    let here = with_view(context, context.record_link(record.topic_partition(), record.offset()));
    for (part, name, bytes_label) in
        [(RecordPart::Key, "Key", "Key bytes"), (RecordPart::Value, "Value", "Value bytes")]
    {
        page.heading(name);
        let Some(Decoded { bytes, text, format, problem, .. }) = decoder.decode(record, part).await else {
            page.text(if part == RecordPart::Key {
                "This record has no key."
            } else {
                "This record has no value. It is a tombstone."
            });
            continue;
        };
        if let Some(reason) = problem.filter(|problem| *problem != Problem::NoRegistry) {
            page.note(Tone::Warn, format!("Decoding with a schema failed: {reason}"));
        }

        let json = text.as_deref().and_then(pretty_json);
        let kind = format
            .as_deref()
            .or(json.as_ref().map(|_| "JSON"))
            .or(text.as_ref().map(|_| "text"))
            .unwrap_or("binary");
        let exact = text.as_deref().filter(|text| text.len() <= COPIED_BYTES_MAX).map(str::to_owned);
        let text = json.as_deref().or(text.as_deref());
        let suffix = if text.map_or(bytes.len() > DUMP_SHOWN_BYTES, |text| text.len() > TEXT_SHOWN_BYTES) {
            "; only the beginning is shown"
        } else {
            ""
        };
        let download = here
            .clone()
            .with("download", name.to_lowercase())
            .named(format!("Download the {}", name.to_lowercase()));
        page.text(cells![
            format!("Format: {kind}. Size: {}{suffix}.", format_bytes(bytes.len() as i64)),
            download
        ]);

        if let Some(text) = text {
            page.add(Block::Listing { name, shown: truncate(text, TEXT_SHOWN_BYTES), exact });
        }
        let readings = NumberType::ALL.into_iter().filter(|_| text.is_none()).filter_map(|number_type| {
            Some(format!("{} as {}", number_type.decode(bytes)?, number_type.name()))
        });
        if let Some(readings) = readings.reduce(|first, second| format!("{first}, or {second}")) {
            page.text(format!("As a big-endian number, it is {readings}."));
        }
        if text.is_none() || format.is_some() {
            let shown = hex_dump(&bytes[..bytes.len().min(DUMP_SHOWN_BYTES)]);
            let exact = (bytes.len() <= DUMP_SHOWN_BYTES).then(|| hex::encode(bytes));
            page.add(Block::Listing { name: bytes_label, shown, exact });
        }
    }

    if record.headers().len() > 0 {
        page.heading("Headers");
        // Allow long values, because a dead-letter record has a stack trace in a header.
        let to_cell = |bytes| {
            Cell::Code(cell_text(
                &Decoded::plain(bytes),
                decoder.form,
                TEXT_SHOWN_BYTES / record.headers().len().min(100),
            ))
        };
        page.table(context.paginate(
            "headers",
            &labels!["Name", "Value"],
            &Vec::from_iter(record.headers().take(10_000)),
            |(name, value)| cells![to_cell(name), value.map(to_cell)],
        )?);
    }
    Ok(())
}
