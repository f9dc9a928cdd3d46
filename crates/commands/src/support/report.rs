//! The output of a command: either tables for people, or one JSON object with an array for each table and an
//! array of failures.

use std::fmt::Display;
use std::io::{self, IsTerminal, Write};

pub(crate) use klamm_admin::wording::{abbreviate, counted};
use klamm_client::admin::AdminResults;
use klamm_util::ordered::CollectOrdered as _;
use klamm_util::ordered::singleton;
use serde_json::{Value, json};
use unicode_width::UnicodeWidthStr as _;

use crate::support::exit::{FAILED, PARTIAL_SUCCESS, print_stderr};

/// A wider cell shifts the rest of its own row, instead of widening the column.
const COLUMN_WIDTH_MAX: usize = 100;

/// Builds a table row. Each cell can be any value that serializes to JSON.
macro_rules! row {
    ($($cell:expr),* $(,)?) => { vec![$(serde_json::json!($cell)),*] };
}
pub(crate) use row;

#[derive(Default)]
pub(crate) struct Report {
    pub(crate) is_json: bool,
    object: serde_json::Map<String, Value>,
    text: String,
    failed: Vec<Value>,
    pub(crate) first_error: Option<klamm_client::Error>,
    pub(crate) has_any_success: bool,
}

impl Report {
    /// Adds a table. `columns` is a space-separated list of the column names as they appear in JSON.
    pub(crate) fn table(&mut self, name: &str, columns: &str, rows: impl IntoIterator<Item = Vec<Value>>) {
        self.add_table(name, columns, &mut rows.into_iter());
    }

    fn add_table(&mut self, name: &str, columns: &str, rows: &mut dyn Iterator<Item = Vec<Value>>) {
        let rows: Vec<_> = rows.collect();
        self.has_any_success |= !rows.is_empty();
        // With JSON output, the text form is kept only if a user may have to confirm a plan.
        if !rows.is_empty() && (!self.is_json || io::stdin().is_terminal()) {
            let is_bold = io::stdout().is_terminal()
                && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
            self.text += if self.text.is_empty() { "" } else { "\n" };
            self.text += &render(columns, &rows, is_bold);
        }
        if self.is_json {
            let objects = rows
                .into_iter()
                .map(|row| Value::Object(columns.split(' ').map(str::to_owned).zip(row).collect_ordered()));
            self.object.insert(name.to_owned(), objects.collect());
        }
    }

    /// Reports each failed item and returns the successful ones.
    pub(crate) fn keep_successes<K: Display + Ord, T>(
        &mut self,
        results: AdminResults<K, T>,
    ) -> std::collections::BTreeMap<K, T> {
        for (key, result) in results.iter() {
            if let Err(error) = result {
                self.fail(key, error);
            }
        }
        results.successes()
    }

    pub(crate) fn fail(&mut self, name: impl Display, error: &klamm_client::Error) {
        self.add_failure(name.to_string(), error);
    }

    fn add_failure(&mut self, name: String, error: &klamm_client::Error) {
        self.first_error.get_or_insert_with(|| error.clone());
        let text = error.to_string();
        print_stderr(format_args!(
            "klamm: {}",
            printable(&if text.contains(&name) { text.clone() } else { format!("{name}: {text}") })
        ));
        self.failed
            .push(json!({"name": name, "code": error.code().map(|code| code.to_string()), "error": text}));
    }

    /// Like [`Report::fail`], for commands that can fail any number of times. Every failure is printed, but
    /// only the first is kept.
    pub(crate) fn fail_in_stream(&mut self, name: impl Display, error: &klamm_client::Error) {
        self.fail(name, error);
        self.failed.truncate(1);
    }

    /// Adds a line for each successful item, such as `created orders`. Only these items count as successes
    /// for the exit code, and not a plan that was shown earlier.
    pub(crate) fn done<K: Display + Ord, T>(&mut self, verb: &str, results: AdminResults<K, T>) {
        let names: Vec<_> = self.keep_successes(results).keys().map(ToString::to_string).collect();
        self.text.extend(names.iter().map(|name| format!("{verb} {}\n", printable(name))));
        if let Value::Array(done) = self.object.entry("done").or_insert(json!([])) {
            done.extend(names.into_iter().map(Value::from));
            self.has_any_success = !done.is_empty();
        }
    }

    pub(crate) fn done_one(&mut self, verb: &str, name: impl Display + Ord) {
        self.done(verb, AdminResults(singleton((name, Ok(())))));
    }

    /// Prints the text collected so far, for example before a confirmation prompt.
    pub(crate) fn show(&mut self) -> io::Result<()> {
        if self.is_json { Ok(()) } else { io::stdout().write_all(self.take_unshown_text().as_bytes()) }
    }

    /// Takes the tables that [`Report::show`] has not printed. With JSON output, that is all of them.
    pub(crate) fn take_unshown_text(&mut self) -> String {
        std::mem::take(&mut self.text)
    }

    /// Prints the remaining output and returns the exit code.
    pub(crate) fn finish(mut self) -> io::Result<u8> {
        let code = if self.failed.is_empty() {
            0
        } else if self.has_any_success {
            PARTIAL_SUCCESS
        } else {
            FAILED
        };

        let mut shown = self.show();
        if self.is_json && !self.object.is_empty() {
            self.object.insert("failed".to_owned(), self.failed.into());
            shown = crate::support::terminal::print_stdout(format!("{}\n", Value::from(self.object)));
        }
        if code == 0 { shown.map(|()| 0) } else { Ok(code) }
    }
}

fn render(columns: &str, rows: &[Vec<Value>], is_bold: bool) -> String {
    let head = columns.split(' ').map(|name| name.replace('_', "-").to_uppercase()).collect();
    let lines: Vec<Vec<_>> =
        [head].into_iter().chain(rows.iter().map(|row| row.iter().map(cell).collect())).collect();
    let widths: Vec<_> = (0..lines[0].len())
        .map(|column| lines.iter().map(|line| line[column].width().min(COLUMN_WIDTH_MAX)).max().unwrap_or(0))
        .collect();

    let lines = lines.iter().enumerate().map(|(index, line)| {
        let line: String = line.iter().zip(&widths).map(|(cell, width)| padded(cell, *width)).collect();
        if index == 0 && is_bold {
            format!("\x1b[1m{}\x1b[0m\n", line.trim_end())
        } else {
            format!("{}\n", line.trim_end())
        }
    });
    lines.collect()
}

fn padded(cell: &str, width: usize) -> String {
    format!("{cell}{}  ", " ".repeat(width.saturating_sub(cell.width())))
}

fn cell(value: &Value) -> String {
    let text = match value {
        Value::Null => String::new(),
        Value::String(text) => printable(text),
        Value::Array(items) => items.iter().map(cell).collect::<Vec<_>>().join(","),
        Value::Object(fields) => fields
            .iter()
            .map(|(key, value)| format!("{}={}", printable(key), cell(value)))
            .collect::<Vec<_>>()
            .join(" "),
        other => other.to_string(),
    };
    if text.is_empty() { "-".to_owned() } else { text }
}

/// Escapes control characters. Group and client names are untrusted and must not be able to control the
/// terminal.
pub(crate) fn printable(text: &str) -> String {
    klamm_util::text::escape_controls(text, &[]).into_owned()
}

pub(crate) fn to_strings(items: impl IntoIterator<Item: Display>) -> Vec<String> {
    items.into_iter().map(|item| item.to_string()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_is_aligned_and_control_characters_are_escaped() {
        let rows = [row!["ä\n\x1b", [1, 2], None::<i32>], row!["", 7, true]];
        assert_eq!(
            render("a b_c d", &rows, false),
            "A          B-C  D\nä\\n\\u001b  1,2  -\n-          7    true\n"
        );
    }

    #[test]
    fn wide_and_combining_characters_are_aligned() {
        let rows = [row!["注文", 1], row!["e\u{301}", 2]];
        assert_eq!(render("a b", &rows, false), "A     B\n注文  1\ne\u{301}     2\n");
    }
}
