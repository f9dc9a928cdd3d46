//! Splits a reader node into individual constraints. The writer may satisfy each of them in a different
//! subschema.

use super::graph::{ANYTHING, Bound, Counts, Node, NodeIndex, Types};
use crate::json::Decimal;
use std::collections::BTreeSet;

#[derive(Clone, Copy)]
pub(super) enum Demand<'a> {
    Types,
    Values(&'a BTreeSet<String>),
    Bound(&'a Bound),
    MultipleOf(&'a Decimal),
    Length,
    Pattern(&'a str),
    ItemCount,
    UniqueItems,
    Items,
    UnevaluatedItems(NodeIndex),
    Contains(NodeIndex),
    PropertyCount,
    Property(&'a str, NodeIndex),
    PatternProperty(&'a str, NodeIndex),
    /// `additionalProperties` or `unevaluatedProperties`.
    OtherProperties(NodeIndex),
    PropertyNames(NodeIndex),
    Required(&'a str),
    DependentRequired(&'a str, &'a BTreeSet<String>),
    DependentSchema(&'a str, NodeIndex),
    AnyOf,
    OneOf,
    Not(NodeIndex),
    Condition(&'a [NodeIndex; 3]),
}

/// The values of a writer node whose type is in `types`.
#[derive(Clone, Copy)]
pub(super) struct Written {
    pub(super) index: NodeIndex,
    pub(super) types: Types,
}

impl Written {
    pub(super) fn at(self, index: NodeIndex) -> Self {
        Self { index, ..self }
    }

    pub(super) fn only(self, types: Types) -> Self {
        Self { types: self.types.and(types), ..self }
    }
}

impl Node {
    /// Returns every constraint except `all_of`, each with the types of the values that can violate it.
    pub(super) fn demands(&self) -> Vec<(Demand<'_>, Types)> {
        let mut all = Vec::new();
        let mut add = |types, demand: Option<_>| all.extend(demand.map(|demand| (demand, types)));
        add(self.types.others(), (self.types != Types::ALL).then_some(Demand::Types));
        add(self.types.and(Types::NULL.others()), self.values.as_ref().map(Demand::Values));
        self.bounds.iter().for_each(|bound| add(Types::NUMBER, Some(Demand::Bound(bound))));
        add(Types::NUMBER, self.multiple_of.as_ref().map(Demand::MultipleOf));
        add(Types::STRING, (self.length != Counts::ANY).then_some(Demand::Length));
        add(Types::STRING, self.pattern.as_deref().map(Demand::Pattern));
        add(Types::ARRAY, (self.item_count != Counts::ANY).then_some(Demand::ItemCount));
        add(Types::ARRAY, self.has_unique_items.then_some(Demand::UniqueItems));
        add(Types::ARRAY, self.item(0).map(|_| Demand::Items));
        add(
            Types::ARRAY,
            self.unevaluated_items.filter(|schema| *schema != ANYTHING).map(Demand::UnevaluatedItems),
        );
        add(Types::ARRAY, self.contains.map(|contains| Demand::Contains(contains.0)));
        add(Types::OBJECT, (self.property_count != Counts::ANY).then_some(Demand::PropertyCount));
        add(
            Types::OBJECT,
            self.additional_properties.or(self.unevaluated_properties).map(Demand::OtherProperties),
        );
        add(Types::OBJECT, self.property_names.map(Demand::PropertyNames));
        add(Types::ALL, self.any_of.first().map(|_| Demand::AnyOf));
        add(Types::ALL, self.one_of.first().map(|_| Demand::OneOf));
        add(Types::ALL, self.not.map(Demand::Not));
        add(Types::ALL, self.condition.as_ref().map(Demand::Condition));
        let by_name = (self.properties.iter().map(|(name, schema)| Demand::Property(name, *schema)))
            .chain(
                self.pattern_properties
                    .iter()
                    .map(|(pattern, schema)| Demand::PatternProperty(pattern, *schema)),
            )
            .chain(self.required.iter().map(|name| Demand::Required(name)))
            .chain(
                self.dependent_required.iter().map(|(name, others)| Demand::DependentRequired(name, others)),
            )
            .chain(
                self.dependent_schemas.iter().map(|(name, schema)| Demand::DependentSchema(name, *schema)),
            );
        all.extend(by_name.map(|demand| (demand, Types::OBJECT)));
        all
    }
}
