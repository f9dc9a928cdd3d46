//! Notices input that Windows or a spreadsheet has saved.
//!
//! Without `--text` or `--csv`, the bytes of the input are sent unchanged, as kcat sends them. The user probably did not mean a
//! byte order mark to be part of a key, so each such habit is reported once, with the option that removes it.

use std::collections::BTreeSet;

use klamm_admin::format::{Format, RecordFields, TextEncoding};

/// Habits show in the first lines of a file, and looking at all of them would slow large files down.
const INSPECTED_RECORDS: u64 = 1_000;
/// The names in a header, with the letters that they have in a format.
const COLUMNS: [(&str, char); 7] = [
    ("key", 'k'),
    ("value", 's'),
    ("headers", 'h'),
    ("partition", 'p'),
    ("timestamp", 'T'),
    ("topic", 't'),
    ("offset", 'o'),
];
const CELL_SEPARATORS: [&[u8]; 3] = [b",", b";", b"\t"];

/// Something in the input that changes the records unless an option is given.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub(super) enum Habit {
    #[error(
        "the input begins with a byte order mark, which becomes part of the first record; add --text to remove it"
    )]
    ByteOrderMark,
    #[error(
        "the input is in UTF-16, but is split into lines byte by byte; add --text to convert it to UTF-8"
    )]
    Utf16,
    #[error(
        "the input has carriage returns, which become part of the records; add --text to read them as line ends"
    )]
    CarriageReturn,
    #[error("the input is not in UTF-8; if it is text in Windows-1252 or Latin-1, add --text to convert it")]
    LegacyEncoding,
    #[error("the input has quoted cells, whose quotes become part of the records; add --csv to remove them")]
    QuotedCells,
    #[error("the first line looks like a header, but becomes a record; add --csv to skip it")]
    HeaderRow,
    #[error("the first row becomes a record; if it is a header, add --skip 1")]
    UnknownHeader,
}

/// A file's header contradicts the options.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum WrongColumns {
    #[error("the header has another separator; use -K '{separator}'")]
    Separator { separator: String },
    #[error(
        "the header has other columns; read them with -f '{format}\\n' instead of -K, or copy the console's export of JSON lines with --json"
    )]
    Order { format: String },
}

/// Inspects the lines of one run.
pub(super) struct Habits {
    /// False if records are not lines of text.
    has_lines: bool,
    /// Whether the input has already been converted to UTF-8 with line feeds.
    is_converted: bool,
    reads_cells: bool,
    expects_carriage_returns: bool,
    separator: Option<Vec<u8>>,
    /// The letters of the format's fields.
    letters: String,
    reported: BTreeSet<Habit>,
    /// The first line, until a line has had a key.
    keyless_line: Option<Vec<u8>>,
    has_seen_key: bool,
}

impl Habits {
    pub(super) fn new(format: &Format, is_converted: bool) -> Self {
        Self {
            has_lines: format.line_end().is_some(),
            is_converted,
            reads_cells: format.has_quoted_cells,
            expects_carriage_returns: format.line_end().is_some_and(|end| end.contains(&b'\r')),
            separator: format.separator().map(<[u8]>::to_vec),
            letters: format.letters().collect(),
            reported: BTreeSet::new(),
            keyless_line: None,
            has_seen_key: false,
        }
    }

    /// Returns the habits of a line that have not been reported yet. `number` counts from 1 in each file.
    pub(super) fn inspect(&mut self, line: &[u8], number: u64) -> Vec<Habit> {
        if !self.has_lines || number > INSPECTED_RECORDS || self.reported.contains(&Habit::Utf16) {
            return Vec::new();
        }

        let is_text = line.iter().all(|byte| *byte >= b'\t');
        let is_raw = !self.is_converted;
        let mut habits = match TextEncoding::detect(line) {
            (TextEncoding::Utf8, 1..) if number == 1 && is_raw => vec![Habit::ByteOrderMark],
            (TextEncoding::Utf16Le | TextEncoding::Utf16Be, _) if number == 1 && is_raw => vec![Habit::Utf16],
            _ => Vec::new(),
        };
        if is_text {
            let found = [
                (Habit::CarriageReturn, is_raw && !self.expects_carriage_returns && line.contains(&b'\r')),
                (Habit::LegacyEncoding, str::from_utf8(line).is_err()),
                (Habit::QuotedCells, !self.reads_cells && self.has_quoted_cells(line.trim_ascii_end())),
                (Habit::HeaderRow, number == 1 && self.separator.is_some() && self.header(line).is_some()),
                (Habit::UnknownHeader, number == 1 && self.may_be_header(line)),
            ];
            habits.extend(found.into_iter().filter_map(|(habit, is_found)| is_found.then_some(habit)));
        }

        habits.retain(|habit| self.reported.insert(*habit));
        habits
    }

    /// Returns whether a row of a spreadsheet is no record, because it is empty or describes the columns.
    pub(super) fn is_filler(&self, line: &[u8], is_before_records: bool) -> Result<bool, WrongColumns> {
        if !self.reads_cells {
            return Ok(false);
        }
        let Some((separator, letters)) = is_before_records.then(|| self.header(line)).flatten() else {
            return Ok(self.cells(line).all(|cell| cell.trim_ascii().is_empty()));
        };

        let has_separator = self.separator.as_ref().is_none_or(|own| *own == separator);
        let separator = separator.escape_ascii().to_string();
        match letters {
            Some(letters) if letters != self.letters && letters != "ks" => {
                let fields = Vec::from_iter(letters.chars().map(|letter| match letter {
                    'T' => "%T{iso}".to_owned(),
                    _ => format!("%{letter}"),
                }));
                Err(WrongColumns::Order { format: fields.join(&separator) })
            }
            Some(letters) if letters != self.letters => Err(WrongColumns::Separator { separator }),
            _ if !has_separator => Err(WrongColumns::Separator { separator }),
            _ => Ok(true),
        }
    }

    /// Remembers whether `-K` has found its separator in a line.
    pub(super) fn note_key(&mut self, record: &RecordFields<'_>, line: &[u8]) {
        if self.separator.is_some() && !self.has_seen_key {
            self.has_seen_key = record.key.is_some() || self.cells(line).nth(1).is_some();
            self.keyless_line.get_or_insert_with(|| line.to_vec());
        }
    }

    /// Returns a warning if no line has had the separator.
    pub(super) fn missing_separator(&self) -> Option<String> {
        let line = self.keyless_line.as_ref().filter(|_| !self.has_seen_key)?;
        let other = [b'\t', b';', b',', b':', b'|', b'='].into_iter().find(|byte| line.contains(byte));
        Some(format!(
            "no line has the separator \"{}\", so no record has got a key from its line{}",
            self.separator.as_ref()?.escape_ascii(),
            other.map_or(String::new(), |byte| format!("; did you mean -K '{}'?", byte.escape_ascii()))
        ))
    }

    fn cells<'a>(&'a self, line: &'a [u8]) -> impl Iterator<Item = &'a [u8]> {
        let separator = self.separator.as_deref().filter(|separator| !separator.is_empty());
        let mut rest = Some(line);
        std::iter::from_fn(move || {
            let text = rest.take()?;
            let Some((end, separator)) =
                separator.and_then(|bytes| Some((memchr::memmem::find(text, bytes)?, bytes)))
            else {
                return Some(text);
            };
            rest = Some(&text[end + separator.len()..]);
            Some(&text[..end])
        })
    }

    /// A JSON string is quoted too, but it has no doubled quotes, and is rare after a spreadsheet's separator.
    fn has_quoted_cells(&self, line: &[u8]) -> bool {
        let is_table =
            self.separator.as_deref().is_some_and(|separator| CELL_SEPARATORS.contains(&separator));
        let mut first_cells = self.cells(line).take(if is_table { 2 } else { 1 });
        let is_doubled =
            || memchr::memmem::find(line.get(1..line.len() - 1).unwrap_or_default(), b"\"\"").is_some();
        first_cells.any(|cell| cell.starts_with(b"\"")) && (is_table || is_doubled())
    }

    /// Returns the separator and the fields' letters, if a line has only the names of columns, or Excel's `sep=;`.
    fn header(&self, line: &[u8]) -> Option<(Vec<u8>, Option<String>)> {
        let line = String::from_utf8_lossy(line);
        let line = line.trim_start_matches('\u{feff}').trim_end_matches(['\r', '\n']);
        if let Some(separator) = line.strip_prefix("sep=").filter(|separator| separator.len() == 1) {
            return Some((separator.into(), None));
        }

        let letter = |cell: &str| {
            let name = cell.trim().trim_matches('"').to_lowercase();
            COLUMNS.iter().find(|(known, _)| *known == name).map(|(_, letter)| *letter)
        };
        self.separator.as_deref().into_iter().chain(CELL_SEPARATORS).find_map(|separator| {
            let text = str::from_utf8(separator).ok()?;
            let letters: String =
                line.trim_end_matches(text).split(text).map(letter).collect::<Option<_>>()?;
            (self.reads_cells || letters.len() > 1).then(|| (separator.to_vec(), Some(letters)))
        })
    }

    /// Most data has a number, a date or JSON in its first row.
    fn may_be_header(&self, line: &[u8]) -> bool {
        let is_name = |cell: &[u8]| {
            cell.iter()
                .find(|byte| !b"\" ".contains(byte))
                .is_some_and(|first| first.is_ascii_alphabetic() || !first.is_ascii())
        };
        self.reads_cells && self.cells(line).all(is_name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_header_is_skipped_only_if_it_agrees_with_the_options() {
        let advice = |key_separator, line: &str| {
            let mut format = Format::lines(key_separator, false);
            format.has_quoted_cells = true;
            Habits::new(&format, true).is_filler(line.as_bytes(), true).map_err(|error| error.to_string())
        };
        for (key_separator, line) in [(Some(","), "Key,Value,,\n"), (Some(";"), "sep=;\n"), (None, "value\n")]
        {
            assert_eq!(advice(key_separator, line), Ok(true), "{line}");
        }
        for (key_separator, line, option) in [
            (Some(","), "value,key\n", r"-f '%s,%k\n'"),
            (Some(","), "key;value\n", "-K ';'"),
            (Some(","), "sep=;\n", "-K ';'"),
            (None, "key\tvalue\n", r"-K '\t'"),
        ] {
            assert!(advice(key_separator, line).unwrap_err().contains(option), "{line}");
        }
    }

    #[test]
    fn each_habit_is_reported_once_and_ordinary_lines_are_not() {
        for (separator, line, expected) in [
            (":", &b"\xef\xbb\xbfc1:NULL\r\n"[..], &[Habit::ByteOrderMark, Habit::CarriageReturn][..]),
            (":", b"\xff\xfec\0:\0\r\0\n", &[Habit::Utf16]),
            (":", b"c1:M\xfcller\n", &[Habit::LegacyEncoding]),
            (";", b"c1;\"a;b\"\n", &[Habit::QuotedCells]),
            (":", b"\"{\"\"a\"\":1}\"\n", &[Habit::QuotedCells]),
            (",", b"Key,Value\n", &[Habit::HeaderRow]),
            (",", b"c1,{\"a\":\"\",\"b\":1}\n", &[]),
            (":", b"\"c1\":\"text\"\n", &[]),
            (":", b"\0\x01\xff\r\n", &[]),
            (":", b"\"\n", &[]),
        ] {
            let mut habits = Habits::new(&Format::lines(Some(separator), false), false);
            assert_eq!(habits.inspect(line, 1), expected, "{}", line.escape_ascii());
            assert_eq!(habits.inspect(line, 1), []);
        }
    }
}
