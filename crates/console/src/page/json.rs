//! Renders a page as JSON.
//!
//! The keys are derived from the displayed names of facts, tables, columns and links. Sizes, durations and
//! counts are plain numbers.

use serde_json::{Map, Value, json};

use super::model::{Block, Cell, Page};

pub(crate) fn render(page: &Page) -> String {
    let mut all = json!({"title": page.title, "links": {}});
    let mut notes = Vec::new();
    for block in &page.blocks {
        match block {
            Block::Heading(_) | Block::Form(_) => {}
            Block::Text(text) | Block::Note(_, text) => notes.push(value(text)),
            Block::Actions(links) => {
                links.iter().for_each(|(name, link)| all["links"][key(name)] = link.as_str().into())
            }
            Block::Facts(facts) => {
                facts.iter().for_each(|(name, cell)| all["facts"][key(name)] = value(cell))
            }
            Block::Listing(name, text) => all[key(name)] = json!(text),
            Block::Difference(old, new) => all["difference"] = json!({"old": old, "new": new}),
            Block::Chart(chart) => all[key(chart.title)] = json!(chart.points),
            Block::Table(table) => {
                let row = |row: &Vec<Cell>| {
                    Map::from_iter(table.columns.iter().zip(row).map(|(name, cell)| (key(name), value(cell))))
                };
                all[key(table.name)] = table.rows.iter().map(row).collect();
                if let Some((_, _, [_, Some(next)])) = &table.part {
                    all["links"]["next"] = next.as_str().into();
                }
            }
        }
    }
    all["notes"] = notes.into();
    if let Some((parameter, message)) = &page.problem {
        all["error"] = json!({"parameter": parameter, "message": message});
    }
    all.to_string()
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
        | Cell::Span(number)
        | Cell::Time(number) => json!(number),
        Cell::Rate(rate) => json!(rate),
        Cell::Link(text, _) => value(text),
        Cell::Row(cells) => cells.iter().map(value).collect(),
    }
}
