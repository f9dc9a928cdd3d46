//! Finds ACLs by resource name and by principal, so that a request costs what it touches, and not what the cluster has.
//!
//! The index only narrows a search down. The caller still compares each candidate with its filter.

use std::sync::Arc;

use imbl::OrdSet;
use klamm_protocol::ids::Uuid;

use super::AclEntry;

type Key = (Arc<str>, Arc<str>, Uuid);

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct AclIndex {
    /// The resource name, the principal and the ID.
    by_name: OrdSet<Key>,
    /// The principal, the resource name and the ID.
    by_principal: OrdSet<Key>,
}

impl AclIndex {
    pub(super) fn insert(&mut self, id: Uuid, acl: &AclEntry) {
        self.by_name.insert((acl.resource_name.clone(), acl.principal.clone(), id));
        self.by_principal.insert((acl.principal.clone(), acl.resource_name.clone(), id));
    }

    pub(super) fn remove(&mut self, id: Uuid, acl: &AclEntry) {
        self.by_name.remove(&(acl.resource_name.clone(), acl.principal.clone(), id));
        self.by_principal.remove(&(acl.principal.clone(), acl.resource_name.clone(), id));
    }

    /// Returns the IDs of the ACLs with exactly this resource name and principal. `None` stands for any.
    pub(super) fn find(&self, name: Option<&str>, principal: Option<&str>) -> Vec<Uuid> {
        let (set, first, second) = match name {
            Some(_) => (&self.by_name, name, principal),
            None => (&self.by_principal, principal, None),
        };
        let start: Key = (first.unwrap_or("").into(), second.unwrap_or("").into(), Uuid::ZERO);
        let equals = |wanted: Option<&str>, found: &str| wanted.is_none_or(|wanted| wanted == found);
        let keys =
            set.range(start..).take_while(|(one, other, _)| equals(first, one) && equals(second, other));
        keys.map(|(.., id)| *id).collect()
    }
}
