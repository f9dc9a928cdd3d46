//! One simulation run, which executes the steps of a case on both the real log and the model.
//!
//! The run provides what a broker provides around a log: the log directory with its lock, checkpoints and
//! clean-shutdown file, and a new leader epoch at every startup. An error is acceptable if the power was
//! cut or a fault was armed. Any other error, and any result that differs from the model, fails the run.
//!
//! This file has the main loop. The steps are implemented in `appends`, `truncation`, `compaction`,
//! `corruption`, `journal` and `moving`. Restarts are in `restarts`, and the comparisons with the model are
//! in `checks`.

mod appends;
mod checks;
mod compaction;
mod corruption;
mod journal;
mod moving;
mod restarts;
mod truncation;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use klamm_log::directory::LogDirectory;
use klamm_log::disk::{Fault, MemoryDisk};
use klamm_log::{ChainBudget, CommitJournal, Log, LogConfig};
use klamm_protocol::time::WallMs;

use self::corruption::Damage;
use self::restarts::ShutdownKind;
use crate::model::LogModel;
use crate::sabotage::Sabotage;
use crate::step::{Case, FaultKind, PlannedStep, PowerCut, Step};

/// The time at which a run begins, which is later than every record's timestamp.
const BEGIN_MS: i64 = 1_000;
/// Record timestamps are below this value, so that many records share one.
const TIMESTAMP_MAX: u64 = 200;

/// The statistics of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// The number of power cuts, each followed by a restart.
    pub power_cuts: u64,
    /// The number of those power cuts that interrupted a startup.
    pub interrupted_startups: u64,
    /// The number of startups of any kind.
    pub startups: u64,
    /// The number of acknowledged batches.
    pub batches: u64,
    /// The number of commits that only needed a write to the journal.
    pub journaled: u64,
    /// The number of faults that were armed.
    pub faults: u64,
    /// The number of power cuts during each kind of step, by [`Step::name`].
    pub power_cuts_by_step: BTreeMap<&'static str, u64>,
    /// The index of the step that the first power cut of the first case interrupted.
    pub first_interrupted_step: Option<usize>,
}

/// An incorrect behaviour of the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The index of the step in which it happened.
    pub step: usize,
    /// A description of the violation.
    pub message: String,
}

/// Runs a case.
///
/// # Errors
/// Returns the first behaviour that differs from the model.
pub fn run(case: &Case, sabotage: Sabotage) -> Result<Stats, Violation> {
    Simulation::new(case, sabotage).run(case, &mut |_, _| {})
}

pub(crate) struct Simulation {
    disk: MemoryDisk,
    sabotage: Sabotage,
    config: LogConfig,
    is_flushed_mode: bool,
    /// In flushed mode, appends may stay in their segment's chain once there is a journal.
    chains: Option<Arc<ChainBudget>>,
    has_producers: bool,
    directory: Option<LogDirectory>,
    log: Option<Log>,
    journal: Option<CommitJournal>,
    /// The log's directory, if it was moved.
    moved_to: Option<PathBuf>,
    moves: u128,
    now: WallMs,
    model: LogModel,
    epoch: i32,
    /// The highest log start offset that was ever requested.
    max_requested_log_start: i64,
    damage: Damage,
    /// True if a truncation failed partway, so that only a restart shows what remains.
    is_torn: bool,
    /// True if a fault was armed or the disk space was limited since the last startup.
    expects_errors: bool,
    stats: Stats,
}

type StepResult = Result<(), String>;

fn error_text(error: impl std::fmt::Display) -> String {
    error.to_string()
}

impl Simulation {
    pub(crate) fn new(case: &Case, sabotage: Sabotage) -> Self {
        Self {
            disk: MemoryDisk::new(),
            sabotage,
            config: LogConfig {
                segment_bytes: 1500,
                index_interval_bytes: 250,
                is_compacted: case.is_compacted,
                defers_epochs: true,
                ..LogConfig::default()
            },
            is_flushed_mode: case.is_flushed_mode,
            chains: None,
            has_producers: case.has_producers,
            directory: None,
            log: None,
            journal: None,
            moved_to: None,
            moves: 0,
            now: WallMs(BEGIN_MS),
            model: LogModel::new(case.is_compacted),
            epoch: 0,
            max_requested_log_start: 0,
            damage: Damage::default(),
            is_torn: false,
            expects_errors: false,
            stats: Stats::default(),
        }
    }

    /// Runs the case. `report` is called after each step with a description of its outcome.
    pub(crate) fn run(
        mut self,
        case: &Case,
        report: &mut dyn FnMut(&MemoryDisk, String),
    ) -> Result<Stats, Violation> {
        let mut cut: Option<PowerCut> = None;
        for (index, planned) in case.steps.iter().enumerate() {
            let violation = |message| Violation { step: index, message };
            if let Some(PowerCut { after, .. }) = planned.cut {
                self.disk.cut_power_after(after);
                cut = planned.cut;
            }

            let outcome = self.do_step(planned);
            let is_off = self.disk.is_off();
            let summary = match &outcome {
                _ if is_off => "power was cut".to_owned(),
                Ok(()) => format!("log {}", self.describe()),
                Err(error) => format!("failed: {error}"),
            };
            report(&self.disk, format!("{:?} -> {summary}", planned.step));

            match outcome {
                _ if is_off => {
                    *self.stats.power_cuts_by_step.entry(planned.step.name()).or_default() += 1;
                    self.stats.first_interrupted_step.get_or_insert(index);
                    let cut = cut.take().expect("the power is cut only when a cut was planned");
                    let started = self.restart_after_power_cut(cut);
                    report(&self.disk, format!("power cut, start -> log {}", self.describe()));
                    started.map_err(violation)?;
                }
                Err(error) if !self.expects_errors => return Err(violation(error)),
                Err(_) | Ok(()) => {
                    let is_dead = self.log.as_ref().is_none_or(Log::is_poisoned);
                    if is_dead {
                        self.disk.clear_faults();
                        self.disk.set_capacity_bytes(None);
                        match self.restart(ShutdownKind::Kill) {
                            Err(_) if self.disk.is_off() => {
                                let cut = cut.take().expect("the power is cut only when a cut was planned");
                                self.restart_after_power_cut(cut).map_err(violation)?;
                            }
                            other => other.map_err(violation)?,
                        }
                        report(&self.disk, format!("start -> log {}", self.describe()));
                    }
                }
            }

            self.record_durable_end().map_err(violation)?;
        }

        let violation = |message| Violation { step: case.steps.len(), message };
        self.disk.clear_faults();
        if let Some(cut) = cut {
            // A power cut that was scheduled past the last step happens now.
            self.disk.cut_power_after(0);
            let _ = self.checkpoint();
            self.restart_after_power_cut(cut).map_err(violation)?;
            report(&self.disk, format!("power cut at the end, start -> log {}", self.describe()));
        }

        if self.log.is_some() {
            self.check().map_err(violation)?;
        }
        Ok(self.stats)
    }

    fn describe(&self) -> String {
        let offsets = self.log.as_ref().map(|log| log.view().limits());
        offsets.map_or("none".to_owned(), |offsets| {
            format!("{}..{}, flushed {}", offsets.log_start, offsets.end.offset, offsets.flushed.offset)
        })
    }

    fn do_step(&mut self, planned: &PlannedStep) -> StepResult {
        if self.log.is_none() {
            self.restart(ShutdownKind::Kill)?;
        }
        match planned.step {
            Step::Append { batches, seed } => self.append(batches, seed),
            Step::EndTransaction { producer, is_commit } => self.end_transaction(producer, is_commit),
            Step::Flush => {
                self.log().flush().map_err(error_text)?;
                self.flushed()
            }
            Step::Commit => self.commit(),
            Step::WriteBack { seed } => self.write_back(seed),
            Step::FlushDuringAppend { seed } => {
                let job = self.log().begin_flush().map_err(error_text)?;
                let appended = self.append(2, seed);
                job.run().map_err(error_text)?;
                // The flush does not cover a failed append that came after its target offset.
                appended?;
                self.flushed()
            }
            Step::Roll => self.log().roll_if_due(WallMs(i64::MAX)).map(drop).map_err(error_text),
            Step::AdvanceStart(fraction) => self.advance_start(fraction),
            Step::Retain(fraction) => self.retain(fraction),
            Step::Truncate(fraction) => self.truncate(fraction),
            Step::Reset => self.reset(),
            Step::Compact { ms, seed } => self.compact(ms, seed),
            Step::Move { seed } => self.move_log(seed),
            Step::Checkpoint => self.checkpoint(),
            Step::Snapshot => self.log().snapshot_producers().map_err(error_text),
            Step::Corrupt { seed, is_below_recovery_point } => self.corrupt(seed, is_below_recovery_point),
            Step::Kill => self.restart(ShutdownKind::Kill),
            Step::CleanStop => {
                self.stop_cleanly()?;
                self.restart(ShutdownKind::Clean)
            }
            Step::Fault { kind, after } => {
                self.arm_fault(kind, after);
                Ok(())
            }
            Step::LimitFreeSpace(bytes) => {
                let limit = (bytes != u16::MAX).then(|| self.disk.used_bytes() + u64::from(bytes));
                self.expects_errors |= limit.is_some();
                self.disk.set_capacity_bytes(limit);
                Ok(())
            }
        }
    }

    fn log(&mut self) -> &mut Log {
        self.log.as_mut().expect("the log is open at the start of a step")
    }

    fn arm_fault(&mut self, kind: FaultKind, after: u8) {
        self.expects_errors = true;
        self.stats.faults += 1;
        let error = std::io::ErrorKind::Other;
        let fault = match kind {
            FaultKind::ShortWrite(bytes) => Fault::ShortWrite(usize::from(bytes) + 1),
            FaultKind::Full => Fault::Write(std::io::ErrorKind::StorageFull),
            FaultKind::Write => Fault::Write(error),
            FaultKind::Sync => Fault::Sync(error),
            FaultKind::SetLen => Fault::SetLen(error),
            FaultKind::Rename => Fault::Rename(error),
            FaultKind::Create => Fault::Create(error),
        };
        self.disk.inject_after(u32::from(after), fault);
    }
}

impl Stats {
    /// Adds the statistics of another run.
    pub fn add(&mut self, other: Self) {
        self.power_cuts += other.power_cuts;
        self.interrupted_startups += other.interrupted_startups;
        self.startups += other.startups;
        self.batches += other.batches;
        self.journaled += other.journaled;
        self.faults += other.faults;
        self.first_interrupted_step = self.first_interrupted_step.or(other.first_interrupted_step);
        for (name, count) in other.power_cuts_by_step {
            *self.power_cuts_by_step.entry(name).or_default() += count;
        }
    }
}
