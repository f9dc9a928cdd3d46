//! From JSON to Avro's binary encoding. The defaults of a schema are checked by encoding them.

use super::types::{Avro, Kind, Record, Type, TypeIndex, split_name};
use crate::error::{Below, Fault, fail};
use crate::json::{self, Json, Object};
use crate::limits::{
    BYTES_PER_STEP, Budget, RECORD_BYTES_MAX, WALK_DEPTH_MAX, check_record_size, deeper, record_bytes_max,
};
use crate::wire::put_zigzag;

impl Avro {
    pub(crate) fn encode(&self, text: &str) -> Result<Vec<u8>, Fault> {
        let value = json::parse(text)?;
        if let Some(text) = value.as_str().filter(|_| self.is_bare_bytes()) {
            return bytes(text);
        }
        let budget = &mut Budget::for_input(text.len());
        let mut encoder =
            Encoder { avro: self, out: Vec::new(), bytes_max: record_bytes_max(text.len()), budget };
        encoder.value(self.root, &value, Origin::Record, 0)?;
        Ok(encoder.out)
    }

    pub(super) fn check_default(
        &self,
        index: TypeIndex,
        default: &Json,
        budget: &mut Budget,
    ) -> Result<(), Fault> {
        let mut encoder = Encoder { avro: self, out: Vec::new(), bytes_max: RECORD_BYTES_MAX, budget };
        encoder.value(index, default, Origin::DefaultToCheck, 0)
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Origin {
    Record,
    /// Never names the branch of a union, and may have members that are no fields.
    Default,
    /// Java takes any string for an enum, bytes or a fixed type, so that producers come with such schemas.
    DefaultToCheck,
}

struct Encoder<'a> {
    avro: &'a Avro,
    out: Vec<u8>,
    bytes_max: usize,
    budget: &'a mut Budget,
}

impl Encoder<'_> {
    fn value(&mut self, index: TypeIndex, value: &Json, origin: Origin, depth: usize) -> Result<(), Fault> {
        let depth = deeper(depth, WALK_DEPTH_MAX)?;
        self.budget.spend(1 + value.text_bytes() / BYTES_PER_STEP)?;
        let expected = &self.avro.types[index];
        match (&expected.kind, value) {
            (Kind::Union(branches), _) => self.union(branches, value, origin, depth),
            (Kind::Record(record), Json::Object(object)) => self.record(record, object, origin, depth),
            (Kind::Array(inner), Json::Array(items)) => self.array(*inner, items, origin, depth),
            (Kind::Map(inner), Json::Object(object)) => self.map(*inner, object, origin, depth),
            (Kind::Enum(_) | Kind::Bytes | Kind::Fixed(_), Json::String(_))
                if origin == Origin::DefaultToCheck =>
            {
                Ok(())
            }
            _ => self.scalar(expected, value),
        }?;
        check_record_size(self.out.len(), self.bytes_max)
    }

    fn scalar(&mut self, expected: &Type, value: &Json) -> Result<(), Fault> {
        let misfit = || Fault::new(format_args!("expected {}, found {}", expected.label(), value.in_short()));
        match (&expected.kind, value) {
            (Kind::Null, Json::Null) => {}
            (Kind::Boolean, Json::Bool(value)) => self.out.push(u8::from(*value)),
            (Kind::Int, _) => put_zigzag(&mut self.out, value.as_number::<i32>().ok_or_else(misfit)?.into()),
            (Kind::Long, _) => put_zigzag(&mut self.out, value.as_number().ok_or_else(misfit)?),
            (Kind::Float, _) => self.out.extend(float::<f32>(value).ok_or_else(misfit)?.to_le_bytes()),
            (Kind::Double, _) => self.out.extend(float::<f64>(value).ok_or_else(misfit)?.to_le_bytes()),
            (Kind::String, Json::String(text)) => self.with_length(text.as_bytes()),
            (Kind::Bytes, Json::String(text)) => self.with_length(&bytes(text)?),
            (Kind::Fixed(size), Json::String(text)) => match bytes(text)? {
                bytes if bytes.len() == *size as usize => self.out.extend(bytes),
                bytes => return fail!("expected {size} bytes, found {}", bytes.len()),
            },
            (Kind::Enum(enumeration), Json::String(symbol)) => match enumeration.indexes.get(symbol) {
                Some(index) => self.count(*index),
                None => return fail!("{} is none of {:?}", value.in_short(), enumeration.symbols),
            },
            _ => return Err(misfit()),
        }
        Ok(())
    }

    fn record(
        &mut self,
        record: &Record,
        object: &Object,
        origin: Origin,
        depth: usize,
    ) -> Result<(), Fault> {
        if origin == Origin::Record {
            self.budget.spend(object.len())?;
            if let Some((name, _)) = object.iter().find(|(name, _)| !record.indexes.contains_key(*name)) {
                return fail!("the record has no such field").below(name);
            }
        }
        let default_origin = if origin == Origin::Record { Origin::Default } else { origin };
        for field in &record.fields {
            match (object.get(&field.name), &field.default) {
                (Some(value), _) => self.value(field.type_index, value, origin, depth),
                (None, Some(default)) => self.value(field.type_index, default, default_origin, depth),
                (None, None) => fail!("the field is missing and has no default"),
            }
            .below(&field.name)?;
        }
        Ok(())
    }

    fn array(&mut self, inner: TypeIndex, items: &[Json], origin: Origin, depth: usize) -> Result<(), Fault> {
        self.count(items.len());
        for (position, item) in items.iter().enumerate() {
            self.value(inner, item, origin, depth).below(position)?;
        }
        self.end_blocks(items.len());
        Ok(())
    }

    fn map(&mut self, inner: TypeIndex, object: &Object, origin: Origin, depth: usize) -> Result<(), Fault> {
        self.count(object.len());
        for (key, value) in object.iter() {
            self.budget.spend(key.len() / BYTES_PER_STEP)?;
            self.with_length(key.as_bytes());
            self.value(inner, value, origin, depth).below(key)?;
        }
        self.end_blocks(object.len());
        Ok(())
    }

    fn union(
        &mut self,
        branches: &[TypeIndex],
        value: &Json,
        origin: Origin,
        depth: usize,
    ) -> Result<(), Fault> {
        self.budget.spend(branches.len() / 8)?;
        let start = self.out.len();
        let named = if origin == Origin::Record { self.named_branch(branches, value) } else { None };
        let mut nearest: Option<Fault> = None;
        for (position, value) in
            named.into_iter().chain((0..branches.len()).map(|position| (position, value)))
        {
            self.count(position);
            match self.value(branches[position], value, origin, depth) {
                Err(fault) if !fault.is_final() => {
                    if nearest
                        .as_ref()
                        .is_none_or(|nearest| named.is_none() && fault.depth() > nearest.depth())
                    {
                        nearest = Some(fault);
                    }
                }
                outcome => return outcome,
            }
            self.out.truncate(start);
        }
        Err(nearest.filter(|fault| named.is_some() || fault.depth() > 0).unwrap_or_else(|| {
            let labels: Vec<&str> = branches.iter().map(|branch| self.avro.types[*branch].label()).collect();
            Fault::new(format_args!("{} fits no branch of {labels:?}", value.in_short()))
        }))
    }

    /// The branch that `{"name": value}` names, in full or in short, and the value.
    fn named_branch<'b>(&self, branches: &[TypeIndex], value: &'b Json) -> Option<(usize, &'b Json)> {
        let (name, inner) = value.as_object().filter(|object| object.len() == 1)?.iter().next()?;
        let labels = || branches.iter().map(|branch| self.avro.types[*branch].label());
        let in_full = labels().position(|label| label == name);
        Some((in_full.or_else(|| labels().position(|label| split_name(label).1 == name))?, inner))
    }

    fn count(&mut self, count: usize) {
        put_zigzag(&mut self.out, count as i64);
    }

    /// A count of zero is the end already.
    fn end_blocks(&mut self, item_count: usize) {
        if item_count > 0 {
            self.count(0);
        }
    }

    fn with_length(&mut self, bytes: &[u8]) {
        self.count(bytes.len());
        self.out.extend(bytes);
    }
}

fn float<Float: std::str::FromStr>(value: &Json) -> Option<Float> {
    match value.as_str() {
        Some(special @ ("NaN" | "Infinity" | "-Infinity")) => special.parse().ok(),
        _ => value.as_number(),
    }
}

fn bytes(text: &str) -> Result<Vec<u8>, Fault> {
    let bytes: Result<_, _> = text.chars().map(u8::try_from).collect();
    bytes.map_err(|_| Fault::new("bytes are written as the characters U+0000 to U+00FF"))
}
