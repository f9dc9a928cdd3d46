//! DescribeCluster, versions 0 to 2 (KIP-700).
//!
//! - Version 1: the endpoint type (KIP-919).
//! - Version 2: fenced brokers (KIP-1073).

use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::messages::describe_cluster::{
    DescribeClusterBroker, DescribeClusterRequest, DescribeClusterResponse,
};

use super::authorized_operations;
use super::context::RequestContext;

/// The endpoint type of a broker's listener, as opposed to a controller's.
const ENDPOINT_BROKER: i8 = 1;
const ENDPOINT_CONTROLLER: i8 = 2;

pub(super) async fn handle(cx: RequestContext, request: DescribeClusterRequest) -> DescribeClusterResponse {
    if request.endpoint_type != ENDPOINT_BROKER {
        let (error, message) = match request.endpoint_type {
            ENDPOINT_CONTROLLER => (
                ErrorCode::MismatchedEndpointType,
                "The request was sent to an endpoint of type BROKER, but we wanted an endpoint of type CONTROLLER",
            ),
            _ => (ErrorCode::UnsupportedEndpointType, "Unsupported endpoint type"),
        };
        return DescribeClusterResponse {
            error_code: error.code(),
            error_message: Some(message.into()),
            ..Default::default()
        };
    }

    let image = cx.broker.image.load();
    let brokers = image
        .brokers()
        .values()
        .filter(|registered| request.include_fenced_brokers || !registered.is_fenced)
        .filter_map(|registered| {
            let endpoint = registered.endpoint(&cx.listener_name)?;
            Some(DescribeClusterBroker {
                broker_id: registered.id.0,
                host: endpoint.host.to_string().into(),
                port: i32::from(endpoint.port),
                rack: registered.rack.as_ref().map(|rack| rack.to_string().into()),
                is_fenced: registered.is_fenced,
                ..Default::default()
            })
        })
        .collect();

    DescribeClusterResponse {
        cluster_id: cx.broker.cluster_id.to_string().into(),
        controller_id: cx.broker.controller_id(&image).0,
        brokers,
        cluster_authorized_operations: if request.include_cluster_authorized_operations {
            authorized_operations::CLUSTER
        } else {
            authorized_operations::NOT_REQUESTED
        },
        ..Default::default()
    }
}
