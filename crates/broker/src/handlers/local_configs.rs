//! Checks AlterConfigs and IncrementalAlterConfigs against this broker's static config, before the controller gets them.
//!
//! The controller does not know a broker's log directories, its number of cleaner threads or its bounds for groups. All
//! other validation is left to the controller.

use std::collections::BTreeMap;

use klamm_cluster::acl::{Operation, ResourceType};
use klamm_cluster::config::{
    AlterOp, ConfigChange, ConfigError, ConfigScope, apply_changes, parse_value, split_list,
    validate_broker_change, validate_broker_configs, validate_group_configs, validate_group_values,
};
use klamm_cluster::controller::ApiError;
use klamm_cluster::image::{ConfigResource, ConfigResourceType};
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::messages::{alter_configs as full, incremental_alter_configs as incremental};
use klamm_util::ordered::CollectOrdered;

use super::alter_configs::to_config_change;
use super::context::RequestContext;
use crate::kraft::applier::dynamic_configs;
use crate::request::{Frame, HandlerOutcome, error_code_and_message};

type Values = BTreeMap<String, String>;

/// The two APIs have the same fields, but different types.
macro_rules! interceptor {
    ($name:ident, $api:ident, $request:ident, $response:ident, $check:ident) => {
        /// Rejects the resources that do not fit this broker, and passes the others to `alter`.
        pub(super) fn $name(
            cx: RequestContext,
            frame: Frame,
            alter: fn(RequestContext, Frame) -> HandlerOutcome,
        ) -> HandlerOutcome {
            let Ok(mut request) = frame.clone().decode::<$api::$request>() else { return alter(cx, frame) };
            let key = |entry: &$api::AlterConfigsResource| {
                ConfigResource::new(ConfigResourceType::from_code(entry.resource_type), &*entry.resource_name)
            };

            // The controller rejects a resource that is listed twice, so one check is enough.
            let mut errors = BTreeMap::new();
            for entry in &request.resources {
                errors.entry(key(entry)).or_insert_with_key(|resource| $check(&cx, resource, &entry.configs));
            }
            if errors.values().all(Option::is_none) {
                return alter(cx, frame);
            }
            request.resources.retain(|entry| errors[&key(entry)].is_none());

            let respond = async move {
                let meta = frame.meta();
                let mut response = $api::$response::default();
                if !request.resources.is_empty() {
                    let others = alter(cx, frame.with_body(&request)?);
                    response = meta.decode(others.finish().await?.without_length())?;
                }
                response.responses.extend(errors.into_iter().filter_map(|(resource, error)| {
                    let (error_code, error_message) = error_code_and_message(Err(error?));
                    Some($api::AlterConfigsResourceResponse {
                        error_code,
                        error_message,
                        resource_type: resource.resource_type.code(),
                        resource_name: resource.name.to_string().into(),
                    })
                }));
                meta.encode(&response)
            };
            HandlerOutcome::Pending(Box::pin(async {
                respond.await.map_or_else(HandlerOutcome::Close, HandlerOutcome::Reply)
            }))
        }
    };
}

interceptor!(intercept_full, full, AlterConfigsRequest, AlterConfigsResponse, check_full);
interceptor!(
    intercept_incremental,
    incremental,
    IncrementalAlterConfigsRequest,
    IncrementalAlterConfigsResponse,
    check_incremental
);

fn check_full(
    cx: &RequestContext,
    resource: &ConfigResource,
    configs: &[full::AlterableConfig],
) -> Option<ApiError> {
    let scope = authorized_scope(cx, resource)?;
    let changes = configs.iter().map(|config| ConfigChange {
        name: config.name.to_string(),
        op: AlterOp::Set,
        value: config.value.as_ref().map(ToString::to_string),
    });
    check(cx, resource, scope, Values::new(), &Vec::from_iter(changes))
}

fn check_incremental(
    cx: &RequestContext,
    resource: &ConfigResource,
    configs: &[incremental::AlterableConfig],
) -> Option<ApiError> {
    let scope = authorized_scope(cx, resource)?;
    let changes: Result<Vec<_>, _> = configs.iter().map(to_config_change).collect();
    check(cx, resource, scope, dynamic_configs(&cx.broker.image.load(), resource), &changes.ok()?)
}

/// Returns the scope of a resource that is checked here. An unauthorized client must not learn this broker's settings.
fn authorized_scope(cx: &RequestContext, resource: &ConfigResource) -> Option<ConfigScope> {
    let access = cx.access.as_ref();
    match resource.resource_type {
        ConfigResourceType::Broker => access
            .is_none_or(|access| access.allows_on_cluster(Operation::AlterConfigs))
            .then_some(ConfigScope::Broker),
        ConfigResourceType::Group if !resource.name.is_empty() => access
            .is_none_or(|access| access.allows(Operation::AlterConfigs, ResourceType::Group, &resource.name))
            .then_some(ConfigScope::Group),
        _ => None,
    }
}

/// Returns why `changes` to `values` do not fit this broker. An error that the controller finds too is left to it.
fn check(
    cx: &RequestContext,
    resource: &ConfigResource,
    scope: ConfigScope,
    mut values: Values,
    changes: &[ConfigChange],
) -> Option<ApiError> {
    let written = apply_changes(scope, &values, changes).ok()?;
    values.retain(|name, value| {
        let is_valid =
            scope.definition(name).is_some_and(|definition| parse_value(definition, value).is_ok());
        is_valid && !written.contains_key(name)
    });
    let new_values: Values =
        written.into_iter().filter_map(|(name, value)| Some((name, value?))).collect_ordered();
    values.extend(new_values.clone());

    let layers = cx.broker.config_layers.load();
    let to_api_error = |error: ConfigError| ApiError::new(error.error_code(scope), error.to_string());
    if scope == ConfigScope::Group {
        validate_group_values(&new_values).ok()?;
        return validate_group_configs(&values, &layers).err().map(to_api_error);
    }

    let node = cx.broker.config.node_id;
    let per_broker = !resource.name.is_empty();
    validate_broker_configs(&new_values, per_broker).ok()?;
    if !per_broker || *resource == ConfigResource::broker(node) {
        return validate_broker_change(&values, per_broker, &layers).err().map(to_api_error);
    }

    // Any broker can cordon the whole of another, which may be down, but it cannot check that broker's paths.
    let has_paths = split_list(new_values.get("cordoned.log.dirs")?.trim()).iter().any(|path| path != "*");
    let message = format!("Unexpected broker id, expected {node}, but received {:.100}", resource.name);
    has_paths.then(|| ApiError::new(ErrorCode::InvalidRequest, message))
}
