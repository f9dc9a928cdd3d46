//! Encodes JSON as Avro binary. Schema defaults are validated by encoding them.

use super::logical::{LogicalType, is_padded_in_json, looks_typed};
use super::types::{Avro, Kind, Record, Type, TypeIndex, split_name};
use crate::error::{InputError, PathContext, fail};
use crate::json::{Json, Object};
use crate::limits::{
    BYTES_PER_STEP, Budget, RECORD_BYTES_MAX, WALK_DEPTH_MAX, check_record_size, next_depth, record_bytes_max,
};
use crate::logical::{self, JsonForm};
use crate::wire::put_zigzag;

impl Avro {
    /// Encodes `value`. The limits are derived from `input_bytes`, the size of the value as text.
    pub(crate) fn encode(
        &self,
        value: &Json,
        input_bytes: usize,
        form: JsonForm,
    ) -> Result<Vec<u8>, InputError> {
        let budget = &mut Budget::for_input(input_bytes);
        let mut encoder =
            Encoder { avro: self, form, out: Vec::new(), bytes_max: record_bytes_max(input_bytes), budget };
        if self.is_bare_bytes() {
            return encoder.bytes(&self.types[self.root], value, Origin::Record);
        }
        encoder.value(self.root, value, Origin::Record, 0)?;
        Ok(encoder.out)
    }

    pub(super) fn check_default(
        &self,
        index: TypeIndex,
        default: &Json,
        budget: &mut Budget,
    ) -> Result<(), InputError> {
        let mut encoder = Encoder {
            avro: self,
            form: JsonForm::Standard,
            out: Vec::new(),
            bytes_max: RECORD_BYTES_MAX,
            budget,
        };
        encoder.value(index, default, Origin::DefaultValidation, 0)
    }
}

/// Where the value that is being encoded comes from.
#[derive(Clone, Copy, PartialEq)]
enum Origin {
    Record,
    /// A default value. It never names a union branch, and it may have members that are not fields of the
    /// record.
    Default,
    /// A default value that is being validated. Any string is accepted for an enum, `bytes` or `fixed`,
    /// because Java accepts it and producers therefore use such schemas.
    DefaultValidation,
}

struct Encoder<'a> {
    avro: &'a Avro,
    form: JsonForm,
    out: Vec<u8>,
    bytes_max: usize,
    budget: &'a mut Budget,
}

impl Encoder<'_> {
    fn value(
        &mut self,
        index: TypeIndex,
        value: &Json,
        origin: Origin,
        depth: usize,
    ) -> Result<(), InputError> {
        let depth = next_depth(depth, WALK_DEPTH_MAX)?;
        self.budget.spend(1 + value.text_bytes() / BYTES_PER_STEP)?;
        let expected = &self.avro.types[index];
        match (&expected.kind, value) {
            (Kind::Union(branches), _) => self.union(branches, value, origin, depth),
            (Kind::Record(record), Json::Object(object)) => self.record(record, object, origin, depth),
            (Kind::Array(inner), Json::Array(items)) => self.array(*inner, items, origin, depth),
            (Kind::Map(inner), Json::Object(object)) => self.map(*inner, object, origin, depth),
            (Kind::Enum(_) | Kind::Bytes | Kind::Fixed(_), Json::String(_))
                if origin == Origin::DefaultValidation =>
            {
                Ok(())
            }
            _ => self.scalar(expected, value, origin),
        }?;
        check_record_size(self.out.len(), self.bytes_max)
    }

    fn scalar(&mut self, expected: &Type, value: &Json, origin: Origin) -> Result<(), InputError> {
        let type_mismatch = || type_mismatch(expected, value);
        match (&expected.kind, value) {
            (Kind::Null, Json::Null) => {}
            // A serde unit variant named `Null` is serialized in this form.
            (Kind::Enum(_), Json::Object(object))
                if object.len() == 1 && object.get("Null") == Some(&Json::Null) =>
            {
                return self.scalar(expected, &Json::String("Null".to_owned()), origin);
            }
            (Kind::Boolean, Json::Bool(value)) => self.out.push(u8::from(*value)),
            (Kind::Int | Kind::Long, Json::String(text)) if origin == Origin::Record => {
                put_zigzag(
                    &mut self.out,
                    expected.logical_type().ok_or_else(type_mismatch)?.parse_number(text)?,
                );
            }
            (Kind::Int, _) => {
                put_zigzag(&mut self.out, value.as_number::<i32>().ok_or_else(type_mismatch)?.into())
            }
            (Kind::Long, _) => put_zigzag(&mut self.out, value.as_number().ok_or_else(type_mismatch)?),
            (Kind::Float, _) => self.out.extend(float::<f32>(expected, value, origin)?.to_le_bytes()),
            (Kind::Double, _) => self.out.extend(float::<f64>(expected, value, origin)?.to_le_bytes()),
            (Kind::String, Json::String(text)) => self.put_length_prefixed(text.as_bytes()),
            (Kind::Bytes, _) => {
                let bytes = self.bytes(expected, value, origin)?;
                self.put_length_prefixed(&bytes);
            }
            (Kind::Fixed(size), _) => match self.bytes(expected, value, origin)? {
                bytes if bytes.len() == *size as usize => self.out.extend(bytes),
                bytes => return fail!("expected {size} bytes, found {}", bytes.len()),
            },
            (Kind::Enum(enumeration), Json::String(symbol)) => match enumeration.indexes.get(symbol) {
                Some(index) => self.put_count(*index),
                None => return fail!("{} is not one of {:?}", value.summary(), enumeration.symbols),
            },
            _ => return Err(type_mismatch()),
        }
        Ok(())
    }

    /// Returns the content of a `bytes` or `fixed` value.
    fn bytes(&mut self, expected: &Type, value: &Json, origin: Origin) -> Result<Vec<u8>, InputError> {
        let is_readable = self.form == JsonForm::Readable;
        match (expected.logical_type().filter(|_| origin == Origin::Record), value) {
            (Some(LogicalType::Decimal { precision, scale }), Json::Number(text)) => {
                self.decimal(expected, text, precision, scale)
            }
            (Some(LogicalType::Decimal { precision, scale }), Json::String(text)) => {
                match raw_decimal(expected, text).filter(|_| !is_readable) {
                    Some(bytes) => Ok(bytes),
                    None => self.decimal(expected, text, precision, scale),
                }
            }
            (Some(LogicalType::Uuid), Json::String(text)) if is_readable || text.chars().count() != 16 => {
                logical::parse_uuid(text)
                    .map(Vec::from)
                    .map_or_else(|| fail!("{} is not a UUID", value.summary()), Ok)
            }
            (_, Json::String(text)) if origin == Origin::Record && expected.is_big_decimal() => {
                match latin1(text)? {
                    bytes if looks_typed(&bytes) => {
                        fail!("a big-decimal must be given as its encoded bytes, not as {}", value.summary())
                    }
                    bytes => Ok(bytes),
                }
            }
            (_, Json::String(text)) => latin1(text),
            (_, Json::Array(items)) if is_readable && origin == Origin::Record => {
                self.budget.spend(items.len() / 8)?;
                value.as_bytes().ok_or_else(|| type_mismatch(expected, value))
            }
            _ => Err(type_mismatch(expected, value)),
        }
    }

    fn decimal(
        &mut self,
        expected: &Type,
        text: &str,
        precision: u32,
        scale: i32,
    ) -> Result<Vec<u8>, InputError> {
        let mut bytes = logical::parse_decimal(text, precision, scale.into()).map_err(InputError::new)?;
        self.budget.spend(bytes.len() * bytes.len() / BYTES_PER_STEP)?;
        if let Kind::Fixed(size) = expected.kind {
            check_record_size(size as usize, self.bytes_max)?;
            let sign = if bytes[0] >= 0x80 { 0xff } else { 0 };
            bytes.splice(..0, std::iter::repeat_n(sign, (size as usize).saturating_sub(bytes.len())));
        }
        Ok(bytes)
    }

    fn record(
        &mut self,
        record: &Record,
        object: &Object,
        origin: Origin,
        depth: usize,
    ) -> Result<(), InputError> {
        if origin == Origin::Record {
            self.budget.spend(object.len())?;
            if let Some((name, _)) = object.iter().find(|(name, _)| !record.indexes.contains_key(*name)) {
                return fail!("the record has no such field").within(name);
            }
        }
        let default_origin = if origin == Origin::Record { Origin::Default } else { origin };
        for field in &record.fields {
            match (object.get(&field.name), &field.default) {
                (Some(value), _) => self.value(field.type_index, value, origin, depth),
                (None, Some(default)) => self.value(field.type_index, default, default_origin, depth),
                (None, None) => fail!("the field is missing and has no default"),
            }
            .within(&field.name)?;
        }
        Ok(())
    }

    fn array(
        &mut self,
        inner: TypeIndex,
        items: &[Json],
        origin: Origin,
        depth: usize,
    ) -> Result<(), InputError> {
        self.put_count(items.len());
        for (position, item) in items.iter().enumerate() {
            self.value(inner, item, origin, depth).within(position)?;
        }
        self.end_blocks(items.len());
        Ok(())
    }

    fn map(
        &mut self,
        inner: TypeIndex,
        object: &Object,
        origin: Origin,
        depth: usize,
    ) -> Result<(), InputError> {
        self.put_count(object.len());
        for (key, value) in object.iter() {
            self.budget.spend(key.len() / BYTES_PER_STEP)?;
            self.put_length_prefixed(key.as_bytes());
            self.value(inner, value, origin, depth).within(key)?;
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
    ) -> Result<(), InputError> {
        self.budget.spend(branches.len() / 8)?;
        let start = self.out.len();
        let named = if origin == Origin::Record { self.named_branch(branches, value) } else { None };
        // In the readable form an optional value has no wrapper, so an object with one member is first tried
        // as the value itself.
        let is_bare = self.form == JsonForm::Readable && self.avro.optional_branch(branches).is_some();

        // Branches that accept the value as it is are tried before branches that would convert it.
        let avro = self.avro;
        let bare = [Fit::Exact, Fit::Converted, Fit::RoundedToDouble, Fit::RoundedToFloat]
            .into_iter()
            .flat_map(|wanted| {
                let positions = (0..branches.len())
                    .filter(move |position| fit(&avro.types[branches[*position]], value) == wanted);
                positions.map(|position| (position, value))
            });

        let mut closest_error: Option<InputError> = None;
        let candidates = named.filter(|_| !is_bare).into_iter().chain(bare).chain(named.filter(|_| is_bare));
        for (position, value) in candidates {
            self.put_count(position);
            match self.value(branches[position], value, origin, depth) {
                Err(error) if !error.is_fatal() => {
                    if closest_error
                        .as_ref()
                        .is_none_or(|closest_error| named.is_none() && error.depth() > closest_error.depth())
                    {
                        closest_error = Some(error);
                    }
                }
                outcome => return outcome,
            }
            self.out.truncate(start);
        }

        // An optional logical type has only one candidate branch, and the error from that branch shows the
        // expected format.
        if let Some(position) = self.avro.optional_branch(branches).filter(|_| named.is_none())
            && self.avro.types[branches[position]].logical_type().is_some()
        {
            return self.value(branches[position], value, origin, depth);
        }
        Err(closest_error.filter(|error| named.is_some() || error.depth() > 0).unwrap_or_else(|| {
            let labels: Vec<&str> = branches.iter().map(|branch| self.avro.types[*branch].label()).collect();
            InputError::new(format_args!(
                "{} does not match any branch of the union {labels:?}",
                value.summary()
            ))
        }))
    }

    /// Returns the branch that `{"name": value}` selects by its full or short name, together with the inner
    /// value.
    fn named_branch<'b>(&self, branches: &[TypeIndex], value: &'b Json) -> Option<(usize, &'b Json)> {
        let (name, inner) = value.as_object().filter(|object| object.len() == 1)?.iter().next()?;
        let labels = || branches.iter().map(|branch| self.avro.types[*branch].label());
        let by_full_name = labels().position(|label| label == name);
        let by_short_name = || labels().position(|label| split_name(label).1 == name);
        // Rust enum variants are capitalized, but Avro's primitive type names are not.
        let is_readable = self.form == JsonForm::Readable;
        let ignoring_case =
            || labels().position(|label| is_readable && split_name(label).1.eq_ignore_ascii_case(name));
        Some((by_full_name.or_else(by_short_name).or_else(ignoring_case)?, inner))
    }

    fn put_count(&mut self, count: usize) {
        put_zigzag(&mut self.out, count as i64);
    }

    /// Writes the terminating block. For an empty collection, the count of zero is already the terminator.
    fn end_blocks(&mut self, item_count: usize) {
        if item_count > 0 {
            self.put_count(0);
        }
    }

    fn put_length_prefixed(&mut self, bytes: &[u8]) {
        self.put_count(bytes.len());
        self.out.extend(bytes);
    }
}

/// How well a branch of a union would hold a value.
#[derive(Clone, Copy, PartialEq)]
enum Fit {
    Exact,
    Converted,
    RoundedToDouble,
    RoundedToFloat,
}

fn fit(expected: &Type, value: &Json) -> Fit {
    /// No double needs more to be printed.
    const DOUBLE_DIGITS_MAX: usize = 17;
    let digit_count = |text: &str| {
        let digits = text.split(['e', 'E']).next().unwrap_or_default().replace(['-', '.'], "");
        digits.trim_matches('0').len()
    };
    let is_rounded_integer =
        |text: &str, rounded: f64| text.parse::<i128>().is_ok_and(|exact| exact != rounded as i128);
    match (&expected.kind, value) {
        (Kind::Fixed(size), Json::String(text)) if *size as usize != text.chars().count() => Fit::Converted,
        (Kind::Int | Kind::Long, Json::String(_))
        | (Kind::Bytes | Kind::Fixed(_), Json::Number(_) | Json::Array(_)) => Fit::Converted,
        (Kind::Double, Json::Number(text))
            if is_rounded_integer(text, text.parse().unwrap_or(0.0))
                || digit_count(text) > DOUBLE_DIGITS_MAX =>
        {
            Fit::RoundedToDouble
        }
        (Kind::Float, Json::Number(text)) => {
            // A float holds a number such as 0.1 if it prints as that number.
            let float: f32 = text.parse().unwrap_or(0.0);
            let is_kept =
                float.to_string().parse::<f64>() == text.parse() && !is_rounded_integer(text, float.into());
            if is_kept { Fit::Exact } else { Fit::RoundedToFloat }
        }
        _ => Fit::Exact,
    }
}

fn type_mismatch(expected: &Type, value: &Json) -> InputError {
    InputError::new(format_args!("expected {}, found {}", expected.label(), value.summary()))
}

/// Parses a `float` or a `double`. In a record, a number that is too large is an error instead of infinity.
fn float<Float: std::str::FromStr + Copy + Into<f64>>(
    expected: &Type,
    value: &Json,
    origin: Origin,
) -> Result<Float, InputError> {
    let number = match value.as_str() {
        Some(special @ ("NaN" | "Infinity" | "-Infinity")) => special.parse().ok(),
        _ => match value.as_number::<Float>() {
            Some(number) if origin == Origin::Record && !number.into().is_finite() => {
                return fail!("{} is too large for a {}", value.summary(), expected.label());
            }
            number => number,
        },
    };
    number.ok_or_else(|| type_mismatch(expected, value))
}

/// Returns the bytes of a decimal in the standard form, or `None` if `text` is meant as a number, as `"12"` is.
fn raw_decimal(expected: &Type, text: &str) -> Option<Vec<u8>> {
    let mut bytes = latin1(text).ok().filter(|bytes| !bytes.is_empty() && !looks_typed(bytes))?;
    let has_own_size = matches!(expected.kind, Kind::Fixed(size) if size as usize == bytes.len());
    if !has_own_size && is_padded_in_json(&bytes) {
        bytes.remove(0);
    }
    Some(bytes)
}

fn latin1(text: &str) -> Result<Vec<u8>, InputError> {
    let bytes: Result<_, _> = text.chars().map(u8::try_from).collect();
    bytes.map_err(|_| InputError::new("bytes must be written as the characters U+0000 to U+00FF"))
}
