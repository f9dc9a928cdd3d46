//! Flips a bit on the device, in bytes that a CRC covers.
//!
//! If the batch is below the checkpointed recovery point, reads of it are rejected from then on, its bytes
//! stay in place, and all other batches are served. If it is after the recovery point, the next startup
//! truncates the log there and permanently saves all durable data from that point on in a separate file.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use klamm_log::QuarantinedRange;
use klamm_log::disk::Disk;
use klamm_protocol::ids::{Offset, PartitionIndex};
use klamm_util::random::Rng;

use super::{Simulation, StepResult, error_text};
use crate::model::Batch;

/// The position in a batch at which the bytes covered by its CRC begin.
const CRC_START: u64 = 21;
/// An upper bound on the size of any file in the log.
const FILE_BYTES_MAX: u64 = 1 << 24;

/// The corruption that has been injected.
#[derive(Default)]
pub(super) struct Damage {
    /// The batches whose reads may be rejected, by base offset, each with its original and its corrupted
    /// form.
    quarantined: BTreeMap<i64, (Batch, Vec<u8>)>,
    /// The offset at which the next startup must truncate the log.
    pub(super) truncates_at: Option<i64>,
    /// The on-disk bytes of the batches that this truncation removes.
    set_aside: Vec<Vec<u8>>,
}

impl Damage {
    pub(super) fn has_no_quarantined_batches(&self) -> bool {
        self.quarantined.is_empty()
    }
}

impl Simulation {
    /// Corrupts either a batch below the recovery point, or one after it that is followed by other batches.
    pub(super) fn corrupt(&mut self, seed: u64, is_below_recovery_point: bool) -> StepResult {
        self.log().write_chains().map_err(error_text)?;
        if is_below_recovery_point {
            self.checkpoint()?;
        }
        let points = self.directory().recovery_points().map_err(error_text)?.offsets;
        let point = points.get(&("t".to_owned(), PartitionIndex(0))).map_or(0, |point| point.0);

        let live = &self.model.live;
        let durable: Vec<&Batch> =
            live.readable().filter(|batch| batch.next_offset() <= self.model.durable_end).collect();
        let last = durable.last().map_or(0, |batch| batch.base());
        let is_candidate = |batch: &&&Batch| match is_below_recovery_point {
            true => batch.next_offset() <= point && !self.damage.quarantined.contains_key(&batch.base()),
            false => batch.base() >= point && batch.base() < last,
        };
        let candidates: Vec<&Batch> = durable.iter().filter(is_candidate).copied().collect();
        let mut rng = Rng::new(seed);
        if candidates.is_empty() {
            return Ok(());
        }

        let batch = candidates[rng.below(candidates.len() as u64) as usize].clone();
        let mut damaged = batch.bytes.clone();
        let byte_index = CRC_START + rng.below(damaged.len() as u64 - CRC_START);
        let bit = 1 << rng.below(8);
        damaged[byte_index as usize] ^= bit;

        let durable_after = durable.iter().filter(|other| other.base() > batch.base());
        let durable_after: Vec<Vec<u8>> = durable_after.map(|other| other.bytes.clone()).collect();

        let view = self.log().view();
        let region = view.read(Offset(batch.base()), view.limits().end, 1, true).map_err(error_text)?;
        let region = region.ok_or("the batch to corrupt cannot be read")?;
        self.disk
            .tamper(region.file.path(), |bytes| bytes[(region.position + byte_index) as usize] ^= bit)
            .map_err(error_text)?;

        if is_below_recovery_point {
            self.damage.quarantined.insert(batch.base(), (batch, damaged));
        } else {
            self.damage.truncates_at = Some(batch.base());
            self.damage.set_aside = [vec![damaged], durable_after].concat();
        }
        Ok(())
    }

    /// Returns the original batch for a quarantined range, after checking that its corrupted bytes are still
    /// there.
    pub(super) fn quarantined_batch(&self, path: &Path, range: &QuarantinedRange) -> Result<Batch, String> {
        let unknown = || format!("{range:?} is unexpectedly quarantined");
        let (batch, damaged) = self.damage.quarantined.get(&range.offset.0).ok_or_else(unknown)?;
        if batch.next_offset() != range.end_offset.0 {
            return Err(unknown());
        }
        let bytes = self.disk.read_file(path, FILE_BYTES_MAX).map_err(error_text)?;
        match bytes.get(range.position as usize..range.end_position as usize) {
            Some(on_disk) if on_disk == damaged => Ok(batch.clone()),
            _ => Err(format!("the bytes of {range:?} are no longer on disk")),
        }
    }

    /// Checks that the batches that recovery set aside still exist.
    pub(super) fn check_set_aside(&self) -> StepResult {
        if self.damage.set_aside.is_empty() || self.damage.truncates_at.is_some() {
            return Ok(());
        }
        let dir = self.log_path();
        let mut files = Vec::new();
        let entries = self.disk.list_dir(&dir).map_err(error_text)?;
        for entry in entries.iter().filter(|entry| entry.name.contains(".log")) {
            files.push(self.disk.read_file(&dir.join(&entry.name), FILE_BYTES_MAX).map_err(error_text)?);
        }
        let on_disk: BTreeSet<&[u8]> = files.iter().flat_map(|file| batches_in(file)).collect();
        match self.damage.set_aside.iter().position(|bytes| !on_disk.contains(&bytes[..])) {
            None => Ok(()),
            Some(lost) => Err(format!("batch {lost} of those that were set aside is missing")),
        }
    }
}

/// Splits a file into batches by their length fields.
fn batches_in(file: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut rest = file;
    std::iter::from_fn(move || {
        let length = u32::from_be_bytes(*rest.get(8..)?.first_chunk()?);
        let (batch, remainder) = rest.split_at_checked(length as usize + 12)?;
        rest = remainder;
        Some(batch)
    })
}
