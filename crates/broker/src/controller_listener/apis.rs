//! The APIs that a controller serves, and their handlers.

use std::sync::{Arc, LazyLock};

use klamm_cluster::acl::Operation;
use klamm_cluster::features::KLAMM_CONTROLLER;
use klamm_host::Pool;
use klamm_protocol::api_key::ApiKey;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::messages::api_versions::{
    ApiVersion, ApiVersionsRequest, ApiVersionsResponse, SupportedFeatureKey,
};
use klamm_protocol::messages::describe_configs::{DescribeConfigsRequest, DescribeConfigsResponse};
use klamm_protocol::messages::describe_log_dirs::{DescribeLogDirsRequest, DescribeLogDirsResponse};
use klamm_security::acl::ClientIdentity;

use super::{ControllerNode, envelope, node_requests, quorum, voters};
use crate::broker::conditions::controller_conditions;
use crate::handlers::api_versions::features;
use crate::handlers::describe_configs::configs_response;
use crate::handlers::describe_log_dirs::summarize;
use crate::handlers::{ADMIN_APIS, run_handler, sasl};
use crate::request::{CloseReason, Frame, HandlerOutcome};
use crate::security::Access;

/// Maps each API to its handler. Every API listed here is both advertised and dispatched. The handlers in the second
/// group respond with addresses, so they also take the name of the listener on which the request arrived.
macro_rules! serve {
    ({ $($api:ident => $handler:path;)* } { $($listener_api:ident => $listener_handler:path;)* }) => {
        const CONTROLLER_APIS: &[ApiKey] = &[ApiKey::ApiVersions, ApiKey::Envelope, ApiKey::DescribeQuorum, ApiKey::DescribeLogDirs, $(ApiKey::$api,)* $(ApiKey::$listener_api),*];

        pub(super) fn handle(node: &Arc<ControllerNode>, listener: &Arc<str>, client: &Arc<ClientIdentity>, access: Option<Access>, frame: Frame) -> HandlerOutcome {
            match frame.api {
                ApiKey::ApiVersions => api_versions(node, frame),
                ApiKey::Envelope => envelope::handle(node, listener, access, frame),
                ApiKey::DescribeQuorum => {
                    let version = frame.header.api_version;
                    run_handler(node.clone(), access, frame, move |node, request| quorum::describe(node, request, version))
                }
                ApiKey::DescribeLogDirs => {
                    // A broker relays this for a client that it has authorized, and may have no other permission itself.
                    let access = access.filter(|access| !access.allows_on_cluster(Operation::ClusterAction));
                    run_handler(node.clone(), access, frame, describe_conditions)
                }
                $(ApiKey::$api => run_handler(node.clone(), access, frame, $handler),)*
                $(ApiKey::$listener_api => {
                    let listener = listener.clone();
                    run_handler(node.clone(), access, frame, |node: Arc<ControllerNode>, request| $listener_handler(node, listener, request))
                })*
                api if ADMIN_APIS.contains(&api) => match envelope::administer(node, client, access, frame, false) {
                    Some(handled) => handled,
                    None => HandlerOutcome::Close(CloseReason::NoController("this node is not the active controller".to_owned())),
                },
                other => HandlerOutcome::Close(CloseReason::Unsupported(other.name().to_owned())),
            }
        }
    };
}

serve! {
    {
        SaslHandshake => sasl::handshake::<Arc<ControllerNode>>;
        SaslAuthenticate => sasl::authenticate::<Arc<ControllerNode>>;
        Vote => quorum::vote;
        BeginQuorumEpoch => quorum::begin_epoch;
        EndQuorumEpoch => quorum::end_epoch;
        AddRaftVoter => voters::add;
        RemoveRaftVoter => voters::remove;
        UnregisterController => voters::unregister;
        UpdateFeatures => voters::update_features;
        DescribeConfigs => describe_configs;
        ControllerRegistration => node_requests::register_controller;
        BrokerRegistration => node_requests::register_broker;
        BrokerHeartbeat => node_requests::heartbeat;
        AlterPartition => node_requests::alter_partition;
        AssignReplicasToDirs => node_requests::assign_replicas;
        AllocateProducerIds => node_requests::allocate_producer_ids;
    }
    {
        Fetch => quorum::fetch;
        FetchSnapshot => quorum::fetch_snapshot;
        UpdateRaftVoter => voters::update;
        DescribeCluster => quorum::describe_cluster;
    }
}

async fn describe_configs(
    node: Arc<ControllerNode>,
    request: DescribeConfigsRequest,
) -> DescribeConfigsResponse {
    let image = node.observed.borrow().image.clone();
    configs_response(&node.config, &node.config_layers(&image), &image, &request)
}

/// Handles DescribeLogDirs, of which a controller serves only the conditions.
async fn describe_conditions(
    node: Arc<ControllerNode>,
    _: DescribeLogDirsRequest,
) -> DescribeLogDirsResponse {
    // A node that is also a broker reports them as one.
    let conditions = match node.dirs.upgrade().filter(|_| !node.config.is_broker) {
        Some(dirs) => node.host.offload(Pool::Flush, move || summarize(&controller_conditions(&dirs))).await,
        None => Vec::new(),
    };
    DescribeLogDirsResponse { conditions, conditions_of: node.config.node_id.0, ..Default::default() }
}

/// Returns every API that a controller serves.
pub(super) fn served_apis() -> &'static [ApiKey] {
    static ALL: LazyLock<Vec<ApiKey>> =
        LazyLock::new(|| CONTROLLER_APIS.iter().chain(ADMIN_APIS).copied().collect());
    &ALL
}

pub(super) fn api_versions(node: &ControllerNode, mut frame: Frame) -> HandlerOutcome {
    let mut meta = frame.meta();
    if !ApiKey::ApiVersions.versions().contains(&meta.version) {
        meta.version = 0;
        let api_keys = vec![api_version_entry(ApiKey::ApiVersions)];
        let error_code = ErrorCode::UnsupportedVersion.code();
        return meta.reply(&ApiVersionsResponse { error_code, api_keys, ..Default::default() });
    }
    if let Err(reason) = frame.decode::<ApiVersionsRequest>() {
        return HandlerOutcome::Close(reason);
    }
    let observed = node.observed.borrow();
    let mut response = features(&observed.image, observed.voters.is_dynamic, meta.version);
    response.api_keys = served_apis().iter().copied().map(api_version_entry).collect();
    response.supported_features.push(SupportedFeatureKey {
        name: KLAMM_CONTROLLER.into(),
        min_version: 1,
        max_version: 1,
        ..Default::default()
    });
    meta.reply(&response)
}

fn api_version_entry(api: ApiKey) -> ApiVersion {
    let versions = api.advertised_versions();
    ApiVersion {
        api_key: api.code(),
        min_version: *versions.start(),
        max_version: *versions.end(),
        ..Default::default()
    }
}
