//! Converts a `FileDescriptorProto` into a syntax tree. The field numbers are those in
//! `builtin/descriptor.txt`.
//!
//! The result is printed and parsed again. A descriptor therefore passes the same checks as a text, and the
//! stored text has the same meaning that was given to the descriptor.

use klamm_util::ordered::CollectOrdered;

use super::fields::Fields;
use super::lexer::{float, unescape};
use super::maps;
use super::parse::parse;
use super::pool::{Pool, ROOT_SCOPE};
use super::print::print;
use super::scalar::{Scalar, TYPE_GROUP, Value};
use super::syntax::{
    Constant, EDITIONS, Enum, EnumValue, Extend, Field, File, Import, Label, Message, Method, Oneof, Options,
    Parameter, Range, Reserved, SYNTAX_DEPTH_MAX, Service, Syntax, VISIBILITIES, camel_case, is_identifier,
};
use crate::error::{InputError, PathContext, fail};
use crate::limits::{TEXT_BYTES_MAX, check_name_size, next_depth};
use std::collections::BTreeSet;

/// Converts a descriptor. `pool` provides the names of options.
pub(super) fn from_descriptor(bytes: &[u8], pool: &Pool) -> Result<File, InputError> {
    let fields = Fields::read([bytes])?;
    let edition = EDITIONS.iter().find(|edition| Some(edition.1.into()) == fields.integer(14));
    let syntax = match (fields.text(12).as_str(), edition) {
        ("" | "proto2", _) => Syntax::Proto2,
        ("proto3", _) => Syntax::Proto3,
        ("editions", Some(edition)) => Syntax::Edition(edition),
        _ => return fail!("unknown syntax or edition"),
    };
    let mut converter = Converter { pool, syntax, remaining_bytes: TEXT_BYTES_MAX };
    let package = if fields.text(2).is_empty() { String::new() } else { dotted_name(&fields, 2)? };
    let mut body = Message { options: converter.options(&fields, 8, "File")?, ..Message::default() };
    converter.definitions(&fields, [4, 5, 7], &mut body, 0)?;
    maps::collapse(&mut body, format!(".{package}").trim_end_matches('.'), false);
    let services = fields.map_messages(6, |service| converter.service(service))?;
    parse(&print(&File { syntax, package, imports: imports(&fields)?, body, services }))
}

struct Converter<'a> {
    pool: &'a Pool,
    syntax: Syntax,
    remaining_bytes: usize,
}

impl Converter<'_> {
    fn definitions(
        &mut self,
        fields: &Fields<'_>,
        [messages, enums, extensions]: [i32; 3],
        body: &mut Message,
        depth: usize,
    ) -> Result<(), InputError> {
        body.messages =
            fields.map_messages(messages, |message| self.message(message, depth).within(message.text(1)))?;
        body.enums = fields.map_messages(enums, |inner| self.enumeration(inner).within(inner.text(1)))?;
        for (extendee, field) in
            fields.map_messages(extensions, |field| Ok((dotted_name(field, 2)?, self.field(field)?)))?
        {
            match body.extends.last_mut().filter(|extend| extend.extendee == extendee) {
                Some(extend) => extend.fields.push(field),
                None => body.extends.push(Extend { extendee, fields: vec![field] }),
            }
        }
        let all_fields = body
            .all_fields()
            .map(|(field, _)| field)
            .chain(body.extends.iter().flat_map(|extend| &extend.fields));
        let groups: BTreeSet<String> =
            all_fields.filter(|field| field.is_group).map(|field| field.type_name.clone()).collect_ordered();
        for inner in &mut body.messages {
            inner.is_group = groups.contains(&inner.name);
        }
        Ok(())
    }

    fn message(&mut self, fields: &Fields<'_>, depth: usize) -> Result<Message, InputError> {
        let mut message = Message {
            name: name(fields)?,
            visibility: visibility(fields, 11),
            reserved: reserved(fields, [9, 10], 1)?,
            options: self.options(fields, 7, "Message")?,
            oneofs: fields.map_messages(8, |oneof| {
                Ok(Oneof {
                    name: name(oneof)?,
                    options: self.options(oneof, 2, "Oneof")?,
                    fields: Vec::new(),
                })
            })?,
            extension_ranges: fields.map_messages(5, |numbers| {
                Ok((vec![range(numbers, 1)], self.options(numbers, 3, "ExtensionRange")?))
            })?,
            ..Message::default()
        };

        fields.map_messages(2, |descriptor| {
            let field = self.field(descriptor).within(descriptor.text(1))?;
            match descriptor.integer(9).filter(|_| !is_proto3_optional(descriptor)) {
                None => message.fields.push(field),
                Some(index) => {
                    match usize::try_from(index).ok().and_then(|index| message.oneofs.get_mut(index)) {
                        Some(oneof) => oneof.fields.push(Field { label: None, ..field }),
                        None => return fail!("the oneof index {index} is out of range").within(field.name),
                    }
                }
            }
            Ok(())
        })?;

        // This drops the oneofs that a descriptor adds for proto3's optional fields.
        message.oneofs.retain(|oneof| !oneof.fields.is_empty());
        self.definitions(fields, [3, 4, 6], &mut message, next_depth(depth, SYNTAX_DEPTH_MAX)?)?;
        Ok(message)
    }

    fn field(&mut self, fields: &Fields<'_>) -> Result<Field, InputError> {
        let name = name(fields)?;
        let scalar = fields.integer(5).and_then(Scalar::by_number);
        let is_group = fields.integer(5) == Some(TYPE_GROUP) && self.syntax == Syntax::Proto2;
        let type_name = match scalar {
            Some(scalar) => scalar.keyword().to_owned(),
            None if is_group => dotted_name(fields, 6)?.rsplit('.').next().unwrap_or_default().to_owned(),
            None => dotted_name(fields, 6)?,
        };
        let label = match Label::ALL.into_iter().find(|label| Some(*label as i64) == fields.integer(4)) {
            None | Some(Label::Optional) => {
                (self.syntax == Syntax::Proto2 || is_proto3_optional(fields)).then_some(Label::Optional)
            }
            label => label,
        };

        let mut options = self.options(fields, 8, "Field")?;
        if let Some(bytes) = fields.bytes(7) {
            let default = match (scalar, fields.text(7)) {
                (Some(Scalar::String), _) => Constant::Text(bytes.to_vec()),
                (Some(Scalar::Bytes), text) => Constant::Text(unescape(&text)?),
                (_, word) if is_identifier(&word) || float(&word).is_some() => Constant::Word(word),
                (_, word) => return fail!("the default `{word}` is not a valid value"),
            };
            options.push(("default".to_owned(), default));
        }
        if let Some(json_name) =
            fields.bytes(10).filter(|json_name| *json_name != camel_case(&name).as_bytes())
        {
            options.push(("json_name".to_owned(), Constant::Text(json_name.to_vec())));
        }

        Ok(Field { label, map_key: None, type_name, is_group, name, number: number(fields, 3), options })
    }

    fn enumeration(&mut self, fields: &Fields<'_>) -> Result<Enum, InputError> {
        Ok(Enum {
            name: name(fields)?,
            visibility: visibility(fields, 6),
            reserved: reserved(fields, [4, 5], 0)?,
            options: self.options(fields, 3, "Enum")?,
            values: fields.map_messages(2, |value| {
                Ok(EnumValue {
                    name: name(value)?,
                    number: number(value, 2),
                    options: self.options(value, 3, "EnumValue")?,
                })
            })?,
        })
    }

    fn service(&mut self, fields: &Fields<'_>) -> Result<Service, InputError> {
        let methods = fields.map_messages(2, |method| {
            let parameter = |type_name, streaming| {
                dotted_name(method, type_name)
                    .map(|type_name| Parameter { is_stream: number(method, streaming) != 0, type_name })
            };
            let options = self.options(method, 4, "Method")?;
            Ok(Method { name: name(method)?, input: parameter(2, 5)?, output: parameter(3, 6)?, options })
        })?;
        Ok(Service { name: name(fields)?, options: self.options(fields, 3, "Service")?, methods })
    }

    fn options(&mut self, fields: &Fields<'_>, number: i32, element: &str) -> Result<Options, InputError> {
        match fields.get(number) {
            [] => Ok(Options::new()),
            parts => self
                .pool
                .options_codec(element, ROOT_SCOPE)
                .decode(&Fields::nested(parts)?, &mut self.remaining_bytes),
        }
    }
}

fn imports(fields: &Fields<'_>) -> Result<Vec<(Import, String)>, InputError> {
    let mut imports: Vec<_> = texts(fields, 3).map(|path| (Import::Plain, path)).collect();
    for (number, kind) in [(10, Import::Public), (11, Import::Weak)] {
        Scalar::Uint32.read_repeated(fields.get(number), |index| match index {
            Value::Integer(index) if index < imports.len() as i128 => {
                imports[index as usize].0 = kind;
                Ok(())
            }
            _ => fail!("the index of a public or weak import is out of range"),
        })?;
    }
    imports.extend(texts(fields, 15).map(|path| (Import::ForOptions, path)));
    Ok(imports)
}

fn reserved(
    fields: &Fields<'_>,
    [ranges, names]: [i32; 2],
    end_offset: i32,
) -> Result<Vec<Reserved>, InputError> {
    let mut reserved =
        fields.map_messages(ranges, |numbers| Ok(Reserved::Numbers(vec![range(numbers, end_offset)])))?;
    reserved.extend(texts(fields, names).map(|name| Reserved::Names(vec![name])));
    Ok(reserved)
}

fn range(fields: &Fields<'_>, end_offset: i32) -> Range {
    (number(fields, 1), number(fields, 2).saturating_sub(end_offset))
}

fn is_proto3_optional(field: &Fields<'_>) -> bool {
    number(field, 17) != 0
}

fn visibility(fields: &Fields<'_>, field_number: i32) -> Option<&'static str> {
    (1..)
        .zip(VISIBILITIES)
        .find(|(value, _)| *value == number(fields, field_number))
        .map(|(_, keyword)| *keyword)
}

fn number(fields: &Fields<'_>, field_number: i32) -> i32 {
    fields.integer(field_number).unwrap_or(0) as i32
}

fn texts(fields: &Fields<'_>, number: i32) -> impl Iterator<Item = String> {
    fields.get(number).iter().map(|raw| String::from_utf8_lossy(raw.bytes).into_owned())
}

fn name(fields: &Fields<'_>) -> Result<String, InputError> {
    let name = dotted_name(fields, 1)?;
    if name.contains('.') { fail!("`{name}` is not a valid name") } else { Ok(name) }
}

fn dotted_name(fields: &Fields<'_>, number: i32) -> Result<String, InputError> {
    let name = fields.text(number);
    let parts = name.strip_prefix('.').unwrap_or(&name);
    check_name_size(parts)?;
    if parts.split('.').all(is_identifier) { Ok(name) } else { fail!("`{name}` is not a valid name") }
}
