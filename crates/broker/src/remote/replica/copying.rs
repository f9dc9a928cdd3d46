//! Chooses the segments to copy, and confirms the finished copies.

use std::sync::atomic::Ordering;

use klamm_cluster::config::TopicConfig;
use klamm_host::Pool;
use klamm_log::LogError;
use klamm_protocol::ids::Uuid;
use klamm_protocol::time::MonoMs;
use klamm_tiering::{CopyLag, Extent, RemoteSegment, SegmentState};

use super::shared::{Replica, SEGMENTS_PER_ROUND_MAX, StepResult};
use crate::remote::copy::SegmentCopy;
use crate::remote::error::RemoteError;
use crate::remote::objects::SegmentObjects;

/// The delay after a segment or its new copy has turned out to be corrupt. Each attempt uploads the segment again.
const CORRUPT_RETRY_MS: u64 = 600_000;
/// The shortest effective `klamm.remote.copy.max.delay.ms`.
const ROLL_INTERVAL_MS_MIN: u64 = 1_000;

pub(super) struct Copying {
    /// A copy that has failed, and will be resumed.
    unfinished: Option<SegmentCopy>,
    paused_until: MonoMs,
    /// The segment that this task has copied last.
    last_copy: Option<Uuid>,
}

impl Copying {
    pub(super) fn new() -> Self {
        Self { unfinished: None, paused_until: MonoMs(0), last_copy: None }
    }

    pub(super) fn has_failed(&self) -> bool {
        self.unfinished.is_some()
    }

    pub(super) fn segment_id(&self) -> Option<Uuid> {
        self.unfinished.as_ref().map(SegmentCopy::segment_id)
    }

    pub(super) async fn abandon_unwanted(&mut self) {
        if let Some(copy) = self.unfinished.take_if(|copy| !copy.is_wanted()) {
            self.paused_until = MonoMs(0);
            copy.abandon().await;
        }
    }
}

impl Replica<'_> {
    /// Advances the offset below which local segments may be deleted. Each replica looks for the objects itself, so a
    /// directory that is not shared fills the disks but loses nothing.
    pub(super) async fn confirm_copies(&self, copying: &mut Copying) -> StepResult {
        let view = &self.partition.view;
        let generation = view.generation();
        let lineage = self.lineage()?;
        let mut end = view.copied_end().min(lineage.copied_end());
        let copies = Vec::from_iter(lineage.copies_from(end).take(SEGMENTS_PER_ROUND_MAX));

        let mut result = Ok(copies.len() == SEGMENTS_PER_ROUND_MAX);
        for Extent { segment, offsets } in copies {
            if let Err(error) = SegmentObjects::new(&self.remote, &self.id, segment.clone()).verify().await {
                // A damaged copy is made again, but a store that loses whatever it gets must not cause an endless loop.
                if copying.last_copy == Some(segment.id) && matches!(error, RemoteError::Corrupt { .. }) {
                    copying.last_copy = None;
                    copying.paused_until = self.remote.now().plus_ms(CORRUPT_RETRY_MS);
                }
                result = Err(error);
                break;
            }
            end = offsets.end;
        }

        if end != view.copied_end() {
            self.partition
                .with_log(&self.remote.broker.host, move |log| log.set_copied_end(end, generation))
                .await;
            self.partition.tiered.eviction_due.notify_one();
        }
        result
    }

    pub(super) async fn copy_segment(&self, copying: &mut Copying) -> StepResult {
        // A leader with a full disk may be unable to confirm its leadership, but must copy to get space. A copy by a former leader is only
        // redundant.
        let config = self.config()?;
        let may_copy = self.partition.is_leader() || self.copies_as_follower.load(Ordering::Relaxed);
        if !may_copy || config.remote_log_copy_disable || self.partition.is_held() {
            return Ok(false);
        }
        if self.remote.now() < copying.paused_until {
            return Err(RemoteError::CopyPaused);
        }

        let is_first_attempt = !copying.has_failed();
        if is_first_attempt {
            self.roll_if_overdue(&config).await?;
            copying.unfinished = self.next_copy(&config).await?;
        }
        let Some(mut copy) = copying.unfinished.take() else { return Ok(false) };
        self.is_copying.store(is_first_attempt, Ordering::Relaxed);
        let result = copy.resume().await;
        self.is_copying.store(false, Ordering::Relaxed);

        match result {
            Ok(()) => {
                copying.last_copy = Some(copy.segment_id());
                Ok(true)
            }
            Err(error) if copy.is_wanted() && !matches!(error, RemoteError::Changed) => {
                if matches!(error, RemoteError::Log(LogError::Corrupt { .. })) {
                    copying.paused_until = self.remote.now().plus_ms(CORRUPT_RETRY_MS);
                }
                copying.unfinished = Some(copy);
                Err(error)
            }
            Err(_) => {
                copy.abandon().await;
                Err(RemoteError::Changed)
            }
        }
    }

    async fn roll_if_overdue(&self, config: &TopicConfig) -> Result<(), RemoteError> {
        let Some(delay_ms_max) = config.remote_copy_delay_ms_max else { return Ok(()) };
        let now = self.remote.broker.host.wall();
        self.change_log(move |log| {
            if log.active_segment_age_ms(now) >= delay_ms_max.max(ROLL_INTERVAL_MS_MIN) {
                log.roll_now(now)?;
            }
            Ok(None)
        })
        .await
    }

    /// Chooses the first segment that has no copy, if it is closed, stable and old enough.
    async fn next_copy(&self, config: &TopicConfig) -> Result<Option<SegmentCopy>, RemoteError> {
        let host = &self.remote.broker.host;
        let leader_epoch = self.partition.leader_epoch();
        let lineage = self.lineage()?;
        let (limits, segments) = self.partition.view.load();
        let copied_end = lineage.copied_end();
        let [local, later @ ..] = &segments[segments.floor(copied_end)..] else { return Ok(None) };
        let Some(next) = later.first().filter(|next| next.base_offset() <= limits.last_stable.offset) else {
            return Ok(None);
        };

        let offsets = local.base_offset()..next.base_offset();
        let epochs = lineage.epochs_within(&offsets);
        if epochs.first().is_none_or(|first| first.start > copied_end) {
            return Err(RemoteError::NoEpoch(copied_end));
        }

        let measured = local.clone();
        let timestamp = host.offload(Pool::ColdRead, move || measured.timestamp_for_age()).await;
        let read_error =
            |source| LogError::Io { action: "read", path: local.file().path().to_owned(), source };
        let now = host.wall();
        let max_timestamp_ms = timestamp.map_err(read_error)?.unwrap_or(now.0);

        let lag = CopyLag {
            bytes: u64::try_from(config.remote_copy_lag_bytes).ok(),
            age_ms: Some(config.remote_copy_lag_ms).filter(|ms| *ms >= 0),
        };
        let needs_space = !self.partition.has_spare_space() || !self.partition.is_writable();
        if !needs_space
            && config.remote_copy_delay_ms_max.is_none()
            && !lag.has_passed(
                now.0.saturating_sub(max_timestamp_ms),
                later.iter().map(|segment| u64::from(segment.size_bytes())).sum(),
            )
        {
            return Ok(None);
        }

        let segment = RemoteSegment {
            id: Uuid::from_random(host.random()),
            offsets,
            max_timestamp_ms,
            started_at: now,
            epochs,
            size_bytes: local.size_bytes(),
            may_have_aborts: true,
            state: SegmentState::CopyStarted,
            custom_metadata: Box::default(),
        };
        Ok(Some(SegmentCopy::new(
            self.remote.clone(),
            self.partition.clone(),
            leader_epoch,
            local.clone(),
            segment,
        )))
    }
}
