//! Converts options between their text form and the messages that descriptors hold, such as
//! `google.protobuf.FieldOptions`.
//!
//! An option that no import defines, or whose value is invalid, is kept in the text but omitted from the
//! descriptor. Other registries store such schemas, and no record depends on the option.

use super::builtin::STANDARD_OPTIONS;
use super::fields::{Fields, Raw, Writer};
use super::pool::{FieldType, Kind, MessageType, OUTERMOST_SCOPE, Pool, ScopeIndex, Symbol};
use super::syntax::{Constant, Label, Options, SYNTAX_DEPTH_MAX};
use crate::error::Fault;
use crate::limits::deeper;

/// Encodes and decodes the options of one kind of element.
pub(super) struct OptionsOf<'a> {
    pool: &'a Pool,
    scope: ScopeIndex,
    message: &'a MessageType,
}

impl Pool {
    /// Returns the codec for the options of `element`, which is `File`, `Field`, `EnumValue` and so on.
    pub(super) fn options_of(&self, element: &str, scope: ScopeIndex) -> OptionsOf<'_> {
        let name = format!(".google.protobuf.{element}Options");
        [(self, scope), (&*STANDARD_OPTIONS, OUTERMOST_SCOPE)]
            .into_iter()
            .find_map(|(pool, scope)| {
                Some(OptionsOf { pool, scope, message: &pool.messages[pool.message(scope, &name)?] })
            })
            .expect("every element has standard options")
    }
}

impl OptionsOf<'_> {
    /// Returns the encoded options message, and the options that could not be encoded.
    pub(super) fn encode(&self, options: &Options) -> (Vec<u8>, Options) {
        let mut bytes = Vec::new();
        let mut unknown = Options::new();
        for option in options {
            match self.member(self.message, &option.0, &option.1) {
                Some(field) => bytes.extend(field),
                None => unknown.push(option.clone()),
            }
        }
        (bytes, unknown)
    }

    /// Decodes an options message. Fields that no import defines have no name and are omitted.
    ///
    /// `remaining_bytes` limits the total size of the names, because one byte of a descriptor can expand to a
    /// long name.
    pub(super) fn decode(&self, fields: &Fields<'_>, room_bytes: &mut usize) -> Result<Options, Fault> {
        let mut options = Options::new();
        for (name, value) in self.members(self.message, fields, 0, room_bytes)? {
            let name = name.replace('[', "(").replace(']', ")");
            match value {
                Constant::List(items) => options.extend(items.into_iter().map(|item| (name.clone(), item))),
                value => options.push((name, value)),
            }
        }
        Ok(options)
    }

    fn member(&self, message: &MessageType, path: &str, value: &Constant) -> Option<Vec<u8>> {
        let (field, rest) = match path.strip_prefix(['(', '[']).and_then(|path| path.split_once([')', ']'])) {
            Some((name, rest)) => {
                let extension = self.pool.resolve(self.scope, name, |symbol| symbol == Symbol::Extension)?;
                (message.field(&format!("[{}]", extension.full_name))?, rest.trim_start_matches('.'))
            }
            None => {
                let (name, rest) = path.split_once('.').unwrap_or((path, ""));
                let group = || message.field(&name.to_ascii_lowercase()).filter(|field| field.is_group);
                (message.field(name).filter(|field| field.name == name).or_else(group)?, rest)
            }
        };
        let items = match value {
            Constant::List(items) if rest.is_empty() && field.label == Label::Repeated => items,
            value => std::slice::from_ref(value),
        };
        let mut writer = Writer::default();
        for item in items {
            writer.field(field.number, field.wire_type(), &self.item(field.kind, rest, item)?);
        }
        Some(writer.0)
    }

    fn item(&self, kind: Kind, path: &str, value: &Constant) -> Option<Vec<u8>> {
        match (kind, path, value) {
            (Kind::Message(index), "", Constant::Message(members)) => {
                let fields =
                    members.iter().map(|(name, value)| self.member(&self.pool.messages[index], name, value));
                Some(fields.collect::<Option<Vec<_>>>()?.concat())
            }
            (_, "", _) => self.pool.constant_bytes(kind, value),
            (Kind::Message(index), _, _) => self.member(&self.pool.messages[index], path, value),
            _ => None,
        }
    }

    fn members(
        &self,
        message: &MessageType,
        fields: &Fields<'_>,
        depth: usize,
        room_bytes: &mut usize,
    ) -> Result<Options, Fault> {
        let depth = deeper(depth, SYNTAX_DEPTH_MAX)?;
        let mut members = Options::new();
        for occurrences in fields.by_number() {
            let Some(field) = message.fields.get(&occurrences[0].number) else { continue };
            let mut items = self.items(field, occurrences, depth, room_bytes)?;
            if self.pool.as_map(field).is_some() {
                items.sort();
            }
            match items.len() {
                0 => {}
                1 => members.push((field.name.clone(), items.remove(0))),
                _ => members.push((field.name.clone(), Constant::List(items))),
            }
        }
        Ok(members)
    }

    fn items(
        &self,
        field: &FieldType,
        occurrences: &[Raw<'_>],
        depth: usize,
        room_bytes: &mut usize,
    ) -> Result<Vec<Constant>, Fault> {
        let mut items = Vec::new();
        let mut keep = |item: Constant, room_bytes: &mut usize| {
            let bytes = field.name.len() + if let Constant::Word(word) = &item { word.len() } else { 0 };
            *room_bytes =
                room_bytes.checked_sub(bytes).ok_or_else(|| Fault::new("the options are too large"))?;
            items.push(item);
            Ok(())
        };
        let kind = field.kind;
        let is_repeated = field.label == Label::Repeated;
        match kind {
            Kind::Message(index) => {
                for parts in occurrences.chunks(if is_repeated { 1 } else { occurrences.len() }) {
                    let members =
                        self.members(&self.pool.messages[index], &Fields::inside(parts)?, depth, room_bytes)?;
                    keep(Constant::Message(members), room_bytes)?;
                }
            }
            _ if is_repeated => {
                kind.on_wire().each(occurrences, |value| keep(self.pool.constant(kind, value), room_bytes))?
            }
            _ => keep(self.pool.constant(kind, kind.on_wire().last(occurrences)?), room_bytes)?,
        }
        Ok(items)
    }
}
