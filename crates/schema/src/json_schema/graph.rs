//! The subschemas of a JSON Schema and its dependencies, with the differences between drafts removed and
//! every `$ref` resolved. Nodes refer to each other by index, and the references may form cycles.

use super::patterns::Patterns;
use crate::json::{Decimal, Json};
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

pub(super) type NodeIndex = usize;

/// The schema `true`, or `{}`.
pub(super) const ANYTHING: NodeIndex = 0;
/// The schema `false`.
pub(super) const NOTHING: NodeIndex = 1;

#[derive(Default)]
pub(super) struct Graph {
    pub(super) nodes: Vec<Node>,
    pub(super) root: NodeIndex,
    pub(super) patterns: Patterns,
    /// Dynamic anchors by name and then by resource. The name of a `$recursiveAnchor` is the empty string.
    pub(super) dynamic_anchors: BTreeMap<String, BTreeMap<usize, NodeIndex>>,
}

#[derive(Default)]
pub(super) struct Node {
    /// The nearest enclosing schema that has an ID, or else the document.
    pub(super) resource: usize,
    pub(super) has_default: bool,
    pub(super) types: TypeSet,
    /// The values allowed by `enum` and `const`, as formatted by [`value_key`].
    pub(super) values: Option<BTreeSet<String>>,

    pub(super) bounds: Vec<Bound>,
    pub(super) multiple_of: Option<Decimal>,

    pub(super) length: CountRange,
    pub(super) pattern: Option<String>,

    pub(super) item_count: CountRange,
    pub(super) has_unique_items: bool,
    pub(super) prefix_items: Vec<NodeIndex>,
    pub(super) additional_items: Option<NodeIndex>,
    pub(super) unevaluated_items: Option<NodeIndex>,
    pub(super) contains: Option<(NodeIndex, CountRange)>,

    pub(super) property_count: CountRange,
    pub(super) properties: BTreeMap<String, NodeIndex>,
    pub(super) pattern_properties: BTreeMap<String, NodeIndex>,
    pub(super) additional_properties: Option<NodeIndex>,
    pub(super) unevaluated_properties: Option<NodeIndex>,
    pub(super) property_names: Option<NodeIndex>,
    pub(super) required: BTreeSet<String>,
    pub(super) dependent_required: BTreeMap<String, BTreeSet<String>>,
    pub(super) dependent_schemas: BTreeMap<String, NodeIndex>,

    /// Also holds the targets of references, and the branch of an `anyOf` or `oneOf` that has only one.
    pub(super) all_of: Vec<NodeIndex>,
    /// A position in `all_of` and an anchor name. The outermost dynamic anchor with that name replaces the
    /// entry at that position.
    pub(super) dynamic_reference: Option<(usize, String)>,
    pub(super) any_of: Vec<NodeIndex>,
    pub(super) one_of: Vec<NodeIndex>,
    pub(super) not: Option<NodeIndex>,
    /// `if`, `then` and `else`.
    pub(super) condition: Option<[NodeIndex; 3]>,
}

/// A set of JSON types. Numbers are split into integers and fractions.
#[derive(Clone, Copy, PartialEq)]
pub(super) struct TypeSet(pub(super) u8);

#[derive(Clone, Copy, PartialEq)]
pub(super) struct CountRange {
    pub(super) min: usize,
    pub(super) max: usize,
}

pub(super) struct Bound {
    pub(super) limit: Decimal,
    /// How valid numbers compare with the limit: `Greater` for a minimum, `Less` for a maximum.
    pub(super) side: Ordering,
    pub(super) is_exclusive: bool,
}

impl Graph {
    /// Returns `start`, followed by every node that may apply to the same value.
    pub(super) fn in_place_nodes<'a>(&'a self, start: &'a Node) -> Vec<&'a Node> {
        let mut nodes = vec![start];
        let mut seen = BTreeSet::new();
        let mut next = 0;
        while let Some(node) = nodes.get(next).copied() {
            nodes.extend(
                node.in_place_subschemas()
                    .filter(|index| seen.insert(*index))
                    .map(|index| &self.nodes[index]),
            );
            next += 1;
        }
        nodes
    }
}

impl Node {
    /// Returns the subschemas that apply to the same value. Their properties and items count as evaluated.
    pub(super) fn in_place_subschemas(&self) -> impl Iterator<Item = NodeIndex> {
        let combined = self.all_of.iter().chain(&self.any_of).chain(&self.one_of);
        combined.chain(self.condition.iter().flatten()).chain(self.dependent_schemas.values()).copied()
    }

    /// Returns all subschemas that take part in validating a value or its contents.
    pub(super) fn children(&self) -> impl Iterator<Item = NodeIndex> {
        let single = [
            self.additional_items,
            self.unevaluated_items,
            self.contains.map(|(schema, _)| schema),
            self.additional_properties,
            self.unevaluated_properties,
            self.property_names,
            self.not,
        ];
        let inner =
            self.prefix_items.iter().chain(self.properties.values()).chain(self.pattern_properties.values());
        self.in_place_subschemas().chain(inner.copied()).chain(single.into_iter().flatten())
    }

    pub(super) fn item(&self, position: usize) -> Option<NodeIndex> {
        self.prefix_items.get(position).copied().or(self.additional_items)
    }
}

impl TypeSet {
    pub(super) const NONE: Self = Self(0);
    pub(super) const NULL: Self = Self(1);
    pub(super) const BOOLEAN: Self = Self(2);
    pub(super) const INTEGER: Self = Self(4);
    pub(super) const FRACTION: Self = Self(8);
    pub(super) const NUMBER: Self = Self(4 | 8);
    pub(super) const STRING: Self = Self(16);
    pub(super) const ARRAY: Self = Self(32);
    pub(super) const OBJECT: Self = Self(64);
    pub(super) const ALL: Self = Self(127);

    const NAMES: [(Self, &str); 7] = [
        (Self::NULL, "null"),
        (Self::BOOLEAN, "boolean"),
        (Self::INTEGER, "integer"),
        (Self::NUMBER, "number"),
        (Self::STRING, "string"),
        (Self::ARRAY, "array"),
        (Self::OBJECT, "object"),
    ];

    pub(super) fn by_name(name: &str) -> Option<Self> {
        Self::NAMES.iter().find(|(_, type_name)| *type_name == name).map(|(types, _)| *types)
    }

    pub(super) fn from_value(value: &Json) -> Self {
        match value {
            Json::Null => Self::NULL,
            Json::Bool(_) => Self::BOOLEAN,
            Json::Number(text) if Decimal::parse(text).is_some_and(|number| number.is_integer()) => {
                Self::INTEGER
            }
            Json::Number(_) => Self::FRACTION,
            Json::String(_) => Self::STRING,
            Json::Array(_) => Self::ARRAY,
            Json::Object(_) => Self::OBJECT,
        }
    }

    pub(super) fn intersection(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }

    pub(super) fn union(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    pub(super) fn complement(self) -> Self {
        Self(Self::ALL.0 & !self.0)
    }

    pub(super) fn intersects(self, other: Self) -> bool {
        self.intersection(other) != Self::NONE
    }

    pub(super) fn iter(self) -> impl Iterator<Item = Self> {
        (0..u8::BITS).map(|bit| Self(1 << bit)).filter(move |single| self.intersects(*single))
    }
}

impl Default for TypeSet {
    fn default() -> Self {
        Self::ALL
    }
}

impl fmt::Display for TypeSet {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let omitted = if self.intersects(Self::FRACTION) { Self::INTEGER } else { Self::NUMBER };
        let names: Vec<&str> = Self::NAMES
            .iter()
            .filter(|(types, _)| self.intersects(*types) && *types != omitted)
            .map(|(_, name)| *name)
            .collect();
        if names.is_empty() {
            formatter.write_str("nothing")
        } else {
            formatter.write_str(&names.join(" or "))
        }
    }
}

impl CountRange {
    pub(super) const ANY: Self = Self { min: 0, max: usize::MAX };

    pub(super) fn covers(self, other: Self) -> bool {
        self.min <= other.min && other.max <= self.max
    }
}

impl Default for CountRange {
    fn default() -> Self {
        Self::ANY
    }
}

impl fmt::Display for CountRange {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.max {
            usize::MAX => write!(formatter, "{} or more", self.min),
            max => write!(formatter, "{} to {max}", self.min),
        }
    }
}

impl Bound {
    pub(super) fn allows(&self, number: &Decimal) -> bool {
        number.cmp(&self.limit) == self.side || (*number == self.limit && !self.is_exclusive)
    }

    pub(super) fn covers(&self, other: &Self) -> bool {
        self.side == other.side
            && (self.allows(&other.limit) || (self.limit == other.limit && other.is_exclusive))
    }
}

impl fmt::Display for Bound {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let relation = match (self.side, self.is_exclusive) {
            (Ordering::Greater, true) => "more than",
            (Ordering::Greater, false) => "at least",
            (_, true) => "less than",
            (_, false) => "at most",
        };
        write!(formatter, "{relation} {}", self.limit)
    }
}

/// Returns a key that is identical for values that JSON Schema considers equal.
pub(super) fn value_key(value: &Json) -> String {
    value.clone().sorted().with_normalized_numbers().to_string()
}
