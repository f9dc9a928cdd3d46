//! ListConfigResources, versions 0 and 1 (KIP-714). Version 1 supports all resource types (KIP-1142).
//!
//! Topics and brokers are always listed. Groups and client metrics are listed only if they have a
//! configuration.

use std::collections::BTreeSet;

use klamm_cluster::image::{ConfigResourceType, MetadataImage};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::messages::list_config_resources::{
    ConfigResource, ListConfigResourcesRequest, ListConfigResourcesResponse,
};
use klamm_util::ordered::{CollectOrdered, singleton};

use super::context::RequestContext;
use super::describe_configs::BROKER_LOGGER;

pub(super) async fn handle(
    cx: RequestContext,
    request: ListConfigResourcesRequest,
) -> ListConfigResourcesResponse {
    let supported = [
        ConfigResourceType::Topic.code(),
        ConfigResourceType::Broker.code(),
        BROKER_LOGGER,
        ConfigResourceType::ClientMetrics.code(),
        ConfigResourceType::Group.code(),
    ];
    let requested: BTreeSet<i8> = match cx.version {
        0 => singleton(ConfigResourceType::ClientMetrics.code()),
        _ if request.resource_types.is_empty() => supported.into_iter().collect_ordered(),
        _ => request.resource_types.into_iter().collect_ordered(),
    };
    if requested.iter().any(|code| !supported.contains(code)) {
        let error_code = ErrorCode::UnsupportedVersion.code();
        return ListConfigResourcesResponse { error_code, ..Default::default() };
    }

    let image = cx.broker.image.load();
    let config_resources = requested.into_iter().flat_map(|code| {
        names(&image, code).into_iter().map(move |name| ConfigResource {
            resource_name: name.into(),
            resource_type: code,
            ..Default::default()
        })
    });
    ListConfigResourcesResponse { config_resources: config_resources.collect(), ..Default::default() }
}

fn names(image: &MetadataImage, code: i8) -> Vec<String> {
    match ConfigResourceType::from_code(code) {
        ConfigResourceType::Topic => image.topic_ids().keys().map(ToString::to_string).collect(),
        ConfigResourceType::Broker | ConfigResourceType::Other(_) => {
            image.brokers().keys().map(ToString::to_string).collect()
        }
        resource_type => {
            let resources = image.configs().keys().filter(|resource| resource.resource_type == resource_type);
            resources.map(|resource| resource.name.to_string()).collect()
        }
    }
}
