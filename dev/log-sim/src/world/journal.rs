//! Uses the directory's commit journal as a flusher does.

use klamm_log::{ChainBudget, CommitJournal, JournalRound};
use klamm_protocol::ids::PartitionIndex;

use super::restarts::TOPIC_ID;
use super::{Simulation, StepResult, error_text};
use crate::sabotage::sabotaged;

/// The size of each half of the journal. It is small, so that a half occasionally fills up.
const HALF_BYTES: u32 = 2_048;

impl Simulation {
    /// Makes the appended records durable, through the journal if possible.
    pub(super) fn commit(&mut self) -> StepResult {
        if self.journal.is_none() {
            let disk = sabotaged(&self.disk, self.sabotage);
            // If the journal cannot be created, a commit falls back to a flush.
            self.journal = CommitJournal::create(&*disk, self.directory().path(), HALF_BYTES, 7).ok();
            let journal = self.journal.as_ref().filter(|_| self.is_flushed_mode);
            self.chains = journal
                .map(|journal| ChainBudget::new(journal.reserve_file(), 2 * u64::from(HALF_BYTES), u32::MAX));
        }
        if let Some(chains) = &self.chains {
            chains.review(u64::MAX);
        }

        let job = self.log().begin_flush().map_err(error_text)?;
        let mut round = JournalRound::new();
        let can_journal = round.add(TOPIC_ID, PartitionIndex(0), &job).map_err(error_text)?;
        let written = match &self.journal {
            Some(journal) if can_journal && journal.write(&mut round, ()) => journal.flush(0).map(|()| true),
            _ => Ok(false),
        };

        match written {
            Ok(true) => job.finish_journaled().map_err(error_text)?,
            Ok(false) => job.run().map_err(error_text)?,
            Err(error) => {
                // The directory goes offline.
                self.log = None;
                return Err(error.to_string());
            }
        };
        self.stats.journaled += u64::from(can_journal);
        self.flushed()
    }

    /// Flushes the log while more records are appended and committed, and then clears the journal.
    pub(super) fn write_back(&mut self, seed: u64) -> StepResult {
        let full = self.journal.as_ref().map(CommitJournal::switch_half);
        let job = self.log().begin_flush().map_err(error_text)?;
        self.append(1, seed)?;
        self.commit()?;
        job.run().map_err(error_text)?;
        self.flushed()?;
        self.clear_half(full)
    }

    /// Clears the journal before a truncation, because journaled batches would restore the truncated records.
    pub(super) fn clear_journal(&mut self) -> StepResult {
        if self.journal.is_some() {
            let full = self.journal.as_ref().map(CommitJournal::switch_half);
            self.log().flush().map_err(error_text)?;
            self.flushed()?;
            self.clear_half(full)?;
        }
        Ok(())
    }

    fn clear_half(&mut self, full: Option<klamm_log::FullHalf>) -> StepResult {
        let cleared = match (&self.journal, full) {
            (Some(journal), Some(full)) => journal.clear(&full),
            _ => Ok(()),
        };
        if cleared.is_err() {
            self.log = None;
        }
        cleared.map_err(error_text)
    }
}
