//! Finds the records in one input of `klamm produce`. It does no I/O.
//!
//! **Invariant:** a line that may be a title or a header becomes a record only if `--skip` says where the records begin.

use std::borrow::Cow;

use klamm_admin::format::csv::RowReader;
use klamm_admin::format::{Format, ReadError, RecordFields};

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
/// The columns of the console's export, whose cells are changed for spreadsheets.
const EXPORT_LETTERS: &str = "tpoTksh";
const CELL_SEPARATORS: [u8; 3] = *b",;\t";
/// Files that were joined keep theirs.
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();
/// No line of a title or a header is longer.
const HEADING_BYTES_MAX: usize = 64 << 10;
const HEADING_LINES_MAX: usize = 10;

/// The reason why a line is not sent.
#[derive(Debug, thiserror::Error)]
pub(super) enum ShapeError {
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error("the header has another separator; use -K '{}'", .0.escape_ascii())]
    OtherSeparator(u8),
    #[error("the header has other columns; read them with -f '{0}\\n' instead of -K")]
    OtherColumns(String),
    #[error(
        "the console's CSV is for spreadsheets, and cannot be copied back; export JSON lines, and read them with --json"
    )]
    Export,
    #[error(
        "this row may be a title or a header; leave out such lines with --skip LINES, or add --skip 0 if it is a record"
    )]
    MayBeHeading,
    #[error("the input has a header; add --csv to read it as a table, or --skip 0 if all lines are records")]
    Header,
    #[error("a cell is quoted; add --csv to remove such quotes, or keep them with -f '%k{}%s\\n' instead of -K", .0.escape_ascii())]
    QuotedCell(u8),
    #[error("the input does not have the separator of -K; use -K '{}', or omit -K", .0.escape_ascii())]
    MissingSeparator(u8),
}

/// What the options say about the input.
pub(super) struct Shape {
    pub(super) format: Format,
    /// Set with `--csv`.
    pub(super) cell_separator: Option<u8>,
    /// Set with `-K`.
    pub(super) has_keyed_lines: bool,
    pub(super) has_json_keys: bool,
    pub(super) is_text: bool,
    pub(super) skips_blank_lines: bool,
    pub(super) skipped_lines: Option<u64>,
}

/// A record or a line that is none, and its size in the input.
type Item<'a> = (Option<RecordFields<'a>>, usize);

pub(super) struct Records<'s> {
    shape: &'s Shape,
    rows: Option<RowReader>,
    /// The number of the line that is being read.
    pub(super) line: u64,
    has_records: bool,
    header: Option<Vec<u8>>,
    /// Whether the file's name says that it is a table.
    is_named_table: bool,
}

impl<'s> Records<'s> {
    pub(super) fn new(shape: &'s Shape, is_named_table: bool) -> Self {
        let rows = shape.cell_separator.map(RowReader::new);
        Self { shape, rows, line: 1, has_records: false, header: None, is_named_table }
    }

    /// Reads from the start of `input`, or returns `None` if that is incomplete. Call [`Self::advance`] after each item.
    pub(super) fn read<'a>(&mut self, input: &'a [u8], is_eof: bool) -> Result<Option<Item<'a>>, ShapeError> {
        if self.shape.is_text && input.starts_with(BYTE_ORDER_MARK) {
            return Ok(Some((None, BYTE_ORDER_MARK.len())));
        }

        let is_skipped = self.line <= self.shape.skipped_lines.unwrap_or(0);
        if is_skipped || !self.has_records && self.rows.is_some() {
            match first_line(input, is_eof, self.rows.is_some()) {
                Some(line) if self.is_heading(line, is_skipped)? => return Ok(Some((None, line.len()))),
                None if is_skipped || input.len() <= HEADING_BYTES_MAX => return Ok(None),
                _ => {}
            }
        }

        let item =
            if self.rows.is_some() { self.read_row(input, is_eof)? } else { self.read_line(input, is_eof)? };
        self.has_records |= matches!(item, Some((Some(_), _)));
        Ok(item)
    }

    pub(super) fn advance(&mut self, item: &[u8]) {
        if item == BYTE_ORDER_MARK {
            return;
        }
        let is_row = self.rows.is_some() && self.has_records;
        self.line += if is_row { memchr::memchr_iter(b'\n', item).count().max(1) as u64 } else { 1 };
    }

    /// Returns whether a line before the first record is none. Fails if it is a header that contradicts the options.
    fn is_heading(&mut self, line: &[u8], is_skipped: bool) -> Result<bool, ShapeError> {
        let own_separator = self.shape.cell_separator.unwrap_or(0);
        let line = line.trim_ascii_end();
        let (separator, letters) = match (line, header_of(line, own_separator)) {
            (_, Some((_, letters))) if letters == EXPORT_LETTERS => return Err(ShapeError::Export),
            // Skipping such a header would swap the columns.
            (_, Some(header))
                if is_skipped && self.rows.is_some() && is_reordered(&header.1, &self.shape.format) =>
            {
                header
            }
            _ if is_skipped || line.is_empty() => {
                if is_skipped {
                    self.header = Some(line.to_vec());
                }
                return Ok(true);
            }
            _ if self.shape.skipped_lines == Some(0) => return Ok(false),
            // Excel's way to name the separator.
            ([b's', b'e', b'p', b'=', separator], _) => (*separator, self.shape.format.letters().collect()),
            (_, Some(header)) => {
                self.header = Some(line.to_vec());
                header
            }
            (_, None) => return Ok(false),
        };

        if !self.shape.format.letters().eq(letters.chars()) && letters != "ks" {
            let field = |letter| if letter == 'T' { "%T{iso}".to_owned() } else { format!("%{letter}") };
            let fields = Vec::from_iter(letters.chars().map(field));
            return Err(ShapeError::OtherColumns(fields.join(&separator.escape_ascii().to_string())));
        }
        match separator == own_separator && self.shape.format.letters().eq(letters.chars()) {
            true => Ok(true),
            false => Err(ShapeError::OtherSeparator(separator)),
        }
    }

    fn read_row<'a>(&mut self, input: &'a [u8], is_eof: bool) -> Result<Option<Item<'a>>, ShapeError> {
        let rows = self.rows.as_mut().expect("the input is a table");
        let Some((cells, mut size)) = rows.read(input, is_eof)? else { return Ok(None) };
        size += usize::from(input[..size].ends_with(b"\r") && input[size..].starts_with(b"\n"));

        // Files that were joined repeat their header.
        let is_header = self.header.as_deref() == Some(input[..size].trim_ascii());
        if is_header || cells.iter().all(|cell| cell.trim().is_empty()) {
            return Ok(Some((None, size)));
        }

        if !self.has_records && self.header.is_none() && self.shape.skipped_lines.is_none() {
            let rest = &input[size..input.len().min(size + HEADING_BYTES_MAX)];
            let is_cut = rest.len() == HEADING_BYTES_MAX;
            let next = RowReader::new(self.shape.cell_separator.unwrap_or(0)).read(rest, is_eof && !is_cut);
            match next.ok().flatten() {
                None if is_cut => {}
                None if !is_eof => return Ok(None),
                next if is_record(&cells, next.as_ref().map_or(&cells, |(next, _)| next)) => {}
                _ => return Err(ShapeError::MayBeHeading),
            }
        }
        Ok(Some((Some(self.shape.format.read_cells(cells)?), size)))
    }

    fn read_line<'a>(&self, input: &'a [u8], is_eof: bool) -> Result<Option<Item<'a>>, ShapeError> {
        let Some(parsed) = self.shape.format.read(input, is_eof).transpose() else { return Ok(None) };
        let line = match &parsed {
            Ok((_, size)) => &input[..*size],
            Err(_) => first_line(input, true, false).unwrap_or_default(),
        };
        if self.shape.skips_blank_lines && line.trim_ascii().is_empty() {
            return Ok(Some((None, line.len())));
        }

        let (record, size) = parsed?;
        let Some(&[separator]) = self.shape.format.separator().filter(|_| self.shape.has_keyed_lines) else {
            return Ok(Some((Some(record), size)));
        };
        let is_table = CELL_SEPARATORS.contains(&separator);
        // A value in quotes may be a JSON string.
        let is_quoted = |cell: &Option<Cow<'_, [u8]>>, may_be_json: bool| {
            cell.as_ref().is_some_and(|cell| {
                cell.starts_with(b"\"") && !(may_be_json && serde_json::from_slice::<String>(cell).is_ok())
            })
        };
        if is_table
            && (is_quoted(&record.key, self.shape.has_json_keys)
                || is_quoted(&record.value, !self.is_named_table))
        {
            return Err(ShapeError::QuotedCell(separator));
        }

        if !self.has_records && self.shape.skipped_lines.is_none() {
            let is_header = |line: &[u8]| {
                line.starts_with(b"sep=")
                    || header_of(line, separator).is_some_and(|(_, letters)| letters.len() > 1)
            };
            let start = &input[..input.len().min(HEADING_BYTES_MAX)];
            let lines = Vec::from_iter(
                start.split(|byte| *byte == b'\n').filter(|line| !line.is_empty()).take(HEADING_LINES_MAX),
            );
            let cells = |line: &[u8]| {
                Vec::from_iter(
                    String::from_utf8_lossy(line).splitn(2, char::from(separator)).map(str::to_owned),
                )
            };
            match lines[..] {
                [only] if is_table && is_header(only) && !is_eof => return Ok(None),
                [_, _, ..] if is_table && lines.iter().any(|line| is_header(line)) => {
                    return Err(ShapeError::Header);
                }
                [first, next, ..]
                    if is_table && self.is_named_table && !is_record(&cells(first), &cells(next)) =>
                {
                    return Err(ShapeError::MayBeHeading);
                }
                _ => {}
            }
            if let Some(other) = b"\t;,:|=".iter().find(|other| line.contains(other))
                && !input.contains(&separator)
            {
                return Err(ShapeError::MissingSeparator(*other));
            }
        }
        Ok(Some((Some(record), size)))
    }
}

fn is_reordered(letters: &str, format: &Format) -> bool {
    !format.letters().eq(letters.chars()) && format.letters().all(|letter| letters.contains(letter))
}

/// Returns the first line with its end. In a table, that can be a carriage return.
fn first_line(input: &[u8], is_eof: bool, is_table: bool) -> Option<&[u8]> {
    let end = memchr::memchr2(b'\n', if is_table { b'\r' } else { b'\n' }, input);
    match end.map(|end| (end, &input[end..])) {
        Some((_, b"\r")) if !is_eof => None,
        Some((end, rest)) => Some(&input[..=end + usize::from(rest.starts_with(b"\r\n"))]),
        None => Some(input).filter(|line| is_eof && !line.is_empty()),
    }
}

/// Returns the separator and the fields' letters, if a line has only the names of a record's parts.
fn header_of(line: &[u8], own_separator: u8) -> Option<(u8, String)> {
    let letter = |cell: &String| {
        COLUMNS.iter().find(|(name, _)| cell.trim().eq_ignore_ascii_case(name)).map(|(_, letter)| *letter)
    };
    let line = Some(line).filter(|line| line.len() <= HEADING_BYTES_MAX)?;
    [own_separator].into_iter().chain(CELL_SEPARATORS).find_map(|separator| {
        let (mut cells, _) = RowReader::new(separator).read(line, true).ok()??;
        while cells.pop_if(|cell| cell.is_empty()).is_some() {}
        let letters: String = cells.iter().map(letter).collect::<Option<_>>()?;
        (!letters.is_empty()).then_some((separator, letters))
    })
}

/// Returns whether the first row is evidently data: it has no gap or mere word above a number, and one column has JSON in
/// both rows, or a number after the same text.
fn is_record(row: &[String], next: &[String]) -> bool {
    let start = |cell: &'_ String| {
        let end = cell.find(|character: char| character.is_ascii_digit() || "{[".contains(character))?;
        Some(cell[..end].trim_start_matches(['-', ' ']).to_owned())
    };
    let pairs = || row.iter().zip(next);
    row.len() == next.len()
        && pairs().all(|(cell, below)| !cell.is_empty() || below.is_empty())
        && pairs()
            .all(|(cell, below)| start(cell).is_some() || start(below).is_none_or(|text| !text.is_empty()))
        && pairs().any(|(cell, below)| start(cell).is_some() && start(cell) == start(below))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns `KEY=VALUE` for each record, and then the error.
    fn read(text: &str, is_csv: bool, skipped_lines: Option<u64>, chunk_bytes: usize) -> String {
        let shape = Shape {
            format: Format::lines(Some(","), false),
            cell_separator: is_csv.then_some(b','),
            has_keyed_lines: true,
            has_json_keys: false,
            is_text: true,
            skips_blank_lines: true,
            skipped_lines,
        };
        let mut records = Records::new(&shape, false);
        let (mut found, mut start) = (String::new(), 0);
        for end in
            (0..text.len()).step_by(chunk_bytes).filter(|end| text.is_char_boundary(*end)).chain([text.len()])
        {
            while let Some(item) = records.read(&text.as_bytes()[start..end], end == text.len()).transpose() {
                let (record, size) = match item {
                    Ok(item) => item,
                    Err(error) => return format!("{found}line {}: {error}", records.line),
                };
                if let Some(RecordFields { key, value, .. }) = record {
                    found += &format!(
                        "{}={} ",
                        key.unwrap_or_default().escape_ascii(),
                        value.unwrap().escape_ascii()
                    );
                }
                records.advance(&text.as_bytes()[start..start + size]);
                start += size;
            }
        }
        found
    }

    #[test]
    fn a_table_gives_the_same_records_however_it_was_saved() {
        for (text, skipped_lines) in [
            ("c1,tea\nc2,cake", None),
            ("\r\nKey,Value,,\r\n\"c1\",\"tea\",,\r\n,,,\r\nKey,Value,,\r\nc2,cake,,\r\n\r\n", None),
            ("id,item\nc1,tea\n\u{feff}id,item\nc2,cake\n", Some(1)),
            ("sep=,\rc1,tea\rc2,cake\r", None),
            ("Orders of \"May,\r\nkey,value\r\nc1,tea\r\nc2,cake\r\n", Some(1)),
        ] {
            for chunk_bytes in 1..=text.len() {
                assert_eq!(
                    read(text, true, skipped_lines, chunk_bytes),
                    "c1=tea c2=cake ",
                    "{text:?} {chunk_bytes}"
                );
            }
        }
        assert!(read("value,key\ntea,c1\n", true, Some(1), 1).contains("other columns"));
        assert!(
            read("Orders of May,\nkey,value\n", false, None, 100)
                .starts_with("line 1: the input has a header")
        );
        assert_eq!(read("key,value\nann,tea\n", true, Some(0), 1), "key=value ann=tea ");
    }

    #[test]
    fn a_title_or_a_header_never_becomes_a_record() {
        for (text, is_csv, advice) in [
            ("Orders of May,\nkey,value\nc1,tea\n", true, "--skip"),
            ("2026 orders,\n1,tea\n", true, "--skip"),
            ("Exported,2026-05-01\ncustomer,item\n", true, "--skip"),
            ("Exported,2026-05-01\n1,19.99\n", true, "--skip"),
            ("sep=,\nc1,tea\n", false, "--csv"),
            ("\"c1\",\"tea\"\n", false, "--csv"),
            ("col1,col2\nc1,tea\n", true, "--skip"),
            ("name,city\nann,Rome\n", true, "--skip"),
            ("value,key\ntea,c1\n", true, r"-f '%s,%k\n'"),
            ("\"key\";\"value\"\nc1;tea\n", true, "-K ';'"),
            ("sep=;\nc1;tea\n", true, "-K ';'"),
            ("topic,partition,offset,timestamp,key,value,headers\n", true, "--json"),
            ("key,value\nc1,tea\n", false, "--csv"),
            ("c1,\"{\"\"a\"\":1}\"\n", false, "--csv"),
            ("c1;tea\n", false, "-K ';'"),
        ] {
            for outcome in [1, 100].map(|chunk_bytes| read(text, is_csv, None, chunk_bytes)) {
                assert!(outcome.starts_with("line 1: ") && outcome.contains(advice), "{text:?}: {outcome}");
            }
        }
        assert_eq!(
            read("key,value\n", false, None, 1) + &read("a,\"b\"\nc", false, None, 1),
            r#"key=value a=\"b\" =c "#
        );
    }
}
