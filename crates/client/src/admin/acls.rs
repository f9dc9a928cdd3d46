//! Access control lists (ACLs).

use klamm_protocol::messages::{create_acls, delete_acls, describe_acls};
use klamm_util::sort::SharedSort;

use super::scatter::{Route, item};
use super::{Admin, AdminResults, Call, coded};
use crate::error::Error;
use crate::partition::to_wire_str;

coded! {
    /// The type of resource that an ACL applies to.
    ///
    /// There is only one `Cluster` resource, and its name is `kafka-cluster`.
    ResourceType {
        Topic = 2 "TOPIC", Group = 3 "GROUP", Cluster = 4 "CLUSTER", TransactionalId = 5 "TRANSACTIONAL_ID",
        DelegationToken = 6 "DELEGATION_TOKEN", User = 7 "USER",
    }
}

coded! {
    /// How the resource name of an ACL is matched.
    ///
    /// `Match` is valid only in filters, where it selects every pattern that covers the name.
    PatternType { Match = 2 "MATCH", Literal = 3 "LITERAL", Prefixed = 4 "PREFIXED", }
}

coded! {
    /// An operation that an ACL allows or denies.
    Operation {
        All = 2 "ALL", Read = 3 "READ", Write = 4 "WRITE", Create = 5 "CREATE", Delete = 6 "DELETE", Alter = 7 "ALTER",
        Describe = 8 "DESCRIBE", ClusterAction = 9 "CLUSTER_ACTION", DescribeConfigs = 10 "DESCRIBE_CONFIGS",
        AlterConfigs = 11 "ALTER_CONFIGS", IdempotentWrite = 12 "IDEMPOTENT_WRITE", CreateTokens = 13 "CREATE_TOKENS",
        DescribeTokens = 14 "DESCRIBE_TOKENS", TwoPhaseCommit = 15 "TWO_PHASE_COMMIT",
    }
}

coded! {
    /// Whether an ACL allows or denies its operation. A matching `Deny` overrides every `Allow`.
    Permission { Deny = 2 "DENY", Allow = 3 "ALLOW", }
}

/// The code that means "any" in a filter. It is the same for all four enums above.
const ANY: i8 = 1;

/// An access control entry, which allows or denies a principal one operation on a resource.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Acl {
    /// The type of the resource.
    pub resource_type: ResourceType,
    /// The name of the resource, a name prefix, or `*` for all resources of the type.
    pub name: String,
    /// Whether `name` is a literal name or a prefix.
    pub pattern_type: PatternType,
    /// The principal, such as `User:alice`, or `User:*` for all users.
    pub principal: String,
    /// The address that the principal connects from, or `*` for any address.
    pub host: String,
    /// The operation that is allowed or denied.
    pub operation: Operation,
    /// Whether the operation is allowed or denied.
    pub permission: Permission,
}

impl std::fmt::Display for Acl {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { resource_type, name, pattern_type, principal, host, operation, permission } = self;
        write!(
            f,
            "{permission} {principal} from {host} to {operation} {resource_type} {name} ({pattern_type})"
        )
    }
}

/// A filter that selects ACLs by the fields of [`Acl`].
///
/// A field that is `None` matches any value, so the default filter selects all ACLs.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[allow(missing_docs, reason = "the fields are documented on Acl")]
pub struct AclFilter {
    pub resource_type: Option<ResourceType>,
    pub name: Option<String>,
    pub pattern_type: Option<PatternType>,
    pub principal: Option<String>,
    pub host: Option<String>,
    pub operation: Option<Operation>,
    pub permission: Option<Permission>,
}

/// Creates a filter that selects exactly this ACL.
impl From<Acl> for AclFilter {
    fn from(acl: Acl) -> Self {
        Self {
            resource_type: Some(acl.resource_type),
            name: Some(acl.name),
            pattern_type: Some(acl.pattern_type),
            principal: Some(acl.principal),
            host: Some(acl.host),
            operation: Some(acl.operation),
            permission: Some(acl.permission),
        }
    }
}

// `DescribeAcls` and `DeleteAcls` use different types with the same fields.
macro_rules! filter {
    ($type:ident, $filter:expr) => {
        $type {
            resource_type_filter: $filter.resource_type.map_or(ANY, |wanted| wanted as i8),
            resource_name_filter: $filter.name.as_ref().map(to_wire_str),
            pattern_type_filter: $filter.pattern_type.map_or(ANY, |wanted| wanted as i8),
            principal_filter: $filter.principal.as_ref().map(to_wire_str),
            host_filter: $filter.host.as_ref().map(to_wire_str),
            operation: $filter.operation.map_or(ANY, |wanted| wanted as i8),
            permission_type: $filter.permission.map_or(ANY, |wanted| wanted as i8),
        }
    };
}

macro_rules! acl {
    ($resource:expr, $entry:expr) => {
        Acl {
            resource_type: ResourceType::of($resource.resource_type),
            name: $resource.resource_name.to_string(),
            pattern_type: PatternType::of($resource.pattern_type),
            principal: $entry.principal.to_string(),
            host: $entry.host.to_string(),
            operation: Operation::of($entry.operation),
            permission: Permission::of($entry.permission_type),
        }
    };
}

impl Admin {
    /// Returns the ACLs that match `filter`, sorted.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use klamm_client::{admin::*, *};
    /// # async fn example(admin: Admin) -> Result<(), Box<dyn std::error::Error>> {
    /// let filter = AclFilter { principal: Some("User:alice".to_owned()), ..AclFilter::default() };
    /// for acl in admin.describe_acls(&filter).await? {
    ///     println!("{} {} on {}", acl.permission, acl.operation, acl.name);
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn describe_acls(&self, filter: &AclFilter) -> Result<Vec<Acl>, Error> {
        self.describe_acls_boxed(filter).await
    }

    fn describe_acls_boxed<'a>(&'a self, filter: &'a AclFilter) -> Call<'a, Vec<Acl>> {
        Box::pin(async move {
            use describe_acls::DescribeAclsRequest;
            self.call_one(Route::Any, filter!(DescribeAclsRequest, filter), |response| {
                let mut acls: Vec<_> = response
                    .resources
                    .iter()
                    .flat_map(|resource| resource.acls.iter().map(|entry| acl!(resource, entry)))
                    .collect();
                acls.shared_sort();
                Error::check(response.error_code, "ACLs", response.error_message.as_deref())?;
                Ok(acls)
            })
            .await
        })
    }

    /// Creates ACLs. Creating an ACL that already exists is not an error.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use klamm_client::{admin::*, *};
    /// # async fn example(admin: Admin) -> Result<(), Box<dyn std::error::Error>> {
    /// let acl = Acl {
    ///     resource_type: ResourceType::Topic,
    ///     name: "orders".to_owned(),
    ///     pattern_type: PatternType::Literal,
    ///     principal: "User:alice".to_owned(),
    ///     host: "*".to_owned(),
    ///     operation: Operation::Read,
    ///     permission: Permission::Allow,
    /// };
    /// admin.create_acls([acl]).await?.all()?;
    /// # Ok(()) }
    /// ```
    pub async fn create_acls(
        &self,
        acls: impl IntoIterator<Item = Acl>,
    ) -> Result<AdminResults<Acl, ()>, Error> {
        self.create_acls_boxed(acls.into_iter().collect()).await
    }

    fn create_acls_boxed(&self, acls: Vec<Acl>) -> Call<'_, AdminResults<Acl, ()>> {
        Box::pin(async move {
            let creation = |acl: &Acl| create_acls::AclCreation {
                resource_type: acl.resource_type as i8,
                resource_name: to_wire_str(&acl.name),
                resource_pattern_type: acl.pattern_type as i8,
                principal: to_wire_str(&acl.principal),
                host: to_wire_str(&acl.host),
                operation: acl.operation as i8,
                permission_type: acl.permission as i8,
            };
            let build = |acls: &[_]| create_acls::CreateAclsRequest {
                creations: acls.iter().map(creation).collect(),
            };

            self.call_each(
                acls,
                |_| Route::Any,
                build,
                |requested, response| {
                    Ok(requested
                        .iter()
                        .zip(response.results)
                        .map(|(acl, result)| {
                            item(acl.clone(), result.error_code, result.error_message.as_deref(), ())
                        })
                        .collect())
                },
            )
            .await
        })
    }

    /// Deletes the ACLs that match the filters, and returns the deleted ACLs for each filter.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use klamm_client::{admin::*, *};
    /// # async fn example(admin: Admin) -> Result<(), Box<dyn std::error::Error>> {
    /// let filter = AclFilter { principal: Some("User:alice".to_owned()), ..AclFilter::default() };
    /// let deleted = admin.delete_acls([filter]).await?.one()?;
    /// # Ok(()) }
    /// ```
    pub async fn delete_acls(
        &self,
        filters: impl IntoIterator<Item = AclFilter>,
    ) -> Result<AdminResults<AclFilter, Vec<Acl>>, Error> {
        self.delete_acls_boxed(filters.into_iter().collect()).await
    }

    fn delete_acls_boxed(&self, filters: Vec<AclFilter>) -> Call<'_, AdminResults<AclFilter, Vec<Acl>>> {
        Box::pin(async move {
            use delete_acls::*;
            let build = |filters: &[AclFilter]| DeleteAclsRequest {
                filters: filters.iter().map(|filter| filter!(DeleteAclsFilter, filter)).collect(),
            };

            let deleted = |result: &DeleteAclsFilterResult| {
                Error::check(result.error_code, "ACLs", result.error_message.as_deref())?;
                result
                    .matching_acls
                    .iter()
                    .map(|deleted| {
                        Error::check(
                            deleted.error_code,
                            &deleted.resource_name,
                            deleted.error_message.as_deref(),
                        )?;
                        Ok(acl!(deleted, deleted))
                    })
                    .collect()
            };

            self.call_each(
                filters,
                |_| Route::Any,
                build,
                |requested, response| {
                    Ok(requested.iter().cloned().zip(response.filter_results.iter().map(deleted)).collect())
                },
            )
            .await
        })
    }
}
