//! The words of ACLs, by Kafka's numbers (KIP-140, KIP-290).

/// In a filter: whatever type, pattern, operation or permission.
pub const ANY: i8 = 1;
/// In a filter: every pattern that covers the name.
pub const MATCH: i8 = 2;
/// The pattern of one name, or of all if that is `*`.
pub const LITERAL: i8 = 3;
/// The pattern of all names that begin so.
pub const PREFIXED: i8 = 4;
/// The permission that wins.
pub const DENY: i8 = 2;
/// The other one.
pub const ALLOW: i8 = 3;
/// The name of the one resource of the type cluster.
pub const CLUSTER_NAME: &str = "kafka-cluster";

/// What an ACL is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "Kafka's names")]
pub enum ResourceType {
    Topic = 2,
    Group = 3,
    Cluster = 4,
    TransactionalId = 5,
    DelegationToken = 6,
    User = 7,
}

/// What is done to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "Kafka's names")]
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
    /// What can be done to a resource of this type.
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
