//! Checks that every value that is valid for the writer schema is also valid for the reader schema.
//!
//! Each constraint of the reader must be satisfied by the writer's node itself, by one part of its `allOf`,
//! or by every branch of its `anyOf` or `oneOf`. Anything that cannot be proved this way is reported as
//! incompatible.
//!
//! Like other registries, the check assumes that the branches of a `oneOf` do not overlap, that a missing
//! property gets its default, and that a property declared by any branch counts as evaluated. A dynamic
//! reference is treated as a reference to its static target.

use super::demand::{Demand, Written};
use super::graph::{ANYTHING, Counts, Graph, Node, NodeIndex, Types};
use crate::comparison::{Comparison, Incompatibility, Policy, Walked};
use crate::error::TooComplex;
use crate::json::Decimal;
use std::collections::BTreeSet;

/// The maximum number of consecutive references to skip. The rest of a longer chain, or of a cycle, is
/// compared like any other node.
const ALIASES_MAX: usize = 8;

impl Graph {
    pub(super) fn reads(&self, writer: &Self, policy: Policy) -> Result<Vec<Incompatibility>, TooComplex> {
        Comparison::run(self, writer, policy, |comparison| comparison.schemas(self.root, writer.root))
    }
}

impl<'a> Comparison<'a, Graph> {
    pub(super) fn schemas(&mut self, reader: NodeIndex, writer: NodeIndex) -> Walked {
        self.covers(reader, Written { index: writer, types: Types::ALL })
    }

    pub(super) fn covers(&mut self, reader: NodeIndex, written: Written) -> Walked {
        let reader = self.behind_aliases(self.reader, reader)?;
        let writer = self.behind_aliases(self.writer, written.index)?;
        let written = written.at(writer).only(self.writer.nodes[writer].types);
        if reader == ANYTHING || written.types == Types::NONE {
            return Ok(());
        }
        let key = (reader, writer << u8::BITS | usize::from(written.types.0));
        self.pair(key, |this| this.compare(&this.reader.nodes[reader], written))
    }

    pub(super) fn is_covered(&mut self, reader: NodeIndex, written: Written) -> Result<bool, TooComplex> {
        self.holds(|this| this.covers(reader, written))
    }

    pub(super) fn accepts(&mut self, reader: NodeIndex, writer: NodeIndex) -> Result<bool, TooComplex> {
        self.is_covered(reader, Written { index: writer, types: Types::ALL })
    }

    /// Returns whether the writer's node accepts every value that the reader's node accepts.
    pub(super) fn is_no_wider(&mut self, reader: NodeIndex, writer: NodeIndex) -> Result<bool, TooComplex> {
        self.strictly(|this| this.swapped(|this| this.accepts(writer, reader)))
    }

    pub(super) fn behind_aliases(
        &mut self,
        graph: &Graph,
        mut index: NodeIndex,
    ) -> Result<NodeIndex, TooComplex> {
        self.spend(1)?;
        for _ in 0..ALIASES_MAX {
            let [target] = graph.nodes[index].all_of[..] else { break };
            let demand_count = graph.nodes[index].demands().len();
            self.spend(1 + demand_count / 8)?;
            if demand_count > 0 {
                break;
            }
            index = target;
        }
        Ok(index)
    }

    pub(super) fn in_place(&mut self, graph: &'a Graph, node: &'a Node) -> Result<Vec<&'a Node>, TooComplex> {
        let nodes = graph.in_place(node);
        self.spend(nodes.iter().map(|node| 1 + node.applied().count()).sum())?;
        Ok(nodes)
    }

    fn compare(&mut self, reader: &'a Node, written: Written) -> Walked {
        let writer = &self.writer.nodes[written.index];
        let demands = reader.demands();
        self.spend(demands.len())?;
        for (demand, types) in demands {
            if !self.is_excused(demand, reader, writer)? {
                self.meet(demand, reader, written.only(types), &mut Vec::new())?;
            }
        }
        for (position, part) in reader.all_of.iter().enumerate() {
            // Most parts keep their position, so try that first. Use the strict policy, because under the
            // lenient policy any part that lacks the changed properties would match.
            match writer.all_of.get(position) {
                Some(same) if self.strictly(|this| this.is_covered(*part, written.at(*same)))? => {}
                _ => self.covers(*part, written)?,
            }
        }
        Ok(())
    }

    /// Checks that the writer satisfies one constraint of the reader.
    ///
    /// `visited` holds the writer nodes on the path to this one. A node that includes itself cannot satisfy
    /// the constraint through that cycle.
    pub(super) fn meet(
        &mut self,
        demand: Demand<'a>,
        reader: &'a Node,
        written: Written,
        trail: &mut Vec<NodeIndex>,
    ) -> Walked {
        self.spend(1 + trail.len() / 8)?;
        let writer = &self.writer.nodes[written.index];
        let written = written.only(writer.types);
        if written.types == Types::NONE {
            return Ok(());
        }
        let is_combined = writer.all_of.len() + writer.any_of.len() + writer.one_of.len() > 0;
        if !is_combined || trail.contains(&written.index) {
            // Count this as an extra level, because the stack frames between two pairs are twice as large as
            // for Avro.
            return self.deeper(|this| this.meet_directly(demand, reader, written));
        }
        trail.push(written.index);
        self.deeper(|this| this.meet_in_combination(demand, reader, written, trail))?;
        trail.pop();
        Ok(())
    }

    /// Checks a constraint against the writer node's own keywords, ignoring its `allOf`, `anyOf` and `oneOf`.
    pub(super) fn meet_directly(&mut self, demand: Demand<'a>, reader: &'a Node, written: Written) -> Walked {
        let writer = &self.writer.nodes[written.index];
        match demand {
            Demand::Types => self.narrower("TYPE_CHANGED", reader.types, written.types),
            Demand::Values(values) => self.compare_values(values, writer),
            Demand::Bound(bound) if writer.bounds.iter().any(|other| bound.covers(other)) => Ok(()),
            Demand::Bound(bound) => self.narrower("BOUND_NARROWED", bound, "other numbers"),
            Demand::MultipleOf(divisor) => self.multiples(divisor, writer, written.types),
            Demand::Length => self.counts("LENGTH_NARROWED", reader.length, writer.length),
            Demand::Pattern(pattern) => self.compare_pattern(pattern, writer),
            Demand::ItemCount => self.counts("ITEM_COUNT_NARROWED", reader.item_count, writer.item_count),
            Demand::UniqueItems if writer.has_unique_items => Ok(()),
            Demand::UniqueItems => self.narrower("UNIQUE_ITEMS_ADDED", "only unique items", "duplicates"),
            Demand::Items => self.items(reader, writer),
            Demand::UnevaluatedItems(schema) => self.unevaluated_items(schema, reader, writer),
            Demand::Contains(schema) => self.contains(schema, reader, writer),
            Demand::PropertyCount => {
                self.counts("PROPERTY_COUNT_NARROWED", reader.property_count, writer.property_count)
            }
            Demand::Property(name, schema) => self.below(name, |this| this.property(name, schema, writer)),
            Demand::PatternProperty(pattern, schema) => {
                self.below(pattern, |this| this.pattern_property(pattern, schema, writer))
            }
            Demand::OtherProperties(schema) => self.other_properties(schema, reader, writer),
            Demand::PropertyNames(schema) => self.property_names(schema, writer),
            Demand::Required(name) => self.required(name, writer),
            Demand::DependentRequired(name, others) => self.dependent_required(name, others, writer),
            Demand::DependentSchema(name, schema) => self.dependent_schema(name, schema, writer),
            Demand::AnyOf => self.any_branch(&reader.any_of, written),
            Demand::OneOf => self.any_branch(&reader.one_of, written),
            Demand::Not(excluded) => self.not(excluded, written),
            Demand::Condition(condition) => self.condition(condition, written),
        }
    }

    pub(super) fn counts(&mut self, rule: &'static str, reader: Counts, writer: Counts) -> Walked {
        if reader.covers(writer) { Ok(()) } else { self.narrower(rule, reader, writer) }
    }

    pub(super) fn narrower(
        &mut self,
        rule: &'static str,
        read: impl std::fmt::Display,
        written: impl std::fmt::Display,
    ) -> Walked {
        self.report(rule, format_args!("the reader accepts {read}, but the writer may write {written}"));
        Ok(())
    }

    fn compare_values(&mut self, values: &BTreeSet<String>, writer: &Node) -> Walked {
        let Some(written) = &writer.values else {
            return self.narrower("ENUM_NARROWED", "only the listed values", "other values");
        };
        for value in written {
            self.spend_on(value)?;
            if !values.contains(value) {
                return self.narrower("ENUM_NARROWED", "only the listed values", value);
            }
        }
        Ok(())
    }

    fn multiples(&mut self, divisor: &Decimal, writer: &Node, types: Types) -> Walked {
        let of_integers = (types == Types::INTEGER).then(Decimal::one);
        if writer.multiple_of.iter().chain(&of_integers).any(|written| written.is_multiple_of(divisor)) {
            return Ok(());
        }
        self.narrower("MULTIPLE_OF_CHANGED", format_args!("multiples of {divisor}"), "other numbers")
    }

    fn compare_pattern(&mut self, pattern: &str, writer: &Node) -> Walked {
        self.spend_on(pattern)?;
        if writer.pattern.as_deref() == Some(pattern) {
            return Ok(());
        }
        self.narrower(
            "PATTERN_CHANGED",
            format_args!("only strings that match `{pattern:.200}`"),
            "other strings",
        )
    }
}
