//! Renders a page as JSON.
//!
//! Each fact, column, link and chart has the key of its [`Label`]. Sizes, durations and counts are plain
//! numbers.

use klamm_util::ordered::CollectOrdered as _;
use serde_json::{Map, Value, json};

use super::model::{Block, Cell, Label, Page};

pub(crate) fn render(page: &Page) -> String {
    let mut document = json!({"title": page.title, "as_of": page.time(), "links": {}});
    let mut notes = Vec::new();
    for block in &page.blocks {
        match block {
            Block::Heading(_) | Block::Form(_) | Block::Confirmation { .. } => {}
            Block::Text(text) | Block::Note(_, text) => notes.push(value(text)),
            Block::Actions(links) => {
                for (name, link) in links {
                    document["links"][name.key()] = link.as_str().into();
                }
            }
            Block::Follow { next, skipped, .. } => {
                document["links"]["next"] = next.as_str().into();
                document["facts"]["skipped"] = json!(skipped);
            }
            Block::Facts(facts) => {
                for (name, cell) in facts {
                    document["facts"][name.key()] = value(cell);
                }
            }
            Block::Listing { name, shown, .. } => document[Label::new(name).key()] = json!(shown),
            Block::Diff(old, new) => document["difference"] = json!({"old": old, "new": new}),
            Block::Chart(chart) => document[chart.title.key()] = json!(chart.points),
            Block::Table(table) => {
                let row = |row: &Vec<Cell>| {
                    table
                        .columns
                        .iter()
                        .zip(row)
                        .map(|(name, cell)| (name.key(), value(cell)))
                        .collect_ordered::<Map<_, _>>()
                };
                document[table.name] = table.rows.iter().map(row).collect();
                if let Some((_, _, [_, Some(next)])) = &table.pagination {
                    document["links"]["next"] = next.as_str().into();
                }
            }
        }
    }

    document["notes"] = notes.into();
    if let Some((parameter, message)) = &page.problem {
        document["error"] = json!({"parameter": parameter, "message": message});
    }
    document.to_string()
}

fn value(cell: &Cell) -> Value {
    match cell {
        Cell::Unknown => Value::Null,
        Cell::Text(text) | Cell::Code(text) | Cell::Badge(_, text) => json!(text),
        Cell::Number(number)
        | Cell::Count(number)
        | Cell::Bytes(number)
        | Cell::Duration(number)
        | Cell::Percent(number)
        | Cell::Time(number) => json!(number),
        Cell::Rate(rate) => json!(rate),
        Cell::Link(text, _) => value(text),
        Cell::Row(cells) => cells.iter().map(value).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::page::link::Base;
    use crate::page::model::{Table, Tone, cells, labels};

    #[test]
    fn keys_are_the_labels_in_snake_case_and_values_are_as_on_the_page() {
        let mut page = Page::default();
        page.facts(
            labels!["In-sync replicas", "Records (upper bound)"],
            vec![Cell::Count(3), Cell::Number(7)],
        );
        page.add(Block::Actions(vec![(Label::new("Continue"), Base::default().link(["more"]))]));
        let row = cells![Cell::Badge(Tone::Bad, "offline".to_owned())];
        page.table(Table::new("brokers", &labels!["State"], std::iter::once(row)));

        let document: Value = serde_json::from_str(&render(&page)).unwrap();
        assert_eq!(document["facts"], json!({"in_sync_replicas": 3, "records_upper_bound": 7}));
        assert_eq!(document["links"], json!({"continue": "/more"}));
        assert_eq!(document["brokers"], json!([{"state": "offline"}]));
    }
}
