//! Protobuf's wire format without a schema. Reads one level of a message into slices, or writes one.

use crate::error::{InputError, fail};
use crate::wire::{Reader, put_varint};

pub(super) const VARINT: u8 = 0;
pub(super) const FIXED_64: u8 = 1;
pub(super) const LENGTH_DELIMITED: u8 = 2;
pub(super) const GROUP_START: u8 = 3;
const GROUP_END: u8 = 4;
pub(super) const FIXED_32: u8 = 5;

/// One occurrence of a field.
#[derive(Clone, Copy)]
pub(super) struct RawField<'a> {
    pub(super) number: i32,
    pub(super) wire_type: u8,
    /// The position among all fields of the message. Within a `oneof`, the last field wins.
    pub(super) position: usize,
    /// The value, without tags or length prefix.
    pub(super) bytes: &'a [u8],
}

/// The fields of one message, sorted by number and then by position.
pub(super) struct Fields<'a>(Vec<RawField<'a>>);

impl<'a> Fields<'a> {
    /// Reads a message. If it occurs several times, its `parts` are merged.
    pub(super) fn read(parts: impl IntoIterator<Item = &'a [u8]>) -> Result<Self, InputError> {
        let mut fields = Vec::new();
        for mut input in parts.into_iter().map(Reader) {
            while !input.0.is_empty() {
                let (number, wire_type) = read_tag(&mut input)?;
                let bytes = if wire_type == GROUP_START {
                    read_group(&mut input, number)?
                } else {
                    read_value(&mut input, wire_type)?
                };
                fields.push(RawField { number, wire_type, position: fields.len(), bytes });
            }
        }
        fields.sort_by_key(|field| field.number);
        Ok(Self(fields))
    }

    /// Reads the nested message from the occurrences of a field.
    pub(super) fn nested(occurrences: &[RawField<'a>]) -> Result<Self, InputError> {
        if occurrences.iter().any(|raw| !matches!(raw.wire_type, LENGTH_DELIMITED | GROUP_START)) {
            return fail!("expected a message, found a number");
        }
        Self::read(occurrences.iter().map(|raw| raw.bytes))
    }

    /// Returns the occurrences of each field number. No slice is empty.
    pub(super) fn by_number(&self) -> impl Iterator<Item = &[RawField<'a>]> {
        self.0.chunk_by(|left, right| left.number == right.number)
    }

    pub(super) fn get(&self, number: i32) -> &[RawField<'a>] {
        let rest = &self.0[self.0.partition_point(|field| field.number < number)..];
        &rest[..rest.partition_point(|field| field.number == number)]
    }

    pub(super) fn integer(&self, number: i32) -> Option<i64> {
        let raw = self.get(number).iter().rfind(|raw| raw.wire_type == VARINT)?;
        Reader(raw.bytes).varint().ok().map(u64::cast_signed)
    }

    pub(super) fn bytes(&self, number: i32) -> Option<&'a [u8]> {
        self.get(number).iter().rfind(|raw| raw.wire_type == LENGTH_DELIMITED).map(|raw| raw.bytes)
    }

    /// Returns a string field, or an empty string if it is absent.
    pub(super) fn text(&self, number: i32) -> String {
        String::from_utf8_lossy(self.bytes(number).unwrap_or_default()).into_owned()
    }

    /// Applies `read` to each message of a repeated field, and collects the results.
    pub(super) fn map_messages<T>(
        &self,
        number: i32,
        mut read: impl FnMut(&Self) -> Result<T, InputError>,
    ) -> Result<Vec<T>, InputError> {
        self.get(number).iter().map(|raw| read(&Self::nested(std::slice::from_ref(raw))?)).collect()
    }
}

/// Reads the bytes of a value of any wire type except a group.
pub(super) fn read_value<'a>(input: &mut Reader<'a>, wire_type: u8) -> Result<&'a [u8], InputError> {
    let start = input.0;
    match wire_type {
        VARINT => input.varint().map(|_| &start[..start.len() - input.0.len()]),
        FIXED_64 => input.take(8),
        FIXED_32 => input.take(4),
        LENGTH_DELIMITED => input.varint().and_then(|length| input.take(length)),
        other => fail!("wire type {other} is not valid for a value"),
    }
}

fn read_tag(input: &mut Reader<'_>) -> Result<(i32, u8), InputError> {
    match u32::try_from(input.varint()?) {
        Ok(tag @ 8..) => Ok(((tag >> 3).cast_signed(), tag as u8 & 7)),
        _ => fail!("a field number is out of range"),
    }
}

fn read_group<'a>(input: &mut Reader<'a>, number: i32) -> Result<&'a [u8], InputError> {
    let start = input.0;
    let mut nesting_depth = 0_usize;
    loop {
        let content = &start[..start.len() - input.0.len()];
        match read_tag(input)? {
            (_, GROUP_START) => nesting_depth += 1,
            (_, GROUP_END) if nesting_depth > 0 => nesting_depth -= 1,
            (ended, GROUP_END) if ended == number => return Ok(content),
            (_, wire_type) => {
                read_value(input, wire_type)?;
            }
        }
    }
}

/// A buffer for encoding one message.
#[derive(Default)]
pub(super) struct Writer(pub(super) Vec<u8>);

impl Writer {
    pub(super) fn field(&mut self, number: i32, wire_type: u8, bytes: &[u8]) {
        self.tag(number, wire_type);
        if wire_type == LENGTH_DELIMITED {
            put_varint(&mut self.0, bytes.len() as u64);
        }
        self.0.extend(bytes);
        if wire_type == GROUP_START {
            self.tag(number, GROUP_END);
        }
    }

    pub(super) fn integer(&mut self, number: i32, value: impl Into<i64>) {
        self.tag(number, VARINT);
        put_varint(&mut self.0, value.into().cast_unsigned());
    }

    pub(super) fn bytes(&mut self, number: i32, bytes: impl AsRef<[u8]>) {
        self.field(number, LENGTH_DELIMITED, bytes.as_ref());
    }

    pub(super) fn bytes_unless_empty(&mut self, number: i32, bytes: impl AsRef<[u8]>) {
        if !bytes.as_ref().is_empty() {
            self.bytes(number, bytes);
        }
    }

    pub(super) fn message(&mut self, number: i32, write: impl FnOnce(&mut Self)) {
        let mut inner = Self::default();
        write(&mut inner);
        self.bytes(number, inner.0);
    }

    fn tag(&mut self, number: i32, wire_type: u8) {
        put_varint(&mut self.0, u64::from(number.cast_unsigned()) << 3 | u64::from(wire_type));
    }
}
