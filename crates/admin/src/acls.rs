//! The shorthands with which commands and files describe ACLs.

use std::str::FromStr;

use klamm_client::admin::{Acl, Operation, PatternType, ResourceType};
use klamm_protocol::topics::{InvalidTopicName, check_topic_name};

/// A kind of client, which stands for the operations that it needs.
#[derive(Clone, Copy, Debug)]
pub enum Role {
    /// Writes topics, perhaps in transactions.
    Producer,
    /// Reads topics in a group.
    Consumer,
}

/// The text is not the name of a [`Role`].
#[derive(Debug, thiserror::Error)]
#[error("allowed: producer, consumer")]
pub struct UnknownRole;

/// A principal has another spelling of `User`. Brokers compare its type case-sensitively.
#[derive(Debug, thiserror::Error)]
#[error("{kind}:{name} would match no user; use User:{name}")]
pub struct MisspelledPrincipal {
    kind: String,
    name: String,
}

impl Role {
    /// Returns the operations that `kafka-acls --producer` or `--consumer` grants on this type of resource.
    #[must_use]
    pub fn operations(self, resource_type: ResourceType) -> &'static [Operation] {
        use Operation::{Create, Describe, Read, Write};
        match (self, resource_type) {
            (Self::Producer, ResourceType::Topic) => &[Write, Describe, Create],
            (Self::Producer, ResourceType::TransactionalId) => &[Write, Describe],
            (Self::Consumer, ResourceType::Topic) => &[Read, Describe],
            (Self::Consumer, ResourceType::Group) => &[Read],
            _ => &[],
        }
    }
}

impl FromStr for Role {
    type Err = UnknownRole;

    fn from_str(text: &str) -> Result<Self, UnknownRole> {
        match &*text.to_lowercase() {
            "producer" => Ok(Self::Producer),
            "consumer" => Ok(Self::Consumer),
            _ => Err(UnknownRole),
        }
    }
}

/// Returns the principal for a name, which is that of a user unless it has a type.
#[must_use]
pub fn principal(name: &str) -> String {
    // A distinguished name can have a colon too.
    if name.split_once(':').is_some_and(|(kind, _)| !kind.contains('=')) {
        name.to_owned()
    } else {
        format!("User:{name}")
    }
}

/// Checks the type of a principal.
///
/// # Errors
/// Fails if it is a misspelled `User`.
pub fn check_principal(principal: &str) -> Result<(), MisspelledPrincipal> {
    match principal.split_once(':') {
        Some((kind, name)) if kind != "User" && kind.trim().eq_ignore_ascii_case("user") => {
            Err(MisspelledPrincipal { kind: kind.to_owned(), name: name.to_owned() })
        }
        _ => Ok(()),
    }
}

/// Returns why an ACL would never apply.
#[must_use]
pub fn mistake_in(acl: &Acl) -> Option<String> {
    let address = acl.host.split('/').next().unwrap_or_default();
    let (kind, name) = acl.principal.split_once(':').unwrap_or_default();
    let has_illegal_character = check_topic_name(&acl.name) == Err(InvalidTopicName::IllegalCharacter);
    if let Err(error) = check_principal(&acl.principal) {
        Some(error.to_string())
    } else if name.is_empty() || name.trim() != name {
        Some(format!("{:?} would match no user; put the name directly after the colon", acl.principal))
    } else if kind.is_empty() {
        Some(format!("{} would match no user; use User:{name}", acl.principal))
    } else if name.ends_with('*') && name != "*" {
        Some(format!("the * in {} is no wildcard; use User:* or name each user", acl.principal))
    } else if !has_operation(acl.resource_type, acl.operation) {
        Some(format!("no request needs {} on a {}", acl.operation, acl.resource_type))
    } else if acl.name.ends_with('*') && (acl.name != "*" || acl.pattern_type == PatternType::Prefixed) {
        Some(format!("the * in {} is no wildcard; use * alone, or a prefixed name without it", acl.name))
    } else if acl.resource_type == ResourceType::Topic && acl.name != "*" && has_illegal_character {
        Some(format!("no topic can be named {:?}; give each whole name or prefix separately", acl.name))
    } else if address != "*" && address.parse::<core::net::IpAddr>().is_err() {
        Some(format!("the host {} would match no client; use an IP address", acl.host))
    } else {
        None
    }
}

/// Returns `false` if no request is authorized by this operation on this type of resource.
fn has_operation(resource_type: ResourceType, operation: Operation) -> bool {
    use Operation::{All, Alter, AlterConfigs, Create, Delete, Describe, DescribeConfigs, Read, Write};
    let is_common = matches!(operation, All | Read | Delete | Describe | DescribeConfigs | AlterConfigs);
    match resource_type {
        ResourceType::Topic => is_common || matches!(operation, Write | Create | Alter),
        ResourceType::Group => is_common,
        ResourceType::Cluster => !matches!(operation, Read | Write),
        ResourceType::TransactionalId => operation != Read,
        _ => true,
    }
}

#[cfg(test)]
mod tests {
    use klamm_client::admin::Permission;

    use super::*;

    #[test]
    fn an_acl_that_can_never_apply_is_a_mistake() {
        let is_mistake = |(user, operation, resource_type, name): (&str, _, _, &str)| {
            let acl = Acl {
                resource_type,
                name: name.to_owned(),
                pattern_type: PatternType::Literal,
                principal: principal(user),
                host: "*".to_owned(),
                operation,
                permission: Permission::Allow,
            };
            mistake_in(&acl).is_some()
        };
        let on_topic = |user, name| (user, Operation::Write, ResourceType::Topic, name);

        assert!(![on_topic("*", "*"), on_topic("CN=urn:x,O=c", "a.b")].into_iter().any(is_mistake));
        assert!(
            [":ann", "an*", "user:ann", "User: ann"].into_iter().all(|user| is_mistake(on_topic(user, "t")))
        );
        assert!(["a*b", "*.orders", "a/b", "a,b"].into_iter().all(|name| is_mistake(on_topic("ann", name))));
        assert!(is_mistake(("ann", Operation::Write, ResourceType::Group, "g")));
    }
}
