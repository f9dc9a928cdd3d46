//! Parses the keywords of one subschema into a node, according to its draft. References are resolved in
//! `compile`.
//!
//! A keyword with an invalid value is recorded as an error and skipped. The caller decides whether the error
//! is fatal.

use super::graph::{ANYTHING, Bound, CountRange, Node, NodeIndex, TypeSet, value_key};
use super::patterns::syntax_error;
use crate::error::InputError;
use crate::json::{Decimal, Json, Object};
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

/// The maximum length of a number in a keyword. It is enough to write out the largest double, and it is
/// limited because bounds are compared many times.
const NUMBER_BYTES_MAX: usize = 400;

#[derive(Clone, Copy, PartialEq, PartialOrd)]
pub(super) enum Draft {
    V4,
    V6,
    V7,
    V2019,
    V2020,
}

impl Draft {
    /// Returns the draft whose meta-schema has this URI.
    pub(super) fn from_uri(uri: &str) -> Option<Self> {
        match uri.split_once("://json-schema.org/")?.1.trim_end_matches('#') {
            "draft-04/schema" => Some(Self::V4),
            "draft-06/schema" => Some(Self::V6),
            "draft-07/schema" => Some(Self::V7),
            "draft/2019-09/schema" => Some(Self::V2019),
            "draft/2020-12/schema" => Some(Self::V2020),
            _ => None,
        }
    }

    pub(super) fn supports(self, keyword: &str) -> bool {
        match keyword {
            "const" | "contains" | "propertyNames" => self >= Self::V6,
            "if" | "then" | "else" => self >= Self::V7,
            "dependentRequired" | "dependentSchemas" | "minContains" | "maxContains" => self >= Self::V2019,
            "unevaluatedItems" | "unevaluatedProperties" => self >= Self::V2019,
            "$recursiveRef" | "$recursiveAnchor" => self == Self::V2019,
            "prefixItems" | "$dynamicRef" | "$dynamicAnchor" => self == Self::V2020,
            _ => true,
        }
    }
}

pub(super) struct KeywordParser<'a, 'b> {
    pub(super) object: &'a Object,
    pub(super) draft: Draft,
    /// Returns the node for the subschema at a path, or `None` if the value is not a schema.
    pub(super) subschema: &'b mut dyn FnMut(&'a Json, String) -> Option<NodeIndex>,
    /// The first error that was found.
    pub(super) error: Option<InputError>,
}

impl<'a> KeywordParser<'a, '_> {
    pub(super) fn node(&mut self) -> Node {
        // Visit the definitions so that their IDs and anchors are registered.
        self.schema_map("definitions");
        self.schema_map("$defs");
        let mut node = Node { has_default: self.object.get("default").is_some(), ..Node::default() };
        let has_reference = self.read("$ref", "a string", Json::as_str).is_some();
        if !has_reference || self.draft >= Draft::V2019 {
            self.types_and_values(&mut node);
            self.numbers(&mut node);
            node.length = self.counts("minLength", "maxLength", 0);
            node.pattern = self.read("pattern", "a string", Json::as_str).map(str::to_owned);
            self.arrays(&mut node);
            self.objects(&mut node);
            self.combinations(&mut node);
            self.check_patterns(&node);
        }
        node
    }

    fn check_patterns(&mut self, node: &Node) {
        let property_patterns = node.pattern_properties.keys().map(|pattern| ("patternProperties", pattern));
        for (keyword, pattern) in
            node.pattern.iter().map(|pattern| ("pattern", pattern)).chain(property_patterns)
        {
            if let Some(problem) = syntax_error(pattern) {
                let reason = format_args!("`{pattern:.200}` is not a valid regular expression: {problem}");
                self.error.get_or_insert_with(|| InputError::new(reason).within(keyword));
            }
        }
    }

    fn types_and_values(&mut self, node: &mut Node) {
        let types = self.read("type", "a JSON type name or an array of them", |value| {
            let names = value.as_array().unwrap_or(std::slice::from_ref(value));
            names
                .iter()
                .try_fold(TypeSet::NONE, |types, name| Some(types.union(TypeSet::by_name(name.as_str()?)?)))
        });
        node.types = types.unwrap_or_default();
        let lists =
            [self.read("enum", "an array", Json::as_array), self.get("const").map(std::slice::from_ref)];
        for values in lists.into_iter().flatten() {
            let of_allowed_type =
                values.iter().filter(|value| node.types.intersects(TypeSet::from_value(value)));
            let keys = of_allowed_type
                .map(value_key)
                .filter(|key| node.values.as_ref().is_none_or(|earlier| earlier.contains(key)));
            node.values = Some(keys.collect());
            node.types = node
                .types
                .intersection(values.iter().map(TypeSet::from_value).fold(TypeSet::NONE, TypeSet::union));
        }
    }

    fn numbers(&mut self, node: &mut Node) {
        node.multiple_of = self.read("multipleOf", "a number greater than 0", |value| {
            number(value).filter(Decimal::is_valid_divisor)
        });
        for (side, inclusive, exclusive) in [
            (Ordering::Greater, "minimum", "exclusiveMinimum"),
            (Ordering::Less, "maximum", "exclusiveMaximum"),
        ] {
            // Draft 4 uses a boolean here, and so do some schemas that do not declare a draft.
            let keywords = match self.get(exclusive).and_then(as_bool) {
                Some(is_exclusive) => vec![(inclusive, is_exclusive)],
                None => vec![(inclusive, false), (exclusive, true)],
            };
            for (keyword, is_exclusive) in keywords {
                node.bounds.extend(self.read(keyword, "a number", number).map(|limit| Bound {
                    limit,
                    side,
                    is_exclusive,
                }));
            }
        }
    }

    fn arrays(&mut self, node: &mut Node) {
        node.item_count = self.counts("minItems", "maxItems", 0);
        node.has_unique_items = self.read("uniqueItems", "true or false", as_bool).unwrap_or(false);
        let (prefix_keyword, additional_keyword) = match self.get("items") {
            Some(Json::Array(_)) => ("items", "additionalItems"),
            _ => ("prefixItems", "items"),
        };
        node.prefix_items = self.schema_list(prefix_keyword);
        node.additional_items = self.schema(additional_keyword);
        node.unevaluated_items = self.schema("unevaluatedItems").filter(|_| node.additional_items.is_none());
        node.contains =
            self.schema("contains").map(|schema| (schema, self.counts("minContains", "maxContains", 1)));
    }

    fn objects(&mut self, node: &mut Node) {
        node.property_count = self.counts("minProperties", "maxProperties", 0);
        node.properties = self.schema_map("properties");
        node.pattern_properties = self.schema_map("patternProperties");
        node.additional_properties = self.schema("additionalProperties");
        node.unevaluated_properties =
            self.schema("unevaluatedProperties").filter(|_| node.additional_properties.is_none());
        node.property_names = self.schema("propertyNames");
        node.required = self.read("required", "an array of strings", names).unwrap_or_default();
        for keyword in ["dependencies", "dependentRequired", "dependentSchemas"] {
            for (name, value) in self.members(keyword) {
                match names(value) {
                    Some(names) => node.dependent_required.entry(name.to_owned()).or_default().extend(names),
                    None => {
                        let schema = self.child(value, format!("{keyword}/{name}"));
                        node.dependent_schemas.insert(name.to_owned(), schema);
                    }
                }
            }
        }
    }

    fn combinations(&mut self, node: &mut Node) {
        node.all_of = self.schema_list("allOf");
        for (keyword, branches) in [("anyOf", &mut node.any_of), ("oneOf", &mut node.one_of)] {
            *branches = self.schema_list(keyword);
            if branches.len() == 1 {
                node.all_of.append(branches);
            } else if self.get(keyword).and_then(Json::as_array) == Some(&[]) {
                node.types = TypeSet::NONE;
            }
        }
        node.not = self.schema("not");
        let then = self.schema("then").unwrap_or(ANYTHING);
        let otherwise = self.schema("else").unwrap_or(ANYTHING);
        node.condition = self.schema("if").map(|condition| [condition, then, otherwise]);
    }

    fn counts(&mut self, min_keyword: &str, max_keyword: &str, min_default: usize) -> CountRange {
        let [min, max] = [min_keyword, max_keyword].map(|keyword| {
            self.read(keyword, "a non-negative integer", |value| {
                let count =
                    number(value).filter(|count| count.is_integer() && *count >= Decimal::default())?;
                Some(count.as_integer().and_then(|count| count.try_into().ok()).unwrap_or(usize::MAX))
            })
        });
        CountRange { min: min.unwrap_or(min_default), max: max.unwrap_or(usize::MAX) }
    }

    fn schema(&mut self, keyword: &str) -> Option<NodeIndex> {
        self.get(keyword).map(|value| self.child(value, keyword.to_owned()))
    }

    fn schema_list(&mut self, keyword: &str) -> Vec<NodeIndex> {
        let values = self.read(keyword, "an array", Json::as_array).unwrap_or_default();
        values
            .iter()
            .enumerate()
            .map(|(position, value)| self.child(value, format!("{keyword}/{position}")))
            .collect()
    }

    fn schema_map(&mut self, keyword: &str) -> BTreeMap<String, NodeIndex> {
        self.members(keyword)
            .map(|(name, value)| (name.to_owned(), self.child(value, format!("{keyword}/{name}"))))
            .collect()
    }

    fn members(&mut self, keyword: &str) -> impl Iterator<Item = (&'a str, &'a Json)> + use<'a> {
        self.read(keyword, "an object", Json::as_object).into_iter().flat_map(Object::iter)
    }

    fn child(&mut self, value: &'a Json, path: String) -> NodeIndex {
        (self.subschema)(value, path.clone()).unwrap_or_else(|| {
            self.record_error(&path, "a schema", value);
            ANYTHING
        })
    }

    fn read<T>(
        &mut self,
        keyword: &str,
        expected: &str,
        read: impl FnOnce(&'a Json) -> Option<T>,
    ) -> Option<T> {
        let value = self.get(keyword)?;
        let outcome = read(value);
        if outcome.is_none() {
            self.record_error(keyword, expected, value);
        }
        outcome
    }

    fn get(&self, keyword: &str) -> Option<&'a Json> {
        if self.draft.supports(keyword) { self.object.get(keyword) } else { None }
    }

    fn record_error(&mut self, path: &str, expected: &str, found: &Json) {
        self.error.get_or_insert_with(|| {
            InputError::new(format_args!("expected {expected}, found {}", found.summary())).within(path)
        });
    }
}

fn as_bool(value: &Json) -> Option<bool> {
    if let Json::Bool(flag) = value { Some(*flag) } else { None }
}

fn number(value: &Json) -> Option<Decimal> {
    match value {
        Json::Number(text) if text.len() <= NUMBER_BYTES_MAX => Decimal::parse(text),
        _ => None,
    }
}

fn names(value: &Json) -> Option<BTreeSet<String>> {
    value.as_array()?.iter().map(|name| name.as_str().map(str::to_owned)).collect()
}
