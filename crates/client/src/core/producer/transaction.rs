//! Manages the producer id and epoch, and drives a transaction in transaction protocol version 1 or version 2
//! (KIP-890).
//!
//! **Invariants:**
//!
//! - At most one request is in flight.
//! - EndTxn is sent only after every batch has received a response.
//! - A transaction counts as committed only when the coordinator confirms it.
//! - A timeout never turns a requested commit into an abort.

use std::sync::Arc;

use klamm_protocol::error_code::ErrorCode as Code;
use klamm_protocol::messages::add_offsets_to_txn::AddOffsetsToTxnRequest;
use klamm_protocol::messages::add_partitions_to_txn::{
    AddPartitionsToTxnRequest, AddPartitionsToTxnResponse, AddPartitionsToTxnTopic,
};
use klamm_protocol::messages::end_txn::{EndTxnRequest, EndTxnResponse};
use klamm_protocol::messages::init_producer_id::{InitProducerIdRequest, InitProducerIdResponse};
use klamm_protocol::messages::txn_offset_commit::{TxnOffsetCommitRequest, TxnOffsetCommitResponse};
use klamm_protocol::ordered::TryCollectOrdered;
use klamm_protocol::time::MonoMs;
use klamm_protocol::wire::WireStr;

use super::batch::Identity;
use super::settings::Settings;
use crate::core::promise::Promise;
use crate::core::timing::{Backoff, Timer};
use crate::error::Error;
use crate::partition::{Partitions, TopicPartition, numbers_by_topic};

/// The delay before a retry after `CONCURRENT_TRANSACTIONS`. That error means that the markers of the
/// previous transaction are still being written, which takes less time than the regular backoff.
pub(crate) const CONCURRENT_RETRY_MS: u64 = 20;

pub(crate) type Verdict = Arc<Promise<Result<(), Error>>>;

#[derive(Debug)]
pub(crate) enum Request {
    Init(InitProducerIdRequest),
    AddPartitions(AddPartitionsToTxnRequest),
    AddOffsets(AddOffsetsToTxnRequest),
    Offsets(TxnOffsetCommitRequest),
    End(EndTxnRequest),
}

pub(crate) struct Transactions {
    id: Option<WireStr>,
    timeout_ms: i32,
    pub(crate) identity: Identity,
    pub(crate) is_v2: bool,
    /// Fulfilled when the producer has an id and epoch and no transaction is open.
    pub(crate) ready: Verdict,
    pub(crate) failed: Option<Error>,
    pub(crate) last_error: Option<Error>,
    open: Option<Open>,
    renewal: Renewal,
    is_busy: bool,
    backoff: Backoff,
}

/// Whether to request a new epoch before the next transaction.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Renewal {
    No,
    /// A request got no response. In version 1 it could still reach the broker during the next transaction
    /// (KAFKA-17754).
    Wise,
    Needed,
}

#[derive(Default)]
struct Open {
    added: Partitions,
    to_add: Partitions,
    offsets: Option<TxnOffsetCommitRequest>,
    has_group: bool,
    /// Whether the coordinator may know about this transaction.
    has_begun: bool,
    lost: Option<Error>,
    is_ending: bool,
    verdict: Verdict,
}

impl Transactions {
    pub(crate) fn new(settings: &Settings, backoff: Backoff) -> Self {
        Self {
            id: settings.transactional_id.clone(),
            timeout_ms: settings.transaction_timeout_ms,
            identity: Identity::NONE,
            is_v2: false,
            ready: Verdict::default(),
            failed: None,
            last_error: None,
            open: None,
            is_busy: false,
            backoff,
            renewal: if settings.is_idempotent { Renewal::Needed } else { Renewal::No },
        }
    }

    /// Begins a transaction. Call this only after [`TransactionManager::ready`] is fulfilled.
    pub(crate) fn begin(&mut self) -> Result<(), Error> {
        self.failed.clone().map_or(Ok(()), Err)?;
        self.open = Some(Open::default());
        self.ready = Verdict::default();
        Ok(())
    }

    /// Ends the transaction: commits it, or aborts it if it has failed. The promise resolves to `Ok` after a
    /// commit, and to [`Error::TransactionLost`] after an abort.
    pub(crate) fn end(&mut self, offsets: Option<TxnOffsetCommitRequest>) -> Verdict {
        let Some(open) = &mut self.open else { return self.ready.clone() };
        open.is_ending = true;
        open.offsets = offsets.filter(|offsets| !offsets.topics.is_empty());
        open.verdict.clone()
    }

    pub(crate) fn is_open(&self) -> bool {
        self.open.is_some()
    }

    /// Returns the error, if any, that prevents records from being accepted or sent.
    pub(crate) fn obstacle(&self) -> Option<&Error> {
        self.failed.as_ref().or_else(|| self.open.as_ref()?.lost.as_ref())
    }

    /// Marks the open transaction as failed, so that it can only be aborted.
    pub(crate) fn lose(&mut self, cause: Error) {
        if let Some(open) = &mut self.open {
            open.lost.get_or_insert_with(|| Error::TransactionLost(Box::new(cause)));
        }
    }

    /// Fails the producer permanently, and wakes the callers that wait for the transaction or for readiness.
    pub(crate) fn fail(&mut self, cause: Error) {
        let error = self.failed.get_or_insert(Error::Failed(Box::new(cause)));
        let verdicts = self.open.take().map(|open| open.verdict).into_iter().chain([self.ready.clone()]);
        verdicts
            .filter(|verdict| verdict.get().is_none())
            .for_each(|verdict| verdict.keep(Err(error.clone())));
    }

    pub(crate) fn need_renewal(&mut self) {
        self.renewal = Renewal::Needed;
    }

    /// Returns whether batches for `partition` may be sent. If the partition must first be added to the
    /// transaction, this queues it for the next AddPartitionsToTxn request.
    pub(crate) fn admits(&mut self, partition: &TopicPartition) -> bool {
        let Some(open) = &mut self.open else { return self.id.is_none() && self.renewal == Renewal::No };
        open.has_begun |= self.is_v2;
        let is_added = self.is_v2 || open.added.contains(partition);
        if !is_added {
            open.to_add.insert(partition.clone());
        }
        is_added
    }

    /// Returns the next request to send, if any. `is_drained` means that no batch is queued and no Produce
    /// request is in flight.
    pub(crate) fn poll(&mut self, timer: &mut Timer, is_drained: bool) -> Option<Request> {
        if self.is_busy || self.failed.is_some() || !timer.is_due(self.backoff.until) {
            return None;
        }
        if is_drained
            && self.open.as_ref().is_some_and(|open| {
                open.is_ending && !open.has_begun && (open.offsets.is_none() || open.lost.is_some())
            })
        {
            self.finish();
        }
        self.next(is_drained).inspect(|_| self.is_busy = true)
    }

    fn next(&mut self, is_drained: bool) -> Option<Request> {
        let Identity { id: producer_id, epoch: producer_epoch } =
            if self.id.is_some() { self.identity } else { Identity::NONE };
        let Some(open) = &mut self.open else {
            if self.renewal == Renewal::No {
                self.ready.get().is_none().then(|| self.ready.keep(Ok(())));
                return None;
            }
            let transactional_id = self.id.clone();
            let transaction_timeout_ms = self.timeout_ms;
            return Some(Request::Init(InitProducerIdRequest {
                transactional_id,
                transaction_timeout_ms,
                producer_id,
                producer_epoch,
                ..Default::default()
            }));
        };
        let transactional_id = self.id.clone()?;
        let committed = open.lost.is_none();
        let request = match &open.offsets {
            _ if committed && !open.to_add.is_empty() => Request::AddPartitions(AddPartitionsToTxnRequest {
                v3_and_below_transactional_id: transactional_id,
                v3_and_below_producer_id: producer_id,
                v3_and_below_producer_epoch: producer_epoch,
                v3_and_below_topics: numbers_by_topic(&open.to_add, |name, partitions| {
                    AddPartitionsToTxnTopic { name, partitions }
                }),
                ..Default::default()
            }),
            Some(offsets) if committed && !self.is_v2 && !open.has_group => {
                Request::AddOffsets(AddOffsetsToTxnRequest {
                    transactional_id,
                    producer_id,
                    producer_epoch,
                    group_id: offsets.group_id.clone(),
                })
            }
            Some(offsets) if committed => Request::Offsets(TxnOffsetCommitRequest {
                transactional_id,
                producer_id,
                producer_epoch,
                ..offsets.clone()
            }),
            _ if open.is_ending && is_drained => {
                Request::End(EndTxnRequest { transactional_id, producer_id, producer_epoch, committed })
            }
            _ => return None,
        };
        open.has_begun = true;
        Some(request)
    }

    /// Handles an InitProducerId response. The flag tells whether the coordinator supports transaction
    /// protocol version 2.
    pub(crate) fn handle_init(&mut self, now: MonoMs, answer: Result<(InitProducerIdResponse, bool), Error>) {
        match self.judge(now, answer.and_then(|answer| self.check(answer.0.error_code).map(|()| answer))) {
            Some(Ok((answer, is_v2))) => {
                self.identity = Identity { id: answer.producer_id, epoch: answer.producer_epoch };
                self.is_v2 = is_v2;
                self.renewal = Renewal::No;
            }
            Some(Err(Error::Unsupported { .. })) if self.renewal == Renewal::Wise => {
                self.renewal = Renewal::No
            }
            Some(Err(error)) => self.fail(error),
            None => {}
        }
    }

    pub(crate) fn handle_partitions(
        &mut self,
        now: MonoMs,
        answer: Result<AddPartitionsToTxnResponse, Error>,
    ) {
        let added = answer.and_then(|answer| {
            let topics = answer.results_by_topic_v3_and_below.iter();
            let results = topics.flat_map(|topic| {
                topic
                    .results_by_partition
                    .iter()
                    .map(|it| (TopicPartition::new(&topic.name, it.partition_index), it.partition_error_code))
            });
            let attempted = results.filter(|(_, code)| *code != Code::OperationNotAttempted.code());
            let added: Partitions = attempted
                .map(|(at, code)| Error::check(code, &at, None).map(|()| at))
                .try_collect_ordered()?;
            if added.is_empty() { Err(Error::left_out("the transaction's partitions")) } else { Ok(added) }
        });
        self.handle_step(now, added, |open, added| {
            open.to_add = &open.to_add - &added;
            open.added.extend(added);
        });
    }

    pub(crate) fn handle_group(&mut self, now: MonoMs, code: Result<i16, Error>) {
        self.handle_step(now, code.and_then(|code| self.check(code)), |open, ()| open.has_group = true);
    }

    pub(crate) fn handle_offsets(&mut self, now: MonoMs, answer: Result<TxnOffsetCommitResponse, Error>) {
        let done = answer.and_then(|answer| {
            answer
                .topics
                .iter()
                .flat_map(|topic| &topic.partitions)
                .try_for_each(|it| self.check(it.error_code))
        });
        let done = done.map_err(|error| match error.wire_code() {
            // These errors are not retried, because a retry would carry the same generation.
            Code::RebalanceInProgress
            | Code::StaleMemberEpoch
            | Code::IllegalGeneration
            | Code::UnknownMemberId
            | Code::FencedMemberEpoch => {
                Error::TransactionLost(Box::new(Error::NotAssigned(error.to_string())))
            }
            _ => error,
        });
        self.handle_step(now, done, |open, ()| open.offsets = None);
    }

    pub(crate) fn handle_end(&mut self, now: MonoMs, answer: Result<EndTxnResponse, Error>) {
        let result =
            self.judge(now, answer.and_then(|answer| self.check(answer.error_code).map(|()| answer)));
        let (Some(result), Some(open)) = (result, &self.open) else { return };
        match result {
            Ok(answer) => {
                if answer.producer_id >= 0 {
                    self.identity = Identity { id: answer.producer_id, epoch: answer.producer_epoch };
                    self.renewal = Renewal::No;
                }
                self.finish();
            }
            Err(error) => match (error.wire_code(), open.lost.is_some()) {
                (Code::TransactionAbortable, false) => self.lose(error),
                // The coordinator never confirmed any part of this transaction, so it has nothing to abort.
                (Code::InvalidTxnState, true) if !self.is_v2 && open.added.is_empty() && !open.has_group => {
                    self.finish()
                }
                _ => self.fail(error),
            },
        }
    }

    fn handle_step<T>(&mut self, now: MonoMs, answer: Result<T, Error>, apply: impl FnOnce(&mut Open, T)) {
        match (self.judge(now, answer), &mut self.open) {
            (Some(Ok(answer)), Some(open)) => apply(open, answer),
            // The abort will reveal whether the producer is also fenced.
            (Some(Err(error)), _) => self.lose(error.root().clone()),
            _ => {}
        }
    }

    fn check(&self, code: i16) -> Result<(), Error> {
        let is_fenced = matches!(
            Code::of(code),
            Code::ProducerFenced | Code::InvalidProducerEpoch | Code::InvalidTxnState
        );
        let why = is_fenced.then_some(
            "another producer is using this transactional.id, or the transaction took longer than \
             transaction.timeout.ms",
        );
        Error::check(code, self.id.as_deref().unwrap_or("the producer"), why)
    }

    /// Completes the request in flight. Returns `None` if it must be retried, and otherwise its result.
    fn judge<T>(&mut self, now: MonoMs, answer: Result<T, Error>) -> Option<Result<T, Error>> {
        self.is_busy = false;
        // Authentication that failed may succeed later, so the failure must not be fatal to the producer.
        let may_pass = |error: &&Error| error.is_retriable() || matches!(error, Error::NotLetIn { .. });
        self.last_error = answer.as_ref().err().filter(may_pass).cloned();
        if let Some(error) = &self.last_error {
            tracing::debug!(%error, "retrying a request to the transaction coordinator");
        }
        match self.last_error.as_ref().map(Error::wire_code) {
            None => {
                self.backoff.reset();
                return Some(answer);
            }
            Some(Code::ConcurrentTransactions) => self.backoff.until = now.plus_ms(CONCURRENT_RETRY_MS),
            Some(code) => {
                self.backoff.fail(now);
                self.renewal = self.renewal.max(if code == Code::None { Renewal::Wise } else { Renewal::No });
            }
        }
        None
    }

    fn finish(&mut self) {
        if let Some(open) = self.open.take() {
            open.verdict.keep(open.lost.map_or(Ok(()), Err));
        }
    }
}
