//! Converts records to and from text, using either kcat's format strings or one line of JSON per record.
//!
//! Bytes are passed through unchanged: nothing is trimmed, and nothing needs to be UTF-8.

pub mod csv;
mod error;
mod json;
mod read;

use std::borrow::Cow;
use std::io::Write;
use std::str::FromStr;
use std::sync::Once;

use base64::prelude::{BASE64_STANDARD as BASE64, Engine as _};
use klamm_client::ConsumedRecord;
use klamm_util::text::for_terminal;

pub use self::error::{InvalidFormat, ReadError};
use crate::records::{NumberType, RecordPart};

/// The beginning of the line with which the console ends an export that lacks records.
pub const INCOMPLETE_EXPORT: &str = "This export is incomplete: ";

/// A nullable byte string: a key, a value or a header value.
pub type Field<'a> = Option<Cow<'a, [u8]>>;

/// A record as a [`Format`] reads or writes it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are the standard parts of a Kafka record")]
pub struct RecordFields<'a> {
    pub topic: &'a str,
    pub partition: Option<i32>,
    pub offset: i64,
    pub timestamp: Option<i64>,
    pub key: Field<'a>,
    pub value: Field<'a>,
    pub headers: Vec<(Cow<'a, [u8]>, Field<'a>)>,
}

/// A parsed format string, which describes how records are written and read.
#[derive(Clone, Debug, Default)]
pub struct Format {
    prefix: Vec<u8>,
    specifiers: Vec<Specifier>,
    /// The text that represents a null key or value.
    pub null: Option<Vec<u8>>,
    /// Whether JSON lines show the timestamp as text instead of milliseconds.
    pub is_readable: bool,
    /// Whether control characters in the fields are escaped.
    pub is_for_terminal: bool,
    /// Words in braces that follow a specifier like a modifier, but are none. They count as text.
    pub unknown_modifiers: Vec<String>,
    /// Whether a line that lacks the key separator is read as a record without a key, as kcat does.
    is_key_optional: bool,
}

/// A `%` specifier and the literal text that follows it.
#[derive(Clone, Debug)]
struct Specifier {
    letter: u8,
    encoding: Encoding,
    suffix: Vec<u8>,
}

#[derive(Clone, Copy, Debug)]
enum Encoding {
    Plain,
    Hex,
    Base64,
    Json,
    Number(NumberType),
    /// For timestamps: ISO 8601 in UTC.
    Iso,
    /// For timestamps: ISO 8601 in the local time zone.
    Local,
}

/// Each modifier, with its encoding and the specifier letters that it may follow.
const ENCODINGS: [(&str, Encoding, &[u8]); 5] = [
    ("{hex}", Encoding::Hex, b"tksh"),
    ("{base64}", Encoding::Base64, b"tksh"),
    ("{json}", Encoding::Json, b"tksh"),
    ("{iso}", Encoding::Iso, b"T"),
    ("{local}", Encoding::Local, b"T"),
];

/// The internal specifier letter for the whole record as JSON.
const JSON_RECORD: u8 = b'J';

impl FromStr for Format {
    type Err = InvalidFormat;

    fn from_str(mut text: &str) -> Result<Self, InvalidFormat> {
        let mut format = Self::default();
        loop {
            let (literal, rest) = text.split_at(text.find('%').unwrap_or(text.len()));
            let suffix = format.specifiers.last_mut().map_or(&mut format.prefix, |last| &mut last.suffix);
            suffix.extend(unescape(literal));

            match *rest.as_bytes() {
                [] => return Ok(format),
                [_, b'%', ..] => {
                    suffix.push(b'%');
                    text = &rest[2..];
                }
                [_, letter, ..] if b"tpokshTKS".contains(&letter) => {
                    let (name, encoding) = format.modifier(letter, &rest[2..])?;
                    format.specifiers.push(Specifier { letter, encoding, suffix: Vec::new() });
                    text = &rest[2 + name.len()..];
                }
                _ => {
                    return Err(InvalidFormat::UnknownSpecifier {
                        specifier: rest.chars().take(2).collect(),
                    });
                }
            }
        }
    }
}

/// Replaces the escapes `\n`, `\t`, `\r`, `\0`, `\\` and `\xNN`. Any other backslash is kept.
#[must_use]
pub fn unescape(text: &str) -> Vec<u8> {
    let mut rest = text.as_bytes();
    let mut out = Vec::new();
    while let [first, ..] = rest {
        let (byte, count) = match rest {
            [b'\\', b'x', high, low, ..] => {
                hex::decode([*high, *low]).map_or((*first, 1), |byte| (byte[0], 4))
            }
            [b'\\', b'n', ..] => (b'\n', 2),
            [b'\\', b't', ..] => (b'\t', 2),
            [b'\\', b'r', ..] => (b'\r', 2),
            [b'\\', b'0', ..] => (0, 2),
            [b'\\', b'\\', ..] => (b'\\', 2),
            _ => (*first, 1),
        };
        out.push(byte);
        rest = &rest[count..];
    }
    out
}

/// Returns the word in braces with which `text` begins, with its braces.
fn word_in_braces(text: &str) -> Option<&str> {
    let (word, _) = text.strip_prefix('{')?.split_once('}')?;
    word.bytes().all(|byte| byte.is_ascii_alphanumeric()).then(|| &text[..word.len() + 2])
}

/// Returns `None` if the record has no timestamp or its timestamp is out of range.
fn record_time(timestamp_ms: i64) -> Option<jiff::Timestamp> {
    jiff::Timestamp::from_millisecond(timestamp_ms).ok().filter(|_| timestamp_ms >= 0)
}

/// Formats a record's timestamp like `2026-01-31T12:00:00.000Z`, if it has a valid one.
#[must_use]
pub fn iso_time(timestamp_ms: i64) -> Option<String> {
    Some(format!("{:.3}", record_time(timestamp_ms)?))
}

fn local_time(timestamp_ms: i64) -> Option<String> {
    let time = record_time(timestamp_ms)?;
    Some(format!("{:.3}", time.display_with_offset(jiff::tz::TimeZone::system().to_offset(time))))
}

/// Parses a time with a UTC offset into milliseconds since the Unix epoch.
fn parse_time(text: &str) -> Result<i64, ReadError> {
    let time = text.trim().parse().map(jiff::Timestamp::as_millisecond);
    time.map_err(|_| ReadError::InvalidTime { text: text.to_owned() })
}

impl<'a> RecordFields<'a> {
    /// Returns the key or the value.
    pub fn part_mut(&mut self, part: RecordPart) -> &mut Field<'a> {
        if part == RecordPart::Key { &mut self.key } else { &mut self.value }
    }
}

impl<'a> From<&ConsumedRecord<'a>> for RecordFields<'a> {
    fn from(record: &ConsumedRecord<'a>) -> Self {
        Self {
            topic: record.topic(),
            partition: Some(record.partition()),
            offset: record.offset(),
            timestamp: Some(record.timestamp()),
            key: record.key().map(Into::into),
            value: record.value().map(Into::into),
            headers: record.headers().map(|(name, value)| (name.into(), value.map(Into::into))).collect(),
        }
    }
}

impl Format {
    /// Returns the format with one record per line. A line holds the value, preceded by the key if
    /// `key_separator` is set, or the whole record as JSON if `is_json` is set.
    #[must_use]
    pub fn lines(key_separator: Option<&str>, is_json: bool) -> Self {
        let specifier =
            |letter, suffix| Specifier { letter, encoding: Encoding::Plain, suffix: unescape(suffix) };
        let key = key_separator.filter(|_| !is_json).map(|separator| specifier(b'k', separator));
        Self {
            specifiers: key
                .into_iter()
                .chain([specifier(if is_json { JSON_RECORD } else { b's' }, "\n")])
                .collect(),
            is_key_optional: true,
            ..Self::default()
        }
    }

    /// Returns the modifier with which `text` begins, and its encoding.
    fn modifier<'a>(&mut self, letter: u8, text: &'a str) -> Result<(&'a str, Encoding), InvalidFormat> {
        let Some(word) = word_in_braces(text) else { return Ok(("", Encoding::Plain)) };
        let number_type = NumberType::named(&word[1..word.len() - 1]).filter(|_| b"ks".contains(&letter));

        match (ENCODINGS.into_iter().find(|(name, _, _)| *name == word), number_type) {
            (Some((_, encoding, letters)), _) if letters.contains(&letter) => Ok((word, encoding)),
            (_, Some(number_type)) => Ok((word, Encoding::Number(number_type))),
            (None, _) if letter != b'T' => {
                self.unknown_modifiers.push(format!("%{}{word}", char::from(letter)));
                Ok(("", Encoding::Plain))
            }
            _ => Err(InvalidFormat::MisplacedModifier { letter: letter.into() }),
        }
    }

    /// Returns the text that ends a record, if records end with a line feed and no field has a size or is binary.
    #[must_use]
    pub fn line_end(&self) -> Option<&[u8]> {
        let has_sizes = self.specifiers.iter().any(|specifier| b"KS".contains(&specifier.letter));
        Some(&*self.specifiers.last()?.suffix).filter(|suffix| suffix.ends_with(b"\n") && !has_sizes)
    }

    /// Returns the text between the first two fields.
    #[must_use]
    pub fn separator(&self) -> Option<&[u8]> {
        self.specifiers.get(1).map(|_| &*self.specifiers[0].suffix)
    }

    /// Returns the separator of the table whose rows the format describes, if it describes one.
    #[must_use]
    pub fn cell_separator(&self) -> Option<u8> {
        let (_, others) = self.specifiers.split_last().filter(|_| self.line_end() == Some(b"\n"))?;
        // Text has no zero byte, so a single column keeps its commas.
        let &[separator] = self.separator().unwrap_or(b"\0") else { return None };
        let is_uniform = self.prefix.is_empty() && others.iter().all(|other| other.suffix == [separator]);
        (is_uniform && !b"\"\r\n".contains(&separator)).then_some(separator)
    }

    /// Returns the letter of each field, such as `k` for the key.
    pub fn letters(&self) -> impl Iterator<Item = char> {
        self.specifiers.iter().map(|specifier| specifier.letter.into())
    }

    /// Expects line feeds alone where the format has Windows' line ends, for input that has been converted.
    pub fn remove_carriage_returns(&mut self) {
        let suffixes = self.specifiers.iter_mut().map(|specifier| &mut specifier.suffix);
        for literal in suffixes.chain([&mut self.prefix]) {
            literal.dedup_by(|next, previous| {
                let is_pair = (*previous, *next) == (b'\r', b'\n');
                *previous = if is_pair { b'\n' } else { *previous };
                is_pair
            });
            literal.iter_mut().filter(|byte| **byte == b'\r').for_each(|byte| *byte = b'\n');
        }
    }

    /// Appends one formatted record to `out`.
    pub fn write(&self, record: &RecordFields<'_>, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.prefix);
        for Specifier { letter, encoding, suffix } in &self.specifiers {
            let size = |field: &Field<'_>| field.as_ref().map_or(-1, |bytes| bytes.len() as i64);
            let start = out.len();
            match (*letter, encoding) {
                (b't', _) => self.encode(Some(record.topic.as_bytes()), *encoding, out),
                (b'k', _) => self.encode(record.key.as_deref(), *encoding, out),
                (b's', _) => self.encode(record.value.as_deref(), *encoding, out),
                (b'h', Encoding::Json) => json::write_headers(record, out),
                (b'h', _) => {
                    for (index, (name, value)) in record.headers.iter().enumerate() {
                        if index > 0 {
                            out.push(b',');
                        }
                        out.extend_from_slice(name);
                        if let Some(value) = value {
                            out.push(b'=');
                            self.encode(Some(value), *encoding, out);
                        }
                    }
                }
                (b'p', _) => {
                    let _ = write!(out, "{}", record.partition.unwrap_or(-1));
                }
                (b'o', _) => {
                    let _ = write!(out, "{}", record.offset);
                }
                (b'T', _) => {
                    let timestamp_ms = record.timestamp.unwrap_or(-1);
                    let text = match encoding {
                        Encoding::Iso => iso_time(timestamp_ms),
                        Encoding::Local => local_time(timestamp_ms),
                        _ => None,
                    };
                    match text {
                        Some(text) => out.extend(text.bytes()),
                        None => {
                            let _ = write!(out, "{timestamp_ms}");
                        }
                    }
                }
                (b'K', _) => {
                    let _ = write!(out, "{}", size(&record.key));
                }
                (b'S', _) => {
                    let _ = write!(out, "{}", size(&record.value));
                }
                _ => json::write(record, self.is_readable, out),
            }
            if self.is_for_terminal {
                let field = out.split_off(start);
                out.extend(for_terminal(&field).bytes());
            }
            out.extend_from_slice(suffix);
        }
    }

    fn encode(&self, field: Option<&[u8]>, encoding: Encoding, out: &mut Vec<u8>) {
        match (field, encoding) {
            (_, Encoding::Json) => json::write_field(field, out),
            (None, _) => out.extend(self.null.iter().flatten()),
            (Some(bytes), Encoding::Plain | Encoding::Iso | Encoding::Local) => out.extend_from_slice(bytes),
            (Some(bytes), Encoding::Hex) => out.extend(hex::encode(bytes).bytes()),
            (Some(bytes), Encoding::Number(number_type)) => match number_type.decode(bytes) {
                Some(text) => out.extend(text.bytes()),
                None => {
                    static WARNING: Once = Once::new();
                    let size = bytes.len();
                    let name = number_type.name();
                    WARNING.call_once(|| {
                        tracing::warn!("{size} bytes are no {name}, so they are printed in hexadecimal")
                    });
                    out.extend(b"0x");
                    self.encode(field, Encoding::Hex, out);
                }
            },
            (Some(bytes), Encoding::Base64) => out.extend(BASE64.encode(bytes).bytes()),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn key_separator_is_only_matched_within_its_line() {
        let read = |format: &Format, input: &'static str| {
            format
                .read(input.as_bytes(), false)
                .map(|parsed| parsed.map(|(record, count)| (record.key.map(|key| key.len()), count)))
        };
        let lenient = Format::lines(Some(r"\t"), false);
        let strict = r"%k\t%s\n".parse().unwrap();
        assert_eq!(
            ["ab\tc\td\n", "a\nb\tc\n", "a\tb"].map(|input| read(&lenient, input)),
            [Ok(Some((Some(2), 7))), Ok(Some((None, 2))), Ok(None)]
        );
        assert_eq!(read(&strict, "a\nb\tc\n").unwrap_err().to_string(), "\"\\t\" is missing");
    }

    #[test]
    fn an_unknown_specifier_is_named() {
        assert!("%ä".parse::<Format>().unwrap_err().to_string().starts_with("%ä is unknown"));
    }

    #[test]
    fn timestamps_are_written_as_numbers_or_as_text() {
        let mut text = Vec::new();
        "%T %T{iso}"
            .parse::<Format>()
            .unwrap()
            .write(&RecordFields { timestamp: Some(1_500), ..RecordFields::default() }, &mut text);
        assert_eq!(text, b"1500 1970-01-01T00:00:01.500Z");
    }

    #[test]
    fn misplaced_modifiers_are_rejected() {
        assert!(
            ["%T{hex}", "%T{date}", "%s{iso}", "%o{json}"].iter().all(|text| text.parse::<Format>().is_err())
        );
        assert!("%o{%s}".parse::<Format>().is_ok());
    }

    #[test]
    fn numbers_are_read_and_written_as_text() {
        let format: Format = r"%k{int32} %s{double}\n".parse().unwrap();
        let (record, _) = format.read(b"42 -2.0\r\n", false).unwrap().unwrap();
        assert_eq!(record.key.as_deref(), Some(&b"\0\0\0\x2a"[..]));

        let mut text = Vec::new();
        format.write(&record, &mut text);
        format.write(&RecordFields { key: Some(b"a".into()), ..record }, &mut text);
        assert_eq!(text, b"42 -2.0\n0x61 -2.0\n");
        assert_eq!("%k{long}".parse::<Format>().unwrap().unknown_modifiers, ["%k{long}"]);
    }

    #[test]
    fn the_text_for_null_matches_before_a_carriage_return() {
        let format = Format { null: Some(b"NULL".into()), ..Format::lines(Some(":"), false) };
        let value = |line: &'static [u8]| format.read(line, false).unwrap().unwrap().0.value;
        assert_eq!([value(b"k:NULL\r\n"), value(b"k:v\r\n")], [None, Some(b"v\r".into())]);
    }

    #[test]
    fn a_format_is_converted_like_its_input() {
        let mut format: Format = r"%k\r%s\r\n\r\n".parse().unwrap();
        format.remove_carriage_returns();
        assert_eq!(format.read(b"a\nb\n\nc\nd\n\n", true).unwrap().unwrap().1, 5);
    }

    #[test]
    fn only_the_fields_are_escaped_for_a_terminal() {
        let format = Format { is_for_terminal: true, ..r"\x1b[1m%s %s{hex}".parse().unwrap() };
        let mut text = Vec::new();
        format
            .write(&RecordFields { value: Some(b"\x1b\x9b\n".into()), ..RecordFields::default() }, &mut text);
        assert_eq!(text, b"\x1b[1m\\u001b\\x9b\n 1b9b0a");
    }

    #[test]
    fn misspelled_json_field_is_rejected() {
        let read = |line: &'static str| Format::lines(None, true).read(line.as_bytes(), true).map(drop);
        assert!(read(r#"{"Key":"k","value":"v"}"#).unwrap_err().to_string().contains("did you mean \"key\""));
        assert!(
            read(r#"{"value":"v","header":[]}"#)
                .unwrap_err()
                .to_string()
                .contains("did you mean \"headers\"")
        );
        assert!(read(r#"{"value":"v","headers":[{"key":"h","val":"1"}]}"#).is_err());
        assert_eq!(read(r#"{"value":"v","timestamp":"2026-01-31T12:00:00Z","broker":1}"#), Ok(()));
    }

    proptest! {
        #[test]
        fn records_round_trip_and_truncated_input_is_incomplete(
            key: Option<Vec<u8>>,
            value: Option<String>,
            header: Option<Vec<u8>>,
            truncate_at: prop::sample::Index
        ) {
            let headers = vec![(b"h".into(), header.map(Cow::from))];
            let record = RecordFields {
                partition: Some(3),
                timestamp: Some(9),
                key: key.map(Cow::from),
                value: value.map(|text| text.into_bytes().into()),
                headers,
                ..RecordFields::default()
            };

            let formats = [r"%%%p %T %K %S %k%s|%h{hex}\r\n", r"%p\n%T{iso} %k{base64}\t%s{json}\t%h{json}\n"]
                .map(|text| text.parse().unwrap());
            for format in formats.into_iter().chain([Format::lines(None, true)]) {
                let format = Format { null: Some(b"<null>".into()), ..format };
                let mut text = Vec::new();
                format.write(&record, &mut text);
                prop_assert_eq!(format.read(&text, false), Ok(Some((record.clone(), text.len()))));
                prop_assert_eq!(format.read(&text[..truncate_at.index(text.len())], false), Ok(None));
            }
        }
    }
}
