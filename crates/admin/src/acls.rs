//! The shorthands with which commands and files describe ACLs.

use std::str::FromStr;

use klamm_client::admin::{Acl, Operation, PatternType, ResourceType};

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
    if name.contains(':') { name.to_owned() } else { format!("User:{name}") }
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
    let name = acl.principal.split_once(':').map_or("", |(_, name)| name);
    if let Err(error) = check_principal(&acl.principal) {
        Some(error.to_string())
    } else if name.is_empty() || name.trim() != name {
        Some(format!("{:?} would match no user; put the name directly after the colon", acl.principal))
    } else if acl.name.ends_with('*') && (acl.name != "*" || acl.pattern_type == PatternType::Prefixed) {
        Some(format!("the * in {} is no wildcard; use * alone, or a prefixed name without it", acl.name))
    } else if acl.resource_type == ResourceType::Topic && acl.name.contains([',', ' ']) {
        Some(format!("no topic can be named {:?}; give each name separately", acl.name))
    } else if address != "*" && address.parse::<core::net::IpAddr>().is_err() {
        Some(format!("the host {} would match no client; use an IP address", acl.host))
    } else {
        None
    }
}
