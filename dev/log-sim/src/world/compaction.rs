//! Compacts the log as a cleaner thread does, with concurrent operations in between.

use klamm_log::cleaner::{CleanSettings, CleanableRange, CompactionLags, Step};
use klamm_log::directory::OffsetCheckpoint;
use klamm_protocol::ids::{Offset, PartitionIndex};
use klamm_protocol::time::WallMs;
use klamm_util::random::Rng;

use super::{Simulation, StepResult, error_text};

/// The `delete.retention.ms` setting, chosen so that tombstones and markers survive a few cleanings.
const DELETE_RETENTION_MS: i64 = 300;

impl Simulation {
    pub(super) fn compact(&mut self, ms: u8, seed: u64) -> StepResult {
        let mut rng = Rng::new(seed);
        self.now = WallMs(self.now.0 + i64::from(ms));

        // Occasionally ignore the checkpoint, so that the clean part is cleaned again.
        let checkpoint = if rng.below(4) == 0 { None } else { self.cleaned_up_to()? };
        let lags = CompactionLags { min_ms: 0, max_ms: i64::MAX, now: self.now };
        let range = CleanableRange::compute(&self.log().view(), checkpoint, Offset(i64::MAX), &lags)
            .map_err(error_text)?;
        let settings = CleanSettings {
            // Occasionally the map fills up, so that only some of the dirty segments are cleaned.
            map_bytes: if rng.below(4) == 0 { 1 } else { 1 << 20 },
            load_factor: if rng.below(2) == 0 { 0.25 } else { 0.9 },
            buffer_bytes: 512,
            delete_retention_ms: DELETE_RETENTION_MS,
            clocks: self.now.into(),
            replicated_end: Offset(i64::MAX),
            hash_key: u128::from(seed),
        };

        let high_watermark = self.log().view().limits().high_watermark.offset.0;
        let mut cleaning = self.log().begin_cleaning(range, settings).map_err(error_text)?;
        cleaning.step().map_err(error_text)?;
        // The cleaner removes only durable data.
        self.record_durable_end()?;
        self.model.cleaned(range.first_uncleanable.0, high_watermark);

        let result = loop {
            let step = match cleaning.step() {
                Ok(step) => step,
                Err(error) => break Err(error.to_string()),
            };
            match step {
                Step::Working { .. } => {
                    if let Err(error) = self.run_concurrent_operation(&mut rng) {
                        break Err(error);
                    }
                }
                Step::Swap(group) => match self.log().replace_segments(&group) {
                    // Occasionally skip removing the replaced segments, as if the process had died first.
                    Ok(Some(replaced)) if rng.below(4) > 0 => {
                        if let Err(error) = replaced.remove() {
                            self.log = None;
                            return Err(error.to_string());
                        }
                    }
                    Ok(_) => {}
                    Err(error) => break Err(error.to_string()),
                },
                Step::Done(end) => break Ok(end),
                Step::Invalidated => return cleaning.abandon().map_err(error_text),
            }
        };

        match result {
            Ok(end) => {
                let cleaned = OffsetCheckpoint::from([(("t".to_owned(), PartitionIndex(0)), end)]);
                self.directory().write_cleaner_offsets(&cleaned).map_err(error_text)
            }
            Err(error) => {
                // If this fails to remove the leftovers, the next startup removes them.
                let _ = cleaning.abandon();
                Err(error)
            }
        }
    }

    fn cleaned_up_to(&self) -> Result<Option<Offset>, String> {
        let cleaned = self.directory().cleaner_offsets().map_err(error_text)?;
        Ok(cleaned.get(&("t".to_owned(), PartitionIndex(0))).copied())
    }

    /// Runs a random concurrent operation between two steps of a long-running one.
    pub(super) fn run_concurrent_operation(&mut self, rng: &mut Rng) -> StepResult {
        match rng.below(24) {
            0 => self.append(1 + rng.below(3) as u8, rng.next_u64()),
            1 => {
                self.log().flush().map_err(error_text)?;
                self.flushed()
            }
            2 if !self.has_producers => self.advance_start(rng.below(128) as u8),
            _ => Ok(()),
        }
    }
}
