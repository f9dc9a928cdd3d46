//! From Avro's binary encoding straight to the text of its JSON encoding.
//!
//! Every value adds to the text, and the text is bounded: so is the work, also for values that take no bytes.

use super::types::{Avro, Kind, Record, TypeIndex};
use crate::error::{Below, Fault, fail};
use crate::json::{Quoted, java_float, push};
use crate::limits::{NESTING_MAX, check_record_size, deeper, record_bytes_max};
use crate::wire::Reader;

impl Avro {
    pub(crate) fn decode(&self, payload: &[u8]) -> Result<String, Fault> {
        let bytes_max = record_bytes_max(payload.len());
        let mut decoder = Decoder { avro: self, input: Reader(payload), out: String::new(), bytes_max };
        if self.is_bare_bytes() {
            decoder.bytes(payload.len() as u64)?;
        } else {
            decoder.value(self.root, 0)?;
        }
        check_record_size(decoder.out.len(), bytes_max)?;
        match decoder.input.0.len() {
            0 => Ok(decoder.out),
            left => fail!("{left} bytes are left after the record"),
        }
    }
}

struct Decoder<'a> {
    avro: &'a Avro,
    input: Reader<'a>,
    out: String,
    bytes_max: usize,
}

impl Decoder<'_> {
    fn value(&mut self, index: TypeIndex, depth: usize) -> Result<(), Fault> {
        check_record_size(self.out.len(), self.bytes_max)?;
        match &self.avro.types[index].kind {
            Kind::Null => self.out.push_str("null"),
            Kind::Boolean => match self.input.array()? {
                [byte @ (0 | 1)] => push(&mut self.out, byte == 1),
                [byte] => return fail!("{byte} is no boolean"),
            },
            Kind::Int => match i32::try_from(self.input.zigzag()?) {
                Ok(number) => push(&mut self.out, number),
                Err(_) => return fail!("too large for an int"),
            },
            Kind::Long => push(&mut self.out, self.input.zigzag()?),
            Kind::Float => self.out += &java_float(f32::from_le_bytes(self.input.array()?)),
            Kind::Double => self.out += &java_float(f64::from_le_bytes(self.input.array()?)),
            Kind::Bytes => return self.length().and_then(|length| self.bytes(length)),
            Kind::Fixed(size) => return self.bytes(u64::from(*size)),
            Kind::String => return self.string(),
            Kind::Enum(enumeration) => {
                let symbol = self.choice("symbol", &enumeration.symbols)?;
                push(&mut self.out, Quoted(symbol));
            }
            Kind::Array(items) => return self.blocks(*items, false, deeper(depth, NESTING_MAX)?),
            Kind::Map(values) => return self.blocks(*values, true, deeper(depth, NESTING_MAX)?),
            Kind::Record(record) => return self.record(record, deeper(depth, NESTING_MAX)?),
            Kind::Union(branches) => return self.union(branches, depth),
        }
        Ok(())
    }

    fn record(&mut self, record: &Record, depth: usize) -> Result<(), Fault> {
        self.out.push('{');
        for (position, field) in record.fields.iter().enumerate() {
            push(
                &mut self.out,
                format_args!("{}{}:", if position == 0 { "" } else { "," }, Quoted(&field.name)),
            );
            self.value(field.type_index, depth).below(&field.name)?;
        }
        self.out.push('}');
        Ok(())
    }

    fn union(&mut self, branches: &[TypeIndex], depth: usize) -> Result<(), Fault> {
        let index = *self.choice("branch", branches)?;
        let branch = &self.avro.types[index];
        if matches!(branch.kind, Kind::Null) {
            return self.value(index, depth);
        }
        push(&mut self.out, format_args!("{{{}:", Quoted(branch.label())));
        self.value(index, deeper(depth, NESTING_MAX)?)?;
        self.out.push('}');
        Ok(())
    }

    fn blocks(&mut self, inner: TypeIndex, is_map: bool, depth: usize) -> Result<(), Fault> {
        self.out.push(if is_map { '{' } else { '[' });
        let mut position = 0_usize;
        while let Some(count) = Some(self.input.zigzag()?).filter(|count| *count != 0) {
            if count < 0 {
                let _block_bytes = self.length()?;
            }
            for _ in 0..count.unsigned_abs() {
                if position > 0 {
                    self.out.push(',');
                }
                if is_map {
                    self.string()?;
                    self.out.push(':');
                }
                self.value(inner, depth).below(position)?;
                position += 1;
            }
        }
        self.out.push(if is_map { '}' } else { ']' });
        Ok(())
    }

    fn choice<'b, T>(&mut self, what: &str, choices: &'b [T]) -> Result<&'b T, Fault> {
        let index = self.input.zigzag()?;
        let chosen = usize::try_from(index).ok().and_then(|index| choices.get(index));
        chosen.map_or_else(|| fail!("there is no {what} {index} among {}", choices.len()), Ok)
    }

    fn length(&mut self) -> Result<u64, Fault> {
        u64::try_from(self.input.zigzag()?).map_err(|_| Fault::new("a length is negative"))
    }

    fn string(&mut self) -> Result<(), Fault> {
        let length = self.length()?;
        push(&mut self.out, Quoted(&String::from_utf8_lossy(self.input.take(length)?)));
        Ok(())
    }

    fn bytes(&mut self, length: u64) -> Result<(), Fault> {
        let text: String = self.input.take(length)?.iter().copied().map(char::from).collect();
        push(&mut self.out, Quoted(&text));
        Ok(())
    }
}
