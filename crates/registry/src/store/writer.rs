//! Appends a decision to exactly the state that it was made on (ADR 0023).
//!
//! A decision on the view that ends at offset N is one batch, sent as the first of the idempotent producer
//! `FIRST_PRODUCER_ID + N`. A partition takes one first batch of a producer, whoever sends it and however late: so each
//! offset has one writer. Whose it was, the log alone says; who has lost decides again.

use std::sync::Arc;

use bytes::Bytes;
use klamm_client::Admin;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{ProducerEpoch, ProducerId};
use klamm_protocol::records::{BatchBuilder, Codec};
use serde_json::Value;
use tokio::sync::Mutex;

use super::reader::{Reader, View};
use super::topic::Fault;
use crate::error::{Code, Result};
use crate::state::{Decision, Record};

/// A cluster hands its ids out from 0 upwards, and never gets here.
const FIRST_PRODUCER_ID: i64 = 1 << 62;
/// More tombstones, as of a subject with very many versions, fit one batch only if it is compressed.
const PLAIN_RECORDS_MAX: usize = 500;
const RETRY_MS: u64 = 20;

pub struct Writer {
    reader: Reader,
    /// Held for a whole change, as those of one process would only beat each other. The connections are its own: a
    /// broker answers nothing behind an append that waits.
    turn: Mutex<Option<Admin>>,
}

impl Writer {
    pub fn new(reader: Reader) -> Self {
        Self { reader, turn: Mutex::default() }
    }

    /// Says why it would write nothing now, if that is another registry.
    pub async fn rival(&self) -> Option<String> {
        let topic = &self.reader.topic;
        match topic.check_alone(&topic.admin(&mut None).await.ok()?).await {
            Err(Fault::Refused(why)) => Some(why.message),
            _ => None,
        }
    }

    /// Carries out `decision`, which was made on `view`, or what `decide` says on a later one. The caller bounds its
    /// time; dropped at any point, it is carried out as a whole or never.
    pub async fn write<F: Future<Output = Result<Decision>>>(
        &self,
        mut view: Arc<View>,
        mut decision: Decision,
        decide: impl Fn(Arc<View>) -> F,
    ) -> Result<Value> {
        let (topic, mut turn) = (&self.reader.topic, self.turn.lock().await);
        let (mut was_sent, mut is_checked) = (false, false);
        loop {
            let attempt = async {
                let admin = topic.admin(&mut turn).await?;
                if !is_checked {
                    topic.check_alone(&admin).await?;
                    if topic.id(&admin).await?.is_none() {
                        topic.create(&admin).await?;
                    }
                    topic.check_policy(&admin).await?;
                    is_checked = true;
                }
                let now = self.reader.fresh().await?;
                if now.topic_id.is_none() {
                    is_checked = false;
                    return Err(Fault::Moved);
                }
                if (&now.topic_id, now.end) != (&view.topic_id, view.end) {
                    let may_be_there = was_sent && now.topic_id == view.topic_id && now.end > view.end;
                    if may_be_there && self.is_at(&admin, view.end, &decision.records).await? {
                        return Ok(true);
                    }
                    (decision, view, was_sent) = (decide(now.clone()).await?, now, false);
                    if decision.records.is_empty() {
                        return Ok(true);
                    }
                }
                if std::mem::replace(&mut was_sent, true) {
                    topic.pause(RETRY_MS).await;
                }
                self.append(&admin, view.end, &decision.records).await.map(|()| false)
            };
            match attempt.await {
                Ok(true) => return Ok(decision.answer),
                Ok(false) => {}
                Err(fault) if fault.can_pass() => topic.pause(RETRY_MS).await,
                Err(fault) => return Err(fault.into()),
            }
        }
    }

    /// A success says nothing: a broker answers what it takes for a duplicate as it did the original.
    async fn append(&self, admin: &Admin, end: i64, records: &[Record]) -> Result<(), Fault> {
        let topic = &self.reader.topic;
        let Err(error) =
            admin.append_batch(&topic.partition(), batch(end, topic.runtime.wall().0, records)).await
        else {
            return Ok(());
        };
        match error.code().map(|code| ErrorCode::of(code.0)) {
            Some(ErrorCode::OutOfOrderSequenceNumber | ErrorCode::DuplicateSequenceNumber) => Ok(()),
            Some(ErrorCode::MessageTooLarge | ErrorCode::RecordListTooLarge) => Err(Code::TooLarge
                .because(format!("that is more than max.message.bytes of {}", topic.name))
                .into()),
            _ => Err(error.into()),
        }
    }

    async fn is_at(&self, admin: &Admin, offset: i64, records: &[Record]) -> Result<bool, Fault> {
        let (found, next) = admin.read_batches(&self.reader.topic.partition(), offset).await?;
        if next <= offset {
            return Err(Fault::Moved);
        }
        let own =
            records.iter().zip(offset..).map(|(it, offset)| (offset, Some(&*it.key), it.value.as_deref()));
        Ok(found.iter().take(records.len()).map(|it| (it.offset(), it.key(), it.value())).eq(own))
    }
}

pub(super) fn batch(end: i64, time_ms: i64, records: &[Record]) -> Bytes {
    let codec = if records.len() > PLAIN_RECORDS_MAX { Codec::Gzip } else { Codec::None };
    let mut batch =
        BatchBuilder::new().codec(codec).producer(ProducerId(FIRST_PRODUCER_ID | end), ProducerEpoch(0), 0);
    for record in records {
        batch.push(time_ms, Some(&record.key), record.value.as_deref(), &[]);
    }
    batch.build()
}
