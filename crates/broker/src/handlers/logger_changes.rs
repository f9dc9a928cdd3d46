//! Handles IncrementalAlterConfigs for this broker's loggers (KIP-412). The changes are not sent to a
//! controller, and are lost on restart.

use klamm_cluster::acl::Operation;
use klamm_cluster::config::AlterOp;
use klamm_cluster::controller::ApiError;
use klamm_host::Host;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::messages::incremental_alter_configs::{
    AlterConfigsResource, AlterConfigsResourceResponse, IncrementalAlterConfigsRequest,
    IncrementalAlterConfigsResponse,
};

use super::context::Context;
use super::describe_configs::BROKER_LOGGER;
use crate::observability::loggers;
use crate::request::{Frame, Handled, told};

/// Handles the logger resources, even while no controller is available, and passes the other resources to
/// `alter`.
pub(super) fn around<H: Host>(
    cx: Context<H>,
    frame: Frame,
    alter: fn(Context<H>, Frame) -> Handled,
) -> Handled {
    let Ok(mut request) = frame.clone().decode::<IncrementalAlterConfigsRequest>() else {
        return alter(cx, frame);
    };
    let own = request.resources.extract_if(.., |resource| resource.resource_type == BROKER_LOGGER);
    let own: Vec<_> = own
        .map(|resource| {
            let (error_code, error_message) = told(change(&cx, &resource, request.validate_only));
            AlterConfigsResourceResponse {
                error_code,
                error_message,
                resource_type: BROKER_LOGGER,
                resource_name: resource.resource_name,
            }
        })
        .collect();
    if own.is_empty() {
        return alter(cx, frame);
    }
    let answer = async move {
        let meta = frame.meta();
        let mut response = IncrementalAlterConfigsResponse::default();
        if !request.resources.is_empty() {
            let others = alter(cx, frame.with(&request)?);
            response = meta.decode(others.finish().await?.without_length())?;
        }
        response.responses.extend(own);
        meta.encode(&response)
    };
    Handled::Later(Box::pin(async { answer.await.map_or_else(Handled::Close, Handled::Reply) }))
}

fn change<H: Host>(
    cx: &Context<H>,
    resource: &AlterConfigsResource,
    validate_only: bool,
) -> Result<(), ApiError> {
    cx.access.iter().try_for_each(|access| access.cluster(Operation::AlterConfigs))?;
    let invalid = |why: &str| ApiError::new(ErrorCode::InvalidRequest, why);
    let own = cx.broker.config.node_id;
    let meant = &*resource.resource_name;
    if meant.parse() != Ok(own.0) {
        return Err(invalid(&format!("Unexpected broker id, expected {own}, but received {meant:.100}")));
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
        tracing::info!(target: "klamm::audit", principal = cx.session.asker.principal, levels = ?changes, "loggers");
    }
    loggers::change(&changes, validate_only).map_err(|why| ApiError::new(ErrorCode::InvalidConfig, why))
}
