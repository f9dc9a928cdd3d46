//! Helpers that the handlers of group requests share.

use std::sync::Arc;

use klamm_cluster::features::GROUP_VERSION;
use klamm_coordinator::group::{Client, TopicAuthorizer, streams};

use super::context::RequestContext;
use crate::broker::Broker;

/// Describes the client that sent the request, for the group coordinator.
pub(super) fn client(cx: &RequestContext) -> Client {
    Client {
        id: cx.client_id.clone(),
        host: cx.client_host.clone(),
        topic_authorizer: cx.access.as_ref().map(|access| TopicAuthorizer(Arc::new(access.topic_filter()))),
    }
}

/// Returns true if consumer groups (KIP-848) are enabled both on this broker and in the cluster.
pub(super) fn consumer_groups_enabled(broker: &Broker) -> bool {
    broker.coordinators.groups.settings().serves_consumer_groups
        && broker.image.load().feature_level(GROUP_VERSION) >= 1
}

/// Returns true if streams groups (KIP-1071) are enabled both on this broker and in the cluster.
pub(super) fn streams_groups_enabled(broker: &Broker) -> bool {
    streams::is_enabled(&broker.coordinators.groups.settings(), &broker.image.load())
}
