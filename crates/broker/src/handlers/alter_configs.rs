//! IncrementalAlterConfigs, versions 0 and 1 (KIP-339), and AlterConfigs, versions 0 to 2. The controller
//! applies the changes.
//!
//! As in Kafka, all changes to a resource are rejected if it is listed twice. [`super::logger_changes`]
//! handles changes to loggers.

use std::collections::{BTreeMap, BTreeSet};

use klamm_cluster::config::{
    AlterOp, ConfigChange, Support, broker_definitions, group_definitions, topic_definitions,
};
use klamm_cluster::controller::requests::TypedRequest;
use klamm_cluster::controller::{AlterConfigs, ApiError, requests};
use klamm_cluster::image::{ConfigResource, ConfigResourceType};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::NodeId;
use klamm_protocol::messages::alter_configs::{self as full, AlterConfigsRequest, AlterConfigsResponse};
use klamm_protocol::messages::incremental_alter_configs::{
    self as incremental, IncrementalAlterConfigsRequest, IncrementalAlterConfigsResponse,
};
use klamm_util::ordered::CollectOrdered;

use super::context::AdminContext;
use crate::kraft::client::ControllerClient;
use crate::request::error_code_and_message;

type ResourceResult = (ConfigResource, Result<(), ApiError>);

pub(super) async fn handle_incremental(
    cx: AdminContext,
    request: IncrementalAlterConfigsRequest,
) -> IncrementalAlterConfigsResponse {
    let mut alterations = Alterations::new(&cx);
    for resource in &request.resources {
        let ops: Result<Vec<_>, _> = resource.configs.iter().map(to_config_change).collect();
        alterations.record_ignored_keys(
            resource.resource_type,
            &resource.resource_name,
            resource
                .configs
                .iter()
                .filter(|config| AlterOp::from_code(config.config_operation) != Some(AlterOp::Delete))
                .map(|config| &*config.name),
        );
        alterations.add(resource.resource_type, &resource.resource_name, ops);
    }

    let ignored_keys = std::mem::take(&mut alterations.ignored_keys);
    let (rejected, resources) = alterations.split();
    let command = AlterConfigs { resources, validate_only: request.validate_only };
    let outcomes =
        send_to_controller(&cx.controller, rejected, command, requests::incremental_alter_configs).await;
    warn_about_ignored_keys(&ignored_keys, &outcomes);

    let responses = outcomes.into_iter().map(|(resource, outcome)| {
        let (error_code, error_message) = error_code_and_message(outcome);
        incremental::AlterConfigsResourceResponse {
            error_code,
            error_message,
            resource_type: resource.resource_type.code(),
            resource_name: resource.name.to_string().into(),
            ..Default::default()
        }
    });
    IncrementalAlterConfigsResponse { responses: responses.collect(), ..Default::default() }
}

pub(super) async fn handle_full(cx: AdminContext, request: AlterConfigsRequest) -> AlterConfigsResponse {
    let mut alterations = Alterations::new(&cx);
    for resource in &request.resources {
        let values = resource
            .configs
            .iter()
            .map(|config| (config.name.to_string(), config.value.as_ref().map(ToString::to_string)))
            .collect();
        alterations.record_ignored_keys(
            resource.resource_type,
            &resource.resource_name,
            resource.configs.iter().map(|config| &*config.name),
        );
        alterations.add(resource.resource_type, &resource.resource_name, Ok(values));
    }

    let ignored_keys = std::mem::take(&mut alterations.ignored_keys);
    let (rejected, resources) = alterations.split();
    let command = AlterConfigs { resources, validate_only: request.validate_only };
    let outcomes = send_to_controller(&cx.controller, rejected, command, requests::alter_configs).await;
    warn_about_ignored_keys(&ignored_keys, &outcomes);

    let responses = outcomes.into_iter().map(|(resource, outcome)| {
        let (error_code, error_message) = error_code_and_message(outcome);
        full::AlterConfigsResourceResponse {
            error_code,
            error_message,
            resource_type: resource.resource_type.code(),
            resource_name: resource.name.to_string().into(),
            ..Default::default()
        }
    });
    AlterConfigsResponse { responses: responses.collect(), ..Default::default() }
}

/// The requested changes by resource, including those that are rejected before they reach the controller.
struct Alterations<C> {
    /// The ID of the broker that received the request, or `None` on a controller, which handles requests for
    /// all brokers.
    node: Option<NodeId>,
    by_resource: BTreeMap<ConfigResource, Result<C, ApiError>>,
    /// Keys that are stored and described, but have no effect in Klamm.
    ignored_keys: Vec<(ConfigResource, String)>,
}

impl<C> Alterations<C> {
    fn new(cx: &AdminContext) -> Self {
        let is_controller = matches!(cx.controller, ControllerClient::Active(_));
        let node = (!is_controller).then_some(cx.config.node_id);
        Self { node, by_resource: BTreeMap::new(), ignored_keys: Vec::new() }
    }

    fn record_ignored_keys<'a>(
        &mut self,
        resource_type: i8,
        name: &str,
        keys: impl Iterator<Item = &'a str>,
    ) {
        let resource = ConfigResource::new(ConfigResourceType::from_code(resource_type), name);
        let definitions = match resource.resource_type {
            ConfigResourceType::Topic => topic_definitions(),
            ConfigResourceType::Broker => broker_definitions(),
            ConfigResourceType::Group => group_definitions(),
            _ => return,
        };
        let is_ignored = |key: &&str| {
            definitions.get(key).is_some_and(|definition| {
                matches!(definition.support, Support::NotImplemented | Support::NotApplicable)
            })
        };
        self.ignored_keys.extend(keys.filter(is_ignored).map(|key| (resource.clone(), key.to_owned())));
    }

    fn add(&mut self, resource_type: i8, name: &str, changes: Result<C, ApiError>) {
        let resource = ConfigResource::new(ConfigResourceType::from_code(resource_type), name);
        let changes = match resource.resource_type {
            ConfigResourceType::Other(code) => Err(ApiError::new(
                ErrorCode::InvalidRequest,
                format!("Configs of resource type {code} cannot be altered here"),
            )),
            // A request for another broker's configuration was sent to the wrong broker.
            ConfigResourceType::Broker => match self.node {
                Some(own) if name.parse().is_ok_and(|other| NodeId(other) != own) => Err(ApiError::new(
                    ErrorCode::InvalidRequest,
                    format!("Unexpected broker id, expected {own}, but received {name}"),
                )),
                _ => changes,
            },
            _ => changes,
        };

        let is_duplicate = self.by_resource.contains_key(&resource);
        let changes = if is_duplicate {
            Err(ApiError::new(ErrorCode::InvalidRequest, "Each resource must appear at most once."))
        } else {
            changes
        };
        self.by_resource.insert(resource, changes);
    }

    fn split(self) -> (Vec<ResourceResult>, Vec<(ConfigResource, C)>) {
        let mut rejected = Vec::new();
        let mut accepted = Vec::new();
        for (resource, changes) in self.by_resource {
            match changes {
                Ok(changes) => accepted.push((resource, changes)),
                Err(error) => rejected.push((resource, Err(error))),
            }
        }
        (rejected, accepted)
    }
}

/// Logs a warning for each stored key that has no effect, because the operator who set it may expect one.
fn warn_about_ignored_keys(ignored_keys: &[(ConfigResource, String)], outcomes: &[ResourceResult]) {
    let altered = outcomes.iter().filter(|(_, outcome)| outcome.is_ok()).map(|(resource, _)| resource);
    let altered: BTreeSet<_> = altered.collect_ordered();
    for (resource, key) in ignored_keys {
        if altered.contains(resource) {
            tracing::warn!(
                key,
                resource = &*resource.name,
                "this setting was stored, but has no effect in Klamm"
            );
        }
    }
}

async fn send_to_controller<C>(
    controller: &ControllerClient,
    mut outcomes: Vec<ResourceResult>,
    command: AlterConfigs<C>,
    to_request: fn(AlterConfigs<C>) -> TypedRequest<Vec<ResourceResult>>,
) -> Vec<ResourceResult> {
    if command.resources.is_empty() {
        return outcomes;
    }
    let resources: Vec<_> = command.resources.iter().map(|(resource, _)| resource.clone()).collect();
    match controller.call(to_request(command)).await {
        Ok(results) => outcomes.extend(results),
        Err(_) => {
            let failed = |resource| (resource, Err(ErrorCode::KafkaStorageError.into()));
            outcomes.extend(resources.into_iter().map(failed));
        }
    }
    outcomes
}

pub(super) fn to_config_change(config: &incremental::AlterableConfig) -> Result<ConfigChange, ApiError> {
    let op = AlterOp::from_code(config.config_operation).ok_or_else(|| {
        ApiError::new(
            ErrorCode::InvalidRequest,
            format!("Unknown operation type {}", config.config_operation),
        )
    })?;
    Ok(ConfigChange {
        name: config.name.to_string(),
        op,
        value: config.value.as_ref().map(ToString::to_string),
    })
}
