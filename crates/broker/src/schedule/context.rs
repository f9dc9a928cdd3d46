//! What all parts of a schedule partition's task share, and how they report a failure.

use std::io;
use std::sync::Arc;

use klamm_coordinator::schedule::{UnknownStep, UnreadableBatch};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::Offset;
use klamm_util::backoff::Backoff;

use crate::broker::Broker;
use crate::broker::schedules::LiveSchedule;

/// The delays between attempts. The first ones are short, because a change of leader is the usual cause.
const BACKOFF: Backoff = Backoff::from_ms(20, 1_000);

#[derive(Debug, thiserror::Error)]
pub(super) enum ScheduleError {
    #[error("cannot read the schedule topic: {0}")]
    Read(ErrorCode),
    #[error("the record at offset {0} cannot be read, or does not match its checksum")]
    Damaged(Offset),
    #[error(transparent)]
    Batch(#[from] UnreadableBatch),
    #[error(transparent)]
    Step(#[from] UnknownStep),
    #[error("cannot use a scratch file: {0}")]
    Scratch(#[from] io::Error),
    #[error("cannot write to the schedule topic: {0}")]
    Commit(ErrorCode),
    #[error("the controller has not issued a producer ID")]
    NoProducerId,
    #[error("the target topic responds with {0}{advice}", advice = advice(*.0))]
    Target(ErrorCode),
    #[error("the target topic has lost records that it had confirmed")]
    TargetTruncated,
    #[error("the topics have changed")]
    Changed,
}

pub(super) struct Context {
    pub broker: Arc<Broker>,
    pub live: Arc<LiveSchedule>,
}

impl Context {
    /// Repeats `attempt` until it succeeds, or fails in a way that requires reading the log again.
    pub(super) async fn retrying<T, F>(&self, attempt: impl Fn() -> F) -> Result<T, ScheduleError>
    where
        F: Future<Output = Result<T, ScheduleError>>,
    {
        let mut failure_count = 0;
        loop {
            match attempt().await {
                Err(
                    error @ (ScheduleError::Commit(_)
                    | ScheduleError::NoProducerId
                    | ScheduleError::Target(_)),
                ) => {
                    self.report(&error);
                }
                result => return result,
            }
            failure_count += 1;
            self.sleep_ms(BACKOFF.delay_ms(failure_count)).await;
        }
    }

    /// Records a failure, which becomes a condition of the broker if it lasts.
    pub(super) fn report(&self, error: &ScheduleError) {
        let log = &self.live.log;
        tracing::debug!(topic = %log.topic, partition = %log.index, %error, "cannot deliver scheduled records");

        let mut status = self.live.status();
        let since = status.failure.take().map_or(self.broker.host.mono(), |(since, _)| since);
        status.failure = Some((since, error.to_string()));
    }

    pub(super) async fn sleep_ms(&self, ms: u64) {
        self.broker.host.sleep_until(self.broker.host.mono().plus_ms(ms)).await;
    }
}

fn advice(error: ErrorCode) -> &'static str {
    match error {
        ErrorCode::InvalidRecord | ErrorCode::MessageTooLarge | ErrorCode::RecordListTooLarge => {
            "; a pending record has no key or is too large for its new settings, so undo the change of cleanup.policy \
             or of the size limit until that record has been delivered"
        }
        ErrorCode::TopicAuthorizationFailed => "; give the brokers' own principal Read and Write on it",
        _ => "",
    }
}
