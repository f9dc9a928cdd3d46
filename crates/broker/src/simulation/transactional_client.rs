//! A transactional producer that speaks either version of the transaction protocol.

use std::collections::BTreeMap;

use klamm_protocol::messages::add_offsets_to_txn::AddOffsetsToTxnRequest;
use klamm_protocol::messages::add_partitions_to_txn::{AddPartitionsToTxnRequest, AddPartitionsToTxnTopic};
use klamm_protocol::messages::end_txn::EndTxnRequest;
use klamm_protocol::messages::find_coordinator::FindCoordinatorRequest;
use klamm_protocol::messages::txn_offset_commit::{
    TxnOffsetCommitRequest, TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic,
};

use super::*;

const TRANSACTION_KEY_TYPE: i8 = 1;
/// `COORDINATOR_LOAD_IN_PROGRESS`, `COORDINATOR_NOT_AVAILABLE`, `NOT_COORDINATOR` and
/// `CONCURRENT_TRANSACTIONS`.
const RETRIABLE_ERRORS: [i16; 4] = [14, 15, 16, 51];
const RETRY_MS: u64 = 10;

/// The version of the transaction protocol that a client uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum TransactionVersion {
    /// The client adds partitions to the transaction before it writes to them.
    V1,
    /// A write adds its partition implicitly, and each transaction has a new epoch (KIP-890).
    V2,
}

pub(super) struct TransactionalClient {
    pub(super) client: Client,
    pub(super) producer_id: i64,
    pub(super) epoch: i16,
    host: SimHost,
    id: &'static str,
    level: TransactionVersion,
    sequences: BTreeMap<(String, i32), i32>,
}

/// Returns settings that keep the internal topics small, so that they load quickly.
pub(super) fn small_internal_topics() -> Vec<String> {
    ["transaction.state.log.num.partitions=2", "offsets.topic.num.partitions=2"].map(str::to_owned).into()
}

impl TransactionalClient {
    pub(super) async fn begin(
        host: &SimHost,
        running: &RunningBroker,
        id: &'static str,
        level: TransactionVersion,
    ) -> Self {
        let client = Client::connect(host, running);
        let host = host.clone();
        let sequences = BTreeMap::new();
        let mut this = Self { client, producer_id: -1, epoch: -1, host, id, level, sequences };

        let request = FindCoordinatorRequest {
            key_type: TRANSACTION_KEY_TYPE,
            coordinator_keys: vec![id.into()],
            ..Default::default()
        };
        assert_eq!(this.client.call(&request, 4).await.coordinators[0].error_code, 0);

        let request = InitProducerIdRequest {
            transactional_id: Some(id.into()),
            transaction_timeout_ms: 60_000,
            ..Default::default()
        };
        loop {
            let response = this.client.call(&request, 5).await;
            if !RETRIABLE_ERRORS.contains(&response.error_code) {
                assert_eq!(response.error_code, 0);
                this.producer_id = response.producer_id;
                this.epoch = response.producer_epoch;
                return this;
            }
            this.pause().await;
        }
    }

    async fn pause(&self) {
        self.host.sleep_until(self.host.mono().plus_ms(RETRY_MS)).await;
    }

    /// Adds a partition to the transaction and returns the error code. Does nothing in transaction version 2.
    pub(super) async fn add(&mut self, topic: &str, partition: i32) -> i16 {
        if self.level == TransactionVersion::V2 {
            return 0;
        }

        let request = AddPartitionsToTxnRequest {
            v3_and_below_transactional_id: self.id.into(),
            v3_and_below_producer_id: self.producer_id,
            v3_and_below_producer_epoch: self.epoch,
            v3_and_below_topics: vec![AddPartitionsToTxnTopic {
                name: topic.to_owned().into(),
                partitions: vec![partition],
                ..Default::default()
            }],
            ..Default::default()
        };

        loop {
            let response = self.client.call(&request, 3).await;
            let error =
                response.results_by_topic_v3_and_below[0].results_by_partition[0].partition_error_code;
            if !RETRIABLE_ERRORS.contains(&error) {
                return error;
            }
            self.pause().await;
        }
    }

    pub(super) fn produce_version(&self) -> i16 {
        if self.level == TransactionVersion::V2 { 12 } else { 9 }
    }

    /// Builds a Produce request with this transaction's next batch for a partition.
    pub(super) fn request(&mut self, topic: &str, partition: i32, values: &[&str]) -> ProduceRequest {
        let sequence = self.sequences.entry((topic.to_owned(), partition)).or_default();
        let id = ProducerId(self.producer_id);
        let epoch = ProducerEpoch(self.epoch);
        let mut builder = BatchBuilder::new().producer(id, epoch, *sequence).transactional();
        *sequence += i32::try_from(values.len()).expect("fits in i32");
        for value in values {
            builder.push(sim::WALL_START_MS, None, Some(value.as_bytes()), &[]);
        }
        ProduceRequest {
            transactional_id: Some(self.id.into()),
            ..produce_request(topic, partition, builder.build())
        }
    }

    /// Adds the partition, writes `values`, and returns the error code.
    pub(super) async fn write(&mut self, topic: &str, partition: i32, values: &[&str]) -> i16 {
        assert_eq!(self.add(topic, partition).await, 0);
        let request = self.request(topic, partition, values);
        let version = self.produce_version();
        loop {
            let response = self.client.call(&request, version).await;
            let error = response.responses[0].partition_responses[0].error_code;
            if !RETRIABLE_ERRORS.contains(&error) {
                return error;
            }
            self.pause().await;
        }
    }

    /// Retries a write until it succeeds, and checks that the batch is appended only once. If `is_repeated`
    /// is true, each attempt sends the request twice, as a client does after a lost response.
    pub(super) async fn write_with_retries(
        &mut self,
        topic: &str,
        partition: i32,
        values: &[&str],
        is_repeated: bool,
    ) {
        assert_eq!(self.add(topic, partition).await, 0);
        let request = self.request(topic, partition, values);
        let version = self.produce_version();

        let mut appended_at = None;
        while appended_at.is_none() {
            let count = if is_repeated { 2 } else { 1 };
            for _ in 0..count {
                self.client.send(&request, version).await;
            }

            for _ in 0..count {
                let frame = self.client.receive().await.expect("receives a response");
                let decoded = wire::decode_response(frame, ProduceRequest::API_KEY, version);
                let (_, response): (_, ProduceResponse) = decoded.expect("decodes");
                let response = &response.responses[0].partition_responses[0];
                if !RETRIABLE_ERRORS.contains(&response.error_code) {
                    assert_eq!(response.error_code, 0, "{:?}", response.error_message);
                    assert_eq!(*appended_at.get_or_insert(response.base_offset), response.base_offset);
                }
            }
            if appended_at.is_none() {
                self.pause().await;
            }
        }
    }

    /// Commits an offset of partition 0 in the transaction and returns the error code.
    pub(super) async fn send_offset(&mut self, group: &str, topic: &str, offset: i64) -> i16 {
        if self.level == TransactionVersion::V1 {
            let request = AddOffsetsToTxnRequest {
                transactional_id: self.id.into(),
                producer_id: self.producer_id,
                producer_epoch: self.epoch,
                group_id: group.to_owned().into(),
                ..Default::default()
            };
            while RETRIABLE_ERRORS.contains(&self.client.call(&request, 3).await.error_code) {
                self.pause().await;
            }
        }

        let request = self.offset_request(group, topic, offset);
        let version = if self.level == TransactionVersion::V2 { 5 } else { 3 };
        loop {
            let response = self.client.call(&request, version).await;
            let error = response.topics[0].partitions[0].error_code;
            if !RETRIABLE_ERRORS.contains(&error) {
                return error;
            }
            self.pause().await;
        }
    }

    pub(super) fn offset_request(&self, group: &str, topic: &str, offset: i64) -> TxnOffsetCommitRequest {
        let partition = TxnOffsetCommitRequestPartition {
            partition_index: 0,
            committed_offset: offset,
            ..Default::default()
        };
        let topic = TxnOffsetCommitRequestTopic {
            name: topic.to_owned().into(),
            partitions: vec![partition],
            ..Default::default()
        };
        TxnOffsetCommitRequest {
            transactional_id: self.id.into(),
            group_id: group.to_owned().into(),
            producer_id: self.producer_id,
            producer_epoch: self.epoch,
            generation_id: -1,
            topics: vec![topic],
            ..Default::default()
        }
    }

    /// Commits or aborts the transaction.
    pub(super) async fn end(&mut self, is_commit: bool) {
        let request = EndTxnRequest {
            transactional_id: self.id.into(),
            producer_id: self.producer_id,
            producer_epoch: self.epoch,
            committed: is_commit,
            ..Default::default()
        };
        let version = if self.level == TransactionVersion::V2 { 5 } else { 4 };

        loop {
            let response = self.client.call(&request, version).await;
            if RETRIABLE_ERRORS.contains(&response.error_code) {
                self.pause().await;
                continue;
            }

            assert_eq!(response.error_code, 0);
            if self.level == TransactionVersion::V2 {
                assert_eq!(
                    (response.producer_id, response.producer_epoch),
                    (self.producer_id, self.epoch + 1)
                );
                self.epoch = response.producer_epoch;
                self.sequences.clear();
            }
            return;
        }
    }
}
