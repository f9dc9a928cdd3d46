//! The types of an Avro schema and its dependencies, stored in one list. Types refer to each other by index,
//! and the references may form cycles.

use crate::json::Json;
use std::collections::{BTreeMap, BTreeSet};

pub(super) type TypeIndex = usize;

/// Custom attributes that the specification does not define, such as `logicalType` or `connect.name`, in
/// source order.
pub(super) type Attributes = Vec<(String, Json)>;

#[derive(Default)]
pub(crate) struct Avro {
    pub(super) types: Vec<Type>,
    pub(super) root: TypeIndex,
    /// The full names that dependencies define.
    pub(super) referenced: BTreeSet<String>,
}

pub(super) struct Type {
    pub(super) kind: Kind,
    /// Present for records, enums and fixed types.
    pub(super) name_info: Option<Box<NameInfo>>,
    pub(super) attributes: Attributes,
}

pub(super) enum Kind {
    Null,
    Boolean,
    Int,
    Long,
    Float,
    Double,
    Bytes,
    String,
    Array(TypeIndex),
    Map(TypeIndex),
    Union(Vec<TypeIndex>),
    Record(Record),
    Enum(Enum),
    Fixed(u32),
}

#[derive(Default)]
pub(super) struct NameInfo {
    pub(super) full_name: String,
    pub(super) doc: Option<String>,
    /// The aliases, as full names.
    pub(super) aliases: Vec<String>,
}

pub(super) struct Record {
    pub(super) is_error: bool,
    pub(super) fields: Vec<Field>,
    pub(super) indexes: BTreeMap<String, usize>,
}

pub(super) struct Field {
    pub(super) name: String,
    pub(super) type_index: TypeIndex,
    pub(super) doc: Option<String>,
    pub(super) default: Option<Json>,
    /// The sort order, or `None` if it is ascending.
    pub(super) order: Option<&'static str>,
    pub(super) aliases: Vec<String>,
    pub(super) attributes: Attributes,
}

pub(super) struct Enum {
    pub(super) symbols: Vec<String>,
    pub(super) indexes: BTreeMap<String, usize>,
    pub(super) default: Option<String>,
}

impl Avro {
    pub(crate) fn field_names(&self) -> Vec<String> {
        match &self.types[self.root].kind {
            Kind::Record(record) => record.fields.iter().map(|field| field.name.clone()).collect(),
            _ => Vec::new(),
        }
    }

    /// Returns the full name of the root type, if it has one.
    pub(crate) fn name(&self) -> Option<&str> {
        self.types[self.root].name_info.as_ref().map(|name_info| &*name_info.full_name)
    }

    /// Returns the position of a union's only non-null branch, if there is exactly one.
    pub(super) fn optional_branch(&self, branches: &[TypeIndex]) -> Option<usize> {
        let mut others = (0..branches.len())
            .filter(|position| !matches!(self.types[branches[*position]].kind, Kind::Null));
        others.next().filter(|_| others.next().is_none())
    }

    /// Returns whether the schema is `"bytes"`. Serializers write such a record as it is, without a length
    /// prefix.
    pub(super) fn is_bare_bytes(&self) -> bool {
        matches!(self.types[self.root].kind, Kind::Bytes)
    }
}

impl Type {
    /// Returns the name that distinguishes this type from the other branches of a union.
    pub(super) fn label(&self) -> &str {
        self.name_info.as_ref().map_or(self.kind.keyword(), |name_info| &name_info.full_name)
    }
}

impl Kind {
    pub(super) fn primitive(name: &str) -> Option<Self> {
        [
            Self::Null,
            Self::Boolean,
            Self::Int,
            Self::Long,
            Self::Float,
            Self::Double,
            Self::Bytes,
            Self::String,
        ]
        .into_iter()
        .find(|kind| kind.keyword() == name)
    }

    pub(super) fn keyword(&self) -> &'static str {
        match self {
            Self::Null => "null",
            Self::Boolean => "boolean",
            Self::Int => "int",
            Self::Long => "long",
            Self::Float => "float",
            Self::Double => "double",
            Self::Bytes => "bytes",
            Self::String => "string",
            Self::Array(_) => "array",
            Self::Map(_) => "map",
            Self::Union(_) => "union",
            Self::Record(Record { is_error: true, .. }) => "error",
            Self::Record(_) => "record",
            Self::Enum(_) => "enum",
            Self::Fixed(_) => "fixed",
        }
    }
}

/// Splits a full name into its namespace (empty if there is none) and its short name.
pub(super) fn split_name(full_name: &str) -> (&str, &str) {
    full_name.rsplit_once('.').unwrap_or(("", full_name))
}

/// Returns the full name of `name` when it appears inside `namespace`. A leading dot means no namespace.
pub(super) fn qualify(name: &str, namespace: &str) -> String {
    match name.rsplit_once('.').unwrap_or((namespace, name)) {
        ("", short) => short.to_owned(),
        (namespace, short) => format!("{namespace}.{short}"),
    }
}
