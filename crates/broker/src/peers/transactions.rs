//! Sends the transaction requests between brokers. Both APIs take many transactions in one request.

use std::sync::Arc;

use arc_swap::ArcSwap;
use futures_util::FutureExt;
use klamm_cluster::image::MetadataImage;
use klamm_host::Host;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::NodeId;
use klamm_protocol::messages::add_partitions_to_txn::{
    AddPartitionsToTxnRequest, AddPartitionsToTxnResult, AddPartitionsToTxnTransaction,
};
use klamm_protocol::messages::write_txn_markers::{
    WritableTxnMarker, WritableTxnMarkerResult, WriteTxnMarkersRequest,
};
use klamm_protocol::wire::WireStr;
use klamm_util::ordered::CollectOrdered;

use super::batches::{Batches, Item, Replies};
use super::brokers::BrokerClient;

/// The first version of AddPartitionsToTxn that brokers can send for the partitions that they lead (KIP-890).
const ADD_VERSION_MIN: i16 = 4;
const MARKERS_VERSION_MIN: i16 = 1;

/// A client for the transaction APIs of the other brokers.
pub(crate) struct TransactionClient {
    host: Host,
    sender: Sender,
    additions: Batches<AddPartitionsToTxnTransaction>,
    markers: Batches<WritableTxnMarker>,
}

#[derive(Clone)]
struct Sender {
    brokers: Arc<BrokerClient>,
    image: Arc<ArcSwap<MetadataImage>>,
}

impl TransactionClient {
    pub(crate) fn new(host: Host, brokers: Arc<BrokerClient>, image: Arc<ArcSwap<MetadataImage>>) -> Self {
        Self {
            host,
            sender: Sender { brokers, image },
            additions: Batches::default(),
            markers: Batches::default(),
        }
    }

    /// Asks the coordinator on `node` to add or verify the partitions of a transaction.
    pub(crate) async fn add_partitions(
        &self,
        node: NodeId,
        transaction: AddPartitionsToTxnTransaction,
    ) -> Result<AddPartitionsToTxnResult, ErrorCode> {
        let sender = self.sender.clone();
        let send = move |transactions| sender.clone().add_partitions(node, transactions).boxed();
        self.additions.call(&self.host, node, transaction, send).await
    }

    /// Asks the leader `node` to write a marker. A marker that has failed before gets a request of its own, because it is
    /// likely to delay the response again.
    pub(crate) async fn write_marker(
        &self,
        node: NodeId,
        marker: WritableTxnMarker,
        is_retry: bool,
    ) -> Result<WritableTxnMarkerResult, ErrorCode> {
        let sender = self.sender.clone();
        if is_retry {
            let key = marker.key();
            return sender
                .write_markers(node, vec![marker])
                .await?
                .remove(&key)
                .ok_or(ErrorCode::NetworkException);
        }

        let send = move |markers| sender.clone().write_markers(node, markers).boxed();
        self.markers.call(&self.host, node, marker, send).await
    }
}

impl Sender {
    async fn add_partitions(
        self,
        node: NodeId,
        transactions: Vec<AddPartitionsToTxnTransaction>,
    ) -> Replies<AddPartitionsToTxnTransaction> {
        let request = AddPartitionsToTxnRequest { transactions, ..Default::default() };
        let response = self.brokers.send(&self.image.load_full(), node, &request, ADD_VERSION_MIN).await?;
        ErrorCode::check(response.error_code)?;

        let results = response.results_by_transaction.into_iter();
        Ok(results.map(|result| (result.transactional_id.clone(), result)).collect_ordered())
    }

    async fn write_markers(
        self,
        node: NodeId,
        markers: Vec<WritableTxnMarker>,
    ) -> Replies<WritableTxnMarker> {
        let request = WriteTxnMarkersRequest { markers };
        let response =
            self.brokers.send(&self.image.load_full(), node, &request, MARKERS_VERSION_MIN).await?;
        Ok(response.markers.into_iter().map(|result| (result.producer_id, result)).collect_ordered())
    }
}

impl Item for AddPartitionsToTxnTransaction {
    type Key = WireStr;
    type Reply = AddPartitionsToTxnResult;

    fn key(&self) -> WireStr {
        self.transactional_id.clone()
    }
}

impl Item for WritableTxnMarker {
    type Key = i64;
    type Reply = WritableTxnMarkerResult;

    fn key(&self) -> i64 {
        self.producer_id
    }
}
