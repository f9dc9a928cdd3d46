//! The requests that the client sends, and their versions.
//!
//! The rest of the crate builds each request and reads each response in its newest form. This module is the
//! only place that adapts them to older brokers, back to Kafka 2.1.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use klamm_protocol::api_key::ApiKey;
use klamm_protocol::ids::Uuid;
use klamm_protocol::messages::*;
use klamm_protocol::wire::{AnyRequest, AnyResponse, Request};
use klamm_util::ordered::CollectOrdered;

use crate::error::Error;

/// A request that the client sends.
pub(crate) trait ClientRequest: Request {
    /// The first Kafka release that has this API.
    const SINCE: &'static str;

    /// Returns the versions that can express the contents of this request.
    fn versions(&self) -> RangeInclusive<i16> {
        ANY
    }

    /// Converts the request from the newest form to the form of `version`.
    fn downgrade(&mut self, _version: i16) {}

    /// Converts a response from the form of `version` to the newest form.
    fn upgrade_response(_response: &mut Self::Response, _version: i16) {}

    /// Returns how long the broker may delay its response, in addition to `request.timeout.ms`.
    fn extra_timeout_ms(&self) -> i32 {
        0
    }

    /// Returns how long the broker wants the client to wait before it sends another request (KIP-219).
    fn throttle_ms(response: &Self::Response) -> i32;

    /// Returns the error code with which a broker would report that it is not the coordinator.
    fn coordinator_code(_response: &Self::Response) -> Option<i16> {
        None
    }
}

/// A [`ClientRequest`] of any type, so that the code that sends requests is compiled only once.
pub(crate) trait AnyClientRequest: AnyRequest {
    /// Converts the request to the highest version that both sides support, up to `version_max`.
    fn prepare(&mut self, served: &BrokerVersions, version_max: i16) -> Result<Prepared, Error>;
}

/// How to send a request and to read its response.
pub(crate) struct Prepared {
    pub(crate) version: i16,
    pub(crate) extra_timeout_ms: i32,
    /// Converts a response from the given version to the newest form.
    pub(crate) upgrade: fn(&mut AnyResponse, i16) -> ResponseStatus,
}

/// The fields of a response that concern the connection and the routing.
pub(crate) struct ResponseStatus {
    pub(crate) throttle_ms: i32,
    pub(crate) coordinator_code: Option<i16>,
}

impl<R: ClientRequest> AnyClientRequest for R {
    fn prepare(&mut self, served: &BrokerVersions, version_max: i16) -> Result<Prepared, Error> {
        let version = served.choose(self, version_max)?;
        self.downgrade(version);

        let upgrade = |response: &mut AnyResponse, version| {
            let response = response.typed::<R>();
            R::upgrade_response(response, version);
            ResponseStatus {
                throttle_ms: R::throttle_ms(response),
                coordinator_code: R::coordinator_code(response),
            }
        };
        Ok(Prepared { version, extra_timeout_ms: self.extra_timeout_ms(), upgrade })
    }
}

const ANY: RangeInclusive<i16> = 0..=i16::MAX;
/// The endpoint type with which `DescribeCluster` lists the controllers.
const ENDPOINT_CONTROLLER: i8 = 2;

macro_rules! client_requests {
    ($($request:ty, $since:literal $(, |$response:ident| $code:expr)? $(=> { $($more:item)* })?;)*) => {$(
        impl ClientRequest for $request {
            const SINCE: &'static str = $since;
            fn throttle_ms(response: &Self::Response) -> i32 {
                response.throttle_time_ms
            }
            $(fn coordinator_code($response: &Self::Response) -> Option<i16> {
                Some($code)
            })?
            $($($more)*)?
        }
    )*};
}

macro_rules! up_to {
    ($version:literal) => {
        fn versions(&self) -> RangeInclusive<i16> {
            0..=$version
        }
    };
}

client_requests! {
    metadata::MetadataRequest, "0.8" => {
        /// An older version has no authorized operations, so the response would seem to say that nothing is
        /// allowed.
        fn versions(&self) -> RangeInclusive<i16> {
            match (self.include_cluster_authorized_operations, self.include_topic_authorized_operations) {
                (true, _) => 8..=10,
                (false, true) => 8..=i16::MAX,
                (false, false) => ANY,
            }
        }
    };
    produce::ProduceRequest, "0.8" => {
        fn versions(&self) -> RangeInclusive<i16> {
            if self.topic_data.iter().any(|topic| topic.topic_id == Uuid::ZERO) { 0..=12 } else { ANY }
        }
    };
    fetch::FetchRequest, "0.8" => {
        fn versions(&self) -> RangeInclusive<i16> {
            if self.topics.iter().any(|topic| topic.topic_id == Uuid::ZERO) { 0..=12 } else { ANY }
        }
        fn extra_timeout_ms(&self) -> i32 {
            self.max_wait_ms
        }
    };
    list_offsets::ListOffsetsRequest, "0.8" => {
        /// An older version would treat the special timestamps of KIP-734, KIP-405, KIP-1005 and KIP-1023 as
        /// ordinary timestamps.
        fn versions(&self) -> RangeInclusive<i16> {
            let times = self.topics.iter().flat_map(|topic| &topic.partitions).map(|partition| partition.timestamp);
            match times.min().unwrap_or(0) {
                -2.. => ANY,
                time @ -5..=-3 => 4 - time as i16..=i16::MAX,
                _ => 11..=i16::MAX,
            }
        }
    };
    offset_for_leader_epoch::OffsetForLeaderEpochRequest, "2.3" => {
        /// Version 2 requires the permissions of a broker.
        fn versions(&self) -> RangeInclusive<i16> {
            3..=i16::MAX
        }
    };
    find_coordinator::FindCoordinatorRequest, "0.9" => {
        fn downgrade(&mut self, version: i16) {
            if version < 4 && self.coordinator_keys.len() == 1 {
                self.key = self.coordinator_keys.remove(0);
            }
        }
        fn upgrade_response(response: &mut Self::Response, version: i16) {
            if version < 4 {
                let Self::Response { node_id, host, port, error_code, error_message, .. } = response.clone();
                let key = Default::default();
                response.coordinators.push(find_coordinator::Coordinator { key, node_id, host, port, error_code, error_message });
            }
        }
    };
    join_group::JoinGroupRequest, "0.9", |response| response.error_code => {
        fn extra_timeout_ms(&self) -> i32 {
            self.rebalance_timeout_ms
        }
    };
    sync_group::SyncGroupRequest, "0.9", |response| response.error_code;
    heartbeat::HeartbeatRequest, "0.9", |response| response.error_code;
    leave_group::LeaveGroupRequest, "0.9", |response| response.error_code => {
        fn downgrade(&mut self, version: i16) {
            if version < 3 && self.members.len() == 1 {
                self.member_id = self.members.remove(0).member_id;
            }
        }
    };
    consumer_group_heartbeat::ConsumerGroupHeartbeatRequest, "4.0", |response| response.error_code;
    streams_group_heartbeat::StreamsGroupHeartbeatRequest, "4.2", |response| response.error_code => {
        fn downgrade(&mut self, version: i16) {
            // Brokers before Kafka 4.4 have only version 0, and reject a heartbeat that has these fields.
            if version < 1 {
                self.task_offsets = None;
                self.task_end_offsets = None;
            }
        }
    };
    share_group_heartbeat::ShareGroupHeartbeatRequest, "4.2", |response| response.error_code;
    share_fetch::ShareFetchRequest, "4.2" => {
        /// Version 1, from the preview in Kafka 4.1, supports neither a strict record limit nor lock renewal.
        fn versions(&self) -> RangeInclusive<i16> {
            2..=i16::MAX
        }
        fn extra_timeout_ms(&self) -> i32 {
            self.max_wait_ms
        }
    };
    share_acknowledge::ShareAcknowledgeRequest, "4.2";
    offset_commit::OffsetCommitRequest, "0.9", |response| response.topics.first()?.partitions.first()?.error_code => {
        fn versions(&self) -> RangeInclusive<i16> {
            if self.topics.iter().any(|topic| topic.topic_id == Uuid::ZERO) { 0..=9 } else { ANY }
        }
    };
    // The client identifies offsets by topic name, which later versions of these requests do not carry.
    txn_offset_commit::TxnOffsetCommitRequest, "0.11", |response| response.topics.first()?.partitions.first()?.error_code => { up_to!(5); };
    offset_fetch::OffsetFetchRequest, "0.9", |response| response.groups.first()?.error_code => {
        up_to!(9);
        fn downgrade(&mut self, version: i16) {
            downgrade_offset_fetch(self, version);
        }
        fn upgrade_response(response: &mut Self::Response, version: i16) {
            upgrade_offset_fetch_response(response, version);
        }
    };
    init_producer_id::InitProducerIdRequest, "0.11", |response| response.error_code;
    // Versions 4 and later are only for brokers.
    add_partitions_to_txn::AddPartitionsToTxnRequest, "0.11",
        |response| response.results_by_topic_v3_and_below.first()?.results_by_partition.first()?.partition_error_code => { up_to!(3); };
    add_offsets_to_txn::AddOffsetsToTxnRequest, "0.11", |response| response.error_code;
    end_txn::EndTxnRequest, "0.11", |response| response.error_code;
    create_topics::CreateTopicsRequest, "0.10.1";
    delete_topics::DeleteTopicsRequest, "0.10.1" => { up_to!(5); };
    create_partitions::CreatePartitionsRequest, "1.0";
    describe_topic_partitions::DescribeTopicPartitionsRequest, "3.8";
    delete_records::DeleteRecordsRequest, "0.11";
    list_groups::ListGroupsRequest, "0.9";
    describe_groups::DescribeGroupsRequest, "0.9";
    consumer_group_describe::ConsumerGroupDescribeRequest, "4.0";
    share_group_describe::ShareGroupDescribeRequest, "4.2";
    streams_group_describe::StreamsGroupDescribeRequest, "4.2";
    describe_share_group_offsets::DescribeShareGroupOffsetsRequest, "4.2";
    alter_share_group_offsets::AlterShareGroupOffsetsRequest, "4.2";
    delete_share_group_offsets::DeleteShareGroupOffsetsRequest, "4.2";
    delete_groups::DeleteGroupsRequest, "1.1";
    offset_delete::OffsetDeleteRequest, "2.4";
    list_transactions::ListTransactionsRequest, "3.0";
    describe_transactions::DescribeTransactionsRequest, "3.0";
    describe_producers::DescribeProducersRequest, "2.8";
    describe_configs::DescribeConfigsRequest, "0.11";
    incremental_alter_configs::IncrementalAlterConfigsRequest, "2.3";
    list_config_resources::ListConfigResourcesRequest, "4.1";
    describe_client_quotas::DescribeClientQuotasRequest, "2.6";
    alter_client_quotas::AlterClientQuotasRequest, "2.6";
    describe_acls::DescribeAclsRequest, "0.11";
    create_acls::CreateAclsRequest, "0.11";
    delete_acls::DeleteAclsRequest, "0.11";
    describe_user_scram_credentials::DescribeUserScramCredentialsRequest, "2.7";
    alter_user_scram_credentials::AlterUserScramCredentialsRequest, "2.7";
    create_delegation_token::CreateDelegationTokenRequest, "1.1" => {
        fn versions(&self) -> RangeInclusive<i16> {
            if self.owner_principal_name.is_some() { 3..=i16::MAX } else { ANY }
        }

        fn downgrade(&mut self, version: i16) {
            if version < 3 {
                let renewers = std::mem::take(&mut self.renewers);
                *self = Self { renewers, max_lifetime_ms: self.max_lifetime_ms, ..Self::default() };
            }
        }
    };
    describe_delegation_token::DescribeDelegationTokenRequest, "1.1";
    expire_delegation_token::ExpireDelegationTokenRequest, "1.1";
    renew_delegation_token::RenewDelegationTokenRequest, "1.1";
    describe_log_dirs::DescribeLogDirsRequest, "1.0";
    alter_replica_log_dirs::AlterReplicaLogDirsRequest, "1.1";
    update_features::UpdateFeaturesRequest, "2.7";
    unregister_broker::UnregisterBrokerRequest, "3.3";
    unregister_controller::UnregisterControllerRequest, "4.4";
    add_raft_voter::AddRaftVoterRequest, "3.9";
    remove_raft_voter::RemoveRaftVoterRequest, "3.9";
    describe_cluster::DescribeClusterRequest, "2.8" => {
        fn versions(&self) -> RangeInclusive<i16> {
            match self.endpoint_type {
                _ if self.include_fenced_brokers => 2..=i16::MAX,
                ENDPOINT_CONTROLLER => 1..=i16::MAX,
                _ => ANY,
            }
        }
    };
    elect_leaders::ElectLeadersRequest, "2.2";
    alter_partition_reassignments::AlterPartitionReassignmentsRequest, "2.4";
    list_partition_reassignments::ListPartitionReassignmentsRequest, "2.4";
    api_versions::ApiVersionsRequest, "0.10";
}

macro_rules! never_throttled {
    ($($request:ty, $since:literal;)*) => {$(
        impl ClientRequest for $request {
            const SINCE: &'static str = $since;
            fn throttle_ms(_: &Self::Response) -> i32 {
                0
            }
        }
    )*};
}

never_throttled! {
    sasl_handshake::SaslHandshakeRequest, "0.10";
    sasl_authenticate::SaslAuthenticateRequest, "1.0";
    describe_quorum::DescribeQuorumRequest, "3.3";
    write_txn_markers::WriteTxnMarkersRequest, "2.8";
}

fn downgrade_offset_fetch(request: &mut offset_fetch::OffsetFetchRequest, version: i16) {
    request.require_stable &= version >= 7;
    if version < 8 && request.groups.len() == 1 {
        let group = request.groups.remove(0);
        let topic = |topic: offset_fetch::OffsetFetchRequestTopics| offset_fetch::OffsetFetchRequestTopic {
            name: topic.name,
            partition_indexes: topic.partition_indexes,
        };
        request.group_id = group.group_id;
        request.topics = group.topics.map(|topics| topics.into_iter().map(topic).collect());
    }
}

fn upgrade_offset_fetch_response(response: &mut offset_fetch::OffsetFetchResponse, version: i16) {
    use offset_fetch::*;
    if version >= 8 {
        return;
    }
    let partition = |partition: OffsetFetchResponsePartition| OffsetFetchResponsePartitions {
        partition_index: partition.partition_index,
        committed_offset: partition.committed_offset,
        committed_leader_epoch: partition.committed_leader_epoch,
        metadata: partition.metadata,
        error_code: partition.error_code,
    };
    let topics = response.topics.drain(..).map(|topic| OffsetFetchResponseTopics {
        name: topic.name,
        partitions: topic.partitions.into_iter().map(partition).collect(),
        ..Default::default()
    });
    response.groups = vec![OffsetFetchResponseGroup {
        topics: topics.collect(),
        error_code: response.error_code,
        ..Default::default()
    }];
}

/// Builds the `ApiVersions` request, which is the first request on every connection.
pub(crate) fn api_versions_request() -> api_versions::ApiVersionsRequest {
    api_versions::ApiVersionsRequest {
        client_software_name: "klamm-client".into(),
        client_software_version: env!("CARGO_PKG_VERSION").into(),
        ..Default::default()
    }
}

/// Returns the request that takes the place of Metadata on a controller.
pub(crate) fn controllers_request() -> describe_cluster::DescribeClusterRequest {
    describe_cluster::DescribeClusterRequest { endpoint_type: ENDPOINT_CONTROLLER, ..Default::default() }
}

pub(crate) fn controllers_as_metadata(
    response: describe_cluster::DescribeClusterResponse,
) -> Result<metadata::MetadataResponse, Error> {
    Error::check(response.error_code, "bootstrap.controllers", response.error_message.as_deref())?;
    let controllers = response.brokers.into_iter().map(|node| metadata::MetadataResponseBroker {
        node_id: node.broker_id,
        host: node.host,
        port: node.port,
        rack: node.rack,
    });
    Ok(metadata::MetadataResponse {
        brokers: controllers.collect(),
        cluster_id: Some(response.cluster_id),
        controller_id: response.controller_id,
        ..Default::default()
    })
}

/// The API versions that one broker supports.
#[derive(Clone, Debug, Default)]
pub(crate) struct BrokerVersions {
    versions: BTreeMap<i16, RangeInclusive<i16>>,
    /// The finalized level of the feature `transaction.version`.
    transaction_version: i16,
}

impl BrokerVersions {
    pub(crate) fn from_response(response: &api_versions::ApiVersionsResponse) -> Self {
        let feature =
            response.finalized_features.iter().find(|feature| feature.name == "transaction.version");
        Self {
            versions: response
                .api_keys
                .iter()
                .map(|api| (api.api_key, api.min_version..=api.max_version))
                .collect_ordered(),
            transaction_version: feature.map_or(0, |feature| feature.max_version_level),
        }
    }

    /// Returns the highest version of the request that both sides support, up to `version_max`.
    pub(crate) fn choose<R: ClientRequest>(&self, request: &R, version_max: i16) -> Result<i16, Error> {
        self.choose_among(R::API_KEY, R::SINCE, request.versions(), version_max)
    }

    fn choose_among(
        &self,
        api: ApiKey,
        since: &str,
        usable: RangeInclusive<i16>,
        version_max: i16,
    ) -> Result<i16, Error> {
        let unsupported = |reason| Error::Unsupported { api: api.name(), reason };
        let served = self.versions.get(&api.code());
        let served = served.ok_or_else(|| {
            if api == ApiKey::Metadata && self.versions.contains_key(&ApiKey::Vote.code()) {
                unsupported(", because this port is a controller's; use that of a broker".to_owned())
            } else {
                unsupported(format!(", which requires Kafka {since} or later"))
            }
        })?;
        let known = api.versions();
        let lowest = *known.start().max(usable.start());
        let highest = version_max.min(*known.end().min(usable.end()));
        let version = highest.min(*served.end());
        if version < lowest.max(*served.start()) {
            return Err(unsupported(format!(
                " in versions {lowest} to {highest}, only {} to {}",
                served.start(),
                served.end()
            )));
        }
        Ok(version)
    }

    /// Returns whether the broker supports version 2 of the transaction protocol (KIP-890).
    pub(crate) fn has_transactions_v2(&self) -> bool {
        let has = |api: ApiKey, version| {
            self.versions.get(&api.code()).is_some_and(|served| *served.end() >= version)
        };
        self.transaction_version >= 2 && has(ApiKey::EndTxn, 5) && has(ApiKey::Produce, 12)
    }
}
