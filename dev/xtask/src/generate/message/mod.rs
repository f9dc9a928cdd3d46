//! Generates the code of one message: its structs, their defaults, and their encoding and decoding.

mod condition;
mod read;
mod size;
mod write;

use std::collections::BTreeSet;
use std::fmt::Write as _;

use anyhow::{Context as _, Result};

use super::names;
use super::schema::{BaseType, Field, Message, Struct, Versions};

/// Generates the structs of one message and their impls. A struct whose name is in `clashes` gets `prefix`.
pub fn code(message: &Message, clashes: &BTreeSet<String>, prefix: &str) -> Result<String> {
    let name = &message.body.name;
    let cx = MessageCode { message, clashes, prefix };
    let mut text = String::new();

    let mut doc = format!("`{name}`, versions {}, {}.", message.body.versions, describe_flexibility(message));
    if let Some(unstable) = message.unstable {
        write!(doc, " Version {unstable} is unstable.")?;
    }
    cx.write_struct(&mut text, &message.body, &doc)?;

    writeln!(
        text,
        "\nmessage!({name}, {}..={});\n",
        message.body.versions.first, message.body.versions.last
    )?;
    if let Some(key) = message.key {
        write!(
            text,
            "impl {name} {{\n/// The number that identifies this record type in its log.\n\
             pub const API_KEY: i16 = {key};\n}}\n\n"
        )?;
    }

    for structure in &message.structs {
        let mut doc = format!("Part of [`{name}`]");
        if structure.versions != message.body.versions {
            write!(doc, ", versions {}", structure.versions)?;
        }
        doc.push('.');
        cx.write_struct(&mut text, structure, &doc)?;
    }
    Ok(text)
}

/// The names of the structs that [`code`] generates.
pub fn structures(message: &Message, clashes: &BTreeSet<String>, prefix: &str) -> Vec<String> {
    let cx = MessageCode { message, clashes, prefix };
    let parts = message.structs.iter().map(|structure| cx.rust_name(&structure.name));
    std::iter::once(message.body.name.clone()).chain(parts).collect()
}

pub fn describe_flexibility(message: &Message) -> String {
    match message.flexible_from {
        Some(first) if first == message.body.versions.first => "flexible".to_owned(),
        Some(first) => format!("flexible from {first}"),
        None => "never flexible".to_owned(),
    }
}

struct MessageCode<'a> {
    message: &'a Message,
    clashes: &'a BTreeSet<String>,
    prefix: &'a str,
}

impl MessageCode<'_> {
    fn write_struct(&self, text: &mut String, structure: &Struct, doc: &str) -> Result<()> {
        let name = self.rust_name(&structure.name);
        let derives_default = structure.fields.iter().all(has_derived_default);
        let default = if derives_default { ", Default" } else { "" };
        write!(text, "\n/// {doc}\n#[derive(Clone, Debug, PartialEq{default})]\npub struct {name} {{\n")?;
        for field in &structure.fields {
            let doc = field_doc(field, structure.versions);
            let name = names::field(&field.name);
            write!(text, "/// {doc}\npub {name}: {},\n", self.rust_type(field))?;
        }
        text.push_str("}\n");

        if !derives_default {
            write!(text, "\nimpl Default for {name} {{\nfn default() -> Self {{\nSelf {{\n")?;
            for field in &structure.fields {
                writeln!(text, "{}: {},", names::field(&field.name), self.default_value(field))?;
            }
            text.push_str("}\n}\n}\n");
        }

        let size_min = self.size_min(structure).with_context(|| structure.name.clone())?;
        write!(text, "\nimpl Structure for {name} {{\nconst SIZE_MIN: usize = {size_min};\n")?;
        let read = self.read_body(structure)?;
        self.write_method(
            text,
            structure,
            "read<D: Source>(d: &mut D, ",
            "Result<Self, DecodeError>",
            "d",
            &read,
        )?;

        let write = self.write_body(structure)?;
        self.write_method(
            text,
            structure,
            "write<S: Sink>(&self, s: &mut S, ",
            "Result<(), EncodeError>",
            "s",
            &write,
        )?;
        text.push_str("}\n");
        Ok(())
    }

    /// Writes one method. Parameters that the body does not use get a leading underscore.
    fn write_method(
        &self,
        text: &mut String,
        structure: &Struct,
        signature: &str,
        result: &str,
        stream_param: &str,
        body: &str,
    ) -> Result<()> {
        let (_, flexible_line) = self.flexible(structure.versions);
        let line = if mentions(body, "flexible") { flexible_line.as_str() } else { "" };
        let version = if !line.is_empty() || mentions(body, "version") { "version" } else { "_version" };
        let head = match mentions(body, stream_param) {
            true => signature.to_owned(),
            false => signature.replace(&format!("{stream_param}: &mut"), &format!("_{stream_param}: &mut")),
        };

        // An inlined structure is optimised again at each level of nesting, which makes the crate's build 60% slower.
        write!(text, "\n#[inline(never)]\nfn {head}{version}: i16) -> {result} {{\n{line}{body}}}\n")?;
        Ok(())
    }

    fn rust_name(&self, name: &str) -> String {
        if self.clashes.contains(name) { format!("{}{name}", self.prefix) } else { name.to_owned() }
    }

    fn rust_type(&self, field: &Field) -> String {
        let base = match &field.base {
            BaseType::Uuid => "Uuid".to_owned(),
            BaseType::String => "WireStr".to_owned(),
            BaseType::Bytes => "Bytes".to_owned(),
            BaseType::Records => "Records".to_owned(),
            BaseType::Struct(name) => self.rust_name(name),
            scalar => scalar_name(scalar).to_owned(),
        };
        let full_type = if field.is_array { format!("Vec<{base}>") } else { base };
        if is_option(field) { format!("Option<{full_type}>") } else { full_type }
    }

    /// Returns the expression for the field's default.
    fn default_value(&self, field: &Field) -> String {
        let empty = match &field.base {
            _ if field.is_array => "Vec::new()".to_owned(),
            BaseType::Bool => "false".to_owned(),
            BaseType::Uuid => "Uuid::ZERO".to_owned(),
            BaseType::String => "WireStr::default()".to_owned(),
            BaseType::Bytes => "Bytes::new()".to_owned(),
            BaseType::Float64 => "0.0".to_owned(),
            BaseType::Struct(name) => format!("{}::default()", self.rust_name(name)),
            _ => "0".to_owned(),
        };
        match field.default.as_deref() {
            _ if matches!(field.base, BaseType::Records) => "None".to_owned(),
            Some("null") => "None".to_owned(),
            None if is_option(field) => format!("Some({empty})"),
            None => empty,
            Some(limit) if limit == i32::MAX.to_string() => "i32::MAX".to_owned(),
            Some(limit) if limit == i32::MIN.to_string() => "i32::MIN".to_owned(),
            Some(limit) if limit == i64::MAX.to_string() => "i64::MAX".to_owned(),
            Some(value) => value.to_owned(),
        }
    }

    fn flexible_versions(&self) -> Versions {
        Versions { first: self.message.flexible_from.unwrap_or(i16::MAX), last: i16::MAX }
    }

    /// Returns the expression for the `flexible` argument, and the statement that defines it if one is
    /// needed.
    fn flexible(&self, versions: Versions) -> (&'static str, String) {
        match self.message.flexible_from {
            Some(first) if first <= versions.first => ("true", String::new()),
            Some(first) if first <= versions.last => {
                ("flexible", format!("let flexible = version >= {first};\n"))
            }
            _ => ("false", String::new()),
        }
    }
}

fn is_option(field: &Field) -> bool {
    field.nullable.is_some() || matches!(field.base, BaseType::Records)
}

fn scalar_name(base: &BaseType) -> &'static str {
    match base {
        BaseType::Bool => "bool",
        BaseType::Int8 => "i8",
        BaseType::Int16 => "i16",
        BaseType::Uint16 => "u16",
        BaseType::Int32 => "i32",
        BaseType::Uint32 => "u32",
        BaseType::Int64 => "i64",
        BaseType::Float64 => "f64",
        BaseType::Uuid => "uuid",
        BaseType::String | BaseType::Bytes | BaseType::Records | BaseType::Struct(_) => {
            unreachable!("not a scalar type")
        }
    }
}

/// Returns whether `derive(Default)` gives the field its default.
fn has_derived_default(field: &Field) -> bool {
    match field.default.as_deref() {
        _ if matches!(field.base, BaseType::Records) => true,
        Some(default) => default == "null",
        None => !is_option(field),
    }
}

fn field_doc(field: &Field, within: Versions) -> String {
    let mut doc = match (field.versions == within, field.versions.last == within.last) {
        (true, _) => "Every version".to_owned(),
        (false, true) => format!("Versions {}+", field.versions.first),
        (false, false) => format!("Versions {}", field.versions),
    };

    if let Some(tag) = field.tag {
        doc.push_str(&format!(", tag {tag}"));
    }
    if let Some(nullable) = field.nullable.filter(|nullable| *nullable != field.versions) {
        doc.push_str(&format!(", nullable in {nullable}"));
    }
    if let Some(default) = field.default.as_ref().filter(|default| *default != "null") {
        doc.push_str(&format!(", default {default}"));
    }
    if field.is_map_key {
        doc.push_str(", unique");
    }
    if field.is_ignorable {
        doc.push_str(", ignorable");
    }
    if let Some(entity) = &field.entity {
        doc.push_str(&format!(", a {}", names::snake(entity).replace('_', " ")));
    }
    doc + "."
}

/// Whether `code` uses a variable of this name. A field of the same name does not count.
fn mentions(code: &str, variable: &str) -> bool {
    let in_name = |letter: char| letter.is_ascii_alphanumeric() || letter == '_';
    code.match_indices(variable).any(|(start, _)| {
        let before = code[..start].chars().next_back();
        let after = code[start + variable.len()..].chars().next();
        !before.is_some_and(|letter| in_name(letter) || letter == '.')
            && !after.is_some_and(|letter| in_name(letter) || letter == ':')
    })
}
