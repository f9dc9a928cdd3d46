//! From a Protobuf record to the text of its JSON form: fields by number, also those that are absent for being zero or
//! empty. Unknown fields are left out.

use super::fields::{Fields, Raw};
use super::pool::{FieldType, Kind, MESSAGE_DEPTH_MAX, MessageType, Pool, WellKnown};
use super::scalar::{Scalar, Value};
use super::syntax::{Label, camel_case};
use super::time::{print_duration, print_timestamp};
use crate::error::{Below, Fault, fail};
use crate::json::{Quoted, java_float, push};
use crate::limits::{check_record_size, deeper, record_bytes_max};
use crate::wire::Reader;
use base64::prelude::{BASE64_STANDARD, Engine};
use std::collections::BTreeMap;

impl Pool {
    pub(super) fn decode(&self, payload: &[u8]) -> Result<String, Fault> {
        let mut input = Reader(payload);
        let message = self.message_at_path(&mut input)?;
        let mut decoder =
            Decoder { pool: self, out: String::new(), bytes_max: record_bytes_max(payload.len()) };
        decoder.message(message, &Fields::read([input.0])?, 0)?;
        check_record_size(decoder.out.len(), decoder.bytes_max)?;
        Ok(decoder.out)
    }

    /// A count and as many positions; a count of zero stands for the first message.
    fn message_at_path(&self, input: &mut Reader<'_>) -> Result<&MessageType, Fault> {
        let at = |choices: &[usize], position: i64| match usize::try_from(position)
            .ok()
            .and_then(|position| choices.get(position))
        {
            Some(index) => Ok(&self.messages[*index]),
            None => fail!("the record names message {position}, and the schema has {} there", choices.len()),
        };
        let count = input.zigzag()?;
        if count < 0 {
            return fail!("the path to the message has a negative length");
        }
        let outermost = at(&self.outermost, if count == 0 { 0 } else { input.zigzag()? })?;
        (1..count).try_fold(outermost, |message, _| at(&message.inner, input.zigzag()?))
    }
}

struct Decoder<'a> {
    pool: &'a Pool,
    out: String,
    bytes_max: usize,
}

impl Decoder<'_> {
    fn message(&mut self, message: &MessageType, fields: &Fields<'_>, depth: usize) -> Result<(), Fault> {
        let depth = deeper(depth, MESSAGE_DEPTH_MAX)?;
        match message.well_known() {
            None => self.within(['{', '}'], |this| this.members(message, fields, depth)),
            Some(WellKnown::Any) => self.within(['{', '}'], |this| this.any(fields, depth)),
            Some(WellKnown::Wrapper) => self.field(&message.fields[&1], fields.get(1), depth),
            Some(WellKnown::Value) => {
                let (number, occurrences) = present(message, fields).pop_first().unwrap_or((1, &[]));
                self.field(&message.fields[&number], occurrences, depth)
            }
            Some(WellKnown::Timestamp) => self.time(fields, print_timestamp),
            Some(WellKnown::Duration) => self.time(fields, print_duration),
            Some(WellKnown::FieldMask) => {
                let paths = fields.get(1).iter().map(|path| camel_case(&String::from_utf8_lossy(path.bytes)));
                push(&mut self.out, Quoted(&paths.collect::<Vec<_>>().join(",")));
                Ok(())
            }
        }
    }

    fn members(&mut self, message: &MessageType, fields: &Fields<'_>, depth: usize) -> Result<(), Fault> {
        let mut shown = present(message, fields);
        for number in &message.expected {
            shown.entry(*number).or_default();
        }
        for (number, occurrences) in shown {
            let field = &message.fields[&number];
            if occurrences.is_empty() && field.label == Label::Required {
                return fail!("the required field is missing").below(&field.name);
            }
            self.name(&field.json_name)?;
            self.field(field, occurrences, depth).below(&field.name)?;
        }
        Ok(())
    }

    fn field(&mut self, field: &FieldType, occurrences: &[Raw<'_>], depth: usize) -> Result<(), Fault> {
        if let Some((key, value)) = self.pool.as_map(field) {
            self.within(['{', '}'], |this| this.entries(key.kind, value.kind, occurrences, depth))
        } else if field.label == Label::Repeated {
            self.within(['[', ']'], |this| this.items(field.kind, occurrences, depth))
        } else {
            self.single(field.kind, occurrences, depth)
        }
    }

    fn single(&mut self, kind: Kind, occurrences: &[Raw<'_>], depth: usize) -> Result<(), Fault> {
        match kind {
            Kind::Message(index) => {
                self.message(&self.pool.messages[index], &Fields::inside(occurrences)?, depth)
            }
            _ => kind.on_wire().last(occurrences).map(|value| self.scalar(kind, value)),
        }
    }

    fn items(&mut self, kind: Kind, occurrences: &[Raw<'_>], depth: usize) -> Result<(), Fault> {
        if kind.is_number() {
            return kind
                .on_wire()
                .each(occurrences, |value| self.separate().map(|()| self.scalar(kind, value)));
        }
        for (position, item) in occurrences.chunks(1).enumerate() {
            self.separate()?;
            self.single(kind, item, depth).below(position)?;
        }
        Ok(())
    }

    /// Of a key that comes twice the last entry counts.
    fn entries(
        &mut self,
        key: Kind,
        value: Kind,
        occurrences: &[Raw<'_>],
        depth: usize,
    ) -> Result<(), Fault> {
        let mut positions = BTreeMap::new();
        for (position, entry) in occurrences.chunks(1).enumerate() {
            let name = match key.on_wire().last(Fields::inside(entry)?.get(1))? {
                Value::Bytes(bytes) => String::from_utf8_lossy(bytes).into_owned(),
                Value::Integer(number) => number.to_string(),
                Value::Bool(value) => value.to_string(),
                Value::Float(_) | Value::Double(_) => return fail!("a fraction is no key"),
            };
            positions.insert(name, position);
        }
        let mut entries: Vec<_> = positions.into_iter().collect();
        entries.sort_unstable_by_key(|entry| entry.1);
        for (name, position) in entries {
            self.name(&name)?;
            self.single(value, Fields::inside(&occurrences[position..=position])?.get(2), depth)
                .below(name)?;
        }
        Ok(())
    }

    fn scalar(&mut self, kind: Kind, value: Value<'_>) {
        let out = &mut self.out;
        match (kind, value) {
            _ if self.pool.is_null(kind) => out.push_str("null"),
            (Kind::Enum(index), Value::Integer(number)) => match self.pool.enums[index].names.get(&number) {
                Some(name) => push(out, Quoted(name)),
                None => push(out, number),
            },
            (_, Value::Integer(number)) if kind.on_wire().is_wide_integer() => {
                push(out, format_args!("\"{number}\""))
            }
            (_, Value::Integer(number)) => push(out, number),
            (_, Value::Bool(value)) => push(out, value),
            (_, Value::Float(number)) => out.push_str(&java_float(number)),
            (_, Value::Double(number)) => out.push_str(&java_float(number)),
            (Kind::Scalar(Scalar::String), Value::Bytes(bytes)) => {
                push(out, Quoted(&String::from_utf8_lossy(bytes)))
            }
            (_, Value::Bytes(bytes)) => push(out, Quoted(&BASE64_STANDARD.encode(bytes))),
        }
    }

    /// A message that the schema does not know is shown as its bytes, so that the rest of the record can be seen.
    fn any(&mut self, fields: &Fields<'_>, depth: usize) -> Result<(), Fault> {
        let (url, bytes) = (fields.text(1), fields.bytes(2).unwrap_or_default());
        if url.is_empty() && bytes.is_empty() {
            return Ok(());
        }
        self.name("@type")?;
        push(&mut self.out, Quoted(&url));
        match self.pool.message_at_url(&url) {
            Some(message) if message.well_known().is_none() => {
                self.members(message, &Fields::read([bytes])?, depth)
            }
            Some(message) => {
                self.name("value").and_then(|()| self.message(message, &Fields::read([bytes])?, depth))
            }
            None => {
                self.name("value").map(|()| self.scalar(Kind::Scalar(Scalar::Bytes), Value::Bytes(bytes)))
            }
        }
    }

    fn time(&mut self, fields: &Fields<'_>, print: fn(i64, i64) -> Option<String>) -> Result<(), Fault> {
        let [seconds, nanoseconds] = [1, 2].map(|number| fields.integer(number).unwrap_or(0));
        let Some(text) = print(seconds, nanoseconds) else {
            return fail!("{seconds} seconds and {nanoseconds} nanoseconds are out of range");
        };
        push(&mut self.out, Quoted(&text));
        Ok(())
    }

    fn within(
        &mut self,
        [start, end]: [char; 2],
        write: impl FnOnce(&mut Self) -> Result<(), Fault>,
    ) -> Result<(), Fault> {
        self.out.push(start);
        write(self)?;
        self.out.push(end);
        Ok(())
    }

    fn name(&mut self, name: &str) -> Result<(), Fault> {
        self.separate()?;
        push(&mut self.out, format_args!("{}:", Quoted(name)));
        Ok(())
    }

    fn separate(&mut self) -> Result<(), Fault> {
        if !self.out.ends_with(['{', '[']) {
            self.out.push(',');
        }
        check_record_size(self.out.len(), self.bytes_max)
    }
}

/// The known fields that are there; of each `oneof` only what came after all its other fields.
fn present<'a, 'b>(message: &MessageType, fields: &'b Fields<'a>) -> BTreeMap<i32, &'b [Raw<'a>]> {
    let last_position = |occurrences: &[Raw<'_>]| occurrences.last().map(|raw| raw.position);
    let mut present = BTreeMap::new();
    let mut chosen: BTreeMap<usize, &[Raw<'_>]> = BTreeMap::new();
    for occurrences in fields.by_number() {
        let Some(field) = message.fields.get(&occurrences[0].number) else { continue };
        let Some(oneof) = field.oneof else {
            present.insert(field.number, occurrences);
            continue;
        };
        let so_far = chosen.entry(oneof).or_default();
        let (earlier, later) = if last_position(so_far) < last_position(occurrences) {
            (*so_far, occurrences)
        } else {
            (occurrences, *so_far)
        };
        *so_far = &later[later.partition_point(|raw| Some(raw.position) < last_position(earlier))..];
    }
    present.extend(chosen.into_values().map(|occurrences| (occurrences[0].number, occurrences)));
    present
}
