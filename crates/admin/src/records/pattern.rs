//! Finds what a producer has written, however its serializer has encoded it.
//!
//! Python escapes every character beyond ASCII in JSON, and Go escapes `<`, `>` and `&`. Numbers can be binary, in either byte order.

use klamm_util::text::WINDOWS_1252;
use regex::bytes::Regex;
use serde_json::Value;

use super::decode::{Decoded, PARSED_BYTES_MAX};
use super::numbers::NumberType;

/// JSON within a JSON string is escaped twice.
const ESCAPE_DEPTH_MAX: usize = 2;

/// Matches part of a key, a value or a header.
#[derive(Clone)]
pub struct Pattern {
    regex: Regex,
    binary: BinaryForms,
}

/// Matches a whole key, or one value in a JSON document.
#[derive(Clone)]
pub struct Exact {
    text: String,
    json: Option<Value>,
    binary: BinaryForms,
}

/// The bytes that a number, a boolean or a UUID can have.
#[derive(Clone)]
struct BinaryForms(Vec<Vec<u8>>);

impl Pattern {
    /// If the expression is just a number or a UUID, the pattern also matches its binary forms.
    #[must_use]
    pub fn new(regex: Regex) -> Self {
        let literal = regex.as_str().trim_start_matches('^').trim_end_matches('$').replace("\\b", "");
        Self { binary: BinaryForms::of(&literal.replace("\\.", ".").replace("\\-", "-")), regex }
    }

    /// Returns whether any text that the data stands for matches. Data that no format has decoded also matches by its bytes.
    #[must_use]
    pub fn matches(&self, data: &Decoded<'_>) -> bool {
        let is_match = |text: &str| self.regex.is_match(text.as_bytes());
        if data.format.is_none() && self.regex.is_match(data.bytes) || self.binary.contains(data) {
            return true;
        }

        match (&data.text, &data.format) {
            (Some(text), None) => any_unescaped(text, &is_match),
            (Some(_), Some(_)) => data.any_text(&|text| is_match(text) || any_unescaped(text, &is_match)),
            (None, _) => {
                data.number().into_iter().chain(legacy_text(data.bytes)).any(|text| is_match(&text))
                    || data.any_text(&is_match)
            }
        }
    }
}

impl Exact {
    /// `text` is the wanted value as a person would type it.
    #[must_use]
    pub fn new(text: &str) -> Self {
        Self { text: text.to_owned(), json: text.parse().ok(), binary: BinaryForms::of(text) }
    }

    /// Returns the wanted text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Returns whether a key is the wanted one.
    #[must_use]
    pub fn matches(&self, data: &Decoded<'_>) -> bool {
        // Plain text is parsed only if it has quotes or brackets, so that the key `1.10` is not `1.1`.
        let is_equal = |text: &str| {
            let is_json = data.format.is_some() || text.starts_with(['"', '{', '[']);
            is_json
                && text.len() <= PARSED_BYTES_MAX
                && text.parse().is_ok_and(|json| self.matches_json(&json))
        };
        let hex = self.text.strip_prefix("0x").or(self.text.strip_prefix("0X"));

        data.bytes == self.text.as_bytes()
            || self.binary.contains(data)
            || data.any_text(&is_equal)
            || (data.text.is_none() || data.format.is_some())
                && (hex.and_then(|text| hex::decode(text).ok()).is_some_and(|bytes| bytes == data.bytes)
                    || legacy_text(data.bytes).is_some_and(|text| text == self.text))
    }

    /// Returns whether a JSON value is the wanted one. Decimals are usually strings, in which `19.90` equals `19.9`.
    #[must_use]
    pub fn matches_json(&self, actual: &Value) -> bool {
        match (actual, &self.json) {
            (Value::String(text), _) if *text == self.text => true,
            (Value::String(text), Some(Value::Number(_))) => {
                without_trailing_zeros(text) == without_trailing_zeros(&self.text)
            }
            (Value::Number(number), Some(Value::Number(wanted))) if number.is_f64() || wanted.is_f64() => {
                number.as_f64() == wanted.as_f64()
            }
            (_, wanted) => wanted.as_ref() == Some(actual),
        }
    }
}

impl BinaryForms {
    fn of(text: &str) -> Self {
        let mut forms = Vec::new();
        if text.ends_with(|last: char| last.is_ascii_digit()) {
            forms.extend(NumberType::ALL.into_iter().filter_map(|number_type| number_type.encode(text)));
            forms.extend(text.parse::<u32>().map(|number| number.to_be_bytes().to_vec()));
            forms.extend(text.parse::<u64>().map(|number| number.to_be_bytes().to_vec()));
            // A float has few digits, so a longer number would match its neighbours too.
            forms.retain(|bytes| {
                let float = NumberType::Float;
                float.encode(text).as_ref() != Some(bytes)
                    || float.decode(bytes).and_then(|shown| shown.parse::<f64>().ok()) == text.parse().ok()
            });

            // Bytes that begin with zeros are far more often another number in the usual order: 256 must not find 65536.
            let little_endian = forms.iter().map(|bytes| Vec::from_iter(bytes.iter().rev().copied()));
            let is_distinct = |bytes: &Vec<u8>| bytes[..bytes.len() / 4].iter().any(|byte| *byte != 0);
            forms.extend(Vec::from_iter(little_endian.filter(is_distinct)));
        }

        forms.extend(text.parse::<bool>().map(|value| vec![u8::from(value)]));
        forms.extend(hex::decode(text.replace('-', "")).ok().filter(|bytes| bytes.len() == 16));
        Self(forms)
    }

    /// Two characters are far more often text than a number, but one integer in 500 looks like four characters.
    fn contains(&self, data: &Decoded<'_>) -> bool {
        data.format.is_none()
            && (data.text.is_none() || data.bytes.len() >= 4)
            && self.0.iter().any(|bytes| bytes == data.bytes)
    }
}

fn without_trailing_zeros(number: &str) -> &str {
    match number.split_once('.') {
        Some((_, fraction)) if fraction.bytes().all(|byte| byte.is_ascii_digit()) => {
            number.trim_end_matches('0').trim_end_matches('.')
        }
        _ => number,
    }
}

/// Decodes UTF-16 with a byte order mark, and Latin-1.
#[must_use]
pub fn legacy_text(bytes: &[u8]) -> Option<String> {
    let is_text =
        matches!(bytes, [0xfe, 0xff, ..] | [0xff, 0xfe, ..]) || bytes.iter().all(|byte| *byte >= b'\t');
    (is_text && bytes.len() <= PARSED_BYTES_MAX).then(|| WINDOWS_1252.decode(bytes).0.into_owned())
}

fn any_unescaped(text: &str, is_match: &dyn Fn(&str) -> bool) -> bool {
    std::iter::successors(unescape_json(text), |text| unescape_json(text))
        .take(ESCAPE_DEPTH_MAX)
        .any(|text| is_match(&text))
}

/// Replaces JSON's escapes with their characters. Returns `None` if the text has no quoted string with a backslash.
fn unescape_json(json: &str) -> Option<String> {
    if !json[..json.find('\\')?].contains('"') {
        return None;
    }

    let mut text = String::with_capacity(json.len());
    let mut rest = json;
    while let Some(start) = rest.find('\\') {
        text.push_str(&rest[..start]);
        rest = &rest[start..];
        // The lengths are those of a simple escape, of a UTF-16 unit and of a surrogate pair.
        let escape = [2, 6, 12].into_iter().find_map(|length| {
            Some((serde_json::from_str::<char>(&format!("\"{}\"", rest.get(..length)?)).ok()?, length))
        });
        let (character, length) = escape.unwrap_or(('\\', 1));
        text.push(character);
        rest = &rest[length..];
    }
    Some(text + rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    const UUID: &str = "00010203-0405-0607-0809-0a0b0c0d0e0f";
    const UUID_BYTES: &[u8] = &[0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15];

    fn finds(pattern: &str, bytes: &[u8]) -> bool {
        Pattern::new(Regex::new(pattern).unwrap()).matches(&Decoded::plain(bytes))
    }

    #[test]
    fn a_pattern_finds_the_value_in_every_usual_encoding() {
        for (pattern, bytes) in [
            ("Müller 😀", &br#"{"name": "M\u00fcller \ud83d\ude00"}"#[..]),
            ("R&D <a>", br#"{"team":"R\u0026D \u003ca\u003e"}"#),
            (r#"say "hi" at a/b"#, br#""say \"hi\" at a\/b""#),
            ("Müller", br#"{"body":"{\"name\": \"M\\u00fcller\"}"}"#),
            (r"u00fc", br#""M\u00fcller""#),
            ("Müller", b"M\xfcller"),
            ("Mü", b"\xfe\xff\0M\0\xfc"),
            ("^42$", b"\0\0\0\x2a"),
            ("42", b"\x2a\0\0\0\0\0\0\0"),
            (r"^4\d$", b"\0\0\0\0\0\0\0\x2a"),
            ("1633837924", b"abcd"),
            ("4294967295", b"\xff\xff\xff\xff"),
            (r"19\.99", &19.99_f32.to_be_bytes()),
            (r"19\.99", &19.99_f64.to_le_bytes()),
            (UUID, UUID_BYTES),
        ] {
            assert!(finds(pattern, bytes), "{pattern}");
        }
    }

    #[test]
    fn text_is_not_mistaken_for_a_number_or_an_escape() {
        for (pattern, bytes) in [
            (r"^\d+$", &b"abcd"[..]),
            ("12849", b"21"),
            ("43", b"\0\0\0\x2a"),
            ("256", b"\0\x01\0\0"),
            ("16777217", &16_777_216_f32.to_be_bytes()),
            ("\n", br"C:\new"),
            ("x", br#""\ud83d \u12 \"#),
        ] {
            assert!(!finds(pattern, bytes), "{pattern}");
        }
    }

    #[test]
    fn a_key_equals_its_value_in_every_usual_encoding() {
        let equals = |text: &str, bytes: &[u8]| Exact::new(text).matches(&Decoded::plain(bytes));
        for (text, bytes) in [
            ("Müller", &br#""M\u00fcller""#[..]),
            (r#"{"a":1,"b":2}"#, br#"{"b": 2, "a": 1}"#),
            ("42", b"\0\0\0\0\0\0\0\x2a"),
            ("0x0000002A", b"\0\0\0\x2a"),
            ("true", b"\x01"),
            (UUID, UUID_BYTES),
        ] {
            assert!(equals(text, bytes), "{text}");
        }
        assert!(!equals("1.1", b"1.10") && !equals("7", br#""007""#) && !equals("4", b"\0\0\0\x2a"));
    }

    #[test]
    fn equal_numbers_match_whether_or_not_they_are_quoted() {
        let equals = |text: &str, json: &str| Exact::new(text).matches_json(&json.parse().unwrap());
        for (text, json) in [("19.9", r#""19.90""#), ("20", r#""20.00""#), ("42", "42.0"), ("42.0", "42")] {
            assert!(equals(text, json), "{text} and {json}");
        }
        for (text, json) in [("2", r#""20""#), ("9007199254740993", "9007199254740992")] {
            assert!(!equals(text, json), "{text} and {json}");
        }
    }
}
