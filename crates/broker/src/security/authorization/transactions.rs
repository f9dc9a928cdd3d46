//! Authorization of producer IDs and transactions. The transactional ID is checked first, then the topics and
//! groups that take part.

use klamm_cluster::acl::Operation::{Alter, ClusterAction, Describe, Read, TwoPhaseCommit, Write};
use klamm_cluster::acl::ResourceType;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::messages::{
    add_offsets_to_txn, add_partitions_to_txn, describe_transactions, end_txn, init_producer_id,
    list_transactions, txn_offset_commit, write_txn_markers,
};

use super::{Guarded, Verdict, amend, take_denied};
use crate::security::access::Access;

top_level_check! {
    |access, request| access.transactional_id(Write, &request.transactional_id) => end_txn::EndTxnRequest;
    |access, request| access
        .transactional_id(Write, &request.transactional_id)
        .and_then(|()| access.group(Read, &request.group_id)) => add_offsets_to_txn::AddOffsetsToTxnRequest;
}

impl Guarded for init_producer_id::InitProducerIdRequest {
    fn guard(&mut self, access: Access) -> Verdict<Self> {
        let checked = match &self.transactional_id {
            None => access.idempotent_write(),
            Some(id) if self.enable2_pc => {
                access.transactional_id(Write, id).and_then(|()| access.transactional_id(TwoPhaseCommit, id))
            }
            Some(id) => access.transactional_id(Write, id),
        };
        checked.map_err(|error| Self::Response {
            error_code: error.code(),
            producer_id: -1,
            producer_epoch: -1,
            ..Default::default()
        })?;
        Ok(None)
    }
}

impl Guarded for add_partitions_to_txn::AddPartitionsToTxnRequest {
    fn guard(&mut self, access: Access) -> Verdict<Self> {
        // Only brokers send version 4 and later.
        if access.version >= 4 {
            access
                .cluster(ClusterAction)
                .map_err(|error| Self::Response { error_code: error.code(), ..Default::default() })?;
            return Ok(None);
        }

        let top_level = access.transactional_id(Write, &self.v3_and_below_transactional_id);
        let checked: Vec<_> = self
            .v3_and_below_topics
            .iter()
            .map(|topic| top_level.and_then(|()| access.topic(Write, &topic.name)))
            .collect();
        if top_level.is_ok() && checked.iter().all(Result::is_ok) {
            return Ok(None);
        }

        let results = self.v3_and_below_topics.drain(..).zip(checked).map(|(topic, checked)| {
            let partition_error_code = checked.err().unwrap_or(ErrorCode::OperationNotAttempted).code();
            let partitions = topic.partitions.into_iter().map(|partition_index| {
                add_partitions_to_txn::AddPartitionsToTxnPartitionResult {
                    partition_index,
                    partition_error_code,
                }
            });
            add_partitions_to_txn::AddPartitionsToTxnTopicResult {
                name: topic.name,
                results_by_partition: partitions.collect(),
            }
        });
        Err(Self::Response { results_by_topic_v3_and_below: results.collect(), ..Default::default() })
    }
}

impl Guarded for txn_offset_commit::TxnOffsetCommitRequest {
    fn guard(&mut self, access: Access) -> Verdict<Self> {
        let top_level = access
            .transactional_id(Write, &self.transactional_id)
            .and_then(|()| access.group(Read, &self.group_id));
        let denied = take_denied(
            &mut self.topics,
            |topic| top_level.and_then(|()| access.topic_by_name_or_id(Read, &topic.name, topic.topic_id)),
            |topic, error_code| {
                let partitions = topic.partitions.iter().map(|partition| {
                    txn_offset_commit::TxnOffsetCommitResponsePartition {
                        partition_index: partition.partition_index,
                        error_code,
                        ..Default::default()
                    }
                });
                txn_offset_commit::TxnOffsetCommitResponseTopic {
                    name: topic.name,
                    topic_id: topic.topic_id,
                    partitions: partitions.collect(),
                }
            },
        );

        if self.topics.is_empty() {
            return Err(Self::Response { topics: denied, ..Default::default() });
        }
        amend(|response: &mut Self::Response| response.topics.extend(denied))
    }
}

impl Guarded for write_txn_markers::WriteTxnMarkersRequest {
    fn guard(&mut self, access: Access) -> Verdict<Self> {
        if access.allows_on_cluster(Alter) {
            return Ok(None);
        }
        let Err(error_code) = access.cluster(ClusterAction).map_err(ErrorCode::code) else { return Ok(None) };
        let partition = |partition_index| write_txn_markers::WritableTxnMarkerPartitionResult {
            partition_index,
            error_code,
        };
        let markers = self.markers.drain(..).map(|marker| {
            let topics =
                marker.topics.into_iter().map(|topic| write_txn_markers::WritableTxnMarkerTopicResult {
                    name: topic.name,
                    partitions: topic.partition_indexes.into_iter().map(partition).collect(),
                });
            write_txn_markers::WritableTxnMarkerResult {
                producer_id: marker.producer_id,
                topics: topics.collect(),
            }
        });
        Err(Self::Response { markers: markers.collect() })
    }
}

impl Guarded for describe_transactions::DescribeTransactionsRequest {
    fn guard(&mut self, access: Access) -> Verdict<Self> {
        let denied = take_denied(
            &mut self.transactional_ids,
            |id| access.transactional_id(Describe, id),
            |transactional_id, error_code| describe_transactions::TransactionState {
                transactional_id,
                error_code,
                ..Default::default()
            },
        );
        amend(move |response: &mut Self::Response| {
            for state in &mut response.transaction_states {
                state.topics.retain(|topic| access.can_describe_topic(&topic.topic));
            }
            response.transaction_states.extend(denied);
        })
    }
}

impl Guarded for list_transactions::ListTransactionsRequest {
    fn guard(&mut self, access: Access) -> Verdict<Self> {
        // The response then looks like that of a broker that cannot hold commits.
        if self.commit_hold_step != 0 && !access.allows_on_cluster(Describe) {
            self.commit_hold_step = 0;
        }
        if !self.lost_topics.is_empty() && !access.allows_on_cluster(ClusterAction) {
            self.lost_topics.clear();
        }
        amend(move |response: &mut Self::Response| {
            response.transaction_states.retain(|state| {
                access.allows(Describe, ResourceType::TransactionalId, &state.transactional_id)
            })
        })
    }
}
