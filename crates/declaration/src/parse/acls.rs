//! Expands one `[[acls]]` entry, whose keys are the options of `klamm acl add`.

use klamm_admin::acls::{Role, principal};
use klamm_admin::toml_file::{Fields, Node, Problem};
use klamm_client::admin::{Acl, Operation, PatternType, Permission, ResourceType};

use crate::model::{ACL_RESOURCES, CLUSTER_RESOURCE};

const KEYS: [&str; 12] = [
    "allow",
    "deny",
    "host",
    "operation",
    "as",
    "topic",
    "group",
    "transactional-id",
    "delegation-token",
    "user",
    "cluster",
    "prefixed",
];
/// The most ACLs in one entry, whose lists multiply.
const ENTRY_ACLS_MAX: usize = 100_000;

pub(super) fn expand(entry: Node<'_>) -> Result<Vec<Acl>, Problem> {
    let fields = entry.fields(&KEYS)?;
    let principals = principals(&fields)?;
    let resources = resources(&fields)?;
    let operations: Vec<Operation> = fields.get("operation").map_or(Ok(Vec::new()), Node::words)?;
    let roles: Vec<Role> = fields.get("as").map_or(Ok(Vec::new()), Node::words)?;
    let mut hosts = fields.names("host")?;
    if hosts.is_empty() {
        hosts.push("*".to_owned());
    }

    if principals.is_empty() || resources.is_empty() || operations.is_empty() && roles.is_empty() {
        return Err(entry.problem(
            "an entry needs a principal (allow, deny), an operation (operation, as) and a resource (topic, group, \
             transactional-id, cluster)",
        ));
    }

    let mut acls = Vec::new();
    for (resource_type, name, pattern_type) in resources {
        let implied = roles.iter().flat_map(|role| role.operations(resource_type));
        let granted = Vec::from_iter(implied.chain(&operations));
        if granted.is_empty() {
            return Err(entry.problem(
                "a producer applies to topic and transactional-id, and a consumer to topic and group",
            ));
        }
        if granted.len().saturating_mul(principals.len() * hosts.len()) > ENTRY_ACLS_MAX - acls.len() {
            return Err(entry.problem(format_args!("an entry can stand for at most {ENTRY_ACLS_MAX} ACLs")));
        }

        for operation in granted {
            for (permission, principal) in &principals {
                acls.extend(hosts.iter().map(|host| Acl {
                    resource_type,
                    name: name.clone(),
                    pattern_type,
                    principal: principal.clone(),
                    host: host.clone(),
                    operation: *operation,
                    permission: *permission,
                }));
            }
        }
    }
    Ok(acls)
}

fn principals(fields: &Fields<'_>) -> Result<Vec<(Permission, String)>, Problem> {
    let mut principals = Vec::new();
    for (key, permission) in [("allow", Permission::Allow), ("deny", Permission::Deny)] {
        principals.extend(fields.names(key)?.iter().map(|name| (permission, principal(name))));
    }
    Ok(principals)
}

fn resources(fields: &Fields<'_>) -> Result<Vec<(ResourceType, String, PatternType)>, Problem> {
    let pattern_type = if fields.flag("prefixed")? { PatternType::Prefixed } else { PatternType::Literal };
    let mut resources = Vec::new();
    for (key, resource_type) in ACL_RESOURCES {
        resources.extend(fields.names(key)?.into_iter().map(|name| (resource_type, name, pattern_type)));
    }

    // Beside other resources, `prefixed` is meant only for those.
    if fields.flag("cluster")? {
        let pattern_type = if resources.is_empty() { pattern_type } else { PatternType::Literal };
        resources.push((ResourceType::Cluster, CLUSTER_RESOURCE.to_owned(), pattern_type));
    }
    Ok(resources)
}
