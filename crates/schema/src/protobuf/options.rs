//! Converts options between their text form and the messages that descriptors hold, such as
//! `google.protobuf.FieldOptions`.
//!
//! An option that no import defines, or whose value is invalid, is kept in the text but omitted from the
//! descriptor. Other registries store such schemas, and no record depends on the option.

use klamm_util::sort::SharedSort;

use super::builtin::STANDARD_OPTIONS;
use super::fields::{Fields, RawField, Writer};
use super::pool::{FieldType, Kind, MessageType, Pool, ROOT_SCOPE, ScopeIndex, Symbol};
use super::syntax::{Constant, Label, Options, SYNTAX_DEPTH_MAX};
use crate::error::InputError;
use crate::limits::next_depth;

/// Encodes and decodes the options of one kind of element.
pub(super) struct OptionsCodec<'a> {
    pool: &'a Pool,
    scope: ScopeIndex,
    message: &'a MessageType,
}

impl Pool {
    /// Returns the codec for the options of `element`, which is `File`, `Field`, `EnumValue` and so on.
    pub(super) fn options_codec(&self, element: &str, scope: ScopeIndex) -> OptionsCodec<'_> {
        let name = format!(".google.protobuf.{element}Options");
        [(self, scope), (&*STANDARD_OPTIONS, ROOT_SCOPE)]
            .into_iter()
            .find_map(|(pool, scope)| {
                Some(OptionsCodec { pool, scope, message: &pool.messages[pool.message(scope, &name)?] })
            })
            .expect("every element has standard options")
    }
}

impl OptionsCodec<'_> {
    /// Returns the encoded options message, and the options that could not be encoded.
    pub(super) fn encode(&self, options: &Options) -> (Vec<u8>, Options) {
        let mut bytes = Vec::new();
        let mut unknown = Options::new();
        for option in options {
            match self.encode_member(self.message, &option.0, &option.1) {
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
    pub(super) fn decode(
        &self,
        fields: &Fields<'_>,
        remaining_bytes: &mut usize,
    ) -> Result<Options, InputError> {
        let mut options = Options::new();
        for (name, value) in self.decode_members(self.message, fields, 0, remaining_bytes)? {
            let name = name.replace('[', "(").replace(']', ")");
            match value {
                Constant::List(items) => options.extend(items.into_iter().map(|item| (name.clone(), item))),
                value => options.push((name, value)),
            }
        }
        Ok(options)
    }

    fn encode_member(&self, message: &MessageType, path: &str, value: &Constant) -> Option<Vec<u8>> {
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
            writer.field(field.number, field.wire_type(), &self.encode_item(field.kind, rest, item)?);
        }
        Some(writer.0)
    }

    fn encode_item(&self, kind: Kind, path: &str, value: &Constant) -> Option<Vec<u8>> {
        match (kind, path, value) {
            (Kind::Message(index), "", Constant::Message(members)) => {
                let fields = members
                    .iter()
                    .map(|(name, value)| self.encode_member(&self.pool.messages[index], name, value));
                Some(fields.collect::<Option<Vec<_>>>()?.concat())
            }
            (_, "", _) => self.pool.constant_bytes(kind, value),
            (Kind::Message(index), _, _) => self.encode_member(&self.pool.messages[index], path, value),
            _ => None,
        }
    }

    fn decode_members(
        &self,
        message: &MessageType,
        fields: &Fields<'_>,
        depth: usize,
        remaining_bytes: &mut usize,
    ) -> Result<Options, InputError> {
        let depth = next_depth(depth, SYNTAX_DEPTH_MAX)?;
        let mut members = Options::new();
        for occurrences in fields.by_number() {
            let Some(field) = message.fields.get(&occurrences[0].number) else { continue };
            let mut items = self.decode_items(field, occurrences, depth, remaining_bytes)?;
            if self.pool.as_map(field).is_some() {
                items.shared_sort();
            }
            match items.len() {
                0 => {}
                1 => members.push((field.name.clone(), items.remove(0))),
                _ => members.push((field.name.clone(), Constant::List(items))),
            }
        }
        Ok(members)
    }

    fn decode_items(
        &self,
        field: &FieldType,
        occurrences: &[RawField<'_>],
        depth: usize,
        remaining_bytes: &mut usize,
    ) -> Result<Vec<Constant>, InputError> {
        let mut items = Vec::new();
        let mut push_item = |item: Constant, remaining_bytes: &mut usize| {
            let bytes = field.name.len() + if let Constant::Word(word) = &item { word.len() } else { 0 };
            *remaining_bytes = remaining_bytes
                .checked_sub(bytes)
                .ok_or_else(|| InputError::new("the options are too large"))?;
            items.push(item);
            Ok(())
        };

        let kind = field.kind;
        let is_repeated = field.label == Label::Repeated;
        match kind {
            Kind::Message(index) => {
                for parts in occurrences.chunks(if is_repeated { 1 } else { occurrences.len() }) {
                    let members = self.decode_members(
                        &self.pool.messages[index],
                        &Fields::nested(parts)?,
                        depth,
                        remaining_bytes,
                    )?;
                    push_item(Constant::Message(members), remaining_bytes)?;
                }
            }
            _ if is_repeated => kind.wire_scalar().read_repeated(occurrences, |value| {
                push_item(self.pool.constant(kind, value), remaining_bytes)
            })?,
            _ => push_item(
                self.pool.constant(kind, kind.wire_scalar().read_singular(occurrences)?),
                remaining_bytes,
            )?,
        }
        Ok(items)
    }
}
