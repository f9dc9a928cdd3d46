//! DescribeAcls, CreateAcls and DeleteAcls, versions 1 to 3 (KIP-140, KIP-290). Without an authorizer, they
//! fail with `SECURITY_DISABLED`.

use std::collections::BTreeMap;

use klamm_cluster::controller::{AclFilter, ApiError, requests};
use klamm_cluster::image::AclEntry;
use klamm_protocol::error_code::ErrorCode;
use klamm_protocol::messages::create_acls::{AclCreationResult, CreateAclsRequest, CreateAclsResponse};
use klamm_protocol::messages::delete_acls::{
    DeleteAclsFilterResult, DeleteAclsMatchingAcl, DeleteAclsRequest, DeleteAclsResponse,
};
use klamm_protocol::messages::describe_acls::{
    AclDescription, DescribeAclsRequest, DescribeAclsResource, DescribeAclsResponse,
};

use super::context::AdminContext;
use crate::request::{CloseReason, error_code_and_message};

/// Builds an `AclFilter` from a DescribeAcls request or a DeleteAcls filter, which have the same fields.
macro_rules! filter {
    ($source:expr) => {
        AclFilter {
            resource_type: $source.resource_type_filter,
            resource_name: $source.resource_name_filter.as_deref().map(str::to_owned),
            pattern_type: $source.pattern_type_filter,
            principal: $source.principal_filter.as_deref().map(str::to_owned),
            host: $source.host_filter.as_deref().map(str::to_owned),
            operation: $source.operation,
            permission_type: $source.permission_type,
        }
    };
}

pub(super) async fn describe(cx: AdminContext, request: DescribeAclsRequest) -> DescribeAclsResponse {
    if !cx.config.has_authorizer {
        return DescribeAclsResponse {
            error_code: ErrorCode::SecurityDisabled.code(),
            error_message: Some("No Authorizer is configured on the broker".into()),
            ..Default::default()
        };
    }

    let filter = filter!(request);
    let mut by_resource = BTreeMap::<_, Vec<_>>::new();
    for acl in filter.select(&cx.image).into_values() {
        let DeleteAclsMatchingAcl {
            resource_type,
            resource_name,
            pattern_type,
            principal,
            host,
            operation,
            permission_type,
            ..
        } = to_matching_acl(acl);
        by_resource.entry((resource_type, resource_name, pattern_type)).or_default().push(AclDescription {
            principal,
            host,
            operation,
            permission_type,
        });
    }

    let resources = by_resource.into_iter().map(|((resource_type, resource_name, pattern_type), acls)| {
        DescribeAclsResource { resource_type, resource_name, pattern_type, acls }
    });
    DescribeAclsResponse { resources: resources.collect(), ..Default::default() }
}

pub(super) async fn create(
    cx: AdminContext,
    request: CreateAclsRequest,
) -> Result<CreateAclsResponse, CloseReason> {
    let acls = request.creations.iter().map(|creation| AclEntry {
        resource_type: creation.resource_type,
        resource_name: (*creation.resource_name).into(),
        pattern_type: creation.resource_pattern_type,
        principal: (*creation.principal).into(),
        host: (*creation.host).into(),
        operation: creation.operation,
        permission_type: creation.permission_type,
    });
    let command = requests::create_acls(acls.collect());
    let results = if cx.config.has_authorizer {
        cx.call_controller(command).await?
    } else {
        security_disabled(request.creations.len())
    };
    let results = results
        .into_iter()
        .map(error_code_and_message)
        .map(|(error_code, error_message)| AclCreationResult { error_code, error_message });
    Ok(CreateAclsResponse { results: results.collect(), ..Default::default() })
}

pub(super) async fn delete(
    cx: AdminContext,
    request: DeleteAclsRequest,
) -> Result<DeleteAclsResponse, CloseReason> {
    let command = requests::delete_acls(request.filters.iter().map(|entry| filter!(entry)).collect());
    let results = if cx.config.has_authorizer {
        cx.call_controller(command).await?
    } else {
        security_disabled(request.filters.len())
    };
    let results = results.into_iter().map(|result| {
        let matching_acls = result.iter().flatten().map(|acl| to_matching_acl(acl)).collect();
        let (error_code, error_message) = error_code_and_message(result.map(drop));
        DeleteAclsFilterResult { error_code, error_message, matching_acls }
    });
    Ok(DeleteAclsResponse { filter_results: results.collect(), ..Default::default() })
}

fn security_disabled<T: Clone>(count: usize) -> Vec<Result<T, ApiError>> {
    vec![Err(ApiError::new(ErrorCode::SecurityDisabled, "No Authorizer is configured.")); count]
}

fn to_matching_acl(acl: &AclEntry) -> DeleteAclsMatchingAcl {
    DeleteAclsMatchingAcl {
        error_code: ErrorCode::None.code(),
        error_message: None,
        resource_type: acl.resource_type,
        resource_name: acl.resource_name.to_string().into(),
        pattern_type: acl.pattern_type,
        principal: acl.principal.to_string().into(),
        host: acl.host.to_string().into(),
        operation: acl.operation,
        permission_type: acl.permission_type,
    }
}
