//! Compatibility checks for the keywords that combine schemas: `allOf`, `anyOf`, `oneOf`, `not` and `if`.

use klamm_util::sort::SharedSort;

use super::constraint::{Constraint, WriterValues};
use super::graph::{Graph, Node, NodeIndex, TypeSet};
use crate::comparison::{Comparison, Policy, WalkResult};
use crate::error::TooComplex;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Beyond this many pairs of branches, the search for a single reader branch that accepts all of the writer's
/// is skipped. It would use up the budget and hide which branch is missing.
const DIRECT_PAIRS_MAX: usize = 10_000;

/// A way in which the writer may satisfy a constraint: through its branches, its own keywords, or one part of
/// its `allOf`.
#[derive(Clone, Copy)]
enum Strategy {
    AnyOf,
    OneOf,
    OwnKeywords,
    AllOfPart(NodeIndex),
}

/// Property names, each with its constant value if it has one.
type Signature<'a> = Vec<(&'a str, Option<&'a String>)>;

impl<'a> Comparison<'a, Graph> {
    pub(super) fn satisfy_through_subschemas(
        &mut self,
        constraint: Constraint<'a>,
        reader: &'a Node,
        written: WriterValues,
        visited: &mut Vec<NodeIndex>,
    ) -> WalkResult {
        let writer = &self.writer.nodes[written.index];
        let mut strategies = self.strategies(constraint, writer)?;
        let pair_count = match constraint {
            Constraint::AnyOf => reader.any_of.len(),
            Constraint::OneOf => reader.one_of.len(),
            _ => 0,
        } * (writer.any_of.len() + writer.one_of.len());
        if pair_count > DIRECT_PAIRS_MAX {
            strategies.retain(|strategy| !matches!(strategy, Strategy::OwnKeywords));
        }

        let is_branch_constraint =
            self.policy == Policy::Lenient && matches!(constraint, Constraint::AnyOf | Constraint::OneOf);
        // Under the lenient policy, a subschema matches any branch whose properties it does not mention.
        // Therefore only the most likely strategy is tried leniently.
        let (under_current_policy, under_strict_policy) = if is_branch_constraint {
            (&strategies[..1], &strategies[..])
        } else {
            (&strategies[..], &[][..])
        };

        for (position, strategy) in under_current_policy.iter().chain(under_strict_policy).enumerate() {
            let mut attempt = |this: &mut Self| {
                this.probe(|this| this.try_strategy(*strategy, constraint, reader, written, visited))
            };
            let is_satisfied = if position < under_current_policy.len() {
                attempt(self)?
            } else {
                self.with_strict_policy(attempt)?
            };
            if is_satisfied {
                return Ok(());
            }
        }

        self.explain_failure(|this| this.try_strategy(strategies[0], constraint, reader, written, visited))
    }

    /// Returns the strategies, most likely first. If all of them fail, the failure of the first one is
    /// reported.
    fn strategies(&mut self, constraint: Constraint<'_>, writer: &Node) -> Result<Vec<Strategy>, TooComplex> {
        let is_branch_constraint = matches!(constraint, Constraint::AnyOf | Constraint::OneOf);
        let mentions_constraint = |node: &Node| match constraint {
            Constraint::Property(name, _) => node.properties.contains_key(name),
            Constraint::OtherProperties(_) => {
                node.additional_properties.or(node.unevaluated_properties).is_some()
            }
            Constraint::Items => node.item(0).is_some(),
            Constraint::AnyOf => !node.any_of.is_empty(),
            Constraint::OneOf => !node.one_of.is_empty(),
            _ => false,
        };

        let best_rank = 0;
        let second_rank = 1;
        let middle_rank = 2;
        let worst_rank = 3;
        let mut ranked = Vec::new();
        ranked.extend(writer.any_of.first().map(|_| {
            (if matches!(constraint, Constraint::AnyOf) { best_rank } else { middle_rank }, Strategy::AnyOf)
        }));
        ranked.extend(writer.one_of.first().map(|_| {
            (if matches!(constraint, Constraint::OneOf) { best_rank } else { middle_rank }, Strategy::OneOf)
        }));

        for part in &writer.all_of {
            let target = self.resolve_aliases(self.writer, *part)?;
            ranked.push((
                if mentions_constraint(&self.writer.nodes[target]) { second_rank } else { worst_rank },
                Strategy::AllOfPart(target),
            ));
        }

        let own_rank = if is_branch_constraint {
            middle_rank
        } else if mentions_constraint(writer) {
            best_rank
        } else {
            worst_rank
        };
        ranked.push((own_rank, Strategy::OwnKeywords));

        ranked.shared_sort_by_key(|(rank, _)| *rank);
        Ok(ranked.into_iter().map(|(_, strategy)| strategy).collect())
    }

    fn try_strategy(
        &mut self,
        strategy: Strategy,
        constraint: Constraint<'a>,
        reader: &'a Node,
        written: WriterValues,
        visited: &mut Vec<NodeIndex>,
    ) -> WalkResult {
        let writer = &self.writer.nodes[written.index];
        let branches = match strategy {
            Strategy::OwnKeywords => return self.satisfy_directly(constraint, reader, written),
            Strategy::AllOfPart(part) => {
                return self.satisfy(constraint, reader, written.with_node(part), visited);
            }
            Strategy::AnyOf => &writer.any_of,
            Strategy::OneOf => &writer.one_of,
        };

        let unmatched = match (constraint, strategy) {
            (Constraint::OneOf, Strategy::AnyOf) if self.may_overlap(&reader.one_of)? => {
                return self.report_narrower(
                    "COMBINATION_CHANGED",
                    "only values that match one branch",
                    "values that match several",
                );
            }
            (Constraint::OneOf, _) => self.match_branches(&reader.one_of, branches, written, false)?,
            // Under the lenient policy, an object matches any branch that requires nothing. Sharing branches
            // would hide a change in the object's own branch.
            (Constraint::AnyOf, _) => {
                self.match_branches(&reader.any_of, branches, written, self.policy == Policy::Strict)?
            }
            _ => branches.clone(),
        };

        // If a property is declared next to the branches, a branch that does not mention it is not exempt
        // from the constraint.
        let is_declared = self.policy == Policy::Strict || self.is_declared_on_path(constraint, visited)?;
        for branch in unmatched {
            if is_declared || !self.is_exempt(constraint, reader, &self.writer.nodes[branch])? {
                self.satisfy(constraint, reader, written.with_node(branch), visited)?;
            }
        }
        Ok(())
    }

    fn is_declared_on_path(
        &mut self,
        constraint: Constraint<'_>,
        visited: &[NodeIndex],
    ) -> Result<bool, TooComplex> {
        let Constraint::Property(name, _) = constraint else { return Ok(true) };
        let mut pending = visited.to_vec();
        let mut seen = BTreeSet::new();
        while let Some(index) = pending.pop() {
            let node = &self.writer.nodes[index];
            self.spend(1 + node.all_of.len())?;
            if node.properties.contains_key(name) {
                return Ok(true);
            }
            pending.extend(node.all_of.iter().filter(|part| seen.insert(**part)));
        }
        Ok(false)
    }

    /// Computes a maximum matching between reader and writer branches. Returns the writer branches that no
    /// single reader branch accepts; several reader branches together may still accept them.
    fn match_branches(
        &mut self,
        reader_branches: &[NodeIndex],
        branches: &[NodeIndex],
        written: WriterValues,
        may_share: bool,
    ) -> Result<Vec<NodeIndex>, TooComplex> {
        self.spend(reader_branches.len())?;
        let mut matching = Matching { partners: vec![None; reader_branches.len()], next: 0 };
        let mut positions: BTreeMap<Signature<'a>, VecDeque<usize>> = BTreeMap::new();
        for (position, branch) in reader_branches.iter().enumerate() {
            positions.entry(self.signature(self.reader, *branch)?).or_default().push_back(position);
        }

        let mut unmatched = Vec::new();
        for (position, branch) in branches.iter().enumerate() {
            if !written.types.intersects(self.writer.nodes[*branch].types) {
                self.spend(1)?;
                continue;
            }

            let signature = self.signature(self.writer, *branch)?;
            matching.next =
                positions.get_mut(&signature).and_then(VecDeque::pop_front).unwrap_or(matching.next);
            match matching.add(*branch, |reader, writer| {
                self.is_covered(reader_branches[reader], written.with_node(writer))
            })? {
                MatchOutcome::NoCandidate => unmatched.push(*branch),
                MatchOutcome::AllTaken if !may_share => {
                    self.report(
                        "BRANCH_MISSING",
                        format_args!("the reader has no separate branch for the writer's branch {position}"),
                    );
                }
                MatchOutcome::Matched | MatchOutcome::AllTaken => {}
            }
        }
        Ok(unmatched)
    }

    /// Returns a heuristic key that distinguishes a branch from its siblings: its constant properties, or
    /// else its property names.
    fn signature(&mut self, graph: &'a Graph, branch: NodeIndex) -> Result<Signature<'a>, TooComplex> {
        let constant = |node: &'a Node| node.values.as_ref().filter(|values| values.len() == 1)?.first();
        let node = &graph.nodes[self.resolve_aliases(graph, branch)?];
        let parts = node.all_of.iter().map(|part| &graph.nodes[*part]).chain([node]);
        let mut signature = vec![("", constant(node))];
        for part in parts {
            self.spend(1 + part.properties.len() / 8)?;
            signature.extend(
                part.properties.iter().map(|(name, schema)| (name.as_str(), constant(&graph.nodes[*schema]))),
            );
        }
        if signature.iter().any(|(_, value)| value.is_some()) {
            signature.retain(|(_, value)| value.is_some());
        }
        Ok(signature)
    }

    fn may_overlap(&mut self, branches: &[NodeIndex]) -> Result<bool, TooComplex> {
        let mut seen = TypeSet::NONE;
        for branch in branches {
            let types = self.reader_types(*branch)?;
            if seen.intersects(types) {
                return Ok(true);
            }
            seen = seen.union(types);
        }
        Ok(false)
    }

    fn reader_types(&mut self, index: NodeIndex) -> Result<TypeSet, TooComplex> {
        Ok(self.reader.nodes[self.resolve_aliases(self.reader, index)?].types)
    }

    /// Checks that a reader branch accepts each of the writer's types. Different types may match different
    /// branches.
    pub(super) fn compare_with_any_branch(
        &mut self,
        branches: &[NodeIndex],
        written: WriterValues,
    ) -> WalkResult {
        let mut unaccepted = TypeSet::NONE;
        let mut closest_branches = Vec::new();
        'types: for types in written.types.iter() {
            let mut tried = Vec::new();
            for branch in branches {
                if self.reader_types(*branch)?.intersects(types) {
                    if self.is_covered(*branch, written.restricted_to(types))? {
                        continue 'types;
                    }
                    tried.push(*branch);
                }
            }
            unaccepted = unaccepted.union(types);
            closest_branches = tried;
        }
        if unaccepted == TypeSet::NONE {
            return Ok(());
        }

        self.report(
            "BRANCH_MISSING",
            format_args!("no branch of the reader accepts every {unaccepted} that the writer may write"),
        );
        if let [intended] = closest_branches[..] {
            self.explain_failure(|this| this.check_covers(intended, written.restricted_to(unaccepted)))
        } else {
            Ok(())
        }
    }

    pub(super) fn compare_not(&mut self, excluded: NodeIndex, written: WriterValues) -> WalkResult {
        match self.writer.nodes[written.index].not {
            _ if !self.reader_types(excluded)?.intersects(written.types) => {}
            Some(also_excluded) if self.is_no_wider(excluded, also_excluded)? => {}
            _ => self.report("NOT_EXTENDED", "the reader's `not` excludes values that the writer may write"),
        }
        Ok(())
    }

    pub(super) fn compare_condition(
        &mut self,
        &[condition, then, otherwise]: &[NodeIndex; 3],
        written: WriterValues,
    ) -> WalkResult {
        if let Some(writer_condition) = self.writer.nodes[written.index].condition
            && self.with_strict_policy(|this| this.accepts(condition, writer_condition[0]))?
            && self.is_no_wider(condition, writer_condition[0])?
        {
            self.within("then", |this| this.check_covers(then, written.with_node(writer_condition[1])))?;
            return self
                .within("else", |this| this.check_covers(otherwise, written.with_node(writer_condition[2])));
        }
        if !self.with_strict_policy(|this| {
            Ok(this.is_covered(then, written)? && this.is_covered(otherwise, written)?)
        })? {
            self.report("CONDITION_CHANGED", "the reader has an `if` that the writer does not have");
        }
        Ok(())
    }
}

/// An incremental bipartite matching of writer branches to reader branches.
///
/// A pair is compared only when necessary, starting with the reader branch at `next`. That is a branch with
/// the same signature, or else the one after the last match, so lists that were only reordered or extended
/// take linear time.
struct Matching {
    /// For each reader branch, the writer branch that is matched to it.
    partners: Vec<Option<NodeIndex>>,
    next: usize,
}

enum MatchOutcome {
    Matched,
    AllTaken,
    NoCandidate,
}

impl Matching {
    /// Matches a new writer branch, using a breadth-first search for an augmenting path.
    fn add(
        &mut self,
        added: NodeIndex,
        mut accepts: impl FnMut(usize, NodeIndex) -> Result<bool, TooComplex>,
    ) -> Result<MatchOutcome, TooComplex> {
        // For each reader position, the writer branch that would move there and the position that it would
        // leave.
        let mut moves = BTreeMap::new();
        let mut movers = VecDeque::from([(added, None)]);
        while let Some(mover) = movers.pop_front() {
            for position in (self.next..self.partners.len()).chain(0..self.next) {
                if !accepts(position, mover.0)? || moves.contains_key(&position) {
                    continue;
                }
                moves.insert(position, mover);
                let Some(partner) = self.partners[position] else {
                    self.next = position + 1;
                    for vacant in std::iter::successors(Some(position), |vacant| moves[vacant].1) {
                        self.partners[vacant] = Some(moves[&vacant].0);
                    }
                    return Ok(MatchOutcome::Matched);
                };
                movers.push_back((partner, Some(position)));
            }
        }
        Ok(if moves.is_empty() { MatchOutcome::NoCandidate } else { MatchOutcome::AllTaken })
    }
}
