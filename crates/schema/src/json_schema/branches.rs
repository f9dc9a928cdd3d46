//! Compatibility checks for the keywords that combine schemas: `allOf`, `anyOf`, `oneOf`, `not` and `if`.

use super::demand::{Demand, Written};
use super::graph::{Graph, Node, NodeIndex, Types};
use crate::comparison::{Comparison, Policy, Walked};
use crate::error::TooComplex;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Beyond this many pairs of branches, the search for a single reader branch that accepts all of the writer's
/// is skipped. It would use up the budget and hide which branch is missing.
const DIRECT_PAIRS_MAX: usize = 10_000;

/// A way in which the writer may satisfy a constraint: through its branches, its own keywords, or one part of
/// its `allOf`.
#[derive(Clone, Copy)]
enum Way {
    AnyOf,
    OneOf,
    Directly,
    Part(NodeIndex),
}

/// Property names, each with its constant value if it has one.
type Signature<'a> = Vec<(&'a str, Option<&'a String>)>;

impl<'a> Comparison<'a, Graph> {
    pub(super) fn meet_in_combination(
        &mut self,
        demand: Demand<'a>,
        reader: &'a Node,
        written: Written,
        trail: &mut Vec<NodeIndex>,
    ) -> Walked {
        let writer = &self.writer.nodes[written.index];
        let mut ways = self.ways(demand, writer)?;
        let pair_count = match demand {
            Demand::AnyOf => reader.any_of.len(),
            Demand::OneOf => reader.one_of.len(),
            _ => 0,
        } * (writer.any_of.len() + writer.one_of.len());
        if pair_count > DIRECT_PAIRS_MAX {
            ways.retain(|way| !matches!(way, Way::Directly));
        }
        let is_for_branches =
            self.policy == Policy::Lenient && matches!(demand, Demand::AnyOf | Demand::OneOf);
        // Under the lenient policy, a subschema matches any branch whose properties it does not mention.
        // Therefore only the most likely strategy is tried leniently.
        let (as_they_are, strictly) =
            if is_for_branches { (&ways[..1], &ways[..]) } else { (&ways[..], &[][..]) };
        for (position, way) in as_they_are.iter().chain(strictly).enumerate() {
            let mut holds =
                |this: &mut Self| this.holds(|this| this.go(*way, demand, reader, written, trail));
            let is_met = if position < as_they_are.len() { holds(self)? } else { self.strictly(holds)? };
            if is_met {
                return Ok(());
            }
        }
        self.explain(|this| this.go(ways[0], demand, reader, written, trail))
    }

    /// Returns the strategies, most likely first. If all of them fail, the failure of the first one is
    /// reported.
    fn ways(&mut self, demand: Demand<'_>, writer: &Node) -> Result<Vec<Way>, TooComplex> {
        let is_for_branches = matches!(demand, Demand::AnyOf | Demand::OneOf);
        let speaks_of_it = |node: &Node| match demand {
            Demand::Property(name, _) => node.properties.contains_key(name),
            Demand::OtherProperties(_) => {
                node.additional_properties.or(node.unevaluated_properties).is_some()
            }
            Demand::Items => node.item(0).is_some(),
            Demand::AnyOf => !node.any_of.is_empty(),
            Demand::OneOf => !node.one_of.is_empty(),
            _ => false,
        };
        let first = 0;
        let second = 1;
        let middle = 2;
        let last = 3;
        let mut ranked = Vec::new();
        ranked.extend(
            writer
                .any_of
                .first()
                .map(|_| (if matches!(demand, Demand::AnyOf) { first } else { middle }, Way::AnyOf)),
        );
        ranked.extend(
            writer
                .one_of
                .first()
                .map(|_| (if matches!(demand, Demand::OneOf) { first } else { middle }, Way::OneOf)),
        );
        for part in &writer.all_of {
            let target = self.behind_aliases(self.writer, *part)?;
            ranked.push((
                if speaks_of_it(&self.writer.nodes[target]) { second } else { last },
                Way::Part(target),
            ));
        }
        let own_rank = if is_for_branches {
            middle
        } else if speaks_of_it(writer) {
            first
        } else {
            last
        };
        ranked.push((own_rank, Way::Directly));
        ranked.sort_by_key(|way| way.0);
        Ok(ranked.into_iter().map(|way| way.1).collect())
    }

    fn go(
        &mut self,
        way: Way,
        demand: Demand<'a>,
        reader: &'a Node,
        written: Written,
        trail: &mut Vec<NodeIndex>,
    ) -> Walked {
        let writer = &self.writer.nodes[written.index];
        let branches = match way {
            Way::Directly => return self.meet_directly(demand, reader, written),
            Way::Part(part) => return self.meet(demand, reader, written.at(part), trail),
            Way::AnyOf => &writer.any_of,
            Way::OneOf => &writer.one_of,
        };
        let left = match (demand, way) {
            (Demand::OneOf, Way::AnyOf) if self.may_overlap(&reader.one_of)? => {
                return self.narrower(
                    "COMBINATION_CHANGED",
                    "only values that match one branch",
                    "values that match several",
                );
            }
            (Demand::OneOf, _) => self.pair_branches(&reader.one_of, branches, written, false)?,
            // Under the lenient policy, an object matches any branch that requires nothing. Sharing branches
            // would hide a change in the object's own branch.
            (Demand::AnyOf, _) => {
                self.pair_branches(&reader.any_of, branches, written, self.policy == Policy::Strict)?
            }
            _ => branches.clone(),
        };
        // If a property is declared next to the branches, a branch that does not mention it is not exempt
        // from the constraint.
        let is_spoken_of = self.policy == Policy::Strict || self.is_declared_along(demand, trail)?;
        for branch in left {
            if is_spoken_of || !self.is_excused(demand, reader, &self.writer.nodes[branch])? {
                self.meet(demand, reader, written.at(branch), trail)?;
            }
        }
        Ok(())
    }

    fn is_declared_along(&mut self, demand: Demand<'_>, trail: &[NodeIndex]) -> Result<bool, TooComplex> {
        let Demand::Property(name, _) = demand else { return Ok(true) };
        let mut pending = trail.to_vec();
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
    fn pair_branches(
        &mut self,
        read: &[NodeIndex],
        branches: &[NodeIndex],
        written: Written,
        may_share: bool,
    ) -> Result<Vec<NodeIndex>, TooComplex> {
        self.spend(read.len())?;
        let mut matching = Matching { partners: vec![None; read.len()], next: 0 };
        let mut positions: BTreeMap<Signature<'a>, VecDeque<usize>> = BTreeMap::new();
        for (position, branch) in read.iter().enumerate() {
            positions.entry(self.signature(self.reader, *branch)?).or_default().push_back(position);
        }
        let mut left = Vec::new();
        for (position, branch) in branches.iter().enumerate() {
            if !written.types.meets(self.writer.nodes[*branch].types) {
                self.spend(1)?;
                continue;
            }
            let signature = self.signature(self.writer, *branch)?;
            matching.next =
                positions.get_mut(&signature).and_then(VecDeque::pop_front).unwrap_or(matching.next);
            match matching.add(*branch, |reader, writer| self.is_covered(read[reader], written.at(writer)))? {
                Outcome::Unread => left.push(*branch),
                Outcome::AllTaken if !may_share => {
                    self.report(
                        "BRANCH_MISSING",
                        format_args!("the reader has no separate branch for the writer's branch {position}"),
                    );
                }
                Outcome::Paired | Outcome::AllTaken => {}
            }
        }
        Ok(left)
    }

    /// Returns a heuristic key that distinguishes a branch from its siblings: its constant properties, or
    /// else its property names.
    fn signature(&mut self, graph: &'a Graph, branch: NodeIndex) -> Result<Signature<'a>, TooComplex> {
        let constant = |node: &'a Node| node.values.as_ref().filter(|values| values.len() == 1)?.first();
        let node = &graph.nodes[self.behind_aliases(graph, branch)?];
        let parts = node.all_of.iter().map(|part| &graph.nodes[*part]).chain([node]);
        let mut signature = vec![("", constant(node))];
        for part in parts {
            self.spend(1 + part.properties.len() / 8)?;
            signature.extend(
                part.properties.iter().map(|(name, it)| (name.as_str(), constant(&graph.nodes[*it]))),
            );
        }
        if signature.iter().any(|(_, value)| value.is_some()) {
            signature.retain(|(_, value)| value.is_some());
        }
        Ok(signature)
    }

    fn may_overlap(&mut self, branches: &[NodeIndex]) -> Result<bool, TooComplex> {
        let mut seen = Types::NONE;
        for branch in branches {
            let types = self.types_read_by(*branch)?;
            if seen.meets(types) {
                return Ok(true);
            }
            seen = seen.or(types);
        }
        Ok(false)
    }

    fn types_read_by(&mut self, index: NodeIndex) -> Result<Types, TooComplex> {
        Ok(self.reader.nodes[self.behind_aliases(self.reader, index)?].types)
    }

    /// Checks that a reader branch accepts each of the writer's types. Different types may match different
    /// branches.
    pub(super) fn any_branch(&mut self, branches: &[NodeIndex], written: Written) -> Walked {
        let mut unread = Types::NONE;
        let mut nearest = Vec::new();
        'types: for types in written.types.each() {
            let mut tried = Vec::new();
            for branch in branches {
                if self.types_read_by(*branch)?.meets(types) {
                    if self.is_covered(*branch, written.only(types))? {
                        continue 'types;
                    }
                    tried.push(*branch);
                }
            }
            unread = unread.or(types);
            nearest = tried;
        }
        if unread == Types::NONE {
            return Ok(());
        }
        self.report(
            "BRANCH_MISSING",
            format_args!("no branch of the reader accepts every {unread} that the writer may write"),
        );
        if let [meant] = nearest[..] {
            self.explain(|this| this.covers(meant, written.only(unread)))
        } else {
            Ok(())
        }
    }

    pub(super) fn not(&mut self, excluded: NodeIndex, written: Written) -> Walked {
        match self.writer.nodes[written.index].not {
            _ if !self.types_read_by(excluded)?.meets(written.types) => {}
            Some(also_excluded) if self.is_no_wider(excluded, also_excluded)? => {}
            _ => self.report("NOT_EXTENDED", "the reader's `not` excludes values that the writer may write"),
        }
        Ok(())
    }

    pub(super) fn condition(
        &mut self,
        &[condition, then, otherwise]: &[NodeIndex; 3],
        written: Written,
    ) -> Walked {
        if let Some(same) = self.writer.nodes[written.index].condition
            && self.strictly(|this| this.accepts(condition, same[0]))?
            && self.is_no_wider(condition, same[0])?
        {
            self.below("then", |this| this.covers(then, written.at(same[1])))?;
            return self.below("else", |this| this.covers(otherwise, written.at(same[2])));
        }
        if !self
            .strictly(|this| Ok(this.is_covered(then, written)? && this.is_covered(otherwise, written)?))?
        {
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

enum Outcome {
    Paired,
    AllTaken,
    Unread,
}

impl Matching {
    /// Matches a new writer branch, using a breadth-first search for an augmenting path.
    fn add(
        &mut self,
        added: NodeIndex,
        mut reads: impl FnMut(usize, NodeIndex) -> Result<bool, TooComplex>,
    ) -> Result<Outcome, TooComplex> {
        // For each reader position, the writer branch that would move there and the position that it would
        // leave.
        let mut moves = BTreeMap::new();
        let mut movers = VecDeque::from([(added, None)]);
        while let Some(mover) = movers.pop_front() {
            for position in (self.next..self.partners.len()).chain(0..self.next) {
                if !reads(position, mover.0)? || moves.contains_key(&position) {
                    continue;
                }
                moves.insert(position, mover);
                let Some(partner) = self.partners[position] else {
                    self.next = position + 1;
                    for vacant in std::iter::successors(Some(position), |vacant| moves[vacant].1) {
                        self.partners[vacant] = Some(moves[&vacant].0);
                    }
                    return Ok(Outcome::Paired);
                };
                movers.push_back((partner, Some(position)));
            }
        }
        Ok(if moves.is_empty() { Outcome::Unread } else { Outcome::AllTaken })
    }
}
