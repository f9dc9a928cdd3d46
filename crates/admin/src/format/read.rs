//! Parses records from text.

use std::borrow::Cow;
use std::str::FromStr;

use base64::prelude::{BASE64_STANDARD as BASE64, Engine as _};

use super::{
    Encoding, Field, Format, INCOMPLETE_EXPORT, JSON_RECORD, ReadError, RecordFields, Specifier, json,
    parse_time,
};

/// The sizes that `%K` and `%S` have given for the record that is being read. A negative size means null.
#[derive(Default)]
struct Sizes {
    key: Option<i64>,
    value: Option<i64>,
}

/// What the input has for one specifier.
enum Found<'a> {
    /// The field, and the input after its suffix.
    Field(&'a [u8], &'a [u8]),
    /// The line has no key.
    Nothing,
    Incomplete,
}

impl Format {
    /// Parses the first record in `input`. Returns the record and the number of bytes consumed, or `None` if
    /// the record is incomplete.
    ///
    /// A field ends at the literal text that follows it, unless a preceding `%K` or `%S` gave its size. If
    /// `is_eof` is set, the last field may also end at the end of the input. `%t` and `%o` are skipped.
    ///
    /// # Errors
    /// Fails if the input does not match the format.
    pub fn read<'a>(
        &self,
        input: &'a [u8],
        is_eof: bool,
    ) -> Result<Option<(RecordFields<'a>, usize)>, ReadError> {
        let last = self.specifiers.last().ok_or(ReadError::NoFields)?;
        if input.is_empty() || input.len() < self.prefix.len() && !is_eof {
            return Ok(None);
        }

        let mut rest = input.strip_prefix(&*self.prefix).ok_or_else(|| missing(&self.prefix))?;
        let mut record = RecordFields::default();
        let mut sizes = Sizes::default();
        for specifier in &self.specifiers {
            let size = match (specifier.letter, specifier.encoding) {
                (b'k', Encoding::Plain) => sizes.key,
                (b's', Encoding::Plain) => sizes.value,
                _ => None,
            };
            match self.find_field(rest, size, specifier, last, is_eof)? {
                Found::Incomplete => return Ok(None),
                Found::Nothing => {}
                Found::Field(field, after) => {
                    rest = after;
                    if size.is_none_or(|size| size >= 0) {
                        self.parse_field(specifier, field.into(), &mut record, &mut sizes)?;
                    }
                }
            }
        }
        Ok(Some((record, input.len() - rest.len())))
    }

    /// Makes a record of a table's row, which has one cell for each field.
    ///
    /// # Errors
    /// Fails if the row has too few cells, or further ones that are not empty.
    pub fn read_cells(&self, cells: Vec<String>) -> Result<RecordFields<'static>, ReadError> {
        // Excel ends each row with an empty cell for every column that has ever been used.
        let further = cells.get(self.specifiers.len()..).ok_or(ReadError::MissingCells)?;
        if further.iter().any(|cell| !cell.is_empty()) {
            return Err(ReadError::FurtherCells);
        }

        let mut record = RecordFields::default();
        for (specifier, cell) in self.specifiers.iter().zip(cells) {
            self.parse_field(specifier, cell.into_bytes().into(), &mut record, &mut Sizes::default())?;
        }
        Ok(record)
    }

    fn find_field<'a>(
        &self,
        rest: &'a [u8],
        size: Option<i64>,
        specifier: &Specifier,
        last: &Specifier,
        is_eof: bool,
    ) -> Result<Found<'a>, ReadError> {
        let suffix = &*specifier.suffix;
        let is_last = std::ptr::eq(specifier, last);

        // The search for a separator must not run into the next line.
        let line_end = find(rest, &last.suffix).filter(|_| size.is_none());
        let end = match size {
            Some(size) => Some(usize::try_from(size).unwrap_or(self.null.as_ref().map_or(0, Vec::len)))
                .filter(|size| size + if is_eof { 0 } else { suffix.len() } <= rest.len()),
            None if is_last => line_end.or(is_eof.then_some(rest.len())),
            None => {
                find(&rest[..line_end.map_or(rest.len(), |end| rest.len().min(end + suffix.len()))], suffix)
            }
        };

        let may_follow = |end: usize| !self.is_key_optional && end + suffix.len() > rest.len();
        let (mut field, after) = match end {
            Some(end) => rest.split_at(end),
            None if !is_eof && line_end.is_none_or(may_follow) => return Ok(Found::Incomplete),
            None if self.is_key_optional => return Ok(Found::Nothing),
            None => return Err(missing(suffix)),
        };
        let after = after.strip_prefix(suffix).or((is_last && after.is_empty()).then_some(after));

        // A tombstone in a file from Windows must not become a value.
        if let Some(null) = field.strip_suffix(b"\r").filter(|text| self.null.as_deref() == Some(text))
            && suffix == b"\n"
            && size.is_none()
        {
            field = null;
        }
        Ok(Found::Field(field, after.ok_or_else(|| missing(suffix))?))
    }

    fn parse_field<'a>(
        &self,
        specifier: &Specifier,
        field: Cow<'a, [u8]>,
        record: &mut RecordFields<'a>,
        sizes: &mut Sizes,
    ) -> Result<(), ReadError> {
        fn number<T: FromStr>(field: &[u8]) -> Result<Option<T>, ReadError> {
            let text = String::from_utf8_lossy(field);
            text.trim().parse().map(Some).map_err(|_| ReadError::InvalidNumber { text: text.to_string() })
        }

        match (specifier.letter, specifier.encoding) {
            (b'k', encoding) => record.key = self.decode(field, encoding)?,
            (b's', encoding) => record.value = self.decode(field, encoding)?,
            (b'h', Encoding::Json) => json::read_headers(json::parse(&field)?, record)?,
            (b'h', encoding) => {
                for header in field.split(|byte| *byte == b',').filter(|header| !header.is_empty()) {
                    let mut parts =
                        header.splitn(2, |byte| *byte == b'=').map(|part| Cow::from(part.to_vec()));
                    let name = parts.next().unwrap_or_default();
                    let value = parts.next().map_or(Ok(None), |value| self.decode(value, encoding))?;
                    record.headers.push((name, value));
                }
            }
            (b'p', _) => record.partition = number(&field)?,
            (b'T', Encoding::Iso | Encoding::Local) => {
                record.timestamp = Some(parse_time(&String::from_utf8_lossy(&field))?)
            }
            (b'T', _) => record.timestamp = number(&field)?,
            (b'K', _) => sizes.key = number(&field)?,
            (b'S', _) => sizes.value = number(&field)?,
            (JSON_RECORD, _) if matches!(field.trim_ascii(), [b'[', ..] | b"{") => {
                return Err(ReadError::NotJsonLines);
            }
            (JSON_RECORD, _) if field.starts_with(INCOMPLETE_EXPORT.as_bytes()) => {
                let reason = String::from_utf8_lossy(field[INCOMPLETE_EXPORT.len()..].trim_ascii());
                return Err(ReadError::IncompleteExport { reason: reason.into_owned() });
            }
            (JSON_RECORD, _) => json::read(json::parse(&field)?, record)?,
            _ => {}
        }
        Ok(())
    }

    fn decode<'a>(&self, field: Cow<'a, [u8]>, encoding: Encoding) -> Result<Field<'a>, ReadError> {
        Ok(Some(match encoding {
            Encoding::Json => return json::read_field(json::parse(&field)?),
            _ if self.null.as_deref() == Some(&field) => return Ok(None),
            Encoding::Plain | Encoding::Iso | Encoding::Local => field,
            Encoding::Number(number_type) => {
                let text = String::from_utf8_lossy(&field);
                let invalid =
                    || ReadError::NumberOutOfType { text: text.to_string(), type_name: number_type.name() };
                number_type.encode(&text).ok_or_else(invalid)?.into()
            }
            Encoding::Hex => hex::decode(field.trim_ascii()).map_err(|_| ReadError::InvalidHex)?.into(),
            Encoding::Base64 => {
                BASE64.decode(field.trim_ascii()).map_err(|_| ReadError::InvalidBase64)?.into()
            }
        }))
    }
}

fn missing(literal: &[u8]) -> ReadError {
    ReadError::MissingLiteral { literal: literal.to_vec() }
}

fn find(bytes: &[u8], text: &[u8]) -> Option<usize> {
    match text {
        [] => None,
        [byte] => memchr::memchr(*byte, bytes),
        _ => memchr::memmem::find(bytes, text),
    }
}
