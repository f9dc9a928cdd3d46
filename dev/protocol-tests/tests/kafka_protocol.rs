//! Compares every message that the `kafka-protocol` crate supports, in every version that both crates
//! support. That crate must read all the bytes that `klamm-protocol` writes and write them back identically.
//!
//! The messages and versions that it lacks are listed here by name, so that a new gap in coverage cannot go
//! unnoticed. `encodings.rs` covers them instead.

use std::collections::BTreeSet;

use bytes::Bytes;
use kafka_protocol::messages as theirs;
use kafka_protocol::protocol::{Decodable, Encodable, Message as TheirMessage};
use klamm_protocol::messages as ours;
use klamm_protocol::wire::arbitrary::arbitrary;
use klamm_protocol::wire::{Message, decode_data, encode_data};

const SEEDS: u64 = 24;

/// The results of the comparison: the messages compared, the versions skipped and the mismatches found.
#[derive(Default)]
struct Comparison {
    compared: BTreeSet<&'static str>,
    skipped_versions: BTreeSet<String>,
    mismatches: Vec<String>,
}

fn compare<O: Message, T: TheirMessage + Encodable + Decodable>(comparison: &mut Comparison) {
    comparison.compared.insert(O::NAME);
    let known = T::VERSIONS.min..=T::VERSIONS.max;
    for version in O::VERSIONS {
        if !known.contains(&version) {
            comparison.skipped_versions.insert(format!("{} {version}", O::NAME));
            continue;
        }
        for seed in klamm_long_runs::seeds(0..SEEDS) {
            if let Err(mismatch) = round_trip::<O, T>(seed, version) {
                comparison.mismatches.push(format!("{} version {version} seed {seed}: {mismatch}", O::NAME));
                break;
            }
        }
    }
}

fn round_trip<O: Message, T: Encodable + Decodable>(seed: u64, version: i16) -> Result<(), String> {
    let message: O = arbitrary(seed, version);
    let bytes = encode_data(&message, version).map_err(|error| error.to_string())?;

    let mut rest = bytes.clone();
    let their_message = T::decode(&mut rest, version)
        .map_err(|error| format!("`kafka-protocol` failed to decode our bytes: {error}"))?;
    if !rest.is_empty() {
        return Err(format!("`kafka-protocol` left {} of our bytes unread", rest.len()));
    }

    let mut written = Vec::new();
    their_message
        .encode(&mut written, version)
        .map_err(|error| format!("`kafka-protocol` failed to encode the message: {error}"))?;
    let written = Bytes::from(written);

    let decoded: O = decode_data(written.clone(), version)
        .map_err(|error| format!("failed to decode the bytes from `kafka-protocol`: {error}"))?;
    if decoded != message {
        return Err(format!("the round trip produced {decoded:?} instead of {message:?}"));
    }
    if written != bytes {
        return Err(format!("the encodings differ\n  {bytes:02x?}\n  {written:02x?}"));
    }
    Ok(())
}

macro_rules! compare_all {
    ($comparison:ident: $($module:ident::$message:ident,)*) => {
        $(compare::<ours::$module::$message, theirs::$message>(&mut $comparison);)*
    };
}

macro_rules! api_names {
    ($(($api:ident, $module:ident, $request:ident, $response:ident))*) => {
        [$(stringify!($request), stringify!($response),)*]
    };
}

macro_rules! data_names {
    ($(($module:ident, $message:ident))*) => { [$(stringify!($message),)*] };
}

#[test]
fn both_implementations_write_the_same_bytes() {
    let mut comparison = Comparison::default();
    compare_all! { comparison:
        add_offsets_to_txn::AddOffsetsToTxnRequest,
        add_offsets_to_txn::AddOffsetsToTxnResponse,
        add_partitions_to_txn::AddPartitionsToTxnRequest,
        add_partitions_to_txn::AddPartitionsToTxnResponse,
        add_raft_voter::AddRaftVoterRequest,
        add_raft_voter::AddRaftVoterResponse,
        allocate_producer_ids::AllocateProducerIdsRequest,
        allocate_producer_ids::AllocateProducerIdsResponse,
        alter_client_quotas::AlterClientQuotasRequest,
        alter_client_quotas::AlterClientQuotasResponse,
        alter_configs::AlterConfigsRequest,
        alter_configs::AlterConfigsResponse,
        alter_partition::AlterPartitionRequest,
        alter_partition::AlterPartitionResponse,
        alter_partition_reassignments::AlterPartitionReassignmentsRequest,
        alter_partition_reassignments::AlterPartitionReassignmentsResponse,
        alter_replica_log_dirs::AlterReplicaLogDirsRequest,
        alter_replica_log_dirs::AlterReplicaLogDirsResponse,
        alter_share_group_offsets::AlterShareGroupOffsetsRequest,
        alter_share_group_offsets::AlterShareGroupOffsetsResponse,
        alter_user_scram_credentials::AlterUserScramCredentialsRequest,
        alter_user_scram_credentials::AlterUserScramCredentialsResponse,
        api_versions::ApiVersionsRequest,
        api_versions::ApiVersionsResponse,
        assign_replicas_to_dirs::AssignReplicasToDirsRequest,
        assign_replicas_to_dirs::AssignReplicasToDirsResponse,
        begin_quorum_epoch::BeginQuorumEpochRequest,
        begin_quorum_epoch::BeginQuorumEpochResponse,
        broker_heartbeat::BrokerHeartbeatRequest,
        broker_heartbeat::BrokerHeartbeatResponse,
        broker_registration::BrokerRegistrationRequest,
        broker_registration::BrokerRegistrationResponse,
        consumer_group_describe::ConsumerGroupDescribeRequest,
        consumer_group_describe::ConsumerGroupDescribeResponse,
        consumer_group_heartbeat::ConsumerGroupHeartbeatRequest,
        consumer_group_heartbeat::ConsumerGroupHeartbeatResponse,
        consumer_protocol::ConsumerProtocolAssignment,
        consumer_protocol::ConsumerProtocolSubscription,
        control_records::EndTxnMarker,
        control_records::KRaftVersionRecord,
        control_records::SnapshotFooterRecord,
        control_records::SnapshotHeaderRecord,
        controller_registration::ControllerRegistrationRequest,
        controller_registration::ControllerRegistrationResponse,
        create_acls::CreateAclsRequest,
        create_acls::CreateAclsResponse,
        create_delegation_token::CreateDelegationTokenRequest,
        create_delegation_token::CreateDelegationTokenResponse,
        create_partitions::CreatePartitionsRequest,
        create_partitions::CreatePartitionsResponse,
        create_topics::CreateTopicsRequest,
        create_topics::CreateTopicsResponse,
        delete_acls::DeleteAclsRequest,
        delete_acls::DeleteAclsResponse,
        delete_groups::DeleteGroupsRequest,
        delete_groups::DeleteGroupsResponse,
        delete_records::DeleteRecordsRequest,
        delete_records::DeleteRecordsResponse,
        delete_share_group_offsets::DeleteShareGroupOffsetsRequest,
        delete_share_group_offsets::DeleteShareGroupOffsetsResponse,
        delete_share_group_state::DeleteShareGroupStateRequest,
        delete_share_group_state::DeleteShareGroupStateResponse,
        delete_topics::DeleteTopicsRequest,
        delete_topics::DeleteTopicsResponse,
        describe_acls::DescribeAclsRequest,
        describe_acls::DescribeAclsResponse,
        describe_client_quotas::DescribeClientQuotasRequest,
        describe_client_quotas::DescribeClientQuotasResponse,
        describe_cluster::DescribeClusterRequest,
        describe_cluster::DescribeClusterResponse,
        describe_configs::DescribeConfigsRequest,
        describe_configs::DescribeConfigsResponse,
        describe_delegation_token::DescribeDelegationTokenRequest,
        describe_delegation_token::DescribeDelegationTokenResponse,
        describe_groups::DescribeGroupsRequest,
        describe_groups::DescribeGroupsResponse,
        describe_log_dirs::DescribeLogDirsRequest,
        describe_log_dirs::DescribeLogDirsResponse,
        describe_producers::DescribeProducersRequest,
        describe_producers::DescribeProducersResponse,
        describe_quorum::DescribeQuorumRequest,
        describe_quorum::DescribeQuorumResponse,
        describe_share_group_offsets::DescribeShareGroupOffsetsRequest,
        describe_share_group_offsets::DescribeShareGroupOffsetsResponse,
        describe_topic_partitions::DescribeTopicPartitionsRequest,
        describe_topic_partitions::DescribeTopicPartitionsResponse,
        describe_transactions::DescribeTransactionsRequest,
        describe_transactions::DescribeTransactionsResponse,
        describe_user_scram_credentials::DescribeUserScramCredentialsRequest,
        describe_user_scram_credentials::DescribeUserScramCredentialsResponse,
        elect_leaders::ElectLeadersRequest,
        elect_leaders::ElectLeadersResponse,
        end_quorum_epoch::EndQuorumEpochRequest,
        end_quorum_epoch::EndQuorumEpochResponse,
        end_txn::EndTxnRequest,
        end_txn::EndTxnResponse,
        envelope::EnvelopeRequest,
        envelope::EnvelopeResponse,
        expire_delegation_token::ExpireDelegationTokenRequest,
        expire_delegation_token::ExpireDelegationTokenResponse,
        fetch::FetchRequest,
        fetch::FetchResponse,
        fetch_snapshot::FetchSnapshotRequest,
        fetch_snapshot::FetchSnapshotResponse,
        find_coordinator::FindCoordinatorRequest,
        find_coordinator::FindCoordinatorResponse,
        get_telemetry_subscriptions::GetTelemetrySubscriptionsRequest,
        get_telemetry_subscriptions::GetTelemetrySubscriptionsResponse,
        heartbeat::HeartbeatRequest,
        heartbeat::HeartbeatResponse,
        incremental_alter_configs::IncrementalAlterConfigsRequest,
        incremental_alter_configs::IncrementalAlterConfigsResponse,
        init_producer_id::InitProducerIdRequest,
        init_producer_id::InitProducerIdResponse,
        initialize_share_group_state::InitializeShareGroupStateRequest,
        initialize_share_group_state::InitializeShareGroupStateResponse,
        join_group::JoinGroupRequest,
        join_group::JoinGroupResponse,
        leave_group::LeaveGroupRequest,
        leave_group::LeaveGroupResponse,
        list_config_resources::ListConfigResourcesRequest,
        list_config_resources::ListConfigResourcesResponse,
        list_groups::ListGroupsRequest,
        list_groups::ListGroupsResponse,
        list_offsets::ListOffsetsRequest,
        list_offsets::ListOffsetsResponse,
        list_partition_reassignments::ListPartitionReassignmentsRequest,
        list_partition_reassignments::ListPartitionReassignmentsResponse,
        list_transactions::ListTransactionsRequest,
        list_transactions::ListTransactionsResponse,
        metadata::MetadataRequest,
        metadata::MetadataResponse,
        offset_commit::OffsetCommitRequest,
        offset_commit::OffsetCommitResponse,
        offset_delete::OffsetDeleteRequest,
        offset_delete::OffsetDeleteResponse,
        offset_fetch::OffsetFetchRequest,
        offset_fetch::OffsetFetchResponse,
        offset_for_leader_epoch::OffsetForLeaderEpochRequest,
        offset_for_leader_epoch::OffsetForLeaderEpochResponse,
        produce::ProduceRequest,
        produce::ProduceResponse,
        push_telemetry::PushTelemetryRequest,
        push_telemetry::PushTelemetryResponse,
        read_share_group_state::ReadShareGroupStateRequest,
        read_share_group_state::ReadShareGroupStateResponse,
        read_share_group_state_summary::ReadShareGroupStateSummaryRequest,
        read_share_group_state_summary::ReadShareGroupStateSummaryResponse,
        remove_raft_voter::RemoveRaftVoterRequest,
        remove_raft_voter::RemoveRaftVoterResponse,
        renew_delegation_token::RenewDelegationTokenRequest,
        renew_delegation_token::RenewDelegationTokenResponse,
        sasl_authenticate::SaslAuthenticateRequest,
        sasl_authenticate::SaslAuthenticateResponse,
        sasl_handshake::SaslHandshakeRequest,
        sasl_handshake::SaslHandshakeResponse,
        security_data::DefaultPrincipalData,
        share_acknowledge::ShareAcknowledgeRequest,
        share_acknowledge::ShareAcknowledgeResponse,
        share_fetch::ShareFetchRequest,
        share_fetch::ShareFetchResponse,
        share_group_describe::ShareGroupDescribeRequest,
        share_group_describe::ShareGroupDescribeResponse,
        share_group_heartbeat::ShareGroupHeartbeatRequest,
        share_group_heartbeat::ShareGroupHeartbeatResponse,
        sync_group::SyncGroupRequest,
        sync_group::SyncGroupResponse,
        txn_offset_commit::TxnOffsetCommitRequest,
        txn_offset_commit::TxnOffsetCommitResponse,
        unregister_broker::UnregisterBrokerRequest,
        unregister_broker::UnregisterBrokerResponse,
        update_features::UpdateFeaturesRequest,
        update_features::UpdateFeaturesResponse,
        update_raft_voter::UpdateRaftVoterRequest,
        update_raft_voter::UpdateRaftVoterResponse,
        vote::VoteRequest,
        vote::VoteResponse,
        write_share_group_state::WriteShareGroupStateRequest,
        write_share_group_state::WriteShareGroupStateResponse,
        write_txn_markers::WriteTxnMarkersRequest,
        write_txn_markers::WriteTxnMarkersResponse,
    }
    assert!(comparison.mismatches.is_empty(), "{}", comparison.mismatches.join("\n"));

    let mut all: BTreeSet<&str> = klamm_protocol::for_each_api!(api_names).into();
    all.extend(klamm_protocol::for_each_data!(data_names));
    let missing: Vec<&str> = all.difference(&comparison.compared).copied().collect();
    assert_eq!(missing, MESSAGES_THEY_LACK);
    let versions: Vec<&str> = comparison.skipped_versions.iter().map(String::as_str).collect();
    assert_eq!(versions, VERSIONS_THEY_LACK);
}

const VERSIONS_THEY_LACK: &[&str] = &["InitProducerIdRequest 6"];

/// `kafka-protocol` does have `LeaderChangeMessage` and `VotersRecord`, but it rejects their valid versions
/// as soon as they contain a voter.
const MESSAGES_THEY_LACK: &[&str] = &[
    "AbortTransactionRecord",
    "AccessControlEntryRecord",
    "BeginTransactionRecord",
    "BrokerRegistrationChangeRecord",
    "ClearElrRecord",
    "ClientQuotaRecord",
    "ConfigRecord",
    "ConsumerGroupCurrentMemberAssignmentKey",
    "ConsumerGroupCurrentMemberAssignmentValue",
    "ConsumerGroupMemberMetadataKey",
    "ConsumerGroupMemberMetadataValue",
    "ConsumerGroupMetadataKey",
    "ConsumerGroupMetadataValue",
    "ConsumerGroupPartitionMetadataKey",
    "ConsumerGroupPartitionMetadataValue",
    "ConsumerGroupRegularExpressionKey",
    "ConsumerGroupRegularExpressionValue",
    "ConsumerGroupTargetAssignmentMemberKey",
    "ConsumerGroupTargetAssignmentMemberValue",
    "ConsumerGroupTargetAssignmentMetadataKey",
    "ConsumerGroupTargetAssignmentMetadataValue",
    "ControlRecordTypeSchema",
    "DelegationTokenRecord",
    "EndTransactionRecord",
    "FeatureLevelRecord",
    "FenceBrokerRecord",
    "GroupMetadataKey",
    "GroupMetadataValue",
    "LeaderChangeMessage",
    "LegacyOffsetCommitKey",
    "LegacyOffsetCommitValue",
    "NoOpRecord",
    "OffsetCommitKey",
    "OffsetCommitValue",
    "PartitionChangeRecord",
    "PartitionRecord",
    "ProducerIdsRecord",
    "ProducerSnapshot",
    "QuorumStateData",
    "RegisterBrokerRecord",
    "RegisterControllerRecord",
    "RemoteLogSegmentMetadataRecord",
    "RemoteLogSegmentMetadataSnapshotRecord",
    "RemoteLogSegmentMetadataUpdateRecord",
    "RemotePartitionDeleteMetadataRecord",
    "RemoveAccessControlEntryRecord",
    "RemoveDelegationTokenRecord",
    "RemoveTopicRecord",
    "RemoveUserScramCredentialRecord",
    "ShareGroupCurrentMemberAssignmentKey",
    "ShareGroupCurrentMemberAssignmentValue",
    "ShareGroupMemberMetadataKey",
    "ShareGroupMemberMetadataValue",
    "ShareGroupMetadataKey",
    "ShareGroupMetadataValue",
    "ShareGroupStatePartitionMetadataKey",
    "ShareGroupStatePartitionMetadataValue",
    "ShareGroupTargetAssignmentMemberKey",
    "ShareGroupTargetAssignmentMemberValue",
    "ShareGroupTargetAssignmentMetadataKey",
    "ShareGroupTargetAssignmentMetadataValue",
    "ShareSnapshotKey",
    "ShareSnapshotValue",
    "ShareUpdateKey",
    "ShareUpdateValue",
    "StreamsGroupCurrentMemberAssignmentKey",
    "StreamsGroupCurrentMemberAssignmentValue",
    "StreamsGroupDescribeRequest",
    "StreamsGroupDescribeResponse",
    "StreamsGroupHeartbeatRequest",
    "StreamsGroupHeartbeatResponse",
    "StreamsGroupMemberMetadataKey",
    "StreamsGroupMemberMetadataValue",
    "StreamsGroupMetadataKey",
    "StreamsGroupMetadataValue",
    "StreamsGroupTargetAssignmentMemberKey",
    "StreamsGroupTargetAssignmentMemberValue",
    "StreamsGroupTargetAssignmentMetadataKey",
    "StreamsGroupTargetAssignmentMetadataValue",
    "StreamsGroupTopologyDescriptionUpdateRequest",
    "StreamsGroupTopologyDescriptionUpdateResponse",
    "StreamsGroupTopologyKey",
    "StreamsGroupTopologyValue",
    "TopicRecord",
    "TransactionLogKey",
    "TransactionLogValue",
    "UnfenceBrokerRecord",
    "UnregisterBrokerRecord",
    "UnregisterControllerRecord",
    "UnregisterControllerRequest",
    "UnregisterControllerResponse",
    "UserScramCredentialRecord",
    "VotersRecord",
    "ZkMigrationStateRecord",
];
