//! IncrementalAlterConfigs, versions 0 and 1 (KIP-339), and AlterConfigs, versions 0 to 2. The controller
//! applies the changes.
//!
//! As in Kafka, all changes to a resource are rejected if it is listed twice. [`super::logger_changes`]
//! handles changes to loggers.

use std::collections::{BTreeMap, BTreeSet};

use klamm_cluster::config::{
    AlterOp, ConfigChange, Support, broker_definitions, group_definitions, topic_definitions,
};
use klamm_cluster::controller::questions::Question;
use klamm_cluster::controller::{AlterConfigs, ApiError, questions};
use klamm_cluster::image::{ConfigResource, ConfigResourceType};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::ids::NodeId;
use klamm_protocol::messages::alter_configs::{self as full, AlterConfigsRequest, AlterConfigsResponse};
use klamm_protocol::messages::incremental_alter_configs::{
    self as incremental, IncrementalAlterConfigsRequest, IncrementalAlterConfigsResponse,
};
use klamm_protocol::ordered::CollectOrdered;

use super::context::AdminContext;
use crate::kraft::client::ControllerClient;
use crate::request::told;
use klamm_host::Host;

type Outcome = (ConfigResource, Result<(), ApiError>);

pub(super) async fn handle_incremental<H: Host>(
    cx: AdminContext<H>,
    request: IncrementalAlterConfigsRequest,
) -> IncrementalAlterConfigsResponse {
    let mut asked = Alterations::of(&cx);
    for resource in &request.resources {
        let ops: Result<Vec<_>, _> = resource.configs.iter().map(to_op).collect();
        asked.note_keys(
            resource.resource_type,
            &resource.resource_name,
            resource
                .configs
                .iter()
                .filter(|one| AlterOp::from_code(one.config_operation) != Some(AlterOp::Delete))
                .map(|one| &*one.name),
        );
        asked.add(resource.resource_type, &resource.resource_name, ops);
    }
    let without_effect = std::mem::take(&mut asked.without_effect);
    let (refused, resources) = asked.split();
    let command = AlterConfigs { resources, validate_only: request.validate_only };
    let outcomes = ask(&cx.controller, refused, command, questions::incremental_alter_configs).await;
    tell(&without_effect, &outcomes);
    let responses = outcomes.into_iter().map(|(resource, outcome)| {
        let (error_code, error_message) = told(outcome);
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

pub(super) async fn handle_full<H: Host>(
    cx: AdminContext<H>,
    request: AlterConfigsRequest,
) -> AlterConfigsResponse {
    let mut asked = Alterations::of(&cx);
    for resource in &request.resources {
        let values = resource
            .configs
            .iter()
            .map(|config| (config.name.to_string(), config.value.as_ref().map(ToString::to_string)))
            .collect();
        asked.note_keys(
            resource.resource_type,
            &resource.resource_name,
            resource.configs.iter().map(|one| &*one.name),
        );
        asked.add(resource.resource_type, &resource.resource_name, Ok(values));
    }
    let without_effect = std::mem::take(&mut asked.without_effect);
    let (refused, resources) = asked.split();
    let command = AlterConfigs { resources, validate_only: request.validate_only };
    let outcomes = ask(&cx.controller, refused, command, questions::alter_configs).await;
    tell(&without_effect, &outcomes);
    let responses = outcomes.into_iter().map(|(resource, outcome)| {
        let (error_code, error_message) = told(outcome);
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
    /// The id of the broker that received the request, or `None` on a controller, which handles requests for
    /// all brokers.
    node: Option<NodeId>,
    by_resource: BTreeMap<ConfigResource, Result<C, ApiError>>,
    /// Keys that are stored and described, but have no effect in Klamm.
    without_effect: Vec<(ConfigResource, String)>,
}

impl<C> Alterations<C> {
    fn of<H: Host>(cx: &AdminContext<H>) -> Self {
        let is_controllers = matches!(cx.controller, ControllerClient::Active(_));
        let node = (!is_controllers).then_some(cx.config.node_id);
        Self { node, by_resource: BTreeMap::new(), without_effect: Vec::new() }
    }

    fn note_keys<'a>(&mut self, resource_type: i8, name: &str, keys: impl Iterator<Item = &'a str>) {
        let resource = ConfigResource::new(ConfigResourceType::from_code(resource_type), name);
        let definitions = match resource.resource_type {
            ConfigResourceType::Topic => topic_definitions(),
            ConfigResourceType::Broker => broker_definitions(),
            ConfigResourceType::Group => group_definitions(),
            _ => return,
        };
        let is_idle = |key: &&str| {
            definitions.get(key).is_some_and(|one| matches!(one.support, Support::Later | Support::Never))
        };
        self.without_effect.extend(keys.filter(is_idle).map(|key| (resource.clone(), key.to_owned())));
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
        let is_doubled = self.by_resource.contains_key(&resource);
        let changes = match is_doubled {
            true => Err(ApiError::new(ErrorCode::InvalidRequest, "Each resource must appear at most once.")),
            false => changes,
        };
        self.by_resource.insert(resource, changes);
    }

    fn split(self) -> (Vec<Outcome>, Vec<(ConfigResource, C)>) {
        let mut refused = Vec::new();
        let mut accepted = Vec::new();
        for (resource, changes) in self.by_resource {
            match changes {
                Ok(changes) => accepted.push((resource, changes)),
                Err(error) => refused.push((resource, Err(error))),
            }
        }
        (refused, accepted)
    }
}

/// Logs a warning for each stored key that has no effect, because the operator who set it may expect one.
fn tell(without_effect: &[(ConfigResource, String)], outcomes: &[Outcome]) {
    let altered = outcomes.iter().filter(|(_, outcome)| outcome.is_ok()).map(|(resource, _)| resource);
    let altered: BTreeSet<_> = altered.collect_ordered();
    for (resource, key) in without_effect {
        if altered.contains(resource) {
            tracing::warn!(
                key,
                resource = &*resource.name,
                "this setting was stored, but has no effect in Klamm"
            );
        }
    }
}

async fn ask<H: Host, C>(
    controller: &ControllerClient<H>,
    mut outcomes: Vec<Outcome>,
    command: AlterConfigs<C>,
    to_question: fn(AlterConfigs<C>) -> Question<Vec<Outcome>>,
) -> Vec<Outcome> {
    if command.resources.is_empty() {
        return outcomes;
    }
    let resources: Vec<_> = command.resources.iter().map(|(resource, _)| resource.clone()).collect();
    match controller.ask(to_question(command)).await {
        Ok(done) => outcomes.extend(done),
        Err(_) => {
            let failed = |resource| (resource, Err(ErrorCode::KafkaStorageError.into()));
            outcomes.extend(resources.into_iter().map(failed));
        }
    }
    outcomes
}

fn to_op(config: &incremental::AlterableConfig) -> Result<ConfigChange, ApiError> {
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
