//! A parser for Java's properties format that records the line number of each entry.
//!
//! It accepts what `java.util.Properties` accepts: `=`, `:` or whitespace between key and value, `#` and `!`
//! comments, backslash continuations and escapes, and `\uXXXX`. Trailing whitespace in a value is kept, as in
//! Java.
//!
//! A file without a byte order mark that is not UTF-8 is Latin-1, as in Java.

use crate::text::{Encoding, UnreadableText, decode_text};

/// One entry of a properties file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Property {
    /// The line on which the entry starts, counted from 1.
    pub line: usize,
    /// The key, unescaped.
    pub key: String,
    /// The value, unescaped.
    pub value: String,
    /// The value with its backslashes, as librdkafka's tools read it.
    pub raw_value: String,
}

/// The error for a `\u` that is not followed by four hexadecimal digits.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: \\u must be followed by four hexadecimal digits")]
pub struct MalformedEscape {
    /// The line on which the entry starts, counted from 1.
    pub line: usize,
}

/// Decodes the contents of a properties file.
///
/// # Errors
/// Fails if the file contradicts its byte order mark, or has a zero byte, as UTF-16 does.
pub fn decode_properties(bytes: &[u8]) -> Result<String, UnreadableText> {
    decode_text(bytes).or_else(|error| match Encoding::for_bom(bytes).is_none() && !bytes.contains(&0) {
        true => Ok(encoding_rs::mem::decode_latin1(bytes).into_owned()),
        false => Err(error),
    })
}

/// Escapes a key or a value, so that it is parsed as the same text.
#[must_use]
pub fn escape(text: &str) -> String {
    let escaped = text.chars().map(|character| match character {
        '\n' => "\\n".to_owned(),
        '\r' => "\\r".to_owned(),
        '\\' | '=' | ':' | '#' | '!' | ' ' | '\t' | '\u{c}' => format!("\\{character}"),
        _ => character.to_string(),
    });
    escaped.collect()
}

/// Parses the entries of a properties file, in order. A key may appear more than once.
pub fn parse_properties(text: &str) -> Result<Vec<Property>, MalformedEscape> {
    let mut properties = Vec::new();
    let mut lines = natural_lines(text).enumerate();
    while let Some((index, first)) = lines.next() {
        let first = first.trim_start_matches(WHITESPACE);
        if first.is_empty() || first.starts_with(['#', '!']) {
            continue;
        }

        let line = index + 1;
        let mut logical = first.to_owned();
        while ends_in_continuation(&logical) {
            logical.pop();
            // A line that holds only a backslash does not continue, so the next line may be a comment.
            if logical.is_empty() {
                break;
            }
            let Some((_, next)) = lines.next() else { break };
            logical.push_str(next.trim_start_matches(WHITESPACE));
        }
        if logical.is_empty() {
            continue;
        }

        let (key, value) = split_key_value(&logical);
        let unescape = |text| unescape(text).ok_or(MalformedEscape { line });
        properties.push(Property {
            line,
            key: unescape(key)?,
            value: unescape(value)?,
            raw_value: value.to_owned(),
        });
    }
    Ok(properties)
}

const WHITESPACE: [char; 3] = [' ', '\t', '\u{c}'];

/// Splits `text` into lines that end in LF, CR or CRLF.
fn natural_lines(text: &str) -> impl Iterator<Item = &str> {
    let mut rest = Some(text);
    std::iter::from_fn(move || {
        let text = rest?;
        let Some(end) = text.find(['\n', '\r']) else {
            rest = None;
            return Some(text);
        };
        let after = if text[end..].starts_with("\r\n") { end + 2 } else { end + 1 };
        rest = Some(&text[after..]);
        Some(&text[..end])
    })
}

fn ends_in_continuation(line: &str) -> bool {
    line.bytes().rev().take_while(|byte| *byte == b'\\').count() % 2 == 1
}

fn split_key_value(line: &str) -> (&str, &str) {
    let mut escaped = false;
    let end = line.find(|c: char| {
        let ends = !escaped && (c == '=' || c == ':' || WHITESPACE.contains(&c));
        escaped = c == '\\' && !escaped;
        ends
    });
    let (key, rest) = line.split_at(end.unwrap_or(line.len()));
    let rest = rest.trim_start_matches(WHITESPACE);
    let rest = rest.strip_prefix(['=', ':']).unwrap_or(rest);
    (key, rest.trim_start_matches(WHITESPACE))
}

/// Resolves escapes, or returns `None` if a `\u` escape is malformed. A surrogate pair becomes one character,
/// and an unpaired surrogate becomes U+FFFD.
fn unescape(text: &str) -> Option<String> {
    let mut units: Vec<u16> = Vec::with_capacity(text.len());
    let mut chars = text.chars();
    while let Some(c) = chars.next() {
        let c = match c {
            '\\' => match chars.next() {
                Some('t') => '\t',
                Some('n') => '\n',
                Some('r') => '\r',
                Some('f') => '\u{c}',
                Some('u') => {
                    let mut unit = 0;
                    for _ in 0..4 {
                        unit = unit * 16 + chars.next()?.to_digit(16)?;
                    }
                    units.push(unit as u16);
                    continue;
                }
                Some(other) => other,
                None => break,
            },
            other => other,
        };
        units.extend_from_slice(c.encode_utf16(&mut [0; 2]));
    }
    Some(String::from_utf16_lossy(&units))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn pairs(text: &str) -> Vec<(usize, String, String)> {
        let properties = parse_properties(text).expect("the text should be well-formed");
        properties.into_iter().map(|property| (property.line, property.key, property.value)).collect()
    }

    fn pair(text: &str) -> (String, String) {
        let (_, key, value) = pairs(text).into_iter().next().expect("the text should have an entry");
        (key, value)
    }

    #[test]
    fn separators_comments_and_lines() {
        let text = "# a comment \\\n! another\r\n\n  node.id = 1\nlog.dirs:/a,/b  \rlisteners\tPLAINTEXT://:1\nempty\n";
        let expected = [
            (4, "node.id", "1"),
            (5, "log.dirs", "/a,/b  "),
            (6, "listeners", "PLAINTEXT://:1"),
            (7, "empty", ""),
        ];
        let expected = expected.map(|(line, key, value)| (line, key.to_owned(), value.to_owned()));
        assert_eq!(pairs(text), expected);
    }

    #[test]
    fn files_are_decoded_in_the_encoding_they_were_saved_in() {
        let text = "# Gerät\nlog.dirs=/dätä\n";
        let utf_16 = |mark: [u8; 2], bytes: fn(u16) -> [u8; 2]| -> Vec<u8> {
            mark.into_iter().chain(text.encode_utf16().flat_map(bytes)).collect()
        };
        for bytes in [
            text.as_bytes().to_vec(),
            [b"\xef\xbb\xbf", text.as_bytes()].concat(),
            text.chars().map(|c| u8::try_from(c).expect("Latin-1")).collect(),
            utf_16([0xff, 0xfe], u16::to_le_bytes),
            utf_16([0xfe, 0xff], u16::to_be_bytes),
        ] {
            assert_eq!(decode_properties(&bytes).unwrap(), text, "{bytes:?}");
        }
    }

    #[test]
    fn continuation_and_escapes() {
        assert_eq!(pair("a=b\\\n   c\\\\\nd=e"), ("a".into(), "bc\\".into()));
        assert_eq!(pair("a\\ b\\=c=d\\\te\\u0041\\ud83d\\ude00"), ("a b=c".into(), "d\te\u{41}😀".into()));
        assert_eq!(pair("a == b"), ("a".into(), "= b".into()));
        assert_eq!(pair("a=\\# \\u00e9 é"), ("a".into(), "# é é".into()));
        assert_eq!(pairs("a=1\\\n#b=2\nc=3").len(), 2);
        assert_eq!(pairs("a=1\\"), [(1, "a".into(), "1".into())]);
        assert_eq!(pairs("\\\n\n"), []);
        assert_eq!(pairs("\\\n#a=1\nb=2"), [(3, "b".into(), "2".into())]);
        assert_eq!(parse_properties("x=1\ny=\\u12g4"), Err(MalformedEscape { line: 2 }));
    }

    proptest! {
        #[test]
        fn never_panics(text in any::<String>()) {
            let _ = parse_properties(&text);
        }

        #[test]
        fn never_panics_on_dense_syntax(text in "[a\\\\u0=: \t\n\r#!]{0,60}") {
            let _ = parse_properties(&text);
        }

        #[test]
        fn escaped_entries_round_trip(entries in proptest::collection::vec((".+", any::<String>()), 0..8)) {
            let mut text = String::new();
            for (key, value) in &entries {
                text.push_str(&format!("{}={}\n", escape(key), escape(value)));
            }
            let parsed: Vec<_> = pairs(&text).into_iter().map(|(_, key, value)| (key, value)).collect();
            prop_assert_eq!(parsed, entries);
        }
    }
}
