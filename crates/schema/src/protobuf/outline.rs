//! Describes the fields of a Protobuf message as an [`Outline`].

use super::logical::LogicalType;
use super::pool::{FieldType, Kind, MessageIndex, Pool, WellKnown};
use super::scalar::Scalar;
use super::syntax::Label;
use crate::outline::{LogicalMessage, OUTLINE_DEPTH_MAX, OUTLINE_STEPS_MAX, Outline, OutlineField};

struct Walk<'a> {
    pool: &'a Pool,
    enclosing: Vec<MessageIndex>,
    steps: usize,
}

impl Pool {
    pub(super) fn outline(&self, message: MessageIndex) -> Outline {
        Walk { pool: self, enclosing: Vec::new(), steps: 0 }.message(message)
    }
}

impl Walk<'_> {
    fn message(&mut self, index: MessageIndex) -> Outline {
        let message = &self.pool.messages[index];
        match message.well_known() {
            Some(WellKnown::Timestamp) => return Outline::Timestamp,
            Some(WellKnown::Duration | WellKnown::FieldMask) => return Outline::String,
            Some(WellKnown::Wrapper) => return self.field(&message.fields[&1]),
            Some(WellKnown::Any | WellKnown::Value) => return Outline::Collection,
            None => {}
        }
        if self.enclosing.contains(&index)
            || self.enclosing.len() == OUTLINE_DEPTH_MAX
            || self.steps > OUTLINE_STEPS_MAX
        {
            return Outline::Collection;
        }

        self.steps += message.fields.len();
        self.enclosing.push(index);
        let fields = message.fields.values().map(|field| OutlineField {
            name: field.name.clone(),
            json_name: field.json_name.clone(),
            outline: self.field(field),
        });
        let fields = fields.collect();
        self.enclosing.pop();
        match LogicalType::from_message(message) {
            Some(LogicalType::BinaryDecimal | LogicalType::TextDecimal) => {
                Outline::Logical(LogicalMessage::Decimal, fields)
            }
            Some(LogicalType::Date) => Outline::Logical(LogicalMessage::Date, fields),
            Some(LogicalType::TimeOfDay) => Outline::Logical(LogicalMessage::TimeOfDay, fields),
            None => Outline::Record(fields),
        }
    }

    fn field(&mut self, field: &FieldType) -> Outline {
        match self.pool.as_map(field) {
            Some((_, value)) => Outline::Map(Box::new(self.single(value.kind))),
            None if field.label == Label::Repeated => Outline::List(Box::new(self.single(field.kind))),
            None => self.single(field.kind),
        }
    }

    fn single(&mut self, kind: Kind) -> Outline {
        match kind {
            Kind::Message(index) => self.message(index),
            Kind::Enum(_) | Kind::Scalar(Scalar::String) => Outline::String,
            Kind::Scalar(Scalar::Bytes) => Outline::Bytes,
            Kind::Scalar(Scalar::Bool) => Outline::Boolean,
            Kind::Scalar(Scalar::Float) => Outline::Float32,
            Kind::Scalar(Scalar::Double) => Outline::Float64,
            Kind::Scalar(Scalar::Int32 | Scalar::Sint32 | Scalar::Sfixed32) => Outline::Int32,
            Kind::Scalar(Scalar::Uint64 | Scalar::Fixed64) => Outline::Unsigned64,
            Kind::Scalar(_) => Outline::Int64,
        }
    }
}
