//! Renders a page as JSON.
//!
//! The keys are derived from the displayed names of facts, tables, columns and links. Sizes, durations and
//! counts are plain numbers.

use serde_json::{Map, Value, json};

use super::model::{Block, Cell, Page};

pub(crate) fn render(page: &Page) -> String {
    let mut document = json!({"title": page.title, "links": {}});
    let mut notes = Vec::new();
    for block in &page.blocks {
        match block {
            Block::Heading(_) | Block::Form(_) => {}
            Block::Text(text) | Block::Note(_, text) => notes.push(value(text)),
            Block::Actions(links) => {
                links.iter().for_each(|(name, link)| document["links"][key(name)] = link.as_str().into())
            }
            Block::Facts(facts) => {
                facts.iter().for_each(|(name, cell)| document["facts"][key(name)] = value(cell))
            }
            Block::Listing(name, text) => document[key(name)] = json!(text),
            Block::Diff(old, new) => document["difference"] = json!({"old": old, "new": new}),
            Block::Chart(chart) => document[key(chart.title)] = json!(chart.points),
            Block::Table(table) => {
                let row = |row: &Vec<Cell>| {
                    Map::from_iter(table.columns.iter().zip(row).map(|(name, cell)| (key(name), value(cell))))
                };
                document[key(table.name)] = table.rows.iter().map(row).collect();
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

fn key(name: &str) -> String {
    name.to_lowercase().replace(' ', "_")
}

fn value(cell: &Cell) -> Value {
    match cell {
        Cell::Unknown => Value::Null,
        Cell::Text(text) | Cell::Code(text) | Cell::Badge(_, text) => json!(text),
        Cell::Number(number)
        | Cell::Count(number)
        | Cell::Bytes(number)
        | Cell::Duration(number)
        | Cell::Time(number) => json!(number),
        Cell::Rate(rate) => json!(rate),
        Cell::Link(text, _) => value(text),
        Cell::Row(cells) => cells.iter().map(value).collect(),
    }
}
