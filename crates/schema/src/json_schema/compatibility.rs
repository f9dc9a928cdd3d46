//! Checks that every value that is valid for the writer schema is also valid for the reader schema.
//!
//! Each constraint of the reader must be satisfied by the writer's node itself, by one part of its `allOf`,
//! or by every branch of its `anyOf` or `oneOf`. Anything that cannot be proved this way is reported as
//! incompatible.
//!
//! Like other registries, the check assumes that the branches of a `oneOf` do not overlap, that a missing
//! property gets its default, and that a property declared by any branch counts as evaluated. A dynamic
//! reference is treated as a reference to its static target.

use super::constraint::{Constraint, WriterValues};
use super::graph::{ANYTHING, CountRange, Graph, Node, NodeIndex, TypeSet};
use crate::comparison::{Comparison, Incompatibility, Policy, WalkResult};
use crate::error::TooComplex;
use crate::json::Decimal;
use std::collections::BTreeSet;

/// The maximum number of consecutive references to skip. The rest of a longer chain, or of a cycle, is
/// compared like any other node.
const ALIASES_MAX: usize = 8;

impl Graph {
    pub(super) fn check_can_read(
        &self,
        writer: &Self,
        policy: Policy,
    ) -> Result<Vec<Incompatibility>, TooComplex> {
        Comparison::run(self, writer, policy, |comparison| comparison.compare_schemas(self.root, writer.root))
    }
}

impl<'a> Comparison<'a, Graph> {
    pub(super) fn compare_schemas(&mut self, reader: NodeIndex, writer: NodeIndex) -> WalkResult {
        self.check_covers(reader, WriterValues { index: writer, types: TypeSet::ALL })
    }

    pub(super) fn check_covers(&mut self, reader: NodeIndex, written: WriterValues) -> WalkResult {
        let reader = self.resolve_aliases(self.reader, reader)?;
        let writer = self.resolve_aliases(self.writer, written.index)?;
        let written = written.with_node(writer).restricted_to(self.writer.nodes[writer].types);
        if reader == ANYTHING || written.types == TypeSet::NONE {
            return Ok(());
        }
        let key = (reader, writer << u8::BITS | usize::from(written.types.0));
        self.compare_pair(key, |this| this.compare_constraints(&this.reader.nodes[reader], written))
    }

    pub(super) fn is_covered(
        &mut self,
        reader: NodeIndex,
        written: WriterValues,
    ) -> Result<bool, TooComplex> {
        self.probe(|this| this.check_covers(reader, written))
    }

    pub(super) fn accepts(&mut self, reader: NodeIndex, writer: NodeIndex) -> Result<bool, TooComplex> {
        self.is_covered(reader, WriterValues { index: writer, types: TypeSet::ALL })
    }

    /// Returns whether the writer's node accepts every value that the reader's node accepts.
    pub(super) fn is_no_wider(&mut self, reader: NodeIndex, writer: NodeIndex) -> Result<bool, TooComplex> {
        self.with_strict_policy(|this| this.with_roles_swapped(|this| this.accepts(writer, reader)))
    }

    pub(super) fn resolve_aliases(
        &mut self,
        graph: &Graph,
        mut index: NodeIndex,
    ) -> Result<NodeIndex, TooComplex> {
        self.spend(1)?;
        for _ in 0..ALIASES_MAX {
            let [target] = graph.nodes[index].all_of[..] else { break };
            let constraint_count = graph.nodes[index].constraints().len();
            self.spend(1 + constraint_count / 8)?;
            if constraint_count > 0 {
                break;
            }
            index = target;
        }
        Ok(index)
    }

    pub(super) fn in_place_nodes(
        &mut self,
        graph: &'a Graph,
        node: &'a Node,
    ) -> Result<Vec<&'a Node>, TooComplex> {
        let nodes = graph.in_place_nodes(node);
        self.spend(nodes.iter().map(|node| 1 + node.in_place_subschemas().count()).sum())?;
        Ok(nodes)
    }

    fn compare_constraints(&mut self, reader: &'a Node, written: WriterValues) -> WalkResult {
        let writer = &self.writer.nodes[written.index];
        let constraints = reader.constraints();
        self.spend(constraints.len())?;
        for (constraint, types) in constraints {
            if !self.is_exempt(constraint, reader, writer)? {
                self.satisfy(constraint, reader, written.restricted_to(types), &mut Vec::new())?;
            }
        }
        for (position, part) in reader.all_of.iter().enumerate() {
            // Most parts keep their position, so try that first. Use the strict policy, because under the
            // lenient policy any part that lacks the changed properties would match.
            match writer.all_of.get(position) {
                Some(writer_part)
                    if self.with_strict_policy(|this| {
                        this.is_covered(*part, written.with_node(*writer_part))
                    })? => {}
                _ => self.check_covers(*part, written)?,
            }
        }
        Ok(())
    }

    /// Checks that the writer satisfies one constraint of the reader.
    ///
    /// `visited` holds the writer nodes on the path to this one. A node that includes itself cannot satisfy
    /// the constraint through that cycle.
    pub(super) fn satisfy(
        &mut self,
        constraint: Constraint<'a>,
        reader: &'a Node,
        written: WriterValues,
        visited: &mut Vec<NodeIndex>,
    ) -> WalkResult {
        self.spend(1 + visited.len() / 8)?;
        let writer = &self.writer.nodes[written.index];
        let written = written.restricted_to(writer.types);
        if written.types == TypeSet::NONE {
            return Ok(());
        }
        let is_combined = writer.all_of.len() + writer.any_of.len() + writer.one_of.len() > 0;
        if !is_combined || visited.contains(&written.index) {
            // Count this as an extra level, because the stack frames between two pairs are twice as large as
            // for Avro.
            return self.descend(|this| this.satisfy_directly(constraint, reader, written));
        }
        visited.push(written.index);
        self.descend(|this| this.satisfy_through_subschemas(constraint, reader, written, visited))?;
        visited.pop();
        Ok(())
    }

    /// Checks a constraint against the writer node's own keywords, ignoring its `allOf`, `anyOf` and `oneOf`.
    pub(super) fn satisfy_directly(
        &mut self,
        constraint: Constraint<'a>,
        reader: &'a Node,
        written: WriterValues,
    ) -> WalkResult {
        let writer = &self.writer.nodes[written.index];
        match constraint {
            Constraint::Types => self.report_narrower("TYPE_CHANGED", reader.types, written.types),
            Constraint::Values(values) => self.compare_values(values, writer),
            Constraint::Bound(bound) if writer.bounds.iter().any(|other| bound.covers(other)) => Ok(()),
            Constraint::Bound(bound) => self.report_narrower("BOUND_NARROWED", bound, "other numbers"),
            Constraint::MultipleOf(divisor) => self.compare_multiple_of(divisor, writer, written.types),
            Constraint::Length => self.compare_counts("LENGTH_NARROWED", reader.length, writer.length),
            Constraint::Pattern(pattern) => self.compare_pattern(pattern, writer),
            Constraint::ItemCount => {
                self.compare_counts("ITEM_COUNT_NARROWED", reader.item_count, writer.item_count)
            }
            Constraint::UniqueItems if writer.has_unique_items => Ok(()),
            Constraint::UniqueItems => {
                self.report_narrower("UNIQUE_ITEMS_ADDED", "only unique items", "duplicates")
            }
            Constraint::Items => self.compare_items(reader, writer),
            Constraint::UnevaluatedItems(schema) => self.compare_unevaluated_items(schema, reader, writer),
            Constraint::Contains(schema) => self.compare_contains(schema, reader, writer),
            Constraint::PropertyCount => {
                self.compare_counts("PROPERTY_COUNT_NARROWED", reader.property_count, writer.property_count)
            }
            Constraint::Property(name, schema) => {
                self.within(name, |this| this.compare_property(name, schema, writer))
            }
            Constraint::PatternProperty(pattern, schema) => {
                self.within(pattern, |this| this.compare_pattern_property(pattern, schema, writer))
            }
            Constraint::OtherProperties(schema) => self.compare_other_properties(schema, reader, writer),
            Constraint::PropertyNames(schema) => self.compare_property_names(schema, writer),
            Constraint::Required(name) => self.compare_required(name, writer),
            Constraint::DependentRequired(name, others) => {
                self.compare_dependent_required(name, others, writer)
            }
            Constraint::DependentSchema(name, schema) => self.compare_dependent_schema(name, schema, writer),
            Constraint::AnyOf => self.compare_with_any_branch(&reader.any_of, written),
            Constraint::OneOf => self.compare_with_any_branch(&reader.one_of, written),
            Constraint::Not(excluded) => self.compare_not(excluded, written),
            Constraint::Condition(condition) => self.compare_condition(condition, written),
        }
    }

    pub(super) fn compare_counts(
        &mut self,
        rule: &'static str,
        reader: CountRange,
        writer: CountRange,
    ) -> WalkResult {
        if reader.covers(writer) { Ok(()) } else { self.report_narrower(rule, reader, writer) }
    }

    pub(super) fn report_narrower(
        &mut self,
        rule: &'static str,
        read: impl std::fmt::Display,
        written: impl std::fmt::Display,
    ) -> WalkResult {
        self.report(rule, format_args!("the reader accepts {read}, but the writer may write {written}"));
        Ok(())
    }

    fn compare_values(&mut self, values: &BTreeSet<String>, writer: &Node) -> WalkResult {
        let Some(written) = &writer.values else {
            return self.report_narrower("ENUM_NARROWED", "only the listed values", "other values");
        };
        for value in written {
            self.spend_on(value)?;
            if !values.contains(value) {
                return self.report_narrower("ENUM_NARROWED", "only the listed values", value);
            }
        }
        Ok(())
    }

    fn compare_multiple_of(&mut self, divisor: &Decimal, writer: &Node, types: TypeSet) -> WalkResult {
        let implied_divisor = (types == TypeSet::INTEGER).then(Decimal::one);
        if writer.multiple_of.iter().chain(&implied_divisor).any(|written| written.is_multiple_of(divisor)) {
            return Ok(());
        }
        self.report_narrower("MULTIPLE_OF_CHANGED", format_args!("multiples of {divisor}"), "other numbers")
    }

    fn compare_pattern(&mut self, pattern: &str, writer: &Node) -> WalkResult {
        self.spend_on(pattern)?;
        if writer.pattern.as_deref() == Some(pattern) {
            return Ok(());
        }
        self.report_narrower(
            "PATTERN_CHANGED",
            format_args!("only strings that match `{pattern:.200}`"),
            "other strings",
        )
    }
}
