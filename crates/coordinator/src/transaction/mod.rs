//! The transaction coordinator: the state machine for one partition of `__transaction_state` (KIP-98,
//! KIP-360, KIP-890).
//!
//! A transactional ID has one producer and at most one transaction. Ending a transaction takes three steps:
//! 1. The coordinator writes the decision (`PrepareCommit` or `PrepareAbort`).
//! 2. The host writes a marker to every partition of the transaction.
//! 3. The coordinator marks the transaction as complete.
//!
//! A request that would fail only because markers are still being written waits briefly for them instead,
//! since the client would not retry any sooner.
//!
//! This module deliberately does not write markers or allocate producer IDs (the host does both). It also
//! does not map transactional IDs to partitions or authorize requests.
//!
//! **Invariants**, in addition to those of [`crate::contract`]:
//! - Markers are requested only after the decision is committed, and again after every load until the
//!   transaction is complete (`coordinator/tests/transaction_simulation.rs`).
//! - No partition is added to a transaction whose outcome has been decided.
//! - As in Kafka, the epoch before the last bump is soft state, so a retried InitProducerId is fenced after a
//!   load.

mod call_context;
mod list;
mod record;
pub mod requests;
mod settings;
mod state;
mod transition;

use std::collections::BTreeMap;
use std::sync::Arc;

use klamm_cluster::features::TRANSACTION_VERSION;
use klamm_cluster::image::MetadataDelta;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{LeaderEpoch, Offset, ProducerEpoch, ProducerId};

pub use list::{ListedTransaction, TransactionFilter};
pub use record::TransactionRecord;
pub use settings::TransactionSettings;
pub use state::{EPOCH_BUMP_LEVEL, Partitions, Producer, Transaction, TransactionResult, TransactionState};

use crate::contract::{Coordinator, Ctx, Outcome, RecordPosition, ReplyKey, Stored};
use call_context::CallContext;

/// The inputs to a transaction coordinator's decisions.
pub type TransactionCtx<'a> = Ctx<'a, TransactionSettings>;
/// The result of a transaction coordinator's decision.
pub type TransactionOutcome = Outcome<TransactionCoordinator>;

/// A command for one transactional ID, or for all of them.
#[derive(Clone, Debug)]
pub enum TransactionCommand {
    /// InitProducerId from a transactional producer.
    InitProducerId(InitProducerId),
    /// AddPartitionsToTxn, AddOffsetsToTxn, or the partitions that a produce request adds implicitly.
    AddPartitions(AddPartitions),
    /// Checks whether partitions are part of a transaction.
    VerifyPartitions {
        /// The transactional ID.
        transactional_id: Arc<str>,
        /// The producer ID and epoch from the request.
        producer: Producer,
        /// The partitions to check.
        partitions: Partitions,
    },
    /// EndTxn.
    EndTxn(EndTxn),
    /// Returns the markers to write for a [`TransactionEffect::WriteMarkers`].
    Markers(Arc<str>),
    /// Reports that every partition of a prepared transaction has its marker or no longer exists.
    MarkersWritten {
        /// The transactional ID.
        transactional_id: Arc<str>,
        /// The `prepared_at` offset from [`Markers`].
        prepared_at: Offset,
    },
    /// Aborts a timed-out transaction after [`TransactionEffect::FetchProducerId`] has completed.
    AbortTimedOut {
        /// The transactional ID.
        transactional_id: Arc<str>,
        /// The producer at the time of the effect.
        producer: Producer,
        /// A newly allocated producer ID.
        new_producer_id: ProducerId,
    },
    /// Aborts the open transactions that a loss of records may have cut.
    AbortCut(AbortCut),
    /// DescribeTransactions for one transactional ID.
    Describe(Arc<str>),
    /// ListTransactions.
    List(TransactionFilter),
}

/// A request to initialize a transactional producer.
#[derive(Clone, Debug)]
pub struct InitProducerId {
    /// The transactional ID, which must not be empty.
    pub transactional_id: Arc<str>,
    /// The timeout for the producer's transactions.
    pub timeout_ms: i32,
    /// The producer's previous ID and epoch (KIP-360).
    pub expected: Option<Producer>,
    /// A producer ID that was allocated in response to [`TransactionReply::NeedsProducerId`].
    pub new_producer_id: Option<ProducerId>,
}

/// A request to add partitions to a transaction.
#[derive(Clone, Debug)]
pub struct AddPartitions {
    /// The transactional ID, which must not be empty.
    pub transactional_id: Arc<str>,
    /// The producer ID and epoch from the request.
    pub producer: Producer,
    /// The partitions to add.
    pub partitions: Partitions,
    /// The `transaction.version` level that the client uses.
    pub client_version: i16,
}

/// A request to end a transaction.
#[derive(Clone, Debug)]
pub struct EndTxn {
    /// The transactional ID, which must not be empty.
    pub transactional_id: Arc<str>,
    /// The producer ID and epoch from the request.
    pub producer: Producer,
    /// Whether to commit or abort.
    pub ending: TransactionResult,
    /// The `transaction.version` level that the client uses.
    pub client_version: i16,
    /// A producer ID that was allocated in response to [`TransactionReply::NeedsProducerId`].
    pub new_producer_id: Option<ProducerId>,
}

/// A request to abort the open transactions that may have had records in offsets that were given up.
#[derive(Clone, Debug)]
pub struct AbortCut {
    /// The partitions that have given offsets up.
    pub partitions: Partitions,
    /// How long ago that was. Later transactions are whole, so the request can be repeated.
    pub age_ms: i64,
    /// A producer ID that was allocated in response to [`TransactionReply::NeedsProducerId`].
    pub new_producer_id: Option<ProducerId>,
}

/// A reply from the transaction coordinator.
#[derive(Clone, Debug, PartialEq)]
pub enum TransactionReply {
    /// A reply to InitProducerId, EndTxn or [`AbortCut`]. The caller must allocate a new producer ID and retry with it.
    NeedsProducerId,
    /// The reply to [`TransactionCommand::InitProducerId`].
    InitProducerId(Result<Producer, ErrorCode>),
    /// The reply to [`TransactionCommand::AddPartitions`].
    AddPartitions(Result<(), ErrorCode>),
    /// The reply to [`TransactionCommand::VerifyPartitions`]: the partitions that are not in the transaction.
    VerifyPartitions(Result<Partitions, ErrorCode>),
    /// The reply to [`TransactionCommand::EndTxn`]: the producer ID and epoch that the client continues with,
    /// or no producer if the client keeps its epoch.
    EndTxn(Result<Producer, ErrorCode>),
    /// The reply to [`TransactionCommand::Markers`], which is `None` if the transaction is complete.
    Markers(Option<Markers>),
    /// The reply to [`TransactionCommand::MarkersWritten`], [`TransactionCommand::AbortTimedOut`] and [`AbortCut`].
    Done,
    /// The reply to [`TransactionCommand::Describe`].
    Described(Option<Transaction>),
    /// The reply to [`TransactionCommand::List`].
    Listed(Vec<ListedTransaction>),
}

/// Work that the transaction coordinator requests from its host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TransactionEffect {
    /// Get this ID's markers with [`TransactionCommand::Markers`], write them, and then send
    /// [`TransactionCommand::MarkersWritten`].
    ///
    /// This effect may be repeated after a load. The host must wait for any earlier marker write to finish
    /// and must get the markers before it writes them, or it could end the next transaction.
    WriteMarkers(Arc<str>),
    /// Allocate a new producer ID for a timed-out transaction whose producer epoch is exhausted, and then
    /// send [`TransactionCommand::AbortTimedOut`].
    FetchProducerId {
        /// The transactional ID.
        transactional_id: Arc<str>,
        /// The current producer ID and epoch.
        producer: Producer,
    },
}

/// The markers of one transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Markers {
    /// The transactional ID.
    pub transactional_id: Arc<str>,
    /// The producer ID and epoch to write in the markers.
    pub producer: Producer,
    /// Whether the transaction commits or aborts.
    pub ending: TransactionResult,
    /// The partitions that need a marker.
    pub partitions: Partitions,
    /// The coordinator epoch, which fences the markers of earlier coordinators.
    pub coordinator_epoch: LeaderEpoch,
    /// The transaction's feature level, which determines how epochs are compared (KIP-1228).
    pub transaction_version: i16,
    /// The offset of the prepare record. It distinguishes this transaction from the next one, which may have
    /// the same producer ID and epoch.
    pub prepared_at: Offset,
}

/// A timer of a transaction coordinator.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TransactionTimer {
    /// Aborts transactions that have timed out.
    Abort,
    /// Removes transactional IDs that have been unused for too long.
    Expiration,
    /// Fails the requests that have waited too long for this ID's markers.
    MarkerWait(Arc<str>),
}

/// The transactional IDs stored in one partition.
#[derive(Debug, Default)]
pub struct TransactionCoordinator {
    transactions: BTreeMap<Arc<str>, TransactionEntry>,
    soft: SoftState,
}

/// The latest record of a transactional ID.
#[derive(Debug)]
struct TransactionEntry {
    transaction: Transaction,
    offset: Offset,
    /// Whether later records of this producer may have been lost. It may then be in a transaction that the coordinator does not
    /// know, or in one with more partitions, so it must not commit anything again.
    is_doubtful: bool,
}

/// The state that a reload discards.
#[derive(Debug, Default)]
struct SoftState {
    /// The epoch before the last bump. A retry of the request that caused the bump carries this epoch.
    last_epochs: BTreeMap<Arc<str>, ProducerEpoch>,
    /// The requests that are waiting for markers, in arrival order.
    parked: BTreeMap<Arc<str>, Vec<(ReplyKey, TransactionCommand)>>,
}

impl TransactionCommand {
    fn transactional_id(&self) -> Option<&Arc<str>> {
        match self {
            Self::InitProducerId(InitProducerId { transactional_id, .. })
            | Self::AddPartitions(AddPartitions { transactional_id, .. })
            | Self::EndTxn(EndTxn { transactional_id, .. })
            | Self::VerifyPartitions { transactional_id, .. }
            | Self::MarkersWritten { transactional_id, .. }
            | Self::AbortTimedOut { transactional_id, .. }
            | Self::Markers(transactional_id)
            | Self::Describe(transactional_id) => Some(transactional_id),
            Self::AbortCut(_) | Self::List(_) => None,
        }
    }

    /// Returns the reply that fails this command with `error`.
    fn error_reply(&self, error: ErrorCode) -> TransactionReply {
        match self {
            Self::InitProducerId(_) => TransactionReply::InitProducerId(Err(error)),
            Self::AddPartitions(_) => TransactionReply::AddPartitions(Err(error)),
            Self::VerifyPartitions { .. } => TransactionReply::VerifyPartitions(Err(error)),
            Self::EndTxn(_) => TransactionReply::EndTxn(Err(error)),
            Self::MarkersWritten { .. } | Self::AbortTimedOut { .. } | Self::AbortCut(_) => {
                TransactionReply::Done
            }
            Self::Markers(_) => TransactionReply::Markers(None),
            Self::Describe(_) => TransactionReply::Described(None),
            Self::List(_) => TransactionReply::Listed(Vec::new()),
        }
    }
}

impl Coordinator for TransactionCoordinator {
    type Command = TransactionCommand;
    type Reply = TransactionReply;
    type Record = TransactionRecord;
    type Timer = TransactionTimer;
    type Effect = TransactionEffect;
    type Settings = TransactionSettings;

    fn stored(&self) -> Stored {
        Stored { ids: self.transactions.len(), offsets: 0 }
    }

    fn decide(
        &mut self,
        cx: &TransactionCtx<'_>,
        key: ReplyKey,
        command: TransactionCommand,
        out: &mut TransactionOutcome,
    ) {
        match (command.transactional_id().cloned(), command) {
            (Some(id), command) => self.call_context(cx, &id, out).run(key, command),
            (None, TransactionCommand::List(filter)) => {
                out.reply(key, TransactionReply::Listed(self.list(cx, &filter)));
            }
            (None, TransactionCommand::AbortCut(request)) => {
                let reply = self.abort_cut(cx, request, out);
                out.reply(key, reply);
            }
            (None, _) => unreachable!("every other command has a transactional ID"),
        }
    }

    fn expire(&mut self, cx: &TransactionCtx<'_>, timer: TransactionTimer, out: &mut TransactionOutcome) {
        match timer {
            TransactionTimer::Abort => {
                self.abort_timed_out(cx, out);
                set_abort_timer(cx, out);
            }
            TransactionTimer::Expiration => {
                self.remove_expired_ids(cx, out);
                set_expiration_timer(cx, out);
            }
            TransactionTimer::MarkerWait(id) => {
                for (key, command) in self.soft.parked.remove(&id).into_iter().flatten() {
                    out.reply(key, command.error_reply(ErrorCode::ConcurrentTransactions));
                }
            }
        }
    }

    /// The marker writer handles deleted topics, so there is nothing to do here.
    fn on_metadata_update(&mut self, _: &TransactionCtx<'_>, _: &MetadataDelta, _: &mut TransactionOutcome) {}

    /// Removes the transactional IDs that the missing records may have changed.
    ///
    /// A missing record may have committed a transaction or bumped a producer epoch. The ID's next producer
    /// therefore gets a new producer ID, and an open transaction is neither committed nor aborted. If the
    /// keys of the missing records are unknown, this applies to every ID whose latest record precedes the
    /// gap, except that prepared transactions are still completed.
    fn handle_replay_gap(
        &mut self,
        offset: Offset,
        tombstones: Option<&[TransactionRecord]>,
    ) -> Vec<Arc<str>> {
        let is_lost = |id: &Arc<str>, entry: &mut TransactionEntry| match tombstones {
            Some(records) => records.iter().any(|record| record.transactional_id == *id),
            None => entry.offset < offset && entry.transaction.state.prepared().is_none(),
        };
        let lost = self.transactions.extract_if(.., is_lost);
        let is_open = |state: TransactionState| !state.may_expire();
        lost.filter(|(_, lost)| is_open(lost.transaction.state)).map(|(id, _)| id).collect()
    }

    fn handle_lost_records(&mut self) {
        self.transactions.values_mut().for_each(|entry| entry.is_doubtful = true);
    }

    fn loaded(&mut self, cx: &TransactionCtx<'_>, out: &mut TransactionOutcome) {
        set_abort_timer(cx, out);
        set_expiration_timer(cx, out);
        let prepared: Vec<Arc<str>> = self
            .transactions
            .iter()
            .filter(|(_, entry)| entry.transaction.state.prepared().is_some())
            .map(|(id, _)| id.clone())
            .collect();
        for id in prepared {
            self.call_context(cx, &id, out).request_markers();
        }
        let doubtful = self.transactions.iter().filter(|(_, entry)| entry.is_doubtful);
        for id in Vec::from_iter(doubtful.map(|(id, _)| id.clone())) {
            self.call_context(cx, &id, out).retire_if_idle();
        }
        // Without this, a partition that is reloaded more often than the timer fires would never abort a
        // transaction.
        self.abort_timed_out(cx, out);
    }

    fn apply(&mut self, position: RecordPosition, record: &TransactionRecord) {
        let id = record.transactional_id.clone();
        match &record.transaction {
            Some(transaction) => {
                let is_doubtful = !transaction.is_epoch_exhausted()
                    && self.transactions.get(&id).is_some_and(|earlier| {
                        earlier.is_doubtful && earlier.transaction.producer.id == transaction.producer.id
                    });
                let entry = TransactionEntry {
                    transaction: transaction.clone(),
                    offset: position.offset,
                    is_doubtful,
                };
                self.transactions.insert(id, entry)
            }
            None => self.transactions.remove(&id),
        };
    }

    /// No client writes to this topic.
    fn end_transaction(&mut self, _: ProducerId, _: bool) {}
}

impl TransactionCoordinator {
    /// Checks the state after the records of a decision have been applied. It visits every transactional ID, so only
    /// tests call it.
    ///
    /// # Panics
    /// Panics if the state contradicts itself.
    pub fn assert_invariants(&self) {
        for (id, TransactionEntry { transaction, .. }) in &self.transactions {
            let is_prepared = transaction.state.prepared().is_some();
            let is_open = is_prepared || transaction.state == TransactionState::Ongoing;
            assert!(is_open || transaction.partitions.is_empty(), "{id} has partitions but no transaction");
            assert!(is_prepared || !self.soft.parked.contains_key(id), "{id} has no markers to wait for");
        }
    }

    fn call_context<'a>(
        &'a mut self,
        cx: &'a TransactionCtx<'a>,
        id: &'a Arc<str>,
        out: &'a mut TransactionOutcome,
    ) -> CallContext<'a> {
        CallContext::new(cx, id, self.transactions.get(id), &mut self.soft, out)
    }

    fn abort_timed_out(&mut self, cx: &TransactionCtx<'_>, out: &mut TransactionOutcome) {
        let timed_out: Vec<Arc<str>> = self
            .transactions
            .iter()
            .filter(|(_, entry)| entry.transaction.must_abort(cx, entry.is_doubtful))
            .map(|(id, _)| id.clone())
            .collect();
        out.is_divisible = true;
        for id in timed_out {
            self.call_context(cx, &id, out).abort_timed_out(None);
        }
    }

    fn abort_cut(
        &mut self,
        cx: &TransactionCtx<'_>,
        mut request: AbortCut,
        out: &mut TransactionOutcome,
    ) -> TransactionReply {
        let is_cut = |transaction: &Transaction| {
            transaction.state == TransactionState::Ongoing
                && cx.ms_since(transaction.start_ms).is_none_or(|ms| ms >= request.age_ms)
                && transaction
                    .partitions
                    .iter()
                    .any(|(topic, index)| request.partitions.contains(topic, index))
        };
        let cut = self.transactions.iter().filter(|(_, entry)| is_cut(&entry.transaction));
        let cut = Vec::from_iter(cut.map(|(id, entry)| (id.clone(), entry.transaction.is_epoch_exhausted())));

        out.is_divisible = true;
        let mut reply = TransactionReply::Done;
        for (id, is_exhausted) in cut {
            let new_producer_id = request.new_producer_id.take_if(|_| is_exhausted);
            if self.call_context(cx, &id, out).fence(new_producer_id).is_err() {
                reply = TransactionReply::NeedsProducerId;
            }
        }
        reply
    }

    fn remove_expired_ids(&mut self, cx: &TransactionCtx<'_>, out: &mut TransactionOutcome) {
        let expired = self.transactions.iter().filter(|(_, TransactionEntry { transaction, .. })| {
            let unused_ms = cx.ms_since(transaction.last_update_ms);
            transaction.state.may_expire() && unused_ms.is_some_and(|ms| ms >= cx.settings.id_expiration_ms)
        });
        out.is_divisible = true;
        for (id, _) in expired {
            self.soft.last_epochs.remove(id);
            out.write(TransactionRecord::new(id.clone(), None, feature_level(cx)));
        }
    }
}

/// Returns the finalized level of `transaction.version`.
fn feature_level(cx: &TransactionCtx<'_>) -> i16 {
    cx.image.feature_level(TRANSACTION_VERSION)
}

fn set_abort_timer(cx: &TransactionCtx<'_>, out: &mut TransactionOutcome) {
    out.set_timer(TransactionTimer::Abort, cx.mono.plus_ms(cx.settings.abort_interval_ms));
}

fn set_expiration_timer(cx: &TransactionCtx<'_>, out: &mut TransactionOutcome) {
    out.set_timer(TransactionTimer::Expiration, cx.mono.plus_ms(cx.settings.expiration_interval_ms));
}
