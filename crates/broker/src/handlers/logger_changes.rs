//! Handles IncrementalAlterConfigs for this broker's loggers (KIP-412). The changes are not sent to a
//! controller, and are lost on restart.

use klamm_cluster::acl::Operation;
use klamm_cluster::config::AlterOp;
use klamm_cluster::controller::ApiError;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::messages::incremental_alter_configs::{
    AlterConfigsResource, AlterConfigsResourceResponse, IncrementalAlterConfigsRequest,
    IncrementalAlterConfigsResponse,
};

use super::context::RequestContext;
use super::describe_configs::BROKER_LOGGER;
use crate::observability::loggers;
use crate::request::{Frame, HandlerOutcome, error_code_and_message};

/// Handles the logger resources, even while no controller is available, and passes the other resources to
/// `alter`.
pub(super) fn intercept(
    cx: RequestContext,
    frame: Frame,
    alter: fn(RequestContext, Frame) -> HandlerOutcome,
) -> HandlerOutcome {
    let Ok(mut request) = frame.clone().decode::<IncrementalAlterConfigsRequest>() else {
        return alter(cx, frame);
    };

    let logger_resources =
        request.resources.extract_if(.., |resource| resource.resource_type == BROKER_LOGGER);
    let logger_responses: Vec<_> = logger_resources
        .map(|resource| {
            let (error_code, error_message) =
                error_code_and_message(alter_levels(&cx, &resource, request.validate_only));
            AlterConfigsResourceResponse {
                error_code,
                error_message,
                resource_type: BROKER_LOGGER,
                resource_name: resource.resource_name,
            }
        })
        .collect();
    if logger_responses.is_empty() {
        return alter(cx, frame);
    }

    let respond = async move {
        let meta = frame.meta();
        let mut response = IncrementalAlterConfigsResponse::default();
        if !request.resources.is_empty() {
            let others = alter(cx, frame.with_body(&request)?);
            response = meta.decode(others.finish().await?.without_length())?;
        }
        response.responses.extend(logger_responses);
        meta.encode(&response)
    };
    HandlerOutcome::Pending(Box::pin(async {
        respond.await.map_or_else(HandlerOutcome::Close, HandlerOutcome::Reply)
    }))
}

fn alter_levels(
    cx: &RequestContext,
    resource: &AlterConfigsResource,
    validate_only: bool,
) -> Result<(), ApiError> {
    if let Some(access) = &cx.access {
        access.cluster(Operation::AlterConfigs)?;
    }

    let invalid = |message: &str| ApiError::new(ErrorCode::InvalidRequest, message);
    let node_id = cx.broker.config.node_id;
    let requested_id = &*resource.resource_name;
    if requested_id.parse() != Ok(node_id.0) {
        return Err(invalid(&format!(
            "Unexpected broker id, expected {node_id}, but received {requested_id:.100}"
        )));
    }

    let changes = resource.configs.iter().map(|config| match AlterOp::from_code(config.config_operation) {
        Some(AlterOp::Set) => {
            Ok((&*config.name, Some(config.value.as_deref().ok_or(invalid("The log level is missing"))?)))
        }
        Some(AlterOp::Delete) if *config.name == *loggers::ROOT => {
            Err(invalid("Removing the log level of the root logger is not allowed"))
        }
        Some(AlterOp::Delete) => Ok((&*config.name, None)),
        _ => Err(invalid("The level of a logger can only be set or deleted")),
    });
    let changes = changes.collect::<Result<Vec<_>, _>>()?;

    // Write the audit line first. The request's own line is written under the new levels, which may disable
    // the audit log.
    if !validate_only && loggers::change(&changes, true).is_ok() {
        tracing::info!(target: "klamm::audit", principal = cx.session.identity.principal, levels = ?changes, "loggers");
    }
    loggers::change(&changes, validate_only)
        .map_err(|error| ApiError::new(ErrorCode::InvalidConfig, error.to_string()))
}
