//! The types of a file and all its imports, with names resolved. Types refer to each other by index.

use super::fields::{GROUP_START, LENGTH_DELIMITED};
use super::scalar::Scalar;
use super::syntax::Label;
use std::collections::BTreeMap;

/// The maximum nesting depth of messages in a record, the same as in Protobuf's own libraries. Each message
/// may take two levels of JSON.
pub(super) const MESSAGE_DEPTH_MAX: usize = crate::limits::NESTING_MAX / 2;

pub(super) type ScopeIndex = usize;
pub(super) type MessageIndex = usize;

/// The scope that contains the top-level packages.
pub(super) const ROOT_SCOPE: ScopeIndex = 0;

#[derive(Default)]
pub(super) struct Pool {
    pub(super) scopes: Vec<Scope>,
    pub(super) messages: Vec<MessageType>,
    pub(super) enums: Vec<EnumType>,
    /// The package of the schema's own file.
    pub(super) package: ScopeIndex,
    /// The top-level messages of the schema's own file.
    pub(super) top_level_messages: Vec<MessageIndex>,
}

/// A named symbol and the names declared inside it.
#[derive(Default)]
pub(super) struct Scope {
    pub(super) full_name: String,
    pub(super) parent: Option<ScopeIndex>,
    pub(super) children: BTreeMap<String, ScopeIndex>,
    pub(super) symbol: Symbol,
}

#[derive(Clone, Copy, Default, PartialEq)]
pub(super) enum Symbol {
    #[default]
    Package,
    Type(Kind),
    Extension,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Kind {
    Scalar(Scalar),
    Enum(usize),
    Message(MessageIndex),
}

#[derive(Clone, Copy, Default, PartialEq)]
pub(super) enum Origin {
    Own,
    #[default]
    Reference,
    Builtin,
}

#[derive(Default)]
pub(super) struct MessageType {
    pub(super) full_name: String,
    pub(super) origin: Origin,
    /// If true, the message has the fields 1 and 2.
    pub(super) is_map_entry: bool,
    /// The fields by number, including extensions.
    pub(super) fields: BTreeMap<i32, Box<FieldType>>,
    /// Field numbers, keyed by both the declared name and the JSON name.
    pub(super) numbers: BTreeMap<String, i32>,
    /// The fields whose absence is meaningful: required fields, and fields that are zero or empty when
    /// absent.
    pub(super) expected: Vec<i32>,
    pub(super) oneofs: Vec<String>,
    pub(super) nested_messages: Vec<MessageIndex>,
}

pub(super) struct FieldType {
    /// The field name. For an extension, this is its full name in square brackets.
    pub(super) name: String,
    pub(super) json_name: String,
    pub(super) number: i32,
    pub(super) kind: Kind,
    pub(super) label: Label,
    pub(super) oneof: Option<usize>,
    /// Whether a zero value can be distinguished from an absent one.
    pub(super) has_presence: bool,
    pub(super) is_packed: bool,
    pub(super) is_group: bool,
}

pub(super) struct EnumType {
    pub(super) full_name: String,
    pub(super) numbers: BTreeMap<String, i32>,
    /// The name of each number. If there are aliases, this is the first one.
    pub(super) names: BTreeMap<i128, String>,
}

/// The messages of `google.protobuf` that have a special JSON form.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum WellKnown {
    Any,
    Timestamp,
    Duration,
    FieldMask,
    Value,
    /// Messages that are written as their only field: `Struct`, `ListValue`, and wrappers such as
    /// `Int32Value`.
    Wrapper,
}

impl Pool {
    /// Resolves `name` as it is used in `scope`. Returns the innermost symbol for which `accepts` is true.
    pub(super) fn resolve(
        &self,
        scope: ScopeIndex,
        name: &str,
        accepts: fn(Symbol) -> bool,
    ) -> Option<&Scope> {
        let (scope, name) = name.strip_prefix('.').map_or((scope, name), |name| (ROOT_SCOPE, name));
        std::iter::successors(Some(scope), |scope| self.scopes[*scope].parent)
            .filter_map(|start| {
                name.split('.').try_fold(start, |scope, part| self.scopes[scope].children.get(part).copied())
            })
            .map(|index| &self.scopes[index])
            .find(|candidate| accepts(candidate.symbol))
    }

    pub(super) fn kind(&self, scope: ScopeIndex, type_name: &str) -> Option<Kind> {
        Scalar::by_keyword(type_name).map(Kind::Scalar).or_else(|| {
            let resolved = self.resolve(scope, type_name, |symbol| matches!(symbol, Symbol::Type(_)))?;
            if let Symbol::Type(kind) = resolved.symbol { Some(kind) } else { None }
        })
    }

    pub(super) fn message(&self, scope: ScopeIndex, name: &str) -> Option<MessageIndex> {
        if let Kind::Message(index) = self.kind(scope, name)? { Some(index) } else { None }
    }

    /// Returns the message named by the last segment of an `Any`'s type URL.
    pub(super) fn message_at_url(&self, url: &str) -> Option<&MessageType> {
        Some(&self.messages[self.message(ROOT_SCOPE, url.rsplit('/').next()?)?])
    }

    /// Returns the scope of a message that is declared in `scope`.
    pub(super) fn child_scope(&self, scope: ScopeIndex, name: &str) -> ScopeIndex {
        self.scopes[scope].children[name]
    }

    pub(super) fn kind_name(&self, kind: Kind) -> &str {
        match kind {
            Kind::Scalar(scalar) => scalar.keyword(),
            Kind::Enum(index) => &self.enums[index].full_name,
            Kind::Message(index) => &self.messages[index].full_name,
        }
    }

    /// Returns the fully qualified `type_name`, with a leading dot. A scalar or unknown name is returned
    /// unchanged.
    pub(super) fn qualified_name(&self, scope: ScopeIndex, type_name: &str) -> String {
        match self.kind(scope, type_name) {
            None | Some(Kind::Scalar(_)) => type_name.to_owned(),
            Some(kind) => format!(".{}", self.kind_name(kind)),
        }
    }

    /// Returns the key and value fields, if `field` is a map.
    pub(super) fn as_map(&self, field: &FieldType) -> Option<(&FieldType, &FieldType)> {
        let Kind::Message(index) = field.kind else { return None };
        let entry = &self.messages[index];
        (entry.is_map_entry && field.label == Label::Repeated)
            .then(|| (&*entry.fields[&1], &*entry.fields[&2]))
    }

    /// Returns whether `kind` is the enum that is written as `null` in JSON.
    pub(super) fn is_null(&self, kind: Kind) -> bool {
        matches!(kind, Kind::Enum(_)) && self.kind_name(kind) == "google.protobuf.NullValue"
    }
}

impl Kind {
    /// Returns the scalar type that has the same wire encoding.
    pub(super) fn wire_scalar(self) -> Scalar {
        match self {
            Self::Scalar(scalar) => scalar,
            Self::Enum(_) => Scalar::Int32,
            Self::Message(_) => Scalar::Bytes,
        }
    }

    /// Returns whether this is a numeric type. Only those can be packed.
    pub(super) fn is_number(self) -> bool {
        self.wire_scalar().wire_type() != LENGTH_DELIMITED
    }
}

impl MessageType {
    pub(super) fn field(&self, name: &str) -> Option<&FieldType> {
        self.numbers.get(name).map(|number| &*self.fields[number])
    }

    /// Returns the well-known type of this message. Only messages from built-in files qualify, because their
    /// fields are guaranteed to exist.
    pub(super) fn well_known(&self) -> Option<WellKnown> {
        match self.full_name.strip_prefix("google.protobuf.").filter(|_| self.origin == Origin::Builtin)? {
            "Any" => Some(WellKnown::Any),
            "Timestamp" => Some(WellKnown::Timestamp),
            "Duration" => Some(WellKnown::Duration),
            "FieldMask" => Some(WellKnown::FieldMask),
            "Value" => Some(WellKnown::Value),
            "EnumValue" => None,
            name => (name == "Struct" || name.ends_with("Value")).then_some(WellKnown::Wrapper),
        }
    }
}

impl FieldType {
    pub(super) fn wire_type(&self) -> u8 {
        if self.is_group { GROUP_START } else { self.kind.wire_scalar().wire_type() }
    }
}
