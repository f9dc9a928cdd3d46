//! ACL resource types, operations, pattern types and permissions, with Kafka's wire codes (KIP-140, KIP-290).

/// In a filter, matches any resource type, pattern type, operation or permission.
pub const ANY: i8 = 1;
/// In a filter, selects every pattern that matches the resource name.
pub const MATCH: i8 = 2;
/// The pattern type that matches exactly one name, or every name if the name is `*`.
pub const LITERAL: i8 = 3;
/// The pattern type that matches every name with a given prefix.
pub const PREFIXED: i8 = 4;
/// The permission that denies access. It takes precedence over [`ALLOW`].
pub const DENY: i8 = 2;
/// The permission that grants access.
pub const ALLOW: i8 = 3;
/// The name of the only resource of type [`ResourceType::Cluster`].
pub const CLUSTER_NAME: &str = "kafka-cluster";

/// The type of resource that an ACL applies to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the variants use Kafka's names")]
pub enum ResourceType {
    Topic = 2,
    Group = 3,
    Cluster = 4,
    TransactionalId = 5,
    DelegationToken = 6,
    User = 7,
}

/// The operation that an ACL allows or denies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the variants use Kafka's names")]
pub enum Operation {
    All = 2,
    Read = 3,
    Write = 4,
    Create = 5,
    Delete = 6,
    Alter = 7,
    Describe = 8,
    ClusterAction = 9,
    DescribeConfigs = 10,
    AlterConfigs = 11,
    IdempotentWrite = 12,
    CreateTokens = 13,
    DescribeTokens = 14,
    TwoPhaseCommit = 15,
}

impl ResourceType {
    /// Returns the operations that are valid for this resource type.
    #[must_use]
    pub const fn operations(self) -> &'static [Operation] {
        use Operation::*;
        match self {
            Self::Topic => &[Read, Write, Create, Delete, Alter, Describe, DescribeConfigs, AlterConfigs],
            Self::Group => &[Read, Delete, Describe, DescribeConfigs, AlterConfigs],
            Self::Cluster => {
                &[Create, Alter, Describe, ClusterAction, DescribeConfigs, AlterConfigs, IdempotentWrite]
            }
            Self::TransactionalId => &[Write, Describe, TwoPhaseCommit],
            Self::DelegationToken => &[Describe],
            Self::User => &[CreateTokens, DescribeTokens],
        }
    }
}
