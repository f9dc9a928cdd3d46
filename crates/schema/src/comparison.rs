//! The traversal that the three compatibility checks share. It walks pairs of reader and writer types, caches
//! verdicts, enforces limits and collects incompatibilities.
//!
//! A pair that is reached again while it is still being compared is assumed to be compatible. If it turns out
//! not to be, every pair found compatible in the meantime is removed from the cache, because that verdict may
//! depend on the assumption.

use crate::error::{TooComplex, format_path, truncated};
use crate::limits::{BYTES_PER_STEP, COMPARISONS_MAX, INCOMPATIBILITIES_MAX, WALK_DEPTH_MAX};
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;

/// How the properties of a JSON Schema may change. The policy has no effect on Avro and Protobuf.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Policy {
    /// An open content model may hold any property with any value.
    #[default]
    Strict,
    /// Writers are assumed to write only the properties that they declare.
    Lenient,
}

/// One reason why a reader schema cannot read data written with a writer schema.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Incompatibility {
    /// The location in the schema, such as `/customer/address`.
    pub path: String,
    /// The rule that is violated, such as `TYPE_MISMATCH`.
    pub rule: &'static str,
    /// A human-readable explanation.
    pub description: String,
}

impl fmt::Display for Incompatibility {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} at {}: {}", self.rule, self.path, self.description)
    }
}

/// The maximum number of fields, symbols and branches that one check examines. A single pair of types may
/// have thousands.
const STEPS_MAX: usize = 50 * COMPARISONS_MAX;

/// `Ok` if the walk ran to completion. The incompatibilities that it found are in the [`Comparison`].
pub(crate) type WalkResult = Result<(), TooComplex>;

/// A cache key: the reader's type, the writer's type, whether their roles are swapped, and the policy.
type PairKey = (usize, usize, bool, Policy);

pub(crate) struct Comparison<'a, Language> {
    pub(crate) reader: &'a Language,
    pub(crate) writer: &'a Language,
    pub(crate) policy: Policy,
    verdicts: BTreeMap<PairKey, Verdict>,
    compatible_in_order: Vec<PairKey>,
    path: Vec<Cow<'a, str>>,
    incompatibilities: Vec<Incompatibility>,
    failure_count: usize,
    is_probing: bool,
    is_swapped: bool,
    depth: usize,
    comparison_count: usize,
    step_count: usize,
}

#[derive(Clone, Copy, PartialEq)]
enum Verdict {
    /// The pair is being compared.
    InProgress,
    /// The pair was reached again while it was being compared, and was assumed to be compatible.
    Assumed,
    Compatible,
    /// A probe found the pair incompatible, so the reasons have not been reported.
    Failed,
    /// The pair is incompatible, and the reasons have been reported.
    Reported,
}

impl<'a, Language> Comparison<'a, Language> {
    pub(crate) fn run(
        reader: &'a Language,
        writer: &'a Language,
        policy: Policy,
        walk: impl FnOnce(&mut Self) -> WalkResult,
    ) -> Result<Vec<Incompatibility>, TooComplex> {
        let mut comparison = Self {
            reader,
            writer,
            policy,
            verdicts: BTreeMap::new(),
            compatible_in_order: Vec::new(),
            path: Vec::new(),
            incompatibilities: Vec::new(),
            failure_count: 0,
            is_probing: false,
            is_swapped: false,
            depth: 0,
            comparison_count: 0,
            step_count: 0,
        };
        walk(&mut comparison)?;
        Ok(comparison.incompatibilities)
    }

    /// Runs `compare` on a reader type and a writer type, unless the verdict for the pair is cached.
    pub(crate) fn compare_pair(
        &mut self,
        (reader, writer): (usize, usize),
        compare: impl FnOnce(&mut Self) -> WalkResult,
    ) -> WalkResult {
        self.spend(1)?;
        let pair = (reader, writer, self.is_swapped, self.policy);
        if self.apply_cached_verdict(pair) {
            return Ok(());
        }
        self.comparison_count += 1;
        if self.comparison_count > COMPARISONS_MAX {
            return Err(TooComplex);
        }
        let failure_count = self.failure_count;
        let compatible_count = self.compatible_in_order.len();
        self.verdicts.insert(pair, Verdict::InProgress);
        self.descend(compare)?;
        self.cache_verdict(pair, self.failure_count == failure_count, compatible_count);
        Ok(())
    }

    pub(crate) fn descend(&mut self, walk: impl FnOnce(&mut Self) -> WalkResult) -> WalkResult {
        if self.depth >= WALK_DEPTH_MAX {
            return Err(TooComplex);
        }
        self.depth += 1;
        walk(self)?;
        self.depth -= 1;
        Ok(())
    }

    /// Runs `walk` with the roles of reader and writer swapped.
    pub(crate) fn with_roles_swapped<T>(&mut self, walk: impl FnOnce(&mut Self) -> T) -> T {
        std::mem::swap(&mut self.reader, &mut self.writer);
        self.is_swapped = !self.is_swapped;
        let outcome = walk(self);
        std::mem::swap(&mut self.reader, &mut self.writer);
        self.is_swapped = !self.is_swapped;
        outcome
    }

    /// Runs `walk` under the strict policy. Used where the lenient policy would hide a change instead of
    /// allowing one.
    pub(crate) fn with_strict_policy<T>(&mut self, walk: impl FnOnce(&mut Self) -> T) -> T {
        let policy = std::mem::replace(&mut self.policy, Policy::Strict);
        let outcome = walk(self);
        self.policy = policy;
        outcome
    }

    /// Records a failure. Unless this is a probe, also repeats the failed `walk` to report the reasons.
    pub(crate) fn explain_failure(&mut self, walk: impl FnOnce(&mut Self) -> WalkResult) -> WalkResult {
        self.failure_count += 1;
        if !self.is_probing {
            walk(self)?;
            // In a recursive schema, the second walk may assume something that the first walk disproved, and
            // so find nothing.
            if self.incompatibilities.is_empty() {
                self.report(
                    "TYPE_CHANGED",
                    "the reader does not accept every value that the writer may write",
                );
            }
        }
        Ok(())
    }

    /// Returns whether `walk` finds no incompatibility. Any that it finds are not reported.
    pub(crate) fn probe(&mut self, walk: impl FnOnce(&mut Self) -> WalkResult) -> Result<bool, TooComplex> {
        let was_probing = self.is_probing;
        let failure_count = self.failure_count;
        self.is_probing = true;
        walk(self)?;
        self.is_probing = was_probing;
        Ok(std::mem::replace(&mut self.failure_count, failure_count) == failure_count)
    }

    pub(crate) fn within(
        &mut self,
        step: impl Into<Cow<'a, str>>,
        walk: impl FnOnce(&mut Self) -> WalkResult,
    ) -> WalkResult {
        let step = step.into();
        self.spend_on(&step)?;
        self.path.push(step);
        walk(self)?;
        self.path.pop();
        Ok(())
    }

    pub(crate) fn report(&mut self, rule: &'static str, description: impl fmt::Display) {
        self.failure_count += 1;
        if !self.is_probing && self.incompatibilities.len() < INCOMPATIBILITIES_MAX {
            self.incompatibilities.push(Incompatibility {
                path: format_path(self.path.iter()),
                rule,
                description: truncated(description),
            });
        }
    }

    pub(crate) fn report_within(
        &mut self,
        step: &'a str,
        rule: &'static str,
        description: impl fmt::Display,
    ) {
        self.path.push(step.into());
        self.report(rule, description);
        self.path.pop();
    }

    pub(crate) fn spend(&mut self, step_count: usize) -> WalkResult {
        self.step_count = self.step_count.saturating_add(step_count);
        if self.step_count > STEPS_MAX { Err(TooComplex) } else { Ok(()) }
    }

    pub(crate) fn spend_on(&mut self, text: &str) -> WalkResult {
        self.spend(1 + text.len() / BYTES_PER_STEP)
    }

    fn apply_cached_verdict(&mut self, pair: PairKey) -> bool {
        match self.verdicts.get_mut(&pair) {
            None => return false,
            Some(Verdict::Failed) if !self.is_probing => return false,
            Some(Verdict::Failed | Verdict::Reported) => self.failure_count += 1,
            Some(verdict @ Verdict::InProgress) => *verdict = Verdict::Assumed,
            Some(Verdict::Assumed | Verdict::Compatible) => {}
        }
        true
    }

    fn cache_verdict(&mut self, pair: PairKey, is_compatible: bool, compatible_count_before: usize) {
        if is_compatible {
            self.verdicts.insert(pair, Verdict::Compatible);
            self.compatible_in_order.push(pair);
            return;
        }
        let verdict = if self.is_probing { Verdict::Failed } else { Verdict::Reported };
        if self.verdicts.insert(pair, verdict) == Some(Verdict::Assumed) {
            for concluded in self.compatible_in_order.drain(compatible_count_before..) {
                self.verdicts.remove(&concluded);
            }
        }
    }
}
