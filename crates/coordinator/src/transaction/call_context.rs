//! Handles one call for one transactional ID: performs the transition, writes its record, replies, and
//! resumes any waiting requests.
//!
//! Records are only applied after the call returns, so the context tracks the transaction that it wrote last.
//! The transitions themselves are defined in [`super::transition`].

use std::borrow::Cow;
use std::sync::Arc;

use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{Offset, ProducerEpoch, ProducerId};

use super::state::{
    EPOCH_BUMP_LEVEL, PRODUCER_EPOCH_LAST, Partitions, Producer, Transaction, TransactionResult,
};
use super::transition::{self, EndTransition, Initialization, NoTransition};
use super::{
    AddPartitions, EndTxn, InitProducerId, Markers, SoftState, TransactionCommand, TransactionCtx,
    TransactionEffect, TransactionEntry, TransactionOutcome, TransactionRecord, TransactionReply,
    TransactionTimer, feature_level,
};
use crate::contract::ReplyKey;

pub(super) struct CallContext<'a> {
    cx: &'a TransactionCtx<'a>,
    id: &'a Arc<str>,
    /// The transaction, including the changes made so far in this call.
    current: Option<Cow<'a, Transaction>>,
    /// The offset of the ID's latest record when the call started.
    offset: Offset,
    /// See [`TransactionEntry::is_doubtful`].
    is_doubtful: bool,
    soft: &'a mut SoftState,
    out: &'a mut TransactionOutcome,
}

impl<'a> CallContext<'a> {
    pub(super) fn new(
        cx: &'a TransactionCtx<'a>,
        id: &'a Arc<str>,
        entry: Option<&'a TransactionEntry>,
        soft: &'a mut SoftState,
        out: &'a mut TransactionOutcome,
    ) -> Self {
        let current = entry.map(|entry| Cow::Borrowed(&entry.transaction));
        let offset = entry.map_or(Offset::default(), |entry| entry.offset);
        let is_doubtful = entry.is_some_and(|entry| entry.is_doubtful);
        Self { cx, id, current, offset, is_doubtful, soft, out }
    }

    pub(super) fn run(&mut self, key: ReplyKey, command: TransactionCommand) {
        let result = match &command {
            TransactionCommand::InitProducerId(request) => {
                self.init(request).map(|producer| TransactionReply::InitProducerId(Ok(producer)))
            }
            TransactionCommand::AddPartitions(request) => {
                self.add(request).map(|()| TransactionReply::AddPartitions(Ok(())))
            }
            TransactionCommand::VerifyPartitions { producer, partitions, .. } => self
                .verify(*producer, partitions)
                .map(|missing| TransactionReply::VerifyPartitions(Ok(missing))),
            TransactionCommand::EndTxn(request) => {
                self.end(request).map(|producer| TransactionReply::EndTxn(Ok(producer)))
            }
            TransactionCommand::Markers(_) => Ok(TransactionReply::Markers(self.markers())),
            TransactionCommand::MarkersWritten { prepared_at, .. } => {
                self.markers_written(*prepared_at);
                Ok(TransactionReply::Done)
            }
            TransactionCommand::AbortTimedOut { producer, new_producer_id, .. } => {
                if self.current.as_ref().is_some_and(|current| current.producer == *producer) {
                    self.abort_timed_out(Some(*new_producer_id));
                }
                Ok(TransactionReply::Done)
            }
            TransactionCommand::Describe(_) => {
                Ok(TransactionReply::Described(self.current.as_deref().cloned()))
            }
            TransactionCommand::AbortCut(_) | TransactionCommand::List(_) => return,
        };

        match result {
            Ok(reply) => self.out.reply(key, reply),
            Err(NoTransition::Error(error)) => self.out.reply(key, command.error_reply(error)),
            Err(NoTransition::NeedsProducerId) => self.out.reply(key, TransactionReply::NeedsProducerId),
            Err(NoTransition::AwaitingMarkers) => self.park(key, command),
        }
    }

    fn park(&mut self, key: ReplyKey, command: TransactionCommand) {
        let parked = self.soft.parked.entry(self.id.clone()).or_default();
        if parked.is_empty() {
            let marker_wait_ms = self.cx.settings.marker_wait_ms;
            self.out.set_timer(
                TransactionTimer::MarkerWait(self.id.clone()),
                self.cx.mono.plus_ms(marker_wait_ms),
            );
        }
        parked.push((key, command));
    }

    fn init(&mut self, request: &InitProducerId) -> Result<Producer, NoTransition> {
        if request.timeout_ms <= 0 || request.timeout_ms > self.cx.settings.max_timeout_ms {
            return Err(ErrorCode::InvalidTransactionTimeout.into());
        }
        if self.current.is_none() && self.cx.stored.ids >= self.cx.settings.ids_max {
            return Err(ErrorCode::PolicyViolation.into());
        }

        let last_epoch = self.soft.last_epochs.get(self.id).copied();
        match transition::initialize(self.current.as_deref(), last_epoch, request, self.cx.wall.0)? {
            Initialization::Ready(next, last_epoch) => {
                let producer = next.producer;
                self.set_last_epoch(last_epoch);
                self.write(next);
                Ok(producer)
            }
            Initialization::AbortFirst => {
                self.fence(request.new_producer_id)?;
                // A transaction without partitions has already completed.
                match self.current.as_deref().and_then(|current| current.state.prepared()) {
                    Some(_) => Err(NoTransition::AwaitingMarkers),
                    None => self.init(request),
                }
            }
        }
    }

    fn add(&mut self, request: &AddPartitions) -> Result<(), NoTransition> {
        if let Some(next) = transition::add_partitions(self.require_current()?, request, self.cx.wall.0)? {
            self.write(next);
        }
        Ok(())
    }

    /// Returns the partitions that are not in the transaction.
    fn verify(&self, producer: Producer, partitions: &Partitions) -> Result<Partitions, NoTransition> {
        let current = self.require_current()?;
        transition::check_producer(current, producer)?;
        if current.state.prepared().is_some() {
            // Fail immediately, because waiting would not make a write outside the transaction valid.
            return Err(ErrorCode::ConcurrentTransactions.into());
        }
        let mut missing = Partitions::default();
        for (topic, partition) in partitions.iter() {
            if !current.partitions.contains(topic, partition) {
                missing.insert(topic, partition);
            }
        }
        Ok(missing)
    }

    fn end(&mut self, request: &EndTxn) -> Result<Producer, NoTransition> {
        let now_ms = self.cx.wall.0;
        let current = self.require_current()?;
        let bumps_epoch = request.client_version >= EPOCH_BUMP_LEVEL;
        let successor = match transition::end(current, request, now_ms)? {
            EndTransition::AlreadyEnded => current.producer,
            EndTransition::Prepared(next) => {
                if bumps_epoch {
                    self.set_last_epoch(Some(request.producer.epoch));
                }
                self.write(next);
                let successor =
                    transition::complete(self.require_current()?, request.ending, now_ms).producer;
                self.request_markers();
                successor
            }
        };
        // Before transaction version 2, the client keeps its epoch and the reply carries no producer.
        Ok(if bumps_epoch { successor } else { Producer::default() })
    }

    /// Aborts the transaction if it has timed out. If the epoch is exhausted and `new_producer_id` is `None`,
    /// requests a producer ID instead.
    pub(super) fn abort_timed_out(&mut self, new_producer_id: Option<ProducerId>) {
        let Some(current) =
            self.current.as_deref().filter(|current| current.must_abort(self.cx, self.is_doubtful))
        else {
            return;
        };
        let producer = current.producer;
        if self.fence(new_producer_id) == Err(NoTransition::NeedsProducerId) {
            let effect = TransactionEffect::FetchProducerId { transactional_id: self.id.clone(), producer };
            self.out.effects.push(effect);
        }
    }

    pub(super) fn fence(&mut self, new_producer_id: Option<ProducerId>) -> Result<(), NoTransition> {
        let level = feature_level(self.cx);
        let current = self.require_current()?;
        let last_epoch = (level >= EPOCH_BUMP_LEVEL).then_some(current.producer.epoch);
        let next = transition::fence(current, level, new_producer_id, self.cx.wall.0)?;
        self.set_last_epoch(last_epoch);
        self.write(next);
        self.request_markers();
        Ok(())
    }

    fn markers_written(&mut self, prepared_at: Offset) {
        if self.offset == prepared_at
            && let Some(ending) = self.current.as_deref().and_then(|current| current.state.prepared())
        {
            self.complete(ending);
        }
    }

    /// Requests the markers for a prepared transaction, or completes it if it has no partitions.
    pub(super) fn request_markers(&mut self) {
        let Some(markers) = self.markers() else { return };
        match markers.partitions.is_empty() {
            true => self.complete(markers.ending),
            false => self.out.effects.push(TransactionEffect::WriteMarkers(self.id.clone())),
        }
    }

    fn markers(&self) -> Option<Markers> {
        let current = self.current.as_deref()?;
        Some(Markers {
            transactional_id: self.id.clone(),
            producer: current.producer,
            ending: current.state.prepared()?,
            partitions: current.partitions.clone(),
            coordinator_epoch: self.cx.leader_epoch,
            transaction_version: current.client_version,
            prepared_at: self.offset,
        })
    }

    fn complete(&mut self, ending: TransactionResult) {
        if let Some(current) = self.current.as_deref() {
            self.write(transition::complete(current, ending, self.cx.wall.0));
        }
        self.retire_if_idle();
        let Some(parked) = self.soft.parked.remove(self.id) else { return };
        self.out.cancel_timer(TransactionTimer::MarkerWait(self.id.clone()));
        for (key, command) in parked {
            self.run(key, command);
        }
    }

    /// Uses up the epochs of a doubtful producer between two transactions. That fences it whichever epoch it has reached, and
    /// its successor gets a new producer ID.
    pub(super) fn retire_if_idle(&mut self) {
        let is_idle = |current: &&Transaction| current.state.may_expire() && !current.is_epoch_exhausted();
        let Some(current) = self.current.as_deref().filter(|current| self.is_doubtful && is_idle(current))
        else {
            return;
        };
        let producer = Producer { epoch: PRODUCER_EPOCH_LAST, ..current.producer };
        self.write(Transaction { producer, ..current.clone() });
        self.set_last_epoch(None);
        self.out.is_divisible = true;
    }

    fn require_current(&self) -> Result<&Transaction, NoTransition> {
        self.current.as_deref().ok_or(ErrorCode::InvalidProducerIdMapping.into())
    }

    fn set_last_epoch(&mut self, epoch: Option<ProducerEpoch>) {
        match epoch {
            Some(epoch) => self.soft.last_epochs.insert(self.id.clone(), epoch),
            None => self.soft.last_epochs.remove(self.id),
        };
    }

    fn write(&mut self, next: Transaction) {
        let record = TransactionRecord::new(self.id.clone(), Some(next), feature_level(self.cx));
        // Continue with the transaction as stored, since the record version may have dropped some fields.
        self.current = record.transaction.clone().map(Cow::Owned);
        self.out.write(record);
    }
}
