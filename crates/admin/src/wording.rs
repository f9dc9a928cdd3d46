//! Counts and lists in messages.

use std::fmt::Display;

use klamm_util::text::escape_controls;

/// Formats a count with a noun that has a regular plural, as in `1 topic` and `2 topics`.
pub fn counted(count: impl Display, noun: &str) -> String {
    match count.to_string().as_str() {
        "1" => format!("1 {noun}"),
        count => format!("{count} {noun}s"),
    }
}

/// Lists the first `shown_max` items, and counts the rest.
pub fn abbreviate(items: &[impl Display], shown_max: usize) -> String {
    let shown: Vec<String> = items.iter().take(shown_max).map(ToString::to_string).collect();
    let text = escape_controls(&shown.join(", "), &[]).into_owned();
    match items.len() - shown.len() {
        0 => text,
        more => format!("{text} and {more} more"),
    }
}
