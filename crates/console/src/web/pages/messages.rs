//! The message pages: searching a topic, and showing a single record in full.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use klamm_client::{ConsumedRecord, Position, TopicPartition};
use klamm_protocol::ordered::{CollectOrdered, TryCollectOrdered};

use super::pieces::{Bounds, joined, say_missing};
use crate::page::form::Form;
use crate::page::input;
use crate::page::link::Link;
use crate::page::model::{Block, Cell, Page, Table, Tone, cells};
use crate::records::decode::{Decoded, Part, dump, indented};
use crate::records::filter::Filter;
use crate::records::search::{Found, Search};
use crate::survey::sight::{Missing, is_denial};
use crate::web::visit::{Shown, Stop, Visit};
use crate::words::{beginning, counted, grouped, size};

/// After this time a search shows what it has found so far, and offers to continue.
const SEARCH_TIME_MAX: Duration = Duration::from_secs(3);
const SEARCH_BYTES_MAX: i64 = 64 << 20;
const TEXT_SHOWN_BYTES: usize = 32 << 10;
const DUMP_SHOWN_BYTES: usize = 1 << 10;

type Offsets = BTreeMap<i32, Range<i64>>;

/// Parses the start of a search into a position and a number of offsets before that position.
fn origin(text: &str) -> Result<(Position, i64), &'static str> {
    let hint = "enter end, end:-100, start, an offset, a time such as 2026-01-31 12:00, or an age such as 2h";
    let number = |text: &str| input::number(text.trim()).filter(|it| *it >= 0).ok_or(hint);
    Ok(match text.to_lowercase().split_once(':').unwrap_or((&text.to_lowercase(), "")) {
        ("start" | "beginning" | "earliest", "") => (Position::Beginning, 0),
        ("end" | "latest", "") => (Position::End, 0),
        ("end", count) => (Position::End, number(count.trim_start_matches('-'))?),
        ("offset", offset) => (Position::Offset(number(offset)?), 0),
        ("time", time) => (Position::Time(input::time_ms(time)?), 0),
        _ => (
            number(text).map(Position::Offset).or(input::time_ms(text).map(Position::Time)).or(Err(hint))?,
            0,
        ),
    })
}

/// Encodes where to resume: one offset per partition, in partition order. A finished partition has an empty
/// entry.
fn resume(rest: &Offsets, partition_count: i32, goes_back: bool) -> String {
    let each = (0..partition_count).map(|partition| {
        rest.get(&partition)
            .map_or(String::new(), |it| format!("{:x}", if goes_back { it.end } else { it.start }))
    });
    joined(each, ".").trim_end_matches('.').to_owned()
}

fn resumed(text: &str) -> Result<BTreeMap<i32, i64>, &'static str> {
    let each = (0..).zip(text.split('.')).filter(|it| !it.1.is_empty());
    each.map(|(partition, text)| {
        Ok((
            partition,
            i64::from_str_radix(text, 16).or(Err("this is not a valid position from an earlier search"))?,
        ))
    })
    .try_collect_ordered()
}

fn from(bounds: &Bounds, goes_back: bool, place: impl Fn(&TopicPartition) -> Option<i64>) -> Offsets {
    let each = bounds.iter().filter_map(|(at, it)| {
        let offset = place(at)?.clamp(it.start, it.end);
        Some((at.partition, if goes_back { it.start..offset } else { offset..it.end }))
    });
    each.collect_ordered()
}

fn count(offsets: &Offsets) -> i64 {
    offsets.values().map(|it| it.end - it.start).sum()
}

fn with_aborted(visit: &Visit<'_>, link: Link) -> Link {
    if visit.input.is_set("aborted") { link.with("aborted", "on") } else { link }
}

pub(super) async fn list(visit: &Visit<'_>, page: &mut Page, name: &str) -> Shown {
    visit.topic_head(page, name);
    page.form(
        Form::ask(visit.here(), "Search")
            .line("key", "Key")
            .line("text", "Text")
            .line("path", "JSON path")
            .line("equals", "Equals")
            .line("p", "Partition")
            .value("all")
            .line("from", "From")
            .value("end")
            .hint("end, start, an offset, a time, or an age such as 2h")
            .choice("dir", "Direction", ["", "older", "newer"])
            .check("aborted", "Include aborted"),
    );
    let input = visit.input;
    let filter = Filter::of(visit.input)?;
    let (place, before) = input.parsed("from", origin)?.unwrap_or((Position::End, 0));
    let directions =
        if (place, before) == (Position::End, 0) { ["older", "newer"] } else { ["newer", "older"] };
    let goes_back = input.one_of("dir", &directions)? == "older";
    let reads_committed = !input.is_set("aborted");
    let hits_max = input.number("limit", 1..=500)?.unwrap_or(50) as usize;
    let cursors = input.parsed("resume", resumed)?;
    let topic = visit.topic(name).await?;
    let mut missing = Missing::default();
    let mut bounds = visit.bounds(visit.chosen("p", &topic)?, &mut missing).await;
    if reads_committed {
        hide_unstable(visit, page, &mut bounds).await?;
    }
    let places = missing
        .note_each("offsets", visit.admin.offsets(Vec::from_iter(bounds.keys().cloned()), place).await);
    say_missing(page, &missing);
    // A backward search from an offset includes that offset.
    let shift = i64::from(goes_back && matches!(place, Position::Offset(_))) - before;
    let whole = from(&bounds, goes_back, |at| Some(places.get(at)?.saturating_add(shift)));
    let wanted = cursors
        .as_ref()
        .map_or(whole.clone(), |all| from(&bounds, goes_back, |at| all.get(&at.partition).copied()));
    let partition_count = topic.partitions.len() as i32;
    let first = filter
        .key
        .as_ref()
        .filter(|_| bounds.len() > 1)
        .map(|key| klamm_client::wire::partition_of(key.as_bytes(), partition_count));
    let _place = visit.cluster.readers.take(visit.caller).await;
    let search = Search {
        admin: visit.admin,
        registry: visit.registry.as_ref(),
        topic: name,
        filter,
        goes_back,
        reads_committed,
        first,
        hits_max,
        bytes_max: SEARCH_BYTES_MAX,
        deadline: tokio::time::Instant::now() + SEARCH_TIME_MAX,
    };
    let mut found = search.run(wanted).await?;
    // A partition that is unavailable for this page keeps its position for the next page.
    let away = cursors
        .into_iter()
        .flatten()
        .filter(|it| it.0 < partition_count && !bounds.contains_key(&TopicPartition::new(name, it.0)));
    found.rest.extend(away.map(|(partition, offset)| (partition, offset..offset)));
    show(visit, page, &search, &found, count(&whole))?;
    if !found.rest.is_empty() {
        page.add(Block::Actions(vec![(
            "Go on",
            visit.again(&["resume"]).with("resume", resume(&found.rest, partition_count, goes_back)),
        )]));
    }
    Ok(())
}

async fn hide_unstable(visit: &Visit<'_>, page: &mut Page, bounds: &mut Bounds) -> Shown {
    let stable = visit.admin.stable_offsets(bounds.keys().cloned().collect()).await?.all()?;
    let mut hidden = 0;
    for (at, it) in bounds {
        let end = stable[at].clamp(it.start, it.end);
        hidden += std::mem::replace(&mut it.end, end) - end;
    }
    if hidden > 0 {
        page.note(
            Tone::Plain,
            format!(
                "An open transaction hides up to {}. Select “Include aborted” to show them.",
                counted(hidden, "record")
            ),
        );
    }
    Ok(())
}

fn show(visit: &Visit<'_>, page: &mut Page, search: &Search<'_>, found: &Found, whole: i64) -> Shown {
    for error in found.errors.values().take(10) {
        if is_denial(error) {
            return Err(error.clone().into());
        }
        page.note(Tone::Bad, error.to_string());
    }
    let read = grouped((whole - count(&found.rest)).max(0));
    let mut progress = cells![format!(
        "{} found; searched {read} of {}",
        grouped(found.hits.len() as i64),
        counted(whole, "record")
    )];
    progress.extend(
        found
            .reached
            .into_iter()
            .flat_map(|time| cells![if search.goes_back { "back to" } else { "up to" }, Cell::Time(time)]),
    );
    progress.extend(search.first.map(|it| {
        format!(
            "(searching partition {it} first, because Kafka's default partitioner assigns this key to \
                 it)"
        )
        .into()
    }));
    page.text(progress);
    if let Some((count, why)) = &found.undecoded {
        page.note(
            Tone::Warn,
            format!(
                "{} could not be decoded, so matches may have been missed: {why}",
                counted(*count, "record")
            ),
        );
    }
    if let Some((hit, why)) = found.hits.iter().find_map(|hit| Some((hit, hit.problem.as_ref()?))) {
        page.note(
            Tone::Warn,
            format!(
                "Offset {} of partition {} is shown undecoded, because decoding it with a schema \
                 failed: {why}",
                hit.offset, hit.partition
            ),
        );
    }
    let rows = found.hits.iter().map(|hit| {
        cells![
            with_aborted(
                visit,
                visit.record_link(&TopicPartition::new(search.topic, hit.partition), hit.offset)
            )
            .named(hit.offset),
            hit.partition,
            Cell::Time(hit.time),
            hit.key.clone().map(Cell::Code),
            hit.value.clone().map(Cell::Code),
        ]
    });
    page.table(Table::new("messages", &["Offset", "Partition", "Time", "Key", "Value"], rows));
    Ok(())
}

pub(super) async fn one(
    visit: &Visit<'_>,
    page: &mut Page,
    place @ [topic, partition, asked]: [&str; 3],
) -> Shown {
    visit.head(page, "Topics", Some(topic), format!("Offset {asked} of {topic}-{partition}"));
    page.trail.push(visit.link(&["topics", topic, "messages"]).named("Messages"));
    let held = visit.record(place).await?;
    let record = held.record.get();
    let at = record.topic_partition();
    let offset = record.offset();
    let is_exact = input::number(asked) == Some(record.offset());
    if visit.input.is_set("download") {
        let part = visit.input.one_of("download", &["key", "value"])?;
        let file = is_exact
            .then(|| format!("{at}-{offset}.{part}"))
            .ok_or_else(|| Stop::not_found("This record no longer exists."))?;
        return Err(Stop::Download(
            file,
            held.into_download(visit, if part == "key" { Part::Key } else { Part::Value })?,
        ));
    }
    page.title = format!("Offset {offset} of {at}");
    if !is_exact {
        page.note(
            Tone::Plain,
            format!(
                "Offset {asked} was removed by compaction, was aborted, or is a transaction marker. This is \
             the next record."
            ),
        );
    }
    let mut actions = Vec::new();
    if let Some(group) = visit.input.given("group") {
        page.trail = cells![visit.link(&["groups"]).named("Groups"), visit.item("groups", group)];
        page.text(
            "The group has not committed this record. A consumer that commits in batches may be stuck on \
             a later record.",
        );
        let reset = visit.link(&["groups", group, "reset"]).with("topic", topic).with("p", partition);
        actions.push(("Skip it", reset.with("to", "offset").with("at", offset + 1)));
    }
    actions.push((
        "Send it again",
        with_aborted(
            visit,
            visit.link(&["topics", topic, "messages", partition, &offset.to_string(), "again"]),
        ),
    ));
    actions.retain(|_| visit.may_change);
    let around = with_aborted(visit, visit.link(&["topics", topic, "messages"]))
        .with("p", partition)
        .with("from", offset);
    actions.extend([("Older", around.clone().with("dir", "older")), ("Newer", around)]);
    page.add(Block::Actions(actions));
    whole(visit, page, &record).await
}

pub(super) async fn whole(visit: &Visit<'_>, page: &mut Page, record: &ConsumedRecord<'_>) -> Shown {
    let clock = if record.is_log_append_time() { "the broker" } else { "the producer" };
    page.facts(
        ["Time", "Stamped by", "Partition", "Offset"],
        cells![Cell::Time(record.timestamp()), clock, record.partition(), record.offset()],
    );
    let here = with_aborted(visit, visit.record_link(record.topic_partition(), record.offset()));
    for (part, name, of_bytes) in [(Part::Key, "Key", "Key bytes"), (Part::Value, "Value", "Value bytes")] {
        page.heading(name);
        let Some(Decoded { bytes, text, by, problem }) = part.decode(record, visit.registry.as_ref()).await
        else {
            page.text(if part == Part::Key {
                "This record has no key."
            } else {
                "This record has no value. It is a tombstone."
            });
            continue;
        };
        problem.inspect(|why| page.note(Tone::Warn, format!("Decoding with a schema failed: {why}")));
        let json = text.as_deref().and_then(indented);
        let kind = by
            .as_deref()
            .or(json.as_ref().map(|_| "JSON"))
            .or(text.as_ref().map(|_| "text"))
            .unwrap_or("bytes");
        let text = json.as_deref().or(text.as_deref());
        let cut = if text.map_or(bytes.len() > DUMP_SHOWN_BYTES, |it| it.len() > TEXT_SHOWN_BYTES) {
            "; only the beginning is shown"
        } else {
            ""
        };
        let download = here
            .clone()
            .with("download", name.to_lowercase())
            .named(format!("Download the {}", name.to_lowercase()));
        page.text(cells![format!("{} of {kind}{cut}.", size(bytes.len() as i64)), download]);
        text.inspect(|text| page.add(Block::Listing(name, beginning(text, TEXT_SHOWN_BYTES))));
        if text.is_none() || by.is_some() {
            page.add(Block::Listing(of_bytes, dump(&bytes[..bytes.len().min(DUMP_SHOWN_BYTES)])));
        }
    }
    if record.headers().len() > 0 {
        page.heading("Headers");
        // Allow long values, because a dead-letter record has a stack trace in a header.
        let shown = |bytes| {
            Cell::Code(Decoded::plain(bytes).line(TEXT_SHOWN_BYTES / record.headers().len().min(100)))
        };
        page.table(visit.paged(
            "headers",
            &["Name", "Value"],
            &Vec::from_iter(record.headers().take(10_000)),
            |(name, value)| cells![shown(name), value.map(shown)],
        )?);
    }
    Ok(())
}
