//! What only a controller decides, on a broker whose controller is another node: the request goes there as it came, with
//! who sent it, and so does the answer (KIP-590).
//!
//! Where no controller can answer the connection ends, and the client asks again.

use std::net::IpAddr;
use std::sync::Arc;

use klamm_host::Host;
use klamm_protocol::api_key::ApiKey;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::messages::envelope::EnvelopeRequest;
use klamm_protocol::messages::security_data::DefaultPrincipalData;
use klamm_protocol::wire::encode_versioned;

use super::context::Context;
use crate::metadata::remote::RemoteController;
use crate::request::{CloseReason, Frame, Handled, Response};

/// The APIs that are forwarded.
pub(crate) const FORWARDED: &[ApiKey] = &[
    ApiKey::CreateTopics,
    ApiKey::DeleteTopics,
    ApiKey::CreatePartitions,
    ApiKey::AlterConfigs,
    ApiKey::IncrementalAlterConfigs,
    ApiKey::ElectLeaders,
    ApiKey::AlterPartitionReassignments,
    ApiKey::ListPartitionReassignments,
    ApiKey::DescribeQuorum,
    ApiKey::CreateAcls,
    ApiKey::DeleteAcls,
    ApiKey::CreateDelegationToken,
    ApiKey::RenewDelegationToken,
    ApiKey::ExpireDelegationToken,
    ApiKey::AlterClientQuotas,
    ApiKey::AlterUserScramCredentials,
    ApiKey::UpdateFeatures,
    ApiKey::UnregisterBroker,
    ApiKey::AddRaftVoter,
    ApiKey::RemoveRaftVoter,
];

/// Has `controller` answer.
pub(super) fn forward<H: Host>(
    cx: Context<H>,
    controller: Arc<RemoteController<H>>,
    mut frame: Frame,
) -> Handled {
    let asker = &cx.session.asker;
    let (kind, name) = asker.principal.split_once(':').unwrap_or_default();
    let principal = DefaultPrincipalData {
        r#type: kind.to_owned().into(),
        name: name.to_owned().into(),
        token_authenticated: false,
    };
    let envelope = EnvelopeRequest {
        request_data: frame.take_embedded(),
        request_principal: encode_versioned(&principal, 0).ok(),
        client_host_address: match asker.ip() {
            IpAddr::V4(ip) => ip.octets().to_vec().into(),
            IpAddr::V6(ip) => ip.octets().to_vec().into(),
        },
    };
    Handled::Later(Box::pin(async move {
        let answer = match controller.ask(controller.deadline(), &envelope).await {
            Ok(answer) => answer,
            Err(error) => return Handled::Close(CloseReason::NoController(error.to_string())),
        };
        match answer.response_data {
            Some(data) if answer.error_code == ErrorCode::None.code() => {
                Handled::Reply(Response::framed(data))
            }
            _ => {
                let error = ErrorCode::of(answer.error_code);
                Handled::Close(CloseReason::NoController(error.name().to_owned()))
            }
        }
    }))
}
