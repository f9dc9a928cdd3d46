//! Forwards admin requests to the controller when the controller is another node (KIP-590). The request is
//! sent unchanged in an envelope, together with the client's identity, and the controller's response is
//! passed back.
//!
//! The response waits until this broker has applied the change, so that the client's next request finds it. A list of
//! reassignments waits too, because a move that only the metadata still shows looks like a higher replication factor.
//! Kafka's controllers do not say what to wait for.
//!
//! If no controller responds, the connection is closed and the client retries.

use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use klamm_cluster::quota::Quota;
use klamm_protocol::api_key::ApiKey;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::Offset;
use klamm_protocol::messages::envelope::EnvelopeRequest;
use klamm_protocol::messages::security_data::DefaultPrincipalData;
use klamm_protocol::wire::encode_versioned;

use super::context::RequestContext;
use crate::broker::Broker;
use crate::kraft::remote::RemoteController;
use crate::request::{CloseReason, Frame, HandlerOutcome, RequestMeta, Response};

/// The longest wait for a change to arrive. It is committed by then, so a broker that lags must still confirm it.
const APPLY_WAIT_MS_MAX: u64 = 2_000;
/// The same for a list of reassignments. Monitoring tools ask for several within their timeout.
const LIST_WAIT_MS_MAX: u64 = 500;

macro_rules! forwarded {
    ($($api:ident => $module:ident::$response:ident;)*) => {
        /// The APIs that are forwarded.
        pub(crate) const FORWARDED: &[ApiKey] = &[$(ApiKey::$api),*];

        /// Re-encodes the controller's response, so that its errors are counted and the longer of the
        /// broker's and the controller's throttle times applies.
        fn reencode_response(meta: RequestMeta, body: Bytes) -> Result<Response, CloseReason> {
            match meta.api {
                $(ApiKey::$api => meta.encode(&meta.decode::<klamm_protocol::messages::$module::$response>(body)?),)*
                other => Err(CloseReason::Unsupported(other.name().to_owned())),
            }
        }
    };
}

forwarded! {
    CreateTopics => create_topics::CreateTopicsResponse;
    DeleteTopics => delete_topics::DeleteTopicsResponse;
    CreatePartitions => create_partitions::CreatePartitionsResponse;
    AlterConfigs => alter_configs::AlterConfigsResponse;
    IncrementalAlterConfigs => incremental_alter_configs::IncrementalAlterConfigsResponse;
    ElectLeaders => elect_leaders::ElectLeadersResponse;
    AlterPartitionReassignments => alter_partition_reassignments::AlterPartitionReassignmentsResponse;
    ListPartitionReassignments => list_partition_reassignments::ListPartitionReassignmentsResponse;
    DescribeQuorum => describe_quorum::DescribeQuorumResponse;
    CreateAcls => create_acls::CreateAclsResponse;
    DeleteAcls => delete_acls::DeleteAclsResponse;
    CreateDelegationToken => create_delegation_token::CreateDelegationTokenResponse;
    RenewDelegationToken => renew_delegation_token::RenewDelegationTokenResponse;
    ExpireDelegationToken => expire_delegation_token::ExpireDelegationTokenResponse;
    AlterClientQuotas => alter_client_quotas::AlterClientQuotasResponse;
    AlterUserScramCredentials => alter_user_scram_credentials::AlterUserScramCredentialsResponse;
    UpdateFeatures => update_features::UpdateFeaturesResponse;
    UnregisterBroker => unregister_broker::UnregisterBrokerResponse;
    UnregisterController => unregister_controller::UnregisterControllerResponse;
    AddRaftVoter => add_raft_voter::AddRaftVoterResponse;
    RemoveRaftVoter => remove_raft_voter::RemoveRaftVoterResponse;
}

/// Forwards the request to `controller`.
pub(super) fn forward(
    cx: RequestContext,
    controller: Arc<RemoteController>,
    mut frame: Frame,
) -> HandlerOutcome {
    let identity = &cx.session.identity;
    let (kind, name) = identity.principal.split_once(':').unwrap_or_default();
    let principal = DefaultPrincipalData {
        r#type: kind.to_owned().into(),
        name: name.to_owned().into(),
        token_authenticated: identity.is_token_authenticated,
    };
    let envelope = EnvelopeRequest {
        request_data: frame.take_embedded(),
        request_principal: encode_versioned(&principal, 0).ok(),
        client_host_address: match identity.ip() {
            IpAddr::V4(ip) => ip.octets().to_vec().into(),
            IpAddr::V6(ip) => ip.octets().to_vec().into(),
        },
    };

    HandlerOutcome::Pending(Box::pin(async move {
        let reply = match controller.send(controller.deadline(), &envelope).await {
            Ok(reply) => reply,
            Err(error) => return HandlerOutcome::Close(CloseReason::NoController(error.to_string())),
        };

        match reply.response_data {
            Some(data) if reply.error_code == ErrorCode::None.code() => {
                let offset = Offset(reply.committed_offset);
                match frame.api {
                    ApiKey::DescribeQuorum => {}
                    ApiKey::ListPartitionReassignments => {
                        wait_until_applied(&cx.broker, offset, LIST_WAIT_MS_MAX).await
                    }
                    _ => wait_until_applied(&cx.broker, offset, APPLY_WAIT_MS_MAX).await,
                }

                let response = reencode_response(frame.meta(), data);
                let throttle_ms = response
                    .as_ref()
                    .map_or(0, |response| response.outcome.throttle_time_ms.max(0).cast_unsigned());
                if throttle_ms > frame.throttle_ms {
                    cx.account.counts.record_throttle(Quota::Mutation, throttle_ms);
                }
                response.map_or_else(HandlerOutcome::Close, HandlerOutcome::Reply)
            }
            _ => {
                let error = ErrorCode::of(reply.error_code);
                HandlerOutcome::Close(CloseReason::NoController(error.name().to_owned()))
            }
        }
    }))
}

async fn wait_until_applied(Broker { follower, host, .. }: &Broker, offset: Offset, wait_ms_max: u64) {
    tokio::select! { biased;
        () = follower.wait_for(|| follower.applied_offset() >= offset) => {}
        () = host.sleep_until(host.mono().plus_ms(wait_ms_max)) => {}
    }
}
