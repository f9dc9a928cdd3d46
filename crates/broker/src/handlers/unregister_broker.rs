//! UnregisterBroker, version 0 (KIP-631). The controller handles the request.

use klamm_cluster::controller::requests;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::NodeId;
use klamm_protocol::messages::unregister_broker::{UnregisterBrokerRequest, UnregisterBrokerResponse};

use super::context::AdminContext;

pub(super) async fn handle(cx: AdminContext, request: UnregisterBrokerRequest) -> UnregisterBrokerResponse {
    let error_response = |error: ErrorCode, message: Option<String>| UnregisterBrokerResponse {
        error_code: error.code(),
        error_message: message.map(Into::into),
        ..Default::default()
    };
    if cx.config.controller_quorum.is_none() && request.broker_id == cx.config.node_id.0 {
        return error_response(
            ErrorCode::InvalidRequest,
            Some("The only node of a cluster cannot be unregistered".to_owned()),
        );
    }
    match cx.controller.call(requests::unregister_broker(NodeId(request.broker_id))).await {
        Ok(Ok(())) => UnregisterBrokerResponse { error_message: None, ..Default::default() },
        Ok(Err(error)) => error_response(error.code, error.message),
        Err(_) => error_response(ErrorCode::KafkaStorageError, None),
    }
}
