//! Manages the log directory, and restarts the log after each kind of shutdown.

use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;

use klamm_log::directory::{CleanShutdown, LogDirectory, OffsetCheckpoint, TopicIds};
use klamm_log::disk::Fault;
use klamm_log::{Log, OpenLogOptions, read_journal, remove_journal};
use klamm_protocol::ids::{BrokerEpoch, LeaderEpoch, Offset, PartitionIndex, TopicId, Uuid};

use super::{Simulation, StepResult, error_text};
use crate::model::Contents;
use crate::sabotage::sabotaged;
use crate::step::PowerCut;

const DIRECTORY: &str = "/disk/logs";
pub(super) const TOPIC_ID: TopicId = TopicId(Uuid(5000));

/// The kind of shutdown that precedes a restart.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ShutdownKind {
    PowerCut,
    Kill,
    Clean,
}

impl Simulation {
    pub(super) fn directory(&self) -> &LogDirectory {
        self.directory.as_ref().expect("the log directory is open")
    }

    pub(super) fn write_recovery_point(&self, recovery_point: i64) -> StepResult {
        let points = OffsetCheckpoint::from([(("t".to_owned(), PartitionIndex(0)), Offset(recovery_point))]);
        self.directory().write_recovery_points(&points, &TopicIds::new()).map_err(error_text)
    }

    pub(super) fn checkpoint(&mut self) -> StepResult {
        let recovery_point = self.log().recovery_point().0;
        self.write_checkpoints(recovery_point)
    }

    pub(super) fn write_checkpoints(&mut self, recovery_point: i64) -> StepResult {
        let start = self.model.live.log_start;
        self.write_recovery_point(recovery_point)?;
        let starts = OffsetCheckpoint::from([(("t".to_owned(), PartitionIndex(0)), Offset(start))]);
        self.directory().write_log_starts(&starts, true).map_err(error_text)?;
        self.model.log_start_durable = start;
        Ok(())
    }

    pub(super) fn stop_cleanly(&mut self) -> StepResult {
        let log = self.log.take().expect("the log is open at the start of a step");
        let end = self.model.live.end;
        log.close().map_err(error_text)?;
        self.model.flushed(end);
        remove_journal(&**self.directory().disk(), self.directory().path()).map_err(error_text)?;
        self.write_checkpoints(end)?;
        self.directory()
            .write_clean_shutdown(CleanShutdown { broker_epoch: BrokerEpoch(1) })
            .map_err(error_text)
    }

    pub(super) fn restart_after_power_cut(&mut self, cut: PowerCut) -> StepResult {
        self.stats.power_cuts += 1;
        self.disk = self.disk.after_power_cut(cut.seed);
        self.disk.set_capacity_bytes(None);
        if let Some(after) = cut.again_after {
            self.disk.cut_power_after(after);
            match self.restart(ShutdownKind::PowerCut) {
                Err(_) if self.disk.is_off() => {
                    self.stats.interrupted_startups += 1;
                    let again = PowerCut { again_after: None, seed: cut.seed ^ 1, ..cut };
                    return self.restart_after_power_cut(again);
                }
                Ok(()) if self.disk.is_off() => return Err("startup succeeded without power".to_owned()),
                Ok(()) => {
                    // Startup finished before the second power cut, so it was checked like any other.
                    self.disk.cut_power_after(u64::MAX);
                    return Ok(());
                }
                Err(error) => return Err(error),
            }
        }
        self.restart(ShutdownKind::PowerCut)
    }

    pub(super) fn restart(&mut self, shutdown: ShutdownKind) -> StepResult {
        if shutdown == ShutdownKind::Kill {
            // A killed process does not write its chain.
            self.disk.inject(Fault::Write(ErrorKind::Other));
        }
        self.log = None;
        self.journal = None;
        self.chains = None;
        self.directory = None;
        if shutdown != ShutdownKind::PowerCut {
            self.disk.clear_faults();
            self.disk.set_capacity_bytes(None);
            if self.disk.has_failed_dir_sync() {
                // The file system accepts no more writes until the machine reboots.
                let seed = self.disk.steps_done();
                return self.restart_after_power_cut(PowerCut { after: 0, seed, again_after: None });
            }
        }

        let disk = sabotaged(&self.disk, self.sabotage);
        let directory = LogDirectory::open(Arc::clone(&disk), Path::new(DIRECTORY)).map_err(error_text)?;
        let was_clean = directory.clean_shutdown().map_err(error_text)?.is_some();
        if shutdown == ShutdownKind::PowerCut && was_clean && self.model.durable_end < self.model.live.end {
            return Err("found a clean-shutdown file, but the log was not shut down cleanly".to_owned());
        }

        let key = ("t".to_owned(), PartitionIndex(0));
        let offset_in = |offsets: &OffsetCheckpoint| offsets.get(&key).copied().unwrap_or_default();
        let recovery_point = offset_in(&directory.recovery_points().map_err(error_text)?.offsets);
        let log_start = offset_in(&directory.log_starts().map_err(error_text)?.offsets);
        directory.remove_clean_shutdown().map_err(error_text)?;
        self.directory = Some(directory);
        self.remove_other_directories()?;

        let journal = read_journal(&*disk, Path::new(DIRECTORY)).map_err(error_text)?;
        if let Some(damage) = journal.damage {
            return Err(format!("a crash counts as damage to the journal: {damage}"));
        }
        let mut journaled = journal.logs;
        let path = self.log_path();
        let exists = disk.exists(&path).map_err(error_text)?;
        let open = OpenLogOptions {
            disk: Arc::clone(&disk),
            dir: path,
            topic_id: TOPIC_ID,
            config: self.config.clone(),
            recovery_point,
            log_start,
            high_watermark: None,
            was_clean,
            journaled_batches: journaled.remove(&(TOPIC_ID, PartitionIndex(0))).unwrap_or_default(),
            now: self.now,
        };

        let mut log = if exists {
            let (log, report) = Log::open(open).map_err(error_text)?;
            if was_clean && !report.truncations.is_empty() {
                return Err(format!(
                    "the log needed truncation after a clean shutdown: {:?}",
                    report.truncations
                ));
            }
            log
        } else {
            Log::create(open).map_err(error_text)?
        };
        remove_journal(&*disk, Path::new(DIRECTORY)).map_err(error_text)?;

        self.epoch += 1;
        log.assign_leader_epoch(LeaderEpoch(self.epoch)).map_err(error_text)?;

        let found = self.read(&log)?;
        if !exists && self.model.durable_end > 0 {
            return Err("the partition's directory is gone".to_owned());
        }
        let accepted = self.accept_recovered(&found, shutdown)?;

        let flushed = log.view().limits().flushed.offset.0;
        if flushed != found.end {
            return Err(format!(
                "after startup, the log is flushed up to {flushed} but ends at {}",
                found.end
            ));
        }

        self.log = Some(log);
        if found.end < recovery_point.0 {
            // Lower the recovery point, because new appends would otherwise land below it and be assumed
            // durable.
            self.write_recovery_point(found.end)?;
        }

        self.model.restart(accepted, flushed);
        self.damage.truncates_at = None;
        self.expects_errors = false;
        self.stats.startups += 1;
        self.check()
    }

    /// Checks that the log has lost no more than the shutdown and the injected damage allow.
    fn accept_recovered(&mut self, found: &Contents, shutdown: ShutdownKind) -> Result<Contents, String> {
        let truncates_at = self.damage.truncates_at;
        if let Some(offset) = truncates_at {
            if found.end != offset {
                return Err(format!("a log with a corrupt batch at {offset} ends at {}", found.end));
            }
            self.model.durable_end = self.model.durable_end.min(offset);
        }

        let loses_chain = shutdown == ShutdownKind::Kill && self.is_flushed_mode;
        let may_lose =
            shutdown == ShutdownKind::PowerCut || loses_chain || self.is_torn || truncates_at.is_some();
        let accepted = self.model.accept(found, !may_lose)?;
        self.is_torn = false;
        if shutdown == ShutdownKind::Clean && found.log_start != self.model.live.log_start {
            return Err(format!("the log start offset is {} after a clean shutdown", found.log_start));
        }
        Ok(accepted)
    }
}
