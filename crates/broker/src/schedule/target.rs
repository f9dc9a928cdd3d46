//! The partition that receives the records, whichever broker leads it.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use klamm_cluster::config::TopicConfig;
use klamm_coordinator::schedule::{Incarnation, Step};
use klamm_host::Pool;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::Offset;
use klamm_protocol::offset_times::{EARLIEST, LATEST};
use klamm_protocol::schedule::ENABLE_SETTING;
use klamm_storage::partition::Partition;
use klamm_storage::partition::registry::{PartitionUnavailable, Topic};
use klamm_storage::read::plan::Isolation;

use super::context::{Context, ScheduleError};
use super::source::{LogReader, READ_BYTES};
use crate::peers::reads::Source;
use crate::remote::timestamps::TimeQuery;
use crate::remote::{ReadOptions, Remote};

/// The reason why pending records are kept, but not delivered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Hold {
    #[error(
        "the target partition does not exist; create it with {ENABLE_SETTING}=true, or delete the schedule topic"
    )]
    Missing,
    #[error("the target does not have {ENABLE_SETTING}=true; set it, or delete the schedule topic")]
    Disabled,
    #[error("the target is a read-only copy; promote it, or finish its restore")]
    ReadOnly,
}

pub(super) struct Target<'a> {
    cx: &'a Context,
    topic: Arc<Topic>,
    pub incarnation: Incarnation,
}

enum Leader {
    Local(Arc<Partition>),
    Other(Source),
}

impl<'a> Target<'a> {
    pub(super) fn find(cx: &'a Context) -> Result<Self, Hold> {
        let topics = cx.broker.topics.load();
        let log = &cx.live.log;
        let topic = topics.by_name(cx.live.target_name());
        let topic = topic.filter(|topic| (log.index.0 as usize) < topic.partitions.load().len());
        let (topic, schedule) = topic.zip(topics.by_id(log.topic_id)).ok_or(Hold::Missing)?;

        let configs = [topic, schedule].map(|topic| topic.config.load_full());
        if configs.iter().any(|config| config.is_read_only_copy()) {
            return Err(Hold::ReadOnly);
        }
        let [target_link, schedule_link] =
            configs.map(|config| config.mirror_link.as_ref().map_or(0, |link| link.epoch));
        Ok(Self {
            cx,
            topic: topic.clone(),
            incarnation: Incarnation { target: topic.id, target_link, schedule_link },
        })
    }

    /// Like [`Target::find`], for beginning a step. A step that has begun is finished even if scheduling is turned off.
    pub(super) fn find_enabled(cx: &'a Context) -> Result<Self, Hold> {
        Some(Self::find(cx)?).filter(|target| target.config().schedule_enable).ok_or(Hold::Disabled)
    }

    pub(super) fn config(&self) -> Arc<TopicConfig> {
        self.topic.config.load_full()
    }

    /// Returns whether this is neither the target of `step` nor a copy of it.
    pub(super) fn is_recreated_since(&self, step: &Step) -> bool {
        let earlier = step.incarnation.target;
        earlier != self.incarnation.target
            && self.incarnation.target_link == 0
            && self.config().restored_from.find(earlier.0).is_none()
    }

    /// Returns whether the target is a copy that had not got as far as `step` when it was promoted. Its log may not show that
    /// any more, if other records have taken those offsets and have then been removed.
    pub(super) fn was_promoted_before(&self, step: &Step) -> bool {
        let config = self.config();
        let index = self.cx.live.log.index.0;
        let link = config.mirror_link.as_ref().filter(|link| link.epoch != step.incarnation.target_link);
        let archived = config.restored_from.find(step.incarnation.target.0);
        let copied_end = link.and_then(|link| link.offset(index)).or_else(|| archived?.end(index));
        step.from.last.zip(copied_end).is_some_and(|(last, end)| last.target.0 >= end)
    }

    /// Fails if this is no longer the target.
    pub(super) fn check(&self) -> Result<(), ScheduleError> {
        let is_current = Self::find(self.cx).is_ok_and(|target| target.incarnation == self.incarnation);
        if is_current { Ok(()) } else { Err(ScheduleError::Changed) }
    }

    /// Writes a batch, and returns its base offset.
    pub(super) async fn write(&self, batch: Bytes) -> Result<Offset, ScheduleError> {
        let Source { leader, index, .. } = self.source()?;
        self.cx.broker.write_batch(leader, &self.topic, index, batch).await.map_err(|error| match error {
            ErrorCode::OutOfOrderSequenceNumber => ScheduleError::TargetTruncated,
            other => ScheduleError::Target(other),
        })
    }

    /// Returns the offsets from the log's start to its high watermark.
    pub(super) async fn offsets(&self) -> Result<Range<Offset>, ScheduleError> {
        match self.leader()? {
            Leader::Local(log) => Ok(log.view.limits().log_start..log.view.limits().high_watermark.offset),
            Leader::Other(source) => Ok(self.list(source, EARLIEST).await?..self.list(source, LATEST).await?),
        }
    }

    /// Returns the offset of the first record whose timestamp is at least `time_ms`.
    pub(super) async fn offset_at(&self, time_ms: i64) -> Result<Option<Offset>, ScheduleError> {
        let log = match self.leader()? {
            Leader::Local(log) => log,
            Leader::Other(source) => {
                return Ok(Some(self.list(source, time_ms).await?).filter(|offset| offset.0 >= 0));
            }
        };

        let host = &self.cx.broker.host;
        let end = log.view.limits().high_watermark;
        let found = if let Some(remote) = Remote::of(&self.cx.broker).filter(|_| log.view.is_tiered()) {
            let deadline = host.mono().plus_ms(remote.search_timeout_ms());
            remote.find_record(&log, TimeQuery::AtOrAfter(time_ms), end, deadline).await
        } else {
            let search = move || log.view.offset_for_timestamp(time_ms, end);
            host.offload(Pool::ColdRead, search).await.map_err(|_| ErrorCode::KafkaStorageError)
        };
        Ok(found.map_err(ScheduleError::Target)?.map(|record| record.offset))
    }

    /// Returns the first batches of `offsets`. The last one may be incomplete.
    pub(super) async fn read(&self, offsets: Range<Offset>) -> Result<Bytes, ScheduleError> {
        let broker = &self.cx.broker;
        let read = match self.leader()? {
            Leader::Local(log) => self.read_local(&log, offsets).await,
            Leader::Other(source) => {
                broker
                    .brokers
                    .read_batches(&broker.image.load_full(), source, offsets.start, READ_BYTES)
                    .await
            }
        };
        read.map_err(ScheduleError::Target)
    }

    async fn read_local(&self, log: &Arc<Partition>, offsets: Range<Offset>) -> Result<Bytes, ErrorCode> {
        let broker = &self.cx.broker;
        let isolation = Isolation::ReadUncommitted;
        if let Some(remote) =
            Remote::of(broker).filter(|_| log.view.is_tiered() && offsets.start < log.view.local_start())
        {
            let options = ReadOptions { bytes_max: READ_BYTES.into(), isolation, reads_ahead: false };
            return Ok(remote.read(log, offsets, options).await?.bytes);
        }

        let reader = LogReader::new(broker, log);
        let span = broker.host.offload(Pool::ColdRead, move || reader.read(offsets, isolation)).await?;
        Ok(span.map(|span| span.bytes).unwrap_or_default())
    }

    async fn list(&self, source: Source, timestamp: i64) -> Result<Offset, ScheduleError> {
        let broker = &self.cx.broker;
        broker
            .brokers
            .list_offset(&broker.image.load_full(), source, timestamp)
            .await
            .map_err(ScheduleError::Target)
    }

    fn leader(&self) -> Result<Leader, ScheduleError> {
        let source = self.source()?;
        if source.leader != self.cx.broker.config.node_id {
            return Ok(Leader::Other(source));
        }

        let log = self.topic.partition(source.index).map_err(PartitionUnavailable::error_code);
        let log = log.map_err(ScheduleError::Target)?;
        // An earlier or later leader may have committed more.
        if !log.is_watermark_current() || !self.cx.broker.is_leadership_recent(&log) {
            return Err(ScheduleError::Target(ErrorCode::OffsetNotAvailable));
        }
        Ok(Leader::Local(log))
    }

    fn source(&self) -> Result<Source, ScheduleError> {
        self.check()?;
        let index = self.cx.live.log.index;
        let image = self.cx.broker.image.load();
        let state = image.partition(self.topic.id, index).filter(|state| state.has_leader());
        let state = state.ok_or(ScheduleError::Target(ErrorCode::LeaderNotAvailable))?;
        Ok(Source { topic: self.topic.id, index, leader: state.leader, leader_epoch: state.leader_epoch })
    }
}
