//! Appends the batches of one partition at their offsets. It reads an object while it appends the previous one.
//!
//! **Invariant:** the target's log is the only record of progress. A batch is accepted only at the log's end, so a repeated
//! request or a second command doubles nothing.

use std::cell::Cell;
use std::ops::Range;

use bytes::Bytes;
use klamm_client::wire::{MirroredDeletion, RawFetch};
use klamm_client::{Position, TopicPartition};
use klamm_mirror::parts::{self, Rewriter, Uncommitted, fill_with_markers, stamp_of};
use klamm_protocol::ids::Uuid;
use klamm_protocol::records::{BatchHeader, MIRRORED_BATCHES_MAX, Scratch};
use klamm_util::ordered::singleton;

use super::damage::Damage;
use super::topics::TopicRestore;
use crate::batches::{batches, without};
use crate::error::BackupError;
use crate::job::Job;
use crate::manifest::{Object, PartitionBackup};
use crate::workers::Worker;

/// How long an append waits for the other replicas.
const APPEND_WAIT_MS: i32 = 10_000;

pub(super) struct Appender<'a> {
    job: &'a Job,
    worker: &'a Worker,
    damage: &'a Damage,
    topic: &'a TopicRestore<'a>,
    name: &'a TopicPartition,
    backup: &'a PartitionBackup,
    uncommitted: Uncommitted,
    /// The high watermark on the target.
    end: Cell<i64>,
}

impl<'a> Appender<'a> {
    pub(super) fn new(
        job: &'a Job,
        worker: &'a Worker,
        damage: &'a Damage,
        topic: &'a TopicRestore<'a>,
        name: &'a TopicPartition,
    ) -> Self {
        let backup = &topic.backup.partitions[name.partition as usize];
        Self {
            job,
            worker,
            damage,
            topic,
            name,
            backup,
            uncommitted: backup.ledger.uncommitted(),
            end: Cell::new(0),
        }
    }

    /// Returns the offsets that the restored partition has.
    pub(super) async fn run(&self) -> Result<Range<i64>, BackupError> {
        let mut retries = self.job.retries();
        let mut highest_end = 0;
        while let Err(error) = Box::pin(self.attempt()).await {
            if self.end.get() > highest_end {
                highest_end = self.end.get();
                retries.reset();
            }
            retries.pause_after(error).await?;
        }

        self.job.progress.advance(self.backup.end - self.end.get());
        Ok(self.backup.start..self.end.get())
    }

    async fn attempt(&self) -> Result<(), BackupError> {
        self.set_end(self.worker.offset(self.name, Position::End).await?);
        self.check_last_batch().await?;

        let objects = &self.backup.objects;
        let mut remaining = objects[objects.partition_point(|object| object.end <= self.end.get())..].iter();
        // A partition that rejects appends must not cause a download with every attempt.
        if remaining.len() > 0 {
            self.append(Bytes::new(), self.end.get()).await?;
        }

        let mut current = self.read(remaining.next()).await?;
        while let Some(bytes) = current {
            let (next, is_whole) =
                tokio::try_join!(biased; self.read(remaining.next()), self.append_object(bytes))?;
            current = next.filter(|_| is_whole);
        }

        self.fill_to(self.backup.start).await?;
        self.delete_before_start().await
    }

    /// A producer can reach an empty topic just before the restore makes it read-only.
    async fn check_last_batch(&self) -> Result<(), BackupError> {
        let end = self.end.get();
        if end == self.topic.archived_end(self.name.partition).unwrap_or(0)
            || end == self.worker.offset(self.name, Position::Beginning).await?
        {
            return Ok(());
        }

        let header = self.worker.header_at(self.name, Uuid::ZERO, end - 1).await?;
        if header.has_producer_id() || header.base_sequence != self.stamp() || end > self.backup.end {
            return Err(BackupError::Refused(format!(
                "a producer wrote to the topic {} as the restore began; to start again, save those records and {}",
                self.name.topic,
                self.topic.removal_advice()
            )));
        }
        Ok(())
    }

    async fn read(&self, object: Option<&Object>) -> Result<Option<Bytes>, BackupError> {
        let Some(object) = object else { return Ok(None) };
        let original = TopicPartition::new(self.topic.original_name(), self.name.partition);
        let intact = self.damage.read(&self.job.repository, self.topic.backup, &original, object).await?;
        let is_committed =
            self.uncommitted.first_from(object.start).is_none_or(|offset| offset >= object.end);
        let intact = intact.map(|bytes| {
            if is_committed { bytes } else { without(&bytes, &self.uncommitted, self.stamp()).into() }
        });
        Ok(intact.or_else(|| {
            let mut markers = Vec::new();
            fill_with_markers(object.start..object.end, self.stamp(), usize::MAX, &mut markers);
            Some(markers.into())
        }))
    }

    /// Appends what the target lacks of an object. Returns false if the time limit ends the partition within it.
    async fn append_object(&self, bytes: Bytes) -> Result<bool, BackupError> {
        let first_needed = self.end.get().max(self.backup.start);
        let mut remaining =
            batches(&bytes).skip_while(|batch| batch.header.next_offset().0 <= first_needed).peekable();

        while let Some(first) = remaining.next_if(|batch| self.is_in_time(&batch.header)) {
            if first.header.previous_end().0 < self.end.get() {
                self.append_rest_of(bytes.slice(first.range), first.header.next_offset().0).await?;
                continue;
            }

            self.fill_to(first.header.previous_end().0).await?;
            let start = first.range.start;
            let following = std::iter::from_fn(|| {
                remaining.next_if(|batch| {
                    self.is_in_time(&batch.header) && batch.range.end - start <= self.job.request_bytes()
                })
            });

            let last = following.take(MIRRORED_BATCHES_MAX - 1).last().unwrap_or(first);
            self.append(bytes.slice(start..last.range.end), last.header.next_offset().0).await?;
        }
        Ok(remaining.peek().is_none())
    }

    /// The log can end within a batch, because that also covers the aborted or lost records before its own.
    async fn append_rest_of(&self, bytes: Bytes, batch_end: i64) -> Result<(), BackupError> {
        let fetch = RawFetch { bytes, stable_end: batch_end, end: batch_end, ..RawFetch::default() };
        let position = parts::Position { end: self.end.get(), next: self.end.get() };
        let rest = Rewriter::unlimited(self.stamp(), &mut Scratch::new()).rewrite(&fetch, position);
        let rest = rest.map_err(|source| BackupError::Batch { partition: self.name.clone(), source })?;
        self.append(rest.bytes.into(), rest.position.end).await
    }

    /// Markers have the broker's time, which says nothing about the records after them.
    fn is_in_time(&self, header: &BatchHeader) -> bool {
        header.attributes.is_control()
            || self.topic.origin.until_ms.is_none_or(|until| header.max_timestamp <= until)
    }

    /// Uses up the offsets before the first batch.
    async fn fill_to(&self, offset: i64) -> Result<(), BackupError> {
        while self.end.get() < offset {
            assert!(offset <= self.backup.start, "the batches of a backup are contiguous");
            let mut markers = Vec::new();
            let end =
                fill_with_markers(self.end.get()..offset, self.stamp(), MIRRORED_BATCHES_MAX, &mut markers);
            self.append(markers.into(), end).await?;
        }
        Ok(())
    }

    async fn append(&self, bytes: Bytes, end: i64) -> Result<(), BackupError> {
        let began = self.job.runtime.mono();
        let size_bytes = bytes.len();
        let request = singleton((self.name.clone(), (self.topic.link.epoch, bytes)));
        self.worker
            .at_leader(self.name, async |admin| admin.append_mirrored(request, APPEND_WAIT_MS).await?.one())
            .await?;

        self.set_end(end);
        self.job.pay_for(size_bytes, began).await;
        Ok(())
    }

    async fn delete_before_start(&self) -> Result<(), BackupError> {
        if self.backup.start > 0 {
            let request =
                [(self.name.clone(), (self.topic.link.epoch, MirroredDeletion::Before(self.backup.start)))]
                    .into();
            self.worker
                .at_leader(self.name, async |admin| admin.delete_mirrored(request).await?.one())
                .await?;
        }
        Ok(())
    }

    fn set_end(&self, end: i64) {
        let start = self.backup.start;
        self.job.progress.advance(end.max(start) - self.end.replace(end).max(start));
    }

    fn stamp(&self) -> i32 {
        stamp_of(self.topic.backup.uuid())
    }
}
