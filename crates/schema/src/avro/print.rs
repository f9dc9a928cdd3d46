//! Prints an Avro schema as Java's `Schema.toString()` does: a named type is defined at its first use.
//!
//! The printer does not recurse, because a schema with its references inlined can nest as deeply as all of
//! them combined.

use klamm_util::sort::SharedSort;

use super::types::{Attributes, Avro, Field, Kind, NameInfo, Type, qualify, split_name};
use crate::json::{Quoted, push};
use std::collections::BTreeSet;

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Form {
    /// Refers to the types of dependencies by name.
    Canonical,
    /// Like `Canonical`, with attributes and aliases sorted.
    Normal,
    /// Inlines the types of dependencies.
    Resolved,
    /// Like `Resolved`, with attributes and aliases sorted.
    Structure,
    /// Sorts attributes and aliases, omits documentation, and refers to all inner named types by name.
    Outline,
}

impl Avro {
    pub(crate) fn print(&self, form: Form) -> String {
        let mut printer = Printer::new(self, form);
        if matches!(form, Form::Canonical | Form::Normal) {
            printer.defined.extend(self.referenced.iter().map(String::as_str));
        }
        printer.any_type(&self.types[self.root], "");
        printer.finish()
    }

    /// Prints the parts of a named type that must be equal in two definitions of the same name.
    pub(super) fn outline(&self, named: &Type) -> String {
        let mut printer = Printer::new(self, Form::Outline);
        printer.object(named, "");
        printer.finish()
    }
}

struct Printer<'a> {
    avro: &'a Avro,
    form: Form,
    out: String,
    defined: BTreeSet<&'a str>,
    /// A stack of the pieces that remain to be written.
    pending: Vec<Piece<'a>>,
}

enum Piece<'a> {
    Text(&'static str),
    /// A type and its enclosing namespace.
    Type(&'a Type, &'a str),
    TypeEnd(&'a Type),
    Field(&'a Field, &'a str),
    FieldEnd(&'a Field),
}

impl<'a> Printer<'a> {
    fn new(avro: &'a Avro, form: Form) -> Self {
        Self { avro, form, out: String::new(), defined: BTreeSet::new(), pending: Vec::new() }
    }

    fn finish(mut self) -> String {
        while let Some(piece) = self.pending.pop() {
            match piece {
                Piece::Text(text) => self.out.push_str(text),
                Piece::Type(printed, namespace) => self.any_type(printed, namespace),
                Piece::TypeEnd(printed) => self.type_end(printed),
                Piece::Field(field, namespace) => {
                    push(&mut self.out, format_args!("{{\"name\":{},\"type\":", Quoted(&field.name)));
                    self.pending.push(Piece::FieldEnd(field));
                    self.any_type(&self.avro.types[field.type_index], namespace);
                }
                Piece::FieldEnd(field) => self.field_end(field),
            }
        }
        self.out
    }

    fn any_type(&mut self, printed: &'a Type, namespace: &'a str) {
        let types = &self.avro.types;
        match (&printed.name_info, &printed.kind) {
            (Some(name_info), _) if self.form == Form::Outline => {
                push(&mut self.out, Quoted(&name_info.full_name))
            }
            (Some(name_info), _) if !self.defined.insert(&name_info.full_name) => {
                let is_shadowed = self.defined.contains(qualify(&name_info.full_name, namespace).as_str());
                push(&mut self.out, Quoted(&relative_name(&name_info.full_name, namespace, is_shadowed)));
            }
            (Some(_), _) | (_, Kind::Array(_) | Kind::Map(_)) => self.object(printed, namespace),
            (_, Kind::Union(branches)) => {
                self.list(branches.iter().map(|branch| Piece::Type(&types[*branch], namespace)))
            }
            (_, kind) if printed.attributes.is_empty() => push(&mut self.out, Quoted(kind.keyword())),
            _ => self.object(printed, namespace),
        }
    }

    fn object(&mut self, printed: &'a Type, outer_namespace: &'a str) {
        push(&mut self.out, format_args!("{{\"type\":\"{}\"", printed.kind.keyword()));
        let namespace = printed
            .name_info
            .as_ref()
            .map_or(outer_namespace, |name_info| self.name_info(name_info, outer_namespace));

        self.pending.push(Piece::TypeEnd(printed));
        match &printed.kind {
            Kind::Array(inner) | Kind::Map(inner) => {
                self.member(if matches!(printed.kind, Kind::Array(_)) { "items" } else { "values" }, "");
                self.pending.push(Piece::Type(&self.avro.types[*inner], namespace));
            }
            Kind::Record(record) => {
                self.member("fields", "");
                self.list(record.fields.iter().map(|field| Piece::Field(field, namespace)));
            }
            Kind::Enum(enumeration) => {
                self.strings("symbols", &enumeration.symbols);
                self.optional("default", enumeration.default.as_deref());
            }
            Kind::Fixed(size) => self.member("size", size),
            _ => {}
        }
    }

    /// Writes the name, namespace and documentation, and returns the namespace for nested types.
    fn name_info(&mut self, name_info: &'a NameInfo, outer_namespace: &str) -> &'a str {
        let (namespace, name) = split_name(&name_info.full_name);
        self.member("name", Quoted(name));
        self.optional("namespace", (namespace != outer_namespace).then_some(namespace));
        self.optional("doc", name_info.doc.as_deref().filter(|_| self.form != Form::Outline));
        namespace
    }

    fn type_end(&mut self, printed: &Type) {
        self.attributes(&printed.attributes);
        if let Some(name_info) = &printed.name_info {
            self.aliases(&name_info.aliases, |alias| {
                relative_name(alias, split_name(&name_info.full_name).0, true)
            });
        }
        self.out.push('}');
    }

    fn field_end(&mut self, field: &Field) {
        self.optional("doc", field.doc.as_deref().filter(|_| self.form != Form::Outline));
        match &field.default {
            Some(default) if self.is_sorted() => self.member("default", default.clone().sorted()),
            Some(default) => self.member("default", default),
            None => {}
        }
        self.optional("order", field.order);
        self.aliases(&field.aliases, str::to_owned);
        self.attributes(&field.attributes);
        self.out.push('}');
    }

    fn list(&mut self, pieces: impl DoubleEndedIterator<Item = Piece<'a>>) {
        self.out.push('[');
        self.pending.push(Piece::Text("]"));
        self.pending.extend(pieces.rev().flat_map(|piece| [Piece::Text(","), piece]).skip(1));
    }

    fn is_sorted(&self) -> bool {
        !matches!(self.form, Form::Canonical | Form::Resolved)
    }

    fn attributes(&mut self, attributes: &Attributes) {
        if self.is_sorted() {
            let mut sorted = attributes.clone();
            sorted.shared_sort_by(|left, right| left.0.cmp(&right.0));
            for (name, value) in sorted {
                self.member(&name, value.sorted());
            }
        } else {
            for (name, value) in attributes {
                self.member(name, value);
            }
        }
    }

    fn aliases(&mut self, aliases: &[String], format_alias: impl Fn(&str) -> String) {
        let mut aliases: Vec<&str> = aliases.iter().map(String::as_str).collect();
        if self.is_sorted() {
            aliases.shared_sort();
        }
        if !aliases.is_empty() {
            self.strings("aliases", &aliases.into_iter().map(format_alias).collect::<Vec<_>>());
        }
    }

    fn strings(&mut self, name: &str, strings: &[String]) {
        let quoted: Vec<String> = strings.iter().map(|text| Quoted(text).to_string()).collect();
        self.member(name, format_args!("[{}]", quoted.join(",")));
    }

    fn optional(&mut self, name: &str, text: Option<&str>) {
        if let Some(text) = text {
            self.member(name, Quoted(text));
        }
    }

    fn member(&mut self, name: &str, value: impl std::fmt::Display) {
        push(&mut self.out, format_args!(",{}:{value}", Quoted(name)));
    }
}

/// Returns how `full_name` is written inside `namespace`.
///
/// A name without a namespace gets a leading dot if it `is_shadowed`, that is, if it would otherwise resolve
/// to another type. Java omits the dot, which changes the meaning of the schema.
fn relative_name(full_name: &str, namespace: &str, is_shadowed: bool) -> String {
    let (own_namespace, name) = split_name(full_name);
    let is_keyword = Kind::primitive(name).is_some()
        || ["record", "enum", "array", "map", "union", "fixed"].contains(&name);
    if own_namespace == namespace {
        if is_keyword { full_name } else { name }.to_owned()
    } else if own_namespace.is_empty() && is_shadowed {
        format!(".{name}")
    } else {
        full_name.to_owned()
    }
}
