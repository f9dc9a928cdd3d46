//! Cuts the power at every I/O step of a mutation, and at every step of the recovery that follows.
//!
//! Unlike in generated cases, the only randomness is which unsynced writes the device keeps. Several random
//! outcomes are tried for that.

use crate::minimise::transcript;
use crate::sabotage::Sabotage;
use crate::step::{Case, PlannedStep, PowerCut, Step};
use crate::world::{Stats, run};

/// An upper bound on the I/O steps of any mutation.
const STEPS_MAX: u64 = 2_000;

/// An operation that changes a log's files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the variant names are self-explanatory")]
pub enum Mutation {
    AppendAndRoll,
    EndOfTransaction,
    Flush,
    Commit,
    Roll,
    Truncation,
    Reset,
    DeleteRecords,
    Retention,
    Checkpoint,
    Snapshot,
    CleanStop,
    Compaction,
    SecondCompaction,
    Move,
    Quarantine,
    SaveCorruptRemnant,
}

/// All mutations.
pub const MUTATIONS: [Mutation; 17] = [
    Mutation::AppendAndRoll,
    Mutation::EndOfTransaction,
    Mutation::Flush,
    Mutation::Commit,
    Mutation::Roll,
    Mutation::Truncation,
    Mutation::Reset,
    Mutation::DeleteRecords,
    Mutation::Retention,
    Mutation::Checkpoint,
    Mutation::Snapshot,
    Mutation::CleanStop,
    Mutation::Compaction,
    Mutation::SecondCompaction,
    Mutation::Move,
    Mutation::Quarantine,
    Mutation::SaveCorruptRemnant,
];

/// How exhaustively to test.
#[derive(Clone, Copy, Debug)]
pub struct Thoroughness {
    /// The number of random outcomes for unsynced writes that are tried at each step.
    pub outcomes_per_step: u64,
    /// The recovery after a power cut is itself interrupted at every `recovery_stride`-th step. The chosen
    /// steps shift from one power cut to the next.
    pub recovery_stride: u64,
}

/// The result of testing one mutation.
#[derive(Clone, Debug, Default)]
pub struct MutationReport {
    /// The highest number of I/O steps that the mutation took in any scenario.
    pub steps: u64,
    /// The totals of all runs.
    pub stats: Stats,
}

/// Cuts the power at every step of a mutation, in every kind of log that supports the mutation.
///
/// # Errors
/// Returns the transcript of the first failing run.
pub fn cut_at_every_step(mutation: Mutation, thoroughness: Thoroughness) -> Result<MutationReport, String> {
    let mut report = MutationReport::default();
    for (seed, scenario) in (1..).zip(scenarios(mutation)) {
        for is_flushed_mode in [false, true] {
            let steps = scenario.cut_at_every_step(seed, is_flushed_mode, thoroughness, &mut report.stats)?;
            report.steps = report.steps.max(steps);
        }
    }
    Ok(report)
}

struct Scenario {
    step: Step,
    /// The steps that run between the initial records and `step`.
    before: Vec<Step>,
    has_producers: bool,
    is_compacted: bool,
}

fn scenarios(mutation: Mutation) -> Vec<Scenario> {
    const PLAIN: (bool, bool) = (false, false);
    const PRODUCERS: (bool, bool) = (true, false);
    const COMPACTED: (bool, bool) = (false, true);
    const BOTH: (bool, bool) = (true, true);

    let build = |steps: &[Step], before: &[Step], kinds: &[(bool, bool)]| {
        let for_kind = |&(has_producers, is_compacted): &(bool, bool)| {
            let scenario = move |step: &Step| Scenario {
                step: *step,
                before: before.to_vec(),
                has_producers,
                is_compacted,
            };
            steps.iter().map(scenario).collect::<Vec<_>>()
        };
        kinds.iter().flat_map(for_kind).collect()
    };

    let flushed = [Step::Flush];
    let cleaned = [Step::Compact { ms: 0, seed: 3 }, append(9, 9), Step::Compact { ms: 150, seed: 5 }];
    match mutation {
        Mutation::AppendAndRoll => build(&[append(12, 1)], &[], &[PLAIN, PRODUCERS, COMPACTED, BOTH]),
        Mutation::EndOfTransaction => {
            let open = [append(5, 7), append(5, 8)];
            build(&[end(0, false), end(1, true)], &open, &[PRODUCERS, BOTH])
        }
        Mutation::Flush => build(&[Step::Flush, Step::FlushDuringAppend { seed: 4 }], &[], &[PLAIN, BOTH]),
        // Covers committing through the journal, writing the segments back afterwards, and changing a log
        // whose journal holds more than its segments.
        Mutation::Commit => {
            let journaled = [Step::Flush, append(2, 5), Step::Commit];
            let steps = [append(12, 1), Step::WriteBack { seed: 4 }, Step::Truncate(200)];
            build(&steps, &journaled, &[PLAIN])
        }
        Mutation::Roll => build(&[Step::Roll], &[], &[PLAIN, PRODUCERS]),
        Mutation::Truncation => build(&[Step::Truncate(200), Step::Truncate(90)], &[], &[PLAIN, PRODUCERS]),
        Mutation::Reset => build(&[Step::Reset], &[], &[PLAIN, COMPACTED]),
        // Once with a checkpoint before the renames, and once without.
        Mutation::DeleteRecords => {
            build(&[Step::AdvanceStart(200), Step::AdvanceStart(201)], &flushed, &[PLAIN, COMPACTED])
        }
        // By size and by age, deleting some segments or all of them.
        Mutation::Retention => {
            build(&[Step::Retain(0), Step::Retain(100), Step::Retain(1)], &flushed, &[PLAIN, COMPACTED])
        }
        Mutation::Checkpoint => build(&[Step::Checkpoint], &flushed, &[PLAIN]),
        Mutation::Snapshot => build(&[Step::Snapshot], &[], &[PRODUCERS]),
        Mutation::CleanStop => build(&[Step::CleanStop], &[], &[PLAIN, BOTH]),
        Mutation::Compaction => build(&[Step::Compact { ms: 0, seed: 1 }], &[], &[COMPACTED, BOTH]),
        // Tombstones and markers are removed, and segments are merged.
        Mutation::SecondCompaction => {
            build(&[Step::Compact { ms: 250, seed: 1 }], &cleaned, &[COMPACTED, BOTH])
        }
        Mutation::Move => {
            let mut scenarios: Vec<Scenario> = build(&[Step::Move { seed: 1 }], &[], &[PLAIN, PRODUCERS]);
            scenarios.extend(build(&[Step::Move { seed: 2 }], &cleaned[..1], &[BOTH]));
            scenarios
        }
        // Covers corrupting a log, and every change to a log that has two corrupt batches.
        Mutation::Quarantine => {
            let corrupt = [corrupt(1, true), corrupt(2, true)];
            let mut scenarios: Vec<Scenario> = build(&corrupt, &flushed, &[PLAIN]);
            let before = [&flushed[..], &corrupt].concat();
            let changes = [
                append(12, 1),
                Step::Truncate(200),
                Step::AdvanceStart(100),
                Step::CleanStop,
                Step::Move { seed: 1 },
            ];
            scenarios.extend(build(&changes, &before, &[PLAIN]));
            scenarios
        }
        // Recovery finds a corrupt batch after the recovery point, at several positions.
        Mutation::SaveCorruptRemnant => {
            let with_corruption = |seed| build(&[Step::Kill], &[Step::Flush, corrupt(seed, false)], &[PLAIN]);
            let mut scenarios: Vec<Scenario> = (1..=4).flat_map(with_corruption).collect();
            // A saved remnant must move with its log.
            let before = [Step::Flush, corrupt(1, false), Step::Kill];
            scenarios.extend(build(&[Step::Move { seed: 1 }], &before, &[PLAIN]));
            scenarios
        }
    }
}

fn append(batches: u8, seed: u64) -> Step {
    Step::Append { batches, seed }
}

fn corrupt(seed: u64, is_below_point: bool) -> Step {
    Step::Corrupt { seed, is_below_recovery_point: is_below_point }
}

fn end(producer: u8, is_commit: bool) -> Step {
    Step::EndTransaction { producer, is_commit }
}

/// The initial steps, which write a few segments and flush only some of the data. In flushed mode, they flush
/// more often.
fn initial_steps(has_producers: bool, is_flushed_mode: bool, seed: u64) -> Vec<Step> {
    let mut steps = Vec::new();
    for n in 0..10 {
        steps.push(append(1 + (n % 4) as u8, seed * 100 + n));
        match n {
            2 | 7 if has_producers => steps.push(end((n % 2) as u8, false)),
            4 | 6 if has_producers => steps.push(end((n % 2) as u8, true)),
            3 => steps.push(Step::Flush),
            5 => steps.push(Step::Checkpoint),
            _ => {}
        }
        if is_flushed_mode && (6..9).contains(&n) {
            steps.push(Step::Flush);
        }
    }
    steps
}

impl Scenario {
    fn case(&self, seed: u64, is_flushed_mode: bool, cut: PowerCut) -> Case {
        let &Self { step, has_producers, is_compacted, .. } = self;
        let planned = |step: &Step| PlannedStep { step: *step, cut: None };
        let mut steps: Vec<PlannedStep> =
            initial_steps(has_producers, is_flushed_mode, seed).iter().map(planned).collect();
        steps.extend(self.before.iter().map(planned));
        steps.push(PlannedStep { step, cut: Some(cut) });
        // Check that the log keeps working, and that it recovers from later shutdowns.
        let after = [append(2, seed + 50), Step::Flush, append(2, seed + 51), Step::Kill, Step::CleanStop];
        steps.extend(after.iter().map(planned));
        Case { seed, is_flushed_mode, has_producers, is_compacted, steps }
    }

    /// Cuts the power at every I/O step of the scenario, and returns the number of steps.
    fn cut_at_every_step(
        &self,
        seed: u64,
        is_flushed_mode: bool,
        thoroughness: Thoroughness,
        total: &mut Stats,
    ) -> Result<u64, String> {
        let Thoroughness { outcomes_per_step, recovery_stride } = thoroughness;
        let step_index = self.before.len() + initial_steps(self.has_producers, is_flushed_mode, seed).len();

        // Returns `None` if the mutation finished before the power was cut.
        let mut cut = |cut: PowerCut| {
            let case = self.case(seed, is_flushed_mode, cut);
            match std::panic::catch_unwind(|| run(&case, Sabotage::None)) {
                Ok(Ok(stats)) if stats.first_interrupted_step != Some(step_index) => Ok(None),
                Ok(Ok(stats)) => {
                    total.add(stats.clone());
                    Ok(Some(stats))
                }
                _ => Err(format!("step {step_index} with {cut:?}:\n{}", transcript(&case, Sabotage::None))),
            }
        };

        for after in 0..STEPS_MAX {
            for outcome in 0..outcomes_per_step {
                let seed = after * outcomes_per_step + outcome;
                if cut(PowerCut { after, seed, again_after: None })?.is_none() {
                    return Ok(after);
                }
            }

            for again in (after % recovery_stride..STEPS_MAX).step_by(recovery_stride as usize) {
                let seed = after * STEPS_MAX + again;
                let stats = cut(PowerCut { after, seed, again_after: Some(again) })?;
                if stats.is_some_and(|stats| stats.interrupted_startups == 0) {
                    break;
                }
            }
        }
        Err(format!("{:?} takes more than {STEPS_MAX} steps", self.step))
    }
}
