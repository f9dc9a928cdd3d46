//! What the parts of one command share: the store, the clock, the throttle, the progress and the rule for retries.

use std::cell::Cell;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use klamm_client::runtime::Runtime;
use klamm_protocol::time::MonoMs;
use klamm_util::backoff::Backoff;
use tokio::sync::SetOnce;

use crate::error::BackupError;
use crate::repository::Repository;

/// The size of one fetch or append.
pub(crate) const REQUEST_BYTES_MAX: usize = 2 << 20;
const REQUEST_BYTES_MIN: u64 = 16 << 10;
const BACKOFF: Backoff = Backoff::from_ms(20, 2_000);
/// A store's errors do not say whether they will pass, so a full disk must not take the whole wait to be reported.
const STORE_WAIT_MAX: Duration = Duration::from_secs(120);
/// A shorter delay, such as an election, is not worth a warning.
const QUIET_MS: u64 = 10_000;
const WARNING_INTERVAL_MS: u64 = 30_000;

/// One run of a backup command.
pub struct Job {
    /// The backups.
    pub repository: Repository,
    /// The most bytes of records to transfer in a second.
    pub bytes_per_second_max: Option<NonZeroU64>,
    /// How long to wait for an unavailable broker.
    pub wait: Duration,
    /// How far the command has come.
    pub progress: Progress,
    pub(crate) runtime: Arc<dyn Runtime>,
    /// When the throttle allows the next transfer, in microseconds of monotonic time.
    paid_until_us: Cell<u64>,
    next_warning: Cell<MonoMs>,
    interruption: SetOnce<()>,
}

/// The progress of a command. It counts offsets, or objects for `verify` and `prune`.
#[derive(Debug, Default)]
pub struct Progress {
    /// The finished work.
    pub done: Cell<u64>,
    /// All work, or zero if that is not known yet.
    pub total: Cell<u64>,
    /// The bytes of records that have been transferred.
    pub bytes: Cell<u64>,
}

/// Counts the consecutive failures of one operation.
pub(crate) struct Retries<'a> {
    job: &'a Job,
    first_failed_at: Option<MonoMs>,
    failure_count: u32,
}

impl Job {
    /// Creates a job without a throttle.
    #[must_use]
    pub fn new(repository: Repository) -> Self {
        Self {
            runtime: repository.runtime.clone(),
            repository,
            bytes_per_second_max: None,
            wait: STORE_WAIT_MAX,
            progress: Progress::default(),
            paid_until_us: Cell::default(),
            next_warning: Cell::new(MonoMs(0)),
            interruption: SetOnce::new(),
        }
    }

    /// Makes the command save its progress and fail with [`BackupError::Interrupted`].
    pub fn interrupt(&self) {
        let _ = self.interruption.set(());
    }

    pub(crate) async fn unless_interrupted<T>(
        &self,
        work: impl Future<Output = Result<T, BackupError>>,
    ) -> Result<T, BackupError> {
        tokio::select! { biased;
            _ = self.interruption.wait() => Err(BackupError::Interrupted),
            outcome = work => outcome,
        }
    }

    pub(crate) fn now_ms(&self) -> i64 {
        self.runtime.wall().0
    }

    pub(crate) async fn sleep(&self, duration: Duration) {
        self.runtime.sleep_until(self.runtime.deadline_after(duration)).await;
    }

    /// Returns a size that is small enough for the throttle to be smooth.
    pub(crate) fn request_bytes(&self) -> usize {
        let share = self.bytes_per_second_max.map_or(u64::MAX, |rate| rate.get() / 8);
        share.clamp(REQUEST_BYTES_MIN, REQUEST_BYTES_MAX as u64) as usize
    }

    /// Counts a transfer that began at `began`, and waits for as long as the throttle requires.
    pub(crate) async fn pay_for(&self, bytes: usize, began: MonoMs) {
        self.progress.bytes.update(|total| total + bytes as u64);
        if let Some(rate) = self.bytes_per_second_max {
            self.paid_until_us.update(|until| until.max(began.0 * 1_000) + bytes as u64 * 1_000_000 / rate);
            self.runtime.sleep_until(MonoMs(self.paid_until_us.get() / 1_000)).await;
        }
    }

    pub(crate) fn retries(&self) -> Retries<'_> {
        Retries { job: self, first_failed_at: None, failure_count: 0 }
    }

    pub(crate) async fn retrying<T>(
        &self,
        attempt: impl AsyncFn() -> Result<T, BackupError>,
    ) -> Result<T, BackupError> {
        // The time of a first attempt that hangs counts too.
        let mut retries = Retries { first_failed_at: Some(self.runtime.mono()), ..self.retries() };
        loop {
            match Box::pin(attempt()).await {
                Ok(value) => return Ok(value),
                Err(error) => retries.pause_after(error).await?,
            }
        }
    }
}

impl Progress {
    pub(crate) fn add_work(&self, count: i64) {
        self.total.update(|total| total.saturating_add_signed(count));
    }

    /// The count is negative if work must be repeated.
    pub(crate) fn advance(&self, count: i64) {
        self.done.update(|done| done.saturating_add_signed(count));
    }
}

impl Retries<'_> {
    pub(crate) fn reset(&mut self) {
        *self = self.job.retries();
    }

    /// Returns whether the failures have lasted for longer than a change of the metadata takes to spread.
    pub(crate) fn have_lasted(&self) -> bool {
        self.first_failed_at.is_some_and(|first| self.job.runtime.mono().since_ms(first) >= QUIET_MS)
    }

    /// Waits for the next attempt, or returns `error` if there is to be none.
    pub(crate) async fn pause_after(&mut self, error: BackupError) -> Result<(), BackupError> {
        let job = self.job;
        let now = job.runtime.mono();
        let waited = Duration::from_millis(now.since_ms(*self.first_failed_at.get_or_insert(now)));
        let limit =
            if matches!(error, BackupError::Store { .. }) { job.wait.min(STORE_WAIT_MAX) } else { job.wait };
        if !error.is_transient() || waited >= limit {
            return Err(error);
        }

        if self.have_lasted() && now >= job.next_warning.get() {
            job.next_warning.set(now.plus_ms(WARNING_INTERVAL_MS));
            tracing::warn!("{error}; waiting for up to {} s more", (limit - waited).as_secs());
        }
        self.failure_count += 1;
        job.sleep(BACKOFF.delay(self.failure_count)).await;
        Ok(())
    }
}
