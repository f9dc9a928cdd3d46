//! Authorized operations as bits (KIP-430). Without an authorizer everything that a resource knows is allowed.

use klamm_cluster::acl::ResourceType;

/// Not asked for.
pub(crate) const NOT_ASKED: i32 = i32::MIN;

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
