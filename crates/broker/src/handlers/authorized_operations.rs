//! Authorized operations as bit fields (KIP-430). Without an authorizer, every operation that applies to a
//! resource is allowed.

use klamm_cluster::acl::ResourceType;

/// The value to send when the client did not request the authorized operations.
pub(crate) const NOT_REQUESTED: i32 = i32::MIN;

pub(crate) const TOPIC: i32 = bits(ResourceType::Topic);
pub(crate) const GROUP: i32 = bits(ResourceType::Group);
pub(crate) const CLUSTER: i32 = bits(ResourceType::Cluster);

const fn bits(kind: ResourceType) -> i32 {
    let operations = kind.operations();
    let mut bits = 0;
    let mut index = 0;
    while index < operations.len() {
        bits |= 1 << operations[index] as i32;
        index += 1;
    }
    bits
}
