//! Copies one partition to the store. It fills an object while it uploads the previous one.
//!
//! **Invariant:** batches are joined only if they belong to the same log. That is checked when a run continues another,
//! and after every election, because an unclean one replaces records.

use bytes::Bytes;
use klamm_client::wire::RawFetch;
use klamm_client::wire::try_all;
use klamm_client::{Position, TopicPartition};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::Uuid;
use klamm_protocol::records::BatchHeader;

use super::cursor::{Cursor, Recount};
use crate::error::BackupError;
use crate::job::{Job, Retries};
use crate::keys::Tag;
use crate::manifest::{Object, PartitionBackup};
use crate::workers::{Worker, unreadable};

/// How often a partition is copied before the run gives up on outrunning its compaction.
const PASSES_MAX: u32 = 4;

pub(super) struct Copier<'a> {
    job: &'a Job,
    worker: &'a Worker,
    name: &'a TopicPartition,
    topic_id: Uuid,
    cursor: Cursor,
    has_checked_anchor: bool,
    pass_count: u32,
    /// Where a transaction was found to stay open. From there on, batches are copied before their outcome is known.
    unstable_from: i64,
}

/// An object that is not in the store yet, and the partition's state once it is.
#[derive(Default)]
struct Sealed {
    object: Option<(Object, Bytes)>,
    checkpoint: Option<PartitionBackup>,
}

impl<'a> Copier<'a> {
    pub(super) fn new(
        job: &'a Job,
        worker: &'a Worker,
        name: &'a TopicPartition,
        topic_id: Uuid,
        cursor: Cursor,
    ) -> Self {
        Self {
            job,
            worker,
            name,
            topic_id,
            cursor,
            has_checked_anchor: false,
            pass_count: 1,
            unstable_from: i64::MAX,
        }
    }

    /// Calls `save` whenever more has reached the store. After a success, the last call has the complete partition.
    pub(super) async fn run(mut self, save: &dyn Fn(PartitionBackup)) -> Result<(), BackupError> {
        let Self { job, name, .. } = self;
        let upload = async |Sealed { object, checkpoint }| {
            if let Some((object, bytes)) = object {
                job.retrying(async || job.repository.put(&object.key(name), bytes.clone()).await).await?;
            }
            checkpoint.into_iter().for_each(save);
            Ok(())
        };

        self.merge_small_objects().await;
        let mut sealed = Sealed::default();
        while !self.is_complete() {
            tokio::try_join!(biased; upload(sealed), self.fill())?;
            let object = self.cursor.seal(Tag::random(job.runtime.random()));
            sealed = Sealed { object, checkpoint: self.cursor.checkpoint() };
        }
        upload(sealed).await
    }

    fn is_complete(&self) -> bool {
        self.has_checked_anchor && self.cursor.remaining().is_empty() && self.cursor.due_recount().is_none()
    }

    async fn merge_small_objects(&mut self) {
        let reads =
            self.cursor.mergeable().iter().map(|object| self.job.repository.object(self.name, object));
        match try_all(reads.len(), reads).await {
            Ok(contents) => self.cursor.merge(&contents),
            // The objects may be in a storage class that cannot be read at once.
            Err(BackupError::Store { .. }) => {}
            Err(error) => {
                tracing::warn!("{error}; copying {} again", self.name);
                self.cursor.restart();
            }
        }
    }

    async fn fill(&mut self) -> Result<(), BackupError> {
        let mut retries = self.job.retries();
        while !self.is_complete() && !self.cursor.is_full() {
            let before = self.cursor.remaining();
            match Box::pin(self.step()).await {
                Ok(()) => retries.reset(),
                Err(error) if self.is_topic_deleted(&error, &retries) => {
                    self.cursor.abandon();
                    self.has_checked_anchor = true;
                }
                Err(error) => retries.pause_after(error).await?,
            }

            let after = self.cursor.remaining();
            self.job.progress.advance(after.start - before.start);
            self.job.progress.add_work(after.end - before.end);
        }
        Ok(())
    }

    async fn step(&mut self) -> Result<(), BackupError> {
        if !self.has_checked_anchor {
            self.check_anchor().await?;
            self.has_checked_anchor = true;
            Ok(())
        } else if !self.cursor.remaining().is_empty() {
            self.fetch_more().await
        } else {
            self.recount().await
        }
    }

    async fn fetch_more(&mut self) -> Result<(), BackupError> {
        if self.cursor.is_outrun() {
            return Err(BackupError::Refused(format!(
                "{} is compacted faster than it can be copied; raise its min.compaction.lag.ms or the --throttle",
                self.name
            )));
        }

        let offset = self.cursor.remaining().start;
        let sent_at_ms = self.job.now_ms();
        let fetch = match self.fetch(offset).await {
            Ok(fetch) => fetch,
            Err(error) => {
                return self.log_start_after(offset, error).await.map(|start| self.cursor.skip_to(start));
            }
        };

        if let Some((anchor, first)) = self.cursor.anchor().zip(BatchHeader::parse(&fetch.bytes).ok())
            && first.leader_epoch.0 != anchor.leader_epoch
            && !self.check_anchor().await?
        {
            return Ok(());
        }

        let accepted = self.cursor.accept(&fetch, sent_at_ms, self.job.now_ms());
        accepted.map_err(|source| BackupError::Batch { partition: self.name.clone(), source })?;
        if self.cursor.remaining().start != offset {
            Ok(())
        } else if (0..=offset).contains(&fetch.stable_end) && fetch.stable_end < fetch.end {
            self.unstable_from = fetch.stable_end;
            Ok(())
        } else {
            Err(unreadable(self.name, offset))
        }
    }

    /// Returns whether the source still has the log that was copied, and starts again if it does not.
    async fn check_anchor(&mut self) -> Result<bool, BackupError> {
        let Some(anchor) = self.cursor.anchor() else { return Ok(true) };
        let is_same = match self.worker.header_at(self.name, self.topic_id, anchor.last_offset).await {
            Ok(found) => self.cursor.recognizes(&found),
            // No record is left that could contradict the copy.
            Err(error) => self.log_start_after(anchor.last_offset, error).await.map(|_| true)?,
        };

        if !is_same {
            tracing::warn!(
                "{} no longer has the batch that was copied at offset {}; copying it again",
                self.name,
                anchor.last_offset
            );
            self.cursor.restart();
        }
        Ok(is_same)
    }

    async fn recount(&mut self) -> Result<(), BackupError> {
        let expected = self.cursor.due_recount().expect("nothing else remains to be done");
        let mut actual = Recount { offsets: expected.offsets.start..expected.offsets.start, record_count: 0 };
        while actual.offsets.end < expected.offsets.end {
            let offset = actual.offsets.end;
            let fetching = self.job.retrying(async || match self.fetch(offset).await {
                Ok(fetch) if fetch.bytes.is_empty() => Err(unreadable(self.name, offset)),
                Ok(fetch) => Ok(fetch.bytes),
                Err(error) => self.log_start_after(offset, error).await.map(|_| Bytes::new()),
            });
            actual.add(&fetching.await?, expected.offsets.end);
            if actual.offsets.end == offset {
                break;
            }
        }

        if actual == expected {
            self.cursor.confirm_recount();
        } else if self.pass_count < PASSES_MAX {
            self.pass_count += 1;
            self.cursor.restart();
        } else {
            return Err(BackupError::Refused(format!(
                "{} loses its tombstones faster than it can be copied, so a restore could bring deleted keys back; raise its \
                 delete.retention.ms or the --throttle",
                self.name
            )));
        }
        Ok(())
    }

    async fn fetch(&self, offset: i64) -> Result<RawFetch, BackupError> {
        let began = self.job.runtime.mono();
        let fetch = self
            .worker
            .fetch(self.name, self.topic_id, offset, self.job.request_bytes(), offset >= self.unstable_from)
            .await?;
        self.job.pay_for(fetch.bytes.len(), began).await;
        Ok(fetch)
    }

    /// Returns the log start offset if `error` means that `offset` has been deleted, and otherwise the error.
    async fn log_start_after(&self, offset: i64, error: BackupError) -> Result<i64, BackupError> {
        if !error.has_code(ErrorCode::OffsetOutOfRange) {
            return Err(error);
        }
        let start = self.worker.offset(self.name, Position::Beginning).await?;
        if start > offset { Ok(start) } else { Err(error) }
    }

    /// A broker may merely not have heard of a new topic yet, so the topic's first partition waits for a while.
    fn is_topic_deleted(&self, error: &BackupError, retries: &Retries<'_>) -> bool {
        let is_unknown =
            error.has_code(ErrorCode::UnknownTopicOrPartition) || error.has_code(ErrorCode::UnknownTopicId);
        if is_unknown && retries.have_lasted() {
            self.worker.deleted_topic.replace(Some(self.name.topic.clone()));
        }
        is_unknown && self.worker.deleted_topic.borrow().as_ref() == Some(&self.name.topic)
    }
}
