//! What only a controller decides, on a broker whose controller is another node: the request goes there as it came, with
//! who sent it, and so does the answer (KIP-590).
//!
//! Where no controller can answer the connection ends, and the client asks again.

use std::net::IpAddr;
use std::sync::{Arc, LazyLock};

use bytes::{BufMut, Bytes, BytesMut};
use klamm_host::{Host, OutPart};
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

/// Who sends over a listener without logins, as Kafka writes it down.
static ANONYMOUS: LazyLock<Bytes> = LazyLock::new(|| {
    let principal =
        DefaultPrincipalData { r#type: "User".into(), name: "ANONYMOUS".into(), token_authenticated: false };
    encode_versioned(&principal, 0).expect("its only version")
});

/// Has `controller` answer.
pub(super) fn forward<H: Host>(
    cx: Context<H>,
    controller: Arc<RemoteController<H>>,
    mut frame: Frame,
) -> Handled {
    let envelope = EnvelopeRequest {
        request_data: frame.take_embedded(),
        request_principal: Some(ANONYMOUS.clone()),
        client_host_address: octets(&cx.client_host).into(),
    };
    Handled::Later(Box::pin(async move {
        let answer = match controller.ask(controller.deadline(), &envelope).await {
            Ok(answer) => answer,
            Err(error) => return Handled::Close(CloseReason::NoController(error.to_string())),
        };
        match answer.response_data {
            Some(data) if answer.error_code == ErrorCode::None.code() => Handled::Reply(framed(data)),
            _ => {
                let error = ErrorCode::of(answer.error_code);
                Handled::Close(CloseReason::NoController(error.name().to_owned()))
            }
        }
    }))
}

/// An answer behind its length.
fn framed(data: Bytes) -> Response {
    let mut length = BytesMut::with_capacity(4);
    length.put_i32(i32::try_from(data.len()).unwrap_or(i32::MAX));
    Response { parts: vec![OutPart::Bytes(length.freeze()), OutPart::Bytes(data)] }
}

/// Of an address as Java writes it.
fn octets(client_host: &str) -> Vec<u8> {
    let address = client_host.trim_start_matches('/').split('%').next().unwrap_or_default();
    match address.parse() {
        Ok(IpAddr::V4(address)) => address.octets().to_vec(),
        Ok(IpAddr::V6(address)) => address.octets().to_vec(),
        Err(_) => vec![0; 4],
    }
}
