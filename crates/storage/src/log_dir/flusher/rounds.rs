//! A flush round: selects the system calls that make the partitions durable, and reports the results.
//!
//! A few files are flushed individually, and many files with a single sync of their file system. If the
//! directory has a commit journal, new batches from several partitions are written to it instead (see
//! `docs/adr/0014-commit-journal.md`).
//!
//! **Invariants:** a partition is listed for write-back before its batches are written to the journal. A failed flush takes
//! the directory offline before its round ends, because the next round in that slot would not see the error.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use klamm_host::Host;
use klamm_log::disk::FileSystem;
use klamm_log::{CommitJournal, FlushJob, JournalRound, LogError};
use klamm_util::sync::Poison;

use super::Flushable;
use super::schedule::Round;
use crate::log_dir::DirState;

/// Above this many file syncs, one sync of the file system is cheaper.
const FILE_SYNCS_MAX: usize = 8;
/// A larger round bypasses the journal, because writing its data twice would cost more than it saves.
const JOURNALED_BYTES_MAX: u64 = 1 << 20;
/// So does a round with few files that have more new bytes than this on average. They are flushed at the same time.
const JOURNALED_BYTES_PER_FILE_MAX: u64 = 48 << 10;

/// The most data submitted to the device at once, which limits how long other I/O has to wait.
const WRITE_OUT_BYTES: u32 = 128 << 10;

/// A partition, the number of bytes that this round makes durable, and the flush that does so.
type Job = (Arc<dyn Flushable>, u64, FlushJob);

impl DirState {
    /// Runs and ends a round for partitions that readers or producers are waiting for.
    pub(super) fn commit_round(&self, host: &Host, round: &Round) {
        let _guard = RoundGuard(self);
        let started_us = host.mono_us();
        let mut jobs =
            self.begin_jobs(round.partitions.clone(), |partition| partition.begin_flush_for_commit());

        // A waiter may have listed a partition again while the previous round was flushing it.
        for (partition, bytes, job) in jobs.extract_if(.., |(.., job)| job.is_durable()) {
            self.finish_job(host, partition, bytes, job.finish_journaled().map(drop));
        }
        if jobs.is_empty() {
            return self.flusher.end_round(round, None);
        }

        if self.should_journal(&jobs) {
            match self.flusher.journal.get() {
                Some(journal) => jobs = self.commit_via_journal(host, journal, round, jobs),
                None if jobs.len() > 1 => self.flusher.request_journal(host),
                None => {}
            }
        }
        for partition in self.flush_jobs(host, jobs, self.flusher.file_systems[round.slot].as_deref()) {
            self.requeue_for_commit(host, partition);
        }

        let flush_us = host.mono_us() - started_us;
        let [count, total_us] = &self.flusher.commit_stats;
        count.fetch_add(1, Ordering::Relaxed);
        total_us.fetch_add(flush_us, Ordering::Relaxed);
        self.flusher.end_round(round, Some(flush_us));
    }

    fn should_journal(&self, jobs: &[Job]) -> bool {
        let bytes: u64 = jobs.iter().filter_map(|(.., job)| job.copy_bytes()).map(u64::from).sum();
        let is_worthwhile = match jobs.len() {
            // A write-back may be holding the flush lock of any log.
            _ if self.flusher.is_writing_back.load(Ordering::SeqCst) => true,
            // Flushing a single partition is as fast as journaling it.
            1 => false,
            count @ ..=FILE_SYNCS_MAX => bytes <= count as u64 * JOURNALED_BYTES_PER_FILE_MAX,
            _ => true,
        };
        is_worthwhile && bytes <= JOURNALED_BYTES_MAX
    }

    /// Runs a round that fully flushes `partitions`, and returns those whose flush was postponed.
    pub(super) fn write_back_round(
        &self,
        host: &Host,
        partitions: Vec<Arc<dyn Flushable>>,
    ) -> Vec<Arc<dyn Flushable>> {
        let _guard = RoundGuard(self);
        let jobs = self.begin_jobs(partitions, |partition| partition.begin_flush_for_write_back());
        let chunk_bytes = WRITE_OUT_BYTES / host.scale_down_factor();
        let written = jobs.iter().try_for_each(|(partition, _, job)| partition.write_out(job, chunk_bytes));
        if let Err(error) = written {
            self.fail_all(error, &jobs);
            return Vec::new();
        }
        self.flush_jobs(host, jobs, self.flusher.write_back_file_system.as_deref())
    }

    fn begin_jobs(
        &self,
        partitions: Vec<Arc<dyn Flushable>>,
        begin: impl Fn(&dyn Flushable) -> (u64, FlushJob),
    ) -> Vec<Job> {
        let mut jobs = Vec::with_capacity(partitions.len());
        for partition in partitions {
            if let Some(failure) = self.failure() {
                // Do not flush again: the flush could succeed even though the failed one lost data.
                partition.flush_failed(failure.clone());
            } else {
                let (bytes, job) = begin(&*partition);
                jobs.push((partition, bytes, job));
            }
        }
        jobs
    }

    /// Writes to the journal the jobs for which that is sufficient, and returns the other jobs.
    fn commit_via_journal(
        &self,
        host: &Host,
        journal: &CommitJournal,
        round: &Round,
        jobs: Vec<Job>,
    ) -> Vec<Job> {
        let copying = self.flusher.copying.lock().unpoisoned();
        let mut copies = JournalRound::new();
        let (journaled, mut others): (Vec<Job>, Vec<Job>) =
            jobs.into_iter().partition(|(partition, _, job)| {
                let (topic_id, index) = partition.key();
                // If the batches cannot be read, fall back to a flush, which reports the error.
                partition.may_be_journaled() && copies.add(topic_id, index, job).unwrap_or(false)
            });
        if journaled.is_empty() {
            return others;
        }

        self.add_journaled(host, journaled.iter().map(|(partition, ..)| partition));
        let is_written = journal.write(copies, round.expects_overlap);
        let is_nearly_full = journal.is_nearly_full();
        drop(copying);
        if is_nearly_full {
            self.expedite_write_back(host);
        }
        if !is_written {
            others.extend(journaled);
            return others;
        }

        if let Err(error) = journal.flush(round.slot) {
            others.extend(journaled);
            self.fail_all(error, &others);
            return Vec::new();
        }
        for (partition, bytes, job) in journaled {
            self.finish_job(host, partition, bytes, job.finish_journaled().map(drop));
        }
        others
    }

    /// Takes the directory offline and fails all `jobs`, because nothing may be flushed after a failure.
    fn fail_all(&self, error: LogError, jobs: &[Job]) {
        self.fail(&error);
        let error = Arc::new(error);
        for (partition, ..) in jobs {
            partition.flush_failed(error.clone());
        }
    }

    /// Flushes the segments, and returns the partitions that were postponed for lack of file descriptors.
    /// Those lose no data, and their waiters keep waiting.
    fn flush_jobs(
        &self,
        host: &Host,
        jobs: Vec<Job>,
        file_system: Option<&dyn FileSystem>,
    ) -> Vec<Arc<dyn Flushable>> {
        if jobs.is_empty() {
            return Vec::new();
        }
        let sync_count: usize = jobs.iter().map(|(_, _, job)| job.sync_count()).sum();
        let postponed = match file_system {
            Some(file_system) if sync_count > FILE_SYNCS_MAX => {
                self.flush_file_system(host, jobs, file_system)
            }
            _ => self.flush_files(host, jobs),
        };
        self.flusher.round_count.fetch_add(1, Ordering::SeqCst);
        postponed
    }

    fn flush_file_system(
        &self,
        host: &Host,
        jobs: Vec<Job>,
        file_system: &dyn FileSystem,
    ) -> Vec<Arc<dyn Flushable>> {
        let outcome = file_system
            .sync()
            .map_err(|source| LogError::Io {
                action: "sync the file system of",
                path: self.path.clone(),
                source,
            })
            // XFS may leave the last bytes in the disk's write cache. Syncing any one file flushes that
            // cache.
            .and_then(|()| jobs.iter().find_map(|(_, _, job)| job.sync_one()).unwrap_or(Ok(())));

        match outcome {
            Err(error) if error.lacks_descriptors() => {
                let postpone = |(partition, bytes, _): Job| {
                    partition.flush_postponed(host.mono(), bytes, &error);
                    partition
                };
                jobs.into_iter().map(postpone).collect()
            }
            outcome => {
                if let Err(error) = &outcome {
                    // Fail the directory immediately, because another round may not see this error.
                    self.fail(error);
                }
                for (partition, bytes, job) in jobs {
                    let result = job.finish_after_syncfs(&outcome).map(drop);
                    self.finish_job(host, partition, bytes, result);
                }
                Vec::new()
            }
        }
    }

    fn flush_files(&self, host: &Host, jobs: Vec<Job>) -> Vec<Arc<dyn Flushable>> {
        let run = |(partition, bytes, job): Job| (partition, bytes, job.run().map(drop));
        let results = match jobs.len() {
            1 => jobs.into_iter().map(run).collect(),
            _ => host.map_parallel(jobs, FILE_SYNCS_MAX, run),
        };

        let finish = |(partition, bytes, result)| self.finish_job(host, partition, bytes, result);
        results.into_iter().filter_map(finish).collect()
    }

    /// Reports the result of a flush to its partition. Returns the partition if it must wait for another
    /// round.
    fn finish_job(
        &self,
        host: &Host,
        partition: Arc<dyn Flushable>,
        bytes: u64,
        result: Result<(), LogError>,
    ) -> Option<Arc<dyn Flushable>> {
        match result {
            Ok(()) => partition.flushed(bytes),
            // The partition was deleted during the round, so its directory is gone and it has no waiters.
            Err(LogError::Io { source, .. })
                if source.kind() == std::io::ErrorKind::NotFound && partition.is_closed() => {}
            Err(error) if error.lacks_descriptors() => {
                partition.flush_postponed(host.mono(), bytes, &error);
                return Some(partition);
            }
            Err(error) => {
                self.fail(&error);
                partition.flush_failed(Arc::new(error));
            }
        }
        None
    }
}

/// Takes the directory offline if a round panics, because it is then unknown which data is durable and
/// waiters must receive an error.
pub(super) struct RoundGuard<'a>(pub(super) &'a DirState);

impl Drop for RoundGuard<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let reason = "a flush panicked".to_owned();
            self.0.fail(&LogError::Poisoned { path: self.0.path.clone(), reason });
        }
    }
}
