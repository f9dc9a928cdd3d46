//! Typed requests to the transaction coordinator. Each function builds the [`TransactionCommand`] of the same
//! name and pairs it with the type of its response.

use std::sync::Arc;

use klamm_cluster::typed_request::typed_requests;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::{Offset, ProducerId};

use super::{
    AbortCut, AddPartitions, EndTxn, InitProducerId, ListedTransaction, Markers, Partitions, Producer,
    Transaction, TransactionCommand, TransactionCoordinator, TransactionFilter, TransactionReply,
};
use crate::contract;

type TypedRequest<A> = contract::CoordinatorRequest<TransactionCoordinator, A>;

/// The producer ID and epoch that a client continues with. `None` means that the caller must allocate a new
/// producer ID and retry with it.
pub type NextProducer = Option<Result<Producer, ErrorCode>>;

typed_requests! {
    /// Initializes a transactional producer (InitProducerId).
    init_producer_id(request: InitProducerId) -> NextProducer {
        TransactionCommand::InitProducerId(request);
        TransactionReply::InitProducerId(result) => Some(result),
        TransactionReply::NeedsProducerId => None
    }
    /// Adds partitions to a transaction.
    add_partitions(request: AddPartitions) -> Result<(), ErrorCode> {
        TransactionCommand::AddPartitions(request);
        TransactionReply::AddPartitions(result) => result
    }
    /// Returns the partitions that are not in the transaction.
    verify_partitions(
        transactional_id: Arc<str>,
        producer: Producer,
        partitions: Partitions
    ) -> Result<Partitions, ErrorCode> {
        TransactionCommand::VerifyPartitions { transactional_id, producer, partitions };
        TransactionReply::VerifyPartitions(missing) => missing
    }
    /// Ends a transaction (EndTxn) and returns the producer that the client continues with.
    end_txn(request: EndTxn) -> NextProducer {
        TransactionCommand::EndTxn(request);
        TransactionReply::EndTxn(result) => Some(result),
        TransactionReply::NeedsProducerId => None
    }
    /// Returns the markers to write, or `None` if the transaction is complete.
    markers(transactional_id: Arc<str>) -> Option<Markers> {
        TransactionCommand::Markers(transactional_id);
        TransactionReply::Markers(markers) => markers
    }
    /// Reports that the markers have been written.
    markers_written(transactional_id: Arc<str>, prepared_at: Offset) -> () {
        TransactionCommand::MarkersWritten { transactional_id, prepared_at };
        TransactionReply::Done => ()
    }
    /// Supplies the new producer ID that is needed to abort a timed-out transaction.
    abort_timed_out(transactional_id: Arc<str>, producer: Producer, new_producer_id: ProducerId) -> () {
        TransactionCommand::AbortTimedOut { transactional_id, producer, new_producer_id };
        TransactionReply::Done => ()
    }
    /// Aborts the transactions that a loss may have cut. Returns false if one of them needs a new producer ID first.
    abort_cut(request: AbortCut) -> bool {
        TransactionCommand::AbortCut(request);
        TransactionReply::Done => true,
        TransactionReply::NeedsProducerId => false
    }
    /// Describes one transactional ID (DescribeTransactions).
    describe(transactional_id: Arc<str>) -> Option<Transaction> {
        TransactionCommand::Describe(transactional_id);
        TransactionReply::Described(transaction) => transaction
    }
    /// Lists the transactions that match `filter` (ListTransactions).
    list(filter: TransactionFilter) -> Vec<ListedTransaction> {
        TransactionCommand::List(filter);
        TransactionReply::Listed(listed) => listed
    }
}
