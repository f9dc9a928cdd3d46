//! Cells as spreadsheets read and write them (RFC 4180).

/// The digits that a spreadsheet keeps of a number.
const DIGITS_MAX: usize = 15;
const UUID_BYTES: usize = 36;

/// Appends text that came from a user as a quoted cell.
///
/// Quotes do not keep a spreadsheet from running `=1+1`, or from turning `007` into 7 and `1-2` into a date. Such text gets an
/// apostrophe in front, and so does text that begins with one, so that a program can remove exactly one.
pub fn write_text(text: &str, out: &mut Vec<u8>) {
    out.push(b'"');
    if !is_kept_by_spreadsheets(text) {
        out.push(b'\'');
    }
    out.extend(text.replace('"', "\"\"").bytes());
    out.push(b'"');
}

fn is_kept_by_spreadsheets(text: &str) -> bool {
    let Some(first) = text.chars().next() else { return true };
    if first.is_alphabetic() {
        // The other names of months are longer, but begin with these.
        let months = ["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"];
        let is_date = text.len() <= "September 30, 2026".len()
            && text.ends_with(|last: char| last.is_ascii_digit())
            && months
                .iter()
                .any(|month| text.get(..3).is_some_and(|start| start.eq_ignore_ascii_case(month)));
        return !is_date && !["true", "false"].iter().any(|word| word.eq_ignore_ascii_case(text));
    }

    let is_uuid = text.len() == UUID_BYTES && first.is_ascii_digit() && text.matches('-').count() == 4;
    let is_integer =
        text.len() <= DIGITS_MAX && text.parse::<i64>().is_ok_and(|number| number.to_string() == text);
    is_uuid || is_integer || matches!(first, '{' | '[' | '"')
}

/// Reads the cell after an opening quote. Returns it and the bytes after the closing quote, or `None` if that has not arrived.
pub(super) fn read_quoted(mut rest: &[u8]) -> Option<(Vec<u8>, &[u8])> {
    let mut cell = Vec::new();
    loop {
        let quote = memchr::memchr(b'"', rest)?;
        cell.extend_from_slice(&rest[..quote]);
        let Some(after_pair) = rest[quote..].strip_prefix(b"\"\"") else {
            return Some((cell, &rest[quote + 1..]));
        };
        cell.push(b'"');
        rest = after_pair;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_that_a_spreadsheet_would_run_or_change_gets_an_apostrophe() {
        let kept =
            ["", "Müller", "42", "-7", r#"{"a":"=b"}"#, "a,\nb", "12345678-aaaa-bbbb-cccc-123456789012"];
        let guarded = [
            "=1+1",
            "+49 30",
            "-a",
            "@x",
            "\t=1",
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
                let mut cell = Vec::new();
                write_text(text, &mut cell);
                assert_eq!(read_quoted(&cell[1..]), Some((format!("{prefix}{text}").into_bytes(), &b""[..])));
            }
        }
    }
}
