//! Decodes Avro's binary encoding directly into the text of its JSON encoding.
//!
//! Every value adds to the output, and the output size is limited. That also bounds the work, even for values
//! that occupy no input bytes.

use super::logical::{LogicalType, is_padded_in_json, looks_typed, sign_byte};
use super::types::{Avro, Kind, Record, Type, TypeIndex};
use crate::error::{InputError, PathContext};
use crate::json::{Quoted, java_float, push};
use crate::limits::{NESTING_MAX, check_record_size, next_depth, record_bytes_max};
use crate::logical::JsonForm;
use crate::wire::Reader;

impl Avro {
    pub(crate) fn decode(&self, payload: &[u8], form: JsonForm) -> Result<String, InputError> {
        let bytes_max = record_bytes_max(payload.len());
        let mut decoder = Decoder { avro: self, form, input: Reader(payload), out: String::new(), bytes_max };
        if self.is_bare_bytes() {
            decoder.bytes(&self.types[self.root], payload)?;
        } else {
            decoder.value(self.root, 0)?;
            decoder.input.expect_end()?;
        }
        check_record_size(decoder.out.len(), bytes_max)?;
        Ok(decoder.out)
    }
}

struct Decoder<'a> {
    avro: &'a Avro,
    form: JsonForm,
    input: Reader<'a>,
    out: String,
    bytes_max: usize,
}

impl Decoder<'_> {
    fn value(&mut self, index: TypeIndex, depth: usize) -> Result<(), InputError> {
        check_record_size(self.out.len(), self.bytes_max)?;

        let expected = &self.avro.types[index];
        match &expected.kind {
            Kind::Null => self.out.push_str("null"),
            Kind::Boolean => push(&mut self.out, self.input.boolean()?),
            Kind::Int | Kind::Long => return self.integer(expected),
            Kind::Float => self.out += &java_float(f32::from_le_bytes(self.input.array()?)),
            Kind::Double => self.out += &java_float(f64::from_le_bytes(self.input.array()?)),
            Kind::Bytes | Kind::Fixed(_) => {
                return self.input.content(expected).and_then(|content| self.bytes(expected, content));
            }
            Kind::String => return self.string(),
            Kind::Enum(enumeration) => {
                let symbol = self.input.choice("symbol", &enumeration.symbols)?;
                push(&mut self.out, Quoted(symbol));
            }
            Kind::Array(items) => return self.array_or_map(*items, false, next_depth(depth, NESTING_MAX)?),
            Kind::Map(values) => return self.array_or_map(*values, true, next_depth(depth, NESTING_MAX)?),
            Kind::Record(record) => return self.record(record, next_depth(depth, NESTING_MAX)?),
            Kind::Union(branches) => return self.union(branches, depth),
        }
        Ok(())
    }

    fn record(&mut self, record: &Record, depth: usize) -> Result<(), InputError> {
        self.out.push('{');
        for (position, field) in record.fields.iter().enumerate() {
            push(
                &mut self.out,
                format_args!("{}{}:", if position == 0 { "" } else { "," }, Quoted(&field.name)),
            );
            self.value(field.type_index, depth).within(&field.name)?;
        }
        self.out.push('}');
        Ok(())
    }

    fn union(&mut self, branches: &[TypeIndex], depth: usize) -> Result<(), InputError> {
        let index = *self.input.choice("branch", branches)?;
        let branch = &self.avro.types[index];
        let is_bare = self.form == JsonForm::Readable && self.avro.optional_branch(branches).is_some();
        if is_bare || matches!(branch.kind, Kind::Null) {
            return self.value(index, depth);
        }
        push(&mut self.out, format_args!("{{{}:", Quoted(branch.label())));
        self.value(index, next_depth(depth, NESTING_MAX)?)?;
        self.out.push('}');
        Ok(())
    }

    fn array_or_map(&mut self, inner: TypeIndex, is_map: bool, depth: usize) -> Result<(), InputError> {
        self.out.push(if is_map { '{' } else { '[' });
        let mut position = 0_usize;
        while let count @ 1.. = self.input.block_count()? {
            for _ in 0..count {
                if position > 0 {
                    self.out.push(',');
                }
                if is_map {
                    self.string()?;
                    self.out.push(':');
                }
                self.value(inner, depth).within(position)?;
                position += 1;
            }
        }
        self.out.push(if is_map { '}' } else { ']' });
        Ok(())
    }

    fn string(&mut self) -> Result<(), InputError> {
        push(&mut self.out, Quoted(&String::from_utf8_lossy(self.input.length_prefixed()?)));
        Ok(())
    }

    /// Writes an `int` or a `long`. A date or time outside the calendar's range is written as a number.
    fn integer(&mut self, expected: &Type) -> Result<(), InputError> {
        let number = self.input.integer(expected)?;
        let logical = (self.form == JsonForm::Readable).then(|| expected.logical_type()).flatten();
        match logical.and_then(|logical| logical.print_number(number)) {
            Some(text) => push(&mut self.out, Quoted(&text)),
            None => push(&mut self.out, number),
        }
        Ok(())
    }

    fn bytes(&mut self, expected: &Type, bytes: &[u8]) -> Result<(), InputError> {
        let mut text = match (self.form == JsonForm::Readable).then(|| expected.logical_type()).flatten() {
            Some(logical) => logical.print_bytes(bytes)?,
            None => bytes.iter().copied().map(char::from).collect(),
        };
        if self.form == JsonForm::Standard
            && matches!(expected.logical_type(), Some(LogicalType::Decimal { .. }))
            && if matches!(expected.kind, Kind::Fixed(_)) {
                looks_typed(bytes)
            } else {
                is_padded_in_json(bytes)
            }
        {
            text.insert(0, sign_byte(bytes).into());
        }
        push(&mut self.out, Quoted(&text));
        Ok(())
    }
}
