//! Checks whether a reader schema can read data written with a writer schema.
//!
//! The check follows the specification's schema resolution as Java's `SchemaCompatibility` implements it, and
//! uses the same rule names. Logical types are ignored.

use super::types::{Avro, Enum, Field, Kind, Record, Type, TypeIndex, split_name};
use crate::comparison::{Comparison, Incompatibility, Policy, Walked};
use crate::error::TooComplex;

impl Avro {
    pub(crate) fn reads(&self, writer: &Self) -> Result<Vec<Incompatibility>, TooComplex> {
        Comparison::run(self, writer, Policy::Strict, |comparison| comparison.types(self.root, writer.root))
    }
}

impl<'a> Comparison<'a, Avro> {
    fn types(&mut self, reader: TypeIndex, writer: TypeIndex) -> Walked {
        self.pair((reader, writer), |this| this.compare(reader, writer))
    }

    fn compare(&mut self, reader_index: TypeIndex, writer_index: TypeIndex) -> Walked {
        let reader = &self.reader.types[reader_index];
        let writer = &self.writer.types[writer_index];
        match (&reader.kind, &writer.kind) {
            (_, Kind::Union(branches)) => {
                branches.iter().try_for_each(|branch| self.types(reader_index, *branch))?
            }
            (Kind::Union(branches), _) => self.any_branch(branches, writer_index)?,
            _ if !kinds_match(&reader.kind, &writer.kind) => self.mismatch("TYPE_MISMATCH", reader, writer),
            _ if !self.names_match(reader, writer)? => self.mismatch("NAME_MISMATCH", reader, writer),
            (Kind::Array(read), Kind::Array(written)) => {
                self.below("items", |this| this.types(*read, *written))?
            }
            (Kind::Map(read), Kind::Map(written)) => {
                self.below("values", |this| this.types(*read, *written))?
            }
            (Kind::Record(read), Kind::Record(written)) => {
                for field in &read.fields {
                    self.below(&field.name, |this| this.field(field, written))?;
                }
            }
            (Kind::Enum(read), Kind::Enum(written)) => self.symbols(read, written)?,
            (Kind::Fixed(read), Kind::Fixed(written)) if read != written => {
                self.report(
                    "FIXED_SIZE_MISMATCH",
                    format_args!("the reader's fixed size is {read} bytes, but the writer's is {written}"),
                );
            }
            _ => {}
        }
        Ok(())
    }

    fn any_branch(&mut self, branches: &[TypeIndex], writer_index: TypeIndex) -> Walked {
        let writer = &self.writer.types[writer_index];
        let mut nearest = None;
        for &branch in branches {
            let reader = &self.reader.types[branch];
            if self.names_match(reader, writer)? && kinds_match(&reader.kind, &writer.kind) {
                if self.holds(|this| this.types(branch, writer_index))? {
                    return Ok(());
                }
                nearest.get_or_insert(branch);
            }
        }
        self.report(
            "MISSING_UNION_BRANCH",
            format_args!("no branch of the reader's union can read `{}`", writer.label()),
        );
        // Also report the problems inside the closest branch, because those are what the user has to fix.
        nearest.map_or(Ok(()), |branch| self.types(branch, writer_index))
    }

    fn field(&mut self, field: &'a Field, writer: &'a Record) -> Walked {
        self.spend(field.aliases.len())?;
        let aliases = field.aliases.iter().filter(|alias| **alias != field.name);
        let mut written = aliases.chain([&field.name]).filter_map(|name| writer.indexes.get(name));
        match (written.next(), written.next()) {
            (Some(index), None) => return self.types(field.type_index, writer.fields[*index].type_index),
            (Some(_), Some(_)) => self
                .report("AMBIGUOUS_ALIAS", "the field's name and aliases match more than one writer field"),
            (None, _) if field.default.is_some() => {}
            (None, _) => self.report(
                "READER_FIELD_MISSING_DEFAULT_VALUE",
                "the writer has no such field, and the reader has no default for it",
            ),
        }
        Ok(())
    }

    fn symbols(&mut self, reader: &Enum, writer: &Enum) -> Walked {
        if reader.default.as_ref().is_some_and(|default| reader.indexes.contains_key(default)) {
            return Ok(());
        }
        self.spend(writer.symbols.len())?;
        let missing: Vec<_> =
            writer.symbols.iter().filter(|symbol| !reader.indexes.contains_key(*symbol)).collect();
        if !missing.is_empty() {
            self.report(
                "MISSING_ENUM_SYMBOLS",
                format_args!("the reader's enum has no default and is missing the symbols {missing:?}"),
            );
        }
        Ok(())
    }

    fn names_match(&mut self, reader: &Type, writer: &Type) -> Result<bool, TooComplex> {
        self.spend_on(reader.label())?;
        let (Some(reader), Some(writer)) = (&reader.naming, &writer.naming) else { return Ok(true) };
        self.spend(reader.aliases.len())?;
        Ok(split_name(&reader.full_name).1 == split_name(&writer.full_name).1
            || reader.aliases.contains(&writer.full_name))
    }

    fn mismatch(&mut self, rule: &'static str, reader: &Type, writer: &Type) {
        self.report(
            rule,
            format_args!("the reader's `{}` cannot read the writer's `{}`", reader.label(), writer.label()),
        );
    }
}

fn kinds_match(reader: &Kind, writer: &Kind) -> bool {
    let is_promotion = matches!(
        (writer, reader),
        (Kind::Int, Kind::Long | Kind::Float | Kind::Double)
            | (Kind::Long, Kind::Float | Kind::Double)
            | (Kind::Float, Kind::Double)
            | (Kind::String, Kind::Bytes)
            | (Kind::Bytes, Kind::String)
    );
    is_promotion || std::mem::discriminant(reader) == std::mem::discriminant(writer)
}
