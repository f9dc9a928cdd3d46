//! Checks whether a reader schema can read data written with a writer schema. Messages are matched by name,
//! and fields by number.
//!
//! The check never has to choose among alternatives, so it uses a queue instead of recursion, and a chain of
//! messages can have any length.

use klamm_util::ordered::CollectOrdered;

use super::pool::{FieldType, Kind, MessageIndex, MessageType, Origin, Pool, ROOT_SCOPE};
use super::scalar::Scalar;
use super::syntax::Label;
use crate::comparison::{Comparison, Incompatibility, Policy, WalkResult};
use crate::error::TooComplex;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Pairs of reader and writer messages that remain to be compared.
type PendingPairs = VecDeque<(MessageIndex, MessageIndex)>;

impl Pool {
    pub(super) fn check_can_read(&self, writer: &Self) -> Result<Vec<Incompatibility>, TooComplex> {
        Comparison::run(self, writer, Policy::Strict, Comparison::compare_files)
    }

    fn package_name(&self) -> &str {
        &self.scopes[self.package].full_name
    }

    /// Returns the name of a message, without the package if it is defined in the schema's own file. A
    /// package change is then reported only once.
    fn local_name(&self, index: MessageIndex) -> &str {
        let message = &self.messages[index];
        let start = if message.origin == Origin::Own { self.package_name().len() } else { 0 };
        message.full_name[start..].trim_start_matches('.')
    }

    /// Returns the name of a message, starting at its top-level enclosing message.
    fn name_in_package(&self, index: MessageIndex) -> &str {
        let mut name = &*self.messages[index].full_name;
        let mut start = 0;
        while let Some((outer, _)) = name.rsplit_once('.') {
            if self.message(ROOT_SCOPE, &format!(".{outer}")).is_none() {
                start = outer.len() + 1;
                break;
            }
            name = outer;
        }
        &self.messages[index].full_name[start..]
    }

    /// Returns the messages that can be the type of a record.
    fn own_messages(&self) -> impl Iterator<Item = MessageIndex> {
        let mut pending: Vec<MessageIndex> = self.top_level_messages.iter().rev().copied().collect();
        let all = std::iter::from_fn(move || {
            let index = pending.pop()?;
            pending.extend(self.messages[index].nested_messages.iter().rev());
            Some(index)
        });
        all.filter(|index| !self.messages[*index].is_map_entry)
    }
}

impl<'a> Comparison<'a, Pool> {
    fn compare_files(&mut self) -> WalkResult {
        let reader = self.reader;
        let writer = self.writer;
        if reader.package_name() != writer.package_name() {
            self.report_difference("PACKAGE_CHANGED", reader.package_name(), writer.package_name());
        }

        let reader_messages: BTreeMap<&str, MessageIndex> =
            reader.own_messages().map(|index| (reader.local_name(index), index)).collect_ordered();
        let mut pending = PendingPairs::new();
        for written in writer.own_messages() {
            match reader_messages.get(writer.local_name(written)) {
                Some(read) => pending.push_back((*read, written)),
                None => self.report_within(
                    writer.local_name(written),
                    "MESSAGE_REMOVED",
                    "the reader has no such message",
                ),
            }
        }

        let mut seen = BTreeSet::new();
        while let Some((read, written)) = pending.pop_front() {
            if seen.insert((read, written)) {
                self.within(writer.local_name(written), |this| {
                    this.compare_messages(&reader.messages[read], &writer.messages[written], &mut pending)
                })?;
            }
        }
        Ok(())
    }

    fn compare_messages(
        &mut self,
        reader: &'a MessageType,
        writer: &'a MessageType,
        pending: &mut PendingPairs,
    ) -> WalkResult {
        self.spend(reader.fields.len() + writer.fields.len() + reader.oneofs.len())?;
        for (number, read) in &reader.fields {
            let written = writer.fields.get(number);
            if read.label == Label::Required && written.is_none_or(|written| written.label != Label::Required)
            {
                self.report_within(
                    &read.name,
                    "REQUIRED_FIELD_ADDED",
                    format_args!("only the reader requires field {number}"),
                );
            } else if let Some(written) = written {
                self.within(&read.name, |this| this.compare_fields(read, written, pending))?;
            }
        }

        for (number, written) in &writer.fields {
            if written.label == Label::Required && !reader.fields.contains_key(number) {
                self.report_within(
                    &written.name,
                    "REQUIRED_FIELD_REMOVED",
                    format_args!("the reader is missing the required field {number}"),
                );
            }
        }

        self.compare_oneofs(reader, writer);
        Ok(())
    }

    fn compare_oneofs(&mut self, reader: &'a MessageType, writer: &'a MessageType) {
        // A oneof still exists if the reader has one with the same name, or if one of its fields is still in
        // a oneof.
        let renamed = reader
            .fields
            .values()
            .filter(|read| read.oneof.is_some())
            .filter_map(|read| writer.fields.get(&read.number)?.oneof);
        let surviving: BTreeSet<&String> =
            renamed.map(|index| &writer.oneofs[index]).chain(&reader.oneofs).collect_ordered();

        let mut first_fields = BTreeMap::new();
        for (number, written) in &writer.fields {
            let reader_oneof =
                reader.fields.get(number).and_then(|read| read.oneof).map(|index| &reader.oneofs[index]);
            let writer_oneof = written.oneof.map(|index| &writer.oneofs[index]);
            if let Some(oneof) =
                writer_oneof.filter(|oneof| surviving.contains(oneof) && !reader.fields.contains_key(number))
            {
                self.report_within(
                    &written.name,
                    "ONEOF_FIELD_REMOVED",
                    format_args!("the reader is missing field {number} of the oneof `{oneof}`"),
                );
            }

            let Some(oneof) = reader_oneof else { continue };
            let first = *first_fields.entry(oneof).or_insert(written);
            if first.number != *number && (written.oneof.is_none() || first.oneof != written.oneof) {
                let description = format_args!(
                    "the writer may set this field together with `{}`, but the reader's oneof \
                     `{oneof}` keeps only one of them",
                    first.name
                );
                self.report_within(&written.name, "MULTIPLE_FIELDS_MOVED_TO_ONEOF", description);
            }
        }
    }

    fn compare_fields(
        &mut self,
        reader: &FieldType,
        writer: &FieldType,
        pending: &mut PendingPairs,
    ) -> WalkResult {
        let read_name = self.reader.kind_name(reader.kind);
        let written_name = self.writer.kind_name(writer.kind);
        self.spend_on(read_name)?;

        if let (Some((read_key, read_value)), Some((written_key, written_value))) =
            (self.reader.as_map(reader), self.writer.as_map(writer))
        {
            self.within("key", |this| this.compare_fields(read_key, written_key, pending))?;
            return self.within("value", |this| this.compare_fields(read_value, written_value, pending));
        }

        let read_shape = shape(self.reader, reader);
        let written_shape = shape(self.writer, writer);
        match (reader.kind, writer.kind) {
            _ if read_shape != written_shape => {
                self.report_difference("FIELD_KIND_CHANGED", read_shape, written_shape)
            }
            (Kind::Message(read), Kind::Message(written)) => {
                // A message may move to another package, for example from `v1.Money` to `v2.Money`. Its
                // fields then determine compatibility.
                if read_name == written_name
                    || self.reader.name_in_package(read) == self.writer.name_in_package(written)
                {
                    pending.push_back((read, written));
                } else {
                    self.report_difference("FIELD_NAMED_TYPE_CHANGED", read_name, written_name);
                }
            }
            (read, written) if compatibility_group(read) != compatibility_group(written) => {
                self.report_difference("FIELD_SCALAR_KIND_CHANGED", read_name, written_name)
            }
            // A repeated field can read a single number, but a singular field cannot read packed numbers.
            (read, _)
                if read.is_number() && reader.label != writer.label && reader.label != Label::Repeated =>
            {
                self.report_difference(
                    "FIELD_NUMERIC_LABEL_CHANGED",
                    reader.label.keyword(),
                    writer.label.keyword(),
                );
            }
            _ => {}
        }
        Ok(())
    }

    fn report_difference(&mut self, rule: &'static str, read: &str, written: &str) {
        self.report(rule, format_args!("the reader has `{read}`, but the writer has `{written}`"));
    }
}

fn shape(pool: &Pool, field: &FieldType) -> &'static str {
    match field.kind {
        Kind::Scalar(_) | Kind::Enum(_) => "scalar",
        Kind::Message(_) if pool.as_map(field).is_some() => "map",
        Kind::Message(_) if field.is_group => "group",
        Kind::Message(_) => "message",
    }
}

/// Returns a representative of the group of scalar types that are wire-compatible with `kind`.
fn compatibility_group(kind: Kind) -> Scalar {
    match kind.wire_scalar() {
        Scalar::Int32 | Scalar::Int64 | Scalar::Uint32 | Scalar::Uint64 | Scalar::Bool => Scalar::Int64,
        Scalar::Sint32 | Scalar::Sint64 => Scalar::Sint64,
        Scalar::String | Scalar::Bytes => Scalar::Bytes,
        Scalar::Fixed32 | Scalar::Sfixed32 => Scalar::Fixed32,
        Scalar::Fixed64 | Scalar::Sfixed64 => Scalar::Fixed64,
        float @ (Scalar::Float | Scalar::Double) => float,
    }
}
