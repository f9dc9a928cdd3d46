//! Describes the properties of a JSON Schema as an [`Outline`].
//!
//! All subschemas that may apply to a value are combined, whether they are alternatives or not. The result is a guide,
//! and a valid record may still have other properties or types.

use super::graph::{Graph, NodeIndex, TypeSet};
use crate::outline::{OUTLINE_DEPTH_MAX, OUTLINE_STEPS_MAX, Outline, OutlineField};
use std::collections::{BTreeMap, BTreeSet};

type Declarations = BTreeSet<NodeIndex>;

struct Walk<'a> {
    graph: &'a Graph,
    enclosing: Vec<Declarations>,
    steps: usize,
}

impl Graph {
    pub(super) fn outline(&self) -> Outline {
        Walk { graph: self, enclosing: Vec::new(), steps: 0 }.value([self.root].into())
    }
}

impl Walk<'_> {
    fn value(&mut self, declarations: Declarations) -> Outline {
        let graph = self.graph;
        let mut types = TypeSet::NONE;
        let mut properties: BTreeMap<&String, Declarations> = BTreeMap::new();
        let mut items = Declarations::new();
        let mut other_properties = Declarations::new();
        for node in declarations.iter().flat_map(|index| graph.in_place_nodes(&graph.nodes[*index])) {
            self.steps += 1 + node.properties.len();
            if self.steps > OUTLINE_STEPS_MAX {
                return Outline::Unknown;
            }
            if node.types != TypeSet::ALL {
                types = types.union(node.types);
            } else if node.values.iter().flatten().any(|value| value.starts_with('"')) {
                types = types.union(TypeSet::STRING);
            }
            items.extend(node.prefix_items.iter().chain(&node.additional_items));
            other_properties.extend(node.pattern_properties.values().chain(&node.additional_properties));
            for (name, index) in &node.properties {
                properties.entry(name).or_default().insert(*index);
            }
        }

        match types.intersection(TypeSet::NULL.complement()) {
            TypeSet::NONE | TypeSet::OBJECT if !properties.is_empty() => {
                self.record(declarations, properties)
            }
            TypeSet::OBJECT => self.collection(declarations, other_properties, Outline::Map),
            TypeSet::ARRAY => self.collection(declarations, items, Outline::List),
            TypeSet::BOOLEAN => Outline::Boolean,
            TypeSet::INTEGER => Outline::Int64,
            TypeSet::NUMBER => Outline::Number,
            TypeSet::STRING => Outline::String,
            _ => Outline::Unknown,
        }
    }

    fn collection(
        &mut self,
        declarations: Declarations,
        members: Declarations,
        of: fn(Box<Outline>) -> Outline,
    ) -> Outline {
        if self.enclosing.contains(&declarations) || self.enclosing.len() == OUTLINE_DEPTH_MAX {
            return Outline::Collection;
        }

        self.enclosing.push(declarations);
        let member = self.value(members);
        self.enclosing.pop();
        if member == Outline::Unknown { Outline::Collection } else { of(Box::new(member)) }
    }

    fn record(&mut self, declarations: Declarations, properties: BTreeMap<&String, Declarations>) -> Outline {
        if self.enclosing.contains(&declarations) || self.enclosing.len() == OUTLINE_DEPTH_MAX {
            return Outline::Collection;
        }

        self.enclosing.push(declarations);
        let fields = properties.into_iter().map(|(name, declarations)| OutlineField {
            name: name.clone(),
            json_name: name.clone(),
            outline: if self.steps > OUTLINE_STEPS_MAX { Outline::Unknown } else { self.value(declarations) },
        });
        let outline = Outline::Record(fields.collect());
        self.enclosing.pop();
        outline
    }
}
