//! The live view of a topic.
//!
//! Each request shows the newest records after a cursor, and links to the next request, which the page's script follows. The console
//! thus keeps nothing for a browser that is slow or paused, and the brokers check the user's ACLs every time.
//!
//! **Invariant:** every offset after the cursor is either searched or counted as skipped.

use super::components::show_missing;
use super::query::{self, offset_count, ranges_from};
use crate::page::model::{Block, Page};
use crate::records::filter::Filter;
use crate::snapshot::visibility::MissingData;
use crate::web::context::{PageResult, RequestContext};

pub(super) async fn show(context: &RequestContext<'_>, page: &mut Page, name: &str) -> PageResult {
    context.set_topic_header(page, name);
    page.form(query::filter_form(context, "Follow").checkbox("aborted", "Include aborted"));

    let filter = Filter::from_input(context.input)?;
    let hits_max = query::hits_max(context)?;
    let cursor = context.input.parsed("after", query::parse_cursor)?;

    let topic = context.topic(name).await?;
    let mut missing = MissingData::default();
    let mut bounds = context.bounds(context.selected_partitions("p", &topic)?, &mut missing).await;
    query::show_hidden(page, query::hide_unstable(context, &mut bounds).await?);

    // The first page begins with the latest records. The ones before those have not been skipped, but were never asked for.
    let is_first = cursor.is_none();
    let is_same_topic = context.input.text("id").is_none_or(|id| id == topic.id);
    let mut cursor = cursor.filter(|_| is_same_topic).unwrap_or_default();
    let deleted_count: i64 = bounds
        .iter()
        .filter_map(|(partition, range)| {
            Some(range.start.saturating_sub(*cursor.get(&partition.partition)?).max(0))
        })
        .fold(0, i64::saturating_add);

    let ranges =
        ranges_from(&bounds, false, |partition| Some(cursor.get(&partition.partition).copied().unwrap_or(0)));
    let _slot = context.cluster.readers.take(context.caller).await;
    let result = query::search(context, name, filter, hits_max)?.run(ranges).await?;

    // A partition that is unavailable keeps its position.
    let available =
        bounds.iter().filter(|(partition, _)| is_first || !result.errors.contains_key(&partition.partition));
    cursor.extend(available.map(|(partition, range)| (partition.partition, range.end)));
    let mut skipped = result.remaining.clone();
    skipped.retain(|partition, _| !is_first && !result.errors.contains_key(partition));

    let after =
        query::encode_cursor(topic.partitions.len() as i32, |partition| cursor.get(&partition).copied());
    let search = (offset_count(&skipped) > 0).then(|| {
        let resume = query::encode_cursor(topic.partitions.len() as i32, |partition| {
            Some(skipped.get(&partition)?.end)
        });
        let link = context.with_params(context.link(&["topics", name, "messages"]), &["after", "id"]);
        link.with("dir", "older").with("resume", resume)
    });
    query::show_errors(page, &result)?;
    show_missing(page, &missing);
    page.add(Block::Follow {
        next: context.self_link_with_params(&["after", "id"]).with("after", after).with("id", &topic.id),
        skipped: offset_count(&skipped).saturating_add(deleted_count),
        search,
    });
    query::show_hits(context, page, name, &result);
    Ok(())
}
