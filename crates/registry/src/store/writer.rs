//! Appends a decision to exactly the state that it was made on (ADR 0023).
//!
//! A decision on the view that ends at offset N is written as one batch, which is the first batch of the
//! idempotent producer `FIRST_PRODUCER_ID + N`. A partition accepts only one first batch from a producer, no
//! matter who sends it or how late. Each offset therefore has exactly one writer.
//!
//! Only the log shows which writer won. A writer that has lost makes its decision again on the new state.

use std::sync::Arc;

use bytes::Bytes;
use klamm_client::Admin;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{ProducerEpoch, ProducerId};
use klamm_protocol::records::{BatchBuilder, Codec};
use klamm_protocol::time::MonoMs;
use serde_json::Value;
use tokio::sync::Mutex;

use super::reader::{Reader, View};
use super::topic::StoreError;
use crate::error::{Code, Result};
use crate::state::{Decision, Record};

/// A cluster assigns producer IDs from 0 upwards, and never reaches this value.
const FIRST_PRODUCER_ID: i64 = 1 << 62;
/// Larger batches are compressed. The tombstones for a subject with very many versions would not fit in one
/// batch otherwise.
const UNCOMPRESSED_RECORDS_MAX: usize = 500;
const RETRY_MS: u64 = 20;
/// Searching thousands of topics for each schema of an import would slow it down, so a pause this many times as long follows.
const SEARCH_PAUSE_FACTOR: u64 = 10;
/// Stands for a link's epoch in the jump for such topics.
const FOREIGN_TOPICS_EPOCH: i64 = -1;

pub struct Writer {
    reader: Reader,
    /// The lock is held for a whole change, because concurrent writes from one process would only conflict
    /// with each other. The writer has its own connections, because a broker does not respond to later
    /// requests on a connection while an append is waiting.
    connection: Mutex<Connection>,
}

#[derive(Default)]
struct Connection {
    admin: Option<Admin>,
    /// When the cluster's topics may be searched again for those that have come without their schemas.
    next_search_at: MonoMs,
}

/// The result of one attempt to write a decision.
enum Step {
    /// The records are in the topic, or the decision needs none.
    Finished,
    /// The records were sent. The next attempt reads the topic to learn whether they were accepted.
    Sent,
}

impl Writer {
    pub fn new(reader: Reader) -> Self {
        Self { reader, connection: Mutex::default() }
    }

    /// Returns a message if another registry is currently preventing writes.
    pub async fn other_registry_warning(&self) -> Option<String> {
        let topic = &self.reader.topic;
        match topic.check_no_other_registry(&topic.admin(&mut None).await.ok()?).await {
            Err(StoreError::Rejected(error)) => Some(error.message),
            _ => None,
        }
    }

    /// Notes the highest ID of a topic that an earlier release has written, or that has been restored.
    pub async fn note_first_id(&self) -> Result<(), StoreError> {
        let topic = &self.reader.topic;
        let admin = topic.admin(&mut None).await?;
        if topic.id(&admin).await?.is_some() && topic.noted_id(&admin).await? == Some(0) {
            let view = self.reader.fresh().await?;
            topic.note_id(&admin, view.topic_id.as_deref(), view.state.highest_id_of_all()).await;
        }
        Ok(())
    }

    /// Writes `decision`, which was made on `view`. If the topic has advanced since then, writes what
    /// `decide` returns for the newer view instead.
    ///
    /// The caller must apply a timeout. If the future is dropped at any point, the decision is written either
    /// completely or not at all.
    pub async fn write<F: Future<Output = Result<Decision>>>(
        &self,
        mut view: Arc<View>,
        mut decision: Decision,
        decide: impl Fn(Arc<View>) -> F,
    ) -> Result<Value> {
        let topic = &self.reader.topic;
        let Connection { admin: connection, next_search_at } = &mut *self.connection.lock().await;
        let mut noted_id = None;
        let mut was_sent = false;
        let mut is_checked = false;

        loop {
            let attempt = async {
                let admin = topic.admin(connection).await?;
                if !is_checked {
                    topic.check_no_other_registry(&admin).await?;
                    if topic.id(&admin).await?.is_none() {
                        topic.create(&admin).await?;
                    }
                    topic.check_policy(&admin).await?;
                    noted_id = topic.noted_id(&admin).await?;
                    self.skip_lost_ids(&admin, noted_id.unwrap_or(0), next_search_at).await?;
                    is_checked = true;
                }

                let current = self.reader.fresh().await?;
                if current.topic_id.is_none() || current.state.used_ids_record(&current.used_ids).is_some() {
                    is_checked = false;
                    return Err(StoreError::LeaderChanged);
                }
                if (&current.topic_id, current.end) != (&view.topic_id, view.end) {
                    let may_be_written =
                        was_sent && current.topic_id == view.topic_id && current.end > view.end;
                    if may_be_written && self.is_written_at(&admin, view.end, &decision.records).await? {
                        let id = current.state.highest_id_of_all();
                        if noted_id.is_some_and(|noted_id| noted_id < id) {
                            topic.note_id(&admin, current.topic_id.as_deref(), id).await;
                        }
                        return Ok(Step::Finished);
                    }
                    decision = decide(current.clone()).await?;
                    view = current;
                    was_sent = false;
                    if decision.records.is_empty() {
                        return Ok(Step::Finished);
                    }
                }

                if was_sent {
                    topic.pause(RETRY_MS).await;
                }
                was_sent = true;
                self.append(&admin, view.end, &decision.records).await?;
                Ok(Step::Sent)
            };

            match attempt.await {
                Ok(Step::Finished) => return Ok(decision.response),
                Ok(Step::Sent) => {}
                Err(error) if error.is_transient() => topic.pause(RETRY_MS).await,
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Makes the IDs jump before the first change after a restore, a failover or the deletion of the topic.
    async fn skip_lost_ids(
        &self,
        admin: &Admin,
        noted_id: i32,
        next_search_at: &mut MonoMs,
    ) -> Result<(), StoreError> {
        let topic = &self.reader.topic;
        let own = topic.provenances(admin, vec![topic.name.clone()]).await?.pop().unwrap_or_default();
        let epoch = own.link.as_ref().filter(|_| !own.is_complete).map(|link| link.epoch);

        let began = topic.runtime.mono();
        let is_searched = began >= *next_search_at;
        let (has_foreign_topics, foreign_id) =
            if is_searched { topic.find_foreign_topics(admin, own.link.as_ref()).await? } else { (false, 0) };
        let pause_ms = SEARCH_PAUSE_FACTOR * topic.runtime.mono().since_ms(began);

        loop {
            let view = self.reader.fresh().await?;
            if view.topic_id.is_none() {
                return Err(StoreError::LeaderChanged);
            }
            let epoch =
                epoch.or((has_foreign_topics && !view.state.has_jumped()).then_some(FOREIGN_TOPICS_EPOCH));
            let jump = || view.state.id_skip_record(epoch?, topic.runtime.wall().0);
            let lost = || view.state.lost_ids_record(noted_id.max(foreign_id));
            let Some(record) = view.state.used_ids_record(&view.used_ids).or_else(jump).or_else(lost) else {
                *next_search_at = if is_searched { began.plus_ms(pause_ms) } else { *next_search_at };
                return Ok(());
            };
            self.append(admin, view.end, &[record]).await?;
            topic.pause(RETRY_MS).await;
        }
    }

    /// Sends the batch. Success does not mean that it was written, because a broker responds to an apparent
    /// duplicate as it did to the original.
    async fn append(&self, admin: &Admin, end: i64, records: &[Record]) -> Result<(), StoreError> {
        let topic = &self.reader.topic;
        let Err(error) =
            admin.append_batch(&topic.partition(), build_batch(end, topic.runtime.wall().0, records)).await
        else {
            return Ok(());
        };
        match error.code().map(|code| ErrorCode::of(code.0)) {
            Some(ErrorCode::OutOfOrderSequenceNumber | ErrorCode::DuplicateSequenceNumber) => Ok(()),
            Some(ErrorCode::MessageTooLarge | ErrorCode::RecordListTooLarge) => Err(Code::TooLarge
                .because(format!("the change exceeds max.message.bytes of {}", topic.name))
                .into()),
            _ => Err(error.into()),
        }
    }

    async fn is_written_at(
        &self,
        admin: &Admin,
        offset: i64,
        records: &[Record],
    ) -> Result<bool, StoreError> {
        let (written, next) = admin.read_batches(&self.reader.topic.partition(), offset).await?;
        if next <= offset {
            return Err(StoreError::LeaderChanged);
        }
        let expected = records
            .iter()
            .zip(offset..)
            .map(|(record, offset)| (offset, Some(&*record.key), record.value.as_deref()));
        Ok(written
            .iter()
            .take(records.len())
            .map(|record| (record.offset(), record.key(), record.value()))
            .eq(expected))
    }
}

pub(super) fn build_batch(end: i64, time_ms: i64, records: &[Record]) -> Bytes {
    let codec = if records.len() > UNCOMPRESSED_RECORDS_MAX { Codec::Gzip } else { Codec::None };
    let mut batch =
        BatchBuilder::new().codec(codec).producer(ProducerId(FIRST_PRODUCER_ID | end), ProducerEpoch(0), 0);
    for record in records {
        batch.push(time_ms, Some(&record.key), record.value.as_deref(), &[]);
    }
    batch.build()
}
