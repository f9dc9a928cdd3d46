//! Cells as spreadsheets read and write them (RFC 4180).

use csv_core::{ReadRecordResult, Reader, ReaderBuilder};

use super::ReadError;

/// The digits that a spreadsheet keeps of a number.
const DIGITS_MAX: usize = 15;
const UUID_BYTES: usize = 36;
/// Where a spreadsheet that expects another separator than the comma begins a cell, whatever the quotes.
const OTHER_SEPARATORS: [char; 4] = [';', '\t', '\n', '\r'];

/// Reads rows from text that arrives in pieces. It leaves out empty lines.
#[derive(Debug)]
pub struct RowReader {
    reader: Reader,
    /// The cells of the current row without their quotes, and where each ends.
    text: Vec<u8>,
    ends: Vec<usize>,
    /// How much the current row has used of the input, of `text` and of `ends`.
    used: [usize; 3],
}

impl RowReader {
    /// Creates a reader for cells with this separator.
    #[must_use]
    pub fn new(separator: u8) -> Self {
        Self {
            reader: ReaderBuilder::new().delimiter(separator).build(),
            text: vec![0; 64],
            ends: vec![0; 8],
            used: [0; 3],
        }
    }

    /// Returns the first row of `input` and its size. After `None`, the next input must begin with the same bytes.
    ///
    /// # Errors
    /// Fails if a cell's quotes do not enclose it.
    pub fn read(&mut self, input: &[u8], is_eof: bool) -> Result<Option<(Vec<String>, usize)>, ReadError> {
        loop {
            let [read, written, ended] = &mut self.used;
            // The library takes the end of the input for a closing quote, so it gets a line feed instead.
            let rest = match input.get(*read..) {
                Some([]) if is_eof => b"\n",
                Some(rest @ [_, ..]) => rest,
                None if *written > 0 => return Err(ReadError::UnclosedQuote),
                _ => return Ok(None),
            };

            let (result, input_bytes, text_bytes, end_count) =
                self.reader.read_record(rest, &mut self.text[*written..], &mut self.ends[*ended..]);
            *read += input_bytes;
            *written += text_bytes;
            *ended += end_count;
            match result {
                ReadRecordResult::InputEmpty => {}
                ReadRecordResult::OutputFull => self.text.resize(2 * self.text.len(), 0),
                ReadRecordResult::OutputEndsFull => self.ends.resize(2 * self.ends.len(), 0),
                ReadRecordResult::Record | ReadRecordResult::End => break,
            }
        }

        let [read, _, ended] = std::mem::take(&mut self.used);
        let row = &input[..read.min(input.len())];
        Ok(Some((self.cells(row, ended)?, row.len())))
    }

    /// The library accepts `"5" disk` and drops its quotes, so this checks that each quoted cell ends where it should.
    fn cells(&self, row: &[u8], count: usize) -> Result<Vec<String>, ReadError> {
        let mut position = row.iter().take_while(|byte| b"\r\n".contains(byte)).count();
        let mut start = 0;
        let cells = self.ends[..count].iter().map(|end| {
            let cell = &self.text[std::mem::replace(&mut start, *end)..*end];
            let is_quoted = row.get(position) == Some(&b'"');
            position += cell.len() + if is_quoted { 2 + memchr::memchr_iter(b'"', cell).count() } else { 0 };
            if is_quoted && row.get(position - 1) != Some(&b'"') {
                return Err(ReadError::TextAfterQuote);
            }
            position += 1;
            Ok(String::from_utf8_lossy(cell).into_owned())
        });
        cells.collect()
    }
}

/// Appends text that came from a user as a quoted cell.
///
/// Quotes do not keep a spreadsheet from running `=1+1`, or from turning `007` into 7 and `1-2` into a date. Such text gets an
/// apostrophe in front, and so does text that begins with one, so that a program can remove exactly one. The same holds
/// for a formula or an apostrophe after a semicolon, a tab or a line break.
pub fn write_text(text: &str, out: &mut Vec<u8>) {
    out.push(b'"');
    for (index, piece) in text.split_inclusive(OTHER_SEPARATORS).enumerate() {
        let start = piece.trim_start_matches([' ', '"']);
        let is_formula =
            start.starts_with(['=', '+', '-', '@', '＝', '＋', '－', '＠']) || piece.starts_with('\'');
        if is_formula && index > 0 || index == 0 && !is_kept_by_spreadsheets(text) {
            out.push(b'\'');
        }
        out.extend(piece.replace('"', "\"\"").bytes());
    }
    out.push(b'"');
}

fn is_kept_by_spreadsheets(text: &str) -> bool {
    const BOOLEANS: &str = "true false wahr falsch vrai faux verdadero verdadeiro vero falso waar onwaar";

    let Some(first) = text.chars().next() else { return true };
    if first.is_alphabetic() {
        let months = "january february march april may june july august september october november december";
        let word = text.split(|character: char| !character.is_alphabetic()).next().unwrap_or_default();
        let is_date = text.len() <= "September 30, 2026".len()
            && text.ends_with(|last: char| last.is_ascii_digit())
            && word.len() >= 3
            && months.split(' ').any(|month| month.starts_with(&word.to_lowercase()));
        return !is_date && !BOOLEANS.split(' ').any(|word| word.eq_ignore_ascii_case(text));
    }

    let is_uuid = text.len() == UUID_BYTES && first.is_ascii_digit() && text.matches('-').count() == 4;
    let is_integer =
        text.len() <= DIGITS_MAX && text.parse::<i64>().is_ok_and(|number| number.to_string() == text);
    is_uuid || is_integer || matches!(first, '{' | '[' | '"')
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rows(text: &str, chunk_bytes: usize) -> Result<Vec<Vec<String>>, ReadError> {
        let mut reader = RowReader::new(b',');
        let (mut rows, mut start) = (Vec::new(), 0);
        for end in (0..text.len()).step_by(chunk_bytes).chain([text.len()]) {
            while let Some((row, size)) = reader.read(&text.as_bytes()[start..end], end == text.len())? {
                rows.push(row);
                start += size;
            }
        }
        Ok(rows)
    }

    fn written(text: &str) -> String {
        let mut cell = Vec::new();
        write_text(text, &mut cell);
        rows(str::from_utf8(&cell).unwrap(), 100).unwrap().concat().concat()
    }

    #[test]
    fn rows_are_the_same_in_any_chunks() {
        let text = "\"a,b\",\"{\"\"c\"\":\r\n1}\"\r\n\r\nd,5\" disk,\r\"\",\"e\"";
        for chunk_bytes in 1..text.len() {
            assert_eq!(
                rows(text, chunk_bytes).unwrap(),
                [&["a,b", "{\"c\":\r\n1}"][..], &["d", "5\" disk", ""], &["", "e"]]
            );
        }
    }

    #[test]
    fn a_stray_quote_joins_no_rows() {
        assert_eq!(rows("a,\"b\nc,d\n", 3), Err(ReadError::UnclosedQuote));
        for text in ["a,\"5\" disk\n", "a,\"b\nc,\"d\"\n", "\"a\";\"b\"\n"] {
            assert_eq!(rows(text, 3), Err(ReadError::TextAfterQuote), "{text}");
        }
    }

    #[test]
    fn no_other_separator_uncovers_a_formula() {
        assert_eq!(written("tea;=1+1;cake\n\"@x\t'y; z"), "tea;'=1+1;cake\n'\"@x\t''y; z");
    }

    #[test]
    fn text_that_a_spreadsheet_would_run_or_change_gets_an_apostrophe() {
        let kept = [
            "",
            "Müller",
            "marketing-1",
            "42",
            "-7",
            r#"{"a":"=b"}"#,
            "a,\nb",
            "12345678-aaaa-bbbb-cccc-123456789012",
        ];
        let guarded = [
            "=1+1",
            "+49 30",
            "-a",
            "@x",
            " =1",
            "＝1",
            "007",
            "1e5",
            "1-2",
            "1.10",
            "'a",
            "SEPT2",
            "true",
            "4111111111111111",
        ];
        for (texts, prefix) in [(&kept[..], ""), (&guarded[..], "'")] {
            for text in texts {
                assert_eq!(written(text), format!("{prefix}{text}"));
            }
        }
    }
}
