//! Authorization with the same semantics as Kafka's StandardAuthorizer.
//!
//! **Invariant:** a decision depends only on the current ACLs, not on the sequence of updates that built the
//! index (CVE-2024-27309).

use core::net::IpAddr;
use std::collections::BTreeSet;
use std::sync::Arc;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use ipnet::IpNet;
use klamm_cluster::acl::{ALLOW, LITERAL, Operation, PREFIXED, ResourceType};
use klamm_cluster::image::AclEntry;
use klamm_protocol::ids::Uuid;
use klamm_util::ordered::CollectOrdered;

/// ACLs by ID, as stored in the metadata image.
pub type Acls = OrdMap<Uuid, Arc<AclEntry>>;

/// The ACLs for one resource name or prefix, by principal.
type Bucket = OrdMap<Arc<str>, Vec<Arc<AclEntry>>>;

/// The principal and address of the client that made a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientIdentity {
    /// The principal, in the form `TYPE:NAME`.
    pub principal: String,
    /// Whether the client authenticated with a delegation token.
    pub is_token_authenticated: bool,
    ip: IpAddr,
    host: String,
}

impl ClientIdentity {
    /// The principal of an unauthenticated client.
    pub const ANONYMOUS: &str = "User:ANONYMOUS";
    /// The principal of the broker's in-process lag monitor, which may read and describe everything but
    /// change nothing. No authentication mechanism produces this principal type.
    pub const MONITOR: &str = "Klamm:monitor";
    /// The principal of the broker's in-process schema registry, which may also create topics and write to
    /// them.
    pub const REGISTRY: &str = "Klamm:registry";
    /// The principal with which a starting node applies the file in `klamm serve --apply`. It may describe, create and
    /// configure everything, but neither read, write nor delete.
    pub const SETUP: &str = "Klamm:setup";

    /// Creates the identity of `principal` connecting from `ip`.
    #[must_use]
    pub fn new(principal: String, ip: IpAddr) -> Self {
        let ip = ip.to_canonical();
        let host = match ip {
            IpAddr::V4(ip) => ip.to_string(),
            IpAddr::V6(ip) => ip.segments().map(|part| format!("{part:x}")).join(":"),
        };
        Self { principal, is_token_authenticated: false, ip, host }
    }

    /// Returns the principal without its type.
    #[must_use]
    pub fn name(&self) -> &str {
        self.principal.split_once(':').map_or("", |(_, name)| name)
    }

    /// Returns the client's IP address.
    #[must_use]
    pub fn ip(&self) -> IpAddr {
        self.ip
    }

    /// Returns the address as Java formats it.
    #[must_use]
    pub fn host(&self) -> &str {
        &self.host
    }

    fn applicable_acls<'a>(&'a self, bucket: &'a Bucket) -> impl Iterator<Item = &'a AclEntry> {
        let for_principal =
            [&*self.principal, "User:*"].into_iter().filter_map(|principal| bucket.get(principal));
        for_principal.flatten().map(|acl| &**acl).filter(|acl| host_covers(&acl.host, self.ip))
    }
}

/// Returns whether the host of an ACL covers `ip`. The host is `*`, a range or an address. Addresses are compared by
/// value, because an ACL that denies `::1` must also deny `0:0:0:0:0:0:0:1`.
#[must_use]
pub fn host_covers(host: &str, ip: IpAddr) -> bool {
    let ip = ip.to_canonical();
    match host {
        "*" => true,
        _ if host.contains('/') => host.parse().is_ok_and(|range: IpNet| range.contains(&ip)),
        _ => parse_address(host).is_some_and(|address| address.to_canonical() == ip),
    }
}

/// Parses an address as Kafka's authorizer does. It ignores the zone of an IPv6 address, and reads IPv4 octets with
/// leading zeros as decimal numbers.
fn parse_address(host: &str) -> Option<IpAddr> {
    let address = host.split_once('%').filter(|_| host.contains(':')).map_or(host, |(address, _)| address);
    address.parse().ok().or_else(|| {
        let (prefix, dotted) = address.split_at(address.rfind(':').map_or(0, |colon| colon + 1));
        let octets = dotted.split('.').map(|octet| {
            let number: u8 = octet.parse().ok().filter(|_| !octet.starts_with('+'))?;
            Some(number.to_string())
        });
        format!("{prefix}{}", octets.collect::<Option<Vec<_>>>()?.join(".")).parse().ok()
    })
}

/// Authorizes operations against a set of ACLs. Cloning is cheap.
#[derive(Clone)]
pub struct Authorizer {
    super_users: Arc<BTreeSet<String>>,
    allows_without_acl: bool,
    acls: Acls,
    /// The ACLs by resource type and prefix length. The length is `None` for literal names.
    index: OrdMap<(i8, Option<usize>), OrdMap<Arc<str>, Bucket>>,
}

impl Authorizer {
    /// Creates an authorizer without ACLs from `super.users` and `allow.everyone.if.no.acl.found`.
    #[must_use]
    pub fn new(super_users: &str, allows_without_acl: bool) -> Self {
        let super_users =
            super_users.split(';').map(|user| user.trim().to_owned()).filter(|user| !user.is_empty());
        Self {
            super_users: Arc::new(super_users.collect_ordered()),
            allows_without_acl,
            acls: Acls::new(),
            index: OrdMap::new(),
        }
    }

    /// Returns whether the authorizer uses exactly this map of ACLs. The comparison is by identity, so an
    /// equal but separately built map counts as different.
    #[must_use]
    pub fn uses_acls(&self, acls: &Acls) -> bool {
        self.acls.ptr_eq(acls) || self.acls.is_empty() && acls.is_empty()
    }

    /// Returns an authorizer with the same settings for `acls`. The cost is proportional to the difference
    /// between the old and new ACLs.
    #[must_use]
    pub fn with_acls(&self, acls: &Acls) -> Self {
        let mut next = Self { acls: acls.clone(), ..self.clone() };
        for item in self.acls.diff(acls) {
            let (old, new) = match item {
                DiffItem::Add(_, new) => (None, Some(new)),
                DiffItem::Remove(_, old) => (Some(old), None),
                DiffItem::Update { old: (_, old), new: (_, new) } => (Some(old), Some(new)),
            };
            if let Some(old) = old {
                next.update_index(old, |entries| {
                    if let Some(index) = entries.iter().position(|acl| acl == old) {
                        entries.remove(index);
                    }
                });
            }
            if let Some(new) = new {
                next.update_index(new, |entries| entries.push(new.clone()));
            }
        }
        next
    }

    /// Returns whether `super.users` lists this principal.
    #[must_use]
    pub fn is_super_user(&self, principal: &str) -> bool {
        self.super_users.contains(principal)
    }

    /// Checks whether `client` may perform `operation` on a resource.
    ///
    /// Super users are always allowed. Otherwise any applicable DENY takes precedence over any ALLOW.
    /// `allow.everyone.if.no.acl.found` applies only if no ACL, for any principal or operation, covers the
    /// resource.
    ///
    /// # Errors
    /// Returns the ACL that denies the operation, or `None` if no ACL allows it.
    pub fn check<'a>(
        &'a self,
        client: &'a ClientIdentity,
        operation: Operation,
        kind: ResourceType,
        name: &str,
    ) -> Result<(), Option<&'a AclEntry>> {
        if client.principal == ClientIdentity::MONITOR {
            let is_read_only =
                matches!(operation, Operation::Describe | Operation::DescribeConfigs | Operation::Read);
            return if is_read_only { Ok(()) } else { Err(None) };
        }
        if client.principal == ClientIdentity::REGISTRY {
            use Operation::{AlterConfigs, Create, Describe, DescribeConfigs, Read, Write};
            let is_needed = operation == Describe
                || kind == ResourceType::Topic && matches!(operation, DescribeConfigs | Read | Write)
                // The registry repeats its highest ID in a setting of the cluster.
                || kind == ResourceType::Cluster && matches!(operation, DescribeConfigs | AlterConfigs)
                || operation == Create;
            return if is_needed { Ok(()) } else { Err(None) };
        }
        if client.principal == ClientIdentity::SETUP {
            use Operation::{Alter, AlterConfigs, Create, Describe, DescribeConfigs};
            let is_needed = matches!(operation, Describe | DescribeConfigs | Create | Alter | AlterConfigs);
            return if is_needed { Ok(()) } else { Err(None) };
        }
        if self.is_super_user(&client.principal) {
            return Ok(());
        }

        let mut is_covered = false;
        let mut is_allowed = false;
        for bucket in self.matching_buckets(kind, name) {
            is_covered = true;
            for acl in client.applicable_acls(bucket) {
                if acl.permission_type == ALLOW {
                    is_allowed |= covers_operation(acl, operation) || implies(acl.operation, operation);
                } else if covers_operation(acl, operation) {
                    return Err(Some(acl));
                }
            }
        }

        if is_allowed || !is_covered && self.allows_without_acl { Ok(()) } else { Err(None) }
    }

    /// Returns whether `client` may be able to write to at least one topic, which requires an ALLOW that no
    /// DENY dominates.
    #[must_use]
    pub fn may_write_some_topic(&self, client: &ClientIdentity) -> bool {
        let kind = ResourceType::Topic;
        let write = Operation::Write;
        let is_dominated = |allow: &AclEntry| {
            let acls = self
                .matching_buckets(kind, &allow.resource_name)
                .flat_map(|bucket| client.applicable_acls(bucket));
            acls.filter(|acl| acl.permission_type != ALLOW && covers_operation(acl, write)).any(|deny| {
                allow.pattern_type == LITERAL || deny.pattern_type == PREFIXED || &*deny.resource_name == "*"
            })
        };
        let mut applicable = self
            .buckets_for_type(kind)
            .flat_map(|(_, buckets)| buckets.values())
            .flat_map(|bucket| client.applicable_acls(bucket));
        // Kafka checks this topic name first. That handles super users and resources without an ACL.
        self.check(client, write, kind, "hardcode").is_ok()
            || applicable
                .any(|acl| acl.permission_type == ALLOW && covers_operation(acl, write) && !is_dominated(acl))
    }

    fn buckets_for_type(
        &self,
        kind: ResourceType,
    ) -> impl Iterator<Item = (Option<usize>, &OrdMap<Arc<str>, Bucket>)> {
        self.index
            .range((kind as i8, None)..=(kind as i8, Some(usize::MAX)))
            .map(|((_, length), buckets)| (*length, buckets))
    }

    fn matching_buckets(&self, kind: ResourceType, name: &str) -> impl Iterator<Item = &Bucket> {
        let candidates = self.buckets_for_type(kind).flat_map(move |(length, buckets)| match length {
            None => [buckets.get(name), buckets.get("*")],
            Some(length) => [name.get(..length).and_then(|prefix| buckets.get(prefix)), None],
        });
        candidates.flatten()
    }

    /// Updates the index entry for `acl` and removes any containers left empty. An empty bucket must not
    /// remain, because its presence alone would disable `allow.everyone.if.no.acl.found` for the resource.
    fn update_index(&mut self, acl: &AclEntry, change: impl FnOnce(&mut Vec<Arc<AclEntry>>)) {
        let key = (acl.resource_type, (acl.pattern_type == PREFIXED).then_some(acl.resource_name.len()));
        let buckets = self.index.entry(key).or_default();
        let bucket = buckets.entry(acl.resource_name.clone()).or_default();
        let entries = bucket.entry(acl.principal.clone()).or_default();
        change(entries);
        if entries.is_empty() {
            bucket.remove(&acl.principal);
        }
        if bucket.is_empty() {
            buckets.remove(&acl.resource_name);
        }
        if buckets.is_empty() {
            self.index.remove(&key);
        }
    }
}

fn covers_operation(acl: &AclEntry, operation: Operation) -> bool {
    acl.operation == operation as i8 || acl.operation == Operation::All as i8
}

fn implies(allowed: i8, requested: Operation) -> bool {
    use Operation::{Alter, AlterConfigs, Delete, Describe, DescribeConfigs, Read, Write};
    match requested {
        Describe => [Read, Write, Delete, Alter].iter().any(|stronger| *stronger as i8 == allowed),
        DescribeConfigs => allowed == AlterConfigs as i8,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use klamm_cluster::acl::DENY;
    use proptest::prelude::*;
    use proptest::sample::select;

    use super::*;

    fn acl() -> impl Strategy<Value = Arc<AclEntry>> {
        let principals = select(&["User:a", "User:b", "User:*"][..]);
        let hosts = select(&["*", "10.0.0.1", "10.0.0.9/24", "::/0"][..]);
        (2..=3i8, "[aä*]{1,3}", LITERAL..=PREFIXED, principals, hosts, 2..=11i8, DENY..=ALLOW).prop_map(
            |fields| {
                let (resource_type, name, pattern_type, principal, host, operation, permission_type) = fields;
                let resource_name = name.into();
                let principal = principal.into();
                let host = host.into();
                Arc::new(AclEntry {
                    resource_type,
                    resource_name,
                    pattern_type,
                    principal,
                    host,
                    operation,
                    permission_type,
                })
            },
        )
    }

    /// The reference decision for `User:a` at 10.0.0.2, computed by a linear scan.
    fn linear_scan_allows(acls: &Acls, allow_by_default: bool, operation: i8, name: &str) -> bool {
        let covering = || {
            acls.values().filter(|acl| acl.resource_type == 2).filter(|acl| match acl.pattern_type {
                LITERAL => [name, "*"].contains(&&*acl.resource_name),
                _ => name.starts_with(&*acl.resource_name),
            })
        };
        let has = |permission, operations: &[i8]| {
            let mut applicable = covering()
                .filter(|acl| &*acl.principal != "User:b" && ["*", "10.0.0.9/24"].contains(&&*acl.host));
            applicable.any(|acl| acl.permission_type == permission && operations.contains(&acl.operation))
        };
        let is_implied = operation == 8 && has(ALLOW, &[3, 4, 6, 7]) || operation == 10 && has(ALLOW, &[11]);
        !has(DENY, &[2, operation])
            && (has(ALLOW, &[2, operation]) || is_implied || allow_by_default && covering().count() == 0)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        #[test]
        #[ignore = "slow"]
        fn the_index_agrees_with_a_linear_scan_cve_2024_27309(
            changes in prop::collection::vec((0..12u128, prop::option::weighted(0.7, acl()), "[aä*]{0,4}"), 0..80),
            allow_by_default: bool,
            other in acl(),
        ) {
            let client = ClientIdentity::new("User:a".to_owned(), "::ffff:10.0.0.2".parse().unwrap());
            let mut acls = Acls::new();
            let mut authorizer = Authorizer::new("User:root", allow_by_default);
            // Interleave unrelated ACLs so that the trees have several levels.
            for id in 0..600 {
                acls.insert(Uuid(2 * id + 1), Arc::new(AclEntry { resource_type: 5, ..AclEntry::clone(&other) }));
            }
            for (id, acl, name) in changes {
                acls = acls.alter(|_| acl, Uuid(100 * id));
                authorizer = authorizer.with_acls(&acls);
                for operation in ResourceType::Topic.operations() {
                    let decided = authorizer.check(&client, *operation, ResourceType::Topic, &name).is_ok();
                    prop_assert_eq!(decided, linear_scan_allows(&acls, allow_by_default, *operation as i8, &name));
                }
            }
        }
    }

    #[test]
    fn an_acl_applies_to_an_address_however_its_host_is_written() {
        let applies = |host: &str, ip: &str| {
            let acl = AclEntry {
                resource_type: ResourceType::Topic as i8,
                resource_name: "t".into(),
                pattern_type: LITERAL,
                principal: "User:a".into(),
                host: host.into(),
                operation: Operation::Read as i8,
                permission_type: ALLOW,
            };
            let authorizer = Authorizer::new("", false).with_acls(&Acls::unit(Uuid(1), Arc::new(acl)));
            let client = ClientIdentity::new("User:a".to_owned(), ip.parse().unwrap());
            authorizer.check(&client, Operation::Read, ResourceType::Topic, "t").is_ok()
        };
        for host in ["fe80:0:0:0:0:0:0:a", "fe80::a", "FE80::000A", "fe80::a%eth0", "fe80::/64"] {
            assert!(applies(host, "fe80::a") && !applies(host, "fe81::a"), "{host}");
        }
        for host in ["10.0.0.1", "010.000.0.01", "::ffff:10.0.0.1", "::ffff:010.0.0.1", "::ffff:a00:1"] {
            assert!(applies(host, "10.0.0.1") && !applies(host, "8.0.0.1"), "{host}");
        }
        for host in
            ["", "localhost", "10.1", "10.0.0.257", "+10.0.0.1", "10.0.0.1%eth0", "10.0.0.1.", "::10.0.0.1"]
        {
            assert!(!applies(host, "10.0.0.1"), "{host}");
        }
    }

    #[test]
    fn super_users_are_compared_as_text_and_hosts_use_java_formatting() {
        let authorizer = Authorizer::new(" User:CN=a,O=b ; User:c;", false);
        assert_eq!(
            ["User:CN=a,O=b", "User:c", "User:C", ""].map(|user| authorizer.is_super_user(user)),
            [true, true, false, false]
        );
        assert_eq!(ClientIdentity::new(String::new(), "::1".parse().unwrap()).host(), "0:0:0:0:0:0:0:1");
    }
}
