//! Converts a syntax tree into a `FileDescriptorProto`. The field numbers are those in
//! `builtin/descriptor.txt`.

use klamm_util::ordered::CollectOrdered;

use super::fields::Writer;
use super::lexer::escape;
use super::maps;
use super::pool::{Kind, Pool, ScopeIndex};
use super::scalar::{Scalar, TYPE_ENUM, TYPE_GROUP, TYPE_MESSAGE};
use super::syntax::{
    Constant, Enum, Field, File, Import, Label, Message, Options, Reserved, Service, Syntax, VISIBILITIES,
    find_option,
};
use std::collections::BTreeSet;

/// A schema has no file name. Clients expect this placeholder, and replace it for references.
const FILE_NAME: &str = "default";

pub(super) fn to_descriptor(file: &File, pool: &Pool) -> Vec<u8> {
    let builder = DescriptorBuilder { pool, scope: pool.package, syntax: file.syntax };
    let mut body = file.body.clone();
    maps::expand(&mut body, file.syntax);

    let mut out = Writer::default();
    out.bytes(1, FILE_NAME);
    out.bytes_unless_empty(2, &file.package);

    // Option imports come last, so they do not shift the index of any other import.
    for (index, (kind, path)) in (0..).zip(&file.imports) {
        out.bytes(if *kind == Import::ForOptions { 15 } else { 3 }, path);
        match kind {
            Import::Public => out.integer(10, index),
            Import::Weak => out.integer(11, index),
            Import::Plain | Import::ForOptions => {}
        }
    }

    builder.definitions(&mut out, [4, 5, 7], &body);
    for service in &file.services {
        out.message(6, |out| builder.service(out, service));
    }
    builder.options(&mut out, 8, "File", &body.options);

    match file.syntax {
        Syntax::Unspecified | Syntax::Proto2 => {}
        Syntax::Proto3 => out.bytes(12, "proto3"),
        Syntax::Edition((_, number)) => {
            out.bytes(12, "editions");
            out.integer(14, *number);
        }
    }
    out.0
}

#[derive(Clone, Copy)]
struct DescriptorBuilder<'a> {
    pool: &'a Pool,
    scope: ScopeIndex,
    syntax: Syntax,
}

impl DescriptorBuilder<'_> {
    fn definitions(self, out: &mut Writer, [messages, enums, extensions]: [i32; 3], body: &Message) {
        for message in &body.messages {
            out.message(messages, |out| self.message(out, message));
        }
        for enumeration in &body.enums {
            out.message(enums, |out| self.enumeration(out, enumeration));
        }
        for extend in &body.extends {
            for field in &extend.fields {
                out.message(extensions, |out| {
                    out.bytes(2, self.pool.qualified_name(self.scope, &extend.extendee));
                    self.field(out, field, None);
                });
            }
        }
    }

    fn message(self, out: &mut Writer, message: &Message) {
        let nested = Self { scope: self.pool.child_scope(self.scope, &message.name), ..self };
        out.bytes(1, &message.name);
        for oneof in &message.oneofs {
            out.message(8, |out| {
                out.bytes(1, &oneof.name);
                nested.options(out, 2, "Oneof", &oneof.options);
            });
        }

        // Each optional field of proto3 gets a oneof of its own, after the declared ones.
        let names = message
            .all_fields()
            .map(|(field, _)| &field.name)
            .chain(message.oneofs.iter().map(|oneof| &oneof.name));
        let mut names: BTreeSet<String> = names.cloned().collect_ordered();
        let mut synthetic_indexes = message.oneofs.len()..;
        for (field, mut oneof) in message.all_fields() {
            if self.is_proto3_optional(field) {
                out.message(8, |out| out.bytes(1, synthetic_oneof_name(field, &mut names)));
                oneof = synthetic_indexes.next();
            }
            out.message(2, |out| nested.field(out, field, oneof));
        }

        nested.definitions(out, [3, 4, 6], message);
        for (ranges, options) in &message.extension_ranges {
            for (first, last) in ranges {
                out.message(5, |out| {
                    out.integer(1, *first);
                    out.integer(2, last + 1);
                    self.options(out, 3, "ExtensionRange", options);
                });
            }
        }

        self.options(out, 7, "Message", &message.options);
        reserved(out, [9, 10], &message.reserved, 1);
        visibility(out, 11, message.visibility);
    }

    fn field(self, out: &mut Writer, field: &Field, oneof: Option<usize>) {
        out.bytes(1, &field.name);
        out.integer(3, field.number);
        out.integer(4, field.label.unwrap_or(Label::Optional) as i32);

        let kind = self.pool.kind(self.scope, &field.type_name);
        let type_number = match kind {
            Some(Kind::Scalar(scalar)) => scalar as i64,
            Some(Kind::Enum(_)) => TYPE_ENUM,
            _ if field.is_group => TYPE_GROUP,
            _ => TYPE_MESSAGE,
        };
        out.integer(5, type_number);
        if !matches!(kind, Some(Kind::Scalar(_))) {
            out.bytes(6, self.pool.qualified_name(self.scope, &field.type_name));
        }

        match find_option(&field.options, "default")
            .and_then(|default| self.pool.normalized_constant(kind?, default))
        {
            Some(Constant::Text(bytes)) if kind == Some(Kind::Scalar(Scalar::Bytes)) => {
                out.bytes(7, escape(&bytes, |_| false))
            }
            Some(Constant::Text(bytes)) => out.bytes(7, bytes),
            Some(Constant::Word(word)) => out.bytes(7, word),
            _ => {}
        }

        self.options(out, 8, "Field", &field.options);
        if let Some(index) = oneof {
            out.integer(9, index as i64);
        }
        if find_option(&field.options, "json_name").is_some() {
            out.bytes(10, field.json_name());
        }
        if self.is_proto3_optional(field) {
            out.integer(17, true);
        }
    }

    fn is_proto3_optional(self, field: &Field) -> bool {
        self.syntax == Syntax::Proto3 && field.label == Some(Label::Optional)
    }

    fn enumeration(self, out: &mut Writer, enumeration: &Enum) {
        out.bytes(1, &enumeration.name);
        for value in &enumeration.values {
            out.message(2, |out| {
                out.bytes(1, &value.name);
                out.integer(2, value.number);
                self.options(out, 3, "EnumValue", &value.options);
            });
        }
        self.options(out, 3, "Enum", &enumeration.options);
        reserved(out, [4, 5], &enumeration.reserved, 0);
        visibility(out, 6, enumeration.visibility);
    }

    fn service(self, out: &mut Writer, service: &Service) {
        out.bytes(1, &service.name);
        for method in &service.methods {
            out.message(2, |out| {
                out.bytes(1, &method.name);
                for (parameter, type_name, streaming) in [(&method.input, 2, 5), (&method.output, 3, 6)] {
                    out.bytes(type_name, self.pool.qualified_name(self.scope, &parameter.type_name));
                    if parameter.is_stream {
                        out.integer(streaming, true);
                    }
                }
                self.options(out, 4, "Method", &method.options);
            });
        }
        self.options(out, 3, "Service", &service.options);
    }

    fn options(self, out: &mut Writer, number: i32, element: &str, options: &Options) {
        if !options.is_empty() {
            out.bytes_unless_empty(number, self.pool.options_codec(element, self.scope).encode(options).0);
        }
    }
}

/// Returns the name of the synthetic `oneof` that holds an optional proto3 field. It is the name that protoc
/// uses, if that name is free.
fn synthetic_oneof_name(field: &Field, taken: &mut BTreeSet<String>) -> String {
    let name = format!("_{}", field.name.strip_prefix('_').unwrap_or(&field.name));
    let free = [name.clone(), format!("X{name}")].into_iter().find(|name| taken.insert(name.clone()));
    free.unwrap_or_else(|| format!("X{}{name}", field.number))
}

/// Writes reserved ranges and names. The end of a range is exclusive for messages (`end_offset` is 1) and
/// inclusive for enums (`end_offset` is 0).
fn reserved(out: &mut Writer, [ranges, names]: [i32; 2], reserved: &[Reserved], end_offset: i32) {
    for (first, last) in reserved.iter().flat_map(Reserved::ranges) {
        out.message(ranges, |out| {
            out.integer(1, *first);
            out.integer(2, last + end_offset);
        });
    }
    for name in reserved.iter().flat_map(Reserved::names) {
        out.bytes(names, name);
    }
}

fn visibility(out: &mut Writer, number: i32, visibility: Option<&str>) {
    if let Some(index) = VISIBILITIES.iter().position(|keyword| Some(*keyword) == visibility) {
        out.integer(number, index as i64 + 1);
    }
}
